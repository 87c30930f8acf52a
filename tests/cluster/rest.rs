//! The REST API at any gateway.

use std::time::{Instant, SystemTime};

use oncewire_proxy::Direction;
use serde_json::json;

use super::nodes::*;
use crate::support::*;

fn send(node: &Node, id: usize, text: &str) -> HttpRequest {
    let ask = node
        .rest_request("POST", ":send")
        .header("x-ms-client-request-id", &format!("request-{id}"));
    ask.header("content-type", "text/plain").body(text)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_same_request_at_two_gateways_at_once_is_executed_once() {
    let cluster = Cluster::for_scaled_test("");
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    let requests = scaled_count(50, 1_000);
    let began = Instant::now();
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
    print_elapsed(
        &format!("{requests} requests were sent twice and executed once"),
        began,
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn of_two_requests_under_one_repeatable_id_one_is_refused() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let mut ann = a.reliable("ann").await;
    for id in 0..20 {
        let now = httpdate::fmt_http_date(SystemTime::now());
        let [at_a, at_b] = [send(&a, id, "a"), send(&b, id, "b")].map(|request| {
            request
                .header("repeatability-request-id", &id.to_string())
                .header("repeatability-first-sent", &now)
        });
        let (first, second) = tokio::join!(at_a.send(), at_b.send());
        let expected = if ann.read().await["data"] == "a" {
            (202, 400)
        } else {
            (400, 202)
        };
        assert_eq!((first.status, second.status), expected);
    }
    ann.expect_quiet().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn what_is_written_at_one_gateway_is_read_at_the_next() {
    let cluster = Cluster::for_scaled_test("");
    let nodes: [Node; 3] =
        tokio::join!(cluster.node("a"), cluster.node("b"), cluster.node("c")).into();
    let _ann = nodes[0].reliable("ann").await;
    let writes = scaled_count(100, 10_000);
    let began = Instant::now();
    for write in 0..writes {
        let (method, done, found) = [("PUT", 200, 200), ("DELETE", 204, 404)][write % 2];
        assert_eq!(
            nodes[write % 3].status(method, "users/ann/groups/g").await,
            done
        );
        assert_eq!(
            nodes[(write + 1) % 3].status("HEAD", "groups/g").await,
            found,
            "write {write}"
        );
    }
    print_elapsed(
        &format!("{writes} writes were read at the next gateway"),
        began,
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_lagging_gateway_does_not_report_a_new_session_as_unknown() {
    let cluster = Cluster::start();
    let (a, (b, link)) = tokio::join!(cluster.node("a"), cluster.node_behind_proxy("b"));
    let _others = (a.reliable("bob").await, b.reliable("cy").await);
    link.stall(Direction::ServerToClient);
    let ann = a.reliable("ann").await.identity();
    let member = format!("groups/g/connections/{}", ann.connection_id);
    let rule = format!(
        "permissions/sendToGroup/connections/{}?targetName=g",
        ann.connection_id
    );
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
    assert!(
        String::from_utf8(listed.body)
            .unwrap()
            .contains(&ann.connection_id)
    );
    recovered.request_ok(publish_no_echo(1, "here")).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_lagging_gateway_answers_a_retried_append_with_what_others_have_acknowledged() {
    let cluster = Cluster::start();
    let (a, (b, link)) = tokio::join!(cluster.node("a"), cluster.node_behind_proxy("b"));
    let _others = (a.reliable("bob").await, b.reliable("cy").await);
    let append = async |node: &Node, stream: &str, from: u64| {
        let body = json!({"from": from, "parts": [{"data": from}]});
        node.rest_request("POST", &format!("groups/g/streams/{stream}/:append"))
            .header("content-type", "application/json")
            .body(body.to_string())
            .send()
            .await
    };
    for stream in ["longer", "cancelled"] {
        assert_eq!(append(&b, stream, 1).await.status, 200);
    }

    link.stall(Direction::ServerToClient);
    assert_eq!(append(&a, "longer", 2).await.status, 200);
    let cancel = "groups/g/streams/cancelled/:cancel";
    assert_eq!(a.status("POST", cancel).await, 204);
    let (longer, cancelled, ()) =
        tokio::join!(append(&b, "longer", 1), append(&b, "cancelled", 1), async {
            wait_quiet_period().await;
            link.resume(Direction::ServerToClient);
        });
    assert_eq!(longer.json(), json!({"expected": 3}));
    assert_eq!(cancelled.json()["code"], "Error.Stream.Ended");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_fence_at_one_gateway_holds_at_all_even_if_they_lag() {
    let cluster = Cluster::start();
    let (a, (b, link), c) = tokio::join!(
        cluster.node("a"),
        cluster.node_behind_proxy("b"),
        cluster.node("c")
    );
    let fence = async |node: &Node, id: &str| {
        let response = node
            .rest_request("POST", "producers/p/:fence")
            .header("x-ms-client-request-id", id)
            .send()
            .await;
        assert_eq!(response.status, 200);
        response.json()["producer"].as_str().unwrap().to_owned()
    };
    let old = fence(&a, "old").await;
    let mut ann = c.reliable("ann").await;
    let token = Token::user("zombie").role(&format!("oncewire.producer.{old}"));
    let mut zombie = Connector::new(b.address)
        .token(&token)
        .offer(RELIABLE)
        .open()
        .await
        .unwrap();
    zombie.read_connected().await;
    zombie.request_ok(publish("room", 1, "before")).await;

    link.stall(Direction::ServerToClient);
    let new = fence(&c, "new").await;
    let [stale, early] = [&old, &new].map(|producer| {
        let request = b
            .rest_request("POST", "groups/room/:send")
            .header("content-type", "text/plain");
        request
            .header("x-oncewire-producer", producer)
            .body(producer)
    });
    let (stale, early, (), ()) = tokio::join!(
        stale.send(),
        early.send(),
        zombie.request_refused(publish("room", 2, "zombie"), "Stale"),
        async {
            wait_quiet_period().await;
            link.resume(Direction::ServerToClient);
        }
    );
    assert_eq!(
        (stale.status, stale.header("x-ms-error-code"), early.status),
        (409, "Error.Producer.Fenced", 202)
    );
    assert_eq!(fence(&b, "old").await, old);
    let mut moved = a.recover(&zombie.identity()).await;
    moved
        .request_refused(publish("room", 2, "zombie"), "Stale")
        .await;
    let received = ann.drain().await;
    assert_eq!(
        Vec::from_iter(received.iter().map(|message| &message["data"])),
        ["before", &new]
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn three_gateways_publish_transactions_and_message_ids_once_and_agree_on_the_audit() {
    let cluster = Cluster::start();
    let nodes: [Node; 3] =
        tokio::join!(cluster.node("a"), cluster.node("b"), cluster.node("c")).into();
    let mut ann = nodes[0].reliable("ann").await;
    let mut bob = nodes[1].session("bob", JSON).await;
    let mut expected = Vec::new();
    for id in (0..10).map(|id| id.to_string()) {
        let body = json!({"messages": [{"group": "room", "data": format!("{id}a")}, {"all": true, "data": format!("{id}b")}]});
        let transactions = nodes.each_ref().map(|node| {
            let request = node
                .rest_request("POST", ":transaction")
                .header("content-type", "application/json");
            request
                .header("x-ms-client-request-id", &id)
                .body(body.to_string())
        });
        let sends = [0, 1, 2].map(|n| {
            send(&nodes[n], n, &id).header("x-webpubsub-metadata-oncewire-message-id", &id)
        });
        for requests in [transactions, sends] {
            let responses =
                futures_util::future::join_all(requests.iter().map(HttpRequest::send)).await;
            assert!(
                responses.iter().all(|response| response.status == 202),
                "{responses:?}"
            );
            assert_eq!(
                responses
                    .iter()
                    .filter(|response| response.has_header("x-oncewire-duplicate"))
                    .count(),
                2
            );
        }
        expected.extend([format!("{id}a"), format!("{id}b"), id]);
    }
    assert_eq!(
        send(&nodes[2], 0, "other")
            .header("x-webpubsub-metadata-oncewire-message-id", "0")
            .send()
            .await
            .status,
        409
    );
    for client in [&mut ann, &mut bob] {
        assert_eq!(
            Vec::from_iter(
                client
                    .drain()
                    .await
                    .into_iter()
                    .map(|mut message| message["data"].take())
            ),
            expected
        );
    }
    ann.send(sequence_ack(20)).await;
    let sums = json!({"published": 30, "suppressed": 40, "owed": 60, "delivered": 60, "acknowledged": 50,
                      "expired": 0, "waiting": 10, "endedUnacknowledged": 0, "balanced": true});
    for node in &nodes {
        // Other gateways learn about acks and duplicates a little later.
        wait_until(async || {
            let audit = node.rest_request("GET", "audit").send().await.json();
            assert_eq!(
                [&audit["published"], &audit["delivered"], &audit["balanced"]],
                [&json!(30), &json!(60), &json!(true)]
            );
            audit == sums
        })
        .await;
    }
    expect_output(
        &mut cluster.command(&["log", "audit"]),
        0,
        &["hub chat: balanced", "suppressed: 40", "waiting: 10"],
    )
    .await;
    expect_output(
        &mut cluster.command(&["log", "audit", "--hub", "nobody"]),
        2,
        &["no hub nobody"],
    )
    .await;
}
