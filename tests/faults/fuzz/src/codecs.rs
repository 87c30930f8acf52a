//! Fuzz targets for the decoders. Any accepted input must round-trip in both encodings, and reach every kind
//! of receiver intact.

use bytes::{Buf, Bytes, BytesMut};
use oncewire_core::log::Fingerprint;
use oncewire_protocol::wire::{
    Downstream, Encoding, FrameKind, GroupName, Message, Payload, PayloadKind, Sender, SequenceId,
    ServerMessage, StreamAction, TransactionMessage, Upstream, UserId, decode_downstream,
    decode_invalid, decode_upstream, encode_downstream, encode_message, encode_upstream,
    raw as raw_frames,
};

use crate::frames::{Frame, frames};

/// The encodings that can represent every message.
const ENVELOPE_ENCODINGS: [Encoding; 2] = [Encoding::Json, Encoding::Protobuf];

/// No id (as in unreliable subprotocols), the first id, the largest valid id, and an invalid one.
const SEQUENCE_IDS: [Option<SequenceId>; 4] = [None, Some(1), Some((1 << 53) - 1), Some(u64::MAX)];

/// Fuzzes the decoding of a text frame from a JSON client.
pub fn json_upstream(data: &[u8]) {
    upstream(Encoding::Json, data);
}

/// Fuzzes the decoding of a binary frame from a protobuf client.
pub fn protobuf_upstream(data: &[u8]) {
    upstream(Encoding::Protobuf, data);
}

/// Fuzzes the decoding of a text frame to a JSON client.
pub fn json_downstream(data: &[u8]) {
    downstream(Encoding::Json, data);
}

/// Fuzzes the decoding of a binary frame to a protobuf client.
pub fn protobuf_downstream(data: &[u8]) {
    downstream(Encoding::Protobuf, data);
}

/// Fuzzes the decoding of a frame from a raw client. The first byte selects the kind of frame.
pub fn raw(data: &[u8]) {
    let Some((first, data)) = data.split_first() else {
        return;
    };
    let kind = if first % 2 == 0 {
        FrameKind::Text
    } else {
        FrameKind::Binary
    };
    let data = Bytes::copy_from_slice(data);
    let is_valid = kind == FrameKind::Binary || std::str::from_utf8(&data).is_ok();
    assert_eq!(
        decode_upstream(Encoding::Raw, kind, &data).is_ok(),
        is_valid
    );
    let Ok(group) = GroupName::new("group") else {
        return;
    };
    let target = raw_frames::RawTarget {
        group,
        no_echo: first % 4 > 1,
    };
    let published = raw_frames::decode_send_to_group(&target, kind, &data);
    assert_eq!(published.is_ok(), is_valid);
    if let Ok(request) = published {
        assert_eq!(encode_upstream(Encoding::Raw, &request), data);
        check_all_encodings(&request);
    }
}

fn upstream(encoding: Encoding, data: &[u8]) {
    let frame = Bytes::copy_from_slice(data);
    assert!(decode_upstream(encoding, other_kind(encoding), &frame).is_err());
    let request = match decode_upstream(encoding, kind(encoding), &frame) {
        Ok(request) => request,
        Err(error) => {
            // Each `BadRequest` must name a property.
            let invalid = decode_invalid(encoding, kind(encoding), &frame, &error);
            assert!(invalid.is_none() || error.property().is_some(), "{error}");
            return;
        }
    };
    let original = normalize_request(request.clone());
    for encoding in ENVELOPE_ENCODINGS {
        let again = encode_upstream(encoding, &request);
        let decoded = decode_upstream(encoding, kind(encoding), &again).map(normalize_request);
        assert_eq!(decoded.as_ref(), Ok(&original));
    }
    let again = decode_upstream(
        encoding,
        kind(encoding),
        &encode_upstream(encoding, &request),
    );
    let fingerprint = again.as_ref().map(Fingerprint::of);
    assert_eq!(
        fingerprint,
        Ok(Fingerprint::of(&request)),
        "a resend is the same request"
    );
    check_all_encodings(&request);
}

fn downstream(encoding: Encoding, data: &[u8]) {
    let frame = Bytes::copy_from_slice(data);
    assert!(decode_downstream(encoding, other_kind(encoding), &frame).is_err());
    match decode_downstream(encoding, kind(encoding), &frame) {
        Ok(ServerMessage::Message {
            message,
            sequence_id,
        }) => check_delivery(&message, &[sequence_id]),
        Ok(ServerMessage::Control(control)) => {
            for encoding in ENVELOPE_ENCODINGS {
                let mut sent = BytesMut::new();
                encode_downstream(encoding, &control, &mut sent);
                let received = normalize_response(decode_frame(encoding, &sent));
                assert_eq!(
                    received,
                    normalize_response(ServerMessage::Control(control.clone()))
                );
            }
        }
        Ok(ServerMessage::Unknown) | Err(_) => {}
    }
}

