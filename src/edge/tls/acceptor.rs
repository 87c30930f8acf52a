//! TLS handshake settings, and reloading of the CA file for client certificates.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::version::{TLS12, TLS13};

use super::client_auth::{self, AnyIssuerVerifier, ClientCertificate};
use super::{Stream, TlsError};
use crate::pem;
use crate::reload::{Reloadable, Watcher};

/// The only ALPN protocol offered, because the WebSocket upgrade is an HTTP/1.1 feature.
const ALPN_HTTP_1_1: &[u8] = b"http/1.1";

/// Performs TLS handshakes. Clones share the server certificate, the keys for TLS session tickets, and the
/// CAs for client certificates.
#[derive(Clone)]
pub struct Acceptor(Arc<RwLock<Arc<ServerConfig>>>);

impl Acceptor {
    /// Creates an acceptor that does not request client certificates.
    pub(super) fn new(
        resolver: Arc<dyn ResolvesServerCert>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(RwLock::new(build_server_config(
            resolver,
            provider,
            Arc::new(NoClientAuth),
        )?))))
    }

    /// Performs the handshake. Returns the TLS stream and the client's certificate, if it sent one.
    ///
    /// # Errors
    /// Fails if the client disconnects or the handshake fails.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Stream, Option<ClientCertificate>)> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.0.read()));
        let stream = acceptor.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain
            .first()
            .map(|leaf| ClientCertificate(leaf.as_ref().into()));
        Ok((Stream::new(stream), certificate))
    }

    /// Makes future handshakes request a client certificate, and accept one from any issuer, or none.
    pub(super) fn request_any_client_cert(&self) -> Result<(), TlsError> {
        let algorithms = self.provider().signature_verification_algorithms;
        self.set_client_verifier(Arc::new(AnyIssuerVerifier(algorithms)))
    }

    /// Makes future handshakes request a client certificate issued by a CA in `file`. Unless `is_required`, a
    /// client may also send none. Returns the watcher that reloads the file.
    pub(super) fn request_client_cert(
        &self,
        file: PathBuf,
        is_required: bool,
    ) -> Result<Watcher<ClientCaFile>, TlsError> {
        let mut ca_file = ClientCaFile {
            acceptor: self.clone(),
            file,
            is_required,
        };
        let pem = ca_file.read()?;
        ca_file.apply(pem.clone())?;
        Ok(Watcher::new(ca_file, Some(pem)))
    }

    fn set_client_verifier(&self, verifier: Arc<dyn ClientCertVerifier>) -> Result<(), TlsError> {
        let resolver = Arc::clone(&self.0.read().cert_resolver);
        let config = build_server_config(resolver, self.provider(), verifier)?;
        *self.0.write() = config;
        Ok(())
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(self.0.read().crypto_provider())
    }
}

fn build_server_config(
    resolver: Arc<dyn ResolvesServerCert>,
    provider: Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let requests_client_cert = verifier.offer_client_auth();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(TlsError::Setup)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![ALPN_HTTP_1_1.to_vec()];
    if requests_client_cert {
        // Disable TLS resumption. A resumed TLS session is not verified again and gets a new ticket, so its
        // client certificate would never expire.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    } else {
        // Use TLS session tickets, so that TLS resumption needs no state in the gateway.
        config.ticketer = ring::Ticketer::new().map_err(TlsError::Setup)?;
    }
    Ok(Arc::new(config))
}

/// The reloadable CA file that the `tls_client_ca` setting names.
pub(super) struct ClientCaFile {
    acceptor: Acceptor,
    file: PathBuf,
    /// True if a client without a certificate is rejected.
    is_required: bool,
}

impl Reloadable for ClientCaFile {
    type Contents = Vec<u8>;
    type Error = TlsError;

    fn read(&self) -> Result<Vec<u8>, TlsError> {
        pem::read(&self.file).map_err(|error| TlsError::ClientCa(error.into()))
    }

    fn file_bytes(pem: &Vec<u8>) -> Vec<&[u8]> {
        vec![pem]
    }

    fn apply(&mut self, pem: Vec<u8>) -> Result<bool, TlsError> {
        let verifier =
            client_auth::ca_verifier(&pem, &self.file, self.is_required, self.acceptor.provider());
        self.acceptor
            .set_client_verifier(verifier.map_err(TlsError::ClientCa)?)?;
        Ok(true)
    }

    fn log_applied(&self) {
        tracing::info!("tls_client_ca reloaded");
    }

    fn log_refused(&self, error: &TlsError) {
        tracing::warn!(%error, "can't reload tls_client_ca; the old one stays in use");
    }
}
