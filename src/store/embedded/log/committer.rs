//! The committer: the single writer of a hub's log on disk.
//!
//! ```text
//! append() -> queue -> encode into record batches -> commit and sync -> advance the high-water mark
//!          -> pass the records to the tails -> reply to the callers of append()
//! ```
//!
//! The committer takes all queued appends at once, and writes them in as few commits as a size limit allows.
//! The appends of a commit share one sync, if syncing is enabled. Commits go to the newest segment file, the
//! active one. To roll is to seal that segment, so that it is no longer written, and start a new one.

use std::collections::VecDeque;
use std::sync::Arc;

use oncewire_protocol::log::{FailureCertainty, Offset, Record, ReserveClass};
use tokio::sync::oneshot;

use super::files::LogFiles;
use super::tail_buffer::TailBuffer;
use super::worker::{NextStep, WorkQueue, Worker};
use crate::store::embedded::segments::SegmentList;
use crate::store::embedded::segments::record_batch::{self, EncodedRecords};
use crate::store::embedded::space::{Claim, Priority, SpaceTracker};
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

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

/// The handle through which appends, trims and tails reach the committer.
pub type AppendQueue = WorkQueue<Committer>;

/// The state shared with the committer: queued appends, and committed records that tails have not read yet.
pub struct QueueState {
    limits: SegmentLimits,
    space: Arc<SpaceTracker>,
    appends: VecDeque<Append>,
    /// The total size of `appends`, in bytes.
    bytes: usize,
    /// The number of records in `appends`.
    records: usize,
    tail_buffer: TailBuffer,
    /// Records before this offset are no longer needed.
    trim_offset: Offset,
    active: ActiveSize,
    /// True if the committer must seal the active segment before it takes more appends.
    is_roll_requested: bool,
    is_closing: bool,
    /// The first fatal error. Once it is set, all appends fail.
    failure: Option<StoreErrorCause>,
}

/// The first offset and the approximate size of the active segment, used to decide when to seal it.
#[derive(Debug, Clone, Copy)]
struct ActiveSize {
    base: Offset,
    bytes: u64,
}

type Reply = oneshot::Sender<Result<()>>;

/// One queued call to `append`.
struct Append {
    records: Vec<Arc<Record>>,
    /// The records' size in memory, which approximates their size on disk.
    bytes: u64,
    /// The number of records already committed.
    committed_records: usize,
    reply: Reply,
}

impl QueueState {
    /// Creates an empty queue for a log whose next record gets the offset `end`.
    pub fn new(
        segments: &SegmentList,
        end: Offset,
        limits: SegmentLimits,
        space: Arc<SpaceTracker>,
    ) -> Self {
        let (base, bytes) = segments.active_size();
        Self {
            limits,
            space,
            appends: VecDeque::new(),
            bytes: 0,
            records: 0,
            tail_buffer: TailBuffer::new(end),
            trim_offset: Offset(0),
            active: ActiveSize { base, bytes },
            is_roll_requested: false,
            is_closing: false,
            failure: None,
        }
    }
}

impl AppendQueue {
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
        self.submit(|state| {
            state.check_open()?;
            let is_over_limit = state.bytes + bytes > QUEUE_BYTES_MAX
                || state.records + records.len() > QUEUE_RECORDS_MAX;
            if is_over_limit && !state.appends.is_empty() {
                return Err(definite(StoreErrorCause::Overloaded));
            }
            state.bytes += bytes;
            state.records += records.len();
            state.appends.push_back(Append {
                records,
                bytes: bytes as u64,
                committed_records: 0,
                reply,
            });
            Ok(receiver)
        })
    }

    /// Calls `action` with the buffer that tails read from, under the queue's lock.
    pub fn with_tail_buffer<T>(&self, action: impl FnOnce(&mut TailBuffer) -> T) -> T {
        self.with_state(|state| action(&mut state.tail_buffer))
    }

    /// Marks the records before `before` as no longer needed, but deletes nothing. Asks the committer to seal
    /// the active segment if `should_roll` now holds.
    pub fn mark_trimmed(self: &Arc<Self>, before: Offset) {
        let should_roll = self.with_state(|state| {
            state.trim_offset = state.trim_offset.max(before.min(state.tail_buffer.end()));
            !state.is_roll_requested && state.should_roll()
        });
        if should_roll {
            // If no thread can be spawned now, the next append or trim seals the segment.
            let _ = self.submit(|state| {
                state.is_roll_requested = true;
                Ok(())
            });
        }
    }

    /// Returns the offset before which records are no longer needed.
    pub fn trim_offset(&self) -> Offset {
        self.with_state(|state| state.trim_offset)
    }

    /// Returns an error if the log has had a fatal failure.
    pub fn check_not_failed(&self) -> Result<()> {
        self.with_state(|state| state.check_not_failed())
    }

    /// Returns true once `close` has been called.
    pub fn is_closing(&self) -> bool {
        self.with_state(|state| state.is_closing)
    }

    /// Stops accepting appends and waits for the committer to finish the queued ones. Returns false if it
    /// panicked.
    pub fn close(&self) -> bool {
        self.stop(|state| state.is_closing = true)
    }

    /// Stops accepting appends after a fatal error, and fails the queued ones. Those were never attempted, so
    /// their error says that nothing was stored.
    pub fn fail(&self, cause: StoreErrorCause) {
        self.with_state(|state| state.fail(cause));
    }
}

