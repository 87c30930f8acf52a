//! The rules of a single gateway's hubs, and hubs with lasting state.

use oncewire_core::log::{
    Audience, Body, ClientKey, MESSAGE_ID_KEY, Producer, Rewind, Selection, Sent, TransactionItem,
};
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{ConnectionId, GroupName};
use tempfile::TempDir;

use super::hubs::{CLOSE_IMMEDIATELY, REMOVE_IMMEDIATELY, open_files, sweep_until};
use super::restart::store;
use super::*;
use crate::config::{Limits, RequestIdWindow};
use crate::store::conformance::CheckpointLookup;

const FENCE: Action = Action::Append(Body::Producer(Producer {
    name_hash: 1,
    is_removed: false,
}));
const REMOVE_PRODUCER: Action = Action::Append(Body::Producer(Producer {
    name_hash: 1,
    is_removed: true,
}));

fn without_ids() -> Config {
    Config {
        message_ids: false,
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

fn with_ids() -> Config {
    Config {
        message_ids: true,
        ..without_ids()
    }
}

/// Starts an engine and its stored hubs, with a clock that is `seconds_later` ahead.
async fn start(
    store: impl Store,
    config: Config,
    hub_retention: HubRetention,
    seconds_later: u64,
) -> Engine {
    let options = EngineOptions {
        checkpoint_config: CheckpointConfig {
            idle_delay_ms: 0,
            ..CheckpointConfig::default()
        },
        hub_retention,
        start_time: wall_clock().plus_seconds(seconds_later),
        ..EngineOptions::default()
    };
    let engine = Engine::with_options(
        Arc::new(config),
        Arc::new(store),
        BootId(rand::random()),
        options,
    );
    engine.start_stored_hubs().await.unwrap().wait().await;
    engine
}

fn send_with(key: &str, id: &str) -> Action {
    Action::send(Sent {
        selection: Selection::unfiltered(Audience::All),
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(b"hi"),
        },
        metadata: Metadata::new([(key, id)]).unwrap(),
        is_job_despite_exclusions: false,
        is_latest: false,
    })
}

async fn execute(engine: &Engine, action: Action) -> CommandOutcome {
    engine
        .get_or_create_hub(&hub_name())
        .await
        .unwrap()
        .execute(action, None)
        .await
        .unwrap()
}

async fn is_duplicate(engine: &Engine) -> bool {
    execute(engine, send_with(MESSAGE_ID_KEY, "1")).await == CommandOutcome::Duplicate
}

async fn sweep_often(engine: &Engine) {
    for _ in 0..20 {
        engine.sweep_hubs().await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn reload(engine: &Engine, config: Config) {
    engine.current_config().set(config);
    engine.check_all_rules().await;
}

fn difference(engine: &Engine) -> Option<String> {
    engine
        .hub_rules()
        .remove(0)
        .1
        .difference
        .map(|difference| difference.to_string())
}

#[tokio::test]
async fn only_actions_that_leave_state_create_a_hub() {
    let engine = start(MemoryStore::default(), with_ids(), REMOVE_IMMEDIATELY, 0).await;
    let item = TransactionItem {
        message: Sent {
            metadata: Metadata::new([(MESSAGE_ID_KEY, "1")]).unwrap(),
            ..sent_to("g")
        },
        no_echo: false,
    };
    let actions = [
        FENCE,
        send_with("Oncewire-Message-ID", "1"),
        send_with("oncewire-message-id", "1"),
        Action::transact(vec![item], Vec::new()),
        send_with(MESSAGE_ID_KEY, ""),
        send_with("other", "1"),
        REMOVE_PRODUCER,
    ];
    let creates_hub = || {
        actions
            .each_ref()
            .map(|action| engine.creates_hub(&hub_name(), action))
    };
    assert_eq!(creates_hub(), [true, true, true, true, false, false, false]);
    reload(&engine, without_ids()).await;
    assert_eq!(
        creates_hub(),
        [true, false, false, false, false, false, false]
    );
}

fn load(text: &str) -> Config {
    let config = Config::from_toml(text, crate::config::Overrides::default()).unwrap();
    Config {
        limits: without_ids().limits,
        ..config
    }
}

const HISTORY: &str = "history = [{ groups = 'room.*', seconds = 300 }]\n";
const RETENTION: &str = "log_retention_seconds = 300\n";

fn sent_to(group: &str) -> Sent {
    Sent {
        selection: Selection::unfiltered(Audience::Group(GroupName::new(group).unwrap())),
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(b"hi"),
        },
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    }
}

#[tokio::test]
async fn a_send_creates_a_hub_that_would_keep_its_message() {
    let mut for_some = sent_to("room.1");
    for_some.selection.excluded.push(ConnectionId::new("a"));
    let items = ["other", "room.1"].map(|group| TransactionItem {
        message: sent_to(group),
        no_echo: false,
    });
    let actions = [
        Action::send(sent_to("room.1")),
        Action::transact(items.to_vec(), Vec::new()),
        Action::send(sent_to("other")),
        Action::send(for_some),
        send_with("to", "all"),
    ];
    for (settings, creating) in [("", 0), (HISTORY, 2), (RETENTION, 3)] {
        let engine = start(
            MemoryStore::default(),
            load(settings),
            REMOVE_IMMEDIATELY,
            0,
        )
        .await;
        for (index, action) in actions.iter().enumerate() {
            assert_eq!(
                engine.creates_hub(&hub_name(), action),
                index < creating,
                "{settings}{action:?}"
            );
        }
    }
}

#[tokio::test]
async fn history_waits_for_a_confirmation_before_it_is_deleted() {
    let with_history = load(&format!("{HISTORY}{RETENTION}retry_guard_seconds = 10"));
    let engine = start(
        MemoryStore::default(),
        with_history.clone(),
        CLOSE_IMMEDIATELY,
        0,
    )
    .await;
    let _hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    assert_eq!(
        (difference(&engine), &engine.hub_rules()[0].1.rules),
        (None, &with_history.rules("chat"))
    );
    execute(&engine, Action::send(sent_to("room.1"))).await;

    reload(&engine, load("")).await;
    assert!(
        difference(&engine)
            .unwrap()
            .contains("the change deletes history and the retained log")
    );
    assert_eq!(engine.hub_rules()[0].1.rules, with_history.rules("chat"));
    let change = engine
        .plan_rules_change(&hub_name())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        change.deletes.as_deref(),
        Some("all history (the hub has 1 messages), and the whole retained log")
    );
}

#[tokio::test]
async fn opening_many_closed_hubs_does_not_fill_memory_with_their_history() {
    const MESSAGE_BYTES: usize = 900_000;
    let directory = TempDir::new().unwrap();
    let config = load(&format!("message_memory_bytes_max = 4194304\n{HISTORY}"));
    let engine = start(store(directory.path()).await, config, CLOSE_IMMEDIATELY, 0).await;
    let names = Vec::from_iter((0..12).map(|number| HubName::new(&format!("h{number}")).unwrap()));
    for name in &names {
        let mut sent = sent_to("room.1");
        sent.payload.bytes = vec![b'x'; MESSAGE_BYTES].into();
        let hub = engine.get_or_create_hub(name).await.unwrap();
        hub.execute(Action::send(sent), None).await.unwrap();
        drop(hub);
        sweep_until(&engine, || open_files(&directory) == 0).await;
    }

    let pool = engine.0.budget.history();
    for name in &names {
        let hub = engine.get_or_create_hub(name).await.unwrap();
        assert_eq!(hub.query(Hub::history_size).await.unwrap().messages, 1);
        assert!(pool.used() < 3 * pool.capacity(), "{}", pool.used());
        while !hub.is_idle().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn a_hub_is_kept_until_its_history_expires_whatever_the_configuration() {
    let directory = TempDir::new().unwrap();
    let engine = start(
        store(directory.path()).await,
        load(HISTORY),
        REMOVE_IMMEDIATELY,
        0,
    )
    .await;
    // Enough for a checkpoint, after which the log no longer has the messages.
    let large = Payload {
        kind: PayloadKind::Text,
        bytes: vec![b'x'; 600_000].into(),
    };
    for payload in [large.clone(), large, sent_to("room.1").payload] {
        execute(
            &engine,
            Action::send(Sent {
                payload,
                ..sent_to("room.1")
            }),
        )
        .await;
    }
    sweep_until(&engine, || open_files(&directory) == 0).await;
    sweep_often(&engine).await;
    engine.close().await.unwrap();
    drop(engine);
    let log = store(directory.path())
        .await
        .open(&hub_name())
        .await
        .unwrap();
    let keys = log.list().await.unwrap();
    assert!(
        keys.iter().any(|key| key.starts_with("history/")),
        "{keys:?}"
    );
    drop(log);

    let engine = start(
        store(directory.path()).await,
        load(""),
        REMOVE_IMMEDIATELY,
        0,
    )
    .await;
    sweep_often(&engine).await;
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let socket = hub
        .open_with_rewind(session("late", &["room.1"]), Some(Rewind::Last(1)), false)
        .await
        .unwrap();
    let received = receive(&socket, 2).await;
    assert!(
        matches!(&received[1], ServerMessage::Message { message, .. } if message.revision.is_some())
    );
    assert_eq!(text(&received[1]), ("hi", 1));
    hub.execute(
        Action::Close {
            selection: Selection::unfiltered(Audience::All),
            reason: String::new(),
        },
        None,
    )
    .await
    .unwrap();
    drop((socket, hub));
    engine.close().await.unwrap();
    drop(engine);

    let engine = start(
        store(directory.path()).await,
        load(HISTORY),
        REMOVE_IMMEDIATELY,
        301,
    )
    .await;
    sweep_until(&engine, || !directory.path().join("hubs/chat").exists()).await;
}

#[tokio::test]
async fn the_retained_log_may_fill_an_eighth_of_the_volume() {
    let directory = TempDir::new().unwrap();
    let volume = rustix::fs::statvfs(directory.path()).unwrap();
    let config = load(&format!(
        "{RETENTION}log_retention_bytes_max = {}",
        1_u64 << 40
    ));
    let engine = start(store(directory.path()).await, config, CLOSE_IMMEDIATELY, 0).await;
    let _hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let retention = engine.hub_rules()[0].1.rules.log_retention.unwrap();
    assert_eq!(
        retention.bytes_max,
        (volume.f_blocks * volume.f_frsize / 8).min(1 << 40)
    );
    assert!(
        engine
            .plan_rules_change(&hub_name())
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn a_hub_on_disk_is_kept_until_its_ids_expire_whatever_the_configuration() {
    let directory = TempDir::new().unwrap();
    let engine = start(
        store(directory.path()).await,
        with_ids(),
        REMOVE_IMMEDIATELY,
        0,
    )
    .await;
    assert!(!is_duplicate(&engine).await);
    sweep_until(&engine, || open_files(&directory) == 0).await;
    sweep_often(&engine).await;
    assert!(is_duplicate(&engine).await);
    engine.close().await.unwrap();
    drop(engine);

    let engine = start(
        store(directory.path()).await,
        without_ids(),
        REMOVE_IMMEDIATELY,
        0,
    )
    .await;
    sweep_often(&engine).await;
    assert!(is_duplicate(&engine).await);
    engine.close().await.unwrap();
    drop(engine);

    // A clock that is ahead at the start expires no id. They expire in running time.
    let engine = start(
        store(directory.path()).await,
        with_ids(),
        REMOVE_IMMEDIATELY,
        1_000_000,
    )
    .await;
    sweep_often(&engine).await;
    assert!(is_duplicate(&engine).await);
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    tokio::time::resume();
    sweep_until(&engine, || !directory.path().join("hubs/chat").exists()).await;
}

#[tokio::test]
async fn a_hub_is_kept_until_its_last_producer_is_removed() {
    let directory = TempDir::new().unwrap();
    for engine in [
        start(MemoryStore::default(), without_ids(), REMOVE_IMMEDIATELY, 0).await,
        start(
            store(directory.path()).await,
            without_ids(),
            REMOVE_IMMEDIATELY,
            0,
        )
        .await,
    ] {
        execute(&engine, FENCE).await;
        sweep_often(&engine).await;
        assert_eq!(engine.hub_names(), [hub_name()]);
        execute(&engine, REMOVE_PRODUCER).await;
        sweep_until(&engine, || engine.hub_names().is_empty()).await;
    }
}

/// Opens an extended session, and closes it as the application.
async fn leave_tombstone(engine: &Engine) {
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let asking = NewSession {
        client: Some(ClientKey::of(None, "client")),
        ..session("c1", &[])
    };
    let _socket = hub.open(asking).await.unwrap();
    let close = Action::Close {
        selection: Selection::unfiltered(Audience::All),
        reason: String::new(),
    };
    hub.execute(close, None).await.unwrap();
    assert!(hub.wait_until_empty().await);
}

#[tokio::test]
async fn a_hub_is_kept_until_its_tombstones_expire() {
    let directory = TempDir::new().unwrap();
    let disk = store(directory.path()).await;
    let engines = [
        start(MemoryStore::default(), without_ids(), REMOVE_IMMEDIATELY, 0).await,
        start(disk, without_ids(), REMOVE_IMMEDIATELY, 0).await,
    ];
    for engine in &engines {
        leave_tombstone(engine).await;
    }
    sweep_until(&engines[1], || open_files(&directory) == 0).await;
    for engine in &engines {
        sweep_often(engine).await;
        assert_eq!(engine.hub_names(), [hub_name()]);
    }

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(7 * 24 * 60 * 60)).await;
    tokio::time::resume();
    for engine in &engines {
        sweep_until(engine, || engine.hub_names().is_empty()).await;
    }
}

#[tokio::test]
async fn tombstones_do_not_keep_a_hub_in_memory_from_being_evicted() {
    let engine = start_with_few_hubs().await;
    leave_tombstone(&engine).await;
    open_other_hubs(&engine).await;
    assert!(!engine.hub_names().contains(&hub_name()));
}

#[tokio::test]
async fn a_hub_in_memory_with_ids_is_not_evicted() {
    let engine = start_with_few_hubs().await;
    assert!(!is_duplicate(&engine).await);
    open_other_hubs(&engine).await;
    assert!(is_duplicate(&engine).await);
}

/// Starts an engine that keeps at most 256 hubs in memory.
async fn start_with_few_hubs() -> Engine {
    let config = Config {
        store: crate::config::Store::Memory,
        message_memory_bytes_max: 1 << 20,
        ..with_ids()
    };
    start(MemoryStore::default(), config, CLOSE_IMMEDIATELY, 0).await
}

/// Opens more hubs than fit. The test's own hub is the first choice for an eviction, being the oldest that has a user.
async fn open_other_hubs(engine: &Engine) {
    engine.charge_hub(&hub_name(), Principal::APPLICATION);
    for number in 0..300 {
        let name = format!("other{number}");
        let principal = Principal::user(&oncewire_protocol::wire::UserId::new(&name));
        let name = HubName::new(&name).unwrap();
        engine
            .open_hub_for(&name, principal, |_| Ok::<_, HubUnavailable>(()))
            .await
            .unwrap();
    }
    assert_eq!(engine.hub_names().len(), 256, "other hubs were evicted");
}

#[tokio::test]
async fn each_destructive_change_waits_for_a_confirmation_also_in_a_closed_hub() {
    for (destructive, deletes_all) in [
        (without_ids(), true),
        (
            Config {
                message_id_window_seconds: 299,
                ..with_ids()
            },
            false,
        ),
        (
            Config {
                message_id_messages_max: 99_999,
                ..with_ids()
            },
            false,
        ),
    ] {
        let directory = TempDir::new().unwrap();
        let engine = start(
            store(directory.path()).await,
            with_ids(),
            CLOSE_IMMEDIATELY,
            0,
        )
        .await;
        assert!(!is_duplicate(&engine).await);
        let destructive = Config {
            retry_guard_seconds: Some(10),
            ..destructive
        };
        sweep_until(&engine, || open_files(&directory) == 0).await;
        reload(&engine, destructive.clone()).await;
        assert!(
            difference(&engine)
                .unwrap()
                .contains("oncewire rules apply")
        );
        assert!(is_duplicate(&engine).await);
        assert_eq!(
            engine.hub_rules()[0].1.rules,
            with_ids().rules("chat"),
            "no part of the change is made"
        );

        sweep_until(&engine, || open_files(&directory) == 0).await;
        let change = engine
            .plan_rules_change(&hub_name())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            change.deletes.as_ref().unwrap().starts_with("all"),
            deletes_all
        );
        engine
            .apply_rules_change(&hub_name(), &change)
            .await
            .unwrap();
        assert_eq!(
            (difference(&engine), &engine.hub_rules()[0].1.rules),
            (None, &destructive.rules("chat"))
        );
        assert_eq!(is_duplicate(&engine).await, !deletes_all);
        assert_eq!(
            engine.apply_rules_change(&hub_name(), &change).await,
            Err(CommandError::Outdated)
        );
    }
}

#[tokio::test]
async fn the_default_rules_need_a_confirmation_only_once_the_hub_has_an_id() {
    let engine = start(MemoryStore::default(), without_ids(), CLOSE_IMMEDIATELY, 0).await;
    let _hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    assert_eq!(difference(&engine), None);
    assert_eq!(engine.hub_rules()[0].1.rules.message_ids, None);

    let engine = start(MemoryStore::default(), load(""), CLOSE_IMMEDIATELY, 0).await;
    let send = || execute(&engine, send_with("oncewire-message-id", "1"));
    assert_ne!(send().await, CommandOutcome::Duplicate);
    reload(&engine, without_ids()).await;
    assert!(difference(&engine).unwrap().contains("deletes message ids"));
    assert_eq!(send().await, CommandOutcome::Duplicate);

    // A further key deletes nothing.
    reload(&engine, with_ids()).await;
    assert_eq!(engine.hub_rules()[0].1.rules, with_ids().rules("chat"));
    assert_eq!(send().await, CommandOutcome::Duplicate);
}

/// A store whose log refuses new rules while the flag is set, as if even its reserve were used up.
#[derive(Clone, Default)]
struct FullStore(Arc<(MemoryStore, AtomicBool)>);

impl Interceptor for FullStore {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let has_rules = matches!(records[0].body, Body::Configured(_));
        assert!(!has_rules || records.iter().all(|record| record.body.is_essential()));
        if !self.0.1.load(Ordering::Relaxed) || !has_rules {
            return log.append(records);
        }
        let cause = StoreErrorCause::Full("a test".to_owned());
        std::future::ready(Err(StoreError {
            certainty: FailureCertainty::Definite,
            cause,
        }))
        .boxed()
    }
}

impl Store for FullStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        self.0
            .0
            .open(hub)
            .map(|log| Ok(intercept(log?, self.clone())))
            .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.0.0.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.0.0.secret()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.0.0.remove(hub)
    }
}

