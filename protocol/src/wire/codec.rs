//! Encoding and decoding functions that dispatch to the codec of an `Encoding`. Upstream is from a client
//! to the gateway, and downstream is the reverse.

use bytes::{Bytes, BytesMut};

use super::{
    DecodeError, Downstream, Encoding, FrameKind, Message, Opcode, ServerMessage, SharedBody,
    Upstream, json, protobuf, raw,
};

/// Decodes one message from a client. A raw client's frame becomes an event for the application's event
/// handler. If the client chose to publish its frames to a group instead, use [`raw::decode_send_to_group`].
///
/// # Errors
///
/// Fails if the frame kind is wrong for the encoding, or if `data` is not a valid request.
pub fn decode_upstream(
    encoding: Encoding,
    kind: FrameKind,
    data: &Bytes,
) -> Result<Upstream, DecodeError> {
    match (encoding, kind) {
        (Encoding::Json, FrameKind::Text) => json::decode_upstream(data),
        (Encoding::Json, FrameKind::Binary) => Err(DecodeError::JsonRequiresText),
        (Encoding::Protobuf, FrameKind::Binary) => protobuf::decode_upstream(data),
        (Encoding::Protobuf, FrameKind::Text) => Err(DecodeError::ProtobufRequiresBinary),
        (Encoding::Raw, kind) => raw::decode_event(kind, data),
    }
}

/// Returns the [`Upstream::Invalid`] for a frame that [`decode_upstream`] has refused with `error`. Returns `None` if
/// no ack can report that error, because the frame can't be parsed or has no valid ack id.
#[cold]
pub fn decode_invalid(
    encoding: Encoding,
    kind: FrameKind,
    data: &Bytes,
    error: &DecodeError,
) -> Option<Upstream> {
    let (kind, ack_id) = match (encoding, kind) {
        (Encoding::Json, FrameKind::Text) => json::identify(data)?,
        (Encoding::Protobuf, FrameKind::Binary) => protobuf::identify(data)?,
        _ => return None,
    };
    Some(Upstream::Invalid {
        kind,
        error: error.clone(),
        ack_id: Some(ack_id),
    })
}

/// Decodes one message from the gateway, for use in clients. Raw frames have no sender, so they are
/// attributed to [`Sender::Server`](super::Sender::Server).
///
/// # Errors
///
/// Fails if the frame kind is wrong for the encoding, or if `data` is malformed. An unknown message type is
/// not an error.
pub fn decode_downstream(
    encoding: Encoding,
    kind: FrameKind,
    data: &Bytes,
) -> Result<ServerMessage, DecodeError> {
    match (encoding, kind) {
        (Encoding::Json, FrameKind::Text) => json::decode_downstream(data),
        (Encoding::Json, FrameKind::Binary) => Err(DecodeError::JsonRequiresText),
        (Encoding::Protobuf, FrameKind::Binary) => protobuf::decode_downstream(data),
        (Encoding::Protobuf, FrameKind::Text) => Err(DecodeError::ProtobufRequiresBinary),
        (Encoding::Raw, kind) => raw::decode_downstream(kind, data),
    }
}

/// Encodes a request, for use in clients. The raw encoding is the bare payload, or empty if there is none.
pub fn encode_upstream(encoding: Encoding, message: &Upstream) -> Bytes {
    match encoding {
        Encoding::Json => json::encode_upstream(message),
        Encoding::Protobuf => protobuf::encode_upstream(message),
        Encoding::Raw => raw::encode_upstream(message),
    }
}

/// Appends a control message, such as an ack, to `out` as one frame, or as several if it is larger than
/// [`FRAME_PAYLOAD_BYTES_MAX`](super::limits::FRAME_PAYLOAD_BYTES_MAX). Appends nothing for the raw encoding,
/// which has no control messages.
pub fn encode_downstream(encoding: Encoding, message: &Downstream, out: &mut BytesMut) {
    let (opcode, payload) = match encoding {
        Encoding::Json => match message {
            &Downstream::Ack {
                ack_id,
                error: None,
                position: None,
            } => {
                return json::write_success_ack(ack_id, out);
            }
            _ => (Opcode::Text, json::encode_downstream(message)),
        },
        Encoding::Protobuf => (Opcode::Binary, protobuf::encode_downstream(message)),
        Encoding::Raw => return,
    };
    SharedBody::raw(opcode, payload).write_message(None, out);
}

/// Encodes the part of a message that is the same for all receivers with this encoding.
pub fn encode_message(encoding: Encoding, message: &Message) -> SharedBody {
    match encoding {
        Encoding::Json => json::encode_message(message),
        Encoding::Protobuf => protobuf::encode_message(message),
        Encoding::Raw => raw::encode_message(message),
    }
}
