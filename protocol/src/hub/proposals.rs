//! The records that a shard has *proposed*, that is, submitted for appending, other than those in a session's
//! batch of requests (R7). Each is kept until it is *resolved*: read back from the log, or known not to be
//! stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CommandId, OpenId, SessionKey};
use crate::log::{AckKey, Offset, Record};
use crate::session::{Reservation, SessionCharge, UserPermit};
use crate::wire::{ConnectionId, ReconnectionToken};

/// The unresolved proposals, by the counter in their record's key.
pub type Proposals = BTreeMap<u64, Proposal>;

/// An unresolved record that is not part of a session's batch.
#[derive(Debug)]
pub struct Proposal {
    pub record: Arc<Record>,
    pub purpose: Purpose,
    /// Set once an attempt has failed with an unknown outcome. The record may then be in the log, so a later
    /// definite failure does not resolve it.
    pub is_in_doubt: bool,
}

/// The reason for a proposal, which determines what happens when it is resolved.
#[derive(Debug)]
pub enum Purpose {
    /// Opens a session for the waiting socket `open_id`, which gets `token` in its `connected` message.
    Open { open_id: OpenId, token: Option<ReconnectionToken>, _reservation: SessionReservation },
    /// Ends a session. After a failed append, it is retried as long as the session exists.
    End(SessionKey),
    /// Makes this gateway the session's holder, or confirms the new socket of a session that it already
    /// holds. The socket, or its requests, wait for the outcome.
    Attach(ConnectionId),
    /// Executes a waiting command. `_memory` is reserved for the data that the command adds to sessions.
    Command { command: CommandId, _memory: Option<Reservation> },
    /// Stores the response to a session's invocation. The `AckKey` identifies the invocation.
    Invoke(SessionKey, AckKey),
    /// Adds the worker of a waiting pull.
    Pull(CommandId),
    /// The leader's next record for the subscription that was created at this offset. After a failed append,
    /// the leader plans again.
    Subscription(Offset),
    /// A background record. No request waits for it, but it is retried until it is stored.
    Background,
}

/// Capacity reserved for a session until its `Opened` record is resolved. Released on drop.
#[derive(Debug)]
pub struct SessionReservation {
    /// Counts the session towards the process's total while it is opening.
    pub _charge: SessionCharge,
    /// The memory for the session's initial state.
    pub _memory: Reservation,
    /// The session's place within its user's session limit, if that limit applies.
    pub _user_permit: Option<UserPermit>,
}
