//! What the leader of a hub saves in NATS, and what can be read of it without the hub's log.

use oncewire::gateway::nats_settings;
use oncewire::store::NatsStore;
use oncewire_core::hub::{RepairError, StoredParts};
use oncewire_core::log::{
    BootId, CheckpointChange, CheckpointKey, DefinitionsCheckpoint, Offset, Time,
};
use oncewire_protocol::wire::HubName;
use oncewire_soak::Request;
use serde_json::json;

use super::nodes::*;
use crate::support::{HUB, wait_until, with_timeout};

async fn saved_parts(cluster: &Cluster) -> StoredParts {
    let settings = nats_settings(&cluster.config());
    let store = NatsStore::connect_as_tool(settings).await.unwrap();
    store
        .saved_parts(&HubName::new(HUB).unwrap())
        .await
        .unwrap()
}

/// Returns the numbers of subscriptions and of revocations that the hub would keep if it were emptied.
async fn kept(cluster: &Cluster) -> Result<(usize, usize), RepairError> {
    let parts = saved_parts(cluster).await;
    let end = Offset(parts.covered_end().0 + 1);
    for change in parts.into_emptied(end, BootId(1), Time(0))? {
        if let CheckpointChange::Save { key, bytes, .. } = change
            && key == CheckpointKey::Definitions
        {
            let definitions = DefinitionsCheckpoint::decode(bytes).unwrap();
            let revocations = definitions.revocations.users.len();
            return Ok((definitions.subscriptions.len(), revocations));
        }
    }
    panic!("there are no definitions");
}

async fn subscribe(node: &Node, name: &str) {
    let request = Request::new("PUT", HUB, &format!("subscriptions/{name}"));
    let request = request.json(&json!({"groups": ["jobs"]}));
    assert_eq!(with_timeout(request.send(node.address)).await.0, 201);
}

fn lose(cluster: &Cluster, operation: &str, stream: &str) {
    let subject = format!("$JS.API.STREAM.{operation}.{stream}");
    assert_eq!(cluster.nats.request(&subject, "").unwrap()["success"], true);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn subscriptions_and_revocations_outlast_their_leader_and_their_log() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    subscribe(&a, "first").await;
    assert_eq!(a.status("POST", "users/ann/:revokeTokens").await, 204);
    wait_until(async || kept(&cluster).await == Ok((1, 1))).await;
    a.kill().await;

    let a = cluster.node("a").await;
    assert_eq!(kept(&cluster).await, Ok((1, 1)));
    subscribe(&a, "second").await;
    wait_until(async || kept(&cluster).await == Ok((2, 1))).await;
    a.kill().await;
    lose(&cluster, "DELETE", "OW_H_chat");
    assert_eq!(kept(&cluster).await, Ok((2, 1)));

    for operation in ["PURGE", "DELETE"] {
        lose(&cluster, operation, "OW_CHECKPOINTS");
        assert_eq!(kept(&cluster).await, Err(RepairError::NoDefinitions));
    }
    let mut remove = cluster.command(&["log", "remove", "--hub", HUB]);
    expect_output(&mut remove, 0, &["removed"]).await;
    let a = cluster.node("a").await;
    drop(a.reliable("ann").await);
    wait_until(async || kept(&cluster).await == Ok((0, 0))).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_leader_that_stops_saves_a_checkpoint_and_a_hub_without_definitions_loses_none() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    drop(a.reliable("ann").await);
    a.stop().await;
    // The definitions, the chunk with the session, and the hub part.
    let mut inspect = cluster.command(&["log", "inspect"]);
    expect_output(&mut inspect, 0, &["checkpoints: 3,"]).await;

    lose(&cluster, "DELETE", "OW_H_chat");
    lose(&cluster, "PURGE", "OW_CHECKPOINTS");
    assert_eq!(kept(&cluster).await, Ok((0, 0)));
}
