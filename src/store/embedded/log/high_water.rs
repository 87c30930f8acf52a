//! The high-water mark of a hub's log, which detects that the log has lost its newest or oldest records, or was
//! replaced. In this module, "mark" always means the high-water mark.
//!
//! A damaged last batch looks like a torn one, which is cut off, and a deleted or replaced file leaves no trace
//! in the others. So the end of the log is also kept in a file outside the hub's directory. That file is
//! overwritten after each commit, before any ack or delivery. It is synced only when a segment starts or is removed,
//! and for new definitions, so a mark may be behind its log.
//! A mark is ahead of its log only if the log has lost records or checkpoints. A mark
//! that is missing or damaged proves nothing, and is written again.
//!
//! ```text
//! byte 0..16    the log's epoch, u128 LE; 0 while a new epoch is being stored
//! byte 16..24   the offset after the last committed record, u64 LE
//! byte 24..32   the checksum of the batch with that record, u64 LE; 0 if a new segment starts after it
//! byte 32..40   the number of writes to the hub's `meta`, u64 LE
//! byte 40..48   the digest of the entries in `meta`, u64 LE
//! byte 48..56   the offset after the last record that the definitions in `meta` cover, u64 LE
//! byte 56..64   the first offset of the oldest segment, u64 LE
//! byte 64..72   the XXH3 hash of bytes 0..64, u64 LE
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf as _, BufMut as _};
use oncewire_core::log::{LogEpoch, Offset};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::store::embedded::directory::DataDirectory;
use crate::store::embedded::disk::{Disk, DiskFile, write_atomically};
use crate::store::embedded::errors::{IoResultExt, io_error};
use crate::store::embedded::meta::MetaVersion;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;

const MARK_BYTES: usize = 72;
/// The `last_batch_checksum` of a log whose newest segment is empty.
pub const EMPTY_SEGMENT: u64 = 0;

/// The end offset that a log is known to have reached, with the values that identify that log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HighWaterMark {
    /// The log's epoch. `None` while a new epoch is being stored.
    pub epoch: Option<LogEpoch>,
    /// The offset after the last committed record.
    pub end: Offset,
    /// The checksum of the record batch that ends at `end`. Meaningless if that is not in the newest segment.
    pub last_batch_checksum: u64,
    /// The version of the hub's `meta`.
    pub meta: MetaVersion,
    /// The first offset that has not been trimmed.
    pub first: Offset,
}

impl HighWaterMark {
    /// Reads a hub's mark. Returns `None` if there is none or it is damaged.
    pub fn read(directory: &DataDirectory, hub: &HubName) -> Result<Option<Self>> {
        let path = directory.high_water_path(hub);
        let mut bytes = [0; MARK_BYTES];
        let mark = match directory
            .disk()
            .open_read_only(&path)
            .and_then(|file| file.read(0, &mut bytes))
        {
            Ok(()) => Self::decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error(&path, &error)),
        };
        if mark.is_none() {
            tracing::warn!(
                path = %path.display(),
                "a high-water mark is damaged, so its log cannot be checked against it"
            );
        }
        Ok(mark)
    }

    fn encode(&self) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        let (content, checksum) = bytes.split_at_mut(MARK_BYTES - size_of::<u64>());
        let mut cursor = &mut *content;
        cursor.put_u128_le(self.epoch.map_or(0, |epoch| epoch.0));
        cursor.put_u64_le(self.end.0);
        cursor.put_u64_le(self.last_batch_checksum);
        cursor.put_u64_le(self.meta.writes);
        cursor.put_u64_le(self.meta.digest);
        cursor.put_u64_le(self.meta.defined_end);
        cursor.put_u64_le(self.first.0);
        checksum.copy_from_slice(&xxh3_64(content).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; MARK_BYTES]) -> Option<Self> {
        let (mut content, checksum) = bytes.split_last_chunk()?;
        if xxh3_64(content) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let epoch = content.get_u128_le();
        Some(Self {
            epoch: (epoch != 0).then_some(LogEpoch(epoch)),
            end: Offset(content.get_u64_le()),
            last_batch_checksum: content.get_u64_le(),
            meta: MetaVersion {
                writes: content.get_u64_le(),
                digest: content.get_u64_le(),
                defined_end: content.get_u64_le(),
            },
            first: Offset(content.get_u64_le()),
        })
    }
}

/// Returns the error for a hub that has lost history. Its message tells the operator how to recover.
pub fn history_lost(directory: &DataDirectory, hub: &HubName, evidence: &str) -> StoreError {
    let detail = format!(
        "{evidence}. To continue with what is intact, stop the gateway and run \
         `oncewire log repair --data-dir {} --hub {hub}`",
        directory.path().display()
    );
    definite(StoreErrorCause::HistoryLost {
        location: directory.hub_path(hub).display().to_string(),
        detail,
    })
}

/// Writes the mark of an open log.
pub struct HighWaterWriter {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    state: Mutex<State>,
    failure_log_throttle: LogThrottle,
}

struct State {
    mark: HighWaterMark,
    /// `None` until the file has been opened, and after the log is closed.
    file: Option<Arc<dyn DiskFile>>,
}

