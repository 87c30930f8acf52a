//! Verifiers for TLS client certificates.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::certificate::CertificateError;

/// The certificate whose key a client has proved to own, in DER. The rest of its chain is left out, because a
/// client can append certificates whose keys it does not own.
#[derive(Clone)]
pub struct ClientCertificate(pub Arc<[u8]>);

/// Returns a verifier that accepts certificates issued by the CAs in `pem` and, unless `is_required`, clients
/// without a certificate. `path` is used only in errors.
pub(super) fn ca_verifier(
    pem: &[u8],
    path: &Path,
    is_required: bool,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, CertificateError> {
    let bad_certificate = || CertificateError::BadCertificate(path.to_owned());
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots
            .add(certificate.map_err(|_| bad_certificate())?)
            .map_err(|_| bad_certificate())?;
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
    let verifier = if is_required {
        verifier
    } else {
        verifier.allow_unauthenticated()
    };
    verifier
        .build()
        .map_err(|_| CertificateError::NoCertificate(path.to_owned()))
}

/// A verifier that accepts clients without a certificate, and any certificate whose key the client owns.
/// Validation is left to the `connect` event handler, as in Azure.
#[derive(Debug)]
pub(super) struct AnyIssuerVerifier(pub WebPkiSupportedAlgorithms);

impl ClientCertVerifier for AnyIssuerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::generate_simple_self_signed;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio_rustls::rustls::version::{TLS12, TLS13};
    use tokio_rustls::rustls::{ClientConfig, ServerConfig};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn a_copied_certificate_is_useless_without_its_key() {
        let provider = Arc::new(crate::crypto::provider());
        let [owner, thief] =
            [(); 2].map(|()| generate_simple_self_signed(["localhost".to_owned()]).unwrap());
        let with_key = |key: &rcgen::KeyPair| {
            let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
            let key = provider.key_provider.load_private_key(key).unwrap();
            Arc::new(SingleCertAndKey::from(CertifiedKey::new(
                vec![owner.cert.der().clone()],
                key,
            )))
        };
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(Arc::new(AnyIssuerVerifier(
                provider.signature_verification_algorithms,
            )))
            .with_cert_resolver(with_key(&owner.signing_key));
        let server = TlsAcceptor::from(Arc::new(server));
        let mut trusted = RootCertStore::empty();
        trusted.add(owner.cert.der().clone()).unwrap();
        for version in [&TLS12, &TLS13] {
            for (key_holder, is_accepted) in [(&owner, true), (&thief, false)] {
                let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_root_certificates(trusted.clone())
                    .with_client_cert_resolver(with_key(&key_holder.signing_key));
                let (client_io, server_io) = tokio::io::duplex(64 * 1024);
                let connecting = TlsConnector::from(Arc::new(client))
                    .connect("localhost".try_into().unwrap(), client_io);
                let (accepted, _client) = tokio::join!(server.accept(server_io), connecting);
                assert_eq!(accepted.is_ok(), is_accepted, "{version:?}");
            }
        }
    }
}
