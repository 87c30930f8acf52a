//! The events by which the client reports changes in its state to the application.

use std::io;
use std::sync::Arc;

use oncewire_common::wire::{AckError, ConnectionId, GroupName, Upstream, UserId};

use crate::error::{ConnectError, Error};

/// A change in the client's state, for [`Builder::on_event`](crate::Builder::on_event).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Event {
    /// A new session has started.
    Connected {
        /// The session's id.
        connection_id: ConnectionId,
        /// The session's user, unless it is anonymous.
        user_id: Option<UserId>,
    },
    /// The socket is lost. The client tries to resume the session.
    Disconnected {
        /// A human-readable reason.
        reason: String,
    },
    /// An attempt to open a socket has failed, and will be repeated.
    ConnectFailed(Arc<ConnectError>),
    /// The gateway has accepted a resume. Nothing was lost.
    Resumed,
    /// The session has ended, so messages may be missing. This is reported before the store forgets the
    /// session, so a crash can repeat the report but not lose it. It is also reported for the session of another
    /// store's [watermark](crate::Builder::watermark).
    SessionLost {
        /// The id of the lost session.
        connection_id: ConnectionId,
        /// A human-readable reason.
        reason: String,
        /// The application's requests that may or may not have been executed, in order, followed by the
        /// invocations that were sent but not answered. None of these is sent again. Requests that are
        /// still outstanding were not executed, and are sent in the next session.
        unknown: Vec<Upstream>,
    },
    /// A group has been continued after a lost session. Each group gets this if the application has joined it, or the
    /// token names it.
    Rejoined {
        /// The group.
        group: GroupName,
        /// True if the group's history supplies all messages that were published between the loss of the session
        /// and the rejoin. False means that some may be missing, such as a send with a filter, which history does
        /// not keep. It is also false in these cases:
        ///
        /// * The process has started from a store, and has yet to receive a message of the group.
        /// * An earlier process has ended before it had processed a lost session's messages.
        /// * The [watermark](crate::Builder::watermark) is from another store.
        /// * Only the lost session's token has named the group, so the new session is not in it.
        is_complete: bool,
    },
    /// A request was refused for now, and will be sent again.
    Retrying(AckError),
    /// A request has failed for which nobody waits: it is from an earlier process, its future was dropped, or
    /// it was to rejoin a group.
    Failed {
        /// The request.
        request: Box<Upstream>,
        /// The reason.
        error: Error,
    },
    /// The messages that the client has received but not acknowledged have reached half of
    /// [`Builder::backlog_bytes_max`](crate::Builder::backlog_bytes_max). The gateway ends the session if
    /// unacknowledged messages fill the session's outbox.
    Backlog {
        /// The number of messages that are not acknowledged.
        messages: usize,
    },
    /// A write to the store has failed, and will be repeated. Requests and messages wait until it succeeds.
    StoreFailed(Arc<io::Error>),
}

impl Event {
    /// Returns true for the events that an application should not overlook.
    pub(crate) fn is_warning(&self) -> bool {
        if let Self::ConnectFailed(error) = self {
            // The URL or its token may be wrong.
            return matches!(**error, ConnectError::NoRoute) || error.is_final();
        }
        matches!(
            self,
            Self::SessionLost { .. }
                | Self::Failed { .. }
                | Self::Backlog { .. }
                | Self::StoreFailed(_)
        )
    }
}

/// The direction of a frame, for [`Builder::on_frame`](crate::Builder::on_frame).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the gateway.
    Sent,
    /// From the gateway.
    Received,
}
