//! The HTTP side of Server-Sent Events. `upgrade::event_source` opens a reader's session, and `writer` turns
//! its outbox into the body of the response.

mod writer;

use axum::body::Body;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONNECTION,
    CONTENT_TYPE, HeaderName, RETRY_AFTER, VARY,
};
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};

pub(super) use writer::EventWriter;

/// The route of the events of a group.
pub(super) const ROUTE: &str = "/client/hubs/{hub}/groups/{group}/events";

/// Returns true if `uri` matches [`ROUTE`], under any prefix.
pub(super) fn is_route(uri: &Uri) -> bool {
    let mut segments = uri.path().rsplit('/');
    segments.next() == Some("events")
        && segments.nth(1) == Some("groups")
        && segments.nth(1) == Some("hubs")
        && segments.next() == Some("client")
}

/// Returns the response to send instead of `unavailable`, a 503, after which a browser would not reconnect. It has
/// no content, so any `origin` may read it.
pub(super) fn retry_instead_of(unavailable: &Response, origin: Option<HeaderValue>) -> Response {
    let retry_after = unavailable.headers().get(RETRY_AFTER);
    let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
    let retry_ms = seconds.unwrap_or(1_u64).saturating_mul(1000);
    let mut response = event_stream(format!("retry: {retry_ms}\n\n").into());
    allow_origin(&mut response, origin);
    response
}

/// Returns a 200 response that proxies neither buffer, compress nor cache, and that ends its connection.
pub(super) fn event_stream(body: Body) -> Response {
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-cache, no-store, no-transform"),
        (HeaderName::from_static("x-accel-buffering"), "no"),
        (CONNECTION, "close"),
    ];
    (headers, body).into_response()
}

/// Lets pages of `origin` read `response`, which may answer a preflight.
pub(super) fn allow_origin(response: &mut Response, origin: Option<HeaderValue>) {
    let Some(origin) = origin else { return };
    let request_headers = HeaderValue::from_static("authorization, cache-control, last-event-id");
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, request_headers);
    headers.insert(VARY, HeaderValue::from_static("origin"));
}
