//! The codec for raw clients, which use no subprotocol. Their frames are bare payloads.
//!
//! A raw client chooses when it connects whether all its frames go to the application's event handler as
//! events named `message`, or are published to one fixed group.

use bytes::Bytes;

use super::payload::should_share_frame;
use super::{
    DecodeError, EventName, FrameKind, GroupName, Message, Metadata, Opcode, Payload, PayloadKind,
    Sender, ServerMessage, SharedBody, Upstream,
};

/// The destination of all frames from a raw client that publishes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawTarget {
    /// The group to publish to.
    pub group: GroupName,
    /// If true, the client does not receive its own messages.
    pub no_echo: bool,
}

/// Decodes a raw client's frame as an event named `message`.
///
/// # Errors
///
/// Fails if a text frame is not UTF-8.
pub fn decode_event(kind: FrameKind, data: &Bytes) -> Result<Upstream, DecodeError> {
    Ok(Upstream::Event {
        event: EventName::raw(),
        payload: payload(kind, data)?,
        metadata: Metadata::default(),
        ack_id: None,
    })
}

/// Decodes a raw client's frame as a publish to `target`.
///
/// # Errors
///
/// Fails if a text frame is not UTF-8.
pub fn decode_send_to_group(
    target: &RawTarget,
    kind: FrameKind,
    data: &Bytes,
) -> Result<Upstream, DecodeError> {
    Ok(Upstream::SendToGroup {
        group: target.group.clone(),
        payload: payload(kind, data)?,
        metadata: Metadata::default(),
        ack_id: None,
        no_echo: target.no_echo,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    })
}

/// Decodes a frame that a raw client receives. The frame does not name its origin, so the message is reported
/// as sent by the server. A JSON payload is reported as text.
pub(super) fn decode_downstream(
    kind: FrameKind,
    data: &Bytes,
) -> Result<ServerMessage, DecodeError> {
    let message = Message::new(Sender::Server, payload(kind, data)?, Metadata::default());
    Ok(ServerMessage::Message {
        message,
        sequence_id: None,
    })
}

/// Returns the request's bare payload. Requests other than publishes and events have no raw form, and yield
/// no bytes.
pub(super) fn encode_upstream(message: &Upstream) -> Bytes {
    match message {
        Upstream::SendToGroup { payload, .. } | Upstream::Event { payload, .. } => {
            payload.bytes.clone()
        }
        _ => Bytes::new(),
    }
}

pub(super) fn encode_message(message: &Message) -> SharedBody {
    let opcode = match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => Opcode::Text,
        PayloadKind::Binary | PayloadKind::Any => Opcode::Binary,
    };
    SharedBody::raw(opcode, message.payload.bytes.clone())
}

fn payload(kind: FrameKind, data: &Bytes) -> Result<Payload, DecodeError> {
    let kind = match kind {
        FrameKind::Text => {
            std::str::from_utf8(data).map_err(|_| DecodeError::Malformed)?;
            PayloadKind::Text
        }
        FrameKind::Binary => PayloadKind::Binary,
    };
    // Copy a small frame, because it may be a slice of a larger buffer, which it would keep allocated.
    let is_shared = should_share_frame(data.len(), data.len());
    Ok(Payload {
        kind,
        bytes: if is_shared {
            data.clone()
        } else {
            Bytes::copy_from_slice(data)
        },
    })
}
