//! The audience of an application's token: the URL of the REST request that it was created for.

use url::Url;

use super::url_parts::{segments, url_from_authority};
use super::{ExpectedAudience, base_urls};

/// The request details that the `aud` claim of a REST API token is checked against.
#[derive(Debug, Clone, Copy)]
pub struct RestAudience<'a> {
    /// The gateway's public base URLs, each with an optional path prefix. The scheme is ignored, because a
    /// proxy may reach the gateway with a different scheme than applications use.
    pub public_urls: &'a [Url],
    /// The request's `Host` header, with an optional port. Used only if `public_urls` is empty.
    pub host: Option<&'a str>,
    /// The request path as sent, without the public URL's prefix.
    pub path: &'a str,
    /// Zero-based indexes of the segments of `path` that name a group, a user, a connection or a producer.
    /// These segments are compared case-sensitively, and all others ignoring case.
    pub name_indexes: &'a [usize],
}

impl RestAudience<'_> {
    /// Returns true if a token with this audience is valid for the request.
    ///
    /// The audience must be an `http`, `https`, `ws` or `wss` URL made of a public URL's host and prefix
    /// followed by the request path. Without public URLs, the `Host` header is used instead.
    ///
    /// SDKs and proxies differ in percent-encoding, case and default ports. The comparison therefore decodes
    /// each path segment once, and ignores default ports, a trailing slash, the query and the fragment. It
    /// also ignores case, except in the segments listed in `name_indexes`: a token for group `A` must not
    /// grant access to group `a`. The segments `.` and `..` are compared as ordinary text rather than
    /// resolved as in a relative path, because a request may give `..` as a connection id.
    pub(in crate::auth) fn accepts(&self, audience: &str) -> bool {
        let Some((scheme, after_scheme)) = audience.split_once("://") else {
            return false;
        };
        let path_start = after_scheme
            .find(['/', '?', '#'])
            .unwrap_or(after_scheme.len());
        let (authority, after_authority) = after_scheme.split_at(path_start);
        let path = after_authority.split(['?', '#']).next().unwrap_or_default();
        let Some(origin) = url_from_authority(scheme, authority) else {
            return false;
        };
        let split_path = |path: &str| segments(path.trim_start_matches('/'));
        let Some(audience_path) = split_path(path) else {
            return false;
        };
        let Some(request_path) = split_path(self.path) else {
            return false;
        };
        let is_under_base = |base: &Url| {
            let prefix = split_path(base.path()).unwrap_or_default();
            let parts = audience_path.split_at_checked(prefix.len());
            parts.is_some_and(|(leading, after_prefix)| {
                paths_match(leading, &prefix, &[])
                    && paths_match(after_prefix, &request_path, self.name_indexes)
            })
        };
        let same_host =
            |base: &Url| base.host_str() == origin.host_str() && base.port() == origin.port();
        let bases = base_urls(self.public_urls, scheme, self.host);
        bases
            .iter()
            .any(|base| same_host(base) && is_under_base(base))
    }

    /// Returns the accepted URLs for this request, for error messages. A token's audience may use another
    /// scheme than the one shown.
    pub(in crate::auth) fn expected(&self) -> ExpectedAudience {
        let request_url =
            |base: &Url| format!("{}{}", base.as_str().trim_end_matches('/'), self.path);
        let bases = base_urls(self.public_urls, "http", self.host);
        ExpectedAudience::one_of(bases.iter().map(request_url))
    }
}

