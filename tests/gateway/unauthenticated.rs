//! The resources that connections use before they are authenticated. Existing and new clients must still be
//! served.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::support::*;

/// Opens `count` connections that never send anything.
async fn silent_connections(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut connections = Vec::with_capacity(count);
    for _ in 0..count {
        connections.push(with_timeout(TcpStream::connect(address)).await.unwrap());
    }
    connections
}

/// Completes when the gateway has closed a connection.
async fn wait_for_close(stream: &mut TcpStream) {
    let mut said = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut said)).await;
    assert!(said.is_empty(), "{}", String::from_utf8_lossy(&said));
}

/// Sends a request on a persistent connection. Returns the response head and any body bytes read with it.
async fn request_on(stream: &mut TcpStream, request: &str) -> String {
    with_timeout(stream.write_all(request.as_bytes()))
        .await
        .unwrap();
    let mut answer = Vec::new();
    while !answer.windows(4).any(|four| four == b"\r\n\r\n") {
        let read = with_timeout(stream.read_buf(&mut answer)).await.unwrap();
        assert!(
            read > 0,
            "closed after {}",
            String::from_utf8_lossy(&answer)
        );
    }
    String::from_utf8(answer).unwrap()
}

fn health(more: &str) -> String {
    format!("HEAD /api/health HTTP/1.1\r\nHost: h\r\n{more}\r\n")
}

/// Returns the name of the hub's newest segment. Counting segments would be unreliable, because older ones
/// are trimmed at any time.
fn newest_segment(data: &Path) -> Option<String> {
    let files = std::fs::read_dir(data.join("hubs").join(HUB)).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names
        .filter(|name| name.starts_with('0') && name.ends_with(".seg"))
        .max()
}

