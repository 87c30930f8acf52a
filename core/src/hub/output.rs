//! The outputs of the hub state machine.

use std::sync::Arc;

use super::base::ids::{AppendId, CommandId, OpenId};
use super::base::token_refusal::TokenRefusal;
use super::features::exports::{BacklogFull, BacklogRead, PRODUCERS_MAX, Sweep};
use super::input::{CallId, MEMBERSHIPS_PER_REQUEST_MAX, SessionHandle};
use crate::log::{
    CommandRefusal, Disconnected, EndReason, EventId, EventSubject, Page, Position,
    PresenceNotification, Record, RewindError, SubscriptionError, Time,
};
use crate::session::{PacingPing, PermissionError, Ping, Rejection, SharedOutbox, Transport};
use crate::wire::{
    ConnectionId, EventName, Message, Metadata, Payload, RewindOutcome, Upstream, UserId,
};

/// An action or event for the driver.
#[derive(Debug)]
pub enum Output {
    /// The existing log has been replayed. The caller now starts the hub's clock, no earlier than
    /// [`Hub::time`](super::Hub::time), and appends this boot's start record. It comes from the
    /// [driver](crate::driver::HubDriver), which knows where the existing log ends.
    Replayed,
    /// The hub now accepts sockets. It comes from the driver, after `Replayed`.
    Live,
    /// Append these records, in this order, after the records of all earlier `Append` outputs.
    Append {
        /// The id with which to report the result.
        append: AppendId,
        /// The records. Not empty.
        records: Vec<Arc<Record>>,
    },
    /// The result of attaching a socket. If it succeeded, but the task that serves the socket has ended
    /// meanwhile, the socket must be reported as lost.
    Opened {
        /// The id that the driver assigned to the socket.
        open_id: OpenId,
        /// The outcome.
        outcome: Result<Attachment, OpenError>,
    },
    /// Send a user event to its handler, and report the result with
    /// [`Input::CallDone`](super::Input::CallDone).
    Call {
        /// The call's id.
        call: CallId,
        /// The event.
        event: Box<UserEvent>,
    },
    /// Notify the application that a session has started.
    Connected(Box<ConnectedEvent>),
    /// Notify the application that a session has ended, and eventually confirm with
    /// [`Input::Notified`](super::Input::Notified).
    Disconnected(Box<Disconnected>),
    /// Notify the application that a session has joined or left a group, and eventually confirm with
    /// [`Input::PresenceEventsDone`](super::Input::PresenceEventsDone).
    PresenceEvent(Box<PresenceNotification>),
    /// This boot's start record had no effect, because another boot with the same gateway name started or
    /// ended after the record's `observed_end`, the end of the log as the driver saw it before the append.
    /// The driver must append a new start record with a later `observed_end`.
    StartRecordStale,
    /// The log has declared this boot gone, so its later records are ignored. The process must exit.
    DeclaredGone,
    /// Report the end of a session to logs and metrics. Replaying the log does not report it again.
    Ended(Box<SessionEnded>),
    /// The result of a pull: an HTTP request for a subscription's next messages.
    Pulled {
        /// The id that the driver assigned to the pull.
        pull: CommandId,
        /// The leased messages, if any.
        outcome: PullResult,
    },
    /// Serve this read, and then return it with [`Input::Read`](super::Input::Read), even if it has failed.
    Read(Box<BacklogRead>),
    /// Store these pages, each under its id, and report the result with
    /// [`Input::PagesWritten`](super::Input::PagesWritten).
    WritePages(Vec<Page>),
    /// List the store's pages, delete those that [`Sweep::garbage`] returns, and report the result with
    /// [`Input::Swept`](super::Input::Swept).
    Sweep(Box<Sweep>),
    /// The result of a command.
    CommandDone {
        /// The id that the driver assigned to the command.
        command: CommandId,
        /// The outcome.
        outcome: Result<CommandOutcome, CommandError>,
    },
}

