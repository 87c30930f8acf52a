//! The records of durable subscriptions. A subscription is a named queue of the messages that are published
//! to some groups. A worker gets a lease on a message, and settles it when it is done.

use std::collections::BTreeSet;
use std::fmt;

use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::BodyInfo;
use super::ReserveClass::{Essential, Ordinary, Worker};
use super::backlog::{Checked, Paged, Purged, Replayed, extents_size};
use super::queued_message::{MessageKey, QueuedMessage, messages_size};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::cbor;
use crate::log::{MessageRef, Offset, Time};
use crate::wire::limits::{REASON_BYTES_MAX, TRANSACTION_SETTLEMENTS_MAX};
use crate::wire::{
    ConnectionId, Delivery, GroupName, Message, MessageDetail, Outcome, SubscriptionName,
    WorkerName,
};

/// A record that concerns only a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum SubscriptionRecord {
    /// The application creates, changes or deletes a subscription.
    #[n(0)]
    Changed(#[n(0)] Box<SubscriptionChange>),
    /// A worker joins or leaves a subscription, falls silent, or is heard again.
    #[n(1)]
    Worker(#[n(0)] WorkerChange),
    /// The leader offers messages to a subscription's workers.
    #[n(2)]
    Assigned(#[n(0)] Box<Assigned>),
    /// The leader ends what has run out in a subscription: leases, and the retention of messages.
    #[n(3)]
    Advanced(#[n(0)] Box<Advanced>),
    /// The leader closes the newest extent of each subscription, so that it can be copied into a page.
    #[n(4)]
    Sealed,
    /// The leader commits pages.
    #[n(5)]
    Paged(#[n(0)] Box<Paged>),
    /// The leader reports whether extents can be read.
    #[n(6)]
    Checked(#[n(0)] Box<Checked>),
    /// The application replays dead letters.
    #[n(7)]
    Replayed(#[n(0)] Box<Replayed>),
    /// The application drops messages.
    #[n(8)]
    Purged(#[n(0)] Box<Purged>),
}

impl SubscriptionRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Changed(_) => BodyInfo::new("changes of subscriptions", Essential),
            Self::Worker(change) => {
                let info = match change {
                    WorkerChange::Join { .. } => BodyInfo::new("workers joined", Worker),
                    WorkerChange::Unsubscribe { .. } | WorkerChange::Leave { .. } => {
                        BodyInfo::new("workers left", Essential)
                    }
                    WorkerChange::Silence { .. } => BodyInfo::new("silences of workers", Essential),
                };
                info.of(change.connection_id())
            }
            Self::Assigned(_) => BodyInfo::new("deliveries to workers", Worker),
            Self::Advanced(_) => BodyInfo::new("advances of subscriptions", Essential),
            Self::Sealed | Self::Paged(_) | Self::Checked(_) => {
                BodyInfo::new("upkeep of backlogs", Essential)
            }
            Self::Replayed(_) => BodyInfo::new("replays of dead letters", Ordinary),
            Self::Purged(_) => BodyInfo::new("purges of subscriptions", Essential),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Changed(change) => change.size(),
            Self::Worker(change) => change.size(),
            Self::Assigned(assigned) => assigned.size(),
            Self::Advanced(advanced) => advanced.size(),
            Self::Sealed => Size::default(),
            Self::Paged(paged) => extents_size(paged.pages.len()),
            Self::Checked(checked) => {
                extents_size(checked.extents.len()).add_text(checked.subscription.as_str())
            }
            Self::Replayed(replayed) => messages_size(&replayed.messages),
            Self::Purged(purged) => purged.size(),
        }
    }
}

/// The longest ack wait, backoff or delay of a settlement, in seconds: 12 hours. It does not limit
/// [`SubscriptionSettings::delay_seconds`].
pub const DELAY_SECONDS_MAX: u32 = 12 * 3_600;

/// The number of open (held, leased, delayed or dead) messages at which a subscription starts no further one. All
/// gateways must lease the same messages, so changing this number needs a new record version.
pub const OPEN_MESSAGES_MAX: usize = 100_000;

/// The settings of a subscription. All but `groups` and `ordered` can be changed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionSettings {
    /// Wildcard patterns for the groups whose messages the subscription takes.
    #[n(0)]
    pub groups: Vec<String>,
    /// The duration of a lease, in seconds.
    #[n(1)]
    pub ack_wait_seconds: u32,
    /// The number of attempts after which a message becomes a dead letter. A released one does not count.
    #[n(2)]
    pub deliveries_max: u32,
    /// The delay after the first, second and each further failed attempt, in seconds. The last entry applies
    /// to all later attempts.
    #[n(3)]
    pub backoff_seconds: Vec<u32>,
    /// The maximum number of leases. With 1, and unless `ordered` is set, a delayed message counts too, so that
    /// all messages are processed in order.
    #[n(4)]
    pub outstanding_max: u32,
    /// The age at which a message without a lease becomes a dead letter, and the time for which a dead letter
    /// is kept, in seconds.
    #[n(5)]
    pub retention_seconds: u32,
    /// The size of the messages in all states, and of their reasons, at which publishes to the groups are
    /// refused, in bytes.
    #[n(6)]
    pub backlog_bytes_max: u64,
    /// The number of messages, without dead letters, at which publishes to the groups are refused. `None`
    /// means no limit.
    #[n(7)]
    pub backlog_max: Option<u64>,
    /// The time from a message's publish or replay until its first attempt is due, in seconds.
    #[n(8)]
    pub delay_seconds: u32,
    /// If true, no lease is given.
    #[n(9)]
    pub paused: bool,
    /// If true, a message is leased only when all earlier ones of its group are completed, dead or dropped.
    #[n(10)]
    pub ordered: bool,
    /// The limit on new leases for all workers together, retries included. `None` means no limit.
    #[n(11)]
    pub deliveries_per_second: Option<DeliveryRate>,
}

impl Default for SubscriptionSettings {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            ack_wait_seconds: 30,
            deliveries_max: 10,
            backoff_seconds: vec![1, 5, 30],
            outstanding_max: 100,
            retention_seconds: 7 * 86_400,
            backlog_max: None,
            backlog_bytes_max: 1 << 30,
            delay_seconds: 0,
            paused: false,
            ordered: false,
            deliveries_per_second: None,
        }
    }
}

/// A number of leases per second, which may be a fraction. It is stored as the bits of an `f64`, so that settings can
/// be compared exactly.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct DeliveryRate(#[n(0)] u64);

impl DeliveryRate {
    /// Takes any number. [`SubscriptionSettings::validate`] checks that it is positive and finite.
    pub fn new(per_second: f64) -> Self {
        Self(per_second.to_bits())
    }

    /// Returns the number of leases per second.
    pub fn per_second(self) -> f64 {
        f64::from_bits(self.0)
    }
}

impl fmt::Debug for DeliveryRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/s", self.per_second())
    }
}

