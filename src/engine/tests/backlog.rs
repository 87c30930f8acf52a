//! The backlogs of subscriptions: pages, their loss, and what an operator does about it.

use std::path::Path;

use futures_util::future::ready;
use futures_util::stream;
use oncewire_core::hub::{CheckpointConfig, DegradedSubscription};
use oncewire_core::log::{
    Audience, DeliveryId, IdempotencyKey, MessageRef, MessageState, PageId, RequestDigest,
    Selection, Sent, Settlement, SubscriptionSettings, SubscriptionStart,
};
use oncewire_protocol::wire::{Outcome, SubscriptionName};
use tempfile::TempDir;

use super::restart::{FREQUENT_CHECKPOINTS, TEST_TIMEOUT, store};
use super::*;
use crate::store::RecordRun;

#[derive(Default)]
struct Faults {
    /// Scans from before this offset fail, as if the oldest segment were missing.
    first_offset: AtomicU64,
    /// If true, all scans fail with an error that may pass.
    is_unreachable: AtomicBool,
    /// If true, no page is listed.
    hides_pages: AtomicBool,
    page_reads: AtomicU64,
    /// The size of the records that scans have got from the store.
    scanned_bytes: AtomicU64,
}

struct FaultyReads(Arc<Faults>);

impl Interceptor for FaultyReads {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        log.append(records)
    }

    fn scan(&self, log: &Arc<dyn Log>, from: Offset, last: Offset) -> Tail {
        let first = self.0.first_offset.load(Ordering::Relaxed);
        let cause = if self.0.is_unreachable.load(Ordering::Relaxed) {
            StoreErrorCause::Injected
        } else if from.0 < first {
            StoreErrorCause::Trimmed { first }
        } else {
            let faults = Arc::clone(&self.0);
            let count = move |run: &Result<RecordRun, StoreError>| {
                for (_, record) in run.iter().flatten() {
                    let bytes = record.encoded_bytes() as u64;
                    faults.scanned_bytes.fetch_add(bytes, Ordering::Relaxed);
                }
            };
            return log.scan(from, last).inspect(count).boxed();
        };
        let certainty = FailureCertainty::Definite;
        stream::iter([Err(StoreError { certainty, cause })]).boxed()
    }

    fn read_page(
        &self,
        log: &Arc<dyn Log>,
        id: PageId,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StoreError>> {
        self.0.page_reads.fetch_add(1, Ordering::Relaxed);
        log.read_page(id)
    }

    fn list_pages(
        &self,
        log: &Arc<dyn Log>,
    ) -> BoxFuture<'static, Result<Vec<PageId>, StoreError>> {
        if self.0.hides_pages.load(Ordering::Relaxed) {
            return ready(Ok(Vec::new())).boxed();
        }
        log.list_pages()
    }
}

struct StoreWithFaults {
    inner: Arc<dyn Store>,
    faults: Arc<Faults>,
}

impl Store for StoreWithFaults {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let inner = self.inner.open(hub);
        async move {
            Ok(intercept(
                inner.await?,
                FaultyReads(Arc::clone(&self.faults)),
            ))
        }
        .boxed()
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

    fn close(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.close()
    }
}

/// An engine whose hub has the subscription `queue()` for the group `jobs`.
struct Queue {
    engine: Engine,
    hub: HubHandle,
    faults: Arc<Faults>,
}

impl Queue {
    async fn start(inner: Arc<dyn Store>, faults: Faults) -> Self {
        Self::start_with(inner, faults, FREQUENT_CHECKPOINTS).await
    }

    async fn start_with(
        inner: Arc<dyn Store>,
        faults: Faults,
        checkpoint_config: CheckpointConfig,
    ) -> Self {
        let faults = Arc::new(faults);
        let store = StoreWithFaults {
            inner,
            faults: Arc::clone(&faults),
        };
        let options = EngineOptions {
            checkpoint_config,
            ..EngineOptions::default()
        };
        let engine = Engine::with_options(
            Arc::default(),
            Arc::new(store),
            BootId(rand::random()),
            options,
        );
        let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
        let settings = SubscriptionSettings {
            groups: vec!["jobs".to_owned()],
            ack_wait_seconds: 3_600,
            ..SubscriptionSettings::default()
        };
        let put = Action::put_subscription(queue(), settings, SubscriptionStart::New);
        hub.execute(put, None).await.unwrap();
        Self {
            engine,
            hub,
            faults,
        }
    }

    async fn in_memory() -> Self {
        Self::start(Arc::new(MemoryStore::default()), Faults::default()).await
    }

    async fn on_disk(directory: &Path, faults: Faults) -> Self {
        Self::start(Arc::new(store(directory).await), faults).await
    }

    async fn stop(self) {
        self.engine.close().await.unwrap();
    }

