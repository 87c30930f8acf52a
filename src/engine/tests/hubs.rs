//! Creating hubs, closing idle ones, restarting them, and removing them.

use std::path::PathBuf;

use oncewire_core::hub::CheckpointConfig;
use oncewire_core::log::{
    Audience, ClusterRecord, IdempotencyKey, MessageRecord, RequestDigest, RequestParts, Selection,
    Sent,
};
use oncewire_protocol::wire::UserId;
use tempfile::TempDir;

use super::restart::store;
use super::*;
use crate::config::{Limits, RequestIdWindow};
use crate::engine::hubs::HUBS_PER_SWEEP_MAX;
use crate::store::EmbeddedStore;

/// Long enough for any step on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Closes an idle hub at the first sweep and removes it at the next.
pub(super) const REMOVE_IMMEDIATELY: HubRetention = HubRetention {
    close_after: Duration::ZERO,
    remove_after: Duration::ZERO,
};
/// Closes an idle hub at the first sweep and keeps its data.
pub(super) const CLOSE_IMMEDIATELY: HubRetention = HubRetention {
    close_after: Duration::ZERO,
    remove_after: Duration::from_secs(24 * 60 * 60),
};

/// Disables the idempotency window, so that only the retention times keep an empty hub.
fn config() -> Config {
    Config {
        limits: Limits {
            request_id_window: Some(RequestIdWindow {
                seconds: 0,
                ids_max: 100_000,
            }),
            ..Limits::default()
        },
        ..Config::default()
    }
}

fn engine_with_store(
    store: Arc<dyn Store>,
    boot: u128,
    config: Config,
    retention: HubRetention,
) -> Engine {
    let checkpoint_config = CheckpointConfig {
        idle_delay_ms: 0,
        ..CheckpointConfig::default()
    };
    let options = EngineOptions {
        checkpoint_config,
        hub_retention: retention,
        ..EngineOptions::default()
    };
    Engine::with_options(Arc::new(config), store, BootId(boot), options)
}

async fn engine(
    directory: &TempDir,
    boot: u128,
    config: Config,
    retention: HubRetention,
) -> Engine {
    let store: EmbeddedStore = store(directory.path()).await;
    engine_with_store(Arc::new(store), boot, config, retention)
}

/// Counts the files in the `hubs` directory that this process has open.
pub(super) fn open_files(directory: &TempDir) -> usize {
    let hubs_dir = std::fs::canonicalize(directory.path())
        .unwrap()
        .join("hubs");
    open_paths()
        .iter()
        .filter(|path| path.starts_with(&hubs_dir))
        .count()
}

#[cfg(target_os = "linux")]
fn open_paths() -> Vec<PathBuf> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    open.filter_map(|entry| std::fs::read_link(entry.unwrap().path()).ok())
        .collect()
}

#[cfg(not(target_os = "linux"))]
fn open_paths() -> Vec<PathBuf> {
    let pid = std::process::id().to_string();
    let output = std::process::Command::new("lsof")
        .args(["-nP", "-Fn", "-p", &pid])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines()
        .filter_map(|line| line.strip_prefix('n'))
        .map(PathBuf::from)
        .collect()
}

