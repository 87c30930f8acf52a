//! `meta.redb`, which stores a hub's epoch, the entries of its checkpoint, and facts about its log, such as
//! whether it may have unsynced data.
//!
//! The file is a database of redb, an embedded key-value store. It is always synced, whatever the hub's
//! durability. The space of deleted entries is reused. When the file grows much larger than its content, it
//! is rewritten: replaced by a compact copy. The threshold for that is lower while the hub is idle.

pub mod checkpoint_format;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_protocol::log::{LogEpoch, Offset, Time};
use parking_lot::{Mutex, RwLock};
use redb::{Database, ReadableDatabase as _, ReadableTable as _, WriteTransaction};

use super::disk::redb_file::{
    FillError, OpenOptions, RedbFile, STATE, open_overlay, overlay_from_file, redb_error,
    write_error,
};
use super::disk::{Disk, DiskFile};
use super::errors::{damaged, fatal};
use super::space::{Priority, SpaceTracker};
use crate::store::error::{Result, definite, in_doubt, unknown_version};
use crate::store::{Checkpoint, CheckpointChange, StoreError, StoreErrorCause};
use checkpoint_format::{CHECKPOINT_VERSION, CHECKPOINTS, CheckpointError};

/// The file's name in its hub's directory.
pub const META_FILE: &str = "meta.redb";

/// The size of redb's cache for this file, in bytes.
const CACHE_BYTES: usize = 8 * 1024 * 1024;
const OPTIONS: OpenOptions = OpenOptions {
    cache_bytes: CACHE_BYTES,
    sync_enabled: true,
};

/// The threshold at which the file is rewritten. Both conditions must hold.
#[derive(Debug, Clone, Copy)]
struct RewriteThreshold {
    /// The minimum file size, in bytes.
    file_bytes_min: u64,
    /// The minimum file size, as a percentage of the content size.
    content_percent: u64,
}

/// The rewrite threshold while checkpoints are being written. It is high, because a file of four times the
/// size of its content is normal for a busy hub: redb can allocate twice the space that an entry needs, and
/// it grows the file by doubling. The unused space is not lost, because new entries reuse it.
const ACTIVE_REWRITE_THRESHOLD: RewriteThreshold = RewriteThreshold {
    file_bytes_min: 16 * 1024 * 1024,
    content_percent: 600,
};
/// The rewrite threshold while the hub is idle. Even a freshly rewritten file has unused space, because redb
/// rounds a large value up to a power-of-two number of pages. The threshold allows a third of the file to be
/// unused, so that such a file is normally not rewritten again.
const IDLE_REWRITE_THRESHOLD: RewriteThreshold = RewriteThreshold {
    file_bytes_min: 4 * 1024 * 1024,
    content_percent: 150,
};

/// Replaces [`RewriteThreshold::file_bytes_min`] while disk space is low.
const LOW_SPACE_FILE_BYTES_MIN: u64 = 1024 * 1024;

/// The key of the log's epoch: 16 bytes, u128 LE. This key and the following ones are in the `state` table.
const EPOCH_KEY: &str = "epoch";
/// The kernel boot id under which the log may have unsynced writes. Absent if everything is synced.
const UNSYNCED_BOOT_KEY: &str = "unsynced-boot";
/// Present, with an empty value, while the log is a backup that has not started its own epoch.
const BACKUP_KEY: &str = "copy";
/// Present, with an empty value, once the log has had a segment.
const HAS_SEGMENTS_KEY: &str = "segments";
/// The time since which the hub has been empty (without sessions) and unused, in ms, and the log's end at
/// that time; both u64 LE.
const EMPTY_SINCE_KEY: &str = "empty";
/// The commit counter, u64 LE. Every commit increments it, so reading it back shows whether a commit that
/// reported an error took effect.
const COMMIT_COUNT_KEY: &str = "changes";

