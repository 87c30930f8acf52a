//! Encoded message bodies that receivers share, and the framing that is added for each receiver.
//!
//! A receiver gets a frame header, a prefix, the shared body and a suffix. The prefix or the suffix
//! carries that receiver's sequence id. In protobuf, the body holds the fields of a data message, the
//! schema's type for a published message, and the prefix wraps it in a `DownstreamMessage`.

mod deflated;
mod delta;

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::frame::write_fragment_header;
use super::limits::FRAME_PAYLOAD_BYTES_MAX;
use super::{Opcode, SequenceId, write_frame_header};

pub use deflated::{CompressedSizes, DeflatedBody};
pub use delta::DeltaBody;

/// A message encoded once for all receivers with the same encoding. Writing it for one receiver takes only a
/// frame header, an optional sequence id and a copy. `Debug` shows the size, never the content.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedBody {
    format: BodyFormat,
    bytes: Bytes,
}

/// The format of a shared body, which determines how a sequence id is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyFormat {
    /// A complete, non-empty JSON object. A sequence id is inserted as its first property.
    Json,
    /// The fields of a protobuf message, such as a data message. A sequence id is appended as its last field.
    Protobuf(ProtobufTags),
    /// Bytes that are sent unchanged, without a sequence id: a raw client's payload, or an encoded control
    /// message.
    Raw(Opcode),
}

/// The start of a JSON message that has a sequence id, up to the id's digits.
const JSON_SEQUENCE_ID: &[u8] = b"{\"sequenceId\":";

/// The tags that frame a protobuf body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProtobufTags {
    /// That of the body within a `DownstreamMessage`.
    body: u8,
    /// That of the sequence id within the body.
    sequence_id: u8,
}

impl ProtobufTags {
    /// Takes the numbers of a length-delimited field and of a varint field, both below 16.
    const fn new(body: u8, sequence_id: u8) -> Self {
        Self {
            body: body << 3 | 2,
            sequence_id: sequence_id << 3,
        }
    }
}

const DATA_MESSAGE: ProtobufTags = ProtobufTags::new(2, 4);
const GROUP_STATE_UPDATE: ProtobufTags = ProtobufTags::new(9, 3);
const GROUP_STATE_SNAPSHOT: ProtobufTags = ProtobufTags::new(10, 3);

/// [`JSON_SEQUENCE_ID`] and 21 commas. The id overwrites at most 20 of them, so a comma always follows it.
const JSON_PREFIX_TEMPLATE: &[u8; 35] = b"{\"sequenceId\":,,,,,,,,,,,,,,,,,,,,,";

impl SharedBody {
    pub(super) fn json(object: Bytes) -> Self {
        Self {
            format: BodyFormat::Json,
            bytes: object,
        }
    }

    pub(super) fn protobuf(data_message: Bytes) -> Self {
        Self {
            format: BodyFormat::Protobuf(DATA_MESSAGE),
            bytes: data_message,
        }
    }

    pub(super) fn protobuf_group_states(items: Bytes, is_snapshot: bool) -> Self {
        let tags = if is_snapshot {
            GROUP_STATE_SNAPSHOT
        } else {
            GROUP_STATE_UPDATE
        };
        Self {
            format: BodyFormat::Protobuf(tags),
            bytes: items,
        }
    }

    pub(super) fn raw(opcode: Opcode, payload: Bytes) -> Self {
        Self {
            format: BodyFormat::Raw(opcode),
            bytes: payload,
        }
    }

    /// Returns the size of the shared body, in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the body without framing or sequence id. Nothing is copied.
    pub fn to_bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Returns true if the body is empty, which happens for an empty raw payload.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Appends the whole message: one frame, or several if it is larger than [`FRAME_PAYLOAD_BYTES_MAX`].
    /// `sequence_id` is `None` unless the receiver uses a reliable subprotocol.
    pub fn write_message(&self, sequence_id: Option<SequenceId>, out: &mut BytesMut) {
        let shared = self.shared_slice(sequence_id);
        let prefix_bytes = self.prefix_bytes(sequence_id);
        let payload_bytes = prefix_bytes + shared.len() + self.suffix_bytes(sequence_id);
        if payload_bytes > FRAME_PAYLOAD_BYTES_MAX {
            let pieces = self.pieces(sequence_id);
            out.reserve(pieces.iter().map(Bytes::len).sum());
            for piece in &pieces {
                out.extend_from_slice(piece);
            }
            return;
        }
        write_frame_header(self.opcode(), payload_bytes, out);
        self.write_prefix(sequence_id, prefix_bytes, out);
        out.extend_from_slice(shared);
        self.write_suffix(sequence_id, out);
    }

