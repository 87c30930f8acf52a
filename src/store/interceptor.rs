//! A log wrapper that intercepts the operations on records, checkpoints and pages, for fault injection and for tests that
//! delay appends.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use oncewire_core::log::{LogEpoch, Offset, PageId, Record, Time};
use tokio::sync::watch;

use super::error::Result;
use super::{Bounds, CheckpointChange, CheckpointStream, Log, LogHealth, StoreError, Tail};

/// Hooks that replace a log's operations on records, checkpoints and pages.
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

    /// Called instead of [`Log::load_checkpoints`] on `log`.
    fn load_checkpoints(&self, log: &Arc<dyn Log>, prefix: &str) -> CheckpointStream {
        log.load_checkpoints(prefix)
    }

    /// Called instead of [`Log::scan`] on `log`.
    fn scan(&self, log: &Arc<dyn Log>, from: Offset, last: Offset) -> Tail {
        log.scan(from, last)
    }

    /// Called instead of [`Log::trim`] on `log`.
    fn trim(&self, log: &Arc<dyn Log>, before: Offset) -> BoxFuture<'static, Result<()>> {
        log.trim(before)
    }

    /// Called instead of [`Log::write_pages`] on `log`.
    fn write_pages(
        &self,
        log: &Arc<dyn Log>,
        pages: Vec<(PageId, Bytes)>,
    ) -> BoxFuture<'static, Result<()>> {
        log.write_pages(pages)
    }

    /// Called instead of [`Log::read_page`] on `log`.
    fn read_page(
        &self,
        log: &Arc<dyn Log>,
        id: PageId,
    ) -> BoxFuture<'static, Result<Option<Bytes>>> {
        log.read_page(id)
    }

    /// Called instead of [`Log::list_pages`] on `log`.
    fn list_pages(&self, log: &Arc<dyn Log>) -> BoxFuture<'static, Result<Vec<PageId>>> {
        log.list_pages()
    }

    /// Called instead of [`Log::delete_pages`] on `log`.
    fn delete_pages(&self, log: &Arc<dyn Log>, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        log.delete_pages(ids)
    }
}

/// Wraps `log` so that its operations on records and pages go through `interceptor`.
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

    fn scan(&self, from: Offset, last: Offset) -> Tail {
        self.interceptor.scan(&self.log, from, last)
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

    fn stored_bytes(&self) -> BoxFuture<'static, Result<u64>> {
        self.log.stored_bytes()
    }

    fn is_shared(&self) -> bool {
        self.log.is_shared()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.log.health()
    }

    fn damage(&self) -> watch::Receiver<Vec<StoreError>> {
        self.log.damage()
    }

    fn is_worth_trimming(&self) -> bool {
        self.log.is_worth_trimming()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        self.interceptor.trim(&self.log, before)
    }

    fn seal(&self) -> BoxFuture<'static, Result<()>> {
        self.log.seal()
    }

    fn has_leftovers(&self) -> BoxFuture<'static, Result<bool>> {
        self.log.has_leftovers()
    }

    fn erase_leftovers(&self, term: Offset) -> BoxFuture<'static, Result<()>> {
        self.log.erase_leftovers(term)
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
        self.interceptor.load_checkpoints(&self.log, prefix)
    }

    fn write_pages(&self, pages: Vec<(PageId, Bytes)>) -> BoxFuture<'static, Result<()>> {
        self.interceptor.write_pages(&self.log, pages)
    }

    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        self.interceptor.read_page(&self.log, id)
    }

    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>>> {
        self.interceptor.list_pages(&self.log)
    }

    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        self.interceptor.delete_pages(&self.log, ids)
    }

    fn prepare_pages(&self) -> BoxFuture<'static, Result<u64>> {
        self.log.prepare_pages()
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

    fn began_in_old_format(&self) -> bool {
        self.log.began_in_old_format()
    }

    fn empty_since(&self) -> Option<Time> {
        self.log.empty_since()
    }
}
