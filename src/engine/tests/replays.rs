//! The limit on the replays that run at once. The clock is paused, so all times are exact.

use oncewire_core::log::WebhookRecord;
use tokio::time::{Instant, sleep};

use super::*;
use crate::store::{CheckpointChange, CheckpointStream};

/// The size of each stored record, in bytes.
const RECORD_BYTES: usize = 100_000;
/// The time that a log takes to yield one record, or to append.
const STEP: Duration = Duration::from_millis(100);

/// A store with slow logs, which notes which hubs start at the same time.
#[derive(Clone, Default)]
struct SlowStore {
    inner: Arc<MemoryStore>,
    hubs: Vec<HubName>,
    starts: Arc<Mutex<Starts>>,
}

#[derive(Default)]
struct Starts {
    /// The hubs that have begun to read their log, and have yet to append their start record.
    running: BTreeSet<HubName>,
    /// The largest size that `running` has had.
    peak: usize,
    /// The hubs that have begun to read their checkpoints.
    restored: BTreeSet<HubName>,
}

impl SlowStore {
    /// Adds `count` hubs with a log of `records` records each. The logs of hubs named `stuck` yield nothing, those of
    /// `broken` fail, and those of `ruleless` store nothing after the start record.
    async fn add(&mut self, name: &str, count: usize, records: usize) {
        let connection_ids = vec![ConnectionId::new(&"x".repeat(RECORD_BYTES))];
        let record = Arc::new(Record {
            body: Body::Webhook(WebhookRecord::Notified { connection_ids }),
            ..Hub::booted_record(BootId(1), Time(0), false)
        });
        for number in 0..count {
            let hub = named(&format!("{name}{number}"));
            let log = self.inner.open(&hub).await.unwrap();
            let records = vec![Arc::clone(&record); records];
            log.append(records).await.unwrap();
            self.hubs.push(hub);
        }
    }

    /// Copies the records and the checkpoints of `source` into the empty log of `hub`.
    async fn copy(&self, source: &Arc<dyn Log>, hub: &str) {
        let log = self.inner.open(&named(hub)).await.unwrap();
        let end = source.fetch_end().await.unwrap();
        let mut runs = source.tail(Offset(0));
        while log.fetch_end().await.unwrap() < end {
            let run = runs.next().await.unwrap().unwrap();
            let records = run.into_iter().map(|(_, record)| record);
            log.append(records.collect()).await.unwrap();
        }
        let mut changes = Vec::new();
        let mut batches = source.load_checkpoints("");
        while let Some(batch) = batches.next().await {
            for (key, checkpoint) in batch.unwrap() {
                changes.push(CheckpointChange::Save {
                    key,
                    covered_offset: checkpoint.covered_offset,
                    bytes: checkpoint.bytes,
                });
            }
        }
        assert!(!changes.is_empty());
        log.checkpoint(end, changes).await.unwrap();
    }

    /// Begins to start the hubs, in the order in which they were added, with the memory of a container of 256 MiB.
    async fn start(&self) -> (Engine, StartingHubs) {
        let config = Config {
            message_memory_bytes_max: 64 << 20,
            // Each hub then needs other rules than the default ones.
            message_ids: false,
            ..Config::default()
        };
        let engine = Engine::new(Arc::new(config), Arc::new(self.clone()), BootId(2));
        let starting = engine.start_stored_hubs().await.unwrap();
        (engine, starting)
    }

    /// Starts all hubs, and returns the largest number that have replayed at once.
    async fn peak_of_start(&self) -> usize {
        let (engine, starting) = self.start().await;
        starting.wait().await;
        for hub in &self.hubs {
            assert!(engine.try_get_hub(hub).is_ok(), "{hub}");
        }
        self.starts.lock().peak
    }
}

impl Store for SlowStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let slow_log = SlowLog {
            hub: hub.clone(),
            starts: Arc::clone(&self.starts),
        };
        let opened = self.inner.open(hub);
        opened.map(|log| Ok(intercept(log?, slow_log))).boxed()
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>, StoreError>> {
        std::future::ready(Ok(self.hubs.clone())).boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.inner.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.inner.secret()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.remove(hub)
    }
}

struct SlowLog {
    hub: HubName,
    starts: Arc<Mutex<Starts>>,
}

impl Interceptor for SlowLog {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let log = Arc::clone(log);
        let hub = self.hub.clone();
        let starts = Arc::clone(&self.starts);
        async move {
            let is_start_record = starts.lock().running.remove(&hub);
            sleep(STEP).await;
            if !is_start_record && hub.as_str().starts_with("ruleless") {
                return std::future::pending().await;
            }
            log.append(records).await
        }
        .boxed()
    }

    fn tail(&self, log: &Arc<dyn Log>, from: Offset) -> Tail {
        if self.hub.as_str().starts_with("stuck") {
            return futures_util::stream::pending().boxed();
        }
        if self.hub.as_str().starts_with("broken") {
            let error = StoreError {
                certainty: FailureCertainty::Definite,
                cause: StoreErrorCause::Injected,
            };
            return futures_util::stream::iter([Err(error)]).boxed();
        }
        let mut starts = self.starts.lock();
        starts.running.insert(self.hub.clone());
        starts.peak = starts.peak.max(starts.running.len());
        let records = log
            .tail(from)
            .flat_map(|run| futures_util::stream::iter(run.unwrap()));
        let delay = |record| sleep(STEP).map(|()| Ok(vec![record]));
        records.then(delay).boxed()
    }

    fn load_checkpoints(&self, log: &Arc<dyn Log>, prefix: &str) -> CheckpointStream {
        self.starts.lock().restored.insert(self.hub.clone());
        log.load_checkpoints(prefix)
    }
}

