//! Features that need records of version 2, in a cluster whose gateways have just started or are of an older build.

use std::sync::Arc;

use oncewire::gateway::nats_settings;
use oncewire::store::{NatsStore, Store};
use oncewire_core::log::{
    Body, BootId, ClusterRecord, FIRST_RECORD_VERSION, Heartbeat, NodeName, NodeStatus, Proposer,
    Record, Time,
};
use serde_json::json;

use super::nodes::*;
use crate::support::*;

fn hidden_client(gateway: &Node) -> Connector {
    let token = Token::user("hilda").role("oncewire.hidden").group("room");
    Connector::new(gateway.address)
        .token(&token)
        .offer(RELIABLE)
}

async fn send_json(gateway: &Node, method: &'static str, path: &str, body: &str) -> u16 {
    let request = gateway.rest_request(method, path);
    let request = request.header("content-type", "application/json");
    request.body(body).send().await.status
}

/// Sends each request only once, because a retry could outlast the time in which a gateway is unsure of the others.
async fn expect_features_of_version_two(gateway: &Node) {
    let mut hilda = hidden_client(gateway).open().await.unwrap();
    hilda.read_connected().await;
    let identity = hilda.identity();
    let members = gateway.rest_request("GET", "groups/room/connections");
    assert_eq!(members.send().await.json()["value"], json!([]));
    hilda.cut();

    let latest = "groups/room/:send?latest=true";
    for value in ["1", "2"] {
        assert_eq!(send_json(gateway, "POST", latest, value).await, 202);
    }
    let mut hilda = gateway.recover(&identity).await;
    assert_eq!(hilda.read().await["data"], 2);

    let queue = r#"{"groups": ["jobs"]}"#;
    assert!(send_json(gateway, "PUT", "subscriptions/jobs", queue).await < 300);
    let purge = "subscriptions/jobs/:purge?state=dead";
    let keys = r#"{"keys": []}"#;
    assert_eq!(send_json(gateway, "POST", purge, keys).await, 200);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_has_every_feature_as_soon_as_it_is_ready() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    expect_features_of_version_two(&a).await;
    let b = cluster.node("b").await;
    expect_features_of_version_two(&b).await;
}

/// Stores a heartbeat of a gateway that reads only the first version.
async fn append_old_heartbeat(store: &NatsStore) {
    let heartbeat = Heartbeat {
        node: NodeName::new("old").unwrap(),
        number: 1,
        status: NodeStatus {
            record_version: FIRST_RECORD_VERSION,
            ..NodeStatus::default()
        },
    };
    let record = Record {
        key: Proposer::first_key(BootId(1)),
        time: Time::default(),
        sequence_ack: None,
        body: Body::Cluster(ClusterRecord::Heartbeat(Box::new(heartbeat))),
        producer: None,
        token: None,
        overtaken: Box::default(),
    };
    let log = store.cluster().unwrap().log();
    log.append(vec![Arc::new(record)]).await.unwrap();
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hidden_client_waits_until_a_gateway_that_would_show_it_is_upgraded() {
    let cluster = Cluster::start();
    let settings = nats_settings(&cluster.config());
    let old = NatsStore::connect(settings, BootId(1)).await.unwrap();
    repeat_until_conclusive(async || {
        append_old_heartbeat(&old).await;
        let gateway = cluster.node("a").await;
        let status = hidden_client(&gateway).status().await;
        // The stored heartbeat counts only until the gateway has read ten of its own.
        if gateway.heartbeats().await >= 10 {
            gateway.stop().await;
            return false;
        }
        assert_eq!(status, 503);
        gateway.reliable("ann").await;

        let _upgraded = cluster.node("old").await;
        hidden_client(&gateway).open_until_served().await.unwrap();
        true
    })
    .await;
}
