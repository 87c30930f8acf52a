//! The data-plane REST API through plain HTTP, with clients connected.
//!
//! The tests follow the API's specification, with literal paths, statuses and bodies. Tokens are built by
//! hand, each for the URL of one request, as in the server SDKs.

mod audit;
mod authentication;
mod closes;
mod dot_segments;
mod empty;
mod filters;
mod history;
mod id_owners;
mod idempotency;
mod list_connections;
mod membership;
mod message_ids;
mod permissions;
mod producers;
mod repeatable;
mod responses;
mod sends;
mod streams;
pub mod subscriptions;
mod tokens;
mod transactions;

use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::*;

/// The query that SDKs always send.
const VERSION: &str = "api-version=2024-12-01";

/// Builds a signed request to the default test hub. `path` may have a query.
fn rest_request(gateway: &Gateway, method: &'static str, path: &str) -> HttpRequest {
    let sign = if path.contains('?') { '&' } else { '?' };
    signed(
        gateway,
        method,
        &format!("/api/hubs/{HUB}/{path}{sign}{VERSION}"),
    )
}

/// Builds a signed request for a full request target.
fn signed(gateway: &Gateway, method: &'static str, target: &str) -> HttpRequest {
    signed_at(gateway.address(), method, target)
}

/// Sends a request and asserts the response status.
async fn expect(gateway: &Gateway, method: &'static str, path: &str, status: u16) {
    let response = rest_request(gateway, method, path).send().await;
    assert_eq!(
        response.status,
        status,
        "{method} {path}: {}",
        String::from_utf8_lossy(&response.body)
    );
    if status < 300 {
        assert!(response.body.is_empty(), "{method} {path}");
    }
}

/// Sends a text to a `:send` path, which may have a query, and asserts that it is accepted.
async fn send_text(gateway: &Gateway, path: &str, text: &str) {
    let response = rest_request(gateway, "POST", path)
        .header("content-type", "text/plain")
        .body(text)
        .send()
        .await;
    assert_eq!(
        response.status,
        202,
        "{path}: {}",
        String::from_utf8_lossy(&response.body)
    );
    assert!(response.body.is_empty());
}

/// Builds a signed request to the default test hub of the gateway at `address`.
fn request_at(address: SocketAddr, method: &'static str, path: &str) -> HttpRequest {
    signed_at(address, method, &format!("/api/hubs/{HUB}/{path}"))
}

/// Builds a request that sends `text` to a `:send` path.
fn text_request(address: SocketAddr, path: &str, text: &str) -> HttpRequest {
    request_at(address, "POST", path)
        .header("content-type", "text/plain")
        .body(text)
}

fn transaction_request(address: SocketAddr, body: &Value) -> HttpRequest {
    request_at(address, "POST", ":transaction")
        .header("content-type", "application/json")
        .body(body.to_string())
}

/// Sends a request, and returns the response's [`summary`].
async fn outcome(request: &HttpRequest) -> String {
    summary(&request.send().await)
}

/// Returns a response's status, followed by its error code or by `duplicate`, if it has either.
fn summary(response: &HttpResponse) -> String {
    let details = response.headers().filter_map(|header| match header {
        ("x-oncewire-duplicate", "true") => Some(" duplicate".to_owned()),
        ("x-ms-error-code", code) => Some(format!(" {code}")),
        _ => None,
    });
    format!("{}{}", response.status, details.collect::<String>())
}

/// Opens a session in the group `g`.
async fn member_at(address: SocketAddr, subprotocol: &str, token: Token) -> Socket {
    Connector::new(address)
        .session(subprotocol, &token.group("g"))
        .await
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
