//! Keeps secrets that were written in the wrong place out of all output.
//!
//! Settings that are meant for secrets have types that never show them. For all other settings there are two
//! rules:
//!
//! - A value that looks like credentials ([`has_credentials`]) is refused when the configuration is loaded.
//!   So the rest of the gateway may log any plain setting.
//! - An error about a value that can't be parsed goes through [`mask_value`], because parsers quote their
//!   input.

use std::net::SocketAddr;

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

/// Replaces `value` with `***` in an error message. A plain address, such as `example.com:80`, is not masked,
/// because the message may explain how to correct it. A value shorter than 12 bytes is masked only inside
/// quotes or after `://`.
pub fn mask_value(message: &str, value: &str) -> String {
    if value.is_empty() || is_address(value) {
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

/// Returns true if `value` is a plain address, which an error message may show:
///
/// - An IP address with a port.
/// - `localhost`, a host name with a dot, or an IPv4 address, optionally with a port and a path. The host and
///   path may contain only lowercase letters, digits, `.`, `-` and `/`, and the whole value may have at most
///   `ADDRESS_BYTES_MAX` bytes.
fn is_address(value: &str) -> bool {
    let is_address_byte =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-/".contains(&byte);
    let (authority, path) = value.split_once('/').unwrap_or((value, ""));
    let host = match authority.split_once(':') {
        Some((host, port)) if port.parse::<u32>().is_ok() => host,
        _ => authority,
    };
    let is_host = host.contains('.') || host == "localhost";
    value.parse::<SocketAddr>().is_ok()
        || value.len() <= ADDRESS_BYTES_MAX
            && is_host
            && host.bytes().chain(path.bytes()).all(is_address_byte)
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