impl QueueState {
    fn fail(&mut self, cause: StoreErrorCause) {
        self.failure.get_or_insert(cause.clone());
        for append in self.appends.drain(..) {
            append.refuse(definite(cause.clone()));
        }
    }

    fn check_not_failed(&self) -> Result<()> {
        match &self.failure {
            Some(cause) => Err(definite(cause.clone())),
            None => Ok(()),
        }
    }

    fn check_open(&self) -> Result<()> {
        self.check_not_failed()?;
        if self.is_closing {
            Err(definite(StoreErrorCause::Closed))
        } else {
            Ok(())
        }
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
        if self.committed_records > 0 {
            error.certainty = FailureCertainty::Indefinite;
        }
        // The caller may have dropped the receiver.
        let _ = self.reply.send(Err(error));
    }
}

/// The worker that commits queued appends and starts new segments.
pub struct Committer {
    files: LogFiles,
    space: Arc<SpaceTracker>,
    /// Called after a roll. The segment that was just sealed may hold only records that are no longer needed,
    /// and can then be removed.
    on_roll: Box<dyn Fn() + Send>,
    /// The offset at which `run_job` must start a new segment. `take_job` sets it if a roll was requested.
    roll_offset: Option<Offset>,
    /// The appends that were taken from the queue and are not yet completely committed.
    appends: VecDeque<Append>,
}

impl Committer {
    pub fn new(files: LogFiles, space: Arc<SpaceTracker>, on_roll: Box<dyn Fn() + Send>) -> Self {
        Self {
            files,
            space,
            on_roll,
            roll_offset: None,
            appends: VecDeque::new(),
        }
    }

    /// Seals the active segment and starts a new one at `end`. A fatal error fails the log. After any other
    /// error, the old segment stays active.
    fn roll(&self, queue: &AppendQueue, end: Offset) {
        match self.files.segments.roll(end) {
            Ok(()) => {
                let (base, bytes) = self.files.segments.active_size();
                queue.with_state(|state| state.active = ActiveSize { base, bytes });
                (self.on_roll)();
            }
            Err(error) if error.is_fatal() => queue.fail(error.cause),
            // The current segment keeps growing, and the next commit requests the roll again.
            Err(error) if error.is_full() => self.space.record_write_failure(&error),
            Err(error) => tracing::warn!(%error, "a new segment of the log could not be created"),
        }
    }

