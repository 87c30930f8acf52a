//! Deduplicates a client's requests, so that a retry is not executed a second time.
//!
//! A client labels a request with a number, the ack id. If the gateway's answer (the ack) is lost, the client resends
//! the request with the same ack id. So each session remembers the ack ids that it has executed, in its [`AckWindow`].
//! With each recent id, the window keeps a fingerprint: a hash of the request's content.
//!
//! # Example
//!
//! A client has published "a" with the ack id 1. The window now judges these requests:
//!
//! | Ack id | Content | [`AckIdStatus`] | Result |
//! |---|---|---|---|
//! | 1 | "a" | `Duplicate` | Not executed. The error `Duplicate` means that the first attempt succeeded. |
//! | 1 | "b" | `Mismatch` | Not executed. The client has reused the id, and gets `PayloadMismatch`. |
//! | 2 | "b" | `New` | Executed, if the request passes the other checks. |
//!
//! An id enters the window when the hub applies the request's record from the log. So a refused request leaves no id
//! behind, and a restart rebuilds the window from the checkpoint and the log.
//!
//! # Older ids
//!
//! To save memory, older ids lose their fingerprints, and consecutive ids are merged into ranges:
//!
//! ```text
//! executed --> id with fingerprint --expiry, or no room--> id in a range --no room--> forgotten
//! ```
//!
//! Suppose that a client has used the ids 1 to 1,000, and then stays connected and idle. All but the newest 64
//! fingerprints expire after at least two minutes. Time without a connection does not count. The window then has 65
//! entries instead of 1,000: the range 1 to 936, and 64 ids with fingerprints.
//!
//! A request with the id 5 is still not executed. But a range can't tell a retry from a different request with the same
//! id, so the status is `AlreadyUsed`.
//!
//! The window does not know the time. `hub::features::fingerprints` decides when fingerprints expire.
//!
//! # Exceptions
//!
//! * A window has at most 10,000 entries. A full window drops fingerprints early, and forgets its oldest ranges if it
//!   must. A request with a forgotten id is `New`, and is executed again.
//! * A request without an ack id never enters the window.
//! * The window can't recognize a retry under a new ack id, which some of Azure's SDKs send. That is the job of
//!   `hub::features::retry_guard`.

use std::ops::Range;

use super::ack_ranges::AckRanges;
use super::fingerprints::Fingerprints;
use crate::log::{AckKey, AckRange, ExecutedIds, Fingerprint, OlderAcks};
use crate::wire::AckId;

/// In a full window, fingerprints make room for ranges until those have one in this many entries.
const ENTRIES_PER_RESERVED_RANGE: usize = 100;
/// Beyond that, fingerprints that can join a range make room, while they have more than half of the entries, and more
/// than this number.
const FINGERPRINTS_MIN: usize = 64;

/// The result of looking up an ack id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckIdStatus {
    /// The id was never executed, or has been forgotten.
    New,
    /// The same request was executed with this id.
    Duplicate,
    /// A different request was executed with this id.
    Mismatch,
    /// A request was executed with this id, and its fingerprint is gone.
    AlreadyUsed,
}

/// The executed ack ids of a session. A request that has failed is not included, so it can be retried.
///
/// An entry is a fingerprint or a range. The entry whose newest id is the oldest is forgotten first. So a window
/// of `capacity` entries contains at least the newest `capacity` ids.
#[derive(Debug)]
pub struct AckWindow {
    recent: Fingerprints,
    /// The ids that were executed before all of `recent`. Most sessions have none.
    older: Option<Box<AckRanges>>,
}

impl AckWindow {
    /// Creates an empty window of up to `capacity` entries.
    pub fn new(capacity: usize) -> Self {
        Self::restore(capacity, OlderAcks::default(), &[])
    }

    /// Creates a window from the result of `to_checkpoint`.
    pub fn restore(capacity: usize, older: OlderAcks, recent: &[AckKey]) -> Self {
        let OlderAcks {
            count,
            ranges,
            forgotten_max,
        } = older;
        let has_older = !ranges.is_empty() || forgotten_max.is_some();
        Self {
            recent: Fingerprints::restore(capacity, count, recent),
            older: has_older.then(|| Box::new(AckRanges::restore(ranges, forgotten_max))),
        }
    }

    /// Returns the ids without a fingerprint, and those with one, oldest first.
    pub fn to_checkpoint(&self) -> (OlderAcks, Vec<AckKey>) {
        let older = self.older.as_deref();
        let older = OlderAcks {
            count: self.insertion_numbers().start,
            ranges: older.map(AckRanges::to_checkpoint).unwrap_or_default(),
            forgotten_max: older.and_then(AckRanges::forgotten_max),
        };
        (older, self.recent.iter().collect())
    }

