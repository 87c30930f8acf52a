//! The delivery audit, over REST and with `oncewire log audit`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use oncewire::config::Durability;
use oncewire::engine::{Action, Engine, EngineOptions, HubRetention};
use oncewire::store::{EmbeddedStore, Store as _};
use oncewire_core::hub::CheckpointConfig;
use oncewire_core::log::{
    Audience, BootId, CheckpointChange, CheckpointKey, ChunkCheckpoint, DeliveryCounts, Offset,
    Selection,
};
use oncewire_protocol::wire::HubName;

use super::*;
use crate::gateway::diagnostics::wait_for_metric_at;

/// Returns a balanced audit with these sums. The others are 0.
fn balanced(sums: Value) -> Value {
    let mut audit = json!({"published": 0, "suppressed": 0, "owed": 0, "delivered": 0, "acknowledged": 0,
                           "expired": 0, "waiting": 0, "endedUnacknowledged": 0, "balanced": true});
    audit
        .as_object_mut()
        .unwrap()
        .extend(sums.as_object().unwrap().clone());
    audit
}

async fn audit(address: SocketAddr, query: &str) -> Value {
    let response = request_at(address, "GET", &format!("audit{query}"))
        .send()
        .await;
    assert_eq!(
        response.status,
        200,
        "{}",
        String::from_utf8_lossy(&response.body)
    );
    response.json()
}

/// Runs `oncewire log audit`, and returns its exit code and standard output.
async fn audit_offline(directory: &Path) -> (Option<i32>, String) {
    let mut command = tokio::process::Command::new(BINARY);
    let output = command
        .args(["log", "audit", "--data-dir"])
        .arg(directory)
        .output()
        .await
        .unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[tokio::test]
async fn a_hub_that_does_not_exist_balances_and_is_not_created() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    assert_eq!(audit(address, "").await, balanced(json!({})));
    let unknown = request_at(address, "GET", "audit?connectionId=nobody");
    assert_eq!(outcome(&unknown).await, "404 Error.Connection.NotExisted");
    assert!(gateway.engine().hub_counts().is_empty());
    let _client = gateway.json("u").await;
    assert_eq!(outcome(&unknown).await, "404 Error.Connection.NotExisted");
    for query in ["connectionId=", "connectionId=a&connectionId=b"] {
        assert_eq!(
            outcome(&request_at(address, "GET", &format!("audit?{query}"))).await,
            "400 Error.BadRequest"
        );
    }
}

/// Publishes five messages to three sessions, and repeats two of the requests. One session acknowledges some,
/// and one is closed. Returns the first, and the hub's audit.
async fn exchange_messages(address: SocketAddr) -> (Socket, Value) {
    let mut ann = member_at(address, RELIABLE, Token::user("ann")).await;
    let mut bob = member_at(address, RELIABLE, Token::user("bob")).await;
    let closed = member_at(address, RELIABLE, Token::user("cy")).await;
    let mut without_echo = publish("g", 1, "1");
    without_echo["noEcho"] = true.into();
    bob.request_ok(without_echo.clone()).await;
    bob.request_refused(without_echo, "Duplicate").await;
    let send = text_request(address, ":send", "2").header("x-ms-client-request-id", "2");
    assert_eq!(
        [outcome(&send).await, outcome(&send).await],
        ["202", "202 duplicate"]
    );
    let messages = json!([{"group": "g", "data": 3}, {"user": "ann", "data": 4}, {"group": "empty", "data": 5}]);
    assert_eq!(
        outcome(&transaction_request(
            address,
            &json!({"messages": messages})
        ))
        .await,
        "202"
    );
    assert_eq!(ann.drain().await.len(), 4);
    ann.send(sequence_ack(3)).await;
    ann.expect_quiet().await;
    request_at(
        address,
        "DELETE",
        &format!("connections/{}", id_of(&closed)),
    )
    .send()
    .await;
    let sums = json!({"published": 5, "suppressed": 2, "owed": 9, "delivered": 9, "acknowledged": 3,
                      "waiting": 3, "endedUnacknowledged": 3});
    (ann, balanced(sums))
}

#[tokio::test]
async fn the_sums_follow_the_messages() {
    let gateway = Gateway::start().await;
    let (ann, expected) = exchange_messages(gateway.address()).await;
    assert_eq!(audit(gateway.address(), "").await, expected);
    let sums = json!({"published": 5, "suppressed": 2, "owed": 4, "delivered": 4, "acknowledged": 3, "waiting": 1});
    assert_eq!(
        audit(gateway.address(), &format!("?connectionId={}", id_of(&ann))).await,
        balanced(sums)
    );
}