    async fn send(&self, group_name: &str, text: &str) {
        let sent = Sent {
            selection: Selection::unfiltered(Audience::Group(group(group_name))),
            ttl_seconds: 0,
            payload: Payload::text(text.to_owned().into()).unwrap(),
            metadata: Metadata::default(),
            is_job_despite_exclusions: false,
            is_latest: false,
        };
        self.hub.execute(Action::send(sent), None).await.unwrap();
    }

    /// Sends to another group until the log no longer needs any earlier record.
    async fn send_until_paged(&self) {
        let last = self.hub.query(Hub::applied_offset).await.unwrap();
        let chat = "x".repeat(100_000);
        eventually(async || {
            self.send("chat", &chat).await;
            self.hub.query(Hub::log_start).await.unwrap() > last
        })
        .await;
    }

    async fn pull(&self) -> Message {
        let pulled = self
            .engine
            .pull(&self.hub, queue(), 1, TEST_TIMEOUT, None, None)
            .await;
        pulled.unwrap().pop().expect("no message arrives").0
    }

    async fn kill_next(&self) {
        self.settle_next(Outcome::DeadLetter, None).await;
    }

    async fn settle_next(&self, outcome: Outcome, delay_seconds: Option<u32>) {
        let message = self.pull().await;
        let settlement = Settlement {
            subscription: queue(),
            delivery: DeliveryId::parse(&message.delivery().unwrap().id).unwrap(),
            outcome,
            delay_seconds,
            reason: None,
        };
        let settle = Action::transact(Vec::new(), vec![settlement]);
        self.hub.execute(settle, None).await.unwrap();
    }

    async fn list(&self, state: MessageState) -> Result<Vec<Bytes>, BacklogError> {
        let list = self
            .hub
            .list_messages(&queue(), state, MessageRef::default(), 100)
            .await?;
        Ok(list
            .messages
            .into_iter()
            .map(|listed| listed.message.payload.bytes)
            .collect())
    }

    async fn pages(&self) -> Vec<PageId> {
        self.hub.0.log.list_pages().await.unwrap()
    }
}

fn queue() -> SubscriptionName {
    SubscriptionName::new("q").unwrap()
}

fn request(id: u128, fingerprint: u128) -> Option<IdempotencyKey> {
    Some(IdempotencyKey {
        digest: RequestDigest { id, fingerprint },
        window_seconds: 3_600,
        window_size: 100,
        first_sent_at: Some(1),
    })
}

async fn eventually(condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .expect("the condition never holds");
}

/// Returns a data directory in which the jobs `a` and `b` wait in a page.
async fn directory_with_page() -> TempDir {
    let directory = TempDir::new().unwrap();
    let fixture = Queue::on_disk(directory.path(), Faults::default()).await;
    fixture.send("jobs", "a").await;
    fixture.send("jobs", "b").await;
    fixture.send_until_paged().await;
    fixture.stop().await;
    directory
}

#[tokio::test]
async fn a_page_lasts_through_a_restart_and_is_deleted_with_its_jobs() {
    let directory = directory_with_page().await;
    let fixture = Queue::on_disk(directory.path(), Faults::default()).await;
    assert_eq!(
        fixture.list(MessageState::Waiting).await.unwrap(),
        ["a", "b"]
    );
    assert!(!fixture.pages().await.is_empty());
    let purge = Purge::State(MessageState::Waiting);
    assert_eq!(fixture.hub.purge(&queue(), purge, None).await, Ok(Some(2)));
    eventually(async || fixture.pages().await.is_empty()).await;
}

#[tokio::test]
async fn a_missing_page_is_reported_until_its_jobs_are_given_up() {
    let directory = directory_with_page().await;
    std::fs::remove_dir_all(directory.path().join("hubs/chat/pages")).unwrap();
    let fixture = Queue::on_disk(directory.path(), Faults::default()).await;
    let engine = &fixture.engine;
    let degraded = [(
        hub_name(),
        DegradedSubscription {
            name: queue(),
            is_stalled: false,
            blocking_group: None,
        },
    )];
    eventually(async || engine.degraded_subscriptions() == degraded).await;
    fixture.send("jobs", "c").await;
    assert_eq!(
        fixture.list(MessageState::Waiting).await,
        Err(BacklogError::Lost)
    );
    assert_eq!(
        fixture.hub.purge(&queue(), Purge::Lost, None).await,
        Ok(Some(2))
    );
    assert_eq!(fixture.pull().await.payload.bytes, "c");
    eventually(async || engine.degraded_subscriptions().is_empty()).await;
}

#[tokio::test]
async fn a_job_that_is_leased_to_a_pull_whose_caller_has_gone_keeps_its_attempt() {
    let fixture = Queue::in_memory().await;
    let status = async || fixture.hub.subscription(&queue()).await.unwrap().unwrap();
    let mut unread = Box::pin(fixture.pull());
    tokio::select! {
        _ = &mut unread => unreachable!("there is no job yet"),
        () = eventually(async || status().await.workers == 1) => {}
    }
    fixture.send("jobs", "a").await;
    eventually(async || status().await.leased == 1).await;
    drop(unread);
    let job = fixture.pull().await;
    assert_eq!(job.payload.bytes, "a");
    assert_eq!(job.delivery().unwrap().attempt, 1);
}

