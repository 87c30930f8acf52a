//! A log wrapper that intercepts appends, tails, scans and trims, for fault injection and for tests that
//! delay appends.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use oncewire_protocol::log::{LogEpoch, Offset, Record, Time};
use tokio::sync::watch;

use super::error::Result;
use super::{Bounds, CheckpointChange, CheckpointStream, Log, LogHealth, Tail};

/// Hooks that replace a log's append, tail, scan and trim operations.
pub trait Interceptor: Send + Sync + 'static {
    /// Called instead of [`Log::append`] on `log`.
    fn append(
        &self,
        log: &Arc<dyn Log>,
        records: Vec<Arc<Record>>,
    ) -> BoxFuture<'static, Result<()>>;

    /// Called instead of [`Log::tail`] on `log`.
    fn tail(&self, log: &Arc<dyn Log>, from: Offset) -> Tail {
        log.tail(from)
    }

    /// Called instead of [`Log::scan`] on `log`.
    fn scan(&self, log: &Arc<dyn Log>, from: Offset) -> Tail {
        log.scan(from)
    }

    /// Called instead of [`Log::trim`] on `log`.
    fn trim(&self, log: &Arc<dyn Log>, before: Offset) -> BoxFuture<'static, Result<()>> {
        log.trim(before)
    }
}

/// Wraps `log` so that its appends, tails, scans and trims go through `interceptor`.
pub fn intercept(log: Arc<dyn Log>, interceptor: impl Interceptor) -> Arc<dyn Log> {
    Arc::new(InterceptedLog { log, interceptor })
}

struct InterceptedLog<I> {
    log: Arc<dyn Log>,
    interceptor: I,
}

impl<I: Interceptor> Log for InterceptedLog<I> {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        self.interceptor.append(&self.log, records)
    }

    fn tail(&self, from: Offset) -> Tail {
        self.interceptor.tail(&self.log, from)
    }

    fn scan(&self, from: Offset) -> Tail {
        self.interceptor.scan(&self.log, from)
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        self.log.bounds()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset>> {
        self.log.fetch_end()
    }

    fn bytes_max(&self) -> u64 {
        self.log.bytes_max()
    }

    fn is_shared(&self) -> bool {
        self.log.is_shared()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.log.health()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        self.interceptor.trim(&self.log, before)
    }

    fn checkpoint(
        &self,
        term: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<()>> {
        self.log.checkpoint(term, changes)
    }

    fn delete_checkpoints_before(&self, term: Offset) -> BoxFuture<'static, Result<()>> {
        self.log.delete_checkpoints_before(term)
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        self.log.load_checkpoints(prefix)
    }

    fn switch_replicas(&self) -> BoxFuture<'static, ()> {
        self.log.switch_replicas()
    }

    fn is_persistent(&self) -> bool {
        self.log.is_persistent()
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        self.log.epoch()
    }

    fn is_backup(&self) -> bool {
        self.log.is_backup()
    }

    fn start_epoch(&self) -> BoxFuture<'static, Result<()>> {
        self.log.start_epoch()
    }

    fn empty_since(&self) -> Option<Time> {
        self.log.empty_since()
    }
}
