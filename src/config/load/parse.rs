//! Parses the TOML file, and turns the parser's errors into messages that contain no secret.

use serde_json::Value;
use serde_path_to_error::{Path, Segment};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::unknown_key::advice;
use crate::config::secrets::{has_credentials, mask_value, redacted};
use crate::config::{Config, ConfigError};

/// Parses the contents of the configuration file and fills in the defaults, without validating the result.
///
/// The errors have only a message, a key's path and a line number. The `toml` crate's own formatting is
/// avoided because it quotes the line, which may contain an access key.
pub(super) fn parse(text: &str) -> Result<Config, ConfigError> {
    let table = DeTable::parse(text).map_err(|error| ConfigError::Malformed {
        line: line_at(text, error.span().map_or(0, |span| span.start)),
        message: error.message().to_owned(),
    })?;
    let document = Spanned::new(table.span(), DeValue::Table(table.into_inner()));
    // The `toml` crate's deserializer has three kinds of map, and each would get its own copy of the machine
    // code that reads a `Config`. A JSON value has one.
    serde_path_to_error::deserialize(to_json(document.get_ref()))
        .map_err(|error| to_config_error(&error, &document, text))
}

fn to_json(value: &DeValue<'_>) -> Value {
    match value {
        DeValue::String(text) => Value::from(text.as_ref()),
        DeValue::Boolean(boolean) => Value::from(*boolean),
        // No key accepts a negative number, so -1 stands for one that is too large.
        DeValue::Integer(integer) => {
            Value::from(i64::from_str_radix(integer.as_str(), integer.radix()).unwrap_or(-1))
        }
        // No key accepts these types, and JSON can't hold all their values. Any float gets the right error.
        DeValue::Float(_) | DeValue::Datetime(_) => Value::from(0.5),
        DeValue::Array(items) => items.iter().map(|item| to_json(item.get_ref())).collect(),
        DeValue::Table(table) => {
            let mut object = serde_json::Map::new();
            for (key, item) in table {
                object.insert(key.get_ref().to_string(), to_json(item.get_ref()));
            }
            Value::Object(object)
        }
    }
}

/// Converts an error about a key of `document`, which was parsed from `text`. The message may quote the key's
/// value, so that is masked.
fn to_config_error(
    error: &serde_path_to_error::Error<serde_json::Error>,
    document: &Spanned<DeValue<'_>>,
    text: &str,
) -> ConfigError {
    let rejected = find(document, error.path());
    let line = line_at(text, rejected.span().start);
    let path = error.path().to_string();
    let key = redacted(&path).to_owned();
    let message = error.inner().to_string();
    if message.starts_with("unknown field") {
        let name = path.rsplit('.').next().unwrap_or_default();
        let advice = advice(name, &message);
        return ConfigError::UnknownKey { line, key, advice };
    }
    let mut values = Vec::new();
    collect_strings(rejected.get_ref(), &mut values);
    if values.is_empty() {
        // It is unknown which value the message may quote, so mask every string of the file.
        collect_strings(document.get_ref(), &mut values);
    }
    // Mask longer values first, because they may contain shorter ones.
    values.sort_by_key(|value| std::cmp::Reverse(value.len()));
    let mut message = simplify_message(&key, &message);
    for value in values {
        message = mask_value(&message, value);
    }
    ConfigError::Malformed {
        line,
        message: format!("{key}: {message}"),
    }
}

/// Returns the value at `path`, or the innermost value that contains it.
fn find<'a, 'i>(document: &'a Spanned<DeValue<'i>>, path: &Path) -> &'a Spanned<DeValue<'i>> {
    let mut value = document;
    for segment in path {
        let inner = match segment {
            Segment::Map { key } => value.get_ref().get(key.as_str()),
            Segment::Seq { index } => value.get_ref().get(*index),
            Segment::Enum { .. } | Segment::Unknown => None,
        };
        let Some(inner) = inner else {
            break;
        };
        value = inner;
    }
    value
}

/// Returns the number of the line that contains the byte at `offset`, starting at 1.
fn line_at(text: &str, offset: usize) -> usize {
    let before = text.bytes().take(offset);
    before.filter(|byte| *byte == b'\n').count() + 1
}

/// Collects the strings in `value` that an error message might quote: string values at any depth, and table
/// keys that look like a secret. Appends them to `strings`.
fn collect_strings<'a>(value: &'a DeValue<'_>, strings: &mut Vec<&'a str>) {
    match value {
        DeValue::String(text) => strings.push(text),
        DeValue::Array(items) => {
            for item in items.iter() {
                collect_strings(item.get_ref(), strings);
            }
        }
        DeValue::Table(table) => {
            for (key, item) in table {
                // If the file has a table where an enum value is expected, serde takes the table's key for
                // the name of a variant, and quotes it in the error.
                if has_credentials(key.get_ref()) {
                    strings.push(key.get_ref());
                }
                collect_strings(item.get_ref(), strings);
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
        "a string" | "path string" | "string or map" => {
            format!("must be a string in quotes: {name} = \"…\"")
        }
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