#[tokio::test]
async fn a_page_that_a_listing_omits_is_not_lost() {
    let directory = directory_with_page().await;
    let faults = Faults {
        hides_pages: AtomicBool::new(true),
        ..Faults::default()
    };
    let fixture = Queue::on_disk(directory.path(), faults).await;
    eventually(async || fixture.hub.query(Hub::is_idle).await.unwrap()).await;
    assert!(fixture.faults.page_reads.load(Ordering::Relaxed) > 0);
    assert_eq!(
        fixture
            .hub
            .subscription(&queue())
            .await
            .unwrap()
            .unwrap()
            .lost,
        0
    );
}

#[tokio::test]
async fn jobs_are_given_up_if_their_records_are_gone_but_not_if_the_store_is_unreachable() {
    let fixture = Queue::in_memory().await;
    fixture.send("jobs", "a").await;
    fixture.faults.is_unreachable.store(true, Ordering::Relaxed);
    let outcome = fixture.hub.purge(&queue(), Purge::Lost, None).await;
    assert_eq!(outcome, Err(CommandError::Unavailable.into()));

    fixture
        .faults
        .is_unreachable
        .store(false, Ordering::Relaxed);
    assert_eq!(
        fixture.hub.purge(&queue(), Purge::Lost, None).await,
        Ok(Some(0))
    );

    let end = fixture.hub.0.log.fetch_end().await.unwrap();
    fixture.faults.first_offset.store(end.0, Ordering::Relaxed);
    assert_eq!(
        fixture.hub.purge(&queue(), Purge::Lost, None).await,
        Ok(Some(1))
    );
}

#[tokio::test]
async fn a_retried_purge_keeps_newer_jobs() {
    let fixture = Queue::in_memory().await;
    let purge = Purge::State(MessageState::Waiting);
    fixture.send("jobs", "a").await;
    assert_eq!(
        fixture
            .hub
            .purge(&queue(), purge.clone(), request(1, 1))
            .await,
        Ok(Some(1))
    );
    fixture.send("jobs", "b").await;
    assert_eq!(
        fixture.hub.purge(&queue(), purge, request(1, 1)).await,
        Ok(None)
    );
    assert_eq!(fixture.list(MessageState::Waiting).await.unwrap(), ["b"]);
}

#[tokio::test]
async fn a_replay_takes_several_records_and_is_not_repeated_under_its_request_id() {
    let fixture = Queue::in_memory().await;
    let large = "x".repeat(100_000);
    for _ in 0..3 {
        fixture.send("jobs", &large).await;
        fixture.kill_next().await;
    }
    assert_eq!(
        fixture.hub.replay(&queue(), None, request(1, 1)).await,
        Ok(Some(3))
    );
    fixture.kill_next().await;
    assert_eq!(
        fixture.hub.replay(&queue(), None, request(1, 1)).await,
        Ok(None)
    );
    let other_request = fixture.hub.replay(&queue(), None, request(1, 2)).await;
    assert_eq!(other_request, Err(CommandError::IdConflict.into()));
    assert_eq!(fixture.list(MessageState::Dead).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_backlog_in_memory_may_take_a_quarter_of_the_budget() {
    let fixture = Queue::in_memory().await;
    let quarter = Config::default().message_memory_bytes_max / 4;
    assert_eq!(
        fixture.engine.prepare_backlog(&fixture.hub).await,
        Ok(quarter)
    );
}

#[tokio::test]
async fn a_retry_reads_only_its_own_record_from_the_log() {
    const RETRIES: u64 = 20;
    let directory = TempDir::new().unwrap();
    let stores: [Arc<dyn Store>; 2] = [
        Arc::new(MemoryStore::default()),
        Arc::new(store(directory.path()).await),
    ];
    let no_checkpoints = CheckpointConfig {
        log_bytes_min: u64::MAX,
        ..FREQUENT_CHECKPOINTS
    };
    for inner in stores {
        let fixture = Queue::start_with(inner, Faults::default(), no_checkpoints).await;
        for _ in 0..300 {
            fixture.send("jobs", &"x".repeat(1_000)).await;
        }
        for _ in 0..RETRIES {
            fixture.settle_next(Outcome::Abandon, Some(0)).await;
            fixture.settle_next(Outcome::Complete, None).await;
        }
        let bytes = fixture.faults.scanned_bytes.load(Ordering::Relaxed) / RETRIES;
        assert!((1_000..2_000).contains(&bytes), "{bytes} for each retry");
        fixture.stop().await;
    }
}
