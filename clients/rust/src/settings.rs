//! The client's settings, limits and defaults.

use std::time::Duration;

use bytes::Bytes;
use oncewire_protocol::client::{ClientSettings, WatchdogSettings};
use oncewire_protocol::wire::{
    DecodeError, FrameKind, Subprotocol, Upstream, decode_invalid, decode_upstream,
};

/// The highest allowed value of [`Builder::max_outstanding`](crate::Builder::max_outstanding).
pub const OUTSTANDING_MAX: u32 = 512;
/// The maximum total size of the outstanding requests, in bytes. A request that exceeds this size by itself
/// is sent once no other request is outstanding.
pub const OUTSTANDING_BYTES_MAX: u32 = 2 * 1024 * 1024;

/// The moment at which a message counts as done, so that the gateway may forget it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Acknowledge {
    /// When [`Client::next_message`](crate::Client::next_message) returns it. A crash can lose the message
    /// that is being processed, and repeat those that were returned since the last write to the store.
    #[default]
    Received,
    /// When the application asks for the next message, or calls [`Message::processed`](crate::Message::processed).
    /// This suits one loop that handles one message at a time. With a store, the next process gets the message at
    /// which this one has ended, [marked](crate::Message::is_possible_repeat) as a possible repeat.
    Next,
    /// When the application calls [`Message::processed`](crate::Message::processed), or commits a transaction
    /// that has the message as its input.
    Processed,
}

/// The encoding of the frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Protocol {
    /// `json.reliable.webpubsub.azure.v1`
    #[default]
    Json,
    /// `protobuf.reliable.webpubsub.azure.v1`, which carries binary data without base64.
    Protobuf,
}

impl Protocol {
    pub(crate) fn subprotocol(self) -> Subprotocol {
        match self {
            Self::Json => Subprotocol::JsonReliable,
            Self::Protobuf => Subprotocol::ProtobufReliable,
        }
    }

    /// Reads a request's frame as the gateway does. Returns `Upstream::Invalid` if that would answer `BadRequest`.
    pub(crate) fn decode_request(self, frame: &Bytes) -> Result<Upstream, DecodeError> {
        let encoding = self.subprotocol().encoding();
        let kind = match self {
            Self::Json => FrameKind::Text,
            Self::Protobuf => FrameKind::Binary,
        };
        decode_upstream(encoding, kind, frame)
            .or_else(|error| decode_invalid(encoding, kind, frame, &error).ok_or(error))
    }
}

/// The client's settings. Each field is described at the `Builder` method of the same name.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub protocol: Protocol,
    pub acknowledge: Acknowledge,
    pub max_outstanding: u32,
    pub backlog_bytes_max: usize,
    pub response_timeout: Duration,
    pub reconnect_timeout: Option<Duration>,
    pub keep_url_for: Duration,
    pub retries_max: u32,
    pub stop_on_session_loss: bool,
    /// True for `Client::builder`, and false for `Client::builder_with`.
    pub has_fixed_url: bool,
    /// True if `Builder::watermark` was called, even if with `None`.
    pub uses_watermark: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            protocol: Protocol::default(),
            acknowledge: Acknowledge::default(),
            max_outstanding: 100,
            backlog_bytes_max: 32 * 1024 * 1024,
            response_timeout: Duration::from_secs(5),
            reconnect_timeout: None,
            keep_url_for: Duration::from_secs(20),
            retries_max: u32::MAX,
            stop_on_session_loss: false,
            has_fixed_url: false,
            uses_watermark: false,
        }
    }
}

impl Settings {
    /// Returns the settings of the protocol's state machine.
    pub fn for_protocol(&self) -> ClientSettings {
        let to_ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let response_timeout_ms = to_ms(self.response_timeout);
        ClientSettings {
            subprotocol: self.protocol.subprotocol(),
            recovery_window_ms: self.reconnect_timeout.map_or(u64::MAX, to_ms),
            connect_retry_ms: 100,
            connect_timeout_ms: response_timeout_ms.saturating_mul(2).max(10_000),
            confirm_resume: true,
            acknowledge_on_receipt: false,
            // Sequence acks are sent soon enough that a fast consumer never fills its session's outbox on the
            // gateway.
            sequence_ack_ms: 50,
            first_retry_ms: Some(25),
            // After a publish has failed, the gateway refuses the session's later publishes so that they
            // can't overtake it. But it waits only 4 s for the retry, so this pause must be shorter.
            request_retry_ms: 1_000,
            request_retries_max: self.retries_max,
            event_retries_max: 3,
            retry_too_many_requests: true,
            watchdog: Some(WatchdogSettings {
                silence_ms: response_timeout_ms.saturating_mul(3),
                response_timeout_ms,
                ack_timeout_ms: response_timeout_ms.saturating_mul(6),
            }),
            ack_timeout_ms: None,
            ping_interval_ms: None,
            idle_timeout_ms: None,
            // The state machine needs no limits of its own: `Handle` enforces the limits on outstanding
            // requests and bytes before a request is submitted.
            pending_requests_max: usize::MAX,
            pending_bytes_max: usize::MAX,
            // The driver rejoins groups itself, with a rewind.
            auto_rejoin: false,
            defer_queued: true,
            use_tombstones: true,
            ..ClientSettings::default()
        }
    }
}