/// An attached socket's access to its session.
#[derive(Debug, Clone)]
pub struct Attachment {
    /// The handle to pass in later inputs.
    pub session: SessionHandle,
    /// The outbox from which the socket's writer pulls frames.
    pub outbox: SharedOutbox,
}

impl Attachment {
    /// Compresses the messages to this socket, which has negotiated `permessage-deflate`.
    pub fn enable_compression(&self) {
        let mut outbox = self.outbox.lock();
        outbox.enable_compression(self.session.attach_id);
    }

    /// Notes that this socket is not a plain WebSocket.
    pub fn set_transport(&self, transport: Transport) {
        let mut outbox = self.outbox.lock();
        outbox.set_transport(self.session.attach_id, transport);
    }

    /// Sends `latest` messages to this socket as deltas, if its subprotocol is reliable.
    pub fn enable_deltas(&self) {
        self.outbox.lock().enable_deltas(self.session.attach_id);
    }

    /// Adds the size of the largest message that the client may send, in bytes, to a new session's `connected`
    /// message. Call this before the socket's writer starts.
    pub fn announce_limit(&self, message_bytes_max: u32) {
        self.outbox.lock().announce_limit(message_bytes_max);
    }

    /// Returns true if the session's URL had `oncewire_client`.
    pub fn is_extended(&self) -> bool {
        self.outbox.lock().is_extended
    }

    /// Handles pings and sequence acks immediately, since they need no append. Returns any other message,
    /// which the caller must pass to the hub in [`Input::Requests`](super::Input::Requests). A sequence ack
    /// is returned too if it reveals a rollback: its id is one that the log never assigned (R12).
    #[allow(
        clippy::wildcard_enum_match_arm,
        reason = "the hub handles all other messages"
    )]
    pub fn receive(&self, message: Upstream) -> Option<Upstream> {
        match message {
            Upstream::Ping => {
                let writer = self.outbox.lock().pong(self.session.attach_id);
                if let Some(writer) = writer {
                    writer.wake();
                }
                None
            }
            Upstream::SequenceAck { sequence_id } => {
                let mut outbox = self.outbox.lock();
                if !outbox.check_sequence_ack(self.session.attach_id, sequence_id) {
                    return Some(message);
                }
                outbox.sequence_ack(self.session.attach_id, sequence_id);
                None
            }
            request => Some(request),
        }
    }

    /// Handles a WebSocket pong. Returns the ping that it answers, for [`Input::Pong`](super::Input::Pong).
    /// Returns `None` if the payload does not have the form of the hub's pings, or if this socket has no
    /// unanswered ping from the hub.
    pub fn receive_pong(&self, payload: &[u8], now: Time) -> Option<Ping> {
        if let Some(ping) = PacingPing::from_bytes(payload) {
            self.outbox
                .lock()
                .on_pacing_pong(self.session.attach_id, ping, now);
        }
        if let Ok(id) = payload.try_into() {
            let mut outbox = self.outbox.lock();
            outbox.on_state_pong(self.session.attach_id, u64::from_be_bytes(id));
        }
        let ping = Ping::from_bytes(payload)?;
        let is_accepted = self.outbox.lock().on_pong(self.session.attach_id);
        is_accepted.then_some(ping)
    }
}

