//! Parses listen addresses and public URLs, and derives a gateway's addresses from its configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use url::{Host, Url};

use super::{Config, Scheme};

/// A listener's configuration key and flag, for use in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// The configuration key for the listener's address.
    pub key: &'static str,
    /// The flag that sets the key.
    pub flag: &'static str,
}

impl Listener {
    /// The plain HTTP listener.
    pub const HTTP: Self = Self { key: "listen", flag: "--listen" };
    /// The HTTPS listener.
    pub const HTTPS: Self = Self { key: "tls_listen", flag: "--tls-listen" };
    /// The admin listener.
    pub const ADMIN: Self = Self { key: "admin_listen", flag: "--admin-listen" };
}

impl Config {
    /// Returns true if HTTPS is enabled.
    pub fn is_tls_on(&self) -> bool {
        self.tls_cert.is_some() || self.tls_self_signed
    }

    /// Returns the address of the plain HTTP listener, if it is enabled.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.listen.or((!self.is_tls_on()).then_some(self.default_listen))
    }

    /// Returns the address of the HTTPS listener, if it is enabled.
    pub fn https_address(&self) -> Option<SocketAddr> {
        self.is_tls_on().then_some(self.tls_listen)
    }

    /// Returns the HTTP, HTTPS and admin listeners, each with its address if it is enabled.
    pub fn listeners(&self) -> [(Listener, Option<SocketAddr>); 3] {
        [
            (Listener::HTTP, self.http_address()),
            (Listener::HTTPS, self.https_address()),
            (Listener::ADMIN, self.admin_listen),
        ]
    }

    /// Returns the URL to advertise to clients: the first public URL, or else one built from a listener's
    /// `scheme` and `local` address. A wildcard address becomes loopback.
    pub fn endpoint(&self, scheme: Scheme, local: SocketAddr) -> String {
        match self.public_urls.first() {
            Some(url) => without_trailing_slash(url),
            None => format!("{scheme}://{}", SocketAddr::new(reachable_ip(local.ip()), local.port())),
        }
    }

    /// Returns the host that clients use, without a port: that of the first public URL, or else the listen
    /// address. A wildcard address becomes loopback.
    pub fn public_host(&self) -> String {
        if let Some(host) = self.public_urls.first().and_then(Url::host_str) {
            return host.to_owned();
        }
        let address = self.http_address().or(self.https_address()).unwrap_or(self.tls_listen);
        match reachable_ip(address.ip()) {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        }
    }
}

/// Returns the address for reaching a listener on `ip` from this machine: loopback if `ip` is a wildcard, or
/// else `ip` itself.
pub fn reachable_ip(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(wildcard) if wildcard.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(wildcard) if wildcard.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        specific => specific,
    }
}

/// Formats a base URL without its trailing slash, as in connection strings.
fn without_trailing_slash(url: &Url) -> String {
    url.as_str().trim_end_matches('/').to_owned()
}

/// Returns true if the two addresses cannot be bound at the same time.
pub(super) fn are_in_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let has_wildcard = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.port() != 0 && (a.ip() == b.ip() || a.is_ipv4() == b.is_ipv4() && has_wildcard)
}

/// An error from parsing a listen address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadListenAddress {
    /// The string is not of the form `host:port`.
    #[error(
        "{0:?} is no address with a port, such as 127.0.0.1:7080, localhost:7080, or 0.0.0.0:7080 for all of this machine"
    )]
    Malformed(String),
    /// The host name does not resolve.
    #[error("{0:?} can't be listened on: no address is known for that name")]
    UnresolvedHost(String),
}

/// An error from parsing a public URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPublicUrl {
    /// The string is a host without a scheme.
    #[error("{text:?} does not say http or https: write {scheme}://{text}")]
    NoScheme {
        /// The string as given.
        text: String,
        /// The suggested scheme: `http` for loopback, or else `https`.
        scheme: &'static str,
    },
    /// The URL uses `ws` or `wss` instead of `http` or `https`.
    #[error("a public URL is told with http or https, not with ws or wss, such as https://chat.example.com")]
    WebSocketScheme,
    /// The string is not an HTTP URL. It is left out of the message, because it may contain a password.
    #[error("it is no http or https URL, such as https://chat.example.com")]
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
    let resolved = (name, port).to_socket_addrs().ok().and_then(|mut addresses| addresses.next());
    resolved.ok_or_else(|| BadListenAddress::UnresolvedHost(name.to_owned()))
}

/// Parses a public URL and checks its scheme. [`Config::from_toml`] checks the rest.
///
/// # Errors
/// Fails if the string is not an `http` or `https` URL.
pub fn parse_public_url(text: &str) -> Result<Url, BadPublicUrl> {
    match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => return Ok(url),
        Ok(url) if matches!(url.scheme(), "ws" | "wss") => return Err(BadPublicUrl::WebSocketScheme),
        // `chat.example.com:8443` parses as a URL with the scheme `chat.example.com`.
        Ok(_) | Err(_) => {}
    }
    let with_scheme = Url::parse(&format!("https://{text}"));
    let is_host = !text.is_empty() && !text.contains(['@', ' ']) && !text.contains("//");
    let is_host = is_host && !text.starts_with(['/', '?', '#']);
    match with_scheme {
        Ok(url) if is_host && url.has_host() => {
            let scheme = if is_loopback(&url) { "http" } else { "https" };
            Err(BadPublicUrl::NoScheme { text: text.to_owned(), scheme })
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

/// Deserializes the listen address of an optional key.
pub(super) fn optional_listen<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    listen(deserializer).map(Some)
}

/// Deserializes a listen address.
pub(super) fn listen<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    parse_listen_address(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Deserializes a list of public URLs.
pub(super) fn public_urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Url>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    texts.iter().map(|text| parse_public_url(text).map_err(D::Error::custom)).collect()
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
            assert_eq!(parse_listen_address(text), Ok(address.parse().unwrap()), "{text}");
        }
    }

    #[test]
    fn the_error_for_an_invalid_address_shows_an_example() {
        for bad in [
            "",
            "8080",
            ":8080",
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
            assert!(error.to_string().ends_with(&format!("write {scheme}://{host}")), "{error}");
        }
        assert_eq!(parse_public_url("wss://chat.example.com"), Err(BadPublicUrl::WebSocketScheme));
        for bad in
            ["", "/wps", "ftp://chat.example.com", "user:hidden@chat.example.com", "https://", "two words"]
        {
            assert_eq!(parse_public_url(bad), Err(BadPublicUrl::Malformed), "{bad}");
            assert!(!parse_public_url(bad).unwrap_err().to_string().contains("hidden"));
        }
        assert!(parse_public_url("https://chat.example.com/wps").is_ok());
    }
}
