//! A record batch: the records of one commit, stored as one frame of a segment. The frame's items are the
//! records, and their numbers are the offsets. Its payload has for each record its length, u32 LE, and then the
//! record in the encoding of `oncewire_core::log`.
//!
//! In a copy of a damaged segment, a frame without a payload is a placeholder for the records that are lost.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use oncewire_core::log::{Offset, RECORD_VERSION, Record, RecordError};

use super::errors::damaged;
use super::frames::{Frame, FrameBuffer};
use crate::store::RecordRun;
use crate::store::checkpoint_format::get_length_prefixed;
use crate::store::error::{Result, unknown_version};

/// The size of a record's length, in bytes.
pub const LENGTH_BYTES: usize = 4;

/// Adds a record to a batch and returns true, unless the batch would then exceed `bytes_max`. The first record
/// is always added.
pub fn push(batch: &mut FrameBuffer, record: &Record, bytes_max: usize) -> bool {
    let bytes = &mut batch.bytes;
    let start = bytes.len();
    bytes.extend_from_slice(&[0; LENGTH_BYTES]);
    record.encode_to(bytes);
    if batch.count > 0 && bytes.len() > bytes_max {
        bytes.truncate(start);
        return false;
    }
    // The length fits in a u32, because an append fails earlier if a record exceeds 1 GiB.
    let length = (bytes.len() - start - LENGTH_BYTES) as u32;
    bytes[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    batch.count += 1;
    true
}

/// Returns true if a frame stands for lost records.
pub fn is_placeholder(frame: &Frame) -> bool {
    frame.payload().is_empty()
}

/// Decodes the records of a batch that are at `offsets`. `path` is used only in errors. Each record has its
/// own allocation, so retaining one does not retain the whole batch.
pub fn decode(path: &Path, batch: &Frame, offsets: RangeInclusive<Offset>) -> Result<RecordRun> {
    let mut payload = batch.payload();
    let mut run = RecordRun::new();
    for offset in batch.start.number..batch.end().number {
        let Some(bytes) = get_length_prefixed(&mut payload) else {
            return Err(damaged(path, format!("no record at offset {offset}")));
        };
        if offsets.contains(&Offset(offset)) {
            let record = Record::decode(bytes).map_err(|error| match error {
                RecordError::UnknownVersion(version) => {
                    let location = format!("{}, offset {offset}", path.display());
                    unknown_version(location, version, RECORD_VERSION)
                }
                error => damaged(path, format!("offset {offset}: {error}")),
            })?;
            run.push((Offset(offset), Arc::new(record)));
        }
    }
    Ok(run)
}
