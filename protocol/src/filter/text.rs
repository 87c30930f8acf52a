//! The filter language's string functions. They count UTF-16 code units and ignore the locale.

use std::ops::Bound::{Excluded, Included, Unbounded};

use memchr::memmem;

/// Converts a length to the filter language's integer type, saturating on overflow.
pub fn saturating_i64(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Returns the length in UTF-16 code units.
pub fn utf16_len(text: &str) -> i64 {
    saturating_i64(if text.is_ascii() { text.len() } else { text.encode_utf16().count() })
}

/// Converts to lowercase, except for characters whose lowercase form has several characters.
pub fn to_lowercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    map_chars(text, char::to_lowercase)
}

/// Converts to uppercase, except for characters whose uppercase form has several characters, such as `ß`.
pub fn to_uppercase(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_uppercase();
    }
    map_chars(text, char::to_uppercase)
}

/// Maps each character separately. A character that would expand to several is left unchanged.
fn map_chars<I: Iterator<Item = char>>(text: &str, map: fn(char) -> I) -> String {
    let map_char = |c: char| {
        let mut mapped_chars = map(c);
        match (mapped_chars.next(), mapped_chars.next()) {
            (Some(single), None) => single,
            _ => c,
        }
    };
    text.chars().map(map_char).collect()
}

/// Returns `length` code units from `start`, or the rest if `length` is `None`. Returns `None` if the range
/// is out of bounds. A split surrogate pair yields a replacement character.
pub fn substring(text: &str, start: i64, length: Option<i64>) -> Option<String> {
    let start = usize::try_from(start).ok()?;
    let end = match length {
        Some(length) => Excluded(start.checked_add(usize::try_from(length).ok()?)?),
        None => Unbounded,
    };
    if text.is_ascii() {
        return text.get((Included(start), end)).map(str::to_owned);
    }
    let units: Vec<u16> = text.encode_utf16().collect();
    units.get((Included(start), end)).map(String::from_utf16_lossy)
}

/// Returns true if `text` contains `part`. Runs in linear time for any input.
pub fn contains(text: &str, part: &str) -> bool {
    memmem::find(text.as_bytes(), part.as_bytes()).is_some()
}

/// Returns the position of `part` in UTF-16 code units, or -1 if it is absent.
pub fn index_of(text: &str, part: &str) -> i64 {
    memmem::find(text.as_bytes(), part.as_bytes()).map_or(-1, |offset| utf16_len(&text[..offset]))
}
