//! Reporting of rejections at capacity. The operator gets a metric, one warning per overload, and a count
//! when it ends. A client that gets a response is told when to retry.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::gateway::diagnostics::{LogLines, LoggedGateway, wait_for_metric_at};
use crate::support::*;

/// Asserts that `warning` was logged once, and that the `end` line has a count of at least `count_min`.
fn assert_one_throttled_warning(lines: &LogLines, warning: &str, end: &str, count_min: u64) {
    let warned: Vec<_> = lines.find_all("WARN", warning);
    let begun: Vec<_> = warned
        .iter()
        .filter(|fields| fields["count"].is_null())
        .collect();
    assert_eq!(begun.len(), 1, "{warned:#?}");
    let ends = lines.find_all("WARN", end);
    let ends: Vec<_> = ends
        .iter()
        .filter(|fields| fields["count"].is_u64())
        .collect();
    assert_eq!(ends.len(), 1, "{ends:#?}");
    assert!(
        ends[0]["count"].as_u64().unwrap() >= count_min && ends[0]["seconds"].is_u64(),
        "{ends:#?}"
    );
}

async fn connections(gateway: &LoggedGateway, count: usize) -> Vec<TcpStream> {
    let mut connections = Vec::with_capacity(count);
    for _ in 0..count {
        connections.push(
            with_timeout(TcpStream::connect(gateway.address()))
                .await
                .unwrap(),
        );
    }
    connections
}

/// Returns a `connect` handler for the hub `guarded` that never responds, and its settings.
async fn silent_handler() -> (TcpListener, String) {
    let handler = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings = format!(
        "[[hubs.guarded.event_handlers]]\nurl_template = 'http://{}/'\nsystem_events = ['connect']\n\
         abuse_protection = false\n",
        handler.local_addr().unwrap()
    );
    (handler, settings)
}

/// Requests an upgrade in the hub `guarded`, and returns the gateway's connection to the handler.
async fn wait_for_handler(stream: &mut TcpStream, handler: &TcpListener, user: &str) -> TcpStream {
    let address = stream.peer_addr().unwrap();
    let token = Token::user(user).sign(&format!("http://{address}/client/hubs/guarded"));
    let head = format!(
        "GET /client/hubs/guarded?access_token={token} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    with_timeout(handler.accept()).await.unwrap().0
}

async fn wait_for_close(stream: &mut TcpStream) {
    let mut said = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut said)).await;
    assert!(said.is_empty(), "{}", String::from_utf8_lossy(&said));
}

#[tokio::test]
async fn the_handler_calls_of_one_user_leave_descriptors_to_others() {
    let (handler, settings) = silent_handler().await;
    let gateway = LoggedGateway::start_with(Some(128), &settings).await;
    let address = gateway.address();
    let open = |hub: &'static str| async move {
        let token = Token::user("eve");
        Connector::new(address).hub(hub).token(&token).open().await
    };
    let mut waiting = Vec::new();
    loop {
        let mut opening = Box::pin(open("guarded"));
        let call = tokio::select! {
            call = handler.accept() => call.unwrap(),
            _refused = &mut opening => break,
        };
        waiting.push((opening, call));
    }
    assert!((16..=32).contains(&waiting.len()), "{}", waiting.len());
    let mut bystander = TcpStream::connect(address).await.unwrap();
    let _call = wait_for_handler(&mut bystander, &handler, "bob").await;
    open("other").await.unwrap();
}

#[tokio::test]
async fn clients_refused_for_lack_of_descriptors_are_logged() {
    const REFUSED: usize = 18;
    // Sockets alone never take the last descriptors.
    let gateway = LoggedGateway::start_by("", async |arguments| {
        GatewayProcess::start_with_open_files(128, 60, arguments).await
    })
    .await;
    let address = gateway.address();
    // On some systems the gateway counts its descriptors only once a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut inside = Vec::new();
    let mut refused = 0;
    while refused < REFUSED {
        match Connector::new(address)
            .token(&Token::user(&format!("user{}", inside.len())))
            .open()
            .await
        {
            Ok(socket) => inside.push(socket),
            Err(refusal) => {
                assert_eq!(refusal, Refused(503));
                refused += 1;
            }
        }
        assert!(inside.len() < 128, "more connections than descriptors");
    }
    drop(inside);
    // Until the gateway has closed them too, further requests are refused and counted.
    while HttpRequest::new(gateway.address(), "GET", "/livez")
        .send()
        .await
        .status
        == 503
    {
        refused += 1;
        wait_quiet_period().await;
    }
    gateway
        .wait_for_metric(&format!(
            "oncewire_connections_rejected_total{{reason=\"descriptor_limit\"}} {refused}"
        ))
        .await;
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "rejecting clients: nearly all file descriptors",
        "rejecting clients at the open file limit",
        refused as u64,
    );
}

