//! More clients than a `connect` handler can answer at once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use oncewire::config::{Config, ConnectTimes};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use crate::gateway::diagnostics::wait_for_metric_at;
use crate::gateway::tls::TlsFixture;
use crate::support::*;

/// The default of `connect_calls_max`.
const CALLS_MAX: usize = 128;

/// An event handler that answers its calls in their order, when the test releases them.
#[derive(Clone)]
struct Handler {
    address: SocketAddr,
    /// The user of each call.
    calls: Arc<Mutex<Vec<String>>>,
    releases: Arc<Semaphore>,
}

impl Handler {
    /// Starts a handler whose responses have this body. The user `failing` gets the status 500, and a user whose
    /// name starts with `healthy-` needs no release.
    async fn start(body: &'static str) -> Self {
        rlimit::increase_nofile_limit(u64::MAX).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let handler = Self {
            address: listener.local_addr().unwrap(),
            calls: Arc::default(),
            releases: Arc::new(Semaphore::new(0)),
        };
        let serving = handler.clone();
        let respond = async move |headers: HeaderMap, _body: String| {
            let user = headers["ce-userid"].to_str().unwrap().to_owned();
            serving.calls.lock().push(user.clone());
            if !user.starts_with("healthy-") {
                serving.releases.acquire().await.unwrap().forget();
            }
            match user.as_str() {
                "failing" => (StatusCode::INTERNAL_SERVER_ERROR, body),
                _ => (StatusCode::OK, body),
            }
        };
        let router = axum::Router::new().fallback(respond);
        tokio::spawn(axum::serve(listener, router).into_future());
        handler
    }

    /// Returns the section of a handler for these system events.
    fn section(&self, events: &str) -> String {
        format!(
            "[[event_handlers]]\nurl_template = 'http://{}/{{hub}}'\nabuse_protection = false\n\
             timeout_seconds = 600\nsystem_events = [{events}]\n",
            self.address
        )
    }

    /// Makes this the `connect` handler of all hubs.
    fn configure(&self, config: &mut Config) {
        let parsed: Config = toml::from_str(&self.section("'connect'")).unwrap();
        config.event_handlers = parsed.event_handlers;
        config.metrics = true;
        // On a slow machine, a held call would otherwise count as slow or hanging, and change the number of calls.
        config.limits.connect_times = ConnectTimes {
            slow_call: Duration::MAX,
            stall: Duration::MAX,
        };
        config.limits.head_timeout = test_timeout();
    }

    async fn wait_for(&self, calls: usize) {
        wait_until(async || self.calls.lock().len() >= calls).await;
    }

    /// Waits for this many calls in all, and asserts that no more come.
    async fn expect(&self, calls: usize) {
        self.wait_for(calls).await;
        wait_quiet_period().await;
        assert_eq!(self.calls.lock().len(), calls);
    }

    /// Lets `count` clients of different users call the handler. They are spread over `hubs`.
    async fn occupy(&self, address: SocketAddr, hubs: &[&str], count: usize) -> Vec<TcpStream> {
        let earlier = self.calls.lock().len();
        let mut clients = Vec::new();
        for number in 0..count {
            let hub = hubs[number % hubs.len()];
            let request = upgrade(address, hub, &format!("user{number}"));
            clients.push(send(address, &request).await);
        }
        self.wait_for(earlier + count).await;
        clients
    }
}

