//! Reloads the server certificate when its files change.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use prometheus_client::metrics::gauge::Gauge;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::certificate::{self, CertificateError, PemFiles, ServerCertificate};
use crate::reload::{Reloadable, Watcher};

/// Supplies the server certificate that new handshakes present.
#[derive(Debug)]
pub(super) struct CertificateResolver {
    current: RwLock<ServerCertificate>,
    /// The expiry of `current`, in Unix seconds.
    expiry: Gauge,
}

impl CertificateResolver {
    pub(super) fn new(certificate: ServerCertificate, expiry: Gauge) -> Arc<Self> {
        expiry.set(certificate.dates.expiry_unix_seconds());
        Arc::new(Self {
            current: RwLock::new(certificate),
            expiry,
        })
    }

    fn replace(&self, certificate: ServerCertificate) {
        let expiry_unix_seconds = certificate.dates.expiry_unix_seconds();
        *self.current.write() = certificate;
        self.expiry.set(expiry_unix_seconds);
    }

    fn is_valid(&self) -> bool {
        self.current.read().dates.problem().is_none()
    }

    /// Returns a warning if a certificate of the chain is out of date, or if the chain seems incomplete.
    pub(super) fn warning(&self) -> Option<String> {
        self.current.read().warning()
    }

    fn log_warning(&self) {
        if let Some(warning) = self.warning() {
            tracing::warn!("{warning}");
        }
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read().certified_key))
    }
}

/// The reloadable files of the server certificate and its key.
pub(super) struct CertificateFiles {
    certificate_path: PathBuf,
    key_path: PathBuf,
    /// The resolver that a reload updates.
    pub resolver: Arc<CertificateResolver>,
    provider: Arc<CryptoProvider>,
}

impl CertificateFiles {
    /// Loads the files, and returns the watcher that reloads them. A certificate that is out of date only causes
    /// a warning, because there is no other to serve.
    pub(super) fn load(
        certificate_path: PathBuf,
        key_path: PathBuf,
        provider: Arc<CryptoProvider>,
        expiry: Gauge,
    ) -> Result<Watcher<Self>, CertificateError> {
        let contents = certificate::read_files(&certificate_path, &key_path)?;
        let certificate = certificate::parse(&contents, &certificate_path, &key_path, &provider)?;
        let resolver = CertificateResolver::new(certificate, expiry);
        resolver.log_warning();
        Ok(Watcher::new(
            Self {
                certificate_path,
                key_path,
                resolver,
                provider,
            },
            Some(contents),
        ))
    }
}

impl Reloadable for CertificateFiles {
    type Contents = PemFiles;
    type Error = CertificateError;

    fn read(&self) -> Result<PemFiles, CertificateError> {
        certificate::read_files(&self.certificate_path, &self.key_path)
    }

    fn file_bytes(contents: &PemFiles) -> Vec<&[u8]> {
        vec![&contents.certificate, &contents.key]
    }

    fn apply(&mut self, contents: PemFiles) -> Result<bool, CertificateError> {
        let Self {
            certificate_path,
            key_path,
            resolver,
            provider,
        } = self;
        let certificate = certificate::parse(&contents, certificate_path, key_path, provider)?;
        // The watcher tries refused files again at each poll, so an early certificate is used once it is valid.
        if let Some(problem) = certificate.dates.problem()
            && resolver.is_valid()
        {
            return Err(CertificateError::OutOfDate {
                path: certificate_path.clone(),
                problem: Box::new(problem),
            });
        }
        resolver.replace(certificate);
        Ok(true)
    }

    fn log_applied(&self) {
        tracing::info!("TLS certificate reloaded");
        self.resolver.log_warning();
    }

