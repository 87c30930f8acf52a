//! Compares the resident memory of a gateway process with its budget for messages and sessions.

use serde_json::json;
use tempfile::NamedTempFile;

use crate::support::*;

const MIB: usize = 1024 * 1024;
/// The gateway's memory budget, in MiB.
const MEMORY_MIB: usize = 48;
/// The number of publishes in flight.
const CONCURRENCY: u64 = 20;

/// Starts a gateway with a small memory budget, and outbox limits that exceed it.
async fn start_gateway() -> (GatewayProcess, NamedTempFile) {
    start_gateway_with("").await
}

async fn start_gateway_with(more_settings: &str) -> (GatewayProcess, NamedTempFile) {
    let settings = format!(
        "message_memory_bytes_max = {}\noutbox_messages_max = 1000000\noutbox_bytes_max = 1073741824\n{more_settings}",
        MEMORY_MIB * MIB
    );
    GatewayProcess::with_settings(&settings).await
}

/// Publishes to members that never acknowledge. A member that is evicted is replaced by a new one.
async fn flood(
    gateway: &GatewayProcess,
    messages: u64,
    message: impl Fn(u64) -> serde_json::Value,
) {
    let member = || async {
        let connector = Connector::new(gateway.address)
            .token(&Token::user("m").group("g"))
            .offer(RELIABLE);
        connector.open().await.unwrap()
    };
    let mut members = Vec::new();
    let mut publisher = gateway.reliable("p").await.unwrap();
    for first in (1..=messages).step_by(CONCURRENCY as usize) {
        if (first / CONCURRENCY).is_multiple_of(10) {
            members.push(member().await);
        }
        for ack_id in first..first + CONCURRENCY {
            publisher.send(message(ack_id)).await;
        }
        for ack_id in first..first + CONCURRENCY {
            publisher.expect(success(ack_id)).await;
        }
    }
}

/// Asserts that peak resident memory is at most twice the budget plus 100 MiB.
fn expect_bounded(gateway: &GatewayProcess) {
    let held = gateway.resident_mib_max();
    let bound = 2 * MEMORY_MIB + 100;
    assert!(held <= bound, "{held} MiB where {bound} are allowed");
}

#[tokio::test]
#[ignore = "slow"]
async fn metadata_with_thousands_of_keys_stays_within_the_memory_budget() {
    let (gateway, _file) = start_gateway().await;
    let keys = (0..2_700_u32).map(|n| (format!("{n:03x}"), json!("")));
    let metadata = serde_json::Value::Object(keys.collect());
    let with_metadata = |ack_id| {
        json!({
            "type": "sendToGroup", "group": "g", "dataType": "text", "data": "", "ackId": ack_id,
            "metadata": metadata
        })
    };
    flood(&gateway, 2_400, with_metadata).await;
    expect_bounded(&gateway);
}

#[tokio::test]
#[ignore = "slow"]
async fn long_names_count_against_the_memory_budget() {
    let (gateway, _file) = start_gateway().await;
    let group = "g".repeat(1_000);
    let user = "u".repeat(3_000);
    let token = Token::user(&user).group(&group);
    let mut members = Vec::new();
    for _ in 0..3 {
        let connector = Connector::new(gateway.address)
            .token(&token)
            .offer(RELIABLE);
        members.push(connector.open().await.unwrap());
    }
    let connector = Connector::new(gateway.address)
        .token(&token)
        .offer(RELIABLE);
    let mut publisher = connector.open().await.unwrap();
    publisher.read_connected().await;
    publisher
        .request_ok(json!({"type": "leaveGroup", "group": group, "ackId": 1_000_000}))
        .await;
    for first in (1..=40_000).step_by(100) {
        for ack_id in first..first + 100 {
            publisher.send(publish(&group, ack_id, "")).await;
        }
        for ack_id in first..first + 100 {
            publisher.expect(success(ack_id)).await;
        }
    }
    expect_bounded(&gateway);
}

/// The first 900,000 bytes of a text message of 1,000,000, in one frame.
fn partial_message() -> Vec<u8> {
    let mut bytes = vec![0x81, 0xFF];
    bytes.extend(1_000_000_u64.to_be_bytes());
    bytes.extend([0; 4]);
    bytes.resize(bytes.len() + 900_000, b' ');
    bytes
}

