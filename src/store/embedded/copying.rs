//! Backs up a data directory, even while its hubs are being written.
//!
//! Each hub's backup is crash-consistent: it has the checkpoints from one point in time and the log up to a
//! later one. Different hubs are captured at different times.
//!
//! A backup never continues the original's sessions, because it could reuse sequence ids that the original
//! has assigned since (R1). Each hub's `meta.redb` therefore gets a `copy` flag, which makes the first start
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

use super::directory::{
    self, DataDirectory, HUBS_DIRECTORY, begin_copy, create_directory, finish_copy, give_up_copy,
    segment_bases,
};
use super::disk::{Disk, io_cause, write_aside};
use super::high_water::{LogState, Mark};
use super::log::EmbeddedLog;
use super::meta::{META_FILE, MetaContents};
use super::redb_file::{damaged, definite, open_overlay};
use super::segment::{self, Groups, SealedSegment};
use super::{CHECK_CACHE_BYTES, group};
use crate::store::{StoreError, StoreErrorCause};

/// Maximum size of one read from a segment, in bytes.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HubCopied {
    /// The hub was backed up, with this number of log records.
    Whole(u64),
    /// The hub is damaged and was omitted.
    LeftOut(StoreErrorCause),
}

/// A backup in progress.
pub(super) struct Copy<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) source: &'a DataDirectory,
    pub(super) to: PathBuf,
    /// Set to cancel the backup.
    pub(super) is_given_up: &'a AtomicBool,
    /// The kernel's current boot id.
    pub(super) boot_id: Option<&'a str>,
}

