//! Backs up a data directory, even while its hubs are being written.
//!
//! Each hub's backup is crash-consistent: it has the checkpoints from one point in time, the log up to a
//! later one, and every page that these refer to. Different hubs are captured at different times.
//!
//! A gateway that starts from a backup must not continue the sessions in it. They may have received further
//! messages after the backup was made, and the gateway would assign those sequence ids again (R1). So in each
//! hub's copy of `meta`, the file with its checkpoints and epoch, a backup flag is set. It makes the
//! first start begin a new epoch and end the sessions. The secret that signs reconnection tokens is not
//! copied.
//!
//! Damaged records become placeholders, and damaged pages are copied as they are. Only folding the copy tells whether
//! it needs any of them, which is left to the caller.
//!
//! Files are written in this order:
//!
//! 1. The marker file `copying`, and the lock file `lock`.
//! 2. For each hub, `meta` with the backup flag, then `definitions`, the segments and the pages.
//! 3. The self-signed certificate's files, if there are any.
//! 4. `format`, which holds the directory's version and lists the hubs, after which `copying` is removed.
//!
//! A directory that has `copying` but no `format` is an unfinished backup and cannot be opened.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use indicatif::HumanBytes;
use oncewire_core::log::Offset;
use oncewire_protocol::wire::HubName;
use rustix::fs::OFlags;

use super::definitions;
use super::directory::{DataDirectory, HUBS_DIRECTORY, abort_backup, finish_backup, start_backup};
use super::disk::{Disk, Volume, list_entries, write_atomically};
use super::errors::IoResultExt;
use super::frames::FrameWriter;
use super::log::EmbeddedLog;
use super::log::emptied::EmptiedHub;
use super::log::stored_log::StoredLog;
use super::meta::{META_FILE, Snapshot, WriteCache};
use super::pages::PageFiles;
use super::segments::{self, SegmentList};
use super::space::{SpaceTracker, disk_usage};
use crate::no_links;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause, steps};

/// The number of pages that are copied at a time.
const PAGES_PER_WRITE: usize = 16;

/// The result of backing up one hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HubBackupOutcome {
    /// The hub was backed up, with this number of log records.
    Complete(u64),
    /// The copy has only the hub's rules, subscriptions and revocations, as the hub will after its next start.
    Emptied(StoreErrorCause),
    /// The hub was omitted, because it is damaged, has lost history or has an unknown format version.
    Skipped(StoreErrorCause),
}

/// A backup in progress.
pub struct Backup<'a> {
    /// The disk of `target`.
    pub disk: Arc<dyn Disk>,
    /// The data directory to back up.
    pub source: &'a DataDirectory,
    /// The directory that receives the backup. It must be missing or empty.
    pub target: &'a Path,
    /// Set to cancel the backup.
    pub is_cancelled: &'a AtomicBool,
    /// The page cache and the journal that may still have unsynced writes of closed hubs.
    pub cache: &'a WriteCache,
}

