//! The encoding of checkpoint changes, which the disk store and the NATS store share. Both keep a checkpoint
//! set as a series of writes, each with a list of changes. All integers are little-endian.
//!
//! ```text
//! delete  key length (u32), key, the byte 0
//! save    key length (u32), key, the byte 1, covered offset (u64), content length (u32), content
//! ```
//!
//! The covered offset is the offset of the last log record whose effect the saved entry includes.

use bytes::{Buf as _, BufMut as _, Bytes};
use oncewire_core::log::Offset;

use super::{Checkpoint, CheckpointChange};

/// A decoded change that borrows from its encoding.
pub struct Change<'a> {
    pub key: &'a str,
    /// The covered offset and the content, or `None` if the entry is deleted.
    pub saved: Option<(Offset, &'a [u8])>,
}

impl<'a> Change<'a> {
    /// Decodes the change at the start of `bytes`, and advances past it. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(get_length_prefixed(bytes)?).ok()?;
        if bytes.try_get_u8().ok()? == 0 {
            return Some(Self { key, saved: None });
        }
        let covered_offset = Offset(bytes.try_get_u64_le().ok()?);
        let saved = Some((covered_offset, get_length_prefixed(bytes)?));
        Some(Self { key, saved })
    }

    /// Returns a copy of the saved entry, or `None` if the entry is deleted.
    pub fn to_checkpoint(&self) -> Option<Checkpoint> {
        let (covered_offset, content) = self.saved?;
        Some(Checkpoint {
            covered_offset,
            bytes: Bytes::copy_from_slice(content),
        })
    }
}

/// Appends the encoding of `change` to `out`.
pub fn encode_change(change: &CheckpointChange, out: &mut Vec<u8>) {
    match change {
        CheckpointChange::Delete { key } => {
            put_length_prefixed(out, key.as_bytes());
            out.put_u8(0);
        }
        CheckpointChange::Save {
            key,
            covered_offset,
            bytes,
        } => {
            put_length_prefixed(out, key.as_bytes());
            out.put_u8(1);
            out.put_u64_le(covered_offset.0);
            put_length_prefixed(out, bytes);
        }
    }
}

/// Appends `bytes` after their length, a u32.
pub fn put_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Takes what `put_length_prefixed` wrote from the start of `bytes`. Returns `None` if it is cut short.
pub fn get_length_prefixed<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = bytes.try_get_u32_le().ok()?;
    bytes.split_off(..length as usize)
}
