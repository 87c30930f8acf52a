//! Inputs and outputs of the client state machine.

use bytes::Bytes;

use crate::wire::{
    AckError, AckId, ConnectionId, DecodeError, Downstream, FrameKind, GroupName, Message,
    ReconnectionToken, SequenceId, ServerMessage, UserId,
};

/// Milliseconds on the caller's monotonic clock, from an arbitrary origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClientTime(pub u64);

impl ClientTime {
    /// Returns the time `ms` milliseconds later.
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// Identifies a connection attempt and its socket. Inputs for any socket but the newest are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketId(pub u64);

/// A complete data frame. `Debug` shows the size, never the content.
#[derive(Clone, PartialEq, Eq)]
pub struct Frame {
    /// Text or binary.
    pub kind: FrameKind,
    /// The encoded message.
    pub data: Bytes,
}

impl std::fmt::Debug for Frame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Frame({:?}, {} bytes)", self.kind, self.data.len())
    }
}

/// Credentials for resuming a session, sent as the query parameters `awps_connection_id` and
/// `awps_reconnection_token`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The session to resume.
    pub connection_id: ConnectionId,
    /// The session's newest reconnection token.
    pub reconnection_token: ReconnectionToken,
}

/// What a session's first `connected` message says about the requests that it takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionTerms {
    /// The user in whose name they are executed, or `None` if the session is anonymous.
    pub user_id: Option<UserId>,
    /// The size of the largest frame, in bytes, if the gateway has named it.
    pub message_bytes_max: Option<u32>,
}

/// An event for the client to handle.
#[derive(Debug, Clone)]
pub enum Input {
    /// Starts connecting. Ignored if the client is already started.
    Start,
    /// Stops the client. Every pending request gets its outcome.
    Stop,
    /// The WebSocket handshake succeeded.
    Opened {
        /// The attempt that succeeded.
        socket: SocketId,
    },
    /// The attempt failed before the socket opened. The client tries again whatever the HTTP status was,
    /// because a gateway never uses a status to refuse a resume for good. To do that, it opens the socket and
    /// then closes it with code 1008 (R10).
    ConnectFailed {
        /// The attempt that failed.
        socket: SocketId,
    },
    /// A data frame arrived.
    Frame {
        /// The socket that received the frame.
        socket: SocketId,
        /// The frame.
        frame: Frame,
    },
    /// A data frame arrived, and the caller has already decoded it.
    Received {
        /// The socket that received the frame.
        socket: SocketId,
        /// The message.
        received: ServerMessage,
    },
    /// Bytes have arrived, so the socket is not dead, even if they complete no frame.
    Traffic {
        /// The socket that carried the bytes.
        socket: SocketId,
    },
    /// Like [`Input::Traffic`], and a further part of a long transfer has reached its end of the link, in either
    /// direction. Requests and acks wait behind that transfer, so the watchdog's ack timeout starts again.
    Progress {
        /// The socket that carries the transfer.
        socket: SocketId,
    },
    /// The socket was closed or lost.
    Closed {
        /// The closed socket.
        socket: SocketId,
        /// The code in the gateway's close frame. `None` if there was no close frame, or it had no code.
        code: Option<u16>,
    },
    /// The deadline from [`Client::poll_timeout`](super::Client::poll_timeout) has passed.
    Timeout,
}