/// The place in the log at which a new subscription starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum SubscriptionStart {
    /// After the record that creates the subscription.
    #[default]
    #[n(0)]
    New,
    /// At the log start: the first offset of the part of the log that the hub keeps readable.
    #[n(1)]
    First,
    /// After the record at this offset.
    #[n(2)]
    After(#[n(0)] Offset),
}

/// Creates, changes or deletes a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct SubscriptionChange {
    /// The subscription.
    #[n(0)]
    pub name: SubscriptionName,
    /// The new settings, or `None` to delete the subscription.
    #[n(1)]
    pub settings: Option<SubscriptionSettings>,
    /// The place at which the subscription starts. Ignored if the subscription exists already.
    #[n(2)]
    pub start: SubscriptionStart,
    /// If set, the record is ignored unless the subscription exists and has these settings.
    #[n(3)]
    pub replaces: Option<SubscriptionSettings>,
    /// If true, a subscription that exists keeps its `paused`, whatever `settings` say.
    #[n(4)]
    pub keeps_paused: bool,
}

/// A worker joins or leaves a subscription, falls silent, or is heard again. A worker is identified by the offset of its `Join` record.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum WorkerChange {
    /// A session subscribes, or a pull (an HTTP request for the next messages) begins. If the session is
    /// already a worker of this subscription, this join replaces its earlier one. A pull stops being a worker
    /// with the first record that assigns messages to it.
    #[n(0)]
    Join {
        /// The subscription.
        #[n(0)]
        subscription: SubscriptionName,
        /// The session, or `None` for a pull.
        #[n(1)]
        connection_id: Option<ConnectionId>,
        /// The maximum number of leases that the worker may have at a time. Leases that the session still has
        /// from an earlier join count towards it.
        #[n(2)]
        credit: u32,
        /// The maximum total size of the messages that are leased to the worker, in bytes. A worker without
        /// a lease may get a message that exceeds it.
        #[n(3)]
        bytes_max: u64,
        /// The name by which operators know the worker.
        #[n(4)]
        name: Option<WorkerName>,
    },
    /// A session unsubscribes. It keeps its leases.
    #[n(1)]
    Unsubscribe {
        /// The subscription.
        #[n(0)]
        subscription: SubscriptionName,
        /// The session.
        #[n(1)]
        connection_id: ConnectionId,
    },
    /// A worker leaves because its socket or pull has ended. Its leases remain valid.
    #[n(2)]
    Leave {
        /// The subscription.
        #[n(0)]
        subscription: SubscriptionName,
        /// The offset of the worker's `Join` record.
        #[n(1)]
        worker: Offset,
    },
    /// A worker's client is late with the answer to a ping, or has been heard again. Its leases remain valid.
    #[n(3)]
    Silence {
        /// The subscription.
        #[n(0)]
        subscription: SubscriptionName,
        /// The offset of the worker's `Join` record.
        #[n(1)]
        worker: Offset,
        /// True if the worker gets no new lease from now on, and false if it may again.
        #[n(2)]
        is_silent: bool,
    },
}

