//! Parsing and matching of the entries of the `allowed_origins` setting, which lists the web pages that may
//! use the gateway.

use std::net::Ipv4Addr;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};
use url::Url;

use super::address::has_login;

/// A pattern for the browser origins that may use the gateway.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(with = "String")]
pub enum AllowedOrigin {
    /// Any origin, written `*`.
    Any,
    /// One origin as browsers serialize it: scheme, host, and the port unless it is the scheme's default.
    /// `null` matches pages without an origin.
    Exact(String),
    /// All subdomains of a host, such as `https://*.example.com`.
    Subdomains {
        /// The text before the wildcard, such as `https://`.
        prefix: String,
        /// The text after the wildcard, such as `.example.com`, with the port if there is one.
        suffix: String,
    },
}

/// The error for a string that is not a valid origin pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "an origin is a scheme with a host and an optional port, such as https://app.example.com or capacitor://localhost; \
     https://*.example.com matches all subdomains, null matches pages without an origin, and * matches all pages"
)]
pub struct BadOrigin;

/// Schemes that never appear in a page's origin. A page that opens a `ws` or `wss` connection still has an
/// `http` or `https` origin, and a `file` page has the origin `null`.
const NON_PAGE_SCHEMES: [&str; 4] = ["ws", "wss", "ftp", "file"];
const NULL_ORIGIN: &str = "null";
const WILDCARD_PREFIX: &str = "*.";

impl AllowedOrigin {
    /// Returns true if `origin`, the value of a request's `Origin` header, matches this pattern.
    pub fn matches(&self, origin: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(allowed) => allowed == origin,
            Self::Subdomains { prefix, suffix } => {
                let subdomain = origin
                    .strip_prefix(prefix)
                    .and_then(|host| host.strip_suffix(suffix));
                let is_label_byte =
                    |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
                let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_label_byte);
                subdomain.is_some_and(|subdomain| subdomain.split('.').all(is_label))
            }
        }
    }
}

impl Serialize for AllowedOrigin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Any => serializer.serialize_str("*"),
            Self::Exact(origin) => serializer.serialize_str(origin),
            Self::Subdomains { prefix, suffix } => {
                serializer.collect_str(&format_args!("{prefix}*{suffix}"))
            }
        }
    }
}

impl FromStr for AllowedOrigin {
    type Err = BadOrigin;

    fn from_str(text: &str) -> Result<Self, BadOrigin> {
        match text {
            "*" => return Ok(Self::Any),
            NULL_ORIGIN => return Ok(Self::Exact(text.to_owned())),
            _ => {}
        }
        let (scheme, host) = text.split_once("://").ok_or(BadOrigin)?;
        let Some(parent) = host.strip_prefix(WILDCARD_PREFIX) else {
            return Ok(Self::Exact(normalize(text)?));
        };
        let parent = normalize(&format!("{scheme}://{parent}"))?;
        let (scheme, parent) = parent.split_once("://").ok_or(BadOrigin)?;
        // An IP address has no subdomains.
        let is_domain = parent
            .split(':')
            .next()
            .is_some_and(|host| host.parse::<Ipv4Addr>().is_err());
        if parent.starts_with('[') || !is_domain {
            return Err(BadOrigin);
        }
        Ok(Self::Subdomains {
            prefix: format!("{scheme}://"),
            suffix: format!(".{parent}"),
        })
    }
}

/// Normalizes an origin to the form that browsers send.
fn normalize(text: &str) -> Result<String, BadOrigin> {
    let url = Url::parse(text).map_err(|_| BadOrigin)?;
    let host = url
        .host_str()
        .filter(|host| !host.is_empty())
        .ok_or(BadOrigin)?;
    let has_extra_parts = !matches!(url.path(), "" | "/")
        || url.query().is_some()
        || url.fragment().is_some()
        || has_login(&url)
        // Only a leading `*.` is a wildcard. Any other `*` would silently match nothing.
        || host.contains('*');
    if has_extra_parts || NON_PAGE_SCHEMES.contains(&url.scheme()) {
        return Err(BadOrigin);
    }
    let port = url.port().map_or(String::new(), |port| format!(":{port}"));
    Ok(format!(
        "{}://{}{port}",
        url.scheme(),
        host.to_ascii_lowercase()
    ))
}

impl TryFrom<String> for AllowedOrigin {
    type Error = BadOrigin;

    fn try_from(text: String) -> Result<Self, BadOrigin> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_normalized_as_in_browsers() {
        for (text, origin) in [
            ("https://app.example.com", "https://app.example.com"),
            ("HTTPS://App.Example.com:443/", "https://app.example.com"),
            ("http://localhost:3000", "http://localhost:3000"),
            ("http://[::1]:80", "http://[::1]"),
            ("capacitor://localhost", "capacitor://localhost"),
            ("Ionic://LocalHost", "ionic://localhost"),
            ("app://shop:7", "app://shop:7"),
            (
                "chrome-extension://abcdefghijklmnop",
                "chrome-extension://abcdefghijklmnop",
            ),
            ("null", "null"),
        ] {
            let allowed: AllowedOrigin = text.parse().unwrap();
            assert!(allowed.matches(origin), "{allowed:?}");
            assert!(!allowed.matches("https://app.example.com:8443"));
        }
        assert!("*".parse::<AllowedOrigin>().unwrap().matches("null"));
    }

    #[test]
    fn a_wildcard_matches_all_subdomains() {
        let subdomains: AllowedOrigin = "HTTPS://*.Example.com".parse().unwrap();
        for origin in [
            "https://a.example.com",
            "https://a-b.c_d.example.com",
            "https://xn--4ca.example.com",
        ] {
            assert!(subdomains.matches(origin), "{origin}");
        }
        for origin in [
            "https://example.com",
            "https://.example.com",
            "https://a..example.com",
            "https://aexample.com",
            "http://a.example.com",
            "https://a.example.com:8443",
            "https://a.example.com.evil.example",
            "https://evil.example/.example.com",
            "https://evil.example#.example.com",
            "https://evil@a.example.com",
            "https://evil:1.example.com",
            "null",
            "",
        ] {
            assert!(!subdomains.matches(origin), "{origin}");
        }
        let with_port: AllowedOrigin = "http://*.localhost:3000".parse().unwrap();
        assert!(with_port.matches("http://app.localhost:3000"));
        assert!(!with_port.matches("http://app.localhost"));
    }

    #[test]
    fn invalid_origins_are_refused() {
        for text in [
            "",
            "app.example.com",
            "NULL",
            "null://",
            "capacitor:localhost",
            "capacitor://",
            "capacitor://localhost/x",
            "wss://a.example",
            "ftp://a.example",
            "https://",
            "https://a.example/x",
            "https://a.example?x",
            "https://a.example#x",
            "https://user@a.example",
            "https://*.example.com/*",
            "https://*.*.example.com",
            "https://a.*.example.com",
            "https://*a.example.com",
            "https://*.",
            "https://*.10.0.0.1",
            "https://*.[::1]",
            "*.example.com",
            "https://*",
            "ws://a.example",
            "file:///tmp",
        ] {
            assert_eq!(text.parse::<AllowedOrigin>(), Err(BadOrigin), "{text}");
        }
    }
}