#[tokio::test]
async fn partial_messages_of_many_sockets_do_not_fill_the_memory() {
    let (gateway, _file) = start_gateway().await;
    let member = Connector::new(gateway.address)
        .token(&Token::user("m").group("g"))
        .offer(RELIABLE);
    let mut member = member.open().await.unwrap();
    let mut publisher = gateway.reliable("p").await.unwrap();
    let half = partial_message();
    let mut half_sent = Vec::new();
    for _ in 0..250 {
        let mut socket = gateway.reliable("flood").await.unwrap();
        let identity = socket.identity();
        socket.send_raw(&half).await;
        half_sent.push((socket, identity));
        if half_sent.len().is_multiple_of(10) {
            let ack_id = half_sent.len() as u64;
            publisher.send(publish("g", ack_id, "still served")).await;
            publisher.expect(success(ack_id)).await;
        }
    }
    expect_bounded(&gateway);
    member.read_connected().await;
    for _ in 0..25 {
        assert!(member.read_text().await.contains("still served"));
    }
    // A client whose socket was closed keeps its session.
    let (mut closed, identity) = half_sent.swap_remove(0);
    let reason = closed.expect_close_reason(1013).await;
    assert_eq!(
        reason,
        "The gateway has no room for the message now. Send it again."
    );
    let recovering = Connector::new(gateway.address)
        .hub(HUB)
        .recover(&identity)
        .offer(RELIABLE);
    let mut recovered = recovering.open().await.unwrap();
    recovered
        .request_ok(json!({"type": "joinGroup", "group": "h", "ackId": 1}))
        .await;
}

#[tokio::test]
async fn a_socket_that_stops_in_a_header_does_not_keep_the_message_before_it() {
    let (gateway, _file) = start_gateway().await;
    let ping = format!(r#"{{"type":"ping","pad":"{}"}}"#, "x".repeat(1_000_000));
    let mut bytes = vec![0x81, 0xFF];
    bytes.extend((ping.len() as u64).to_be_bytes());
    bytes.extend([0; 4]);
    bytes.extend(ping.as_bytes());
    // The first byte of another frame.
    bytes.push(0x81);
    let mut sockets = Vec::new();
    for _ in 0..300 {
        let mut socket = gateway.reliable("flood").await.unwrap();
        socket.send_raw(&bytes).await;
        socket.expect(json!({"type": "pong"})).await;
        sockets.push(socket);
    }
    expect_bounded(&gateway);
}

#[tokio::test]
async fn partial_request_bodies_are_bounded_and_complete_ones_are_answered() {
    // The first request stays open for the whole test.
    let (gateway, _file) = start_gateway_with("request_timeout_seconds = 300").await;
    let path = format!("/api/hubs/{HUB}/groups/nobody/:send");
    let bearer = format!(
        "Bearer {}",
        Token::bare().sign(&format!("http://{}{path}", gateway.address))
    );
    let send = |body_bytes: usize| {
        let send = HttpRequest::new(
            gateway.address,
            "POST",
            &format!("{path}?api-version=2024-12-01"),
        );
        let send = send
            .header("authorization", &bearer)
            .header("content-type", "text/plain");
        send.body("x".repeat(body_bytes))
    };
    let mut publisher = gateway.reliable("p").await.unwrap();
    let mut in_part = Vec::new();
    let mut refused = 0;
    for ack_id in 1..=250 {
        let mut begun = send(1_000_000).send_partial(900_000).await;
        match begun.early_response().await {
            None => in_part.push(begun),
            Some(answer) => {
                assert_eq!((answer.status, answer.header("retry-after")), (503, "1"));
                refused += 1;
            }
        }
        publisher.send(publish("g", ack_id, "still served")).await;
        publisher.expect(success(ack_id)).await;
        assert_eq!(send(10).send().await.status, 202);
    }
    expect_bounded(&gateway);
    // On a busy machine, a refusal can arrive after the first look.
    for begun in &mut in_part {
        if let Some(answer) = begun.early_response().await {
            assert_eq!(answer.status, 503);
            refused += 1;
        }
    }
    assert!(refused > 100, "{refused} are refused");
    // Memory is available again after the other requests are dropped.
    let first = in_part.swap_remove(0);
    drop(in_part);
    while send(1_000_000).send().await.status != 202 {
        wait_quiet_period().await;
    }
    assert_eq!(first.end().await.status, 202);
}
