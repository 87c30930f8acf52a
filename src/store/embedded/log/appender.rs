//! One hub's queue of appends, and the steps that commit them.
//!
//! Only the holder of the hub's [`WriteTurn`] writes. A turn either commits one record batch, which takes as many
//! queued appends as a size limit allows, or rolls: it seals the active segment and starts a new one. When a
//! turn ends and work remains, the next is queued behind those of other hubs. See `committer.rs`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::log::{FailureCertainty, Offset, Record, ReserveClass};
use oncewire_protocol::wire::HubName;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::commands::CommandQueue;
use super::files::LogFiles;
use super::tail_buffer::TailBuffer;
use crate::store::embedded::frames::{Frame, FrameBuffer, Syncer};
use crate::store::embedded::journal::JournalEntry;
use crate::store::embedded::pool::{Queue, ThreadPool};
use crate::store::embedded::record_batch;
use crate::store::embedded::segments::ActiveSegment;
use crate::store::embedded::space::{Claim, Priority, SpaceTracker};
use crate::store::error::{Result, definite};
use crate::store::{BlockingPool, StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;

/// Approximate limit on queued bytes. An empty queue accepts an append of any size.
pub const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Limit on queued records. An empty queue accepts an append with any number of records.
pub const QUEUE_RECORDS_MAX: usize = 256 * 1024;

/// Maximum size of a record in memory, in bytes. It keeps the lengths in a record batch within their 32-bit
/// fields.
const RECORD_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// Maximum total size of the encoded records in one commit, in bytes. A larger record is committed alone.
pub const COMMIT_BYTES_MAX: usize = 1024 * 1024;

/// While free disk space is low, the active segment is sealed early, but only if it has at least this many
/// bytes. See `QueueState::should_roll`.
const LOW_SPACE_SEGMENT_BYTES_MIN: u64 = 128 * 1024;

/// The sizes at which the active segment is sealed and a new one started.
#[derive(Debug, Clone, Copy)]
pub struct SegmentLimits {
    /// The size at which a segment is full, in bytes.
    pub bytes_max: u64,
    /// The minimum size for sealing a segment early because half of its records are no longer needed, in
    /// bytes. If none of its records is needed, an eighth of this size is enough. Only a sealed segment can
    /// be deleted to free its space.
    pub trimmed_bytes_min: u64,
}

impl Default for SegmentLimits {
    fn default() -> Self {
        Self {
            bytes_max: 128 * 1024 * 1024,
            trimmed_bytes_min: 16 * 1024 * 1024,
        }
    }
}

/// The queues of the store's threads.
#[derive(Default)]
pub struct WorkQueues {
    /// The turns that wait for the committer.
    pub turns: Queue<WriteTurn>,
    pub append_pool: ThreadPool,
    pub background_pool: Arc<ThreadPool>,
    blocking_pool: BlockingPool,
}

impl WorkQueues {
    /// Runs disk I/O other than appends and commands, such as a read, or the opening of a log. See
    /// [`BlockingPool::run`].
    pub fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let task = self.blocking_pool.run(work);
        let failed = |error| definite(StoreErrorCause::Io(format!("a disk task failed: {error}")));
        async move { task.await.map_err(failed)? }.boxed()
    }
}

/// The part of an open log that its handle, its tails and the store's threads share.
pub struct Appender {
    pub files: LogFiles,
    pub commands: Arc<CommandQueue>,
    pub queues: Arc<WorkQueues>,
    hub: HubName,
    /// Never locked during I/O.
    state: Mutex<QueueState>,
    became_idle: Condvar,
    /// `None` after `close`.
    active: Mutex<Option<ActiveSegment>>,
    failure_log_throttle: LogThrottle,
}

/// The queued appends, and the committed records that tails have not read yet.
struct QueueState {
    limits: SegmentLimits,
    space: Arc<SpaceTracker>,
    appends: VecDeque<Append>,
    /// The total size of `appends`, in bytes.
    bytes: usize,
    /// The number of records in `appends`.
    records: usize,
    /// The appends that the last turn took but did not finish. They come before `appends`.
    unfinished: VecDeque<Append>,
    tail_buffer: TailBuffer,
    /// Records before this offset are no longer needed.
    trim_offset: Offset,
    active: ActiveSize,
    /// True while a `WriteTurn` exists.
    has_turn: bool,
    /// True if the next turn must roll.
    is_roll_requested: bool,
    /// The callers of `seal` that wait for that roll.
    seal_replies: Vec<oneshot::Sender<Result<()>>>,
    is_closing: bool,
    /// The first fatal error. Once it is set, all appends fail.
    failure: Option<StoreErrorCause>,
}

