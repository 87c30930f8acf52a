//! The state of a subscription, as the hub part of a checkpoint stores it. It has no payloads: those stay in
//! the log.

use crate::log::records::fields::{StoredEnum, join_u128, split_u128, stored_enum};
use crate::log::records::{decode_delivery_id, decode_message_ref, decode_subscription_name};
use crate::log::{
    BootId, DeliveryId, MessageRef, Offset, RecordError, SubscriptionCounts, SubscriptionSettings,
    Time, generated as stored,
};
use crate::wire::{ConnectionId, SubscriptionName};

/// The state of one subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionCheckpoint {
    /// The subscription's name.
    pub name: SubscriptionName,
    /// The settings in force.
    pub settings: SubscriptionSettings,
    /// The offset of the record that created the subscription.
    pub created: Offset,
    /// The offset of the leader's last record for the subscription, or `created` if there is none. The
    /// leader's next record is ignored unless it names this offset (R14).
    pub previous: Offset,
    /// The place in the log from which the subscription's messages are *waiting*, that is, have not been
    /// delivered to any worker. Its messages before this place are in `open` or have ended.
    pub cursor: MessageRef,
    /// The place of the newest message published to the subscription since its creation. If there is none,
    /// the place of the record that created the subscription.
    pub newest: MessageRef,
    /// The number of waiting messages. A subscription may start from a place in the log before its own
    /// creation. The messages that were published before it was created are not counted here.
    pub waiting: u64,
    /// The numbers of messages received, delivered, completed and so on since the subscription was created.
    pub counts: SubscriptionCounts,
    /// The open messages, oldest first.
    pub open: Vec<OpenMessage>,
    /// The workers, starting with the one that has waited longest.
    pub workers: Vec<Worker>,
}

/// A message that has been delivered to a worker, and has not *ended*: it has not been completed, published
/// as a dead letter, or skipped (dropped without a dead letter).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenMessage {
    /// The id of the latest delivery.
    pub delivery: DeliveryId,
    /// The number of deliveries so far.
    pub attempts: u32,
    /// The time at which the message was published.
    pub published_at: Time,
    /// The size of the message's payload and metadata, in bytes.
    pub bytes: u32,
    /// The session that got the latest delivery, or `None` if a pull did.
    pub connection_id: Option<ConnectionId>,
    /// The message's state.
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenState {
    /// A worker has a lease on the message.
    Leased {
        /// The time from which the leader may end the lease.
        until: Time,
    },
    /// The message waits for its next attempt.
    Backoff {
        /// The time from which it may be delivered again.
        until: Time,
    },
    /// The message waits to be published as a dead letter.
    Dead(DeadReason),
}

/// The reason why a message becomes a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadReason {
    /// A worker has settled the message with `deadLetter`.
    Rejected,
    /// The last attempt that the subscription allows for the message has failed.
    DeliveriesExceeded,
    /// The message is older than the subscription's retention.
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Worker {
    /// The offset of the record with which the worker joined the subscription. It serves as the worker's id.
    pub joined: Offset,
    /// The boot that appended that record. The worker is removed when that boot is gone.
    pub boot: BootId,
    /// The worker's session, or `None` for a pull.
    pub connection_id: Option<ConnectionId>,
    /// The maximum number of leases that the worker may have at a time.
    pub credit: u32,
    /// The maximum total size of the payloads and metadata that are leased to the worker, in bytes. A worker
    /// without a lease may get a message that exceeds it.
    pub bytes_max: u64,
}

stored_enum!(
    DeadReason,
    "reason of a dead letter",
    [Rejected, DeliveriesExceeded, Expired]
);

impl From<&SubscriptionCheckpoint> for stored::Subscription {
    fn from(subscription: &SubscriptionCheckpoint) -> Self {
        Self {
            name: subscription.name.to_string(),
            settings: Some((&subscription.settings).into()),
            created: subscription.created.0,
            previous: subscription.previous.0,
            cursor: Some(subscription.cursor.into()),
            newest: Some(subscription.newest.into()),
            waiting: subscription.waiting,
            counts: Some(subscription.counts),
            open: subscription.open.iter().map(Into::into).collect(),
            workers: subscription.workers.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<stored::Subscription> for SubscriptionCheckpoint {
    type Error = RecordError;

    fn try_from(subscription: stored::Subscription) -> Result<Self, RecordError> {
        Ok(Self {
            name: decode_subscription_name(&subscription.name)?,
            settings: subscription
                .settings
                .ok_or(RecordError::Invalid("settings"))?
                .try_into()?,
            created: Offset(subscription.created),
            previous: Offset(subscription.previous),
            cursor: decode_message_ref(subscription.cursor)?,
            newest: decode_message_ref(subscription.newest)?,
            waiting: subscription.waiting,
            counts: subscription.counts.unwrap_or_default(),
            open: subscription
                .open
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            workers: subscription.workers.into_iter().map(Into::into).collect(),
        })
    }
}

impl From<&OpenMessage> for stored::OpenMessage {
    fn from(open: &OpenMessage) -> Self {
        let state = match open.state {
            OpenState::Leased { until } => stored::open_message::State::LeasedUntil(until.0),
            OpenState::Backoff { until } => stored::open_message::State::BackoffUntil(until.0),
            OpenState::Dead(reason) => stored::open_message::State::Dead(reason.to_stored()),
        };
        Self {
            delivery: Some(open.delivery.into()),
            attempts: open.attempts,
            published_at: open.published_at.0,
            bytes: open.bytes,
            connection_id: open.connection_id.as_ref().map(ToString::to_string),
            state: Some(state),
        }
    }
}

impl TryFrom<stored::OpenMessage> for OpenMessage {
    type Error = RecordError;

    fn try_from(open: stored::OpenMessage) -> Result<Self, RecordError> {
        let state = match open
            .state
            .ok_or(RecordError::Invalid("state of an open message"))?
        {
            stored::open_message::State::LeasedUntil(until) => {
                OpenState::Leased { until: Time(until) }
            }
            stored::open_message::State::BackoffUntil(until) => {
                OpenState::Backoff { until: Time(until) }
            }
            stored::open_message::State::Dead(reason) => {
                OpenState::Dead(DeadReason::from_stored(reason)?)
            }
        };
        Ok(Self {
            delivery: decode_delivery_id(open.delivery)?,
            attempts: open.attempts,
            published_at: Time(open.published_at),
            bytes: open.bytes,
            connection_id: open.connection_id.as_deref().map(ConnectionId::new),
            state,
        })
    }
}

impl From<&Worker> for stored::Worker {
    fn from(
        &Worker {
            joined,
            boot,
            ref connection_id,
            credit,
            bytes_max,
        }: &Worker,
    ) -> Self {
        let (boot_high, boot_low) = split_u128(boot.0);
        let connection_id = connection_id.as_ref().map(ToString::to_string);
        Self {
            joined: joined.0,
            boot_high,
            boot_low,
            connection_id,
            credit,
            bytes_max,
        }
    }
}

impl From<stored::Worker> for Worker {
    fn from(worker: stored::Worker) -> Self {
        Self {
            joined: Offset(worker.joined),
            boot: BootId(join_u128(worker.boot_high, worker.boot_low)),
            connection_id: worker.connection_id.as_deref().map(ConnectionId::new),
            credit: worker.credit,
            bytes_max: worker.bytes_max,
        }
    }
}
