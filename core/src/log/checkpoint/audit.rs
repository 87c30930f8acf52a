//! The counts of the delivery audit.

use minicbor::{Decode, Encode};

/// The delivery audit's counts of messages, for one session or summed over several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct DeliveryCounts {
    /// Messages that were addressed to the session.
    #[n(0)]
    pub owed: u64,
    /// Messages that entered the session's outbox.
    #[n(1)]
    pub delivered: u64,
    /// Messages that the client acknowledged or, on a subprotocol without sequence ids, that were sent.
    #[n(2)]
    pub acknowledged: u64,
    /// Messages whose time-to-live passed before they were sent.
    #[n(3)]
    pub expired: u64,
    /// Messages that are still in the outbox.
    #[cbor(n(4), skip_if = "is_zero")]
    pub waiting: u64,
    /// Messages that were in the outbox when the session ended.
    #[cbor(n(5), skip_if = "is_zero")]
    pub ended_unacknowledged: u64,
    /// The number of messages by which the counts of single sessions fail to balance.
    #[cbor(n(6), skip_if = "is_zero")]
    pub imbalance: u64,
}

/// The hub-wide counts of the delivery audit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct PublishCounts {
    /// The number of messages that clients and the application have published.
    #[n(0)]
    pub published: u64,
    /// The number of requests that were recognised as duplicates.
    #[n(1)]
    pub suppressed: u64,
}

/// The last three counts are 0 for every session in a checkpoint, and take no space there.
fn is_zero(count: &u64) -> bool {
    *count == 0
}
