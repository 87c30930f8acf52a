//! The record with which a gateway logs what only it has seen.

use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::wire::ConnectionId;

/// Facts that only one gateway has seen. An empty report only advances the hub's time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// The number of duplicate requests that were answered without a record.
    #[n(0)]
    pub suppressed: u64,
    /// The requests that clients will not retry.
    #[n(1)]
    pub confirmations: Vec<Confirmation>,
    /// The fingerprints that sessions no longer need.
    #[n(2)]
    pub expiries: Vec<FingerprintExpiry>,
}

impl Report {
    pub(super) fn size(&self) -> Size {
        let mut size = Size::default().add_field(size_of_val(self.confirmations.as_slice()));
        for expiry in &self.expiries {
            size = size.add_text(expiry.connection_id.as_str());
            size.encoded += ENCODED_NUMBERS_BYTES;
        }
        size.add_memory(size_of_val(self.expiries.as_slice()))
    }
}

/// A session's oldest ack ids lose their fingerprints. They still count as executed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FingerprintExpiry {
    /// The session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// The ids are those before this number, if the session's ack ids are numbered from 0 in the order of their
    /// execution.
    #[n(1)]
    pub before: u64,
}

/// A range of one session's requests that its client will not retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Confirmation {
    /// The offset of the session's `Opened` record.
    #[n(0)]
    pub session: u64,
    /// The range starts after the record at this offset.
    #[n(1)]
    pub after: u64,
    /// The range ends with the record at this offset.
    #[n(2)]
    pub through: u64,
}