#[tokio::test]
async fn the_sums_survive_a_restart_and_a_kill_and_are_the_same_offline() {
    let mut gateway = Site::start(Store::Disk, "").await;
    let (_, expected) = exchange_messages(gateway.address()).await;
    // A crash may forget the last second of acks and duplicates, but a shutdown logs them.
    gateway.gateways[0].stop().await.unwrap();
    let (code, text) = audit_offline(&gateway.data_dir()).await;
    let lines = "hub chat: balanced\n  published: 5\n  suppressed: 2\n  owed: 9\n  delivered: 9\n  acknowledged: 3\n  \
                 expired: 0\n  waiting: 3\n  endedUnacknowledged: 3\n";
    assert_eq!((code, text.as_str()), (Some(0), lines));
    gateway.restart().await;
    assert_eq!(audit(gateway.address(), "").await, expected);
    gateway.crash().await;
    assert_eq!(audit(gateway.address(), "").await, expected);
}

#[tokio::test]
async fn messages_that_expire_or_reach_an_unreliable_client_are_accounted_for() {
    let gateway = Gateway::start().await;
    let away = gateway.reliable("away").await;
    let identity = away.identity();
    away.close(4000).await;
    let mut unreliable = gateway.json("u").await;
    send_text(&gateway, "users/away/:send?messageTtlSeconds=1", "expires").await;
    send_text(&gateway, ":send", "stays").await;
    assert_eq!(texts(&mut unreliable).await, ["stays"]);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let mut back = gateway.recover(&identity).await;
    assert_eq!(texts(&mut back).await, ["stays"]);
    let sums = json!({"published": 2, "owed": 3, "delivered": 3, "acknowledged": 1, "expired": 1, "waiting": 1});
    assert_eq!(audit(gateway.address(), "").await, balanced(sums));
}

/// Stores a hub whose checkpoint says that two messages were owed to an ended session, but never delivered.
async fn store_unbalanced_hub(store: Arc<EmbeddedStore>) {
    let _capture = LogCapture::start();
    let name = HubName::new(HUB).unwrap();
    let options = EngineOptions {
        checkpoint_config: CheckpointConfig {
            log_bytes_min: 500,
            log_bytes_per_state_byte: 0,
            ..Default::default()
        },
        hub_retention: HubRetention {
            close_after: Duration::ZERO,
            ..Default::default()
        },
        ..Default::default()
    };
    let engine = Engine::with_options(Arc::default(), store.clone(), BootId(1), options);
    let hub = engine.get_or_create_hub(&name).await.unwrap();
    while engine.counters().metrics.checkpoints.get() == 0 {
        let remove = Action::remove(Selection::unfiltered(Audience::All), Vec::new());
        hub.execute(remove, None).await.unwrap();
    }
    drop(hub);
    while engine.try_get_hub(&name).unwrap().is_some() {
        engine.sweep_hubs().await;
    }
    let log = store.open(&name).await.unwrap();
    let covered_offset = log.load_checkpoints("hub").try_concat().await.unwrap()[0]
        .1
        .covered_offset;
    let ended_counts = Some(DeliveryCounts {
        owed: 2,
        imbalance: 2,
        ..DeliveryCounts::default()
    });
    let bytes = ChunkCheckpoint {
        ended_counts,
        ..ChunkCheckpoint::default()
    }
    .encode();
    let change = CheckpointChange::Save {
        key: CheckpointKey::Chunk(7),
        covered_offset,
        bytes,
    };
    log.checkpoint(Offset(0), vec![change.with_string_key()])
        .await
        .unwrap();
    store
        .close_hub(&name, oncewire::engine::wall_clock())
        .await
        .unwrap();
}

#[tokio::test]
async fn an_imbalance_is_reported_everywhere() {
    let directory = tempfile::tempdir().unwrap();
    let store = Arc::new(EmbeddedStore::open(directory.path(), |_| Durability::Os).unwrap());
    with_timeout(store_unbalanced_hub(store.clone())).await;
    let gateway = Gateway::with_store(store, |config| config.metrics = true).await;
    wait_for_metric_at(
        gateway.address(),
        r#"oncewire_audit_imbalance{hub="chat"} 0"#,
    )
    .await;
    // The periodic check finds it without a request.
    let hub = gateway
        .engine()
        .get_or_create_hub(&HubName::new(HUB).unwrap())
        .await
        .unwrap();
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(61)).await;
    tokio::time::resume();
    wait_for_metric_at(
        gateway.address(),
        r#"oncewire_audit_imbalance{hub="chat"} 2"#,
    )
    .await;
    drop(hub);
    assert_eq!(
        audit(gateway.address(), "").await,
        balanced(json!({"owed": 2, "balanced": false}))
    );
    gateway.shut_down().await;
    let (code, text) = audit_offline(directory.path()).await;
    assert!(
        code == Some(1) && text.starts_with("hub chat: NOT balanced, by 2\n"),
        "{code:?} {text}"
    );
}
