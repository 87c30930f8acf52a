//! A shared body that has been deflated once, for all receivers with `permessage-deflate` (RFC 7692).
//!
//! DEFLATE data is a series of blocks, and a *stored* block holds bytes as they are (RFC 1951, section 3.2.4). So
//! each receiver's prefix and suffix go into stored blocks, around the shared ones:
//!
//! ```text
//! | 00, length, prefix | shared blocks, and the start of a stored block | length, suffix, 00 |
//! ```
//!
//! A compressed message ends with the start of an empty stored block, whose length the receiver adds. The shared
//! bytes end that way too. If there is a suffix, it fills that block, and the last byte starts another.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{BodyFormat, JSON_PREFIX_TEMPLATE, SharedBody, UnwrittenBytes};
use crate::wire::SequenceId;
use crate::wire::frame::write_compressed_header;
use crate::wire::limits::FRAME_PAYLOAD_BYTES_MAX;

/// Smaller bodies are sent plain, because they shrink little on their own.
const WORTH_DEFLATING_BYTES_MIN: usize = 1024;
/// The byte that starts a stored block which is not the last.
const STORED_BLOCK: u8 = 0;
/// What a stored block adds to its content: that byte, and its length in two forms.
const STORED_BLOCK_BYTES: usize = 5;
/// The most bytes that a receiver's stored blocks take: JSON's prefix block. Protobuf's prefix and suffix blocks
/// together are shorter.
const FRAMING_BYTES_MAX: usize = STORED_BLOCK_BYTES + JSON_PREFIX_TEMPLATE.len();

/// The sizes of compressed messages, without frame headers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompressedSizes {
    /// The bytes that the client inflates them to.
    pub plain_bytes: u32,
    /// The bytes that are sent.
    pub deflated_bytes: u32,
}

impl CompressedSizes {
    /// Returns true if they count no message.
    pub fn is_empty(self) -> bool {
        self.plain_bytes == 0
    }
}

/// The deflated form of a [`SharedBody`]. With any sequence id it fits into one frame: Apple's WebSocket stack has
/// failed to read fragments of compressed messages.
#[derive(Clone)]
pub struct DeflatedBody {
    plain: SharedBody,
    /// The shared blocks. They leave out a JSON object's opening brace, so that they serve with and without an id.
    blocks: Bytes,
}

impl SharedBody {
    /// Returns true if the body is large enough to be deflated.
    pub fn is_worth_deflating(&self) -> bool {
        self.len() >= WORTH_DEFLATING_BYTES_MIN
    }

    /// Returns the deflated form, or `None` if that would save less than a tenth or need fragments.
    ///
    /// `deflate` gets the input and the most bytes that its result may have. It returns raw DEFLATE data that ends
    /// with a flush, without that flush's last four bytes.
    pub fn deflate(
        &self,
        deflate: impl FnOnce(&[u8], usize) -> Option<Bytes>,
    ) -> Option<DeflatedBody> {
        let brace_bytes = usize::from(self.format == BodyFormat::Json);
        let saving_a_tenth = self.len() - self.len().div_ceil(10);
        let bytes_max = saving_a_tenth.min(FRAME_PAYLOAD_BYTES_MAX - FRAMING_BYTES_MAX);
        let blocks = deflate(&self.bytes[brace_bytes..], bytes_max)?;
        Some(DeflatedBody {
            plain: self.clone(),
            blocks,
        })
    }
}

impl DeflatedBody {
    /// Returns the size of the shared blocks, in bytes.
    pub fn shared_bytes(&self) -> usize {
        self.blocks.len()
    }

    /// Appends the whole message as one frame. `sequence_id` is `None` unless the receiver uses a reliable subprotocol.
    pub fn write_message(
        &self,
        sequence_id: Option<SequenceId>,
        out: &mut BytesMut,
    ) -> CompressedSizes {
        let sizes = self.write_head(sequence_id, out);
        out.extend_from_slice(&self.blocks);
        self.write_tail(sequence_id, out);
        sizes
    }

    /// Returns the last `remaining_bytes` bytes of what [`DeflatedBody::write_message`] appends, without copying the
    /// shared blocks.
    pub fn message_remainder(
        &self,
        sequence_id: Option<SequenceId>,
        remaining_bytes: usize,
    ) -> UnwrittenBytes {
        let mut head = BytesMut::new();
        let mut tail = BytesMut::new();
        self.write_head(sequence_id, &mut head);
        self.write_tail(sequence_id, &mut tail);
        let mut message = UnwrittenBytes {
            pieces: [head.freeze(), self.blocks.clone(), tail.freeze()].into(),
        };
        message.advance(message.remaining().saturating_sub(remaining_bytes));
        message
    }

