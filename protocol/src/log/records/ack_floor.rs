//! The stored form of ack floors (R14).

use super::checkpoint_encoding::{delta_decode, delta_encode};
use super::{AckFloor, Body, Offset, RecordError};

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredAcked {
    /// Session numbers, delta-encoded.
    #[prost(uint64, repeated, tag = "1")]
    sessions: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    sequence_ids: Vec<u64>,
}

impl StoredAcked {
    pub(super) fn new(ack_floors: &[AckFloor]) -> Self {
        Self {
            sessions: delta_encode(ack_floors.iter().map(|ack_floor| ack_floor.session.0)),
            sequence_ids: ack_floors.iter().map(|ack_floor| ack_floor.sequence_id).collect(),
        }
    }
}

impl TryFrom<StoredAcked> for Body {
    type Error = RecordError;

    fn try_from(stored: StoredAcked) -> Result<Self, RecordError> {
        if stored.sessions.is_empty() || stored.sessions.len() != stored.sequence_ids.len() {
            return Err(RecordError::Invalid("list of marks"));
        }
        let ack_floors = delta_decode(&stored.sessions).zip(&stored.sequence_ids);
        let ack_floors =
            ack_floors.map(|(session, id)| AckFloor { session: Offset(session), sequence_id: *id });
        Ok(Self::Acked { ack_floors: ack_floors.collect() })
    }
}
