//! Connections and open hubs are shared fairly: a greedy client can't lock others out.

use std::net::SocketAddr;
use std::time::SystemTime;

use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::*;

const HEALTH: &str = "HEAD /api/health HTTP/1.1\r\nHost: h\r\n\r\n";
const FORGED_RESUME: &str = "GET /client/hubs/chat?awps_connection_id=x&awps_reconnection_token=x HTTP/1.1\r\nHost: h\r\n\
    Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: json.reliable.webpubsub.azure.v1\r\n\r\n";

/// Sends a forged resume after `before`, expects 101 and 1008, and does not close.
async fn refused_resume(address: SocketAddr, before: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("{before}{FORGED_RESUME}").as_bytes())
        .await
        .unwrap();
    let mut answer = Vec::new();
    with_timeout(stream.read_to_end(&mut answer)).await.unwrap();
    let close = answer
        .iter()
        .position(|byte| *byte == 0x88)
        .expect("a close frame");
    assert!(String::from_utf8_lossy(&answer[..close]).contains("HTTP/1.1 101 "));
    assert_eq!(answer[close + 2..close + 4], 1008u16.to_be_bytes());
    stream
}

async fn on_disk(descriptors_max: u32, data: &TempDir) -> GatewayProcess {
    let arguments = [
        "--data-dir",
        data.path().to_str().unwrap(),
        "--durability",
        "os",
        "--log",
        "warn",
    ];
    GatewayProcess::start_on(Some(descriptors_max), "disk", &arguments).await
}

/// Opens a session, or returns `None` if it is refused with 503.
async fn connect(address: SocketAddr, hub: &str, user: &str) -> Option<Socket> {
    match Connector::new(address)
        .hub(hub)
        .token(&Token::user(user))
        .offer(RELIABLE)
        .open()
        .await
    {
        Ok(mut socket) => {
            socket.read_connected().await;
            Some(socket)
        }
        Err(refused) => {
            assert_eq!(refused, Refused(503));
            None
        }
    }
}

/// Opens sessions for one user until one is refused.
async fn take_all(address: SocketAddr, user: &str, hub: impl Fn(usize) -> String) -> Vec<Socket> {
    let mut sockets = Vec::new();
    while let Some(socket) = connect(address, &hub(sockets.len()), user).await {
        sockets.push(socket);
    }
    sockets
}

async fn expect_served(address: SocketAddr, hub: &str, user: &str) -> Socket {
    let mut socket = connect(address, hub, user)
        .await
        .unwrap_or_else(|| panic!("{user} is locked out of {hub}"));
    socket.request_ok(publish("g", 1, "hello")).await;
    assert_eq!(
        HttpRequest::new(address, "GET", "/livez")
            .send()
            .await
            .status,
        200
    );
    socket
}

fn send_path(hub: &str) -> String {
    format!("/api/hubs/{hub}/:send")
}

fn bearer(address: SocketAddr, hub: &str) -> String {
    format!(
        "Bearer {}",
        Token::bare().sign(&format!("http://{address}{}", send_path(hub)))
    )
}

fn send_to_all(address: SocketAddr, hub: &str) -> HttpRequest {
    HttpRequest::new(address, "POST", &send_path(hub))
        .header("authorization", &bearer(address, hub))
}

#[tokio::test]
async fn refused_resumes_that_never_close_are_displaced() {
    for before in ["", HEALTH] {
        let (served, _file) = GatewayProcess::with_settings("http_connections_max = 4").await;
        let waiting = served.reliable("waiting").await.unwrap();
        let identity = waiting.identity();
        waiting.cut();
        let mut flood = Vec::new();
        for _ in 0..24 {
            flood.push(refused_resume(served.address, before).await);
        }
        let recovery = Connector::new(served.address)
            .recover(&identity)
            .offer(RELIABLE);
        recovery
            .open()
            .await
            .unwrap()
            .request_ok(join("g", 1))
            .await;
        expect_served(served.address, HUB, "newcomer").await;
        drop(flood);
        let (_, log) = served.stop().await;
        // Without this line, the new clients were served only because the flood timed out.
        assert!(
            log.contains("closing idle connections"),
            "no connection was evicted: {log}"
        );
    }
}

