//! The stored form of a session's receipts.

use super::CheckpointError;
use crate::log::records::fields::{delta_decode, delta_encode};
use crate::log::{Offset, generated as stored};
use crate::wire::RewindOutcome;

/// The outcome of a join or a publish in a group with history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The offset of the request's record.
    pub offset: Offset,
    /// The outcome of the rewind for a join, and `None` for a publish.
    pub rewind: Option<RewindOutcome>,
}

/// The receipts of a session. Each list is ordered oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReceiptsCheckpoint {
    /// The receipts of requests with an ack id. Each is paired with the index of that id in
    /// `SessionCheckpoint::executed_acks`, the session's list of remembered ack ids.
    pub acks: Vec<(u64, Receipt)>,
    /// The receipts of joins without an ack id.
    pub joins_without_ack: Vec<Receipt>,
}

impl ReceiptsCheckpoint {
    /// Returns the stored form, or `None` if there are no receipts.
    pub(super) fn to_stored(&self) -> Option<stored::Receipts> {
        let all = || {
            self.acks
                .iter()
                .map(|(_, receipt)| receipt)
                .chain(&self.joins_without_ack)
        };
        // A receipt without a rewind outcome is stored as 0. An outcome is stored as 1 plus a number that has
        // `is_complete` in its lowest bit, and the count of rewound messages in its other bits.
        let encode = |outcome: RewindOutcome| {
            1 + 2 * u64::from(outcome.rewound) + u64::from(outcome.is_complete)
        };
        all().next().map(|_| stored::Receipts {
            ack_indexes: delta_encode(self.acks.iter().map(|(index, _)| *index)),
            offsets: delta_encode(all().map(|receipt| receipt.offset.0)),
            rewinds: all()
                .map(|receipt| receipt.rewind.map_or(0, encode))
                .collect(),
        })
    }

    pub(super) fn from_stored(receipts: Option<stored::Receipts>) -> Result<Self, CheckpointError> {
        let stored::Receipts {
            ack_indexes,
            offsets,
            rewinds,
        } = receipts.unwrap_or_default();
        if offsets.len() != rewinds.len() || offsets.len() < ack_indexes.len() {
            return Err(CheckpointError::Invalid("list of receipts"));
        }
        let decode = |bits: u64| RewindOutcome {
            rewound: (bits / 2) as u32,
            is_complete: bits % 2 == 1,
        };
        let mut all = delta_decode(&offsets)
            .zip(rewinds)
            .map(|(offset, rewind)| Receipt {
                offset: Offset(offset),
                rewind: rewind.checked_sub(1).map(decode),
            });
        Ok(Self {
            acks: delta_decode(&ack_indexes).zip(&mut all).collect(),
            joins_without_ack: all.collect(),
        })
    }
}
