//! Backs up a data directory, even while its hubs are being written.
//!
//! Each hub's backup is crash-consistent: it has the checkpoints from one point in time and the log up to a
//! later one. Different hubs are captured at different times.
//!
//! A backup never continues the original's sessions, because it could reuse sequence ids that the original
//! has assigned since (R1). Each hub's `meta.redb` therefore gets a `back_up` flag, which makes the first start
//! begin a new epoch and end the sessions. The reconnection secret is not copied either.
//!
//! Files are written in this order:
//!
//! 1. `copying` and `lock`.
//! 2. For each hub, `meta.redb` with the flag, and then the segments.
//! 3. The self-signed certificate.
//! 4. `format`, after which `copying` is removed.
//!
//! A directory that has `copying` but no `format` is an unfinished backup and cannot be opened.

use std::cell::Cell;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;

use super::CHECK_CACHE_BYTES;
use super::directory::{
    self, DataDirectory, HUBS_DIRECTORY, abort_backup, create_directory, finish_backup, segment_bases,
    start_backup,
};
use super::disk::redb_file::{damaged, definite, open_overlay};
use super::disk::{Disk, io_cause, write_atomically};
use super::log::EmbeddedLog;
use super::log::high_water::{HighWaterMark, LogState};
use super::meta::{META_FILE, MetaContents};
use super::segments::record_batch;
use super::segments::segment::{self, EncodedBatches, SealedSegment};
use crate::store::{StoreError, StoreErrorCause};

/// Maximum size of one read from a segment, in bytes.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HubBackupOutcome {
    /// The hub was backed up, with this number of log records.
    Complete(u64),
    /// The hub is damaged and was omitted.
    Skipped(StoreErrorCause),
}

/// A backup in progress.
pub struct Backup<'a> {
    pub disk: &'a dyn Disk,
    pub source: &'a DataDirectory,
    pub target: PathBuf,
    /// Set to cancel the backup.
    pub is_cancelled: &'a AtomicBool,
    /// The kernel's current boot id.
    pub boot_id: Option<&'a str>,
}

