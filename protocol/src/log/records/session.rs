//! Records that start and end sessions, and change their groups and permissions. Also their conversions to
//! and from the `stored` types, which are the Protobuf messages that are written to the log.

use std::num::NonZeroU64;

use super::fields::{StoredEnum, decode_group, decode_groups, encode_names, stored_enum};
use super::size::Size;
use super::{Body, HandlerState, RecordError, RewindPlan, Selection, SessionIdentity};
use crate::log::{Offset, Time, generated as stored};
use crate::wire::{ConnectionId, GroupName, UserId};

/// The initial state of a session. It includes the limits that the fold depends on, so that a configuration
/// change never changes the meaning of an old log.
#[derive(Debug, Clone, PartialEq)]
pub struct Opened {
    /// The session's identity.
    pub identity: SessionIdentity,
    /// The *roles*, strings that grant permissions, as written in the access token or returned by the
    /// application's `connect` event handler.
    pub roles: Box<[String]>,
    /// The session's initial groups.
    pub groups: Vec<GroupName>,
    /// The maximum number of executed ack ids that the session remembers.
    pub ack_window_size: u32,
    /// The time that the session waits for its client while it has no socket, in seconds.
    pub retention_seconds: u32,
    /// The connection state set by the application's `connect` handler.
    pub state: Option<HandlerState>,
    /// Selects the messages from the initial groups' history that the session receives as it opens. `None` if
    /// it receives none.
    pub rewind: Option<Box<RewindPlan>>,
    /// Set if the session must end when its access token expires.
    pub token_expiry: Option<TokenExpiry>,
}

/// The time at which a session's access token expires, in the hub's time. It is never zero, so that
/// `Option<TokenExpiry>` takes only 8 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenExpiry(NonZeroU64);

impl TokenExpiry {
    /// Creates an expiry at `time`. Returns `None` for time 0, which is the stored value for a session that
    /// may outlive its token.
    pub fn new(time: Time) -> Option<Self> {
        NonZeroU64::new(time.0).map(Self)
    }

    /// Returns the first time at which the token is no longer valid.
    pub fn time(self) -> Time {
        Time(self.0.get())
    }
}

/// An operation that a session may be allowed to perform on a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permission {
    /// Joining and leaving the group.
    JoinLeaveGroup,
    /// Publishing to the group.
    SendToGroup,
}

stored_enum!(Permission, "permission", [JoinLeaveGroup, SendToGroup]);

/// The reason a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndReason {
    /// The client closed the session, or a session that is not reliable lost its socket.
    ClientClosed,
    /// The client violated the protocol, or a request failed in a way that can only be reported by closing
    /// the socket.
    ProtocolViolation,
    /// The outbox exceeded its limits.
    OutboxFull,
    /// The client did not resume within the retention period, or the session's [`TokenExpiry`] has passed.
    /// Also used when a session without a socket is ended early, to make room for a new session of the same
    /// user.
    Expired,
    /// The session was evicted because the process was over its memory budget (R9).
    Evicted,
    /// The application closed the session.
    ClosedByApplication,
    /// The gateway stopped, and kept its log only in memory, so the session could not be resumed.
    Stopped,
}

stored_enum!(
    EndReason,
    "reason",
    [
        ClientClosed,
        ProtocolViolation,
        OutboxFull,
        Expired,
        Evicted,
        ClosedByApplication,
        Stopped
    ]
);

impl Opened {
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
            .add_memory(size_of_val(&*self.roles));
        let size = self
            .roles
            .iter()
            .fold(size, |size, role| size.add_text(role));
        self.state
            .iter()
            .fold(size, |size, state| size.add_field(state.0.len()))
    }
}

impl From<&Opened> for stored::Opened {
    fn from(opened: &Opened) -> Self {
        Self {
            connection_id: opened.identity.connection_id.to_string(),
            user_id: opened.identity.user_id.as_ref().map(ToString::to_string),
            subprotocol: opened.identity.subprotocol.to_stored(),
            custom_subprotocol: opened.identity.custom_subprotocol.clone(),
            roles: opened.roles.to_vec(),
            groups: encode_names(&opened.groups),
            ack_window_size: opened.ack_window_size,
            retention_seconds: opened.retention_seconds,
            state: opened.state.as_ref().map(|state| state.0.clone()),
            rewind: opened.rewind.as_deref().map(stored::RewindPlan::new),
            token_expiry: opened.token_expiry.map_or(0, |expiry| expiry.time().0),
        }
    }
}

impl TryFrom<stored::Opened> for Opened {
    type Error = RecordError;

