//! The single writer of a hub's log.
//!
//! ```text
//! append() -> queue -> encode into record batches -> commit and sync -> high-water mark -> tails, replies
//! ```
//!
//! A commit includes all appends that are queued when it starts, up to a size limit, so they share one sync.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::log::{Certainty, Offset, Record};
use tokio::sync::oneshot;

use super::group;
use super::high_water::HighWater;
use super::on_demand::{Next, OnDemand, Worker};
use super::redb_file::definite;
use super::segments::Segments;
use super::space::{Claim, Priority, Space};
use super::unread::Unread;
use crate::store::{StoreError, StoreErrorCause};

/// Approximate limit on queued bytes. An empty queue accepts an append of any size.
pub(super) const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Limit on queued records. An empty queue accepts an append with any number of records.
pub(super) const QUEUE_RECORDS_MAX: usize = 256 * 1024;

/// Maximum size of a record, in bytes. Lengths in a record batch have 32 bits.
const RECORD_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// Maximum size of a commit, in bytes. A larger record is committed alone.
pub(super) const COMMIT_BYTES_MAX: usize = 1024 * 1024;

/// While space is short, a segment of at least this many bytes is sealed as soon as any of it is trimmed.
const SHORT_SEGMENT_BYTES_MIN: u64 = 128 * 1024;

/// The sizes at which the active segment is sealed and a new one started.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentLimits {
    /// The size at which a segment is full, in bytes.
    pub(super) bytes_max: u64,
    /// The size from which a mostly trimmed segment is sealed so that its space can be freed, in bytes.
    pub(super) trimmed_bytes_min: u64,
}

impl Default for SegmentLimits {
    fn default() -> Self {
        Self { bytes_max: 128 * 1024 * 1024, trimmed_bytes_min: 16 * 1024 * 1024 }
    }
}

/// The handle through which appends, trims and tails reach the committer.
pub(super) type Queue = OnDemand<Committer>;

/// The state shared with the committer: queued appends, and committed records that tails have not read yet.
pub(super) struct Waiting {
    limits: SegmentLimits,
    space: Arc<Space>,
    appends: VecDeque<Append>,
    bytes: usize,
    records: usize,
    unread: Unread,
    /// Records before this offset are no longer needed.
    trimmed: Offset,
    active: ActiveSize,
    roll: bool,
    is_closing: bool,
    failed: Option<StoreErrorCause>,
}

/// The first offset and the size of the active segment, used to decide when to seal it.
#[derive(Debug, Clone, Copy)]
struct ActiveSize {
    base: Offset,
    bytes: u64,
}

type Reply = oneshot::Sender<Result<(), StoreError>>;

/// One queued call to `append`.
struct Append {
    records: Vec<Arc<Record>>,
    /// The records' size in memory, which approximates their size on disk.
    bytes: u64,
    /// The number of records already committed.
    committed: usize,
    reply: Reply,
}

impl Waiting {
    pub(super) fn new(segments: &Segments, end: Offset, limits: SegmentLimits, space: Arc<Space>) -> Self {
        let (base, bytes) = segments.active_size();
        Self {
            limits,
            space,
            appends: VecDeque::new(),
            bytes: 0,
            records: 0,
            unread: Unread::new(end),
            trimmed: Offset(0),
            active: ActiveSize { base, bytes },
            roll: false,
            is_closing: false,
            failed: None,
        }
    }
}

impl Queue {
    /// Queues records and returns the receiver for the result.
    pub(super) fn append(
        self: &Arc<Self>,
        records: Vec<Arc<Record>>,
    ) -> Result<oneshot::Receiver<Result<(), StoreError>>, StoreError> {
        let mut bytes = 0;
        for record in &records {
            let record_bytes = record.memory_bytes();
            if record_bytes > RECORD_BYTES_MAX {
                return Err(definite(StoreErrorCause::TooLarge { bytes: record_bytes }));
            }
            bytes += record_bytes;
        }
        let (reply, outcome) = oneshot::channel();
        self.put(|waiting| {
            waiting.check_open()?;
            let is_over = waiting.bytes + bytes > QUEUE_BYTES_MAX
                || waiting.records + records.len() > QUEUE_RECORDS_MAX;
            if is_over && !waiting.appends.is_empty() {
                return Err(definite(StoreErrorCause::Overloaded));
            }
            waiting.bytes += bytes;
            waiting.records += records.len();
            waiting.appends.push_back(Append { records, bytes: bytes as u64, committed: 0, reply });
            Ok(outcome)
        })
    }

