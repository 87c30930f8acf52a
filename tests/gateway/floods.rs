//! Floods against a gateway process. Its memory must stay bounded, and a well-behaved client must be served
//! throughout.
//!
//! Each memory limit is a few times the measured use, and far below the use without the protection under
//! test. With `ONCEWIRE_FULL_SIZE=1`, the slow floods are larger.

use std::time::Instant;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::iter;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::lag::metric;
use crate::support::*;

/// The number of sockets handled concurrently.
const CONCURRENCY: usize = 100;

/// Starts a gateway with `settings`, and returns it with its configuration file.
async fn start_gateway(settings: &str) -> (GatewayProcess, NamedTempFile) {
    rlimit::increase_nofile_limit(u64::MAX).unwrap();
    GatewayProcess::with_settings(settings).await
}

/// Opens a session and reads its `connected` message.
async fn session(gateway: &GatewayProcess, subprotocol: &str, token: &Token) -> Socket {
    Connector::new(gateway.address)
        .session(subprotocol, token)
        .await
}

/// A well-behaved client that joins a group, publishes, and expects only its own messages.
struct Bystander {
    socket: Socket,
    published: u64,
}

impl Bystander {
    async fn of(gateway: &GatewayProcess) -> Self {
        Self {
            socket: session(gateway, RELIABLE, &Token::user("bystander").group("quiet")).await,
            published: 0,
        }
    }

    async fn expect_served(&mut self) {
        self.published += 1;
        let text = format!("text {}", self.published);
        self.socket
            .send(publish("quiet", self.published, &text))
            .await;
        self.socket
            .expect(message(self.published, "quiet", "bystander", &text))
            .await;
        self.socket.expect(success(self.published)).await;
    }
}

/// Builds a client frame with an all-zero mask.
fn frame(first: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = vec![first];
    match content.len() {
        short @ 0..=125 => bytes.push(0x80 | short as u8),
        medium @ 126..=0xFFFF => {
            bytes.push(0xFE);
            bytes.extend_from_slice(&(medium as u16).to_be_bytes());
        }
        long => {
            bytes.push(0xFF);
            bytes.extend_from_slice(&(long as u64).to_be_bytes());
        }
    }
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(content);
    bytes
}

