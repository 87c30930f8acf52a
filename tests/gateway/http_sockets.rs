//! The HTTP transport, as `docs/reference/http-transport.md` describes it.

use std::sync::Arc;

use axum::http::StatusCode;
use oncewire::config::Config;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::diagnostics::wait_for_metric_at;
use crate::support::*;

const FOREIGN: &str = "https://foreign.example";

async fn start(change: impl FnOnce(&mut Config)) -> Gateway {
    Gateway::with(|config| {
        config.metrics = true;
        change(config);
    })
    .await
}

fn metric_of_requests(gateway: &Gateway) -> u64 {
    let metrics = &gateway.engine().counters().metrics;
    metrics.http_socket_requests.get()
}

/// Starts a poll, and waits until the gateway has it.
async fn hold_poll(gateway: &Gateway, socket: &HttpSocket) -> JoinHandle<HttpResponse> {
    let before = metric_of_requests(gateway);
    let request = socket.poll_request(25);
    let poll = tokio::spawn(async move { request.send().await });
    wait_until(async || metric_of_requests(gateway) > before).await;
    poll
}

async fn wait_for_sockets(gateway: &Gateway, count: usize) {
    let line = format!("oncewire_http_sockets {count}");
    wait_for_metric_at(gateway.address(), &line).await;
}

/// Makes an empty poll on a connection that stays open.
async fn poll_and_keep_alive(socket: &HttpSocket) -> BufReader<TcpStream> {
    let mut stream = BufReader::new(TcpStream::connect(socket.address).await.unwrap());
    assert!(poll_again(&mut stream, socket).await.contains(" 200 "));
    stream
}