/// An action for the caller to perform, or an event for the application that uses the client.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Open a socket; answered by [`Input::Opened`] or [`Input::ConnectFailed`].
    Connect {
        /// The id of the new attempt.
        socket: SocketId,
        /// The session to resume, or `None` to open a new one.
        recovery: Option<Recovery>,
    },
    /// Write a frame.
    Send {
        /// The socket to write to.
        socket: SocketId,
        /// The frame.
        frame: Frame,
    },
    /// Close the socket, or cancel its connection attempt. The client already treats it as closed.
    CloseSocket {
        /// The socket to close.
        socket: SocketId,
        /// The code to send; `None` sends a close frame without a code.
        code: Option<u16>,
    },
    /// A new session has started.
    Connected {
        /// The session's id.
        connection_id: ConnectionId,
        /// The session's user, or `None` if it is anonymous.
        user_id: Option<UserId>,
    },
    /// The client regards the session as resumed, and resends the pending requests in the following outputs.
    /// The timing depends on [`confirm_resume`](super::ClientSettings::confirm_resume):
    ///
    /// * If it is off, this is output as soon as the socket opens. The gateway may still refuse the resume.
    ///   It then closes the socket with code 1008, and [`Output::SessionLost`] follows.
    /// * If it is on, this is output when the socket receives the `renewed` message.
    Recovered,
    /// The client has given up the session: the session could not be resumed, the gateway answered the resume
    /// with a different session, or the client was stopped. A new session follows unless the client was
    /// stopped.
    SessionLost {
        /// The id of the lost session.
        connection_id: ConnectionId,
    },
    /// The recovery window has passed, but the client keeps trying, because only the gateway can tell the outcome
    /// of a publish. Only with [`use_tombstones`](super::ClientSettings::use_tombstones).
    RecoveryOverdue,
    /// A pending request has a new ack id for the next session, under which it gets its outcome. Precedes
    /// [`Output::SessionLost`]. Only with [`use_tombstones`](super::ClientSettings::use_tombstones).
    Renumbered {
        /// The request's ack id so far.
        ack_id: AckId,
        /// An id from [`Client::allocate_ack_id`](super::Client::allocate_ack_id).
        new_ack_id: AckId,
    },
    /// A new session has another user than the last. Each pending request fails in the following outputs, before
    /// [`Output::Connected`]. Only with [`use_tombstones`](super::ClientSettings::use_tombstones).
    UserChanged,
    /// A message for the application. Duplicates are filtered out.
    Deliver {
        /// The message.
        message: Message,
        /// The message's sequence id. Set on reliable subprotocols only.
        sequence_id: Option<SequenceId>,
    },
    /// The final result of a request with an ack id. Each such request gets exactly one.
    Outcome {
        /// The request's ack id.
        ack_id: AckId,
        /// The request's result.
        outcome: Outcome,
    },
    /// Rejoining a group in a new session failed. The client does not retry.
    RejoinFailed {
        /// The group.
        group: GroupName,
        /// The gateway's error, or `None` if no ack arrived.
        error: Option<AckError>,
    },
    /// The gateway announced that it is closing the connection.
    Disconnected {
        /// A human-readable reason.
        message: String,
    },
    /// The gateway's response to an invocation, or to a stream's start, part or end, or its notice that the
    /// session is no longer a worker. The client only forwards it.
    Response(Downstream),
    /// A frame could not be decoded in the subprotocol and was ignored.
    Undecodable(DecodeError),
}

/// The final result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The request was executed.
    Done,
    /// A request with the same ack id was executed earlier. This counts as success.
    Duplicate,
    /// The gateway returned an error that is not retryable, or the retries are exhausted. The client itself
    /// refuses a settlement that a lost session has not executed (`Stale`), and a request that a session has
    /// not executed before one of the client's frames ended it (`BadRequest`).
    Refused {
        /// The gateway's error.
        error: AckError,
        /// True if the request may have been executed anyway: it was sent more than once, and the gateway has
        /// not answered every copy, or the error is `AlreadyUsed`.
        may_have_happened: bool,
    },
    /// The request was sent one or more times, and the gateway did not answer every copy. It may or may not
    /// have been executed. Also the outcome of a lost session's publish that a later one has overtaken.
    Unknown,
    /// The request was definitely not executed. When the client gave it up, it had not been sent yet, or the
    /// gateway had answered every copy with a temporary error. Or the tombstone of its session does not list it.
    NotExecuted,
    /// The request was waiting for a new session, whose limit it exceeds. It was not executed.
    TooLarge {
        /// The size of the request's frame, in bytes.
        bytes: usize,
        /// The session's limit, in bytes.
        limit: usize,
    },
}

/// The reason why the client did not accept a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The limit on the number or total size of pending requests is reached.
    #[error("too many requests are pending")]
    TooManyPending,
    /// A request with the same ack id is pending.
    #[error("a request with this ack id is pending")]
    AckIdPending,
    /// The request has no ack id and can't be sent now: there is no open socket or no session, or a resume is
    /// not confirmed yet. Only requests with an ack id can be queued.
    #[error("the client is not connected")]
    NotConnected,
    /// The join would exceed `ClientSettings::rejoin_groups_max`.
    #[error("too many groups")]
    TooManyGroups,
}
