//! The records of durable subscriptions. A subscription is a named queue of the messages that are published
//! to some groups. A worker gets a lease on a message, and settles it when it is done.

use std::collections::BTreeSet;
use std::fmt;

use minicbor::{Decode, Encode};

use super::BodyInfo;
use super::ReserveClass::{Essential, Worker};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::cbor;
use crate::log::{MessageRef, Offset, Position, Time};
use crate::wire::limits::TRANSACTION_SETTLEMENTS_MAX;
use crate::wire::{
    ConnectionId, Delivery, GroupName, Message, MessageDetail, Metadata, Outcome, Payload, Sender,
    SubscriptionName, UserId,
};

/// A record that concerns only a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum SubscriptionRecord {
    /// The application creates, changes or deletes a subscription.
    #[n(0)]
    Changed(#[n(0)] Box<SubscriptionChange>),
    /// A worker joins or leaves a subscription.
    #[n(1)]
    Worker(#[n(0)] WorkerChange),
    /// The leader offers messages to a subscription's workers.
    #[n(2)]
    Assigned(#[n(0)] Box<Assigned>),
    /// The leader ends a subscription's leases that have run out, removes messages that no worker will get,
    /// and moves the subscription's cursor.
    #[n(3)]
    Advanced(#[n(0)] Box<Advanced>),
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
                };
                info.of(change.connection_id())
            }
            Self::Assigned(_) => BodyInfo::new("deliveries to workers", Worker),
            Self::Advanced(_) => BodyInfo::new("advances of subscriptions", Essential),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Changed(change) => change.size(),
            Self::Worker(change) => change.size(),
            Self::Assigned(assigned) => assigned.size(),
            Self::Advanced(advanced) => advanced.add_size(Size::default()),
        }
    }
}

/// The longest ack wait, backoff or delay, in seconds: 12 hours.
pub const DELAY_SECONDS_MAX: u32 = 12 * 3_600;

/// The settings of a subscription. All but `groups` can be changed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SubscriptionSettings {
    /// Wildcard patterns for the groups whose messages the subscription takes.
    #[n(0)]
    pub groups: Vec<String>,
    /// The duration of a lease, in seconds.
    #[n(1)]
    pub ack_wait_seconds: u32,
    /// The number of times that a message is delivered before it becomes a dead letter.
    #[n(2)]
    pub deliveries_max: u32,
    /// The delay after the first, second and each further failed attempt, in seconds. The last entry applies
    /// to all later attempts.
    #[n(3)]
    pub backoff_seconds: Vec<u32>,
    /// The maximum number of open messages: those that are leased, wait for their next attempt, or wait to
    /// be published as dead letters. With 1, messages are processed in order.
    #[n(4)]
    pub outstanding_max: u32,
    /// The group that dead letters are published to. Without one they are dropped, and counted as skipped.
    #[n(5)]
    pub dead_letter_group: Option<GroupName>,
    /// The age at which a message without a lease becomes a dead letter, in seconds.
    #[n(6)]
    pub retention_seconds: u32,
    /// The number of waiting and open messages at which publishes to the groups are refused. `None` means no
    /// limit.
    #[n(7)]
    pub backlog_max: Option<u64>,
    /// The maximum size of the part of the log that can't be trimmed because the subscription still needs
    /// messages in it, in bytes.
    #[n(8)]
    pub backlog_bytes_max: u64,
    /// The reaction to reaching `backlog_bytes_max`.
    #[n(9)]
    pub on_backlog_full: BacklogPolicy,
}

impl Default for SubscriptionSettings {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            ack_wait_seconds: 30,
            deliveries_max: 10,
            backoff_seconds: vec![1, 5, 30],
            outstanding_max: 100,
            dead_letter_group: None,
            retention_seconds: 7 * 86_400,
            backlog_max: None,
            backlog_bytes_max: 2 << 30,
            on_backlog_full: BacklogPolicy::Refuse,
        }
    }
}

/// The reaction when a subscription reaches its `backlog_bytes_max`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum BacklogPolicy {
    /// The hub refuses new publishes.
    #[default]
    #[n(0)]
    Refuse,
    /// The subscription drops its oldest messages, and counts them as skipped.
    #[n(1)]
    Skip,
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
    #[cbor(n(1), decode_with = "cbor::strict")]
    pub settings: Option<SubscriptionSettings>,
    /// The place at which the subscription starts. Ignored if the subscription exists already.
    #[n(2)]
    pub start: SubscriptionStart,
}

