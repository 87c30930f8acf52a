//! Checks the `Origin` header, which browsers send, to decide which web pages may connect.
//!
//! Unlike a cookie, an access token is not sent automatically: a page only has one if it was given one. So by
//! default, a request with a token may come from any origin.
//!
//! If a hub allows anonymous clients, any page that a user visits could connect from inside the user's
//! network. So by default, a request without a token must come from the gateway's own origin.
//!
//! It is not enough that `Origin` matches the `Host` header. In DNS rebinding, an attacker points their own
//! host name at the gateway, so that both headers have that name. So only these count as the gateway's own
//! origin:
//!
//! * The origin of a public URL, an entry of `public_urls`.
//! * An origin that matches `Host`, if its host is an IP address or `localhost`.

use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};
use url::{Host, Url};

use super::proxy;
use crate::auth;
use crate::config::{AllowedOrigin, Config, is_loopback};

/// Returns true if the request's origin is allowed to upgrade. A request without `Origin` is always allowed.
///
/// If `allowed_origins` is set, the origin must be listed there. If it is not set, any origin is allowed when
/// `has_token` is true, and only the gateway's own when it is false.
pub(super) fn may_upgrade(headers: &HeaderMap, config: &Config, has_token: bool) -> bool {
    let mut origins = headers.get_all(ORIGIN).iter();
    let Some(first) = origins.next() else {
        return true;
    };
    // Browsers send exactly one `Origin`. Treat duplicate or unreadable headers as an empty origin, which is
    // not the gateway's own, and matches only `*` in `allowed_origins`.
    let origin = match origins.next() {
        None => first.to_str().unwrap_or_default(),
        Some(_) => "",
    };
    if !config.allowed_origins.is_empty() {
        return is_listed(origin, config);
    }
    has_token || is_own_origin(origin, headers, &config.public_urls)
}

/// Returns true if the request's page is trusted with its visitor's cookies: it has the requested host, or the configuration
/// names its origin. DNS rebinding gains nothing here, because a cookie belongs to a host name.
pub(super) fn may_use_cookies(headers: &HeaderMap, config: &Config) -> bool {
    let Some(origin) = headers.get(ORIGIN) else {
        return true;
    };
    let origin = origin.to_str().unwrap_or_default();
    let is_named =
        |allowed: &AllowedOrigin| *allowed != AllowedOrigin::Any && allowed.matches(origin);
    config.allowed_origins.iter().any(is_named)
        || is_own_origin(origin, headers, &config.public_urls)
        || Url::parse(origin).is_ok_and(|url| is_requested(&url, headers))
}

/// Returns true if a plain GET may come from a page that has rebound its host name to this gateway.
///
/// A browser sends no `Origin` with a GET to the page's own origin, and may send nothing else that tells it
/// from other clients. So `Host` must be an IP address, `localhost`, or the host of a public URL or of an
/// allowed origin.
pub(super) fn may_be_rebound(headers: &HeaderMap, config: &Config) -> bool {
    if headers.contains_key(ORIGIN) || !headers.contains_key(HOST) {
        return false;
    }
    let is_known = |url: Url| {
        let mut public_urls = config.public_urls.iter();
        has_fixed_address(&url)
            || public_urls.any(|public| public.host() == url.host())
            || is_listed(&url.origin().ascii_serialization(), config)
    };
    let urls = ["http", "https"].map(|scheme| requested_url(scheme, headers));
    !urls.into_iter().flatten().any(is_known)
}

/// Returns true if `origin` matches an entry of `allowed_origins`.
pub(super) fn is_listed(origin: &str, config: &Config) -> bool {
    config
        .allowed_origins
        .iter()
        .any(|allowed| allowed.matches(origin))
}

/// Why a request fails [`check_local_request`], and what to do about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub(super) enum NotLocal {
    #[error("its host is not local; connect to localhost or 127.0.0.1")]
    Host,
    #[error(
        "its page has no origin, as when it is opened from a file; serve the page from localhost, for \
         example with `python3 -m http.server --bind 127.0.0.1`"
    )]
    PageWithoutOrigin,
    #[error("its page is not local; open the page at http://localhost or http://127.0.0.1")]
    Page,
    #[error("a proxy has forwarded it from another machine; connect from this machine")]
    Client,
}

