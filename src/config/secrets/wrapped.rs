//! Recognizes a secret that comes with more than itself, so that the gateway would refuse the right one.

use super::error::BadSecret;
use crate::config::values::QUOTES;

/// The characters without a width that editors and web pages insert.
const INVISIBLE: [char; 8] = [
    '\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}',
];

/// Returns `secret`, unless something surrounds it, or hides in it.
pub(super) fn refuse_wrapped(secret: String) -> Result<String, BadSecret> {
    let (value, _comment) = secret.split_once(" #").unwrap_or((&secret, ""));
    let value = value.trim();
    if value.starts_with(QUOTES) && value.ends_with(QUOTES) {
        return Err(BadSecret::Quoted);
    }
    if secret.lines().any(is_assignment) {
        return Err(BadSecret::Assignment);
    }
    if secret.contains('"') && serde_json::from_str::<serde::de::IgnoredAny>(&secret).is_ok() {
        return Err(BadSecret::Json);
    }
    if secret.trim() != secret || secret.contains(char::is_control) || secret.contains(INVISIBLE) {
        return Err(BadSecret::Invisible);
    }
    Ok(secret)
}

/// Returns true for a line such as `ONCEWIRE_ACCESS_KEY=…` or `access_key = "…"`, but not for base64 with its padding.
fn is_assignment(line: &str) -> bool {
    let Some((name, value)) = line.split_once('=') else {
        return false;
    };
    let name = name.trim().to_ascii_lowercase();
    let ends = ["key", "secret", "token", "password"];
    !value.trim_matches('=').is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_ ".contains(c))
        && ends.iter().any(|end| name.ends_with(end))
}
