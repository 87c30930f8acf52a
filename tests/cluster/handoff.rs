//! Sessions that move from one gateway to another.

use std::path::Path;
use std::process::Command;

use std::time::Duration;

use futures_util::future::join_all;
use rustix::process::Signal;

use super::nodes::*;
use crate::support::*;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_session_moves_with_its_groups_its_messages_and_its_ack_ids() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    ann.request_ok(publish_no_echo(1, "hello")).await;
    bob.expect(message(1, "room", "ann", "hello")).await;
    bob.request_ok(publish_no_echo(1, "one")).await;
    ann.expect(message(1, "room", "bob", "one")).await;

    let mut moved = b.recover(&ann.identity()).await;
    ann.expect_cut().await;
    moved.expect(message(1, "room", "bob", "one")).await;
    moved
        .request_refused(publish_no_echo(1, "hello"), "Duplicate")
        .await;
    moved.request_ok(publish_no_echo(2, "again")).await;
    bob.expect(message(2, "room", "ann", "again")).await;
    bob.request_ok(publish_no_echo(2, "two")).await;
    moved.expect(message(2, "room", "bob", "two")).await;
    a.wait_for_line("/metrics", "oncewire_sockets{hub=\"chat\"} 0")
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_user_at_its_limit_loses_its_oldest_session_without_a_socket_at_any_gateway() {
    let cluster = Cluster::with("sessions_per_user_max = 3");
    let (a, b) = cluster.pair().await;
    let mut kept = a.reliable("ann").await;
    let mut reloaded = Vec::new();
    for node in [&a, &a, &b, &a, &b, &b] {
        let tab = node.reliable("ann").await;
        reloaded.push(tab.identity());
        tab.cut();
        // Only `kept` is left.
        let sockets = usize::from(node.address == a.address);
        node.wait_for_gauge("sockets", sockets).await;
    }
    for identity in &reloaded[..4] {
        a.recover(identity).await.expect_close(1008).await;
    }
    let mut first = a.recover(&reloaded[4]).await;
    let mut second = a.recover(&reloaded[5]).await;
    for socket in [&mut first, &mut second, &mut kept] {
        socket.request_ok(join("other", 1)).await;
    }
    assert_eq!(a.new_session_connector("ann", RELIABLE).status().await, 503);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_client_that_has_seen_more_than_the_rolled_back_stores_is_closed_and_the_hub_goes_on() {
    let mut cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let ann = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    let data = cluster.nats.data_directory(0);
    let folder = tempfile::tempdir().unwrap();
    let copy = |from: &Path, to: &Path| {
        assert!(
            Command::new("cp")
                .arg("-R")
                .args([from, to])
                .status()
                .unwrap()
                .success()
        )
    };
    cluster.nats.freeze(0).unwrap();
    copy(&data, &folder.path().join("copy"));
    cluster.nats.thaw(0).unwrap();
    for n in 1..=20 {
        bob.request_ok(publish_no_echo(n, "lost")).await;
    }
    tokio::join!(a.kill(), b.kill());
    cluster.nats.wipe(0).unwrap();
    copy(&folder.path().join("copy"), &data);
    cluster.nats.restart(0).unwrap();
    cluster.nats.wait_until_healthy().unwrap();

    let (_a, b) = cluster.pair().await;
    let mut cy = b.reliable("cy").await;
    for n in 1..=25 {
        cy.request_ok(publish_no_echo(n, "new")).await;
    }
    let mut ann = b.recover(&ann.identity()).await;
    ann.expect(message(1, "room", "cy", "new")).await;
    ann.send(sequence_ack(20)).await;
    ann.expect_close(1008).await;
    b.wait_for_line("/metrics", "oncewire_sessions_rolled_back_total 1")
        .await;
    cy.request_ok(publish_no_echo(26, "on")).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_finds_a_hub_that_another_one_has_just_created() {
    let cluster = Cluster::start();
    let ((a, b), c) = tokio::join!(cluster.pair(), cluster.node("c"));
    assert_eq!(c.status("HEAD", "users/ann").await, 404);
    let ann = a.reliable("ann").await;
    assert_eq!(c.status("HEAD", "users/ann").await, 200);
    b.recover(&ann.identity())
        .await
        .request_ok(publish_no_echo(1, "here"))
        .await;
    b.recovery_connector(&ann.identity())
        .hub("other")
        .open()
        .await
        .unwrap()
        .expect_close(1008)
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_session_that_ended_at_one_gateway_is_refused_at_the_other() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let identity = ann.identity();
    assert_eq!(
        b.status("DELETE", &format!("connections/{}", identity.connection_id))
            .await,
        204
    );
    assert_eq!(ann.read().await["event"], "disconnected");
    b.recover(&identity).await.expect_close(1008).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_request_that_needs_nats_is_503_while_it_is_unreachable() {
    let mut cluster = Cluster::with("request_timeout_seconds = 1");
    let a = cluster.node("a").await;
    cluster.nats.kill(0);
    let identity = Identity {
        connection_id: "c".to_owned(),
        reconnection_token: "t".to_owned(),
    };
    assert_eq!(
        tokio::join!(
            a.recovery_connector(&identity).status(),
            a.status("HEAD", "users/ann")
        ),
        (503, 503)
    );
    a.wait_for_line("/livez", "ok").await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_restart_under_the_same_name_takes_the_place_of_a_killed_gateway() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let bob = a.reliable("bob").await;
    ann.request_ok(publish_no_echo(1, "before")).await;
    a.kill().await;

    let a = cluster.node("a").await;
    a.recover(&ann.identity())
        .await
        .request_refused(publish_no_echo(1, "before"), "Duplicate")
        .await;
    assert_eq!(
        a.recover(&bob.identity()).await.drain().await,
        [message(1, "room", "ann", "before")]
    );
    a.stop().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_frozen_gateway_whose_name_was_taken_ends_when_it_wakes() {
    let cluster = Cluster::start();
    let frozen = cluster.node("a").await;
    let mut ann = frozen.reliable("ann").await;
    frozen.freeze().await;
    let a = cluster.node("a").await;
    let mut bob = a.reliable("bob").await;
    ann.send(publish_no_echo(1, "to a zombie")).await;

    frozen.signal(Signal::CONT);
    ann.expect_cut().await;
    assert!(
        frozen
            .expect_exit(3)
            .await
            .contains("the cluster went on without this gateway")
    );
    bob.expect_quiet().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn of_simultaneous_resumes_at_three_gateways_exactly_one_lives() {
    let cluster = Cluster::start();
    let ((a, b), c) = tokio::join!(cluster.pair(), cluster.node("c"));
    let identity = a.reliable("ann").await.identity();
    for round in 1..=scaled_count(30, 200) as u64 {
        let sockets = join_all([&a, &b, &c].map(|node| node.recover(&identity))).await;
        // A socket may answer before the last resume is in the log, so only the second request counts.
        let sockets = responsive_sockets(sockets, 2 * round).await;
        assert_eq!(
            responsive_sockets(sockets, 2 * round + 1).await.len(),
            1,
            "round {round}"
        );
    }
}

/// Sends a request on each socket, and returns the sockets that answer it. The others must have been cut.
async fn responsive_sockets(sockets: Vec<Socket>, ack_id: u64) -> Vec<Socket> {
    let mut alive = Vec::new();
    for mut socket in sockets {
        socket
            .try_send(
                publish_no_echo(ack_id, "alive").to_string().into(),
                Duration::from_secs(60),
            )
            .await;
        loop {
            match socket.next().await {
                Event::Message(ack) if ack["ackId"] == ack_id => break alive.push(socket),
                Event::Message(_) => {}
                other => break assert_eq!(other, Event::Dropped),
            }
        }
    }
    alive
}