/// The first offset and the size of the active segment, used to decide when to seal it.
#[derive(Debug, Clone, Copy)]
struct ActiveSize {
    base: Offset,
    bytes: u64,
}

impl ActiveSize {
    fn of(segment: &ActiveSegment) -> Self {
        Self {
            base: segment.base,
            bytes: segment.writer.end.position,
        }
    }
}

/// One queued call to `append`.
struct Append {
    /// The records that are not committed yet.
    records: VecDeque<Arc<Record>>,
    /// The records' size in memory, which approximates their size on disk.
    bytes: u64,
    is_partly_committed: bool,
    reply: oneshot::Sender<Result<()>>,
}

impl Appender {
    pub fn new(
        hub: &HubName,
        files: LogFiles,
        active: ActiveSegment,
        limits: SegmentLimits,
        queues: &Arc<WorkQueues>,
    ) -> Arc<Self> {
        let state = QueueState {
            limits,
            space: Arc::clone(&files.space),
            appends: VecDeque::new(),
            bytes: 0,
            records: 0,
            unfinished: VecDeque::new(),
            tail_buffer: TailBuffer::new(active.end()),
            trim_offset: Offset(0),
            active: ActiveSize::of(&active),
            has_turn: false,
            is_roll_requested: false,
            seal_replies: Vec::new(),
            is_closing: false,
            failure: None,
        };
        Arc::new(Self {
            files,
            commands: CommandQueue::new(Arc::clone(&queues.background_pool)),
            hub: hub.clone(),
            queues: Arc::clone(queues),
            state: Mutex::new(state),
            became_idle: Condvar::new(),
            active: Mutex::new(Some(active)),
            failure_log_throttle: LogThrottle::new("writes to a log failed", format!("hub {hub}")),
        })
    }

