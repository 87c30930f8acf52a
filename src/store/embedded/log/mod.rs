//! One hub's log on disk, made up of the committer, the checkpoint thread and the readers.

pub mod checkpoint_worker;
pub mod committer;
pub mod high_water;
pub mod tail;
pub mod tail_buffer;
pub mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_protocol::log::{FailureCertainty, LogEpoch, Offset, Record, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::directory::{DataDirectory, segment_bases};
use super::disk::redb_file::{damaged, definite};
use super::disk::{Disk, io_cause, with_cached_directory};
use super::meta::{META_FILE, Meta};
use super::segments::SegmentList;
use super::segments::segment;
use super::space::{Priority, SpaceTracker};
use crate::store::{
    Bounds, CheckpointChange, CheckpointStream, Log, LogHealth, StoreError, StoreErrorCause, Tail,
};
use checkpoint_worker::{self, CheckpointWorker, Command, CommandQueue};
use committer::{self, AppendQueue, Committer, SegmentLimits};
use high_water::{HighWaterMark, HighWaterWriter, LogState, history_lost};
use tail::EmbeddedTail;

/// Limits for one page of loaded checkpoints: their number, and their approximate size in bytes.
const PAGE_CHECKPOINTS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Number of checkpoint pages that are read ahead.
const READ_AHEAD_PAGES: usize = 2;

/// The most data that opening or creating a log writes, in bytes.
pub const OPEN_WRITE_BYTES_MAX: u64 = 128 * 1024;

/// A fake boot id, stored while a log is being discarded. It matches no real boot, so the next start discards
/// the log if this attempt is interrupted.
const DISCARDED_BOOT_ID: &str = "abandoned";

/// Options for opening a log.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// True if appends are synced to disk, false if they are only handed to the operating system.
    pub sync_enabled: bool,
    /// The sizes at which segments are sealed.
    pub limits: SegmentLimits,
    /// The idle time after which a worker thread exits.
    pub thread_idle_timeout: Duration,
    /// The kernel's boot id. It is required unless `sync_enabled` is true.
    pub boot_id: Option<String>,
    /// The free space of the data directory.
    pub space: Arc<SpaceTracker>,
}

/// One hub's log on the disk.
pub struct EmbeddedLog {
    queue: Arc<AppendQueue>,
    segments: Arc<SegmentList>,
    meta: Arc<Meta>,
    high_water: Arc<HighWaterWriter>,
    commands: Arc<CommandQueue>,
    sync_enabled: bool,
    is_backup: Arc<AtomicBool>,
    empty_since: Option<Time>,
    /// Locked for the whole duration of a close.
    is_closed: Mutex<bool>,
    /// Keeps the data directory locked until the threads have exited.
    _directory: Arc<DataDirectory>,
}

