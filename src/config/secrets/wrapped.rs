//! Recognizes a secret that comes with more than itself, so that the gateway would refuse the right one.

use super::error::BadSecret;
use crate::config::values::QUOTES;

/// Returns `secret`, unless something surrounds it, or hides in it.
pub(super) fn refuse_wrapped(secret: String) -> Result<String, BadSecret> {
    let (value, _comment) = secret.split_once(" #").unwrap_or((&secret, ""));
    let value = value.trim().trim_end_matches([',', ';']);
    if value.starts_with(QUOTES) && value.ends_with(QUOTES) {
        return Err(BadSecret::Quoted);
    }
    if secret.lines().any(is_assignment) {
        return Err(BadSecret::Assignment);
    }
    if secret.contains('"') && serde_json::from_str::<serde::de::IgnoredAny>(&secret).is_ok() {
        return Err(BadSecret::Json);
    }
    if secret.contains(" #") {
        return Err(BadSecret::Comment);
    }
    if secret.trim() != secret || secret.contains(is_invisible) {
        return Err(BadSecret::Invisible);
    }
    Ok(secret)
}

/// Returns true for the characters without a width that editors and web pages insert.
fn is_invisible(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}'
        )
}

/// Returns true for a line such as `ONCEWIRE_ACCESS_KEY=…` or `access_key: …`, but not for base64 with its padding.
fn is_assignment(line: &str) -> bool {
    const WORDS: [&str; 5] = ["key", "accesskey", "secret", "token", "password"];
    let Some((name, value)) = line.split_once(['=', ':']) else {
        return false;
    };
    let name = name.to_ascii_lowercase();
    let is_padding = value.trim_matches('=').is_empty();
    !is_padding && name.split(['_', ' ']).any(|word| WORDS.contains(&word))
}
