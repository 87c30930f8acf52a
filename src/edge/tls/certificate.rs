//! Reads a certificate and its private key from files, and validates them before use.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use super::dates::{ChainDates, OutOfDate};
use crate::pem::{self, PemError};

/// An error in loading a certificate or its key. Messages never contain key material.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file can't be read, its parts are joined without a line break, or it has no unencrypted key.
    #[error(transparent)]
    File(#[from] PemError),
    /// The certificate file contains no PEM certificate.
    #[error("no certificate in {}: expected PEM", .0.display())]
    NoCertificate(PathBuf),
    /// A certificate can't be parsed.
    #[error("a certificate in {} can't be parsed", .0.display())]
    BadCertificate(PathBuf),
    /// A certificate would be left out of the chain, because its first or last line is missing or has another form.
    #[error(
        "a certificate in {} can't be read: each must begin with the line -----BEGIN CERTIFICATE-----, \
         and end with -----END CERTIFICATE-----",
        .0.display()
    )]
    BadBoundary(PathBuf),
    /// The certificate that matches the key is not the first in its file.
    #[error(
        "the certificates in {} are in the wrong order: the server's own must come first",
        .0.display()
    )]
    WrongOrder(PathBuf),
    /// The server's own certificate is not of X.509 version 3.
    #[error(
        "the server's certificate in {} is of X.509 version {version}, which can't name its hosts: \
         issue one of version 3, with a subjectAltName",
        path.display()
    )]
    OldVersion {
        /// The certificate's file.
        path: PathBuf,
        /// The version, counted from 1.
        version: u32,
    },
    /// The certificate would replace a valid one, but it or its issuer has expired or is not valid yet.
    #[error("{}: {problem}", path.display())]
    OutOfDate {
        /// The certificate's file.
        path: PathBuf,
        /// The certificate in that file, and its date.
        problem: Box<OutOfDate>,
    },
    /// The key can't be parsed, or its type is not supported.
    #[error("the private key in {} can't be used: it must be an RSA, ECDSA (P-256, P-384) or Ed25519 key", .0.display())]
    BadKey(PathBuf),
    /// The key does not match the certificate.
    #[error("the private key in {} does not match the certificate in {}", key.display(), certificate.display())]
    Mismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
}

/// The contents of the certificate file and the key file.
pub(super) struct PemFiles {
    pub certificate: Vec<u8>,
    pub key: Vec<u8>,
}

/// A certificate chain with its key, ready for handshakes.
#[derive(Debug)]
pub(super) struct ServerCertificate {
    pub certified_key: Arc<CertifiedKey>,
    pub dates: ChainDates,
    /// The name of the issuer of the server's own certificate, if the chain lacks that issuer's certificate.
    missing_issuer: Option<String>,
}

impl ServerCertificate {
    /// Returns a warning if a certificate of the chain is out of date, or if the chain seems incomplete.
    pub(super) fn warning(&self) -> Option<String> {
        if let Some(warning) = self.dates.warning() {
            return Some(warning);
        }
        // Only clients know whether the issuer is a root that they trust.
        let issuer = self.missing_issuer.as_ref()?;
        Some(format!(
            "tls_cert: the file lacks the certificate of its issuer {issuer:?}, so clients outside browsers will refuse \
             it unless they trust that issuer directly. With certbot, use fullchain.pem instead of cert.pem. \
             Otherwise, append the issuer's certificate to the file"
        ))
    }
}

/// Reads the certificate file and the key file.
pub(super) fn read_files(
    certificate_path: &Path,
    key_path: &Path,
) -> Result<PemFiles, CertificateError> {
    Ok(PemFiles {
        certificate: pem::read(certificate_path)?,
        key: pem::read(key_path)?,
    })
}

/// Parses a certificate chain and its key, and checks that they match. The paths are used only in errors.
pub(super) fn parse(
    contents: &PemFiles,
    certificate_path: &Path,
    key_path: &Path,
    provider: &CryptoProvider,
) -> Result<ServerCertificate, CertificateError> {
    let chain = parse_chain(&contents.certificate, certificate_path)?;
    let bad_key = || CertificateError::BadKey(key_path.to_owned());
    let private_key = pem::private_key(&contents.key, key_path)?;
    let key = provider.key_provider.load_private_key(private_key);
    let key = key.map_err(|_| bad_key())?;
    let public_key = key.public_key().ok_or_else(bad_key)?;
    let parsed = check_chain(&chain, &public_key, certificate_path, key_path)?;
    Ok(ServerCertificate {
        dates: ChainDates::of(&parsed),
        missing_issuer: missing_issuer(&parsed),
        certified_key: Arc::new(CertifiedKey::new(chain, key)),
    })
}

/// Returns all certificates in `pem`, which must have at least one.
fn parse_chain(pem: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|_| CertificateError::BadCertificate(path.to_owned()))?;
    if pem::count_certificate_boundaries(pem) > 2 * chain.len() {
        return Err(CertificateError::BadBoundary(path.to_owned()));
    }
    if chain.is_empty() {
        return Err(CertificateError::NoCertificate(path.to_owned()));
    }
    Ok(chain)
}

/// Checks that `chain` can be served with the key whose public part is `public_key`, and returns it parsed.
fn check_chain<'a>(
    chain: &'a [CertificateDer<'_>],
    public_key: &[u8],
    path: &Path,
    key_path: &Path,
) -> Result<Vec<X509Certificate<'a>>, CertificateError> {
    let bad_certificate = || CertificateError::BadCertificate(path.to_owned());
    let mut parsed = Vec::new();
    for der in chain {
        let (_, certificate) = parse_x509_certificate(der).map_err(|_| bad_certificate())?;
        parsed.push(certificate);
    }
    let has_key = |certificate: &X509Certificate<'_>| certificate.public_key().raw == public_key;
    let own = match parsed.iter().position(has_key) {
        Some(0) => &parsed[0],
        Some(_) => return Err(CertificateError::WrongOrder(path.to_owned())),
        None => {
            return Err(CertificateError::Mismatch {
                certificate: path.to_owned(),
                key: key_path.to_owned(),
            });
        }
    };
    if own.version() != X509Version::V3 {
        return Err(CertificateError::OldVersion {
            path: path.to_owned(),
            version: own.version().0.saturating_add(1),
        });
    }
    // rustls has stricter rules, but reads only the server's own certificate.
    ParsedCertificate::try_from(&chain[0]).map_err(|_| bad_certificate())?;
    Ok(parsed)
}

/// Returns the name of the issuer of the first certificate, unless `chain` has that issuer. A self-signed certificate
/// is its own issuer.
fn missing_issuer(chain: &[X509Certificate<'_>]) -> Option<String> {
    let issuer = chain.first()?.issuer();
    let is_issuer = |other: &X509Certificate<'_>| other.subject().as_raw() == issuer.as_raw();
    (!chain.iter().any(is_issuer)).then(|| issuer.to_string())
}
