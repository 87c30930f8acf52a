//! Generates and stores a self-signed certificate, for development and for clients that trust it explicitly.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair};
use tokio_rustls::rustls::crypto::CryptoProvider;
use url::{Host, Url};
use xxhash_rust::xxh3::xxh3_64;

use super::TlsError;
use super::certificate::{self, PemFiles, ServerCertificate};
use crate::no_links;

/// The file with the certificate and its private key. Only its owner can read it.
const KEY_AND_CERTIFICATE_FILE: &str = "self-signed.pem";
/// The file in the data directory that contains only the certificate, for clients to trust.
pub const CERTIFICATE_FILE: &str = "self-signed-certificate.pem";
/// The suffix of a file until it is completely written.
const TEMP_SUFFIX: &str = ".unfinished";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The validity period of a certificate.
const VALIDITY: Duration = Duration::from_secs(365 * DAY.as_secs());
/// A certificate with no more than this time left is replaced at the next start.
const VALIDITY_LEFT_MIN: Duration = Duration::from_secs(30 * DAY.as_secs());
/// Certificates are backdated by this much, because client clocks may be slow.
const BACKDATE: Duration = DAY;

/// The prefixes of the metadata lines at the top of `KEY_AND_CERTIFICATE_FILE`. The checksum covers all later lines.
const CHECKSUM_PREFIX: &str = "checksum: ";
const NAMES_PREFIX: &str = "names: ";
const EXPIRY_PREFIX: &str = "good until (Unix seconds): ";

const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";

/// Returns a certificate, with its key, for localhost and the hosts of `public_urls`.
///
/// The one stored in `directory` is reused, unless it is unusable, covers different hosts or is about to
/// expire. If none can be reused, a new one is generated and stored. `CERTIFICATE_FILE` is kept up to date
/// too. Without a directory, every call generates a certificate, and nothing is stored.
pub(super) fn load_or_generate(
    directory: Option<&Path>,
    public_urls: &[Url],
    now: SystemTime,
    provider: &CryptoProvider,
) -> Result<ServerCertificate, TlsError> {
    let names = subject_names(public_urls);
    let parse = |pem: &str, path: &Path| {
        let contents = PemFiles {
            certificate: pem.as_bytes().to_vec(),
            key: pem.as_bytes().to_vec(),
        };
        certificate::parse(&contents, path, path, provider)
    };
    let Some(directory) = directory else {
        tracing::info!(?names, "generated a temporary self-signed certificate");
        return Ok(parse(
            &generate(&names, now)?,
            Path::new(KEY_AND_CERTIFICATE_FILE),
        )?);
    };
    let path = directory.join(KEY_AND_CERTIFICATE_FILE);
    let certificate_path = directory.join(CERTIFICATE_FILE);
    let read = |file: &Path| String::from_utf8(no_links::read(directory, file).ok()?).ok();
    let stored = read(&path).filter(|pem| is_reusable(pem, &names, now));
    let stored = stored.and_then(|pem| Some((parse(&pem, &path).ok()?, pem)));
    let (server_certificate, pem) = match stored {
        Some(stored) => stored,
        None => {
            if path.exists() || certificate_path.exists() {
                tracing::warn!(
                    path = %path.display(),
                    "the self-signed certificate is damaged, missing, about to expire or for other hosts. It is \
                     replaced, and clients must trust the new one"
                );
            }
            let pem = generate(&names, now)?;
            write_atomically(&path, &pem, 0o600)?;
            (parse(&pem, &path)?, pem)
        }
    };
    let certificate = &pem[pem.find(CERTIFICATE_BEGIN).unwrap_or(pem.len())..];
    if read(&certificate_path).as_deref() != Some(certificate) {
        write_atomically(&certificate_path, certificate, 0o644)?;
    }
    tracing::info!(?names, certificate = %certificate_path.display(), "using a self-signed certificate, which clients must trust");
    Ok(server_certificate)
}