    /// Queues records and returns the receiver for the result. Fails if a record is too large, the queue is
    /// full, or the log is closing or has failed.
    pub fn append(
        self: &Arc<Self>,
        records: Vec<Arc<Record>>,
    ) -> Result<oneshot::Receiver<Result<()>>> {
        let mut bytes = 0;
        for record in &records {
            let record_bytes = record.memory_bytes();
            if record_bytes > RECORD_BYTES_MAX {
                return Err(definite(StoreErrorCause::TooLarge {
                    bytes: record_bytes,
                }));
            }
            bytes += record_bytes;
        }
        let (reply, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        state.check_not_failed()?;
        if state.is_closing {
            return Err(definite(StoreErrorCause::Closed));
        }
        let is_over_limit = state.bytes + bytes > QUEUE_BYTES_MAX
            || state.records + records.len() > QUEUE_RECORDS_MAX;
        if is_over_limit && !state.appends.is_empty() {
            return Err(definite(StoreErrorCause::Overloaded));
        }
        state.bytes += bytes;
        state.records += records.len();
        state.appends.push_back(Append {
            records: records.into(),
            bytes: bytes as u64,
            is_partly_committed: false,
            reply,
        });
        self.schedule(state);
        Ok(receiver)
    }

    /// Calls `action` with the buffer that tails read from, under the queue's lock.
    pub fn with_tail_buffer<T>(&self, action: impl FnOnce(&mut TailBuffer) -> T) -> T {
        action(&mut self.state.lock().tail_buffer)
    }

    /// Marks the records before `before` as no longer needed, but deletes nothing. Requests a roll if
    /// `should_roll` now holds.
    pub fn mark_trimmed(self: &Arc<Self>, before: Offset) {
        let mut state = self.state.lock();
        state.trim_offset = state.trim_offset.max(before.min(state.tail_buffer.end()));
        if !state.is_closing && state.should_roll() {
            state.is_roll_requested = true;
            self.schedule(state);
        }
    }

    /// Requests a roll, and returns the receiver for its result. Fails if the log is closing or has failed.
    pub fn seal(self: &Arc<Self>) -> Result<oneshot::Receiver<Result<()>>> {
        let mut state = self.state.lock();
        state.check_not_failed()?;
        if state.is_closing {
            return Err(definite(StoreErrorCause::Closed));
        }
        let (reply, receiver) = oneshot::channel();
        state.seal_replies.push(reply);
        state.is_roll_requested = true;
        self.schedule(state);
        Ok(receiver)
    }

    /// Returns the size of the active segment without its reserved space, in bytes.
    pub fn active_bytes(&self) -> u64 {
        self.state.lock().active.bytes
    }

    /// Returns true if the active segment is large enough for a trim to seal it. See `QueueState::should_roll`.
    pub fn is_worth_sealing(&self) -> bool {
        let state = self.state.lock();
        state.active.bytes >= LOW_SPACE_SEGMENT_BYTES_MIN.min(state.limits.trimmed_bytes_min / 8)
    }

    /// Requests a roll if damage has been found in the active segment, so that a later start need not read it.
    pub fn seal_if_damaged(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if !state.is_closing && self.files.segments.is_damaged(state.active.base) {
            state.is_roll_requested = true;
            self.schedule(state);
        }
    }

    /// Queues the removal of the segments and pages that had to be kept, because the segment was still active
    /// or a backup was running. If the queue of commands is full, that is left to a later trim.
    pub fn retry_trim(self: &Arc<Self>) {
        let log = Arc::clone(self);
        let _ = self.commands.send(move || {
            let trim_offset = log.state.lock().trim_offset;
            if let Err(error) = log.files.trim(trim_offset) {
                tracing::warn!(%error, "trimmed segments of the log could not be removed");
            }
            if let Err(error) = log.files.pages.delete(Vec::new()) {
                tracing::warn!(%error, "deleted pages could not be removed");
            }
        });
    }

    /// Returns an error if the log has had a fatal failure.
    pub fn check_not_failed(&self) -> Result<()> {
        self.state.lock().check_not_failed()
    }

    /// After a fatal error, makes the log refuse all appends, even queued ones. Ignores other errors.
    pub fn fail_if_fatal(&self, error: &StoreError) {
        if error.is_fatal() {
            self.state.lock().fail(error.cause.clone());
        }
    }

    /// Finishes the queued appends and commands, refuses further ones, and syncs and closes the active segment.
    pub fn close(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.is_closing = true;
        while state.has_turn {
            self.became_idle.wait(&mut state);
        }
        drop(state);
        self.commands.close();
        let active = self.active.lock().take();
        let outcome = active.map_or(Ok(()), ActiveSegment::close);
        self.check_not_failed().and(outcome)
    }

    /// Queues a turn, if there is work and no turn yet.
    fn schedule(self: &Arc<Self>, mut state: MutexGuard<'_, QueueState>) {
        if state.has_turn {
            return;
        }
        let must_roll = std::mem::take(&mut state.is_roll_requested) && state.failure.is_none();
        if !must_roll && state.appends.is_empty() && state.unfinished.is_empty() {
            self.became_idle.notify_all();
            return;
        }
        state.has_turn = true;
        drop(state);
        let turn = WriteTurn {
            log: Arc::clone(self),
            appends: VecDeque::new(),
        };
        if must_roll {
            self.queues.append_pool.spawn(|| turn.roll());
        } else if self.files.sync_enabled {
            self.queues.turns.push(turn);
        } else {
            self.queues.append_pool.spawn(|| turn.commit_unsynced());
        }
    }

    /// Seals the active segment and starts a new one. After an error that is not fatal, the old segment keeps
    /// growing, and the next commit requests the roll again.
    fn roll(self: &Arc<Self>, active: &mut ActiveSegment) -> Result<()> {
        active.roll(self.files.sync_enabled)?;
        self.files.high_water.start_segment(active.base);
        self.state.lock().active = ActiveSize::of(active);
        self.retry_trim();
        Ok(())
    }

    /// Appends a batch to the active segment, and returns its frame.
    /// If that fails, tries once more in a new segment, because the file may have reached a size limit.
    fn write_batch(
        self: &Arc<Self>,
        active: &mut ActiveSegment,
        batch: &mut FrameBuffer,
    ) -> Result<Frame> {
        loop {
            match active.append(batch) {
                Ok(frame) => return Ok(frame),
                Err(error) if error.is_fatal() || active.end() == active.base => return Err(error),
                Err(error) => self.report(&error),
            }
            self.roll(active)?;
        }
    }

    fn report(&self, error: &StoreError) {
        self.files.space.record_write_failure(error);
        self.fail_if_fatal(error);
        if self.failure_log_throttle.should_log(Instant::now()) {
            tracing::warn!(hub = %self.hub, %error, "writes to the log are failing");
        }
    }
}

impl QueueState {
    /// Fails the waiting appends. They were not attempted, so their error says that nothing was stored.
    fn fail(&mut self, cause: StoreErrorCause) {
        self.failure.get_or_insert(cause.clone());
        for append in self.unfinished.drain(..).chain(self.appends.drain(..)) {
            append.refuse(definite(cause.clone()));
        }
        for reply in self.seal_replies.drain(..) {
            let _ = reply.send(Err(definite(cause.clone())));
        }
    }

    fn check_not_failed(&self) -> Result<()> {
        match &self.failure {
            Some(cause) => Err(definite(cause.clone())),
            None => Ok(()),
        }
    }

