//! Parses the frames that the gateway sends.

use bytes::Bytes;
use oncewire_protocol::wire::{
    Downstream, Encoding, FrameKind, SequenceId, ServerMessage, decode_downstream,
};

/// The maximum payload of one frame to a client, in bytes.
const FRAME_PAYLOAD_BYTES_MAX: usize = 65_536;

/// A message from server to client, in one data frame or several.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: FrameKind,
    pub payload: Bytes,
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

/// Decodes the bytes that were sent to a reliable client that has made no request. Returns the sequence id and
/// the text of each message.
pub fn decode_messages(encoding: Encoding, sent: &[u8]) -> Vec<(SequenceId, String)> {
    let mut messages = Vec::new();
    for frame in frames(sent) {
        let decoded = decode_downstream(encoding, frame.kind, &frame.payload);
        let is_expected = match &decoded {
            Ok(ServerMessage::Message {
                message,
                sequence_id: Some(id),
            }) => {
                let text = String::from_utf8_lossy(&message.payload.bytes);
                messages.push((*id, text.into_owned()));
                true
            }
            Ok(ServerMessage::Message { .. } | ServerMessage::Unknown) | Err(_) => false,
            Ok(ServerMessage::Control(Downstream::Ack { .. })) => false,
            Ok(_) => true,
        };
        assert!(is_expected, "{decoded:?}");
    }
    messages
}

fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}
