//! The high-water mark of a hub's log, which detects a log that has gone back in time.
//!
//! redb treats a damaged last commit as unfinished and rolls it back, and a deleted or replaced segment
//! leaves no trace in the others. So the end of the log is also kept in a file outside the hub's directory.
//! It is overwritten after each commit, before any ack or delivery, and is not synced: a mark may be behind
//! its log, but never ahead of it. A mark that is missing or unreadable proves nothing, and is written again.
//!
//! ```text
//! byte 0..16    the log's epoch, u128 LE; 0 while it changes
//! byte 16..24   the offset after the last committed record, u64 LE
//! byte 24..32   the checksum of the batch with that record, u64 LE; 0 if unknown
//! byte 32..40   XXH3 of the bytes before, u64 LE
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Buf as _, BufMut as _};
use oncewire_protocol::log::{LogEpoch, Offset};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::directory::{DataDirectory, create_directory};
use super::disk::{Disk, DiskFile, io_cause, write_aside};
use super::redb_file::definite;
use crate::store::{StoreError, StoreErrorCause};
use crate::telemetry::Episode;

const MARK_BYTES: usize = 40;

/// A position that a log is known to have reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Mark {
    epoch: Option<LogEpoch>,
    end: Offset,
    last_batch: Option<u64>,
}

/// The state in which a log was found.
pub(super) struct LogState<F> {
    pub(super) epoch: LogEpoch,
    pub(super) end: Offset,
    /// Returns the checksum of the record batch that contains an offset, if that is in the newest segment.
    pub(super) checksum_at: F,
}

impl Mark {
    /// Reads a hub's mark. Returns `None` if there is none or it is damaged.
    pub(super) fn read(directory: &DataDirectory, hub: &HubName) -> Result<Option<Self>, StoreError> {
        let path = directory.mark_path(hub);
        let mut bytes = [0; MARK_BYTES];
        let mark = match directory.disk().open_read_only(&path).and_then(|file| file.read(0, &mut bytes)) {
            Ok(()) => Self::decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(definite(io_cause(&path, &error))),
        };
        if mark.is_none() {
            tracing::warn!(
                path = %path.display(),
                "a high-water mark is damaged, so its log cannot be checked against it"
            );
        }
        Ok(mark)
    }

    /// Fails with [`StoreErrorCause::Lost`] unless the log contains everything up to this mark.
    pub(super) fn check(
        &self,
        directory: &DataDirectory,
        hub: &HubName,
        log: LogState<impl FnOnce(Offset) -> Result<Option<u64>, StoreError>>,
    ) -> Result<(), StoreError> {
        if self.epoch.is_some_and(|epoch| epoch != log.epoch) {
            return Err(lost(directory, hub, "meta.redb and the high-water mark are of different epochs"));
        }
        if log.end < self.end {
            let what = format!("the log ends at offset {}, but it had reached {}", log.end.0, self.end.0);
            return Err(lost(directory, hub, &what));
        }
        if let (Some(expected), Some(last)) = (self.last_batch, self.end.0.checked_sub(1))
            && (log.checksum_at)(Offset(last))?.is_some_and(|found| found != expected)
        {
            let what = format!("the record at offset {last} is not the one that was committed");
            return Err(lost(directory, hub, &what));
        }
        Ok(())
    }

    fn encode(&self) -> [u8; MARK_BYTES] {
        let mut bytes = [0; MARK_BYTES];
        let (content, checksum) = bytes.split_at_mut(MARK_BYTES - size_of::<u64>());
        let mut rest = &mut *content;
        rest.put_u128_le(self.epoch.map_or(0, |epoch| epoch.0));
        rest.put_u64_le(self.end.0);
        rest.put_u64_le(self.last_batch.unwrap_or(0));
        checksum.copy_from_slice(&xxh3_64(content).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; MARK_BYTES]) -> Option<Self> {
        let (mut content, checksum) = bytes.split_last_chunk()?;
        (xxh3_64(content) == u64::from_le_bytes(*checksum)).then(|| Self {
            epoch: Some(content.get_u128_le()).filter(|epoch| *epoch != 0).map(LogEpoch),
            end: Offset(content.get_u64_le()),
            last_batch: Some(content.get_u64_le()).filter(|checksum| *checksum != 0),
        })
    }
}