/// An open `meta.redb`.
pub struct Meta {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    epoch: Mutex<LogEpoch>,
    /// `None` while the file is not open for writing: after `close`, after a failure, or if the disk was full
    /// when it was opened. The next commit reopens it.
    file: RwLock<Option<RedbFile>>,
    stats: Mutex<Stats>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Stats {
    /// The total size of all checkpoint entries and their keys, in bytes.
    content_bytes: u64,
    commit_count: u64,
}

impl Meta {
    /// Opens a hub's `meta.redb`, or creates it with a new epoch.
    pub fn open(disk: Arc<dyn Disk>, directory: &Path) -> Result<Self> {
        let path = directory.join(META_FILE);
        if !path.exists() {
            return Self::create(disk, directory);
        }
        match RedbFile::open(&*disk, &path, OPTIONS) {
            Ok(file) => Self::from_file(disk, path, Some(file)),
            // A full disk must not prevent reads.
            Err(StoreError {
                cause: StoreErrorCause::Full(text),
                ..
            }) => {
                tracing::warn!(error = text, "checkpoints cannot be written");
                Self::from_file(disk, path, None)
            }
            Err(error) => Err(error),
        }
    }

    /// Creates `meta.redb` with a new epoch, replacing any existing file.
    pub fn create(disk: Arc<dyn Disk>, directory: &Path) -> Result<Self> {
        let path = directory.join(META_FILE);
        let epoch: u128 = rand::random();
        let file = RedbFile::create(&*disk, &path, OPTIONS, |transaction| {
            let mut state = transaction.open_table(STATE)?;
            state.insert(EPOCH_KEY, &epoch.to_le_bytes()[..])?;
            state.insert(COMMIT_COUNT_KEY, &0_u64.to_le_bytes()[..])?;
            transaction.open_table(CHECKPOINTS)?;
            Ok(())
        })?;
        Self::from_file(disk, path, Some(file))
    }

    fn from_file(disk: Arc<dyn Disk>, path: PathBuf, file: Option<RedbFile>) -> Result<Self> {
        let epoch = Mutex::new(LogEpoch(0));
        let meta = Self {
            disk,
            path,
            epoch,
            file: RwLock::new(file),
            stats: Mutex::default(),
        };
        let (epoch, stats) = meta.read(|contents| Ok((contents.epoch()?, contents.stats()?)))?;
        *meta.epoch.lock() = epoch;
        *meta.stats.lock() = stats;
        Ok(meta)
    }

    /// Returns the log's epoch.
    pub fn epoch(&self) -> LogEpoch {
        *self.epoch.lock()
    }

    /// Starts a new epoch and clears the backup flag.
    pub fn start_epoch(&self) -> Result<LogEpoch> {
        let epoch: u128 = rand::random();
        self.commit(|transaction| {
            let mut state = transaction.open_table(STATE)?;
            state.insert(EPOCH_KEY, &epoch.to_le_bytes()[..])?;
            state.remove(BACKUP_KEY)?;
            Ok(0)
        })?;
        *self.epoch.lock() = LogEpoch(epoch);
        Ok(LogEpoch(epoch))
    }

    /// Flags the log as a backup.
    pub fn set_backup_flag(&self) -> Result<()> {
        self.set_state(BACKUP_KEY, Some(b""))
    }

    /// Records that the log has a segment, so that the loss of all segments can be detected.
    pub fn set_has_segments(&self) -> Result<()> {
        self.set_state(HAS_SEGMENTS_KEY, Some(b""))
    }

    /// Records the time since which the hub has been empty and unused, and the log's current end.
    pub fn set_empty_since(&self, since: Time, end: Offset) -> Result<()> {
        self.set_state(
            EMPTY_SINCE_KEY,
            Some(&[since.0.to_le_bytes(), end.0.to_le_bytes()].concat()),
        )
    }

