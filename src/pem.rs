//! Reads PEM files as OpenSSL does. The parser in rustls silently skips a certificate or key that follows a byte
//! order mark, or that does not start a line.

use std::io;
use std::path::{Path, PathBuf};

use memchr::memmem;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use crate::text;

/// An error in reading a PEM file. Messages never contain the file's contents.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The file can't be read.
    #[error("can't read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A certificate or key begins in the middle of a line, such as the last line of the previous one.
    #[error(
        "two certificates or keys in {} are joined without a line break, or one is indented: each -----BEGIN must start a line",
        .0.display()
    )]
    Joined(PathBuf),
    /// The file contains no private key, or only a damaged one.
    #[error("no private key in {}: expected a complete key in PEM", .0.display())]
    NoKey(PathBuf),
    /// The private key needs a passphrase.
    #[error(
        "the private key in {} is encrypted: remove its passphrase with `openssl pkey -in FILE -out NEW_FILE`",
        .0.display()
    )]
    EncryptedKey(PathBuf),
}

/// Returns the contents of a PEM file in UTF-8, without byte order marks. Comments may be in any encoding.
///
/// # Errors
/// Fails if the file can't be read, or if two of its parts are joined without a line break.
pub fn read(path: &Path) -> Result<Vec<u8>, PemError> {
    let bytes = std::fs::read(path).map_err(|source| PemError::Unreadable {
        path: path.to_owned(),
        source,
    })?;
    // Files that were joined keep the marks of all but the first.
    let pem = text::decode_lossy(&bytes).replace('\u{feff}', "");
    if lines(pem.as_bytes()).any(is_joined) {
        return Err(PemError::Joined(path.to_owned()));
    }
    Ok(pem.into_bytes())
}

/// Returns the first private key in `pem` that is not encrypted. `path` is used only in errors.
///
/// # Errors
/// Fails if there is none.
pub(crate) fn private_key(pem: &[u8], path: &Path) -> Result<PrivateKeyDer<'static>, PemError> {
    // The parser's own error can quote the file.
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| {
        if lines(pem).any(announces_encryption) {
            PemError::EncryptedKey(path.to_owned())
        } else {
            PemError::NoKey(path.to_owned())
        }
    })
}

/// Returns the number of lines that are meant to begin or end a certificate. The parser silently skips a certificate whose
/// lines are not exactly as it expects, such as a `TRUSTED CERTIFICATE`.
pub(crate) fn count_certificate_boundaries(pem: &[u8]) -> usize {
    lines(pem)
        .filter(|line| is_certificate_boundary(line))
        .count()
}

/// Returns the lines that are not comments.
fn lines(pem: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lines = pem.split(|byte| matches!(byte, b'\n' | b'\r'));
    lines.filter(|line| !line.starts_with(b"#"))
}

fn is_joined(line: &[u8]) -> bool {
    memmem::rfind(line, b"-----BEGIN ").is_some_and(|at| at > 0)
}

/// Returns true for the label of an encrypted key in PKCS #8, and for the header of one in OpenSSL's older format.
fn announces_encryption(line: &[u8]) -> bool {
    line.starts_with(b"-----BEGIN ENCRYPTED ") || line.starts_with(b"Proc-Type: 4,ENCRYPTED")
}

fn is_certificate_boundary(line: &[u8]) -> bool {
    let has = |text: &str| memmem::find(line, text.as_bytes()).is_some();
    (has("BEGIN ") || has("END ")) && has(" CERTIFICATE") && !has(" REQUEST")
}
