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
    /// True if both name and value are valid UTF-8. If false, invalid bytes were replaced by U+FFFD, and the
    /// text is only suitable for diagnostics.
    pub is_utf8: bool,
}

/// Returns the parameters of `query` in order, skipping empty ones.
pub fn parameters(query: &str) -> impl Iterator<Item = Parameter<'_>> {
    query
        .split('&')
        .filter(|pair| !pair.is_empty())
        .filter_map(|pair| {
            // An access token is long and needs no decoding. These searches are much faster than the decoder.
            if !pair.contains('%') && !pair.contains('+') {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                return Some(Parameter {
                    name: name.into(),
                    value: value.into(),
                    is_utf8: true,
                });
            }
            // Check the name and value together. The `=` between them is ASCII, so the pair is valid UTF-8 only
            // if both are.
            let is_utf8 = percent_decode_str(pair).decode_utf8().is_ok();
            let (name, value) = form_urlencoded::parse(pair.as_bytes()).next()?;
            Some(Parameter {
                name,
                value,
                is_utf8,
            })
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Vec<(String, String, bool)> {
        let parsed = parameters(query);
        parsed
            .map(|parameter| {
                (
                    parameter.name.into_owned(),
                    parameter.value.into_owned(),
                    parameter.is_utf8,
                )
            })
            .collect()
    }

    fn valid_utf8(pairs: &[(&str, &str)]) -> Vec<(String, String, bool)> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned(), true))
            .collect()
    }

    #[test]
    fn parameters_are_split_before_they_are_decoded_and_decoded_once() {
        let query = "&a=1&&b=x=y&c%3Dd=%26e&f+g=%2B+%2541&h&=i&a=%C3%A9&j=%EF%BF%BD&k=%zz%2&l=m+n&";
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
            ("l", "m n"),
        ];
        assert_eq!(parse(query), valid_utf8(&expected));
        assert_eq!(parse(""), []);
    }

    #[test]
    fn invalid_utf_8_is_flagged_in_names_and_values() {
        for bad in ["a=%FF", "%FF=a", "a=%C3", "%C3=%A9", "a=%ED%A0%80", "%C3"] {
            let parsed = parse(&format!("b=1&{bad}&c=2"));
            assert_eq!(
                parsed
                    .iter()
                    .map(|(.., is_utf8)| *is_utf8)
                    .collect::<Vec<_>>(),
                [true, false, true]
            );
        }
    }
}