/// Returns the head of the response, which is empty if the connection has ended.
async fn poll_again(stream: &mut BufReader<TcpStream>, socket: &HttpSocket) -> String {
    let body = format!("{} {} 0\n", socket.key, socket.received);
    let request = format!(
        "POST /client/hubs/{HUB}?oncewire_http=poll HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let _ = stream.write_all(request.as_bytes()).await;
    let mut head = String::new();
    while let Ok(3..) = with_timeout(stream.read_line(&mut head)).await {}
    head
}

#[tokio::test]
async fn small_and_large_messages_pass_both_ways_and_a_close_frame_ends_the_session() {
    let gateway = start(|_| {}).await;
    let (mut ada, identity) = HttpSocket::session(gateway.address(), "ada").await;
    wait_for_sockets(&gateway, 1).await;
    let large = "x".repeat(900_000);
    for (id, text) in [(1, "small"), (2, &large), (3, "small again")] {
        ada.send(publish("room", id, text)).await;
        let replies = [ada.read().await, ada.read().await];
        assert!(replies.contains(&success(id)));
        assert!(replies.contains(&message(id, "room", "ada", text)));
    }
    ada.send_frame(8, &1000_u16.to_be_bytes()).await;
    assert_eq!(ada.read_close().await, 1000);
    wait_for_sockets(&gateway, 0).await;

    let mut refused = HttpSocket::resume(gateway.address(), &identity).await;
    assert_eq!(refused.key, "");
    assert_eq!(refused.read_close().await, 1008);
    wait_for_sockets(&gateway, 0).await;
}

#[tokio::test]
async fn a_repeated_request_drops_the_socket_and_the_resume_loses_nothing() {
    let gateway = start(|_| {}).await;
    let mut bob = gateway.reliable("bob").await;
    let (mut ada, identity) = HttpSocket::session(gateway.address(), "ada").await;
    bob.request_ok(publish("room", 1, "one")).await;
    let poll = ada.poll_request(25);
    assert!(!poll.send().await.body.is_empty());
    assert_eq!(poll.send().await.status, 410);
    wait_for_sockets(&gateway, 0).await;

    ada = HttpSocket::resume(gateway.address(), &identity).await;
    assert_eq!(ada.read().await, message(1, "room", "bob", "one"));
    let send = ada.send_request(b"\x89\x80\0\0\0\0");
    assert_eq!(send.send().await.status, 200);
    assert_eq!(send.send().await.status, 410);
    wait_for_sockets(&gateway, 0).await;
    wait_for_metric_at(gateway.address(), "oncewire_http_socket_failures_total 2").await;

    let mut ada = gateway.recover(&identity).await;
    ada.expect(message(1, "room", "bob", "one")).await;
}

#[tokio::test]
async fn a_second_poll_ends_both() {
    let gateway = start(|_| {}).await;
    let (ada, _) = HttpSocket::session(gateway.address(), "ada").await;
    let first = hold_poll(&gateway, &ada).await;
    assert_eq!(ada.poll_request(25).send().await.status, 410);
    assert_eq!(first.await.unwrap().status, 410);
}

#[tokio::test]
async fn a_socket_is_freed_when_its_client_cancels_a_poll() {
    let gateway = start(|_| {}).await;
    let (ada, identity) = HttpSocket::session(gateway.address(), "ada").await;
    let poll = hold_poll(&gateway, &ada).await;
    wait_quiet_period().await;
    poll.abort();
    wait_for_sockets(&gateway, 0).await;
    gateway.recover(&identity).await.expect_quiet().await;
}

#[tokio::test]
async fn a_socket_is_freed_when_its_client_never_polls() {
    let gateway = start(|config| config.websocket_ping_seconds = 1).await;
    let query = HttpSocket::token_query(gateway.address(), &Token::user("ada"));
    let ada = HttpSocket::open(gateway.address(), &query).await;
    wait_for_sockets(&gateway, 0).await;
    assert_eq!(ada.poll_request(0).send().await.status, 410);
}

#[tokio::test]
async fn bad_requests_are_refused_and_leave_the_socket_alone() {
    let gateway = start(|_| {}).await;
    let (mut ada, _) = HttpSocket::session(gateway.address(), "ada").await;
    let (key, offset) = (&ada.key, ada.received);
    let too_much = "x".repeat((64 << 10) + 1);
    for (operation, body, status) in [
        ("poll", String::new(), 400),
        ("poll", "x".repeat(1000), 400),
        ("poll", format!("{key}\n"), 400),
        ("poll", format!("{key} {offset}\n"), 400),
        ("poll", format!("{key} {offset} 0"), 400),
        ("poll", format!("{key} -1 0\n"), 400),
        ("poll", format!("{key} {offset} 0 0\n"), 400),
        ("send", format!("{key} 0 0\n"), 400),
        ("poll", format!("{key}AAAA {offset} 0\n"), 410),
        ("send", "é 0\n".to_owned(), 410),
        ("poll", format!("{key} {offset} 0\nx"), 413),
    ] {
        let response = ada.request(operation, body.clone()).send().await;
        assert_eq!(response.status, status, "{body}");
        assert!(!String::from_utf8(response.body).unwrap().contains(key));
    }
    let query = HttpSocket::token_query(gateway.address(), &Token::user("bob"));
    for names in ["other", &format!("{JSON},{RELIABLE}")] {
        let query = format!("{query}&oncewire_subprotocol={names}");
        let open = HttpSocket::open_request(gateway.address(), &query);
        assert_eq!(open.send().await.status, 400);
    }
    // The gateway closes without reading the rest, which could reset the connection before its answer is read.
    let request = ada.send_request(too_much.as_bytes());
    let mut partial = request.send_partial(key.len() + 3).await;
    let mut status = None;
    wait_until(async || {
        status = partial.early_response().await.map(|answer| answer.status);
        status.is_some()
    })
    .await;
    assert_eq!(status, Some(413));
    ada.send(join("other", 1)).await;
    assert_eq!(ada.read().await, success(1));
}

#[tokio::test]
async fn tokens_and_origins_are_checked_as_for_a_websocket() {
    let listed = "https://listed.example";
    let gateway = start(|config| config.allowed_origins = vec![listed.parse().unwrap()]).await;
    let address = gateway.address();
    let query = HttpSocket::token_query(address, &Token::user("ada"));
    let (ada, _) = HttpSocket::session(address, "ada").await;
    for (request, status) in [
        (HttpSocket::open_request(address, ""), 401),
        (HttpSocket::open_request(address, "access_token=x"), 401),
        (HttpSocket::open_request(address, &query), 200),
        (ada.poll_request(0), 200),
        (ada.send_request(b""), 200),
    ] {
        let response = request.clone().header("origin", FOREIGN).send().await;
        assert_eq!(response.status, 403);
        assert!(!response.has_header("access-control-allow-origin"));
        let response = request.header("origin", listed).send().await;
        assert_eq!(response.status, status);
        assert_eq!(response.header("access-control-allow-origin"), listed);
        assert_eq!(response.header("access-control-allow-credentials"), "true");
    }
    // A page must not take its refusal for a block.
    let check = gateway.connector().query("awps_connection_id", "check");
    let check = check.header("Origin", FOREIGN).offer(RELIABLE);
    check.open().await.unwrap().expect_close(1008).await;
    let mut refusals = gateway.engine().counters().recoveries_refused.iter();
    assert!(refusals.all(|(_, count)| count == 0));
}

#[tokio::test]
async fn the_connect_handler_gets_no_cookies_from_a_foreign_page() {
    let events = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&events);
    let handler = axum::Router::new().fallback(async move |body: String| {
        recorded.lock().push(body);
        StatusCode::NO_CONTENT
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings = format!(
        "[[hubs.chat.event_handlers]]\nurl_template = 'http://{}/'\nabuse_protection = false\n\
         timeout_seconds = 60\nsystem_events = ['connect']",
        listener.local_addr().unwrap()
    );
    tokio::spawn(axum::serve(listener, handler).into_future());
    let gateway = start(|config| {
        config.allowed_origins = ["*", "https://app.example"]
            .map(|text| text.parse().unwrap())
            .into();
        config.hubs = toml::from_str::<Config>(&settings).unwrap().hubs;
    })
    .await;
    let token = Token::user("ada").sign(&format!("http://gateway.example/client/hubs/{HUB}"));
    let query = format!("access_token={token}");
    for (origin, has_cookie) in [
        ("https://gateway.example", true),
        ("https://app.example", true),
        (FOREIGN, false),
        ("null", false),
    ] {
        let request = HttpSocket::open_request(gateway.address(), &query).without("host");
        let request = request.header("host", "gateway.example");
        let request = request.header("origin", origin).header("cookie", "id=s3");
        assert_eq!(request.send().await.status, 200);
        let event = events.lock().pop().unwrap();
        assert_eq!(event.contains("id=s3"), has_cookie, "{origin}: {event}");
        let event: Value = event.parse().unwrap();
        assert_eq!(event["subprotocols"], json!([RELIABLE]));
    }
}

#[tokio::test]
async fn polls_and_their_idle_connections_leave_the_http_connections_to_rest_calls() {
    let gateway = start(|config| config.http_connections_max = 4).await;
    let mut held = Vec::new();
    let mut idle = Vec::new();
    for _ in 0..8 {
        let (socket, _) = HttpSocket::session(gateway.address(), "ada").await;
        let poll = hold_poll(&gateway, &socket).await;
        held.push((socket, poll));
        let query = HttpSocket::token_query(gateway.address(), &Token::user("bob"));
        let mut socket = HttpSocket::open(gateway.address(), &query).await;
        socket.read().await;
        idle.push((poll_and_keep_alive(&socket).await, socket));
    }
    let target = format!("/api/hubs/{HUB}/groups/room/:send?api-version=2024-12-01");
    let send = signed_at(gateway.address(), "POST", &target);
    let send = send.header("content-type", "text/plain").body("hello");
    assert_eq!(send.send().await.status, 202);
    for (mut socket, poll) in held {
        socket.receive(poll.await.unwrap());
        assert_eq!(socket.read().await["data"], "hello");
    }
    for (mut stream, socket) in idle {
        assert!(poll_again(&mut stream, &socket).await.contains(" 200 "));
    }
}

#[tokio::test]
async fn a_full_gateway_refuses_newcomers_and_keeps_the_clients_that_poll() {
    let gateway = start(|config| limit_sockets(config, 6)).await;
    let mut held = Vec::new();
    for user in ["ada", "bob", "cyd"] {
        let (socket, _) = HttpSocket::session(gateway.address(), user).await;
        let sends = poll_and_keep_alive(&socket).await;
        let poll = hold_poll(&gateway, &socket).await;
        held.push((socket, sends, poll));
    }
    let token = Token::user("dee");
    let query = HttpSocket::token_query(gateway.address(), &token);
    let another = HttpSocket::open_request(gateway.address(), &query);
    assert_eq!(another.send().await.status, 503);
    assert_eq!(gateway.connector().token(&token).status().await, 503);
    for (mut socket, _sends, poll) in held {
        socket.send(join("other", 1)).await;
        socket.receive(poll.await.unwrap());
        assert_eq!(socket.read().await, success(1));
    }
}

#[tokio::test]
async fn one_users_sockets_make_room_for_others() {
    let gateway = start(|config| limit_sockets(config, 6)).await;
    let (oldest, _) = HttpSocket::session(gateway.address(), "ada").await;
    let poll = hold_poll(&gateway, &oldest).await;
    for _ in 0..2 {
        HttpSocket::session(gateway.address(), "ada").await;
    }
    let mut bob = gateway.reliable("bob").await;
    bob.request_ok(join("room", 1)).await;
    wait_for_sockets(&gateway, 2).await;
    assert!(poll.await.unwrap().status == 410 || oldest.poll_request(0).send().await.status == 410);
}

#[tokio::test]
async fn each_socket_counts_against_its_address() {
    let gateway = Gateway::with(|config| config.connections_per_address_max = Some(5)).await;
    let query = HttpSocket::token_query(gateway.address(), &Token::user("ada"));
    let request = HttpSocket::open_request(gateway.address(), &query);
    let sockets = &gateway.engine().counters().metrics.http_sockets;
    // The connection of the previous request may still count for a moment.
    wait_until(async || request.send().await.status == 429 && sockets.get() == 4).await;
    assert_eq!(request.send().await.status, 429);
}

#[tokio::test]
async fn a_shutdown_sends_1001_to_a_held_poll() {
    let gateway = start(|_| {}).await;
    let (mut ada, _) = HttpSocket::session(gateway.address(), "ada").await;
    let _never_polled = HttpSocket::session(gateway.address(), "bob").await;
    let poll = hold_poll(&gateway, &ada).await;
    wait_quiet_period().await;
    gateway.shut_down().await;
    ada.receive(poll.await.unwrap());
    assert_eq!(ada.read_close().await, 1001);
}
