//! The records of durable subscriptions. A *subscription* is a named queue of the messages that are published
//! to some groups. A *worker* gets a *lease* on a message, and *settles* it when it is done.

use std::collections::BTreeSet;
use std::fmt;

use super::RecordError;
use super::fields::{
    StoredEnum, decode_group, decode_metadata, decode_payload, encode_metadata, stored_enum,
};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::log::generated::{self as stored, worker_change::Change};
use crate::log::{MessageRef, Offset, Position, Time};
use crate::wire::limits::TRANSACTION_SETTLEMENTS_MAX;
use crate::wire::{
    ConnectionId, Delivery, GroupName, Message, MessageDetail, Metadata, Outcome, Payload, Sender,
    SubscriptionName, UserId,
};

/// The longest ack wait, backoff or delay, in seconds: 12 hours.
pub const DELAY_SECONDS_MAX: u32 = 12 * 3_600;

/// The settings of a subscription. All but `groups` can be changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionSettings {
    /// Wildcard patterns for the groups whose messages the subscription takes.
    pub groups: Vec<String>,
    /// The duration of a lease, in seconds.
    pub ack_wait_seconds: u32,
    /// The number of times that a message is delivered before it becomes a dead letter.
    pub deliveries_max: u32,
    /// The delay after the first, second and each further failed attempt, in seconds. The last entry applies
    /// to all later attempts.
    pub backoff_seconds: Vec<u32>,
    /// The maximum number of *open* messages: those that are leased, wait for their next attempt, or wait to
    /// be published as dead letters. With 1, messages are processed in order.
    pub outstanding_max: u32,
    /// The group that dead letters are published to. Without one they are dropped, and counted as skipped.
    pub dead_letter_group: Option<GroupName>,
    /// The age at which a message without a lease becomes a dead letter, in seconds.
    pub retention_seconds: u32,
    /// The number of waiting and open messages at which publishes to the groups are refused. `None` means no
    /// limit.
    pub backlog_max: Option<u64>,
    /// The maximum size of the part of the log that can't be trimmed because the subscription still needs
    /// messages in it, in bytes.
    pub backlog_bytes_max: u64,
    /// The reaction to reaching `backlog_bytes_max`.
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BacklogPolicy {
    /// The hub refuses new publishes.
    #[default]
    Refuse,
    /// The subscription drops its oldest messages, and counts them as skipped.
    Skip,
}

/// The place in the log at which a new subscription starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SubscriptionStart {
    /// After the record that creates the subscription.
    #[default]
    New,
    /// At the *log start*: the first offset of the part of the log that the hub keeps readable.
    First,
    /// After the record at this offset.
    After(Offset),
}

/// Creates, changes or deletes a subscription.
#[derive(Debug, Clone, PartialEq)]
pub struct SubscriptionChange {
    /// The subscription.
    pub name: SubscriptionName,
    /// The new settings, or `None` to delete the subscription.
    pub settings: Option<SubscriptionSettings>,
    /// The place at which the subscription starts. Ignored if the subscription exists already.
    pub start: SubscriptionStart,
}

/// A worker joins or leaves a subscription. A worker is identified by the offset of its `Join` record.
#[derive(Debug, Clone, PartialEq)]
pub enum WorkerChange {
    /// A session subscribes, or a *pull* (an HTTP request for the next messages) begins. If the session is
    /// already a worker of this subscription, this join replaces its earlier one. A pull stops being a worker
    /// with the first record that assigns messages to it.
    Join {
        /// The subscription.
        subscription: SubscriptionName,
        /// The session, or `None` for a pull.
        connection_id: Option<ConnectionId>,
        /// The maximum number of leases that the worker may have at a time. Leases that the session still has
        /// from an earlier join count towards it.
        credit: u32,
        /// The maximum total size of the payloads and metadata that are leased to the worker, in bytes. A
        /// worker without a lease may get a message that exceeds it.
        bytes_max: u64,
    },
    /// A session unsubscribes. It keeps its leases.
    Unsubscribe {
        /// The subscription.
        subscription: SubscriptionName,
        /// The session.
        connection_id: ConnectionId,
    },
    /// A worker leaves because its socket or pull has ended. Its leases remain valid.
    Leave {
        /// The subscription.
        subscription: SubscriptionName,
        /// The offset of the worker's `Join` record.
        worker: Offset,
    },
}

