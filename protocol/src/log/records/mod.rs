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
//! Each family of records has one file with its types and size estimates. To add a record, add it to
//! its family and to [`Body`]. The compiler then reports every match that must handle it.

#![deny(
    clippy::wildcard_enum_match_arm,
    reason = "a new record must not get a default by accident"
)]

mod ack_floor;
mod cluster;
mod fingerprint;
mod idempotency_key;
mod identity;
mod key;
mod message;
mod presence;
mod producer;
mod report;
mod rewind;
mod rules;
mod selection;
mod session;
mod size;
mod stream;
mod subscription;
#[cfg(test)]
mod tests;
mod transaction;
mod webhook;

pub use ack_floor::AckFloor;
pub(super) use cluster::decode_record_version;
pub use cluster::{
    HealthStatus, Heartbeat, NodeGone, NodeName, NodeNameError, NodeStarted, NodeStatus, Release,
};
pub use fingerprint::Fingerprint;
pub use idempotency_key::{IdempotencyKey, Refusal, RequestDigest, RequestParts};
pub use identity::SessionIdentity;
pub use key::{AckKey, AppendKey, Key};
pub use message::{Published, Sent};
pub use presence::{
    NotificationKey, NotificationsSent, PresenceKind, PresenceMessage, PresenceNotification,
};
pub use producer::{Producer, ProducerEpoch, ProducerName};
pub use report::{Confirmation, Report};
pub use rewind::{RewindPlan, RewindStart};
pub use rules::{
    HistoryRule, LogRetention, MessageIdRules, PresenceEventRule, PresenceRule, Rules,
};
pub use selection::{Audience, Selection};
pub use session::{EndReason, Opened, Permission, TokenExpiry};
pub use stream::{EndedStream, OpenStream, OpenStreamsById, Stream, StreamChange, Streamed};
pub use subscription::{
    Advanced, Assigned, BacklogPolicy, DELAY_SECONDS_MAX, DeliveryId, QueuedMessage, Settlement,
    SettlementError, SubscriptionChange, SubscriptionError, SubscriptionSettings,
    SubscriptionStart, WorkerChange,
};
pub use transaction::{Transaction, TransactionItem};
pub use webhook::{Disconnected, EventId, EventSubject, HandlerReply, HandlerState, Invoked};

use std::sync::Arc;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{Offset, Time};
use crate::cbor;
use crate::wire::{ConnectionId, GroupName, SequenceId, Subprotocol, allocation_bytes};
use size::Size;

/// The version of the records that this build reads and writes.
pub const RECORD_VERSION: u8 = 1;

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
    /// * A record that publishes is ignored if this is set and is not the producer's current epoch.
    /// * On an `Opened` record, this is the epoch that all of the session's later publishes will present.
    #[n(3)]
    pub producer: Option<ProducerEpoch>,
    /// The change itself.
    #[n(4)]
    pub body: Body,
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
        out.push(RECORD_VERSION);
        cbor::append(self, out);
    }

    /// Decodes a record. The payload is copied, so a message that stays in memory does not keep the whole
    /// buffer alive.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (&version, encoded) = bytes.split_first().ok_or(RecordError::Empty)?;
        if version != RECORD_VERSION {
            return Err(RecordError::UnknownVersion(version));
        }
        cbor::decode_all(encoded).map_err(|error| RecordError::Damaged(error.to_string()))
    }

    /// Returns the approximate encoded size in bytes, without encoding the record.
    pub fn encoded_bytes(&self) -> usize {
        size::ENCODED_RECORD_BYTES + self.body.size().encoded
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        allocation_bytes(size_of::<Self>()) + self.body.size().memory
    }
}