/// Returns the host names and addresses that the certificate must cover.
fn subject_names(public_urls: &[Url]) -> Vec<String> {
    let loopback = [
        "localhost".to_owned(),
        Ipv4Addr::LOCALHOST.to_string(),
        Ipv6Addr::LOCALHOST.to_string(),
    ];
    let public = public_urls.iter().filter_map(|url| {
        Some(match url.host()? {
            Host::Domain(name) => name.to_owned(),
            Host::Ipv4(address) => address.to_string(),
            Host::Ipv6(address) => address.to_string(),
        })
    });
    let mut names = Vec::new();
    for name in loopback.into_iter().chain(public) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Generates a key and its certificate, and returns them as the contents of `KEY_AND_CERTIFICATE_FILE`.
fn generate(names: &[String], now: SystemTime) -> Result<String, TlsError> {
    let expires_at = now + VALIDITY;
    let key = KeyPair::generate().map_err(TlsError::SelfSigned)?;
    let mut params = CertificateParams::new(names).map_err(TlsError::SelfSigned)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, "Oncewire, self-signed");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = (now - BACKDATE).into();
    params.not_after = expires_at.into();
    let certificate = params.self_signed(&key).map_err(TlsError::SelfSigned)?;
    let content = format!(
        "{NAMES_PREFIX}{}\n{EXPIRY_PREFIX}{}\n{}{}",
        names.join(" "),
        unix_seconds(expires_at),
        key.serialize_pem(),
        certificate.pem()
    );
    Ok(format!("{}\n{content}", checksum_line(&content)))
}

fn checksum_line(content: &str) -> String {
    format!("{CHECKSUM_PREFIX}{:016x}", xxh3_64(content.as_bytes()))
}

/// Returns true if the metadata lines of `pem` say that it is intact, is for exactly these names, and is valid for
/// more than `VALIDITY_LEFT_MIN`.
fn is_reusable(pem: &str, names: &[String], now: SystemTime) -> bool {
    let (first_line, content) = pem.split_once('\n').unwrap_or_default();
    if first_line != checksum_line(content) {
        return false;
    }
    let mut lines = content.lines();
    let has_same_names = lines
        .next()
        .and_then(|line| line.strip_prefix(NAMES_PREFIX))
        == Some(names.join(" ").as_str());
    let expires_at: Option<u64> = lines
        .next()
        .and_then(|line| line.strip_prefix(EXPIRY_PREFIX)?.parse().ok());
    has_same_names
        && expires_at.is_some_and(|expires_at| unix_seconds(now + VALIDITY_LEFT_MIN) < expires_at)
}