/// The reason why a socket was not attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The resume can never succeed (R10).
    #[error("the connection cannot be recovered")]
    Refused,
    /// The request cannot be decided or stored now. The client may retry.
    #[error("the hub is not available now")]
    Unavailable,
    /// The limit on sessions or on their memory is reached. The client may retry.
    #[error("the session limit or memory budget is reached")]
    AtCapacity,
    /// The user is at the session limit. [`Input::Evict`](super::Input::Evict) can end an older session.
    #[error("the user has reached the session limit")]
    UserAtCapacity,
    /// The client is in a reconnect loop: it keeps closing its socket and resuming without acknowledging a
    /// message. The driver must wait and then submit the resume again.
    #[error("the client has to wait for {delay_ms} ms")]
    TooEarly {
        /// The delay in milliseconds. The session's retention is extended by the same amount.
        delay_ms: u64,
        /// True if no earlier resume in this reconnect loop was delayed.
        is_first: bool,
        /// The payload and metadata size of the first unacknowledged message, in bytes. The client may be
        /// failing on that message.
        first_message_bytes: usize,
    },
    /// The principal of a new or renewing session is above a rate for what it causes. The driver must wait and then
    /// submit the request again. A renewal may be delayed again. A new session is not, so the driver must let only one
    /// of a principal wait at a time.
    #[error("the session's groups can be joined in {delay_ms} ms")]
    Delayed {
        /// The delay in milliseconds.
        delay_ms: u64,
    },
    /// The initial groups exceed the limit on their number or on the total length of their names.
    #[error("too many groups")]
    TooManyGroups,
    /// An initial group is named like a companion group, but no presence rule makes it one.
    #[error("a group to watch has no presence rule")]
    NoPresenceRule,
    /// The rewind that the client asked for can't be delivered.
    #[error(transparent)]
    Rewind(RewindError),
    /// The access token is not accepted. A session that the socket wanted to resume is unchanged.
    #[error(transparent)]
    Token(TokenRefusal),
}

/// The response to a command.
pub type CommandResult = Result<CommandOutcome, CommandError>;

/// The response to a pull: the messages that are leased to it, each with the time at which it was published.
pub type PullResult = Result<Vec<(Message, Time)>, CommandError>;

/// The outcome of a successful command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command was executed.
    Executed,
    /// The command has purged or replayed this number of messages.
    Counted(u64),
    /// The command has created a subscription.
    Created {
        /// True if the command was a duplicate of the one that created the subscription.
        is_duplicate: bool,
    },
    /// The command is a cancel that has found no open stream, and was kept for the next one.
    Pending {
        /// True if the command was a duplicate of the one that was kept.
        is_duplicate: bool,
    },
    /// The command repeated an earlier one and changed nothing.
    Duplicate,
    /// A producer has a new epoch.
    NewEpoch {
        /// The serial number of the record that started the epoch. It serves as the epoch's id.
        serial: u64,
        /// True if the command repeated the one that started the epoch.
        is_duplicate: bool,
    },
    /// The command was executed, now or earlier, and the response includes the position of its record. This
    /// is the outcome of two kinds of command:
    ///
    /// * One that published to a group whose messages are kept, as history or in the retained log.
    /// * One that added a single session to a group with history.
    Positioned {
        /// The position of the command's record.
        position: Position,
        /// The outcome of the rewind, for a command that added a session. For a duplicate command, this is
        /// set only while the session still remembers the outcome of the original (its receipt).
        rewind: Option<RewindOutcome>,
        /// True if the command repeated the one that has this position.
        is_duplicate: bool,
    },
}

impl CommandOutcome {
    /// Returns the outcome for a duplicate of the command that had this outcome.
    pub fn as_duplicate(self) -> Self {
        match self {
            Self::Executed | Self::Counted(_) | Self::Duplicate => Self::Duplicate,
            Self::Created { .. } => Self::Created { is_duplicate: true },
            Self::Pending { .. } => Self::Pending { is_duplicate: true },
            Self::NewEpoch { serial, .. } => Self::NewEpoch {
                serial,
                is_duplicate: true,
            },
            Self::Positioned {
                position, rewind, ..
            } => Self::Positioned {
                position,
                rewind,
                is_duplicate: true,
            },
        }
    }
}

