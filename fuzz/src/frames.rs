//! Parses the frames that the gateway sends.

use bytes::Bytes;
use oncewire_protocol::wire::{
    AckId, Downstream, Encoding, ErrorName, FrameKind, SequenceId, ServerMessage, decode_downstream,
};

/// The maximum payload of one frame to a client, in bytes.
const FRAME_PAYLOAD_BYTES_MAX: usize = 65_536;

/// A message from server to client, in one data frame or several.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: FrameKind,
    pub payload: Bytes,
}

/// Removes the pings from the bytes that were sent to a client. Returns the other frames, and the payload of
/// the last ping.
pub fn split_off_pings(mut sent: &[u8]) -> (Vec<u8>, Option<Vec<u8>>) {
    const PING: u8 = 0x89;
    let mut others = Vec::new();
    let mut last_ping = None;
    while !sent.is_empty() {
        let (header_bytes, payload_bytes) = frame_lengths(sent);
        let (frame, rest) = sent.split_at(header_bytes + payload_bytes);
        match frame[0] {
            PING => last_ping = Some(frame[header_bytes..].to_vec()),
            _ => others.extend(frame),
        }
        sent = rest;
    }
    (others, last_ping)
}

/// Returns the header and payload lengths of the first frame.
fn frame_lengths(sent: &[u8]) -> (usize, usize) {
    match sent[1] {
        126 => (4, number(&sent[2..4])),
        127 => (10, number(&sent[2..10])),
        length => (2, usize::from(length)),
    }
}

/// Parses complete messages. Panics if a frame is masked, is too large, or does not encode its length in the
/// shortest form.
pub fn frames(mut sent: &[u8]) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    let mut is_complete = true;
    while !sent.is_empty() {
        let opcodes: &[u8] = if is_complete { &[1, 2] } else { &[0] };
        assert!(
            opcodes.contains(&(sent[0] & 0x7f)),
            "no data frame: {:#x}",
            sent[0]
        );
        let (header_bytes, payload_bytes) = frame_lengths(sent);
        assert_eq!(
            header_bytes,
            2 + 2 * usize::from(payload_bytes > 125) + 6 * usize::from(payload_bytes > 0xFFFF)
        );
        assert!(payload_bytes <= FRAME_PAYLOAD_BYTES_MAX);
        let end = header_bytes + payload_bytes;
        let payload = &sent[header_bytes..end];
        match frames.last_mut().filter(|_| !is_complete) {
            Some(begun) => begun.payload = [&begun.payload, payload].concat().into(),
            None => {
                let kind = if sent[0] & 0x7f == 1 {
                    FrameKind::Text
                } else {
                    FrameKind::Binary
                };
                frames.push(Frame {
                    kind,
                    payload: Bytes::copy_from_slice(payload),
                });
            }
        }
        is_complete = sent[0] & 0x80 != 0;
        sent = &sent[end..];
    }
    assert!(is_complete, "the last message ends");
    frames
}

/// A frame as decoded by a client.
#[derive(Debug, PartialEq, Eq)]
pub enum ClientFrame {
    Message {
        id: Option<SequenceId>,
        text: String,
    },
    Ack {
        ack_id: AckId,
        error: Option<ErrorName>,
    },
    Other,
}

/// Decodes the bytes that were sent to a client.
pub fn decode_frames(encoding: Encoding, sent: &[u8]) -> Vec<ClientFrame> {
    let heard = frames(sent).into_iter().map(|frame| {
        match decode_downstream(encoding, frame.kind, &frame.payload) {
            Ok(ServerMessage::Message {
                message,
                sequence_id: id,
            }) => ClientFrame::Message {
                id,
                text: String::from_utf8_lossy(&message.payload.bytes).into_owned(),
            },
            Ok(ServerMessage::Control(Downstream::Ack { ack_id, error, .. })) => ClientFrame::Ack {
                ack_id,
                error: error.map(|error| error.name),
            },
            Ok(ServerMessage::Control(_)) => ClientFrame::Other,
            other => {
                assert!(
                    other.is_ok_and(|received| received != ServerMessage::Unknown),
                    "no message of the subprotocol"
                );
                ClientFrame::Other
            }
        }
    });
    heard.collect()
}

fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}
