//! The record with which a gateway logs what only it has seen.

use minicbor::{Decode, Encode};

/// Facts that only one gateway has seen. An empty report only advances the hub's time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// The number of duplicate requests that were answered without a record.
    #[n(0)]
    pub suppressed: u64,
    /// The requests that clients will not retry.
    #[n(1)]
    pub confirmations: Vec<Confirmation>,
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