    /// Calls `read` with the file's contents. Works even while the file is closed or cannot be written.
    pub fn read<T>(&self, read: impl FnOnce(&MetaContents<'_>) -> Result<T>) -> Result<T> {
        let file = self.file.read();
        if let Some(file) = &*file {
            return read(&MetaContents {
                path: &self.path,
                database: &file.database,
            });
        }
        let database = open_overlay(&*self.disk, &self.path, CACHE_BYTES, false)?;
        read(&MetaContents {
            path: &self.path,
            database: &database,
        })
    }

    /// Stores the kernel boot id under which the log may have unsynced writes. `None` means that all are
    /// synced.
    pub fn set_unsynced_kernel_boot(&self, boot_id: Option<&str>) -> Result<()> {
        self.set_state(UNSYNCED_BOOT_KEY, boot_id.map(str::as_bytes))
    }

    /// Sets a key of the `state` table, or removes it if `value` is `None`.
    fn set_state(&self, key: &str, value: Option<&[u8]>) -> Result<()> {
        self.commit(|transaction| {
            let mut state = transaction.open_table(STATE)?;
            match value {
                Some(value) => state.insert(key, value)?,
                None => state.remove(key)?,
            };
            Ok(0)
        })
    }

    /// Saves and deletes checkpoint entries atomically, then rewrites the file if it has grown too large.
    pub fn apply_changes(&self, changes: &[CheckpointChange], space: &SpaceTracker) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.commit(|transaction| {
            let mut table = transaction.open_table(CHECKPOINTS)?;
            let mut size_delta = 0_i64;
            for change in changes {
                let (key, old_value) = match change {
                    CheckpointChange::Save {
                        key,
                        covered_offset,
                        bytes,
                    } => {
                        let encoded = checkpoint_format::encode(key, *covered_offset, bytes);
                        size_delta += content_bytes(key, encoded.len()) as i64;
                        (key, table.insert(key.as_str(), encoded.as_slice())?)
                    }
                    CheckpointChange::Delete { key } => (key, table.remove(key.as_str())?),
                };
                if let Some(old_value) = old_value {
                    size_delta -= content_bytes(key, old_value.value().len()) as i64;
                }
            }
            Ok(size_delta)
        })?;
        // If a reader is active, the rewrite is postponed until the next change.
        self.rewrite_if_exceeds(ACTIVE_REWRITE_THRESHOLD, space)?;
        Ok(())
    }

    /// Rewrites the file if it exceeds `IDLE_REWRITE_THRESHOLD` and there is space for a copy. Returns false
    /// only if a reader held the file's lock, so that nothing was done and the call must be repeated later.
    pub fn shrink_when_idle(&self, space: &SpaceTracker) -> Result<bool> {
        self.rewrite_if_exceeds(IDLE_REWRITE_THRESHOLD, space)
    }

    /// Runs `fill` in a redb transaction and commits it. `fill` returns the change in `Stats::content_bytes`.
    /// Reopens the file first if necessary. If redb reports an error, closes the file, and still returns `Ok`
    /// if the commit took effect.
    fn commit(&self, fill: impl Fn(&WriteTransaction) -> Result<i64, redb::Error>) -> Result<()> {
        self.reopen_after_failure()?;
        let commit_count = self.stats.lock().commit_count + 1;
        let guard = self.file.read();
        let Some(file) = &*guard else {
            return Err(definite(StoreErrorCause::Io(format!(
                "{} is closed",
                self.path.display()
            ))));
        };
        let commit = || -> Result<i64, redb::Error> {
            let transaction = file.database.begin_write()?;
            let size_delta = fill(&transaction)?;
            transaction
                .open_table(STATE)?
                .insert(COMMIT_COUNT_KEY, &commit_count.to_le_bytes()[..])?;
            transaction.commit()?;
            Ok(size_delta)
        };
        match commit() {
            Ok(size_delta) => {
                let mut stats = self.stats.lock();
                stats.commit_count = commit_count;
                stats.content_bytes = stats.content_bytes.saturating_add_signed(size_delta);
                Ok(())
            }
            Err(error) => {
                let error = write_error(&self.path, &file.failure, error);
                let file = Arc::clone(&file.file);
                let sync_result = file.sync();
                drop(guard);
                *self.file.write() = None;
                self.resolve_failed_commit(error, file, sync_result, commit_count)
            }
        }
    }

