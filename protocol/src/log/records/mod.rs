//! The records of a hub's log.

use super::{
    BootId, Fingerprint, HandlerReply, HandlerState, Heartbeat, IdempotencyKey, NodeGone, NodeStarted,
    Offset, Refusal, Release, Selection, SessionIdentity, Time,
};
use crate::wire::{AckId, ConnectionId, GroupName, Metadata, Payload, SequenceId, Subprotocol, UserId};

/// One change to shared state. It takes effect when it is read back from the log with its offset.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// The key that identifies duplicates of this record (R8).
    pub key: Key,
    /// The proposer's timestamp. It never decreases among the records of one shard and boot.
    pub time: Time,
    /// An ack floor for the record's session: its client needs no message up to this sequence id (R14).
    pub sequence_ack: Option<SequenceId>,
    /// The change itself.
    pub body: Body,
}

/// Identifies a record, so that the fold can ignore duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// Identifies the append. A retried append has the same value.
    pub append: AppendKey,
    /// Identifies the client's request, if it had an ack id. A resent request has the same value.
    pub ack: Option<AckKey>,
    /// Identifies the application's request, if it had an id. A retried request has the same value.
    pub request: Option<IdempotencyKey>,
}

/// Identifies a client request with an ack id. Unique within the record's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckKey {
    /// The id that the client gave the request.
    pub ack_id: AckId,
    /// Distinguishes a resent request from a different request with the same id.
    pub fingerprint: Fingerprint,
}

/// Identifies an append by boot, shard and counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendKey {
    /// The proposing boot.
    pub boot: BootId,
    /// The proposing shard.
    pub shard: u16,
    /// A counter that is unique within that boot and shard.
    pub counter: u64,
    /// All lower counters were resolved when this record was proposed. A later record with a lower counter is
    /// therefore a duplicate, which limits what the fold must remember.
    pub resolved_below: u64,
}

/// The change that a record describes.
#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    /// The gateway started. Ends the sessions of earlier boots that are not reliable and detaches the others.
    Booted {
        /// If true, the application is notified of each session that ends.
        notify_disconnected: bool,
        /// If true, all sessions end: the log was restored from a backup, and they may have continued
        /// elsewhere (R12).
        ends_all_sessions: bool,
    },
    /// A session starts.
    Opened(Opened),
    /// A session joins groups.
    Joined {
        /// The session.
        connection_id: ConnectionId,
        /// The groups to join, at least one.
        groups: Vec<GroupName>,
    },
    /// A session leaves groups.
    Left {
        /// The session.
        connection_id: ConnectionId,
        /// The groups to leave, at least one.
        groups: Vec<GroupName>,
    },
    /// A message is published.
    Published(Published),
    /// A session is granted a permission for a group.
    Granted {
        /// The session.
        connection_id: ConnectionId,
        /// The granted permission.
        permission: Permission,
        /// The exact group name, not a pattern.
        group: GroupName,
    },
    /// A session loses a permission for a group.
    Revoked {
        /// The session.
        connection_id: ConnectionId,
        /// The revoked permission.
        permission: Permission,
        /// The exact group name, not a pattern.
        group: GroupName,
    },
    /// A session ends permanently.
    Ended {
        /// The session.
        connection_id: ConnectionId,
        /// The reason for the end.
        reason: EndReason,
        /// The number of the `disconnected_number` event, if the application is to be notified.
        disconnected_number: Option<u64>,
        /// If set, the record takes effect only if the session's latest attachment is still at this offset.
        /// Used in a shared log, where a resume on another gateway may overtake the end.
        attach_offset: Option<Offset>,
    },
    /// The application sends a message.
    Sent(Sent),
    /// The application adds sessions to groups.
    Added {
        /// The sessions.
        selection: Selection,
        /// The groups to join, at least one.
        groups: Vec<GroupName>,
    },
    /// The application removes sessions from groups.
    Removed {
        /// The sessions.
        selection: Selection,
        /// The groups to leave. Empty means all groups.
        groups: Vec<GroupName>,
    },
    /// The application ends sessions permanently.
    Closed {
        /// The sessions.
        selection: Selection,
        /// The reason sent to the clients. May be empty.
        reason: String,
        /// If true, the application is notified of each session that ends.
        notify_disconnected: bool,
    },
    /// An event handler has handled a user event of a session.
    Handled {
        /// The session.
        connection_id: ConnectionId,
        /// The handler's reply to the session, if any.
        reply: Option<HandlerReply>,
        /// The session's new connection state. `None` leaves it unchanged.
        state: Option<HandlerState>,
    },
    /// The ack floors of sessions advance (R14).
    Acked {
        /// The new ack floors, at least one, sorted by session.
        ack_floors: Vec<AckFloor>,
    },
    /// The application has been notified that sessions have ended.
    Notified {
        /// The sessions, at least one.
        connection_ids: Vec<ConnectionId>,
    },
    /// A gateway's boot joins the shared log.
    NodeStarted(NodeStarted),
    /// A gateway's boot is gone.
    NodeGone(NodeGone),
    /// A gateway's heartbeat. It appears only in the cluster's log, never in a hub's log.
    Heartbeat(Box<Heartbeat>),
    /// The proposer becomes a session's holder. Ignored if the session does not exist or cannot be resumed
    /// with this subprotocol.
    Attached {
        /// The session.
        connection_id: ConnectionId,
        /// The new socket's subprotocol, which must match the session's.
        subprotocol: Subprotocol,
    },
    /// The proposer gives up ownership of sessions. It has nothing in flight for them.
    Released {
        /// The released sessions, at least one.
        releases: Vec<Release>,
    },
    /// A repeatable application request was refused. The only effect is that a retry gets the same refusal.
    Refused(Refusal),
}

