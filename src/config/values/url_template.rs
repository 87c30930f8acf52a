//! URL templates for event handlers.

use std::fmt;
use std::path::PathBuf;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use url::Url;

use super::address::{has_login, is_loopback};
use crate::config::secrets::{BadSecret, MASK, Masked, SecretReference};

/// An absolute `http` or `https` URL with placeholders.
///
/// `{hub}` stands for the hub name and `{event}` for the event name. `{file:PATH}`, `{env:NAME}` and
/// `{credential:NAME}` are secret references. Each stands for a secret in a file, an environment variable
/// or a systemd credential, which is read when the template is parsed.
///
/// `Display`, `Debug` and `Serialize` show neither the secrets nor the query. `Display` and `Debug` are for
/// logs, and also mask the literal path segments, since many webhook URLs have a token there.
#[derive(Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "String")]
pub struct UrlTemplate {
    /// The template split at its placeholders, with the secrets already substituted.
    parts: Vec<Part>,
    /// The template as written, up to the query. Secret references are not resolved.
    text_without_query: String,
    /// The files that the secrets were read from.
    secret_files: Vec<PathBuf>,
    /// The error from reading a secret. It is stored instead of failing the parse, so that commands that
    /// don't need event handlers still work.
    problem: Option<BadSecret>,
}

/// A piece of a template: literal text, `{hub}` or `{event}`.
#[derive(Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Hub,
    Event,
}

/// An error from parsing a URL template. It never contains the template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadUrlTemplate {
    /// The text is not an absolute `http` or `https` URL, has a user name or a fragment, or has a `..`
    /// segment that cancels an `{event}` segment, as in `/{event}/../x`.
    #[error(
        "must be an absolute http or https URL without a user or fragment, such as http://127.0.0.1:3000/eventhandler"
    )]
    InvalidUrl,
    /// A `tunnel://` URL, which Azure's samples use to reach a handler on the developer's machine.
    #[error(
        "no tunnel is needed: the gateway can call a handler on this machine directly, such as http://127.0.0.1:3000/eventhandler"
    )]
    Tunnel,
    /// The host or port contains a placeholder.
    #[error("placeholders are allowed in the path and query, but not in the host")]
    PlaceholderInHost,
    /// A brace is unmatched, or encloses an unknown placeholder.
    #[error(
        "the placeholders are {{hub}}, {{event}}, {{file:PATH}}, {{env:NAME}} and {{credential:NAME}}; \
         write any other brace as %7B or %7D"
    )]
    UnknownPlaceholder,
}

/// A URL template with the hub name filled in. `Debug` hides the URL.
#[derive(Clone, PartialEq, Eq)]
pub struct EventUrl {
    /// The parts of the URL before, between and after the `{event}` placeholders.
    pieces: Vec<String>,
}

/// The characters that are percent-encoded in substituted values: all but the unreserved characters of URLs.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

impl UrlTemplate {
    /// Parses a template, calling `read_secret` to resolve each secret reference.
    fn parse(
        text: &str,
        read_secret: impl Fn(&SecretReference) -> Result<String, BadSecret>,
    ) -> Result<Self, BadUrlTemplate> {
        let (scheme, after_scheme) = text.split_once("://").ok_or(BadUrlTemplate::InvalidUrl)?;
        if scheme.eq_ignore_ascii_case("tunnel") {
            return Err(BadUrlTemplate::Tunnel);
        }
        let host = after_scheme
            .split(['/', '?', '#', '\\'])
            .next()
            .unwrap_or_default();
        if host.contains(['{', '}']) {
            return Err(BadUrlTemplate::PlaceholderInHost);
        }
        let text_without_query = text.split('?').next().unwrap_or_default().to_owned();
        let mut secret_files = Vec::new();
        let mut problem = None;
        let parts = parse_parts(text, |reference| {
            secret_files.extend(reference.file());
            read_secret(reference).unwrap_or_else(|error| {
                problem = Some(error);
                String::new()
            })
        })?;
        let template = Self {
            parts,
            text_without_query,
            secret_files,
            problem,
        };
        // Validate the template by filling in sample names.
        template.url("hub", "event")?;
        template.for_hub("hub")?;
        Ok(template)
    }