/// The leader offers messages to a subscription's workers. The fold leases the messages in order. It stops at
/// the first that can't be leased, for example because no worker has credit left, or because the subscription
/// would exceed `outstanding_max`.
///
/// The record has copies of the messages, so that applying it needs no earlier part of the log.
#[derive(Debug, Clone, PartialEq)]
pub struct Assigned {
    /// The subscription.
    pub subscription: SubscriptionName,
    /// The offset of the latest record with which a leader changed the subscription, as this record's
    /// proposer saw it: an `Assigned`, an `Advanced`, or a transaction with dead letters. If there is none,
    /// the offset of the record that created the subscription. This record is ignored if another such record
    /// has taken effect since, because it was then planned from an outdated state (R14).
    pub previous: Offset,
    /// The upper 64 bits of the epoch that the log had when the messages were published. Their delivery ids
    /// start with it.
    pub epoch_prefix: u64,
    /// The duration of the leases, in seconds.
    pub wait_seconds: u32,
    /// Open messages that are due for another attempt, and then the next waiting messages.
    pub messages: Vec<QueuedMessage>,
    /// If all of `messages` are leased, the subscription's cursor moves at least to this place. The *cursor*
    /// is the place in the log from which messages have yet to be delivered for the first time.
    pub cursor: MessageRef,
}

/// A message of a subscription.
#[derive(Debug, Clone, PartialEq)]
pub struct QueuedMessage {
    /// The place at which the message was published.
    pub origin: MessageRef,
    /// The timestamp of the record that published the message.
    pub published_at: Time,
    /// The number of this delivery, starting at 1.
    pub attempt: u32,
    /// The group that the message was published to.
    pub group: GroupName,
    /// The publisher's user.
    pub user_id: Option<UserId>,
    /// The message's payload.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

/// The leader ends leases that have run out, removes messages that no worker will get, and moves the cursor.
/// If the `Advanced` is part of a `Transaction`, that transaction publishes the removed messages as dead
/// letters, and they are counted as dead-lettered. If it is a record of its own, the messages are dropped,
/// and counted as skipped.
#[derive(Debug, Clone, PartialEq)]
pub struct Advanced {
    /// The subscription.
    pub subscription: SubscriptionName,
    /// The offset of the leader's last record for the subscription. See [`Assigned::previous`].
    pub previous: Offset,
    /// The leases that end at or before this time are treated as failed attempts. The record names a time
    /// rather than the leases, so a lease survives if its renewal reaches the log before this record.
    pub expired_through: Time,
    /// The messages to remove from the subscription: open ones first, and then the next waiting ones.
    pub ended: Vec<MessageRef>,
    /// The subscription's cursor moves at least to this place.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeliveryId {
    /// The upper 64 bits of the log's epoch when the message was published.
    pub epoch_prefix: u64,
    /// The place at which the message was published.
    pub message: MessageRef,
    /// The offset of the `Assigned` record that granted the lease.
    pub lease: Offset,
}

/// A worker reports the outcome of a delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settlement {
    /// The subscription.
    pub subscription: SubscriptionName,
    /// The lease to settle. The transaction that contains this settlement is ignored as a whole if the lease
    /// has already been settled or ended.
    pub delivery: DeliveryId,
    /// The outcome.
    pub outcome: Outcome,
    /// For `Abandon`, the delay before the next attempt in seconds. If `None`, the backoff applies.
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
        let settings = self
            .settings
            .as_ref()
            .map(stored::SubscriptionSettings::from);
        Size::of(self.name.as_str())
            .add_field(settings.as_ref().map_or(0, prost::Message::encoded_len))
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

stored_enum!(Outcome, "outcome", [Complete, Abandon, DeadLetter, Renew]);
stored_enum!(BacklogPolicy, "backlog policy", [Refuse, Skip]);

pub(in crate::log) fn decode_subscription_name(
    name: &str,
) -> Result<SubscriptionName, RecordError> {
    SubscriptionName::new(name).map_err(|_| RecordError::Invalid("subscription"))
}

/// Decodes a message reference. Fails if it is missing.
pub(in crate::log) fn decode_message_ref(
    stored: Option<stored::MessageRef>,
) -> Result<MessageRef, RecordError> {
    stored
        .map(Into::into)
        .ok_or(RecordError::Invalid("message reference"))
}

/// Decodes a delivery id. Fails if it or its message reference is missing.
pub(in crate::log) fn decode_delivery_id(
    stored: Option<stored::DeliveryId>,
) -> Result<DeliveryId, RecordError> {
    let stored::DeliveryId {
        epoch_prefix,
        message,
        lease,
    } = stored.ok_or(RecordError::Invalid("delivery"))?;
    Ok(DeliveryId {
        epoch_prefix,
        message: decode_message_ref(message)?,
        lease: Offset(lease),
    })
}

impl From<MessageRef> for stored::MessageRef {
    fn from(MessageRef { offset, part }: MessageRef) -> Self {
        Self {
            offset: offset.0,
            part,
        }
    }
}

impl From<stored::MessageRef> for MessageRef {
    fn from(stored::MessageRef { offset, part }: stored::MessageRef) -> Self {
        Self {
            offset: Offset(offset),
            part,
        }
    }
}

impl From<DeliveryId> for stored::DeliveryId {
    fn from(
        DeliveryId {
            epoch_prefix,
            message,
            lease,
        }: DeliveryId,
    ) -> Self {
        Self {
            epoch_prefix,
            message: Some(message.into()),
            lease: lease.0,
        }
    }
}

impl From<&SubscriptionSettings> for stored::SubscriptionSettings {
    fn from(settings: &SubscriptionSettings) -> Self {
        Self {
            groups: settings.groups.clone(),
            ack_wait_seconds: settings.ack_wait_seconds,
            deliveries_max: settings.deliveries_max,
            backoff_seconds: settings.backoff_seconds.clone(),
            outstanding_max: settings.outstanding_max,
            dead_letter_group: settings.dead_letter_group.as_ref().map(ToString::to_string),
            retention_seconds: settings.retention_seconds,
            backlog_max: settings.backlog_max,
            backlog_bytes_max: settings.backlog_bytes_max,
            on_backlog_full: settings.on_backlog_full.to_stored(),
        }
    }
}

impl TryFrom<stored::SubscriptionSettings> for SubscriptionSettings {
    type Error = RecordError;

