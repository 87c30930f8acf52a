//! WebSocket close codes and reasons.

use std::borrow::Cow;

use super::limits::CLOSE_REASON_BYTES_MAX;

/// The close codes that the gateway sends. After 1008 the official clients open a new session instead of
/// resuming. After any other code, a reliable client first tries to resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CloseCode {
    /// The application ended the session, or the gateway is responding to the client's close.
    Normal = 1000,
    /// The gateway is shutting down, or is isolated from its cluster. Reliable sessions are kept.
    GoingAway = 1001,
    /// The client violated the WebSocket framing rules.
    ProtocolError = 1002,
    /// The client sent a binary frame where the subprotocol requires text, or the reverse.
    WrongFrameType = 1003,
    /// The client sent a message that is invalid in its subprotocol.
    InvalidMessage = 1007,
    /// The session cannot continue, for example after a refused resume, an outbox overflow, a raw client's
    /// publish without permission, or an exceeded rate limit.
    PolicyViolation = 1008,
    /// A message exceeded the size limit.
    MessageTooLarge = 1009,
    /// The application's event handler did not handle a client's event, or a raw client's frame could not be
    /// stored.
    InternalError = 1011,
    /// The gateway is short of memory. The client may reconnect immediately.
    TryAgainLater = 1013,
    /// The access token is revoked, expired or invalid, or a revocation has suspended the session. A reliable
    /// client may resume with a token that is not revoked. An Oncewire extension.
    TokenRefused = 4001,
}

/// A close frame to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Close {
    /// The status code.
    pub code: CloseCode,
    /// A human-readable reason.
    pub reason: &'static str,
    /// The protocol's name for the property that has made the client's message invalid.
    pub property: Option<&'static str>,
}

impl Close {
    const fn new(code: CloseCode, reason: &'static str) -> Self {
        assert!(reason.len() <= CLOSE_REASON_BYTES_MAX);
        Self {
            code,
            reason,
            property: None,
        }
    }

