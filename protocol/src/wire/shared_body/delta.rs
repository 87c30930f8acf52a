//! A shared body as its difference from an earlier one, the *base*, which the receiver has kept in a numbered slot.
//!
//! It is a binary message in both encodings. No protobuf message begins with the byte 0 or 1.
//!
//! ```text
//! | 01 with a base, or 00 | slot | sequence id | size of the body | checksum | zstd's blocks |
//! ```
//!
//! The id and the size are varints. Everything after the id is the same for all receivers with the same base.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use super::{SharedBody, UnwrittenBytes, fragments};
use crate::wire::limits::FRAME_PAYLOAD_BYTES_MAX;
use crate::wire::{Opcode, SequenceId, write_frame_header};

/// The parameters of the 32-bit FNV-1a hash, which a client can compute in three lines.
const FNV_OFFSET: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

/// The delta form of a [`SharedBody`]. `Debug` shows the size, never the content.
#[derive(Clone)]
pub struct DeltaBody {
    has_base: bool,
    shared: Bytes,
}

impl SharedBody {
    /// Returns the delta against `base`, or `None` if `compress` fails.
    ///
    /// `compress` gets the base, which may be empty, and this body. It returns the blocks of a zstd frame (RFC 8878) with
    /// this body as its content and the base as its prefix, without the frame's header.
    pub fn delta(
        &self,
        base: Option<&Self>,
        compress: impl FnOnce(&[u8], &[u8]) -> Option<Bytes>,
    ) -> Option<DeltaBody> {
        let blocks = compress(base.map_or(&[], |base| &base.bytes), &self.bytes)?;
        let size = self.len() as u64;
        let header_bytes = encoded_len_varint(size) + size_of::<u32>();
        let mut shared = BytesMut::with_capacity(header_bytes + blocks.len());
        encode_varint(size, &mut shared);
        shared.put_u32_le(checksum(&self.bytes));
        shared.extend_from_slice(&blocks);
        Some(DeltaBody {
            has_base: base.is_some(),
            shared: shared.freeze(),
        })
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME);
    bytes.iter().fold(FNV_OFFSET, step)
}

impl DeltaBody {
    /// Returns the size of the part that receivers share, in bytes.
    pub fn shared_bytes(&self) -> usize {
        self.shared.len()
    }

    /// Appends the whole message, in fragments if it is large. Returns its size without frame headers, in bytes.
    pub fn write_message(&self, slot: u8, sequence_id: SequenceId, out: &mut BytesMut) -> usize {
        let payload_bytes = 2 + encoded_len_varint(sequence_id) + self.shared.len();
        if payload_bytes > FRAME_PAYLOAD_BYTES_MAX {
            out.put(self.frames(slot, sequence_id));
        } else {
            write_frame_header(Opcode::Binary, payload_bytes, out);
            self.write_prefix(slot, sequence_id, out);
            out.extend_from_slice(&self.shared);
        }
        payload_bytes
    }

    /// Returns the last `remaining_bytes` bytes of what [`DeltaBody::write_message`] appends, without copying the shared
    /// part.
    pub fn message_remainder(
        &self,
        slot: u8,
        sequence_id: SequenceId,
        remaining_bytes: usize,
    ) -> UnwrittenBytes {
        let mut message = self.frames(slot, sequence_id);
        message.advance(message.remaining().saturating_sub(remaining_bytes));
        message
    }

    fn frames(&self, slot: u8, sequence_id: SequenceId) -> UnwrittenBytes {
        let mut prefix = BytesMut::new();
        self.write_prefix(slot, sequence_id, &mut prefix);
        let payload = [prefix.freeze(), self.shared.clone()];
        UnwrittenBytes {
            pieces: fragments(Opcode::Binary, payload.into()),
        }
    }

    fn write_prefix(&self, slot: u8, sequence_id: SequenceId, out: &mut BytesMut) {
        out.extend_from_slice(&[u8::from(self.has_base), slot]);
        encode_varint(sequence_id, out);
    }
}

impl std::fmt::Debug for DeltaBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DeltaBody({} bytes)", self.shared.len())
    }
}
