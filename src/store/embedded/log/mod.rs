//! One hub's log on disk: its files, its queues of appends and commands, and its tails, the readers that follow
//! the log.

pub mod appender;
pub mod commands;
pub mod committer;
pub mod emptied;
pub mod files;
pub mod high_water;
pub mod stored_log;
pub mod tail;
pub mod tail_buffer;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_core::log::{LogEpoch, Offset, PageId, Record, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::directory::DataDirectory;
use super::errors::fatal;
use super::space::Priority;
use crate::store::error::{Result, definite};
use crate::store::{
    Bounds, Checkpoint, CheckpointChange, CheckpointStream, Log, LogHealth, StoreError,
    StoreErrorCause, Tail, end_with,
};
use appender::{Appender, SegmentLimits};
use committer::Workers;
use files::{FileOptions, LogFiles};
use tail::EmbeddedTail;

/// Limits for one run of loaded checkpoint entries: their number, and their approximate size in bytes.
const RUN_CHECKPOINTS_MAX: usize = 1024;
const RUN_BYTES_MAX: usize = 1024 * 1024;

/// An upper bound on the bytes that are written to disk when a log is opened or created.
pub const OPEN_WRITE_BYTES_MAX: u64 = 64 * 1024;

/// One hub's log on the disk.
pub struct EmbeddedLog {
    appender: Arc<Appender>,
    /// The time since which the hub had been without sessions and unused, as stored when the log was closed.
    /// `None` if no time was stored, or if the log had grown since.
    empty_since: Option<Time>,
    /// True once `close` has been called. It stays locked for the whole call, so that a concurrent `close`
    /// waits.
    is_closed: Mutex<bool>,
    /// Keeps the threads running, and the data directory locked.
    workers: Arc<Workers>,
}

impl EmbeddedLog {
    /// Opens or creates a hub's log. A new hub is refused if disk space is too short for publishes.
    pub fn open(
        directory: &DataDirectory,
        hub: &HubName,
        options: &FileOptions,
        limits: SegmentLimits,
        workers: Arc<Workers>,
    ) -> Result<Self> {
        workers.finish_replay(hub)?;
        let priority = if directory.has_hub(hub)? {
            Priority::Essential
        } else {
            Priority::Publish
        };
        let _claim = options.space.claim(priority, OPEN_WRITE_BYTES_MAX)?;
        let (files, active) = LogFiles::open(directory, hub, options)?;
        let state = files.meta.state();
        let has_grown = state.synced_end != Some(active.end().0);
        let empty_since = if has_grown {
            None
        } else {
            state.empty_since.map(Time)
        };
        Ok(Self {
            appender: Appender::new(hub, files, active, limits, &workers.queues),
            empty_since,
            is_closed: Mutex::new(false),
            workers,
        })
    }

    pub fn files(&self) -> &LogFiles {
        &self.appender.files
    }

    /// Finishes queued work, syncs any unsynced writes and closes the files. Blocks the calling thread.
    /// `empty_since`, if given, is stored as the time since which the hub has been empty and unused.
    pub fn close(&self, empty_since: Option<Time>) -> Result<()> {
        let mut is_closed = self.is_closed.lock();
        if std::mem::replace(&mut *is_closed, true) {
            return Ok(());
        }
        let files = self.files();
        let closed = self.appender.close();
        let outcome = closed.and_then(|()| files.mark_synced(self.end(), empty_since));
        files.high_water.close();
        files.meta.close();
        outcome
    }

    /// Returns the offset after the last committed record.
    pub fn end(&self) -> Offset {
        self.appender.with_tail_buffer(|buffer| buffer.end())
    }

    /// See [`Appender::retry_trim`].
    pub fn retry_trim(&self) {
        self.appender.retry_trim();
    }

    /// Seals the active segment if that is due (see `QueueState::should_roll`). Only sealed segments can be
    /// deleted, so this is the first step in freeing the space of records that are no longer needed.
    ///
    /// Call it when disk space has become low. Segments are then sealed earlier, so sealing can become due
    /// without any new append or trim. It marks no further records as unneeded.
    pub fn seal_if_due(&self) {
        self.appender.mark_trimmed(Offset(0));
    }

    /// Queues a command, and returns its result. A fatal error also fails the log.
    fn run_command(
        &self,
        command: impl FnOnce(&LogFiles) -> Result<()> + Send + 'static,
    ) -> BoxFuture<'static, Result<()>> {
        let (reply, receiver) = oneshot::channel();
        let log = Arc::clone(&self.appender);
        let submission = self.appender.commands.send(move || {
            let run = || command(&log.files).inspect_err(|error| log.fail_if_fatal(error));
            // The caller may have dropped the receiver.
            let _ = reply.send(log.check_not_failed().and_then(|()| run()));
        });
        wait_for_reply(submission.map(|()| receiver))
    }
}

impl Drop for EmbeddedLog {
    fn drop(&mut self) {
        if let Err(error) = self.close(None) {
            tracing::warn!(%error, "a log was not closed cleanly");
        }
    }
}

/// Returns the result of work that may have been queued.
fn wait_for_reply(
    submission: Result<oneshot::Receiver<Result<()>>>,
) -> BoxFuture<'static, Result<()>> {
    async move {
        let reply = submission?.await;
        reply.unwrap_or_else(|_| Err(fatal("a thread of the store has panicked")))
    }
    .boxed()
}

