//! The stored form of a session's receipts.

use minicbor::{Decode, Encode};

use crate::log::Offset;
use crate::wire::RewindOutcome;

/// The outcome of a join or a publish in a group with history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Receipt {
    /// The offset of the request's record.
    #[n(0)]
    pub offset: Offset,
    /// The outcome of the rewind for a join, and `None` for a publish.
    #[n(1)]
    pub rewind: Option<RewindOutcome>,
}

/// The receipts of a session. Each list is ordered oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReceiptsCheckpoint {
    /// The receipts of requests with an ack id. Each is paired with the index of that id in
    /// `SessionCheckpoint::executed_acks`, the session's ack ids that have a fingerprint.
    #[n(0)]
    pub acks: Vec<(u64, Receipt)>,
    /// The receipts of joins without an ack id.
    #[n(1)]
    pub joins_without_ack: Vec<Receipt>,
}
