//! TLS termination for incoming connections: handshakes, server and client certificates, and reloading.

mod acceptor;
mod certificate;
mod clients;
mod reload;
mod self_signed;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::{OptionFuture, join};
use tokio::net::TcpStream;
use tokio_rustls::rustls::Error;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::server::TlsStream;
use url::Url;

pub(super) use acceptor::Acceptor;
use acceptor::Authorities;
pub use certificate::CertificateError;
pub(super) use clients::ClientCertificate;
use reload::{Files, Pair, Shown, Watch};
pub use self_signed::CERTIFICATE_FILE as SELF_SIGNED_CERTIFICATE_FILE;

use crate::config::ClientCertificates;

/// An error in setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or its key can't be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The CA file for client certificates can't be used.
    #[error("tls_client_ca: {0}")]
    ClientAuthorities(CertificateError),
    /// A self-signed certificate can't be generated.
    #[error("can't make a certificate: {0}")]
    SelfSigned(rcgen::Error),
    /// A self-signed certificate can't be saved.
    #[error("can't write {}: {source}", path.display())]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The rustls configuration can't be built.
    #[error("can't set up TLS: {0}")]
    Setup(Error),
}

/// A TLS connection.
pub(super) type Stream = TlsStream<TcpStream>;

/// The TLS setup of a listener: its acceptor and the watchers that reload its files.
pub struct Tls {
    acceptor: Acceptor,
    authorities: Option<crate::reload::Watch<Authorities>>,
    watch: Option<Watch>,
}

impl Tls {
    /// Loads a certificate and its key from PEM files.
    ///
    /// # Errors
    /// Fails if a file can't be read or its contents are not usable.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let contents = certificate::contents(certificate, key)?;
        let shown = Arc::new(Shown::new(certificate::parse(&contents, certificate, key, &provider)?));
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned() };
        let pair = Pair { files, shown: Arc::clone(&shown), provider: Arc::clone(&provider) };
        let watch = Watch::new(pair, Some(contents));
        Ok(Self { acceptor: Acceptor::new(shown, provider)?, authorities: None, watch: Some(watch) })
    }

    /// Uses a self-signed certificate for localhost and the hosts of `public_urls`. If `directory` is given,
    /// the certificate is saved there and reused at the next start.
    ///
    /// # Errors
    /// Fails if the certificate can't be generated or saved.
    pub fn self_signed(directory: Option<&Path>, public_urls: &[Url]) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let shown = self_signed::keep(directory, public_urls, SystemTime::now(), &provider)?;
        Ok(Self {
            acceptor: Acceptor::new(Arc::new(Shown::new(shown)), provider)?,
            authorities: None,
            watch: None,
        })
    }

    /// Requests client certificates issued by the CAs in the file `authorities`. `Optional` without a file
    /// accepts any certificate.
    ///
    /// # Errors
    /// Fails if the file is needed and can't be used.
    pub fn asking_clients(
        mut self,
        mode: ClientCertificates,
        authorities: Option<&Path>,
    ) -> Result<Self, TlsError> {
        match (mode, authorities) {
            (ClientCertificates::Off, _) => {}
            (ClientCertificates::Optional, None) => self.acceptor.ask_anybody()?,
            (_, file) => {
                let file = file.map(Path::to_owned).unwrap_or_default();
                self.authorities = Some(self.acceptor.ask_for(file, mode == ClientCertificates::Required)?);
            }
        }
        Ok(self)
    }

    /// Returns the acceptor, and a future that must be polled for changed files to be reloaded.
    pub(super) fn into_parts(self) -> (Acceptor, impl Future<Output: Send> + Send) {
        let certificate = OptionFuture::from(self.watch.map(Watch::run));
        let authorities = OptionFuture::from(self.authorities.map(|watch| watch.run()));
        (self.acceptor, join(certificate, authorities))
    }
}
