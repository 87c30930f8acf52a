//! The events by which the client reports changes in its state to the application.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use oncewire_common::wire::{AckError, ConnectionId, GroupName, Upstream, UserId};

use crate::command::Reading;
use crate::error::{ConnectError, Error};

const GAP_WARNING: &str = "messages of this group, and perhaps of others, may be missing. Handle Event::Gap in \
                           Builder::on_event to reload your data, or give the group a longer history";
const SESSION_LOST_WARNING: &str = "the session is lost, with any messages to the user or the connection, and the groups \
                                    that the server has added. Handle Event::SessionLost in Builder::on_event";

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
    /// The session has ended. What was sent to the user or the connection may be missing, and the new session is not
    /// in the groups that the server has added it to over REST. Other groups are continued, or get a [`Gap`](Self::Gap).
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
    /// Messages of a group may be missing, so the application should reload its data. This covers the groups that the
    /// application has joined, and those that the token names. It has these causes:
    ///
    /// * After a lost session, the group's history does not supply all that was published meanwhile. For example, it
    ///   does not keep a send with a filter.
    /// * A session is lost before a process that has started from a store has received a message of the group.
    /// * An earlier process has ended before it had processed a lost session's messages.
    /// * The [watermark](crate::Builder::watermark) is from another store.
    /// * The new session may not be in the group, or an earlier one was not.
    Gap {
        /// The group.
        group: GroupName,
        /// The reason why the client is now out of the group, such as `Forbidden`. If this is `None`, the session is
        /// in the group, and the event comes before the group's next message.
        error: Option<Error>,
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

impl Event {
    /// Returns true for the other events, beside gaps and lost sessions, that an application should not overlook.
    fn is_warning(&self) -> bool {
        if let Self::ConnectFailed(error) = self {
            // The URL or its token may be wrong.
            return matches!(**error, ConnectError::Foreign { .. }) || error.is_final();
        }
        matches!(
            self,
            Self::Failed { .. } | Self::Backlog { .. } | Self::StoreFailed(_)
        )
    }
}

/// Logs the events of a client that has no callback for them.
pub(crate) struct EventLog {
    reading: Arc<Reading>,
    /// One lost session can leave a gap in each of many groups, so only the first of those is a warning.
    has_warned_of_gap: bool,
}

impl EventLog {
    pub fn new(reading: Arc<Reading>) -> Self {
        Self {
            reading,
            has_warned_of_gap: false,
        }
    }

    pub fn write(&mut self, event: &Event) {
        match event {
            Event::Gap { .. } if !self.has_warned_of_gap => {
                self.has_warned_of_gap = true;
                tracing::warn!(?event, "{GAP_WARNING}");
            }
            Event::SessionLost { unknown, .. } => {
                self.has_warned_of_gap = false;
                // Requests with an unknown outcome also concern a program that reads nothing.
                if !unknown.is_empty() || self.reading.has_reader.load(Ordering::SeqCst) {
                    tracing::warn!(?event, "{SESSION_LOST_WARNING}");
                    return;
                }
                tracing::debug!(?event, "oncewire client");
                let reading = &self.reading;
                reading.has_unreported_loss.store(true, Ordering::SeqCst);
                warn_of_earlier_loss(reading);
            }
            _ if event.is_warning() => tracing::warn!(?event, "oncewire client"),
            _ => tracing::debug!(?event, "oncewire client"),
        }
    }
}

/// Logs the delayed warning of a lost session, if the program has begun to read. The warning waits for the first read
/// because a program that only publishes, such as a cron job, has missed nothing.
pub(crate) fn warn_of_earlier_loss(reading: &Reading) {
    if reading.has_reader.load(Ordering::SeqCst)
        && reading.has_unreported_loss.swap(false, Ordering::SeqCst)
    {
        tracing::warn!("{SESSION_LOST_WARNING}");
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