    /// Returns the ids for the session's tombstone. The window's capacity must not be 0.
    pub fn executed_ids(&self) -> ExecutedIds {
        let (older, recent) = self.to_checkpoint();
        let mut ranges = Vec::with_capacity(self.entry_count());
        for range in older.ranges {
            ranges.push((range.first, range.last));
        }
        for key in recent {
            ranges.push((key.ack_id, key.ack_id));
        }
        let known_from = older.forgotten_max.map_or(0, |id| id.saturating_add(1));
        ExecutedIds::new(known_from, ranges)
    }

    /// Returns the maximum number of entries.
    pub fn capacity(&self) -> usize {
        self.recent.capacity()
    }

    /// Returns the number of fingerprints and ranges.
    pub fn entry_count(&self) -> usize {
        self.recent.len() + self.range_count()
    }

    fn range_count(&self) -> usize {
        self.older.as_deref().map_or(0, AckRanges::len)
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.recent.memory_bytes() + self.older.as_deref().map_or(0, AckRanges::memory_bytes)
    }

    /// Compares a request with the one that was executed with the same ack id, if any.
    pub fn lookup(&self, ack_id: AckId, fingerprint: Fingerprint) -> AckIdStatus {
        match self.recent.get(ack_id) {
            Some(existing) if existing == fingerprint => AckIdStatus::Duplicate,
            Some(_) => AckIdStatus::Mismatch,
            None if self.is_in_range(ack_id) => AckIdStatus::AlreadyUsed,
            None => AckIdStatus::New,
        }
    }

    /// Returns true if the window contains `ack_id`, with or without a fingerprint.
    pub fn contains(&self, ack_id: AckId) -> bool {
        self.recent.contains(ack_id) || self.is_in_range(ack_id)
    }

    fn is_in_range(&self, ack_id: AckId) -> bool {
        let older = self.older.as_deref();
        older.is_some_and(|older| older.contains(ack_id))
    }

    /// Returns the insertion number of `ack_id`, if it has a fingerprint. That is the number of ids which the
    /// session executed before it.
    pub fn insertion_number(&self, ack_id: AckId) -> Option<u64> {
        self.recent.insertion_number(ack_id)
    }

    /// Returns the insertion numbers of the ids that have a fingerprint.
    pub fn insertion_numbers(&self) -> Range<u64> {
        self.recent.insertion_numbers()
    }

    /// Remembers an executed request. Does nothing if its id is known.
    pub fn insert(&mut self, ack_id: AckId, fingerprint: Fingerprint) {
        if self.capacity() == 0 || self.contains(ack_id) {
            return;
        }
        while self.entry_count() >= self.capacity() {
            self.make_room();
        }
        self.recent.push(ack_id, fingerprint);
    }

    /// Forgets a range, or moves an id into one. The latter frees an entry only if the id joins an existing range.
    fn make_room(&mut self) {
        let keeps_ranges = self.range_count() <= self.capacity() / ENTRIES_PER_RESERVED_RANGE
            || self.can_compress_oldest();
        let older = self.older.get_or_insert_default();
        if keeps_ranges && let Some(oldest) = pop_oldest(&mut self.recent) {
            older.insert(oldest);
        } else {
            older.remove_oldest();
        }
    }

    /// Returns true if the window can spare its oldest fingerprint, and that id will share a range with another.
    fn can_compress_oldest(&self) -> bool {
        if self.recent.len() <= FINGERPRINTS_MIN.max(self.capacity() / 2) {
            return false;
        }
        let Some(AckKey { ack_id, .. }) = self.recent.iter().next() else {
            return false;
        };
        let neighbours = [ack_id.checked_sub(1), ack_id.checked_add(1)];
        neighbours.into_iter().flatten().any(|id| self.contains(id))
    }

    /// Drops the fingerprints of the ids whose insertion number is below `before`, and frees their memory. Returns
    /// the number of entries that this has visited.
    pub fn expire_fingerprints(&mut self, before: u64) -> usize {
        let numbers = self.insertion_numbers();
        let expired = numbers.start..before.min(numbers.end);
        if expired.is_empty() {
            return 0;
        }
        let older = self.older.get_or_insert_default();
        let visited = older.len() + (expired.end - expired.start) as usize;
        older.extend(expired.filter_map(|_| pop_oldest(&mut self.recent)));
        self.recent.shrink();
        visited
    }
}

/// Removes the oldest id, and returns it as a range.
fn pop_oldest(recent: &mut Fingerprints) -> Option<AckRange> {
    let (ack_id, insertion_number) = recent.pop_oldest()?;
    Some(AckRange {
        first: ack_id,
        last: ack_id,
        newest: insertion_number,
    })
}

#[cfg(test)]
mod tests;
