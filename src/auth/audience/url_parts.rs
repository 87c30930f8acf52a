//! URL parsing helpers for checking a token's audience (`aud`), the URL at which the token is valid.

use percent_encoding::percent_decode_str;
use url::Url;

/// Builds a URL from a scheme and an authority, such as a `Host` header. Returns `None` unless the scheme is
/// `http`, `https`, `ws` or `wss`, and the authority is just a host with an optional port.
pub fn url_from_authority(scheme: &str, authority: &str) -> Option<Url> {
    let is_supported_scheme = ["http", "https", "ws", "wss"]
        .iter()
        .any(|supported| scheme.eq_ignore_ascii_case(supported));
    if !is_supported_scheme
        || authority.is_empty()
        || authority.contains(['/', '?', '#', '@', '\\'])
    {
        return None;
    }
    Url::parse(&format!("{scheme}://{authority}/")).ok()
}

/// Returns a hub's client endpoint, `{base}/client/hubs/{hub}`, or `None` if `base` cannot have a path.
pub fn client_endpoint(base: &Url, hub: &str) -> Option<Url> {
    let mut url = base.clone();
    url.set_query(None);
    url.set_fragment(None);
    url.path_segments_mut()
        .ok()?
        .pop_if_empty()
        .extend(["client", "hubs", hub]);
    Some(url)
}

/// Splits a path into percent-decoded segments, ignoring a trailing slash. `path` must not include the
/// leading slash. Returns `None` for invalid UTF-8.
pub(super) fn segments(path: &str) -> Option<Vec<String>> {
    let decode = |segment| Some(percent_decode_str(segment).decode_utf8().ok()?.into_owned());
    let mut segments: Vec<String> = path.split('/').map(decode).collect::<Option<_>>()?;
    if segments.last().is_some_and(String::is_empty) {
        segments.pop();
    }
    Some(segments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_is_a_host_with_an_optional_port() {
        for (authority, url) in [
            ("h.example", "http://h.example/"),
            ("H:80", "http://h/"),
            ("[::1]:8080", "http://[::1]:8080/"),
        ] {
            assert_eq!(url_from_authority("http", authority).unwrap().as_str(), url);
        }
        for authority in ["", "h/", "h/x", "h?", "h#", "u@h", "@h", "h\\x", "h:x"] {
            assert_eq!(url_from_authority("http", authority), None, "{authority}");
        }
        assert_eq!(url_from_authority("ftp", "h"), None);
    }
}
