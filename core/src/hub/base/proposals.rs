//! The records that a hub has proposed, that is, submitted for appending, other than those in a session's
//! batch of requests (R7). Each is kept until it is resolved: read back from the log, or known not to be
//! stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ids::{CommandId, OpenId, SessionKey};
use crate::log::{AckKey, Offset, Record};
use crate::session::{Charge, LoadShare, SessionCharge};
use crate::wire::{ConnectionId, ReconnectionToken};

/// The unresolved proposals, by their record's counter: the number that the hub gives to each record that
/// it proposes, as part of the record's key (R8).
pub type Proposals = BTreeMap<u64, Proposal>;

/// An unresolved record that is not part of a session's batch.
#[derive(Debug)]
pub struct Proposal {
    pub record: Arc<Record>,
    pub purpose: Purpose,
    /// True once an attempt to append the record has failed with an unknown outcome. That attempt may have
    /// stored the record, so the record stays unresolved even if a retry definitely fails.
    pub is_in_doubt: bool,
    /// The record's part of the work in flight, if that is limited.
    pub _share: Option<LoadShare>,
}

/// The reason for a proposal, which determines what happens when it is resolved.
#[derive(Debug)]
pub enum Purpose {
    /// Opens a session. `open_id` identifies the socket that waits for the outcome. That socket gets `token`
    /// in its `connected` message.
    Open {
        open_id: OpenId,
        token: Option<ReconnectionToken>,
        _reservation: SessionReservation,
    },
    /// Ends a session. After a failed append, it is retried as long as the session exists.
    End(SessionKey),
    /// Attaches a socket that resumes the session in a shared log (R6), or renews its token. The `Attached` record makes this
    /// gateway the session's holder, if it is not already. Until the record is resolved, the socket either
    /// waits to be accepted, or has been accepted and its requests wait.
    Attach(ConnectionId),
    /// Executes a command, that is, a request of the application, whose caller waits for the outcome.
    /// `_memory` reserves memory for the data that the command adds to sessions.
    Command {
        command: CommandId,
        _memory: Option<Charge>,
    },
    /// A feature waits for the outcome: see `Features::on_outcome`.
    Feature(FeaturePurpose),
    /// A background record. No request waits for it, but it is retried until it is stored.
    Background,
}

/// The reasons for which features wait for a proposal. Such a record is given up after a definite failure.
#[derive(Debug, Clone, Copy)]
pub enum FeaturePurpose {
    /// Stores the response to a session's invocation. The `AckKey` identifies the invocation.
    Invoke(SessionKey, AckKey),
    /// Registers a pull, an HTTP request that waits for a subscription's messages, as a worker of that
    /// subscription.
    Pull(CommandId),
    /// The leader's next record for the subscription that was created at this offset. After a failed append,
    /// the leader builds a new record from the subscription's current state.
    Subscription(Offset),
    /// The leader's record that seals extents or commits pages.
    Paging,
}

/// The memory, and the place within the process's session limit, that are reserved for a new session until
/// its `Opened` record is resolved. Released on drop.
#[derive(Debug)]
pub struct SessionReservation {
    /// Counts the session towards the process's number of sessions while it is opening.
    pub _charge: SessionCharge,
    /// The memory for the session's initial state.
    pub _memory: Charge,
}
