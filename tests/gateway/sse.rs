//! Reading a group as Server-Sent Events.

use std::collections::BTreeMap;
use std::ops::Range;

use oncewire::config::Config;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::support::*;

const PAGE: &str = "https://page.example";

/// The fields of an event, or the headers of a response. A comment has the name "".
type Fields = BTreeMap<String, String>;

/// A 200 response. Its request is HTTP/1.0, so that the body is not chunked.
struct Reader {
    stream: BufReader<TcpStream>,
    headers: Fields,
}

impl Reader {
    async fn open(gateway: &Gateway, path: &str, last_event_id: &str) -> Self {
        let host = gateway.address();
        let mut stream = BufReader::new(TcpStream::connect(host).await.unwrap());
        let head = format!(
            "GET {path} HTTP/1.0\r\nhost: {host}\r\norigin: {PAGE}\r\nlast-event-id: {last_event_id}\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut status = String::new();
        with_timeout(stream.read_line(&mut status)).await.unwrap();
        assert!(status.contains(" 200 "), "{status}");
        let headers = Fields::new();
        let mut reader = Self { stream, headers };
        reader.headers = reader.event().await;
        assert_eq!(reader.headers["content-type"], "text/event-stream");
        assert_eq!(reader.headers["access-control-allow-origin"], PAGE);
        reader
    }

    /// Returns the fields up to the next empty line, or none at the end of the response.
    async fn event(&mut self) -> Fields {
        let mut fields = Fields::new();
        loop {
            let mut line = String::new();
            with_timeout(self.stream.read_line(&mut line))
                .await
                .unwrap();
            if line.trim().is_empty() {
                return fields;
            }
            let (name, value) = line.split_once(':').unwrap();
            fields.insert(name.to_owned(), value.trim().to_owned());
        }
    }

    /// Reads the start of a response without a gap, and returns its id.
    async fn start(&mut self) -> String {
        let event = self.event().await;
        assert_eq!([&event["event"], &event["data"]], ["start", "{}"]);
        event["id"].clone()
    }

    async fn expect_gap(&mut self) {
        let event = self.event().await;
        assert_eq!(event["event"], "gap");
        assert!(!event["data"].is_empty());
    }

    /// Reads a message with `data`, and returns its id.
    async fn expect(&mut self, data: impl Into<Value>) -> String {
        let mut event = self.event().await;
        while event.contains_key("") {
            event = self.event().await;
        }
        let message: Value = event["data"].parse().unwrap();
        assert_eq!(message["data"], data.into());
        event["id"].clone()
    }
}

async fn start(change: impl FnOnce(&mut Config)) -> Gateway {
    let rules = "history = [{ groups = 'short', messages_max = 2 }, { groups = 'room', messages_max = 10000 }]";
    Gateway::with(|config| {
        config.history = toml::from_str::<Config>(rules).unwrap().history;
        change(config);
    })
    .await
}

fn path_with(gateway: &Gateway, token: &Token, group: &str, query: &str) -> String {
    let token = token.sign(&format!("http://{}/client/hubs/{HUB}", gateway.address()));
    format!("/client/hubs/{HUB}/groups/{group}/events?access_token={token}&{query}")
}

fn path(gateway: &Gateway, group: &str, query: &str) -> String {
    path_with(gateway, &Token::user("reader"), group, query)
}

/// Publishes the numbers in transactions of up to 100.
async fn publish_numbers(gateway: &Gateway, group: &str, numbers: Range<u64>) {
    let mut publisher = gateway.reliable("publisher").await;
    let messages = Vec::from_iter(numbers.map(|number| json!({"group": group, "data": number})));
    for (ack_id, messages) in messages.chunks(100).enumerate() {
        let frame = json!({"type": "transaction", "ackId": ack_id + 1, "messages": messages});
        publisher.request_ok(frame).await;
    }
}

#[tokio::test]
async fn a_reader_gets_only_its_group_with_each_message_on_one_line() {
    let gateway = start(|_| {}).await;
    let token = Token::bare().groups(&["other", "plain"]);
    let mut reader = Reader::open(&gateway, &path_with(&gateway, &token, "plain", ""), "").await;
    assert_eq!(reader.headers["x-accel-buffering"], "no");
    reader.start().await;
    publish_numbers(&gateway, "other", 0..1).await;
    let long = "x".repeat(100_000);
    let sends = [
        ("", "0".to_owned()),
        ("/groups/plain", format!("[\n\n1,\r\n\"{long}\"]")),
    ];
    for (target, body) in sends {
        let target = format!("/api/hubs/{HUB}{target}/:send?api-version=2024-12-01");
        let request = signed_at(gateway.address(), "POST", &target);
        let request = request.header("content-type", "application/json");
        assert_eq!(request.body(body).send().await.status, 202);
    }
    reader.expect(json!([1, long])).await;
}

#[tokio::test]
async fn the_head_of_a_response_arrives_together_with_its_first_id() {
    let gateway = start(|_| {}).await;
    let host = gateway.address();
    let path = path(&gateway, "room", "");
    let request = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n");
    for _ in 0..200 {
        let mut stream = TcpStream::connect(host).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut buffer = [0; 4096];
        let length = with_timeout(stream.read(&mut buffer)).await.unwrap();
        let first_read = String::from_utf8_lossy(&buffer[..length]);
        assert!(first_read.contains("\nid: "), "{first_read}");
    }
}

#[tokio::test]
async fn the_last_event_id_continues_within_a_transaction_and_beyond_one_rewind() {
    let gateway = start(|_| {}).await;
    publish_numbers(&gateway, "room", 0..4).await;
    let mut reader = Reader::open(&gateway, &path(&gateway, "room", "rewind=3"), "").await;
    let before_any = reader.start().await;
    let after_one = reader.expect(1).await;
    publish_numbers(&gateway, "room", 4..1_100).await;
    let path = path(
        &gateway,
        "room",
        &format!("rewind=1&lastEventId={before_any}"),
    );
    for (header, first) in [("", 1), (after_one.as_str(), 2)] {
        let mut reader = Reader::open(&gateway, &path, header).await;
        reader.start().await;
        for number in first..1_100 {
            reader.expect(number).await;
        }
    }
}

#[tokio::test]
async fn the_last_event_id_continues_before_within_and_after_joined_parts() {
    let gateway = start(|_| {}).await;
    let append = async |from: u64, texts: [&str; 2]| {
        let parts = texts.map(|text| json!({"dataType": "text", "data": text}));
        let target = format!("/api/hubs/{HUB}/groups/room/streams/s/:append");
        let request = signed_at(gateway.address(), "POST", &target)
            .header("content-type", "application/json")
            .body(json!({"from": from, "parts": parts}).to_string());
        assert_eq!(request.send().await.status, 200);
    };
    publish_numbers(&gateway, "room", 0..1).await;
    append(1, ["a", "b"]).await;
    append(3, ["c", "d"]).await;
    let path = path(&gateway, "room", "rewind=1");
    let mut reader = Reader::open(&gateway, &path, "").await;
    let before = reader.start().await;
    let after_joined = reader.expect("abcd").await;
    append(5, ["e", "f"]).await;
    let within = reader.expect("e").await;
    for (id, rest) in [(before, "abcdef"), (after_joined, "ef"), (within, "f")] {
        let mut reader = Reader::open(&gateway, &path, &id).await;
        reader.start().await;
        reader.expect(rest).await;
    }
}

#[tokio::test]
async fn the_first_event_is_a_gap_if_history_cannot_continue() {
    let gateway = start(|config| config.outbox_messages_max = 8).await;
    // Pruned, too large for the outbox, and not kept at all.
    for (group, kept) in [("short", 4..6), ("room", 2..6), ("plain", 6..6)] {
        let path = path(&gateway, group, "");
        let id = Reader::open(&gateway, &path, "").await.start().await;
        publish_numbers(&gateway, group, 0..6).await;
        let mut reader = Reader::open(&gateway, &path, &id).await;
        reader.expect_gap().await;
        publish_numbers(&gateway, group, 6..7).await;
        for number in kept.start..=kept.end {
            reader.expect(number).await;
        }
    }
    let path = path(&gateway, "short", "");
    let mut of_another_log = Reader::open(&gateway, &path, "0123456789abcdef.1.0").await;
    of_another_log.expect_gap().await;
    of_another_log.expect(5).await;
}

async fn send_partially(gateway: &Gateway) {
    let target = format!("/api/hubs/{HUB}/groups/room/:send?excluded=nobody");
    let send = signed_at(gateway.address(), "POST", &target).header("content-type", "text/plain");
    assert_eq!(send.body("partial").send().await.status, 202);
}

/// Returns the id of the message 2, after which `room` has had a send with exclusions, and the message 3.
async fn miss_a_partial_send(gateway: &Gateway) -> String {
    let mut reader = Reader::open(gateway, &path(gateway, "room", ""), "").await;
    reader.start().await;
    publish_numbers(gateway, "room", 1..3).await;
    reader.expect(1).await;
    let id = reader.expect(2).await;
    send_partially(gateway).await;
    publish_numbers(gateway, "room", 3..4).await;
    id
}

#[tokio::test]
async fn a_missed_send_with_exclusions_is_a_gap_and_the_reader_continues_after_its_last_event() {
    let gateway = start(|_| {}).await;
    let id = miss_a_partial_send(&gateway).await;
    let path = path(&gateway, "room", "");
    let mut reader = Reader::open(&gateway, &path, &id).await;
    reader.expect_gap().await;
    let id = reader.expect(3).await;
    Reader::open(&gateway, &path, &id).await.start().await;
}

#[tokio::test]
async fn a_reader_with_a_rewind_gets_it_again_only_after_a_gap() {
    let gateway = start(|_| {}).await;
    let id = miss_a_partial_send(&gateway).await;
    let path = path(&gateway, "room", "rewind=2");
    let mut reader = Reader::open(&gateway, &path, &id).await;
    reader.expect_gap().await;
    reader.expect(2).await;
    let id = reader.expect(3).await;

    publish_numbers(&gateway, "room", 4..8).await;
    let mut reader = Reader::open(&gateway, &path, &id).await;
    reader.start().await;
    reader.expect(4).await;
}

#[tokio::test]
async fn a_send_with_exclusions_after_the_newest_message_is_a_gap_only_once() {
    let gateway = start(|_| {}).await;
    let id = miss_a_partial_send(&gateway).await;
    send_partially(&gateway).await;
    for query in ["", "rewind=1"] {
        let path = path(&gateway, "room", query);
        let mut reader = Reader::open(&gateway, &path, &id).await;
        reader.expect_gap().await;
        let id = reader.expect(3).await;
        Reader::open(&gateway, &path, &id).await.start().await;
    }
}

#[tokio::test]
async fn a_reader_that_the_server_removes_gets_a_gap_and_another_when_it_is_back() {
    let gateway = start(|_| {}).await;
    let mut reader = Reader::open(&gateway, &path(&gateway, "plain", ""), "").await;
    reader.start().await;
    let change = async |method, group: &str| {
        let target = format!("/api/hubs/{HUB}/users/reader/groups/{group}");
        let request = signed_at(gateway.address(), method, &target);
        assert!(request.send().await.status < 300);
    };
    change("PUT", "other").await;
    change("DELETE", "other").await;
    publish_numbers(&gateway, "plain", 1..2).await;
    change("DELETE", "plain").await;
    reader.expect(1).await;
    reader.expect_gap().await;
    publish_numbers(&gateway, "plain", 2..3).await;
    change("PUT", "plain").await;
    publish_numbers(&gateway, "plain", 3..5).await;
    reader.expect_gap().await;
    reader.expect(3).await;
    reader.expect(4).await;
}

#[tokio::test]
async fn only_allowed_origins_can_read_preflights_and_refusals() {
    let origins: Config = toml::from_str(&format!("allowed_origins = ['{PAGE}']")).unwrap();
    let gateway = start(|config| config.allowed_origins = origins.allowed_origins).await;
    let expired = Token::user("reader").claim("exp", json!(now_unix_seconds() - 3_600));
    let outsider = Token::bare().group("other");
    for (method, path, status) in [
        ("OPTIONS", path(&gateway, "room", ""), 204),
        ("POST", path(&gateway, "room", ""), 405),
        ("GET", path_with(&gateway, &expired, "room", ""), 401),
        ("GET", path_with(&gateway, &outsider, "room", ""), 403),
        ("GET", path(&gateway, "room", "rewind=soon"), 400),
        ("GET", path(&gateway, "room", "lastEventId=20"), 400),
        ("GET", path(&gateway, "plain", "rewind=20"), 400),
    ] {
        let request = HttpRequest::new(gateway.address(), method, &path).header("origin", PAGE);
        let response = request.send().await;
        assert_eq!(response.status, status, "{method} {path}");
        assert_eq!(response.header("access-control-allow-origin"), PAGE);
        assert!(
            response
                .header("access-control-allow-headers")
                .contains("last-event-id")
        );
        let foreign = request
            .header("origin", "https://evil.example")
            .send()
            .await;
        assert_eq!(foreign.status, 403);
        assert!(!foreign.has_header("access-control-allow-origin"));
    }
}

#[tokio::test]
async fn at_the_socket_limit_a_reader_is_told_to_retry_until_another_has_gone() {
    let gateway = start(|config| limit_sockets(config, 1)).await;
    let path = path(&gateway, "room", "");
    let mut first = Reader::open(&gateway, &path, "").await;
    first.start().await;
    let mut refused = Reader::open(&gateway, &path, "").await;
    assert_eq!(Vec::from_iter(refused.event().await.into_keys()), ["retry"]);
    assert_eq!(refused.event().await, Fields::new());
    drop(first);
    wait_until(async || {
        let mut next = Reader::open(&gateway, &path, "").await;
        next.event().await.contains_key("id")
    })
    .await;
}

#[tokio::test]
async fn idle_readers_outlive_the_http_limits_and_end_at_shutdown() {
    let gateway = start(|config| {
        config.http_connections_max = 1;
        config.websocket_ping_seconds = 1;
        config.limits.head_timeout = std::time::Duration::from_secs(2);
    })
    .await;
    let mut readers = Vec::new();
    for _ in 0..3 {
        let mut reader = Reader::open(&gateway, &path(&gateway, "room", ""), "").await;
        reader.start().await;
        readers.push(reader);
    }
    for _ in 0..3 {
        assert!(readers[0].event().await.contains_key(""), "a heartbeat");
    }
    let target = format!("/api/hubs/{HUB}/groups/room/:send?api-version=2024-12-01");
    let send = signed_at(gateway.address(), "POST", &target).header("content-type", "text/plain");
    assert_eq!(send.body("last").send().await.status, 202);
    let shutdown = gateway.start_shutdown();
    for mut reader in readers {
        reader.expect("last").await;
        let mut rest = String::new();
        with_timeout(reader.stream.read_to_string(&mut rest))
            .await
            .unwrap();
    }
    shutdown.await;
}

#[tokio::test]
async fn a_reader_that_does_not_read_overflows_its_outbox() {
    let gateway = start(|config| {
        config.outbox_messages_max = 4;
        config.request_timeout_seconds = 600;
    })
    .await;
    let mut reader = Reader::open(&gateway, &path(&gateway, "plain", ""), "").await;
    reader.start().await;
    let send = format!("/api/hubs/{HUB}/groups/plain/:send?api-version=2024-12-01");
    let send = signed_at(gateway.address(), "POST", &send)
        .header("content-type", "text/plain")
        .body("x".repeat(500_000));
    let exists = format!("/api/hubs/{HUB}/users/reader?api-version=2024-12-01");
    let exists = signed_at(gateway.address(), "HEAD", &exists);
    let mut sent = 0;
    while exists.send().await.status == 200 {
        assert!(sent < 200, "the messages are queued without a limit");
        assert_eq!(send.send().await.status, 202);
        sent += 1;
    }
    assert!(sent > 4);
    // The connection may end with a reset.
    let _ = with_timeout(reader.stream.read_to_end(&mut Vec::new())).await;
}

#[tokio::test]
async fn a_revocation_ends_the_response_and_refuses_its_url() {
    let gateway = start(|_| {}).await;
    let path = path(&gateway, "room", "");
    let mut reader = Reader::open(&gateway, &path, "").await;
    reader.start().await;
    let target = format!("/api/hubs/{HUB}/users/reader/:revokeTokens");
    let response = signed_at(gateway.address(), "POST", &target).send().await;
    assert_eq!(response.status, 204);
    publish_numbers(&gateway, "room", 0..1).await;
    let mut rest = String::new();
    with_timeout(reader.stream.read_to_string(&mut rest))
        .await
        .unwrap();
    assert!(!rest.contains("publisher"), "{rest}");
    let again = HttpRequest::new(gateway.address(), "GET", &path)
        .send()
        .await;
    assert_eq!(again.status, 401);
}