    /// Returns the last `remaining_bytes` bytes of what [`SharedBody::write_message`] appends, without
    /// copying the shared body.
    pub fn message_remainder(
        &self,
        sequence_id: Option<SequenceId>,
        remaining_bytes: usize,
    ) -> UnwrittenBytes {
        let mut message = UnwrittenBytes {
            pieces: self.pieces(sequence_id),
        };
        message.advance(message.remaining().saturating_sub(remaining_bytes));
        message
    }

    fn opcode(&self) -> Opcode {
        match self.format {
            BodyFormat::Json => Opcode::Text,
            BodyFormat::Protobuf(_) => Opcode::Binary,
            BodyFormat::Raw(opcode) => opcode,
        }
    }

    /// Returns the shared bytes to send. A JSON object's opening brace is omitted if there is a sequence id,
    /// because the prefix already opens the object.
    fn shared_slice(&self, sequence_id: Option<SequenceId>) -> &[u8] {
        &self.bytes[self.skipped_bytes(sequence_id)..]
    }

    /// Returns the number of leading body bytes that the prefix replaces: 1 for a JSON object's opening brace
    /// if there is a sequence id, otherwise 0.
    fn skipped_bytes(&self, sequence_id: Option<SequenceId>) -> usize {
        usize::from(self.format == BodyFormat::Json && sequence_id.is_some())
    }

    /// Returns the number of bytes that [`SharedBody::write_prefix`] appends.
    fn prefix_bytes(&self, sequence_id: Option<SequenceId>) -> usize {
        match (self.format, sequence_id) {
            (BodyFormat::Json, Some(id)) => JSON_SEQUENCE_ID.len() + decimal_digits(id) + 1,
            (BodyFormat::Protobuf(_), id) => 1 + encoded_len_varint(self.data_bytes(id)),
            (BodyFormat::Json, None) | (BodyFormat::Raw(_), _) => 0,
        }
    }

    /// Appends the bytes that precede the shared body: for JSON the sequence id, if any, and for protobuf the
    /// tag and length of the data message. `prefix_bytes` is their number.
    #[inline(always)]
    fn write_prefix(
        &self,
        sequence_id: Option<SequenceId>,
        prefix_bytes: usize,
        out: &mut BytesMut,
    ) {
        match (self.format, sequence_id) {
            (BodyFormat::Json, Some(id)) => write_json_prefix(id, prefix_bytes, out),
            (BodyFormat::Protobuf(tags), id) => {
                out.put_u8(tags.body);
                encode_varint(self.data_bytes(id), out);
            }
            (BodyFormat::Json, None) | (BodyFormat::Raw(_), _) => {}
        }
    }

    /// Returns the number of bytes that [`SharedBody::write_suffix`] appends.
    fn suffix_bytes(&self, sequence_id: Option<SequenceId>) -> usize {
        match (self.format, sequence_id) {
            (BodyFormat::Protobuf(_), Some(id)) => 1 + encoded_len_varint(id),
            _ => 0,
        }
    }

    /// Appends the bytes that follow the shared body: the sequence id of a protobuf message, if any.
    fn write_suffix(&self, sequence_id: Option<SequenceId>, out: &mut BytesMut) {
        if let (BodyFormat::Protobuf(tags), Some(id)) = (self.format, sequence_id) {
            out.extend_from_slice(&[tags.sequence_id]);
            encode_varint(id, out);
        }
    }