/// Sweeps the hubs until `condition` holds.
pub(super) async fn sweep_until(engine: &Engine, condition: impl Fn() -> bool) {
    let sweeps = async {
        while !condition() {
            engine.sweep_hubs().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, sweeps)
        .await
        .expect("the condition never became true");
}

/// Opens a session, publishes a message to it, and ends it.
async fn run_one_session(engine: &Engine, id: &str) {
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let socket = open(&hub, id, &["room"]).await;
    submit(&socket, publish("hi", 1)).await;
    let received = receive(&socket, 2).await;
    assert_eq!((text(&received[0]).0, ack(&received[1])), ("hi", (1, None)));
    socket.close(SocketEnd::ClosedNormally).await;
}

fn send_to_all() -> Action {
    Action::send(Sent {
        selection: Selection::unfiltered(Audience::All),
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(b"to all"),
        },
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

pub(super) fn idempotency_key(id: &str) -> Option<IdempotencyKey> {
    let parts = RequestParts {
        id,
        client_id: None,
        method: "POST",
        target: "/",
        headers: &[],
        body: b"",
    };
    let name = RequestDigest::of(parts);
    let key = IdempotencyKey {
        digest: name,
        window_seconds: 300,
        window_size: 10,
        first_sent_at: None,
    };
    Some(key)
}

async fn execute(
    engine: &Engine,
    action: Action,
    idempotency_key: Option<IdempotencyKey>,
) -> Result<CommandOutcome, CommandError> {
    engine
        .command_target(&hub_name())
        .await
        .unwrap()
        .execute_as(None, action, idempotency_key)
        .await
}

#[tokio::test]
async fn commands_and_queries_do_not_create_a_hub() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), CLOSE_IMMEDIATELY).await;
    let connection = Audience::Connection(ConnectionId::new("a"));
    let user = Audience::User(UserId::new("u"));
    let add = |audience| Action::Add {
        selection: Selection::unfiltered(audience),
        groups: vec![group("g")],
        rewind: None,
    };
    let rule = |allow| {
        Action::change_permission(
            ConnectionId::new("a"),
            Permission::SendToGroup,
            group("g"),
            allow,
        )
    };
    for (action, expected) in [
        (send_to_all(), Ok(CommandOutcome::Executed)),
        (
            Action::Close {
                selection: Selection::unfiltered(Audience::All),
                reason: String::new(),
            },
            Ok(CommandOutcome::Executed),
        ),
        (
            Action::remove(Selection::unfiltered(connection.clone()), Vec::new()),
            Ok(CommandOutcome::Executed),
        ),
        (add(Audience::All), Ok(CommandOutcome::Executed)),
        (add(connection), Err(CommandError::UnknownConnection)),
        (add(user), Err(CommandError::UnknownUser)),
        (rule(true), Err(CommandError::UnknownConnection)),
        (rule(false), Err(CommandError::UnknownConnection)),
    ] {
        assert_eq!(
            execute(&engine, action.clone(), idempotency_key("id")).await,
            expected,
            "{action:?}"
        );
    }
    assert!(
        engine
            .hub_with_sessions(&hub_name())
            .await
            .unwrap()
            .is_none()
    );
    assert!(engine.try_get_hub(&hub_name()).unwrap().is_none());
    engine.check_admission(&hub_name()).await.unwrap();
    assert!(engine.hub_counts().is_empty());
    assert!(!directory.path().join("hubs/chat").exists());
}

#[tokio::test]
async fn a_new_hub_that_fails_to_start_is_not_registered() {
    let directory = TempDir::new().unwrap();
    let engine = engine(
        &directory,
        1,
        Config {
            hubs_max: Some(1),
            ..config()
        },
        CLOSE_IMMEDIATELY,
    )
    .await;
    std::fs::write(directory.path().join("hubs/chat"), "in the way").unwrap();
    assert!(engine.get_or_create_hub(&hub_name()).await.is_err());
    assert!(engine.try_get_hub(&hub_name()).unwrap().is_none());
    let other = HubName::new("other").unwrap();
    engine
        .get_or_create_hub(&other)
        .await
        .expect("the failed hub doesn't count towards the limit");
    std::fs::remove_file(directory.path().join("hubs/chat")).unwrap();
    assert_eq!(
        engine.get_or_create_hub(&hub_name()).await.err(),
        Some(HubUnavailable::TooMany(1))
    );
}

#[tokio::test]
async fn an_idle_hub_is_closed_and_reopens_with_its_state() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), CLOSE_IMMEDIATELY).await;
    run_one_session(&engine, "first").await;
    let epoch = engine.get_or_create_hub(&hub_name()).await.unwrap().epoch();
    assert_eq!(
        execute(&engine, send_to_all(), idempotency_key("once")).await,
        Ok(CommandOutcome::Executed)
    );
    assert!(open_files(&directory) > 0);
    for n in 0..3 {
        sweep_until(&engine, || open_files(&directory) == 0).await;
        // The engine knows that the hub has no sessions without starting it.
        assert!(engine.try_get_hub(&hub_name()).unwrap().is_none());
        assert!(
            engine
                .hub_with_sessions(&hub_name())
                .await
                .unwrap()
                .is_none()
        );
        assert_eq!(engine.hub_counts().len(), 1, "it exists");
        assert_eq!(open_files(&directory), 0);
        run_one_session(&engine, &format!("again {n}")).await;
        assert_eq!(
            engine.get_or_create_hub(&hub_name()).await.unwrap().epoch(),
            epoch
        );
        sweep_until(&engine, || open_files(&directory) == 0).await;
        assert_eq!(
            execute(&engine, send_to_all(), idempotency_key("once")).await,
            Ok(CommandOutcome::Duplicate)
        );
    }
    assert_eq!(
        engine.hub_counts()[0].duplicate_requests,
        3,
        "the counter survives closing the hub"
    );
    engine.close().await.unwrap();
    drop(engine);
    let engine = self::engine(&directory, 2, config(), CLOSE_IMMEDIATELY).await;
    engine.start_stored_hubs().await.unwrap();
    assert_eq!(
        execute(&engine, send_to_all(), idempotency_key("once")).await,
        Ok(CommandOutcome::Duplicate)
    );
    run_one_session(&engine, "last").await;
}

