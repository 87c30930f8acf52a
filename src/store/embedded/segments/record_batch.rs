//! The format of record batches. A record batch is a run of consecutive records, stored as one value in a
//! segment. Each segment is a file of redb, an embedded database.
//!
//! ```text
//! byte 0       format version, now 1
//! byte 1..9    checksum, u64 LE: XXH3 of all that follows, with the batch's first offset as its seed
//! then, for each record:
//!   4 bytes    its length, u32 LE
//!   length     the record, in the encoding of `oncewire_protocol::log`
//! ```

use oncewire_protocol::log::{Offset, Record};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::store::RecordPage;
use crate::store::error::Result;

/// The version that this build writes.
pub const BATCH_VERSION: u8 = 1;

const HEADER_BYTES: usize = 9;
const LENGTH_BYTES: usize = 4;

/// redb's smallest page.
const PAGE_BYTES: usize = 4096;
/// The space in a page that is reserved for redb's own use, including a margin.
const PAGE_OVERHEAD_BYTES: usize = 64;

/// An error decoding a stored record batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("record batch version {0} is unknown; this build reads version {BATCH_VERSION}")]
    UnknownVersion(u8),
    #[error("wrong checksum")]
    Checksum,
    #[error("the data is truncated")]
    Truncated,
    /// A record in the batch can't be decoded. The text gives its offset and the reason.
    #[error("{0}")]
    Record(String),
}

/// The records of one commit, encoded one after another as in a batch.
#[derive(Debug, Default)]
pub struct EncodedRecords {
    bytes: Vec<u8>,
    /// The index in `bytes` at which each record ends.
    ends: Vec<usize>,
}

impl EncodedRecords {
    /// Creates an empty list with space for `bytes` bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes),
            ends: Vec::new(),
        }
    }

    /// Adds a record and returns true, unless the total size would then exceed `bytes_max`. The first record
    /// is always added.
    pub fn push(&mut self, record: &Record, bytes_max: usize) -> bool {
        self.push_with(|out| record.encode_to(out), bytes_max)
    }

    fn push_with(&mut self, encode: impl FnOnce(&mut Vec<u8>), bytes_max: usize) -> bool {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; LENGTH_BYTES]);
        encode(&mut self.bytes);
        if start > 0 && self.bytes.len() > bytes_max {
            self.bytes.truncate(start);
            return false;
        }
        // The length fits in a u32, because an append fails earlier if a record exceeds 1 GiB.
        let length = (self.bytes.len() - start - LENGTH_BYTES) as u32;
        self.bytes[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        self.ends.push(self.bytes.len());
        true
    }

    pub fn record_count(&self) -> usize {
        self.ends.len()
    }

    /// Returns the size of the records including their length prefixes, in bytes.
    pub fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Packs the records, of which the first has the offset `first`, into batches. Returns each batch with
    /// the offset of its first record.
    ///
    /// redb stores a large value in a page of 4 KiB times a power of two, and writes the whole page. Several
    /// batches that fill their pages therefore cause less I/O than one that leaves half of its page empty.
    pub fn to_batches(&self, first: Offset) -> Vec<(Offset, Vec<u8>)> {
        let mut batches = Vec::new();
        let mut index = 0;
        let mut start = 0;
        while index < self.ends.len() {
            let end_max =
                start + batch_bytes_max(HEADER_BYTES + self.bytes.len() - start) - HEADER_BYTES;
            let next_index = self
                .ends
                .partition_point(|end| *end <= end_max)
                .max(index + 1);
            let offset = Offset(first.0 + index as u64);
            let end = self.ends[next_index - 1];
            batches.push((offset, with_header(offset, &self.bytes[start..end])));
            index = next_index;
            start = end;
        }
        batches
    }
}

/// Returns the size limit for the next batch, in bytes, given the bytes left to pack.
///
/// Let P be the size of the redb page that all of them would need. If P exceeds 8 KiB, and they also fit in
/// two pages of sizes P/2 and P/4, splitting them saves space. The limit is then the capacity of the P/2
/// page. Otherwise one batch takes all of them.
fn batch_bytes_max(bytes_left: usize) -> usize {
    let page_bytes = |bytes: usize| {
        (bytes + PAGE_OVERHEAD_BYTES)
            .next_power_of_two()
            .max(PAGE_BYTES)
    };
    let page = page_bytes(bytes_left);
    let half_page_capacity = page / 2 - PAGE_OVERHEAD_BYTES;
    if page <= 2 * PAGE_BYTES || page_bytes(bytes_left - half_page_capacity) > page / 8 * 3 {
        bytes_left
    } else {
        half_page_capacity
    }
}

fn with_header(first: Offset, records: &[u8]) -> Vec<u8> {
    let checksum = xxh3_64_with_seed(records, first.0);
    [&[BATCH_VERSION][..], &checksum.to_le_bytes(), records].concat()
}

/// Verifies a stored batch whose first record has the offset `first`, and splits it into encoded records.
pub fn split(first: Offset, encoded: &[u8]) -> Result<Vec<&[u8]>, BatchError> {
    match encoded.first() {
        None => return Err(BatchError::Truncated),
        Some(&BATCH_VERSION) => {}
        Some(&version) => return Err(BatchError::UnknownVersion(version)),
    }
    let checksum = encoded.get(1..HEADER_BYTES).ok_or(BatchError::Truncated)?;
    let mut remaining = &encoded[HEADER_BYTES..];
    if checksum != xxh3_64_with_seed(remaining, first.0).to_le_bytes() {
        return Err(BatchError::Checksum);
    }
    let mut records = Vec::new();
    while !remaining.is_empty() {
        let (length, after) = remaining.split_first_chunk().ok_or(BatchError::Truncated)?;
        let length = u32::from_le_bytes(*length) as usize;
        let (record, after) = after
            .split_at_checked(length)
            .ok_or(BatchError::Truncated)?;
        records.push(record);
        remaining = after;
    }
    Ok(records)
}