    /// Returns the length of the protobuf data message including its sequence id, in bytes.
    fn data_bytes(&self, sequence_id: Option<SequenceId>) -> u64 {
        (self.bytes.len() + self.suffix_bytes(sequence_id)) as u64
    }

    /// Returns the whole message, split into frames of at most `FRAME_PAYLOAD_BYTES_MAX`, as a list of
    /// buffers. The shared body is not copied.
    fn pieces(&self, sequence_id: Option<SequenceId>) -> VecDeque<Bytes> {
        let mut prefix = BytesMut::new();
        let mut suffix = BytesMut::new();
        self.write_prefix(sequence_id, self.prefix_bytes(sequence_id), &mut prefix);
        self.write_suffix(sequence_id, &mut suffix);
        let shared = self.bytes.slice(self.skipped_bytes(sequence_id)..);
        let payload = [prefix.freeze(), shared, suffix.freeze()];
        fragments(self.opcode(), payload.into())
    }
}

/// Splits a message's `payload` into frames of at most `FRAME_PAYLOAD_BYTES_MAX`, without copying it.
fn fragments(mut opcode: Opcode, payload: VecDeque<Bytes>) -> VecDeque<Bytes> {
    let mut payload = UnwrittenBytes { pieces: payload };
    let mut pieces = VecDeque::new();
    loop {
        let remaining_bytes = payload.remaining();
        let mut header = BytesMut::new();
        let frame_bytes = remaining_bytes.min(FRAME_PAYLOAD_BYTES_MAX);
        write_fragment_header(
            opcode,
            frame_bytes == remaining_bytes,
            frame_bytes,
            &mut header,
        );
        pieces.push_back(header.freeze());
        payload.move_to(frame_bytes, &mut pieces);
        if frame_bytes == remaining_bytes {
            return pieces;
        }
        opcode = Opcode::Continuation;
    }
}

/// The bytes that remain to be written after a partial write of a message or of control frames.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnwrittenBytes {
    /// The remaining buffers, in order. Some may be empty.
    pieces: VecDeque<Bytes>,
}

impl UnwrittenBytes {
    /// Moves `bytes` bytes from the front of `self` to the end of `pieces`.
    fn move_to(&mut self, bytes: usize, pieces: &mut VecDeque<Bytes>) {
        let mut remaining_bytes = bytes;
        while remaining_bytes > 0
            && let Some(first_piece) = self.pieces.front_mut()
        {
            let piece = first_piece.split_to(remaining_bytes.min(first_piece.len()));
            remaining_bytes -= piece.len();
            if first_piece.is_empty() {
                self.pieces.pop_front();
            }
            pieces.push_back(piece);
        }
    }
}

impl From<Bytes> for UnwrittenBytes {
    fn from(bytes: Bytes) -> Self {
        Self {
            pieces: VecDeque::from([bytes]),
        }
    }
}

impl Buf for UnwrittenBytes {
    fn remaining(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.pieces
            .iter()
            .find(|piece| !piece.is_empty())
            .map_or(&[], |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pieces = self.pieces.iter().filter(|piece| !piece.is_empty());
        let mut count = 0;
        for (slice, piece) in slices.iter_mut().zip(pieces) {
            *slice = IoSlice::new(piece);
            count += 1;
        }
        count
    }

    fn advance(&mut self, bytes: usize) {
        let mut remaining_bytes = bytes;
        while remaining_bytes > 0
            && let Some(first_piece) = self.pieces.front_mut()
        {
            let consumed_bytes = remaining_bytes.min(first_piece.len());
            first_piece.advance(consumed_bytes);
            remaining_bytes -= consumed_bytes;
            if first_piece.is_empty() {
                self.pieces.pop_front();
            }
        }
    }
}

/// Appends `{"sequenceId":ID,`. This runs for each delivery, so it copies a template of a fixed size and writes the
/// digits in place, which needs no call to `memcpy`.
#[inline(always)]
fn write_json_prefix(id: SequenceId, prefix_bytes: usize, out: &mut BytesMut) {
    let digits_start = out.len() + JSON_SEQUENCE_ID.len();
    let digits_end = out.len() + prefix_bytes - 1;
    out.extend_from_slice(JSON_PREFIX_TEMPLATE);
    out.truncate(digits_end + 1);
    let mut rest = id;
    for digit in out[digits_start..digits_end].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
}

fn decimal_digits(number: u64) -> usize {
    1 + number.checked_ilog10().unwrap_or(0) as usize
}

impl std::fmt::Debug for SharedBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "SharedBody({:?}, {} bytes)",
            self.format,
            self.bytes.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_frame(body: &SharedBody, sequence_id: Option<SequenceId>) -> Vec<u8> {
        let mut out = BytesMut::from(&b"before"[..]);
        body.write_message(sequence_id, &mut out);
        assert!(out.starts_with(b"before"));
        let frame = &out[6..];
        let (header_bytes, payload_bytes) = match frame[1] {
            126 => (4, usize::from(u16::from_be_bytes([frame[2], frame[3]]))),
            127 => (
                10,
                u64::from_be_bytes(frame[2..10].try_into().unwrap()) as usize,
            ),
            short => (2, usize::from(short)),
        };
        assert_eq!(
            frame.len(),
            header_bytes + payload_bytes,
            "the header tells the length"
        );
        frame.to_vec()
    }