    fn log_refused(&self, error: &CertificateError) {
        tracing::warn!(%error, "can't reload the TLS certificate; the old one stays in use");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use rcgen::generate_simple_self_signed;

    use super::*;
    use crate::pem::PemError;
    use crate::reload::Outcome;

    /// Returns a new certificate and its key, in PEM.
    fn generate_pair() -> (String, String) {
        let generated = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    struct Fixture {
        directory: tempfile::TempDir,
        watcher: Watcher<CertificateFiles>,
    }

    impl Fixture {
        /// Creates symlinked files, as Kubernetes mounts them: `now` points to the current version's
        /// directory.
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            publish(directory.path(), "1", &generate_pair());
            for name in ["cert.pem", "key.pem"] {
                std::os::unix::fs::symlink(
                    Path::new("now").join(name),
                    directory.path().join(name),
                )
                .unwrap();
            }
            let [certificate, key] =
                ["cert.pem", "key.pem"].map(|name| directory.path().join(name));
            let provider = Arc::new(crate::crypto::provider());
            let watcher =
                CertificateFiles::load(certificate, key, provider, Gauge::default()).unwrap();
            Self { directory, watcher }
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.directory.path().join(name), text).unwrap();
        }

        fn current_certificate(&self) -> Vec<u8> {
            let current = self.watcher.target().resolver.current.read();
            current.certified_key.cert[0].to_vec()
        }
    }

    /// Writes a version and points `now` to it.
    fn publish(directory: &Path, version: &str, (certificate, key): &(String, String)) {
        fs::create_dir(directory.join(version)).unwrap();
        fs::write(directory.join(version).join("cert.pem"), certificate).unwrap();
        fs::write(directory.join(version).join("key.pem"), key).unwrap();
        std::os::unix::fs::symlink(version, directory.join("next")).unwrap();
        fs::rename(directory.join("next"), directory.join("now")).unwrap();
    }

    #[test]
    fn unchanged_files_are_not_reloaded() {
        let mut fixture = Fixture::new();
        let original = fixture.current_certificate();
        let again = fs::read(fixture.directory.path().join("cert.pem")).unwrap();
        fs::write(fixture.directory.path().join("cert.pem"), again).unwrap();
        assert!(matches!(fixture.watcher.poll(), Outcome::Unchanged));
        assert_eq!(fixture.current_certificate(), original);
    }

    #[test]
    fn a_changed_symlink_and_an_overwritten_file_are_both_reloaded() {
        let mut fixture = Fixture::new();
        let first = fixture.current_certificate();
        publish(fixture.directory.path(), "2", &generate_pair());
        assert!(matches!(fixture.watcher.poll(), Outcome::Applied));
        let second = fixture.current_certificate();
        assert_ne!(second, first);
        let (certificate, key) = generate_pair();
        fixture.write("cert.pem", &certificate);
        // The files don't match between the two writes. That must not be reported.
        assert!(matches!(fixture.watcher.poll(), Outcome::Unchanged));
        assert_eq!(fixture.current_certificate(), second);
        fixture.write("key.pem", &key);
        assert!(matches!(fixture.watcher.poll(), Outcome::Applied));
        assert_ne!(fixture.current_certificate(), second);
    }

    #[test]
    fn invalid_files_are_reported_once_and_the_old_certificate_stays() {
        let mut fixture = Fixture::new();
        let original = fixture.current_certificate();
        for bad in [
            "garbage",
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        ] {
            fixture.write("key.pem", bad);
            let refusals: Vec<_> = (0..5)
                .map(|_| matches!(fixture.watcher.poll(), Outcome::Refused(_)))
                .collect();
            assert_eq!(refusals, [false, true, false, false, false]);
        }
        fs::remove_file(fixture.directory.path().join("cert.pem")).unwrap();
        assert!(matches!(fixture.watcher.poll(), Outcome::Unchanged));
        assert!(matches!(
            fixture.watcher.poll(),
            Outcome::Refused(CertificateError::File(PemError::Unreadable { .. }))
        ));
        assert_eq!(fixture.current_certificate(), original);
        let (certificate, key) = generate_pair();
        fixture.write("cert.pem", &certificate);
        fixture.write("key.pem", &key);
        assert!(matches!(fixture.watcher.poll(), Outcome::Applied));
    }
}
