//! References to secrets stored outside the configuration: `{file:PATH}`, `{env:NAME}` or
//! `{credential:NAME}`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use super::error::{BadSecret, CREDENTIALS_VARIABLE};
use super::guessable::refuse_placeholder;
use crate::config::values::check_path;

/// The maximum size of a secret file, in bytes.
pub const SECRET_BYTES_MAX: usize = 16 * 1024;

/// The location of a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretReference {
    /// `{file:PATH}`: the contents of a file.
    File(PathBuf),
    /// `{env:NAME}`: an environment variable.
    Variable(String),
    /// `{credential:NAME}`: a file in the service's systemd credentials directory.
    Credential(String),
}

impl SecretReference {
    /// Parses the text between the braces of a reference, such as `env:NAME`. Returns `None` if it is not a
    /// valid reference.
    pub fn parse(placeholder: &str) -> Option<Self> {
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

    /// Returns the path of the file that contains the secret. Returns `None` for an environment variable, and
    /// for a systemd credential if `CREDENTIALS_DIRECTORY` is not set.
    pub fn file(&self) -> Option<PathBuf> {
        match self {
            Self::File(path) => Some(path.clone()),
            Self::Variable(_) => None,
            Self::Credential(name) => {
                Some(Path::new(&read_env_var(CREDENTIALS_VARIABLE)?).join(name))
            }
        }
    }

    /// Reads the current value of the secret.
    pub fn read(&self) -> Result<String, BadSecret> {
        let secret = match self {
            Self::File(path) => read_secret_file(path),
            Self::Variable(name) => {
                read_env_var(name).ok_or_else(|| BadSecret::NoVariable(name.clone()))
            }
            Self::Credential(name) => match self.file() {
                Some(path) => read_secret_file(&path),
                None => Err(BadSecret::NoCredentialsDirectory(name.clone())),
            },
        };
        secret.and_then(refuse_placeholder)
    }
}

/// Reads a secret from a file and strips trailing newlines.
///
/// # Errors
/// Fails if the file is unreadable, not a regular file, empty, not text, or larger than [`SECRET_BYTES_MAX`]
/// bytes.
pub fn read_secret_file(path: &Path) -> Result<String, BadSecret> {
    let read = || {
        check_path(path).map_err(io::Error::other)?;
        // Refuse pipes: reading one may block, and a configuration reload could not read it a second time.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut bytes = Vec::new();
        File::open(path)?
            .take(SECRET_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)?;
        if bytes.len() > SECRET_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it has more than {SECRET_BYTES_MAX} bytes"
            )));
        }
        match crate::text::decode(&bytes)?.trim_end_matches(['\r', '\n']) {
            "" => Err(io::Error::other("it is empty")),
            secret => Ok(secret.to_owned()),
        }
    };
    read().map_err(|error| BadSecret::File {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}

/// Returns the value of an environment variable, or `None` if it is unset, empty or not UTF-8.
pub fn read_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
