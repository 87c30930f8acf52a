//! Reloads the server certificate when its files change.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::certificate::{self, CertificateError, PemFiles};
use crate::reload::{self, Reloadable};

/// The server certificate that new handshakes present.
#[derive(Debug)]
pub(super) struct CertificateResolver(RwLock<Arc<CertifiedKey>>);

impl CertificateResolver {
    pub(super) fn new(certified_key: CertifiedKey) -> Self {
        Self(RwLock::new(Arc::new(certified_key)))
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
    }
}

/// The paths of a certificate and its key.
#[derive(Debug, Clone)]
pub(super) struct CertificatePaths {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Polls the certificate and key files for changes.
pub(in crate::edge) type CertificateWatcher = reload::Watcher<CertificateReloader>;

/// A reloadable certificate and key: their files and the copy in use.
pub(in crate::edge) struct CertificateReloader {
    pub(super) paths: CertificatePaths,
    pub(super) resolver: Arc<CertificateResolver>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl Reloadable for CertificateReloader {
    type Contents = PemFiles;
    type Error = CertificateError;

    fn read(&self) -> Result<PemFiles, CertificateError> {
        certificate::read_files(&self.paths.certificate, &self.paths.key)
    }

    fn file_bytes(contents: &PemFiles) -> Vec<&[u8]> {
        vec![&contents.certificate, &contents.key]
    }

    fn apply(&mut self, contents: PemFiles) -> Result<bool, CertificateError> {
        let CertificatePaths { certificate, key } = &self.paths;
        let certified_key = certificate::parse(&contents, certificate, key, &self.provider)?;
        *self.resolver.0.write() = Arc::new(certified_key);
        Ok(true)
    }

    fn log_applied(&self) {
        tracing::info!("a new certificate is shown from now on");
    }

    fn log_refused(&self, error: &CertificateError) {
        tracing::warn!(%error, "the new certificate can't be used: the old one is still shown");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use rcgen::generate_simple_self_signed;
    use tokio_rustls::rustls::crypto::ring;

    use super::*;
    use crate::reload::Outcome;

    /// Returns a new certificate and its key, in PEM.
    fn generate_pair() -> (String, String) {
        let generated = generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    struct Fixture {
        directory: tempfile::TempDir,
        watcher: CertificateWatcher,
    }

    impl Fixture {
        /// Creates symlinked files, as Kubernetes mounts them: `now` points to the current version's
        /// directory.
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            publish(directory.path(), "1", &generate_pair());
            for name in ["cert.pem", "key.pem"] {
                std::os::unix::fs::symlink(Path::new("now").join(name), directory.path().join(name)).unwrap();
            }
            let paths = CertificatePaths {
                certificate: directory.path().join("cert.pem"),
                key: directory.path().join("key.pem"),
            };
            let provider = Arc::new(ring::default_provider());
            let contents = certificate::read_files(&paths.certificate, &paths.key).unwrap();
            let parsed = certificate::parse(&contents, &paths.certificate, &paths.key, &provider).unwrap();
            let reloader =
                CertificateReloader { paths, resolver: Arc::new(CertificateResolver::new(parsed)), provider };
            let watcher = CertificateWatcher::new(reloader, Some(contents));
            Self { directory, watcher }
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(self.directory.path().join(name), text).unwrap();
        }

        fn current_certificate(&self) -> Vec<u8> {
            self.watcher.target().resolver.0.read().cert[0].to_vec()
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
        for bad in ["garbage", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"] {
            fixture.write("key.pem", bad);
            let refusals: Vec<_> =
                (0..5).map(|_| matches!(fixture.watcher.poll(), Outcome::Refused(_))).collect();
            assert_eq!(refusals, [false, true, false, false, false]);
        }
        fs::remove_file(fixture.directory.path().join("cert.pem")).unwrap();
        assert!(matches!(fixture.watcher.poll(), Outcome::Unchanged));
        assert!(matches!(fixture.watcher.poll(), Outcome::Refused(CertificateError::Unreadable { .. })));
        assert_eq!(fixture.current_certificate(), original);
        let (certificate, key) = generate_pair();
        fixture.write("cert.pem", &certificate);
        fixture.write("key.pem", &key);
        assert!(matches!(fixture.watcher.poll(), Outcome::Applied));
    }
}
