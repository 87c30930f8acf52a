//! The audience (`aud` claim) of a client's access token: the URL at which the token may be used.

use url::Url;

use super::url_parts::{client_endpoint, segments};
use super::{ExpectedAudience, base_urls};

/// The request details that a client token's `aud` claim is checked against.
#[derive(Debug, Clone, Copy)]
pub struct ClientAudience<'a> {
    /// The gateway's public base URLs (`http` or `https`), each with an optional path prefix.
    pub public_urls: &'a [Url],
    /// The request's `Host` header, with an optional port. Used only if `public_urls` is empty.
    pub host: Option<&'a str>,
    /// The requested hub name, percent-decoded, with its case preserved.
    pub hub: &'a str,
}

impl ClientAudience<'_> {
    /// Returns true if a token with this audience is valid for the request.
    ///
    /// The audience must be the hub's client endpoint, `{base}/client/hubs/{hub}`, where `ws` and `wss` count
    /// as `http` and `https`. The accepted `base` depends on `public_urls`:
    ///
    /// * If there are any, it is one of them, with the same scheme, host, port and path prefix.
    /// * If there are none, it has the host and port of the `Host` header, and no prefix. Any of the four
    ///   schemes is accepted, because a proxy that terminates TLS hides the one that the client used. If the
    ///   header has no port, it is taken to mean the default port of the audience's scheme.
    ///
    /// The comparison ignores case, the query, the fragment and a trailing slash, and normalises default
    /// ports and percent-encoding. This is necessary because SDKs write the audience differently: one
    /// lower-cases the endpoint, one drops the default port, and all keep the caller's spelling of the hub.
    pub(in crate::auth) fn accepts(&self, audience: &str) -> bool {
        let Some(audience) = parse_as_http(audience) else {
            return false;
        };
        let Some(path) = lowercase_segments(&audience) else {
            return false;
        };
        let bases = base_urls(self.public_urls, audience.scheme(), self.host);
        bases.iter().any(|base| {
            let prefix = lowercase_segments(base).unwrap_or_default();
            audience.origin() == base.origin() && self.is_client_path(&path, &prefix)
        })
    }

    /// Returns the accepted client endpoints, for error messages. An endpoint taken from the `Host` header is
    /// shown with `http`, although `https` is accepted too.
    pub(in crate::auth) fn expected(&self) -> ExpectedAudience {
        let bases = base_urls(self.public_urls, "http", self.host);
        let endpoints = bases
            .iter()
            .filter_map(|base| client_endpoint(base, self.hub));
        ExpectedAudience::one_of(endpoints.map(String::from))
    }

    /// Returns true if `path` is `prefix` followed by `client/hubs/{hub}`. `path` and `prefix` must be in
    /// lower case.
    fn is_client_path(&self, path: &[String], prefix: &[String]) -> bool {
        let Some(client_path) = path.strip_prefix(prefix) else {
            return false;
        };
        matches!(client_path, [client, hubs, hub]
            if client == "client" && hubs == "hubs" && *hub == self.hub.to_lowercase())
    }
}

/// Parses a URL, mapping `ws` to `http` and `wss` to `https`. Returns `None` if the URL has any other scheme
/// or contains credentials.
fn parse_as_http(audience: &str) -> Option<Url> {
    let mut url = Url::parse(audience).ok()?;
    let scheme = match url.scheme() {
        "http" | "ws" => "http",
        "https" | "wss" => "https",
        _ => return None,
    };
    url.set_scheme(scheme).ok()?;
    (url.username().is_empty() && url.password().is_none()).then_some(url)
}