    fn bodies(bytes: usize) -> [SharedBody; 3] {
        let text = |first: &[u8]| Bytes::from([first, &vec![b'x'; bytes - first.len()]].concat());
        [
            SharedBody::json(text(b"{")),
            SharedBody::protobuf(text(b"")),
            SharedBody::raw(Opcode::Binary, text(b"")),
        ]
    }

    /// Splits a written message into frames, each as its FIN flag, opcode and payload.
    fn frames(mut written: &[u8]) -> Vec<(bool, u8, &[u8])> {
        let mut frames = Vec::new();
        while let [first, length, after_header @ ..] = written {
            let (length_bytes, payload_bytes) = match length {
                126 => (
                    2,
                    usize::from(u16::from_be_bytes(after_header[..2].try_into().unwrap())),
                ),
                127 => (
                    8,
                    u64::from_be_bytes(after_header[..8].try_into().unwrap()) as usize,
                ),
                short => (0, usize::from(*short)),
            };
            let (payload, next) = after_header[length_bytes..].split_at(payload_bytes);
            frames.push((first & 0x80 != 0, first & 0x7f, payload));
            written = next;
        }
        frames
    }

    #[test]
    fn the_remainder_is_the_message_suffix_for_every_partial_write() {
        for body in bodies(7) {
            for id in [None, Some(1), Some(300)] {
                let message = write_frame(&body, id);
                for remaining_bytes in 0..=message.len() {
                    let mut message_remainder = body.message_remainder(id, remaining_bytes);
                    let end = message_remainder.copy_to_bytes(remaining_bytes);
                    assert_eq!(
                        end,
                        message[message.len() - remaining_bytes..],
                        "{body:?} {id:?}"
                    );
                    assert!(!message_remainder.has_remaining());
                }
            }
        }
    }

    #[test]
    fn large_messages_are_fragmented_at_the_frame_size_limit() {
        for bytes in [65_500, 65_536, 65_537, 66_000, 3 * 65_536, 1_000_000] {
            for body in bodies(bytes) {
                for id in [None, Some(1), Some(u64::MAX)] {
                    let mut out = BytesMut::new();
                    body.write_message(id, &mut out);
                    let frames = frames(&out);
                    let ((_, first, _), others) = frames.split_first().unwrap();
                    assert_eq!(*first, body.opcode() as u8);
                    assert!(
                        others
                            .iter()
                            .all(|(_, opcode, _)| *opcode == Opcode::Continuation as u8)
                    );
                    let finals: Vec<_> = frames.iter().map(|(is_final, ..)| *is_final).collect();
                    assert_eq!(
                        finals.iter().rposition(|is_final| !is_final),
                        finals.len().checked_sub(2)
                    );
                    assert!(finals[finals.len() - 1]);
                    assert!(
                        frames
                            .iter()
                            .all(|(.., payload)| payload.len() <= FRAME_PAYLOAD_BYTES_MAX)
                    );
                    let total_bytes = frames
                        .iter()
                        .map(|(.., payload)| payload.len())
                        .sum::<usize>();
                    assert_eq!(
                        frames.len(),
                        total_bytes.div_ceil(FRAME_PAYLOAD_BYTES_MAX),
                        "as few as can be"
                    );
                }
            }
        }
    }