/// Reads the next run of checkpoint entries, which is empty at their end.
fn read_checkpoint_run(
    entries: &mut impl Iterator<Item = Result<(String, Checkpoint)>>,
) -> Result<Vec<(String, Checkpoint)>> {
    let mut run = Vec::new();
    let mut bytes = 0;
    while run.len() < RUN_CHECKPOINTS_MAX
        && bytes < RUN_BYTES_MAX
        && let Some(entry) = entries.next()
    {
        let (key, checkpoint) = entry?;
        bytes += checkpoint.bytes.len();
        run.push((key, checkpoint));
    }
    Ok(run)
}

impl Log for EmbeddedLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        if records.is_empty() {
            return ready(Ok(())).boxed();
        }
        wait_for_reply(self.appender.append(records))
    }

    fn tail(&self, from: Offset) -> Tail {
        EmbeddedTail::new(Arc::clone(&self.appender), from, Offset(u64::MAX)).boxed()
    }

    fn scan(&self, from: Offset, last: Offset) -> Tail {
        let tail = EmbeddedTail::new(Arc::clone(&self.appender), from, last);
        end_with(tail.boxed(), last)
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        let first = self.files().segments.first();
        ready(Ok(Bounds {
            first,
            end: self.end(),
        }))
        .boxed()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset>> {
        ready(Ok(self.end())).boxed()
    }

    fn stored_bytes(&self) -> BoxFuture<'static, Result<u64>> {
        let segments = Arc::clone(&self.files().segments);
        let active_bytes = self.appender.active_bytes();
        let measure = move || Ok(segments.sealed_bytes() + active_bytes);
        self.appender.queues.run_blocking(measure)
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        LogHealth::local()
    }

    fn damage(&self) -> watch::Receiver<Vec<StoreError>> {
        self.files().findings.subscribe()
    }

    fn is_worth_trimming(&self) -> bool {
        self.files().segments.has_segment_before(self.end()) || self.appender.is_worth_sealing()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        self.appender.mark_trimmed(before);
        if !self.files().segments.has_segment_before(before) {
            return ready(Ok(())).boxed();
        }
        self.run_command(move |files| files.trim(before))
    }

    fn seal(&self) -> BoxFuture<'static, Result<()>> {
        wait_for_reply(self.appender.seal())
    }

    fn has_leftovers(&self) -> BoxFuture<'static, Result<bool>> {
        let meta = Arc::clone(&self.files().meta);
        let journal = self.workers.journal();
        let is_in_journal = journal.is_some_and(|journal| journal.has_leftovers());
        let queues = &self.appender.queues;
        queues.run_blocking(move || Ok(is_in_journal || meta.has_dead_entries()))
    }

    fn erase_leftovers(&self, _: Offset) -> BoxFuture<'static, Result<()>> {
        let journal = self.workers.journal();
        let requested_at = Instant::now();
        self.run_command(move |files| {
            let meta_result = files.meta.erase_dead_entries(&files.space);
            let Some(journal) = journal else {
                return meta_result;
            };
            journal.empty_once_after(requested_at);
            meta_result?;
            if journal.has_leftovers() {
                let problem = "the journal could not be emptied".to_owned();
                return Err(definite(StoreErrorCause::Io(problem)));
            }
            Ok(())
        })
    }

    fn checkpoint(
        &self,
        _: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<()>> {
        // Each finding of damage is followed by a checkpoint, so this is the place to leave a damaged segment.
        self.appender.seal_if_damaged();
        self.run_command(move |files| files.apply_changes(&changes))
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        let meta = Arc::clone(&self.files().meta);
        let prefix = prefix.to_owned();
        let queues = Arc::clone(&self.appender.queues);
        let entries = queues.run_blocking(move || Ok(meta.snapshot(&prefix)?.into_entries()));
        // Each run is a task of its own, so that no thread waits for the consumer.
        let next_run = move |mut entries| {
            queues.run_blocking(move || {
                let run = read_checkpoint_run(&mut entries)?;
                Ok((!run.is_empty()).then_some((run, entries)))
            })
        };
        let runs = entries.map_ok(|entries| stream::try_unfold(entries, next_run));
        runs.try_flatten_stream().boxed()
    }

    fn write_pages(&self, pages: Vec<(PageId, Bytes)>) -> BoxFuture<'static, Result<()>> {
        self.run_command(move |files| files.write_pages(&pages))
    }

    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        let pages = Arc::clone(&self.files().pages);
        self.appender.queues.run_blocking(move || pages.read(id))
    }

    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>>> {
        let pages = Arc::clone(&self.files().pages);
        self.appender.queues.run_blocking(move || pages.list())
    }

    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        self.run_command(move |files| files.pages.delete(ids))
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.files().meta.epoch())).boxed()
    }

    fn is_backup(&self) -> bool {
        self.files().meta.state().is_backup
    }

    fn start_epoch(&self) -> BoxFuture<'static, Result<()>> {
        self.run_command(LogFiles::start_epoch)
    }

    fn began_in_old_format(&self) -> bool {
        self.files().meta.state().began_in_old_format
    }

    fn empty_since(&self) -> Option<Time> {
        self.empty_since
    }
}
