//! Records that start and end sessions, and change their groups and permissions.

use minicbor::{Decode, Encode};

use super::ReserveClass::{Essential, Ordinary, Worker};
use super::size::Size;
use super::{
    BodyInfo, ClientKey, GroupStateChange, HandlerState, ReserveClass, RewindPlan, SessionIdentity,
    SessionToken,
};
use crate::cbor;
use crate::log::Offset;
use crate::wire::{ConnectionId, GroupName, Metadata, UserId};

/// A record that starts, changes or ends one session.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum SessionRecord {
    /// A session starts.
    #[n(0)]
    Opened(#[n(0)] Opened),
    /// A session joins groups.
    #[n(1)]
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
        /// The session's new state as a member of the groups. `None` leaves that as it is.
        #[n(3)]
        metadata: Option<Metadata>,
    },
    /// A session leaves groups.
    #[n(2)]
    Left {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The groups to leave, at least one.
        #[n(1)]
        groups: Vec<GroupName>,
    },
    /// A session is granted a permission for a group.
    #[n(3)]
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
    #[n(4)]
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
    /// A session ends permanently. If it has ended already, the reason `ClientClosed` drops its tombstone.
    #[n(5)]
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
        /// The reason in the close frame with which the client has ended the session, if it gave one.
        #[n(4)]
        close_reason: Option<Box<str>>,
        /// True if the session's client may have shown that the log was rolled back (R12). It then gets no tombstone.
        #[cbor(n(5), skip_if = "cbor::is_false")]
        may_show_rollback: bool,
    },
    /// A member of a watched group has been unreachable for a while, or is reachable again.
    #[n(6)]
    Away {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// True if the session is away, and false if it is back.
        #[n(1)]
        is_away: bool,
        /// The record takes effect only if the session's latest attachment is still at this offset.
        #[n(2)]
        attach_offset: Offset,
    },
    /// A session sets its state in a group, or subscribes to the group's states, or unsubscribes. Since version 3.
    #[n(7)]
    GroupState {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The group.
        #[n(1)]
        group: GroupName,
        /// What the session does.
        #[n(2)]
        change: GroupStateChange,
    },
}

impl SessionRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Opened(opened) => {
                let class = Opened::class_for(&opened.roles);
                BodyInfo::new("sessions opened", class).of(&opened.identity.connection_id)
            }
            Self::Joined { connection_id, .. } => {
                BodyInfo::new("joins", Ordinary).of(connection_id)
            }
            Self::Left { connection_id, .. } => BodyInfo::new("leaves", Ordinary).of(connection_id),
            Self::Granted { connection_id, .. } => {
                BodyInfo::new("permissions granted", Ordinary).of(connection_id)
            }
            Self::Revoked { connection_id, .. } => {
                BodyInfo::new("permissions revoked", Essential).of(connection_id)
            }
            Self::Ended { connection_id, .. } => {
                BodyInfo::new("sessions ended", Essential).of(connection_id)
            }
            Self::GroupState { connection_id, .. } => {
                BodyInfo::new("group states", Ordinary).of(connection_id)
            }
            Self::Away { connection_id, .. } => {
                BodyInfo::new("sessions away or back", Ordinary).of(connection_id)
            }
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Opened(opened) => opened.size(),
            Self::Joined {
                connection_id,
                groups,
                metadata: Some(metadata),
                ..
            } => Size::of(connection_id.as_str())
                .add_groups(groups)
                .add_metadata(metadata),
            Self::Joined {
                connection_id,
                groups,
                ..
            }
            | Self::Left {
                connection_id,
                groups,
            } => Size::of(connection_id.as_str()).add_groups(groups),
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
            Self::Ended {
                connection_id,
                close_reason,
                ..
            } => Size::of(connection_id.as_str())
                .add_text(close_reason.as_deref().unwrap_or_default()),
            Self::GroupState {
                connection_id,
                group,
                change,
            } => Size::of(connection_id.as_str())
                .add_text(group.as_str())
                .add_field(change.state_bytes()),
            Self::Away { connection_id, .. } => Size::of(connection_id.as_str()),
        }
    }
}

