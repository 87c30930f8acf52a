//! The format of a checkpoint set, the keyed entries (parts) that together hold a hub's state. A set is
//! stored as numbered writes on one NATS subject. Each write is a list of changes, split into pieces that
//! fit in one NATS message. This module does no I/O. All integers are little-endian.
//!
//! A piece has this layout:
//!
//! ```text
//! bytes 0..8    the write's number, starting at 1
//! bytes 8..16   the XXH3-64 of the whole write
//! bytes 16..20  the piece's index within the write
//! bytes 20..24  the number of pieces in the write
//! bytes 24..    the piece's share of the write's bytes
//! ```
//!
//! A write starts with the byte 1 if it is a base, which holds the whole set, and with 0 otherwise. Its
//! changes follow, in the encoding of `store/checkpoint_format.rs`.
//!
//! A write takes effect once all its pieces are stored, and only then is the next write sent. So writes are
//! atomic across a crash. Their numbers let a reader detect both a missing write, and a duplicate piece that
//! a retry has stored late.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use crate::store::checkpoint_format::{Change, encode_change};
use crate::store::{Checkpoint, CheckpointChange};

/// The maximum size of a piece without its header, in bytes.
pub const PIECE_BYTES: usize = 512 << 10;
pub const PIECE_HEADER_BYTES: usize = 24;
/// The encoded size of a saved part, without its key and content, in bytes.
pub const PART_HEADER_BYTES: usize = 17;

/// Encodes a write and splits it into pieces, one per NATS message. Each piece has a header and at most
/// `piece_bytes` bytes of the write.
pub fn encode_pieces(
    write_number: u64,
    is_base: bool,
    changes: impl IntoIterator<Item = CheckpointChange>,
    piece_bytes: usize,
) -> Vec<Bytes> {
    let mut write = vec![u8::from(is_base)];
    for change in changes {
        encode_change(&change, &mut write);
    }
    split(write_number, &write, piece_bytes)
}

/// Reassembles a write from its `pieces`, and splits it into pieces that hold at most `piece_bytes` of it.
/// Use it to resend a write after the message size limit of NATS has been lowered.
///
/// Some of the old pieces may already be stored, and a reader must not mix them with the new ones. Readers
/// group pieces by write number and hash, so this changes the hash by appending a change that has no effect.
pub fn split_again(write_number: u64, pieces: &[Bytes], piece_bytes: usize) -> Vec<Bytes> {
    let mut write =
        Vec::from_iter(pieces.iter().map(|piece| &piece[PIECE_HEADER_BYTES..])).concat();
    // Append a delete of the empty key. It has no effect, because no part has that key.
    let key = String::new();
    encode_change(&CheckpointChange::Delete { key }, &mut write);
    split(write_number, &write, piece_bytes)
}

fn split(write_number: u64, write: &[u8], piece_bytes: usize) -> Vec<Bytes> {
    let hash = xxh3_64(write);
    let piece_count = write.len().div_ceil(piece_bytes) as u32;
    let header = [&write_number.to_le_bytes()[..], &hash.to_le_bytes()].concat();
    let encode_piece = |(bytes, index): (&[u8], u32)| {
        [
            &header[..],
            &index.to_le_bytes(),
            &piece_count.to_le_bytes(),
            bytes,
        ]
        .concat()
        .into()
    };
    write
        .chunks(piece_bytes)
        .zip(0..)
        .map(encode_piece)
        .collect()
}

/// A checkpoint set, rebuilt from the pieces read so far.
#[derive(Default)]
pub struct CheckpointSet {
    /// The set's entries, by key.
    pub parts: BTreeMap<String, Checkpoint>,
    /// The number of the last applied write.
    pub write_number: u64,
    /// The total size of the pieces read so far, with their headers, in bytes.
    pub stored_bytes: usize,
    /// The highest write number in any piece read.
    highest_write_number: u64,
    /// The pieces of incomplete writes, keyed by the write's number and hash, then by index.
    incomplete_writes: BTreeMap<(u64, u64), BTreeMap<u32, Bytes>>,
}

impl CheckpointSet {
    /// Returns true if every write that was seen has been applied or replaced by a later base. The newest
    /// write is exempt, because its writer may not have stored all of its pieces.
    pub fn has_no_gaps(&self) -> bool {
        self.highest_write_number <= self.write_number + 1
    }

    /// Adds the next piece, and applies its write if that is now complete. Ignores a late piece of a write
    /// that has already been applied or replaced. Returns `None` if the piece or the write is damaged.
    pub fn add_piece(&mut self, mut piece: Bytes) -> Option<()> {
        self.stored_bytes += piece.len();
        let write_number = piece.try_get_u64_le().ok()?;
        let hash = piece.try_get_u64_le().ok()?;
        let index = piece.try_get_u32_le().ok()?;
        let piece_count = piece.try_get_u32_le().ok()?;
        self.highest_write_number = self.highest_write_number.max(write_number);
        if write_number <= self.write_number {
            return Some(());
        }
        let pieces = self
            .incomplete_writes
            .entry((write_number, hash))
            .or_default();
        pieces.insert(index, piece);
        if pieces.len() < piece_count as usize {
            return Some(());
        }
        let pieces = self.incomplete_writes.remove(&(write_number, hash))?;
        let write = Vec::from_iter(pieces.into_values()).concat();
        if xxh3_64(&write) != hash {
            return None;
        }
        let (is_base, changes) = write.split_first()?;
        if *is_base == 1 {
            self.parts.clear();
        } else if write_number != self.write_number + 1 {
            // Skip this write, because earlier ones are missing. That is harmless if the writer deleted them
            // after storing a later base, because that base replaces the whole set when it is read. If no
            // base follows, `has_no_gaps` returns false.
            return Some(());
        }
        self.write_number = write_number;
        self.apply(changes)
    }

    /// Applies a write's encoded changes. Returns `None` if they are malformed.
    fn apply(&mut self, mut changes: &[u8]) -> Option<()> {
        while !changes.is_empty() {
            let change = Change::decode(&mut changes)?;
            match change.to_checkpoint() {
                Some(part) => self.parts.insert(change.key.to_owned(), part),
                None => self.parts.remove(change.key),
            };
        }
        Some(())
    }
}