/// The stricter check that applies when the access key is publicly known, like the default key of
/// `oncewire dev`. Any web page could sign access tokens with such a key.
///
/// `Host` must be loopback, which prevents DNS rebinding. Any `Origin` must be loopback too, or be in
/// `allowed_origins`. Anybody can send such headers to a proxy, so no proxy may report another machine.
pub(super) fn check_local_request(headers: &HeaderMap, config: &Config) -> Result<(), NotLocal> {
    if !requested_url("http", headers).is_some_and(|url| is_loopback(&url)) {
        return Err(NotLocal::Host);
    }
    for origin in headers.get_all(ORIGIN) {
        match origin.to_str() {
            Ok(origin) if is_listed(origin, config) || is_local_page(origin) => {}
            Ok("null" | "file://") => return Err(NotLocal::PageWithoutOrigin),
            _ => return Err(NotLocal::Page),
        }
    }
    if proxy::names_remote_client(headers) {
        return Err(NotLocal::Client);
    }
    Ok(())
}

/// Returns true if `origin` is that of a web server on loopback.
fn is_local_page(origin: &str) -> bool {
    Url::parse(origin)
        .is_ok_and(|url| matches!(url.scheme(), "http" | "https") && is_loopback(&url))
}

/// Returns true if `origin` is that of a public URL, or if it matches the `Host` header and is an IP address
/// or `localhost`.
fn is_own_origin(origin: &str, headers: &HeaderMap, public_urls: &[Url]) -> bool {
    if public_urls
        .iter()
        .any(|url| url.origin().ascii_serialization() == origin)
    {
        return true;
    }
    let Ok(origin_url) = Url::parse(origin) else {
        return false;
    };
    has_fixed_address(&origin_url) && is_requested(&origin_url, headers)
}

/// Returns true if `origin` matches the `Host` header.
fn is_requested(origin: &Url, headers: &HeaderMap) -> bool {
    // A proxy may have terminated TLS, so assume that the client used the page's scheme.
    let requested_url = requested_url(origin.scheme(), headers);
    requested_url.is_some_and(|requested_url| requested_url.origin() == origin.origin())
}

/// Returns the URL that has `scheme` and the host and port of the `Host` header.
fn requested_url(scheme: &str, headers: &HeaderMap) -> Option<Url> {
    auth::url_from_authority(scheme, headers.get(HOST)?.to_str().ok()?)
}