/// A worker joins or leaves a subscription. A worker is identified by the offset of its `Join` record.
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
        /// The maximum total size of the payloads and metadata that are leased to the worker, in bytes. A
        /// worker without a lease may get a message that exceeds it.
        #[n(3)]
        bytes_max: u64,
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
    /// The offset of the latest record with which a leader changed the subscription, as this record's
    /// proposer saw it: an `Assigned`, an `Advanced`, or a transaction with dead letters. If there is none,
    /// the offset of the record that created the subscription. This record is ignored if another such record
    /// has taken effect since, because it was then planned from an outdated state (R14).
    #[n(1)]
    pub previous: Offset,
    /// The upper 64 bits of the epoch that the log had when the messages were published. Their delivery ids
    /// start with it.
    #[n(2)]
    pub epoch_prefix: u64,
    /// The duration of the leases, in seconds.
    #[n(3)]
    pub wait_seconds: u32,
    /// Open messages that are due for another attempt, and then the next waiting messages.
    #[n(4)]
    pub messages: Vec<QueuedMessage>,
    /// If all of `messages` are leased, the subscription's cursor moves at least to this place. The cursor
    /// is the place in the log from which messages have yet to be delivered for the first time.
    #[n(5)]
    pub cursor: MessageRef,
}

/// A message of a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct QueuedMessage {
    /// The place at which the message was published.
    #[n(0)]
    pub origin: MessageRef,
    /// The timestamp of the record that published the message.
    #[n(1)]
    pub published_at: Time,
    /// The number of this delivery, starting at 1.
    #[n(2)]
    pub attempt: u32,
    /// The group that the message was published to.
    #[n(3)]
    pub group: GroupName,
    /// The publisher's user.
    #[n(4)]
    pub user_id: Option<UserId>,
    /// The message's payload.
    #[n(5)]
    pub payload: Payload,
    /// The metadata sent with the payload.
    #[n(6)]
    pub metadata: Metadata,
}

/// The leader ends leases that have run out, removes messages that no worker will get, and moves the cursor.
/// If the `Advanced` is part of a `Transaction`, that transaction publishes the removed messages as dead
/// letters, and they are counted as dead-lettered. If it is a record of its own, the messages are dropped,
/// and counted as skipped.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Advanced {
    /// The subscription.
    #[n(0)]
    pub subscription: SubscriptionName,
    /// The offset of the leader's last record for the subscription. See [`Assigned::previous`].
    #[n(1)]
    pub previous: Offset,
    /// The leases that end at or before this time are treated as failed attempts. The record names a time
    /// rather than the leases, so a lease survives if its renewal reaches the log before this record.
    #[n(2)]
    pub expired_through: Time,
    /// The messages to remove from the subscription: open ones first, and then the next waiting ones.
    #[n(3)]
    pub ended: Vec<MessageRef>,
    /// The subscription's cursor moves at least to this place.
    #[n(4)]
    pub cursor: MessageRef,
}

/// Identifies a lease. Its text is `EPOCH.REVISION.PART.LEASE`:
///
/// * `EPOCH` is `epoch_prefix`, in hexadecimal.
/// * `REVISION` and `PART` are the two halves of `message`: the offset of the record that published the
///   message, and the message's index in that record.
/// * `LEASE` is `lease`.
///
/// The first three are the same in all deliveries of a message, so they can serve as an idempotency key.
/// `LEASE` is higher in each later delivery, so it can serve as a fencing token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct DeliveryId {
    /// The upper 64 bits of the log's epoch when the message was published.
    #[n(0)]
    pub epoch_prefix: u64,
    /// The place at which the message was published.
    #[n(1)]
    pub message: MessageRef,
    /// The offset of the `Assigned` record that granted the lease.
    #[n(2)]
    pub lease: Offset,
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
    /// For `Abandon`, the delay before the next attempt in seconds. If `None`, the backoff applies.
    #[n(3)]
    pub delay_seconds: Option<u32>,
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
    #[error("The subscription does not exist.")]
    NotFound,
    /// The subscription has reached its limit of workers.
    #[error("The subscription has reached its limit of workers.")]
    TooManyWorkers,
    /// The hub has reached its limit of subscriptions.
    #[error("The hub has reached its limit of subscriptions.")]
    TooManySubscriptions,
    /// The subscription already exists with other group patterns, which can't be changed.
    #[error("The subscription exists, and its groups can't be changed.")]
    GroupsChanged,
    /// The position to start from is before the log start, or the log has not reached it.
    #[error("The hub does not have the messages from this position on.")]
    Compacted,
    /// Dead letters would be lost, because the dead letter group has neither a subscription nor history.
    #[error("The dead letter group needs a subscription or history of its own. Create that first.")]
    DeadLettersNotKept,
    /// The subscription could get its own dead letters back: it takes the messages of its dead letter group,
    /// or a chain of other subscriptions and their dead letter groups leads to one of its groups.
    #[error("The dead letters would return to this subscription.")]
    DeadLetterCycle,
}