/// Returns the error for a hub that has lost history. It names the remedy.
pub(super) fn lost(directory: &DataDirectory, hub: &HubName, evidence: &str) -> StoreError {
    let what = format!(
        "{evidence}. To go on with an empty hub, stop the gateway and run \
         `oncewire log new-epoch --data-dir {} --hub {hub}`",
        directory.path().display()
    );
    definite(StoreErrorCause::Lost { place: directory.hub_path(hub).display().to_string(), what })
}

/// Writes the mark of an open log.
pub(super) struct HighWater {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    state: Mutex<State>,
    failures: Episode,
}

struct State {
    mark: Mark,
    /// `None` until the file has been opened, and after the log is closed.
    file: Option<Arc<dyn DiskFile>>,
}

impl HighWater {
    /// Continues from a mark that the log was checked against, or else begins at the log's end.
    pub(super) fn open(
        directory: &DataDirectory,
        hub: &HubName,
        checked: Option<Mark>,
        epoch: LogEpoch,
        end: Offset,
    ) -> Self {
        let mark = checked.unwrap_or(Mark { epoch: None, end, last_batch: None });
        let high_water = Self {
            disk: Arc::clone(directory.disk()),
            path: directory.mark_path(hub),
            state: Mutex::new(State { mark, file: None }),
            failures: Episode::new("a high-water mark could not be written", format!("hub {hub}")),
        };
        high_water.update(|mark| mark.epoch = Some(epoch));
        high_water
    }

    /// Records a commit that ends at `end` with a record batch that has this checksum.
    pub(super) fn advance(&self, end: Offset, last_batch: Option<u64>) {
        self.update(|mark| (mark.end, mark.last_batch) = (end, last_batch));
    }

    /// Runs `change`, which stores and returns a new epoch. A crash at any point leaves a mark that fits the
    /// log.
    pub(super) fn change_epoch(
        &self,
        change: impl FnOnce() -> Result<LogEpoch, StoreError>,
    ) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.mark.epoch = None;
        let file = self.write(&mut state).map_err(definite)?;
        file.sync().map_err(|error| definite(io_cause(&self.path, &error)))?;
        drop(state);
        let epoch = change()?;
        self.update(|mark| mark.epoch = Some(epoch));
        Ok(())
    }

    /// Closes the file.
    pub(super) fn close(&self) {
        self.state.lock().file = None;
    }

    /// Changes the mark and writes it. A failure is only logged: it leaves the mark behind its log, and the
    /// commit is already durable.
    fn update(&self, change: impl FnOnce(&mut Mark)) {
        let mut state = self.state.lock();
        change(&mut state.mark);
        if let Err(error) = self.write(&mut state)
            && self.failures.is_news(Instant::now())
        {
            tracing::warn!(
                %error,
                "a high-water mark cannot be written, so a loss of the newest records would go unnoticed"
            );
        }
    }

    fn write<'a>(&self, state: &'a mut State) -> Result<&'a dyn DiskFile, StoreErrorCause> {
        let bytes = state.mark.encode();
        let file = match state.file.take() {
            Some(file) => file,
            None => self.open_file(&bytes)?,
        };
        let file = state.file.insert(file);
        file.write(0, &bytes).map_err(|error| io_cause(&self.path, &error))?;
        Ok(&**file)
    }

    fn open_file(&self, initial: &[u8]) -> Result<Arc<dyn DiskFile>, StoreErrorCause> {
        let failed = |error: io::Error| io_cause(&self.path, &error);
        if !self.path.exists() {
            create_directory(self.path.parent().unwrap_or(Path::new("."))).map_err(failed)?;
            write_aside(&*self.disk, &self.path, initial)?;
        }
        let file = self.disk.open(&self.path).map_err(failed)?;
        file.set_len(MARK_BYTES as u64).map_err(failed)?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_has_a_fixed_layout_and_any_flipped_bit_is_noticed() {
        let mark = Mark { epoch: Some(LogEpoch(7)), end: Offset(8), last_batch: Some(9) };
        let stored = mark.encode();
        assert_eq!((stored[0], stored[16], stored[24], Mark::decode(&stored)), (7, 8, 9, Some(mark)));
        for bit in 0..MARK_BYTES * 8 {
            let mut damaged = stored;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Mark::decode(&damaged), None, "bit {bit}");
        }
    }
}
