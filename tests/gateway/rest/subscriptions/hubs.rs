//! A hub with a subscription stays open, keeps its messages, and survives errors of the store.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use oncewire::config::{Config, Durability, Limits, RequestIdWindow};
use oncewire::engine::{Action, Engine, EngineOptions, HubHandle, HubRetention};
use oncewire::store::{
    EmbeddedStore, Interceptor, Log, MemoryStore, Store, StoreError, StoreErrorCause, Tail,
    intercept,
};
use oncewire_core::log::{
    BootId, FailureCertainty, Offset, Record, SubscriptionSettings, SubscriptionStart,
};
use oncewire_protocol::wire::{HubName, SubscriptionName};

use super::*;

/// The errors with which the next scans of a log fail.
#[derive(Clone, Default)]
struct ScanFailures(Arc<Mutex<VecDeque<StoreErrorCause>>>);

impl Interceptor for ScanFailures {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        log.append(records)
    }

    fn scan(&self, log: &Arc<dyn Log>, from: Offset, last: Offset) -> Tail {
        let Some(cause) = self.0.lock().unwrap().pop_front() else {
            return log.scan(from, last);
        };
        stream::iter([Err(StoreError {
            certainty: FailureCertainty::Definite,
            cause,
        })])
        .boxed()
    }
}

#[derive(Default)]
struct FailingStore {
    inner: MemoryStore,
    failures: ScanFailures,
}

impl Store for FailingStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        self.inner
            .open(hub)
            .map(|log| Ok(intercept(log?, self.failures.clone())))
            .boxed()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.remove(hub)
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.inner.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.inner.secret()
    }
}

#[tokio::test]
async fn a_failed_read_of_the_log_is_retried_and_skips_nothing() {
    let store = Arc::new(FailingStore::default());
    let gateway = Gateway::with_store(store.clone(), |_| {}).await;
    let api = Api::new([gateway.address()]);
    api.create("keeper", json!({"groups": ["in"]})).await;
    api.publish("in", &["a", "b"]).await;
    let failures = [
        StoreErrorCause::Io("a bad sector".to_owned()),
        StoreErrorCause::Unreachable("an election".to_owned()),
    ];
    store.failures.0.lock().unwrap().extend(failures);
    api.create("jobs", json!({"groups": ["in"], "from": "first"}))
        .await;
    assert_eq!(data_of(&api.take("jobs", 2).await), ["a", "b"]);
    assert!(store.failures.0.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_log_in_memory_is_trimmed_past_a_job_whose_page_lasts_until_it_is_completed() {
    let store = Arc::new(MemoryStore::default());
    let gateway = Gateway::with_store(store.clone(), |_| {}).await;
    let api = Api::new([gateway.address()]);
    api.create("jobs", json!({"groups": ["in"], "backoffSeconds": [0]}))
        .await;
    api.publish("in", &["a"]).await;
    let first = api.take_one("jobs").await;
    let filler = "x".repeat(500_000);
    let revision = first["revision"].as_u64().unwrap();
    let log = store.open(&HubName::new(HUB).unwrap()).await.unwrap();
    wait_until(async || {
        assert_eq!(api.send("other", &filler).await, "202");
        log.bounds().await.unwrap().first.0 > revision
    })
    .await;
    assert_eq!(log.list_pages().await.unwrap().len(), 1);

    assert_eq!(api.settle(&first, "abandon").await, "204");
    let second = api.take_one("jobs").await;
    assert_eq!(second["data"], "a");
    assert_eq!(key_of(&second), key_of(&first));
    assert_eq!(api.settle(&second, "complete").await, "204");
    wait_until(async || log.list_pages().await.unwrap().is_empty()).await;
}

fn hub_name(name: &str) -> HubName {
    HubName::new(name).unwrap()
}

fn jobs() -> SubscriptionName {
    SubscriptionName::new("jobs").unwrap()
}

async fn subscribe(hub: HubHandle) {
    let settings = SubscriptionSettings {
        groups: vec!["in".to_owned()],
        ..Default::default()
    };
    hub.execute(
        Action::put_subscription(jobs(), settings, SubscriptionStart::New),
        None,
    )
    .await
    .unwrap();
}

#[tokio::test]
async fn a_hub_with_a_subscription_is_not_closed_also_after_a_restart() {
    let _capture = LogCapture::start();
    let directory = tempfile::tempdir().unwrap();
    let start = async |boot| {
        let config = Config {
            limits: Limits {
                request_id_window: Some(RequestIdWindow {
                    seconds: 0,
                    ids_max: 100_000,
                }),
                ..Limits::default()
            },
            ..Config::default()
        };
        let hub_retention = HubRetention {
            close_after: Duration::ZERO,
            remove_after: Duration::ZERO,
        };
        let options = EngineOptions {
            hub_retention,
            ..EngineOptions::default()
        };
        // The previous engine's tasks release the directory's lock when they end.
        let store = loop {
            match EmbeddedStore::open(directory.path(), |_| Durability::Os) {
                Err(StoreError {
                    cause: StoreErrorCause::Locked(_),
                    ..
                }) => wait_quiet_period().await,
                store => break Arc::new(store.unwrap()),
            }
        };
        let engine = Engine::with_options(Arc::new(config), store, BootId(boot), options);
        engine.start_stored_hubs().await.unwrap().wait().await;
        engine
    };
    let sweep_until_removed = async |engine: &Engine, name: &str| {
        while engine.hub_names().contains(&hub_name(name)) {
            engine.sweep_hubs().await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    for boot in 1..=2 {
        let engine = with_timeout(start(boot)).await;
        if boot == 1 {
            subscribe(engine.get_or_create_hub(&hub_name("queue")).await.unwrap()).await;
        }
        engine.get_or_create_hub(&hub_name("empty")).await.unwrap();
        with_timeout(sweep_until_removed(&engine, "empty")).await;
        let hub = engine
            .try_get_hub(&hub_name("queue"))
            .unwrap()
            .expect("the hub is open");
        assert_eq!(engine.subscriptions().await.len(), 1);
        if boot == 2 {
            hub.execute(Action::delete_subscription(jobs()), None)
                .await
                .unwrap();
            drop(hub);
            with_timeout(sweep_until_removed(&engine, "queue")).await;
        }
        engine.close().await.unwrap();
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_hub_with_a_subscription_is_not_evicted() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = [
        "--data-dir",
        directory.path().to_str().unwrap(),
        "--durability",
        "os",
    ];
    // These descriptors are enough for seven open hubs.
    let gateway = GatewayProcess::start_on(Some(128), "disk", &arguments).await;
    Api::new([gateway.address])
        .create("jobs", json!({"groups": ["in"]}))
        .await;
    for number in 0..12 {
        let fence = signed_at(
            gateway.address,
            "POST",
            &format!("/api/hubs/other{number}/producers/p/:fence"),
        );
        assert_eq!(send_until_available(&fence).await.status, 200);
    }
    let (stdout, stderr) = gateway.stop().await;
    let log = stdout + &stderr;
    let closed = Vec::from_iter(log.lines().filter(|line| line.contains("hub closed")));
    assert!(
        !closed.is_empty() && closed.iter().all(|line| line.contains("other")),
        "{log}"
    );
}
