//! The start of a gateway whose stored hubs were mostly closed.

use std::collections::HashSet;

use oncewire_core::log::Time;
use tempfile::TempDir;
use tokio::sync::watch;

use super::hubs::{CLOSE_IMMEDIATELY, open_files, sweep_until};
use super::restart::{TEST_TIMEOUT, store};
use super::*;
use crate::engine::hubs::DEFERRED_STARTS_MAX;
use crate::store::EmbeddedStore;

const CLOSED_HUBS: usize = 3 * DEFERRED_STARTS_MAX;

/// A disk store that notes each hub that it is asked to open.
struct WatchedStore {
    inner: EmbeddedStore,
    opened: Mutex<Vec<HubName>>,
    /// While this is true, the only hubs that open are `hub_name()` and the last of the closed ones.
    is_slow: watch::Sender<bool>,
}

impl Store for WatchedStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        self.opened.lock().push(hub.clone());
        let hub = hub.clone();
        async move {
            if hub != hub_name() && hub != closed_hub(CLOSED_HUBS - 1) {
                let mut is_slow = self.is_slow.subscribe();
                drop(is_slow.wait_for(|is_slow| !is_slow).await);
            }
            self.inner.open(&hub).await
        }
        .boxed()
    }

    fn close_hub(&self, hub: &HubName, empty_since: Time) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.close_hub(hub, empty_since)
    }

    fn hubs(&self) -> BoxFuture<'_, Result<Vec<HubName>, StoreError>> {
        self.inner.hubs()
    }

    fn closed_hubs(&self) -> BoxFuture<'_, Result<HashSet<HubName>, StoreError>> {
        self.inner.closed_hubs()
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

/// These names sort before `hub_name()`.
fn closed_hub(number: usize) -> HubName {
    HubName::new(&format!("a{number:02}")).unwrap()
}

fn engine(store: Arc<dyn Store>, hub_retention: HubRetention) -> Engine {
    let options = EngineOptions {
        hub_retention,
        ..EngineOptions::default()
    };
    let boot = BootId(rand::random());
    Engine::with_options(Arc::new(Config::default()), store, boot, options)
}

/// Returns a data directory with `CLOSED_HUBS` closed hubs, and one with a session.
async fn stored_hubs() -> TempDir {
    let directory = TempDir::new().unwrap();
    let engine = engine(Arc::new(store(directory.path()).await), CLOSE_IMMEDIATELY);
    for number in 0..CLOSED_HUBS {
        engine.get_or_create_hub(&closed_hub(number)).await.unwrap();
    }
    sweep_until(&engine, || open_files(&directory) == 0).await;
    let hub = engine.get_or_create_hub(&hub_name()).await.unwrap();
    let _socket = open(&hub, "alice", &[]).await;
    engine.close().await.unwrap();
    directory
}

/// Starts an engine on a slow store, and waits until it is ready. To that engine, each hub seems to have been used recently.
async fn restart(directory: &TempDir) -> (Engine, Arc<WatchedStore>) {
    let store = Arc::new(WatchedStore {
        inner: store(directory.path()).await,
        opened: Mutex::default(),
        is_slow: watch::Sender::new(true),
    });
    let engine = engine(
        Arc::clone(&store) as Arc<dyn Store>,
        HubRetention::default(),
    );
    let starts = engine.start_stored_hubs().await.unwrap();
    let ready = tokio::time::timeout(TEST_TIMEOUT, starts.wait()).await;
    ready.expect("readiness has waited for a closed hub");
    (engine, store)
}

async fn wait_until(condition: impl Fn() -> bool) {
    let polls = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let outcome = tokio::time::timeout(TEST_TIMEOUT, polls).await;
    outcome.expect("the condition never became true");
}

#[tokio::test]
async fn closed_hubs_start_last_and_a_few_at_a_time_or_when_asked_for() {
    let directory = stored_hubs().await;
    let (engine, store) = restart(&directory).await;
    wait_until(|| store.opened.lock().len() > DEFERRED_STARTS_MAX).await;

    let last = closed_hub(CLOSED_HUBS - 1);
    let is_listed = engine.hub_counts().iter().any(|counts| counts.hub == last);
    assert!(is_listed);
    assert!(engine.peek_hub(&last).unwrap().is_none());
    let for_resume = engine.hub_for_resume(&last).await.unwrap();
    assert!(for_resume.is_some(), "it may have the session's tombstone");

    let opened = store.opened.lock().clone();
    assert_eq!(opened.first(), Some(&hub_name()));
    assert_eq!(opened.len(), 1 + DEFERRED_STARTS_MAX + 1);
}

#[tokio::test]
async fn each_closed_hub_starts_once_and_is_closed_again_without_a_sweep() {
    let directory = stored_hubs().await;
    // The second start shows that the first has left the hubs as closed ones.
    for _ in 0..2 {
        let (engine, store) = restart(&directory).await;
        store.is_slow.send_replace(false);
        wait_until(|| engine.hub_rules().len() == CLOSED_HUBS + 1).await;
        let is_closed = |number| matches!(engine.peek_hub(&closed_hub(number)), Ok(None));
        wait_until(|| (0..CLOSED_HUBS).all(is_closed)).await;
        assert_eq!(store.opened.lock().len(), CLOSED_HUBS + 1);
        assert!(engine.peek_hub(&hub_name()).unwrap().is_some());
        engine.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_hub_that_was_opened_again_does_not_count_as_closed() {
    let directory = stored_hubs().await;
    let store = Arc::new(store(directory.path()).await);
    let engine = engine(
        Arc::clone(&store) as Arc<dyn Store>,
        HubRetention::default(),
    );
    assert_eq!(store.closed_hubs().await.unwrap().len(), CLOSED_HUBS);
    engine.get_or_create_hub(&closed_hub(0)).await.unwrap();
    // A crash would leave the files as they are now.
    assert_eq!(store.closed_hubs().await.unwrap().len(), CLOSED_HUBS - 1);
    engine.close().await.unwrap();
    drop((engine, store));
    let store = self::store(directory.path()).await;
    assert_eq!(store.closed_hubs().await.unwrap().len(), CLOSED_HUBS - 1);
}
