//! The data-plane REST API through plain HTTP, with clients connected.
//!
//! The tests follow the API's specification, with literal paths, statuses and bodies. Tokens are built by
//! hand, each for the URL of one request, as in the server SDKs.

mod authentication;
mod closes;
mod filters;
mod idempotency;
mod list_connections;
mod membership;
mod permissions;
mod repeatable;
mod responses;
mod sends;
mod tokens;

use serde_json::{Value, json};

use crate::support::*;

/// The query that SDKs always send.
const VERSION: &str = "api-version=2024-12-01";

/// Builds a signed request to the default test hub. `path` may have a query.
fn rest_request(gateway: &Gateway, method: &'static str, path: &str) -> HttpRequest {
    let sign = if path.contains('?') { '&' } else { '?' };
    signed(gateway, method, &format!("/api/hubs/{HUB}/{path}{sign}{VERSION}"))
}

/// Builds a signed request for a full request target.
fn signed(gateway: &Gateway, method: &'static str, target: &str) -> HttpRequest {
    signed_at(gateway.address(), method, target)
}

/// Like `signed`, for the gateway at `address`.
pub fn signed_at(address: std::net::SocketAddr, method: &'static str, target: &str) -> HttpRequest {
    let token = Token::bare().sign(&format!("http://{address}{target}"));
    HttpRequest::new(address, method, target)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-length", "0")
}

/// Sends a request and asserts the response status.
async fn expect(gateway: &Gateway, method: &'static str, path: &str, status: u16) {
    let response = rest_request(gateway, method, path).send().await;
    assert_eq!(response.status, status, "{method} {path}: {}", String::from_utf8_lossy(&response.body));
    if status < 300 {
        assert!(response.body.is_empty(), "{method} {path}");
    }
}

/// Sends a text to a `:send` path, which may have a query, and asserts that it is accepted.
async fn send_text(gateway: &Gateway, path: &str, text: &str) {
    let response =
        rest_request(gateway, "POST", path).header("content-type", "text/plain").body(text).send().await;
    assert_eq!(response.status, 202, "{path}: {}", String::from_utf8_lossy(&response.body));
    assert!(response.body.is_empty());
}

fn id_of(socket: &Socket) -> String {
    socket.identity().connection_id
}

/// Returns the message that a reliable client receives for a text that the application sends outside a group.
fn from_server(sequence_id: u64, text: &str) -> Value {
    json!({"sequenceId": sequence_id, "type": "message", "from": "server", "dataType": "text", "data": text})
}

/// Drains the socket and returns the texts that it received.
async fn texts(socket: &mut Socket) -> Vec<String> {
    let text = |message: Value| message["data"].as_str().unwrap().to_owned();
    socket.drain().await.into_iter().map(text).collect()
}