    /// Fills in the hub name.
    ///
    /// # Errors
    /// Fails if a `..` segment cancels an `{event}` segment, as in `/{event}/../x`.
    pub fn for_hub(&self, hub: &str) -> Result<EventUrl, BadUrlTemplate> {
        let sample = self.url(hub, "a")?;
        // The event name is not known yet. Use a marker instead: a string that occurs nowhere else in the
        // URL. Parse the URL to normalize it, and then split the result at the marker.
        let mut marker = "event".to_owned();
        while sample.as_str().contains(&marker) {
            marker.push('x');
        }
        let url = self.url(hub, &marker)?;
        let pieces: Vec<String> = url.as_str().split(&marker).map(str::to_owned).collect();
        let event_count = self
            .parts
            .iter()
            .filter(|part| **part == Part::Event)
            .count();
        if pieces.len() == event_count + 1 {
            Ok(EventUrl { pieces })
        } else {
            Err(BadUrlTemplate::InvalidUrl)
        }
    }

    /// Returns true if requests to this URL leave the machine unencrypted.
    pub fn is_unencrypted_remote(&self) -> bool {
        let Ok(url) = self.url("hub", "event") else {
            return true;
        };
        url.scheme() == "http" && !is_loopback(&url)
    }

    /// Fills in the hub name and the event name, and checks that the result is a valid handler URL.
    fn url(&self, hub: &str, event: &str) -> Result<Url, BadUrlTemplate> {
        let mut text = String::new();
        for part in &self.parts {
            match part {
                Part::Text(part) => text.push_str(part),
                Part::Hub => text.extend(utf8_percent_encode(hub, ESCAPED)),
                Part::Event => text.extend(utf8_percent_encode(event, ESCAPED)),
            }
        }
        let url = Url::parse(&text).map_err(|_| BadUrlTemplate::InvalidUrl)?;
        let is_valid = matches!(url.scheme(), "http" | "https")
            && url.has_host()
            && !has_login(&url)
            && url.fragment().is_none();
        if is_valid {
            Ok(url)
        } else {
            Err(BadUrlTemplate::InvalidUrl)
        }
    }
}

impl EventUrl {
    /// Returns true if the URL is the same for all events.
    pub fn is_fixed(&self) -> bool {
        self.pieces.len() == 1
    }

    /// Returns true if the scheme is `https`.
    pub fn is_https(&self) -> bool {
        self.pieces
            .first()
            .is_some_and(|piece| piece.starts_with("https:"))
    }

    /// Returns the URL for the given event name.
    pub fn for_event(&self, event: &str) -> String {
        match &*self.pieces {
            [url] => url.clone(),
            pieces => pieces.join(&utf8_percent_encode(event, ESCAPED).to_string()),
        }
    }
}

impl fmt::Debug for EventUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EventUrl(..)")
    }
}

impl fmt::Display for UrlTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, remaining) = self
            .text_without_query
            .split_once("://")
            .unwrap_or_default();
        // Skip extra slashes after `://`, as a URL parser does, so that the host is found.
        let remaining = remaining.trim_start_matches(['/', '\\']);
        let (host, path) =
            remaining.split_at(remaining.find(['/', '\\']).unwrap_or(remaining.len()));
        write!(f, "{scheme}://{host}")?;
        for segment in path.split(['/', '\\']).skip(1) {
            let name = segment
                .strip_prefix('{')
                .and_then(|remaining| remaining.strip_suffix('}'));
            let is_placeholder = name.is_some_and(|name| !name.contains('}'));
            if is_placeholder || segment.is_empty() {
                write!(f, "/{segment}")?;
            } else {
                write!(f, "/{MASK}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for UrlTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UrlTemplate({self})")
    }
}