fn upgrade(address: SocketAddr, hub: &str, user: &str) -> String {
    let token = Token::user(user).sign(&format!("http://{address}/client/hubs/{hub}"));
    format!(
        "GET /client/hubs/{hub}?access_token={token} HTTP/1.1\r\nHost: {address}\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
}

async fn send(address: SocketAddr, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn expect_status(stream: &mut TcpStream, status: u16) {
    let mut start = [0; 12];
    with_timeout(stream.read_exact(&mut start)).await.unwrap();
    let start = String::from_utf8_lossy(&start);
    assert_eq!(start, format!("HTTP/1.1 {status}"));
}

async fn wait_for_waiting(address: SocketAddr, count: usize) {
    wait_for_metric_at(address, &format!("oncewire_connects_waiting {count}")).await;
}

#[tokio::test]
async fn clients_wait_in_the_gateway_and_only_those_that_stay_cause_a_call() {
    let handler = Handler::start("").await;
    let TlsFixture {
        gateway, client, ..
    } = &TlsFixture::with(|config| handler.configure(config)).await;
    let address = gateway.address();
    let callers = handler.occupy(address, &[HUB, "second"], CALLS_MAX).await;

    let plain = send(address, &upgrade(address, HUB, "plain")).await;
    let mut encrypted = client.connect(gateway.tls_address()).await.unwrap();
    let request = upgrade(address, HUB, "encrypted");
    encrypted.write_all(request.as_bytes()).await.unwrap();
    encrypted.flush().await.unwrap();
    let token = Token::user("reader").sign(&format!("http://{address}/client/hubs/{HUB}"));
    let request = format!(
        "GET /client/hubs/{HUB}/groups/g/events?access_token={token} HTTP/1.1\r\nHost: {address}\r\n\r\n"
    );
    let reader = send(address, &request).await;
    handler.expect(CALLS_MAX).await;
    wait_for_waiting(address, 3).await;
    drop((plain, encrypted, reader));
    wait_for_waiting(address, 0).await;

    // The handler still works on the calls of these clients.
    drop(callers);
    let mut last = send(address, &upgrade(address, HUB, "last")).await;
    wait_for_waiting(address, 1).await;
    handler.expect(CALLS_MAX).await;
    handler.releases.add_permits(CALLS_MAX + 1);
    expect_status(&mut last, 101).await;
    handler.expect(CALLS_MAX + 1).await;
    let log = gateway.log().text();
    let is_warning = |line: &&str| line.contains("WARN") && line.contains("are waiting for a");
    assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
}

#[tokio::test]
async fn renewals_go_first_then_the_account_with_the_fewest_calls_then_the_newest() {
    let handler = Handler::start("").await;
    let gateway = Gateway::with(|config| handler.configure(config)).await;
    let address = gateway.address();
    handler.releases.add_permits(1);
    let session = gateway.reliable("renewing").await;
    let mut clients = handler.occupy(address, &[HUB], CALLS_MAX - 1).await;
    clients.push(send(address, &upgrade(address, HUB, "busy")).await);
    handler.wait_for(1 + CALLS_MAX).await;

    let token = Token::user("renewing").role("new");
    let token = token.sign(&format!("http://{address}/client/hubs/{HUB}"));
    let renewal = gateway.connector().recover(&session.identity());
    let renewal = renewal.offer(RELIABLE).query("oncewire_token", &token);
    let renewal = tokio::spawn(renewal.status());
    handler.expect(1 + CALLS_MAX).await;
    wait_for_waiting(address, 1).await;
    for (waiting, user) in (2..).zip(["old", "new", "busy"]) {
        clients.push(send(address, &upgrade(address, HUB, user)).await);
        wait_for_waiting(address, waiting).await;
    }
    for (calls, user) in (2 + CALLS_MAX..).zip(["renewing", "new", "old", "busy"]) {
        handler.releases.add_permits(1);
        handler.wait_for(calls).await;
        assert_eq!(handler.calls.lock()[calls - 1], user);
    }
    handler.releases.add_permits(CALLS_MAX);
    assert_eq!(renewal.await.unwrap(), 101);
}

#[tokio::test]
async fn a_failed_call_gives_up_its_turn_and_its_retry_waits_for_a_new_one() {
    let handler = Handler::start("").await;
    let gateway = Gateway::with(|config| handler.configure(config)).await;
    let address = gateway.address();
    let _failing = send(address, &upgrade(address, HUB, "failing")).await;
    handler.wait_for(1).await;
    let _callers = handler.occupy(address, &[HUB], CALLS_MAX - 1).await;
    let _healthy = send(address, &upgrade(address, HUB, "healthy")).await;
    wait_for_waiting(address, 1).await;

    handler.releases.add_permits(1);
    handler.wait_for(CALLS_MAX + 1).await;
    assert_eq!(handler.calls.lock()[CALLS_MAX], "healthy");
    wait_for_waiting(address, 1).await;
    handler.releases.add_permits(1);
    handler.wait_for(CALLS_MAX + 2).await;
    assert_eq!(handler.calls.lock()[CALLS_MAX + 1], "failing");
}

#[tokio::test]
async fn a_renewal_whose_session_ends_while_it_waits_causes_no_call() {
    let handler = Handler::start("").await;
    let gateway = Gateway::with(|config| handler.configure(config)).await;
    let address = gateway.address();
    handler.releases.add_permits(1);
    let session = gateway.reliable("renewing").await;
    let _callers = handler.occupy(address, &[HUB], CALLS_MAX).await;

    let token = Token::user("renewing").role("new");
    let token = token.sign(&format!("http://{address}/client/hubs/{HUB}"));
    let renewal = gateway.connector().recover(&session.identity());
    let renewal = renewal.offer(RELIABLE).query("oncewire_token", &token);
    let renewal = tokio::spawn(renewal.open());
    wait_for_waiting(address, 1).await;
    let emptying = signed_at(address, "POST", &format!("/api/hubs/{HUB}/:empty"));
    assert_eq!(emptying.send().await.status, 204);

    handler.releases.add_permits(CALLS_MAX + 1);
    renewal.await.unwrap().unwrap().expect_close(1008).await;
    assert_eq!(handler.calls.lock().len(), 1 + CALLS_MAX);
}

#[tokio::test]
async fn waiting_clients_delay_no_other_handler_no_request_and_no_shutdown() {
    let slow = Handler::start("").await;
    let other = Handler::start("").await;
    let gateway = Gateway::with(|config| {
        slow.configure(config);
        let hub = toml::from_str(&other.section("'connect'")).unwrap();
        config.hubs.insert("other".to_owned(), hub);
        config.http_connections_max = CALLS_MAX / 2;
    })
    .await;
    let address = gateway.address();
    let _callers = slow.occupy(address, &[HUB], CALLS_MAX).await;
    // A connection that has served a request counts against `http_connections_max`.
    let mut reused = Vec::new();
    for _ in 0..CALLS_MAX / 2 {
        let request = format!("HEAD /api/health HTTP/1.1\r\nHost: {address}\r\n\r\n");
        let request = request + &upgrade(address, HUB, "proxied");
        reused.push(send(address, &request).await);
    }
    slow.expect(CALLS_MAX).await;
    wait_for_waiting(address, reused.len()).await;

    other.releases.add_permits(1);
    let mut bystander = send(address, &upgrade(address, "other", "ann")).await;
    expect_status(&mut bystander, 101).await;
    drop(bystander);
    let mut waiting = send(address, &upgrade(address, HUB, "last")).await;
    wait_for_waiting(address, reused.len() + 1).await;
    gateway.shut_down().await;
    expect_status(&mut waiting, 503).await;
}

#[tokio::test]
async fn a_handler_gets_every_disconnected_of_unopened_sessions_but_few_at_once() {
    const CLIENTS: usize = 20;
    const AT_ONCE: usize = 4;
    // Like a client that has left, this makes an accepted session fail to open.
    let accepting = Handler::start(r#"{"subprotocol":"unoffered"}"#).await;
    let notified = Handler::start("").await;
    let settings = accepting.section("'connect'") + &notified.section("'disconnected'");
    let parsed: Config = toml::from_str(&settings).unwrap();
    let gateway = Gateway::with(|config| config.event_handlers = parsed.event_handlers).await;
    accepting.releases.add_permits(CLIENTS);
    for number in 0..CLIENTS {
        let token = Token::user(&format!("user{number}"));
        assert_eq!(gateway.connector().token(&token).status().await, 500);
    }
    notified.expect(AT_ONCE).await;
    notified.releases.add_permits(CLIENTS);
    notified.expect(CLIENTS).await;
}

#[tokio::test]
async fn a_setting_limits_the_calls_and_a_gauge_shows_the_limit() {
    let handler = Handler::start("").await;
    let gateway = Gateway::with(|config| {
        handler.configure(config);
        let other: Config = toml::from_str(&handler.section("'connected'")).unwrap();
        config.event_handlers.extend(other.event_handlers);
        config.connect_calls_max = 5;
    })
    .await;
    let address = gateway.address();
    wait_for_metric_at(address, "oncewire_connect_calls_limit 5").await;
    let _callers = handler.occupy(address, &[HUB], 5).await;
    let _waiter = send(address, &upgrade(address, HUB, "last")).await;
    wait_for_waiting(address, 1).await;
    handler.expect(5).await;
}

/// The hanging calls never end, and their users come back, so the test would not end if they kept their turns.
#[tokio::test]
async fn healthy_clients_get_in_while_the_calls_of_150_users_hang() {
    let handler = Handler::start("").await;
    let (gateway, _file) = GatewayProcess::with_settings(&handler.section("'connect'")).await;
    let address = gateway.address;
    for round in 1..=3 {
        let mut hanging = Vec::new();
        for number in 0..150 {
            let request = upgrade(address, HUB, &format!("hanging{number}"));
            hanging.push(send(address, &request).await);
        }
        let is_hanging = |user: &&String| user.starts_with("hanging");
        let hanging_calls = || handler.calls.lock().iter().filter(is_hanging).count();
        wait_until(async || hanging_calls() >= 150 * (round - 1) + CALLS_MAX / 2).await;
        for number in 0..103 {
            let request = upgrade(address, HUB, &format!("healthy-{number}"));
            expect_status(&mut send(address, &request).await, 101).await;
        }
        wait_until(async || hanging_calls() == 150 * round).await;
    }
}