    /// Calls `work` with the state that tails share, under the queue's lock.
    pub(super) fn unread<T>(&self, work: impl FnOnce(&mut Unread) -> T) -> T {
        self.with(|waiting| work(&mut waiting.unread))
    }

    /// Marks the records before `before` as no longer needed, which may seal the active segment.
    pub(super) fn trimmed(self: &Arc<Self>, before: Offset) {
        let wants_roll = self.with(|waiting| {
            waiting.trimmed = waiting.trimmed.max(before.min(waiting.unread.end()));
            !waiting.roll && waiting.wants_roll()
        });
        if wants_roll {
            // If no thread can be spawned now, the next append or trim seals the segment.
            let _ = self.put(|waiting| {
                waiting.roll = true;
                Ok(())
            });
        }
    }

    /// Returns the offset before which records are no longer needed.
    pub(super) fn trimmed_to(&self) -> Offset {
        self.with(|waiting| waiting.trimmed)
    }

    /// Returns an error if the log has had a fatal failure.
    pub(super) fn check_not_failed(&self) -> Result<(), StoreError> {
        self.with(|waiting| waiting.check_not_failed())
    }

    /// Returns true once `close` has been called.
    pub(super) fn is_closing(&self) -> bool {
        self.with(|waiting| waiting.is_closing)
    }

    /// Stops accepting appends and waits for the committer to finish the queued ones. Returns false if it
    /// panicked.
    pub(super) fn close(&self) -> bool {
        self.end(|waiting| waiting.is_closing = true)
    }

    /// Stops accepting appends after a fatal error. Queued appends fail definitely, as they were never
    /// attempted.
    pub(super) fn fail(&self, cause: StoreErrorCause) {
        self.with(|waiting| waiting.fail(cause));
    }
}

impl Waiting {
    fn fail(&mut self, cause: StoreErrorCause) {
        self.failed.get_or_insert(cause.clone());
        self.appends.drain(..).for_each(|append| append.refuse(definite(cause.clone())));
    }

    fn check_not_failed(&self) -> Result<(), StoreError> {
        self.failed.as_ref().map_or(Ok(()), |cause| Err(definite(cause.clone())))
    }

    fn check_open(&self) -> Result<(), StoreError> {
        self.check_not_failed()?;
        if self.is_closing { Err(definite(StoreErrorCause::Closed)) } else { Ok(()) }
    }

    fn wants_roll(&self) -> bool {
        let limits = &self.limits;
        let records = self.unread.end().0 - self.active.base.0;
        let trimmed = self.trimmed.0.saturating_sub(self.active.base.0);
        records > 0
            && (self.active.bytes >= limits.bytes_max
                || self.active.bytes >= limits.trimmed_bytes_min && trimmed >= records / 2
                || self.active.bytes >= limits.trimmed_bytes_min / 8 && trimmed == records
                || self.active.bytes >= SHORT_SEGMENT_BYTES_MIN && trimmed > 0 && self.space.is_short())
    }
}

impl Append {
    fn refuse(self, mut error: StoreError) {
        if self.committed > 0 {
            error.certainty = Certainty::Indefinite;
        }
        // The caller may have dropped the receiver.
        let _ = self.reply.send(Err(error));
    }
}

/// The worker that commits queued appends and starts new segments.
pub(super) struct Committer {
    segments: Arc<Segments>,
    high_water: Arc<HighWater>,
    space: Arc<Space>,
    /// Called when there may be segments to remove.
    rolled: Box<dyn Fn() + Send>,
    /// The offset at which to start a new segment, if one is due.
    roll: Option<Offset>,
    appends: VecDeque<Append>,
    /// The encoding of the next record, kept if it did not fit into the previous commit.
    encoded: Option<Bytes>,
}

impl Committer {
    pub(super) fn new(
        segments: Arc<Segments>,
        high_water: Arc<HighWater>,
        space: Arc<Space>,
        rolled: Box<dyn Fn() + Send>,
    ) -> Self {
        Self { segments, high_water, space, rolled, roll: None, appends: VecDeque::new(), encoded: None }
    }

    fn roll(&self, queue: &Queue, end: Offset) {
        match self.segments.roll(end) {
            Ok(()) => {
                let (base, bytes) = self.segments.active_size();
                queue.with(|waiting| waiting.active = ActiveSize { base, bytes });
                (self.rolled)();
            }
            Err(error) if error.is_fatal() => queue.fail(error.cause),
            // The current segment keeps growing, and the next commit tries again.
            Err(error) if error.is_full() => self.space.write_failed(&error),
            Err(error) => tracing::warn!(%error, "a new segment of the log could not be begun"),
        }
    }