#[tokio::test]
async fn connections_without_a_token_take_no_descriptor_from_the_log() {
    let data = tempfile::tempdir().unwrap();
    let arguments = [
        "--data-dir",
        data.path().to_str().unwrap(),
        "--durability",
        "os",
    ];
    let served = GatewayProcess::start_on(Some(400), "disk", &arguments).await;
    let mut publisher = served.reliable("publisher").await.unwrap();
    let identity = publisher.identity();
    let crowd = silent_connections(served.address, 450).await;
    // Publish more than a segment holds, so that new files must be created.
    let text = "x".repeat(1_000_000);
    let mut published = 1;
    publisher
        .request_ok(publish("nobody", published, &text))
        .await;
    let first = newest_segment(data.path());
    while newest_segment(data.path()) == first {
        published += 1;
        publisher
            .request_ok(publish("nobody", published, &text))
            .await;
        assert!(published < 200, "no second segment");
    }
    publisher.cut();
    let recovery = Connector::new(served.address)
        .recover(&identity)
        .offer(RELIABLE);
    recovery
        .open()
        .await
        .unwrap()
        .request_ok(join("g", published + 1))
        .await;
    served
        .reliable("newcomer")
        .await
        .unwrap()
        .request_ok(join("g", 1))
        .await;
    drop(crowd);
    served.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_file_size_limit_does_not_kill_the_process() {
    let data = tempfile::tempdir().unwrap();
    let arguments = [
        "--data-dir",
        data.path().to_str().unwrap(),
        "--durability",
        "os",
    ];
    let served = GatewayProcess::start_with_small_files(8 * 1024, "disk", &arguments).await;
    let mut publisher = served.reliable("publisher").await.unwrap();
    let mut subscriber = Connector::new(served.address)
        .token(&Token::user("s").group("g"))
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    subscriber.read_connected().await;
    // Publish five times the file size limit, so that the log must continue in new files.
    let text = "x".repeat(500_000);
    for ack_id in 1..=80 {
        publisher.request_ok(publish("g", ack_id, &text)).await;
        let message = subscriber.read().await;
        assert_eq!(message["data"].as_str().map(str::len), Some(text.len()));
        subscriber
            .send(sequence_ack(message["sequenceId"].as_u64().unwrap()))
            .await;
    }
    served.stop().await;
}

#[tokio::test]
async fn the_last_descriptors_are_reserved_for_recoveries() {
    let served = GatewayProcess::start(Some(128), &[]).await;
    let waiting = served.reliable("waiting").await.unwrap();
    let identity = waiting.identity();
    let mut inside = Vec::new();
    let refused = loop {
        let connector = Connector::new(served.address)
            .token(&Token::user("a"))
            .offer(RELIABLE);
        match connector.open().await {
            Ok(socket) => inside.push(socket),
            Err(Refused(status)) => break status,
        }
        assert!(inside.len() < 128, "more sockets than descriptors");
    };
    assert_eq!(refused, 503);
    // The old socket still holds its descriptor, so the recovery needs another.
    let recovery = Connector::new(served.address)
        .recover(&identity)
        .offer(RELIABLE);
    recovery
        .open()
        .await
        .unwrap()
        .request_ok(join("g", 1))
        .await;
    drop((inside, waiting));
    served.stop().await;
}

#[tokio::test]
async fn idle_connections_keep_nobody_out() {
    // Timeouts are long enough to play no part in this test.
    let gateway = Gateway::with(|config| {
        config.limits.handshakes_max = Some(20);
        config.limits.head_timeout = Duration::from_secs(300);
    })
    .await;
    let mut early = gateway.reliable("early").await;
    let mut crowd = silent_connections(gateway.address(), 300).await;
    gateway
        .reliable("late")
        .await
        .request_ok(join("g", 1))
        .await;
    assert_eq!(
        HttpRequest::new(gateway.address(), "HEAD", "/api/health")
            .send()
            .await
            .status,
        200
    );
    early.request_ok(join("g", 1)).await;
    for stream in &mut crowd[..270] {
        wait_for_close(stream).await;
    }
}

#[tokio::test]
async fn the_longest_idle_connection_is_evicted_first() {
    let gateway = Gateway::with(|config| {
        config.limits.handshakes_max = Some(2);
        config.limits.head_timeout = Duration::from_secs(300);
    })
    .await;
    let [mut first, mut second] = silent_connections(gateway.address(), 2)
        .await
        .try_into()
        .unwrap();
    // A partial request head doesn't protect a connection from eviction.
    first
        .write_all(b"HEAD /api/health HTTP/1.1\r\n")
        .await
        .unwrap();
    let mut third = TcpStream::connect(gateway.address()).await.unwrap();
    wait_for_close(&mut first).await;
    for stream in [&mut second, &mut third] {
        assert!(
            request_on(stream, &health(""))
                .await
                .starts_with("HTTP/1.1 200 ")
        );
    }
}

#[tokio::test]
async fn an_idle_http_connection_is_evicted_at_the_limit_and_a_websocket_is_not() {
    let gateway = Gateway::with(|config| config.http_connections_max = 2).await;
    let mut socket = gateway.reliable("a").await;
    let mut kept = silent_connections(gateway.address(), 3).await;
    for stream in &mut kept {
        assert!(
            request_on(stream, &health(""))
                .await
                .starts_with("HTTP/1.1 200 ")
        );
    }
    wait_for_close(&mut kept[0]).await;
    for stream in &mut kept[1..] {
        assert!(
            request_on(stream, &health(""))
                .await
                .starts_with("HTTP/1.1 200 ")
        );
    }
    socket.request_ok(join("g", 1)).await;
}

fn large_send(gateway: &Gateway) -> HttpRequest {
    let target = "/api/hubs/chat/:send?api-version=2024-12-01";
    signed_at(gateway.address(), "POST", target)
        .header("content-type", "text/plain")
        .body("x".repeat(1_000_000))
}

#[tokio::test]
async fn connections_without_a_token_evict_no_upload_from_the_same_address() {
    let gateway = Gateway::with(|config| config.http_connections_max = 4).await;
    let upload = large_send(&gateway).send_partial(1_000).await;
    let mut kept = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
        request_on(&mut stream, &health("")).await;
        kept.push(stream);
    }
    assert_eq!(upload.end().await.status, 202);
}