    /// Reserves disk space for `self.appends`, and fails and removes those that do not fit. Returns the
    /// reservations (claims), which must be kept until the appends are committed.
    ///
    /// It first tries one claim for all appends, at the lowest `Priority`. If that is refused, it claims
    /// space for each append separately, at the lowest priority that any of the append's records has. An
    /// append of only essential records is never refused here.
    fn admit<'a>(&mut self, space: &'a SpaceTracker) -> Vec<Claim<'a>> {
        let bytes = self.appends.iter().map(|append| append.bytes).sum();
        if let Ok(claim) = space.claim(Priority::Publish, bytes) {
            return vec![claim];
        }
        let mut claims = Vec::new();
        for append in std::mem::take(&mut self.appends) {
            let priority = match ReserveClass::of_all(&append.records) {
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

    /// Commits the next uncommitted records of `self.appends`, up to `COMMIT_BYTES_MAX`. On success, advances
    /// the high-water mark and calls `complete_commit`. On failure, fails the appends that had records in the
    /// commit, and the append of the first record that did not fit into it, if any.
    fn commit(&mut self, queue: &AppendQueue) {
        let expected_bytes: u64 = self.appends.iter().map(|append| append.bytes).sum();
        let mut encoded =
            EncodedRecords::with_capacity(COMMIT_BYTES_MAX.min(expected_bytes as usize));
        let mut records_per_append = VecDeque::new();
        for append in &self.appends {
            let records = &append.records[append.committed_records..];
            let mut count = 0;
            while count < records.len() && encoded.push(&records[count], COMMIT_BYTES_MAX) {
                count += 1;
            }
            records_per_append.push_back(count);
            if count < records.len() {
                break;
            }
        }
        let first = queue.with_tail_buffer(|tail_buffer| tail_buffer.end());
        let batches = encoded.to_batches(first);
        match self.files.segments.commit(&batches) {
            Ok(()) => {
                let checksum = batches
                    .last()
                    .and_then(|(_, encoded)| record_batch::checksum(encoded));
                self.files
                    .high_water
                    .advance(Offset(first.0 + encoded.record_count() as u64), checksum);
                self.complete_commit(queue, records_per_append, encoded.stored_bytes() as u64);
            }
            Err(error) => self.fail_commit(queue, records_per_append.len(), error),
        }
    }

    /// Passes the committed records to the tails, requests a roll if one is due, and then replies to the
    /// appends whose records are now all committed. `records_per_append[i]` is the number of records that the
    /// commit took from `self.appends[i]`, and `bytes` is the commit's approximate size.
    fn complete_commit(
        &mut self,
        queue: &AppendQueue,
        records_per_append: VecDeque<usize>,
        bytes: u64,
    ) {
        let base = self.files.segments.active_base();
        let records = self
            .appends
            .iter()
            .zip(&records_per_append)
            .flat_map(|(append, count)| {
                append.records[append.committed_records..append.committed_records + count]
                    .iter()
                    .cloned()
            });
        let wakers = queue.with_state(|state| {
            let wakers = state.tail_buffer.push(records);
            if state.active.base != base {
                state.active = ActiveSize { base, bytes: 0 };
            }
            state.active.bytes += bytes;
            state.is_roll_requested |= state.should_roll();
            wakers
        });
        for waker in wakers {
            waker.wake();
        }
        for count in records_per_append {
            let Some(append) = self.appends.front_mut() else {
                return;
            };
            append.committed_records += count;
            if append.committed_records < append.records.len() {
                return;
            }
            if let Some(append) = self.appends.pop_front() {
                // The caller may have dropped the receiver.
                let _ = append.reply.send(Ok(()));
            }
        }
    }

    /// Fails the first `append_count` appends after their commit has failed. A fatal error also fails all
    /// other appends, both those in `self.appends` and those still in the queue.
    fn fail_commit(&mut self, queue: &AppendQueue, append_count: usize, error: StoreError) {
        self.space.record_write_failure(&error);
        for append in self.appends.drain(..append_count) {
            append.refuse(error.clone());
        }
        if error.is_fatal() {
            for append in self.appends.drain(..) {
                append.refuse(definite(error.cause.clone()));
            }
            queue.fail(error.cause);
        }
    }
}

impl Worker for Committer {
    type QueueState = QueueState;
    const NAME: &'static str = "log-committer";

    fn take_job(&mut self, state: &mut QueueState) -> NextStep {
        if state.failure.is_some() {
            return NextStep::Stop;
        }
        if std::mem::take(&mut state.is_roll_requested) {
            self.roll_offset = Some(state.tail_buffer.end());
            return NextStep::Work;
        }
        if !state.appends.is_empty() {
            std::mem::swap(&mut self.appends, &mut state.appends);
            state.bytes = 0;
            state.records = 0;
            return NextStep::Work;
        }
        if state.is_closing {
            NextStep::Stop
        } else {
            NextStep::Idle
        }
    }

    fn run_job(&mut self, queue: &AppendQueue) {
        if let Some(end) = self.roll_offset.take() {
            return self.roll(queue, end);
        }
        let space = Arc::clone(&self.space);
        let _claims = self.admit(&space);
        while !self.appends.is_empty() {
            self.commit(queue);
        }
    }

    fn on_stop(self) {
        self.files.segments.close();
    }

    fn on_panic(state: &mut QueueState) {
        state.fail(StoreErrorCause::Fatal(
            "the thread that writes the log has panicked".to_owned(),
        ));
    }
}
