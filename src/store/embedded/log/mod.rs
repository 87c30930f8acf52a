//! One hub's log on disk: its files, its tails and two worker threads.
//!
//! The committer writes the records. The checkpoint worker writes checkpoints and pages, starts epochs, and
//! removes pages and trimmed segments. The tails are the readers that follow the log.

pub mod checkpoint_worker;
pub mod committer;
pub mod files;
pub mod high_water;
pub mod tail;
pub mod tail_buffer;
pub mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_protocol::log::{LogEpoch, Offset, PageId, Record, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::directory::DataDirectory;
use super::errors::fatal;
use super::run_blocking;
use super::space::{Priority, SpaceTracker};
use crate::store::error::{Result, definite};
use crate::store::{
    Bounds, CheckpointChange, CheckpointStream, Log, LogHealth, StoreError, StoreErrorCause, Tail,
};
use checkpoint_worker::{CheckpointWorker, Command, CommandQueue};
use committer::{AppendQueue, Committer, SegmentLimits};
use files::LogFiles;
use tail::EmbeddedTail;

/// Limits for one page of loaded checkpoint entries: their number, and their approximate size in bytes.
const PAGE_CHECKPOINTS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Number of pages of checkpoint entries that are read ahead.
const READ_AHEAD_PAGES: usize = 2;

/// An upper bound on the bytes that are written to disk when a log is opened or created.
pub const OPEN_WRITE_BYTES_MAX: u64 = 128 * 1024;

/// Options for opening a log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// True if appends are synced to disk, false if they are only handed to the operating system.
    pub sync_enabled: bool,
    /// The sizes at which segments are sealed.
    pub limits: SegmentLimits,
    /// The idle time after which a worker thread exits.
    pub thread_idle_timeout: Duration,
    /// The kernel's boot id. It is required unless `sync_enabled` is true, to detect a restart of the machine
    /// that may have lost unsynced writes.
    pub boot_id: Option<String>,
    /// The tracker of the data directory's free space.
    pub space: Arc<SpaceTracker>,
}

/// One hub's log on the disk.
pub struct EmbeddedLog {
    /// The committer's queue.
    queue: Arc<AppendQueue>,
    pub files: LogFiles,
    /// The checkpoint worker's queue.
    commands: Arc<CommandQueue>,
    sync_enabled: bool,
    /// True if the log is flagged as a backup and has not started a new epoch yet.
    is_backup: Arc<AtomicBool>,
    /// The time since which the hub had been without sessions and unused, as stored when the log was closed.
    /// `None` if no time was stored, or if the log had grown since.
    empty_since: Option<Time>,
    /// True once `close` has been called. It stays locked for the whole call, so that a concurrent `close`
    /// waits.
    is_closed: Mutex<bool>,
    /// Keeps the data directory locked until the threads have exited.
    _directory: Arc<DataDirectory>,
}

impl EmbeddedLog {
    /// Opens or creates a hub's log, and starts its two worker threads. A new hub is refused if disk space is
    /// too short for publishes.
    pub fn open(directory: Arc<DataDirectory>, hub: &HubName, options: LogOptions) -> Result<Self> {
        let LogOptions {
            sync_enabled,
            limits,
            thread_idle_timeout,
            boot_id,
            space,
        } = options;
        let priority = if directory.has_hub(hub)? {
            Priority::Essential
        } else {
            Priority::Publish
        };
        let _claim = space.claim(priority, OPEN_WRITE_BYTES_MAX)?;
        let (files, end) = LogFiles::open(&directory, hub, sync_enabled, boot_id)?;
        let is_backup = Arc::new(AtomicBool::new(
            files.meta.read(|contents| contents.is_backup())?,
        ));
        let empty_since = files.meta.read(|contents| contents.empty_since(end))?;

        let queue_state =
            committer::QueueState::new(&files.segments, end, limits, Arc::clone(&space));
        let queue = AppendQueue::new(queue_state, thread_idle_timeout);
        let commands = CommandQueue::new(
            checkpoint_worker::QueueState::default(),
            thread_idle_timeout,
        );
        commands.start(CheckpointWorker::new(
            Arc::clone(&queue),
            files.clone(),
            Arc::clone(&space),
        ))?;
        let roll_commands = Arc::clone(&commands);
        let on_roll = Box::new(move || roll_commands.retry_trim());
        if let Err(error) = queue.start(Committer::new(files.clone(), Arc::clone(&space), on_roll))
        {
            // Stop the checkpoint worker, or it would keep the files open and block the next attempt to open
            // the log.
            commands.close();
            return Err(error);
        }
        let is_closed = Mutex::new(false);
        let _directory = directory;
        Ok(Self {
            queue,
            files,
            commands,
            sync_enabled,
            is_backup,
            empty_since,
            is_closed,
            _directory,
        })
    }

    /// Finishes queued work, syncs any unsynced writes and closes the files. Blocks the calling thread.
    /// `empty_since`, if given, is stored as the time since which the hub has been empty and unused.
    pub fn close(&self, empty_since: Option<Time>) -> Result<()> {
        let mut is_closed = self.is_closed.lock();
        if *is_closed {
            return Ok(());
        }
        *is_closed = true;
        let has_committer_stopped = self.queue.close();
        let has_worker_stopped = self.commands.close();
        self.files.high_water.close();
        self.queue.check_not_failed()?;
        if !has_committer_stopped || !has_worker_stopped {
            return Err(definite(StoreErrorCause::Fatal(
                "a thread of the log has panicked".to_owned(),
            )));
        }
        if !self.sync_enabled {
            self.files.segments.sync_all()?;
            self.files.meta.set_unsynced_kernel_boot(None)?;
        }
        if let Some(since) = empty_since
            && let Err(error) = self.files.meta.set_empty_since(since, self.end())
        {
            // Only warn: without the stored time, the empty hub is retained for longer.
            tracing::warn!(%error, "the idle time of an empty hub could not be stored");
        }
        self.files.meta.close();
        Ok(())
    }