    /// Takes the appends for the next turn.
    fn take_appends(&mut self) -> VecDeque<Append> {
        if !self.unfinished.is_empty() {
            return std::mem::take(&mut self.unfinished);
        }
        self.bytes = 0;
        self.records = 0;
        std::mem::take(&mut self.appends)
    }

    /// Returns true if the active segment should be sealed. An empty segment never is. Below, a record is
    /// trimmed if it is before `trim_offset`. The segment is sealed in any of these cases:
    ///
    /// * It has reached `bytes_max`.
    /// * It has reached `trimmed_bytes_min`, and at least half of its records are trimmed.
    /// * It has reached an eighth of `trimmed_bytes_min`, and all of its records are trimmed.
    /// * Disk space is low, and the segment has reached `LOW_SPACE_SEGMENT_BYTES_MIN`. In addition, either
    ///   one of its records is trimmed, or its size has reached a quarter of the reserve, the free space
    ///   that publishes may not use.
    ///
    /// The last case keeps segments small, because each can be deleted only as a whole. With log retention, a
    /// single segment that filled the disk would otherwise stay until its newest record had expired.
    fn should_roll(&self) -> bool {
        let limits = &self.limits;
        let records = self.tail_buffer.end().0 - self.active.base.0;
        let trimmed_records = self.trim_offset.0.saturating_sub(self.active.base.0);
        if records == 0 {
            return false;
        }
        let bytes = self.active.bytes;
        let is_full = bytes >= limits.bytes_max;
        let is_half_trimmed = bytes >= limits.trimmed_bytes_min && trimmed_records >= records / 2;
        let is_all_trimmed = bytes >= limits.trimmed_bytes_min / 8 && trimmed_records == records;
        let may_free_space = bytes >= LOW_SPACE_SEGMENT_BYTES_MIN
            && self.space.is_low()
            && (trimmed_records > 0 || bytes >= self.space.reserve_bytes() / 4);
        is_full || is_half_trimmed || is_all_trimmed || may_free_space
    }
}

impl Append {
    /// Fails the append. If some of its records are already committed, the error is marked as indefinite, so
    /// that the caller does not assume that nothing was stored.
    fn refuse(self, mut error: StoreError) {
        if self.is_partly_committed {
            error.certainty = FailureCertainty::Indefinite;
        }
        // The caller may have dropped the receiver.
        let _ = self.reply.send(Err(error));
    }
}

/// The right to write to a hub's log. Dropping it queues the next turn, if there is more work.
pub struct WriteTurn {
    log: Arc<Appender>,
    /// The appends that were taken from the queue, and are neither completed nor refused.
    appends: VecDeque<Append>,
}

impl WriteTurn {
    /// Writes one batch of the queued appends, without syncing it. Returns `None` if they were refused.
    pub fn write(mut self) -> Option<Commit> {
        let log = Arc::clone(&self.log);
        self.appends = log.state.lock().take_appends();
        let _claims = self.admit(&log.files.space);
        if self.appends.is_empty() {
            return None;
        }
        let mut batch = self.encode();
        let mut guard = log.active.lock();
        let active = guard.as_mut()?;
        match log.write_batch(active, &mut batch) {
            Ok(frame) => Some(Commit {
                entry: JournalEntry {
                    hub: log.hub.clone(),
                    base: active.base,
                    position: frame.start.position,
                    batch: frame.bytes.clone(),
                },
                syncer: Arc::clone(&active.writer.syncer),
                frame,
                turn: self,
            }),
            Err(error) => {
                self.fail(batch.count, &error);
                None
            }
        }
    }

    fn commit_unsynced(self) {
        if let Some(commit) = self.write() {
            commit.complete();
        }
    }

    fn roll(self) {
        let replies = std::mem::take(&mut self.log.state.lock().seal_replies);
        let outcome = match &mut *self.log.active.lock() {
            Some(active) => self.log.roll(active),
            None => Ok(()),
        };
        if let Err(error) = &outcome {
            self.log.report(error);
        }
        for reply in replies {
            // The caller may have dropped the receiver.
            let _ = reply.send(outcome.clone());
        }
    }