/// Returns true if no DNS server decides where `url` leads.
fn has_fixed_address(url: &Url) -> bool {
    matches!(
        url.host(),
        Some(Host::Domain("localhost") | Host::Ipv4(_) | Host::Ipv6(_))
    )
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn headers(host: &str, origins: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, HeaderValue::from_str(host).unwrap());
        for origin in origins {
            headers.append(ORIGIN, HeaderValue::from_str(origin).unwrap());
        }
        headers
    }

    fn config(allowed: &[&str], public: &[&str]) -> Config {
        Config {
            allowed_origins: allowed
                .iter()
                .map(|origin| origin.parse().unwrap())
                .collect(),
            public_urls: public.iter().map(|url| url.parse().unwrap()).collect(),
            ..Config::default()
        }
    }

    #[test]
    fn a_request_without_an_origin_is_always_allowed() {
        for allowed in [&[][..], &["https://app.example"]] {
            for has_token in [true, false] {
                assert!(may_upgrade(
                    &headers("evil.example", &[]),
                    &config(allowed, &[]),
                    has_token
                ));
            }
        }
    }

    #[test]
    fn by_default_a_token_may_come_from_any_page() {
        for origins in [&["https://any.example"][..], &["null"], &["a", "b"]] {
            assert!(may_upgrade(&headers("h", origins), &config(&[], &[]), true));
        }
    }

    #[test]
    fn by_default_anonymous_clients_need_the_gateways_own_origin() {
        const PUBLIC: &str = "https://chat.example/wps";
        for (host, origin, is_own) in [
            ("127.0.0.1:8080", "http://127.0.0.1:8080", true),
            ("localhost", "http://localhost", true),
            ("localhost:443", "https://localhost", true),
            ("[::1]:8080", "http://[::1]:8080", true),
            ("10.0.0.1", "https://10.0.0.1", true),
            ("chat.example", "https://chat.example", true),
            // A proxy may have rewritten the `Host` header.
            ("inner:8080", "https://chat.example", true),
            ("127.0.0.1:8080", "http://127.0.0.1:3000", false),
            ("127.0.0.1:8080", "http://localhost:8080", false),
            ("chat.example", "http://chat.example", false),
            ("127.0.0.1:8080", "https://evil.example", false),
            // DNS rebinding: a foreign name that resolves to this gateway.
            ("evil.example:8080", "http://evil.example:8080", false),
            ("127.0.0.1:8080", "null", false),
            ("127.0.0.1:8080", "", false),
            ("x@127.0.0.1:8080", "http://127.0.0.1:8080", false),
        ] {
            let allowed = may_upgrade(&headers(host, &[origin]), &config(&[], &[PUBLIC]), false);
            assert_eq!(allowed, is_own, "{origin} at {host}");
        }
        let own = "http://127.0.0.1";
        assert!(!may_upgrade(
            &headers("127.0.0.1", &[own, own]),
            &config(&[], &[]),
            false
        ));
    }

    #[test]
    fn with_a_public_key_only_local_hosts_and_origins_are_allowed() {
        for (host, origins, is_allowed) in [
            ("127.0.0.1:8080", &[][..], true),
            ("localhost:8080", &[], true),
            ("[::1]:8080", &[], true),
            ("127.0.0.1:8080", &["http://127.0.0.1:8080"], true),
            ("127.0.0.1:8080", &["http://localhost:3000"], true),
            ("127.0.0.1:8080", &["https://app.localhost"], true),
            ("127.0.0.1:8080", &["https://evil.example"], false),
            ("127.0.0.1:8080", &["http://localhost.evil.example"], false),
            ("127.0.0.1:8080", &["http://127.0.0.1.evil.example"], false),
            ("127.0.0.1:8080", &["null"], false),
            ("127.0.0.1:8080", &[""], false),
            ("127.0.0.1:8080", &["file://"], false),
            ("127.0.0.1:8080", &["capacitor://localhost"], false),
            (
                "127.0.0.1:8080",
                &["http://localhost", "https://evil.example"],
                false,
            ),
            ("evil.example:8080", &[], false),
            ("evil.example:8080", &["http://evil.example:8080"], false),
            ("0.0.0.0:8080", &[], false),
            ("", &[], false),
        ] {
            assert_eq!(
                check_local_request(&headers(host, origins), &config(&[], &[])).is_ok(),
                is_allowed,
                "{origins:?} at {host}"
            );
        }
        assert_eq!(
            check_local_request(&HeaderMap::new(), &config(&[], &[])),
            Err(NotLocal::Host)
        );
        let listed = config(&["https://app.example"], &[]);
        assert_eq!(
            check_local_request(&headers("localhost", &["https://app.example"]), &listed),
            Ok(())
        );
        assert_eq!(
            check_local_request(&headers("localhost", &["https://other.example"]), &listed),
            Err(NotLocal::Page)
        );
    }

    #[test]
    fn allowed_origins_applies_with_or_without_a_token() {
        let listed = config(
            &["https://app.example", "http://localhost:3000"],
            &["https://chat.example"],
        );
        for has_token in [true, false] {
            for (origin, is_listed) in [
                ("https://app.example", true),
                ("http://localhost:3000", true),
                ("http://app.example", false),
                ("https://app.example.evil.example", false),
                ("https://chat.example", false),
                ("null", false),
            ] {
                let allowed = may_upgrade(&headers("chat.example", &[origin]), &listed, has_token);
                assert_eq!(allowed, is_listed, "{origin}");
            }
            assert!(may_upgrade(
                &headers("h", &["https://any.example"]),
                &config(&["*"], &[]),
                has_token
            ));
        }
    }
}
