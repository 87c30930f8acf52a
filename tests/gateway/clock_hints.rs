//! A refusal that a caller's wrong clock may have caused gives the gateway's time, but only to a caller with a genuine token.

use std::net::SocketAddr;

use oncewire::engine::{format_time, wall_clock};
use serde_json::json;

use crate::support::*;

const SEND: &str = "/api/hubs/chat/:send";

/// Sends a request, checks its status, and returns true if the response has the time at which it was made.
async fn gives_the_time(request: HttpRequest, status: u16) -> bool {
    let before = format_time(wall_clock());
    let response = request.send().await;
    let after = format_time(wall_clock());
    let body = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, status, "{body}");
    let Some((_, rest)) = body.split_once("The gateway's time is ") else {
        return false;
    };
    let time = rest[..before.len()].to_owned();
    (before..=after).contains(&time)
}

fn upgrade(address: SocketAddr, token: &Token) -> HttpRequest {
    let path = format!("/client/hubs/{HUB}");
    let token = token.sign(&format!("http://{address}{path}"));
    HttpRequest::new(address, "GET", &path)
        .header("authorization", &format!("Bearer {token}"))
        .header("connection", "upgrade, close")
        .header("upgrade", "websocket")
        .header("sec-websocket-version", "13")
        .header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
}

fn send(address: SocketAddr, token: &Token) -> HttpRequest {
    let token = token.sign(&format!("http://{address}{SEND}"));
    HttpRequest::new(address, "POST", SEND)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-length", "0")
}

#[tokio::test]
async fn a_token_from_another_time_gets_the_time_if_its_signature_is_valid() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    for (claim, seconds) in [("exp", 1), ("nbf", now_unix_seconds() + 86_400)] {
        let genuine = Token::user("ann").claim(claim, json!(seconds));
        assert!(gives_the_time(upgrade(address, &genuine), 401).await);
        assert!(gives_the_time(send(address, &genuine), 401).await);
        let forged = genuine.key("some other key that is long enough to be one");
        assert!(!gives_the_time(upgrade(address, &forged), 401).await);
        assert!(!gives_the_time(send(address, &forged), 401).await);
    }
}

#[tokio::test]
async fn a_revocation_and_the_tokens_that_it_covers_get_the_time() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    let revoke = format!("/api/hubs/{HUB}/users/ann/:revokeTokens");
    let ahead = format!("{revoke}?issuedBefore=2400-01-01T00:00:00Z");
    assert!(gives_the_time(signed_at(address, "POST", &ahead), 400).await);
    assert_eq!(signed_at(address, "POST", &revoke).send().await.status, 204);
    for issued_at in [1, now_unix_seconds() + 86_400] {
        let token = Token::user("ann").claim("iat", json!(issued_at));
        assert!(gives_the_time(upgrade(address, &token), 401).await);
    }
}

#[tokio::test]
async fn a_request_that_was_first_sent_at_another_time_gets_the_time() {
    let gateway = Gateway::start().await;
    for date in [
        "Wed, 01 Jan 2020 00:00:00 GMT",
        "Sat, 01 Jan 2400 00:00:00 GMT",
    ] {
        let request = signed_at(gateway.address(), "POST", SEND)
            .header("content-type", "text/plain")
            .header("repeatability-request-id", "1")
            .header("repeatability-first-sent", date);
        assert!(gives_the_time(request, 412).await);
    }
}