    fn try_from(settings: stored::SubscriptionSettings) -> Result<Self, RecordError> {
        Ok(Self {
            groups: settings.groups,
            ack_wait_seconds: settings.ack_wait_seconds,
            deliveries_max: settings.deliveries_max,
            backoff_seconds: settings.backoff_seconds,
            outstanding_max: settings.outstanding_max,
            dead_letter_group: settings
                .dead_letter_group
                .as_deref()
                .map(decode_group)
                .transpose()?,
            retention_seconds: settings.retention_seconds,
            backlog_max: settings.backlog_max,
            backlog_bytes_max: settings.backlog_bytes_max,
            on_backlog_full: BacklogPolicy::from_stored(settings.on_backlog_full)?,
        })
    }
}

impl From<&SubscriptionChange> for stored::SubscriptionChange {
    fn from(change: &SubscriptionChange) -> Self {
        let (starts_at_first, starts_after) = match change.start {
            SubscriptionStart::New => (false, None),
            SubscriptionStart::First => (true, None),
            SubscriptionStart::After(offset) => (false, Some(offset.0)),
        };
        let settings = change.settings.as_ref().map(Into::into);
        Self {
            name: change.name.to_string(),
            settings,
            starts_at_first,
            starts_after,
        }
    }
}

impl TryFrom<stored::SubscriptionChange> for SubscriptionChange {
    type Error = RecordError;

    fn try_from(change: stored::SubscriptionChange) -> Result<Self, RecordError> {
        let start = match change.starts_after {
            Some(offset) => SubscriptionStart::After(Offset(offset)),
            None if change.starts_at_first => SubscriptionStart::First,
            None => SubscriptionStart::New,
        };
        let settings = change.settings.map(TryInto::try_into).transpose()?;
        Ok(Self {
            name: decode_subscription_name(&change.name)?,
            settings,
            start,
        })
    }
}

impl From<&WorkerChange> for stored::WorkerChange {
    fn from(worker: &WorkerChange) -> Self {
        let change = match worker {
            &WorkerChange::Join {
                ref connection_id,
                credit,
                bytes_max,
                ..
            } => {
                let connection_id = connection_id.as_ref().map(ToString::to_string);
                Change::Join(stored::WorkerJoin {
                    connection_id,
                    credit,
                    bytes_max,
                })
            }
            WorkerChange::Unsubscribe { connection_id, .. } => {
                Change::Unsubscribe(connection_id.to_string())
            }
            WorkerChange::Leave { worker, .. } => Change::Leave(worker.0),
        };
        Self {
            subscription: worker.subscription().to_string(),
            change: Some(change),
        }
    }
}

impl TryFrom<stored::WorkerChange> for WorkerChange {
    type Error = RecordError;

