//! Tests of transactions, invocations and subscriptions that cover both encodings.

use bytes::{Bytes, BytesMut};

use super::limits::{
    FRAME_PAYLOAD_BYTES_MAX, JSON_DEPTH_MAX, TRANSACTION_MESSAGES_MAX, TRANSACTION_SETTLEMENTS_MAX,
};
use super::*;

const ENCODINGS: [Encoding; 2] = [Encoding::Json, Encoding::Protobuf];

fn decode(encoding: Encoding, frame: impl Into<Bytes>) -> Result<Upstream, DecodeError> {
    let kind = if encoding == Encoding::Json {
        FrameKind::Text
    } else {
        FrameKind::Binary
    };
    decode_upstream(encoding, kind, &frame.into())
}

fn item(kind: PayloadKind, bytes: impl Into<Bytes>) -> TransactionMessage {
    TransactionMessage {
        group: GroupName::new("g").unwrap(),
        payload: Payload {
            kind,
            bytes: bytes.into(),
        },
        metadata: Metadata::default(),
        no_echo: false,
        ttl_seconds: 0,
    }
}

fn transaction(messages: Vec<TransactionMessage>) -> Upstream {
    Upstream::Transaction {
        messages,
        sequence_id: None,
        settlements: Vec::new(),
        ack_id: None,
    }
}

fn settle(outcome: Outcome, delay_seconds: Option<u32>) -> Settle {
    Settle {
        subscription: "s".into(),
        delivery: "d".into(),
        outcome,
        delay_seconds,
        reason: None,
    }
}

fn encode_response(encoding: Encoding, kind: PayloadKind, bytes: impl Into<Bytes>) -> BytesMut {
    let response = InvokeResponse {
        invocation_id: "1".into(),
        payload: Some(Payload {
            kind,
            bytes: bytes.into(),
        }),
        metadata: Metadata::default(),
        is_duplicate: true,
    };
    let mut out = BytesMut::new();
    encode_downstream(
        encoding,
        &Downstream::InvokeResponse(Box::new(response)),
        &mut out,
    );
    out
}

#[test]
fn a_transaction_decodes_all_its_parts() {
    let message = TransactionMessage {
        no_echo: true,
        ttl_seconds: 5,
        ..item(PayloadKind::Text, "x")
    };
    let expected = Ok(Upstream::Transaction {
        messages: vec![message],
        sequence_id: Some(120),
        settlements: vec![settle(Outcome::Complete, None)],
        ack_id: Some(9),
    });
    let json = r#"{"type":"transaction","ackId":9,"sequenceId":120,
        "messages":[{"group":"g","dataType":"text","data":"x","noEcho":true,"ttlSeconds":5}],
        "settle":[{"subscription":"s","delivery":"d","outcome":"complete"}]}"#;
    assert_eq!(decode(Encoding::Json, json), expected);
    let protobuf =
        b"\xca\x3e\x1c\x08\x09\x12\x0c\x0a\x01g\x12\x03\x0a\x01x\x20\x01\x28\x05\x18\x78\
        \x22\x08\x0a\x01s\x12\x01d\x18\x01";
    assert_eq!(decode(Encoding::Protobuf, &protobuf[..]), expected);
}

/// Checks that `request` and its frames in the two encodings convert into each other.
#[track_caller]
fn assert_request(request: &Upstream, json: &'static str, protobuf: &'static [u8]) {
    for (encoding, frame) in ENCODINGS.into_iter().zip([json.as_bytes(), protobuf]) {
        assert_eq!(encode_upstream(encoding, request), frame);
        assert_eq!(decode(encoding, frame).as_ref(), Ok(request));
    }
}

#[test]
fn a_join_carries_metadata() {
    let join = Upstream::JoinGroup {
        group: GroupName::new("g").unwrap(),
        ack_id: None,
        rewind: None,
        metadata: Metadata::new([("k", "v")]).unwrap(),
    };
    assert_request(
        &join,
        r#"{"type":"joinGroup","group":"g","metadata":{"k":"v"}}"#,
        b"\x32\x0c\x0a\x01g\xd2\x3e\x06\x0a\x01k\x12\x01v",
    );
}