    /// Returns the offset after the last committed record.
    pub fn end(&self) -> Offset {
        self.queue.with_tail_buffer(|tail_buffer| tail_buffer.end())
    }

    /// Asks the checkpoint worker to remove the segments and pages that had to be kept, for example because
    /// a backup was running.
    pub fn retry_trim(&self) {
        self.commands.retry_trim();
    }

    /// Asks the committer to seal the active segment if that is due (see `QueueState::should_roll`). Only
    /// sealed segments can be deleted, so this is the first step in freeing the space of records that are no
    /// longer needed.
    ///
    /// Call it when disk space has become low. Segments are then sealed earlier, so sealing can become due
    /// without any new append or trim. It marks no further records as unneeded.
    pub fn release_trimmed(&self) {
        self.queue.mark_trimmed(Offset(0));
    }

    /// Sends a command to the checkpoint worker and waits for the result. If the worker drops the command
    /// without a reply, the error is `Closed` while the log is closing, and fatal at any other time.
    fn run_command(
        &self,
        build_command: impl FnOnce(checkpoint_worker::Reply) -> Command,
    ) -> BoxFuture<'static, Result<()>> {
        let submission = self.commands.send(build_command);
        let queue = Arc::clone(&self.queue);
        async move {
            match submission?.await {
                Ok(outcome) => outcome,
                Err(_) if queue.is_closing() => Err(definite(StoreErrorCause::Closed)),
                Err(_) => Err(thread_exited_error()),
            }
        }
        .boxed()
    }
}

impl Drop for EmbeddedLog {
    fn drop(&mut self) {
        if let Err(error) = self.close(None) {
            tracing::warn!(%error, "a log was not closed cleanly");
        }
    }
}

/// Returns the error for a job whose worker exited without replying, so that its outcome is unknown.
fn thread_exited_error() -> StoreError {
    fatal("a thread of the log has exited")
}

impl Log for EmbeddedLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<()>> {
        if records.is_empty() {
            return ready(Ok(())).boxed();
        }
        let receiver = self.queue.append(records);
        async move {
            receiver?
                .await
                .unwrap_or_else(|_| Err(thread_exited_error()))
        }
        .boxed()
    }

    fn tail(&self, from: Offset) -> Tail {
        EmbeddedTail::new(
            Arc::clone(&self.queue),
            Arc::clone(&self.files.segments),
            from,
        )
        .boxed()
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds>> {
        let first = self.files.segments.first();
        ready(Ok(Bounds {
            first,
            end: self.end(),
        }))
        .boxed()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset>> {
        ready(Ok(self.end())).boxed()
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        LogHealth::local()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<()>> {
        self.queue.mark_trimmed(before);
        if !self.files.segments.has_segment_before(before) {
            return ready(Ok(())).boxed();
        }
        self.run_command(|reply| Command::Trim(before, reply))
    }

    fn checkpoint(
        &self,
        _: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<()>> {
        self.run_command(|reply| Command::ApplyChanges(changes, reply))
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        let meta = Arc::clone(&self.files.meta);
        let prefix = prefix.to_owned();
        let (sender, mut receiver) = mpsc::channel(READ_AHEAD_PAGES);
        let read_pages = move || {
            let mut page = Vec::new();
            let mut bytes = 0;
            let scan_result = meta.read(|contents| {
                contents.scan_checkpoints(&prefix, |key, encoded| {
                    page.push((key.to_owned(), contents.decode(key, encoded)?));
                    bytes += encoded.len();
                    if page.len() < PAGE_CHECKPOINTS_MAX && bytes < PAGE_BYTES_MAX {
                        return Ok(true);
                    }
                    bytes = 0;
                    // Stop scanning once the stream has been dropped.
                    Ok(sender.blocking_send(Ok(std::mem::take(&mut page))).is_ok())
                })
            });
            if scan_result.is_err() || !page.is_empty() {
                let _ = sender.blocking_send(scan_result.map(|()| page));
            }
        };
        let start_reading = async move {
            drop(tokio::task::spawn_blocking(read_pages));
            stream::poll_fn(move |context| receiver.poll_recv(context)).fuse()
        };
        start_reading.flatten_stream().boxed()
    }

    fn write_pages(&self, pages: Vec<(PageId, Bytes)>) -> BoxFuture<'static, Result<()>> {
        self.run_command(|reply| Command::WritePages(pages, reply))
    }

    fn read_page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        let pages = Arc::clone(&self.files.pages);
        run_blocking(move || pages.read(id)).boxed()
    }

    fn list_pages(&self) -> BoxFuture<'static, Result<Vec<PageId>>> {
        let pages = Arc::clone(&self.files.pages);
        run_blocking(move || pages.list()).boxed()
    }

    fn delete_pages(&self, ids: Vec<PageId>) -> BoxFuture<'static, Result<()>> {
        self.run_command(|reply| Command::DeletePages(ids, reply))
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch>> {
        ready(Ok(self.files.meta.epoch())).boxed()
    }

    fn is_backup(&self) -> bool {
        self.is_backup.load(Ordering::Acquire)
    }

    fn start_epoch(&self) -> BoxFuture<'static, Result<()>> {
        let is_backup = Arc::clone(&self.is_backup);
        self.run_command(Command::StartEpoch)
            .map_ok(move |()| is_backup.store(false, Ordering::Release))
            .boxed()
    }

    fn empty_since(&self) -> Option<Time> {
        self.empty_since
    }
}