    fn try_from(worker: stored::WorkerChange) -> Result<Self, RecordError> {
        let subscription = decode_subscription_name(&worker.subscription)?;
        Ok(
            match worker
                .change
                .ok_or(RecordError::Invalid("change of a worker"))?
            {
                Change::Join(stored::WorkerJoin {
                    connection_id,
                    credit,
                    bytes_max,
                }) => {
                    let connection_id = connection_id.as_deref().map(ConnectionId::new);
                    Self::Join {
                        subscription,
                        connection_id,
                        credit,
                        bytes_max,
                    }
                }
                Change::Unsubscribe(id) => Self::Unsubscribe {
                    subscription,
                    connection_id: ConnectionId::new(&id),
                },
                Change::Leave(worker) => Self::Leave {
                    subscription,
                    worker: Offset(worker),
                },
            },
        )
    }
}

impl From<&Assigned> for stored::Assigned {
    fn from(assigned: &Assigned) -> Self {
        let messages = assigned
            .messages
            .iter()
            .map(|message| stored::QueuedMessage {
                origin: Some(message.origin.into()),
                published_at: message.published_at.0,
                attempt: message.attempt,
                group: message.group.to_string(),
                user_id: message.user_id.as_ref().map(ToString::to_string),
                payload_kind: message.payload.kind.to_stored(),
                payload: message.payload.bytes.clone(),
                metadata: encode_metadata(&message.metadata),
            });
        Self {
            subscription: assigned.subscription.to_string(),
            previous: assigned.previous.0,
            epoch_prefix: assigned.epoch_prefix,
            wait_seconds: assigned.wait_seconds,
            messages: messages.collect(),
            cursor: Some(assigned.cursor.into()),
        }
    }
}

impl TryFrom<stored::Assigned> for Assigned {
    type Error = RecordError;

    fn try_from(assigned: stored::Assigned) -> Result<Self, RecordError> {
        let messages = assigned.messages.into_iter().map(|message| {
            Ok(QueuedMessage {
                origin: decode_message_ref(message.origin)?,
                published_at: Time(message.published_at),
                attempt: message.attempt,
                group: decode_group(&message.group)?,
                user_id: message.user_id.as_deref().map(UserId::new),
                payload: decode_payload(message.payload_kind, message.payload)?,
                metadata: decode_metadata(&message.metadata)?,
            })
        });
        Ok(Self {
            subscription: decode_subscription_name(&assigned.subscription)?,
            previous: Offset(assigned.previous),
            epoch_prefix: assigned.epoch_prefix,
            wait_seconds: assigned.wait_seconds,
            messages: messages.collect::<Result<_, RecordError>>()?,
            cursor: decode_message_ref(assigned.cursor)?,
        })
    }
}

impl From<&Advanced> for stored::Advanced {
    fn from(advanced: &Advanced) -> Self {
        Self {
            subscription: advanced.subscription.to_string(),
            previous: advanced.previous.0,
            expired_through: advanced.expired_through.0,
            ended: advanced.ended.iter().copied().map(Into::into).collect(),
            cursor: Some(advanced.cursor.into()),
        }
    }
}

impl TryFrom<stored::Advanced> for Advanced {
    type Error = RecordError;

    fn try_from(advanced: stored::Advanced) -> Result<Self, RecordError> {
        Ok(Self {
            subscription: decode_subscription_name(&advanced.subscription)?,
            previous: Offset(advanced.previous),
            expired_through: Time(advanced.expired_through),
            ended: advanced.ended.into_iter().map(Into::into).collect(),
            cursor: decode_message_ref(advanced.cursor)?,
        })
    }
}

impl From<&Settlement> for stored::Settlement {
    fn from(settlement: &Settlement) -> Self {
        Self {
            subscription: settlement.subscription.to_string(),
            delivery: Some(settlement.delivery.into()),
            outcome: settlement.outcome.to_stored(),
            delay_seconds: settlement.delay_seconds,
        }
    }
}

impl TryFrom<stored::Settlement> for Settlement {
    type Error = RecordError;

    fn try_from(settlement: stored::Settlement) -> Result<Self, RecordError> {
        Ok(Self {
            subscription: decode_subscription_name(&settlement.subscription)?,
            delivery: decode_delivery_id(settlement.delivery)?,
            outcome: Outcome::from_stored(settlement.outcome)?,
            delay_seconds: settlement.delay_seconds,
        })
    }
}