    /// Reserves disk space for `self.appends`, and fails and removes those that do not fit. Returns the
    /// reservations (claims), which must be kept until the batch is written.
    ///
    /// It first tries one claim for all appends, at the lowest `Priority`. If that is refused, it claims
    /// space for each append separately, at the lowest priority that any of the append's records has. An
    /// append is never refused here if it has only essential records, or is partly committed.
    fn admit<'a>(&mut self, space: &'a SpaceTracker) -> Vec<Claim<'a>> {
        let bytes = self.appends.iter().map(|append| append.bytes).sum();
        if let Ok(claim) = space.claim(Priority::Publish, bytes) {
            return vec![claim];
        }
        let mut claims = Vec::new();
        for mut append in std::mem::take(&mut self.appends) {
            let priority = match ReserveClass::of_all(append.records.make_contiguous()) {
                _ if append.is_partly_committed => Priority::Essential,
                ReserveClass::Ordinary => Priority::Publish,
                ReserveClass::Worker => Priority::Worker,
                ReserveClass::Essential | ReserveClass::Unconditional => Priority::Essential,
            };
            match space.claim(priority, append.bytes) {
                Ok(claim) => {
                    claims.push(claim);
                    self.appends.push_back(append);
                }
                Err(error) => append.refuse(error),
            }
        }
        claims
    }

    /// Encodes the first records of `self.appends`, up to `COMMIT_BYTES_MAX`. A record that empties the hub ends the
    /// batch and its segment.
    fn encode(&self) -> FrameBuffer {
        let bytes: u64 = self.appends.iter().map(|append| append.bytes).sum();
        let mut batch = FrameBuffer::new(0, COMMIT_BYTES_MAX.min(bytes as usize));
        for record in self.appends.iter().flat_map(|append| &append.records) {
            if !record_batch::push(&mut batch, record, COMMIT_BYTES_MAX) {
                break;
            }
            // Log retention keeps the later records. In the same segment, they would keep the earlier ones from being erased.
            if record.body.empties_hub() {
                self.log.state.lock().is_roll_requested = true;
                break;
            }
        }
        batch
    }

    /// Fails the appends that have some of the first `count` records.
    fn fail(&mut self, count: u32, error: &StoreError) {
        self.log.report(error);
        let mut remaining = count as usize;
        while remaining > 0
            && let Some(append) = self.appends.pop_front()
        {
            remaining = remaining.saturating_sub(append.records.len());
            append.refuse(error.clone());
        }
    }
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        let mut state = self.log.state.lock();
        if std::thread::panicking() {
            // Without a reply, their callers learn that the outcome is unknown.
            self.appends.clear();
            let detail = "a thread that writes the log has panicked";
            state.fail(StoreErrorCause::Fatal(detail.to_owned()));
        }
        state.unfinished.append(&mut self.appends);
        if let Some(cause) = state.failure.clone() {
            state.fail(cause);
        }
        state.has_turn = false;
        self.log.schedule(state);
    }
}

/// A batch that has been written to its segment, but may not be durable yet.
pub struct Commit {
    /// The batch, as the journal would store it.
    pub entry: JournalEntry,
    /// Syncs the batch's segment.
    pub syncer: Arc<Syncer>,
    frame: Frame,
    turn: WriteTurn,
}

impl Commit {
    pub fn may_use_journal(&self) -> bool {
        self.turn.log.files.may_use_journal
    }

    /// Syncs the segment, and completes or fails the commit.
    pub fn sync(mut self) {
        // Zeros speed up only a sync of the segment, so commits that don't wait for such a sync write none.
        let space = &self.turn.log.files.space;
        if let Some(active) = &mut *self.turn.log.active.lock() {
            active.writer.write_zeros_ahead(&self.frame, space);
        }
        match self.syncer.sync() {
            Ok(()) => self.complete(),
            Err(error) => self.turn.fail(self.frame.count, &error),
        }
    }

    /// Advances the high-water mark, passes the records to the tails, and replies to the appends whose records
    /// are now all committed. The batch must be as durable as the hub's setting requires.
    pub fn complete(mut self) {
        let WriteTurn { log, appends } = &mut self.turn;
        let end = self.frame.end();
        let high_water = &log.files.high_water;
        high_water.advance(Offset(end.number), self.frame.checksum());
        let mut state = log.state.lock();
        let mut remaining = self.frame.count as usize;
        let mut completed = 0;
        for append in appends.iter_mut() {
            let count = remaining.min(append.records.len());
            let bytes = state.tail_buffer.push(append.records.drain(..count));
            remaining -= count;
            if !append.records.is_empty() {
                append.bytes -= bytes as u64;
                append.is_partly_committed |= count > 0;
                break;
            }
            completed += 1;
        }
        state.active.bytes = end.position;
        state.is_roll_requested |= state.should_roll();
        let wakers = state.tail_buffer.take_wakers();
        drop(state);
        for append in appends.drain(..completed) {
            // The caller may have dropped the receiver.
            let _ = append.reply.send(Ok(()));
        }
        for waker in wakers {
            waker.wake();
        }
    }
}
