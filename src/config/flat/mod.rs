//! The configuration as a flat list of keys and values, used to display it, compare it and find its secrets.
//!
//! The list is made from the serialized [`Config`], so a new key needs no code here. A secret is serialized
//! as a `Masked` object, and so is an event handler's URL, which may contain secrets. In place of the value,
//! that object has a digest, for comparisons, and a text to display.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::Deserialize as _;
use serde_json::Value;
use url::Url;

use super::secrets::{MASK, Masked, has_credentials, redacted};
use super::values::address::has_login;
use super::{Config, ConfigError};

/// All configuration keys and their values. Nested keys are named by their path, such as
/// `hubs.chat.event_handlers[0].url_template`.
pub struct FlatConfig(BTreeMap<String, Value>);

impl Config {
    /// Returns the configuration as a flat list of keys and values.
    ///
    /// # Errors
    /// Fails if a file path is not UTF-8.
    pub fn flatten(&self) -> Result<FlatConfig, ConfigError> {
        serde_json::to_value(self)
            .map(FlatConfig::from_json)
            .map_err(|_| ConfigError::PathNotUtf8)
    }
}

impl FlatConfig {
    fn from_json(tree: Value) -> Self {
        let mut flat = Self(BTreeMap::new());
        flat.add(String::new(), tree);
        flat
    }

    /// Inserts `value` under `key`. A table or an array of tables is split into one entry per nested key.
    fn add(&mut self, key: String, value: Value) {
        let is_section = |value: &Value| value.is_object() && as_masked(value).is_none();
        match (is_section(&value), value) {
            (true, Value::Object(section)) => {
                for (name, value) in section {
                    // Hub names in the file are case-insensitive.
                    let name = if key == "hubs" {
                        name.to_ascii_lowercase()
                    } else {
                        name
                    };
                    let path = if key.is_empty() {
                        name
                    } else {
                        format!("{key}.{name}")
                    };
                    self.add(path, value);
                }
            }
            (_, Value::Array(sections)) if sections.iter().any(is_section) => {
                for (index, section) in sections.into_iter().enumerate() {
                    self.add(format!("{key}[{index}]"), section);
                }
            }
            (_, value) => {
                self.0.insert(key, value);
            }
        }
    }

    /// Returns the keys that the configuration file `text` sets, or an empty set if it is not valid TOML.
    pub fn keys_in(text: &str) -> BTreeSet<String> {
        let Ok(table) = toml::from_str::<toml::Table>(text) else {
            return BTreeSet::new();
        };
        let Ok(tree) = serde_json::to_value(table) else {
            return BTreeSet::new();
        };
        Self::from_json(tree).0.into_keys().collect()
    }

    /// Iterates over the keys in alphabetical order, each with its value in TOML syntax, or `None` if it is
    /// unset. Secrets are masked, as are the user, password and query of URLs.
    pub fn display_entries(&self) -> impl Iterator<Item = (&str, Option<String>)> {
        self.0.iter().map(|(key, value)| {
            (
                key.as_str(),
                (!value.is_null()).then(|| display_value(value)),
            )
        })
    }

    /// Returns the files that secrets were read from.
    pub fn secret_files(&self) -> BTreeSet<PathBuf> {
        self.secrets()
            .flat_map(|(_, secret)| secret.files)
            .collect()
    }

    /// Returns an error for the first secret that could not be read. Checks only the keys for which
    /// `is_needed` returns true.
    pub(super) fn check_secrets(
        &self,
        is_needed: impl Fn(&str) -> bool,
    ) -> Result<(), ConfigError> {
        let mut needed_secrets = self.secrets().filter(|(key, _)| is_needed(key));
        let Some((key, display_text, problem)) = needed_secrets
            .find_map(|(key, secret)| Some((key, secret.display_text, secret.problem?)))
        else {
            return Ok(());
        };
        let key = redacted(key).to_owned();
        // `problem` quotes the NAME of a reference such as `{file:NAME}` or `{env:NAME}`. If the user wrote
        // the secret itself as NAME by mistake, the error must not include `problem`. Assume that mistake if
        // `problem` looks like credentials, and one of these holds:
        // - `display_text`, which normally shows the reference, looks like credentials too.
        // - `display_text` ends with the mask, which may hide the reference, as in the query of a URL.
        let is_secret = has_credentials(&problem)
            && (has_credentials(&display_text) || display_text.ends_with(MASK));
        Err(if is_secret {
            ConfigError::MisplacedSecret { key }
        } else {
            ConfigError::Secret { key, problem }
        })
    }