impl TryFrom<String> for UrlTemplate {
    type Error = BadUrlTemplate;

    fn try_from(text: String) -> Result<Self, BadUrlTemplate> {
        Self::parse(&text, SecretReference::read)
    }
}

impl Serialize for UrlTemplate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let url = self
            .url("{hub}", "{event}")
            .map_err(serde::ser::Error::custom)?;
        let display_text = if url.query().is_some() {
            format!("{}?{MASK}", self.text_without_query)
        } else {
            self.text_without_query.clone()
        };
        let problem = self.problem.as_ref().map(ToString::to_string);
        Masked {
            problem,
            ..Masked::new(display_text, url.as_str(), self.secret_files.clone())
        }
        .serialize(serializer)
    }
}

/// Splits `text` at its placeholders. A secret reference becomes the percent-encoded secret.
fn parse_parts(
    text: &str,
    mut read_secret: impl FnMut(&SecretReference) -> String,
) -> Result<Vec<Part>, BadUrlTemplate> {
    let mut parts = Vec::new();
    let mut remaining = text;
    while let Some(brace_index) = remaining.find(['{', '}']) {
        let (literal, braced) = remaining.split_at(brace_index);
        let after_open_brace = braced
            .strip_prefix('{')
            .ok_or(BadUrlTemplate::UnknownPlaceholder)?;
        let (name, after_close_brace) = after_open_brace
            .split_once('}')
            .ok_or(BadUrlTemplate::UnknownPlaceholder)?;
        parts.push(Part::Text(literal.to_owned()));
        parts.push(match name.to_ascii_lowercase().as_str() {
            "hub" => Part::Hub,
            "event" => Part::Event,
            _ => {
                let reference =
                    SecretReference::parse(name).ok_or(BadUrlTemplate::UnknownPlaceholder)?;
                Part::Text(utf8_percent_encode(&read_secret(&reference), ESCAPED).to_string())
            }
        });
        remaining = after_close_brace;
    }
    parts.push(Part::Text(remaining.to_owned()));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<UrlTemplate, BadUrlTemplate> {
        UrlTemplate::parse(text, |reference| match reference {
            SecretReference::Variable(name) if name == "CODE" => Ok("s3 &é/".to_owned()),
            other => other.read(),
        })
    }

    fn expand(template: &str, hub: &str, event: &str) -> String {
        parse(template)
            .unwrap()
            .for_hub(hub)
            .unwrap()
            .for_event(event)
    }

    #[test]
    fn placeholders_are_filled_in_whatever_their_case() {
        let url = expand(
            "https://app.internal/hooks/{HUB}/{Event}?code=s3",
            "Lobby",
            "chat.say",
        );
        assert_eq!(url, "https://app.internal/hooks/Lobby/chat.say?code=s3");
        assert_eq!(expand("http://a.example", "h", "e"), "http://a.example/");
        assert_eq!(
            expand("HTTP://A.example:80/{event}?e={event}", "h", "e"),
            "http://a.example/e?e=e"
        );
        assert_eq!(
            expand("http://a.example/event/eventx/{event}", "eventxx", "e"),
            "http://a.example/event/eventx/e"
        );
        assert_eq!(
            expand("http://[::1]:3000/{hub}", "h", "e"),
            "http://[::1]:3000/h"
        );
    }

    #[test]
    fn a_host_may_contain_the_word_event_in_any_case() {
        assert_eq!(
            expand("https://EventHub.example/{event}", "chat", "e"),
            "https://eventhub.example/e"
        );
    }

    #[test]
    fn values_are_escaped() {
        assert_eq!(
            expand("http://a.example/{hub}/{event}", "a`b,[c]", "e-f_g.h"),
            "http://a.example/a%60b%2C%5Bc%5D/e-f_g.h"
        );
        assert_eq!(
            expand("http://a.example/{env:CODE}/x?code={ENV:CODE}", "h", "e"),
            "http://a.example/s3%20%26%C3%A9%2F/x?code=s3%20%26%C3%A9%2F"
        );
        assert_eq!(
            expand("http://bücher.example/ü ?ü", "h", "e"),
            "http://xn--bcher-kva.example/%C3%BC%20?%C3%BC"
        );
    }

    #[test]
    fn invalid_templates_are_refused() {
        for (text, error) in [
            ("", BadUrlTemplate::InvalidUrl),
            ("app/{event}", BadUrlTemplate::InvalidUrl),
            ("/eventhandler", BadUrlTemplate::InvalidUrl),
            ("tunnel:///eventhandler", BadUrlTemplate::Tunnel),
            ("ftp://a.example/", BadUrlTemplate::InvalidUrl),
            ("http://", BadUrlTemplate::InvalidUrl),
            ("http://user@a.example/", BadUrlTemplate::InvalidUrl),
            ("http://user:hidden@a.example/", BadUrlTemplate::InvalidUrl),
            ("http://a.example/#part", BadUrlTemplate::InvalidUrl),
            ("http://a.example:99999/", BadUrlTemplate::InvalidUrl),
            ("http://a.example/{event}/../x", BadUrlTemplate::InvalidUrl),
            ("http://{hub}.example/", BadUrlTemplate::PlaceholderInHost),
            (
                "http://a.example:{env:CODE}/",
                BadUrlTemplate::PlaceholderInHost,
            ),
            ("http://a.example{event}", BadUrlTemplate::PlaceholderInHost),
            (
                "http://a.example/{event",
                BadUrlTemplate::UnknownPlaceholder,
            ),
            (
                "http://a.example/event}",
                BadUrlTemplate::UnknownPlaceholder,
            ),
            ("http://a.example/{}", BadUrlTemplate::UnknownPlaceholder),
            (
                "http://a.example/{env:}",
                BadUrlTemplate::UnknownPlaceholder,
            ),
            (
                "http://a.example/{{event}}",
                BadUrlTemplate::UnknownPlaceholder,
            ),
            (
                "http://a.example/?c={@Microsoft.KeyVault(SecretUri=x)}",
                BadUrlTemplate::UnknownPlaceholder,
            ),
        ] {
            assert_eq!(parse(text).err(), Some(error), "{text}");
        }
    }

    #[test]
    fn neither_query_nor_variables_are_shown() {
        let template =
            parse("http://a.example/{env:CODE}/{event}?code=hidden&more={env:CODE}").unwrap();
        assert_eq!(template.to_string(), "http://a.example/{env:CODE}/{event}");
        let url = template.for_hub("h").unwrap();
        let display_text = format!("{template:?} {url:?}");
        assert!(
            !display_text.contains("hidden") && !display_text.contains("s3"),
            "{display_text}"
        );
    }

    #[test]
    fn literal_segments_of_the_path_are_masked() {
        for (text, expected) in [
            ("http://a.example:1", "http://a.example:1"),
            (
                "http://a.example/hidden/{hub}/",
                "http://a.example/***/{hub}/",
            ),
            (
                "http://a.example\\hidden/{hub}hidden{event}",
                "http://a.example/***/***",
            ),
        ] {
            assert_eq!(parse(text).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn only_plain_http_to_another_host_counts_as_unencrypted() {
        for (url, expected) in [
            ("http://a.example/", true),
            ("http://192.0.2.1/", true),
            ("https://a.example/", false),
            ("http://localhost:1/", false),
            ("http://app.localhost/", false),
            ("http://localhost.example/", true),
            ("http://127.9.9.9/", false),
            ("http://[::1]/", false),
        ] {
            assert_eq!(
                parse(url).unwrap().is_unencrypted_remote(),
                expected,
                "{url}"
            );
        }
    }
}
