//! The events by which the client reports changes in its state to the application.

use std::io;
use std::sync::Arc;

use oncewire_protocol::wire::{AckError, ConnectionId, GroupName, Upstream, UserId};

use crate::error::{ConnectError, Error};

const GAP_WARNING: &str =
    "messages may be missing. Handle Event::Gap in Builder::on_event to reload your data";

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
    /// The session has ended. If messages may be missing, a [`Gap`](Self::Gap) follows in the next session.
    ///
    /// This is reported before the store forgets the session, so a crash can repeat the report but not lose it. It is
    /// also reported for the session of another store's [watermark](crate::Builder::watermark).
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
    /// Messages may be missing, so the application should reload its data. The event comes before any later message
    /// of the same group, or before any later direct message.
    ///
    /// If the application has yet to finish earlier messages, the event comes at once, and again when it reads
    /// on past them. So an old message can't overwrite the last reload.
    ///
    /// A gap without a group follows each lost session, unless the application never reads messages.
    #[non_exhaustive]
    Gap {
        /// The group, or `None` for direct messages: those to the user, to the connection or to everybody.
        group: Option<GroupName>,
        /// Set if the session is now out of the group, such as `Forbidden`. If the session gets into the group again,
        /// another gap follows, without an error.
        error: Option<Error>,
        /// The cause, for logs and metrics.
        reason: GapReason,
    },
    /// A request was refused for now, and will be sent again.
    Retrying(AckError),
    /// A request has failed for which nobody waits: it is from an earlier process, its future was dropped, or
    /// it was to restore the metadata of a group's member.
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

/// Why messages may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapReason {
    /// The session was lost, and history has not brought all that was sent meanwhile.
    Session,
    /// The server has removed the session from the group.
    Removal,
    /// The session has lost its permission for the group.
    Permission,
    /// The program has restarted, and can't continue where the earlier process has stopped.
    Restart,
    /// The client can't prove that nothing is missing, as when the gateway has no record of a lost session.
    Doubt,
}

impl GapReason {
    /// Returns the reason's name, such as `session`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::Removal => "removal",
            Self::Permission => "permission",
            Self::Restart => "restart",
            Self::Doubt => "doubt",
        }
    }
}

impl Event {
    /// Returns true for the other events, beside gaps, that an application should not overlook.
    fn is_warning(&self) -> bool {
        match self {
            // Waiting may not help.
            Self::ConnectFailed(error) => error.may_be_blocked() || error.is_final(),
            Self::SessionLost { unknown, .. } => !unknown.is_empty(),
            Self::Failed { .. } | Self::Backlog { .. } | Self::StoreFailed(_) => true,
            _ => false,
        }
    }
}

/// Logs the events of a client that has no callback for them.
#[derive(Default)]
pub(crate) struct EventLog {
    /// One lost session can leave a gap in each of many groups. Of those without an error, only the first is a warning.
    has_warned_of_gap: bool,
}

impl EventLog {
    pub fn write(&mut self, event: &Event) {
        if matches!(event, Event::SessionLost { .. }) {
            self.has_warned_of_gap = false;
        }
        match event {
            Event::Gap { error, .. } if error.is_some() || !self.has_warned_of_gap => {
                self.has_warned_of_gap = true;
                tracing::warn!(?event, "{GAP_WARNING}");
            }
            _ if event.is_warning() => tracing::warn!(?event, "oncewire client"),
            _ => tracing::debug!(?event, "oncewire client"),
        }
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