impl EmbeddedLog {
    /// Opens the log in a hub's directory.
    pub fn open(
        directory: Arc<DataDirectory>,
        hub: &HubName,
        options: LogOptions,
    ) -> Result<Self, StoreError> {
        let LogOptions { sync_enabled, limits, thread_idle_timeout, boot_id, space } = options.clone();
        let priority = if directory.has_hub(hub)? { Priority::Essential } else { Priority::Publish };
        let _claim = space.claim(priority, OPEN_WRITE_BYTES_MAX)?;
        let path = &directory.create_hub(hub)?;
        directory.remove_temp_files(path)?;
        let disk = with_cached_directory(Arc::clone(directory.disk()), path);
        let disk = disk.map_err(|error| definite(io_cause(path, &error)))?;
        if !path.join(META_FILE).exists() && !segment_bases(path)?.is_empty() {
            // A new `meta.redb` would put the existing records under a different epoch.
            return Err(definite(damaged(
                &path.join(META_FILE),
                "the file is missing, and there are segments",
            )));
        }
        if !path.join(META_FILE).exists() && directory.high_water_path(hub).exists() {
            return Err(history_lost(&directory, hub, "all files of the hub are missing"));
        }
        let mut meta = Meta::open(Arc::clone(&disk), path)?;
        let unsynced_boot = meta.read(|contents| contents.unsynced_boot())?;
        let is_lost = unsynced_boot.is_some() && unsynced_boot != boot_id;
        if is_lost {
            tracing::warn!(
                hub = %path.display(),
                "the machine has stopped since the log was written without syncs: it begins anew"
            );
            meta = reset_hub(&directory, Arc::clone(&disk), hub)?;
        }
        let bases = segment_bases(path)?;
        let has_segments = meta.read(|contents| contents.has_segments())?;
        if bases.is_empty() && has_segments {
            let detail = "all segments of the log are missing".to_owned();
            return Err(definite(StoreErrorCause::Damaged { location: path.display().to_string(), detail }));
        }
        if !sync_enabled && unsynced_boot != boot_id {
            // Store the boot id before opening the segments, because opening may already write to them.
            meta.set_unsynced_boot(boot_id.as_deref())?;
        }
        let (segments, end) = SegmentList::open(Arc::clone(&disk), path.to_owned(), bases, sync_enabled)?;
        let mut mark = HighWaterMark::read(&directory, hub)?;
        let state = LogState { epoch: meta.epoch(), end, checksum_at: |offset| segments.checksum_at(offset) };
        if let Some(Err(error)) = mark.map(|mark| mark.check(&directory, hub, state)) {
            if !meta.read(|contents| contents.is_backup())? {
                return Err(error);
            }
            // A restored backup ends its sessions and begins a new epoch, so it may be older than the log
            // that it replaces.
            tracing::warn!(%hub, "the hub has been set back to an earlier state: its sessions are ended");
            mark = None;
        }
        let high_water = HighWaterWriter::open(&directory, hub, mark, meta.epoch(), end);
        if !has_segments {
            meta.set_has_segments()?;
        }
        if sync_enabled && unsynced_boot.is_some() && !is_lost {
            segments.sync_all()?;
            meta.set_unsynced_boot(None)?;
        }
        let queue = AppendQueue::new(
            committer::QueueState::new(&segments, end, limits, Arc::clone(&space)),
            thread_idle_timeout,
        );
        Self::start(directory, segments, queue, meta, high_water, options)
    }

    fn start(
        directory: Arc<DataDirectory>,
        segments: SegmentList,
        queue: Arc<AppendQueue>,
        meta: Meta,
        high_water: HighWaterWriter,
        options: LogOptions,
    ) -> Result<Self, StoreError> {
        let LogOptions { sync_enabled, thread_idle_timeout, space, .. } = options;
        let (segments, meta, high_water) = (Arc::new(segments), Arc::new(meta), Arc::new(high_water));
        let is_backup = Arc::new(AtomicBool::new(meta.read(|contents| contents.is_backup())?));
        let end = queue.with_tail_buffer(|tail_buffer| tail_buffer.end());
        let empty_since = meta.read(|contents| contents.empty_since(end))?;
        let commands = CommandQueue::new(checkpoint_worker::QueueState::default(), thread_idle_timeout);
        commands.start(CheckpointWorker::new(
            Arc::clone(&queue),
            Arc::clone(&segments),
            Arc::clone(&meta),
            Arc::clone(&high_water),
            Arc::clone(&space),
        ))?;
        let on_roll = {
            let commands = Arc::clone(&commands);
            Box::new(move || commands.retry_trim())
        };
        if let Err(error) =
            queue.start(Committer::new(Arc::clone(&segments), Arc::clone(&high_water), space, on_roll))
        {
            // Otherwise the checkpoint thread would keep the files open and block the next attempt.
            commands.close();
            return Err(error);
        }
        let log = Self {
            queue,
            segments,
            meta,
            high_water,
            commands,
            sync_enabled,
            is_backup,
            empty_since,
            is_closed: Mutex::new(false),
            _directory: directory,
        };
        Ok(log)
    }

