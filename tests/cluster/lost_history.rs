//! Streams that are deleted or rolled back.

use oncewire_harness::nats::Nats;
use rustix::process::Signal;

use super::nodes::*;
use crate::support::*;

const LOSS: [&str; 2] = ["history is lost", "oncewire log repair --discard"];

async fn session_in(node: &Node, hub: &str) -> Socket {
    let connector = Connector::new(node.address)
        .hub(hub)
        .token(&Token::user("cy").group("room"));
    let mut socket = connector.offer(RELIABLE).open().await.unwrap();
    socket.read_connected().await;
    socket
}

async fn expect_reported(cluster: &Cluster) {
    let mut status = cluster.command(&["cluster", "status"]);
    let mut verify = cluster.command(&["log", "verify"]);
    tokio::join!(
        expect_output(&mut status, 1, &LOSS),
        expect_output(&mut verify, 1, &LOSS)
    );
}

async fn discard(cluster: &Cluster, hub: &str) {
    expect_output(
        &mut cluster.command(&["log", "repair", "--discard", "--hub", hub]),
        0,
        &["in a new epoch"],
    )
    .await;
}

async fn expect_back_in_service(node: &Node, old: &Identity) {
    node.wait_for_line("/api/health", "").await;
    node.reliable("dee")
        .await
        .request_ok(publish_no_echo(1, "anew"))
        .await;
    node.recover(old).await.expect_close(1008).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_deleted_stream_stops_only_its_hub_until_the_operator_starts_a_discard() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    b.allow_errors_of_damage();
    let ann = a.reliable("ann").await;
    let bob = b.reliable("bob").await;
    let mut bystander = session_in(&a, "other").await;
    let identity = ann.identity();
    cluster
        .nats
        .request("$JS.API.STREAM.DELETE.OW_H_chat", "")
        .unwrap();
    tokio::join!(ann.expect_close(1008), bob.expect_close(1008));
    bystander
        .request_ok(publish_no_echo(1, "undisturbed"))
        .await;

    b.kill().await;
    let b = cluster.node("b").await;
    for node in [&a, &b] {
        node.wait_for_damage(&[HUB]).await;
        assert_eq!(
            HttpRequest::new(node.address, "GET", "/api/health")
                .send()
                .await
                .status,
            200
        );
        node.wait_for_gauge("hub_damaged", 1).await;
        node.recover(&identity).await.expect_close(1008).await;
        assert_eq!(
            node.new_session_connector("dee", RELIABLE).status().await,
            503
        );
        assert!(LOSS.iter().all(|part| node.log().contains(part)));
    }
    expect_reported(&cluster).await;

    expect_output(
        &mut cluster.command(&["log", "repair", "--restored", "--discard", "--hub", "other"]),
        1,
        &["stop all gateways first"],
    )
    .await;
    discard(&cluster, HUB).await;
    for node in [&a, &b] {
        expect_back_in_service(node, &identity).await;
    }
    bystander
        .request_ok(publish_no_echo(2, "still undisturbed"))
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_rollback_under_a_running_gateway_stays_detected_in_every_hub_across_restarts() {
    let mut cluster = Cluster::start();
    let a = cluster.node("a").await;
    a.allow_errors_of_damage();
    let mut ann = a.reliable("ann").await;
    let _idle = session_in(&a, "idle").await;
    let identity = ann.identity();
    cluster
        .nats
        .back_up()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    ann.request_ok(publish_no_echo(1, "lost")).await;
    wait_for_heartbeats(&a, 2).await;
    cluster
        .nats
        .roll_back()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    assert!(
        a.expect_exit(1)
            .await
            .contains("every hub may have lost history")
    );

    for name in ["a", "a", "later"] {
        let node = cluster.node(name).await;
        node.wait_for_damage(&[HUB, "idle"]).await;
        node.recover(&identity).await.expect_close(1008).await;
        node.kill().await;
    }
    expect_reported(&cluster).await;
    discard(&cluster, "idle").await;
    let a = cluster.node("a").await;
    a.wait_for_damage(&[HUB]).await;
    discard(&cluster, HUB).await;
    expect_back_in_service(&a, &identity).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_slept_through_a_rollback_records_it_although_the_stream_has_grown() {
    let mut cluster = Cluster::start();
    let a = cluster.node("a").await;
    a.allow_errors_of_damage();
    let ann = a.reliable("ann").await;
    cluster
        .nats
        .back_up()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    // Only the cluster stream shows this rollback, and it grows past its old end.
    wait_for_heartbeats(&a, 2).await;
    a.freeze().await;
    cluster
        .nats
        .roll_back()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    let b = cluster.node("b").await;
    wait_for_heartbeats(&b, 4).await;
    b.kill().await;

    a.signal(Signal::CONT);
    wait_until(async || {
        !cluster
            .command(&["log", "verify"])
            .output()
            .await
            .unwrap()
            .status
            .success()
    })
    .await;
    a.kill().await;
    let b = cluster.node("b").await;
    b.wait_for_damage(&[HUB]).await;
    b.recover(&ann.identity()).await.expect_close(1008).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_client_reveals_a_rollback_that_no_gateway_saw_and_only_its_session_ends() {
    let mut cluster = Cluster::start();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let mut bob = a.reliable("bob").await;
    cluster
        .nats
        .back_up()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    for id in 1..=3 {
        ann.request_ok(publish_no_echo(id, "lost")).await;
        bob.expect(message(id, "room", "ann", "lost")).await;
    }
    a.kill().await;
    cluster
        .nats
        .roll_back()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();

    let a = cluster.node("a").await;
    let mut cy = a.reliable("cy").await;
    cy.request_ok(publish_no_echo(1, "under a used id")).await;
    let mut bob = a.recover(&bob.identity()).await;
    bob.send(sequence_ack(3)).await;
    bob.drain_until_close(1008).await;
    wait_until(async || {
        a.log()
            .contains("a sequence id that the log never assigned")
    })
    .await;
    a.wait_for_line("/metrics", "oncewire_sessions_rolled_back_total 1")
        .await;
    cy.request_ok(publish_no_echo(2, "the hub goes on")).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_client_reveals_a_rollback_even_if_its_gateway_stays_down_and_publishing_starts_at_once()
{
    let mut cluster = Cluster::start();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let mut bob = a.reliable("bob").await;
    cluster
        .nats
        .back_up()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();
    for id in 1..=2 {
        ann.request_ok(publish_no_echo(id, "lost")).await;
        bob.expect(message(id, "room", "ann", "lost")).await;
    }
    a.kill().await;
    cluster
        .nats
        .roll_back()
        .and_then(|()| cluster.nats.restart_all())
        .unwrap();

    let b = cluster.node("b").await;
    let mut cy = b.reliable("cy").await;
    for id in 1..=3 {
        cy.request_ok(publish_no_echo(id, "under a used id")).await;
    }
    let mut bob = b.recover(&bob.identity()).await;
    bob.send(sequence_ack(2)).await;
    bob.drain_until_close(1008).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn sessions_end_when_no_gateway_can_restore_their_hub() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    // Imitate lost checkpoints: the log no longer has the records that a starting gateway needs.
    cluster
        .nats
        .request("$JS.API.STREAM.PURGE.OW_H_chat", r#"{"keep":1}"#)
        .unwrap();
    let b = cluster.node("b").await;
    b.wait_for_damage(&[HUB]).await;
    assert_eq!(
        b.recovery_connector(&ann.identity()).status().await,
        503,
        "a still has the session"
    );
    ann.request_ok(publish_no_echo(1, "served")).await;

    a.kill().await;
    wait_until(async || b.recovery_connector(&ann.identity()).status().await == 101).await;
    b.recover(&ann.identity()).await.expect_close(1008).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_stream_leader_whose_files_were_deleted_is_not_mistaken_for_lost_history() {
    let mut cluster = Cluster::on(Nats::start(3).unwrap(), "");
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let bob = a.reliable("bob").await.identity();
    ann.request_ok(publish_no_echo(1, "kept")).await;
    drop(ann);
    a.stop().await;

    let nats = &mut cluster.nats;
    let streams = ["OW_H_chat", "OW_KEYS", "OW_CLUSTER"];
    nats.wait_until_healthy().unwrap();
    nats.stop(1).unwrap();
    for stream in streams {
        std::fs::remove_file(
            nats.data_directory(1)
                .join(format!("jetstream/$G/streams/{stream}/msgs/1.blk")),
        )
        .unwrap();
    }
    nats.restart(1)
        .and_then(|()| nats.wait_until_healthy())
        .unwrap();
    for stream in streams {
        wait_until(async || {
            let step_down = format!("$JS.API.STREAM.LEADER.STEPDOWN.{stream}");
            nats.request(&step_down, r#"{"placement":{"preferred":"n1"}}"#)
                .unwrap();
            nats.leader_of(stream).unwrap() == 1
        })
        .await;
    }

    let a = cluster.node("a").await;
    a.wait_for_line("/api/health", "").await;
    a.recover(&bob)
        .await
        .expect(message(1, "room", "ann", "kept"))
        .await;
}

/// Waits until the gateway has read back `count` more of its heartbeats.
pub async fn wait_for_heartbeats(node: &Node, count: u64) {
    let beats = async || {
        let metrics = String::from_utf8(
            HttpRequest::new(node.address, "GET", "/metrics")
                .send()
                .await
                .body,
        )
        .unwrap();
        metrics
            .lines()
            .find_map(|line| {
                line.strip_prefix("oncewire_heartbeats_total ")?
                    .parse::<u64>()
                    .ok()
            })
            .unwrap()
    };
    let wanted = beats().await + count;
    wait_until(async || beats().await >= wanted).await;
}
