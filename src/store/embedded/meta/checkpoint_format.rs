//! The format of checkpoint entries in `meta.redb`, the database file that holds a hub's epoch and
//! checkpoint. A hub's checkpoint is stored as several entries, each under its own key. The `Checkpoint` type
//! is one such entry.
//!
//! ```text
//! byte 0       format version, now 1
//! byte 1..9    checksum, u64 LE: XXH3 of all that follows, with the XXH3 of the key as its seed
//! byte 9..17   the last log offset that the entry covers, u64 LE
//! byte 17..    its content
//! ```

use bytes::{BufMut, Bytes};
use oncewire_protocol::log::Offset;
use redb::TableDefinition;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::store::Checkpoint;
use crate::store::error::Result;

/// The table that maps keys to encoded checkpoint entries.
pub const CHECKPOINTS: TableDefinition<&str, &[u8]> = TableDefinition::new("checkpoints");

/// The version that this build writes.
pub const CHECKPOINT_VERSION: u8 = 1;

/// The position of the first byte after the checksum.
const CHECKSUM_END: usize = 9;
const HEADER_BYTES: usize = 17;

/// An error decoding a stored checkpoint entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointError {
    UnknownVersion(u8),
    /// The entry is truncated or has a wrong checksum.
    Damaged,
}

/// Encodes a checkpoint entry for storage.
pub fn encode(key: &str, covered_offset: Offset, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(HEADER_BYTES + bytes.len());
    encoded.put_u8(CHECKPOINT_VERSION);
    encoded.put_u64(0);
    encoded.put_u64_le(covered_offset.0);
    encoded.extend_from_slice(bytes);
    let checksum = checksum(key, &encoded[CHECKSUM_END..]);
    encoded[1..CHECKSUM_END].copy_from_slice(&checksum.to_le_bytes());
    encoded
}

/// Verifies and decodes a stored checkpoint entry.
pub fn decode(key: &str, encoded: &[u8]) -> Result<Checkpoint, CheckpointError> {
    match encoded.first() {
        Some(&CHECKPOINT_VERSION) => {}
        Some(&version) => return Err(CheckpointError::UnknownVersion(version)),
        None => return Err(CheckpointError::Damaged),
    }
    let (header, bytes) = encoded
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or(CheckpointError::Damaged)?;
    if header[1..CHECKSUM_END] != checksum(key, &encoded[CHECKSUM_END..]).to_le_bytes() {
        return Err(CheckpointError::Damaged);
    }
    let (_, covered_offset) = header.split_last_chunk().ok_or(CheckpointError::Damaged)?;
    Ok(Checkpoint {
        covered_offset: Offset(u64::from_le_bytes(*covered_offset)),
        bytes: Bytes::copy_from_slice(bytes),
    })
}

fn checksum(key: &str, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, xxh3_64(key.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flips_truncation_and_a_wrong_key_are_detected() {
        let checkpoint = Checkpoint {
            covered_offset: Offset(7),
            bytes: Bytes::from_static(b"content"),
        };
        let encoded = encode("key", checkpoint.covered_offset, &checkpoint.bytes);
        assert_eq!(decode("key", &encoded), Ok(checkpoint));
        assert_eq!(decode("yek", &encoded), Err(CheckpointError::Damaged));
        for index in 0..encoded.len() {
            let mut damaged = encoded.clone();
            damaged[index] ^= 0x10;
            assert!(decode("key", &damaged).is_err(), "byte {index}");
            assert!(decode("key", &encoded[..index]).is_err(), "cut at {index}");
        }
    }
}