impl Copy<'_> {
    /// Runs the backup. `hub` copies one hub, using [`Copy::open_hub`] or [`Copy::closed_hub`], and `told`
    /// receives each hub's result.
    ///
    /// # Errors
    /// On failure, the partial backup is removed as far as possible. Any remainder cannot be opened.
    pub(super) fn make(
        &self,
        mut hub: impl FnMut(&Self, &HubName) -> Result<Option<u64>, StoreError>,
        mut told: impl FnMut(&HubName, HubCopied),
    ) -> Result<(), StoreError> {
        let is_new = self.check_target()?;
        let copied = self.fill(&mut hub, &mut told);
        if copied.is_err() {
            // A partial backup would use disk space that the original may need.
            let removed = give_up_copy(self.disk, &self.to);
            let removed = removed.and_then(|()| if is_new { fs::remove_dir(&self.to) } else { Ok(()) });
            if let Err(error) = removed {
                tracing::warn!(to = %self.to.display(), %error, "a copy that was not finished could not be removed");
            }
        }
        copied
    }

    fn fill(
        &self,
        hub: &mut impl FnMut(&Self, &HubName) -> Result<Option<u64>, StoreError>,
        told: &mut impl FnMut(&HubName, HubCopied),
    ) -> Result<(), StoreError> {
        begin_copy(self.disk, &self.to)?;
        for name in self.source.hubs()? {
            match hub(self, &name) {
                Ok(Some(records)) => told(&name, HubCopied::Whole(records)),
                Ok(None) => {}
                Err(StoreError {
                    cause:
                        cause @ (StoreErrorCause::Damaged { .. }
                        | StoreErrorCause::Lost { .. }
                        | StoreErrorCause::UnknownVersion { .. }),
                    ..
                }) => {
                    let path = self.hub_path(&name);
                    if path.exists() {
                        fs::remove_dir_all(&path).map_err(|error| definite(io_cause(&path, &error)))?;
                    }
                    told(&name, HubCopied::LeftOut(cause));
                }
                Err(error) => return Err(error),
            }
        }
        for (name, path) in self.source.certificate_files()? {
            self.copy_file(&path, &self.to.join(name))?;
        }
        self.sync(&self.to.join(HUBS_DIRECTORY))?;
        self.sync(&self.to)?;
        self.check_wanted()?;
        finish_copy(self.disk, &self.to)?;
        // Last, make the backup's own directory entry durable. That is not needed until it is complete.
        self.to.parent().map_or(Ok(()), |parent| self.sync(parent))
    }

    /// Copies a hub whose log is open. Returns the number of records copied.
    pub(super) fn open_hub(&self, name: &HubName, log: &EmbeddedLog) -> Result<Option<u64>, StoreError> {
        let (meta, segments) = log.parts();
        let pinned = segments.pin();
        let directory = self.create_hub(name)?;
        meta.copy(self.disk, &directory)?;
        // Read the end after copying the checkpoints, so that the copied log includes all that they cover.
        let end = log.end();
        let read = |base, from, until| segments.groups(base, from, until);
        let copied =
            self.copy_segments(&directory, &segments.bases().into_iter().collect::<Vec<_>>(), end, read);
        drop(pinned);
        log.trim_again();
        copied.map(Some)
    }

    /// Copies a hub whose log is closed. Returns the number of records copied, or `None` if unsynced data may
    /// have been lost, in which case the hub would restart empty anyway.
    pub(super) fn closed_hub(&self, name: &HubName) -> Result<Option<u64>, StoreError> {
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
        meta.copy(self.disk, &directory)?;
        let Some(&last) = bases.last() else {
            if meta.has_segments()? {
                return Err(definite(damaged(&path, "all segments of the log are missing")));
            }
            return Ok(Some(0));
        };
        let open = |base| SealedSegment::open(self.disk, &path, base, true);
        let newest = open(last)?;
        let end = newest.contents().end()?.unwrap_or(last);
        if let Some(mark) = Mark::read(self.source, name)?
            && !meta.is_copy()?
        {
            let checksum_at = |offset| newest.contents().checksum_at(offset);
            mark.check(self.source, name, LogState { epoch: meta.epoch()?, end, checksum_at })?;
        }
        let segment = Cell::new(Some((newest, last)));
        let read = |base, from, until| {
            let opened = match segment.take() {
                Some((opened, of)) if of == base => opened,
                _ => open(base)?,
            };
            let groups = opened.contents().stored_groups(from, until, READ_BYTES_MAX);
            segment.set(Some((opened, base)));
            groups
        };
        self.copy_segments(&directory, &bases, end, read).map(Some)
    }

    /// Copies the log up to `end`, keeping each segment's base offset. Returns the number of records.
    fn copy_segments(
        &self,
        directory: &Path,
        bases: &[Offset],
        end: Offset,
        read: impl Fn(Offset, Offset, Offset) -> Result<Groups, StoreError>,
    ) -> Result<u64, StoreError> {
        let ends = bases.iter().skip(1).copied().chain([end]);
        let first = bases.first().copied().unwrap_or(end);
        for (&base, until) in bases.iter().zip(ends).filter(|(base, _)| **base <= end) {
            let until = until.min(end);
            let next = Cell::new(base);
            let more = || {
                self.check_wanted()?;
                let groups = read(base, next.get(), until)?;
                for (first, stored) in &groups {
                    next.set(self.behind(directory, next.get(), *first, stored)?);
                }
                if groups.is_empty() && next.get() != until {
                    let what =
                        format!("it ends at offset {} and the next begins at {}", next.get().0, until.0);
                    return Err(definite(damaged(&segment::path(directory, base), what)));
                }
                Ok(groups)
            };
            segment::create_whole(self.disk, directory, base, more)?;
            self.sync_file(&segment::path(directory, base))?;
        }
        self.sync_file(&directory.join(META_FILE))?;
        self.sync(directory)?;
        Ok(end.0 - first.0)
    }

    /// Verifies a record batch that must start at `expected`. Returns the offset after its last record.
    fn behind(
        &self,
        directory: &Path,
        expected: Offset,
        first: Offset,
        stored: &[u8],
    ) -> Result<Offset, StoreError> {
        let wrong =
            |what: String| definite(damaged(directory, format!("group at offset {}: {what}", first.0)));
        if first != expected {
            return Err(wrong("it does not follow the one before it".to_owned()));
        }
        let records = group::count(first, stored).map_err(|error| wrong(error.to_string()))?;
        Ok(Offset(first.0 + records))
    }

    fn hub_path(&self, name: &HubName) -> PathBuf {
        self.to.join(HUBS_DIRECTORY).join(name.as_str())
    }

    fn create_hub(&self, name: &HubName) -> Result<PathBuf, StoreError> {
        self.check_wanted()?;
        let path = self.hub_path(name);
        create_directory(&path).map_err(|error| definite(io_cause(&path, &error)))?;
        Ok(path)
    }

    /// Copies a small file with its permissions.
    fn copy_file(&self, from: &Path, to: &Path) -> Result<(), StoreError> {
        let read = fs::read(from).and_then(|bytes| Ok((bytes, fs::metadata(from)?.permissions())));
        let (bytes, permissions) = read.map_err(|error| definite(io_cause(from, &error)))?;
        write_aside(self.disk, to, &bytes).map_err(definite)?;
        fs::set_permissions(to, permissions).map_err(|error| definite(io_cause(to, &error)))
    }

    fn sync_file(&self, path: &Path) -> Result<(), StoreError> {
        let synced = self.disk.open(path).and_then(|file| file.sync());
        synced.map_err(|error| definite(io_cause(path, &error)))
    }

    fn sync(&self, path: &Path) -> Result<(), StoreError> {
        self.disk.sync_directory(path).map_err(|error| definite(io_cause(path, &error)))
    }

    fn check_wanted(&self) -> Result<(), StoreError> {
        let is_given_up = self.is_given_up.load(Ordering::Relaxed);
        if is_given_up { Err(definite(StoreErrorCause::CopyGivenUp)) } else { Ok(()) }
    }

    /// Checks that the target is missing or empty, and outside the source directory. Creates it if it is
    /// missing, and returns true in that case.
    fn check_target(&self) -> Result<bool, StoreError> {
        let bad = |what: &str| {
            let (place, what) = (self.to.display().to_string(), what.to_owned());
            definite(StoreErrorCause::BadTarget { place, what })
        };
        let failed = |error: io::Error| bad(&error.to_string());
        let source = fs::canonicalize(self.source.path()).map_err(failed)?;
        if real_path(&self.to).map_err(failed)?.starts_with(source) {
            return Err(bad("it is within the directory that is to be copied"));
        }
        let is_new = match fs::metadata(&self.to) {
            Ok(found) if !found.is_dir() => return Err(bad("it is no directory")),
            Ok(_) if !directory::entries(&self.to)?.is_empty() => return Err(bad("it is not empty")),
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(failed(error)),
        };
        create_directory(&self.to).map_err(failed)?;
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
        real => real,
    }
}

/// Backs up a data directory that no gateway is using.
pub(super) fn copy_closed(
    disk: &Arc<dyn Disk>,
    source: &DataDirectory,
    to: &Path,
    boot_id: Option<&str>,
    told: impl FnMut(&HubName, HubCopied),
) -> Result<(), StoreError> {
    let is_given_up = AtomicBool::new(false);
    let copy = Copy { disk: &**disk, source, to: to.to_owned(), is_given_up: &is_given_up, boot_id };
    copy.make(|copy, name| copy.closed_hub(name), told)
}