impl HighWaterWriter {
    /// Creates a writer, and writes `mark`.
    pub fn open(directory: &DataDirectory, hub: &HubName, mark: HighWaterMark) -> Self {
        let failure_log_throttle = LogThrottle::new(
            "a high-water mark could not be written",
            format!("hub {hub}"),
        );
        let disk = Arc::clone(directory.disk());
        let path = directory.high_water_path(hub);
        let high_water = Self {
            disk,
            path,
            state: Mutex::new(State { mark, file: None }),
            failure_log_throttle,
        };
        high_water.update(|_| {});
        high_water
    }

    /// Writes the mark after a commit, without syncing it. `end` is the log's new end offset, and
    /// `last_batch_checksum` the checksum of the commit's record batch. A failure is only logged.
    pub fn advance(&self, end: Offset, last_batch_checksum: u64) {
        self.update(|mark| {
            mark.end = end;
            mark.last_batch_checksum = last_batch_checksum;
        });
    }

    /// Writes and syncs the mark of a log whose newest segment starts at `base`, and is empty. Nothing else would show
    /// after a power failure that this segment is missing.
    pub fn start_segment(&self, base: Offset) {
        self.advance(base, EMPTY_SEGMENT);
        self.sync();
    }

    /// Writes and syncs the mark of a log whose segments before `first` are about to be removed.
    pub fn trim(&self, first: Offset) {
        self.update(|mark| mark.first = first);
        self.sync();
    }

    fn sync(&self) {
        let file = self.state.lock().file.clone();
        if let Some(Err(error)) = file.map(|file| file.sync()) {
            self.warn(&io_error(&self.path, &error));
        }
    }

    /// Writes the mark after a write to `meta`, like `advance`. Syncs it if the rules or the subscriptions have changed.
    /// After a power failure, damage to that write would otherwise pass for a torn one.
    pub fn advance_meta(&self, meta: MetaVersion) {
        let defined_end = self.state.lock().mark.meta.defined_end;
        self.update(|mark| mark.meta = meta);
        if meta.defined_end > defined_end {
            self.sync();
        }
    }

    /// Runs `change`, which stores and returns a new epoch. The mark's epoch is cleared and synced first, and
    /// set to the new epoch afterwards. A mark without an epoch matches any epoch, so a crash at any point
    /// leaves a mark that matches the log.
    pub fn change_epoch(&self, change: impl FnOnce() -> Result<LogEpoch>) -> Result<()> {
        let mut state = self.state.lock();
        state.mark.epoch = None;
        let file = self.write(&mut state)?;
        file.sync().with_path(&self.path)?;
        drop(state);
        let epoch = change()?;
        self.update(|mark| mark.epoch = Some(epoch));
        Ok(())
    }

    /// Closes the file.
    pub fn close(&self) {
        self.state.lock().file = None;
    }

    /// Changes the mark and writes it. A failure is only logged: the commit has already succeeded, and a mark
    /// may lag behind its log.
    fn update(&self, change: impl FnOnce(&mut HighWaterMark)) {
        let mut state = self.state.lock();
        change(&mut state.mark);
        if let Err(error) = self.write(&mut state) {
            self.warn(&error);
        }
    }

    fn warn(&self, error: &StoreError) {
        if self.failure_log_throttle.should_log(Instant::now()) {
            tracing::warn!(
                %error,
                "a high-water mark cannot be written, so a loss of the newest records would go unnoticed"
            );
        }
    }

    /// Writes the mark without syncing it, and returns its file. Opens or creates the file if necessary.
    fn write<'a>(&self, state: &'a mut State) -> Result<&'a dyn DiskFile> {
        let bytes = state.mark.encode();
        let file = match state.file.take() {
            Some(file) => file,
            None => self.open_file(&bytes)?,
        };
        let file = state.file.insert(file);
        file.write(0, &bytes).with_path(&self.path)?;
        Ok(&**file)
    }

    fn open_file(&self, initial_bytes: &[u8]) -> Result<Arc<dyn DiskFile>> {
        let parent = self.path.parent().unwrap_or(Path::new("."));
        if !parent.exists() {
            let root = parent.parent().unwrap_or(Path::new("."));
            self.disk.create_directory(parent).with_path(parent)?;
            self.disk.sync_directory(root).with_path(root)?;
        }
        if !self.path.exists() {
            write_atomically(&*self.disk, &self.path, initial_bytes)?;
        }
        let file = self.disk.open(&self.path).with_path(&self.path)?;
        file.set_len(MARK_BYTES as u64).with_path(&self.path)?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_water_mark_has_a_fixed_layout_and_bit_flips_are_detected() {
        let mark = HighWaterMark {
            epoch: Some(LogEpoch(7)),
            end: Offset(8),
            last_batch_checksum: 9,
            meta: MetaVersion {
                writes: 10,
                digest: 11,
                defined_end: 12,
            },
            first: Offset(13),
        };
        let encoded = mark.encode();
        assert_eq!(
            (
                encoded[0],
                encoded[16],
                encoded[24],
                encoded[32],
                encoded[40],
                encoded[48],
                encoded[56],
                HighWaterMark::decode(&encoded)
            ),
            (7, 8, 9, 10, 11, 12, 13, Some(mark))
        );
        for bit in 0..MARK_BYTES * 8 {
            let mut damaged = encoded;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(HighWaterMark::decode(&damaged), None, "bit {bit}");
        }
    }
}