impl Backup<'_> {
    /// Runs the backup. `copy_hub` copies one hub, using [`Backup::copy_open_hub`] or
    /// [`Backup::copy_closed_hub`], and returns the outcome, or `None` to leave the hub out.
    /// `on_hub_done` receives the outcome of each hub for which `copy_hub` did not return `None`.
    ///
    /// # Errors
    /// On failure, the partial backup is removed as far as possible. Any remainder cannot be opened.
    pub fn run(
        &self,
        copy_hub: impl FnMut(&HubName) -> Result<Option<HubBackupOutcome>>,
        on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<()> {
        self.check_target()?;
        let directory = BackupDirectory::create(Arc::clone(&self.disk), self.target)?;
        self.check_room(&directory)?;
        let left_out = self.write_files(copy_hub, on_hub_done)?;
        directory.finish(&left_out)
    }

    /// Returns the hubs that had to be skipped.
    fn write_files(
        &self,
        mut copy_hub: impl FnMut(&HubName) -> Result<Option<HubBackupOutcome>>,
        mut on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<Vec<HubName>> {
        use StoreErrorCause::{Damaged, HistoryLost, Unfinished, UnknownVersion};
        let mut left_out = Vec::new();
        for hub in self.source.hubs()? {
            match copy_hub(&hub) {
                Ok(Some(outcome)) => on_hub_done(&hub, outcome),
                Ok(None) => {}
                Err(error)
                    if matches!(
                        error.cause,
                        Damaged { .. }
                            | HistoryLost { .. }
                            | Unfinished { .. }
                            | UnknownVersion { .. }
                    ) =>
                {
                    let path = self.target_hub_path(&hub);
                    if path.exists() {
                        no_links::remove_tree(self.target, &path).with_path(&path)?;
                    }
                    on_hub_done(&hub, HubBackupOutcome::Skipped(error.cause));
                    left_out.push(hub);
                }
                Err(error) => return Err(error),
            }
        }
        for (name, path) in self.source.certificate_files()? {
            self.copy_file(&path, &self.target.join(name))?;
        }
        self.check_not_cancelled()?;
        Ok(left_out)
    }

    /// Copies a hub whose log is open.
    pub fn copy_open_hub(&self, hub: &HubName, log: &EmbeddedLog) -> Result<HubBackupOutcome> {
        let segments_pin = log.files().segments.pin();
        let pages_pin = log.files().pages.pin();
        let result = self.copy_pinned_hub(hub, log);
        drop(pages_pin);
        drop(segments_pin);
        log.retry_trim();
        result.map(HubBackupOutcome::Complete)
    }

    /// Copies an open hub from which no segment or page is removed meanwhile.
    fn copy_pinned_hub(&self, hub: &HubName, log: &EmbeddedLog) -> Result<u64> {
        let files = log.files();
        let snapshot = files.meta.snapshot("")?;
        // Read the log's end after taking the snapshot, so that the copy has every record that it covers.
        self.copy_hub(hub, snapshot, &files.segments, log.end(), &files.pages)
    }

    /// Copies a hub whose log no gateway has open, as its next start would find it. Returns `None`, and copies nothing, if
    /// the hub was being discarded.
    pub fn copy_closed_hub(&self, hub: &HubName) -> Result<Option<HubBackupOutcome>> {
        let disk = self.source.disk();
        if let Some(log) = StoredLog::read(self.source, Arc::clone(disk), hub, self.cache)? {
            let pages = self.source.pages(hub);
            let records =
                self.copy_hub(hub, log.meta.snapshot(""), &log.segments, log.end, &pages)?;
            return Ok(Some(HubBackupOutcome::Complete(records)));
        }
        let path = self.source.hub_path(hub);
        let Some(emptied) = EmptiedHub::read(&**disk, &path)? else {
            return Ok(None);
        };
        let mut state = emptied.state();
        state.is_backup = true;
        let directory = self.create_hub(hub)?;
        emptied.write(&*self.disk, &directory, &state)?;
        definitions::write_copy(&*self.disk, &directory)?;
        Ok(Some(HubBackupOutcome::Emptied(
            EmptiedHub::loss(&path).cause,
        )))
    }

    /// Copies a hub's checkpoints, its records before `end`, and its pages. Returns the number of records.
    fn copy_hub(
        &self,
        hub: &HubName,
        mut snapshot: Snapshot,
        segments: &SegmentList,
        end: Offset,
        pages: &PageFiles,
    ) -> Result<u64> {
        let directory = self.create_hub(hub)?;
        let bases = Vec::from_iter(segments.bases().range(..=end).copied());
        snapshot
            .state
            .set_backup((!bases.is_empty()).then_some(end));
        if let Err(error) = snapshot.copy_to(&*self.disk, &directory.join(META_FILE)) {
            if error.is_damaged() {
                segments.findings.add(error.clone());
            }
            return Err(error);
        }
        definitions::write_copy(&*self.disk, &directory)?;
        for (index, &base) in bases.iter().enumerate() {
            let until = bases.get(index + 1).copied().unwrap_or(end);
            let path = segments::path(&directory, base);
            let fill = |writer: &mut FrameWriter| {
                segments.copy_to(writer, until, || self.check_not_cancelled())
            };
            FrameWriter::create(&*self.disk, &path, [0; 2], base.0, fill)?;
        }
        // A page is written before the record that commits it, so all that the copy refers to exist by now.
        self.copy_pages(pages, &directory)?;
        Ok(bases.first().map_or(0, |first| end.0 - first.0))
    }

    /// Copies all pages durably to `directory`, the hub's directory in the backup.
    fn copy_pages(&self, source: &PageFiles, directory: &Path) -> Result<()> {
        let target = PageFiles::new(Arc::clone(&self.disk), directory);
        for ids in source.list()?.chunks(PAGES_PER_WRITE) {
            self.check_not_cancelled()?;
            let mut pages = Vec::new();
            for &id in ids {
                match source.read(id) {
                    Ok(Some(bytes)) => pages.push((id, bytes)),
                    Err(error) if !error.is_damaged() => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            target.write(&pages)?;
        }
        Ok(())
    }

    fn target_hub_path(&self, hub: &HubName) -> PathBuf {
        self.target.join(HUBS_DIRECTORY).join(hub.as_str())
    }

    /// Creates the hub's directory in the backup, and returns its path. Fails if the backup has been
    /// cancelled.
    fn create_hub(&self, hub: &HubName) -> Result<PathBuf> {
        self.check_not_cancelled()?;
        let path = self.target_hub_path(hub);
        self.disk.create_directory(&path).with_path(&path)?;
        Ok(path)
    }

    /// Copies a small file with its permissions.
    fn copy_file(&self, from: &Path, target: &Path) -> Result<()> {
        let mut file = no_links::open(self.source.path(), from, OFlags::RDONLY).with_path(from)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).with_path(from)?;
        let permissions = file.metadata().with_path(from)?.permissions();
        write_atomically(&*self.disk, target, &bytes)?;
        let copy = no_links::open(self.target, target, OFlags::RDONLY).with_path(target)?;
        copy.set_permissions(permissions).with_path(target)
    }

    fn check_not_cancelled(&self) -> Result<()> {
        steps::reach();
        let is_cancelled = self.is_cancelled.load(Ordering::Relaxed);
        if is_cancelled {
            Err(definite(StoreErrorCause::BackupCancelled))
        } else {
            Ok(())
        }
    }

    /// Checks that the hubs fit into `directory`. On the source's own volume, they must also leave its reserve.
    fn check_room(&self, directory: &BackupDirectory<'_>) -> Result<()> {
        let source = self.source.path();
        let bytes = disk_usage(&source.join(HUBS_DIRECTORY));
        let device = |path: &Path| fs::metadata(path).map(|entry| entry.dev()).with_path(path);
        if device(source)? != device(self.target)? {
            return directory.check_room(bytes);
        }
        let space = SpaceTracker::new(Arc::clone(self.source.disk()), source);
        check_fit(self.target, bytes, space.room_for_copies(0))
    }

    /// Checks that the target is outside the source directory.
    fn check_target(&self) -> Result<()> {
        let unusable_error = |error| bad_target_error(self.target, error);
        let source = fs::canonicalize(self.source.path()).map_err(unusable_error)?;
        let target = real_path(self.target).map_err(unusable_error)?;
        if target.starts_with(source) {
            return Err(bad_target_error(
                self.target,
                "it is inside the data directory",
            ));
        }
        Ok(())
    }
}

/// The directory of a backup that is being written. Unless it is finished, dropping this removes the backup, which would
/// use space that the original may need.
#[derive(Debug)]
pub struct BackupDirectory<'a> {
    disk: Arc<dyn Disk>,
    path: &'a Path,
    /// True if the directory has been created for the backup.
    is_new: bool,
    is_finished: bool,
}

impl<'a> BackupDirectory<'a> {
    /// Starts a backup in `path`, which must be missing or empty.
    pub fn create(disk: Arc<dyn Disk>, path: &'a Path) -> Result<Self> {
        let unusable_error = |error| bad_target_error(path, error);
        let is_new = match fs::metadata(path) {
            Ok(metadata) if !metadata.is_dir() => {
                return Err(bad_target_error(path, "it is not a directory"));
            }
            Ok(_) if !list_entries(&*disk, path)?.is_empty() => {
                return Err(bad_target_error(path, "it is not empty"));
            }
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            Err(error) => return Err(unusable_error(error)),
        };
        disk.create_directory(path).map_err(unusable_error)?;
        let directory = Self {
            disk,
            path,
            is_new,
            is_finished: false,
        };
        start_backup(&*directory.disk, path)?;
        Ok(directory)
    }

    pub fn path(&self) -> &Path {
        self.path
    }

    /// Fails unless the volume has room for `bytes` more.
    pub fn check_room(&self, bytes: u64) -> Result<()> {
        let volume = self.disk.volume(self.path).unwrap_or(Volume::UNLIMITED);
        check_fit(self.path, bytes, volume.available)
    }

    /// Marks the backup as complete. The files of its hubs must be synced. The hubs `left_out` are listed as missing.
    pub fn finish(mut self, left_out: &[HubName]) -> Result<()> {
        self.sync(&self.path.join(HUBS_DIRECTORY))?;
        self.sync(self.path)?;
        finish_backup(&*self.disk, self.path, left_out)?;
        // Make the directory's entry in its parent durable. This comes last, because losing an incomplete backup does no
        // harm.
        if let Some(parent) = self.path.parent() {
            self.sync(parent)?;
        }
        self.is_finished = true;
        Ok(())
    }

    fn sync(&self, path: &Path) -> Result<()> {
        self.disk.sync_directory(path).with_path(path)
    }

    fn remove(&self) -> io::Result<()> {
        abort_backup(&*self.disk, self.path)?;
        if self.is_new {
            fs::remove_dir(self.path)?;
        }
        Ok(())
    }
}

impl Drop for BackupDirectory<'_> {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(error) = self.remove()
        {
            tracing::warn!(to = %self.path.display(), %error, "an incomplete backup could not be removed");
        }
    }
}

fn check_fit(target: &Path, bytes: u64, room: u64) -> Result<()> {
    if bytes <= room {
        return Ok(());
    }
    Err(definite(StoreErrorCause::Full(format!(
        "the backup needs {}, but {} has room for only {}. Free some space, or back up to another volume",
        HumanBytes(bytes),
        target.display(),
        HumanBytes(room)
    ))))
}

fn bad_target_error(target: &Path, detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::BadBackupTarget {
        location: target.display().to_string(),
        detail: detail.to_string(),
    })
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
