//! Webhook events while sessions move between gateways and gateways start and stop.

use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, StatusCode};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde_json::json;
use tokio::net::TcpListener;

use super::nodes::*;
use crate::support::*;

/// An event handler that records each event's name, user and id. It never responds to the first event named
/// `slow`.
#[derive(Clone, Default)]
struct Handler(Arc<Mutex<Vec<[String; 3]>>>);

impl Handler {
    async fn with_cluster(cluster: fn(&str) -> Cluster, settings: &str) -> (Self, Cluster) {
        let handler = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cluster = cluster(&format!(
            "{settings}\n[[hubs.chat.event_handlers]]\nurl_template = 'http://{}/'\nabuse_protection = false\n\
             timeout_seconds = 60\nuser_event_pattern = '*'\nsystem_events = ['connect', 'connected', 'disconnected']",
            listener.local_addr().unwrap()
        ));
        let serving = handler.clone();
        let router =
            axum::Router::new().fallback(move |headers, _body: String| serving.respond(headers));
        tokio::spawn(axum::serve(listener, router).into_future());
        (handler, cluster)
    }

    async fn respond(self, headers: HeaderMap) -> StatusCode {
        let event = ["ce-eventname", "ce-userid", "ce-id"]
            .map(|name| headers[name].to_str().unwrap().to_owned());
        let is_held = event[0] == "slow" && self.received("slow").is_empty();
        self.0.lock().push(event);
        if is_held {
            std::future::pending().await
        } else {
            StatusCode::NO_CONTENT
        }
    }

    /// Returns the user and id of each event named `wanted`, sorted.
    fn received(&self, wanted: &str) -> Vec<(String, String)> {
        let all = self.0.lock().clone().into_iter();
        let mut received: Vec<_> = all
            .filter(|[name, ..]| name == wanted)
            .map(|[_, user, id]| (user, id))
            .collect();
        received.sort();
        received
    }

    async fn wait_for(&self, name: &str, count: usize) {
        wait_until(async || self.received(name).len() >= count).await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn an_event_in_flight_at_a_takeover_is_resent_with_the_same_id() {
    let (handler, cluster) = Handler::with_cluster(Cluster::with, "").await;
    let (a, b) = cluster.pair().await;
    let event = |name, ack_id| json!({"type": "event", "event": name, "ackId": ack_id, "dataType": "text", "data": "x"});
    let mut ann = a.reliable("ann").await;
    ann.request_ok(event("quick", 1)).await;
    ann.send(event("slow", 2)).await;
    handler.wait_for("slow", 1).await;

    let mut ann = b.recover(&ann.identity()).await;
    ann.request_refused(event("quick", 1), "Duplicate").await;
    ann.request_ok(event("slow", 2)).await;
    let slow = handler.received("slow");
    assert_eq!(
        (slow.len(), &slow[0], handler.received("quick").len()),
        (2, &slow[1], 1)
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn each_session_end_is_notified_once_by_whichever_gateway_is_responsible() {
    let (handler, cluster) =
        Handler::with_cluster(Cluster::with, "session_retention_seconds = 1").await;
    let ((a, b), c) = tokio::join!(cluster.pair(), cluster.node("c"));
    let _lost = (a.reliable("orphan").await, a.session("plain", JSON).await);
    let leaving = b.reliable("leaving").await;
    let _closed = c.reliable("closed").await;
    let _staying = c.reliable("staying").await;
    leaving.close(1000).await;
    assert_eq!(
        a.status("POST", "users/closed/:closeConnections").await,
        204
    );
    a.kill().await;

    handler.wait_for("disconnected", 4).await;
    tokio::join!(
        b.wait_for_gauge("sessions", 1),
        c.wait_for_gauge("sessions", 1),
        wait_quiet_period()
    );
    let users: Vec<_> = handler
        .received("disconnected")
        .into_iter()
        .map(|(user, _)| user)
        .collect();
    assert_eq!(users, ["closed", "leaving", "orphan", "plain"]);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_rolling_restart_loses_nothing_and_notifies_no_session_end() {
    let (handler, cluster) = Handler::with_cluster(Cluster::with, "").await;
    let (mut old, mut other) = cluster.pair().await;
    let mut ann = old.reliable("ann").await;
    let identity = ann.identity();
    for (round, name) in (1..).zip(["a", "b", "a"]) {
        other.wait_for_gauge("hub_nodes", 2).await;
        tokio::join!(old.stop(), ann.expect_close(1001));
        other.wait_for_gauge("hub_nodes", 1).await;
        assert!(
            !other.log().contains("declared gone"),
            "the gateway announced its own stop"
        );

        // Messages acknowledged before the stop are not redelivered.
        ann = other.recover(&identity).await;
        ann.send(publish("room", round, name)).await;
        ann.expect(message(round, "room", "ann", name)).await;
        ann.expect(success(round)).await;
        ann.send(sequence_ack(round)).await;
        ann.send(json!({"type": "ping"})).await;
        ann.expect(json!({"type": "pong"})).await;
        (old, other) = (other, cluster.node(name).await);
    }
    assert_eq!(
        (
            handler.received("connect").len(),
            handler.received("disconnected").len()
        ),
        (1, 0)
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_drains_refuses_nothing_but_upgrades() {
    let cluster = Cluster::start();
    let a = Node::start(cluster.serve("a").args(["--drain-seconds", "3600"])).await;
    let first = a.reliable("ann").await;
    let mut second = a.reliable("bob").await;
    let ann = first.identity();
    a.signal(Signal::TERM);
    first.expect_close(1001).await;
    a.wait_for_line("/api/health", r#"{"status":"stopping"}"#)
        .await;
    assert_eq!(
        (
            a.recovery_connector(&ann).status().await,
            a.new_session_connector("cy", RELIABLE).status().await
        ),
        (503, 503)
    );
    assert_eq!(a.status("PUT", "users/ann/groups/more").await, 200);
    second.request_ok(publish_no_echo(1, "still served")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn many_sessions_move_at_once_without_a_call_of_the_handler() {
    rlimit::increase_nofile_limit(u64::MAX).unwrap();
    let sessions = scaled_count(100, 5_000);
    // All clients connect before the first one sends its request, and none of them retries.
    let settings = "http_connections_max = 4096";
    let (handler, cluster) = Handler::with_cluster(Cluster::for_scaled_test, settings).await;
    let (a, b) = cluster.pair().await;
    let old: Vec<_> = stream::iter(0..sessions)
        .map(|_| a.reliable("ann"))
        .buffered(32)
        .collect()
        .await;
    handler.wait_for("connected", sessions).await;
    b.wait_for_gauge("sessions_remote", sessions).await;

    let began = Instant::now();
    let _moved = join_all(old.iter().map(async |old| {
        let mut socket = b.recover(&old.identity()).await;
        socket.request_ok(join("more", 1)).await;
        socket
    }))
    .await;
    print_elapsed(
        &format!("{sessions} sessions moved, and a request of each was acknowledged"),
        began,
    );
    join_all(old.into_iter().map(Socket::expect_cut)).await;
    b.wait_for_gauge("sessions_local", sessions).await;
    assert_eq!(
        handler.0.lock().len(),
        2 * sessions,
        "only their `connect` and `connected`"
    );
}