#[tokio::test(start_paused = true)]
async fn a_hub_starts_on_a_full_store_and_gets_its_rules_from_the_first_free_space() {
    let store = FullStore::default();
    store.0.1.store(true, Ordering::Relaxed);
    let engine = start(store.clone(), with_ids(), CLOSE_IMMEDIATELY, 0).await;
    tokio::spawn(engine.clone().run_rules_task());
    engine.get_or_create_hub(&hub_name()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(engine.hub_rules()[0].1.rules, Default::default());
    store.0.1.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(engine.hub_rules()[0].1.rules, with_ids().rules("chat"));
}

#[tokio::test(start_paused = true)]
async fn a_hub_that_started_on_a_full_store_publishes_nothing_before_it_has_its_rules() {
    let store = FullStore::default();
    store.0.1.store(true, Ordering::Relaxed);
    // A hub with the default rules would need no record.
    let config = Config {
        message_id_window_seconds: 2 * with_ids().message_id_window_seconds,
        ..with_ids()
    };
    let engine = start(store.clone(), config, CLOSE_IMMEDIATELY, 0).await;
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    store.0.1.store(false, Ordering::Relaxed);
    assert_eq!(
        hub.execute(send_with(MESSAGE_ID_KEY, "1"), None).await,
        Err(CommandError::Unavailable)
    );
    engine.check_all_rules().await;
    assert_eq!(
        [is_duplicate(&engine).await, is_duplicate(&engine).await],
        [false, true]
    );
}

#[test]
fn a_stored_response_is_no_larger_than_what_nats_is_known_to_accept() {
    let bytes_max = |store, bytes| {
        let config = Config {
            store,
            message_bytes_max: bytes,
            ..without_ids()
        };
        hub_config(&config, &hub_name()).response_bytes_max
    };
    let disk = crate::config::Store::Disk;
    let nats = crate::config::Store::Nats;
    assert_eq!(
        [
            bytes_max(disk, 1000),
            bytes_max(nats, 1000),
            bytes_max(nats, 2 << 20)
        ],
        [1 << 20, 1000, 1 << 20]
    );
}

#[test]
fn each_hub_hashes_names_with_a_key_of_its_own() {
    let first = hub_config(&without_ids(), &hub_name());
    let second = hub_config(&without_ids(), &hub_name());
    assert_ne!(first.hash_key.0, second.hash_key.0);
}