#[tokio::test]
async fn connections_over_the_per_address_limit_are_logged() {
    let operator = oncewire_harness::nats::free_address().unwrap();
    let gateway = LoggedGateway::start(&format!(
        "connections_per_address_max = 3\nadmin_listen = \"{operator}\""
    ))
    .await;
    let inside = connections(&gateway, 3).await;
    for mut stream in connections(&gateway, 2).await {
        wait_for_close(&mut stream).await;
    }
    let counted = "oncewire_connections_rejected_total{reason=\"connections_per_address_max\"} 2";
    wait_for_metric_at(operator, counted).await;
    drop(inside);
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "rejecting connections: ",
        "rejecting connections at ",
        2,
    );
}

#[tokio::test]
async fn evicted_idle_connections_are_logged() {
    let gateway = LoggedGateway::start("http_connections_max = 2").await;
    let mut crowd = connections(&gateway, 10).await;
    for stream in &mut crowd[..6] {
        wait_for_close(stream).await;
    }
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "closing idle connections: ",
        "closing idle connections at ",
        6,
    );
}

#[tokio::test]
async fn requests_over_the_active_connection_limit_are_logged() {
    let operator = oncewire_harness::nats::free_address().unwrap();
    let (handler, settings) = silent_handler().await;
    let gateway = LoggedGateway::start(&format!(
        "http_connections_max = 2\nadmin_listen = \"{operator}\"\n{settings}"
    ))
    .await;
    let address = gateway.address();
    let mut slow = Vec::new();
    for mut stream in connections(&gateway, 2).await {
        // An upgrade on a reused connection keeps the permit of the earlier request.
        stream
            .write_all(b"HEAD /api/health HTTP/1.1\r\nHost: h\r\n\r\n")
            .await
            .unwrap();
        slow.push(wait_for_handler(&mut stream, &handler, "ann").await);
        slow.push(stream);
    }
    for _ in 0..3 {
        let answer = HttpRequest::new(address, "GET", "/api/health").send().await;
        assert_eq!((answer.status, answer.header("retry-after")), (503, "5"));
    }
    wait_for_metric_at(
        operator,
        "oncewire_connections_rejected_total{reason=\"http_connections_max\"} 3",
    )
    .await;
    drop(slow);
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "rejecting HTTP requests: http_connections_max",
        "rejecting HTTP requests at http_conn",
        3,
    );
}

#[tokio::test]
async fn connections_that_speak_neither_http_nor_tls_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let files = CertificatePair::new().write(directory.path());
    let gateway = Gateway::with_tls(&files, |config| config.metrics = true).await;
    for address in [gateway.address(), gateway.tls_address()] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"hello, is anybody there?\r\n\r\n")
            .await
            .unwrap();
        let _ = with_timeout(stream.read_to_end(&mut Vec::new())).await;
    }
    for reason in ["invalid_http", "tls_failed"] {
        let line = format!("oncewire_connections_rejected_total{{reason=\"{reason}\"}} 1");
        wait_for_metric_at(gateway.address(), &line).await;
    }
}

/// Returns the head of a demo request that announces a body.
fn demo_request_head(address: SocketAddr) -> String {
    format!(
        "POST /demo/negotiate HTTP/1.1\r\nHost: {address}\r\nOrigin: http://{address}\r\n\
         Content-Type: application/json\r\nContent-Length: 100\r\n\r\n"
    )
}

