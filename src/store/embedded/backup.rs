//! Backs up a data directory, even while its hubs are being written.
//!
//! Each hub's backup is crash-consistent: it has the checkpoints from one point in time, the log up to a
//! later one, and every page that these refer to. Different hubs are captured at different times.
//!
//! A gateway that starts from a backup must not continue the sessions in it. They may have received further
//! messages after the backup was made, and the gateway would assign those sequence ids again (R1). So in each
//! hub's copy of `meta.redb`, the file with its checkpoints and epoch, a backup flag is set. It makes the
//! first start begin a new epoch and end the sessions. The secret that signs reconnection tokens is not
//! copied.
//!
//! Files are written in this order:
//!
//! 1. The marker file `copying`, and the lock file `lock`.
//! 2. For each hub, `meta.redb` with the backup flag, then the segments, and then the pages.
//! 3. The self-signed certificate's files, if there are any.
//! 4. `format`, which holds the directory's version, after which `copying` is removed.
//!
//! A directory that has `copying` but no `format` is an unfinished backup and cannot be opened.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;

use super::CHECK_CACHE_BYTES;
use super::directory::{
    DataDirectory, HUBS_DIRECTORY, abort_backup, finish_backup, segment_bases, start_backup,
};
use super::disk::redb_file::open_overlay;
use super::disk::{Disk, create_directory, list_entries, sync_file, write_atomically};
use super::errors::{IoResultExt, damaged};
use super::log::EmbeddedLog;
use super::log::files::LogFiles;
use super::log::high_water::{HighWaterMark, LogState};
use super::meta::{META_FILE, MetaContents};
use super::pages::PageFiles;
use super::segments::segment::{EncodedBatches, SealedSegment};
use super::segments::{record_batch, segment};
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// The size at which one read from a segment stops, in bytes. A read returns whole record batches, so it may
/// exceed this size by part of a batch.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// The number of pages that are copied at a time.
const PAGES_PER_WRITE: usize = 16;

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HubBackupOutcome {
    /// The hub was backed up, with this number of log records.
    Complete(u64),
    /// The hub was omitted, because it is damaged, has lost history or has an unknown format version.
    Skipped(StoreErrorCause),
}

/// A backup in progress.
pub struct Backup<'a> {
    pub disk: &'a dyn Disk,
    /// The data directory to back up.
    pub source: &'a DataDirectory,
    /// The directory that receives the backup. It must be missing or empty.
    pub target: &'a Path,
    /// Set to cancel the backup.
    pub is_cancelled: &'a AtomicBool,
    /// The current kernel boot id, if the system has one. `copy_closed_hub` uses it to detect that the
    /// machine has restarted while a log had unsynced writes.
    pub boot_id: Option<&'a str>,
}