#[tokio::test]
async fn bad_frames_end_their_own_session_with_their_code_and_leave_nothing_behind() {
    let (gateway, _file) = start_gateway("").await;
    let mut bystander = Bystander::of(&gateway).await;
    let ping = br#"{"type":"ping"}"#;
    let bad: [(u16, Vec<u8>); 17] = [
        // The compression bit without negotiation, and the other reserved bits.
        (1002, frame(0xC1, ping)),
        (1002, frame(0xA1, ping)),
        (1002, frame(0x91, ping)),
        // Not masked.
        (1002, [&[0x81, ping.len() as u8], &ping[..]].concat()),
        // Opcodes that do not exist.
        (1002, frame(0x83, ping)),
        (1002, frame(0x8B, ping)),
        // A continuation without a first fragment, and a new message inside a fragmented one.
        (1002, frame(0x80, ping)),
        (1002, [frame(0x01, ping), frame(0x81, ping)].concat()),
        (1002, [frame(0x01, ping), frame(0x82, ping)].concat()),
        // Fragmented and oversized control frames.
        (1002, frame(0x09, b"")),
        (1002, frame(0x89, &[0; 126])),
        // A close frame with a one-byte code.
        (1002, frame(0x88, &[3])),
        (1003, frame(0x82, ping)),
        (1007, frame(0x81, b"\xff")),
        (1007, frame(0x81, b"{\"type\":\"ping\"")),
        (
            1009,
            [&[0x81, 0xFF], &u64::MAX.to_be_bytes()[..], &[0; 4]].concat(),
        ),
        (
            1009,
            [
                &[0x81, 0xFF],
                &(1024 * 1024 + 1_u64).to_be_bytes()[..],
                &[0; 4],
            ]
            .concat(),
        ),
    ];
    let mut flood = iter(bad.iter().cycle().take(60 * bad.len()))
        .map(async |(code, bytes)| {
            let mut socket = session(
                &gateway,
                RELIABLE,
                &Token::user("bad").group("quiet-no-more"),
            )
            .await;
            socket.send_raw(bytes).await;
            match socket.next().await {
                Event::Close(heard, _) => {
                    assert_eq!(heard, *code, "{:02x?}", &bytes[..bytes.len().min(16)])
                }
                other => panic!("{:02x?}: {other:?}", &bytes[..bytes.len().min(16)]),
            }
        })
        .buffer_unordered(CONCURRENCY);
    let mut done = 0;
    while flood.next().await.is_some() {
        done += 1;
        if done % 100 == 0 {
            bystander.expect_served().await;
        }
    }
    drop(flood);
    let held = gateway.resident_mib();
    assert!(held < 40, "{held} MiB after {done} bad frames");
    gateway.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_mebibyte_in_the_smallest_fragments_is_one_message_and_costs_little_more() {
    let (gateway, _file) = start_gateway("").await;
    let mut bystander = Bystander::of(&gateway).await;
    let empty = publish("g", 1, "").to_string();
    let message = publish("g", 1, &"x".repeat(1024 * 1024 - empty.len())).to_string();
    let fragments = |bytes: usize| {
        let parts: Vec<&[u8]> = message.as_bytes().chunks(bytes).collect();
        let last = parts.len() - 1;
        let one = |(n, part): (usize, &&[u8])| {
            frame(u8::from(n == 0) | if n == last { 0x80 } else { 0 }, part)
        };
        parts.iter().enumerate().flat_map(one).collect::<Vec<u8>>()
    };
    let count = scaled_count(8, 24);
    let senders = (0..count).map(|n| {
        let bytes = fragments([1, 2, 7, 64][n % 4]);
        let gateway = &gateway;
        async move {
            let mut socket = session(gateway, RELIABLE, &Token::user("p")).await;
            for part in bytes.chunks(64 * 1024) {
                socket.send_raw(part).await;
            }
            socket.expect(success(1)).await;
            // Fragments without content, then the end of the message.
            socket.send_raw(&frame(0x01, br#"{"type":"#)).await;
            socket.send_raw(&frame(0x00, b"").repeat(20_000)).await;
            socket.send_raw(&frame(0x80, br#""ping"}"#)).await;
            socket.expect(json!({"type": "pong"})).await;
        }
    });
    join_all(senders).await;
    bystander.expect_served().await;
    let held = gateway.resident_mib();
    assert!(
        held < 100,
        "{held} MiB for {count} messages of 1 MiB in fragments"
    );
}

#[tokio::test]
async fn slow_request_heads_are_cut_and_keep_nobody_out() {
    let (gateway, _file) = start_gateway("http_connections_max = 25\n").await;
    let mut bystander = Bystander::of(&gateway).await;
    let slow = (0..400).map(|n| {
        let address = gateway.address;
        async move {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let head = b"GET /client/hubs/chat HTTP/1.1\r\nHost: x\r\nX: ";
            // Send nothing, a partial head, or a partial head that grows byte by byte.
            if n % 3 > 0 {
                let _ = stream.write_all(head).await;
            }
            let (mut read, mut write) = stream.into_split();
            let dripping = async {
                while n % 3 == 2 && write.write_all(b"x").await.is_ok() {
                    wait_quiet_period().await;
                }
                std::future::pending::<()>().await;
            };
            let mut rest = Vec::new();
            tokio::select! {
                read = with_timeout(read.read_to_end(&mut rest)) => drop(read),
                () = dripping => {}
            }
            assert!(!rest.starts_with(b"HTTP/1.1 101"));
        }
    });
    let newcomers = async {
        for _ in 0..10 {
            session(&gateway, RELIABLE, &Token::user("newcomer"))
                .await
                .request_ok(join("g", 1))
                .await;
            bystander.expect_served().await;
        }
    };
    tokio::join!(join_all(slow), newcomers);
    let held = gateway.resident_mib();
    assert!(held < 40, "{held} MiB after 400 slow heads");
}

#[tokio::test]
async fn held_polls_keep_nobody_out_and_cancelled_ones_are_freed() {
    const WAIT_SECONDS: u64 = 25;
    let count = scaled_count(200, 2_000);
    repeat_until_conclusive(async || {
        let (gateway, _file) = start_gateway("http_connections_max = 25\nmetrics = true\n").await;
        let address = gateway.address;
        let mut bystander = Bystander::of(&gateway).await;
        let started_at = Instant::now();
        let mut polls = Vec::new();
        for _ in 0..count {
            let (socket, _) = HttpSocket::session(address, "hoarder").await;
            let line = format!("{} {} {WAIT_SECONDS}\n", socket.key, socket.received);
            let request = socket.request("poll", line.as_str());
            polls.push(request.send_partial(line.len()).await);
        }
        // Each socket's first poll has brought its `connected` message.
        let requests = async || metric(address, "http_socket_requests_total").await as usize;
        wait_until(async || requests().await >= 2 * count).await;

        bystander.expect_served().await;
        let target = format!("/api/hubs/{HUB}/users/hoarder?api-version=2024-12-01");
        assert_eq!(signed_at(address, "HEAD", &target).send().await.status, 200);
        let sockets = async || metric(address, "http_sockets").await as usize;
        wait_until(async || sockets().await == count).await;
        let held = gateway.resident_mib();
        assert!(held < scaled_count(40, 200), "{held} MiB for {count} polls");

        drop(polls);
        // A poll that has been answered can't be cancelled any more.
        if started_at.elapsed().as_secs() >= WAIT_SECONDS {
            return false;
        }
        wait_until(async || sockets().await == 0).await;
        bystander.expect_served().await;
        true
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn thousands_of_groups_come_and_go() {
    const SESSIONS: usize = 20;
    const GROUPS: u64 = 1_000;
    let (gateway, _file) = start_gateway("").await;
    let mut bystander = Bystander::of(&gateway).await;
    let round = async |round: usize| {
        let members = (0..SESSIONS).map(|n| {
            let gateway = &gateway;
            async move {
                let mut socket = session(gateway, RELIABLE, &Token::user("m")).await;
                let name = |group: u64| {
                    format!(
                        "round {round}, session {n}, group {group} {}",
                        "x".repeat(200)
                    )
                };
                socket
                    .send_together((0..GROUPS).map(|group| join(&name(group), group)))
                    .await;
                for group in 0..GROUPS {
                    socket.expect(success(group)).await;
                }
                socket
                    .send(publish(&name(GROUPS / 2), GROUPS, "to myself"))
                    .await;
                socket
                    .expect(self::message(1, &name(GROUPS / 2), "m", "to myself"))
                    .await;
                socket.expect(success(GROUPS)).await;
                socket
            }
        });
        let members = join_all(members).await;
        let held = gateway.resident_mib();
        join_all(members.into_iter().map(|socket| socket.close(1000))).await;
        held
    };
    // Memory is freed and records are trimmed in batches. A leak would exceed the limit many times over.
    for n in 0..scaled_count(8, 16) {
        let held = round(n).await;
        assert!(
            held < 70,
            "{held} MiB in round {n}, of {} groups each",
            SESSIONS as u64 * GROUPS
        );
        bystander.expect_served().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn five_thousand_ended_sessions_take_no_memory() {
    // Sessions whose sockets are cut expire quickly.
    let (gateway, _file) = start_gateway("session_retention_seconds = 1\n").await;
    let mut bystander = Bystander::of(&gateway).await;
    let come_and_go = async |sessions: usize| {
        let mut opened = iter(0..sessions)
            .map(async |n| {
                let token = Token::user(&format!("user {n}"))
                    .group("room")
                    .group(&format!("group {n}"));
                let mut socket = session(&gateway, [RELIABLE, JSON][n % 2], &token).await;
                socket.request_ok(join("g", 1)).await;
                if n % 4 < 2 {
                    assert_eq!(socket.close(1000).await, Event::Close(1000, String::new()));
                } else {
                    socket.cut();
                }
            })
            .buffer_unordered(CONCURRENCY);
        while opened.next().await.is_some() {}
    };
    come_and_go(1000).await;
    let before = gateway.resident_mib();
    come_and_go(5000).await;
    bystander.expect_served().await;
    let bound = before + 10;
    let is_back = with_timeout(async {
        while gateway.resident_mib() > bound {
            wait_quiet_period().await;
        }
    });
    is_back.await;
}

#[tokio::test]
#[ignore = "slow"]
async fn one_client_of_many_that_never_reads_is_closed_and_the_others_get_everything() {
    const MESSAGES: u64 = 300;
    let other_count = scaled_count(199, 999);
    let (gateway, _file) = start_gateway("outbox_messages_max = 200\n").await;
    let never = Connector::new(gateway.address)
        .token(&Token::user("never").group("g"))
        .offer(RELIABLE);
    let mut never = never.receive_buffer_bytes(4096).open().await.unwrap();
    let others: Vec<Socket> = iter(0..other_count)
        .map(async |n| {
            session(
                &gateway,
                JSON,
                &Token::user(&format!("user {n}")).group("g"),
            )
            .await
        })
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    let mut publisher = gateway.reliable("publisher").await.unwrap();
    let text = |n: u64| format!("{n} {}", "x".repeat(500));
    // The publisher waits for the readers, so that they never fall far behind.
    let (published, hears) = tokio::sync::watch::channel(0);
    let reading = others.into_iter().map(|mut socket| {
        let published = &published;
        tokio::task::unconstrained(async move {
            for n in 1..=MESSAGES {
                socket.expect(unsequenced("g", "publisher", &text(n))).await;
                published.send_modify(|heard| *heard += 1);
            }
            socket
        })
    });
    let publishing = async {
        let mut hears = hears;
        for n in 1..=MESSAGES {
            // The gateway waits only 5 s for a close frame to be read, so the others must have no
            // backlog to compete with that when the outbox overflows.
            let overflows = n == 201;
            let lead = if overflows { 1 } else { 51 };
            let required = n.saturating_sub(lead) as usize * other_count;
            with_timeout(hears.wait_for(|heard| *heard >= required))
                .await
                .unwrap();
            publisher.request_ok(publish("g", n, &text(n))).await;
            if overflows {
                never.read_connected().await;
                let received = never.drain_until_close(1008).await;
                assert!(received.len() <= 200, "{}", received.len());
            }
        }
    };
    let (readers, ()) = tokio::join!(join_all(reading), publishing);
    let held = gateway.resident_mib();
    assert!(
        held < 50,
        "{held} MiB for {} sockets, one of which never reads",
        readers.len()
    );

    let recovery = Connector::new(gateway.address)
        .recover(&never.identity())
        .offer(RELIABLE);
    recovery.open().await.unwrap().expect_close(1008).await;
}