/// The leader offers messages to a subscription's workers. The fold leases the messages in order. It stops at
/// the first that can't be leased, for example because no worker has credit left, or because the subscription
/// would exceed `outstanding_max`.
///
/// The record has copies of the messages, so that applying it needs no earlier part of the log.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Assigned {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// The offset of the subscription's latest `Assigned`, `Advanced` or `Purged` record, as this record's
    /// proposer saw it, or else of the record that created the subscription. This record is ignored if another
    /// such record has taken effect since, because it was then planned from an outdated state (R14).
    #[n(1)]
    pub previous: Offset,
    /// The amount that is added to this record's offset to get the last number of its delivery ids.
    #[n(2)]
    pub shift: u64,
    /// The duration of the leases, in seconds.
    #[n(3)]
    pub wait_seconds: u32,
    /// Held messages and then the next waiting ones, interleaved with delayed messages that are due for another attempt.
    #[n(4)]
    pub messages: Vec<QueuedMessage>,
    /// If true, the session with the fewest leases gets only an exclusive one, because a message waits for a
    /// worker without any.
    #[n(5)]
    pub spares_worker: bool,
    /// The place and the time of the waiting message after `messages` and `held`, if the leader knows them.
    #[n(6)]
    pub next_waiting: Option<(MessageRef, Time)>,
    /// The waiting messages that get no lease yet, because their groups are busy, in the order of their places. Each
    /// is held once all waiting messages before it are leased or held. Those whose group has been purged are listed
    /// here too, and are dropped.
    #[n(7)]
    pub held: Vec<HeldMessage>,
    /// The number of held messages at which the cursor stops.
    #[n(8)]
    pub held_max: u32,
}

/// What an `ordered` subscription remembers of a waiting message that its cursor passes.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct HeldMessage {
    /// The message without its content.
    #[n(0)]
    pub message: AgedMessage,
    /// The group that it was published to.
    #[n(1)]
    pub group: GroupName,
}

/// The leader ends what has run out in a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Advanced {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// See [`Assigned::previous`].
    #[n(1)]
    pub previous: Offset,
    /// The leases that end at or before this time are treated as failed attempts. The record names a time
    /// rather than the leases, so a lease survives if its renewal reaches the log before this record.
    #[n(2)]
    pub expired_through: Time,
    /// The open messages whose retention has ended. Delayed and held ones die, and dead letters are dropped.
    #[n(3)]
    pub aged_open: Vec<MessageRef>,
    /// The next waiting messages, whose retention has ended. They die.
    #[n(4)]
    pub aged_waiting: Vec<AgedMessage>,
    /// The place and the time of the waiting message after those, if the leader knows them.
    #[n(5)]
    pub next_waiting: Option<(MessageRef, Time)>,
}

/// What a subscription remembers of a waiting message that dies, or is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AgedMessage {
    /// The place at which the message was published.
    #[n(0)]
    pub origin: MessageRef,
    /// The serial number in its key.
    #[n(1)]
    pub serial: u64,
    /// The time at which it was published.
    #[n(2)]
    pub published_at: Time,
    /// Its [`QueuedMessage::backlog_bytes`].
    #[n(3)]
    pub bytes: u32,
}

