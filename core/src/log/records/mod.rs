//! The records of a hub's log, and their stable encoding.
//!
//! ```text
//! byte 0     format version
//! byte 1..   the `Record`, as CBOR
//! ```
//!
//! Decoding fails on an unknown version, body or enum value. Such a record must not be skipped, because
//! sequence ids depend on every record.
//!
//! Records come in families, such as [`SessionRecord`]. Each family has one file, with its enum and that
//! enum's `info` and `size`.

mod ack;
mod backlog;
mod cluster;
mod command;
mod fingerprint;
mod group_states;
mod hash;
mod history;
mod idempotency_key;
mod identity;
mod key;
mod message;
mod presence;
mod producer;
mod queued_message;
mod report;
mod rewind;
mod rules;
mod selection;
mod send;
mod session;
mod size;
mod stream;
mod subscription;
#[cfg(test)]
mod tests;
mod token;
mod transaction;
mod webhook;

pub use ack::{AckFloor, AckRecord};
pub use backlog::{
    Checked, ENCODED_EXTENT_BYTES, Import, Loss, MessageState, NewPage, Paged, PurgeTarget, Purged,
    Replayed,
};
pub(super) use cluster::decode_record_version;
pub use cluster::{
    ClusterRecord, Handoff, HealthStatus, Heartbeat, NodeGone, NodeName, NodeNameError,
    NodeStarted, NodeStatus,
};
pub use command::CommandRecord;
pub use fingerprint::{Fingerprint, IdentifiedMessage};
pub use group_states::{GroupStateChange, GroupStatesMessage, GroupStatesSent};
pub(crate) use hash::strong_hash;
pub use history::HistoryRecord;
pub use idempotency_key::{CommandRefusal, IdempotencyKey, RequestDigest, RequestParts};
pub use identity::{AddressTag, ClientKey, SessionIdentity};
pub use key::{AckKey, AppendKey, Key};
pub use message::{MessageRecord, Publisher};
pub use presence::{
    MemberState, NotificationKey, NotificationsSent, PresenceKind, PresenceMessage,
    PresenceNotification,
};
pub use producer::{Producer, ProducerEpoch, ProducerName};
pub(super) use queued_message::ITEM_BYTES;
pub use queued_message::{MessageKey, QueuedMessage};
pub use report::{Confirmation, FingerprintExpiry, Report};
pub use rewind::{RewindPlan, RewindStart, Seen};
pub use rules::{
    Configured, HistoryRule, LogRetention, MESSAGE_ID_KEY, MessageIdRules, PRESENCE_SUFFIX,
    PresenceEventRule, PresenceRule, Rules,
};
pub use selection::{Audience, Selection};
pub use send::{LatestPublisher, Published, Sent};
pub use session::{EndReason, Opened, Permission, SessionRecord};
pub use stream::{
    EndedStream, OpenStream, OpenStreamsById, RememberedStream, Stream, StreamChange, StreamMark,
    StreamOwner, Streamed,
};
pub use subscription::{
    Advanced, AgedMessage, Assigned, DELAY_SECONDS_MAX, DeliveryId, DeliveryRate, HeldMessage,
    OPEN_MESSAGES_MAX, Settlement, SettlementError, SubscriptionChange, SubscriptionError,
    SubscriptionRecord, SubscriptionSettings, SubscriptionStart, WorkerChange,
};
pub use token::{IssueTime, Renewal, Revocation, SessionToken, TokenStamp, UserHash};
pub use transaction::{PartSet, Transaction, TransactionItem};
pub use webhook::{
    Disconnected, EventId, EventSubject, HandlerReply, HandlerState, Invoked, WebhookRecord,
};

use std::sync::Arc;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::Time;
use crate::cbor;
use crate::wire::{AckId, ConnectionId, GroupName, SequenceId, allocation_bytes};
use size::Size;

/// The version of records and checkpoints that added `Upgraded`, `HistoryCut`, `DeadLetters`, `is_latest` and `is_hidden`.
pub const SECOND_VERSION: u8 = 2;
/// The version that added receipts for Azure's SDKs, group state, and `is_job_despite_exclusions`.
pub const THIRD_VERSION: u8 = 3;
/// The highest version of the records that this build reads and writes.
pub const RECORD_VERSION: u8 = 3;

/// The record version that every build reads.
pub const FIRST_RECORD_VERSION: u8 = 1;