#[tokio::test]
async fn a_hub_that_is_closed_writes_a_checkpoint_only_if_it_has_changed() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), CLOSE_IMMEDIATELY).await;
    for (is_used, checkpoints) in [(true, 1), (false, 1), (false, 1), (true, 2)] {
        drop(engine.get_or_create_hub(&hub_name()).await.unwrap());
        if is_used {
            execute(&engine, send_to_all(), None).await.unwrap();
        }
        sweep_until(&engine, || open_files(&directory) == 0).await;
        assert_eq!(engine.counters().metrics.checkpoints.get(), checkpoints);
    }
}

#[tokio::test]
async fn a_hub_with_a_session_or_a_handle_stays_open() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), REMOVE_IMMEDIATELY).await;
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    for _ in 0..10 {
        engine.sweep_hubs().await;
    }
    let socket = open(&hub, "one", &["room"]).await;
    drop(hub);
    for ack_id in 0..10 {
        engine.sweep_hubs().await;
        submit(&socket, publish("hi", ack_id)).await;
        assert_eq!(ack(&receive(&socket, 2).await[1]), (ack_id, None));
    }
    // The detached session waits for its client.
    socket.close(SocketEnd::Lost).await;
    for _ in 0..10 {
        engine.sweep_hubs().await;
    }
    let hub = engine
        .try_get_hub(&hub_name())
        .unwrap()
        .expect("it is live");
    hub.resume(ConnectionId::new("one"), Subprotocol::JsonReliable)
        .await
        .unwrap();
}

/// Opens sockets continuously while the hub is closed at every opportunity.
#[tokio::test(flavor = "multi_thread")]
async fn a_socket_that_opens_while_its_hub_is_being_closed_loses_nothing() {
    const SESSIONS: usize = 150;
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), CLOSE_IMMEDIATELY).await;
    let closer = tokio::spawn({
        let engine = engine.clone();
        async move {
            loop {
                engine.sweep_hubs().await;
                tokio::task::yield_now().await;
            }
        }
    });
    let mut closes = 0;
    for n in 0..SESSIONS {
        run_one_session(&engine, &format!("session {n}")).await;
        closes += usize::from(
            engine
                .try_get_hub(&hub_name())
                .is_ok_and(|hub| hub.is_none()),
        );
        if n % 3 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    closer.abort();
    let _ = closer.await;
    engine.close().await.unwrap();
    drop(engine);
    let log = store(directory.path())
        .await
        .open(&hub_name())
        .await
        .unwrap();
    let mut tail = log.tail(log.bounds().await.unwrap().first);
    let mut published = 0;
    let mut boots = 0;
    let mut keys = std::collections::BTreeSet::new();
    let end = log.bounds().await.unwrap().end;
    let mut next = log.bounds().await.unwrap().first;
    while next < end {
        for (offset, record) in tail.next().await.unwrap().unwrap() {
            next = Offset(offset.0 + 1);
            let key = record.key.append;
            assert!(
                keys.insert((key.boot, key.counter)),
                "a key is used twice: {record:?}"
            );
            published += usize::from(matches!(
                record.body,
                Body::Message(MessageRecord::Published(_))
            ));
            boots += usize::from(matches!(
                record.body,
                Body::Cluster(ClusterRecord::Booted { .. })
            ));
        }
    }
    assert_eq!(
        published, SESSIONS,
        "each publish was acknowledged, and is there once"
    );
    assert!(boots > 1, "it was never closed: {closes}");
}

#[tokio::test]
async fn a_hub_that_has_long_been_empty_is_removed() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), REMOVE_IMMEDIATELY).await;
    run_one_session(&engine, "one").await;
    let epoch = engine.get_or_create_hub(&hub_name()).await.unwrap().epoch();
    let path = directory.path().join("hubs/chat");
    assert!(path.exists());
    sweep_until(&engine, || !path.exists()).await;
    assert!(engine.hub_counts().is_empty());
    assert_eq!(
        execute(&engine, send_to_all(), None).await,
        Ok(CommandOutcome::Executed)
    );
    assert!(!path.exists(), "a send doesn't recreate the hub");
    run_one_session(&engine, "one").await;
    assert_ne!(
        engine.get_or_create_hub(&hub_name()).await.unwrap().epoch(),
        epoch,
        "earlier tokens are refused"
    );
}

