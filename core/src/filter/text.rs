//! The filter language's string functions. They count UTF-16 code units and ignore the locale.

use std::borrow::Cow;
use std::sync::OnceLock;

use memchr::{memchr_iter, memmem};

/// Converts a length to the filter language's integer type, saturating on overflow.
pub fn saturating_i64(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Returns the length in UTF-16 code units.
pub fn utf16_len(text: &str) -> i64 {
    if text.is_ascii() {
        return saturating_i64(text.len());
    }
    let (words, rest) = text.as_bytes().as_chunks();
    saturating_i64(
        words
            .iter()
            .map(units_in_word)
            .chain(rest.iter().map(units_in_byte))
            .sum(),
    )
}

/// Returns the UTF-16 length of the character that starts with this byte of UTF-8, or 0 if none does.
fn units_in_byte(byte: &u8) -> usize {
    usize::from(byte & 0b1100_0000 != 0b1000_0000) + usize::from(*byte >= 0b1111_0000)
}

/// Returns the sum of [`units_in_byte`] for eight bytes, which it tests at once.
fn units_in_word(bytes: &[u8; 8]) -> usize {
    const LOW_BITS: u64 = 0x0101_0101_0101_0101;
    let word = u64::from_le_bytes(*bytes);
    let starts = (!word >> 7 | word >> 6) & LOW_BITS;
    let pairs = word >> 7 & word >> 6 & word >> 5 & word >> 4 & LOW_BITS;
    // The multiplication adds up all bytes in the highest one.
    ((starts + pairs).wrapping_mul(LOW_BITS) >> 56) as usize
}

/// Converts to lowercase, except for characters whose lowercase form has several characters.
pub fn to_lowercase(text: &str) -> String {
    static TABLE: CaseTable = [const { OnceLock::new() }; _];
    if text.is_ascii() {
        text.to_ascii_lowercase()
    } else {
        map_chars(text, &TABLE, char::to_lowercase)
    }
}

/// Converts to uppercase, except for characters whose uppercase form has several characters, such as `ß`.
pub fn to_uppercase(text: &str) -> String {
    static TABLE: CaseTable = [const { OnceLock::new() }; _];
    if text.is_ascii() {
        text.to_ascii_uppercase()
    } else {
        map_chars(text, &TABLE, char::to_uppercase)
    }
}

/// The results of a case conversion by code point, because the standard library searches for each character.
/// A page is filled when it is first used.
type CaseTable = [OnceLock<Box<[char; PAGE_CHARS]>>; char::MAX as usize / PAGE_CHARS + 1];
const PAGE_CHARS: usize = 1024;

/// Maps each character separately. A character that would expand to several is left unchanged.
fn map_chars<I: Iterator<Item = char>>(
    text: &str,
    table: &CaseTable,
    map: fn(char) -> I,
) -> String {
    let map_char = |c: char| {
        let mut mapped_chars = map(c);
        match (mapped_chars.next(), mapped_chars.next()) {
            (Some(single), None) => single,
            _ => c,
        }
    };
    let mut mapped = String::with_capacity(text.len());
    for c in text.chars() {
        let page = c as usize / PAGE_CHARS;
        let index = c as usize % PAGE_CHARS;
        // Surrogates are not characters, so their entries are never read.
        let entry =
            |index| char::from_u32((page * PAGE_CHARS + index) as u32).map_or('\0', map_char);
        let entries = table[page].get_or_init(|| Box::new(std::array::from_fn(entry)));
        mapped.push(entries[index]);
    }
    mapped
}

/// Returns `length` code units from `start`, or the rest if `length` is `None`. Returns `None` if the range
/// is out of bounds. A split surrogate pair yields a replacement character.
pub fn substring(text: &str, start: i64, length: Option<i64>) -> Option<Cow<'_, str>> {
    let (from, is_start_split) = skip_units(text, usize::try_from(start).ok()?)?;
    let rest = &text[from..];
    let (to, is_end_split) = match length {
        None => (rest.len(), false),
        Some(0) => return Some("".into()),
        Some(length) => {
            let units = usize::try_from(length).ok()?;
            skip_units(rest, units - usize::from(is_start_split))?
        }
    };
    if !is_start_split && !is_end_split {
        return Some(rest[..to].into());
    }
    let split_bytes = if is_end_split {
        char::MAX.len_utf8()
    } else {
        0
    };
    let whole_chars = &rest[..to - split_bytes];
    let half = |is_split| if is_split { "\u{FFFD}" } else { "" };
    Some(
        [half(is_start_split), whole_chars, half(is_end_split)]
            .concat()
            .into(),
    )
}

/// Returns the offset of the first character after `units` code units, and whether the last of those units is
/// the first half of a surrogate pair. Returns `None` if the text is shorter.
fn skip_units(text: &str, units: usize) -> Option<(usize, bool)> {
    let bytes = text.as_bytes();
    if bytes.get(..units)?.is_ascii() {
        return Some((units, false));
    }
    let mut offset = 0;
    let mut skipped = 0;
    for word in bytes.as_chunks().0 {
        let count = units_in_word(word);
        if skipped + count > units {
            break;
        }
        offset += word.len();
        skipped += count;
    }
    while skipped < units {
        skipped += units_in_byte(bytes.get(offset)?);
        offset += 1;
    }
    Some((text.ceil_char_boundary(offset), skipped > units))
}

/// Up to this many positions, trying each is faster than preparing a search.
const TRIED_POSITIONS_MAX: usize = 256;

/// Returns the position of `part` in bytes. Runs in linear time for any input.
pub fn find(text: &[u8], part: &[u8]) -> Option<usize> {
    let positions = text.len().checked_sub(part.len())? + 1;
    match part.first() {
        Some(first) if positions <= TRIED_POSITIONS_MAX => {
            memchr_iter(*first, &text[..positions]).find(|offset| text[*offset..].starts_with(part))
        }
        _ => memmem::find(text, part),
    }
}

/// Returns the position of `part` in UTF-16 code units, or -1 if it is absent.
pub fn index_of(text: &str, part: &str) -> i64 {
    utf16_index(text, find(text.as_bytes(), part.as_bytes()))
}

/// Converts the result of a search in `text` from bytes to UTF-16 code units, and `None` to -1.
pub fn utf16_index(text: &str, offset: Option<usize>) -> i64 {
    offset.map_or(-1, |offset| utf16_len(&text[..offset]))
}
