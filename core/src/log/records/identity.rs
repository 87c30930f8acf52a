//! The identity of a session.

use std::num::{NonZeroU32, NonZeroU64};

use minicbor::{Decode, Encode};

use super::hash::strong_hash;
use crate::cbor;
use crate::wire::{ConnectionId, Downstream, ReconnectionToken, Subprotocol, UserId};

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
    pub custom_subprotocol: Option<Box<str>>,
    /// The address that the session was opened from, if it has no user.
    #[n(4)]
    pub address: Option<AddressTag>,
    /// True if the session is left out of presence, because it was opened with [`SessionIdentity::HIDDEN_ROLE`]. Since
    /// version 2.
    #[cbor(n(5), skip_if = "cbor::is_false")]
    pub is_hidden: bool,
}

impl SessionIdentity {
    /// The role that keeps a session out of presence.
    pub const HIDDEN_ROLE: &str = "oncewire.hidden";

    /// Returns a further `connected` frame for the session, which gives its client `token`.
    pub fn connected_again(&self, token: ReconnectionToken) -> Downstream {
        Downstream::Connected {
            connection_id: self.connection_id.clone(),
            user_id: self.user_id.clone(),
            reconnection_token: Some(token),
            position: None,
            message_bytes_max: None,
            groups: None,
        }
    }
}

/// A keyed hash of a client's network address. It shows who shares an address, so it must never be sent to a client or
/// an event handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct AddressTag(pub NonZeroU32);

impl AddressTag {
    /// Returns the tag for a hash. The hash 0 shares the tag of `u32::MAX`, so that an `Option` of a tag needs no more room.
    pub fn new(hash: u32) -> Self {
        Self(NonZeroU32::new(hash).unwrap_or(NonZeroU32::MAX))
    }
}

/// The hash of a client's user, and of the random id by which it names itself in all of its sessions, with
/// `oncewire_client`. History keeps it with the client's `noEcho` messages, so that a continuation can leave them out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct ClientKey(NonZeroU64);

impl ClientKey {
    /// Returns the key of a client's id, in a session of `user_id`. Another user who learns the id can't get the same key.
    pub fn of(user_id: Option<&UserId>, id: &str) -> Self {
        let input = match user_id.map(UserId::as_str) {
            Some(user) => format!("{}:{user}{id}", user.len()),
            None => format!(":{id}"),
        };
        Self(NonZeroU64::MIN | strong_hash(input.as_bytes()) as u64)
    }
}