/// The change that a record describes.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum Body {
    /// A gateway started on a log that is not shared. Reliable sessions pass to the new boot without a
    /// socket, and all other sessions end.
    #[n(0)]
    Booted {
        /// If true, the application is notified of each session that ends.
        #[n(0)]
        notify_disconnected: bool,
        /// If true, reliable sessions end too. Set when the log was restored from a backup, because their
        /// clients may have received messages that the restored log lacks (R12).
        #[n(1)]
        ends_all_sessions: bool,
        /// The *downtime*: the time from the log's previous record to the start of the process, by the wall
        /// clock, in milliseconds.
        ///
        /// A long downtime may only mean that the wall clock has jumped. So the fold leaves it out of the
        /// ages of remembered requests, message ids, leases and subscriptions' messages, which then expire
        /// that much later.
        #[n(2)]
        downtime_ms: u64,
        /// Set if the log was restored from a backup, which gives it a new epoch: the upper 64 bits of the
        /// old epoch. The delivery ids of messages that were published before this record keep starting with
        /// this value, so that workers still recognise the messages that they have processed.
        #[n(3)]
        ended_epoch_prefix: Option<u64>,
    },
    /// A session starts.
    #[n(1)]
    Opened(#[n(0)] Opened),
    /// A session joins groups.
    #[n(2)]
    Joined {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The groups to join, at least one.
        #[n(1)]
        groups: Vec<GroupName>,
        /// Selects the earlier messages to deliver from the groups' history. `None` if no group keeps any.
        #[cbor(n(2), decode_with = "cbor::strict")]
        rewind: Option<Box<RewindPlan>>,
    },
    /// A session leaves groups.
    #[n(3)]
    Left {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The groups to leave, at least one.
        #[n(1)]
        groups: Vec<GroupName>,
    },
    /// A client publishes a message.
    #[n(4)]
    Published(#[n(0)] Published),
    /// A session is granted a permission for a group.
    #[n(5)]
    Granted {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The granted permission.
        #[n(1)]
        permission: Permission,
        /// The exact group name, not a pattern.
        #[n(2)]
        group: GroupName,
    },
    /// A session loses a permission for a group.
    #[n(6)]
    Revoked {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The revoked permission.
        #[n(1)]
        permission: Permission,
        /// The exact group name, not a pattern.
        #[n(2)]
        group: GroupName,
    },
    /// A session ends permanently.
    #[n(7)]
    Ended {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The reason for the end.
        #[n(1)]
        reason: EndReason,
        /// The event number from which the id of the session's `disconnected` event is derived (see
        /// `EventId::number`). `None` if the application is not to be notified.
        #[n(2)]
        disconnected_number: Option<u64>,
        /// If set, the record takes effect only if the session's latest attachment is still at this offset.
        /// In a shared log, the client may resume on another gateway while this record is being appended. If
        /// that resume reaches the log first, the session must not end.
        #[n(3)]
        attach_offset: Option<Offset>,
    },
    /// The application sends a message.
    #[n(8)]
    Sent(#[n(0)] Sent),
    /// The application adds sessions to groups.
    #[n(9)]
    Added {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The groups to join, at least one.
        #[n(1)]
        groups: Vec<GroupName>,
        /// Selects the earlier messages to deliver from the groups' history. `None` if no group keeps any.
        #[cbor(n(2), decode_with = "cbor::strict")]
        rewind: Option<Box<RewindPlan>>,
    },
    /// The application removes sessions from groups.
    #[n(10)]
    Removed {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The groups to leave. Empty means all groups.
        #[n(1)]
        groups: Vec<GroupName>,
    },
    /// The application ends sessions permanently.
    #[n(11)]
    Closed {
        /// The sessions.
        #[n(0)]
        selection: Selection,
        /// The reason sent to the clients. May be empty.
        #[n(1)]
        reason: String,
        /// If true, the application is notified of each session that ends.
        #[n(2)]
        notify_disconnected: bool,
    },
    /// An event handler has handled a user event of a session.
    #[n(12)]
    Handled {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The handler's reply to the session, if any.
        #[cbor(n(1), decode_with = "cbor::strict")]
        reply: Option<HandlerReply>,
        /// The session's new connection state. `None` leaves it unchanged.
        #[n(2)]
        state: Option<HandlerState>,
    },
    /// The ack floors of sessions advance (R14).
    #[n(13)]
    Acked {
        /// The new ack floors, at least one, sorted by session.
        #[n(0)]
        #[cbor(encode_with = "cbor::deltas::encode")]
        #[cbor(decode_with = "ack_floor::decode_list")]
        ack_floors: Vec<AckFloor>,
    },
    /// The leader delivers presence messages, and removes the presence notifications that it has sent.
    #[n(14)]
    NotificationsSent(#[n(0)] NotificationsSent),
    /// The application has been notified that sessions have ended.
    #[n(15)]
    Notified {
        /// The sessions, at least one.
        #[n(0)]
        connection_ids: Vec<ConnectionId>,
    },
    /// A gateway's boot joins the shared log.
    #[n(16)]
    NodeStarted(#[n(0)] NodeStarted),
    /// A gateway's boot is gone.
    #[n(17)]
    NodeGone(#[n(0)] NodeGone),
    /// A gateway's heartbeat. It appears only in the separate log that a cluster keeps for heartbeats, never
    /// in a hub's log.
    #[n(18)]
    Heartbeat(#[n(0)] Box<Heartbeat>),
    /// The proposer becomes a session's holder. Ignored if the session does not exist or cannot be resumed
    /// with this subprotocol.
    #[n(19)]
    Attached {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The new socket's subprotocol, which must match the session's.
        #[n(1)]
        subprotocol: Subprotocol,
    },
    /// The proposer releases sessions. A release has one of two meanings:
    ///
    /// * The session has moved to another gateway, and the proposer has no records in flight for it any more.
    ///   The new holder becomes the session's owner (R7).
    /// * The session has not moved. The proposer remains its holder and owner, and only tells the other
    ///   gateways that the session has lost its socket.
    #[n(20)]
    Released {
        /// The released sessions, at least one.
        #[cbor(n(0), decode_with = "cluster::decode_releases")]
        releases: Vec<Release>,
    },
    /// A repeatable application request was refused. The only effect is that a retry gets the same refusal.
    #[n(21)]
    Refused(#[n(0)] Refusal),
    /// The hub's rules are replaced.
    #[n(22)]
    Configured {
        /// The new rules.
        #[n(0)]
        rules: Rules,
        /// The offset of the latest `Configured` record that the proposer has seen, if any. If the log has a
        /// later one, this record is ignored, so nobody replaces rules that they have not seen.
        #[n(1)]
        previous: Option<Offset>,
    },
    /// The log start rises to this offset: earlier records can't be read any more, and may be trimmed. The
    /// log start never falls, and never rises past the oldest message that a subscription needs.
    #[n(23)]
    LogStart(#[n(0)] Offset),
    /// A producer starts a new epoch, or the producer is removed. The new epoch is this record's offset.
    #[n(24)]
    Producer(#[n(0)] Producer),
    /// A gateway logs facts that only it has seen: the requests whose acks have reached their clients, and
    /// the number of duplicate requests that it has answered without appending a record.
    #[n(25)]
    Report(#[n(0)] Report),
    /// The retry guard has recognised a request as a retry under a new ack id. The request is not executed
    /// again.
    #[n(26)]
    RetrySuppressed {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The offset of the original request's record.
        #[n(1)]
        original: Offset,
    },
    /// An event handler has answered an invocation.
    #[n(27)]
    Invoked(#[n(0)] Invoked),
    /// A client or the application does any of the following, all or nothing:
    ///
    /// * It publishes messages.
    /// * It acknowledges the messages that it has received, up to a sequence id. Only a client can do this.
    /// * It settles leases.
    ///
    /// The leader also uses this record to publish a subscription's dead letters.
    #[n(28)]
    Transaction(#[n(0)] Transaction),
    /// The application deletes a group's history.
    #[n(29)]
    HistoryDeleted(#[n(0)] GroupName),
    /// A session's stream starts, gets parts, or ends.
    #[n(30)]
    Streamed(#[n(0)] Streamed),
    /// The application creates, changes or deletes a subscription.
    #[n(31)]
    Subscription(#[n(0)] Box<SubscriptionChange>),
    /// A worker joins or leaves a subscription.
    #[n(32)]
    Worker(#[n(0)] WorkerChange),
    /// The leader offers messages to a subscription's workers.
    #[n(33)]
    Assigned(#[n(0)] Box<Assigned>),
    /// The leader ends a subscription's leases that have run out, removes messages that no worker will get,
    /// and moves the subscription's cursor.
    #[n(34)]
    Advanced(#[n(0)] Box<Advanced>),
}

/// The properties of a kind of record that code outside the fold needs. See [`Body::info`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyInfo {
    /// The plural name of this kind of record, as shown to operators.
    pub name: &'static str,
    /// The class that determines whether a full log still accepts the record.
    pub class: ReserveClass,
}

/// Determines whether a full log still accepts a record. The *reserve* is space beyond the log's size limit
/// that only some records may use. The higher a record's class, the more the log may grow before the record
/// is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReserveClass {
    /// Refused when the log is full.
    Ordinary,
    /// May use half of the reserve. Such a record delivers or settles a subscription's messages, or adds a
    /// worker. Without these records, a backlog that fills the log could never shrink.
    Worker,
    /// May use all of the reserve. Such a record does one of the following:
    ///
    /// * It starts a gateway that is not in a cluster.
    /// * It ends or moves sessions, ends a stream, removes a worker, or revokes a permission.
    /// * It changes the hub's rules, producers or subscriptions.
    /// * It reports the requests whose acks have reached their clients.
    /// * It frees space, as an ack floor or a new log start does.
    Essential,
    /// Exempt from the log's size limit. Such a record changes which gateways share the log. Without it, the
    /// hub might never again get a leader to trim the log.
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
    /// Returns the record's name, and its treatment when the log is full.
    #[inline]
    pub fn info(&self) -> BodyInfo {
        use ReserveClass::{Essential, Ordinary, Unconditional, Worker};
        let (name, class) = match self {
            Self::Booted { .. } => ("boots", Essential),
            Self::Opened(_) => ("sessions opened", Ordinary),
            Self::Joined { .. } => ("joins", Ordinary),
            Self::Left { .. } => ("leaves", Ordinary),
            Self::Published(_) => ("publishes", Ordinary),
            Self::Granted { .. } => ("permissions granted", Ordinary),
            Self::Revoked { .. } => ("permissions revoked", Essential),
            Self::Ended { .. } => ("sessions ended", Essential),
            Self::Sent(_) => ("application messages", Ordinary),
            Self::Added { .. } => ("additions to groups", Ordinary),
            Self::Removed { .. } => ("removals from groups", Ordinary),
            Self::Closed { .. } => ("closes by the application", Essential),
            Self::Handled { .. } => ("events handled", Ordinary),
            Self::Acked { .. } => ("sequence acks", Essential),
            Self::Notified { .. } => ("disconnect notifications", Essential),
            Self::NotificationsSent(sent) if sent.messages.is_empty() => {
                ("presence notifications", Essential)
            }
            Self::NotificationsSent(_) => ("presence notifications", Ordinary),
            Self::NodeStarted(_) => ("gateways started", Unconditional),
            Self::NodeGone(_) => ("gateways gone", Unconditional),
            Self::Heartbeat(_) => ("heartbeats", Ordinary),
            Self::Attached { .. } => ("sessions attached", Essential),
            Self::Released { .. } => ("sessions released", Essential),
            Self::Refused(_) => ("refused requests", Ordinary),
            Self::Configured { .. } => ("changes of rules", Essential),
            Self::LogStart(_) => ("log starts", Essential),
            Self::Producer(_) => ("producer epochs", Essential),
            Self::Report(_) => ("reports", Essential),
            Self::RetrySuppressed { .. } => ("retries suppressed", Ordinary),
            Self::Invoked(_) => ("invocations", Ordinary),
            Self::Transaction(Transaction {
                settlements,
                advanced: None,
                ..
            }) if settlements.is_empty() => ("transactions", Ordinary),
            Self::Transaction(_) => ("settlements and dead letters", Worker),
            Self::HistoryDeleted(_) => ("deletions of history", Essential),
            Self::Streamed(streamed) if streamed.is_end() => ("stream ends", Essential),
            Self::Streamed(_) => ("stream starts and parts", Ordinary),
            Self::Subscription(_) => ("changes of subscriptions", Essential),
            Self::Worker(WorkerChange::Join { .. }) => ("workers joined", Worker),
            Self::Worker(_) => ("workers left", Essential),
            Self::Assigned(_) => ("deliveries to workers", Worker),
            Self::Advanced(_) => ("advances of subscriptions", Essential),
        };
        BodyInfo { name, class }
    }

    /// Returns true if the record may use all of a full log's reserve. See [`ReserveClass`].
    pub fn is_essential(&self) -> bool {
        self.info().class >= ReserveClass::Essential
    }

    /// Returns the number of messages that the record publishes, and the size of their payloads and metadata
    /// in bytes. Returns `Some` for every `Published`, `Sent`, `Transaction` and `Streamed` record, even one
    /// without messages, and `None` for other records.
    #[inline]
    pub fn published(&self) -> Option<(usize, usize)> {
        match self {
            Self::Published(published) => {
                Some((1, published.payload.content_bytes(&published.metadata)))
            }
            Self::Sent(sent) => Some((1, sent.content_bytes())),
            Self::Transaction(Transaction { items, .. }) => Some((
                items.len(),
                items.iter().map(|item| item.message.content_bytes()).sum(),
            )),
            Self::Streamed(streamed) => Some((streamed.message_count(), streamed.content_bytes())),
            Self::Booted { .. }
            | Self::Opened(_)
            | Self::Joined { .. }
            | Self::Left { .. }
            | Self::Granted { .. }
            | Self::Revoked { .. }
            | Self::Ended { .. }
            | Self::Added { .. }
            | Self::Removed { .. }
            | Self::Closed { .. }
            | Self::Handled { .. }
            | Self::Acked { .. }
            | Self::Notified { .. }
            | Self::NotificationsSent(_)
            | Self::NodeStarted(_)
            | Self::NodeGone(_)
            | Self::Heartbeat(_)
            | Self::Attached { .. }
            | Self::Released { .. }
            | Self::Refused(_)
            | Self::HistoryDeleted(_)
            | Self::Configured { .. }
            | Self::LogStart(_)
            | Self::Producer(_)
            | Self::Report(_)
            | Self::RetrySuppressed { .. }
            | Self::Subscription(_)
            | Self::Worker(_)
            | Self::Assigned(_)
            | Self::Advanced(_)
            | Self::Invoked(_) => None,
        }
    }

    /// Returns the rewind of a record that makes sessions join groups, and those groups. Returns `None` if
    /// the record has no rewind.
    #[inline]
    pub fn rewind(&self) -> Option<(&RewindPlan, &[GroupName])> {
        let (Self::Opened(Opened { rewind, groups, .. })
        | Self::Joined { rewind, groups, .. }
        | Self::Added { rewind, groups, .. }) = self
        else {
            return None;
        };
        Some((rewind.as_deref()?, groups))
    }

    /// Returns the reason in a `Refused` record, or `None` for other records.
    pub fn refusal(&self) -> Option<Refusal> {
        if let Self::Refused(refusal) = self {
            Some(*refusal)
        } else {
            None
        }
    }

    /// Returns the session that the record belongs to, or `None` if it concerns the hub or several sessions.
    pub fn connection_id(&self) -> Option<&ConnectionId> {
        match self {
            Self::Booted { .. }
            | Self::Sent(_)
            | Self::Added { .. }
            | Self::Removed { .. }
            | Self::Closed { .. }
            | Self::Acked { .. }
            | Self::Notified { .. }
            | Self::NotificationsSent(_)
            | Self::NodeStarted(_)
            | Self::NodeGone(_)
            | Self::Heartbeat(_)
            | Self::Released { .. }
            | Self::Refused(_)
            | Self::HistoryDeleted(_)
            | Self::Configured { .. }
            | Self::LogStart(_)
            | Self::Producer(_)
            | Self::Subscription(_)
            | Self::Assigned(_)
            | Self::Advanced(_)
            | Self::Report(_) => None,
            Self::Worker(change) => change.connection_id(),
            Self::Transaction(transaction) => transaction.publisher.as_ref(),
            Self::Streamed(streamed) => Some(&streamed.stream.connection_id),
            Self::Opened(opened) => Some(&opened.identity.connection_id),
            Self::Published(published) => published.publisher.as_ref(),
            Self::Joined { connection_id, .. }
            | Self::Left { connection_id, .. }
            | Self::Granted { connection_id, .. }
            | Self::Revoked { connection_id, .. }
            | Self::Handled { connection_id, .. }
            | Self::Attached { connection_id, .. }
            | Self::RetrySuppressed { connection_id, .. }
            | Self::Invoked(Invoked { connection_id, .. })
            | Self::Ended { connection_id, .. } => Some(connection_id),
        }
    }

    /// Returns the approximate encoded size in bytes, without encoding the body.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.size().encoded
    }

    fn size(&self) -> Size {
        match self {
            Self::Booted { .. } | Self::NodeGone(_) | Self::Refused(_) => Size::default(),
            Self::Opened(opened) => opened.size(),
            Self::Joined {
                connection_id,
                groups,
                ..
            }
            | Self::Left {
                connection_id,
                groups,
            } => Size::of(connection_id.as_str()).add_groups(groups),
            Self::Published(published) => published.size(),
            Self::Granted {
                connection_id,
                group,
                ..
            }
            | Self::Revoked {
                connection_id,
                group,
                ..
            } => Size::of(connection_id.as_str()).add_text(group.as_str()),
            Self::Ended { connection_id, .. } | Self::Attached { connection_id, .. } => {
                Size::of(connection_id.as_str())
            }
            Self::Sent(sent) => sent.size(),
            Self::Added {
                selection, groups, ..
            }
            | Self::Removed { selection, groups } => selection.size().add_groups(groups),
            Self::Closed {
                selection, reason, ..
            } => selection.size().add_text(reason),
            Self::Handled {
                connection_id,
                reply,
                state,
            } => webhook::handled_size(connection_id, reply.as_ref(), state.as_ref()),
            Self::Acked { ack_floors } => ack_floor::ack_floors_size(ack_floors),
            Self::Notified { connection_ids } => Size::default().add_connection_ids(connection_ids),
            Self::NotificationsSent(sent) => sent.size(),
            Self::NodeStarted(started) => Size::of(started.node.as_str()),
            Self::Heartbeat(heartbeat) => heartbeat.size(),
            Self::Released { releases } => cluster::releases_size(releases),
            Self::LogStart(_) | Self::Producer(_) => Size::default(),
            Self::Configured { rules, .. } => Size::default().add_field(cbor::to_vec(rules).len()),
            Self::Report(report) => {
                Size::default().add_field(size_of_val(report.confirmations.as_slice()))
            }
            Self::RetrySuppressed { connection_id, .. } => Size::of(connection_id.as_str()),
            Self::Invoked(Invoked {
                connection_id,
                reply,
                state,
                ..
            }) => webhook::handled_size(connection_id, reply.as_ref(), state.as_ref()),
            Self::Transaction(transaction) => transaction.size(),
            Self::HistoryDeleted(group) => Size::of(group.as_str()),
            Self::Streamed(streamed) => streamed.size(),
            Self::Subscription(change) => change.size(),
            Self::Worker(change) => change.size(),
            Self::Assigned(assigned) => assigned.size(),
            Self::Advanced(advanced) => advanced.add_size(Size::default()),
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
