//! Settings in environment variables.
//!
//! Each top-level key with a plain value, or a list of such values, has the variable `ONCEWIRE_` plus its name in
//! capitals. The JSON Schema supplies the names and the types, so a new key needs no code here.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use serde::Deserialize as _;
use serde_json::{Value, json};

use super::unknown_key::most_similar;
use crate::config::keys::Table as _;
use crate::config::secrets::mask_value;
use crate::config::{Config, ConfigError};

const PREFIX: &str = "ONCEWIRE_";

/// The second names of the keys whose flag has another name, each with its key.
const ALIASES: [(&str, &str); 5] = [
    ("allowed_origin", "allowed_origins"),
    ("nats_monitor_url", "nats_monitor_urls"),
    ("nats_url", "nats_urls"),
    ("public_url", "public_urls"),
    ("secondary_key", "secondary_access_key"),
];

/// The environment's `ONCEWIRE_` variables, by their full names.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Variables(BTreeMap<String, OsString>);

impl Variables {
    /// Reads this process's variables. An empty one counts as unset, because Docker Compose passes undefined
    /// variables as empty ones.
    pub fn from_env() -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            if let Ok(name) = name.into_string()
                && name.starts_with(PREFIX)
                && !value.is_empty()
            {
                variables.insert(name, value);
            }
        }
        Self(variables)
    }

    /// Returns the name of the variable that sets the top-level key `key`, if one does.
    pub fn name_of(&self, key: &str) -> Option<&str> {
        self.names().find(|name| key_of(name) == key)
    }

    /// Returns the name of a variable that has this value.
    pub fn name_with_value(&self, value: &str) -> Option<&str> {
        self.names().find(|name| self.0[*name] == value)
    }

    /// Returns each variable that has no effect but resembles one that has, with the name of the latter.
    /// `flag_variables` are the variables of the flags that are not settings.
    pub fn misspellings(&self, flag_variables: &[&str]) -> Vec<(&str, String)> {
        let mut known: Vec<String> = flag_variables.iter().map(|name| key_of(name)).collect();
        let plain_keys = properties(Config::schema()).filter(|(_, schema)| !is_section(schema));
        known.extend(plain_keys.map(|(key, _)| key.clone()));
        let known: Vec<&str> = known.iter().map(String::as_str).collect();
        let mut misspellings = Vec::new();
        for name in self.names() {
            let key = key_of(name);
            if !known.contains(&key.as_str())
                && !is_for_another_program(&key)
                && let Some(similar) = most_similar(&key, &known)
            {
                misspellings.push((name, format!("{PREFIX}{}", similar.to_ascii_uppercase())));
            }
        }
        misspellings
    }

    /// Replaces the values in `config` with those of the variables. Each call reads the files of secrets again.
    ///
    /// # Errors
    /// Fails if a value can't be parsed, or two names of one key have different values.
    pub(super) fn apply(&self, config: &mut Config) -> Result<(), ConfigError> {
        for (name, value) in &self.0 {
            let key = key_of(name);
            let schema = &Config::schema()["properties"][&key];
            if schema.is_null() || is_section(schema) {
                continue;
            }
            let refusal = |problem| ConfigError::Variable {
                name: name.clone(),
                problem,
            };
            if let Some(first) = self.name_of(&key)
                && self.0[first] != *value
            {
                return Err(refusal(format!("{first} sets {key} too: keep only one")));
            }
            let text = value
                .to_str()
                .ok_or_else(|| refusal("must be UTF-8 text".to_owned()))?;
            if text.ends_with('\r') {
                let problem = "ends with a carriage return: save the file with Unix line endings";
                return Err(refusal(problem.to_owned()));
            }
            let parsed = parse(&key, text, schema).map_err(refusal)?;
            config.copy_key(&key, &parsed);
        }
        Ok(())
    }

    /// Fails if a variable names a setting that only the file can have. `file_text` is the contents of the file,
    /// which may itself give a variable a use, with `{env:NAME}`.
    pub(super) fn check_names(&self, file_text: &str) -> Result<(), ConfigError> {
        for name in self.names() {
            let key = key_of(name);
            if is_for_another_program(&key) || file_text.contains(&format!(":{name}}}")) {
                continue;
            }
            // A start script may have read the file into the secret's own setting.
            if let Some(secret) = key.strip_suffix("_file")
                && Config::schema()["properties"][secret]["x-secret"] == true
                && self.name_of(secret).is_none()
                && !file_text.lines().any(|line| line.starts_with(secret))
            {
                let variable = name.trim_end_matches("_FILE");
                return Err(ConfigError::Variable {
                    name: name.to_owned(),
                    problem: format!("there is no such variable: write {variable}={{file:PATH}}"),
                });
            }
            if let Some(section) = section_of(&key) {
                return Err(ConfigError::Variable {
                    name: name.to_owned(),
                    problem: format!(
                        "only the configuration file can set {section} and the keys in it: move the setting \
                         there, and unset the variable"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Adds to `error` the variables that set the keys in its message, so that nobody searches the file for them.
    pub(super) fn name_in(&self, error: ConfigError) -> ConfigError {
        let message = error.to_string();
        let words: Vec<&str> = message
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .collect();
        let is_named = |name: &&str| {
            let key = key_of(name);
            Config::schema()["properties"].get(&key).is_some() && words.contains(&key.as_str())
        };
        let names: Vec<&str> = self.names().filter(is_named).collect();
        if names.is_empty() {
            return error;
        }
        ConfigError::WithVariables {
            names: names.join(", "),
            error: Box::new(error),
        }
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

/// Leaves out the values, because some are secrets.
impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.names()).finish()
    }
}

/// Returns the key that the variable `name` stands for. The key need not exist.
fn key_of(name: &str) -> String {
    let key = name.strip_prefix(PREFIX).unwrap_or(name);
    let key = key.to_ascii_lowercase();
    match ALIASES.iter().find(|(alias, _)| *alias == key) {
        Some((_, key)) => (*key).to_owned(),
        None => key,
    }
}

/// Returns true for a variable of this project's examples or tests, or of Kubernetes. For a service called
/// `oncewire-admin`, Kubernetes sets `ONCEWIRE_ADMIN_PORT`, `ONCEWIRE_ADMIN_SERVICE_HOST` and more in every pod.
fn is_for_another_program(key: &str) -> bool {
    let words: Vec<&str> = key.split('_').collect();
    let is_of_a_service = words.windows(2).any(|pair| match pair {
        ["service", "host" | "port"] => true,
        ["port", number] => number.parse::<u16>().is_ok(),
        _ => false,
    });
    is_of_a_service
        || words.last() == Some(&"port")
        || key.starts_with("test_")
        || matches!(key, "connection_string" | "nats_server")
}

/// Returns the top-level section that `key` names a part of: the section itself, as in `oidc`, or one of its keys, as in
/// `issuer`, `oidc_issuer` or `hubs_chat_anonymous`.
fn section_of(key: &str) -> Option<&'static str> {
    if let Some((name, schema)) = properties(Config::schema()).find(|(name, _)| *name == key) {
        return is_section(schema).then_some(name.as_str());
    }
    let words = format!("{key}_");
    let sections = properties(Config::schema()).filter(|(_, schema)| is_section(schema));
    for (section, schema) in sections {
        // People also write the singular, as in `event_handler_url_template`.
        let is_below = key.starts_with(section.trim_end_matches('s'));
        let is_named =
            |inner: &str| key == inner || is_below && words.contains(&format!("_{inner}_"));
        let mut inner_keys =
            properties(&schema["items"]).chain(properties(&schema["additionalProperties"]));
        // A misspelt key of a section stops the start too, unless it may be a misspelt top-level key.
        let prefix = format!("{section}_");
        let is_only_use =
            |prefix: &str| !properties(Config::schema()).any(|(name, _)| name.starts_with(prefix));
        let is_misspelt = key.starts_with(&prefix) && is_only_use(&prefix);
        if is_misspelt || inner_keys.any(|(inner, _)| is_named(inner)) {
            return Some(section);
        }
    }
    None
}

/// Iterates over the keys of a table's schema, each with its own schema.
fn properties(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    table["properties"].as_object().into_iter().flatten()
}

/// Returns true for the schema of a table, or of a list of tables.
fn is_section(schema: &Value) -> bool {
    schema["type"] == "object" || schema["items"]["type"] == "object"
}

/// Returns a configuration in which only `key` is set. The error quotes nothing that may be a secret.
fn parse(key: &str, text: &str, schema: &Value) -> Result<Config, String> {
    let value = to_json(text, schema)?;
    Config::deserialize(json!({ key: value })).map_err(|error| {
        if value.is_number() {
            return "the number is out of range".to_owned();
        }
        let mut message = mask_value(&error.to_string(), text);
        for item in value.as_array().into_iter().flatten() {
            message = mask_value(&message, item.as_str().unwrap_or_default());
        }
        message
    })
}

/// Converts `text` to the type that `schema` asks for.
fn to_json(text: &str, schema: &Value) -> Result<Value, String> {
    if let Some(choices) = schema["oneOf"].as_array() {
        let names: Vec<&str> = choices
            .iter()
            .filter_map(|choice| choice["const"].as_str())
            .collect();
        if !names.contains(&text.trim()) {
            return Err(format!("must be one of {}", names.join(", ")));
        }
        return Ok(text.trim().into());
    }
    match schema["type"].as_str() {
        Some("boolean") => match text.trim().to_ascii_lowercase().as_str() {
            "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true.into()),
            "false" | "f" | "no" | "n" | "off" | "0" => Ok(false.into()),
            _ => Err("must be true or false".to_owned()),
        },
        Some("integer") => match text.trim().parse::<u64>() {
            Ok(number) => Ok(number.into()),
            Err(_) => Err("must be a whole number, in digits and without a unit".to_owned()),
        },
        Some("array") if text.contains(['"', '\'']) => {
            Err("must be a list with commas, and without quotes or brackets".to_owned())
        }
        Some("array") => text
            .split(',')
            .map(|item| to_json(item.trim(), &schema["items"]))
            .collect(),
        _ => Ok(text.into()),
    }
}
