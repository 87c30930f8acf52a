//! The format of a record batch: the records in one message of a log's stream. All integers are
//! little-endian.
//!
//! ```text
//! byte 0    format version, 1
//! 1..17     id of the sending batcher: random, new each time a gateway opens the log
//! 17..25    the batch's number within that batcher: 1, 2, 3 ...
//! 25..33    stream sequence of the batcher's previous batch; 0 for the first
//! then      for each record: its length as u32, and the record as `oncewire_core::log` encodes it
//! ```
//! Record `i` of the message with the sequence `s` has the offset `s * 4096 + i`.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use oncewire_core::log::{Offset, RECORD_VERSION, Record, RecordError};

use crate::store::RecordRun;
use crate::store::error::{Result, unknown_version};
use crate::store::nats::client::stream::StoredMessage;
use crate::store::nats::errors::{damaged, history_lost};

const FORMAT_VERSION: u8 = 1;
/// The maximum number of records in a batch. Offsets depend on it, so it is part of the format.
pub const BATCH_RECORDS_MAX: usize = 4096;
/// The size of an encoded `BatchHeader`, including the format version.
pub const HEADER_BYTES: usize = 33;
/// The size of each record's length prefix, in bytes.
const LENGTH_BYTES: usize = 4;
/// The maximum number of batchers that `ContinuityChecker`, the detector of lost batches, tracks. On seeing
/// one more, it forgets them all and starts again.
pub const BATCHERS_MAX: usize = 4096;

/// Returns the offset of the first record in the message at `sequence`.
pub fn offset_of(sequence: u64) -> Offset {
    Offset(sequence * BATCH_RECORDS_MAX as u64)
}

/// Returns the sequence of the message that would contain `offset`. Sequences start at 1.
pub fn sequence_of(offset: Offset) -> u64 {
    (offset.0 / BATCH_RECORDS_MAX as u64).max(1)
}

/// The header of a record batch. It identifies the batch and links it to its batcher's previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The random id of the batcher that sent the batch.
    pub batcher_id: u128,
    /// The batch's number among those of its batcher, starting at 1.
    pub number: u64,
    /// The sequence of the batcher's previous batch, or 0 for its first.
    pub previous_sequence: u64,
}

impl BatchHeader {
    /// Decodes the header at the start of a message. Returns `None` if the message is too short or has an
    /// unknown format version.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() < HEADER_BYTES || bytes.get_u8() != FORMAT_VERSION {
            return None;
        }
        Some(Self {
            batcher_id: bytes.get_u128_le(),
            number: bytes.get_u64_le(),
            previous_sequence: bytes.get_u64_le(),
        })
    }

    /// Encodes a record batch with this header. The `slices` follow the header in order. Each holds whole
    /// records, taken from an [`EncodedRecords`].
    pub fn encode(self, slices: &[&[u8]]) -> Bytes {
        let mut out = Vec::with_capacity(
            HEADER_BYTES + slices.iter().map(|slice| slice.len()).sum::<usize>(),
        );
        out.put_u8(FORMAT_VERSION);
        out.put_u128_le(self.batcher_id);
        out.put_u64_le(self.number);
        out.put_u64_le(self.previous_sequence);
        for slice in slices {
            out.put_slice(slice);
        }
        out.into()
    }
}

/// Records encoded as in a record batch, each with a length prefix.
pub struct EncodedRecords(Vec<u8>);

impl EncodedRecords {
    pub fn new(records: &[Arc<Record>]) -> Self {
        let estimate = |record: &Arc<Record>| 2 * LENGTH_BYTES + record.encoded_bytes();
        let mut out = Vec::with_capacity(records.iter().map(estimate).sum());
        for record in records {
            out.put_u32_le(0);
            let start = out.len();
            record.encode_to(&mut out);
            let length = (out.len() - start) as u32;
            out[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
        }
        Self(out)
    }

    pub fn memory_bytes(&self) -> usize {
        self.0.capacity()
    }

    /// Returns the size of each record, including its length prefix, starting at byte position `position`.
    pub fn sizes_from(&self, mut position: usize) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let size =
                LENGTH_BYTES + u32::from_le_bytes(*self.0[position..].first_chunk()?) as usize;
            position += size;
            Some(size)
        })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A stored record batch, decoded.
