//! What the gateway tells a client about a session that has ended.

use std::ops::RangeInclusive;

use super::AckId;
use super::limits::{TOMBSTONE_ACK_ID_END, TOMBSTONE_RANGES_MAX};

/// The requests that an ended session has executed. It is final: no other request of that session will take
/// effect. An Oncewire extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tombstone {
    /// The lowest ack id that the tombstone covers. It is 1 unless the gateway has dropped older ids.
    pub known_from: AckId,
    /// The covered ack ids that were executed, ascending, in at most [`TOMBSTONE_RANGES_MAX`] ranges.
    pub executed: Vec<RangeInclusive<AckId>>,
}

impl Tombstone {
    /// Returns whether the request with `ack_id` was executed, or `None` if that is unknown: the id is below
    /// `known_from`, or not below [`TOMBSTONE_ACK_ID_END`].
    pub fn was_executed(&self, ack_id: AckId) -> Option<bool> {
        if !(self.known_from..TOMBSTONE_ACK_ID_END).contains(&ack_id) {
            return None;
        }
        Some(self.executed.iter().any(|range| range.contains(&ack_id)))
    }

    /// Combines the fields as they are decoded from the wire. Returns `None` if there are too many ranges, or
    /// if they are empty, overlap or descend.
    pub(super) fn decode(known_from: AckId, executed: Vec<RangeInclusive<AckId>>) -> Option<Self> {
        let is_valid = executed.len() <= TOMBSTONE_RANGES_MAX
            && executed.iter().all(|range| !range.is_empty())
            && executed.is_sorted_by(|earlier, later| earlier.end() < later.start());
        is_valid.then_some(Self {
            known_from,
            executed,
        })
    }
}
