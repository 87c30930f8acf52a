//! A string type that keeps secrets out of logs and other output.
//!
//! A secret is configured either literally or as a reference to the place where it is stored:
//! `{file:PATH}`, `{env:NAME}`, or `{credential:NAME}` for a systemd credential.

mod error;
mod guessable;
mod redaction;
mod reference;
mod wrapped;

use std::fmt;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};

pub use error::BadSecret;
use guessable::{refuse_path, refuse_placeholder};
pub(super) use redaction::redacted;
pub use redaction::{has_credentials, mask_value};
pub(super) use reference::SecretReference;
pub use reference::{SECRET_BYTES_MAX, read_env_var, read_secret_file};
use wrapped::refuse_wrapped;

/// The placeholder shown instead of a secret.
pub(super) const MASK: &str = "***";

/// A secret string. `Debug` output and error messages omit it, and serialized output has its digest instead.
#[derive(Clone, PartialEq, Eq, JsonSchema)]
#[schemars(with = "String", extend("x-secret" = true))]
pub struct Secret {
    /// The value, or the error from reading it. The error is deferred so that commands that don't need this
    /// secret still work.
    text: Result<String, BadSecret>,
    /// The reference that the secret was read from, and the reference's text as it was configured. `None` for
    /// a literal secret or a misspelt reference.
    source: Option<(SecretReference, String)>,
}

impl Secret {
    /// Wraps a literal secret.
    pub fn new(secret: impl Into<String>) -> Self {
        Self {
            text: Ok(secret.into()),
            source: None,
        }
    }

    /// Resolves a configured value: a literal secret, `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`. If
    /// that fails, [`Secret::problem`] returns the error.
    pub fn resolve(config_value: &str) -> Self {
        let inner = config_value
            .strip_prefix('{')
            .and_then(|tail| tail.strip_suffix('}'));
        match inner.and_then(SecretReference::parse) {
            Some(reference) => Self {
                text: reference.read().and_then(check),
                source: Some((reference, config_value.to_owned())),
            },
            None => Self {
                text: refuse_placeholder(config_value.to_owned()).and_then(check),
                source: None,
            },
        }
    }

    /// Returns the error if the secret could not be read. `Config::load` refuses a configuration that needs
    /// such a secret.
    pub fn problem(&self) -> Option<&BadSecret> {
        self.text.as_ref().err()
    }

    /// Returns the secret, or an empty string if it could not be read. The method's name makes it easy to
    /// search for code that handles secrets.
    pub fn expose(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }

    /// Reads the secret again if it comes from a reference.
    pub fn reload(&mut self) {
        if let Some((reference, _)) = &self.source {
            self.text = reference.read().and_then(check);
        }
    }

    /// Returns true if both secrets are read from the same reference, such as the same file.
    pub(super) fn has_same_source(&self, other: &Self) -> bool {
        self.source.is_some() && self.source == other.source
    }
}

/// Returns `text`, unless it is a path, or more than a secret.
fn check(text: String) -> Result<String, BadSecret> {
    refuse_path(text).and_then(refuse_wrapped)
}

/// The serialized form of a value that contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Masked {
    /// The text to display instead of the value, such as `***` or `{file:PATH}`. It contains no secret.
    pub display_text: String,
    /// SHA-256 of the value, to detect changes. Never displayed, because a weak password could be guessed
    /// from it.
    pub digest: [u8; 32],
    /// The files that the value was read from.
    pub files: Vec<PathBuf>,
    /// The error message, if the value could not be read.
    pub problem: Option<String>,
}

impl Masked {
    pub(super) fn new(display_text: String, value: &str, files: Vec<PathBuf>) -> Self {
        Self {
            display_text,
            digest: Sha256::digest(value).into(),
            files,
            problem: None,
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut masked = Masked::new(MASK.to_owned(), self.expose(), Vec::new());
        if let Some((reference, spelling)) = &self.source {
            masked.display_text.clone_from(spelling);
            masked.files.extend(reference.file());
        }
        masked.problem = self.problem().map(ToString::to_string);
        masked.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Check the type here, because serde's own type error would quote the value.
        match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(config_value) => Ok(Self::resolve(&config_value)),
            _ => Err(D::Error::custom("expected a string in quotes")),
        }
    }
}
