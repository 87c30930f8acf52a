//! TLS on the way in: how a connection is taken into it.
//!
//! Knows: versions, protocols, tickets. Does not know: what is said inside.
//!
//! | file | holds |
//! |---|---|
//! | `acceptor.rs` | the settings of a handshake |
//! | `clients.rs` | which client certificates are accepted |
//! | `certificate.rs` | a certificate and its key, read and checked |
//! | `reload.rs` | the same again when its files change |
//! | `self_signed.rs` | those that the gateway makes and keeps |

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

/// Why TLS can't be served.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or its key can't be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The authorities of client certificates can't be used.
    #[error("tls_client_ca: {0}")]
    ClientAuthorities(CertificateError),
    /// A self-signed certificate can't be made.
    #[error("can't make a certificate: {0}")]
    SelfSigned(rcgen::Error),
    /// A self-signed certificate can't be kept.
    #[error("can't write {}: {source}", path.display())]
    Unwritable {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// The cryptography can't be set up.
    #[error("can't set up TLS: {0}")]
    Setup(Error),
}

/// A connection inside TLS.
pub(super) type Stream = TlsStream<TcpStream>;

/// Takes connections into TLS.
pub struct Tls {
    acceptor: Acceptor,
    authorities: Option<crate::reload::Watch<Authorities>>,
    watch: Option<Watch>,
}

impl Tls {
    /// With a certificate and its key from files in PEM.
    ///
    /// # Errors
    /// When a file can't be read, or holds nothing that can be used.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let contents = certificate::contents(certificate, key)?;
        let shown = Arc::new(Shown::new(certificate::parse(&contents, certificate, key, &provider)?));
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned() };
        let pair = Pair { files, shown: Arc::clone(&shown), provider: Arc::clone(&provider) };
        let watch = Watch::new(pair, Some(contents));
        Ok(Self { acceptor: Acceptor::new(shown, provider)?, authorities: None, watch: Some(watch) })
    }

    /// With a certificate of the gateway's own making, for this machine's names and the hosts of `public_urls`. It is
    /// kept in the directory, if there is one, for the next start.
    ///
    /// # Errors
    /// When it can't be made or kept.
    pub fn self_signed(directory: Option<&Path>, public_urls: &[Url]) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let shown = self_signed::keep(directory, public_urls, SystemTime::now(), &provider)?;
        Ok(Self {
            acceptor: Acceptor::new(Arc::new(Shown::new(shown)), provider)?,
            authorities: None,
            watch: None,
        })
    }

    /// Asks clients for certificates of the authorities in this file. `Optional` without a file accepts any certificate.
    ///
    /// # Errors
    /// When the file is needed and can't be used.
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

    /// Takes it apart: what shakes hands, and what has to run so that changed files are used.
    pub(super) fn into_parts(self) -> (Acceptor, impl Future<Output: Send> + Send) {
        let certificate = OptionFuture::from(self.watch.map(Watch::run));
        let authorities = OptionFuture::from(self.authorities.map(|watch| watch.run()));
        (self.acceptor, join(certificate, authorities))
    }
}
