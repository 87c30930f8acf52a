//! The reasons that a secret can't be used.

use std::path::PathBuf;

/// The environment variable that systemd sets to the directory of a service's credentials.
pub(super) const CREDENTIALS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";

/// An error from reading a secret. It never contains the secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSecret {
    /// The text looks like a reference but is not a valid one.
    #[error(
        "this looks like a misspelt reference: write {{file:PATH}}, {{env:NAME}} or {{credential:NAME}}"
    )]
    Misspelt,
    /// The text is a placeholder, such as `$(cat FILE)` or `{{ key }}`.
    #[error(
        "this is a placeholder that nothing has replaced, not a secret: to read a file, write {{file:PATH}}"
    )]
    Placeholder,
    /// The text is the path of a file.
    #[error("this is the path of a file, not a secret: to read the file, write {{file:PATH}}")]
    Path,
    /// The text is in quotes, which `docker run --env-file` keeps.
    #[error("the secret includes quotes: remove them")]
    Quoted,
    /// The text is a line of an env file.
    #[error("this is a line of the form NAME=VALUE, not a secret: keep only the value")]
    Assignment,
    /// The text ends in a comment, which `docker run --env-file` keeps.
    #[error("the secret includes a comment: remove it")]
    Comment,
    /// The text is a JSON document, as secret managers return it.
    #[error("this is JSON, not a secret: keep only the secret's own text")]
    Json,
    /// The text starts or ends with white space, or has a character that can't be seen.
    #[error(
        "the secret has a space at one end, a line break or an invisible character, such as a zero-width space: remove it"
    )]
    Invisible,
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