/// One change to shared state. It takes effect when it is read back from the log with its offset.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Record {
    /// The key that identifies duplicates of this record (R8).
    #[n(0)]
    pub key: Key,
    /// The time at which the gateway that appends the record created it. The time never decreases among the
    /// records of one boot.
    #[n(1)]
    pub time: Time,
    /// An ack floor for the record's session: its client needs no message up to this sequence id (R14).
    #[n(2)]
    pub sequence_ack: Option<SequenceId>,
    /// The producer epoch that the publisher presents, if it publishes as a producer.
    ///
    /// * A record that publishes, settles or adds a worker is ignored if this is set and is not the producer's current epoch.
    /// * On an `Opened` record or a renewal, this is the epoch that all of the session's later publishes will present.
    #[n(3)]
    pub producer: Option<ProducerEpoch>,
    /// The change itself.
    #[n(4)]
    pub body: Body,
    /// Set on the records that a user's client asks for: a session, a renewal or a request. The record is ignored if
    /// that token has been revoked.
    #[n(5)]
    pub token: Option<TokenStamp>,
    /// On a client's publish: the ack ids of its earlier publishes that were refused, and must now stay so (R7).
    #[cbor(n(6), skip_if = "cbor::is_empty")]
    pub overtaken: Box<[AckId]>,
}

impl Record {
    /// Encodes the record as it is stored in the log.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode_to(&mut out);
        out.into()
    }

    /// Appends the encoded record to `out`.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(self.version());
        cbor::append(self, out);
    }

    /// Returns the lowest version that can express the record.
    fn version(&self) -> u8 {
        let needs_third = matches!(
            self.body,
            Body::Message(
                MessageRecord::Published(
                    Published {
                        has_receipt: true,
                        ..
                    } | Published {
                        clears_suspects: true,
                        ..
                    }
                ) | MessageRecord::Sent(Sent {
                    is_job_despite_exclusions: true,
                    ..
                })
            ) | Body::Session(SessionRecord::GroupState { .. })
                | Body::GroupStatesSent(_)
        );
        if needs_third {
            return THIRD_VERSION;
        }
        let needs_second = match &self.body {
            Body::Session(SessionRecord::Opened(opened)) => opened.identity.is_hidden,
            Body::Message(MessageRecord::Published(published)) => published.is_latest,
            Body::Message(MessageRecord::Sent(sent)) => sent.is_latest,
            Body::Cluster(record) => matches!(record, ClusterRecord::Upgraded { .. }),
            Body::History(record) => matches!(record, HistoryRecord::HistoryCut(_)),
            Body::Subscription(SubscriptionRecord::Purged(purged)) => purged.needs_second_version(),
            Body::Session(_)
            | Body::Message(_)
            | Body::Command(_)
            | Body::Webhook(_)
            | Body::Ack(_)
            | Body::Subscription(_)
            | Body::NotificationsSent(_)
            | Body::GroupStatesSent(_)
            | Body::Configured(_)
            | Body::Producer(_) => false,
        };
        if needs_second {
            SECOND_VERSION
        } else {
            FIRST_RECORD_VERSION
        }
    }

    /// Decodes a record. The payload is copied, so a message that stays in memory does not keep the whole
    /// buffer alive.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (&version, encoded) = bytes.split_first().ok_or(RecordError::Empty)?;
        if !(FIRST_RECORD_VERSION..=RECORD_VERSION).contains(&version) {
            return Err(RecordError::UnknownVersion(version));
        }
        cbor::decode_all(encoded).map_err(|error| RecordError::Damaged(error.to_string()))
    }

    /// Returns the record as it takes effect if it is a transaction of which the fold leaves out `parts`.
    pub fn without(&self, parts: PartSet) -> Self {
        let mut record = self.clone();
        if let Body::Message(MessageRecord::Transaction(transaction)) = &mut record.body {
            transaction.leave_out(parts);
        }
        record
    }

    /// Returns the approximate encoded size in bytes, without encoding the record.
    pub fn encoded_bytes(&self) -> usize {
        size::ENCODED_RECORD_BYTES + self.body.size().encoded + size_of_val(&*self.overtaken)
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        allocation_bytes(size_of::<Self>())
            + self.body.size().memory
            + size_of_val(&*self.overtaken)
    }
}

