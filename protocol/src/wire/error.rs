//! Errors sent to clients, and errors from decoding a frame.

use super::{Close, Encoding, MetadataError, NameError};
use crate::cbor::stored_as_text;

/// The `name` of an error sent to a client. Clients treat `Duplicate` as success, and must not parse the
/// error's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorName {
    /// The request was already executed, as its ack id, its message id or the retry guard shows.
    Duplicate,
    /// The session lacks the required permission.
    Forbidden,
    /// A temporary failure. The request may be retried with the same ack id.
    InternalServerError,
    /// The ack id, message id or invocation id was already used for a different request, so this request was
    /// not executed. An Oncewire extension: `Duplicate` would make the client believe that this request had
    /// succeeded.
    PayloadMismatch,
    /// A request was executed with this ack id, too long ago to tell whether it had the same content. Nothing was
    /// executed now, and a retry gets the same error. An Oncewire extension.
    AlreadyUsed,
    /// The request is not supported, or exceeds a limit.
    BadRequest,
    /// An Oncewire extension, for a request that has reached one of these limits:
    ///
    /// * The client is so far above its rate limit that its requests can't be delayed any further. Its
    ///   session ends.
    /// * A subscription of the message's group has as many messages as its setting `backlog_max` allows, or
    ///   as many bytes as `backlog_bytes_max` allows. The session continues, and the publish may be retried
    ///   with the same ack id.
    /// * A subscription has too many workers to accept another.
    TooManyRequests,
    /// The request depends on something that has been superseded, such as a producer's epoch or a lease, and
    /// was not executed. A retry can't succeed. An Oncewire extension.
    Stale,
    /// The time to live of a publish has passed before it could be executed. An Oncewire extension.
    Expired,
    /// The subscription does not exist, or has been deleted. An Oncewire extension.
    NotFound,
    /// The invocation was executed, but its response is not stored. An Oncewire extension.
    NotKept,
    /// Used in two cases:
    ///
    /// * A stream ends because the session that published it has ended.
    /// * A client has several pending `invoke` requests with the same invocation id, and cancels that id. The
    ///   first request gets no response, and the others get this error. An Oncewire extension.
    Cancelled,
    /// A join asked to rewind from a position that is older than the group's history, or is not from this
    /// log. The group was not joined. An Oncewire extension.
    Compacted,
    /// The session has no open stream with this id.
    StreamNotFound,
    /// A stream's part has a higher number than the stream expects next, so an earlier part is missing. Also
    /// the error for the number 0, because parts are numbered from 1.
    InvalidSequenceId,
    /// The stream had no part or keepalive within its idle timeout.
    IdleTimeout,
    /// The publisher ended the stream with an error of its own.
    UserError,
    /// A name that this version does not know, as from a newer gateway. The request had no effect, and is not
    /// retried (rule 1.8 of the specification for clients). The gateway never sends it.
    Other,
}

stored_as_text!(ErrorName, ErrorName::from_wire);

impl ErrorName {
    /// Returns the name as it appears on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Duplicate => "Duplicate",
            Self::Forbidden => "Forbidden",
            Self::InternalServerError => "InternalServerError",
            Self::PayloadMismatch => "PayloadMismatch",
            Self::AlreadyUsed => "AlreadyUsed",
            Self::BadRequest => "BadRequest",
            Self::TooManyRequests => "TooManyRequests",
            Self::Stale => "Stale",
            Self::Expired => "Expired",
            Self::NotFound => "NotFound",
            Self::NotKept => "NotKept",
            Self::Cancelled => "Cancelled",
            Self::Compacted => "Compacted",
            Self::StreamNotFound => "StreamNotFound",
            Self::InvalidSequenceId => "InvalidSequenceId",
            Self::IdleTimeout => "IdleTimeout",
            Self::UserError => "UserError",
            Self::Other => "Other",
        }
    }

    /// Parses a name from the wire. Returns [`Other`](Self::Other) for an unknown one.
    pub fn from_wire(name: &str) -> Self {
        [
            Self::Duplicate,
            Self::Forbidden,
            Self::InternalServerError,
            Self::PayloadMismatch,
            Self::AlreadyUsed,
            Self::BadRequest,
            Self::TooManyRequests,
            Self::Stale,
            Self::Expired,
            Self::NotFound,
            Self::NotKept,
            Self::Cancelled,
            Self::Compacted,
            Self::StreamNotFound,
            Self::InvalidSequenceId,
            Self::IdleTimeout,
            Self::UserError,
        ]
        .into_iter()
        .find(|candidate| candidate.as_str() == name)
        .unwrap_or(Self::Other)
    }
}

/// The error in an ack or another response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AckError {
    /// The machine-readable name.
    pub name: ErrorName,
    /// A human-readable description.
    pub message: String,
}

impl AckError {
    /// Creates an error with this name and explanation.
    pub fn new(name: ErrorName, message: impl Into<String>) -> Self {
        Self {
            name,
            message: message.into(),
        }
    }
}

/// The reason why a frame is not a valid message of its subprotocol. If a client sent the frame, the gateway
/// ends its session with the close frame from [`DecodeError::close`], or refuses it as
/// [`Upstream::Invalid`](super::Upstream::Invalid).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A binary frame on a JSON subprotocol.
    #[error("the JSON subprotocols require text frames")]
    JsonRequiresText,
    /// A text frame on a protobuf subprotocol.
    #[error("the protobuf subprotocols require binary frames")]
    ProtobufRequiresBinary,
    /// The bytes are malformed: not protobuf, not UTF-8, or not a JSON object.
    #[error("malformed message")]
    Malformed,
    /// The message type is not part of the subprotocol.
    #[error("property `type` is not a known message type")]
    UnknownType,
    /// A JSON message has too many levels of arrays and objects.
    #[error("property `data`, or another one, is nested too deeply")]
    TooDeep,
    /// A property is missing or invalid. Holds the protocol's name for the property, never text from the
    /// client.
    #[error("property `{0}` is missing or invalid")]
    Property(&'static str),
    /// The group or event name in this property is invalid.
    #[error("property `{0}` is invalid: {1}")]
    Name(&'static str, NameError),
    /// The metadata is invalid.
    #[error("property `metadata` is invalid: {0}")]
    Metadata(#[from] MetadataError),
}

impl DecodeError {
    pub(super) fn group(error: NameError) -> Self {
        Self::Name("group", error)
    }

    pub(super) fn event(error: NameError) -> Self {
        Self::Name("event", error)
    }

    /// Returns the name of the property that is at fault, unless the whole frame is.
    pub fn property(&self) -> Option<&'static str> {
        match self {
            Self::JsonRequiresText | Self::ProtobufRequiresBinary | Self::Malformed => None,
            Self::UnknownType => Some("type"),
            Self::TooDeep => Some("data"),
            Self::Property(property) | Self::Name(property, _) => Some(property),
            Self::Metadata(_) => Some("metadata"),
        }
    }

    /// Returns the close frame for this error: code 1003 for a wrong frame kind, otherwise 1007.
    pub fn close(&self, encoding: Encoding) -> Close {
        let close = match (self, encoding) {
            (Self::JsonRequiresText, _) => Close::JSON_REQUIRES_TEXT,
            (Self::ProtobufRequiresBinary, _) => Close::PROTOBUF_REQUIRES_BINARY,
            (_, Encoding::Json) => Close::INVALID_JSON_MESSAGE,
            (_, Encoding::Protobuf) => Close::INVALID_PROTOBUF_MESSAGE,
            (_, Encoding::Raw) => Close::INVALID_TEXT,
        };
        Close {
            property: self.property(),
            ..close
        }
    }
}