/// Checks that a publish reaches receivers of all encodings, with and without sequence ids.
fn check_all_encodings(request: &Upstream) {
    if let Upstream::Transaction { messages, .. } = request {
        for TransactionMessage {
            group,
            payload,
            metadata,
            ..
        } in messages.iter().cloned()
        {
            let sender = Sender::Group {
                group,
                user_id: None,
            };
            check_delivery(&Message::new(sender, payload, metadata), &[Some(1)]);
        }
    }
    let (Upstream::SendToGroup {
        payload, metadata, ..
    }
    | Upstream::Event {
        payload, metadata, ..
    }) = request
    else {
        return;
    };
    let payload = payload.clone();
    let metadata = metadata.clone();
    let sender = match request {
        Upstream::SendToGroup { group, .. } => Sender::Group {
            group: group.clone(),
            user_id: Some(UserId::new("ada")),
        },
        _ => Sender::Server,
    };
    check_delivery(&Message::new(sender, payload, metadata), &SEQUENCE_IDS);
}

fn check_delivery(message: &Message, sequence_ids: &[Option<SequenceId>]) {
    for encoding in ENVELOPE_ENCODINGS {
        let body = encode_message(encoding, message);
        for sequence_id in sequence_ids {
            let mut sent = BytesMut::new();
            body.write_message(*sequence_id, &mut sent);
            let expected = normalize_message(encoding, message.clone());
            match decode_frame(encoding, &sent) {
                ServerMessage::Message {
                    message: arrived,
                    sequence_id: id,
                } => {
                    assert_eq!(
                        (normalize_message(encoding, arrived), id),
                        (expected, *sequence_id)
                    );
                }
                other => assert_eq!(
                    other,
                    ServerMessage::Unknown,
                    "a message was decoded as another type"
                ),
            }
            for rest in split_lengths(sent.len()) {
                let end = body
                    .message_remainder(*sequence_id, rest)
                    .copy_to_bytes(rest);
                assert_eq!(
                    end,
                    sent[sent.len() - rest..],
                    "the remainder must continue the partial write"
                );
            }
        }
    }
    let mut sent = BytesMut::new();
    encode_message(Encoding::Raw, message).write_message(Some(7), &mut sent);
    let is_text = matches!(message.payload.kind, PayloadKind::Text | PayloadKind::Json);
    let kind = if is_text {
        FrameKind::Text
    } else {
        FrameKind::Binary
    };
    assert_eq!(
        frames(&sent),
        [Frame {
            kind,
            payload: message.payload.bytes.clone()
        }]
    );
}

/// Returns the remainder lengths to test for a partially written frame: all near its ends, and a sample
/// between.
fn split_lengths(length: usize) -> impl Iterator<Item = usize> {
    (1..length).filter(move |rest| *rest < 12 || length - rest < 12 || rest % 97 == 0)
}

fn decode_frame(encoding: Encoding, sent: &[u8]) -> ServerMessage {
    let mut frames = frames(sent);
    let frame = frames.pop().filter(|_| frames.is_empty());
    let received = frame.map(|Frame { kind, payload }| decode_downstream(encoding, kind, &payload));
    match received {
        Some(Ok(received)) => received,
        other => {
            assert_eq!(
                other.map(|received| received.map(|_| ())),
                Some(Ok(())),
                "the client can't decode the frame"
            );
            ServerMessage::Unknown
        }
    }
}

fn kind(encoding: Encoding) -> FrameKind {
    if encoding == Encoding::Json {
        FrameKind::Text
    } else {
        FrameKind::Binary
    }
}

fn other_kind(encoding: Encoding) -> FrameKind {
    if encoding == Encoding::Json {
        FrameKind::Binary
    } else {
        FrameKind::Text
    }
}

/// Removes the parts of a request that one of the encodings can't represent.
fn normalize_request(mut request: Upstream) -> Upstream {
    match &mut request {
        Upstream::SendToGroup { payload, .. }
        | Upstream::Event { payload, .. }
        | Upstream::Stream {
            action: StreamAction::Part { payload, .. },
            ..
        }
        | Upstream::Invoke {
            payload: Some(payload),
            ..
        } => normalize_payload(payload),
        Upstream::Transaction { messages, .. } => {
            messages
                .iter_mut()
                .for_each(|message| normalize_payload(&mut message.payload));
        }
        _ => {}
    }
    request
}

/// Normalizes the payload of an invocation's response. JSON `null` is sent as no payload.
fn normalize_response(mut message: ServerMessage) -> ServerMessage {
    if let ServerMessage::Control(Downstream::InvokeResponse(response)) = &mut message {
        response.payload.iter_mut().for_each(normalize_payload);
        response
            .payload
            .take_if(|payload| payload.kind == PayloadKind::Json && payload.bytes == "null");
    }
    message
}

fn normalize_message(encoding: Encoding, mut message: Message) -> Message {
    normalize_payload(&mut message.payload);
    // Protobuf messages carry no user id.
    if let (Encoding::Protobuf, Sender::Group { user_id, .. }) = (encoding, &mut message.sender) {
        *user_id = None;
    }
    message
}

/// Normalizes the differences between encodings. An invalid `Any` from a JSON client reaches protobuf clients
/// as binary, and whitespace around JSON text is not part of the value.
fn normalize_payload(payload: &mut Payload) {
    match payload.kind {
        PayloadKind::Any => payload.kind = PayloadKind::Binary,
        PayloadKind::Json => {
            let text = payload.bytes.clone();
            let is_space = |byte: &&u8| b" \t\n\r".contains(byte);
            let from = text.iter().take_while(is_space).count();
            let after = text.iter().rev().take_while(is_space).count();
            payload.bytes = text.slice(from..text.len() - after);
        }
        PayloadKind::Text | PayloadKind::Binary => {}
    }
}