#[tokio::test]
async fn requests_rejected_under_load_are_counted_and_get_retry_after() {
    let gateway = LoggedGateway::start_with_env(&[("ONCEWIRE_DEMO", "true")], "").await;
    let address = gateway.address();
    let head = demo_request_head(address) + "{";
    let mut slow = connections(&gateway, 66).await;
    for stream in &mut slow {
        stream.write_all(head.as_bytes()).await.unwrap();
    }
    // In no fixed order, some are refused immediately and the others when they time out.
    for stream in &mut slow {
        let mut answer = Vec::new();
        while !answer.windows(4).any(|four| four == b"\r\n\r\n") {
            assert!(with_timeout(stream.read_buf(&mut answer)).await.unwrap() > 0);
        }
        let answer = String::from_utf8(answer).unwrap().to_ascii_lowercase();
        assert!(
            answer.starts_with("http/1.1 503") && answer.contains("\r\nretry-after: 5\r\n"),
            "{answer}"
        );
    }
    gateway
        .wait_for_metric("oncewire_http_requests_aborted_total{reason=\"demo_requests_max\"} 2")
        .await;
    gateway
        .wait_for_metric("oncewire_http_requests_aborted_total{reason=\"timed_out\"} 64")
        .await;
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "rejecting HTTP requests: too many",
        "rejecting HTTP requests at a concurrency limit",
        2,
    );
    assert_one_throttled_warning(
        &lines,
        "HTTP requests are timing out",
        "HTTP requests are timing out",
        64,
    );
}

#[tokio::test]
async fn a_reconnect_loop_is_counted_and_logged_with_its_message_size() {
    let gateway = LoggedGateway::start("").await;
    let mut socket = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let identity = socket.identity();
    socket.send(publish("g", 1, &"x".repeat(1234))).await;
    socket.expect(message(1, "g", "u", &"x".repeat(1234))).await;
    socket.expect(success(1)).await;
    socket.close(1001).await;
    // A slow machine needs more attempts, because a long-lived socket doesn't count as a reconnect loop.
    let again_and_again = async {
        loop {
            let recovery = Connector::new(gateway.address())
                .recover(&identity)
                .offer(RELIABLE);
            let mut socket = recovery.open().await.unwrap();
            socket.expect(message(1, "g", "u", &"x".repeat(1234))).await;
            socket.close(1001).await;
            let metrics = HttpRequest::new(gateway.address(), "GET", "/metrics")
                .send()
                .await;
            let metrics = String::from_utf8(metrics.body).unwrap();
            let none = "oncewire_recoveries_delayed_total{reason=\"reconnect_loop\"} 0";
            if !metrics.lines().any(|line| line == none) {
                break;
            }
        }
    };
    with_timeout(again_and_again).await;
    let lines = gateway.stop().await;
    let warning = lines.find_one("WARN", "a client keeps resuming its session");
    assert_eq!(warning["connection_id"], json!(identity.connection_id));
    assert_eq!(warning["first_message_bytes"], json!(1234), "{warning}");
    assert!(
        !lines
            .find_all("WARN", "delaying clients in a reconnect loop")
            .is_empty()
    );
}

#[tokio::test]
async fn sessions_over_the_limit_are_refused_with_a_warning() {
    let gateway = LoggedGateway::start("sessions_max = 1").await;
    let _inside = gateway.session(RELIABLE, &Token::user("u")).await;
    for _ in 0..2 {
        let connector = Connector::new(gateway.address())
            .token(&Token::user("v"))
            .offer(RELIABLE);
        assert_eq!(connector.status().await, 503);
    }
    gateway
        .wait_for_metric("oncewire_upgrades_refused_total{reason=\"at_capacity\"} 2")
        .await;
    let lines = gateway.stop().await;
    assert_one_throttled_warning(
        &lines,
        "refusing clients: sessions_max",
        "refusing clients at the session",
        2,
    );
}

#[tokio::test]
async fn refusals_caused_by_a_failing_store_have_retry_after() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |_| {}).await;
    let _member = gateway
        .session(RELIABLE, &Token::user("u").group("g"))
        .await;
    let target = "/api/hubs/chat/:send?api-version=2024-12-01";
    let token = Token::bare().sign(&format!("http://{}{target}", gateway.address()));
    let send = HttpRequest::new(gateway.address(), "POST", target)
        .header("authorization", &format!("Bearer {token}"));
    store.fail_next(Failure::Definite);
    let answer = send
        .header("content-type", "text/plain")
        .body("hi")
        .send()
        .await;
    assert_eq!((answer.status, answer.header("retry-after")), (503, "5"));
}
