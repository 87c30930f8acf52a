//! Hubs that can't be started or trimmed.

use tokio::time::Instant;

use super::*;

const OUTAGE: Duration = Duration::from_secs(30);

/// A log whose trims fail until the given instant.
struct FailingTrims(Instant);

impl Interceptor for FailingTrims {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        log.append(records)
    }

    fn trim(
        &self,
        log: &Arc<dyn Log>,
        before: Offset,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        if Instant::now() >= self.0 {
            return log.trim(before);
        }
        let cause = StoreErrorCause::Unreachable("an election".to_owned());
        // A remote store never responds immediately.
        tokio::task::yield_now()
            .map(|()| {
                Err(StoreError {
                    certainty: FailureCertainty::Definite,
                    cause,
                })
            })
            .boxed()
    }
}

/// A store with an existing hub that fails to open `open_failures` times. The hub `slow` never opens, and
/// trims of the hub `untrimmed` fail for a while.
struct FaultyStore {
    inner: MemoryStore,
    open_failures: AtomicU64,
    cause: StoreErrorCause,
}

impl Store for FaultyStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let decrement = |open_failures: u64| open_failures.checked_sub(1);
        if self
            .open_failures
            .try_update(Ordering::Relaxed, Ordering::Relaxed, decrement)
            .is_ok()
        {
            let error = StoreError {
                certainty: FailureCertainty::Definite,
                cause: self.cause.clone(),
            };
            return std::future::ready(Err(error)).boxed();
        }
        match hub.as_str() {
            "slow" => std::future::pending().boxed(),
            "untrimmed" => self
                .inner
                .open(hub)
                .map(|log| Ok(intercept(log?, FailingTrims(Instant::now() + OUTAGE))))
                .boxed(),
            _ => self.inner.open(hub),
        }
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>, StoreError>> {
        std::future::ready(Ok(vec![hub_name()])).boxed()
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

fn engine(open_failures: u64, cause: StoreErrorCause) -> Engine {
    let store = FaultyStore {
        inner: MemoryStore::default(),
        open_failures: open_failures.into(),
        cause,
    };
    Engine::new(Arc::new(Config::default()), Arc::new(store), BootId(1))
}

#[tokio::test(start_paused = true)]
async fn a_transient_start_failure_is_retried_until_the_hub_is_live() {
    let engine = engine(3, StoreErrorCause::Io("too many open files".to_owned()));
    engine.start_stored_hubs().await.unwrap().wait().await;
    assert_eq!(engine.damaged_hubs(), [hub_name()]);
    assert_eq!(
        engine.try_get_hub(&hub_name()).map(|_| ()),
        Err(HubUnavailable::Starting),
        "it exists"
    );
    let started_at = Instant::now();
    while engine.try_get_hub(&hub_name()).is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "measured on the paused clock"
        );
    }
    assert!(engine.damaged_hubs().is_empty());
    open(
        &engine.get_or_create_hub(&hub_name()).await.unwrap(),
        "alice",
        &[],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_damaged_hub_is_not_retried() {
    let cause = StoreErrorCause::Damaged {
        location: "here".to_owned(),
        detail: "a bit".to_owned(),
    };
    let engine = engine(1, cause);
    engine.start_stored_hubs().await.unwrap().wait().await;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(matches!(
            engine.get_or_create_hub(&hub_name()).await,
            Err(HubUnavailable::Log(_))
        ));
        assert!(matches!(
            engine.try_get_hub(&hub_name()),
            Err(HubUnavailable::Log(_))
        ));
    }
    assert_eq!(engine.damaged_hubs(), [hub_name()]);
}

#[tokio::test]
async fn a_new_hub_that_cannot_be_created_is_not_reported_as_damaged() {
    let engine = engine(1, StoreErrorCause::Full("no room".to_owned()));
    assert!(matches!(
        engine.get_or_create_hub(&hub_name()).await,
        Err(HubUnavailable::Log(_))
    ));
    assert!(engine.damaged_hubs().is_empty());
    engine.get_or_create_hub(&hub_name()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_hub_without_space_to_start_is_reported_as_full_and_not_as_damaged() {
    let engine = engine(20, StoreErrorCause::Full("no space".to_owned()));
    engine.start_stored_hubs().await.unwrap().wait().await;
    tokio::spawn(engine.clone().monitor_storage());
    for is_full in [true, false] {
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(
            (engine.is_storage_full(), engine.damaged_hubs()),
            (is_full, vec![])
        );
    }
    assert!(engine.try_get_hub(&hub_name()).unwrap().is_some());
}

#[tokio::test]
async fn a_log_that_cannot_be_read_at_a_start_does_not_end_the_process() {
    let world = TestEngine::new();
    world.control.is_unreadable.store(true, Ordering::Relaxed);
    assert!(matches!(
        world.engine.get_or_create_hub(&hub_name()).await,
        Err(HubUnavailable::Log(_))
    ));
    assert!(world.engine.wait_for_fatal_error().now_or_never().is_none());
    world.control.is_unreadable.store(false, Ordering::Relaxed);
    let hub = world.hub().await;
    open(&hub, "alice", &["room"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_hub_stuck_in_its_start_does_not_block_the_shutdown_of_others() {
    let engine = engine(0, StoreErrorCause::Injected);
    let _socket = open(
        &engine.get_or_create_hub(&hub_name()).await.unwrap(),
        "alice",
        &[],
    )
    .await;
    assert!(
        engine
            .get_or_create_hub(&HubName::new("slow").unwrap())
            .now_or_never()
            .is_none()
    );
    engine.close().await.unwrap();
    assert_eq!(engine.recent_ends().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_trim_that_did_not_reach_the_store_is_retried() {
    let engine = engine(0, StoreErrorCause::Injected);
    let untrimmed = HubName::new("untrimmed").unwrap();
    let _socket = open(
        &engine.get_or_create_hub(&untrimmed).await.unwrap(),
        "alice",
        &[],
    )
    .await;
    let log = engine.0.store.open(&untrimmed).await.unwrap();
    for is_trimmed in [false, true] {
        tokio::time::sleep(OUTAGE * 2 / 3).await;
        assert_eq!(log.bounds().await.unwrap().first > Offset(0), is_trimmed);
    }
}

#[tokio::test]
async fn a_hub_that_has_lost_history_no_longer_counts_as_open() {
    let engine = engine(0, StoreErrorCause::Injected);
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    assert!(engine.hub_descriptors() > 0);
    let loss = StoreError {
        certainty: FailureCertainty::Definite,
        cause: StoreErrorCause::Injected,
    };
    engine.mark_hub_lost(&hub_name(), &hub.0.counts, loss).await;
    assert_eq!(engine.hub_descriptors(), 0);
    engine.remove_lost_hub(&hub_name());
    assert_eq!((engine.known_hub_count(), engine.hub_descriptors()), (0, 0));
}