/// A session's ack floor: every message up to this sequence id was acknowledged, or expired before it was
/// sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AckFloor {
    /// The session's number: the offset of its `Opened` record.
    pub session: Offset,
    /// The sequence id just before the session's first unacknowledged message.
    pub sequence_id: SequenceId,
}

/// The initial state of a session. It includes the limits that the fold depends on, so that a configuration
/// change never changes the meaning of an old log.
#[derive(Debug, Clone, PartialEq)]
pub struct Opened {
    /// The session's identity.
    pub identity: SessionIdentity,
    /// The roles, as written in the access token.
    pub roles: Vec<String>,
    /// The session's initial groups.
    pub groups: Vec<GroupName>,
    /// The maximum number of executed ack ids that the session remembers.
    pub ack_window_size: u32,
    /// The time that the session waits for its client while detached, in seconds.
    pub retention_seconds: u32,
    /// The connection state set by the application's `connect` handler.
    pub state: Option<HandlerState>,
}

/// A message published to groups.
#[derive(Debug, Clone, PartialEq)]
pub struct Published {
    /// The publishing session; none when the application publishes.
    pub publisher: Option<ConnectionId>,
    /// The publisher's user.
    pub user_id: Option<UserId>,
    /// The receiving groups. A session in several of them receives the message once per group.
    pub groups: Vec<GroupName>,
    /// If true, the publishing session does not receive the message.
    pub no_echo: bool,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    pub ttl_seconds: u16,
    /// The message's payload.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

/// A message sent by the application.
#[derive(Debug, Clone, PartialEq)]
pub struct Sent {
    /// The receiving sessions.
    pub selection: Selection,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    pub ttl_seconds: u16,
    /// The message's payload.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

/// An operation that a session may be allowed to perform on a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permission {
    /// Joining and leaving the group.
    JoinLeaveGroup,
    /// Publishing to the group.
    SendToGroup,
}

/// The reason a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    /// The client closed the session, or a session that is not reliable lost its socket.
    ClientClosed,
    /// The client violated the protocol, or a request failed in a way that can only be reported by closing.
    ProtocolViolation,
    /// The outbox exceeded its limits.
    OutboxFull,
    /// The client did not resume within the retention period.
    Expired,
    /// The session was evicted because the process was over its memory budget (R9).
    Evicted,
    /// The application closed the session.
    ClosedByApplication,
    /// The gateway stopped, and its log does not outlive the process.
    Stopped,
}

impl Body {
    /// Returns the bytes of payload and metadata of a `Published` or `Sent` record, or `None` for other
    /// records.
    pub fn message_bytes(&self) -> Option<usize> {
        match self {
            Self::Published(Published { payload, metadata, .. })
            | Self::Sent(Sent { payload, metadata, .. }) => Some(payload.bytes.len() + metadata.bytes()),
            _ => None,
        }
    }

    /// Returns true for the records that a full store must still accept: those that start a gateway, end
    /// sessions, revoke permissions or free messages.
    pub fn is_essential(&self) -> bool {
        matches!(
            self,
            Self::Booted { .. }
                | Self::Ended { .. }
                | Self::Closed { .. }
                | Self::Revoked { .. }
                | Self::Acked { .. }
                | Self::Notified { .. }
        )
    }

    /// Returns the reason in a `Refused` record, or `None` for other records.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused(refusal) => Some(*refusal),
            _ => None,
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
            | Self::NodeStarted(_)
            | Self::NodeGone(_)
            | Self::Heartbeat(_)
            | Self::Released { .. }
            | Self::Refused(_) => None,
            Self::Opened(opened) => Some(&opened.identity.connection_id),
            Self::Published(published) => published.publisher.as_ref(),
            Self::Joined { connection_id, .. }
            | Self::Left { connection_id, .. }
            | Self::Granted { connection_id, .. }
            | Self::Revoked { connection_id, .. }
            | Self::Handled { connection_id, .. }
            | Self::Attached { connection_id, .. }
            | Self::Ended { connection_id, .. } => Some(connection_id),
        }
    }
}
