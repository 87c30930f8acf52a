//! The record that stores how far clients have acknowledged their messages (R14).

use minicbor::{Decoder, decode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::cbor;
use crate::log::Offset;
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

impl cbor::deltas::Row<3> for AckFloor {
    fn to_row(&self) -> [u64; 3] {
        [self.session.0, self.sequence_id, self.expired]
    }

    fn from_row([session, sequence_id, expired]: [u64; 3]) -> Option<Self> {
        Some(Self {
            session: Offset(session),
            sequence_id,
            expired,
        })
    }
}

pub(super) fn decode_list<C>(
    d: &mut Decoder<'_>,
    ctx: &mut C,
) -> Result<Vec<AckFloor>, decode::Error> {
    let ack_floors = cbor::deltas::decode(d, ctx)?;
    if ack_floors.is_empty() {
        return Err(cbor::invalid("list of ack floors"));
    }
    Ok(ack_floors)
}