    /// Finishes queued work and closes the files. Blocks the calling thread.
    pub fn close(&self) -> Result<(), StoreError> {
        self.close_with(None)
    }

    /// Like `close`, and records that the hub has had no sessions since `since`.
    pub fn close_empty(&self, since: Time) -> Result<(), StoreError> {
        self.close_with(Some(since))
    }

    fn close_with(&self, empty_since: Option<Time>) -> Result<(), StoreError> {
        let mut is_closed = self.is_closed.lock();
        if std::mem::replace(&mut *is_closed, true) {
            return Ok(());
        }
        let stopped_cleanly = self.queue.close() & self.commands.close();
        self.high_water.close();
        self.queue.check_not_failed()?;
        if !stopped_cleanly {
            return Err(definite(StoreErrorCause::Fatal("a thread of the log has panicked".to_owned())));
        }
        if !self.sync_enabled {
            self.segments.sync_all()?;
            self.meta.set_unsynced_boot(None)?;
        }
        if let Some(since) = empty_since
            && let Err(error) = self.meta.set_empty_since(since, self.end())
        {
            // The only consequence is that the empty hub is retained for longer.
            tracing::warn!(%error, "since when a hub has been empty could not be written");
        }
        self.meta.close();
        Ok(())
    }

    /// Returns the offset after the last committed record.
    pub fn end(&self) -> Offset {
        self.queue.with_tail_buffer(|tail_buffer| tail_buffer.end())
    }

    /// Returns the parts of the log that a backup reads.
    pub fn meta_and_segments(&self) -> (&Meta, &SegmentList) {
        (&self.meta, &self.segments)
    }

    /// Removes the trimmed segments that were pinned during a backup.
    pub fn retry_trim(&self) {
        self.commands.retry_trim();
    }

    /// Frees the space of trimmed records in the active segment. While space is short, even a few justify a
    /// new segment.
    pub fn release_trimmed(&self) {
        self.queue.mark_trimmed(Offset(0));
    }

    /// Sends a command to the checkpoint thread and waits for the result. A command that gets no reply while
    /// the log is closing was not executed.
    fn run_command(
        &self,
        build_command: impl FnOnce(checkpoint_worker::Reply) -> Command,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        let (submission, queue) = (self.commands.send(build_command), Arc::clone(&self.queue));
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
        if let Err(error) = self.close() {
            tracing::warn!(%error, "a log was not closed in good order");
        }
    }
}

/// Flags a hub's log as a backup, so that its next start begins a new epoch and ends the sessions.
pub fn flag_as_backup(directory: &DataDirectory, hub: &HubName) -> Result<(), StoreError> {
    let meta = Meta::open(Arc::clone(directory.disk()), &directory.create_hub(hub)?)?;
    meta.set_backup_flag()?;
    meta.close();
    Ok(())
}

/// Discards a hub's log and checkpoints, even if they are damaged, and starts a new epoch. If interrupted,
/// either nothing has changed or the next start finishes the job.
pub fn discard_hub(directory: &DataDirectory, hub: &HubName) -> Result<(), StoreError> {
    let (disk, path) = (Arc::clone(directory.disk()), &directory.create_hub(hub)?);
    // If `meta.redb` cannot be opened, the hub cannot be served, so it needs no marker.
    if let Ok(meta) = Meta::open(Arc::clone(&disk), path) {
        meta.set_unsynced_boot(Some(DISCARDED_BOOT_ID))?;
        meta.close();
    }
    reset_hub(directory, disk, hub).map(drop)
}

/// Deletes a hub's segments and creates a new `meta.redb`. The old one must already be marked as lost or be
/// unreadable.
fn reset_hub(directory: &DataDirectory, disk: Arc<dyn Disk>, hub: &HubName) -> Result<Meta, StoreError> {
    directory.remove_high_water_mark(hub)?;
    let path = &directory.hub_path(hub);
    for base in segment_bases(path)? {
        let segment = segment::path(path, base);
        disk.remove(&segment).map_err(|error| definite(io_cause(&segment, &error)))?;
    }
    disk.sync_directory(path).map_err(|error| definite(io_cause(path, &error)))?;
    Meta::create(disk, path)
}

