//! The identity of a session.

use super::RecordError;
use super::fields::StoredEnum;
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
    /// The name of the negotiated subprotocol, if it is one that the gateway does not implement. The client
    /// is then treated as a raw client.
    pub custom_subprotocol: Option<String>,
}

impl SessionIdentity {
    /// Builds an identity from its stored fields. Fails if the subprotocol is unknown.
    pub(in crate::log) fn from_stored(
        connection_id: &str,
        user_id: Option<&str>,
        subprotocol: i32,
        custom_subprotocol: Option<String>,
    ) -> Result<Self, RecordError> {
        Ok(Self {
            connection_id: ConnectionId::new(connection_id),
            user_id: user_id.map(UserId::new),
            subprotocol: Subprotocol::from_stored(subprotocol)?,
            custom_subprotocol,
        })
    }
}
