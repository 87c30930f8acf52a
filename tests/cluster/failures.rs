//! Gateways and NATS servers that are killed, frozen or cut off.

use std::time::{Duration, Instant};

use oncewire_harness::nats::Nats;
use oncewire_proxy::Direction;
use rustix::process::Signal;

use super::nodes::*;
use crate::support::*;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_sessions_of_a_killed_leader_continue_at_the_other_gateway() {
    repeat_until_conclusive(continue_after_killed_leader).await;
}

async fn continue_after_killed_leader() -> bool {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let _away = a.reliable("cy").await;
    // No client has used this hub on b.
    b.wait_for_gauge("sessions_remote", 2).await;
    let mut bob = b.reliable("bob").await;
    ann.request_ok(publish_no_echo(1, "before")).await;
    bob.expect(message(1, "room", "ann", "before")).await;
    a.kill().await;
    let killed = Instant::now();
    bob.request_ok(publish_no_echo(1, "meanwhile")).await;

    let mut ann = b.recover(&ann.identity()).await;
    ann.expect(message(1, "room", "bob", "meanwhile")).await;
    ann.request_refused(publish_no_echo(1, "before"), "Duplicate")
        .await;
    // On a loaded machine the probes may time out. Then the gateway is declared gone after ten missed
    // heartbeats.
    let is_conclusive = killed.elapsed() < Duration::from_secs(12);
    if is_conclusive {
        b.wait_for_line(
            "/metrics",
            "oncewire_nodes_declared_gone_total{reason=\"disconnected\"} 1",
        )
        .await;
    }
    ann.request_ok(publish_no_echo(2, "after")).await;
    assert_eq!(bob.drain().await, [message(2, "room", "ann", "after")]);
    for (name, count) in [
        ("hub_nodes", 1),
        ("hub_leader", 1),
        ("sessions_local", 2),
        ("sessions_orphaned", 1),
    ] {
        b.wait_for_gauge(name, count).await;
    }
    is_conclusive
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_frozen_gateway_is_declared_gone_and_does_no_harm_when_it_wakes() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let mut old = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    a.freeze().await;
    old.send(publish_no_echo(1, "once")).await;

    let mut ann = b.recover(&old.identity()).await;
    bob.request_ok(publish_no_echo(1, "delivered at once"))
        .await;
    ann.expect(message(1, "room", "bob", "delivered at once"))
        .await;
    ann.request_ok(publish_no_echo(1, "once")).await;
    b.wait_for_gauge("hub_nodes", 1).await;

    a.signal(Signal::CONT);
    old.expect_cut().await;
    a.expect_exit(3).await;
    assert_eq!(bob.drain().await, [message(1, "room", "ann", "once")]);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_isolated_gateway_sends_its_clients_to_the_others() {
    // The retention of the unused hub makes an isolated gateway close its sockets after 12 s.
    let cluster = Cluster::with(
        "session_retention_seconds = 300\nrequest_timeout_seconds = 300\nhubs.unused.session_retention_seconds = 32",
    );
    let ((a, link), b) = tokio::join!(cluster.node_behind_proxy("a"), cluster.node("b"));
    let mut bob = b.reliable("bob").await;
    let socket = a.reliable("ann").await;
    let ann = socket.identity();
    Direction::BOTH
        .into_iter()
        .for_each(|direction| link.stall(direction));
    bob.request_ok(publish_no_echo(1, "meanwhile")).await;

    socket.expect_close(1001).await;
    a.wait_for_line("/api/health", r#"{"status":"isolated"}"#)
        .await;
    a.wait_for_line("/metrics", "oncewire_isolated 1").await;
    assert_eq!(a.new_session_connector("cy", RELIABLE).status().await, 503);
    assert_eq!(a.recovery_connector(&bob.identity()).status().await, 503);
    a.recover(&ann).await.expect_close(1001).await;

    let mut ann = b.recover(&ann).await;
    ann.expect(message(1, "room", "bob", "meanwhile")).await;
    ann.request_ok(publish_no_echo(1, "here")).await;
    Direction::BOTH
        .into_iter()
        .for_each(|direction| link.resume(direction));
    a.expect_exit(3).await;
    ann.request_ok(publish_no_echo(2, "still here")).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn gateways_keep_their_sockets_through_a_full_nats_outage() {
    let mut cluster = Cluster::with("session_retention_seconds = 620");
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    cluster.nats.kill(0);
    for node in [&a, &b] {
        node.wait_for_line("/api/health", r#"{"status":"isolated"}"#)
            .await;
    }
    cluster.nats.restart(0).unwrap();
    for node in [&a, &b] {
        node.wait_for_line("/api/health", "").await;
    }
    ann.request_ok(publish_no_echo(1, "back")).await;
    bob.expect(message(1, "room", "ann", "back")).await;
    assert!(
        !a.log().contains("async_nats"),
        "each connection attempt was logged"
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn sessions_do_not_expire_during_a_full_nats_outage() {
    let mut cluster = Cluster::with("session_retention_seconds = 20");
    let (a, b) = cluster.pair().await;
    let mut socket = a.reliable("ann").await;
    let _bob = b.reliable("bob").await;
    let ann = socket.identity();
    socket.request_ok(publish_no_echo(1, "before")).await;
    cluster.nats.kill(0);
    socket.expect_close(1001).await;
    tokio::time::sleep(Duration::from_secs(21)).await;
    cluster.nats.restart(0).unwrap();
    // Anything that a tried to append in the meantime precedes this session in the log.
    wait_until(async || a.new_session_connector("cy", RELIABLE).status().await == 101).await;
    wait_until(async || b.recovery_connector(&ann).status().await == 101).await;
    b.recover(&ann)
        .await
        .request_refused(publish_no_echo(1, "before"), "Duplicate")
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn everything_waits_for_an_election_and_nothing_fails() {
    repeat_until_conclusive(wait_through_election).await;
}

async fn wait_through_election() -> bool {
    let mut cluster = Cluster::on(Nats::start(3).unwrap(), "");
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    let cy = a.reliable("cy").await;
    cluster.nats.wait_until_healthy().unwrap();
    let began = Instant::now();
    cluster
        .nats
        .kill(cluster.nats.leader_of("OW_H_chat").unwrap());

    let (ack, statuses) = tokio::join!(ann.request_ack(publish_no_echo(1, "during")), async {
        tokio::join!(
            b.new_session_connector("dee", RELIABLE).status(),
            b.recovery_connector(&cy.identity()).status(),
            b.status("HEAD", "users/ann"),
            a.status("PUT", "users/bob/groups/more"),
        )
    });
    // On a loaded machine an election can last long enough to count as a lost quorum. Then refusals are
    // correct.
    let has_waited = ack == success(1) && statuses == (101, 101, 200, 200);
    let was_slow = began.elapsed() >= Duration::from_secs(12);
    assert!(has_waited || was_slow, "{ack}, {statuses:?}");
    if ack != success(1) {
        wait_until(async || ann.request_ack(publish_no_echo(1, "during")).await == success(1))
            .await;
    }
    assert_eq!(bob.drain().await, [message(1, "room", "ann", "during")]);
    assert!(!(a.log() + &b.log()).contains("declared gone"));
    has_waited
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_leaves_a_nats_server_that_has_lost_its_routes() {
    let mut cluster = Cluster::on(Nats::start(3).unwrap(), "");
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let has_gateway = |index| {
        cluster
            .nats
            .monitor_page(index, "connz")
            .is_ok_and(|page| page.contains("\"oncewire\""))
    };
    let cut = (0..3)
        .cycle()
        .take(300)
        .find(|index| has_gateway(*index))
        .unwrap();
    let b = Node::start(
        cluster
            .serve("b")
            .args(["--nats-url", &cluster.nats.urls()[(cut + 1) % 3]]),
    )
    .await;
    let mut bob = b.reliable("bob").await;
    // An election would hide the fault, because no gateway is suspected during one.
    for stream in ["OW_CLUSTER", "OW_H_chat"] {
        while cluster.nats.leader_of(stream).unwrap() == cut {
            cluster
                .nats
                .request(&format!("$JS.API.STREAM.LEADER.STEPDOWN.{stream}"), "")
                .unwrap();
        }
    }
    cluster.nats.cut_routes(cut).unwrap();
    wait_until(async || {
        cluster
            .nats
            .monitor_page(cut, "routez")
            .is_ok_and(|page| page.contains("\"num_routes\": 0"))
    })
    .await;

    wait_until(async || ann.request_ack(publish_no_echo(1, "still here")).await == success(1))
        .await;
    bob.expect(message(1, "room", "ann", "still here")).await;
    // Each run of the command connects to a random server first.
    let is_named = format!("NATS server n{cut} does not answer");
    let status = async || {
        let output = with_timeout(cluster.command(&["cluster", "status"]).output())
            .await
            .unwrap();
        assert!(
            !output.stdout.is_empty(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    wait_until(async || status().await.contains(&is_named)).await;
    for text in futures_util::future::join_all((0..6).map(|_| status())).await {
        assert!(
            !text.contains(&format!("seen through NATS server n{cut}")),
            "{text}"
        );
    }
    ann.request_ok(publish_no_echo(2, "and later")).await;
    assert!(!(a.log() + &b.log()).contains("declared gone"));
}
