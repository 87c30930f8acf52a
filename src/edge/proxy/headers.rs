//! Reads the client's address from the `Forwarded` or `X-Forwarded-For` header.
//!
//! Each proxy appends the address that connected to it, and the client can forge any earlier entry. So the
//! list is read from its end, up to the first address that is not a trusted proxy.

use std::net::{IpAddr, SocketAddr};

use axum::http::header::HOST;
use axum::http::{HeaderMap, HeaderName};

use crate::config::{ClientAddressFrom, Config};

/// The maximum number of entries of a `Forwarded` or `X-Forwarded-For` list to read, counted from its end.
const HOPS_MAX: usize = 16;
/// The maximum number of parameters in an entry of `Forwarded`. RFC 7239 defines four.
const PARAMETERS_MAX: usize = 16;

/// Returns the client address that `peer`, the other end of the TCP connection, reports in `headers`. The
/// port is 0 if the header has none.
///
/// Returns `None` if `client_address_from` selects neither header, if `peer` is not a trusted proxy, or if
/// the last entry, which `peer` wrote, is missing, has no valid address, or may contain text of the client.
///
/// The search also stops at an earlier entry that has no valid address, and after `HOPS_MAX` entries. The
/// result is then the last valid address that was read, although it is that of a trusted proxy.
pub fn forwarded_client(
    config: &Config,
    peer: SocketAddr,
    headers: &HeaderMap,
) -> Option<SocketAddr> {
    let source = config.client_address_from;
    if source == ClientAddressFrom::Forwarded && has_delimiter_in_host(headers) {
        return None;
    }
    let mut hops = hops(source, headers)?;
    let mut client = None;
    while config.is_trusted_proxy(client.unwrap_or(peer).ip())
        && let Some(hop) = hops.next()
    {
        client = Some(hop);
    }
    client
}

/// Returns true if either header names an address that is not loopback, whoever wrote it.
pub fn names_remote_client(headers: &HeaderMap) -> bool {
    let sources = [
        ClientAddressFrom::Forwarded,
        ClientAddressFrom::XForwardedFor,
    ];
    let lists = sources
        .into_iter()
        .filter_map(|source| hops(source, headers));
    lists
        .flatten()
        .any(|hop| !hop.ip().to_canonical().is_loopback())
}

/// Returns the addresses in the header of `source` from last to first, up to an entry that has none. Returns
/// `None` if `source` is not a header.
fn hops(
    source: ClientAddressFrom,
    headers: &HeaderMap,
) -> Option<impl Iterator<Item = SocketAddr>> {
    let (name, parse_address): (_, fn(&[u8]) -> _) = match source {
        ClientAddressFrom::Forwarded => ("forwarded", parse_for_parameter),
        ClientAddressFrom::XForwardedFor => ("x-forwarded-for", parse_node),
        ClientAddressFrom::Connection | ClientAddressFrom::ProxyProtocol => return None,
    };
    let entries = headers
        .get_all(name)
        .into_iter()
        .rev()
        .flat_map(|line| rsplit_unquoted(line.as_bytes(), b','));
    Some(entries.take(HOPS_MAX).map_while(parse_address))
}

