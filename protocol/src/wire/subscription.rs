//! The types with which a worker takes messages from a durable subscription. An Oncewire extension.
//!
//! A worker gets a lease on each message that is delivered to it, and settles the delivery by reporting
//! an outcome.
//!
//! Names, delivery ids and reasons are unchecked strings in these types, because a request that fails to
//! decode ends the session. They are checked later, when the request is validated, where an invalid one only
//! causes that request to be refused.

use minicbor::{Decode, Encode};

/// The lease that comes with a message from a subscription.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Delivery {
    /// The id with which the worker settles this delivery: `EPOCH.NUMBER.PART.LEASE`. The first three
    /// components are the upper 64 bits of the log's epoch, the number of the message's record, and the
    /// message's index in that record. They are the same for all attempts of one message, so they can serve
    /// as an idempotency key. The last component distinguishes the deliveries.
    ///
    /// A record's number is not the message's `revision`. It is the offset plus a shift that each start takes
    /// from the clock, so it rises along the log, and does not repeat after an old copy of the log is put
    /// back. It needs more than 32 bits, but stays below 2^53.
    #[n(0)]
    pub id: String,
    /// The subscription's name.
    #[n(1)]
    pub subscription: String,
    /// The number of the attempt, from 1. After a release, the next delivery has the same number.
    #[n(2)]
    pub attempt: u32,
    /// The time for which the lease lasts unless it is renewed, in seconds.
    #[n(3)]
    pub wait_seconds: u32,
    /// The place at which the message was published, as `EPOCH.REVISION.PART`. A rewind from it brings exactly
    /// the group's later messages. `None` if the message was replayed, or published in an earlier epoch.
    #[n(4)]
    pub position: Option<String>,
}

/// A worker's report on one delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settle {
    /// The subscription's name.
    pub subscription: String,
    /// The [`Delivery::id`].
    pub delivery: String,
    /// The outcome of the delivery.
    pub outcome: Outcome,
    /// The time until an abandoned or released message is delivered again, in seconds. If `None`, an abandoned
    /// message waits for the subscription's backoff, and a released one for a second.
    pub delay_seconds: Option<u32>,
    /// Why the attempt failed, for operators. The message keeps the last reason that it was given. A request
    /// is refused if this is longer than [`REASON_BYTES_MAX`](super::limits::REASON_BYTES_MAX).
    pub reason: Option<String>,
}

/// The outcome that a worker reports for a delivery. It decides what happens to the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum Outcome {
    /// The message was processed, and is not delivered again.
    #[n(0)]
    Complete,
    /// The attempt failed. The message is delivered again after a delay, unless this was its last attempt.
    #[n(1)]
    Abandon,
    /// The message can't be processed. It stays in its subscription as a dead letter, until it is replayed or
    /// purged, or its retention ends.
    #[n(2)]
    DeadLetter,
    /// The worker needs more time. The lease starts again.
    #[n(3)]
    Renew,
    /// The worker gives the message back. It is delivered again after a delay, and the attempt does not count.
    #[n(4)]
    Release,
}

impl Outcome {
    /// All outcomes.
    pub const ALL: [Self; 5] = [
        Self::Complete,
        Self::Abandon,
        Self::DeadLetter,
        Self::Renew,
        Self::Release,
    ];

    /// Returns the name as it appears in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Abandon => "abandon",
            Self::DeadLetter => "deadLetter",
            Self::Renew => "renew",
            Self::Release => "release",
        }
    }

    /// Parses a name from JSON, ignoring case. Returns `None` for an unknown name.
    pub fn from_wire(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|outcome| outcome.as_str().eq_ignore_ascii_case(name))
    }
}
