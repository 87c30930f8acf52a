//! References to secrets stored outside the configuration: `{file:PATH}`, `{env:NAME}` or
//! `{credential:NAME}`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// The maximum size of a secret file, in bytes.
pub const SECRET_BYTES_MAX: usize = 16 * 1024;

/// The environment variable that systemd sets to the directory of a service's credentials.
const CREDENTIALS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";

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

/// An error from reading a secret. It never contains the secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSecret {
    /// The text looks like a reference but is not a valid one.
    #[error(
        "this looks like a misspelt reference: write {{file:PATH}}, {{env:NAME}} or {{credential:NAME}}"
    )]
    Misspelt,
    /// The secret is the path of an existing file.
    #[error("this is the path of a file, not a secret: to read the file, write {{file:PATH}}")]
    Path,
    /// The environment variable with this name is unset, empty or not UTF-8.
    #[error("the environment variable {0} is not set or is empty")]
    NoVariable(String),
    /// The systemd credential with this name is referenced, but `CREDENTIALS_DIRECTORY` is not set.
    #[error(
        "{CREDENTIALS_VARIABLE} is not set: add LoadCredential={0}:PATH to the systemd unit, or set the variable to \
         the directory that holds {0}"
    )]
    NoCredentialsDirectory(String),
    /// The file can't be read, or its content is not a valid secret.
    #[error("can't read a secret from {}: {reason}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// A description of the failure.
        reason: String,
    },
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
        match self {
            Self::File(path) => read_secret_file(path),
            Self::Variable(name) => {
                read_env_var(name).ok_or_else(|| BadSecret::NoVariable(name.clone()))
            }
            Self::Credential(name) => match self.file() {
                Some(path) => read_secret_file(&path),
                None => Err(BadSecret::NoCredentialsDirectory(name.clone())),
            },
        }
    }
}

/// Reads a secret from a file and strips trailing newlines.
///
/// # Errors
/// Fails if the file is unreadable, not a regular file, empty, not UTF-8, or larger than [`SECRET_BYTES_MAX`]
/// bytes.
pub fn read_secret_file(path: &Path) -> Result<String, BadSecret> {
    let read = || {
        // Refuse pipes: reading one may block, and a configuration reload could not read it a second time.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut text = String::new();
        File::open(path)?
            .take(SECRET_BYTES_MAX as u64 + 1)
            .read_to_string(&mut text)?;
        if text.len() > SECRET_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it has more than {SECRET_BYTES_MAX} bytes"
            )));
        }
        match text.trim_end_matches(['\r', '\n']) {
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