impl Backup<'_> {
    /// Runs the backup. `copy_hub` copies one hub, using [`Backup::copy_open_hub`] or
    /// [`Backup::copy_closed_hub`], and returns the number of records copied, or `None` to leave the hub out.
    /// `on_hub_done` receives the outcome of each hub for which `copy_hub` did not return `None`.
    ///
    /// # Errors
    /// On failure, the partial backup is removed as far as possible. Any remainder cannot be opened.
    pub fn run(
        &self,
        copy_hub: impl FnMut(&HubName) -> Result<Option<u64>>,
        on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<()> {
        let is_new = self.check_target()?;
        let result = self.write_files(copy_hub, on_hub_done);
        if result.is_err() {
            // A partial backup would use disk space that the original may need.
            if let Err(error) = self.remove_files(is_new) {
                tracing::warn!(to = %self.target.display(), %error, "an incomplete backup could not be removed");
            }
        }
        result
    }

    /// Removes an incomplete backup, and the target directory too if the backup has created it.
    fn remove_files(&self, is_target_new: bool) -> io::Result<()> {
        abort_backup(self.disk, self.target)?;
        if is_target_new {
            fs::remove_dir(self.target)?;
        }
        Ok(())
    }

    fn write_files(
        &self,
        mut copy_hub: impl FnMut(&HubName) -> Result<Option<u64>>,
        mut on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<()> {
        use StoreErrorCause::{Damaged, HistoryLost, UnknownVersion};
        start_backup(self.disk, self.target)?;
        for hub in self.source.hubs()? {
            match copy_hub(&hub) {
                Ok(Some(records)) => on_hub_done(&hub, HubBackupOutcome::Complete(records)),
                Ok(None) => {}
                Err(error)
                    if matches!(
                        error.cause,
                        Damaged { .. } | HistoryLost { .. } | UnknownVersion { .. }
                    ) =>
                {
                    let path = self.target_hub_path(&hub);
                    if path.exists() {
                        fs::remove_dir_all(&path).with_path(&path)?;
                    }
                    on_hub_done(&hub, HubBackupOutcome::Skipped(error.cause));
                }
                Err(error) => return Err(error),
            }
        }
        for (name, path) in self.source.certificate_files()? {
            self.copy_file(&path, &self.target.join(name))?;
        }
        self.sync_directory(&self.target.join(HUBS_DIRECTORY))?;
        self.sync_directory(self.target)?;
        self.check_not_cancelled()?;
        finish_backup(self.disk, self.target)?;
        // Make the target's entry in its parent directory durable. This comes last, because losing an
        // incomplete backup does no harm.
        if let Some(parent) = self.target.parent() {
            self.sync_directory(parent)?;
        }
        Ok(())
    }

    /// Copies a hub whose log is open. Returns the number of records copied.
    pub fn copy_open_hub(&self, hub: &HubName, log: &EmbeddedLog) -> Result<u64> {
        let segments_pin = log.files.segments.pin();
        let pages_pin = log.files.pages.pin();
        let result = self.copy_pinned_hub(hub, log);
        drop(pages_pin);
        drop(segments_pin);
        log.retry_trim();
        result
    }

    /// Copies an open hub from which no segment or page is removed meanwhile.
    fn copy_pinned_hub(&self, hub: &HubName, log: &EmbeddedLog) -> Result<u64> {
        let LogFiles { meta, segments, .. } = &log.files;
        let directory = self.create_hub(hub)?;
        meta.read(|contents| contents.back_up(self.disk, &directory, true))?;
        // Read the log's end offset after copying the checkpoints, so that the copy has every record that
        // they cover.
        let end = log.end();
        let read_batches = |base, from, until| segments.encoded_batches(base, from, until);
        let records = self.copy_segments(&directory, &segments.bases(), end, read_batches)?;
        // A page is written before the record that commits it, so all that the copy refers to exist by now.
        self.copy_pages(&log.files.pages, &directory)?;
        Ok(records)
    }

    /// Copies a hub whose log no gateway has open. Returns the number of records copied.
    ///
    /// Returns `None`, and copies nothing, if the log had unsynced writes and the machine may have restarted
    /// since, so that those writes may be lost. A gateway would not use such a log either: it would start the
    /// hub empty.
    pub fn copy_closed_hub(&self, hub: &HubName) -> Result<Option<u64>> {
        let path = self.source.hub_path(hub);
        let meta_path = path.join(META_FILE);
        if !meta_path.exists() {
            return Err(damaged(&meta_path, "the file is missing"));
        }
        let database = open_overlay(self.disk, &meta_path, CHECK_CACHE_BYTES, true)?;
        let meta = MetaContents::new(&meta_path, &database);
        let unsynced_kernel_boot = meta.unsynced_kernel_boot()?;
        if unsynced_kernel_boot.is_some() && unsynced_kernel_boot.as_deref() != self.boot_id {
            return Ok(None);
        }
        let bases = segment_bases(&path)?;
        let directory = self.create_hub(hub)?;
        meta.back_up(self.disk, &directory, !bases.is_empty())?;
        let Some(&last_base) = bases.last() else {
            if meta.has_segments()? {
                return Err(damaged(&path, "all segments of the log are missing"));
            }
            return Ok(Some(0));
        };
        let open = |base| SealedSegment::open(self.disk, &path, base, true);
        let last_segment = open(last_base)?;
        let end = last_segment.contents().end()?.unwrap_or(last_base);
        if let Some(mark) = HighWaterMark::read(self.source, hub)?
            && !meta.is_backup()?
        {
            let checksum_at = |offset| last_segment.contents().checksum_at(offset);
            mark.check(
                self.source,
                hub,
                LogState {
                    epoch: meta.epoch()?,
                    end,
                    checksum_at,
                },
            )?;
        }
        let mut open_base = last_base;
        let mut open_segment = last_segment;
        let read_batches = |base, from, until| {
            if base != open_base {
                open_segment = open(base)?;
                open_base = base;
            }
            open_segment
                .contents()
                .encoded_batches(from, until, READ_BYTES_MAX)
        };
        let records = self.copy_segments(&directory, &bases, end, read_batches)?;
        self.copy_pages(&self.source.pages(hub), &directory)?;
        Ok(Some(records))
    }

    /// Copies all pages durably to `directory`, the hub's directory in the backup.
    fn copy_pages(&self, source: &PageFiles, directory: &Path) -> Result<()> {
        let target = PageFiles::new(Arc::clone(self.source.disk()), directory);
        for ids in source.list()?.chunks(PAGES_PER_WRITE) {
            self.check_not_cancelled()?;
            let mut pages = Vec::new();
            for &id in ids {
                if let Some(bytes) = source.read(id)? {
                    pages.push((id, bytes));
                }
            }
            target.write(&pages)?;
        }
        Ok(())
    }

    /// Copies the log's records before `end` to `directory`, the hub's directory in the backup. Then syncs
    /// the copy and its `meta.redb`. Returns the number of records.
    ///
    /// `bases` has the base of each source segment: the offset of its first record. The copy is divided
    /// into segments at the same offsets.
    ///
    /// `read_batches(base, from, until)` reads from the source segment at `base`. Of the record batches that
    /// start in `from..until`, it returns one or more from the beginning, or an empty list if there are none.
    fn copy_segments(
        &self,
        directory: &Path,
        bases: &BTreeSet<Offset>,
        end: Offset,
        mut read_batches: impl FnMut(Offset, Offset, Offset) -> Result<EncodedBatches>,
    ) -> Result<u64> {
        let ends = bases.iter().skip(1).copied().chain([end]);
        for (&base, until) in bases.iter().zip(ends).filter(|(base, _)| **base <= end) {
            let path = segment::path(directory, base);
            let until = until.min(end);
            let mut next = base;
            let next_batches = || {
                self.check_not_cancelled()?;
                let batches = read_batches(base, next, until)?;
                for (first, encoded) in &batches {
                    next = verify_batch(directory, next, *first, encoded)?;
                }
                if batches.is_empty() && next != until {
                    let detail = format!(
                        "the segment ends at offset {} instead of {}",
                        next.0, until.0
                    );
                    return Err(damaged(&path, detail));
                }
                Ok(batches)
            };
            segment::create_from_batches(self.disk, directory, base, next_batches)?;
            sync_file(self.disk, &path)?;
        }
        sync_file(self.disk, &directory.join(META_FILE))?;
        self.sync_directory(directory)?;
        Ok(bases.first().map_or(0, |first| end.0 - first.0))
    }

    fn target_hub_path(&self, hub: &HubName) -> PathBuf {
        self.target.join(HUBS_DIRECTORY).join(hub.as_str())
    }

    /// Creates the hub's directory in the backup, and returns its path. Fails if the backup has been
    /// cancelled.
    fn create_hub(&self, hub: &HubName) -> Result<PathBuf> {
        self.check_not_cancelled()?;
        let path = self.target_hub_path(hub);
        create_directory(&path).with_path(&path)?;
        Ok(path)
    }

    /// Copies a small file with its permissions.
    fn copy_file(&self, from: &Path, target: &Path) -> Result<()> {
        let bytes = fs::read(from).with_path(from)?;
        let permissions = fs::metadata(from).with_path(from)?.permissions();
        write_atomically(self.disk, target, &bytes)?;
        fs::set_permissions(target, permissions).with_path(target)
    }

    fn sync_directory(&self, path: &Path) -> Result<()> {
        self.disk.sync_directory(path).with_path(path)
    }

    fn check_not_cancelled(&self) -> Result<()> {
        let is_cancelled = self.is_cancelled.load(Ordering::Relaxed);
        if is_cancelled {
            Err(definite(StoreErrorCause::BackupCancelled))
        } else {
            Ok(())
        }
    }

    /// Checks that the target is missing or empty, and outside the source directory. Creates the target if it
    /// is missing, and returns true in that case.
    fn check_target(&self) -> Result<bool> {
        let bad_target_error = |detail: &str| {
            let location = self.target.display().to_string();
            let detail = detail.to_owned();
            definite(StoreErrorCause::BadBackupTarget { location, detail })
        };
        let unusable_error = |error: io::Error| bad_target_error(&error.to_string());
        let source = fs::canonicalize(self.source.path()).map_err(unusable_error)?;
        if real_path(self.target)
            .map_err(unusable_error)?
            .starts_with(source)
        {
            return Err(bad_target_error("it is inside the data directory"));
        }
        let is_new = match fs::metadata(self.target) {
            Ok(metadata) if !metadata.is_dir() => {
                return Err(bad_target_error("it is not a directory"));
            }
            Ok(_) if !list_entries(self.target)?.is_empty() => {
                return Err(bad_target_error("it is not empty"));
            }
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(unusable_error(error)),
        };
        create_directory(self.target).map_err(unusable_error)?;
        Ok(is_new)
    }
}

/// Verifies the record batch `encoded`, and that its first offset, `first`, equals `expected`. Returns the
/// offset after its last record. `directory` is used only in errors.
fn verify_batch(
    directory: &Path,
    expected: Offset,
    first: Offset,
    encoded: &[u8],
) -> Result<Offset> {
    let batch_error = |detail: &str| {
        damaged(
            directory,
            format!("record batch at offset {}: {detail}", first.0),
        )
    };
    if first != expected {
        return Err(batch_error("it does not follow the previous one"));
    }
    let count = record_batch::record_count(first, encoded)
        .map_err(|error| batch_error(&error.to_string()))?;
    Ok(Offset(first.0 + count))
}

/// Canonicalizes a path that may not exist yet.
fn real_path(path: &Path) -> io::Result<PathBuf> {
    match fs::canonicalize(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match (path.parent(), path.file_name()) {
                (Some(parent), Some(name)) if parent.as_os_str().is_empty() => {
                    Ok(fs::canonicalize(".")?.join(name))
                }
                (Some(parent), Some(name)) => Ok(real_path(parent)?.join(name)),
                _ => Err(error),
            }
        }
        result => result,
    }
}