/// Returns true if `Host` has a delimiter of `Forwarded`, as no real host does. If a proxy copies
/// `a,for=192.0.2.6` into its `host` parameter, the client has appended a well-formed entry.
fn has_delimiter_in_host(headers: &HeaderMap) -> bool {
    let mut bytes = headers
        .get_all(HOST)
        .into_iter()
        .flat_map(|host| host.as_bytes());
    bytes.any(|byte| b",;\"".contains(byte))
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
///
/// Returns `None` if any parameter is malformed or repeated (RFC 7239, section 4). The proxy has then copied
/// text from the client, and there is no telling which part is its own.
fn parse_for_parameter(entry: &[u8]) -> Option<SocketAddr> {
    let mut names: Vec<&str> = Vec::new();
    let mut address = None;
    for pair in rsplit_unquoted(entry, b';').filter(|pair| !pair.is_empty()) {
        let (name, value) = parse_pair(pair)?;
        let is_repeated = names.iter().any(|seen| seen.eq_ignore_ascii_case(name));
        if is_repeated || names.len() == PARAMETERS_MAX {
            return None;
        }
        names.push(name);
        if name.eq_ignore_ascii_case("for") {
            address = parse_node(value.as_bytes());
        }
    }
    address
}

/// Splits `name=value` or `name="value"`. Unlike the RFC, it allows `:` and brackets without quotes, because
/// many proxies write addresses that way.
fn parse_pair(pair: &[u8]) -> Option<(&str, &str)> {
    let (name, value) = str::from_utf8(pair).ok()?.split_once('=')?;
    // The name of a parameter has the same syntax as that of a header.
    HeaderName::try_from(name).ok()?;
    // Reject backslashes: `rsplit_unquoted` does not understand escaped quotes, and no address, host or
    // scheme needs an escape.
    let (value, forbidden) = match strip_around(value, '"', '"') {
        Some(quoted) => (quoted, "\"\\"),
        None => (value, "\"\\= \t"),
    };
    let is_valid = !value.contains(|character: char| forbidden.contains(character));
    is_valid.then_some((name, value))
}

/// Parses an IP address with optional quotes, brackets and port, which RFC 7239 calls a "node". The port is 0
/// if it is absent or obfuscated, that is, starts with `_` (section 6.3).
fn parse_node(text: &[u8]) -> Option<SocketAddr> {
    let text = str::from_utf8(text).ok()?;
    let text = strip_around(text, '"', '"').unwrap_or(text);
    let text = text.split(":_").next()?;
    if let Ok(address) = text.parse() {
        return Some(address);
    }
    let ip: IpAddr = strip_around(text, '[', ']').unwrap_or(text).parse().ok()?;
    Some(SocketAddr::new(ip, 0))
}

fn strip_around(text: &str, open: char, close: char) -> Option<&str> {
    text.strip_prefix(open)?.strip_suffix(close)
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
    fn a_malformed_entry_of_forwarded_gives_no_address() {
        for entry in [
            "for=192.0.2.1;host=a;for=198.51.100.6",
            "host=a;FOR=198.51.100.6;for=192.0.2.1",
            "for=192.0.2.1;for=192.0.2.1",
            "for=unknown;for=198.51.100.6",
            r#"for="192.0.2.1";host="a";for="198.51.100.6""#,
            "for=192.0.2.1;host=a;Host=b",
            "for=192.0.2.1;host=a for=198.51.100.6",
            "for =192.0.2.1;for=198.51.100.6",
            r#"for=192.0.2.1;host="a"b"";x=y"#,
            r#"host=a";for=198.51.100.6"#,
            "for=198.51.100.6;host",
            "for=198.51.100.6;=a",
            r#"for="198.51.100.6"#,
            r#"for=""198.51.100.6"""#,
            "for=[[2001:db8::1]]",
            "for=2001:db8::1]",
        ] {
            assert_eq!(client("forwarded", entry), "", "{entry}");
            let lines = format!("for=6.6.6.6, {entry}, for=10.0.0.2");
            assert_eq!(client("forwarded", &lines), "10.0.0.2:0", "{entry}");
        }
    }

    #[test]
    fn what_real_proxies_write_in_forwarded_is_accepted() {
        for (entry, expected) in [
            (
                "for=192.0.2.1;host=a.example:8443;proto=https;",
                "192.0.2.1:0",
            ),
            (
                "for=192.0.2.1:4711; host=; proto-version=h2",
                "192.0.2.1:4711",
            ),
            (
                r#"by=_proxy;for=2001:db8::1;host="[::1]:80""#,
                "[2001:db8::1]:0",
            ),
        ] {
            assert_eq!(client("forwarded", entry), expected, "{entry}");
        }
    }

    #[test]
    fn the_number_of_parameters_is_limited() {
        let client_with = |count| {
            let others = Vec::from_iter((1..count).map(|number| format!("p{number}=x")));
            client("forwarded", &format!("for=192.0.2.1;{}", others.join(";")))
        };
        assert_eq!(client_with(PARAMETERS_MAX), "192.0.2.1:0");
        assert_eq!(client_with(PARAMETERS_MAX + 1), "");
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
