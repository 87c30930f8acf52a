//! Protects the demo against cross-site requests and DNS rebinding.
//!
//! A page of another site can make a browser send requests to the gateway, but can't forge their `Origin` or
//! `Host`. In such a request, `Origin` names the attacker's site. In DNS rebinding, the attacker points
//! their own domain at the gateway's address, so that the browser takes the attacker's page and the gateway
//! for the same site. Then `Host` contains the attacker's domain. So every request must name one of this
//! gateway's hosts, and a request that changes state must also have the demo page's own `Origin`.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use url::{Host, Url};

use super::error::DemoError;
use crate::auth;
use crate::config::{Config, Scheme};

/// The base URL that the browser used to reach the page: scheme, host and optional path prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BaseUrl(pub Url);

/// Middleware that refuses a request whose `Host` is not one of this gateway's. Except for GET and HEAD, it
/// also refuses a request whose `Origin` is missing or names another site. Adds the `BaseUrl` extension to
/// the requests that pass.
pub(super) async fn check(
    State(config): State<Arc<Config>>,
    mut request: Request,
    next: Next,
) -> Response {
    // The listener that accepted the connection adds its scheme to the request. No header is trusted for
    // this. Tests call the router without a listener, so the default is plain HTTP.
    let scheme = request
        .extensions()
        .get::<Scheme>()
        .copied()
        .unwrap_or(Scheme::Http);
    match base_url(
        &config.public_urls,
        scheme,
        request.method(),
        request.headers(),
    ) {
        Ok(base_url) => {
            request.extensions_mut().insert(base_url);
            next.run(request).await
        }
        Err(error) => error.into_response(),
    }
}

/// Checks the `Host` and `Origin` headers, and returns the base URL that they name.
fn base_url(
    public_urls: &[Url],
    scheme: Scheme,
    method: &Method,
    headers: &HeaderMap,
) -> Result<BaseUrl, DemoError> {
    let host = single_header(headers, &header::HOST).ok_or(DemoError::ForeignHost)?;
    let mut candidates = matching_base_urls(public_urls, scheme, host).peekable();
    if candidates.peek().is_none() {
        return Err(DemoError::ForeignHost);
    }
    let is_read_only = method == Method::GET || method == Method::HEAD;
    let origin = single_header(headers, &header::ORIGIN);
    let is_origin_allowed = |base: &Url| {
        is_read_only || origin.is_some_and(|origin| base.origin().ascii_serialization() == origin)
    };
    candidates
        .find(is_origin_allowed)
        .map(BaseUrl)
        .ok_or(DemoError::ForeignOrigin)
}

/// Returns the base URLs that match `host`, the value of the `Host` header:
///
/// * Each public URL with that host and port. Its scheme may differ from `scheme`, the listener's,
///   because a proxy may have terminated TLS.
/// * `scheme://host`, if `host` is `localhost` or a loopback address.
fn matching_base_urls(
    public_urls: &[Url],
    scheme: Scheme,
    host: &str,
) -> impl Iterator<Item = Url> {
    // First check that `host` is a valid `Authority` (host and port), because the URL parser silently
    // drops some invalid characters.
    let authority = host.parse::<Authority>().ok();
    let url_with_scheme =
        |scheme: &str| auth::url_from_authority(scheme, authority.as_ref()?.as_str());
    let matches_host = |url: &&Url| {
        url_with_scheme(url.scheme())
            .is_some_and(|requested_url| requested_url.origin() == url.origin())
    };
    let public = public_urls
        .iter()
        .filter(matches_host)
        .cloned()
        .collect::<Vec<_>>();
    let loopback = url_with_scheme(&scheme.to_string()).filter(is_localhost_or_loopback_ip);
    public.into_iter().chain(loopback)
}