/// Verifies the batch that starts at offset `first`, and decodes its records, skipping those before `from`.
/// Each record has its own allocation, so retaining one record does not retain the whole batch.
pub fn decode(first: Offset, encoded: &[u8], from: Offset) -> Result<RecordPage, BatchError> {
    let records = split(first, encoded)?;
    let mut page = Vec::new();
    for (bytes, offset) in records.into_iter().zip(first.0..) {
        let offset = Offset(offset);
        if offset >= from {
            page.push((offset, decode_record(offset, bytes)?.into()));
        }
    }
    Ok(page)
}

/// Decodes one record of a batch.
pub fn decode_record(offset: Offset, bytes: &[u8]) -> Result<Record, BatchError> {
    Record::decode(bytes)
        .map_err(|error| BatchError::Record(format!("offset {}: {error}", offset.0)))
}

/// Returns the checksum in a stored record batch's header, without verifying it. Returns `None` if the header
/// is truncated.
pub fn checksum(encoded: &[u8]) -> Option<u64> {
    encoded
        .get(1..HEADER_BYTES)?
        .try_into()
        .ok()
        .map(u64::from_le_bytes)
}

/// Verifies a stored batch and returns its number of records.
pub fn record_count(first: Offset, encoded: &[u8]) -> Result<u64, BatchError> {
    Ok(split(first, encoded)?.len() as u64)
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::hub::Hub;
    use oncewire_protocol::log::{BootId, Time};

    use super::*;

    fn encoded_batch(first: u64, count: u64) -> Vec<u8> {
        let mut encoded = EncodedRecords::default();
        for n in 0..count {
            assert!(encoded.push(&Hub::booted_record(BootId(1), Time(n), false), usize::MAX));
        }
        let mut batches = encoded.to_batches(Offset(first));
        assert_eq!((batches.len(), batches[0].0), (1, Offset(first)));
        batches.remove(0).1
    }

    #[test]
    fn batches_fill_their_pages_and_contain_every_record() {
        for (count, record_bytes) in [
            (1, 10),
            (1, 300_000),
            (3, 100_000),
            (64, 290),
            (300, 60),
            (1024, 290),
            (5, 1),
        ] {
            let records: Vec<_> = (0..count).map(|n| vec![n as u8; record_bytes]).collect();
            let mut encoded = EncodedRecords::default();
            for record in &records {
                assert!(encoded.push_with(|out| out.extend_from_slice(record), usize::MAX));
            }
            let batches = encoded.to_batches(Offset(50));
            let mut read = Vec::new();
            let mut written = 0;
            for (first, encoded) in &batches {
                assert_eq!(first.0, 50 + read.len() as u64);
                read.extend(split(*first, encoded).unwrap());
                written += (encoded.len() + PAGE_OVERHEAD_BYTES)
                    .next_power_of_two()
                    .max(PAGE_BYTES);
            }
            assert_eq!(read, records);
            let bytes = encoded.stored_bytes();
            let waste = written as f64 / bytes.max(PAGE_BYTES) as f64;
            let is_divisible = record_bytes * 4 < bytes;
            assert!(
                waste < if is_divisible { 1.6 } else { 2.1 },
                "{count} of {record_bytes}: {waste}"
            );
            assert!(batches.len() <= 6, "{} batches", batches.len());
        }
    }

    #[test]
    fn only_the_first_record_may_exceed_the_limit() {
        let push = |encoded: &mut EncodedRecords, bytes: usize| {
            encoded.push_with(|out| out.extend(vec![7; bytes - LENGTH_BYTES]), 100)
        };
        assert!(push(&mut EncodedRecords::default(), 101));
        let mut encoded = EncodedRecords::default();
        assert_eq!(
            [60, 41, 40].map(|bytes| push(&mut encoded, bytes)),
            [true, false, true]
        );
        assert_eq!((encoded.record_count(), encoded.stored_bytes()), (2, 100));
        let batches = encoded.to_batches(Offset(0));
        assert_eq!(
            split(Offset(0), &batches[0].1).unwrap(),
            [&[7; 56][..], &[7; 36]]
        );
    }

    #[test]
    fn records_come_back_with_their_offsets() {
        let encoded = encoded_batch(100, 5);
        assert_eq!(encoded[0], BATCH_VERSION);
        assert_eq!(record_count(Offset(100), &encoded), Ok(5));
        let read = decode(Offset(100), &encoded, Offset(103)).unwrap();
        let read: Vec<_> = read
            .into_iter()
            .map(|(offset, record)| (offset.0, record.time.0))
            .collect();
        assert_eq!(read, [(103, 3), (104, 4)]);
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let encoded = encoded_batch(7, 3);
        for index in 0..encoded.len() {
            for bit in 0..8 {
                let mut damaged = encoded.clone();
                damaged[index] ^= 1 << bit;
                assert!(
                    split(Offset(7), &damaged).is_err(),
                    "byte {index} bit {bit}"
                );
            }
            // Even a batch truncated to its header fails, because the checksum no longer matches.
            assert!(
                split(Offset(7), &encoded[..index]).is_err(),
                "cut at {index}"
            );
        }
        assert_eq!(
            split(Offset(8), &encoded),
            Err(BatchError::Checksum),
            "a batch at the wrong offset"
        );
        let mut newer = encoded;
        newer[0] = 2;
        assert_eq!(split(Offset(7), &newer), Err(BatchError::UnknownVersion(2)));
    }
}
