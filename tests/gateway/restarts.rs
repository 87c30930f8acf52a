//! A gateway that restarts, or joins a cluster, needs no more memory than before, and keeps its sessions.

use std::net::SocketAddr;

use super::diagnostics::wait_for_metric_at;
use super::lag::metric;
use crate::cluster::nodes::{Cluster, Node};
use crate::support::*;

const MEMBERS: usize = 150;
/// With an entry for each, the members' outboxes would take more than twice the memory limit.
const MESSAGES: u64 = 4_000;
const SETTINGS: &str = "metrics = true\nmessage_memory_bytes_max = 6291456";
/// An outbox's charge changes in steps, and a replay may end its bursts at other messages.
const OUTBOX_TOLERANCE_BYTES: f64 = 4096.0;

/// Publishes bursts to members that have no sockets. Returns the identity of one.
async fn fill_outboxes(address: SocketAddr) -> Identity {
    let open = async |token: &Token| Connector::new(address).session(RELIABLE, token).await;
    let mut identities = Vec::new();
    for number in 0..MEMBERS {
        let token = Token::user(&format!("m{number}")).group("g");
        let member = open(&token).await;
        identities.push(member.identity());
        member.cut();
    }
    let mut publisher = open(&Token::user("p")).await;
    for first in (1..=MESSAGES).step_by(100) {
        let ack_ids = first..first + 100;
        let requests = ack_ids.clone().map(|id| publish("g", id, &id.to_string()));
        publisher.send_together(requests).await;
        for ack_id in ack_ids {
            publisher.expect(success(ack_id)).await;
        }
    }
    identities.swap_remove(0)
}

/// Returns the charge for messages, once the gateway has all sessions and has applied all publishes.
async fn charged_bytes(address: SocketAddr) -> f64 {
    // The audit waits for the records that any gateway has acknowledged.
    let path = format!("/api/hubs/{HUB}/audit");
    let audit = signed_at(address, "GET", &path).send().await;
    assert_eq!(audit.status, 200);
    let sessions = format!("oncewire_sessions{{hub=\"{HUB}\"}} {}", MEMBERS + 1);
    wait_for_metric_at(address, &sessions).await;
    metric(address, "memory_charged_bytes{kind=\"messages\"}").await
}

async fn expect_no_higher_charge(address: SocketAddr, before: f64) {
    let after = charged_bytes(address).await;
    assert!(
        after <= before + MEMBERS as f64 * OUTBOX_TOLERANCE_BYTES,
        "{before} bytes became {after}"
    );
}

async fn expect_all_messages(mut member: Socket) {
    for number in 1..=MESSAGES {
        let message = member.read().await;
        assert_eq!(message["data"], number.to_string());
        if number == 1 {
            // This ends the resume check, which may hold back the other messages.
            member.send(sequence_ack(1)).await;
        }
    }
}

#[tokio::test]
async fn a_restart_needs_no_more_memory() {
    let mut site = Site::start(Store::Disk, SETTINGS).await;
    let address = site.address();
    let member = fill_outboxes(address).await;
    let before = charged_bytes(address).await;

    // After a crash, the gateway replays the log.
    site.crash().await;
    expect_no_higher_charge(address, before).await;

    // At a clean stop, it writes a checkpoint.
    site.gateways[0].stop().await.unwrap();
    site.restart().await;
    expect_no_higher_charge(address, before).await;
    expect_all_messages(site.resume(&member).await).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_joins_needs_no_more_memory() {
    let cluster = Cluster::with("message_memory_bytes_max = 6291456");
    let leader = Node::start(cluster.serve("a").env("ONCEWIRE_TEST_TRIMMED_HUB", HUB)).await;
    let member = fill_outboxes(leader.address).await;
    let before = charged_bytes(leader.address).await;
    wait_until(async || metric(leader.address, "checkpoints_total").await > 0.0).await;

    let joined = cluster.node("b").await;
    expect_no_higher_charge(joined.address, before).await;
    expect_all_messages(joined.recover(&member).await).await;
}
