//! Parses URL query strings (`application/x-www-form-urlencoded`).
//!
//! The query is split at its separators first, and then each name and value is decoded once.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use url::form_urlencoded;

/// A decoded query parameter.
#[derive(Debug, PartialEq, Eq)]
pub struct Parameter<'a> {
    /// The text before the first `=`, or the whole parameter if it has no `=`.
    pub name: Cow<'a, str>,
    /// The text after the first `=`, or empty if there is none.
    pub value: Cow<'a, str>,
    /// True if both name and value are valid UTF-8. Otherwise invalid bytes were replaced by U+FFFD, and the
    /// text is only suitable for diagnostics.
    pub is_utf8: bool,
}

/// Returns the parameters of `query` in order, skipping empty ones.
pub fn parameters(query: &str) -> impl Iterator<Item = Parameter<'_>> {
    query.split('&').flat_map(|pair| {
        // Checking the whole pair is enough: an invalid UTF-8 sequence cannot be completed across the `=`.
        let is_utf8 = percent_decode_str(pair).decode_utf8().is_ok();
        let decoded = form_urlencoded::parse(pair.as_bytes());
        decoded.map(move |(name, value)| Parameter { name, value, is_utf8 })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(query: &str) -> Vec<(String, String, bool)> {
        let read = parameters(query);
        read.map(|one| (one.name.into_owned(), one.value.into_owned(), one.is_utf8)).collect()
    }

    fn good(pairs: &[(&str, &str)]) -> Vec<(String, String, bool)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned(), true)).collect()
    }

    #[test]
    fn parameters_are_split_before_they_are_decoded_and_decoded_once() {
        let query = "&a=1&&b=x=y&c%3Dd=%26e&f+g=%2B+%2541&h&=i&a=%C3%A9&j=%EF%BF%BD&k=%zz%2&";
        let expected = [
            ("a", "1"),
            ("b", "x=y"),
            ("c=d", "&e"),
            ("f g", "+ %41"),
            ("h", ""),
            ("", "i"),
            ("a", "é"),
            ("j", "\u{FFFD}"),
            ("k", "%zz%2"),
        ];
        assert_eq!(read(query), good(&expected));
        assert_eq!(read(""), []);
    }

    #[test]
    fn what_is_not_utf_8_says_so_wherever_it_stands() {
        for bad in ["a=%FF", "%FF=a", "a=%C3", "%C3=%A9", "a=%ED%A0%80", "%C3"] {
            let read = read(&format!("b=1&{bad}&c=2"));
            assert_eq!(read.iter().map(|(.., is_utf8)| *is_utf8).collect::<Vec<_>>(), [true, false, true]);
        }
    }
}