/// Creates or replaces a file atomically and durably. `mode` gives its Unix permission bits.
///
/// The temporary name is fixed, so that the next write removes a private key that a crash has left. The random name of a
/// `NamedTempFile` would stay for ever.
fn write_atomically(path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(TEMP_SUFFIX);
    let temp_path = PathBuf::from(temp_path);
    let write = || {
        // A temporary file left by an interrupted write may have different permissions.
        match fs::remove_file(&temp_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temp_path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, path)?;
        if let Some(directory) = path.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    };
    write().map_err(|source| TlsError::Unwritable {
        path: path.to_owned(),
        source,
    })
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .map_or(0, |elapsed| elapsed.as_secs())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const HOST: &str = "https://chat.example.com/wps";

    struct Fixture {
        directory: tempfile::TempDir,
        now: SystemTime,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                directory: tempfile::tempdir().unwrap(),
                now: SystemTime::now(),
            }
        }

        /// Returns the certificate that a start `days` days later would use.
        fn certificate_after(&self, public_urls: &[&str], days: u32) -> Vec<u8> {
            let urls: Vec<Url> = public_urls.iter().map(|url| url.parse().unwrap()).collect();
            let now = self.now + days * DAY;
            let certificate = load_or_generate(
                Some(self.directory.path()),
                &urls,
                now,
                &crate::crypto::provider(),
            )
            .unwrap();
            certificate.certified_key.cert[0].to_vec()
        }

        fn path(&self, name: &str) -> PathBuf {
            self.directory.path().join(name)
        }
    }

    #[test]
    fn the_names_are_loopback_and_the_public_hosts_without_duplicates() {
        let urls: Vec<Url> = [
            HOST,
            "http://chat.example.com",
            "https://localhost:1",
            "http://[::2]",
            "http://10.0.0.1",
        ]
        .map(|url| url.parse().unwrap())
        .to_vec();
        assert_eq!(
            subject_names(&urls),
            [
                "localhost",
                "127.0.0.1",
                "::1",
                "chat.example.com",
                "::2",
                "10.0.0.1"
            ]
        );
    }

    #[test]
    fn the_certificate_is_reused_until_its_names_change_or_it_is_about_to_expire() {
        let fixture = Fixture::new();
        let first = fixture.certificate_after(&[], 0);
        assert_eq!(fixture.certificate_after(&[], 334), first);
        let second = fixture.certificate_after(&[], 336);
        assert_ne!(second, first);
        assert_eq!(fixture.certificate_after(&[], 336), second);
        let named = fixture.certificate_after(&[HOST], 336);
        assert_ne!(named, second);
        assert_eq!(fixture.certificate_after(&[HOST], 336), named);
        assert_ne!(fixture.certificate_after(&[], 336), named);
    }

    #[test]
    fn the_key_file_is_private_and_the_certificate_has_its_own_file() {
        let fixture = Fixture::new();
        // A file left by an interrupted write.
        fs::write(fixture.path("self-signed.pem.unfinished"), "half").unwrap();
        let original = fixture.certificate_after(&[], 0);
        let mode = |name: &str| {
            fs::metadata(fixture.path(name))
                .unwrap()
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!(mode(KEY_AND_CERTIFICATE_FILE), 0o600);
        assert!(!fixture.path("self-signed.pem.unfinished").exists());
        let certificate = fs::read_to_string(fixture.path(CERTIFICATE_FILE)).unwrap();
        assert!(certificate.starts_with(CERTIFICATE_BEGIN) && !certificate.contains("PRIVATE"));
        fs::remove_file(fixture.path(CERTIFICATE_FILE)).unwrap();
        assert_eq!(fixture.certificate_after(&[], 0), original);
        assert_eq!(
            fs::read_to_string(fixture.path(CERTIFICATE_FILE)).unwrap(),
            certificate
        );
    }

    #[test]
    fn a_damaged_certificate_is_regenerated_and_a_missing_directory_is_named_in_the_error() {
        let fixture = Fixture::new();
        let first = fixture.certificate_after(&[], 0);
        let pem = fs::read_to_string(fixture.path(KEY_AND_CERTIFICATE_FILE)).unwrap();
        // The certificate still parses if only its signature is changed.
        let mut bad_signature = pem.clone();
        let at = pem.rfind("\n-----END").unwrap() - 10;
        let at = at - usize::from(&pem[at..=at] == "\n");
        bad_signature.replace_range(at..=at, if &pem[at..=at] == "A" { "B" } else { "A" });
        let swapped = pem.replace("MI", "IM");
        for damaged in ["", &pem[..pem.len() / 2], &swapped, &bad_signature] {
            fs::write(fixture.path(KEY_AND_CERTIFICATE_FILE), damaged).unwrap();
            assert_ne!(fixture.certificate_after(&[], 0), first);
            let stored = fs::read_to_string(fixture.path(KEY_AND_CERTIFICATE_FILE)).unwrap();
            assert_ne!(stored, damaged);
        }
        let nowhere = fixture.path("nowhere");
        let refused =
            load_or_generate(Some(&nowhere), &[], fixture.now, &crate::crypto::provider())
                .unwrap_err();
        assert!(refused.to_string().contains("nowhere"), "{refused}");
    }
}
