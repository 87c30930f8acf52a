//! The record that stores how far clients have acknowledged their messages (R14).

use super::fields::{delta_decode, delta_encode};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{Body, RecordError};
use crate::log::{Offset, generated as stored};
use crate::wire::{SequenceId, allocation_bytes};

/// A session's ack floor: every message up to this sequence id was acknowledged, or expired before it was
/// sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AckFloor {
    /// The session, identified by the offset of its `Opened` record.
    pub session: Offset,
    /// The sequence id up to which the client needs no message any more.
    pub sequence_id: SequenceId,
    /// The total number of the session's messages so far whose time-to-live passed before they were sent.
    /// Only the session's holder sees that happen. It logs the total because the other gateways need it for
    /// their delivery audit.
    pub expired: u64,
}

pub(super) fn ack_floors_size(ack_floors: &[AckFloor]) -> Size {
    let memory = allocation_bytes(size_of_val(ack_floors));
    Size {
        encoded: ack_floors.len() * ENCODED_NUMBERS_BYTES,
        memory,
    }
}

impl stored::Acked {
    pub(super) fn new(ack_floors: &[AckFloor]) -> Self {
        let has_expired = ack_floors.iter().any(|ack_floor| ack_floor.expired > 0);
        Self {
            sessions: delta_encode(ack_floors.iter().map(|ack_floor| ack_floor.session.0)),
            sequence_ids: ack_floors
                .iter()
                .map(|ack_floor| ack_floor.sequence_id)
                .collect(),
            expired: ack_floors
                .iter()
                .map(|ack_floor| ack_floor.expired)
                .filter(|_| has_expired)
                .collect(),
        }
    }

    pub(super) fn into_body(self) -> Result<Body, RecordError> {
        if self.sessions.is_empty() || self.sessions.len() != self.sequence_ids.len() {
            return Err(RecordError::Invalid("list of ack floors"));
        }
        let pairs = delta_decode(&self.sessions)
            .map(Offset)
            .zip(self.sequence_ids);
        let expired = self.expired.into_iter().chain(std::iter::repeat(0));
        let ack_floor = |((session, sequence_id), expired)| AckFloor {
            session,
            sequence_id,
            expired,
        };
        let ack_floors = pairs.zip(expired).map(ack_floor).collect();
        Ok(Body::Acked { ack_floors })
    }
}