    /// Determines whether a commit that reported an error took effect anyway, and returns `Ok` if it did.
    /// Returns `error` if it did not, and a fatal error if that can't be determined. `sync_result` is the
    /// result of syncing `file` after the error, and `commit_count` is the counter value that the commit
    /// tried to store.
    fn resolve_failed_commit(
        &self,
        error: StoreError,
        file: Arc<dyn DiskFile>,
        sync_result: std::io::Result<()>,
        commit_count: u64,
    ) -> Result<()> {
        if error.is_fatal() {
            return Err(in_doubt(error));
        }
        sync_result
            .map_err(|error| fatal(format!("{}: a sync failed: {error}", self.path.display())))?;
        // Reuse the open file, so that the check needs no new file descriptor.
        let stored_count = overlay_from_file(file, &self.path, CACHE_BYTES, false)
            .and_then(|database| MetaContents::new(&self.path, &database).commit_count())
            .map_err(|read_error| fatal(format!("{error}; then {read_error}")))?;
        if stored_count >= commit_count {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Opens the file for writing, unless it is open already.
    fn reopen_after_failure(&self) -> Result<()> {
        if self.file.read().is_some() {
            return Ok(());
        }
        let file = RedbFile::open(&*self.disk, &self.path, OPTIONS)?;
        *self.stats.lock() = MetaContents::new(&self.path, &file.database).stats()?;
        *self.file.write() = Some(file);
        Ok(())
    }

    /// Rewrites the file if it exceeds `threshold`, is open for writing, and there is space for a copy.
    /// Returns false if a reader held the file's lock, so that nothing was done. Otherwise returns true,
    /// whether or not the file was rewritten.
    ///
    /// A failed rewrite normally keeps the old file and is only logged. But if the failure leaves it unknown
    /// whether the old or the new file would survive a power failure, this returns a fatal error.
    fn rewrite_if_exceeds(
        &self,
        threshold: RewriteThreshold,
        space: &SpaceTracker,
    ) -> Result<bool> {
        // Do not wait for the lock: a reader that scans all checkpoint entries can hold it for a long time.
        let Some(mut guard) = self.file.try_write() else {
            return Ok(false);
        };
        let Some(file) = &*guard else { return Ok(true) };
        let file_bytes = file.file.len().unwrap_or(0);
        let content_bytes = self.stats.lock().content_bytes;
        let file_bytes_min = if space.is_low() {
            LOW_SPACE_FILE_BYTES_MIN
        } else {
            threshold.file_bytes_min
        };
        if file_bytes
            < file_bytes_min.max(content_bytes.saturating_mul(threshold.content_percent) / 100)
        {
            return Ok(true);
        }
        let Ok(_claim) = space.claim(Priority::Checkpoint, content_bytes) else {
            return Ok(true);
        };
        let result = RedbFile::create_compact(&*self.disk, &self.path, OPTIONS, |transaction| {
            let read_transaction = file.database.begin_read()?;
            for definition in [STATE, CHECKPOINTS] {
                let mut table = transaction.open_table(definition)?;
                for entry in read_transaction.open_table(definition)?.iter()? {
                    let (key, value) = entry?;
                    table.insert(key.value(), value.value())?;
                }
            }
            Ok(())
        });
        match result {
            Ok(new_file) => *guard = Some(new_file),
            Err(error) if error.is_fatal() => {
                *guard = None;
                return Err(error);
            }
            Err(error) => tracing::warn!(%error, "the checkpoint file could not be rewritten"),
        }
        Ok(true)
    }

    /// Closes the file cleanly. Reads remain possible.
    pub fn close(&self) {
        *self.file.write() = None;
    }
}

/// Returns one checkpoint entry's share of [`Stats::content_bytes`].
fn content_bytes(key: &str, stored_len: usize) -> u64 {
    (key.len() + stored_len) as u64
}

/// A read-only view of a `meta.redb`.
pub struct MetaContents<'a> {
    path: &'a Path,
    database: &'a Database,
}

impl<'a> MetaContents<'a> {
    pub fn new(path: &'a Path, database: &'a Database) -> Self {
        Self { path, database }
    }

    pub fn epoch(&self) -> Result<LogEpoch> {
        let encoded = self
            .state_value(EPOCH_KEY)?
            .and_then(|bytes| bytes.try_into().ok());
        let epoch = encoded.map(|bytes| LogEpoch(u128::from_le_bytes(bytes)));
        epoch.ok_or_else(|| damaged(self.path, "the epoch is missing"))
    }