#[test]
fn a_stream_starts_under_a_lease_whose_missing_half_is_empty() {
    let start = |delivery: &str| {
        let mut options = StreamOptions::new(GroupName::new("g").unwrap());
        options.lease = Some(StreamLease {
            subscription: "s".into(),
            delivery: delivery.into(),
        });
        Upstream::Stream {
            stream_id: StreamId::new("i"),
            action: StreamAction::Start(Box::new(options)),
            ack_id: None,
        }
    };
    assert_request(
        &start("d"),
        r#"{"type":"sendToGroup","group":"g","stream":{"streamId":"i","subscription":"s","delivery":"d"}}"#,
        b"\x0a\x10\x0a\x01g\x3a\x0b\x0a\x01i\xca\x3e\x01s\xd2\x3e\x01d",
    );
    let json = r#"{"type":"sendToGroup","group":"g","stream":{"streamId":"i","subscription":"s"}}"#;
    assert_eq!(decode(Encoding::Json, json), Ok(start("")));
    let protobuf = b"\x0a\x0c\x0a\x01g\x3a\x07\x0a\x01i\xca\x3e\x01s";
    assert_eq!(decode(Encoding::Protobuf, &protobuf[..]), Ok(start("")));
}

#[test]
fn an_ack_says_where_its_rewind_starts_even_at_0() {
    let ack = Downstream::Ack {
        ack_id: 1,
        error: None,
        position: PositionFields::decode(Some("e.1".into()), Some(2), Some(true), Some(0)),
    };
    let cases: [(_, _, &[u8]); 2] = [
        (Encoding::Json, FrameKind::Text, br#","rewoundAfter":0}"#),
        (Encoding::Protobuf, FrameKind::Binary, b"\xe0\x3e\x00"),
    ];
    for (encoding, kind, ending) in cases {
        let mut out = BytesMut::new();
        encode_downstream(encoding, &ack, &mut out);
        assert!(out.ends_with(ending), "{out:?}");
        // A short frame has a header of two bytes.
        let decoded = decode_downstream(encoding, kind, &out.freeze().slice(2..));
        assert_eq!(decoded, Ok(ServerMessage::Control(ack.clone())));
    }
}

#[test]
fn connected_and_renewed_name_the_groups_of_the_token() {
    let groups = ["a", "b"].map(|name| GroupName::new(name).unwrap());
    let connected = Downstream::Connected {
        connection_id: ConnectionId::new("c"),
        user_id: None,
        reconnection_token: None,
        position: None,
        message_bytes_max: None,
        groups: Some(groups.to_vec()),
    };
    let renewed = Downstream::Renewed {
        groups: groups.to_vec(),
        named: Some(groups[1..].to_vec()),
        removals: 0,
        interrupted: Vec::new(),
    };
    let json = (Encoding::Json, FrameKind::Text);
    let protobuf = (Encoding::Protobuf, FrameKind::Binary);
    let cases: [(_, _, &[u8]); 4] = [
        (&connected, json, br#","groups":["a","b"]}"#),
        (&connected, protobuf, b"\xea\x3e\x01a\xea\x3e\x01b"),
        (&renewed, json, br#","groups":["a","b"],"named":["b"]}"#),
        (&renewed, protobuf, b"\x0a\x01a\x0a\x01b\x22\x01b"),
    ];
    for (message, (encoding, kind), ending) in cases {
        let mut out = BytesMut::new();
        encode_downstream(encoding, message, &mut out);
        assert!(out.ends_with(ending), "{out:?}");
        // The length 126 announces two more bytes of header.
        let header_bytes = if out[1] == 126 { 4 } else { 2 };
        let decoded = decode_downstream(encoding, kind, &out.freeze().slice(header_bytes..));
        assert_eq!(decoded, Ok(ServerMessage::Control(message.clone())));
    }
}

#[test]
fn a_tombstone_and_the_message_limit_have_their_wire_forms() {
    let ended = Downstream::Ended(Tombstone {
        known_from: 1,
        executed: vec![1..=57, 59..=60],
    });
    let connected = Downstream::Connected {
        connection_id: ConnectionId::new("c"),
        user_id: None,
        reconnection_token: None,
        position: None,
        message_bytes_max: Some(100),
        groups: None,
    };
    let json = (Encoding::Json, FrameKind::Text);
    let protobuf = (Encoding::Protobuf, FrameKind::Binary);
    let cases: [(_, _, &[u8]); 4] = [
        (
            &ended,
            json,
            br#"{"type":"system","event":"ended","knownFrom":1,"executed":[[1,57],[59,60]]}"#,
        ),
        (
            &ended,
            protobuf,
            b"\xda\x3e\x0e\x08\x01\x12\x04\x08\x01\x10\x39\x12\x04\x08\x3b\x10\x3c",
        ),
        (&connected, json, br#","messageBytesMax":100}"#),
        (&connected, protobuf, b"\xf0\x3e\x64"),
    ];
    for (message, (encoding, kind), ending) in cases {
        let mut out = BytesMut::new();
        encode_downstream(encoding, message, &mut out);
        assert!(out.ends_with(ending), "{out:?}");
        let decoded = decode_downstream(encoding, kind, &out.freeze().slice(2..));
        assert_eq!(decoded, Ok(ServerMessage::Control(message.clone())));
    }
}

#[test]
fn a_malformed_tombstone_is_not_taken_for_an_empty_one() {
    let decode = |fields: &str| {
        let text = format!(r#"{{"type":"system","event":"ended",{fields}}}"#);
        decode_downstream(Encoding::Json, FrameKind::Text, &text.into())
    };
    let ranges = |count: usize| {
        let pairs = Vec::from_iter((1..=count).map(|number| [2 * number, 2 * number]));
        format!(r#""knownFrom":1,"executed":{pairs:?}"#)
    };
    assert!(decode(&ranges(0)).is_ok());
    assert!(decode(&ranges(limits::TOMBSTONE_RANGES_MAX)).is_ok());
    for fields in [
        &ranges(limits::TOMBSTONE_RANGES_MAX + 1),
        r#""knownFrom":1"#,
        r#""executed":[]"#,
        r#""knownFrom":1,"executed":[[1]]"#,
        r#""knownFrom":1,"executed":[[2,1]]"#,
        r#""knownFrom":1,"executed":[[1,3],[3,4]]"#,
    ] {
        assert!(decode(fields).is_err(), "{fields}");
    }
}

#[test]
#[expect(clippy::single_range_in_vec_init, reason = "it is a list of ranges")]
fn a_tombstone_covers_the_ids_from_known_from_up_to_its_end() {
    let end = limits::TOMBSTONE_ACK_ID_END;
    let tombstone = Tombstone {
        known_from: 5,
        executed: vec![6..=7],
    };
    let answers = [4, 5, 6, 7, end - 1, end].map(|ack_id| tombstone.was_executed(ack_id));
    assert_eq!(
        answers,
        [None, Some(false), Some(true), Some(true), Some(false), None]
    );
}

#[test]
fn only_a_joined_message_has_parts() {
    for (parts, ending) in [(1, r#"Id":5}}"#), (3, r#"Id":5,"parts":3}}"#)] {
        let part = StreamPart {
            stream_id: StreamId::new("i"),
            number: 5,
            is_end: false,
            error: None,
            parts,
            lease: None,
        };
        let message = Message {
            sender: Sender::Server,
            payload: Payload::empty_text(),
            metadata: Metadata::default(),
            revision: None,
            part: 0,
            is_separate: false,
            detail: Some(Box::new(MessageDetail::Stream(part))),
        };
        let entry = json::encode_rest_message(&message, "");
        assert!(entry.ends_with(ending.as_bytes()), "{entry:?}");
    }
}

#[test]
fn invalid_items_and_settlements_are_refused() {
    for (part, property) in [
        (r#""messages":{}"#, "messages"),
        (r#""messages":[1]"#, "messages"),
        (r#""messages":[{"data":1},{"group":"g","data":1}]"#, "group"),
        (r#""messages":[{"group":"g","data":null}]"#, "data"),
        (
            r#""messages":[{"group":"g","data":1,"ttlSeconds":301}]"#,
            "ttlSeconds",
        ),
        (
            r#""settle":[{"subscription":"s","outcome":"renew"}]"#,
            "delivery",
        ),
        (
            r#""settle":[{"subscription":"s","delivery":"d","outcome":"none"}]"#,
            "outcome",
        ),
    ] {
        let frame = format!(r#"{{"type":"transaction",{part}}}"#);
        assert_eq!(
            decode(Encoding::Json, frame),
            Err(DecodeError::Property(property)),
            "{part}"
        );
    }
    for (frame, property) in [
        (&b"\xca\x3e\x05\x12\x03\x0a\x01g"[..], "data"),
        (b"\xca\x3e\x08\x22\x06\x0a\x01s\x12\x01d", "outcome"),
        (b"\xca\x3e\x0a\x22\x08\x0a\x01s\x12\x01d\x18\x06", "outcome"),
    ] {
        assert_eq!(
            decode(Encoding::Protobuf, frame),
            Err(DecodeError::Property(property))
        );
    }
}

#[test]
fn a_transaction_keeps_at_most_one_message_above_the_limit() {
    let with_items = |count| transaction(vec![item(PayloadKind::Json, "1"); count]);
    for encoding in ENCODINGS {
        for (sent, kept) in [(0, 0), (100, 100), (5000, TRANSACTION_MESSAGES_MAX + 1)] {
            assert_eq!(
                decode(encoding, encode_upstream(encoding, &with_items(sent))),
                Ok(with_items(kept))
            );
        }
    }
}

#[test]
fn a_transaction_keeps_at_most_one_settlement_above_the_limit() {
    let settling = |count| Upstream::Transaction {
        messages: Vec::new(),
        sequence_id: None,
        settlements: vec![settle(Outcome::Renew, None); count],
        ack_id: None,
    };
    for encoding in ENCODINGS {
        for (sent, kept) in [(100, 100), (5000, TRANSACTION_SETTLEMENTS_MAX + 1)] {
            assert_eq!(
                decode(encoding, encode_upstream(encoding, &settling(sent))),
                Ok(settling(kept))
            );
        }
    }
}

#[test]
fn the_requests_of_a_worker_have_the_documented_form() {
    let subscribe = |credit, worker| Upstream::Subscribe {
        subscription: "s".into(),
        credit,
        worker,
        ack_id: Some(1),
    };
    for (json, protobuf, expected) in [
        (
            r#""subscribe""#,
            &b"\xd2\x3e\x05\x0a\x01s\x10\x01"[..],
            subscribe(1, None),
        ),
        (
            r#""subscribe","credit":8,"worker":"w""#,
            b"\xd2\x3e\x0a\x0a\x01s\x10\x01\x18\x08\x22\x01w",
            subscribe(8, Some("w".into())),
        ),
        (
            r#""unsubscribe""#,
            b"\xda\x3e\x05\x0a\x01s\x10\x01",
            Upstream::Unsubscribe {
                subscription: "s".into(),
                ack_id: Some(1),
            },
        ),
        (
            r#""settle","delivery":"d","outcome":"abandon","delaySeconds":60"#,
            b"\xe2\x3e\x0c\x0a\x01s\x12\x01d\x18\x02\x20\x3c\x28\x01",
            Upstream::Settle {
                settle: settle(Outcome::Abandon, Some(60)),
                ack_id: Some(1),
            },
        ),
        (
            r#""settle","delivery":"d","outcome":"deadLetter","reason":"r""#,
            b"\xe2\x3e\x0d\x0a\x01s\x12\x01d\x18\x03\x28\x01\x32\x01r",
            Upstream::Settle {
                settle: Settle {
                    reason: Some("r".into()),
                    ..settle(Outcome::DeadLetter, None)
                },
                ack_id: Some(1),
            },
        ),
    ] {
        let json = format!(r#"{{"type":{json},"subscription":"s","ackId":1}}"#);
        assert_eq!(decode(Encoding::Json, json).as_ref(), Ok(&expected));
        assert_eq!(decode(Encoding::Protobuf, protobuf), Ok(expected));
    }
}

#[test]
fn a_delivery_has_the_documented_form() {
    let delivery = Delivery {
        id: "d".into(),
        subscription: "s".into(),
        attempt: 2,
        wait_seconds: 30,
        position: Some("p".into()),
    };
    let TransactionMessage {
        group,
        payload,
        metadata,
        ..
    } = item(PayloadKind::Text, "x");
    let message = Message::new(
        Sender::Group {
            group,
            user_id: None,
        },
        payload,
        metadata,
    )
    .with_detail(MessageDetail::Delivery(delivery));
    let encode = |encoding| {
        let mut out = BytesMut::new();
        encode_message(encoding, &message).write_message(None, &mut out);
        out
    };
    let json = br#","delivery":{"id":"d","subscription":"s","attempt":2,"waitSeconds":30,"position":"p"}}"#;
    assert!(encode(Encoding::Json).ends_with(json));
    assert!(
        encode(Encoding::Protobuf)
            .ends_with(b"\xd2\x3e\x0d\x0a\x01d\x12\x01s\x18\x02\x20\x1e\x2a\x01p")
    );
}

#[test]
fn an_item_may_be_as_deep_as_any_payload() {
    let nested = |depth| {
        transaction(vec![item(
            PayloadKind::Json,
            "[".repeat(depth) + &"]".repeat(depth),
        )])
    };
    for encoding in ENCODINGS {
        let deepest = nested(JSON_DEPTH_MAX - 1);
        assert_eq!(
            decode(encoding, encode_upstream(encoding, &deepest)),
            Ok(deepest)
        );
        assert!(decode(encoding, encode_upstream(encoding, &nested(JSON_DEPTH_MAX))).is_err());
    }
}

#[test]
fn items_that_are_a_small_part_of_the_frame_do_not_keep_it_alive() {
    let items = [10, 5000, 5000, 5000].map(|bytes| item(PayloadKind::Text, "x".repeat(bytes)));
    for encoding in ENCODINGS {
        let frame = encode_upstream(encoding, &transaction(items.to_vec()));
        let Ok(Upstream::Transaction { messages, .. }) = decode(encoding, frame.clone()) else {
            panic!()
        };
        assert!(
            messages
                .iter()
                .all(|item| !frame.as_ptr_range().contains(&item.payload.bytes.as_ptr()))
        );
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
        let sent = encode_response(
            encoding,
            PayloadKind::Text,
            "x".repeat(FRAME_PAYLOAD_BYTES_MAX),
        );
        assert_eq!(sent[..10], [opcode, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
        assert_eq!(sent[10 + FRAME_PAYLOAD_BYTES_MAX], 0x80);
    }
}

#[test]
fn a_reason_that_was_cut_inside_a_surrogate_pair_is_decoded() {
    let frame = r#"{"type":"settle","subscription":"s","delivery":"d","outcome":"abandon","reason":"a\ud83d"}"#;
    let Ok(Upstream::Settle { settle, .. }) = decode(Encoding::Json, frame) else {
        panic!()
    };
    assert_eq!(settle.reason.as_deref(), Some("a\u{fffd}"));
}

#[test]
fn the_notice_to_a_former_worker_has_the_documented_form() {
    let notice = Downstream::Unsubscribed {
        subscription: "s".into(),
        error: AckError::new(ErrorName::NotFound, "m"),
    };
    let json = br#"{"type":"system","event":"unsubscribed","subscription":"s","error":{"name":"NotFound","message":"m"}}"#;
    let protobuf = b"\x1a\x15\xca\x3e\x12\x0a\x01s\x12\x0d\x0a\x08NotFound\x12\x01m";
    for (encoding, kind, expected) in [
        (Encoding::Json, FrameKind::Text, &json[..]),
        (Encoding::Protobuf, FrameKind::Binary, &protobuf[..]),
    ] {
        let mut frame = BytesMut::new();
        encode_downstream(encoding, &notice, &mut frame);
        assert_eq!(&frame[2..], expected);
        assert_eq!(
            decode_downstream(encoding, kind, &Bytes::copy_from_slice(expected)),
            Ok(ServerMessage::Control(notice.clone()))
        );
    }
}

/// Returns the kind, the faulty property and the ack id of an invalid frame, if an ack can refuse it.
fn invalid(encoding: Encoding, frame: &[u8]) -> Option<(&'static str, &'static str, u64)> {
    let frame = Bytes::copy_from_slice(frame);
    let error = decode(encoding, frame.clone()).unwrap_err();
    let frame_kind = match encoding {
        Encoding::Json => FrameKind::Text,
        Encoding::Protobuf | Encoding::Raw => FrameKind::Binary,
    };
    match decode_invalid(encoding, frame_kind, &frame, &error)? {
        Upstream::Invalid {
            kind,
            error,
            ack_id,
        } => Some((kind.name(), error.property().unwrap(), ack_id.unwrap())),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_ack_id_of_an_invalid_request_is_found_behind_its_fault() {
    let depth = 100_000;
    let deep = format!(
        r#"{{"type":"event","event":"e","data":{}{},"ackId":7}}"#,
        "[".repeat(depth),
        "]".repeat(depth)
    );
    for (text, kind, property) in [
        (
            r#"{"group":" ","type":"JOINGROUP","ackId":7}"#,
            "joinGroup",
            "group",
        ),
        (
            r#"{"messages":[{"group":"g"},1],"type":"transaction","ackId":7}"#,
            "transaction",
            "messages",
        ),
        (r#"{"type":"nope","ackId":7}"#, "unknown", "type"),
        (r#"{"type":[],"ackId":7}"#, "unknown", "type"),
        (r#"{"ackId":7}"#, "unknown", "type"),
        (&deep, "event", "data"),
    ] {
        let found = invalid(Encoding::Json, text.as_bytes());
        assert_eq!(found, Some((kind, property, 7)), "{text:.80}");
    }
    // A transaction with a message that has no group, and then with the ack id.
    let found = invalid(Encoding::Protobuf, b"\xca\x3e\x04\x12\x00\x08\x07");
    assert_eq!(found, Some(("transaction", "group", 7)));
}

#[test]
fn no_ack_can_refuse_a_frame_that_is_unparsable_or_has_no_valid_ack_id() {
    for text in [
        r#"{"ackId":7,"type":"joinGroup""#,
        r#"[{"ackId":7}]"#,
        r#"{"type":"joinGroup"}"#,
        r#"{"type":"joinGroup","ackId":null}"#,
        r#"{"type":"joinGroup","ackId":-7}"#,
        r#"{"type":"transaction","messages":[{"ackId":7}]}"#,
    ] {
        assert_eq!(invalid(Encoding::Json, text.as_bytes()), None, "{text}");
    }
    for frame in [
        // A join without a group or an ack id.
        &b"\x32\x00"[..],
        // A transaction with an ack id and an invalid message, whose last field is cut off.
        b"\xca\x3e\x05\x08\x07\x12\x00\x18",
    ] {
        assert_eq!(invalid(Encoding::Protobuf, frame), None, "{frame:02x?}");
    }
}

#[test]
fn a_close_names_the_longest_property_in_full_and_repeats_nothing_from_the_client() {
    let longest = DecodeError::Property("stream_sequence_id").close(Encoding::Protobuf);
    assert!(longest.text().ends_with("`stream_sequence_id`."));

    let error = decode(Encoding::Json, r#"{"type":"event","event":"$","data":1}"#).unwrap_err();
    assert_eq!(
        error.close(Encoding::Json).text(),
        "The client message is not a valid JSON protocol message. Check the property `event`."
    );
}
