//! The state of subscriptions, as the hub part of a checkpoint stores it. It has no payloads or reasons: those
//! stay in the log or in pages.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU16;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, decode_part, encode_part};
use crate::cbor;
use crate::log::{
    AgedMessage, BootId, DeliveryId, Extent, MessageRef, Offset, ProducerEpoch,
    SubscriptionSettings, Time, TokenStamp,
};
use crate::wire::{ConnectionId, GroupName, SubscriptionName, WorkerName};

/// The state of a hub that has, or once had, a subscription.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionsCheckpoint {
    /// The subscriptions, in the order of their creation.
    #[n(0)]
    pub all: Vec<SubscriptionCheckpoint>,
    /// The extents that begin at or before this offset take no further items.
    #[n(1)]
    pub sealed_at: Offset,
    /// No page that was planned before this offset can still be committed.
    #[n(2)]
    pub page_barrier: Offset,
}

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
    /// The offset of the last `Assigned`, `Advanced` or `Purged` record for the subscription, or `created` if
    /// there is none. The leader's next record is ignored unless it names this offset (R14).
    #[n(3)]
    pub previous: Offset,
    /// The retention of the messages from before the last change of the settings.
    #[n(4)]
    pub earlier_retention: EarlierRetention,
    /// The totals since the subscription was created.
    #[n(5)]
    pub counts: SubscriptionCounts,
    /// Where the unfinished messages are stored.
    #[n(6)]
    pub backlog: BacklogCheckpoint,
    /// The leased messages.
    #[n(7)]
    pub leases: BTreeMap<DeliveryId, Lease>,
    /// The messages that wait for their next attempt, by their places.
    #[n(8)]
    pub delayed: BTreeMap<MessageRef, OpenMessage>,
    /// The dead letters, by their places.
    #[n(9)]
    pub dead: BTreeMap<MessageRef, OpenMessage>,
    /// The workers, starting with the one that has waited longest.
    #[n(10)]
    pub workers: Vec<Worker>,
    /// The order within each group. Empty unless the subscription is `ordered`.
    #[n(11)]
    pub order: OrderCheckpoint,
    /// The groups whose purged messages the cursor has yet to pass, each with the offset of its last purge.
    #[cbor(n(12), skip_if = "BTreeMap::is_empty")]
    pub purged_groups: BTreeMap<GroupName, Offset>,
    /// True if the latest lease was for a retry. It is then the turn of a first attempt.
    #[cbor(n(13), skip_if = "cbor::is_false")]
    pub was_last_lease_retry: bool,
}

/// The busy groups of an `ordered` subscription. `lines` and `held` leave out the messages that are in `pages`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct OrderCheckpoint {
    /// The places of each group's leased, delayed and held messages, in order.
    #[n(0)]
    pub lines: BTreeMap<GroupName, VecDeque<MessageRef>>,
    /// The messages that the cursor has passed, and that no worker has had yet, by their places.
    #[n(1)]
    pub held: BTreeMap<MessageRef, OpenMessage>,
    /// The ids of the [`HeldPage`]s with the earlier held messages.
    #[cbor(n(2), skip_if = "Vec::is_empty")]
    pub pages: Vec<u64>,
}

/// Consecutive held messages of a subscription, as a checkpoint part of their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct HeldPage {
    /// The messages of each group, in the order of their places.
    #[n(0)]
    pub groups: BTreeMap<GroupName, Vec<AgedMessage>>,
}

impl HeldPage {
    /// Encodes the page.
    pub fn encode(&self) -> Bytes {
        encode_part(self)
    }

    /// Decodes a page.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version or damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointError> {
        decode_part(bytes)
    }
}

impl SubscriptionsCheckpoint {
    /// Iterates over the ids of all pages of held messages.
    pub fn held_pages(&self) -> impl Iterator<Item = u64> {
        let all = self.all.iter();
        all.flat_map(|subscription| subscription.order.pages.iter().copied())
    }
}

impl From<AgedMessage> for OpenMessage {
    /// Returns a message that the cursor has just passed.
    fn from(waiting: AgedMessage) -> Self {
        Self {
            serial: waiting.serial,
            published_at: waiting.published_at,
            time: waiting.published_at,
            bytes: waiting.bytes,
            attempts: 0,
            has_expired: false,
            cause: None,
            reason: None,
            is_released: false,
        }
    }
}

/// Keeps a lower `retention_seconds` from applying to the messages that were there before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct EarlierRetention {
    /// The offset of the last change of the settings.
    #[n(0)]
    pub before: Offset,
    /// The least retention of the messages before that offset, in seconds.
    #[n(1)]
    pub seconds: u32,
}

