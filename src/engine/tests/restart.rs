//! Restarts of the engine on the same data directory.

use std::path::Path;

use oncewire_core::hub::CheckpointConfig;
use oncewire_core::log::{Audience, CheckpointError};
use tempfile::TempDir;

use super::*;
use crate::config::Durability;
use crate::store::conformance::CheckpointLookup;
use crate::store::{CheckpointChange, EmbeddedStore};

/// Writes checkpoints after every few records.
pub(super) const FREQUENT_CHECKPOINTS: CheckpointConfig = CheckpointConfig {
    log_bytes_min: 2_000,
    log_bytes_per_state_byte: 0,
    idle_log_bytes_min: u64::MAX,
    idle_delay_ms: 60_000,
    change_delay_ms: None,
    retry_ms: 0,
    shared_pause_ms: 0,
    log_bytes_max: u64::MAX,
    write_bytes: 500,
    step_chunks: 1024,
    step_bytes: 1 << 20,
};

/// Long enough for any step on a busy machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn store(directory: &Path) -> EmbeddedStore {
    let opened = async {
        loop {
            // A dropped engine unlocks the directory only after its hubs have stopped.
            match EmbeddedStore::open(directory, |_| Durability::Os) {
                Err(StoreError {
                    cause: StoreErrorCause::Locked(_),
                    ..
                }) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                opened => return opened.unwrap(),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, opened)
        .await
        .expect("the directory stays locked")
}

async fn engine(directory: &Path, boot: u128) -> Engine {
    let config = Arc::new(Config::default());
    let options = EngineOptions {
        checkpoint_config: FREQUENT_CHECKPOINTS,
        ..EngineOptions::default()
    };
    Engine::with_options(
        config,
        Arc::new(store(directory).await),
        BootId(boot),
        options,
    )
}

/// Waits for the hub to start.
async fn wait_for_hub(engine: &Engine) -> HubHandle {
    let wait = async {
        loop {
            match engine.try_get_hub(&hub_name()) {
                Ok(hub) => return hub.expect("the hub exists"),
                Err(HubUnavailable::Starting) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .expect("the hub does not start")
}

/// Resumes an existing session, retrying until its hub is live.
async fn resume(hub: &HubHandle, id: &str) -> AttachedSocket {
    let resumed = async {
        loop {
            match hub
                .resume(ConnectionId::new(id), Subprotocol::JsonReliable)
                .await
            {
                Ok(socket) => return socket,
                Err(error) => assert_eq!(error, OpenError::Unavailable),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, resumed)
        .await
        .expect("the session can't be resumed")
}

async fn publish_many(socket: &AttachedSocket, ack_ids: std::ops::Range<u64>) {
    for ack_id in ack_ids {
        submit(socket, publish("some text", ack_id)).await;
        assert_eq!(ack(&receive(socket, 1).await[0]), (ack_id, None));
    }
}

#[tokio::test]
async fn sessions_survive_a_restart() {
    let directory = TempDir::new().unwrap();
    let first = engine(directory.path(), 1).await;
    first.start_stored_hubs().await.unwrap();
    assert!(
        first.try_get_hub(&hub_name()).unwrap().is_none(),
        "the hub doesn't exist yet"
    );
    let hub = first.get_or_create_hub(&hub_name()).await.unwrap();
    let epoch = hub.epoch();
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    let idle = open(&hub, "idle", &["room"]).await;
    publish_many(&publisher, 0..100).await;
    let sent = receive(&subscriber, 100).await;
    subscriber
        .attachment()
        .receive(Upstream::SequenceAck { sequence_id: 90 });
    drop((publisher, subscriber, idle, hub, first));
    for boot in 2..=4 {
        let engine = engine(directory.path(), boot).await;
        engine.start_stored_hubs().await.unwrap();
        let hub = wait_for_hub(&engine).await;
        assert_eq!(hub.epoch(), epoch);
        let publisher = resume(&hub, "publisher").await;
        submit(&publisher, publish("some text", 99)).await;
        assert_eq!(
            ack(&receive(&publisher, 1).await[0]),
            (99, Some(ErrorName::Duplicate))
        );
        let subscriber = resume(&hub, "subscriber").await;
        let redelivered = receive(&subscriber, 10).await;
        let (first, _) = redelivered
            .iter()
            .map(text)
            .map(|(_, id)| (id, ()))
            .next()
            .unwrap();
        assert!(first <= 91, "{first} was not acknowledged");
        let from = sent
            .iter()
            .position(|message| text(message).1 == first)
            .unwrap();
        assert_eq!(redelivered[..sent.len() - from], sent[from..]);
        let idle = resume(&hub, "idle").await;
        assert_eq!(receive(&idle, 100).await[..100], sent);
        // Enough to trigger checkpoints, so that the next boot restores mostly from them.
        publish_many(&publisher, boot as u64 * 1_000..boot as u64 * 1_000 + 100).await;
        drop((publisher, subscriber, idle, hub));
        engine.close().await.unwrap();
    }
    let checkpoints = store(directory.path())
        .await
        .open(&hub_name())
        .await
        .unwrap()
        .list()
        .await
        .unwrap();
    assert!(checkpoints.contains(&"hub".to_owned()), "{checkpoints:?}");
    assert!(
        checkpoints.iter().any(|key| key.starts_with("message/")),
        "the idle session's messages are copied"
    );
}

#[tokio::test]
async fn checkpoints_are_counted() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path(), 1).await;
    let publisher = open(
        &engine.get_or_create_hub(&hub_name()).await.unwrap(),
        "publisher",
        &[],
    )
    .await;
    publish_many(&publisher, 0..100).await;
    let metrics = &engine.counters().metrics;
    let wait = async {
        while metrics.checkpoints.get() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .expect("no checkpoint is counted");
    assert_eq!(metrics.checkpoint_failures.get(), 0);
}

#[tokio::test]
async fn a_hub_that_cannot_be_restored_is_reported_as_damaged() {
    let directory = TempDir::new().unwrap();
    let log = store(directory.path())
        .await
        .open(&hub_name())
        .await
        .unwrap();
    log.append(vec![Arc::new(Hub::booted_record(
        BootId(1),
        wall_clock(),
        false,
    ))])
    .await
    .unwrap();
    let covers = Offset(0);
    let bytes = Bytes::from_static(b"\xff");
    let broken = CheckpointChange::Save {
        key: "hub".to_owned(),
        covered_offset: covers,
        bytes,
    };
    log.checkpoint(Offset(0), vec![broken]).await.unwrap();
    drop(log);
    let engine = engine(directory.path(), 2).await;
    let starting_hubs = engine.start_stored_hubs().await.unwrap();
    tokio::time::timeout(TEST_TIMEOUT, starting_hubs.wait())
        .await
        .expect("it never fails");
    let error = HubUnavailable::Checkpoint(CheckpointError::UnknownVersion(0xff));
    assert_eq!(
        engine.get_or_create_hub(&hub_name()).await.map(|_| ()),
        Err(error.clone())
    );
    assert_eq!(
        engine.try_get_hub(&hub_name()).map(|_| ()),
        Err(error),
        "the start is not retried in a loop"
    );
    assert_eq!(engine.damaged_hubs(), [hub_name()]);
    assert!(
        engine.wait_for_fatal_error().now_or_never().is_none(),
        "other hubs are still served"
    );
}

#[tokio::test]
async fn a_fatal_store_error_is_reported() {
    let world = TestEngine::new();
    let hub = world.hub().await;
    let publisher = open(&hub, "publisher", &[]).await;
    assert!(world.engine.wait_for_fatal_error().now_or_never().is_none());
    world.fail_next_publish(FailureCertainty::Definite);
    submit(&publisher, publish("hi", 1)).await;
    receive(&publisher, 1).await;
    assert!(
        world.engine.wait_for_fatal_error().now_or_never().is_none(),
        "other failures are not fatal"
    );
    world.control.is_fatal.store(true, Ordering::Relaxed);
    world.fail_next_publish(FailureCertainty::Indefinite);
    submit(&publisher, publish("hi", 1)).await;
    let error = tokio::time::timeout(TEST_TIMEOUT, world.engine.wait_for_fatal_error())
        .await
        .expect("a report");
    assert!(matches!(error, crate::engine::FatalError::Store(error) if error.is_fatal()));
}

#[tokio::test]
async fn a_hub_start_continues_after_its_caller_is_cancelled() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path(), 1).await;
    assert!(
        engine
            .get_or_create_hub(&hub_name())
            .now_or_never()
            .is_none(),
        "it waits for the disk"
    );
    wait_for_hub(&engine).await;
}

#[tokio::test]
async fn requests_submitted_before_shutdown_are_in_the_log() {
    let directory = TempDir::new().unwrap();
    let first = engine(directory.path(), 1).await;
    let hub = first.get_or_create_hub(&hub_name()).await.unwrap();
    let publisher = open(&hub, "publisher", &[]).await;
    let subscriber = open(&hub, "subscriber", &["room"]).await;
    for ack_id in 0..200 {
        submit(&publisher, publish("some text", ack_id)).await;
    }
    first.close().await.unwrap();
    drop((publisher, subscriber, hub, first));
    let second = engine(directory.path(), 2).await;
    second.start_stored_hubs().await.unwrap();
    let subscriber = resume(&wait_for_hub(&second).await, "subscriber").await;
    receive(&subscriber, 200).await;
}

#[tokio::test]
async fn a_hub_continues_from_log_time_when_the_wall_clock_is_earlier() {
    const AHEAD_MS: u64 = 30 * 24 * 3_600_000;
    let directory = TempDir::new().unwrap();
    let engine = async |boot: u128, wall: Time| {
        let config = Arc::new(Config {
            session_retention_seconds: 1,
            ..Config::default()
        });
        let store = Arc::new(store(directory.path()).await);
        let options = EngineOptions {
            checkpoint_config: FREQUENT_CHECKPOINTS,
            start_time: wall,
            ..EngineOptions::default()
        };
        Engine::with_options(config, store, BootId(boot), options)
    };
    let wall = wall_clock();
    let first = engine(1, wall.plus_ms(AHEAD_MS)).await;
    let hub = first.get_or_create_hub(&hub_name()).await.unwrap();
    let session = open(&hub, "session", &[]).await;
    publish_many(&session, 0..50).await;
    let ahead = hub.0.clock.now();
    assert!(ahead >= wall.plus_ms(AHEAD_MS));
    drop((session, hub));
    first.close().await.unwrap();
    drop(first);
    let second = engine(2, wall).await;
    second.start_stored_hubs().await.unwrap();
    let hub = wait_for_hub(&second).await;
    assert!(hub.0.clock.now() >= wall.plus_ms(AHEAD_MS));
    let ended = async {
        while hub.has_sessions(Audience::All).await.unwrap() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, ended)
        .await
        .expect("the session is kept for thirty days");
}