/// Returns true if the paths are equal, ignoring case except in the segments listed in `name_indexes`.
fn paths_match(audience_path: &[String], request_path: &[String], name_indexes: &[usize]) -> bool {
    if audience_path.len() != request_path.len() {
        return false;
    }
    for (index, (audience, request)) in audience_path.iter().zip(request_path).enumerate() {
        if audience == request {
            continue;
        }
        if name_indexes.contains(&index) || audience.to_lowercase() != request.to_lowercase() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "/api/hubs/Chat/users/u%201/:send";

    fn urls(list: &[&str]) -> Vec<Url> {
        list.iter().map(|url| url.parse().unwrap()).collect()
    }

    fn accepts(public: &[&str], host: &str, path: &str, audience: &str) -> bool {
        let public_urls = &urls(public);
        RestAudience {
            public_urls,
            host: Some(host),
            path,
            name_indexes: &[4],
        }
        .accepts(audience)
    }

    #[test]
    fn the_url_of_the_request_is_accepted_however_it_is_spelled() {
        for audience in [
            "https://gw.example/api/hubs/Chat/users/u%201/:send?api-version=2024-12-01&x=/y",
            "http://gw.example/api/hubs/chat/users/u%201/:send",
            "https://GW.example:443/api/hubs/Chat/users/u 1/%3Asend/",
            "wss://gw.example/api/hubs/CHAT/users/u%201/:send#f",
            "WS://gw.example:80/API/hubs/chat/USERS/%75%201/:SEND?",
        ] {
            assert!(accepts(&[], "gw.example", PATH, audience), "{audience}");
        }
        assert!(accepts(
            &[],
            "gw.example",
            "/api/hubs/c/users/!*'()/:send",
            "http://gw.example/api/hubs/c/users/%21%2A%27%28%29/:send"
        ));
        assert!(accepts(
            &[],
            "gw.example",
            "/api/hubs/c/users/../:send",
            "http://gw.example/api/hubs/c/users/../:send"
        ));
        assert!(accepts(
            &[],
            "127.0.0.1:8080",
            "/api/health",
            "http://127.0.0.1:8080/api/health"
        ));
        assert!(accepts(
            &[],
            "[::1]:8080",
            "/api/health",
            "http://[::1]:8080/api/health"
        ));
    }

    #[test]
    fn other_urls_are_refused() {
        for audience in [
            "https://gw.example/api/hubs/Chat/users/u%201/:sendX",
            "https://gw.example/api/hubs/Chat/users/u%201/:send/more",
            "https://gw.example/api/hubs/Chat/users/u%201",
            "https://gw.example/api/hubs/other/users/u%201/:send",
            "https://gw.example/api/hubs/Chat/users/U%201/:send",
            "https://gw.example/api/hubs/Chat/users/u%25201/:send",
            "https://gw.example/api/hubs/Chat/users/u%2F1/:send",
            "https://gw.example/x/api/hubs/Chat/users/u%201/:send",
            "https://other.example/api/hubs/Chat/users/u%201/:send",
            "https://gw.example:8443/api/hubs/Chat/users/u%201/:send",
            "https://gw.example:80/api/hubs/Chat/users/u%201/:send",
            "ftp://gw.example/api/hubs/Chat/users/u%201/:send",
            "https://u@gw.example/api/hubs/Chat/users/u%201/:send",
            "https://gw.example\\@other/api/hubs/Chat/users/u%201/:send",
            "/api/hubs/Chat/users/u%201/:send",
            "gw.example/api/hubs/Chat/users/u%201/:send",
            "https://gw.example/client/hubs/Chat",
            "https://gw.example",
            "https://",
            "",
        ] {
            assert!(!accepts(&[], "gw.example", PATH, audience), "{audience}");
            assert!(
                !accepts(&["https://gw.example"], "inner", PATH, audience),
                "{audience}"
            );
        }
    }

    #[test]
    fn public_urls_are_accepted_behind_a_proxy_with_their_prefix() {
        let path = "/api/hubs/chat/:send";
        let public = ["https://gw.example/wps", "https://b.example:8443"];
        for audience in [
            "https://gw.example/wps/api/hubs/chat/:send",
            "http://gw.example/WPS/api/hubs/chat/:send",
            "https://b.example:8443/api/hubs/chat/:send",
        ] {
            assert!(accepts(&public, "inner:8080", path, audience), "{audience}");
        }
        for audience in [
            "https://gw.example/api/hubs/chat/:send",
            "https://gw.example/wpsx/api/hubs/chat/:send",
            "https://b.example/api/hubs/chat/:send",
            "https://b.example:8443/wps/api/hubs/chat/:send",
            "http://inner:8080/api/hubs/chat/:send",
            "http://inner:8080/wps/api/hubs/chat/:send",
        ] {
            assert!(
                !accepts(&public, "inner:8080", path, audience),
                "{audience}"
            );
        }
    }

    #[test]
    fn names_are_case_sensitive_under_a_prefix_too() {
        let public = ["https://gw.example/wps"];
        let accepts_for_group = |audience: &str, group: &str| {
            accepts(
                &public,
                "gw.example",
                &format!("/api/hubs/chat/groups/{group}/:send"),
                audience,
            )
        };
        let audience = "https://gw.example/WPS/API/hubs/Chat/Groups/A%C3%89/:Send";
        assert!(accepts_for_group(audience, "A%c3%89"), "{audience}");
        for other in ["a%C3%89", "A%C3%A9", "AE%CC%81"] {
            assert!(!accepts_for_group(audience, other), "{audience} {other}");
        }
    }

    #[test]
    fn the_expected_audience_is_accepted() {
        let public_urls = &urls(&["https://gw.example/wps/"]);
        let host = Some("127.0.0.1:7080");
        let name_indexes = &[4][..];
        for (public_urls, expected) in [
            (&[][..], format!("http://127.0.0.1:7080{PATH}")),
            (public_urls, format!("https://gw.example/wps{PATH}")),
        ] {
            let audience = RestAudience {
                public_urls,
                host,
                path: PATH,
                name_indexes,
            };
            assert_eq!(audience.expected().to_string(), expected);
            assert!(audience.accepts(&expected), "{expected}");
        }
    }

    #[test]
    fn a_malformed_host_header_matches_nothing() {
        let audience = "http://gw.example/api/health";
        for host in [
            "gw.example/",
            "u@gw.example",
            "gw.example?x",
            "gw.example#",
            "",
            "gw.example:x",
        ] {
            assert!(!accepts(&[], host, "/api/health", audience), "{host}");
        }
    }
}
