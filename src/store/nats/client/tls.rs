//! The TLS settings of connections to NATS. Each handshake reads the files again, so that they can be renewed.
//!
//! `async_nats` could read the files too, but it would skip whatever follows a byte order mark.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::http;
use crate::pem;
use crate::store::StoreError;
use crate::store::nats::errors::misconfigured;

/// Returns TLS settings that read these PEM files at each handshake. Without `authorities`, those of the system apply.
pub fn config(
    authorities: Option<PathBuf>,
    certificate_and_key: Option<(PathBuf, PathBuf)>,
) -> Result<ClientConfig, StoreError> {
    let provider = Arc::new(crate::crypto::provider());
    let files = Arc::new(Files {
        authorities,
        certificate_and_key,
        algorithms: provider.signature_verification_algorithms,
    });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| misconfigured(format!("can't set up TLS for NATS: {error}")))?
        .dangerous()
        .with_custom_certificate_verifier(files.clone())
        .with_client_cert_resolver(files);
    // A resumed TLS session would not use the renewed files.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns rustls's own verifier for the certificate authorities in a PEM file, or else for those of the system.
///
/// # Errors
/// Fails if there are none, or if the file has an invalid one.
pub fn read_authorities(path: Option<&Path>) -> Result<Arc<WebPkiServerVerifier>, StoreError> {
    let setting = path.map_or("TLS for NATS", |_| "nats_tls_ca");
    let roots = http::load_roots(path).map_err(|error| invalid(setting, error))?;
    let provider = Arc::new(crate::crypto::provider());
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    builder.build().map_err(|error| invalid(setting, error))
}

/// Reads the client certificate and its key.
///
/// # Errors
/// Fails if a file is unreadable or invalid, or if the two don't match.
pub fn read_certificate(path: &Path, key_path: &Path) -> Result<CertifiedKey, StoreError> {
    let chain = pem::read(path).map_err(|error| invalid("nats_tls_cert", error))?;
    let chain = Result::<Vec<_>, _>::from_iter(CertificateDer::pem_slice_iter(&chain));
    let Some(chain) = chain.ok().filter(|chain| !chain.is_empty()) else {
        let problem = format!("no certificate in {}: expected PEM", path.display());
        return Err(invalid("nats_tls_cert", problem));
    };
    let key = pem::read(key_path)
        .and_then(|key| pem::private_key(&key, key_path))
        .map_err(|error| invalid("nats_tls_key", error))?;
    CertifiedKey::from_der(chain, key, &crate::crypto::provider()).map_err(|error| {
        let (key_path, path) = (key_path.display(), path.display());
        let problem = format!("{key_path} can't be used with the certificate in {path}: {error}");
        invalid("nats_tls_key", problem)
    })
}

fn invalid(setting: &str, problem: impl std::fmt::Display) -> StoreError {
    misconfigured(format!("{setting}: {problem}"))
}

/// The files that a handshake reads.
#[derive(Debug)]
struct Files {
    authorities: Option<PathBuf>,
    certificate_and_key: Option<(PathBuf, PathBuf)>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Files {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier = read_authorities(self.authorities.as_deref())
            .map_err(|error| Error::General(error.to_string()))?;
        verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ResolvesClientCert for Files {
    /// Returns `None` if the files are unusable. NATS then refuses the handshake, and the warning about that names the
    /// file.
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let (certificate, key) = self.certificate_and_key.as_ref()?;
        read_certificate(certificate, key).ok().map(Arc::new)
    }

    fn has_certs(&self) -> bool {
        self.certificate_and_key.is_some()
    }
}