    /// Returns an error for the first value that would reveal credentials if it were logged. Checks only the
    /// keys for which `is_needed` returns true.
    pub(super) fn check_credentials(
        &self,
        is_needed: impl Fn(&str) -> bool,
    ) -> Result<(), ConfigError> {
        for (key, item) in self.items() {
            let shows_credentials = match as_masked(item) {
                Some(secret) => {
                    // Ignore the `?***` that stands for a URL's masked query, or it would count as
                    // credentials.
                    let text = secret.display_text.trim_end_matches(MASK);
                    has_credentials(text.trim_end_matches('?'))
                }
                None => item.as_str().is_some_and(has_credentials),
            };
            if shows_credentials && is_needed(key) {
                let key = redacted(key).to_owned();
                return Err(ConfigError::MisplacedSecret { key });
            }
        }
        Ok(())
    }

    /// Returns the keys whose values differ between `self` and `other`. A difference inside an array of
    /// tables is reported under the key of the array: `oidc` for `oidc[0].issuer`.
    pub(super) fn differing_keys(&self, other: &Self) -> Vec<String> {
        let mut keys = BTreeSet::new();
        for key in self.0.keys().chain(other.0.keys()) {
            if self.non_null_value(key) == other.non_null_value(key) {
                continue;
            }
            match key.rsplit_once('[') {
                Some((list, _)) => keys.insert(list.to_owned()),
                None => keys.insert(key.clone()),
            };
        }
        keys.into_iter().collect()
    }

    fn non_null_value(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    /// Iterates over the secrets, each with its key.
    fn secrets(&self) -> impl Iterator<Item = (&str, Masked)> {
        self.items()
            .filter_map(|(key, item)| Some((key, as_masked(item)?)))
    }

    /// Iterates over all `(key, value)` pairs. A key whose value is a list yields one pair per list item.
    fn items(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().flat_map(|(key, value)| {
            let items = value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice);
            items.iter().map(|item| (key.as_str(), item))
        })
    }
}

/// Parses `value` as the serialized form of a secret. Returns `None` for any other value.
fn as_masked(value: &Value) -> Option<Masked> {
    if !value.is_object() {
        return None;
    }
    Masked::deserialize(value).ok()
}

/// Formats `value` in TOML syntax, with secrets masked.
fn display_value(value: &Value) -> String {
    match (as_masked(value), value) {
        (Some(secret), _) => Value::String(secret.display_text).to_string(),
        (None, Value::String(text)) => Value::String(without_credentials(text)).to_string(),
        (None, Value::Array(items)) => {
            let items: Vec<_> = items.iter().map(display_value).collect();
            format!("[{}]", items.join(", "))
        }
        (None, other) => other.to_string(),
    }
}

/// Returns `text` in a form that is safe to display. In a URL, the user, password and query are masked. Any
/// other text, including a URL with a fragment or with `@` in its path, is masked as a whole if it looks like
/// credentials.
fn without_credentials(text: &str) -> String {
    // If a password contains `/` or `#`, the parser may take the rest of it, and the `@`, for the path or the
    // fragment. Masking only the user, password and query would then reveal that rest.
    let is_maskable =
        |url: &Url| url.has_host() && url.fragment().is_none() && !url.path().contains('@');
    let Some(mut url) = Url::parse(text).ok().filter(is_maskable) else {
        return redacted(text).to_owned();
    };
    if !has_login(&url) && url.query().is_none() {
        return redacted(text).to_owned();
    }
    if has_login(&url) && url.set_username(MASK).and(url.set_password(None)).is_err() {
        return MASK.to_owned();
    }
    url.set_query(url.query().map(|_| MASK));
    url.into()
}

#[cfg(test)]
mod tests;
