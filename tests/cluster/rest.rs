//! The REST API at any gateway.

use std::time::Instant;

use oncewire_proxy::Direction;

use crate::nodes::*;
use crate::support::*;

fn send(node: &Node, id: usize, text: &str) -> HttpRequest {
    let ask = node.rest_request("POST", ":send").header("x-ms-client-request-id", &format!("request-{id}"));
    ask.header("content-type", "text/plain").body(text)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_same_request_at_two_gateways_at_once_is_executed_once() {
    let cluster = Cluster::for_scaled_test("");
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let (requests, began) = (scaled_count(50, 1_000), Instant::now());
    for id in 0..requests {
        let [at_a, at_b] = [&a, &b].map(|node| send(node, id, &id.to_string()));
        let (first, second) = tokio::join!(at_a.send(), at_b.send());
        assert_eq!((first.status, second.status), (202, 202));
        assert_ne!(
            first.has_header("x-oncewire-duplicate"),
            second.has_header("x-oncewire-duplicate"),
            "request {id}"
        );
        assert_eq!(ann.read().await["data"], id.to_string());
    }
    ann.expect_quiet().await;
    print_elapsed(&format!("{requests} requests were sent twice and executed once"), began);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn of_two_requests_under_one_strict_id_one_is_refused() {
    let cluster = Cluster::with("idempotency = 'strict'");
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    for id in 0..20 {
        let (at_a, at_b) = (send(&a, id, "a"), send(&b, id, "b"));
        let (first, second) = tokio::join!(at_a.send(), at_b.send());
        let expected = if ann.read().await["data"] == "a" { (202, 409) } else { (409, 202) };
        assert_eq!((first.status, second.status), expected);
    }
    ann.expect_quiet().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn what_is_written_at_one_gateway_is_read_at_the_next() {
    let cluster = Cluster::for_scaled_test("");
    let nodes: [Node; 3] = tokio::join!(cluster.node("a"), cluster.node("b"), cluster.node("c")).into();
    let _ann = nodes[0].reliable("ann").await;
    let (writes, began) = (scaled_count(100, 10_000), Instant::now());
    for write in 0..writes {
        let (method, done, found) = [("PUT", 200, 200), ("DELETE", 204, 404)][write % 2];
        assert_eq!(nodes[write % 3].status(method, "users/ann/groups/g").await, done);
        assert_eq!(nodes[(write + 1) % 3].status("HEAD", "groups/g").await, found, "write {write}");
    }
    print_elapsed(&format!("{writes} writes were read at the next gateway"), began);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_lagging_gateway_does_not_report_a_new_session_as_unknown() {
    let cluster = Cluster::with("hub_shards = 2");
    let (a, (b, link)) = tokio::join!(cluster.node("a"), cluster.node_behind_proxy("b"));
    let _others = (a.reliable("bob").await, b.reliable("cy").await);
    link.stall(Direction::ServerToClient);
    let ann = a.reliable("ann").await.identity();
    let member = format!("groups/g/connections/{}", ann.connection_id);
    let rule = format!("permissions/sendToGroup/connections/{}?targetName=g", ann.connection_id);
    let asks = [
        ("HEAD", "users/ann"),
        ("PUT", "users/ann/groups/g"),
        ("PUT", &member),
        ("PUT", &rule),
        ("HEAD", &rule),
    ];
    let list = b.rest_request("GET", "groups/room/connections");
    let (statuses, listed, mut recovered, ()) = tokio::join!(
        futures_util::future::join_all(asks.map(|(method, path)| b.status(method, path))),
        list.send(),
        b.recover(&ann),
        async {
            wait_quiet_period().await;
            link.resume(Direction::ServerToClient);
        }
    );
    assert_eq!(statuses, [200; 5]);
    assert!(String::from_utf8(listed.body).unwrap().contains(&ann.connection_id));
    recovered.request_ok(publish_no_echo(1, "here")).await;
}