/// The reason why a command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// No such session.
    #[error("no such connection")]
    UnknownConnection,
    /// The user has no session.
    #[error("no such user")]
    UnknownUser,
    /// The session has reached its limit of permission entries, each of which allows or denies one group.
    #[error(transparent)]
    Permission(#[from] PermissionError),
    /// A session would exceed the limit on its number of groups or on the total length of their names.
    #[error("a connection would be in too many groups")]
    TooManyGroups,
    /// The request would add more than `MEMBERSHIPS_PER_REQUEST_MAX` memberships.
    #[error("more than {MEMBERSHIPS_PER_REQUEST_MAX} memberships by one request")]
    TooManyMemberships,
    /// A group is named like a companion group, but no presence rule makes it one.
    #[error("a group to watch has no presence rule")]
    NoPresenceRule,
    /// A different request has already used the same id.
    #[error("a different request has already used this id")]
    IdConflict,
    /// The request was first sent so long ago that it may have been executed and forgotten.
    #[error("the request is too old to check for duplicates")]
    OutcomeUnknown,
    /// A different message has already been published with the same message id.
    #[error("a different message has already used this message id")]
    MessageIdConflict,
    /// The command presents a producer epoch that is not the current one.
    #[error("the producer has been replaced or removed")]
    ProducerFenced,
    /// The hub already has `PRODUCERS_MAX` producers.
    #[error("the hub already has {PRODUCERS_MAX} producers")]
    TooManyProducers,
    /// The rewind that the command asked for can't be delivered.
    #[error(transparent)]
    Rewind(RewindError),
    /// A condition on a subscription does not hold.
    #[error(transparent)]
    Subscription(#[from] SubscriptionError),
    /// The command's record was ignored, because what it was to replace had changed since the command was
    /// made: the hub's rules, a stream, a subscription's settings, or its dead letters.
    #[error("the hub has changed in the meantime")]
    Outdated,
    /// A subscription's backlog is at a limit. The command may be retried.
    #[error("a subscription's backlog is full")]
    BacklogFull(BacklogFull),
    /// The store may not hold a copy of the log from which a new subscription is to start.
    #[error("the store has no room for the messages from the subscription's start")]
    NoRoomForImport,
    /// The command could not be stored, or memory is short. It may be retried.
    #[error("the hub is not available now")]
    Unavailable,
}

impl From<CommandRefusal> for CommandError {
    fn from(refusal: CommandRefusal) -> Self {
        match refusal {
            CommandRefusal::UnknownConnection => Self::UnknownConnection,
            CommandRefusal::UnknownUser => Self::UnknownUser,
            CommandRefusal::TooManyPermissionEntries => {
                Self::Permission(PermissionError::TooManyPermissionEntries)
            }
            CommandRefusal::TooManyGroups => Self::TooManyGroups,
        }
    }
}

impl From<Rejection> for CommandResult {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::DuplicateMessage => Ok(CommandOutcome::Duplicate),
            Rejection::MessageIdConflict => Err(CommandError::MessageIdConflict),
            Rejection::Fenced => Err(CommandError::ProducerFenced),
            Rejection::StreamOutOfStep => Err(CommandError::Outdated),
            Rejection::NoMemory
            | Rejection::CompanionGroup
            | Rejection::TokenRevoked
            | Rejection::StaleState
            | Rejection::RoleLost => Err(CommandError::Unavailable),
            Rejection::Subscription(error) => Err(error.into()),
        }
    }
}

/// The end of a session, reported for logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionEnded {
    /// The session.
    pub connection_id: ConnectionId,
    /// The session's user, or `None` if it was anonymous.
    pub user_id: Option<UserId>,
    /// The reason for the end. `None` if the session was unreliable and its holder is gone, or if it ended
    /// because the log was restored from a backup.
    pub reason: Option<EndReason>,
    /// The number of messages that the client had not acknowledged, or that an unreliable session had not sent.
    pub undelivered: u64,
}

/// A client event to send to its handler.
#[derive(Debug, Clone, PartialEq)]
pub struct UserEvent {
    /// The session that sent the event.
    pub subject: EventSubject,
    /// The event's id. It stays the same if the client resends the event with the same ack id.
    pub id: EventId,
    /// The time at which the hub issued the call.
    pub time: Time,
    /// The event name, as the client sent it.
    pub event: EventName,
    /// The event's data.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

/// The `connected` notification for a new session's event handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectedEvent {
    /// The session.
    pub subject: EventSubject,
    /// The event's id.
    pub id: EventId,
    /// The time at which the session started.
    pub time: Time,
}
