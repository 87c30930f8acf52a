//! Golden vectors: bytes on the wire in both directions, and frames that must be refused with their close codes.
//!
//! Each file in `golden/` describes its format at the top. Blank lines and lines that start with `#` are
//! ignored.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "test code outside the test functions themselves"
)]

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::{Bytes, BytesMut};
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{
    Encoding, FrameKind, GroupName, Message, Sender, SequenceId, ServerMessage, Subprotocol,
    Upstream, UserId, decode_downstream, decode_upstream, encode_downstream, encode_message,
    encode_upstream, raw,
};

type Check = fn(&str);

const FILES: [(&str, Check); 7] = [
    ("json-upstream.txt", json_upstream),
    ("json-upstream-refused.txt", |vectors| {
        upstream_refused(Encoding::Json, vectors)
    }),
    ("json-downstream.txt", json_downstream),
    ("protobuf-upstream.txt", protobuf_upstream),
    ("protobuf-upstream-refused.txt", |vectors| {
        upstream_refused(Encoding::Protobuf, vectors)
    }),
    ("protobuf-downstream.txt", protobuf_downstream),
    ("delivery.txt", delivery),
];

#[test]
fn every_golden_vector_passes() {
    for (name, check) in FILES {
        println!("{name}");
        check(&std::fs::read_to_string(directory().join(name)).unwrap());
    }
}

#[test]
fn every_file_is_used() {
    let stored: BTreeSet<String> = std::fs::read_dir(directory())
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect();
    let used: BTreeSet<String> = FILES.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(stored, used);
}

fn directory() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn json_upstream(vectors: &str) {
    for Vector {
        line,
        received,
        canonical_json,
        ..
    } in parse_vectors(vectors)
    {
        let canonical_json = canonical_json.unwrap_or(received);
        let request = upstream(Encoding::Json, &Frame::text(received), &line);
        assert_eq!(
            utf8(&encode_upstream(Encoding::Json, &request)),
            canonical_json,
            "{line}"
        );
        assert_eq!(
            upstream(Encoding::Json, &Frame::text(canonical_json), &line),
            request,
            "{line}"
        );
    }
}

fn protobuf_upstream(vectors: &str) {
    for Vector {
        line,
        received,
        canonical_json,
        encoded,
    } in parse_vectors(vectors)
    {
        let request = upstream(Encoding::Protobuf, &Frame::binary(received), &line);
        assert_eq!(
            utf8(&encode_upstream(Encoding::Json, &request)),
            canonical_json.unwrap(),
            "{line}"
        );
        let expected = Frame::binary(encoded.unwrap_or(received));
        assert_eq!(
            Frame::new(
                FrameKind::Binary,
                &encode_upstream(Encoding::Protobuf, &request)
            ),
            expected,
            "{line}"
        );
    }
}

fn upstream_refused(encoding: Encoding, vectors: &str) {
    for (line, vector) in lines(vectors) {
        let (code, frame) = vector.split_once(' ').unwrap();
        let frame = Frame::parse(frame);
        match decode_upstream(encoding, frame.kind, &frame.bytes) {
            Ok(request) => panic!("{line}: taken for {request:?}"),
            Err(error) => {
                assert_eq!(
                    (error.close(encoding).code as u16).to_string(),
                    code,
                    "{line}: {error}"
                )
            }
        }
    }
}

fn json_downstream(vectors: &str) {
    for Vector {
        line,
        received,
        canonical_json,
        ..
    } in parse_vectors(vectors)
    {
        let message = downstream(Encoding::Json, &Frame::text(received), &line);
        assert_eq!(
            encode_frame(Encoding::Json, &message),
            Frame::text(canonical_json.unwrap_or(received)),
            "{line}"
        );
    }
}

fn protobuf_downstream(vectors: &str) {
    for Vector {
        line,
        received,
        canonical_json,
        encoded,
    } in parse_vectors(vectors)
    {
        let message = downstream(Encoding::Protobuf, &Frame::binary(received), &line);
        assert_eq!(
            encode_frame(Encoding::Json, &message),
            Frame::text(canonical_json.unwrap()),
            "{line}"
        );
        assert_eq!(
            encode_frame(Encoding::Protobuf, &message),
            Frame::binary(encoded.unwrap_or(received)),
            "{line}"
        );
    }
}

fn delivery(vectors: &str) {
    const SEQUENCE_ID: SequenceId = 12;
    let mut message = None;
    for (line, vector) in lines(vectors) {
        let (kind, rest) = vector.split_once(' ').unwrap();
        if kind == "publish" {
            let (encoding, frame) = rest.split_once(' ').unwrap();
            message = Some(published_message(encoding, &Frame::parse(frame)));
            continue;
        }
        let (name, reliable) = kind
            .strip_suffix(".reliable")
            .map_or((kind, false), |name| (name, true));
        let body = encode_message(encoding(name), message.as_ref().unwrap());
        let mut sent = BytesMut::new();
        body.write_message(reliable.then_some(SEQUENCE_ID), &mut sent);
        assert_eq!(
            Frame::read(&sent),
            Frame::parse(rest.trim_start()),
            "{line}"
        );
    }
}