impl Backup<'_> {
    /// Runs the backup. `copy_hub` copies one hub, using [`Backup::copy_open_hub`] or [`Backup::copy_closed_hub`], and `on_hub_done`
    /// receives each hub's result.
    ///
    /// # Errors
    /// On failure, the partial backup is removed as far as possible. Any remainder cannot be opened.
    pub fn run(
        &self,
        mut copy_hub: impl FnMut(&Self, &HubName) -> Result<Option<u64>, StoreError>,
        mut on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<(), StoreError> {
        let is_new = self.check_target()?;
        let result = self.write_files(&mut copy_hub, &mut on_hub_done);
        if result.is_err() {
            // A partial backup would use disk space that the original may need.
            let cleanup_result = abort_backup(self.disk, &self.target);
            let cleanup_result =
                cleanup_result.and_then(|()| if is_new { fs::remove_dir(&self.target) } else { Ok(()) });
            if let Err(error) = cleanup_result {
                tracing::warn!(to = %self.target.display(), %error, "a copy that was not finished could not be removed");
            }
        }
        result
    }

    fn write_files(
        &self,
        copy_hub: &mut impl FnMut(&Self, &HubName) -> Result<Option<u64>, StoreError>,
        on_hub_done: &mut impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<(), StoreError> {
        start_backup(self.disk, &self.target)?;
        for name in self.source.hubs()? {
            match copy_hub(self, &name) {
                Ok(Some(records)) => on_hub_done(&name, HubBackupOutcome::Complete(records)),
                Ok(None) => {}
                Err(StoreError {
                    cause:
                        cause @ (StoreErrorCause::Damaged { .. }
                        | StoreErrorCause::HistoryLost { .. }
                        | StoreErrorCause::UnknownVersion { .. }),
                    ..
                }) => {
                    let path = self.hub_path(&name);
                    if path.exists() {
                        fs::remove_dir_all(&path).map_err(|error| definite(io_cause(&path, &error)))?;
                    }
                    on_hub_done(&name, HubBackupOutcome::Skipped(cause));
                }
                Err(error) => return Err(error),
            }
        }
        for (name, path) in self.source.certificate_files()? {
            self.copy_file(&path, &self.target.join(name))?;
        }
        self.sync_directory(&self.target.join(HUBS_DIRECTORY))?;
        self.sync_directory(&self.target)?;
        self.check_not_cancelled()?;
        finish_backup(self.disk, &self.target)?;
        // Last, make the backup's own directory entry durable. That is not needed until it is complete.
        self.target.parent().map_or(Ok(()), |parent| self.sync_directory(parent))
    }

    /// Copies a hub whose log is open. Returns the number of records copied.
    pub fn copy_open_hub(&self, name: &HubName, log: &EmbeddedLog) -> Result<Option<u64>, StoreError> {
        let (meta, segments) = log.meta_and_segments();
        let pin_guard = segments.pin();
        let directory = self.create_hub(name)?;
        meta.back_up(self.disk, &directory)?;
        // Read the end after copying the checkpoints, so that the copied log includes all that they cover.
        let end = log.end();
        let read_batches = |base, from, until| segments.encoded_batches(base, from, until);
        let result = self.copy_segments(
            &directory,
            &segments.bases().into_iter().collect::<Vec<_>>(),
            end,
            read_batches,
        );
        drop(pin_guard);
        log.retry_trim();
        result.map(Some)
    }

    /// Copies a hub whose log is closed. Returns the number of records copied, or `None` if unsynced data may
    /// have been lost, in which case the hub would restart empty anyway.
    pub fn copy_closed_hub(&self, name: &HubName) -> Result<Option<u64>, StoreError> {
        let path = self.source.hub_path(name);
        let meta_path = path.join(META_FILE);
        if !meta_path.exists() {
            return Err(definite(damaged(&meta_path, "the file is missing")));
        }
        let database = open_overlay(self.disk, &meta_path, CHECK_CACHE_BYTES, true)?;
        let meta = MetaContents::new(&meta_path, &database);
        let unsynced_boot = meta.unsynced_boot()?;
        if unsynced_boot.is_some() && unsynced_boot.as_deref() != self.boot_id {
            return Ok(None);
        }
        let bases: Vec<_> = segment_bases(&path)?.into_iter().collect();
        let directory = self.create_hub(name)?;
        meta.back_up(self.disk, &directory)?;
        let Some(&last_base) = bases.last() else {
            if meta.has_segments()? {
                return Err(definite(damaged(&path, "all segments of the log are missing")));
            }
            return Ok(Some(0));
        };
        let open = |base| SealedSegment::open(self.disk, &path, base, true);
        let last_segment = open(last_base)?;
        let end = last_segment.contents().end()?.unwrap_or(last_base);
        if let Some(mark) = HighWaterMark::read(self.source, name)?
            && !meta.is_backup()?
        {
            let checksum_at = |offset| last_segment.contents().checksum_at(offset);
            mark.check(self.source, name, LogState { epoch: meta.epoch()?, end, checksum_at })?;
        }
        let cached_segment = Cell::new(Some((last_segment, last_base)));
        let read_batches = |base, from, until| {
            let sealed_segment = match cached_segment.take() {
                Some((sealed_segment, cached_base)) if cached_base == base => sealed_segment,
                _ => open(base)?,
            };
            let batches = sealed_segment.contents().encoded_batches(from, until, READ_BYTES_MAX);
            cached_segment.set(Some((sealed_segment, base)));
            batches
        };
        self.copy_segments(&directory, &bases, end, read_batches).map(Some)
    }

    /// Copies the log up to `end`, keeping each segment's base offset. Returns the number of records.
    fn copy_segments(
        &self,
        directory: &Path,
        bases: &[Offset],
        end: Offset,
        read_batches: impl Fn(Offset, Offset, Offset) -> Result<EncodedBatches, StoreError>,
    ) -> Result<u64, StoreError> {
        let ends = bases.iter().skip(1).copied().chain([end]);
        let first = bases.first().copied().unwrap_or(end);
        for (&base, until) in bases.iter().zip(ends).filter(|(base, _)| **base <= end) {
            let until = until.min(end);
            let next_offset = Cell::new(base);
            let next_batches = || {
                self.check_not_cancelled()?;
                let batches = read_batches(base, next_offset.get(), until)?;
                for (first, encoded) in &batches {
                    next_offset.set(self.verify_batch(directory, next_offset.get(), *first, encoded)?);
                }
                if batches.is_empty() && next_offset.get() != until {
                    let detail = format!(
                        "it ends at offset {} and the next begins at {}",
                        next_offset.get().0,
                        until.0
                    );
                    return Err(definite(damaged(&segment::path(directory, base), detail)));
                }
                Ok(batches)
            };
            segment::create_from_batches(self.disk, directory, base, next_batches)?;
            self.sync_file(&segment::path(directory, base))?;
        }
        self.sync_file(&directory.join(META_FILE))?;
        self.sync_directory(directory)?;
        Ok(end.0 - first.0)
    }

    /// Verifies a record batch that must start at `expected`. Returns the offset after its last record.
    fn verify_batch(
        &self,
        directory: &Path,
        expected: Offset,
        first: Offset,
        encoded: &[u8],
    ) -> Result<Offset, StoreError> {
        let damaged_error =
            |detail: String| definite(damaged(directory, format!("group at offset {}: {detail}", first.0)));
        if first != expected {
            return Err(damaged_error("it does not follow the one before it".to_owned()));
        }
        let records =
            record_batch::record_count(first, encoded).map_err(|error| damaged_error(error.to_string()))?;
        Ok(Offset(first.0 + records))
    }

    fn hub_path(&self, name: &HubName) -> PathBuf {
        self.target.join(HUBS_DIRECTORY).join(name.as_str())
    }

    fn create_hub(&self, name: &HubName) -> Result<PathBuf, StoreError> {
        self.check_not_cancelled()?;
        let path = self.hub_path(name);
        create_directory(&path).map_err(|error| definite(io_cause(&path, &error)))?;
        Ok(path)
    }

    /// Copies a small file with its permissions.
    fn copy_file(&self, from: &Path, target: &Path) -> Result<(), StoreError> {
        let read_result = fs::read(from).and_then(|bytes| Ok((bytes, fs::metadata(from)?.permissions())));
        let (bytes, permissions) = read_result.map_err(|error| definite(io_cause(from, &error)))?;
        write_atomically(self.disk, target, &bytes).map_err(definite)?;
        fs::set_permissions(target, permissions).map_err(|error| definite(io_cause(target, &error)))
    }

    fn sync_file(&self, path: &Path) -> Result<(), StoreError> {
        let result = self.disk.open(path).and_then(|file| file.sync());
        result.map_err(|error| definite(io_cause(path, &error)))
    }

    fn sync_directory(&self, path: &Path) -> Result<(), StoreError> {
        self.disk.sync_directory(path).map_err(|error| definite(io_cause(path, &error)))
    }

    fn check_not_cancelled(&self) -> Result<(), StoreError> {
        let is_cancelled = self.is_cancelled.load(Ordering::Relaxed);
        if is_cancelled { Err(definite(StoreErrorCause::BackupCancelled)) } else { Ok(()) }
    }

    /// Checks that the target is missing or empty, and outside the source directory. Creates it if it is
    /// missing, and returns true in that case.
    fn check_target(&self) -> Result<bool, StoreError> {
        let bad_target_error = |detail: &str| {
            let (location, detail) = (self.target.display().to_string(), detail.to_owned());
            definite(StoreErrorCause::BadBackupTarget { location, detail })
        };
        let io_error = |error: io::Error| bad_target_error(&error.to_string());
        let source = fs::canonicalize(self.source.path()).map_err(io_error)?;
        if real_path(&self.target).map_err(io_error)?.starts_with(source) {
            return Err(bad_target_error("it is within the directory that is to be copied"));
        }
        let is_new = match fs::metadata(&self.target) {
            Ok(metadata) if !metadata.is_dir() => return Err(bad_target_error("it is no directory")),
            Ok(_) if !directory::list_entries(&self.target)?.is_empty() => {
                return Err(bad_target_error("it is not empty"));
            }
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(io_error(error)),
        };
        create_directory(&self.target).map_err(io_error)?;
        Ok(is_new)
    }
}

/// Canonicalizes a path that may not exist yet.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    match fs::canonicalize(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) if parent.as_os_str().is_empty() => {
                Ok(fs::canonicalize(".")?.join(name))
            }
            (Some(parent), Some(name)) => Ok(real_path(parent)?.join(name)),
            _ => Err(error),
        },
        result => result,
    }
}

/// Backs up a data directory that no gateway is using.
pub fn back_up_offline(
    disk: &Arc<dyn Disk>,
    source: &DataDirectory,
    target: &Path,
    boot_id: Option<&str>,
    on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
) -> Result<(), StoreError> {
    let is_cancelled = AtomicBool::new(false);
    let backup =
        Backup { disk: &**disk, source, target: target.to_owned(), is_cancelled: &is_cancelled, boot_id };
    backup.run(|backup, name| backup.copy_closed_hub(name), on_hub_done)
}