/// Returns the percent-decoded segments of the URL's path, in lower case. Returns `None` if the path does not
/// start with `/`, or a segment is not valid UTF-8.
fn lowercase_segments(url: &Url) -> Option<Vec<String>> {
    let segments = segments(url.path().strip_prefix('/')?)?;
    Some(
        segments
            .iter()
            .map(|segment| segment.to_lowercase())
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(list: &[&str]) -> Vec<Url> {
        list.iter().map(|url| url.parse().unwrap()).collect()
    }

    fn accepted_via_host(host: &str, hub: &str, audience: &str) -> bool {
        ClientAudience {
            public_urls: &[],
            host: Some(host),
            hub,
        }
        .accepts(audience)
    }

    fn accepted_via_public_url(public_url: &str, hub: &str, audience: &str) -> bool {
        ClientAudience {
            public_urls: &urls(&[public_url]),
            host: None,
            hub,
        }
        .accepts(audience)
    }

    #[test]
    fn the_host_header_is_accepted_with_either_scheme() {
        assert!(accepted_via_host(
            "127.0.0.1:8080",
            "chat",
            "http://127.0.0.1:8080/client/hubs/chat"
        ));
        assert!(accepted_via_host(
            "chat.example:8443",
            "chat",
            "https://chat.example:8443/client/hubs/chat"
        ));
        assert!(accepted_via_host(
            "[::1]:8080",
            "chat",
            "http://[::1]:8080/client/hubs/chat"
        ));
    }

    #[test]
    fn other_schemes_are_refused() {
        for scheme in ["ftp", "urn", "wsss", "file"] {
            let audience = format!("{scheme}://gw.example/client/hubs/chat");
            assert!(
                !accepted_via_host("gw.example", "chat", &audience),
                "{audience}"
            );
            assert!(
                !accepted_via_public_url("https://gw.example", "chat", &audience),
                "{audience}"
            );
        }
    }

    #[test]
    fn websocket_urls_are_accepted_as_audiences() {
        assert!(accepted_via_host(
            "127.0.0.1:8080",
            "chat",
            "ws://127.0.0.1:8080/client/hubs/chat"
        ));
        assert!(accepted_via_host(
            "gw.example",
            "chat",
            "wss://gw.example:443/client/hubs/Chat"
        ));
        assert!(accepted_via_public_url(
            "https://gw.example/wps",
            "chat",
            "wss://gw.example/wps/client/hubs/chat"
        ));
        assert!(accepted_via_public_url(
            "http://gw.example",
            "chat",
            "ws://gw.example:80/client/hubs/chat"
        ));
        for other in [
            "ws://gw.example/client/hubs/chat",
            "wss://gw.example/client/hubs/other",
            "wss://other.example/client/hubs/chat",
            "wss://gw.example:8443/client/hubs/chat",
            "wss://u@gw.example/client/hubs/chat",
            "wss://gw.example/api/hubs/chat",
        ] {
            assert!(
                !accepted_via_public_url("https://gw.example", "chat", other),
                "{other}"
            );
        }
    }

    #[test]
    fn a_public_url_fixes_the_scheme() {
        assert!(accepted_via_public_url(
            "https://gw.example",
            "chat",
            "https://gw.example/client/hubs/chat"
        ));
        assert!(!accepted_via_public_url(
            "https://gw.example",
            "chat",
            "http://gw.example/client/hubs/chat"
        ));
    }

    #[test]
    fn default_ports_are_normalised() {
        assert!(accepted_via_host(
            "gw.example",
            "chat",
            "https://gw.example:443/client/hubs/chat"
        ));
        assert!(accepted_via_host(
            "gw.example:443",
            "chat",
            "https://gw.example/client/hubs/chat"
        ));
        assert!(accepted_via_host(
            "gw.example",
            "chat",
            "http://gw.example:80/client/hubs/chat"
        ));
        assert!(accepted_via_public_url(
            "https://gw.example:443",
            "chat",
            "https://gw.example/client/hubs/chat"
        ));
        assert!(accepted_via_public_url(
            "https://gw.example",
            "chat",
            "https://gw.example:443/client/hubs/chat"
        ));
        assert!(!accepted_via_host(
            "gw.example",
            "chat",
            "https://gw.example:80/client/hubs/chat"
        ));
        assert!(!accepted_via_host(
            "gw.example:8080",
            "chat",
            "http://gw.example/client/hubs/chat"
        ));
        assert!(!accepted_via_public_url(
            "https://gw.example",
            "chat",
            "https://gw.example:8443/client/hubs/chat"
        ));
    }

    #[test]
    fn the_comparison_is_case_insensitive() {
        assert!(accepted_via_host(
            "GW.example",
            "Chat",
            "HTTPS://gw.EXAMPLE/Client/HUBS/cHAT"
        ));
        assert!(accepted_via_public_url(
            "https://Gw.example/WPS",
            "CHAT",
            "https://gw.example/wps/client/hubs/chat"
        ));
    }

    #[test]
    fn query_fragment_and_trailing_slash_are_ignored() {
        for tail in ["/", "?x=1", "/?x=1", "#f"] {
            let audience = format!("http://gw.example/client/hubs/chat{tail}");
            assert!(
                accepted_via_host("gw.example", "chat", &audience),
                "{audience}"
            );
        }
    }

    #[test]
    fn hubs_are_compared_decoded() {
        assert!(accepted_via_host(
            "gw.example",
            "a[1],b`",
            "http://gw.example/client/hubs/a%5B1%5D%2Cb%60"
        ));
        assert!(accepted_via_host(
            "gw.example",
            "a[1],b`",
            "http://gw.example/client/hubs/a[1],b`"
        ));
        assert!(!accepted_via_host(
            "gw.example",
            "chat",
            "http://gw.example/client/hubs/ch%2561t"
        ));
        assert!(!accepted_via_host(
            "gw.example",
            "a/b",
            "http://gw.example/client/hubs/a/b"
        ));
    }

    #[test]
    fn another_hub_host_or_path_is_refused() {
        for audience in [
            "http://gw.example/client/hubs/other",
            "http://other.example/client/hubs/chat",
            "http://gw.example.evil/client/hubs/chat",
            "http://gw.example/client/hubs/chat/more",
            "http://gw.example/client/hubs/chatX",
            "http://gw.example/client/hubs/",
            "http://gw.example/client/hubs",
            "http://gw.example/client/hubs//chat",
            "http://gw.example/clients/mqtt/hubs/chat",
            "http://gw.example/api/hubs/chat",
            "http://gw.example/client/?hub=chat",
            "http://gw.example/x/client/hubs/chat",
            "http://gw.example",
            "http://user@gw.example/client/hubs/chat",
            "http://user:secret@gw.example/client/hubs/chat",
            "gw.example/client/hubs/chat",
            "/client/hubs/chat",
            "chat",
            "",
        ] {
            assert!(
                !accepted_via_host("gw.example", "chat", audience),
                "{audience}"
            );
            assert!(
                !accepted_via_public_url("http://gw.example", "chat", audience),
                "{audience}"
            );
        }
    }

    #[test]
    fn a_public_urls_prefix_is_part_of_the_audience() {
        let with_prefix = "https://gw.example/a/b/client/hubs/chat";
        let without_prefix = "https://gw.example/client/hubs/chat";
        for base in ["https://gw.example/a/b", "https://gw.example/a/b/"] {
            assert!(accepted_via_public_url(base, "chat", with_prefix));
            assert!(!accepted_via_public_url(base, "chat", without_prefix));
        }
        assert!(!accepted_via_public_url(
            "https://gw.example/a/bb",
            "chat",
            with_prefix
        ));
        assert!(!accepted_via_public_url(
            "https://gw.example/a",
            "chat",
            with_prefix
        ));
    }

    #[test]
    fn with_a_public_url_the_host_header_is_ignored() {
        let context = ClientAudience {
            public_urls: &urls(&["https://gw.example/wps"]),
            host: Some("10.0.0.7:8080"),
            hub: "chat",
        };
        assert!(context.accepts("https://gw.example/wps/client/hubs/chat"));
        for path in [
            "/wps/client/hubs/chat",
            "/client/hubs/chat",
            "/other/client/hubs/chat",
        ] {
            assert!(
                !context.accepts(&format!("http://10.0.0.7:8080{path}")),
                "{path}"
            );
        }
    }

    #[test]
    fn each_public_url_is_tried() {
        let context = ClientAudience {
            public_urls: &urls(&["https://a.example", "http://b.example:8080"]),
            host: Some("internal"),
            hub: "chat",
        };
        assert!(context.accepts("https://a.example/client/hubs/chat"));
        assert!(context.accepts("http://b.example:8080/client/hubs/chat"));
        assert!(!context.accepts("https://c.example/client/hubs/chat"));
    }

    #[test]
    fn the_expected_audience_is_accepted_and_leaks_no_query_or_credentials() {
        let both = urls(&["https://a.example/wps/", "http://b.example:8080"]);
        for (public_urls, host, hub, expected) in [
            (
                &[][..],
                Some("127.0.0.1:7080"),
                "chat",
                "http://127.0.0.1:7080/client/hubs/chat",
            ),
            (
                &[],
                Some("GW.example:443"),
                "a[1],b`",
                "http://gw.example:443/client/hubs/a[1],b%60",
            ),
            (
                &both[..1],
                Some("inner"),
                "Chat",
                "https://a.example/wps/client/hubs/Chat",
            ),
        ] {
            let context = ClientAudience {
                public_urls,
                host,
                hub,
            };
            assert_eq!(context.expected().to_string(), expected);
            assert!(context.accepts(expected), "{expected}");
        }
        let context = ClientAudience {
            public_urls: &both,
            host: None,
            hub: "chat",
        };
        assert_eq!(
            context.expected().to_string(),
            "https://a.example/wps/client/hubs/chat or http://b.example:8080/client/hubs/chat"
        );
        for host in [
            Some("u:secret@gw.example"),
            Some("gw.example/?secret"),
            Some("a\nsecret b"),
            None,
        ] {
            let expected = ClientAudience {
                public_urls: &[],
                host,
                hub: "chat",
            }
            .expected()
            .to_string();
            assert!(
                !expected.contains("secret") && expected.contains("names no host"),
                "{expected}"
            );
        }
    }

    #[test]
    fn a_malformed_host_header_matches_nothing() {
        let audience = "http://gw.example/client/hubs/chat";
        for host in [
            "gw.example/",
            "gw.example/x",
            "u@gw.example",
            "gw.example?x",
            "gw.example#x",
            "",
            "gw.example:x",
        ] {
            assert!(!accepted_via_host(host, "chat", audience), "{host}");
        }
        assert!(
            !ClientAudience {
                public_urls: &[],
                host: None,
                hub: "chat"
            }
            .accepts(audience)
        );
    }
}