/// The initial state of a session. It includes the limits that the fold depends on, so that a configuration
/// change never changes the meaning of an old log.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Opened {
    /// The session's identity.
    #[n(0)]
    pub identity: SessionIdentity,
    /// The roles, strings that grant permissions, as written in the access token or returned by the
    /// application's `connect` event handler.
    #[n(1)]
    pub roles: Box<[String]>,
    /// The session's initial groups.
    #[n(2)]
    pub groups: Vec<GroupName>,
    /// The maximum number of entries for the session's executed ack ids. Each is one id, or a range of them.
    #[n(3)]
    pub ack_window_size: u32,
    /// The time that the session waits for its client while it has no socket, in seconds.
    #[n(4)]
    pub retention_seconds: u32,
    /// The connection state set by the application's `connect` handler.
    #[n(5)]
    pub state: Option<HandlerState>,
    /// Selects the messages from the initial groups' history that the session receives as it opens. `None` if
    /// it receives none.
    #[cbor(n(6), decode_with = "cbor::strict")]
    pub rewind: Option<Box<RewindPlan>>,
    /// The session's token.
    #[n(7)]
    pub token: Box<SessionToken>,
    /// True if the session is extended, and the hub had room for its tombstone when it opened.
    #[cbor(n(8), skip_if = "cbor::is_false")]
    pub gets_tombstone: bool,
    /// The session's client, if the session is extended.
    #[n(9)]
    pub client: Option<ClientKey>,
}

/// An operation that a session may be allowed to perform on a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum Permission {
    /// Joining and leaving the group.
    #[n(0)]
    JoinLeaveGroup,
    /// Publishing to the group.
    #[n(1)]
    SendToGroup,
}

/// The reason a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum EndReason {
    /// The client closed the session, or a session that can't be resumed lost its socket.
    #[n(0)]
    ClientClosed,
    /// The client violated the protocol, or a request failed in a way that can only be reported by closing
    /// the socket.
    #[n(1)]
    ProtocolViolation,
    /// The outbox exceeded its limits.
    #[n(2)]
    OutboxFull,
    /// The client did not resume within the retention period. Also used when a session without a socket is ended
    /// early, to make room for a new session of the same user.
    #[n(3)]
    Expired,
    /// The session was evicted because the process was over its memory budget (R9).
    #[n(4)]
    Evicted,
    /// The application closed the session.
    #[n(5)]
    ClosedByApplication,
    /// The gateway stopped, and kept its log only in memory, so the session could not be resumed.
    #[n(6)]
    Stopped,
    /// The session's access token has been revoked, and its client can't renew it, or has not done so in time.
    #[n(7)]
    TokenRevoked,
    /// Like `TokenRevoked`, for a token that has expired.
    #[n(8)]
    TokenExpired,
}

impl Opened {
    /// The role that lets a session work for all subscriptions. Followed by `.NAME`, it does so for one.
    pub const WORKER_ROLE: &str = "oncewire.subscribe";

    /// Returns the class of a record that gives a session these roles.
    pub(super) fn class_for(roles: &[String]) -> ReserveClass {
        let may_work = roles.iter().any(|role| {
            role.strip_prefix(Self::WORKER_ROLE)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        });
        if may_work { Worker } else { Ordinary }
    }

    /// Returns the size of the record's variable-length fields.
    pub(super) fn size(&self) -> Size {
        let SessionIdentity {
            connection_id,
            user_id,
            custom_subprotocol,
            ..
        } = &self.identity;
        let size = Size::of(connection_id.as_str())
            .add_text(user_id.as_ref().map_or("", UserId::as_str))
            .add_text(custom_subprotocol.as_deref().unwrap_or_default())
            .add_groups(&self.groups)
            .add_roles(&self.roles)
            .add_field(size_of::<SessionToken>());
        self.state
            .iter()
            .fold(size, |size, state| size.add_field(state.0.len()))
    }
}