/// The change that a record describes, by family. A family of only one record has no enum.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum Body {
    /// One session starts, changes or ends.
    #[n(0)]
    Session(#[n(0)] SessionRecord),
    /// A client or the application publishes.
    #[n(1)]
    Message(#[n(0)] MessageRecord),
    /// The application changes the sessions that it selects, or is refused.
    #[n(2)]
    Command(#[n(0)] CommandRecord),
    /// A boot starts, ends or resigns, or sessions move between boots.
    #[n(3)]
    Cluster(#[n(0)] ClusterRecord),
    /// A call of an event handler has been completed.
    #[n(4)]
    Webhook(#[n(0)] WebhookRecord),
    /// Clients have sent or received acks.
    #[n(5)]
    Ack(#[n(0)] AckRecord),
    /// Old messages become unreadable.
    #[n(6)]
    History(#[n(0)] HistoryRecord),
    /// A subscription, its workers or its leases change.
    #[n(7)]
    Subscription(#[n(0)] SubscriptionRecord),
    /// The leader delivers presence messages, and removes the presence notifications that it has sent.
    #[n(8)]
    NotificationsSent(#[n(0)] NotificationsSent),
    /// The hub's rules are replaced.
    #[n(9)]
    Configured(#[n(0)] Configured),
    /// A producer starts a new epoch, or the producer is removed. The new epoch is this record's serial
    /// number.
    #[n(10)]
    Producer(#[n(0)] Producer),
    /// The leader delivers snapshots and updates of group states. Since version 3.
    #[n(11)]
    GroupStatesSent(#[n(0)] GroupStatesSent),
}

/// The properties of a record that code outside the fold needs. See [`Body::info`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyInfo<'a> {
    /// The plural name of this kind of record, as shown to operators.
    pub name: &'static str,
    /// The class that determines whether a full log still accepts the record.
    pub class: ReserveClass,
    /// The session that the record belongs to, or `None` if it concerns the hub or several sessions.
    pub session: Option<&'a ConnectionId>,
}

impl<'a> BodyInfo<'a> {
    fn new(name: &'static str, class: ReserveClass) -> Self {
        Self {
            name,
            class,
            session: None,
        }
    }

    /// Sets the record's session.
    fn of(self, session: impl Into<Option<&'a ConnectionId>>) -> Self {
        Self {
            session: session.into(),
            ..self
        }
    }
}

/// Determines whether a full log still accepts a record. The reserve is space beyond the log's size limit
/// that only some records may use. The higher a record's class, the more the log may grow before the record
/// is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReserveClass {
    /// Refused when the log is full.
    Ordinary,
    /// May use half of the reserve. Such a record delivers or settles a subscription's messages, adds a
    /// worker, or opens or renews a session that has a worker's role. Without these records, a backlog that fills the store
    /// could never shrink.
    Worker,
    /// May use all of the reserve. Such a record does one of the following:
    ///
    /// * It starts a gateway that is not in a cluster.
    /// * It ends or moves sessions, ends a stream, removes a worker, or revokes a permission or tokens.
    /// * It changes the hub's rules, producers or subscriptions.
    /// * It reports the requests whose acks have reached their clients.
    /// * It frees space, as an ack floor, a new log start, a commit of pages or a purge does.
    Essential,
    /// Exempt from the log's size limit. Such a record changes which gateways share or lead the log. Without
    /// it, the hub might never again get a leader to trim the log.
    Unconditional,
}

impl ReserveClass {
    /// Returns the class of an append, which is the lowest class among its records.
    #[inline]
    pub fn of_all(records: &[Arc<Record>]) -> Self {
        records
            .iter()
            .map(|record| record.body.info().class)
            .min()
            .unwrap_or(Self::Unconditional)
    }
}

impl Body {
    /// Returns true if the record carries its sender's producer epoch, and is ignored unless that is current.
    #[inline]
    pub fn is_fenceable(&self) -> bool {
        matches!(
            self,
            Self::Message(_)
                | Self::Subscription(SubscriptionRecord::Worker(WorkerChange::Join { .. }))
        )
    }

    /// Returns the record's name, its treatment when the log is full, and its session.
    #[inline]
    pub fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Session(record) => record.info(),
            Self::Message(record) => record.info(),
            Self::Command(record) => record.info(),
            Self::Cluster(record) => record.info(),
            Self::Webhook(record) => record.info(),
            Self::Ack(record) => record.info(),
            Self::History(record) => record.info(),
            Self::Subscription(record) => record.info(),
            Self::NotificationsSent(record) => record.info(),
            Self::GroupStatesSent(record) => record.info(),
            Self::Configured(record) => record.info(),
            Self::Producer(record) => record.info(),
        }
    }

    /// Returns true if the record may use all of a full log's reserve. See [`ReserveClass`].
    pub fn is_essential(&self) -> bool {
        self.info().class >= ReserveClass::Essential
    }

    /// Returns the number of messages that the record publishes, and the size of their payloads and metadata
    /// in bytes. Returns `Some` for every [`MessageRecord`], even one without messages, and `None` for
    /// other records.
    #[inline]
    pub fn published(&self) -> Option<(usize, usize)> {
        let Self::Message(record) = self else {
            return None;
        };
        Some(record.published())
    }

    /// Returns the rewind of a record that makes sessions join groups, and those groups. Returns `None` if
    /// the record has no rewind.
    #[inline]
    pub fn rewind(&self) -> Option<(&RewindPlan, &[GroupName])> {
        let (Self::Session(
            SessionRecord::Opened(Opened { rewind, groups, .. })
            | SessionRecord::Joined { rewind, groups, .. },
        )
        | Self::Command(CommandRecord::Added { rewind, groups, .. })) = self
        else {
            return None;
        };
        Some((rewind.as_deref()?, groups))
    }

    /// Returns the renewal in an `Attached` record, if it has one.
    #[inline]
    pub fn renewal(&self) -> Option<&Renewal> {
        let Self::Cluster(ClusterRecord::Attached { renewal, .. }) = self else {
            return None;
        };
        renewal.as_deref()
    }

    /// Returns true for an `Emptied` record.
    #[inline]
    pub fn empties_hub(&self) -> bool {
        matches!(self, Self::Command(CommandRecord::Emptied { .. }))
    }

    /// Returns true if the record passes on what a session has done, and would take effect even after that session's end.
    /// Presence messages count too. Only a gateway that has applied the session's `Opened` record proposes such a record, so
    /// the records of a session that opens after an `Emptied` record always name that one (R17).
    pub fn is_from_session(&self) -> bool {
        match self {
            Self::Session(
                SessionRecord::Joined { .. }
                | SessionRecord::Left { .. }
                | SessionRecord::GroupState { .. },
            )
            | Self::GroupStatesSent(_) => true,
            Self::Session(_) | Self::Cluster(_) => false,
            Self::NotificationsSent(sent) => !sent.removed_for_watchers.is_empty(),
            Self::Message(_)
            | Self::Command(_)
            | Self::Webhook(_)
            | Self::Ack(_)
            | Self::History(_)
            | Self::Subscription(_)
            | Self::Configured(_)
            | Self::Producer(_) => self.connection_id().is_some(),
        }
    }

    /// Returns the reason in a `Refused` record, or `None` for other records.
    pub fn refusal(&self) -> Option<CommandRefusal> {
        if let Self::Command(CommandRecord::Refused(refusal)) = self {
            Some(*refusal)
        } else {
            None
        }
    }

    /// Returns the session that the record belongs to, or `None` if it concerns the hub or several sessions.
    #[inline]
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        self.info().session
    }

    /// Returns the approximate encoded size in bytes, without encoding the body.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.size().encoded
    }

    fn size(&self) -> Size {
        match self {
            Self::Session(record) => record.size(),
            Self::Message(record) => record.size(),
            Self::Command(record) => record.size(),
            Self::Cluster(record) => record.size(),
            Self::Webhook(record) => record.size(),
            Self::Ack(record) => record.size(),
            Self::History(record) => record.size(),
            Self::Subscription(record) => record.size(),
            Self::NotificationsSent(record) => record.size(),
            Self::GroupStatesSent(record) => record.size(),
            Self::Configured(record) => record.size(),
            Self::Producer(_) => Size::default(),
        }
    }
}

/// An error from decoding a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The stored record has no bytes.
    #[error("the record is empty")]
    Empty,
    /// The format version is unknown to this build.
    #[error("record version {0} is unknown; this build reads version {RECORD_VERSION}")]
    UnknownVersion(u8),
    /// The bytes are malformed, lack a field, or contain a value that is invalid or unknown.
    #[error("the record is damaged: {0}")]
    Damaged(String),
}