/// Identifies a lease. Its text is `KEY.LEASE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DeliveryId {
    /// The message's idempotency key.
    #[n(0)]
    pub key: MessageKey,
    /// A number that is higher in each later delivery of the message, and so can serve as a fencing token.
    #[n(1)]
    pub lease: u64,
}

/// A worker reports the outcome of a delivery.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Settlement {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// The lease to settle. The transaction that contains this settlement is ignored as a whole if the lease
    /// has already been settled or ended.
    #[n(1)]
    pub delivery: DeliveryId,
    /// The outcome.
    #[n(2)]
    pub outcome: Outcome,
    /// For `Abandon` and `Release`, the delay before the next delivery in seconds. If `None`, the backoff applies to
    /// the former, and one second to the latter.
    #[n(3)]
    pub delay_seconds: Option<u32>,
    /// The worker's explanation, for operators. It replaces the message's earlier reason.
    #[n(4)]
    pub reason: Option<String>,
}

/// The reason why a transaction's settlements are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SettlementError {
    /// There are more than `TRANSACTION_SETTLEMENTS_MAX` settlements.
    #[error("A transaction may settle at most {TRANSACTION_SETTLEMENTS_MAX} deliveries.")]
    TooMany,
    /// Two settlements name the same lease.
    #[error("A transaction may settle a delivery only once.")]
    Repeated,
    /// A delay is above `DELAY_SECONDS_MAX`.
    #[error("'delaySeconds' must be at most {DELAY_SECONDS_MAX}.")]
    DelayTooLong,
    /// A reason is longer than `REASON_BYTES_MAX`.
    #[error("'reason' may have at most {REASON_BYTES_MAX} bytes.")]
    ReasonTooLong,
}

/// The reason why a request that concerns a subscription has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubscriptionError {
    /// A settlement names a lease that is not current.
    #[error(
        "The delivery has been settled, or its lease has run out. Nothing was changed or published."
    )]
    Stale,
    /// There is no such subscription.
    #[error(
        "The subscription does not exist. Create it with PUT /api/hubs/HUB/subscriptions/NAME."
    )]
    NotFound,
    /// The subscription has reached its limit of workers.
    #[error("The subscription has reached its limit of workers.")]
    TooManyWorkers,
    /// The hub has reached its limit of subscriptions.
    #[error("The hub has reached its limit of subscriptions.")]
    TooManySubscriptions,
    /// The subscription has reached its limit of purged groups whose messages the cursor has yet to pass.
    #[error("The subscription has reached its limit of unfinished purges of groups.")]
    TooManyPurges,
    /// The subscription already exists with other group patterns, which can't be changed.
    #[error("The subscription exists, and its groups can't be changed.")]
    GroupsChanged,
    /// The subscription already exists with another value of `ordered`, which can't be changed.
    #[error("The subscription exists, and whether it is ordered can't be changed.")]
    OrderChanged,
    /// The position to start from is before the log start, or the log has not reached it.
    #[error("The hub does not have the messages from this position on.")]
    Compacted,
}

impl DeliveryId {
    /// Parses an id. Returns `None` unless `text` is exactly as `Display` writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let (key, lease_text) = text.rsplit_once('.')?;
        let id = Self {
            key: MessageKey::parse(key)?,
            lease: lease_text.parse().ok()?,
        };
        (itoa::Buffer::new().format(id.lease) == lease_text).then_some(id)
    }

    /// Returns the `lease` of the messages of a stream that answers this delivery.
    ///
    /// The jobs that one record leases all have the same `self.lease`, so readers could not tell their streams apart
    /// by that. Adding a hash of the job's key keeps the order of its attempts. The hash has 48 bits, so that the sum
    /// stays below 2^53. History stores the result, so it must never change.
    pub fn stream_lease(&self) -> u64 {
        let hash = xxh3_64_with_seed(&self.key.serial.to_le_bytes(), self.key.part.into());
        self.lease.saturating_add(hash >> 16)
    }
}

impl fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.key, self.lease)
    }
}

