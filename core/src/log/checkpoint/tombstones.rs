//! The stored form of what an ended session has executed.

use minicbor::{Decode, Encode};

use crate::log::{BootId, Offset, Time};
use crate::wire::limits::{TOMBSTONE_ACK_ID_END, TOMBSTONE_RANGES_MAX};
use crate::wire::{AckId, ConnectionId, SequenceId, Tombstone};

/// What a hub remembers of an ended session.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TombstoneCheckpoint {
    /// The session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// The hash of the session's user, or else the tag of its address.
    #[n(1)]
    pub principal: u64,
    /// The fold's time when the session ended.
    #[n(2)]
    pub ended_at: Time,
    /// The last sequence id that the session assigned, or 0.
    #[n(3)]
    pub last_sequence_id: SequenceId,
    /// The ack ids that the session has executed.
    #[n(4)]
    pub executed: ExecutedIds,
    /// Set while an append of the session may still take effect. Boxed, because that is brief.
    #[n(5)]
    pub awaited: Option<Box<AwaitedHandoff>>,
}

/// The handoff that makes a tombstone final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AwaitedHandoff {
    /// The session's last owner.
    #[n(0)]
    pub owner: BootId,
    /// The offset of the record that ended the session. The handoff must name it, because the owner's handoffs from
    /// before the end may still reach the log.
    #[n(1)]
    pub end_offset: Offset,
}

/// The highest executed ack ids of a session, up to [`TOMBSTONE_ACK_ID_END`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ExecutedIds {
    /// From this id on, an id was executed if and only if `ranges` has it. At least 1.
    #[n(0)]
    known_from: AckId,
    /// The first and last id of each range, sorted. No two overlap or touch.
    #[n(1)]
    ranges: Box<[(AckId, AckId)]>,
}

impl ExecutedIds {
    /// Keeps the highest [`TOMBSTONE_RANGES_MAX`] ranges of a set of ids that is complete from `known_from` on. `ranges`
    /// has the first and last id of each range, in any order.
    pub fn new(known_from: AckId, mut ranges: Vec<(AckId, AckId)>) -> Self {
        let mut known_from = known_from.max(1);
        ranges.sort_unstable();

        let mut merged: Vec<(AckId, AckId)> = Vec::new();
        for (first, last) in ranges {
            let first = first.max(known_from);
            let last = last.min(TOMBSTONE_ACK_ID_END - 1);
            if first > last {
                continue;
            }
            match merged.last_mut() {
                Some((_, end)) if first <= *end + 1 => *end = last.max(*end),
                Some(_) | None => merged.push((first, last)),
            }
        }

        let (dropped, kept) = merged.split_at(merged.len().saturating_sub(TOMBSTONE_RANGES_MAX));
        if let Some((_, last)) = dropped.last() {
            known_from = last + 1;
        }
        Self {
            known_from,
            ranges: kept.into(),
        }
    }

    /// Adds an id that has been executed.
    pub fn insert(&mut self, ack_id: AckId) {
        let mut ranges = self.ranges.to_vec();
        ranges.push((ack_id, ack_id));
        *self = Self::new(self.known_from, ranges);
    }

    /// Returns the size of the ranges in memory, in bytes.
    pub fn range_bytes(&self) -> usize {
        size_of_val(&*self.ranges)
    }

    /// Returns the ids as a client gets them.
    pub fn to_wire(&self) -> Tombstone {
        Tombstone {
            known_from: self.known_from,
            executed: Vec::from_iter(self.ranges.iter().map(|&(first, last)| first..=last)),
        }
    }

    /// Returns true if the fields are as documented.
    pub(super) fn is_valid(&self) -> bool {
        *self == Self::new(self.known_from, self.ranges.to_vec())
    }
}
