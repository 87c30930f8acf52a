//! A text that must not be shown.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};

use super::reference::{BadSecret, Reference};

/// What is shown in place of a secret.
pub(super) const MASK: &str = "***";

/// A secret text. Neither `Debug`, nor `Serialize`, nor an error of reading it shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// A failure is kept for later: a command that does not need this secret must work without it.
    text: Result<String, BadSecret>,
    /// Where it is kept, and how that was written.
    kept: Option<(Reference, String)>,
}

impl Secret {
    /// Takes the secret itself.
    pub fn new(secret: impl Into<String>) -> Self {
        Self { text: Ok(secret.into()), kept: None }
    }

    /// Takes what an operator wrote: the secret itself, `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.
    /// [`Secret::problem`] tells whether it could be read.
    pub fn read(written: &str) -> Self {
        let inside = written.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        match inside.and_then(Reference::parse) {
            Some(reference) => Self { text: reference.read(), kept: Some((reference, written.to_owned())) },
            None if looks_like_reference(written) => Self { text: Err(BadSecret::Misspelt), kept: None },
            None => Self::new(written),
        }
    }

    /// Why it could not be read. `Config::load` refuses a configuration with such a secret.
    pub fn problem(&self) -> Option<&BadSecret> {
        self.text.as_ref().err()
    }

    /// The secret itself, named so that each use of it is easy to find. Empty if it could not be read.
    pub fn expose(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }

    pub(super) fn read_again(&mut self) {
        if let Some((reference, _)) = &self.kept {
            self.text = reference.read();
        }
    }
}

/// Otherwise `{flie:/run/secrets/oncewire-access-key}` would be a valid key that anybody can guess.
fn looks_like_reference(written: &str) -> bool {
    let is_path = written.starts_with('/') && Path::new(written).is_file();
    if is_path || ["file:", "env:", "credential:", "${"].iter().any(|start| written.starts_with(start)) {
        return true;
    }
    let inside = written.trim_start_matches(['"', '\'', ' ']).strip_prefix('{');
    let kind = inside.and_then(|inside| inside.split_once(':')).map(|(kind, _)| kind.trim());
    kind.is_some_and(|kind| kind.len() >= 3 && kind.bytes().all(|byte| byte.is_ascii_alphabetic()))
}

/// How a value with a secret in it is serialized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Masked {
    /// What people may see.
    pub shown: String,
    /// Tells whether the value has changed. It is never shown: a weak password could be guessed from it.
    pub digest: [u8; 32],
    /// The files that it was read from.
    pub files: Vec<PathBuf>,
    /// Why it could not be read.
    pub problem: Option<String>,
}

impl Masked {
    pub(super) fn new(shown: String, value: &str, files: Vec<PathBuf>) -> Self {
        Self { shown, digest: Sha256::digest(value).into(), files, problem: None }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let shown = self.kept.as_ref().map_or(MASK, |(_, written)| written).to_owned();
        let files = self.kept.iter().filter_map(|(reference, _)| reference.file()).collect();
        let problem = self.problem().map(ToString::to_string);
        Masked { problem, ..Masked::new(shown, self.expose(), files) }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Any other type would be quoted with its value in serde's own message.
        match toml::Value::deserialize(deserializer)? {
            toml::Value::String(written) => Ok(Self::read(&written)),
            _ => Err(D::Error::custom("expected a string in quotes")),
        }
    }
}