fn named(name: &str) -> HubName {
    HubName::new(name).unwrap()
}

/// Returns the whole seconds until a hub is live.
async fn seconds_until_live(engine: &Engine, name: &str) -> u64 {
    let started_at = Instant::now();
    while engine.get_or_create_hub(&named(name)).await.is_err() {
        sleep(STEP).await;
        assert!(started_at.elapsed().as_secs() < 600, "{name} never starts");
    }
    started_at.elapsed().as_secs()
}

/// Each replay takes 20 s, so this also shows that a slow replay keeps its permit.
#[tokio::test(start_paused = true)]
async fn hubs_above_the_limit_replay_one_at_a_time() {
    let mut store = SlowStore::default();
    store.add("large", 18, 200).await;
    assert_eq!(store.peak_of_start().await, 1);
}

/// With log retention, a log is large although almost nothing is left to replay. Reading the checkpoints is then most of a start.
#[tokio::test(start_paused = true)]
async fn hubs_with_large_logs_read_their_checkpoints_together() {
    let mut store = SlowStore::default();
    store.add("large", 3, 200).await;
    let _started = store.start().await;
    sleep(STEP).await;
    assert_eq!(store.starts.lock().restored.len(), 3);
}

/// A checkpoint has only the offsets of the messages in its outboxes, so a hub reads those messages from its log.
#[tokio::test]
async fn hubs_with_large_logs_fill_their_outboxes_one_at_a_time() {
    let directory = tempfile::TempDir::new().unwrap();
    let disk = Arc::new(restart::store(directory.path()).await);
    let engine = Engine::new(Arc::default(), disk, BootId(1));
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let member = open(&hub, "member", &["room"]).await;
    // Reading these messages takes 10 s, so the hub must report its progress to keep its permit.
    for ack_id in 1..=100 {
        submit(&member, publish("never acknowledged", ack_id)).await;
        receive(&member, 2).await;
    }
    drop((member, hub));
    engine.close().await.unwrap();
    drop(engine);

    let disk = restart::store(directory.path()).await;
    let source = disk.open(&hub_name()).await.unwrap();
    let mut store = SlowStore::default();
    store.copy(&source, "large0").await;
    store.copy(&source, "large1").await;
    store.add("large", 2, 200).await;
    tokio::time::pause();
    assert_eq!(store.peak_of_start().await, 1);
}

#[tokio::test(start_paused = true)]
async fn hubs_of_5_mb_replay_three_at_a_time() {
    let mut store = SlowStore::default();
    store.add("medium", 12, 50).await;
    assert_eq!(store.peak_of_start().await, 3);
}

#[tokio::test(start_paused = true)]
async fn hubs_of_900_kb_replay_nine_at_a_time() {
    let mut store = SlowStore::default();
    store.add("small", 200, 9).await;
    assert_eq!(store.peak_of_start().await, 9);
}

#[tokio::test(start_paused = true)]
async fn hubs_with_short_logs_all_replay_at_once() {
    let mut store = SlowStore::default();
    // With this much memory, at most 256 hubs are open.
    store.add("tiny", 250, 0).await;
    for hub in &store.hubs {
        let log = store.inner.open(hub).await.unwrap();
        let record = Arc::new(Hub::booted_record(BootId(1), Time(0), false));
        log.append(vec![record; 20]).await.unwrap();
    }
    assert_eq!(store.peak_of_start().await, 250);
}

#[tokio::test(start_paused = true)]
async fn a_new_or_small_hub_does_not_wait_for_large_replays() {
    let mut store = SlowStore::default();
    store.add("large", 3, 200).await;
    let (engine, _) = store.start().await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(seconds_until_live(&engine, "new").await, 0);
    store.add("small", 1, 3).await;
    assert_eq!(seconds_until_live(&engine, "small0").await, 0);
}

/// Returns the whole seconds for which a large hub with this name delays the next one.
async fn delay_behind(name: &str) -> u64 {
    let mut store = SlowStore::default();
    store.add(name, 1, 200).await;
    let (engine, _) = store.start().await;
    sleep(STEP).await;
    store.add("next", 1, 200).await;
    // Its own replay takes 20 s.
    seconds_until_live(&engine, "next0").await - 20
}

#[tokio::test(start_paused = true)]
async fn a_stuck_replay_delays_the_next_hub_by_five_seconds() {
    assert_eq!(delay_behind("stuck").await, 5);
}

#[tokio::test(start_paused = true)]
async fn a_failed_replay_does_not_delay_the_next_hub() {
    assert_eq!(delay_behind("broken").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_hub_that_waits_for_its_rules_delays_the_next_hub_only_by_its_replay() {
    assert_eq!(delay_behind("ruleless").await, 20);
}
