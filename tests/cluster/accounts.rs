//! NATS accounts with limits on connections, on streams and on the size of messages.

use std::sync::Arc;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use oncewire::gateway::nats_settings;
use oncewire::store::{CheckpointChange, NatsStore, Store, StoreErrorCause};
use oncewire_core::log::{
    Body, BootId, CheckpointKey, HistoryRecord, MessageRecord, Offset, Proposer, Published, Record,
    Time,
};
use oncewire_harness::nats::Nats;
use oncewire_protocol::wire::{HubName, Metadata, Payload, PayloadKind};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::nodes::*;
use super::operator::Operator;
use crate::support::*;

pub fn account(jetstream: &str, max_payload: usize) -> String {
    format!(
        "accounts {{ APP {{ jetstream {{ {jetstream} }}, limits {{ max_payload: {max_payload} }}, \
         users: [{{ user: app, password: app }}] }} }}\nno_auth_user: app\nauthorization {{ timeout: 180 }}\n"
    )
}

fn stream_config(cluster: &Cluster, name: &str) -> Value {
    cluster
        .nats
        .request(&format!("$JS.API.STREAM.INFO.OW_{name}"), "")
        .unwrap()["config"]
        .take()
}

async fn send_json(node: &Node, method: &'static str, path: &str, body: Value) -> HttpResponse {
    node.rest_request(method, path)
        .header("content-type", "application/json")
        .body(body.to_string())
        .send()
        .await
}