impl DeliveryId {
    /// Parses an id. Returns `None` unless `text` is exactly as `Display` writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split('.');
        let epoch_prefix = u64::from_str_radix(fields.next()?, 16).ok()?;
        let offset = Offset(fields.next()?.parse().ok()?);
        let message = MessageRef {
            offset,
            part: fields.next()?.parse().ok()?,
        };
        let lease = Offset(fields.next()?.parse().ok()?);
        Some(Self {
            epoch_prefix,
            message,
            lease,
        })
        .filter(|id| id.to_string() == text)
    }
}

impl fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position = Position::from_prefix(self.epoch_prefix, self.message.offset);
        write!(f, "{position}.{}.{}", self.message.part, self.lease.0)
    }
}

impl Settlement {
    /// Runs the checks on one transaction's settlements that need no state of the hub.
    ///
    /// # Errors
    /// Fails if there are too many, if two name the same lease, or if a delay is too long.
    pub fn validate_all(settlements: &[Self]) -> Result<(), SettlementError> {
        if settlements.len() > TRANSACTION_SETTLEMENTS_MAX {
            return Err(SettlementError::TooMany);
        }
        if settlements
            .iter()
            .any(|settlement| settlement.delay_seconds > Some(DELAY_SECONDS_MAX))
        {
            return Err(SettlementError::DelayTooLong);
        }
        let mut seen = BTreeSet::new();
        if settlements.len() > 1
            && !settlements
                .iter()
                .all(|settlement| seen.insert(settlement.delivery))
        {
            return Err(SettlementError::Repeated);
        }
        Ok(())
    }

    pub(super) fn add_size(&self, size: Size) -> Size {
        let size = size
            .add_text(self.subscription.as_str())
            .add_memory(size_of::<Self>());
        Size {
            encoded: size.encoded + 4 * ENCODED_NUMBERS_BYTES,
            ..size
        }
    }
}

impl SubscriptionChange {
    pub(super) fn size(&self) -> Size {
        Size::of(self.name.as_str()).add_field(cbor::to_vec(&self.settings).len())
    }
}

impl WorkerChange {
    /// Returns the subscription.
    pub fn subscription(&self) -> &SubscriptionName {
        let (Self::Join { subscription, .. }
        | Self::Unsubscribe { subscription, .. }
        | Self::Leave { subscription, .. }) = self;
        subscription
    }

    /// Returns the session that subscribes or unsubscribes. Returns `None` for a pull, and for `Leave`.
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        match self {
            Self::Join { connection_id, .. } => connection_id.as_ref(),
            Self::Unsubscribe { connection_id, .. } => Some(connection_id),
            Self::Leave { .. } => None,
        }
    }

    pub(super) fn size(&self) -> Size {
        Size::of(self.subscription().as_str())
            .add_text(self.connection_id().map_or("", ConnectionId::as_str))
    }
}

impl Assigned {
    /// Returns the id of the lease that this record grants on `message`. `offset` is this record's offset.
    pub fn delivery_id(&self, message: &QueuedMessage, offset: Offset) -> DeliveryId {
        DeliveryId {
            epoch_prefix: self.epoch_prefix,
            message: message.origin,
            lease: offset,
        }
    }

    /// Returns one of `messages` as its worker gets it. `place.offset` must be this record's offset, and
    /// `place.part` is the index in `messages`. Returns `None` if that index is out of range.
    pub fn delivery(&self, place: MessageRef) -> Option<Message> {
        let queued = self.messages.get(place.part as usize)?;
        let sender = Sender::Group {
            group: queued.group.clone(),
            user_id: queued.user_id.clone(),
        };
        let mut message = Message::new(sender, queued.payload.clone(), queued.metadata.clone());
        message.revision = Some(queued.origin.offset.0);
        Some(message.with_detail(MessageDetail::Delivery(Delivery {
            id: self.delivery_id(queued, place.offset).to_string(),
            subscription: self.subscription.to_string(),
            attempt: queued.attempt,
            wait_seconds: self.wait_seconds,
        })))
    }

    pub(super) fn size(&self) -> Size {
        let size = Size::of(self.subscription.as_str()).add_memory(size_of::<Self>());
        self.messages
            .iter()
            .fold(size, |size, message| message.add_size(size))
    }
}

impl QueuedMessage {
    /// Returns the size of payload and metadata, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.payload.content_bytes(&self.metadata)
    }

    /// Returns the approximate size in a record, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.add_size(Size::default()).encoded
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        self.add_size(Size::default()).memory
    }

    fn add_size(&self, size: Size) -> Size {
        let size = size
            .add_text(self.group.as_str())
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_message(&self.payload, &self.metadata)
            .add_memory(size_of::<Self>());
        Size {
            encoded: size.encoded + 4 * ENCODED_NUMBERS_BYTES,
            ..size
        }
    }
}

impl Advanced {
    pub(super) fn add_size(&self, size: Size) -> Size {
        let size = size
            .add_text(self.subscription.as_str())
            .add_memory(size_of::<Self>());
        size.add_field(size_of_val(self.ended.as_slice()))
    }
}
