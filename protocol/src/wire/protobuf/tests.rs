//! Tests for typed values and errors, buffer sharing, and limits, which the golden vectors don't cover.

use bytes::Bytes;

use super::{decode_downstream, decode_upstream, encode_upstream};
use crate::wire::limits::{CLIENT_OPERATION_ID_BYTES_MAX, JSON_DEPTH_MAX};
use crate::wire::{
    AckError, DecodeError, Downstream, ErrorName, EventName, GroupName, Metadata, NameError,
    Payload, PayloadKind, ServerMessage, StreamAction, StreamId, Upstream,
};

fn send(kind: PayloadKind, bytes: impl Into<Bytes>) -> Upstream {
    Upstream::SendToGroup {
        group: GroupName::new("lobby").unwrap(),
        payload: Payload {
            kind,
            bytes: bytes.into(),
        },
        metadata: Metadata::default(),
        ack_id: None,
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}

fn payload_of(frame: &Bytes) -> Bytes {
    match decode_upstream(frame) {
        Ok(Upstream::SendToGroup { payload, .. }) => payload.bytes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn decode_errors_identify_the_problem() {
    for (frame, error) in [
        (&b"\xff"[..], DecodeError::Malformed),
        (b"", DecodeError::UnknownType),
        (b"\x62\x00", DecodeError::UnknownType),
        (b"\x32\x00", DecodeError::Name("group", NameError::Blank)),
        (
            b"\x2a\x07\x0a\x011\x12\x02\x0a\x00",
            DecodeError::Name("event", EventName::new("1").unwrap_err()),
        ),
        (b"\x0a\x03\x0a\x01g", DecodeError::Property("data")),
        (
            b"\x0a\x0a\x0a\x01g\x1a\x02\x0a\x00\x28\xad\x02",
            DecodeError::Property("ttl_seconds"),
        ),
    ] {
        assert_eq!(
            decode_upstream(&Bytes::from_static(frame)),
            Err(error),
            "{frame:02x?}"
        );
    }
}

#[test]
fn invocation_and_stream_ids_are_limited_in_length() {
    let cancel = |bytes: usize| Upstream::CancelInvocation {
        invocation_id: "1".repeat(bytes),
    };
    let end = |bytes: usize| Upstream::Stream {
        stream_id: StreamId::new(&"1".repeat(bytes)),
        action: StreamAction::End(None),
        ack_id: None,
    };
    for longest in [
        cancel(CLIENT_OPERATION_ID_BYTES_MAX),
        end(CLIENT_OPERATION_ID_BYTES_MAX),
    ] {
        assert_eq!(decode_upstream(&encode_upstream(&longest)), Ok(longest));
    }
    for (too_long, property) in [
        (cancel(CLIENT_OPERATION_ID_BYTES_MAX + 1), "invocation_id"),
        (end(CLIENT_OPERATION_ID_BYTES_MAX + 1), "stream_id"),
    ] {
        assert_eq!(
            decode_upstream(&encode_upstream(&too_long)),
            Err(DecodeError::Property(property))
        );
    }
}

#[test]
fn json_that_is_too_deep_for_json_receivers_is_refused() {
    let nested = |depth: usize| {
        send(
            PayloadKind::Json,
            format!("{}{}", "[".repeat(depth), "]".repeat(depth)),
        )
    };
    let deepest = nested(JSON_DEPTH_MAX - 1);
    assert_eq!(decode_upstream(&encode_upstream(&deepest)), Ok(deepest));
    assert_eq!(
        decode_upstream(&encode_upstream(&nested(JSON_DEPTH_MAX))),
        Err(DecodeError::Property("data"))
    );
}

#[test]
fn large_payloads_share_the_frame_and_others_do_not_keep_it_alive() {
    let shares = |frame: &Bytes| frame.as_ptr_range().contains(&payload_of(frame).as_ptr());
    for kind in [PayloadKind::Text, PayloadKind::Binary] {
        assert!(!shares(&encode_upstream(&send(kind, vec![b'x'; 4096]))));
        let mut frame = encode_upstream(&send(kind, vec![b'x'; 4097])).to_vec();
        assert!(shares(&Bytes::from(frame.clone())));
        // An unknown field, number 1000, of 8192 bytes.
        frame.extend_from_slice(b"\xc2\x3e\x80\x40");
        frame.resize(frame.len() + 8192, b'x');
        assert!(!shares(&Bytes::from(frame)));
    }
}

#[test]
fn a_message_with_only_metadata_gets_an_empty_text_payload() {
    let metadata = Metadata::new([("k", "v")]).unwrap();
    let frame = Bytes::from_static(b"\x2a\x0b\x0a\x01e\x22\x06\x0a\x01k\x12\x01v");
    assert_eq!(
        decode_upstream(&frame),
        Ok(Upstream::Event {
            event: EventName::new("e").unwrap(),
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: Bytes::new()
            },
            metadata,
            ack_id: None
        })
    );
}

#[test]
fn clients_ignore_unknown_messages() {
    for frame in [
        &b""[..],
        b"\x1a\x00",
        b"\x4a\x02\x18\x01",
        b"\x52\x00",
        b"\xaa\x06\x00",
        b"\x12\x0c\x0a\x04moon\x1a\x04\x0a\x02hi",
    ] {
        assert_eq!(
            decode_downstream(&Bytes::from_static(frame)),
            Ok(ServerMessage::Unknown),
            "{frame:02x?}"
        );
    }
    assert_eq!(
        decode_downstream(&Bytes::from_static(b"\xff")),
        Err(DecodeError::Malformed)
    );
}

#[test]
fn an_unknown_error_name_is_no_decoding_error() {
    let error = AckError {
        name: ErrorName::Other,
        message: "m".into(),
    };
    assert_eq!(
        decode_downstream(&Bytes::from_static(
            b"\x0a\x0e\x08\x01\x1a\x0a\x0a\x05Later\x12\x01m"
        )),
        Ok(ServerMessage::Control(Downstream::Ack {
            ack_id: 1,
            error: Some(error),
            position: None
        }))
    );
}
