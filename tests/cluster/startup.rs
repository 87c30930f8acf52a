//! Gateway startup: conditions that prevent it, and existing state in NATS.

use std::sync::Arc;

use futures_util::future::{FutureExt, try_join_all};
use oncewire::engine::{Action, Engine, EngineOptions};
use oncewire::gateway::nats_settings;
use oncewire::store::NatsStore;
use oncewire_core::hub::CheckpointConfig;
use oncewire_core::log::{Audience, BootId, HealthStatus, RECORD_VERSION, Selection};
use oncewire_harness::nats::Nats;
use oncewire_protocol::wire::{HubName, UserId};
use serde_json::{Value, json};

use super::nodes::*;
use crate::support::*;

async fn engine_in_this_process(cluster: &Cluster, checkpoints: CheckpointConfig) -> Engine {
    let config = Arc::new(cluster.config());
    let store = Arc::new(
        NatsStore::connect(nats_settings(&config), BootId(1))
            .await
            .unwrap(),
    );
    let options = EngineOptions {
        checkpoint_config: checkpoints,
        ..EngineOptions::default()
    };
    Engine::with_options(config, store, BootId(1), options)
}

fn hub_stream(cluster: &Cluster) -> Value {
    cluster
        .nats
        .request("$JS.API.STREAM.INFO.OW_H_chat", "")
        .unwrap()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn unsafely_configured_nats_servers_are_refused_with_advice() {
    for (server, replicas, said) in [
        (
            "max_payload: 1MB",
            "1",
            "max_payload of 1048576 bytes: raise it",
        ),
        ("jetstream {}", "1", "set `sync_interval: always`"),
        ("", "3", "run three NATS servers"),
        (
            "authorization { user: ann, password: hush }",
            "1",
            "nats_password",
        ),
    ] {
        let cluster = Cluster::on(Nats::start_with(1, server).unwrap(), "");
        expect_output(
            cluster.serve("a").args(["--nats-replicas", replicas]),
            2,
            &[said],
        )
        .await;
    }
}

/// Serves the monitoring page of a NATS server of this version, and returns its URL.
async fn monitor_of_version(version: &str) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let page = json!({
        "server_name": "other",
        "version": version,
        "max_payload": 8388608,
        "jetstream": {"config": {"sync_always": true}},
    });
    let monitor = async move || page.to_string();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(monitor)).into_future());
    url
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_server_that_is_too_old_is_refused() {
    let cluster = Cluster::start();
    let url = monitor_of_version("2.9.10").await;
    expect_output(
        cluster.serve("a").args(["--nats-monitor-url", &url]),
        2,
        &["upgrade it to 2.15.4"],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_server_that_does_not_sync_its_directories_causes_a_warning() {
    let cluster = Cluster::start();
    for (version, is_warned) in [("2.15.3", true), ("2.15.4", false), ("2.16.0", false)] {
        let url = monitor_of_version(version).await;
        let a = Node::start(cluster.serve("a").args(["--nats-monitor-url", &url])).await;
        a.wait_for_log("joined the cluster").await;
        let log = a.log();
        let warning = format!("NATS server other has version {version}, which can lose");
        assert_eq!(log.contains(&warning), is_warned, "{log}");
        a.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_logs_in_and_keeps_the_password_out_of_its_log() {
    let cluster = Cluster::on(
        Nats::start_with(1, "authorization { user: ann, password: hush }").unwrap(),
        "nats_user = 'ann'",
    );
    let a = Node::start(
        cluster
            .serve("a")
            .env("ONCEWIRE_NATS_PASSWORD", "hush")
            .args(["--log", "trace"]),
    )
    .await;
    wait_until(async || a.log().contains("joined the cluster")).await;
    assert!(!a.log().contains("hush"));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_second_gateway_under_a_live_name_is_refused_with_and_without_a_hub() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    // Make sure that a is clearly the older gateway.
    wait_until(async || a.heartbeats().await >= 3).await;
    let said = ["a gateway named a is running", "--node-name"];
    expect_output(&mut cluster.serve("a"), 2, &said).await;
    let mut ann = a.reliable("ann").await;
    expect_output(&mut cluster.serve("a"), 2, &said).await;
    ann.request_ok(publish_no_echo(1, "undisturbed")).await;
}

/// Appends a record of the next version to the hub's log.
fn append_newer_record(cluster: &Cluster) {
    // A record batch: format, batcher id, number 1, no predecessor, and one record with only a version byte.
    let group = [
        &[1][..],
        &[7; 16],
        &1u64.to_le_bytes(),
        &[0; 8],
        &1u32.to_le_bytes(),
        &[RECORD_VERSION + 1],
    ]
    .concat();
    let subject = hub_stream(cluster)["config"]["subjects"][0].take();
    cluster
        .nats
        .request(subject.as_str().unwrap(), str::from_utf8(&group).unwrap())
        .unwrap();
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_joined_just_before_a_newer_record_exits_and_asks_for_an_upgrade() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    a.allow_error("format version");
    a.reliable("ann").await;
    append_newer_record(&cluster);
    let log = a.expect_exit(2).await;
    assert!(log.contains("upgrade it"), "{log}");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_that_can_not_read_the_log_does_not_start() {
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    a.reliable("ann").await;
    a.stop().await;
    append_newer_record(&cluster);
    expect_output(
        &mut cluster.serve("a"),
        2,
        &["newer gateways have written to the hub chat", "upgrade it"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn a_new_gateway_starts_from_checkpoints_when_the_log_was_trimmed() {
    let _capture = LogCapture::start();
    let cluster = Cluster::start();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let bob = a.reliable("bob").await.identity();
    ann.request_ok(publish_no_echo(1, "kept")).await;
    let published = hub_stream(&cluster)["state"]["last_seq"].as_u64();
    let identity = ann.identity();
    drop(ann);
    a.stop().await;

    // The next leader runs in this process, so that it can be configured to checkpoint without waiting for a
    // large log or for 30 seconds.
    let often = CheckpointConfig {
        log_bytes_min: 1,
        log_bytes_per_state_byte: 0,
        shared_pause_ms: 0,
        ..CheckpointConfig::default()
    };
    let leader = engine_in_this_process(&cluster, often).await;
    tokio::spawn(leader.clone().run_cluster_task(0, || HealthStatus::Ready));
    let hub = with_timeout(leader.get_or_create_hub(&HubName::new(HUB).unwrap()))
        .await
        .unwrap();
    wait_until(async || {
        let selection = Selection::unfiltered(Audience::User(UserId::new("nobody")));
        hub.execute(Action::remove(selection, Vec::new()), None)
            .await
            .unwrap();
        hub_stream(&cluster)["state"]["first_seq"].as_u64() > published
    })
    .await;
    leader.close().await.unwrap();

    let b = cluster.node("b").await;
    b.recover(&identity)
        .await
        .request_refused(publish_no_echo(1, "kept"), "Duplicate")
        .await;
    assert_eq!(
        b.recover(&bob).await.drain().await,
        [message(1, "room", "ann", "kept")]
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn settings_incompatible_with_nats_are_refused_before_connecting() {
    let nats = "--store nats --nats-url nats://127.0.0.1:1";
    for (arguments, said) in [
        (
            format!("serve {nats} --nats-replicas 2"),
            "nats_replicas must be 3 or 5",
        ),
        (format!("serve {nats}"), "--allow-unchecked-sync"),
        (
            format!("serve {nats},nats://127.0.0.1:2 --nats-monitor-url http://127.0.0.1:3"),
            "of every server",
        ),
        (
            format!("serve {nats} --durability os"),
            "durability is not supported by the nats store",
        ),
        ("dev --store nats".to_owned(), "use serve --store nats"),
    ] {
        let mut command = tokio::process::Command::new(BINARY);
        expect_output(
            command.args(arguments.split(' ')).kill_on_drop(true),
            2,
            &[said],
        )
        .await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_configured_reconnection_secret_replaces_the_one_in_nats() {
    let cluster = Cluster::start();
    let secret = "a secret that is not kept in NATS at all";
    let with_secret = async |name| {
        Node::start(
            cluster
                .serve(name)
                .env("ONCEWIRE_RECONNECTION_SECRET", secret),
        )
        .await
    };
    let (a, b, without) = tokio::join!(with_secret("a"), with_secret("b"), cluster.node("c"));
    let ann = a.reliable("ann").await.identity();
    wait_until(async || without.log().contains("different reconnection secrets")).await;
    assert_eq!(
        without.recovery_connector(&ann).status().await,
        503,
        "1008 would make the client give its session up"
    );
    wait_until(async || {
        let status = cluster
            .command(&["cluster", "status"])
            .output()
            .await
            .unwrap();
        String::from_utf8_lossy(&status.stdout)
            .contains("sessions can't move between (a, b) and (c)")
    })
    .await;
    b.recover(&ann)
        .await
        .request_ok(publish_no_echo(1, "here"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server"]
async fn a_start_that_came_too_late_is_retried() {
    let _capture = LogCapture::start();
    let cluster = Cluster::with("node_name = 'a'");
    // The engine folds the hub's log, then waits for its first heartbeat. Meanwhile another gateway takes its
    // name and releases it.
    let late = engine_in_this_process(&cluster, CheckpointConfig::default()).await;
    let name = HubName::new(HUB).unwrap();
    let (hub, ()) = tokio::join!(with_timeout(late.get_or_create_hub(&name)), async {
        wait_quiet_period().await;
        let a = cluster.node("a").await;
        a.reliable("ann").await;
        a.stop().await;
        tokio::spawn(late.clone().run_cluster_task(0, || HealthStatus::Ready));
    });
    assert_eq!(
        hub.unwrap()
            .has_sessions(Audience::User(UserId::new("ann")))
            .await,
        Ok(true)
    );
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn creating_a_token_needs_no_nats_password() {
    let cluster = Cluster::with("nats_user = 'ann'");
    expect_output(
        &mut cluster.command(&["token", "--hub", "chat"]),
        0,
        &["/client/hubs/chat"],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn recoveries_for_nonexistent_hubs_do_not_exhaust_the_handshake_limit() {
    let _capture = LogCapture::start();
    let cluster = Cluster::start();
    let engine = engine_in_this_process(&cluster, CheckpointConfig::default()).await;
    tokio::spawn(engine.clone().run_cluster_task(0, || HealthStatus::Ready));
    let [known, invented] = [HUB, "invented"].map(|name| HubName::new(name).unwrap());
    engine.get_or_create_hub(&known).await.unwrap();
    // No lookup completes until this task yields.
    let mut waiting = Vec::from_iter((0..64).map(|_| engine.hub_for_resume(&invented).boxed()));
    assert!(
        waiting
            .iter_mut()
            .all(|recovery| recovery.now_or_never().is_none())
    );
    assert!(matches!(
        engine.hub_for_resume(&invented).now_or_never(),
        Some(Err(_))
    ));
    assert!(matches!(
        engine.hub_for_resume(&known).now_or_never(),
        Some(Ok(Some(_)))
    ));
    assert!(
        try_join_all(waiting)
            .await
            .unwrap()
            .iter()
            .all(Option::is_none)
    );
    assert!(matches!(engine.hub_for_resume(&invented).await, Ok(None)));
}
