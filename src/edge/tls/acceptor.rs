//! The settings of a handshake, and how they follow the file with the authorities of clients.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ServerConfig, ServerConnection};

use super::certificate::CertificateError;
use super::clients::{self, ClientCertificate, OfAnybody};
use super::{Stream, TlsError};
use crate::reload::{Reloaded, Watch};

/// What each connection speaks inside TLS: an upgrade to WebSocket is one of HTTP/1.1.
const ALPN_HTTP_1_1: &[u8] = b"http/1.1";

/// Bytes that a connection takes before it has passed on those before them: one record. A socket that is stuck holds so
/// much and no more.
const UNSENT_BYTES_MAX: usize = 16 * 1024;

/// Shakes hands. Copies share certificate, tickets and authorities.
#[derive(Clone)]
pub(in crate::edge) struct Acceptor(Arc<RwLock<Arc<ServerConfig>>>);

impl Acceptor {
    /// One that asks for no client certificate.
    pub(super) fn new(
        shown: Arc<dyn ResolvesServerCert>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        Ok(Self(Arc::new(RwLock::new(settings(shown, provider, Arc::new(NoClientAuth))?))))
    }

    /// Takes a connection into TLS.
    ///
    /// # Errors
    /// When the client is gone, or no agreement is reached.
    pub(in crate::edge) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Stream, Option<ClientCertificate>)> {
        let bounded = |session: &mut ServerConnection| session.set_buffer_limit(Some(UNSENT_BYTES_MAX));
        let acceptor = TlsAcceptor::from(Arc::clone(&self.0.read()));
        let stream = acceptor.accept_with(stream, bounded).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain.first().map(|own| ClientCertificate(own.as_ref().into()));
        Ok((stream, certificate))
    }

    /// From now on it asks for a certificate, and accepts any.
    pub(super) fn ask_anybody(&self) -> Result<(), TlsError> {
        self.ask(Arc::new(OfAnybody(self.provider().signature_verification_algorithms)))
    }

    /// From now on it asks for a certificate of the authorities in this file.
    pub(super) fn ask_for(&self, file: PathBuf, is_required: bool) -> Result<Watch<Authorities>, TlsError> {
        let mut authorities = Authorities { acceptor: self.clone(), file, is_required };
        let pem = authorities.read()?;
        authorities.take(pem.clone())?;
        Ok(Watch::new(authorities, Some(pem)))
    }

    fn ask(&self, clients: Arc<dyn ClientCertVerifier>) -> Result<(), TlsError> {
        let shown = Arc::clone(&self.0.read().cert_resolver);
        let settings = settings(shown, self.provider(), clients)?;
        *self.0.write() = settings;
        Ok(())
    }

    fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(self.0.read().crypto_provider())
    }
}

fn settings(
    shown: Arc<dyn ResolvesServerCert>,
    provider: Arc<CryptoProvider>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let asks = clients.offer_client_auth();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(TlsError::Setup)?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(shown);
    config.alpn_protocols = vec![ALPN_HTTP_1_1.to_vec()];
    if asks {
        // A resumed session is not verified again, and gets a new ticket: its certificate would never expire.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    } else {
        // A client that comes back brings its session with it: the gateway keeps none.
        config.ticketer = ring::Ticketer::new().map_err(TlsError::Setup)?;
    }
    Ok(Arc::new(config))
}

/// The file that `tls_client_ca` names.
pub(super) struct Authorities {
    acceptor: Acceptor,
    file: PathBuf,
    is_required: bool,
}

impl Reloaded for Authorities {
    type Contents = Vec<u8>;
    type Error = TlsError;

    fn read(&self) -> Result<Vec<u8>, TlsError> {
        let unreadable = |source| CertificateError::Unreadable { path: self.file.clone(), source };
        std::fs::read(&self.file).map_err(unreadable).map_err(TlsError::ClientAuthorities)
    }

    fn bytes(pem: &Vec<u8>) -> Vec<&[u8]> {
        vec![pem]
    }

    fn take(&mut self, pem: Vec<u8>) -> Result<bool, TlsError> {
        let clients = clients::of_authorities(&pem, &self.file, self.is_required, self.acceptor.provider());
        self.acceptor.ask(clients.map_err(TlsError::ClientAuthorities)?)?;
        Ok(true)
    }

    fn log_taken(&self) {
        tracing::info!("the new tls_client_ca is used from now on");
    }

    fn log_refused(&self, error: &TlsError) {
        tracing::warn!(%error, "the new tls_client_ca can't be used: the old one stays");
    }
}
