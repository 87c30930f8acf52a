//! TLS settings for files with a byte order mark, which `async_nats` can't read.
//!
//! Other files are left to `async_nats`. With settings of ours, it also loads the system's certificates at each
//! handshake, and fails if one of those is unreadable.

use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use crate::http;
use crate::pem;
use crate::store::error::Result as StoreResult;
use crate::store::nats::errors::misconfigured;
use crate::store::nats::settings::NatsSettings;

/// Checks the TLS files of `settings`. If one has a byte order mark, returns TLS settings that read them again at
/// each handshake.
pub fn config_for_marked_files(settings: &NatsSettings) -> StoreResult<Option<ClientConfig>> {
    let (certificate, key) = settings.tls_cert_and_key.clone().unzip();
    let mut is_marked = false;
    for (name, path) in [
        ("nats_tls_ca", &settings.tls_ca),
        ("nats_tls_cert", &certificate),
        ("nats_tls_key", &key),
    ] {
        let Some(path) = path else { continue };
        pem::read(path).map_err(|error| misconfigured(format!("{name}: {error}")))?;
        is_marked |= pem::has_byte_order_mark(path);
    }
    if settings.requires_tls() && settings.tls_ca.is_none() {
        is_marked |= http::system_ca_file().is_some_and(|path| pem::has_byte_order_mark(&path));
    }
    if !is_marked {
        return Ok(None);
    }

    let provider = Arc::new(ring::default_provider());
    let files = Arc::new(TlsFiles {
        ca: settings.tls_ca.clone(),
        cert_and_key: settings.tls_cert_and_key.clone(),
        provider: Arc::clone(&provider),
    });
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| misconfigured(format!("can't set up TLS for NATS: {error}")))?
        .dangerous()
        .with_custom_certificate_verifier(files.clone())
        .with_client_cert_resolver(files);
    // A resumed TLS session would bypass renewed files.
    config.resumption = Resumption::disabled();
    Ok(Some(config))
}

/// Verifies servers as rustls does by default, and presents the client certificate, both from the current files.
#[derive(Debug)]
struct TlsFiles {
    ca: Option<PathBuf>,
    cert_and_key: Option<(PathBuf, PathBuf)>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for TlsFiles {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = http::load_roots(self.ca.as_deref())
            .map_err(|error| Error::General(error.to_string()))?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider))
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

impl ResolvesClientCert for TlsFiles {
    /// Presents no certificate while the files are unusable. The server then refuses this attempt.
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let (chain_path, key_path) = self.cert_and_key.as_ref()?;
        let chain_pem = pem::read(chain_path).ok()?;
        let key_pem = pem::read(key_path).ok()?;
        let chain: Result<_, _> = CertificateDer::pem_slice_iter(&chain_pem).collect();
        let key = PrivateKeyDer::from_pem_slice(&key_pem).ok()?;
        let certified_key = CertifiedKey::from_der(chain.ok()?, key, &self.provider).ok()?;
        Some(Arc::new(certified_key))
    }

    fn has_certs(&self) -> bool {
        self.cert_and_key.is_some()
    }
}