impl Settlement {
    /// Runs the checks on one transaction's settlements that need no state of the hub.
    ///
    /// # Errors
    /// Fails if there are too many, if two name the same lease, or if a delay or a reason is too long.
    pub fn validate_all(settlements: &[Self]) -> Result<(), SettlementError> {
        if settlements.len() > TRANSACTION_SETTLEMENTS_MAX {
            return Err(SettlementError::TooMany);
        }
        let mut seen = BTreeSet::new();
        for settlement in settlements {
            if settlement.delay_seconds > Some(DELAY_SECONDS_MAX) {
                return Err(SettlementError::DelayTooLong);
            }
            if settlement.reason.as_ref().map_or(0, String::len) > REASON_BYTES_MAX {
                return Err(SettlementError::ReasonTooLong);
            }
            if settlements.len() > 1 && !seen.insert(settlement.delivery) {
                return Err(SettlementError::Repeated);
            }
        }
        Ok(())
    }

    pub(super) fn add_size(&self, size: Size) -> Size {
        let size = size
            .add_text(self.subscription.as_str())
            .add_text(self.reason.as_deref().unwrap_or_default())
            .add_memory(size_of::<Self>());
        Size {
            encoded: size.encoded + 4 * ENCODED_NUMBERS_BYTES,
            ..size
        }
    }
}

impl SubscriptionChange {
    pub(super) fn size(&self) -> Size {
        Size::default().add_field(cbor::to_vec(self).len())
    }
}

impl WorkerChange {
    /// Returns the subscription.
    pub fn subscription(&self) -> &SubscriptionName {
        let (Self::Join { subscription, .. }
        | Self::Unsubscribe { subscription, .. }
        | Self::Leave { subscription, .. }
        | Self::Silence { subscription, .. }) = self;
        subscription
    }

    /// Returns the session that subscribes or unsubscribes. Returns `None` for a pull, and for `Leave` and `Silence`.
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        match self {
            Self::Join { connection_id, .. } => connection_id.as_ref(),
            Self::Unsubscribe { connection_id, .. } => Some(connection_id),
            Self::Leave { .. } | Self::Silence { .. } => None,
        }
    }

    pub(super) fn size(&self) -> Size {
        let size = Size::of(self.subscription().as_str())
            .add_text(self.connection_id().map_or("", ConnectionId::as_str));
        match self {
            Self::Join { name, .. } => size.add_text(name.as_ref().map_or("", WorkerName::as_str)),
            Self::Unsubscribe { .. } | Self::Leave { .. } | Self::Silence { .. } => size,
        }
    }
}

impl Assigned {
    /// Returns the number of held messages at which the cursor stops.
    pub fn held_limit(&self) -> usize {
        self.held_max as usize
    }

    /// Returns the id of the lease that this record grants on `message`. `offset` is this record's offset.
    pub fn delivery_id(&self, message: &QueuedMessage, offset: Offset) -> DeliveryId {
        DeliveryId {
            key: message.key,
            lease: offset.0.saturating_add(self.shift),
        }
    }

    /// Returns one of `messages` as its worker gets it. `place.offset` must be this record's offset, and
    /// `place.part` is the index in `messages`. Returns `None` if that index is out of range.
    pub fn delivery(&self, place: MessageRef) -> Option<Message> {
        let queued = self.messages.get(place.part as usize)?;
        let message = queued.to_message();
        Some(message.with_detail(MessageDetail::Delivery(Delivery {
            id: self.delivery_id(queued, place.offset).to_string(),
            subscription: self.subscription.to_string(),
            attempt: queued.attempt,
            wait_seconds: self.wait_seconds,
            position: queued.position().map(|position| position.to_string()),
        })))
    }

    fn size(&self) -> Size {
        let mut size = messages_size(&self.messages).add_text(self.subscription.as_str());
        for held in &self.held {
            size = held.add_size(size);
        }
        size
    }
}

impl HeldMessage {
    /// Returns the approximate size in a record, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.add_size(Size::default()).encoded
    }

    fn add_size(&self, size: Size) -> Size {
        size.add_text(self.group.as_str())
            .add_field(size_of::<Self>())
    }
}

impl Advanced {
    fn size(&self) -> Size {
        Size::of(self.subscription.as_str())
            .add_memory(size_of::<Self>())
            .add_field(size_of_val(self.aged_open.as_slice()))
            .add_field(size_of_val(self.aged_waiting.as_slice()))
    }
}
