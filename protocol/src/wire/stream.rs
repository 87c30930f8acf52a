//! The types of streams. A stream is a series of numbered parts that one session, or the application, publishes
//! to one group, followed by one terminal message.

use minicbor::{Decode, Encode};

use super::limits::{STREAM_ERROR_BYTES_MAX, STREAM_IDLE_MS_DEFAULT};
use super::{AckError, ErrorName, GroupName, Metadata, Payload, StreamId};

/// The step of a stream that a client requests.
#[derive(Debug, Clone, PartialEq)]
pub enum StreamAction {
    /// Opens the stream.
    Start(Box<StreamOptions>),
    /// Publishes a part.
    Part {
        /// The part's number within the stream, from 1.
        number: u64,
        /// The part's content.
        payload: Payload,
    },
    /// Restarts the stream's idle timeout, and publishes nothing.
    KeepAlive,
    /// Ends the stream. Contains an error if the publisher says that the stream failed. The name of that
    /// error is always `ErrorName::UserError`, which sets it apart from failures that the gateway detects.
    End(Option<Box<StreamError>>),
    /// An attempt to open a stream in a way that the gateway refuses. A client opens a stream with a
    /// `sendToGroup` request that has a `stream` property and no data. This variant stands for:
    ///
    /// * such a request that does have data, or has `latest`
    /// * an `event` or `invoke` request with a `stream` property
    ///
    /// The variant does not record which it was. Encoding it always produces an `event` request.
    UnsupportedStart,
}

/// The settings that a stream is started with.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StreamOptions {
    /// The group to publish to.
    #[n(0)]
    pub group: GroupName,
    /// If true, the publishing session does not receive the stream.
    #[n(1)]
    pub no_echo: bool,
    /// The time-to-live of each part in seconds, or 0 for no limit. The terminal message never expires.
    #[n(2)]
    pub ttl_seconds: u16,
    /// Key-value pairs sent with each message of the stream.
    #[n(3)]
    pub metadata: Metadata,
    /// The time without a part or keepalive after which the gateway ends the stream, in milliseconds.
    /// Decoding accepts any value. A start with a value outside `STREAM_IDLE_MS_RANGE` is refused later, when
    /// the session validates the request.
    #[n(4)]
    pub idle_timeout_ms: u32,
    /// Set if the stream is the answer to a job. An Oncewire extension.
    #[n(5)]
    pub lease: Option<StreamLease>,
}

/// The delivery from a subscription that a stream answers. The stream ends when the delivery's lease does, and
/// settles it. Decoding does not check the texts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct StreamLease {
    /// The subscription's name.
    #[n(0)]
    pub subscription: String,
    /// The delivery's id.
    #[n(1)]
    pub delivery: String,
}

impl StreamLease {
    /// Combines the fields as they are decoded from the wire. If only one is missing, it becomes empty, which
    /// validation refuses. A decoding error would end the whole session.
    pub(super) fn decode(subscription: Option<String>, delivery: Option<String>) -> Option<Self> {
        if subscription.is_none() && delivery.is_none() {
            return None;
        }
        Some(Self {
            subscription: subscription.unwrap_or_default(),
            delivery: delivery.unwrap_or_default(),
        })
    }
}

impl StreamOptions {
    /// Returns the default options for a stream to `group`.
    pub fn new(group: GroupName) -> Self {
        let metadata = Metadata::default();
        let idle_timeout_ms = STREAM_IDLE_MS_DEFAULT;
        Self {
            group,
            no_echo: false,
            ttl_seconds: 0,
            metadata,
            idle_timeout_ms,
            lease: None,
        }
    }
}

/// Identifies the stream that a message belongs to, and the message's number in it. Used for the terminal
/// message too.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct StreamPart {
    /// The publisher's id for the stream.
    #[n(0)]
    pub stream_id: StreamId,
    /// The number of the message within its stream, from 1.
    #[n(1)]
    pub number: u64,
    /// True for the terminal message.
    #[n(2)]
    pub is_end: bool,
    /// Set on the terminal message of a stream that did not end normally.
    #[n(3)]
    pub error: Option<StreamError>,
    /// The number of parts that the message holds, from `number` on. It is above 1 only where history has joined
    /// them. An Oncewire extension.
    #[n(4)]
    pub parts: u32,
    /// If the stream answers a job, a number for the lease under which it is written. It differs between jobs, and is
    /// higher in each later attempt, so it tells apart streams that share a `stream_id`. An Oncewire extension.
    #[n(5)]
    pub lease: Option<u64>,
}

impl StreamPart {
    /// Returns the length of the stream's id and of the error's texts, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.stream_id.as_str().len() + self.error.as_ref().map_or(0, StreamError::text_bytes)
    }
}

/// The reason why a stream did not end normally.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StreamError {
    /// The machine-readable name.
    #[n(0)]
    pub name: ErrorName,
    /// A human-readable description.
    #[n(1)]
    pub message: String,
    /// An application-defined error code, which a publisher may give when it ends its stream with an error.
    #[n(2)]
    pub user_error_code: Option<String>,
}

impl StreamError {
    /// Creates an error without a `user_error_code`.
    pub fn new(name: ErrorName, message: impl Into<String>) -> Self {
        Self {
            name,
            message: message.into(),
            user_error_code: None,
        }
    }

    /// Returns a publisher's error with its texts cut to `STREAM_ERROR_BYTES_MAX` bytes each, because the hub
    /// remembers them.
    #[must_use]
    pub fn shortened(&self) -> Self {
        let cut = |text: &str| {
            let end = (0..=STREAM_ERROR_BYTES_MAX).rfind(|index| text.is_char_boundary(*index));
            text[..end.unwrap_or_default()].to_owned()
        };
        Self {
            name: self.name,
            message: cut(&self.message),
            user_error_code: self.user_error_code.as_deref().map(cut),
        }
    }

    /// Returns the error as the publisher receives it: with its name and message, but no `user_error_code`.
    pub fn to_ack_error(&self) -> AckError {
        AckError {
            name: self.name,
            message: self.message.clone(),
        }
    }

    /// Returns the length of the message and the code, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.message.len() + self.user_error_code.as_ref().map_or(0, String::len)
    }
}