#[derive(Debug, Clone)]
pub struct RecordBatch {
    /// The sequence of the message that holds the batch.
    pub sequence: u64,
    pub header: BatchHeader,
    /// The records, at least one.
    pub records: Arc<[Arc<Record>]>,
}

impl RecordBatch {
    /// Decodes a message of the stream named `stream`. That name is used only in errors.
    pub fn decode(stream: &str, StoredMessage { sequence, bytes }: &StoredMessage) -> Result<Self> {
        let malformed = || damaged(stream, format!("message {sequence} is not a record batch"));
        let header = BatchHeader::decode(bytes).ok_or_else(malformed)?;
        let mut remaining = &bytes[HEADER_BYTES..];
        let mut records = Vec::new();
        while records.len() < BATCH_RECORDS_MAX {
            let length = remaining.try_get_u32_le().map_err(|_| malformed())? as usize;
            let encoded = remaining.split_off(..length).ok_or_else(malformed)?;
            let record = Record::decode(encoded).map_err(|error| match error {
                RecordError::UnknownVersion(version) => unknown_version(
                    format!("NATS stream {stream}, message {sequence}"),
                    version,
                    RECORD_VERSION,
                ),
                error => damaged(stream, format!("message {sequence} is invalid: {error}")),
            })?;
            records.push(Arc::new(record));
            if remaining.is_empty() {
                return Ok(Self {
                    sequence: *sequence,
                    header,
                    records: records.into(),
                });
            }
        }
        Err(malformed())
    }

    /// Returns the offset after the last record.
    pub fn end(&self) -> Offset {
        Offset(offset_of(self.sequence).0 + self.records.len() as u64)
    }

    /// Appends the records at or after `from` to `run`.
    pub fn copy_to(&self, run: &mut RecordRun, from: Offset) {
        let records = (offset_of(self.sequence).0..)
            .map(Offset)
            .zip(self.records.iter().cloned());
        run.extend(records.filter(|(offset, _)| *offset >= from));
    }
}

/// Detects record batches that NATS acknowledged and then lost. This works because a batcher sends a batch
/// only after its previous one is stored.
///
/// The checker may start anywhere in the stream, so a gap in a batcher's batch numbers alone proves nothing.
/// For example, if batches 1 to 5 were stored before `start_sequence`, the checker may first see batch 6. It
/// may also see a late duplicate of batch 3, and then batch 6. So a gap counts as a loss only if
/// `BatchHeader::previous_sequence` shows that the missing batch was stored at or after `start_sequence`.
pub struct ContinuityChecker {
    /// The sequence from which all record batches have been checked.
    start_sequence: u64,
    /// The highest batch number seen so far, by batcher id.
    highest_numbers: HashMap<u128, u64>,
}

impl ContinuityChecker {
    pub fn starting_at(sequence: u64) -> Self {
        Self {
            start_sequence: sequence,
            highest_numbers: HashMap::new(),
        }
    }

    /// Checks the stream's next record batch, which has `header` and was stored at `sequence`. Fails if its
    /// predecessor from the same batcher is missing. A predecessor that was stored before `start_sequence` is
    /// not checked. `stream` is the stream's name, for the error.
    pub fn check(&mut self, stream: &str, sequence: u64, header: BatchHeader) -> Result<()> {
        if self.highest_numbers.len() == BATCHERS_MAX
            && !self.highest_numbers.contains_key(&header.batcher_id)
        {
            *self = Self::starting_at(sequence);
        }
        let BatchHeader {
            batcher_id,
            number,
            previous_sequence,
        } = header;
        let highest_number = self.highest_numbers.entry(batcher_id).or_default();
        if previous_sequence >= self.start_sequence && number.saturating_sub(1) > *highest_number {
            let evidence = format!(
                "message {sequence} follows a record batch that was stored as message {previous_sequence} and is missing"
            );
            return Err(history_lost(stream, &evidence));
        }
        *highest_number = number.max(*highest_number);
        Ok(())
    }
}