/// Repeats `request` without end, and counts the responses. It is `ahead` requests ahead of them.
async fn keep_requesting(
    address: SocketAddr,
    request: String,
    ahead: usize,
    responses: Arc<AtomicUsize>,
) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = request_on(&mut stream, &request.replacen("GET", "HEAD", 1)).await;
    let (_, length) = head.split_once("content-length: ").unwrap();
    let body_bytes: usize = length.lines().next().unwrap().parse().unwrap();
    let mut response = vec![0; head.len() + body_bytes];
    let mut requests = request.repeat(ahead + 1);
    loop {
        stream.write_all(requests.as_bytes()).await.unwrap();
        stream.read_exact(&mut response).await.unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200 "));
        responses.fetch_add(1, Ordering::Relaxed);
        requests.clone_from(&request);
    }
}

/// The gateway shares the test's thread, so the counts don't depend on the machine's speed.
#[tokio::test]
async fn a_large_send_does_not_wait_behind_requests_without_a_token() {
    const CONNECTIONS: usize = 300;
    for ahead in [20, 0] {
        let gateway = Gateway::start().await;
        assert_eq!(large_send(&gateway).send().await.status, 202);
        let responses = Arc::new(AtomicUsize::new(0));
        let mut flood = JoinSet::new();
        for _ in 0..CONNECTIONS {
            let request = "GET /api/openapi.yaml HTTP/1.1\r\nHost: h\r\n\r\n".to_owned();
            let responses = Arc::clone(&responses);
            flood.spawn(keep_requesting(
                gateway.address(),
                request,
                ahead,
                responses,
            ));
        }
        wait_until(async || responses.load(Ordering::Relaxed) > 2 * CONNECTIONS).await;
        let before = responses.load(Ordering::Relaxed);
        assert_eq!(large_send(&gateway).send().await.status, 202);
        let overtaking = responses.load(Ordering::Relaxed) - before;
        assert!(overtaking < 2 * CONNECTIONS, "{overtaking}, {ahead} ahead");
        assert!(flood.try_join_next().is_none(), "the flood has ended");
    }
}

