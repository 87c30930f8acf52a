//! Gateways whose link from NATS is slow.

use std::time::{Duration, Instant};

use oncewire_proxy::{LinkSpeed, SlowLink};
use serde_json::json;

use super::nodes::*;
use crate::gateway::lag::{LAGGING, health, metric, wait_for_health};
use crate::gateway::rest::subscriptions::{Api, data_of};

/// Raises the delay of a link to three seconds. A sudden silence that long would end the connection to NATS.
async fn make_late(link: &SlowLink) {
    for step in 1..=6 {
        link.set_speed(LinkSpeed {
            delay: step * Duration::from_millis(500),
            bytes_per_second: None,
        });
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn node_behind_link(cluster: &Cluster, name: &str) -> (Node, SlowLink) {
    let link = SlowLink::start(cluster.nats.address(0)).await.unwrap();
    let url = format!("nats://{}", link.address());
    let node = Node::start(cluster.serve(name).args(["--nats-url", &url])).await;
    (node, link)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_whose_link_is_too_narrow_is_not_ready_until_it_has_caught_up() {
    let cluster = Cluster::start();
    let (a, (b, link)) = tokio::join!(cluster.node("a"), node_behind_link(&cluster, "b"));
    let api = Api::new([a.address]);
    api.publish("other", &["makes a the leader"]).await;
    let mut bob = b.reliable("bob").await;
    // The link carries three quarters of the load, which is 200 kB/s unless the machine is busy. With much
    // less, the gateway would soon be declared gone.
    let text = "x".repeat(20_000);
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    let started = Instant::now();
    let load = async {
        for count in 1..usize::MAX {
            ticks.tick().await;
            api.publish("other", &[&text]).await;
            let seconds = started.elapsed().as_secs_f64().max(1.0);
            let rate = (count.max(10) * text.len()) as f64 / seconds;
            link.set_speed(LinkSpeed {
                bytes_per_second: Some((rate * 0.75) as u32),
                ..LinkSpeed::default()
            });
        }
    };
    tokio::select! {
        () = wait_for_health(b.address, 503, LAGGING) => {}
        () = load => {}
    }
    link.set_speed(LinkSpeed::default());
    assert_eq!(health(a.address).await, (200, String::new()));
    b.wait_for_log("lagging, and not ready").await;

    wait_for_health(b.address, 200, "").await;
    b.wait_for_log("no longer lagging").await;
    api.publish("room", &["in time"]).await;
    assert_eq!(bob.read().await["data"], "in time");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_leader_that_hears_nats_late_resigns_and_leads_again_when_it_is_the_last() {
    let cluster = Cluster::start();
    let ((a, link), b) = tokio::join!(node_behind_link(&cluster, "a"), cluster.node("b"));
    let slow = Api::new([a.address]);
    let fast = Api::new([b.address]);
    slow.create("jobs", json!({"groups": ["in"]})).await;
    fast.publish("in", &["1", "2", "3"]).await;
    a.wait_for_gauge("hub_leader", 1).await;
    make_late(&link).await;

    let first = fast.take_one("jobs").await;
    wait_for_health(a.address, 503, LAGGING).await;
    assert!(metric(a.address, "lag_seconds").await > 2.0);
    b.wait_for_gauge("hub_leader", 1).await;
    a.wait_for_log("resigned as the hub's leader").await;
    let status = &mut cluster.command(&["cluster", "status"]);
    expect_output(status, 1, &["gateway a is lagging"]).await;

    // The former leader's lease holds.
    assert_eq!(fast.settle(&first, "complete").await, "204");
    assert_eq!(data_of(&fast.take("jobs", 2).await), ["2", "3"]);

    fast.publish("in", &["4"]).await;
    b.stop().await;
    wait_for_health(a.address, 200, LAGGING).await;
    link.set_speed(LinkSpeed::default());
    assert_eq!(slow.take_one("jobs").await["data"], "4");
}

/// Three round trips in a row would hold up its heartbeats for so long that it is declared gone.
#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_hears_nats_late_stays_in_the_cluster() {
    let cluster = Cluster::start();
    let ((a, link), b) = tokio::join!(node_behind_link(&cluster, "a"), cluster.node("b"));
    let mut ann = a.reliable("ann").await;
    make_late(&link).await;
    let api = Api::new([b.address]);
    for _ in 0..12 {
        api.publish("room", &["late"]).await;
        assert_eq!(ann.read().await["data"], "late");
    }
    assert!(!b.log().contains("declared gone"), "{}", b.log());
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn if_all_gateways_lag_they_stay_in_service_and_the_leader_stays() {
    let cluster = Cluster::start();
    let ((a, link_a), (b, link_b)) = tokio::join!(
        node_behind_link(&cluster, "a"),
        node_behind_link(&cluster, "b")
    );
    let _sockets = (a.reliable("ann").await, b.reliable("bob").await);
    tokio::join!(make_late(&link_a), make_late(&link_b));
    wait_for_health(a.address, 200, LAGGING).await;
    wait_for_health(b.address, 200, LAGGING).await;
    link_a.set_speed(LinkSpeed::default());
    link_b.set_speed(LinkSpeed::default());
    for node in [&a, &b] {
        wait_for_health(node.address, 200, "").await;
        let log = node.log();
        assert!(!log.contains("lagging, and not ready"), "{log}");
    }
    a.wait_for_gauge("hub_leader", 1).await;
}
