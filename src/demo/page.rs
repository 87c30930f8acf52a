//! Serves the demo page. Its source is in `web-demo`, and the built files are embedded in the binary.

use axum::Router;
use axum::extract::{Extension, OriginalUri};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rust_embed::{Embed, EmbeddedFile};
use url::Url;

use super::site::BaseUrl;

/// The embedded build output of the page.
#[derive(Embed)]
#[folder = "web-demo/dist"]
struct Files;

const INDEX: &str = "index.html";
/// The directory of the built files that have a hash of their content in their names.
const HASHED_DIR: &str = "assets/";

/// Returns a router that serves the page at `/` and every other file under its name.
pub(super) fn router() -> Router {
    let mut router = Router::new();
    for name in Files::iter() {
        let path = if name == INDEX {
            "/".to_owned()
        } else {
            format!("/{name}")
        };
        let serve = async move |Extension(BaseUrl(base)): Extension<BaseUrl>,
                                OriginalUri(uri),
                                headers: HeaderMap| {
            if name == INDEX && !uri.path().ends_with('/') {
                // The page uses relative URLs, so its own path must end with a slash.
                return Redirect::permanent(&format!("{}/", uri.path())).into_response();
            }
            match Files::get(&name) {
                Some(file) => respond(&name, file, &base, &headers),
                None => StatusCode::NOT_FOUND.into_response(),
            }
        };
        router = router.route(&path, get(serve));
    }
    router
}

/// Returns `file` with its caching and security headers, or 304 if the browser's copy is current. `base` is
/// the URL at which the browser reached the page.
fn respond(name: &str, file: EmbeddedFile, base: &Url, request_headers: &HeaderMap) -> Response {
    let etag = format!(
        "\"{}\"",
        URL_SAFE_NO_PAD.encode(file.metadata.sha256_hash())
    );
    let is_cached = request_headers
        .get_all(IF_NONE_MATCH)
        .iter()
        .any(|cached_tag| *cached_tag == etag);
    let headers = [
        (CONTENT_TYPE, content_type(file.metadata.mimetype())),
        (CACHE_CONTROL, cache_control(name).to_owned()),
        (ETAG, etag),
        (CONTENT_SECURITY_POLICY, content_security_policy(base)),
        (X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (REFERRER_POLICY, "no-referrer".to_owned()),
    ];
    let headers: HeaderMap = headers.into_iter().filter_map(to_header).collect();
    if is_cached {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else {
        (headers, file.data).into_response()
    }
}

/// Converts a header's value to a `HeaderValue`, or returns `None` if it has control characters. That does
/// not happen in practice, because all values come from constants, file metadata or parsed URLs.
fn to_header((name, value): (HeaderName, String)) -> Option<(HeaderName, HeaderValue)> {
    Some((name, HeaderValue::try_from(value).ok()?))
}

/// Returns the `Content-Type` value for a MIME type. Text types get the UTF-8 charset.
fn content_type(mime: &str) -> String {
    if mime.starts_with("text/") {
        format!("{mime}; charset=utf-8")
    } else {
        mime.to_owned()
    }
}

/// Returns the `Cache-Control` value for a file. A file with a content hash in its name never changes.
fn cache_control(name: &str) -> &'static str {
    if name.starts_with(HASHED_DIR) {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    }
}

/// Returns a `Content-Security-Policy` that allows only the page's own files, inline images, and requests and
/// WebSockets to this gateway. `base` is the URL at which the browser reached the page. The gateway's
/// WebSocket origin is listed explicitly, because not every browser includes it in `'self'`.
fn content_security_policy(base: &Url) -> String {
    let scheme = if base.scheme() == "https" {
        "wss"
    } else {
        "ws"
    };
    let authority = &base[url::Position::BeforeHost..url::Position::AfterPort];
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src 'self'; \
         connect-src 'self' {scheme}://{authority}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_with_a_hash_in_their_name_are_cached_as_immutable() {
        for name in ["assets/index-B2x9.js", "assets/deep/x-1.css"] {
            assert!(cache_control(name).contains("immutable"), "{name}");
        }
        for name in ["index.html", "favicon.svg", "x/assets/y.js"] {
            assert_eq!(cache_control(name), "no-cache", "{name}");
        }
    }

    #[test]
    fn text_content_types_include_the_charset() {
        assert_eq!(
            content_type("text/javascript"),
            "text/javascript; charset=utf-8"
        );
        assert_eq!(content_type("image/svg+xml"), "image/svg+xml");
    }

    #[test]
    fn the_policy_allows_websockets_to_the_base_url() {
        for (base, sockets) in [
            ("http://127.0.0.1:8080/", " ws://127.0.0.1:8080;"),
            ("https://[::1]:8443", " wss://[::1]:8443;"),
            ("https://chat.example.com/wps", " wss://chat.example.com;"),
        ] {
            let policy = content_security_policy(&base.parse().unwrap());
            assert!(policy.contains(sockets), "{policy}");
            assert!(
                !policy.contains("unsafe") && policy.starts_with("default-src 'none'"),
                "{policy}"
            );
        }
    }
}
