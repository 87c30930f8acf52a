//! The state of a subscription, as the hub part of a checkpoint stores it. It has no payloads: those stay in
//! the log.

use minicbor::{Decode, Encode};

use crate::log::{BootId, DeliveryId, MessageRef, Offset, SubscriptionSettings, Time};
use crate::wire::{ConnectionId, SubscriptionName};

/// The state of one subscription.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionCheckpoint {
    /// The subscription's name.
    #[n(0)]
    pub name: SubscriptionName,
    /// The settings in force.
    #[n(1)]
    pub settings: SubscriptionSettings,
    /// The offset of the record that created the subscription.
    #[n(2)]
    pub created: Offset,
    /// The offset of the leader's last record for the subscription, or `created` if there is none. The
    /// leader's next record is ignored unless it names this offset (R14).
    #[n(3)]
    pub previous: Offset,
    /// The place in the log from which the subscription's messages are waiting, that is, have not been
    /// delivered to any worker. Its messages before this place are in `open` or have ended.
    #[n(4)]
    pub cursor: MessageRef,
    /// The place of the newest message published to the subscription since its creation. If there is none,
    /// the place of the record that created the subscription.
    #[n(5)]
    pub newest: MessageRef,
    /// The number of waiting messages. A subscription may start from a place in the log before its own
    /// creation. The messages that were published before it was created are not counted here.
    #[n(6)]
    pub waiting: u64,
    /// The numbers of messages received, delivered, completed and so on since the subscription was created.
    #[n(7)]
    pub counts: SubscriptionCounts,
    /// The open messages, oldest first.
    #[n(8)]
    pub open: Vec<OpenMessage>,
    /// The workers, starting with the one that has waited longest.
    #[n(9)]
    pub workers: Vec<Worker>,
}

/// A message that has been delivered to a worker, and has not ended: it has not been completed, published
/// as a dead letter, or skipped (dropped without a dead letter).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct OpenMessage {
    /// The id of the latest delivery.
    #[n(0)]
    pub delivery: DeliveryId,
    /// The number of deliveries so far.
    #[n(1)]
    pub attempts: u32,
    /// The time at which the message was published.
    #[n(2)]
    pub published_at: Time,
    /// The size of the message's payload and metadata, in bytes.
    #[n(3)]
    pub bytes: u32,
    /// The session that got the latest delivery, or `None` if a pull did.
    #[n(4)]
    pub connection_id: Option<ConnectionId>,
    /// The message's state.
    #[n(5)]
    pub state: OpenState,
}

impl OpenMessage {
    /// Returns true if a worker has the message.
    pub fn is_leased(&self) -> bool {
        matches!(self.state, OpenState::Leased { .. })
    }

    /// Returns true if the message waits to be published as a dead letter.
    pub fn is_dead(&self) -> bool {
        matches!(self.state, OpenState::Dead(_))
    }
}

/// The state of an open message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum OpenState {
    /// A worker has a lease on the message.
    #[n(0)]
    Leased {
        /// The time from which the leader may end the lease.
        #[n(0)]
        until: Time,
    },
    /// The message waits for its next attempt.
    #[n(1)]
    Backoff {
        /// The time from which it may be delivered again.
        #[n(0)]
        until: Time,
    },
    /// The message waits to be published as a dead letter.
    #[n(2)]
    Dead(#[n(0)] DeadReason),
}

/// The reason why a message becomes a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DeadReason {
    /// A worker has settled the message with `deadLetter`.
    #[n(0)]
    Rejected,
    /// The last attempt that the subscription allows for the message has failed.
    #[n(1)]
    DeliveriesExceeded,
    /// The message is older than the subscription's retention.
    #[n(2)]
    Expired,
}

impl DeadReason {
    /// Returns the value of a dead letter's `reason` metadata.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rejected => "deadLetter",
            Self::DeliveriesExceeded => "deliveriesMax",
            Self::Expired => "retention",
        }
    }
}

/// A session or a pull that waits for a subscription's messages.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Worker {
    /// The offset of the record with which the worker joined the subscription. It serves as the worker's id.
    #[n(0)]
    pub joined: Offset,
    /// The boot that appended that record. The worker is removed when that boot is gone.
    #[n(1)]
    pub boot: BootId,
    /// The worker's session, or `None` for a pull.
    #[n(2)]
    pub connection_id: Option<ConnectionId>,
    /// The maximum number of leases that the worker may have at a time.
    #[n(3)]
    pub credit: u32,
    /// The maximum total size of the payloads and metadata that are leased to the worker, in bytes. A worker
    /// without a lease may get a message that exceeds it.
    #[n(4)]
    pub bytes_max: u64,
}

/// The totals of a subscription since its creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionCounts {
    /// Messages that it has taken. One that is older than the subscription counts once it is read.
    #[n(0)]
    pub received: u64,
    /// Deliveries to workers, including redeliveries.
    #[n(1)]
    pub delivered: u64,
    /// Deliveries other than a message's first.
    #[n(2)]
    pub redelivered: u64,
    /// Messages that a worker has completed.
    #[n(3)]
    pub completed: u64,
    /// Messages that were published as dead letters.
    #[n(4)]
    pub dead_lettered: u64,
    /// Messages that were dropped: dead letters that nothing would store, and those beyond the backlog limit.
    #[n(5)]
    pub skipped: u64,
    /// Leases that ran out.
    #[n(6)]
    pub expired_leases: u64,
}