#[tokio::test]
async fn a_request_in_the_backlog_is_read_before_later_idle_connections_displace_it() {
    let gateway = Gateway::with(|config| config.limits.handshakes_max = Some(32)).await;
    // These calls block the thread of the gateway, so all connections wait in its backlog.
    let dial = || std::net::TcpStream::connect(gateway.address()).unwrap();
    let mut honest = dial();
    std::io::Write::write_all(&mut honest, HEALTH.as_bytes()).unwrap();
    let _flood: Vec<_> = (0..100).map(|_| dial()).collect();
    honest.set_nonblocking(true).unwrap();
    let mut status = [0; 12];
    with_timeout(TcpStream::from_std(honest).unwrap().read_exact(&mut status))
        .await
        .unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

#[tokio::test]
async fn one_user_with_all_descriptors_locks_nobody_out_also_by_resuming() {
    let data = TempDir::new().unwrap();
    let served = on_disk(200, &data).await;
    let address = served.address;
    let mut early = expect_served(address, HUB, "early").await;
    let dropped = take_all(address, "greedy", |_| HUB.to_owned()).await;
    assert!(
        dropped.len() > 130,
        "one user alone got only {}",
        dropped.len()
    );
    let identities: Vec<_> = dropped.iter().map(Socket::identity).collect();
    dropped.into_iter().for_each(Socket::cut);
    let mut held = Vec::new();
    with_timeout(async {
        while held.len() < 130 {
            held.extend(take_all(address, "greedy", |_| HUB.to_owned()).await);
        }
    })
    .await;
    for identity in &identities {
        held.extend(
            Connector::new(address)
                .recover(identity)
                .offer(RELIABLE)
                .open()
                .await
                .ok(),
        );
    }
    let mut bystanders = Vec::new();
    for number in 0..40 {
        let hub = if number % 10 == 0 {
            format!("new{number}")
        } else {
            HUB.to_owned()
        };
        bystanders.push(expect_served(address, &hub, &format!("bystander{number}")).await);
    }
    for bystander in bystanders.iter_mut().chain([&mut early]) {
        bystander.request_ok(publish("g", 2, "still here")).await;
    }
    drop((held, bystanders, early));
    let (_, log) = served.stop().await;
    assert!(log.contains("evicting sockets"), "{log}");
}

#[tokio::test]
async fn one_user_with_all_sockets_loses_its_oldest_socket_and_keeps_the_session() {
    let gateway = Gateway::with(|config| limit_sockets(config, 5)).await;
    let mut held = take_all(gateway.address(), "greedy", |_| HUB.to_owned()).await;
    assert_eq!(held.len(), 5);
    let _bystander = expect_served(gateway.address(), HUB, "bystander").await;
    let oldest = held.remove(0);
    let identity = oldest.identity();
    oldest.expect_cut().await;
    gateway
        .recover(&identity)
        .await
        .request_ok(join("g", 1))
        .await;
}

#[tokio::test]
async fn one_user_that_waits_in_many_hubs_makes_room_for_a_newcomer_of_a_larger_hub() {
    const WAITING: usize = 6;
    // The handler never answers.
    let handler = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings = format!(
        "[[event_handlers]]\nurl_template = 'http://{}/'\nabuse_protection = false\n\
         timeout_seconds = 600\nsystem_events = ['connect']",
        handler.local_addr().unwrap()
    );
    let hubs: Vec<_> = (0..WAITING).map(|n| format!("invented{n}")).collect();
    let gateway = Gateway::with(|config| {
        limit_sockets(config, WAITING + 1);
        for hub in &hubs {
            let settings = toml::from_str(&settings).unwrap();
            config.hubs.insert(hub.clone(), settings);
        }
    })
    .await;
    let address = gateway.address();
    let mut early = expect_served(address, HUB, "early").await;
    let mut calls = Vec::new();
    let mut waiting = JoinSet::new();
    for hub in hubs {
        waiting.spawn(async move { connect(address, &hub, "inventor").await });
        calls.push(with_timeout(handler.accept()).await.unwrap());
    }

    let _late = expect_served(address, HUB, "late").await;
    early.request_ok(publish("g", 2, "still here")).await;
    let evicted = with_timeout(waiting.join_next()).await.unwrap();
    assert!(evicted.unwrap().is_none());
}

#[tokio::test]
async fn one_user_with_invented_hubs_locks_nobody_out_also_after_a_restart() {
    let data = TempDir::new().unwrap();
    let served = on_disk(256, &data).await;
    let address = served.address;
    let mut early = expect_served(address, HUB, "early").await;
    let hubs: Vec<_> = (0..70).map(|number| format!("invented{number}")).collect();
    let held = join_all(hubs.iter().map(|hub| connect(address, hub, "inventor"))).await;
    let count = held.iter().flatten().count();
    assert!(
        (16..=20).contains(&count),
        "one user alone got {count} hubs"
    );
    expect_served(address, HUB, "existing").await;
    // More hubs than are free, so that some of the greedy user's hubs must be closed.
    let mut bystanders = Vec::new();
    for number in 0..8 {
        bystanders.push(
            expect_served(
                address,
                &format!("new{number}"),
                &format!("bystander{number}"),
            )
            .await,
        );
    }
    for bystander in bystanders.iter_mut().chain([&mut early]) {
        bystander.request_ok(publish("g", 2, "still here")).await;
    }
    let identity = early.identity();
    drop((held, bystanders, early));
    let (_, log) = served.stop().await;
    assert!(log.contains("a hub is evicted"), "{log}");

    let served = on_disk(256, &data).await;
    let _newcomer = expect_served(served.address, "newest", "newcomer").await;
    let recovery = Connector::new(served.address)
        .recover(&identity)
        .offer(RELIABLE);
    recovery
        .open()
        .await
        .unwrap()
        .request_ok(join("g", 3))
        .await;
}

#[tokio::test]
async fn a_start_with_more_stored_hubs_than_descriptors_is_healthy() {
    let data = TempDir::new().unwrap();
    let served = on_disk(1024, &data).await;
    for number in 0..40 {
        connect(served.address, &format!("hub{number}"), "a")
            .await
            .unwrap()
            .close(1000)
            .await;
    }
    served.stop().await;
    let served = on_disk(100, &data).await;
    assert_eq!(
        HttpRequest::new(served.address, "GET", "/api/health")
            .send()
            .await
            .status,
        200
    );
    expect_served(served.address, "hub0", "a").await;
    served.stop().await;
}

#[tokio::test]
async fn one_user_leaves_some_of_hubs_max_to_others() {
    let gateway = Gateway::with(|config| config.hubs_max = Some(18)).await;
    let held = take_all(gateway.address(), "inventor", |number| {
        format!("invented{number}")
    })
    .await;
    assert_eq!(held.len(), 16);
    expect_served(gateway.address(), "new", "bystander").await;
}

#[tokio::test]
async fn slow_request_bodies_lock_nobody_out() {
    // More request bodies than the API handles at once, and more than there are descriptors.
    for (descriptors_max, bodies) in [(2048, 1100), (200, 250)] {
        rlimit::increase_nofile_limit(u64::MAX).unwrap();
        let data = TempDir::new().unwrap();
        let served = on_disk(descriptors_max, &data).await;
        let address = served.address;
        let head = format!(
            "POST {} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {}\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n",
            send_path("flooded"),
            bearer(address, "flooded"),
        );
        let mut flood = Vec::new();
        for _ in 0..bodies {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(head.as_bytes()).await.unwrap();
            // The interim response shows that the gateway is waiting for the body.
            with_timeout(stream.read_exact(&mut [0; 12])).await.unwrap();
            flood.push(stream);
        }
        assert_eq!(
            send_to_all(address, HUB).body("hello").send().await.status,
            202
        );
        expect_served(address, HUB, "bystander").await;
    }
}

#[tokio::test]
async fn idle_connections_that_hold_all_descriptors_are_displaced_before_newcomers() {
    let data = TempDir::new().unwrap();
    let served = on_disk(200, &data).await;
    let ask = async |stream: &mut TcpStream| {
        stream.write_all(HEALTH.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        with_timeout(stream.read_exact(&mut status)).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    };
    let mut flood = Vec::new();
    let mut slow_newcomer = None;
    for number in 0..230 {
        let mut stream = TcpStream::connect(served.address).await.unwrap();
        if number == 220 {
            slow_newcomer = Some(stream);
        } else {
            ask(&mut stream).await;
            flood.push(stream);
        }
    }
    ask(&mut slow_newcomer.unwrap()).await;
}

#[tokio::test]
async fn repeatable_requests_to_invented_hubs_lock_nobody_out() {
    let data = TempDir::new().unwrap();
    let served = on_disk(256, &data).await;
    let address = served.address;
    let first_sent = httpdate::fmt_http_date(SystemTime::now());
    let mut created = 0;
    for number in 0..60 {
        let send = send_to_all(address, &format!("invented{number}"))
            .header("repeatability-request-id", "1");
        created += usize::from(
            send.header("repeatability-first-sent", &first_sent)
                .send()
                .await
                .status
                == 202,
        );
    }
    assert!(
        (16..=20).contains(&created),
        "one caller alone got {created} hubs"
    );
    let mut bystanders = Vec::new();
    for number in 0..8 {
        bystanders.push(
            expect_served(
                address,
                &format!("new{number}"),
                &format!("bystander{number}"),
            )
            .await,
        );
    }
}

#[tokio::test]
async fn requests_reopen_closed_hubs_only_within_the_limit() {
    let data = TempDir::new().unwrap();
    let served = on_disk(100, &data).await;
    let address = served.address;
    connect(address, "closed", "a")
        .await
        .unwrap()
        .close(1000)
        .await;
    // Occupy all four hubs that may be open.
    let mut held = Vec::new();
    with_timeout(async {
        while held.len() < 4 {
            held.extend(
                connect(
                    address,
                    &format!("hub{}", held.len()),
                    &format!("user{}", held.len()),
                )
                .await,
            );
        }
    })
    .await;
    assert_eq!(send_to_all(address, "closed").send().await.status, 503);
    held.remove(0).close(1000).await;
    with_timeout(async { while send_to_all(address, "closed").send().await.status != 202 {} })
        .await;
}
