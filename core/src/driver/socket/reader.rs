//! The read half of a socket: decodes frames into requests and handles the end of the connection.

use bytes::Bytes;

use super::link::{Link, PeerClose};
use crate::hub::{Attachment, Input, SocketEnd};
use crate::session::{CloseRequest, Ping, Request};
use crate::wire::raw::{self, RawTarget};
use crate::wire::{
    Close, CloseCode, DecodeError, Encoding, FrameKind, Upstream, decode_invalid, decode_upstream,
};

/// The decoder for one client's messages.
#[derive(Debug)]
pub struct SocketReader {
    /// The encoding of the client's messages.
    pub encoding: Encoding,
    /// The publish target, for a raw client whose messages go to a group.
    pub raw_target: Option<RawTarget>,
    /// True while the caller wants [`ReadBatch::first_publish`].
    pub awaits_publish: bool,
}

/// The result of one read from the socket.
#[derive(Debug, Default)]
pub struct ReadBatch {
    /// The requests to pass to the hub, in order.
    pub requests: Vec<Request>,
    /// The frame of the first publish with an ack id, if the reader awaits one. It tells whether the client is an SDK.
    pub first_publish: Option<Bytes>,
    /// The latest of the hub's WebSocket pings that the client answered in this read. The hub queues a
    /// ping behind replies such as acks, so the pong proves that they have reached the client. The caller
    /// must pass this to the hub after `requests`.
    pub pong: Option<Ping>,
    /// Set if this was the last read.
    pub end: Option<ReadEnd>,
}

/// The reason why reading ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadEnd {
    /// The network connection broke, or the writer has stopped.
    Lost,
    /// The client sent a close frame.
    PeerClosed(PeerClose),
    /// The client violated the protocol, and is sent this close frame.
    Violation(Close),
    /// A partly received message was dropped because memory was short.
    Aborted,
}

/// The point at which the hub is notified that a socket has ended.
///
/// If the client may still be sending, the reader drains the connection: it reads and discards the
/// remaining input until the writer finishes. Closing a connection with unread bytes would reset it, and the
/// client could lose the close frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotifyOrder {
    /// Notify immediately and stop reading.
    Immediately,
    /// Notify first, then discard the remaining input.
    BeforeDrain,
    /// Discard the remaining input, then notify.
    AfterDrain,
}

impl SocketReader {
    /// Decodes one complete client message and adds it to `batch`, for the hub. Two kinds of message are
    /// not added, but handled immediately:
    ///
    /// * A `ping` message of the subprotocol.
    /// * A sequence ack, unless it names an id that the log never assigned. That is a sign of lost history
    ///   (R12), which the hub must handle.
    ///
    /// # Errors
    /// Fails if the message cannot be decoded, and the hub can't refuse it with an ack. `batch.end` is then set to
    /// a protocol violation.
    pub fn decode_into(
        &self,
        attachment: &Attachment,
        kind: FrameKind,
        data: &Bytes,
        batch: &mut ReadBatch,
    ) -> Result<(), DecodeError> {
        let decoded = match &self.raw_target {
            Some(target) => raw::decode_send_to_group(target, kind, data),
            None => decode_upstream(self.encoding, kind, data),
        };
        match decoded {
            Ok(message) => {
                if self.awaits_publish
                    && let Upstream::SendToGroup {
                        ack_id: Some(_), ..
                    } = message
                {
                    batch.first_publish.get_or_insert_with(|| data.clone());
                }
                if let Some(message) = attachment.receive(message) {
                    let bytes = data.len();
                    batch.requests.push(Request { message, bytes });
                }
                Ok(())
            }
            Err(error) => {
                let Some(message) = self.to_invalid(attachment, kind, data, &error) else {
                    batch.end = Some(ReadEnd::Violation(error.close(self.encoding)));
                    return Err(error);
                };
                let bytes = data.len();
                batch.requests.push(Request { message, bytes });
                Ok(())
            }
        }
    }

    /// Returns the request by which the hub refuses an invalid message. Only an extended session outlives one, because
    /// Azure's clients expect the close.
    #[cold]
    fn to_invalid(
        &self,
        attachment: &Attachment,
        kind: FrameKind,
        data: &Bytes,
        error: &DecodeError,
    ) -> Option<Upstream> {
        if !attachment.is_extended() {
            return None;
        }
        decode_invalid(self.encoding, kind, data, error)
    }
}

/// Wraps requests in a hub input. Until they are resolved, they count against the socket's limits on
/// pending requests (R9).
pub fn submit(attachment: &Attachment, requests: Vec<Request>) -> Input {
    let bytes = requests.iter().map(|request| request.bytes).sum();
    attachment.outbox.lock().add_requests(requests.len(), bytes);
    Input::Requests {
        session: attachment.session,
        requests,
    }
}

impl ReadEnd {
    /// Handles the end of reading. Passes a client's close frame to the writer, or asks the writer to close
    /// the socket if a partly received message was dropped. Returns the `SocketEnd` to report to the hub,
    /// and when to report it.
    pub fn start_close(self, attachment: &Attachment, link: &Link) -> (SocketEnd, NotifyOrder) {
        match self {
            Self::Lost => (SocketEnd::Lost, NotifyOrder::Immediately),
            Self::PeerClosed(close) => {
                let is_close_reply = link.gateway_close_cause().is_some();
                link.set_peer_close(close);
                if is_close_reply {
                    // Close code 1000 normally ends the session. But some clients use it to reply to every
                    // close by the gateway, and such a reply must not end the session.
                    return (SocketEnd::Lost, NotifyOrder::Immediately);
                }
                let end = match close.0 {
                    None => SocketEnd::ClosedWithoutCode,
                    Some(code) if code == CloseCode::Normal as u16 => SocketEnd::ClosedNormally,
                    Some(_) => SocketEnd::Closed,
                };
                // Notify the hub before the writer echoes the close frame. Otherwise a client that has
                // received the echo could find its session still open.
                (end, NotifyOrder::Immediately)
            }
            Self::Aborted => {
                // Close only this socket. The session continues, and may already have resumed on another.
                let mut outbox = attachment.outbox.lock();
                let mut writer = None;
                if outbox.is_current(attachment.session.attach_id) {
                    writer = outbox.close(CloseRequest::Now(Close::NO_MEMORY_FOR_MESSAGE));
                }
                drop(outbox);
                if let Some(writer) = writer {
                    writer.wake();
                }
                (SocketEnd::Lost, NotifyOrder::AfterDrain)
            }
            Self::Violation(close) => (SocketEnd::Violation(close), NotifyOrder::BeforeDrain),
        }
    }
}
