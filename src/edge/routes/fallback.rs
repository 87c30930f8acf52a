//! Explanatory bodies for 404 responses, and for other error responses that would be empty.

use std::net::SocketAddr;

use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::edge::refusal::ERROR_CODE_HEADER;

/// The maximum number of characters of a path to log.
const PATH_CHARS_MAX: usize = 256;

/// Answers a request for a path that has no route.
pub(super) async fn not_found(request: Request) -> Response {
    let method = request.method();
    let path = request.uri().path();
    let reason = not_found_text(path);
    let peer: Option<SocketAddr> = request.extensions().get().map(|ConnectInfo(peer)| *peer);
    let path: String = path.chars().take(PATH_CHARS_MAX).collect();
    tracing::debug!(%method, path, peer = peer.map(tracing::field::display), status = 404, reason, "path not found");
    let code = [(ERROR_CODE_HEADER, "Error.Path.Unknown")];
    (StatusCode::NOT_FOUND, code, reason).into_response()
}

/// Middleware that answers a WebSocket handshake as if the path had no route. A client whose URL lacks its path would take
/// a 200 for the answer of a proxy, and retry for ever.
pub(super) async fn not_found_for_websockets(request: Request, next: Next) -> Response {
    let upgrade = request.headers().get(UPGRADE);
    if upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        return not_found(request).await;
    }
    next.run(request).await
}

/// Returns the 404 text for `path`, with a hint if the path resembles a known endpoint. Endpoints are matched
/// anywhere in the path, because a proxy may serve the gateway under a path prefix (see the `public_urls`
/// setting).
fn not_found_text(path: &str) -> &'static str {
    let path = path.to_ascii_lowercase();
    if path.contains("/client/") {
        "Not found: clients connect to /client/hubs/{hub}."
    } else if path.contains("/api/") || path.ends_with("/api") {
        "Not found: the REST API is at /api/hubs/{hub}."
    } else {
        "Not found."
    }
}

/// Adds a plain-text body to an error response that has none.
pub(super) async fn add_error_body(response: Response) -> Response {
    let status = response.status();
    let is_failure = status.is_client_error() || status.is_server_error();
    if !is_failure || response.body().size_hint().exact() != Some(0) {
        return response;
    }
    let text = match status {
        StatusCode::METHOD_NOT_ALLOWED => "The method is not allowed here.",
        StatusCode::SERVICE_UNAVAILABLE => "The gateway is busy. Retry the request.",
        status => status.canonical_reason().unwrap_or("The request failed."),
    };
    let (mut head, _) = response.into_parts();
    head.headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    Response::from_parts(head, Body::from(text))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::Request;
    use axum::middleware::map_response;
    use axum::routing::get;
    use http_body_util::BodyExt;
    use tower::ServiceExt;

    use super::*;

    async fn send_request(method: &str, path: &str) -> (u16, String) {
        let routes = Router::new()
            .route("/there", get(async || "here"))
            .route("/full", get(async || StatusCode::SERVICE_UNAVAILABLE))
            .route("/said", get(async || (StatusCode::CONFLICT, "said")));
        let routes = Router::new().nest("/wps", routes.clone()).merge(routes);
        let router = routes
            .fallback(not_found)
            .layer(map_response(add_error_body));
        let request = Request::builder()
            .method(method)
            .uri(path)
            .body(Body::empty())
            .unwrap();
        let response = router.oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn an_unknown_path_gets_a_404_with_an_explanation() {
        for (path, expected) in [
            ("/client/hub/chat", "/client/hubs/{hub}"),
            ("/wps/other", "Not found"),
            ("/", "Not found"),
        ] {
            let (status, text) = send_request("GET", path).await;
            assert!(
                status == 404 && text.contains(expected),
                "{path}: {status} {text}"
            );
        }
    }

    #[tokio::test]
    async fn empty_error_responses_get_a_body_and_existing_bodies_are_kept() {
        assert_eq!(
            send_request("GET", "/wps/there").await,
            (200, "here".to_owned())
        );
        assert_eq!(
            send_request("POST", "/there").await,
            (405, "The method is not allowed here.".to_owned())
        );
        let (status, text) = send_request("GET", "/full").await;
        assert!(
            status == 503 && text.contains("Retry the request"),
            "{text}"
        );
        assert_eq!(send_request("GET", "/said").await, (409, "said".to_owned()));
    }
}
