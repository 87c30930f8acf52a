//! Keeps secrets that were written in the wrong place out of all output.
//!
//! Settings that are meant for secrets have types that never show them. For all other settings there are two
//! rules:
//!
//! - A value that looks like credentials ([`has_credentials`]) is refused when the configuration is loaded.
//!   So the rest of the gateway may log any plain setting.
//! - An error about a value that can't be parsed goes through [`mask_value`], because parsers quote their
//!   input.

use std::net::IpAddr;

use super::MASK;

/// Substrings, in lower case, that identify a value as a secret. In order, they come from a Web PubSub
/// connection string, a PEM file, a base64-encoded PEM file, and two common beginnings of a JSON Web Token.
const SECRET_MARKERS: [&str; 5] = [
    "accesskey=",
    "-----begin",
    "ls0tls1crudj",
    "eyjhbgci",
    "eyj0exai",
];
/// The length of a NATS seed, which is the private key in a NATS credentials file.
const NATS_SEED_BYTES: usize = 58;
/// The maximum length of a host name with its port and path that error messages show unmasked. A longer value
/// may contain a token.
const ADDRESS_BYTES_MAX: usize = 64;
/// The maximum length of a number that error messages show unmasked, which is that of a port. A longer one may be a password.
const NUMBER_BYTES_MAX: usize = 5;
/// The minimum length of a value that is masked wherever it occurs in a message. A shorter one could be an
/// ordinary word, so it is masked only inside quotes or after `://`.
const UNQUOTED_BYTES_MIN: usize = 12;

/// Returns true if `value` looks like a secret (see `SECRET_MARKERS` and `NATS_SEED_BYTES`), or like a URL
/// with a part that can hold a secret: `user:password@`, a query or a fragment. The URL need not be valid.
pub fn has_credentials(value: &str) -> bool {
    let text_after = |delimiter: &str| value.split_once(delimiter).map_or("", |(_, tail)| tail);
    // Detect `user:password@` as an `@` somewhere after a colon. Requiring the colon excludes
    // `ann@example.com` and `/run/oncewire@1`. Ignoring `/@` excludes `https://example.com/@app`.
    let has_user = text_after(":").replace("/@", "").contains('@');
    let has_query = text_after("://").contains(['?', '#']) || text_after("?").contains('=');
    let is_seed = value.len() == NATS_SEED_BYTES
        && value.starts_with('S')
        && value
            .bytes()
            .all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
    let lower = value.to_ascii_lowercase();
    has_user || has_query || is_seed || SECRET_MARKERS.iter().any(|marker| lower.contains(marker))
}

/// Replaces `value` with `***` in an error message. A short number or a plain address, such as `8080` or
/// `example.com:80`, is not masked, because the message may explain how to correct it. A value shorter than
/// 12 bytes is masked only inside quotes or after `://`.
pub fn mask_value(message: &str, value: &str) -> String {
    if value.is_empty() || is_short_number(value) || is_address(value) {
        return message.to_owned();
    }
    let mut message = message.replace(&format!("{value:?}"), &format!("{MASK:?}"));
    for quote in ['\'', '`'] {
        message = message.replace(
            &format!("{quote}{value}{quote}"),
            &format!("{quote}{MASK}{quote}"),
        );
    }
    if value.len() >= UNQUOTED_BYTES_MIN {
        message.replace(value, MASK)
    } else {
        message.replace(&format!("://{value}"), &format!("://{MASK}"))
    }
}

/// Returns `***` if `text` looks like credentials (see `has_credentials`), and otherwise `text` itself.
pub fn redacted(text: &str) -> &str {
    if has_credentials(text) { MASK } else { text }
}

/// Returns true if `value` is a number no longer than a port, optionally with a unit of time, such as `8080`, `-1` or `30s`.
fn is_short_number(value: &str) -> bool {
    let number = value.trim_end_matches(char::is_alphabetic);
    let unit = &value[number.len()..];
    number.len() <= NUMBER_BYTES_MAX
        && number.parse::<f32>().is_ok()
        && ["", "ms", "s", "m", "h", "d"].contains(&unit)
}

/// Returns true if `value` is a plain address of at most `ADDRESS_BYTES_MAX` bytes: an authority (see `is_authority`) with
/// either a scheme or a path. A URL with both is left out, because webhooks often have a secret in their path.
fn is_address(value: &str) -> bool {
    if value.len() > ADDRESS_BYTES_MAX {
        return false;
    }
    if let Some((scheme, rest)) = value.split_once("://") {
        let is_known = ["http", "https", "ws", "wss", "tcp"].contains(&scheme);
        return is_known && is_authority(rest.trim_end_matches('/'));
    }
    let (authority, path) = value.split_once('/').unwrap_or((value, ""));
    is_authority(authority) && is_plain(path)
}

/// Returns true if `text` is a host with an optional port, or `:PORT` or `*:PORT`. A host is an IP address, `localhost`, or
/// a plain name with a dot.
fn is_authority(text: &str) -> bool {
    let is_host = |host: &str| {
        let is_name = host.contains('.') || host == "localhost";
        let is_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        is_ip || (is_name && is_plain(host) && !host.contains('/'))
    };
    if is_host(text) {
        return true;
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let is_port = port.is_empty() || is_short_number(port);
    is_port && (matches!(host, "" | "*") || is_host(host))
}

/// Returns true if `text` has only lowercase letters, digits, `.`, `-` and `/`.
fn is_plain(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-/".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_values_are_not_mistaken_for_credentials() {
        for value in [
            "ann@example.com",
            "/var/lib/oncewire@1",
            "https://example.com:8443/@app",
            "api://5c1e/.default",
            "info,oncewire::edge=debug",
            "{file:/run/secrets/key}",
        ] {
            assert!(!has_credentials(value), "{value}");
        }
    }

    #[test]
    fn a_value_is_masked_and_the_rest_of_the_message_stays() {
        assert_eq!(
            mask_value("unknown variant `a`, expected a store", "a"),
            "unknown variant `***`, expected a store"
        );
        assert_eq!(
            mask_value(r#"bad port: "a:\"b@c""#, "a:\"b@c"),
            r#"bad port: "***""#
        );
        assert_eq!(
            mask_value("write https://example.com:1/a", "example.com:1/a"),
            "write https://example.com:1/a"
        );
    }
}
