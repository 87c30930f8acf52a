//! The pages of subscriptions, which all gateways share through one stream.

use serde_json::{Value, json};

use super::nodes::*;
use crate::gateway::rest::subscriptions::{Api, data_of, key_of};
use crate::support::*;

fn hub_stream_state(cluster: &Cluster) -> Value {
    let info = cluster.nats.request("$JS.API.STREAM.INFO.OW_H_chat", "");
    info.unwrap()["state"].take()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn jobs_that_the_log_no_longer_has_survive_a_kill_of_the_leader() {
    let cluster = Cluster::for_scaled_test("");
    // A small log is trimmed after little traffic.
    let settings = cluster.settings().replace("268435456", "16777216");
    std::fs::write(&cluster.config, settings).unwrap();
    let (a, b) = cluster.pair().await;
    let leader = Api::new([a.address]);
    let other = Api::new([b.address]);
    // The gateway that creates a hub leads it.
    leader.create("jobs", json!({"groups": ["in"]})).await;
    let large = "l".repeat(900_000);
    leader
        .publish("in", &["dead", "first", &large, "last"])
        .await;
    let rejection = json!({"outcome": "deadLetter", "reason": "why"});
    other
        .settle_all(&other.take("jobs", 1).await, rejection)
        .await;
    let listed = other.list("jobs", "waiting").await;

    let published = hub_stream_state(&cluster)["last_seq"].as_u64();
    let chat = "x".repeat(20_000);
    wait_until(async || {
        // The log may be full until it is trimmed.
        leader.send("chat", &chat).await;
        hub_stream_state(&cluster)["first_seq"].as_u64() > published
    })
    .await;
    a.kill().await;

    let jobs = other.take("jobs", 3).await;
    assert!(data_of(&jobs) == ["first", &large, "last"]);
    for (job, entry) in jobs.iter().zip(&listed) {
        assert_eq!(entry["key"], key_of(job));
    }
    // This gateway has never seen the records of the jobs.
    let c = cluster.node("c").await;
    let dead = Api::new([c.address]).list("jobs", "dead").await;
    assert_eq!([&dead[0]["data"], &dead[0]["reason"]], ["dead", "why"]);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_deleted_stream_of_pages_is_reported_until_its_jobs_are_given_up() {
    let cluster = Cluster::start();
    let (a, b) = cluster.pair().await;
    let api = Api::new([a.address, b.address]);
    api.create_paged("jobs", &["lost", "lost too"]).await;
    api.publish("in", &["kept"]).await;
    cluster
        .nats
        .request("$JS.API.STREAM.DELETE.OW_PAGES", "")
        .unwrap();

    assert!(api.pull("jobs", 1).await.is_empty());
    api.wait_for("jobs", json!({"lost": 2, "waiting": 3})).await;
    let metric = r#"oncewire_subscription_lost_messages{hub="chat",subscription="jobs"} 2.0"#;
    a.wait_for_line("/metrics", metric).await;
    let degraded = r#"{"status":"degraded"}"#;
    for node in [&a, &b] {
        node.wait_for_line("/api/health", degraded).await;
    }
    expect_output(&mut cluster.command(&["log", "verify"]), 1, &["jobs"]).await;

    assert_eq!(api.purge("jobs", "lost").await, 2);
    assert_eq!(api.take_one("jobs").await["data"], "kept");
    b.wait_for_line("/api/health", "").await;
    expect_output(&mut cluster.command(&["log", "verify"]), 0, &[]).await;
    api.create_paged("later", &["paged again"]).await;
    assert_eq!(api.take_one("later").await["data"], "paged again");
}