/// Returns true for `localhost` and loopback addresses, but not for subdomains of `localhost`.
pub(super) fn is_localhost_or_loopback_ip(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

/// Returns the value of a header, or `None` if the header is missing, repeated or not ASCII text.
fn single_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn base_url(
        public: &[&str],
        scheme: Scheme,
        method: Method,
        request_headers: &[(HeaderName, &str)],
    ) -> Result<String, DemoError> {
        let public: Vec<Url> = public.iter().map(|url| url.parse().unwrap()).collect();
        let mut headers = HeaderMap::new();
        for (name, value) in request_headers {
            headers.append(name, HeaderValue::from_str(value).unwrap());
        }
        super::base_url(&public, scheme, &method, &headers).map(|BaseUrl(url)| url.to_string())
    }

    fn get(public: &[&str], scheme: Scheme, host: &str) -> Result<String, DemoError> {
        base_url(public, scheme, Method::GET, &[(header::HOST, host)])
    }

    fn post(
        public: &[&str],
        scheme: Scheme,
        host: &str,
        origin: &str,
    ) -> Result<String, DemoError> {
        base_url(
            public,
            scheme,
            Method::POST,
            &[(header::HOST, host), (header::ORIGIN, origin)],
        )
    }

    #[test]
    fn loopback_hosts_are_accepted_on_any_port() {
        for host in [
            "localhost",
            "localhost:8080",
            "LOCALHOST:1",
            "127.0.0.1:8080",
            "127.8.9.1",
            "[::1]:8080",
            "[::1]",
        ] {
            let url = get(&[], Scheme::Http, host).unwrap();
            assert_eq!(url, format!("http://{}/", host.to_lowercase()));
            assert!(
                get(&[], Scheme::Https, host)
                    .unwrap()
                    .starts_with("https://")
            );
        }
    }

    #[test]
    fn hosts_that_allow_dns_rebinding_are_refused() {
        for host in [
            "evil.example",
            "evil.example:8080",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "0.0.0.0:8080",
            "192.168.1.7:8080",
            "[::]:8080",
            "localhost@evil.example",
            "evil.example@localhost",
            "localhost/",
            "localhost?",
            "localhost#",
            "",
            ":8080",
        ] {
            assert_eq!(
                get(&[], Scheme::Http, host),
                Err(DemoError::ForeignHost),
                "{host}"
            );
            let origin = format!("http://{host}");
            assert_eq!(
                post(&[], Scheme::Http, host, &origin),
                Err(DemoError::ForeignHost),
                "{host}"
            );
        }
        assert_eq!(
            base_url(&[], Scheme::Http, Method::GET, &[]),
            Err(DemoError::ForeignHost)
        );
        let twice = [(header::HOST, "localhost"), (header::HOST, "localhost")];
        assert_eq!(
            base_url(&[], Scheme::Http, Method::GET, &twice),
            Err(DemoError::ForeignHost)
        );
    }

    #[test]
    fn a_post_requires_the_pages_own_origin() {
        let url = "http://127.0.0.1:8080/".to_owned();
        assert_eq!(
            post(&[], Scheme::Http, "127.0.0.1:8080", "http://127.0.0.1:8080"),
            Ok(url)
        );
        for origin in [
            "http://127.0.0.1:9090",
            "http://127.0.0.1",
            "https://127.0.0.1:8080",
            "http://localhost:8080",
            "http://evil.example",
            "http://127.0.0.1:8080.evil.example",
            "http://127.0.0.1:8080/",
            "null",
            "",
        ] {
            let refused = post(&[], Scheme::Http, "127.0.0.1:8080", origin);
            assert_eq!(refused, Err(DemoError::ForeignOrigin), "{origin}");
        }
        let host = (header::HOST, "localhost");
        let missing = base_url(&[], Scheme::Http, Method::POST, std::slice::from_ref(&host));
        assert_eq!(missing, Err(DemoError::ForeignOrigin));
        let own = (header::ORIGIN, "http://localhost");
        let twice = base_url(&[], Scheme::Http, Method::POST, &[host, own.clone(), own]);
        assert_eq!(twice, Err(DemoError::ForeignOrigin));
    }

    #[test]
    fn over_tls_the_origin_must_be_https() {
        let own = "https://localhost:8443";
        assert_eq!(
            post(&[], Scheme::Https, "localhost:8443", own),
            Ok(format!("{own}/"))
        );
        let plain_http = post(
            &[],
            Scheme::Https,
            "localhost:8443",
            "http://localhost:8443",
        );
        assert_eq!(plain_http, Err(DemoError::ForeignOrigin));
    }

    #[test]
    fn a_public_url_keeps_its_scheme_and_path_behind_a_proxy() {
        let public = [
            "https://chat.example.com/wps",
            "http://other.example.com:8080",
        ];
        let host = "chat.example.com";
        let origin = "https://chat.example.com";
        let base = Ok("https://chat.example.com/wps".to_owned());
        for scheme in [Scheme::Http, Scheme::Https] {
            assert_eq!(get(&public, scheme, host), base);
            assert_eq!(get(&public, scheme, "CHAT.example.com:443"), base);
            assert_eq!(post(&public, scheme, host, origin), base);
            let plain_http = post(&public, scheme, host, "http://chat.example.com");
            assert_eq!(plain_http, Err(DemoError::ForeignOrigin));
        }
        assert!(get(&public, Scheme::Http, "other.example.com:8080").is_ok());
        for foreign in ["other.example.com", "chat.example.com:8443", "example.com"] {
            assert_eq!(
                get(&public, Scheme::Http, foreign),
                Err(DemoError::ForeignHost),
                "{foreign}"
            );
        }
        assert!(
            get(&public, Scheme::Http, "localhost:8080").is_ok(),
            "loopback as always"
        );
    }

    #[test]
    fn the_origin_selects_among_public_urls_with_the_same_host() {
        let public = ["https://a.example/s", "http://a.example:443/p"];
        let post_from = |origin| post(&public, Scheme::Http, "a.example:443", origin);
        assert_eq!(
            post_from("https://a.example"),
            Ok("https://a.example/s".to_owned())
        );
        assert_eq!(
            post_from("http://a.example:443"),
            Ok("http://a.example:443/p".to_owned())
        );
    }
}