    /// Claims space for the queued appends, and refuses those that do not fit.
    fn admit<'a>(&mut self, space: &'a Space) -> Vec<Claim<'a>> {
        let bytes = self.appends.iter().map(|append| append.bytes).sum();
        if let Ok(claim) = space.claim(Priority::Publish, bytes) {
            return vec![claim];
        }
        let mut claims = Vec::new();
        for append in std::mem::take(&mut self.appends) {
            let is_essential = append.records.iter().all(|record| record.body.is_essential());
            match space
                .claim(if is_essential { Priority::Essential } else { Priority::Publish }, append.bytes)
            {
                Ok(claim) => {
                    claims.push(claim);
                    self.appends.push_back(append);
                }
                Err(error) => append.refuse(error),
            }
        }
        claims
    }

    /// Commits the next pending records, up to `COMMIT_BYTES_MAX`.
    fn commit(&mut self, queue: &Queue) {
        let mut encodings = Vec::new();
        let mut bytes = 0;
        let mut counts = VecDeque::new();
        'full: for append in &self.appends {
            let mut count = 0;
            for record in &append.records[append.committed..] {
                let encoded = self.encoded.take().unwrap_or_else(|| record.encode());
                bytes += group::stored_bytes(&encoded);
                if !encodings.is_empty() && bytes > COMMIT_BYTES_MAX {
                    self.encoded = Some(encoded);
                    counts.push_back(count);
                    break 'full;
                }
                encodings.push(encoded);
                count += 1;
            }
            counts.push_back(count);
        }
        let first = queue.unread(|unread| unread.end());
        let groups = group::build(first, &encodings);
        match self.segments.commit(&groups) {
            Ok(()) => {
                let last_batch = groups.last().and_then(|(_, stored)| group::checksum(stored));
                self.high_water.advance(Offset(first.0 + encodings.len() as u64), last_batch);
                self.committed(queue, counts, bytes as u64);
            }
            Err(error) => self.failed(queue, counts.len(), error),
        }
    }

    fn committed(&mut self, queue: &Queue, counts: VecDeque<usize>, bytes: u64) {
        let base = self.segments.active_base();
        let records = self.appends.iter().zip(&counts).flat_map(|(append, count)| {
            append.records[append.committed..append.committed + count].iter().cloned()
        });
        let tails = queue.with(|waiting| {
            let tails = waiting.unread.push(records);
            if waiting.active.base != base {
                waiting.active = ActiveSize { base, bytes: 0 };
            }
            waiting.active.bytes += bytes;
            waiting.roll |= waiting.wants_roll();
            tails
        });
        tails.into_iter().for_each(std::task::Waker::wake);
        for count in counts {
            let Some(append) = self.appends.front_mut() else { return };
            append.committed += count;
            if append.committed < append.records.len() {
                return;
            }
            if let Some(append) = self.appends.pop_front() {
                // The caller may have dropped the receiver.
                let _ = append.reply.send(Ok(()));
            }
        }
    }

    /// Fails the first `appends` appends, which were in a failed commit. A fatal error also fails all others.
    fn failed(&mut self, queue: &Queue, appends: usize, error: StoreError) {
        self.encoded = None;
        self.space.write_failed(&error);
        self.appends.drain(..appends).for_each(|append| append.refuse(error.clone()));
        if error.is_fatal() {
            self.appends.drain(..).for_each(|append| append.refuse(definite(error.cause.clone())));
            queue.fail(error.cause);
        }
    }
}

impl Worker for Committer {
    type Waiting = Waiting;
    const NAME: &'static str = "log-committer";

    fn take(&mut self, waiting: &mut Waiting) -> Next {
        if waiting.failed.is_some() {
            return Next::End;
        }
        if std::mem::take(&mut waiting.roll) {
            self.roll = Some(waiting.unread.end());
            return Next::Work;
        }
        if !waiting.appends.is_empty() {
            std::mem::swap(&mut self.appends, &mut waiting.appends);
            waiting.bytes = 0;
            waiting.records = 0;
            return Next::Work;
        }
        if waiting.is_closing { Next::End } else { Next::Rest }
    }

    fn work(&mut self, queue: &Queue) {
        if let Some(end) = self.roll.take() {
            return self.roll(queue, end);
        }
        let space = Arc::clone(&self.space);
        let _claims = self.admit(&space);
        while !self.appends.is_empty() {
            self.commit(queue);
        }
    }

    fn end(self) {
        self.segments.close();
    }

    fn panicked(waiting: &mut Waiting) {
        waiting.fail(StoreErrorCause::Fatal("the thread that writes the log has panicked".to_owned()));
    }
}
