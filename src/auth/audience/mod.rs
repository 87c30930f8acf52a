//! Checks a token's audience (`aud`) against a request, and describes the expected audience in errors.

mod client;
mod rest;
mod url_parts;

use std::borrow::Cow;
use std::fmt;

use url::Url;

pub use client::ClientAudience;
pub use rest::RestAudience;
pub(super) use url_parts::client_endpoint;
pub use url_parts::url_from_authority;

/// The length, in characters, at which the text of an `ExpectedAudience` is truncated.
const CHARS_MAX: usize = 512;

/// The values accepted as a token's `aud`, usually URLs, joined with "or". The text is printable ASCII and
/// short enough for a log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedAudience(Box<str>);

impl ExpectedAudience {
    /// Joins, escapes and truncates `urls`. They must not contain a query or credentials, because the text is
    /// shown in logs and error messages.
    pub(crate) fn one_of(urls: impl Iterator<Item = String>) -> Self {
        let mut text = String::new();
        for url in urls {
            if !text.is_empty() {
                text.push_str(" or ");
            }
            for character in url.chars() {
                match character {
                    '!'..='~' => text.push(character),
                    _ => text.extend(character.escape_unicode()),
                }
                if text.len() > CHARS_MAX {
                    text.truncate(CHARS_MAX);
                    text.push_str("...");
                    return Self(text.into());
                }
            }
        }
        if text.is_empty() {
            text.push_str("none, since the request names no host");
        }
        Self(text.into())
    }
}

impl fmt::Display for ExpectedAudience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the gateway's base URLs: the configured `public_urls`, or if there are none, an `http` URL for the
/// `Host` header.
fn base_urls<'a>(public_urls: &'a [Url], scheme: &str, host: Option<&str>) -> Cow<'a, [Url]> {
    if !public_urls.is_empty() {
        return public_urls.into();
    }
    let url = host.and_then(|host| url_from_authority(scheme, host));
    url.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_urls(urls: &[&str]) -> String {
        ExpectedAudience::one_of(urls.iter().map(|url| (*url).to_owned())).to_string()
    }

    #[test]
    fn urls_are_escaped_and_truncated() {
        assert_eq!(format_urls(&["http://a/b?'\"~"]), "http://a/b?'\"~");
        assert_eq!(
            format_urls(&["http://a/ü\n\u{202e}"]),
            "http://a/\\u{fc}\\u{a}\\u{202e}"
        );
        assert_eq!(
            format_urls(&["http://a", "https://b"]),
            "http://a or https://b"
        );
        assert_eq!(
            format_urls(&[&"x".repeat(CHARS_MAX)]),
            "x".repeat(CHARS_MAX)
        );
        assert_eq!(
            format_urls(&[&"x".repeat(CHARS_MAX + 1)]),
            format!("{}...", "x".repeat(CHARS_MAX))
        );
        assert_eq!(format_urls(&["http://a"; 1000]).len(), CHARS_MAX + 3);
        assert!(format_urls(&[]).contains("names no host"));
    }
}
