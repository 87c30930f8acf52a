//! A log wrapper that intercepts appends, tails and trims, for fault injection and for tests that delay
//! appends.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use oncewire_protocol::log::{LogEpoch, Offset, Record, Time};
use tokio::sync::watch;

use super::{Bounds, CheckpointChange, Checkpoints, Log, LogHealth, StoreError, Tail};

/// Hooks that replace a log's append, tail and trim operations.
pub trait Interception: Send + Sync + 'static {
    /// Called instead of [`Log::append`] on `log`.
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<(), StoreError>>;

    /// Called instead of [`Log::tail`] on `log`.
    fn tail(&self, log: &Arc<dyn Log>, from: Offset) -> Tail {
        log.tail(from)
    }

    /// Called instead of [`Log::trim`] on `log`.
    fn trim(&self, log: &Arc<dyn Log>, before: Offset) -> BoxFuture<'static, Result<(), StoreError>> {
        log.trim(before)
    }
}

/// Wraps `log` so that its appends, tails and trims go through `interception`.
pub fn intercept(log: Arc<dyn Log>, interception: impl Interception) -> Arc<dyn Log> {
    Arc::new(Intercepted { log, interception })
}

struct Intercepted<I> {
    log: Arc<dyn Log>,
    interception: I,
}

impl<I: Interception> Log for Intercepted<I> {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<(), StoreError>> {
        self.interception.append(&self.log, records)
    }

    fn tail(&self, from: Offset) -> Tail {
        self.interception.tail(&self.log, from)
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds, StoreError>> {
        self.log.bounds()
    }

    fn end_now(&self) -> BoxFuture<'static, Result<Offset, StoreError>> {
        self.log.end_now()
    }

    fn is_shared(&self) -> bool {
        self.log.is_shared()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.log.health()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<(), StoreError>> {
        self.interception.trim(&self.log, before)
    }

    fn checkpoint(
        &self,
        term: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        self.log.checkpoint(term, changes)
    }

    fn forget_sets_before(&self, term: Offset) -> BoxFuture<'static, Result<(), StoreError>> {
        self.log.forget_sets_before(term)
    }

    fn load_all(&self, prefix: &str) -> Checkpoints {
        self.log.load_all(prefix)
    }

    fn switch_replicas(&self) -> BoxFuture<'static, ()> {
        self.log.switch_replicas()
    }

    fn outlives_process(&self) -> bool {
        self.log.outlives_process()
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch, StoreError>> {
        self.log.epoch()
    }

    fn is_copy(&self) -> bool {
        self.log.is_copy()
    }

    fn begin_epoch(&self) -> BoxFuture<'static, Result<(), StoreError>> {
        self.log.begin_epoch()
    }

    fn empty_since(&self) -> Option<Time> {
        self.log.empty_since()
    }
}
