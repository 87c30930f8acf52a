//! Reads a certificate and its private key from files, and validates them before use.

use std::io;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys};

/// An error in loading a certificate or its key. Messages never contain key material.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file can't be read.
    #[error("can't read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The certificate file contains no PEM certificate.
    #[error("no certificate in {}: expected PEM", .0.display())]
    NoCertificate(PathBuf),
    /// A certificate can't be parsed.
    #[error("a certificate in {} can't be parsed", .0.display())]
    BadCertificate(PathBuf),
    /// The key file contains no unencrypted PEM private key.
    #[error("no private key in {}: expected unencrypted PEM", .0.display())]
    NoKey(PathBuf),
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

/// The raw contents of the certificate file and the key file.
pub(super) struct PemFiles {
    pub certificate: Vec<u8>,
    pub key: Vec<u8>,
}

/// Reads a PEM file.
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, CertificateError> {
    std::fs::read(path).map_err(|source| CertificateError::Unreadable {
        path: path.to_owned(),
        source,
    })
}

/// Reads the certificate file and the key file.
pub(super) fn read_files(
    certificate_path: &Path,
    key_path: &Path,
) -> Result<PemFiles, CertificateError> {
    Ok(PemFiles {
        certificate: read_file(certificate_path)?,
        key: read_file(key_path)?,
    })
}

/// Parses a certificate chain and its key, and checks that they match. The paths are used only in errors.
pub(super) fn parse(
    contents: &PemFiles,
    certificate_path: &Path,
    key_path: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, CertificateError> {
    let chain = parse_chain(&contents.certificate, certificate_path)?;
    let private_key =
        PrivateKeyDer::from_pem_slice(&contents.key).map_err(|error| match error {
            pem::Error::NoItemsFound => CertificateError::NoKey(key_path.to_owned()),
            _ => CertificateError::BadKey(key_path.to_owned()),
        })?;
    CertifiedKey::from_der(chain, private_key, provider).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => CertificateError::Mismatch {
            certificate: certificate_path.to_owned(),
            key: key_path.to_owned(),
        },
        _ => CertificateError::BadKey(key_path.to_owned()),
    })
}

fn parse_chain(pem: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let bad_certificate = || CertificateError::BadCertificate(path.to_owned());
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|_| bad_certificate())?;
    if chain.is_empty() {
        return Err(CertificateError::NoCertificate(path.to_owned()));
    }
    for certificate in &chain {
        ParsedCertificate::try_from(certificate).map_err(|_| bad_certificate())?;
    }
    Ok(chain)
}
