//! Reads PEM files as OpenSSL does. The parser in rustls silently skips a certificate or key that follows a byte
//! order mark, or that does not start a line.

use std::io;
use std::path::{Path, PathBuf};

use memchr::memmem;

/// The byte order mark in UTF-8, which some editors on Windows put at the start of a file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The byte order marks in UTF-16, little-endian and big-endian. Windows PowerShell writes the first.
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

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
}

/// Returns the contents of a PEM file without byte order marks. Joined files can have several.
///
/// # Errors
/// Fails if the file can't be read, or if two of its parts are joined without a line break.
pub fn read(path: &Path) -> Result<Vec<u8>, PemError> {
    let bytes = std::fs::read(path).map_err(|source| PemError::Unreadable {
        path: path.to_owned(),
        source,
    })?;
    let pem = without_byte_order_marks(&bytes);
    if lines(&pem).any(is_joined) {
        return Err(PemError::Joined(path.to_owned()));
    }
    Ok(pem)
}

/// Returns true if the file can be read, and has a byte order mark: that of UTF-8 anywhere, or one of UTF-16 at its start.
pub(crate) fn has_byte_order_mark(path: &Path) -> bool {
    let Ok(bytes) = std::fs::read(path) else {
        return false;
    };
    let is_utf_16 = UTF_16_MARKS.iter().any(|mark| bytes.starts_with(mark));
    is_utf_16 || memmem::find(&bytes, BYTE_ORDER_MARK).is_some()
}

fn without_byte_order_marks(mut bytes: &[u8]) -> Vec<u8> {
    let mut kept = Vec::with_capacity(bytes.len());
    while let Some(at) = memmem::find(bytes, BYTE_ORDER_MARK) {
        kept.extend_from_slice(&bytes[..at]);
        bytes = &bytes[at + BYTE_ORDER_MARK.len()..];
    }
    kept.extend_from_slice(bytes);
    kept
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

fn is_certificate_boundary(line: &[u8]) -> bool {
    let has = |text: &str| memmem::find(line, text.as_bytes()).is_some();
    (has("BEGIN ") || has("END ")) && has(" CERTIFICATE") && !has(" REQUEST")
}
