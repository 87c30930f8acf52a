//! Inputs and outputs of the shard state machine.

use std::sync::Arc;

use super::commands::MEMBERSHIPS_PER_REQUEST_MAX;
use super::{
    CallId, Command, CommandOutcome, ConnectedEvent, EventError, HandlerResponse, SessionKey, UserEvent,
};
use crate::log::{
    BootId, Disconnected, EndReason, FailureCertainty, HandlerState, Offset, Record, Refusal, SessionIdentity,
};
use crate::session::{AttachEpoch, PermissionError, RateLimits, Request, SharedOutbox};
use crate::wire::{Close, ConnectionId, GroupName, ReconnectionToken, Subprotocol, Upstream, UserId};

/// An id that the driver assigns to a socket waiting to be attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpenId(pub u64);

/// An id that the driver assigns to an application command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Identifies an append until it is resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AppendId {
    /// A session's batch of requests.
    Batch {
        /// The session.
        session: SessionKey,
        /// The batch's number within the session.
        number: u64,
    },
    /// A single record that the shard proposed, identified by its counter.
    Proposal(u64),
    /// An ack floor record, identified by its counter.
    AckFloors(u64),
}

/// A socket's handle to its session. It becomes stale once another socket is attached (R6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionHandle {
    /// The session.
    pub key: SessionKey,
    /// The attachment's epoch, which distinguishes this socket from the session's earlier and later ones.
    pub epoch: AttachEpoch,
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
    /// Handles pings and sequence acks immediately, since they need no append. Returns any other message for
    /// [`Input::Requests`], including a sequence ack for an id that the log never assigned (R12).
    pub fn receive(&self, message: Upstream) -> Option<Upstream> {
        match message {
            Upstream::Ping => {
                let writer = self.outbox.lock().pong(self.session.epoch);
                if let Some(writer) = writer {
                    writer.wake();
                }
                None
            }
            Upstream::SequenceAck { sequence_id } => {
                let mut outbox = self.outbox.lock();
                if !outbox.check_sequence_ack(self.session.epoch, sequence_id) {
                    return Some(message);
                }
                outbox.sequence_ack(self.session.epoch, sequence_id);
                None
            }
            request => Some(request),
        }
    }
}

/// A request to open a session for a new socket.
#[derive(Debug)]
pub struct OpenRequest {
    /// The id that the driver assigned to the socket.
    pub open_id: OpenId,
    /// The session to create.
    pub session: NewSession,
}

/// The initial state of a new session.
#[derive(Debug, Clone)]
pub struct NewSession {
    /// The session's identity, including its connection id, user and subprotocol.
    pub identity: SessionIdentity,
    /// The roles, as written in the access token.
    pub roles: Vec<String>,
    /// The groups to join initially.
    pub groups: Vec<GroupName>,
    /// The token for resuming the session. Set on reliable subprotocols only.
    pub reconnection_token: Option<ReconnectionToken>,
    /// The state returned by the application's `connect` handler.
    pub state: Option<HandlerState>,
}

/// A request to resume a session on a new socket. The reconnection token has already been verified.
#[derive(Debug)]
pub struct ResumeRequest {
    /// The id that the driver assigned to the socket.
    pub open_id: OpenId,
    /// The session.
    pub connection_id: ConnectionId,
    /// The socket's subprotocol. It must match the session's.
    pub subprotocol: Subprotocol,
    /// True if the socket has already waited out the delay from `OpenError::TooEarly`.
    pub has_waited: bool,
}

/// The way in which a socket ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketEnd {
    /// The connection dropped or timed out. The client may resume.
    Lost,
    /// The client closed with a code other than 1000, or with none. It may resume.
    Closed,
    /// The client closed with code 1000, which ends the session.
    ClosedNormally,
    /// The client violated the protocol. The socket must be closed with this code and reason.
    Violation(Close),
}