    fn try_from(opened: stored::Opened) -> Result<Self, RecordError> {
        Ok(Self {
            identity: SessionIdentity::from_stored(
                &opened.connection_id,
                opened.user_id.as_deref(),
                opened.subprotocol,
                opened.custom_subprotocol,
            )?,
            roles: opened.roles.into(),
            groups: decode_groups(&opened.groups)?,
            ack_window_size: opened.ack_window_size,
            retention_seconds: opened.retention_seconds,
            state: opened.state.map(HandlerState),
            rewind: opened.rewind.map(stored::RewindPlan::into_plan),
            token_expiry: TokenExpiry::new(Time(opened.token_expiry)),
        })
    }
}

impl stored::Membership {
    pub(super) fn new(
        connection_id: &ConnectionId,
        groups: &[GroupName],
        rewind: Option<&RewindPlan>,
    ) -> Self {
        let rewind = rewind.map(stored::RewindPlan::new);
        Self {
            connection_id: connection_id.to_string(),
            groups: encode_names(groups),
            rewind,
        }
    }

    pub(super) fn into_joined(self) -> Result<Body, RecordError> {
        let connection_id = ConnectionId::new(&self.connection_id);
        let rewind = self.rewind.map(stored::RewindPlan::into_plan);
        Ok(Body::Joined {
            connection_id,
            groups: decode_groups(&self.groups)?,
            rewind,
        })
    }

    pub(super) fn into_left(self) -> Result<Body, RecordError> {
        let connection_id = ConnectionId::new(&self.connection_id);
        Ok(Body::Left {
            connection_id,
            groups: decode_groups(&self.groups)?,
        })
    }
}

impl stored::BulkMembership {
    pub(super) fn new(
        selection: &Selection,
        groups: &[GroupName],
        rewind: Option<&RewindPlan>,
    ) -> Self {
        let rewind = rewind.map(stored::RewindPlan::new);
        Self {
            selection: Some(selection.to_stored()),
            groups: encode_names(groups),
            rewind,
        }
    }

    pub(super) fn into_added(self) -> Result<Body, RecordError> {
        let selection = Selection::from_stored(self.selection)?;
        let rewind = self.rewind.map(stored::RewindPlan::into_plan);
        Ok(Body::Added {
            selection,
            groups: decode_groups(&self.groups)?,
            rewind,
        })
    }

    pub(super) fn into_removed(self) -> Result<Body, RecordError> {
        let selection = Selection::from_stored(self.selection)?;
        Ok(Body::Removed {
            selection,
            groups: decode_groups(&self.groups)?,
        })
    }
}

impl stored::PermissionChange {
    pub(super) fn new(
        connection_id: &ConnectionId,
        permission: Permission,
        group: &GroupName,
    ) -> Self {
        let permission = permission.to_stored();
        Self {
            connection_id: connection_id.to_string(),
            permission,
            group: group.to_string(),
        }
    }

    pub(super) fn into_granted(self) -> Result<Body, RecordError> {
        let connection_id = ConnectionId::new(&self.connection_id);
        let permission = Permission::from_stored(self.permission)?;
        Ok(Body::Granted {
            connection_id,
            permission,
            group: decode_group(&self.group)?,
        })
    }

    pub(super) fn into_revoked(self) -> Result<Body, RecordError> {
        let connection_id = ConnectionId::new(&self.connection_id);
        let permission = Permission::from_stored(self.permission)?;
        Ok(Body::Revoked {
            connection_id,
            permission,
            group: decode_group(&self.group)?,
        })
    }
}

impl stored::Ended {
    pub(super) fn new(
        connection_id: &ConnectionId,
        reason: EndReason,
        disconnected_number: Option<u64>,
        attach_offset: Option<Offset>,
    ) -> Self {
        Self {
            connection_id: connection_id.to_string(),
            reason: reason.to_stored(),
            disconnected_number,
            attach_offset: attach_offset.map(|offset| offset.0),
        }
    }

    pub(super) fn into_body(self) -> Result<Body, RecordError> {
        Ok(Body::Ended {
            connection_id: ConnectionId::new(&self.connection_id),
            reason: EndReason::from_stored(self.reason)?,
            disconnected_number: self.disconnected_number,
            attach_offset: self.attach_offset.map(Offset),
        })
    }
}

impl stored::Closed {
    pub(super) fn new(selection: &Selection, reason: &str, notify_disconnected: bool) -> Self {
        Self {
            selection: Some(selection.to_stored()),
            reason: reason.to_owned(),
            notify_disconnected,
        }
    }

    pub(super) fn into_body(self) -> Result<Body, RecordError> {
        let Self {
            selection,
            reason,
            notify_disconnected,
        } = self;
        Ok(Body::Closed {
            selection: Selection::from_stored(selection)?,
            reason,
            notify_disconnected,
        })
    }
}