/// Waits for a worker's reply. If none comes, the outcome is indefinite.
fn await_reply<T: Send + 'static>(
    submission: Result<oneshot::Receiver<Result<T, StoreError>>, StoreError>,
) -> BoxFuture<'static, Result<T, StoreError>> {
    match submission {
        Err(error) => ready(Err(error)).boxed(),
        Ok(receiver) => async move { receiver.await.unwrap_or_else(|_| Err(thread_exited_error())) }.boxed(),
    }
}

fn thread_exited_error() -> StoreError {
    let cause = StoreErrorCause::Fatal("a thread of the log has ended".to_owned());
    StoreError { certainty: FailureCertainty::Indefinite, cause }
}

impl Log for EmbeddedLog {
    fn append(&self, records: Vec<Arc<Record>>) -> BoxFuture<'static, Result<(), StoreError>> {
        if records.is_empty() {
            return ready(Ok(())).boxed();
        }
        await_reply(self.queue.append(records))
    }

    fn tail(&self, from: Offset) -> Tail {
        EmbeddedTail::new(Arc::clone(&self.queue), Arc::clone(&self.segments), from).boxed()
    }

    fn bounds(&self) -> BoxFuture<'static, Result<Bounds, StoreError>> {
        let first = self.segments.first();
        ready(Ok(Bounds { first, end: self.end() })).boxed()
    }

    fn fetch_end(&self) -> BoxFuture<'static, Result<Offset, StoreError>> {
        ready(Ok(self.end())).boxed()
    }

    fn is_shared(&self) -> bool {
        false
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        LogHealth::local()
    }

    fn trim(&self, before: Offset) -> BoxFuture<'static, Result<(), StoreError>> {
        self.queue.mark_trimmed(before);
        if !self.segments.has_segment_before(before) {
            return ready(Ok(())).boxed();
        }
        self.run_command(|reply| Command::Trim(before, reply))
    }

    fn checkpoint(
        &self,
        _: Offset,
        changes: Vec<CheckpointChange>,
    ) -> BoxFuture<'static, Result<(), StoreError>> {
        self.run_command(|reply| Command::ApplyChanges(changes, reply))
    }

    fn load_checkpoints(&self, prefix: &str) -> CheckpointStream {
        let (meta, prefix) = (Arc::clone(&self.meta), prefix.to_owned());
        let (sender, receiver) = mpsc::channel(READ_AHEAD_PAGES);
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
            let last_item = match scan_result {
                Ok(()) if page.is_empty() => return,
                Ok(()) => Ok(page),
                Err(error) => Err(error),
            };
            let _ = sender.blocking_send(last_item);
        };
        stream::once(async move {
            drop(tokio::task::spawn_blocking(read_pages));
            stream::unfold(receiver, |mut receiver| async {
                receiver.recv().await.map(|next| (next, receiver))
            })
        })
        .flatten()
        .boxed()
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn epoch(&self) -> BoxFuture<'static, Result<LogEpoch, StoreError>> {
        ready(Ok(self.meta.epoch())).boxed()
    }

    fn is_backup(&self) -> bool {
        self.is_backup.load(Ordering::Acquire)
    }

    fn start_epoch(&self) -> BoxFuture<'static, Result<(), StoreError>> {
        let (command_result, is_backup) =
            (self.run_command(Command::StartEpoch), Arc::clone(&self.is_backup));
        async move {
            command_result.await?;
            is_backup.store(false, Ordering::Release);
            Ok(())
        }
        .boxed()
    }

    fn empty_since(&self) -> Option<Time> {
        self.empty_since
    }
}
