//! Terminates TLS with rustls, so that clients can use `wss://` and `https://` without a proxy in front of the gateway.
//!
//! When the gateway starts, [`Tls::from_files`] loads the certificate and the key that the settings `tls_cert` and
//! `tls_key` name. The listener then passes each new TCP connection to the [`Acceptor`], which performs the handshake.
//! The acceptor supports TLS 1.2 and 1.3. It offers only HTTP/1.1, because the WebSocket upgrade is a feature of
//! HTTP/1.1.
//!
//! # Renewing the certificate
//!
//! A new certificate needs no restart, because the gateway reads both files every 2 seconds. Suppose that 1,000 clients
//! are connected when the operator replaces the files. Within about 2 seconds, new handshakes present the new
//! certificate. The 1,000 connections stay open.
//!
//! # Exceptions
//!
//! * If the new files are unusable, for example because the key does not match, the old certificate stays in use.
//! * A new certificate that has expired, or is not valid yet, does not replace a valid one. But when the gateway
//!   starts, it has no other certificate. So it logs a warning, and uses such a certificate anyway.
//! * Without certificate files, the gateway can generate its own certificate. See [`Tls::self_signed`].
//! * The gateway can ask clients for their certificates. See [`Tls::with_client_auth`]. The file of the certificate
//!   authorities (CAs) that may issue them is reloaded too.

mod acceptor;
mod certificate;
mod client_auth;
mod dates;
mod reload;
mod self_signed;
mod stream;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::{OptionFuture, join};
use prometheus_client::metrics::gauge::Gauge;
use tokio_rustls::rustls::Error;
use url::Url;

pub(super) use acceptor::Acceptor;
use acceptor::ClientCaFile;
pub use certificate::CertificateError;
pub(super) use client_auth::ClientCertificate;
use reload::{CertificateFiles, CertificateResolver};
pub use self_signed::CERTIFICATE_FILE as SELF_SIGNED_CERTIFICATE_FILE;
pub(super) use stream::Stream;

use crate::config::ClientCertificates;
use crate::reload::Watcher;

/// An error in setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or its key can't be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The CA file for client certificates can't be used.
    #[error("tls_client_ca: {0}")]
    ClientCa(CertificateError),
    /// A self-signed certificate can't be generated.
    #[error("can't generate a certificate: {0}")]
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

/// The TLS setup of a listener: its acceptor and the watchers that reload its files.
pub struct Tls {
    acceptor: Acceptor,
    client_ca_watcher: Option<Watcher<ClientCaFile>>,
    certificate_watcher: Option<Watcher<CertificateFiles>>,
}

impl Tls {
    /// Loads a certificate and its key from PEM files. `expiry` is kept at the time when the certificate in use
    /// expires, in Unix seconds.
    ///
    /// # Errors
    /// Fails if a file can't be read or its contents are not usable.
    pub fn from_files(certificate: &Path, key: &Path, expiry: Gauge) -> Result<Self, TlsError> {
        let provider = Arc::new(crate::crypto::provider());
        let watcher = CertificateFiles::load(
            certificate.into(),
            key.into(),
            Arc::clone(&provider),
            expiry,
        )?;
        let acceptor = Acceptor::new(watcher.target().resolver.clone(), provider)?;
        Ok(Self {
            acceptor,
            client_ca_watcher: None,
            certificate_watcher: Some(watcher),
        })
    }

    /// Uses a self-signed certificate for localhost and the hosts of `public_urls`. If `directory` is given,
    /// the certificate is saved there and reused at later starts, unless the hosts have changed or it is
    /// about to expire. `expiry` is set to the time when it expires, in Unix seconds.
    ///
    /// # Errors
    /// Fails if the certificate can't be generated or saved.
    pub fn self_signed(
        directory: Option<&Path>,
        public_urls: &[Url],
        expiry: Gauge,
    ) -> Result<Self, TlsError> {
        let provider = Arc::new(crate::crypto::provider());
        let certificate =
            self_signed::load_or_generate(directory, public_urls, SystemTime::now(), &provider)?;
        let acceptor = Acceptor::new(CertificateResolver::new(certificate, expiry), provider)?;
        Ok(Self {
            acceptor,
            client_ca_watcher: None,
            certificate_watcher: None,
        })
    }

    /// Sets the policy for client certificates, according to `mode`:
    ///
    /// - `Off` requests no certificate.
    /// - `Optional` accepts clients that send none. A certificate that is sent must be issued by a CA in
    ///   `ca_file`. Without a file, any issuer is accepted.
    /// - `Required` accepts only clients with a certificate issued by a CA in `ca_file`. Without a file, this
    ///   call fails.
    ///
    /// # Errors
    /// Fails if the file is needed and can't be used.
    pub fn with_client_auth(
        mut self,
        mode: ClientCertificates,
        ca_file: Option<&Path>,
    ) -> Result<Self, TlsError> {
        match (mode, ca_file) {
            (ClientCertificates::Off, _) => {}
            (ClientCertificates::Optional, None) => self.acceptor.request_any_client_cert()?,
            (_, file) => {
                let file = file.map(Path::to_owned).unwrap_or_default();
                let is_required = mode == ClientCertificates::Required;
                self.client_ca_watcher =
                    Some(self.acceptor.request_client_cert(file, is_required)?);
            }
        }
        Ok(self)
    }

    /// Returns a warning if a certificate from the files is out of date, or if the chain seems incomplete.
    pub fn warning(&self) -> Option<String> {
        let files = self.certificate_watcher.as_ref()?.target();
        files.resolver.warning()
    }

    /// Returns the acceptor, and a future that must be polled for changed files to be reloaded.
    /// `refusals` counts those whose new contents are refused.
    pub(super) fn into_parts(
        self,
        refusals: Gauge,
    ) -> (Acceptor, impl Future<Output: Send> + Send) {
        let certificate_reload = self
            .certificate_watcher
            .map(|watcher| watcher.run(refusals.clone()));
        let client_ca_reload = self.client_ca_watcher.map(|watcher| watcher.run(refusals));
        let certificate_reload = OptionFuture::from(certificate_reload);
        let client_ca_reload = OptionFuture::from(client_ca_reload);
        (self.acceptor, join(certificate_reload, client_ca_reload))
    }
}
