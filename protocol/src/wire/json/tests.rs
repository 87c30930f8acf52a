//! Tests for typed values and errors, buffer sharing, and nesting depth. The golden vectors cover the bytes
//! on the wire.

use bytes::Bytes;

use super::{decode_downstream, decode_json_content, decode_upstream, encode_upstream};
use crate::wire::limits::{CLIENT_OPERATION_ID_BYTES_MAX, GROUP_NAME_UTF16_MAX, JSON_DEPTH_MAX};
use crate::wire::{
    AckError, DecodeError, Downstream, ErrorName, EventName, GroupName, Metadata, MetadataError,
    NameError, Payload, PayloadKind, ServerMessage, Upstream,
};

fn decode_request(text: &str) -> Result<Upstream, DecodeError> {
    decode_upstream(&Bytes::copy_from_slice(text.as_bytes()))
}

fn decode_response(text: &str) -> Result<ServerMessage, DecodeError> {
    decode_downstream(&Bytes::copy_from_slice(text.as_bytes()))
}

fn payload(kind: PayloadKind, bytes: &'static [u8]) -> Payload {
    Payload {
        kind,
        bytes: Bytes::from_static(bytes),
    }
}

fn payload_of(frame: &Bytes) -> Bytes {
    match decode_upstream(frame) {
        Ok(Upstream::SendToGroup { payload, .. }) => payload.bytes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn send_to_group_decodes_all_its_fields() {
    let metadata = Metadata::new([("trace", "a1")]).unwrap();
    assert_eq!(
        decode_request(concat!(
            r#"{"ttlSeconds":60,"noEcho":true,"metadata":{"trace":"a1"},"data":{"n" : 1.0},"#,
            r#""dataType":"json","ackId":3,"group":"lobby","type":"sendToGroup"}"#
        )),
        Ok(Upstream::SendToGroup {
            group: GroupName::new("lobby").unwrap(),
            payload: payload(PayloadKind::Json, br#"{"n" : 1.0}"#),
            metadata,
            ack_id: Some(3),
            no_echo: true,
            ttl_seconds: 60,
            age_seconds: 0,
            is_latest: false
        })
    );
}

#[test]
fn each_character_survives_encoding_at_any_place_in_a_text() {
    let characters = ('\0'..='\u{a0}').chain(['\u{2028}', '😀']);
    for character in characters {
        // Long enough for both a vectorised loop and its remainder.
        for place in 0..=70 {
            let mut text = "x".repeat(70);
            text.insert(place, character);
            let request = Upstream::Event {
                event: EventName::new("e").unwrap(),
                payload: Payload {
                    kind: PayloadKind::Text,
                    bytes: Bytes::from(text.clone()),
                },
                metadata: Metadata::default(),
                ack_id: None,
            };
            let json = encode_upstream(&request);
            let value: serde_json::Value = serde_json::from_slice(&json).unwrap();
            assert_eq!(value["data"], text);
        }
    }
}

#[test]
fn each_payload_kind_decodes_to_its_bytes() {
    for (fields, expected) in [
        (
            r#""data":"é\n""#,
            payload(PayloadKind::Json, "\"é\\n\"".as_bytes()),
        ),
        (
            r#""dataType":"text","data":"é\n""#,
            payload(PayloadKind::Text, "é\n".as_bytes()),
        ),
        (
            r#""dataType":"Binary","data":"AAH\u002f\u002b\/8=""#,
            payload(PayloadKind::Binary, b"\x00\x01\xff\xfb\xff"),
        ),
        (
            r#""dataType":"protobuf","data":"CgASAA==""#,
            payload(PayloadKind::Any, b"\x0a\x00\x12\x00"),
        ),
        (r#""metadata":{}"#, payload(PayloadKind::Text, b"")),
    ] {
        let decoded = decode_request(&format!(r#"{{"type":"event","event":"e",{fields}}}"#));
        let event = EventName::new("e").unwrap();
        let metadata = Metadata::default();
        assert_eq!(
            decoded,
            Ok(Upstream::Event {
                event,
                payload: expected,
                metadata,
                ack_id: None
            }),
            "{fields}"
        );
    }
}

#[test]
fn decode_errors_identify_the_problem() {
    use DecodeError::{Malformed, Name, Property, UnknownType};
    for (text, error) in [
        ("", Malformed),
        ("[]", Malformed),
        (r#"{"type":7}"#, Property("type")),
        (r#"{"type":"nope"}"#, UnknownType),
        (r#"{"type":"ack","ackId":1,"sequenceId":2}"#, UnknownType),
        (r#"{"type":"joinGroup"}"#, Property("group")),
        (
            r#"{"type":"joinGroup","group":" "}"#,
            Name("group", NameError::Blank),
        ),
        (
            r#"{"type":"joinGroup","group":"a","ackId":"1"}"#,
            Property("ackId"),
        ),
        (
            r#"{"type":"event","event":"1st","data":1}"#,
            Name("event", EventName::new("1st").unwrap_err()),
        ),
        (r#"{"type":"event","event":"e"}"#, Property("data")),
        (
            r#"{"type":"event","event":"e","data":null}"#,
            Property("data"),
        ),
        (
            r#"{"type":"event","event":"e","dataType":"xml","data":1}"#,
            Property("dataType"),
        ),
        (
            r#"{"type":"sendToGroup","group":"a","data":1,"ttlSeconds":301}"#,
            Property("ttlSeconds"),
        ),
        (r#"{"type":"sequenceAck"}"#, Property("sequenceId")),
        (
            r#"{"type":"event","event":"e","metadata":{"k":"1","k":"2"}}"#,
            DecodeError::Metadata(MetadataError::DuplicateKey),
        ),
    ] {
        assert_eq!(decode_request(text), Err(error), "{text}");
    }
}

#[test]
fn group_length_counts_utf16_units_after_unescaping() {
    let join = |name: &str| decode_request(&format!(r#"{{"type":"joinGroup","group":"{name}"}}"#));
    assert!(join(&r"\ud83d\ude00".repeat(GROUP_NAME_UTF16_MAX / 2)).is_ok());
    assert!(join(&"\u{1F600}".repeat(GROUP_NAME_UTF16_MAX / 2)).is_ok());
    assert!(join(&"a".repeat(GROUP_NAME_UTF16_MAX)).is_ok());
    for too_long in [
        r"\ud83d\ude00".repeat(GROUP_NAME_UTF16_MAX / 2) + "x",
        "\u{1F600}".repeat(GROUP_NAME_UTF16_MAX / 2) + "x",
        "a".repeat(GROUP_NAME_UTF16_MAX + 1),
    ] {
        assert_eq!(
            join(&too_long),
            Err(DecodeError::Name("group", NameError::TooLong))
        );
    }
}

#[test]
fn invocation_and_stream_ids_are_limited_in_length() {
    for (kind, property) in [
        ("cancelInvocation", "invocationId"),
        ("streamEnd", "streamId"),
    ] {
        let request =
            |id: &str| decode_request(&format!(r#"{{"type":"{kind}","{property}":"{id}"}}"#));
        assert!(request(&"1".repeat(CLIENT_OPERATION_ID_BYTES_MAX)).is_ok());
        let too_long = "1".repeat(CLIENT_OPERATION_ID_BYTES_MAX + 1);
        assert_eq!(request(&too_long), Err(DecodeError::Property(property)));
        assert_eq!(request(""), Err(DecodeError::Property(property)));
    }
}

#[test]
fn nesting_depth_is_limited_in_every_property() {
    let message = |property: &str, depth: usize| {
        let open = r#"[{"a":"#.repeat(depth / 2);
        let close = "}]".repeat(depth / 2);
        let (odd_open, odd_close) = if depth % 2 == 1 { ("[", "]") } else { ("", "") };
        decode_request(&format!(
            r#"{{"type":"sendToGroup","group":"a","data":1,"{property}":{odd_open}{open}0{close}{odd_close}}}"#
        ))
    };
    for property in ["data", "unknown"] {
        // The message's own object is one level.
        assert!(message(property, JSON_DEPTH_MAX - 1).is_ok(), "{property}");
        assert_eq!(
            message(property, JSON_DEPTH_MAX),
            Err(DecodeError::TooDeep),
            "{property}"
        );
        assert_eq!(
            message(property, 300_000),
            Err(DecodeError::TooDeep),
            "{property}"
        );
    }
    assert_eq!(
        decode_request(&"[".repeat(1_000_000)),
        Err(DecodeError::Malformed)
    );
    assert_eq!(
        decode_request(&r#"{"metadata":"#.repeat(100_000)),
        Err(DecodeError::Malformed)
    );
}

#[test]
fn only_a_request_gets_the_extra_depth_of_a_transaction() {
    let message = |depth: usize| {
        let data = "[".repeat(depth) + &"]".repeat(depth);
        Bytes::from(format!(r#"{{"type":"transaction","data":{data}}}"#))
    };
    assert!(decode_json_content(&message(JSON_DEPTH_MAX - 1)).is_ok());
    let deep = message(JSON_DEPTH_MAX);
    assert_eq!(decode_json_content(&deep), Err(DecodeError::TooDeep));
    assert_eq!(decode_downstream(&deep), Err(DecodeError::TooDeep));
    assert!(decode_upstream(&deep).is_ok());
}

#[test]
fn large_payloads_share_the_frame_and_others_do_not_keep_it_alive() {
    let shares = |frame: &Bytes| frame.as_ptr_range().contains(&payload_of(frame).as_ptr());
    let frame = |kind: &str, content_bytes: usize, extra_bytes: usize| {
        let content = "x".repeat(content_bytes);
        let extra = "x".repeat(extra_bytes);
        Bytes::from(format!(
            r#"{{"type":"sendToGroup","group":"a","dataType":"{kind}","data":"{content}","extra":"{extra}"}}"#
        ))
    };
    assert!(!shares(&frame("text", 4096, 0)));
    assert!(shares(&frame("text", 4097, 0)));
    assert!(!shares(&frame("text", 4097, 8192)));
    assert!(
        !shares(&frame("json", 4094, 0)),
        "the text is enclosed in two quotes"
    );
    assert!(shares(&frame("json", 4095, 0)));
    assert!(!shares(&frame("json", 4095, 8192)));
}

#[test]
fn any_bytes_but_utf8_json_are_refused() {
    for bytes in [
        &b"\xff"[..],
        b"{\"type\":\"ping\",\"x\":\"\xc3\x28\"}",
        b"\xef\xbb\xbf{\"type\":\"ping\"}",
        b"\0",
    ] {
        let frame = Bytes::copy_from_slice(bytes);
        assert_eq!(decode_upstream(&frame), Err(DecodeError::Malformed));
        assert_eq!(decode_downstream(&frame), Err(DecodeError::Malformed));
    }
}

#[test]
fn whitespace_around_a_message_is_allowed() {
    assert_eq!(
        decode_request(" \r\n\t{\"type\":\"ping\"}\t\r\n "),
        Ok(Upstream::Ping)
    );
    assert_eq!(
        decode_request("\u{a0}{\"type\":\"ping\"}"),
        Err(DecodeError::Malformed)
    );
}

#[test]
fn clients_ignore_unknown_messages() {
    for text in [
        r#"{"type":"groupStateUpdate","group":"a","items":[]}"#,
        r#"{"type":"system","event":"renamed"}"#,
        r#"{"type":"message","from":"moon","dataType":"text","data":""}"#,
    ] {
        assert_eq!(decode_response(text), Ok(ServerMessage::Unknown), "{text}");
    }
}

#[test]
fn an_unknown_error_name_is_no_decoding_error() {
    let error = AckError {
        name: ErrorName::Other,
        message: "later".into(),
    };
    assert_eq!(
        decode_response(
            r#"{"type":"ack","ackId":1,"success":false,"error":{"name":"Timeout","message":"later"}}"#
        ),
        Ok(ServerMessage::Control(Downstream::Ack {
            ack_id: 1,
            error: Some(error),
            position: None
        }))
    );
}

#[test]
fn a_missing_null_or_empty_user_id_means_no_user() {
    for user in ["", r#","userId":null"#, r#","userId":"""#] {
        let text = format!(r#"{{"type":"system","event":"connected","connectionId":"c"{user}}}"#);
        assert!(
            matches!(
                decode_response(&text),
                Ok(ServerMessage::Control(Downstream::Connected {
                    user_id: None,
                    ..
                }))
            ),
            "{text}"
        );
    }
}
