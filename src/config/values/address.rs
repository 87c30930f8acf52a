//! Parses listen addresses, and public URLs: the URLs at which clients reach the gateway.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use url::{Host, Url};

/// Returns the address for reaching a listener on `ip` from this machine: loopback if `ip` is a wildcard
/// (`0.0.0.0` or `::`), or else `ip` itself.
pub fn reachable_ip(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(wildcard) if wildcard.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(wildcard) if wildcard.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        specific => specific,
    }
}

/// An error from parsing a listen address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadListenAddress {
    /// The string is not of the form `host:port`.
    #[error(
        "{0:?} is not an address with a port, such as 127.0.0.1:7080, localhost:7080, or 0.0.0.0:7080 for all interfaces"
    )]
    Malformed(String),
    /// The string names a port, but no host.
    #[error("the port needs an address: write 127.0.0.1:{0}, or 0.0.0.0:{0} for all interfaces")]
    NoHost(u16),
    /// The host name does not resolve.
    #[error("can't listen on {0:?}: the name does not resolve")]
    UnresolvedHost(String),
}

/// An error from parsing a public URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPublicUrl {
    /// The string is a host without a scheme.
    #[error("{text:?} has no scheme: write {scheme}://{text}")]
    NoScheme {
        /// The string as given.
        text: String,
        /// The suggested scheme: `http` for loopback, or else `https`.
        scheme: &'static str,
    },
    /// The URL uses `ws` or `wss` instead of `http` or `https`.
    #[error("a public URL uses http or https, not ws or wss, such as https://chat.example.com")]
    WebSocketScheme,
    /// The string is not an HTTP URL. It is left out of the message, because it may contain a password.
    #[error("must be an http or https URL, such as https://chat.example.com")]
    Malformed,
}

/// Parses `host:port`, where the host is an IP address or a name. `localhost` always means 127.0.0.1.
///
/// # Errors
/// Fails if the string is malformed or the name does not resolve.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, BadListenAddress> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if let Ok(port) = text.trim_start_matches(['*', ':']).parse()
        && !text.contains("::")
    {
        return Err(BadListenAddress::NoHost(port));
    }
    let malformed = || BadListenAddress::Malformed(text.to_owned());
    let (name, port) = text.rsplit_once(':').ok_or_else(malformed)?;
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let port: u16 = port.parse().map_err(|_| malformed())?;
    if name.is_empty() || !name.chars().all(is_host_char) {
        return Err(malformed());
    }
    if name.eq_ignore_ascii_case("localhost") {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    let resolved = (name, port)
        .to_socket_addrs()
        .ok()
        .and_then(|mut addresses| addresses.next());
    resolved.ok_or_else(|| BadListenAddress::UnresolvedHost(name.to_owned()))
}

/// Parses a public URL and checks its scheme. A URL with a user name, query or fragment is accepted here. It
/// is refused later, when the whole configuration is validated.
///
/// # Errors
/// Fails if the string is not an `http` or `https` URL.
pub fn parse_public_url(text: &str) -> Result<Url, BadPublicUrl> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => return Ok(url),
        Ok(url) if matches!(url.scheme(), "ws" | "wss") => {
            return Err(BadPublicUrl::WebSocketScheme);
        }
        // Any other scheme may really be a host: `chat.example.com:8443` parses as a URL with the scheme
        // `chat.example.com`. So check below whether the text is a host that only lacks a scheme.
        Ok(_) | Err(_) => {}
    }
    let with_scheme = Url::parse(&format!("https://{text}"));
    let is_host = !text.is_empty() && !text.contains(['@', ' ']) && !text.contains("//");
    let is_host = is_host && !text.starts_with(['/', '?', '#']);
    match with_scheme {
        Ok(url) if is_host && url.has_host() => {
            let scheme = if is_loopback(&url) { "http" } else { "https" };
            Err(BadPublicUrl::NoScheme {
                text: text.to_owned(),
                scheme,
            })
        }
        _ => Err(BadPublicUrl::Malformed),
    }
}

/// Returns true if the URL's host is a loopback address, `localhost`, or a subdomain of `localhost`.
pub fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost" || name.ends_with(".localhost"),
        None => false,
    }
}

/// Returns true if the URL contains a user name or a password.
pub fn has_login(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

/// Returns true for an `http` or `https` URL without credentials, a query or a fragment.
pub fn is_base_url(url: &Url) -> bool {
    let has_extra_parts = has_login(url) || url.query().is_some() || url.fragment().is_some();
    matches!(url.scheme(), "http" | "https") && !has_extra_parts
}

/// Deserializes the listen address of an optional configuration key.
pub fn deserialize_optional_listen<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    deserialize_listen(deserializer).map(Some)
}

/// Deserializes a listen address.
pub fn deserialize_listen<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<SocketAddr, D::Error> {
    parse_listen_address(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Deserializes a list of public URLs.
pub fn deserialize_public_urls<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Url>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts
        .iter()
        .map(|text| parse_public_url(text).map_err(D::Error::custom))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listen_address_may_use_a_host_name() {
        for (text, address) in [
            ("127.0.0.1:7080", "127.0.0.1:7080"),
            ("[::1]:0", "[::1]:0"),
            ("localhost:8080", "127.0.0.1:8080"),
            ("LocalHost:1", "127.0.0.1:1"),
        ] {
            assert_eq!(
                parse_listen_address(text),
                Ok(address.parse().unwrap()),
                "{text}"
            );
        }
    }

    #[test]
    fn the_error_for_an_invalid_address_shows_an_example() {
        for bad in [
            "",
            "localhost",
            "localhost:",
            "localhost:x",
            "127.0.0.1:65536",
            "a b:1",
            "::1:x",
        ] {
            let error = parse_listen_address(bad).unwrap_err();
            assert_eq!(error, BadListenAddress::Malformed(bad.to_owned()));
            assert!(error.to_string().contains("127.0.0.1:7080"), "{error}");
        }
        // The `.invalid` domain is reserved and never resolves.
        let error = parse_listen_address("nowhere.invalid:80").unwrap_err();
        assert!(
            matches!(&error, BadListenAddress::UnresolvedHost(name) if name == "nowhere.invalid"),
            "{error}"
        );
    }

    #[test]
    fn the_error_for_a_public_url_without_a_scheme_suggests_one() {
        for (host, scheme) in [
            ("chat.example.com", "https"),
            ("chat.example.com:8443", "https"),
            ("chat.example.com/wps", "https"),
            ("localhost.example.com", "https"),
            ("192.168.0.1:7080", "https"),
            ("localhost:7080", "http"),
            ("LOCALHOST:7080", "http"),
            ("chat.localhost", "http"),
            ("127.0.0.1:7080", "http"),
            ("127.1.2.3", "http"),
            ("[::1]:80", "http"),
        ] {
            let error = parse_public_url(host).unwrap_err();
            assert!(
                error
                    .to_string()
                    .ends_with(&format!("write {scheme}://{host}")),
                "{error}"
            );
        }
        assert_eq!(
            parse_public_url("wss://chat.example.com"),
            Err(BadPublicUrl::WebSocketScheme)
        );
        for bad in [
            "",
            "/wps",
            "ftp://chat.example.com",
            "user:hidden@chat.example.com",
            "https://",
            "two words",
        ] {
            assert_eq!(parse_public_url(bad), Err(BadPublicUrl::Malformed), "{bad}");
            assert!(
                !parse_public_url(bad)
                    .unwrap_err()
                    .to_string()
                    .contains("hidden")
            );
        }
        assert!(parse_public_url("https://chat.example.com/wps").is_ok());
    }
}