/// Returns the message that a publish frame produces. Raw clients publish to the group `raw-group`.
fn published_message(encoding_name: &str, frame: &Frame) -> Message {
    let request = match encoding(encoding_name) {
        Encoding::Raw => {
            let target = RawTarget {
                group: GroupName::new("raw-group").unwrap(),
                no_echo: false,
            };
            raw::decode_send_to_group(&target, frame.kind, &frame.bytes)
        }
        encoding => decode_upstream(encoding, frame.kind, &frame.bytes),
    };
    match request {
        Ok(Upstream::SendToGroup {
            group,
            payload,
            metadata,
            ..
        }) => Message {
            sender: Sender::Group {
                group,
                user_id: Some(UserId::new("ada")),
            },
            payload,
            metadata,
            revision: None,
            part: 0,
            is_separate: false,
            detail: None,
        },
        other => panic!("{other:?}"),
    }
}

fn encoding(name: &str) -> Encoding {
    match name {
        "raw" => Subprotocol::Raw.encoding(),
        name => Subprotocol::from_name(&format!("{name}.webpubsub.azure.v1"))
            .unwrap()
            .encoding(),
    }
}

fn upstream(encoding: Encoding, frame: &Frame, line: &str) -> Upstream {
    decode_upstream(encoding, frame.kind, &frame.bytes)
        .unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn downstream(encoding: Encoding, frame: &Frame, line: &str) -> ServerMessage {
    decode_downstream(encoding, frame.kind, &frame.bytes)
        .unwrap_or_else(|error| panic!("{line}: {error}"))
}

fn encode_frame(encoding: Encoding, message: &ServerMessage) -> Frame {
    let mut sent = BytesMut::new();
    match message {
        ServerMessage::Message {
            message,
            sequence_id,
        } => {
            encode_message(encoding, message).write_message(*sequence_id, &mut sent);
        }
        ServerMessage::Control(control) => encode_downstream(encoding, control, &mut sent),
        ServerMessage::Unknown => panic!("no vector is of an unknown type"),
    }
    Frame::read(&sent)
}

/// One WebSocket message. The files write it literally as `text …`, or in hexadecimal as `text-bytes …` or
/// `binary-bytes …`.
#[derive(PartialEq, Eq)]
struct Frame {
    kind: FrameKind,
    bytes: Bytes,
}

impl Frame {
    fn new(kind: FrameKind, bytes: &[u8]) -> Self {
        Self {
            kind,
            bytes: Bytes::copy_from_slice(bytes),
        }
    }

    fn text(text: &str) -> Self {
        Self::new(FrameKind::Text, text.as_bytes())
    }

    fn binary(hexadecimal: &str) -> Self {
        Self::new(FrameKind::Binary, &decode_hex(hexadecimal))
    }

    fn parse(vector: &str) -> Self {
        let (form, content) = vector.split_once(' ').unwrap_or((vector, ""));
        match form {
            "text" => Self::text(content),
            "text-bytes" => Self::new(FrameKind::Text, &decode_hex(content)),
            "binary-bytes" => Self::binary(content),
            _ => panic!("no form of a frame: {form}"),
        }
    }

    /// Parses a server-to-client frame, which must be final and unmasked, with the shortest length encoding.
    fn read(sent: &[u8]) -> Self {
        let kind = match sent[0] {
            0x81 => FrameKind::Text,
            0x82 => FrameKind::Binary,
            other => panic!("no data frame: {other:#x}"),
        };
        let (length, payload) = match sent[1] {
            126 => (
                usize::from(u16::from_be_bytes([sent[2], sent[3]])),
                &sent[4..],
            ),
            127 => panic!("no vector is that long"),
            length => (usize::from(length), &sent[2..]),
        };
        assert_eq!(payload.len(), length);
        assert_eq!(sent[1] == 126, length > 125);
        Self::new(kind, payload)
    }
}

impl std::fmt::Debug for Frame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.kind, std::str::from_utf8(&self.bytes)) {
            (FrameKind::Text, Ok(text)) => write!(f, "text {text}"),
            (kind, _) => write!(f, "{kind:?} {:02x?}", &self.bytes[..]),
        }
    }
}

/// Returns the non-blank, non-comment lines of a file, each with its location.
fn lines(vectors: &str) -> impl Iterator<Item = (String, &str)> {
    vectors
        .split('\n')
        .enumerate()
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(|(index, line)| (format!("line {}: {line}", index + 1), line))
}

/// A `> …` line and the lines that follow it.
struct Vector<'a> {
    line: String,
    received: &'a str,
    /// `= …`
    canonical_json: Option<&'a str>,
    /// `< …`
    encoded: Option<&'a str>,
}

fn parse_vectors(vectors: &str) -> Vec<Vector<'_>> {
    let mut parse_vectors: Vec<Vector<'_>> = Vec::new();
    for (line, vector) in lines(vectors) {
        match vector.split_at(2) {
            ("> ", received) => parse_vectors.push(Vector {
                line,
                received,
                canonical_json: None,
                encoded: None,
            }),
            ("= ", canonical_json) => {
                parse_vectors.last_mut().unwrap().canonical_json = Some(canonical_json)
            }
            ("< ", encoded) => parse_vectors.last_mut().unwrap().encoded = Some(encoded),
            _ => panic!("{line}: none of `> …`, `= …` and `< …`"),
        }
    }
    parse_vectors
}

fn decode_hex(hexadecimal: &str) -> Vec<u8> {
    let digits: Vec<char> = hexadecimal.chars().filter(|digit| *digit != ' ').collect();
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

fn utf8(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}
