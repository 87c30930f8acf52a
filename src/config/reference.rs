//! Where a secret is kept: `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// The largest file that a secret is read from, in bytes.
pub const SECRET_BYTES_MAX: usize = 16 * 1024;

/// systemd names the directory of a service's credentials in this variable.
const CREDENTIALS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";

/// A place that holds a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reference {
    File(PathBuf),
    Variable(String),
    Credential(String),
}

/// Why a secret can't be read. Never holds the secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSecret {
    /// The text begins like a reference, and is none.
    #[error("this looks like a misspelt reference: write {{file:PATH}}, {{env:NAME}} or {{credential:NAME}}")]
    Misspelt,
    /// The variable is missing.
    #[error("the environment variable {0} is not set, or empty")]
    NoVariable(String),
    /// The process has no credentials.
    #[error(
        "{CREDENTIALS_VARIABLE} is not set: add LoadCredential={0}:PATH to the systemd unit, or set the variable to \
         the directory that holds {0}"
    )]
    NoCredentials(String),
    /// The file can't be used.
    #[error("can't read a secret from {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why not.
        reason: String,
    },
}

impl Reference {
    /// Reads what stands between the braces.
    pub(super) fn parse(placeholder: &str) -> Option<Self> {
        let (kind, name) = placeholder.split_once(':')?;
        if name.is_empty() || name.contains(['{', '}']) {
            return None;
        }
        match kind.to_ascii_lowercase().as_str() {
            "file" => Some(Self::File(name.into())),
            "env" => Some(Self::Variable(name.to_owned())),
            "credential" => Some(Self::Credential(name.to_owned())),
            _ => None,
        }
    }

    /// The file that holds the secret, if one does.
    pub(super) fn file(&self) -> Option<PathBuf> {
        match self {
            Self::File(path) => Some(path.clone()),
            Self::Variable(_) => None,
            Self::Credential(name) => Some(Path::new(&variable(CREDENTIALS_VARIABLE)?).join(name)),
        }
    }

    /// The secret as it is now.
    pub(super) fn read(&self) -> Result<String, BadSecret> {
        match self {
            Self::File(path) => read_secret_file(path),
            Self::Variable(name) => variable(name).ok_or_else(|| BadSecret::NoVariable(name.clone())),
            Self::Credential(name) => {
                read_secret_file(&self.file().ok_or_else(|| BadSecret::NoCredentials(name.clone()))?)
            }
        }
    }
}

/// The text of a file without the line ends at its end.
///
/// # Errors
/// When it is no regular file, is empty, is not UTF-8, or has more than [`SECRET_BYTES_MAX`] bytes.
pub fn read_secret_file(path: &Path) -> Result<String, BadSecret> {
    let read = || {
        // A pipe would block, and can't be read twice.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut text = String::new();
        File::open(path)?.take(SECRET_BYTES_MAX as u64 + 1).read_to_string(&mut text)?;
        if text.len() > SECRET_BYTES_MAX {
            return Err(io::Error::other(format!("it has more than {SECRET_BYTES_MAX} bytes")));
        }
        match text.trim_end_matches(['\r', '\n']) {
            "" => Err(io::Error::other("it is empty")),
            secret => Ok(secret.to_owned()),
        }
    };
    read().map_err(|error| BadSecret::File { path: path.to_owned(), reason: error.to_string() })
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