    /// Returns the text of the close frame, which has at most [`CLOSE_REASON_BYTES_MAX`] bytes.
    pub fn text(&self) -> Cow<'static, str> {
        let Some(property) = self.property else {
            return Cow::Borrowed(self.reason);
        };
        let mut text = format!("{} Check the property `{property}`.", self.reason);
        text.truncate(text.floor_char_boundary(CLOSE_REASON_BYTES_MAX));
        Cow::Owned(text)
    }

    /// The gateway is shutting down, or is isolated from its cluster. A reliable client may resume later or
    /// on another gateway.
    pub const GOING_AWAY: Self = Self::new(CloseCode::GoingAway, "The server is shutting down.");
    /// The client's frames violate RFC 6455.
    pub const BROKEN_FRAMING: Self =
        Self::new(CloseCode::ProtocolError, "The client frame is invalid.");
    /// The client sent a binary frame on a JSON subprotocol.
    pub const JSON_REQUIRES_TEXT: Self = Self::new(
        CloseCode::WrongFrameType,
        "The JSON subprotocol requires text messages.",
    );
    /// The client sent a text frame on a protobuf subprotocol.
    pub const PROTOBUF_REQUIRES_BINARY: Self = Self::new(
        CloseCode::WrongFrameType,
        "The protobuf.webpubsub.azure.v1 subprotocol requires binary messages.",
    );
    /// The client's message is not valid in the JSON subprotocol.
    pub const INVALID_JSON_MESSAGE: Self = Self::new(
        CloseCode::InvalidMessage,
        "The client message is not a valid JSON protocol message.",
    );
    /// The client's message is not valid in the protobuf subprotocol.
    pub const INVALID_PROTOBUF_MESSAGE: Self = Self::new(
        CloseCode::InvalidMessage,
        "The client message is not a valid protobuf.webpubsub.azure.v1 protocol message.",
    );
    /// A client without a subprotocol sent text that is not UTF-8.
    pub const INVALID_TEXT: Self = Self::new(
        CloseCode::InvalidMessage,
        "The client message is not valid UTF-8.",
    );
    /// The client's compressed message can't be inflated.
    pub const BAD_COMPRESSION: Self = Self::new(
        CloseCode::InvalidMessage,
        "The compressed client message is not valid DEFLATE data.",
    );
    /// The session can never be resumed (R10).
    pub const RECOVERY_REFUSED: Self = Self::new(
        CloseCode::PolicyViolation,
        "The connection could not be recovered.",
    );
    /// A resumed client acknowledged a sequence id that the log never assigned (R12).
    pub const UNKNOWN_SEQUENCE_ID: Self = Self::new(
        CloseCode::PolicyViolation,
        "The acknowledged sequence id was never sent.",
    );
    /// The session's unacknowledged messages exceed the outbox limits.
    pub const OUTBOX_FULL: Self = Self::new(
        CloseCode::PolicyViolation,
        "The reliable message buffer is full.",
    );
    /// The client reads too slowly, and its subprotocol does not support resuming.
    pub const SLOW_CONSUMER: Self = Self::new(
        CloseCode::PolicyViolation,
        "The outbound message queue is full.",
    );
    /// The session was evicted because the process exceeded its memory budget.
    pub const MEMORY_EXHAUSTED: Self = Self::new(
        CloseCode::PolicyViolation,
        "The gateway is short of memory.",
    );
    /// The access token has expired, on a hub with `end_session_on_token_expiry`.
    pub const TOKEN_EXPIRED: Self =
        Self::new(CloseCode::TokenRefused, "The access token has expired.");
    /// The application has revoked the access token.
    pub const TOKEN_REVOKED: Self = Self::new(
        CloseCode::TokenRefused,
        "The access token has been revoked.",
    );
    /// The application has revoked the user's tokens, and this one can't show that it is newer.
    pub const TOKEN_UNDATED: Self = Self::new(
        CloseCode::TokenRefused,
        "The access token counts as revoked: it has no iat, or one that is more than 300 s ahead.",
    );
    /// The access token in a resume would not open a session.
    pub const TOKEN_INVALID: Self =
        Self::new(CloseCode::TokenRefused, "The access token is not valid.");
    /// The access token in a resume names another user than the session has.
    pub const TOKEN_OF_OTHER_USER: Self = Self::new(
        CloseCode::TokenRefused,
        "The access token is for another user.",
    );
    /// The client is so far above its rate limit that its requests can't be delayed any further.
    pub const RATE_LIMIT_EXCEEDED: Self = Self::new(
        CloseCode::PolicyViolation,
        "The client sends faster than it may.",
    );
    /// A raw client has no permission to publish to its group.
    pub const RAW_SEND_FORBIDDEN: Self = Self::new(
        CloseCode::PolicyViolation,
        "The connection is not authorized for raw sendToGroup mode. It needs the role webpubsub.sendToGroup.GROUP.",
    );
    /// A raw client has the permission to publish, but its group is a companion group, or its producer has
    /// been replaced.
    pub const RAW_SEND_REFUSED: Self = Self::new(
        CloseCode::PolicyViolation,
        "The connection is not authorized for raw sendToGroup mode.",
    );
    /// The client's message exceeds the size limit.
    pub const MESSAGE_TOO_LARGE: Self = Self::new(
        CloseCode::MessageTooLarge,
        "The client message is too large.",
    );
    /// A request was not executed, and closing is the only way to report that to the client.
    pub const INTERNAL_ERROR: Self = Self::new(CloseCode::InternalError, "Internal server error");
    /// No event handler is configured for the client's event. Often the client has only forgotten its subprotocol,
    /// which turns each of its frames into an event.
    pub const NO_EVENT_HANDLER: Self = Self::new(
        CloseCode::InternalError,
        "No event handler of the hub takes this event. To join or publish, connect with the subprotocol json.webpubsub.azure.v1.",
    );
    /// The event's handler has too many calls in flight.
    pub const EVENT_HANDLER_BUSY: Self = Self::new(
        CloseCode::InternalError,
        "The event handler is busy. The event was not handled.",
    );
    /// The event's handler failed.
    pub const EVENT_FAILED: Self = Self::new(
        CloseCode::InternalError,
        "The event handler failed. The event was not handled.",
    );
    /// The client's partially received message was aborted to free memory.
    pub const NO_MEMORY_FOR_MESSAGE: Self = Self::new(
        CloseCode::TryAgainLater,
        "The gateway has no room for the message now. Send it again.",
    );
    /// A raw client's frame could not be appended to the log, or a subscription's full backlog refused it.
    pub const NOT_STORED: Self =
        Self::new(CloseCode::InternalError, "The message could not be stored.");
    /// The application ended the session, or the gateway is responding to the client's close.
    pub const NORMAL: Self = Self::new(CloseCode::Normal, "");
}
