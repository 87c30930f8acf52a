//! Serves the admin web page, whose files in `src/admin/page` are compiled into the program. They are static
//! and reveal nothing about the gateway's state, so they need no admin key.

use axum::Router;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{Redirect, Response};
use axum::routing::get;
use rust_embed::Embed;

#[derive(Embed)]
#[folder = "src/admin/page"]
struct Files;

/// The content security policy. The page displays names chosen by clients, which could contain HTML. So the
/// policy lets only the page's own scripts run, and forbids them to insert strings as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Returns the router for the page at `/admin/`. All links are relative, so a proxy may add a path prefix.
pub(super) fn router() -> Router {
    let redirect = get(async || Redirect::temporary("admin/"));
    let mut router = Router::new()
        .route("/", redirect.clone())
        .route("/admin", redirect);
    for (file, name) in Files::iter().filter_map(|name| Some((Files::get(&name)?, name))) {
        let content_type = format!("{}; charset=utf-8", file.metadata.mimetype());
        let path = format!("/admin/{}", name.trim_end_matches("index.html"));
        router = router.route(&path, get(([(CONTENT_TYPE, content_type)], file.data)));
    }
    router
}

/// Adds the security headers shared by all responses of the page and the API.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("cache-control", "no-store"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "no-referrer"),
        ("x-content-type-options", "nosniff"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
