//! The identity of a session.

use minicbor::{Decode, Encode};

use crate::wire::{ConnectionId, Subprotocol, UserId};

/// The attributes of a session that never change. Used in records, checkpoints and events.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SessionIdentity {
    /// The session's id.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// The session's user, if any.
    #[n(1)]
    pub user_id: Option<UserId>,
    /// The subprotocol of the session's sockets.
    #[n(2)]
    pub subprotocol: Subprotocol,
    /// The name of the negotiated subprotocol, if it is one that the gateway does not implement. The client
    /// is then treated as a raw client.
    #[n(3)]
    pub custom_subprotocol: Option<String>,
}
