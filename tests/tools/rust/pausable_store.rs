//! A store whose appends a test can pause or fail.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{BoxFuture, FutureExt};
use oncewire::store::{
    Interceptor, Log, MemoryStore, Store, StoreError, StoreErrorCause, intercept,
};
use oncewire_core::log::{Body, FailureCertainty, Record, SessionRecord};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::with_timeout;

/// The ways in which an append can fail.
#[derive(Debug, Clone, Copy)]
pub enum Failure {
    /// Nothing is stored, and the error says so.
    Definite,
    /// Everything is stored, but the error leaves the outcome unknown.
    IndefiniteStored,
    /// Nothing is stored, but the error leaves the outcome unknown.
    IndefiniteLost,
}

/// An in-memory store with controllable appends. Clones share their state.
#[derive(Clone, Default)]
pub struct PausableStore {
    memory: Arc<MemoryStore>,
    control: Arc<Control>,
}

struct Control {
    is_paused: watch::Sender<bool>,
    waiting: watch::Sender<usize>,
    failures: Mutex<VecDeque<Failure>>,
    fails_session_ends: AtomicBool,
}

impl Default for Control {
    fn default() -> Self {
        Self {
            is_paused: watch::Sender::new(false),
            waiting: watch::Sender::new(0),
            failures: Mutex::default(),
            fails_session_ends: AtomicBool::default(),
        }
    }
}

impl PausableStore {
    /// Makes appends wait until `resume` is called.
    pub fn pause(&self) {
        self.control.is_paused.send_replace(true);
    }

    /// Lets waiting appends proceed, in order.
    pub fn resume(&self) {
        self.control.is_paused.send_replace(false);
    }

    /// Waits until at least `appends` appends are paused.
    pub async fn wait_for_paused_appends(&self, appends: usize) {
        let mut waiting = self.control.waiting.subscribe();
        with_timeout(waiting.wait_for(|waiting| *waiting >= appends))
            .await
            .unwrap();
    }

    /// Sets whether appends that end a session fail.
    pub fn fail_session_ends(&self, refuses: bool) {
        self.control
            .fails_session_ends
            .store(refuses, Ordering::SeqCst);
    }

    /// Queues a failure. Each append consumes one queued failure.
    pub fn fail_next(&self, failure: Failure) {
        self.control.failures.lock().push_back(failure);
    }
}

impl Store for PausableStore {
    fn open(&self, hub: &HubName) -> BoxFuture<'_, Result<Arc<dyn Log>, StoreError>> {
        let opening = self.memory.open(hub);
        let control = Arc::clone(&self.control);
        async move {
            Ok(intercept(
                opening.await?,
                PausableAppends {
                    control,
                    turn: Mutex::default(),
                },
            ))
        }
        .boxed()
    }

    fn exists(&self, hub: &HubName) -> BoxFuture<'_, Result<bool, StoreError>> {
        self.memory.exists(hub)
    }

    fn secret(&self) -> BoxFuture<'_, Result<[u8; 32], StoreError>> {
        self.memory.secret()
    }

    fn remove(&self, hub: &HubName) -> BoxFuture<'_, Result<(), StoreError>> {
        self.memory.remove(hub)
    }
}

struct PausableAppends {
    control: Arc<Control>,
    /// Completes when the previous append has finished.
    turn: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Interceptor for PausableAppends {
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let (done, turn) = oneshot::channel();
        let before = self.turn.lock().replace(turn);
        let ends = records
            .iter()
            .any(|record| matches!(record.body, Body::Session(SessionRecord::Ended { .. })));
        let failure = if ends && self.control.fails_session_ends.load(Ordering::SeqCst) {
            Some(Failure::Definite)
        } else {
            self.control.failures.lock().pop_front()
        };
        let log = Arc::clone(log);
        let control = Arc::clone(&self.control);
        async move {
            if let Some(before) = before {
                // The previous append drops its sender when it finishes.
                let _ = before.await;
            }
            let mut paused = control.is_paused.subscribe();
            if *paused.borrow() {
                control.waiting.send_modify(|waiting| *waiting += 1);
                let _ = paused.wait_for(|paused| !paused).await;
                control.waiting.send_modify(|waiting| *waiting -= 1);
            }
            let appended = match failure {
                Some(Failure::Definite) => Err(injected(FailureCertainty::Definite)),
                Some(Failure::IndefiniteLost) => Err(injected(FailureCertainty::Indefinite)),
                Some(Failure::IndefiniteStored) => {
                    log.append(records).await?;
                    Err(injected(FailureCertainty::Indefinite))
                }
                None => log.append(records).await,
            };
            drop(done);
            appended
        }
        .boxed()
    }
}

fn injected(certainty: FailureCertainty) -> StoreError {
    StoreError {
        certainty,
        cause: StoreErrorCause::Injected,
    }
}