async fn open_hub(node: &Node, hub: &str) -> u16 {
    Connector::new(node.address)
        .hub(hub)
        .token(&Token::user("bob"))
        .offer(RELIABLE)
        .status()
        .await
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn streams_get_max_bytes_if_required_and_a_full_one_refuses_and_loses_nothing() {
    let servers = scaled_count(1, 3);
    let limits = format!(
        "max_bytes_required: true, max_file: {}MB, disk_max_stream_bytes: 6MB, max_consumers: 1",
        64 * servers
    );
    let cluster = Cluster::on(
        Nats::start_with(servers, &account(&limits, 2 << 20)).unwrap(),
        "",
    );
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    let away = a.reliable("away").await.identity();
    for name in ["H_chat", "CHECKPOINTS", "KEYS"] {
        let config = stream_config(&cluster, name);
        assert!(
            config["discard"] == "new" && config["max_bytes"].as_i64() > Some(0),
            "{config}"
        );
    }

    ann.request_ok(publish_no_echo(1, "before")).await;
    let text = "x".repeat(300_000);
    let mut ack_id = 2;
    while ann.request_ack(publish("nobody", ack_id, &text)).await == success(ack_id) {
        ack_id += 1;
        assert!(ack_id < 1_000, "nothing was refused");
    }
    a.wait_for_log("and any max_bytes of its stream").await;
    wait_until(async || ann.request_ack(publish("nobody", ack_id, &text)).await == success(ack_id))
        .await;
    publish_until_stored(&mut ann, ack_id + 1, "after").await;
    a.kill().await;
    let a = cluster.node("a").await;
    let messages = [
        message(1, "room", "ann", "before"),
        message(2, "room", "ann", "after"),
    ];
    assert_eq!(a.recover(&away).await.drain().await, messages);
}

fn record(body: Body) -> Arc<Record> {
    let key = Proposer::first_key(BootId(1));
    Arc::new(Record {
        key,
        time: Time(1),
        sequence_ack: None,
        body,
        producer: None,
        token: None,
        overtaken: Box::default(),
    })
}

pub fn published(bytes: usize) -> Arc<Record> {
    record(Body::Message(MessageRecord::Published(Published {
        publisher: None,
        user_id: None,
        groups: Vec::new(),
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Binary,
            bytes: vec![7; bytes].into(),
        },
        metadata: Metadata::default(),
        client: None,
        is_latest: false,
        has_receipt: false,
        clears_suspects: false,
    })))
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_burst_leaves_room_for_the_records_that_free_space() {
    let limits = account("max_bytes_required: true, max_file: 256MB", 2 << 20);
    let cluster = Cluster::on(Nats::start_with(1, &limits).unwrap(), "");
    let store = NatsStore::connect(nats_settings(&cluster.config()), BootId(1))
        .await
        .unwrap();
    let log = store.open(&HubName::new(HUB).unwrap()).await.unwrap();
    assert_eq!(stream_config(&cluster, "H_chat")["max_bytes"], 8 << 20);

    // The first append is too large by itself, and the third after the second.
    let appends = [7, 3, 3, 1].map(|count| log.append(vec![published(1_000_000); count]));
    let causes = join_all(appends)
        .await
        .into_iter()
        .map(|outcome| outcome.err().map(|error| error.cause));
    let full = Some(StoreErrorCause::LogFull { bytes_max: 4 << 20 });
    assert_eq!(Vec::from_iter(causes), [full.clone(), None, full, None]);
    log.append(vec![record(Body::History(HistoryRecord::LogStart(
        Offset(1),
    )))])
    .await
    .unwrap();
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_small_stream_refuses_a_message_that_it_could_not_deliver_to_a_worker() {
    let limits = account(
        "max_bytes_required: true, max_file: 256MB, disk_max_stream_bytes: 2MB",
        2 << 20,
    );
    let cluster = Cluster::on(Nats::start_with(1, &limits).unwrap(), "");
    let a = cluster.node("a").await;
    send_json(
        &a,
        "PUT",
        "subscriptions/jobs",
        json!({ "groups": ["room"] }),
    )
    .await;
    for (bytes, status) in [(800_000, 413), (200_000, 202)] {
        let response = send_json(&a, "POST", "groups/room/:send", json!("x".repeat(bytes))).await;
        assert_eq!(response.status, status, "{bytes}");
    }
    let pulled = a
        .rest_request("POST", "subscriptions/jobs/:pull")
        .send()
        .await
        .json();
    assert_eq!(
        pulled["value"][0]["data"].as_str().map(str::len),
        Some(200_000)
    );

    let mut ann = a.reliable("ann").await;
    ann.send(publish_no_echo(1, &"x".repeat(800_000))).await;
    let mut event = ann.next().await;
    while matches!(&event, Event::Message(message) if message["event"] == "disconnected") {
        event = ann.next().await;
    }
    assert!(matches!(event, Event::Close(1009, _)));
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn retention_and_backlogs_fit_a_stream_that_got_less_than_its_share() {
    let limits = account("max_bytes_required: true, max_file: 1024MB", 2 << 20);
    let settings = "log_retention_seconds = 3600";
    let cluster = Cluster::on(Nats::start_with(1, &limits).unwrap(), settings);
    // This leaves 3 MiB beside the three streams that all hubs share.
    let other = json!({ "name": "OTHER", "max_bytes": 697 << 20 });
    cluster
        .nats
        .request("$JS.API.STREAM.CREATE.OTHER", &other.to_string())
        .unwrap();
    let a = cluster.node("a").await;
    let mut ann = a.reliable("ann").await;
    assert_eq!(stream_config(&cluster, "H_chat")["max_bytes"], 2 << 20);

    // The stream of pages needs room too.
    cluster
        .nats
        .request("$JS.API.STREAM.DELETE.OTHER", "")
        .unwrap();
    let settings = json!({ "groups": ["room"] });
    let created = send_json(&a, "PUT", "subscriptions/jobs", settings).await;
    let pages_bytes_max = stream_config(&cluster, "PAGES")["max_bytes"].as_u64();
    assert_eq!(
        created.json()["backlogBytesMax"],
        pages_bytes_max.unwrap() / 4
    );

    // The backlog is larger than the hub's log may become.
    for ack_id in 1..=30 {
        publish_until_stored(&mut ann, ack_id, &"x".repeat(50_000)).await;
    }
    let status = a.rest_request("GET", "subscriptions/jobs").send().await;
    assert_eq!(status.json()["waiting"], 30);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn the_shared_streams_leave_room_for_a_hub_on_a_server_of_unknown_size() {
    let limits = account("max_bytes_required: true", 2 << 20)
        + "jetstream { sync_interval: always, max_file_store: 1GB }";
    let cluster = Cluster::on(
        Nats::start_with(1, &limits).unwrap(),
        "allow_unchecked_sync = true",
    );
    let config = std::fs::read_to_string(&cluster.config).unwrap();
    std::fs::write(&cluster.config, config.replace("nats_monitor_urls", "#")).unwrap();
    cluster
        .node("a")
        .await
        .reliable("ann")
        .await
        .request_ok(publish_no_echo(1, "stored"))
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_max_bytes_that_deletes_old_messages_is_refused() {
    let limits = account("max_bytes_required: true", 2 << 20);
    let cluster = Cluster::on(Nats::start_with(1, &limits).unwrap(), "");
    cluster.node("a").await.stop().await;
    let mut config = stream_config(&cluster, "CHECKPOINTS");
    config["discard"] = json!("old");
    cluster
        .nats
        .request("$JS.API.STREAM.UPDATE.OW_CHECKPOINTS", &config.to_string())
        .unwrap();
    expect_output(
        &mut cluster.serve("a"),
        2,
        &["OW_CHECKPOINTS has max_bytes"],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_hub_beyond_the_limits_of_a_tier_is_refused_with_advice() {
    let operator = Operator::new();
    let credentials = NamedTempFile::new().unwrap();
    std::fs::write(credentials.path(), operator.credentials(0)).unwrap();
    let cluster_with = |tier: &str, mebibytes: u64, streams: i64| {
        let limits = json!({ "disk_storage": mebibytes << 20, "streams": streams, "max_bytes_required": true });
        let configuration = operator.configuration(json!({ "tiered_limits": { tier: limits } }));
        Cluster::on(
            Nats::start_with(1, &configuration).unwrap(),
            &format!("nats_credentials = {:?}", credentials.path()),
        )
    };
    for (mebibytes, streams, advice) in [(12, -1, "can't reserve"), (1_000, 4, "raise max_streams")]
    {
        let cluster = cluster_with("R1", mebibytes, streams);
        let a = cluster.node("a").await;
        let mut ann = a.reliable("ann").await;
        assert_eq!(open_hub(&a, "second").await, 503);
        a.wait_for_log(advice).await;
        publish_until_stored(&mut ann, 1, "undisturbed").await;
    }
    expect_output(
        &mut cluster_with("R3", 1_000, -1).serve("a"),
        2,
        &["set nats_replicas to a tier"],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_start_fails_with_advice_if_the_max_payload_of_the_account_is_too_small() {
    let nats = || Nats::start_with(1, &account("", 524_288)).unwrap();
    let said = [
        "account or user has a max_payload of 524288",
        "message_bytes_max to 458752",
    ];
    expect_output(&mut Cluster::on(nats(), "").serve("a"), 2, &said).await;
    let cluster = Cluster::on(nats(), "message_bytes_max = 458752");
    let a = cluster.node("a").await;
    a.reliable("ann")
        .await
        .request_ok(publish_no_echo(1, &"x".repeat(458_000)))
        .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_lowered_max_payload_refuses_large_messages_for_good_and_a_raised_one_is_noticed() {
    let large = "x".repeat(600_000);
    for (extra, high) in [
        (account("", 2_000_000), "max_payload: 2000000"),
        (String::new(), "max_payload: 8MB"),
    ] {
        let mut cluster = Cluster::on(Nats::start_with(1, &extra).unwrap(), "");
        let a = cluster.node("a").await;
        a.allow_error("the max_payload of NATS is too small");
        let mut ann = a.reliable("ann").await;
        let mut bob = a.reliable("bob").await;
        assert_eq!(
            send_json(
                &a,
                "PUT",
                "subscriptions/jobs",
                json!({ "groups": ["jobs"], "ackWaitSeconds": 3600 })
            )
            .await
            .status,
            201
        );
        ann.request_ok(publish("jobs", 1, &large)).await;

        cluster
            .nats
            .edit_configuration(0, high, "max_payload: 524288")
            .unwrap();
        cluster.nats.reload(0).unwrap();
        // This message reveals the limit, unless a reconnect has done so.
        ann.send(publish_no_echo(2, &large)).await;
        let mut event = ann.next().await;
        if matches!(&event, Event::Message(ack) if ack["error"]["name"] == "InternalServerError") {
            ann.send(publish_no_echo(2, &large)).await;
        } else {
            assert!(
                matches!(&event, Event::Close(1009, _))
                    || matches!(&event, Event::Message(m) if m["event"] == "disconnected")
            );
        }
        while !matches!(event, Event::Close(..)) {
            event = ann.next().await;
        }
        assert!(matches!(event, Event::Close(1009, _)));
        assert_eq!(
            send_json(&a, "POST", ":send", json!(large)).await.status,
            413
        );
        publish_until_stored(&mut a.reliable("cid").await, 1, "small").await;
        assert_eq!(bob.drain().await, [message(1, "room", "cid", "small")]);
        a.wait_for_log("the max_payload of NATS is too small").await;
        let pull = async || {
            let response = a
                .rest_request("POST", "subscriptions/jobs/:pull?waitSeconds=1")
                .send()
                .await;
            response.status == 200 && response.json()["value"][0]["data"] == large.as_str()
        };
        assert!(!pull().await);

        cluster
            .nats
            .edit_configuration(0, "max_payload: 524288", high)
            .unwrap();
        cluster.nats.reload(0).unwrap();
        wait_until(pull).await;
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_checkpoint_is_split_again_when_max_payload_is_lowered() {
    let mut cluster = Cluster::start();
    let store = NatsStore::connect(nats_settings(&cluster.config()), BootId(1))
        .await
        .unwrap();
    let log = store.open(&HubName::new(HUB).unwrap()).await.unwrap();
    cluster.nats.edit_configuration(0, "8MB", "200000").unwrap();
    cluster.nats.reload(0).unwrap();
    let content = bytes::Bytes::from_iter((0..600_000).map(|index| (index % 251) as u8));
    let save = |key: String, bytes| {
        vec![CheckpointChange::Save {
            key,
            covered_offset: Offset(1),
            bytes,
        }]
    };
    // The first write fails if it reveals the limit. The next one then finishes it.
    let _ = log
        .checkpoint(Offset(1), save("large".to_owned(), content.clone()))
        .await;
    wait_until(async || {
        log.checkpoint(
            Offset(1),
            save(CheckpointKey::Hub.to_string(), "hub".into()),
        )
        .await
        .is_ok()
    })
    .await;
    let parts: Vec<_> = log.load_checkpoints("large").try_concat().await.unwrap();
    assert!(parts.len() == 1 && parts[0].1.bytes == content);
}

/// Returns the number of gateways' connections to all servers.
fn count_connections(nats: &Nats) -> usize {
    let count = |index| {
        let page = nats.monitor_page(index, "connz").unwrap();
        page.matches(r#""name": "oncewire"#).count()
    };
    (0..nats.urls().len()).map(count).sum()
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_beyond_max_connections_of_the_account_names_the_limit() {
    let limits = account("", 2 << 20).replace("limits {", "limits { max_connections: 8,");
    let cluster = Cluster::on(Nats::start_with(3, &limits).unwrap(), "");
    let _a = cluster.node("a").await;
    wait_until(async || count_connections(&cluster.nats) == 4).await;
    let _b = cluster.node("b").await;
    wait_until(async || count_connections(&cluster.nats) == 8).await;
    expect_output(&mut cluster.serve("c"), 1, &["raise max_connections"]).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_beyond_max_connections_of_the_server_names_the_limit() {
    let cluster = Cluster::on(Nats::start_with(1, "max_connections: 2").unwrap(), "");
    let _gateways = cluster.pair().await;
    assert_eq!(count_connections(&cluster.nats), 2);
    expect_output(&mut cluster.serve("c"), 1, &["raise max_connections"]).await;
}
