//! Reads the client's address from the `Forwarded` or `X-Forwarded-For` header.
//!
//! Each proxy appends the address that connected to it, and the client can forge any earlier entry. So the
//! list is read from its end, up to the first address that is not a trusted proxy.

use std::net::{IpAddr, SocketAddr};

use axum::http::HeaderMap;

use crate::config::{ClientAddressFrom, Config};

/// The maximum number of entries of a `Forwarded` or `X-Forwarded-For` list to read, counted from its end.
const HOPS_MAX: usize = 16;

/// Returns the client address that `peer`, the other end of the TCP connection, reports in `headers`. The
/// port is 0 if the header has none.
///
/// Returns `None` if `client_address_from` selects neither header, if `peer` is not a trusted proxy, or if
/// the last entry, which `peer` wrote, is missing or has no valid address.
///
/// The search also stops at an earlier entry that has no valid address, and after `HOPS_MAX` entries. The
/// result is then the last valid address that was read, although it is that of a trusted proxy.
pub fn forwarded_client(
    config: &Config,
    peer: SocketAddr,
    headers: &HeaderMap,
) -> Option<SocketAddr> {
    let (name, parse_address): (_, fn(&[u8]) -> _) = match config.client_address_from {
        ClientAddressFrom::Forwarded => ("forwarded", parse_for_parameter),
        ClientAddressFrom::XForwardedFor => ("x-forwarded-for", parse_node),
        ClientAddressFrom::Connection | ClientAddressFrom::ProxyProtocol => return None,
    };
    let entries = headers
        .get_all(name)
        .into_iter()
        .rev()
        .flat_map(|line| rsplit_unquoted(line.as_bytes(), b','));
    let mut hops = entries.take(HOPS_MAX).map_while(parse_address);
    let mut client = None;
    while config.is_trusted_proxy(client.unwrap_or(peer).ip())
        && let Some(hop) = hops.next()
    {
        client = Some(hop);
    }
    client
}

/// Splits `text` at separators outside quotes, and yields the trimmed pieces from last to first. Working
/// backwards means that a quote left open by the client can't swallow the proxy's entry.
fn rsplit_unquoted(text: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let parts = text.rsplit(move |&byte| {
        is_quoted ^= byte == b'"';
        byte == separator && !is_quoted
    });
    parts.map(<[u8]>::trim_ascii)
}

/// Parses the address from an entry such as `for="[2001:db8::1]:4711";proto=https`.
fn parse_for_parameter(entry: &[u8]) -> Option<SocketAddr> {
    // Reject backslashes: `rsplit_unquoted` does not understand escaped quotes, and no address, host or
    // scheme needs an escape.
    if entry.contains(&b'\\') {
        return None;
    }
    let mut pairs =
        rsplit_unquoted(entry, b';').filter_map(|pair| pair.split_at_checked("for=".len()));
    parse_node(
        pairs
            .find(|(name, _)| name.eq_ignore_ascii_case(b"for="))?
            .1,
    )
}

/// Parses an IP address with optional quotes, brackets and port, which RFC 7239 calls a "node". The port is 0
/// if it is absent or obfuscated, that is, starts with `_` (section 6.3).
fn parse_node(text: &[u8]) -> Option<SocketAddr> {
    let text = str::from_utf8(text)
        .ok()?
        .trim_matches('"')
        .split(":_")
        .next()?;
    let without_port = || {
        text.trim_matches(['[', ']'])
            .parse()
            .map(|ip: IpAddr| SocketAddr::new(ip, 0))
    };
    text.parse().or_else(|_| without_port()).ok()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    /// Returns the client address found when the trusted proxy 10.0.0.1 sends these header lines.
    fn client(name: &'static str, lines: &str) -> String {
        let config = Config {
            client_address_from: serde_json::from_value(name.into()).unwrap(),
            trusted_proxies: vec!["10.0.0.0/8".parse().unwrap()],
            ..Config::default()
        };
        let mut headers = HeaderMap::new();
        for line in lines.lines() {
            headers.append(name, HeaderValue::from_bytes(line.as_bytes()).unwrap());
        }
        assert_eq!(
            forwarded_client(&config, ([192, 0, 2, 9], 1).into(), &headers),
            None,
            "not trusted"
        );
        forwarded_client(&config, ([10, 0, 0, 1], 1).into(), &headers)
            .map(|address| address.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_a_trusted_proxy() {
        for (lines, expected) in [
            ("", ""),
            ("192.0.2.1", "192.0.2.1:0"),
            ("192.0.2.1:4711", "192.0.2.1:4711"),
            ("2001:db8::1", "[2001:db8::1]:0"),
            ("6.6.6.6, 192.0.2.1 ,10.0.0.2", "192.0.2.1:0"),
            ("6.6.6.6\n192.0.2.1\n::ffff:10.0.0.2", "192.0.2.1:0"),
            ("\"ä, 192.0.2.1", "192.0.2.1:0"),
            ("10.0.0.3, 10.0.0.2", "10.0.0.3:0"),
            ("6.6.6.6, unknown, 10.0.0.2", "10.0.0.2:0"),
            ("6.6.6.6,", ""),
        ] {
            assert_eq!(client("x-forwarded-for", lines), expected, "{lines}");
        }
    }

    #[test]
    fn forged_entries_in_forwarded_are_ignored() {
        for (lines, expected) in [
            ("proto=https; For=192.0.2.1;by=10.0.0.1", "192.0.2.1:0"),
            (r#"for="[2001:db8::1]:4711""#, "[2001:db8::1]:4711"),
            (
                r#"for="[2001:db8::1]:_hidden", for=10.0.0.2"#,
                "[2001:db8::1]:0",
            ),
            (r#"for=6.6.6.6;x="\, for="192.0.2.1""#, "192.0.2.1:0"),
            (
                r#"for=192.0.2.1;host="a,for=6.6.6.6;for=6.6.6.6;b""#,
                "192.0.2.1:0",
            ),
            (r#"for=192.0.2.1;host="a,for=6.6.6.6;b=\"""#, ""),
            ("for=6.6.6.6, for=_hidden", ""),
            ("for=6.6.6.6, proto=https", ""),
        ] {
            assert_eq!(client("forwarded", lines), expected, "{lines}");
        }
    }

    #[test]
    fn the_number_of_hops_is_limited() {
        let client_behind = |proxies| {
            client(
                "x-forwarded-for",
                &format!("192.0.2.1{}", ", 10.0.0.2".repeat(proxies)),
            )
        };
        assert_eq!(client_behind(HOPS_MAX - 1), "192.0.2.1:0");
        assert_eq!(client_behind(HOPS_MAX), "10.0.0.2:0");
    }
}
