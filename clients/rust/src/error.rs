//! The client's errors. None of them contains a token.

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use oncewire_protocol::wire::{AckError, DecodeError, ErrorName};

/// The statuses with which proxies refuse an upgrade. Others, such as 404 and 502, are more likely an outage.
pub(crate) const BLOCKING_STATUSES: [u16; 6] = [200, 400, 403, 405, 426, 501];

/// The reason why a call failed.
///
/// A request that fails was not executed, except in these cases:
///
/// * The error is [`Error::OutcomeUnknown`]: the request may have been executed.
/// * An event or an invocation has failed because of the hub's event handler, which may have been called.
/// * The error's name is `NotKept`: an invocation was executed, but the gateway has not kept its response.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument or a setting is invalid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// The request exceeds the gateway's setting `message_bytes_max`, as it was when the session started. It was
    /// not sent, because the gateway would end the session.
    #[error("the request has {bytes} bytes, but the gateway's message_bytes_max is {limit}")]
    TooLarge {
        /// The size of the encoded request.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// Too many requests, or too many bytes, have no outcome yet.
    #[error("too many requests are outstanding")]
    OutstandingLimit,
    /// The gateway refused the request, or has ended a worker.
    #[error("{}: {message}", name.as_str())]
    Refused {
        /// The error's name on the wire.
        name: ErrorName,
        /// The gateway's human-readable explanation.
        message: String,
        /// Set with [`ErrorName::Compacted`], which refuses a rewind from a position that the group's history
        /// no longer reaches. This is the position right before the oldest message that is kept.
        position: Option<String>,
    },
    /// The request may have been executed, or is still in the store and will be resent by the next process.
    /// Holds the reason why this client will not learn its outcome.
    ///
    /// Publish a message again only if it has a message id. The id prevents a duplicate only while the hub
    /// remembers it: by default for 5 minutes (the gateway's setting `message_id_window_seconds`).
    #[error("it may or may not have been executed: {0}")]
    OutcomeUnknown(Box<Error>),
    /// The session has ended, or could not be resumed in time. Holds a human-readable reason.
    ///
    /// The client also stops with this error after it has lost 32 sessions in a row, each before it could send
    /// anything. Its requests then stay in its store.
    #[error("the session is lost: {0}")]
    SessionLost(String),
    /// Messages are gone that arrived before the application first read any. The next call of
    /// [`Client::next_message`](crate::Client::next_message) continues with those that are left.
    #[error("messages were dropped, because nobody was reading them")]
    MessagesDropped,
    /// No session could be opened.
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    /// The store could not be read or written, or its content is damaged.
    #[error("the session store failed: {0}")]
    Store(Arc<io::Error>),
    /// The gateway sent a frame that is not valid. The client stops, because skipping the frame could lose a
    /// message.
    #[error("the gateway sent an invalid frame: {0}")]
    Protocol(DecodeError),
    /// The client was closed or suspended.
    #[error("the client is closed")]
    Closed,
}

impl Error {
    /// Returns the error's name if the gateway refused the request.
    pub fn name(&self) -> Option<ErrorName> {
        match self {
            Self::Refused { name, .. } => Some(*name),
            _ => None,
        }
    }

    pub(crate) fn invalid(what: &str, problem: impl Display) -> Self {
        Self::Invalid(format!("invalid {what}: {problem}"))
    }

    pub(crate) fn refused(AckError { name, message }: AckError) -> Self {
        Self::Refused {
            name,
            message,
            position: None,
        }
    }

    pub(crate) fn store(error: io::Error) -> Self {
        Self::Store(Arc::new(error))
    }

    /// Wraps this error in [`Error::OutcomeUnknown`] if `may_have_happened`, that is, if the request may
    /// have been executed. Otherwise returns it unchanged.
    pub(crate) fn unknown_if(self, may_have_happened: bool) -> Self {
        if may_have_happened {
            Self::OutcomeUnknown(Box::new(self))
        } else {
            self
        }
    }
}

/// The reason why an attempt to open a socket failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The client URL could not be obtained, is not a `ws` or `wss` URL, or asks for a rewind in a client with a
    /// [watermark](crate::Builder::watermark).
    #[error("no client URL: {0}")]
    Url(Box<dyn std::error::Error + Send + Sync>),
    /// The TCP connection failed.
    #[error("{0}")]
    Network(io::Error),
    /// The TLS handshake failed.
    #[error("TLS failed: {0}")]
    Tls(io::Error),
    /// The server refused the upgrade.
    #[error("{status} {reason}: {body}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The status's standard phrase, such as `Unauthorized`.
        reason: &'static str,
        /// The beginning of the response's body.
        body: String,
    },
    /// Somebody other than the gateway responded with 200, 501, or a status from 400 to 499. For example, Traefik
    /// sends 404 while a container is replaced, and a proxy that blocks WebSockets may send 403.
    #[error(
        "status {status}, which is not a gateway's: {}, or the endpoint URL is wrong",
        likely_cause(*status)
    )]
    Foreign {
        /// The HTTP status.
        status: u16,
    },
    /// The request has reached the gateway as plain HTTP.
    #[error("a proxy blocks WebSockets: it removes the header Upgrade")]
    UpgradeStripped,
    /// The server has accepted the connection, but did not respond to the upgrade in time.
    #[error(
        "the upgrade got no response: a proxy may block WebSockets, or the gateway is overloaded"
    )]
    UpgradeTimeout,
    /// The WebSocket handshake failed for another reason.
    #[error("the WebSocket handshake failed: {0}")]
    Handshake(Box<dyn std::error::Error + Send + Sync>),
    /// The socket was closed before the session had started. Holds a human-readable reason.
    #[error("{0}")]
    Closed(String),
    /// The gateway did not respond in time.
    #[error("the gateway did not respond")]
    Timeout,
}

/// Returns the likely cause of a status that is not a gateway's.
fn likely_cause(status: u16) -> &'static str {
    if BLOCKING_STATUSES.contains(&status) {
        "a proxy may block WebSockets"
    } else {
        "a proxy or the network does not pass the request on"
    }
}

impl ConnectError {
    /// Returns true if the gateway seems unable to take the client for now: it responded with status 429 or
    /// 503, closed the socket before the session started, or did not respond in time, or somebody else has
    /// refused the request on its way.
    pub fn is_busy(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                status: 429 | 503,
                ..
            } | Self::Closed(_)
                | Self::Foreign { .. }
                | Self::UpgradeTimeout
                | Self::Timeout
        )
    }

    /// Returns true if the attempt may have failed at a proxy, or at another server than the gateway.
    pub fn may_be_blocked(&self) -> bool {
        matches!(
            self,
            Self::Foreign { .. } | Self::UpgradeStripped | Self::UpgradeTimeout
        )
    }

    /// Returns true if the gateway has rejected the URL or its token, so that waiting does not help.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                status: 400 | 401 | 403 | 410,
                ..
            }
        )
    }
}