    #[test]
    fn the_remainder_of_a_fragmented_message_does_not_copy_the_shared_body() {
        for body in bodies(200_000) {
            let id = Some(12);
            let mut message = BytesMut::new();
            body.write_message(id, &mut message);
            for remaining_bytes in (0..message.len()).step_by(997).chain([message.len()]) {
                let mut message_remainder = body.message_remainder(id, remaining_bytes);
                let copied_pieces = message_remainder.pieces.iter().filter(|piece| {
                    let shared = body.bytes.as_ptr_range();
                    !shared.contains(&piece.as_ptr())
                });
                assert!(copied_pieces.map(Bytes::len).sum::<usize>() < 100);
                let mut slices = [IoSlice::new(&[]); 3];
                let count = message_remainder.chunks_vectored(&mut slices);
                assert!(slices[..count].iter().all(|slice| !slice.is_empty()));
                assert_eq!(
                    message_remainder.copy_to_bytes(remaining_bytes),
                    message[message.len() - remaining_bytes..]
                );
            }
        }
    }

    #[test]
    fn json_takes_the_sequence_id_as_first_property() {
        let body = SharedBody::json(Bytes::from_static(b"{\"a\":1}"));
        assert_eq!(write_frame(&body, None), b"\x81\x07{\"a\":1}");
        assert_eq!(
            write_frame(&body, Some(12)),
            b"\x81\x17{\"sequenceId\":12,\"a\":1}"
        );
    }

    #[test]
    fn protobuf_takes_the_sequence_id_as_last_field() {
        let body = SharedBody::protobuf(Bytes::from_static(b"\x0a\x01x"));
        assert_eq!(write_frame(&body, None), b"\x82\x05\x12\x03\x0a\x01x");
        assert_eq!(
            write_frame(&body, Some(300)),
            b"\x82\x08\x12\x06\x0a\x01x\x20\xac\x02"
        );
        assert_eq!(
            write_frame(&body, Some(0)),
            b"\x82\x07\x12\x05\x0a\x01x\x20\x00"
        );
    }

    #[test]
    fn raw_frames_are_the_payload_whatever_the_sequence_id() {
        let body = SharedBody::raw(Opcode::Binary, Bytes::from_static(b"\x00\xff"));
        assert_eq!(write_frame(&body, None), b"\x82\x02\x00\xff");
        assert_eq!(write_frame(&body, Some(12)), b"\x82\x02\x00\xff");
        let empty = SharedBody::raw(Opcode::Text, Bytes::new());
        assert!(empty.is_empty());
        assert_eq!(write_frame(&empty, None), b"\x81\x00");
    }

    #[test]
    fn the_header_length_is_correct_at_each_encoding_boundary() {
        let decimal_steps = (0..20).flat_map(|n| [10u64.pow(n) - 1, 10u64.pow(n)]);
        let varint_steps = (1..10).flat_map(|n| [(1u64 << (7 * n)) - 1, 1u64 << (7 * n)]);
        let ids: Vec<_> = decimal_steps
            .chain(varint_steps)
            .chain([u64::MAX])
            .map(Some)
            .chain([None])
            .collect();
        for bytes in (2..140).chain(16_370..16_390).chain(65_480..65_500) {
            let bytes = Bytes::from(vec![b' '; bytes]);
            for &id in &ids {
                write_frame(&SharedBody::json(bytes.clone()), id);
                write_frame(&SharedBody::protobuf(bytes.clone()), id);
            }
        }
    }

    #[test]
    fn debug_shows_no_content() {
        let body = SharedBody::json(Bytes::from_static(b"{\"secret\":1}"));
        assert_eq!(format!("{body:?}"), "SharedBody(Json, 12 bytes)");
    }
}
