//! The identity of a session.

use crate::wire::{ConnectionId, Subprotocol, UserId};

/// The attributes of a session that never change. Used in records, checkpoints and events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionIdentity {
    /// The session's id.
    pub connection_id: ConnectionId,
    /// The session's user, if any.
    pub user_id: Option<UserId>,
    /// The subprotocol of the session's sockets.
    pub subprotocol: Subprotocol,
    /// The negotiated subprotocol name, if the gateway does not implement it. The session is then a raw one.
    pub custom_subprotocol: Option<String>,
}