    /// Appends the frame header, and the block with the prefix if there is one.
    #[inline(always)]
    fn write_head(&self, sequence_id: Option<SequenceId>, out: &mut BytesMut) -> CompressedSizes {
        let plain = &self.plain;
        let needs_brace = plain.format == BodyFormat::Json && sequence_id.is_none();
        let prefix_bytes = plain.prefix_bytes(sequence_id);
        let suffix_bytes = plain.suffix_bytes(sequence_id);
        let stored_bytes = prefix_bytes + usize::from(needs_brace);
        let deflated_bytes =
            block_bytes(stored_bytes) + self.blocks.len() + block_bytes(suffix_bytes);
        write_compressed_header(plain.opcode(), deflated_bytes, out);
        if stored_bytes > 0 {
            out.extend_from_slice(&block_header(stored_bytes));
        }
        if needs_brace {
            out.put_u8(b'{');
        }
        plain.write_prefix(sequence_id, prefix_bytes, out);
        let plain_bytes = prefix_bytes + plain.shared_slice(sequence_id).len() + suffix_bytes;
        CompressedSizes {
            plain_bytes: plain_bytes as u32,
            deflated_bytes: deflated_bytes as u32,
        }
    }

    /// Appends the rest of the block with the suffix, if there is one.
    #[inline(always)]
    fn write_tail(&self, sequence_id: Option<SequenceId>, out: &mut BytesMut) {
        let suffix_bytes = self.plain.suffix_bytes(sequence_id);
        if suffix_bytes == 0 {
            return;
        }
        // The shared blocks end with the first byte of this header.
        out.extend_from_slice(&block_header(suffix_bytes)[1..]);
        self.plain.write_suffix(sequence_id, out);
        out.put_u8(STORED_BLOCK);
    }
}

/// Returns the size of a stored block with this content. An empty one is left out.
fn block_bytes(content_bytes: usize) -> usize {
    match content_bytes {
        0 => 0,
        _ => STORED_BLOCK_BYTES + content_bytes,
    }
}

/// Returns the bytes that precede a stored block's content.
#[inline(always)]
fn block_header(content_bytes: usize) -> [u8; STORED_BLOCK_BYTES] {
    let [low, high] = (content_bytes as u16).to_le_bytes();
    [STORED_BLOCK, low, high, !low, !high]
}

impl std::fmt::Debug for DeflatedBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} deflated to {}", self.plain, self.blocks.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Opcode;

    fn bodies(bytes: usize) -> [SharedBody; 3] {
        let content = Bytes::from(vec![b'{'; bytes]);
        [
            SharedBody::json(content.clone()),
            SharedBody::protobuf(content.clone()),
            SharedBody::raw(Opcode::Binary, content),
        ]
    }

    /// Returns a deflated body of the largest size that is allowed. Its blocks are not valid.
    fn largest(body: &SharedBody) -> DeflatedBody {
        let deflated = body.deflate(|_, bytes_max| Some(vec![7; bytes_max].into()));
        deflated.unwrap()
    }

    #[test]
    fn a_deflated_body_saves_a_tenth_and_fits_one_frame_with_any_id() {
        for body in bodies(2_000) {
            assert_eq!(largest(&body).shared_bytes(), 1_800);
        }
        for body in bodies(3 << 20) {
            let mut out = BytesMut::new();
            let sizes = largest(&body).write_message(Some(SequenceId::MAX), &mut out);
            assert!(sizes.deflated_bytes as usize <= FRAME_PAYLOAD_BYTES_MAX);
        }
    }

    #[test]
    fn a_remainder_is_the_end_of_the_message_wherever_a_write_stops() {
        for body in bodies(200) {
            let body = largest(&body);
            for id in [None, Some(1), Some(SequenceId::MAX)] {
                let mut out = BytesMut::new();
                body.write_message(id, &mut out);
                for written in 0..out.len() {
                    let remaining = out.len() - written;
                    let mut remainder = body.message_remainder(id, remaining);
                    assert_eq!(remainder.copy_to_bytes(remaining), out[written..]);
                }
            }
        }
    }
}
