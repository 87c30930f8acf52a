//! Parses the TOML file, and turns the parser's errors into messages that contain no secret.

use super::removed_key::removal_advice;
use super::unknown_key::advice;
use crate::config::secrets::{has_credentials, mask_value, redacted};
use crate::config::{Config, ConfigError};

/// Parses the contents of the configuration file and fills in the defaults, without validating the result.
pub(super) fn parse(text: &str) -> Result<Config, ConfigError> {
    let document =
        toml::Deserializer::parse(text).map_err(|error| to_config_error(&error, "", text))?;
    serde_path_to_error::deserialize(document)
        .map_err(|error| to_config_error(error.inner(), &error.path().to_string(), text))
}

/// Converts a TOML error into a `ConfigError` with only the message, key path and line number. The `toml`
/// crate's own formatting is avoided because it quotes the line, which may contain an access key. If the
/// error is about a key's value, the message may quote that value too, so it is masked with `mask_value`.
///
/// `key` is the path of the key that has the error, or `""` or `"."` if the error belongs to no key. `text`
/// is the contents of the file.
fn to_config_error(error: &toml::de::Error, key: &str, text: &str) -> ConfigError {
    let start = error.span().map_or(0, |span| span.start);
    let line = text
        .bytes()
        .take(start)
        .filter(|byte| *byte == b'\n')
        .count()
        + 1;
    let message = error.message();
    if message.starts_with("unknown field") {
        let unknown_key = key.rsplit('.').next().unwrap_or_default();
        if let Some(advice) = removal_advice(unknown_key) {
            return ConfigError::RemovedKey {
                line,
                key: redacted(key).to_owned(),
                advice,
            };
        }
        let advice = advice(unknown_key, message);
        return ConfigError::UnknownKey {
            line,
            key: redacted(key).to_owned(),
            advice,
        };
    }
    let message = match key {
        "" | "." => message.to_owned(),
        key => {
            let key = redacted(key);
            let rejected_text = error.span().and_then(|span| text.get(span));
            let mut values = Vec::new();
            collect_strings(
                rejected_text.and_then(|value| value.parse().ok()),
                &mut values,
            );
            if values.is_empty() {
                // No string was found in the part of the file that the error points to, so it is unknown
                // which value the message may quote. Mask every string of the file that occurs in it.
                collect_strings(text.parse().ok().map(toml::Value::Table), &mut values);
            }
            // Mask longer values first, because they may contain shorter ones.
            values.sort_by_key(|value| std::cmp::Reverse(value.len()));
            let message = values
                .iter()
                .fold(simplify_message(key, message), |message, value| {
                    mask_value(&message, value)
                });
            format!("{key}: {message}")
        }
    };
    ConfigError::Malformed { line, message }
}

/// Collects the strings in `value` that an error message might quote: string values at any depth, and table
/// keys that look like a secret. Appends them to `strings`.
fn collect_strings(value: Option<toml::Value>, strings: &mut Vec<String>) {
    match value {
        Some(toml::Value::String(text)) => strings.push(text),
        Some(toml::Value::Array(items)) => items
            .into_iter()
            .for_each(|item| collect_strings(Some(item), strings)),
        Some(toml::Value::Table(table)) => {
            for (key, item) in table {
                // If the file has a table where an enum value is expected, serde takes the table's key for
                // the name of a variant, and quotes it in the error.
                strings.extend(has_credentials(&key).then_some(key));
                collect_strings(Some(item), strings);
            }
        }
        _ => {}
    }
}

/// Rewrites serde's "invalid ..., expected ..." messages in terms of TOML instead of Rust types. Omits the
/// rejected value, which may be a secret. Other messages are returned unchanged. `key` is the path of the key
/// that has the error.
fn simplify_message(key: &str, message: &str) -> String {
    let Some((actual, expected)) = message
        .strip_prefix("invalid ")
        .and_then(|details| details.rsplit_once(", expected "))
    else {
        return message.to_owned();
    };
    let name = key.rsplit('.').next().unwrap_or_default();
    match expected {
        "u8" | "u16" | "u32" | "u64" | "usize" if actual.starts_with("value: integer") => {
            "the number is out of range".to_owned()
        }
        "u8" | "u16" | "u32" | "u64" | "usize" => {
            format!("must be a whole number without quotes: {name} = 1")
        }
        "a boolean" => format!("must be true or false, without quotes: {name} = true"),
        "a string" | "path string" => format!("must be a string in quotes: {name} = \"…\""),
        "a sequence" if actual == "type: map" => {
            format!(
                "must be a list. A section that can be repeated needs double brackets: [[{key}]]"
            )
        }
        "a sequence" => format!("must be a list: {name} = [\"…\"]"),
        _ if expected.starts_with("struct ") || expected == "a map" => {
            "must be a section with its own keys".to_owned()
        }
        _ => format!("must be {expected}"),
    }
}