#[tokio::test]
async fn a_hub_is_not_removed_within_its_idempotency_window() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, Config::default(), REMOVE_IMMEDIATELY).await;
    run_one_session(&engine, "one").await;
    assert_eq!(
        execute(&engine, send_to_all(), idempotency_key("once")).await,
        Ok(CommandOutcome::Executed)
    );
    sweep_until(&engine, || open_files(&directory) == 0).await;
    engine.sweep_hubs().await;
    assert!(directory.path().join("hubs/chat").exists());
    assert_eq!(
        execute(&engine, send_to_all(), idempotency_key("once")).await,
        Ok(CommandOutcome::Duplicate)
    );
}

#[tokio::test]
async fn the_idle_time_of_a_hub_survives_a_restart() {
    let directory = TempDir::new().unwrap();
    let day = Duration::from_secs(24 * 60 * 60);
    let first = store(directory.path()).await;
    let log = first.open(&hub_name()).await.unwrap();
    log.append(vec![Arc::new(Hub::booted_record(
        BootId(1),
        wall_clock(),
        false,
    ))])
    .await
    .unwrap();
    drop(log);
    let two_days_ago = Time(wall_clock().0 - 2 * day.as_millis() as u64);
    first.close_hub(&hub_name(), two_days_ago).await.unwrap();
    drop(first);
    let engine = engine(&directory, 2, config(), CLOSE_IMMEDIATELY).await;
    engine.start_stored_hubs().await.unwrap();
    let path = directory.path().join("hubs/chat");
    sweep_until(&engine, || !path.exists()).await;
}