/// The index of a subscription's stored items.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BacklogCheckpoint {
    /// The subscription's messages from this place on are waiting. Those before it are open, or have ended.
    #[n(0)]
    pub cursor: MessageRef,
    /// The time at which the first waiting message was published. Until the leader has read that message,
    /// it is the time of the message before it.
    #[n(1)]
    pub first_published_at: Time,
    /// The extents, in the order of their places.
    #[n(2)]
    pub extents: Vec<Extent>,
    /// The first place of each extent that could not be read.
    #[n(3)]
    pub lost: Vec<MessageRef>,
}

/// A message that the cursor has passed, and that has not ended: it is held, leased, delayed or dead. A subscription
/// may have very many, so the fields are small.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct OpenMessage {
    /// The serial number in the message's key.
    #[n(0)]
    pub serial: u64,
    /// The time at which the message was published.
    #[n(1)]
    pub published_at: Time,
    /// The time at which its lease or its delay ends, or at which it died.
    #[n(2)]
    pub time: Time,
    /// The size with which it counts against `backlog_bytes_max`.
    #[n(3)]
    pub bytes: u32,
    /// The number of deliveries so far, without those that were released.
    #[n(4)]
    pub attempts: u8,
    /// True if one of its leases has run out.
    #[n(5)]
    pub has_expired: bool,
    /// Set if the message is dead.
    #[cbor(n(6), decode_with = "cbor::strict")]
    pub cause: Option<DeathCause>,
    /// The last reason that a worker has given.
    #[n(7)]
    pub reason: Option<ReasonRef>,
    /// True from a release until the next lease.
    #[cbor(n(8), skip_if = "cbor::is_false")]
    pub is_released: bool,
}

/// Refers to the reason of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct ReasonRef {
    /// The offset of the settlement's transaction.
    #[n(0)]
    pub offset: Offset,
    /// The number of the transaction's messages, plus the settlement's index.
    #[n(1)]
    pub part: u16,
    /// The size with which the reason counts against `backlog_bytes_max`.
    #[n(2)]
    pub bytes: NonZeroU16,
}

impl ReasonRef {
    /// Returns the reason's place.
    pub fn place(self) -> MessageRef {
        MessageRef {
            offset: self.offset,
            part: self.part.into(),
        }
    }
}

/// A worker's lease on a message.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Lease {
    /// The message's place.
    #[n(0)]
    pub origin: MessageRef,
    /// The message. The leader may end the lease from its `time` on.
    #[n(1)]
    pub message: OpenMessage,
    /// True if the worker gets no other lease until this one ends.
    #[n(2)]
    pub is_exclusive: bool,
    /// The worker's session, or `None` for a pull.
    #[n(3)]
    pub connection_id: Option<ConnectionId>,
    /// The worker's name, if it has given one.
    #[n(4)]
    pub worker: Option<WorkerName>,
    /// The time for which the lease was given, and for which each renewal starts it again, in seconds.
    #[n(5)]
    pub wait_seconds: u32,
}

/// The way in which a message became a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DeathCause {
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

impl DeathCause {
    /// Returns the name as it appears in the REST API.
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
    /// The maximum total size of the messages that are leased to the worker, in bytes. A worker without a
    /// lease may get a message that exceeds it.
    #[n(4)]
    pub bytes_max: u64,
    /// The worker's name, if it has given one.
    #[n(5)]
    pub name: Option<WorkerName>,
    /// The producer epoch under which the worker settles. The worker is removed when that is fenced.
    #[n(6)]
    pub producer: Option<ProducerEpoch>,
    /// The time at which a lease of the session ran out, unless one has been renewed, completed or released
    /// since. The worker may be frozen.
    #[n(7)]
    pub unresponsive_since: Option<Time>,
    /// The token with which the session has subscribed. The worker is removed when that is revoked.
    #[n(8)]
    pub token: Option<TokenStamp>,
    /// True while the session's client is late with the answer to a ping. The worker then gets no new lease.
    #[cbor(n(9), skip_if = "cbor::is_false")]
    pub is_silent: bool,
}

/// The totals of a subscription since its creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionCounts {
    /// Messages that it has taken. One that is older than the subscription counts once it is in a page,
    /// and a replayed one counts again.
    #[n(0)]
    pub received: u64,
    /// Deliveries to workers, including redeliveries.
    #[n(1)]
    pub delivered: u64,
    /// Deliveries for an attempt other than a message's first.
    #[n(2)]
    pub redelivered: u64,
    /// Messages that a worker has completed.
    #[n(3)]
    pub completed: u64,
    /// Messages that have become dead letters.
    #[n(4)]
    pub dead_lettered: u64,
    /// Messages that were dropped: purged, given up as lost, or dead for longer than the retention.
    #[n(5)]
    pub skipped: u64,
    /// Leases that ran out.
    #[n(6)]
    pub expired_leases: u64,
    /// Dead letters that were replayed.
    #[n(7)]
    pub replayed: u64,
    /// Leases that a worker has released.
    #[n(8)]
    pub released: u64,
}
