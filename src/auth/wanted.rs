//! Formats the expected audience for the error about a token with the wrong `aud`.

use std::fmt;

use url::Url;

/// Length at which the list of URLs is truncated.
const CHARS_MAX: usize = 512;

/// The URLs accepted as a token's `aud`, joined with "or". The text is printable ASCII and short enough for a
/// log line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted(Box<str>);

impl Wanted {
    /// Joins, escapes and truncates `urls`. They must not contain a query or credentials.
    pub(super) fn one_of(urls: impl Iterator<Item = String>) -> Self {
        let mut text = String::new();
        for url in urls {
            if !text.is_empty() {
                text.push_str(" or ");
            }
            for letter in url.chars() {
                match letter {
                    '!'..='~' => text.push(letter),
                    _ => text.extend(letter.escape_unicode()),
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

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the gateway's base URLs: its public URLs or, if there are none, the URL from `dialled`.
pub(super) fn bases<'a>(
    public_urls: &'a [Url],
    dialled: impl FnOnce() -> Option<Url>,
) -> impl Iterator<Item = Url> + 'a {
    let dialled = if public_urls.is_empty() { dialled() } else { None };
    public_urls.iter().cloned().chain(dialled)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(urls: &[&str]) -> String {
        Wanted::one_of(urls.iter().map(|url| (*url).to_owned())).to_string()
    }

    #[test]
    fn a_url_is_told_in_printable_letters_and_not_for_ever() {
        assert_eq!(wanted(&["http://a/b?'\"~"]), "http://a/b?'\"~");
        assert_eq!(wanted(&["http://a/ü\n\u{202e}"]), "http://a/\\u{fc}\\u{a}\\u{202e}");
        assert_eq!(wanted(&["http://a", "https://b"]), "http://a or https://b");
        assert_eq!(wanted(&[&"x".repeat(CHARS_MAX)]), "x".repeat(CHARS_MAX));
        assert_eq!(wanted(&[&"x".repeat(CHARS_MAX + 1)]), format!("{}...", "x".repeat(CHARS_MAX)));
        assert_eq!(wanted(&["http://a"; 1000]).len(), CHARS_MAX + 3);
        assert!(wanted(&[]).contains("names no host"));
    }
}