    /// Returns the kernel boot id under which the log may have unsynced writes, if any.
    pub fn unsynced_kernel_boot(&self) -> Result<Option<String>> {
        let encoded = self.state_value(UNSYNCED_BOOT_KEY)?;
        Ok(encoded.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Returns true if the log is a backup that has not started its own epoch.
    pub fn is_backup(&self) -> Result<bool> {
        Ok(self.state_value(BACKUP_KEY)?.is_some())
    }

    /// Returns true if the log has ever had a segment, in which case it must still have one.
    pub fn has_segments(&self) -> Result<bool> {
        Ok(self.state_value(HAS_SEGMENTS_KEY)?.is_some())
    }

    /// Returns the stored time since which the hub has been empty and unused. Returns `None` if the log has
    /// grown since, that is, if `end` differs from the end offset stored with the time.
    pub fn empty_since(&self, end: Offset) -> Result<Option<Time>> {
        let Some(encoded) = self.state_value(EMPTY_SINCE_KEY)? else {
            return Ok(None);
        };
        let Some((since, stored_end)) = encoded.split_first_chunk() else {
            return Ok(None);
        };
        Ok((stored_end == end.0.to_le_bytes()).then_some(Time(u64::from_le_bytes(*since))))
    }

    /// Writes a consistent copy of this file as `meta.redb` in `directory`, flagged as a backup.
    /// `has_segments` must be true if the backup will include a segment. The kernel boot id and the time
    /// since which the hub has been empty are omitted. Fails if a checkpoint entry is damaged.
    pub fn back_up(&self, disk: &dyn Disk, directory: &Path, has_segments: bool) -> Result<()> {
        let read_transaction = self
            .database
            .begin_read()
            .map_err(|error| redb_error(self.path, error))?;
        RedbFile::create_compact(disk, &directory.join(META_FILE), OPTIONS, |transaction| {
            let mut state = transaction.open_table(STATE)?;
            state.insert(BACKUP_KEY, &[][..])?;
            if has_segments {
                state.insert(HAS_SEGMENTS_KEY, &[][..])?;
            }
            let source_state = read_transaction.open_table(STATE)?;
            for key in [EPOCH_KEY, COMMIT_COUNT_KEY] {
                if let Some(value) = source_state.get(key)? {
                    state.insert(key, value.value())?;
                }
            }
            let mut checkpoints = transaction.open_table(CHECKPOINTS)?;
            for entry in read_transaction.open_table(CHECKPOINTS)?.iter()? {
                let (key, encoded) = entry?;
                self.decode(key.value(), encoded.value())
                    .map_err(FillError::Source)?;
                checkpoints.insert(key.value(), encoded.value())?;
            }
            Ok(())
        })?;
        Ok(())
    }

    fn stats(&self) -> Result<Stats> {
        let mut stats = Stats {
            content_bytes: 0,
            commit_count: self.commit_count()?,
        };
        self.scan_checkpoints("", |key, encoded| {
            stats.content_bytes += content_bytes(key, encoded.len());
            Ok(true)
        })?;
        Ok(stats)
    }

    fn commit_count(&self) -> Result<u64> {
        let encoded = self
            .state_value(COMMIT_COUNT_KEY)?
            .and_then(|bytes| bytes.try_into().ok());
        let commit_count = encoded.map(u64::from_le_bytes);
        commit_count.ok_or_else(|| damaged(self.path, "the commit counter is missing"))
    }

    fn state_value(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let read = || -> Result<_, redb::Error> {
            let state = self.database.begin_read()?.open_table(STATE)?;
            Ok(state.get(key)?.map(|value| value.value().to_vec()))
        };
        read().map_err(|error| redb_error(self.path, error))
    }

    /// Visits the checkpoint entries whose keys start with `prefix`, in key order, until `visit` returns
    /// false. `visit` receives each key and the entry in its stored encoding, unverified.
    pub fn scan_checkpoints(
        &self,
        prefix: &str,
        mut visit: impl FnMut(&str, &[u8]) -> Result<bool>,
    ) -> Result<()> {
        // The outer error is redb's, and the inner one the visitor's.
        let mut scan = || -> Result<Result<()>, redb::Error> {
            let table = self.database.begin_read()?.open_table(CHECKPOINTS)?;
            for entry in table.range::<&str>((Bound::Included(prefix), Bound::Unbounded))? {
                let (key, encoded) = entry?;
                if !key.value().starts_with(prefix) {
                    break;
                }
                match visit(key.value(), encoded.value()) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => return Ok(Err(error)),
                }
            }
            Ok(Ok(()))
        };
        scan().map_err(|error| redb_error(self.path, error))?
    }

    /// Verifies and decodes a stored checkpoint entry.
    pub fn decode(&self, key: &str, encoded: &[u8]) -> Result<Checkpoint> {
        checkpoint_format::decode(key, encoded).map_err(|error| match error {
            CheckpointError::Damaged => {
                damaged(self.path, format!("checkpoint {key:?} is damaged"))
            }
            CheckpointError::UnknownVersion(version) => {
                let location = format!("{}, checkpoint {key:?}", self.path.display());
                unknown_version(location, version, CHECKPOINT_VERSION)
            }
        })
    }
}
