//! Tests of transactions and invocations that cover both encodings.

use bytes::{Bytes, BytesMut};

use super::limits::{FRAME_PAYLOAD_BYTES_MAX, JSON_DEPTH_MAX, TRANSACTION_MESSAGES_MAX};
use super::*;

const ENCODINGS: [Encoding; 2] = [Encoding::Json, Encoding::Protobuf];

fn decode(encoding: Encoding, frame: impl Into<Bytes>) -> Result<Upstream, DecodeError> {
    let kind = if encoding == Encoding::Json { FrameKind::Text } else { FrameKind::Binary };
    decode_upstream(encoding, kind, &frame.into())
}

fn item(kind: PayloadKind, bytes: impl Into<Bytes>) -> TransactionMessage {
    TransactionMessage {
        group: GroupName::new("g").unwrap(),
        payload: Payload { kind, bytes: bytes.into() },
        metadata: Metadata::default(),
        no_echo: false,
        ttl_seconds: 0,
    }
}

fn transaction(messages: Vec<TransactionMessage>) -> Upstream {
    Upstream::Transaction { messages, sequence_id: None, settlements: 0, ack_id: None }
}

fn encode_response(encoding: Encoding, kind: PayloadKind, bytes: impl Into<Bytes>) -> BytesMut {
    let response = InvokeResponse {
        invocation_id: "1".into(),
        payload: Some(Payload { kind, bytes: bytes.into() }),
        metadata: Metadata::default(),
        is_duplicate: true,
    };
    let mut out = BytesMut::new();
    encode_downstream(encoding, &Downstream::InvokeResponse(Box::new(response)), &mut out);
    out
}

#[test]
fn a_transaction_decodes_all_its_parts() {
    let message = TransactionMessage { no_echo: true, ttl_seconds: 5, ..item(PayloadKind::Text, "x") };
    let expected = Ok(Upstream::Transaction {
        messages: vec![message],
        sequence_id: Some(120),
        settlements: 1,
        ack_id: Some(9),
    });
    let json = r#"{"type":"transaction","ackId":9,"sequenceId":120,
        "messages":[{"group":"g","dataType":"text","data":"x","noEcho":true,"ttlSeconds":5}],
        "settle":[{"subscription":"s","delivery":"d","outcome":"complete"}]}"#;
    assert_eq!(decode(Encoding::Json, json), expected);
    let protobuf = b"\xca\x3e\x1c\x08\x09\x12\x0c\x0a\x01g\x12\x03\x0a\x01x\x20\x01\x28\x05\x18\x78\
        \x22\x08\x0a\x01s\x12\x01d\x18\x01";
    assert_eq!(decode(Encoding::Protobuf, &protobuf[..]), expected);
}

#[test]
fn invalid_items_and_settlements_are_refused() {
    for (part, property) in [
        (r#""messages":{}"#, "messages"),
        (r#""messages":[1]"#, "messages"),
        (r#""messages":[{"data":1},{"group":"g","data":1}]"#, "group"),
        (r#""messages":[{"group":"g","data":null}]"#, "data"),
        (r#""messages":[{"group":"g","data":1,"ttlSeconds":301}]"#, "ttlSeconds"),
        (r#""settle":[{"subscription":"s","outcome":"renew"}]"#, "delivery"),
        (r#""settle":[{"subscription":"s","delivery":"d","outcome":"none"}]"#, "outcome"),
    ] {
        let frame = format!(r#"{{"type":"transaction",{part}}}"#);
        assert_eq!(decode(Encoding::Json, frame), Err(DecodeError::Property(property)), "{part}");
    }
    for (frame, property) in [
        (&b"\xca\x3e\x05\x12\x03\x0a\x01g"[..], "data"),
        (b"\xca\x3e\x08\x22\x06\x0a\x01s\x12\x01d", "outcome"),
        (b"\xca\x3e\x0a\x22\x08\x0a\x01s\x12\x01d\x18\x05", "outcome"),
    ] {
        assert_eq!(decode(Encoding::Protobuf, frame), Err(DecodeError::Property(property)));
    }
}

#[test]
fn a_transaction_keeps_at_most_one_message_above_the_limit() {
    let with_items = |count| transaction(vec![item(PayloadKind::Json, "1"); count]);
    for encoding in ENCODINGS {
        for (sent, kept) in [(0, 0), (100, 100), (5000, TRANSACTION_MESSAGES_MAX + 1)] {
            assert_eq!(decode(encoding, encode_upstream(encoding, &with_items(sent))), Ok(with_items(kept)));
        }
    }
}

#[test]
fn an_item_may_be_as_deep_as_any_payload() {
    let nested = |depth| transaction(vec![item(PayloadKind::Json, "[".repeat(depth) + &"]".repeat(depth))]);
    for encoding in ENCODINGS {
        let deepest = nested(JSON_DEPTH_MAX - 1);
        assert_eq!(decode(encoding, encode_upstream(encoding, &deepest)), Ok(deepest));
        assert!(decode(encoding, encode_upstream(encoding, &nested(JSON_DEPTH_MAX))).is_err());
    }
}

#[test]
fn items_that_are_a_small_part_of_the_frame_do_not_keep_it_alive() {
    let items = [10, 5000, 5000, 5000].map(|bytes| item(PayloadKind::Text, "x".repeat(bytes)));
    for encoding in ENCODINGS {
        let frame = encode_upstream(encoding, &transaction(items.to_vec()));
        let Ok(Upstream::Transaction { messages, .. }) = decode(encoding, frame.clone()) else { panic!() };
        assert!(messages.iter().all(|item| !frame.as_ptr_range().contains(&item.payload.bytes.as_ptr())));
    }
}

#[test]
fn an_event_or_invocation_with_a_stream_is_a_stream_request() {
    for kind in ["event", "invoke"] {
        let frame = format!(
            r#"{{"type":"{kind}","invocationId":"1","target":"event","event":"e","stream":{{"streamId":"s"}}}}"#
        );
        let expected = Upstream::Stream {
            stream_id: StreamId::new("s"),
            action: StreamAction::UnsupportedStart,
            ack_id: None,
        };
        assert_eq!(decode(Encoding::Json, frame), Ok(expected));
    }
}

#[test]
fn a_null_response_has_no_data() {
    assert_eq!(
        &encode_response(Encoding::Json, PayloadKind::Json, " null\n")[2..],
        br#"{"type":"invokeResponse","invocationId":"1","success":true,"duplicate":true}"#
    );
    assert_eq!(
        &encode_response(Encoding::Protobuf, PayloadKind::Json, "null")[2..],
        b"\x2a\x08\x0a\x011\x10\x01\xc8\x3e\x01"
    );
}

#[test]
fn a_large_response_is_fragmented() {
    for (encoding, opcode) in [(Encoding::Json, 1), (Encoding::Protobuf, 2)] {
        let sent = encode_response(encoding, PayloadKind::Text, "x".repeat(FRAME_PAYLOAD_BYTES_MAX));
        assert_eq!(sent[..10], [opcode, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(sent[10 + FRAME_PAYLOAD_BYTES_MAX], 0x80);
    }
}