#[tokio::test]
async fn a_clock_that_is_ahead_at_a_start_neither_removes_a_hub_nor_expires_its_requests() {
    let directory = TempDir::new().unwrap();
    for (boot, expected) in [
        (1, CommandOutcome::Executed),
        (2, CommandOutcome::Duplicate),
    ] {
        let start_time = wall_clock().plus_seconds(boot * 1_000_000);
        let options = EngineOptions {
            hub_retention: CLOSE_IMMEDIATELY,
            start_time,
            ..EngineOptions::default()
        };
        let store = Arc::new(store(directory.path()).await);
        let engine = Engine::with_options(Arc::default(), store, BootId(boot.into()), options);
        engine.start_stored_hubs().await.unwrap().wait().await;
        sweep_until(&engine, || open_files(&directory) == 0).await;
        run_one_session(&engine, &boot.to_string()).await;
        assert_eq!(
            execute(&engine, send_to_all(), idempotency_key("once")).await,
            Ok(expected)
        );
        sweep_until(&engine, || open_files(&directory) == 0).await;
        engine.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_hub_with_a_pending_disconnected_event_stays_open() {
    let mut application = super::handler_calls::FakeApplication::new(true);
    let directory = TempDir::new().unwrap();
    let handlers = application.handlers();
    let store = Arc::new(store(directory.path()).await);
    let options = EngineOptions {
        event_handlers: handlers,
        hub_retention: REMOVE_IMMEDIATELY,
        ..EngineOptions::default()
    };
    let engine = Engine::with_options(Arc::new(config()), store, BootId(1), options);
    run_one_session(&engine, "one").await;
    let (ended, result_tx) = application.next_disconnected().await;
    assert_eq!(
        ended.subject.identity.connection_id,
        ConnectionId::new("one")
    );
    for _ in 0..10 {
        engine.sweep_hubs().await;
    }
    assert!(open_files(&directory) > 0);
    result_tx.send(true).unwrap();
    let path = directory.path().join("hubs/chat");
    sweep_until(&engine, || !path.exists()).await;
}

#[tokio::test]
async fn a_hub_over_the_limit_is_refused_and_existing_hubs_keep_working() {
    for is_on_disk in [true, false] {
        let directory = TempDir::new().unwrap();
        let limited_config = Config {
            hubs_max: Some(2),
            ..config()
        };
        let engine = if is_on_disk {
            engine(&directory, 1, limited_config, REMOVE_IMMEDIATELY).await
        } else {
            engine_with_store(
                Arc::new(MemoryStore::default()),
                1,
                limited_config,
                REMOVE_IMMEDIATELY,
            )
        };
        let others: Vec<_> = ["b", "c"].map(|name| HubName::new(name).unwrap()).into();
        run_one_session(&engine, "one").await;
        let socket = open(
            &engine.get_or_create_hub(&others[0]).await.unwrap(),
            "kept",
            &[],
        )
        .await;
        assert_eq!(
            engine.get_or_create_hub(&others[1]).await.err(),
            Some(HubUnavailable::TooMany(2))
        );
        assert_eq!(
            engine.check_admission(&others[1]).await,
            Err(HubUnavailable::TooMany(2))
        );
        assert!(
            engine.try_get_hub(&others[1]).unwrap().is_none(),
            "a recovery on this hub is definitely refused"
        );
        for name in [&hub_name(), &others[0]] {
            engine.check_admission(name).await.unwrap();
            engine.get_or_create_hub(name).await.unwrap();
        }
        let removed = async {
            while engine.check_admission(&others[1]).await.is_err() {
                engine.sweep_hubs().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, removed)
            .await
            .expect("the empty hub is removed");
        engine.get_or_create_hub(&others[1]).await.unwrap();
        submit(&socket, publish("hi", 1)).await;
        assert_eq!(ack(&receive(&socket, 1).await[0]), (1, None));
    }
}

#[tokio::test]
async fn a_sweep_closes_a_limited_number_of_hubs() {
    let engine = engine_with_store(
        Arc::new(MemoryStore::default()),
        1,
        config(),
        REMOVE_IMMEDIATELY,
    );
    for n in 0..=HUBS_PER_SWEEP_MAX {
        engine
            .get_or_create_hub(&HubName::new(&format!("h{n}")).unwrap())
            .await
            .unwrap();
    }
    engine.sweep_hubs().await;
    assert_eq!(engine.hub_counts().len(), 1);
    engine.sweep_hubs().await;
    assert_eq!(engine.hub_counts().len(), 0);
}

#[tokio::test]
async fn a_closed_engine_starts_no_hub() {
    let directory = TempDir::new().unwrap();
    let engine = engine(&directory, 1, config(), CLOSE_IMMEDIATELY).await;
    run_one_session(&engine, "one").await;
    engine.close().await.unwrap();
    assert_eq!(
        engine
            .get_or_create_hub(&HubName::new("other").unwrap())
            .await
            .err(),
        Some(HubUnavailable::Starting)
    );
    assert!(!directory.path().join("hubs/other").exists());
}

/// Creates a backup of the store, as a gateway does.
async fn back_up(store: &Arc<EmbeddedStore>, backup_dir: &std::path::Path) {
    let store = Arc::clone(store);
    let backup_dir = backup_dir.to_owned();
    let task = tokio::task::spawn_blocking(move || {
        store.back_up(&backup_dir, &AtomicBool::new(false), |_, _| {})
    });
    task.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_from_a_backup_ends_sessions_and_keeps_hub_state() {
    let directory = TempDir::new().unwrap();
    let mut application = super::handler_calls::FakeApplication::new(true);
    let original = Arc::new(store(directory.path()).await);
    let engine = application.engine(Arc::clone(&original) as Arc<dyn Store>, 1);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let epoch = hub.epoch();
    let socket = open(&hub, "one", &["room"]).await;
    let closed_socket = open(&hub, "gone", &[]).await;
    closed_socket.close(SocketEnd::ClosedNormally).await;
    // The event is never accepted in the original, so it is pending in both the original and the backup.
    let (_, _result_tx) = application.next_disconnected().await;
    assert_eq!(
        execute(&engine, send_to_all(), idempotency_key("once")).await,
        Ok(CommandOutcome::Executed)
    );
    let backup_dir = TempDir::new().unwrap();
    back_up(&original, backup_dir.path()).await;

    submit(&socket, publish("after it", 1)).await;
    assert_eq!(
        receive(&socket, 3).await.len(),
        3,
        "the original keeps running"
    );
    drop(original);

    // A start that is interrupted after ending the sessions, but before the new epoch, is repeated.
    let interrupted = store(backup_dir.path()).await;
    let log = interrupted.open(&hub_name()).await.unwrap();
    assert!(log.is_backup());
    assert_eq!(log.epoch().await.unwrap(), epoch);
    log.append(vec![Arc::new(Hub::booted_record_after(
        BootId(7),
        wall_clock(),
        true,
        0,
        Some(oncewire_core::log::LogEpoch(0)),
    ))])
    .await
    .unwrap();
    drop((log, interrupted));

    for boot in [8, 9] {
        let mut application = super::handler_calls::FakeApplication::new(true);
        let backup_store = Arc::new(store(backup_dir.path()).await);
        let engine = application.engine(Arc::clone(&backup_store) as Arc<dyn Store>, boot);
        engine.start_stored_hubs().await.unwrap();
        let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
        assert_ne!(hub.epoch(), epoch);
        let log = backup_store.open(&hub_name()).await.unwrap();
        assert!(!log.is_backup());
        let resumed = hub
            .resume(ConnectionId::new("one"), Subprotocol::JsonReliable)
            .await;
        assert_eq!(resumed.err(), Some(OpenError::Refused));
        assert_eq!(engine.hub_counts()[0].sessions, 0);
        assert_eq!(
            execute(&engine, send_to_all(), idempotency_key("once")).await,
            Ok(CommandOutcome::Duplicate)
        );
        // The events get no response, so the next boot sends them again.
        let notifications = [
            application.next_disconnected().await.0,
            application.next_disconnected().await.0,
        ];
        let mut ended: Vec<_> = notifications
            .iter()
            .map(|notification| notification.subject.identity.connection_id.as_str())
            .collect();
        ended.sort_unstable();
        assert_eq!(ended, ["gone", "one"]);
        assert!(
            notifications
                .iter()
                .any(|notification| notification.reason == "The gateway was restarted.")
        );
        drop((hub, log, engine, backup_store, application));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_start_from_a_backup_finishes_the_remaining_hubs() {
    let directory = TempDir::new().unwrap();
    let original = Arc::new(store(directory.path()).await);
    let engine = engine_with_store(
        Arc::clone(&original) as Arc<dyn Store>,
        1,
        config(),
        CLOSE_IMMEDIATELY,
    );
    let other = HubName::new("other").unwrap();
    for name in [&hub_name(), &other] {
        let hub = engine.get_or_create_hub(name).await.unwrap();
        std::mem::forget(open(&hub, "one", &[]).await);
    }
    let backup_dir = TempDir::new().unwrap();
    back_up(&original, backup_dir.path()).await;
    let partly_started = store(backup_dir.path()).await;
    let log = partly_started.open(&other).await.unwrap();
    log.append(vec![Arc::new(Hub::booted_record_after(
        BootId(7),
        wall_clock(),
        false,
        0,
        Some(oncewire_core::log::LogEpoch(0)),
    ))])
    .await
    .unwrap();
    log.start_epoch().await.unwrap();
    let epoch = log.epoch().await.unwrap();
    drop((log, partly_started));
    let engine = self::engine(&backup_dir, 8, config(), CLOSE_IMMEDIATELY).await;
    engine.start_stored_hubs().await.unwrap();
    assert_eq!(
        engine.get_or_create_hub(&other).await.unwrap().epoch(),
        epoch,
        "the hub already has its new epoch"
    );
    for name in [&hub_name(), &other] {
        let resumed = engine.get_or_create_hub(name).await.unwrap();
        let resumed = resumed
            .resume(ConnectionId::new("one"), Subprotocol::JsonReliable)
            .await;
        assert_eq!(resumed.err(), Some(OpenError::Refused), "{name}");
    }
}

#[tokio::test]
async fn the_busy_sockets_of_one_user_get_a_few_turns_in_a_round_however_many_they_are() {
    use crate::engine::{BUSY_READERS_PER_LANE_MAX, Lane};
    use oncewire_core::session::Principal;

    const ROUNDS: usize = 10;
    let engine = Engine::new(
        Arc::default(),
        Arc::new(crate::store::MemoryStore::default()),
        BootId(1),
    );
    let (reads, read_rx) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..500 {
        let engine = engine.clone();
        let reads = reads.clone();
        tokio::spawn(async move {
            loop {
                engine.yield_in_turn(Lane::of(Principal::ANONYMOUS)).await;
                reads.send(()).unwrap();
            }
        });
    }
    let bystander = tokio::spawn(async move {
        engine.yield_in_turn(Lane::of(Principal::APPLICATION)).await;
        let before = read_rx.len();
        for _ in 0..ROUNDS {
            engine.yield_in_turn(Lane::of(Principal::APPLICATION)).await;
        }
        (read_rx.len() - before, read_rx)
    });
    let (reads, _) = bystander.await.unwrap();
    assert!(reads <= 10 * ROUNDS * BUSY_READERS_PER_LANE_MAX, "{reads}");
}