/// An event for a shard to handle.
#[derive(Debug)]
pub enum Input {
    /// A socket opens a new session; answered by [`Output::Opened`].
    Open(Box<OpenRequest>),
    /// A socket resumes a session; answered by [`Output::Opened`].
    Resume(ResumeRequest),
    /// All requests of one read, in order.
    Requests {
        /// The session and socket that sent the requests.
        session: SessionHandle,
        /// The messages that [`Attachment::receive`] returned.
        requests: Vec<Request>,
    },
    /// A socket ended.
    SocketClosed {
        /// The session and socket concerned.
        session: SessionHandle,
        /// The way in which the socket ended.
        end: SocketEnd,
    },
    /// A command from the application; answered by [`Output::CommandDone`].
    Command(Box<Command>),
    /// An event handler call has completed or failed.
    CallDone {
        /// The id from [`Output::Call`].
        call: CallId,
        /// The call's result.
        response: Result<HandlerResponse, EventError>,
    },
    /// End a session without a socket, so that its user can open a new one. Ignored if the session has
    /// resumed meanwhile.
    Evict(ConnectionId),
    /// The `disconnected` notifications for these sessions are complete.
    Notified(Vec<ConnectionId>),
    /// Sets whether the application has a handler for `disconnected` events.
    SetNotifyDisconnected(bool),
    /// Sets the clients' rate limits.
    SetRateLimits(Box<RateLimits>),
    /// [`Shard::poll_acknowledged`](super::Shard::poll_acknowledged) has completed.
    Acknowledged,
    /// The process is shutting down and the log does not persist, so every session ends.
    EndAllSessions,
    /// The process is shutting down and the log persists, so pending ack floors must be appended.
    FlushAckFloors,
    /// The next records from the log, in order and without gaps. They queue after any waiting records. To
    /// limit the backlog, a driver sends none while [`Shard::has_pending_records`](super::Shard::has_pending_records) is
    /// true.
    Records(Vec<(Offset, Arc<Record>)>),
    /// Continue applying the waiting records, now that other work has been served.
    Continue,
    /// An append failed. Success is not reported, because the records are read back from the log.
    AppendFailed {
        /// The failed append.
        append: AppendId,
        /// Says whether the records may have reached the log anyway.
        certainty: FailureCertainty,
    },
    /// Propose that a boot is gone: a suspected peer, or this boot when it stops. Ignored if the boot is not
    /// live or the proposal is already in flight.
    DeclareGone(BootId),
    /// Sets whether the gateway is isolated from its cluster. No session expires while it is, because clients
    /// may be unable to resume. Afterwards every retention period restarts.
    SetIsolated(bool),
    /// The deadline from [`Shard::poll_timeout`](super::Shard::poll_timeout) has passed.
    Timeout,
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
    #[error("there is no room for another session")]
    AtCapacity,
    /// The user is at the session limit. [`Input::Evict`] can end an older session.
    #[error("the user has reached the session limit")]
    UserAtCapacity,
    /// The client is in a reconnect loop. The driver must wait and then submit the resume again.
    #[error("the client has to wait for {delay_ms} ms")]
    TooEarly {
        /// The delay in milliseconds. The session's retention is extended by the same amount.
        delay_ms: u64,
        /// True for the first delayed resume of this loop.
        is_first: bool,
        /// The payload and metadata size of the first unacknowledged message, in bytes.
        first_message_bytes: usize,
    },
    /// The initial groups exceed the limit on their number or on the total length of their names.
    #[error("too many groups")]
    TooManyGroups,
}

/// The reason why a command was not executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// No such session.
    #[error("no such connection")]
    UnknownConnection,
    /// The user has no session.
    #[error("no such user")]
    UnknownUser,
    /// The session has reached its limit of permission rules.
    #[error(transparent)]
    Permission(#[from] PermissionError),
    /// A session would exceed the limit on its number of groups or on the total length of their names.
    #[error("a connection would be in too many groups")]
    TooManyGroups,
    /// The request would add more than `MEMBERSHIPS_PER_REQUEST_MAX` memberships.
    #[error("more than {MEMBERSHIPS_PER_REQUEST_MAX} memberships by one request")]
    TooManyMemberships,
    /// A different request has already used the same id.
    #[error("another request was executed under this id")]
    IdConflict,
    /// The request was first sent so long ago that it may have been executed and forgotten.
    #[error("it may have been executed before, which is forgotten")]
    OutcomeUnknown,
    /// The command could not be stored, or memory is short. It may be retried.
    #[error("the hub is not available now")]
    Unavailable,
}

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::UnknownConnection => Self::UnknownConnection,
            Refusal::UnknownUser => Self::UnknownUser,
            Refusal::TooManyRules => Self::Permission(PermissionError::TooManyRules),
            Refusal::TooManyGroups => Self::TooManyGroups,
        }
    }
}

/// The end of a session in this shard, reported for logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionEnded {
    /// The session.
    pub connection_id: ConnectionId,
    /// The session's user, or `None` if it was anonymous.
    pub user_id: Option<UserId>,
    /// The reason for the end. `None` if the session ended because it could not outlive its gateway.
    pub reason: Option<EndReason>,
}

/// An action or event for the driver.
#[derive(Debug)]
pub enum Output {
    /// Append these records, in this order, after all earlier ones.
    Append {
        /// The id to report in [`Input::AppendFailed`].
        append: AppendId,
        /// The records. Not empty.
        records: Vec<Arc<Record>>,
    },
    /// The result of attaching a socket.
    Opened {
        /// The id that the driver assigned to the socket.
        open_id: OpenId,
        /// The outcome.
        outcome: Result<Attachment, OpenError>,
    },
    /// Send a user event to its handler, and report the result with [`Input::CallDone`].
    Call {
        /// The call's id.
        call: CallId,
        /// The event.
        event: Box<UserEvent>,
    },
    /// Notify the application that a session has started.
    Connected(Box<ConnectedEvent>),
    /// Notify the application that a session has ended, and eventually confirm with [`Input::Notified`].
    Disconnected(Box<Disconnected>),
    /// This boot's start record had no effect, because another boot took or gave up the node name in the
    /// meantime. The driver must append a new one with a later `seen` offset.
    StartRecordStale,
    /// The log has declared this boot gone, so its later records are ignored. The process must exit.
    Fenced,
    /// Report the end of a session to logs and metrics. Replaying the log does not report it again.
    Ended(Box<SessionEnded>),
    /// The result of a command.
    CommandDone {
        /// The id that the driver assigned to the command.
        command: CommandId,
        /// The outcome.
        outcome: Result<CommandOutcome, CommandError>,
    },
}
