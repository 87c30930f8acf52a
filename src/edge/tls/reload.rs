//! Reloads the server certificate when its files change.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::certificate::{self, CertificateError, PemFiles};
use crate::reload::{Reloadable, Watcher};

/// Supplies the server certificate that new handshakes present.
#[derive(Debug)]
pub(super) struct CertificateResolver(RwLock<Arc<CertifiedKey>>);

impl CertificateResolver {
    pub(super) fn new(certified_key: CertifiedKey) -> Arc<Self> {
        Arc::new(Self(RwLock::new(Arc::new(certified_key))))
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.read()))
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
    /// Loads the files, and returns the watcher that reloads them.
    pub(super) fn load(
        certificate_path: PathBuf,
        key_path: PathBuf,
        provider: Arc<CryptoProvider>,
    ) -> Result<Watcher<Self>, CertificateError> {
        let contents = certificate::read_files(&certificate_path, &key_path)?;
        let certified_key = certificate::parse(&contents, &certificate_path, &key_path, &provider)?;
        let resolver = CertificateResolver::new(certified_key);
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
        let certified_key = certificate::parse(&contents, certificate_path, key_path, provider)?;
        *resolver.0.write() = Arc::new(certified_key);
        Ok(true)
    }

    fn log_applied(&self) {
        tracing::info!("TLS certificate reloaded");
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
            let watcher =
                CertificateFiles::load(certificate, key, Arc::new(ring::default_provider()))
                    .unwrap();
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
            Outcome::Refused(CertificateError::Unreadable { .. })
        ));
        assert_eq!(fixture.current_certificate(), original);
        let (certificate, key) = generate_pair();
        fixture.write("cert.pem", &certificate);
        fixture.write("key.pem", &key);
        assert!(matches!(fixture.watcher.poll(), Outcome::Applied));
    }
}