#[tokio::test]
async fn an_http_connection_outlives_the_header_timeout() {
    let gateway = Gateway::with(|config| config.limits.head_timeout = Duration::from_secs(1)).await;
    let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
    assert!(
        request_on(&mut stream, &health(""))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    for _ in 0..6 {
        wait_quiet_period().await;
    }
    assert!(
        request_on(&mut stream, &health(""))
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    // The header timeout also applies to later requests.
    stream
        .write_all(b"HEAD /api/health HTTP/1.1\r\n")
        .await
        .unwrap();
    wait_for_close(&mut stream).await;
}

#[tokio::test]
async fn an_http_connection_is_closed_after_its_keep_alive_timeout() {
    let gateway = Gateway::with(|config| config.limits.keep_alive = Duration::from_secs(1)).await;
    let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
    for _ in 0..3 {
        assert!(
            request_on(&mut stream, &health(""))
                .await
                .starts_with("HTTP/1.1 200 ")
        );
    }
    wait_for_close(&mut stream).await;
}

/// Python's clients send the body after the head. They would send their next request into the closed connection.
#[tokio::test]
async fn a_refusal_before_the_body_announces_the_end_of_the_connection() {
    let gateway = Gateway::start().await;
    let path = format!("/api/hubs/{HUB}/:send");
    let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n");
    let response = request_on(&mut stream, &head).await;
    assert!(response.starts_with("HTTP/1.1 401 "), "{response}");
    assert!(response.contains("connection: close\r\n"), "{response}");

    for (body, status) in [("1", 202), ("{", 400)] {
        let request = signed_at(gateway.address(), "POST", &path).keep_alive();
        let request = request.header("content-type", "application/json");
        let response = request.body(body).send().await;
        assert_eq!(response.status, status);
        assert!(!response.has_header("connection"));
    }
}

#[tokio::test]
async fn connections_per_address_are_limited_except_for_a_trusted_proxy() {
    for (trusted, may_more) in [
        (&[][..], false),
        (&["192.0.2.0/24"], false),
        (&["127.0.0.0/8"], true),
    ] {
        let gateway = Gateway::with(|config| {
            config.connections_per_address_max = Some(3);
            config.trusted_proxies = trusted.iter().map(|range| range.parse().unwrap()).collect();
        })
        .await;
        let mut inside = [gateway.reliable("a").await, gateway.reliable("b").await];
        let mut third = TcpStream::connect(gateway.address()).await.unwrap();
        assert!(
            request_on(&mut third, &health(""))
                .await
                .starts_with("HTTP/1.1 200 ")
        );
        let mut fourth = TcpStream::connect(gateway.address()).await.unwrap();
        if may_more {
            assert!(
                request_on(&mut fourth, &health(""))
                    .await
                    .starts_with("HTTP/1.1 200 ")
            );
            continue;
        }
        wait_for_close(&mut fourth).await;
        for socket in &mut inside {
            socket.request_ok(join("g", 1)).await;
        }
        drop(inside);
        drop(third);
        // After they close, new clients are admitted.
        let is_back = async {
            loop {
                let connector = gateway.connector().token(&Token::user("c")).offer(RELIABLE);
                if let Some(stream) = connector.stream().await {
                    break stream;
                }
                wait_quiet_period().await;
            }
        };
        with_timeout(is_back).await;
    }
}

#[tokio::test]
async fn unread_responses_time_out() {
    const REQUESTS: usize = 100;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "request_timeout_seconds = 3\n").unwrap();
    let arguments = [
        "--demo",
        "--config",
        file.path().to_str().unwrap(),
        "--log",
        "info,oncewire::edge=debug",
    ];
    let served = GatewayProcess::start(None, &arguments).await;
    let page = HttpRequest::new(served.address, "GET", "/")
        .header("host", "localhost")
        .send()
        .await;
    let page = String::from_utf8(page.body).unwrap();
    let script = page
        .split('"')
        .find(|part| part.ends_with(".js"))
        .unwrap()
        .trim_start_matches('.');
    let script = format!("/{}", script.trim_start_matches('/'));
    let whole = HttpRequest::new(served.address, "GET", &script)
        .header("host", "localhost")
        .send()
        .await
        .body
        .len();
    assert!(whole > 100_000, "{whole} bytes are too few for this test");

    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut never = socket.connect(served.address).await.unwrap();
    let request = format!("GET {script} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    never
        .write_all(request.repeat(REQUESTS).as_bytes())
        .await
        .unwrap();
    wait_until(async || {
        served
            .log()
            .text()
            .contains("timed out writing the response")
    })
    .await;
    let mut rest = Vec::new();
    let _ = with_timeout(never.read_to_end(&mut rest)).await;
    assert!(
        rest.len() < 2 * whole,
        "{} bytes had been kept for it",
        rest.len()
    );
    served.stop().await;
}

#[tokio::test]
async fn slow_bodies_at_the_demo_keep_no_other_request_waiting() {
    let gateway = Gateway::with(|config| config.demo = true).await;
    let address = gateway.address();
    let head = format!(
        "POST /demo/negotiate HTTP/1.1\r\nHost: {address}\r\nOrigin: http://{address}\r\n\
         Content-Type: application/json\r\nContent-Length: 100\r\n\r\n{{"
    );
    let mut slow = silent_connections(address, 1100).await;
    for stream in &mut slow {
        stream.write_all(head.as_bytes()).await.unwrap();
    }
    // The last request is refused, which shows that the gateway is waiting for the earlier ones.
    let mut answer = [0; 12];
    with_timeout(slow[1099].read_exact(&mut answer))
        .await
        .unwrap();
    assert_eq!(&answer, b"HTTP/1.1 503");
    assert_eq!(
        HttpRequest::new(address, "GET", "/api/health")
            .send()
            .await
            .status,
        200
    );
    let target = "/api/hubs/chat/:send?api-version=2024-12-01";
    let token = Token::bare().sign(&format!("http://{address}{target}"));
    let send = HttpRequest::new(address, "POST", target)
        .header("authorization", &format!("Bearer {token}"));
    assert_eq!(
        send.header("content-type", "text/plain")
            .body("hi")
            .send()
            .await
            .status,
        202
    );
    gateway.reliable("a").await.request_ok(join("g", 1)).await;
}

#[tokio::test]
async fn a_website_can_do_nothing_when_the_key_is_public() {
    let gateway = Gateway::with(|config| config.is_key_public = true).await;
    let address = gateway.address();
    let own = format!("http://{address}");
    let target = "/api/hubs/chat/:send?api-version=2024-12-01";
    for (host, origin, is_served) in [
        (address.to_string(), None, true),
        (address.to_string(), Some(own.as_str()), true),
        (address.to_string(), Some("http://localhost:3000"), true),
        (address.to_string(), Some("https://evil.example"), false),
        (address.to_string(), Some("null"), false),
        // DNS rebinding: a website's name that resolves to this machine.
        ("evil.example".to_owned(), None, false),
        (
            "evil.example".to_owned(),
            Some("http://evil.example"),
            false,
        ),
    ] {
        let connector = gateway
            .connector()
            .host(&host)
            .via(address)
            .token(&Token::user("a"))
            .offer(RELIABLE);
        let token = Token::bare().sign(&format!("http://{host}{target}"));
        let send = HttpRequest::new(address, "POST", target)
            .header("host", &host)
            .header("content-length", "0");
        let send = send.header("authorization", &format!("Bearer {token}"));
        let (connector, send) = match origin {
            Some(origin) => (
                connector.header("Origin", origin),
                send.header("origin", origin),
            ),
            None => (connector, send),
        };
        let expected = if is_served { (101, 202) } else { (403, 403) };
        let statuses = (connector.status().await, send.send().await.status);
        assert_eq!(statuses, expected, "{origin:?} at {host}");
    }
}

#[tokio::test]
async fn a_duplicate_missing_or_invalid_host_header_is_400() {
    let gateway = Gateway::start().await;
    for (lines, status) in [
        ("HTTP/1.1\r\nHost: a\r\nHost: b\r\n", "400"),
        ("HTTP/1.1\r\nHost: a\r\nHost: a\r\n", "400"),
        ("HTTP/1.1\r\nHost: a b\r\n", "400"),
        ("HTTP/1.1\r\nHost: ann@a\r\n", "400"),
        ("HTTP/1.1\r\n", "400"),
        ("HTTP/1.1\r\nHost: a\r\n", "200"),
        ("HTTP/1.0\r\n", "200"),
    ] {
        let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
        let answer = request_on(&mut stream, &format!("HEAD /api/health {lines}\r\n")).await;
        assert_eq!(answer.split(' ').nth(1), Some(status), "{lines}");
    }
}

#[tokio::test]
async fn an_encoded_body_or_one_of_ambiguous_length_is_400() {
    let gateway = Gateway::start().await;
    for (lines, status) in [
        ("Transfer-Encoding: chunked\r\n", "401"),
        ("Transfer-Encoding: gzip, chunked\r\n", "400"),
        (
            "Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked\r\n",
            "400",
        ),
        ("Transfer-Encoding: identity\r\n", "400"),
        ("Content-Length: 0\r\n", "401"),
    ] {
        let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
        let request = format!(
            "POST /api/hubs/h/:send?api-version=2024-01-01 HTTP/1.1\r\nHost: a\r\n{lines}\r\n0\r\n\r\n"
        );
        let answer = request_on(&mut stream, &request).await;
        assert_eq!(answer.split(' ').nth(1), Some(status), "{lines}");
    }
}

#[tokio::test]
async fn all_pipelined_requests_are_answered_even_if_the_last_offers_an_upgrade() {
    let gateway = Gateway::start().await;
    // Its body never comes, so the gateway closes the connection.
    let last = health("Upgrade: h2c\r\nContent-Length: 2\r\n");
    // Whether a delayed response would be lost depends on the count and on a race, so each count is tried often.
    for count in (0..10).cycle().take(200).chain([2_000]) {
        let mut stream = TcpStream::connect(gateway.address()).await.unwrap();
        let (mut reader, mut writer) = stream.split();
        let requests = health("").repeat(count) + &last;
        let mut answers = String::new();
        let write = writer.write_all(requests.as_bytes());
        let read = reader.read_to_string(&mut answers);
        with_timeout(try_join(write, read)).await.unwrap();
        assert_eq!(answers.matches("HTTP/1.1 200").count(), count + 1);
    }
}

#[tokio::test]
async fn with_an_admin_listener_metrics_are_served_only_there() {
    let free = oncewire_harness::nats::free_address().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "metrics = true\n").unwrap();
    let arguments = [
        "--config",
        file.path().to_str().unwrap(),
        "--admin-listen",
        &free.to_string(),
    ];
    let served = GatewayProcess::start(None, &arguments).await;
    let mut socket = served.reliable("a").await.unwrap();
    // The flood doesn't lock the operator out either.
    let _crowd = (
        silent_connections(free, 200).await,
        silent_connections(served.address, 200).await,
    );
    for (address, path, status) in [
        (free, "/api/health", 200),
        (free, "/livez", 200),
        (free, "/metrics", 200),
        (free, "/api/hubs/chat/users/u", 404),
        (free, "/client/hubs/chat", 404),
        (served.address, "/api/health", 200),
        (served.address, "/livez", 200),
        (served.address, "/metrics", 404),
    ] {
        assert_eq!(
            HttpRequest::new(address, "GET", path).send().await.status,
            status,
            "{path} at {address}"
        );
    }
    let metrics = HttpRequest::new(free, "GET", "/metrics").send().await;
    assert!(
        String::from_utf8(metrics.body)
            .unwrap()
            .contains("oncewire_sockets{hub=\"chat\"} 1")
    );
    socket.request_ok(join("g", 1)).await;
    served.stop().await;
}

#[tokio::test]
async fn a_gateway_whose_store_does_nothing_is_alive() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(std::sync::Arc::new(store.clone()), |_| {}).await;
    let mut socket = gateway.reliable("a").await;
    store.pause();
    socket.send(join("g", 1)).await;
    let answer = HttpRequest::new(gateway.address(), "GET", "/livez")
        .send()
        .await;
    assert_eq!((answer.status, &*answer.body), (200, &b"ok\n"[..]));
    store.resume();
    socket.expect(success(1)).await;
}

#[tokio::test]
async fn an_idle_socket_does_not_hold_the_buffer_of_its_largest_message_in_fragments() {
    let served = GatewayProcess::start(None, &[]).await;
    let message = json!({"type": "ping", "padding": "x".repeat(1_000_000)}).to_string();
    let mut frames = Vec::new();
    let parts: Vec<_> = message.as_bytes().chunks(60_000).collect();
    for (index, part) in parts.iter().enumerate() {
        let is_last = index + 1 == parts.len();
        frames.push(u8::from(index == 0) | if is_last { 0x80 } else { 0 });
        frames.push(0xFE);
        frames.extend_from_slice(&(part.len() as u16).to_be_bytes());
        frames.extend_from_slice(&[0; 4]);
        frames.extend_from_slice(part);
    }
    let mut idle = Vec::new();
    for number in 0..100 {
        let mut socket = served.reliable(&format!("s{number}")).await.unwrap();
        socket.send_raw(&frames).await;
        socket.expect(json!({"type": "pong"})).await;
        idle.push(socket);
    }
    let held = served.resident_mib();
    assert!(held < 60, "{held} MiB for 100 idle sockets");
}
