//! Offline operations on a data directory that no gateway is using: inspection, backup, hub removal and
//! starting a new epoch.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use oncewire_protocol::log::{LogEpoch, Offset, Record};
use oncewire_protocol::wire::HubName;

use super::backup::{Backup, HubBackupOutcome};
use super::directory::{DataDirectory, segment_bases};
use super::disk::SystemDisk;
use super::errors::damaged;
use super::journal::{OverlayDisk, StoredJournal};
use super::log::OPEN_WRITE_BYTES_MAX;
use super::log::files::{StoredLog, check_has_meta, discard_hub, flag_as_backup};
use super::meta::{META_FILE, StoredMeta, WriteCache};
use super::offline_log::OfflineLog;
use super::segments::{self, SegmentList};
use super::space::{Priority, SpaceTracker};
use super::{kernel_boot_id, record_batch};
use crate::store::error::Result;
use crate::store::{Checkpoint, StoreErrorCause};

/// Gives the hub that `hub_filter` names, or all hubs if it is `None`, a new epoch, so that earlier sessions
/// cannot be resumed (R12). Returns the affected hubs. Use this after restoring a backup that this store did
/// not create, such as a disk snapshot.
///
/// If `keep_data` is false, the logs, checkpoints and pages are discarded. If it is true, they are kept, and
/// the next start begins the new epoch and ends the sessions.
///
/// # Errors
/// Fails if the directory is in use, has an unknown version or is not writable, or if the hub does not exist.
/// Some hubs may already have been processed. It is safe to retry.
pub fn new_epoch(
    path: &Path,
    hub_filter: Option<&HubName>,
    keep_data: bool,
) -> Result<Vec<HubName>> {
    let directory = open_for_writing(path)?;
    let hubs = directory.select_hubs(hub_filter)?;
    let renew_hub = if keep_data {
        flag_as_backup
    } else {
        discard_hub
    };
    let space = Arc::new(SpaceTracker::new(Arc::new(SystemDisk), path));
    for hub in &hubs {
        let _claim = space.claim(Priority::Essential, OPEN_WRITE_BYTES_MAX)?;
        renew_hub(&directory, hub, &space)?;
    }
    Ok(hubs)
}

/// Removes a hub with all its sessions, messages and other state, even if it is damaged.
///
/// # Errors
/// Fails if the directory is in use, has an unknown version or is not writable, or if the hub does not exist.
pub fn remove_hub(path: &Path, hub: &HubName) -> Result<()> {
    let directory = open_for_writing(path)?;
    directory.select_hubs(Some(hub))?;
    directory.remove_hub(hub)
}

/// Opens an existing data directory for writing. It must not create one, or a mistyped path would appear to
/// succeed.
fn open_for_writing(path: &Path) -> Result<DataDirectory> {
    drop(DataDirectory::open_read_only(path, Arc::new(SystemDisk))?);
    let directory = DataDirectory::open(path, Arc::new(SystemDisk))?;
    directory.warn_about_unknown_files()?;
    Ok(directory)
}

/// A read-only view of a data directory. It holds the directory's lock, which keeps writers out.
#[derive(Debug)]
pub struct OfflineStore {
    /// Its disk shows the segments as they will be after the journal is replayed.
    directory: DataDirectory,
    cache: WriteCache,
}

/// The result of reading and verifying a hub's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubReport {
    /// The log's epoch, or `None` if it cannot be read.
    pub epoch: Option<LogEpoch>,
    /// True if the log may have writes that a power failure would lose.
    pub is_unsynced: bool,
    /// True if the hub is a backup, whose first start begins a new epoch.
    pub is_backup: bool,
    /// The readable segments, in offset order.
    pub segments: Vec<SegmentReport>,
    /// The number of checkpoint entries.
    pub checkpoints: u64,
    /// The total size of the checkpoint entries and their keys, in bytes.
    pub checkpoint_bytes: u64,
    /// The size of `meta`, the file that holds the hub's epoch and checkpoint, in bytes.
    pub meta_file_bytes: u64,
    /// The number of pages. The store does not verify their content.
    pub pages: u64,
    /// The total size of the pages, in bytes.
    pub page_bytes: u64,
    /// All problems found, each with its file and location.
    pub problems: Vec<StoreErrorCause>,
}

/// Statistics of one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// The path of the segment's file.
    pub file: PathBuf,
    /// The offset of its first record.
    pub first: Offset,
    /// The offset after its last record.
    pub end: Offset,
    /// The number of record batches.
    pub batches: u64,
    /// The total size of the encoded records, in bytes.
    pub record_bytes: u64,
    /// The size of the file, in bytes.
    pub file_bytes: u64,
}

/// An item passed to the visitor of `OfflineStore::scan`. Checkpoint entries come before records.
#[derive(Debug)]
pub enum ScanItem<'a> {
    /// A checkpoint entry and its key, in key order.
    Checkpoint(&'a str, Checkpoint),
    /// A record and its offset, in offset order.
    Record(Offset, Box<Record>),
    /// The number of bytes read since the last `Progress`. The sum approximates [`OfflineStore::file_bytes`].
    Progress(u64),
}

impl OfflineStore {
    /// Opens and locks an existing data directory.
    ///
    /// # Errors
    /// Fails if the path is not a data directory, is in use, or has an unknown version.
    pub fn open(path: &Path) -> Result<Self> {
        let mut directory = DataDirectory::open_read_only(path, Arc::new(SystemDisk))?;
        directory.warn_about_unknown_files()?;
        let journal = StoredJournal::read(&directory)?;
        let cache = WriteCache {
            boot_id: kernel_boot_id(),
            journal_id: journal.id,
        };
        directory.set_disk(Arc::new(OverlayDisk::new(Arc::new(SystemDisk), journal)));
        Ok(Self { directory, cache })
    }

    /// Returns a list of only the hub that `hub_filter` names, or of all hubs if it is `None`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or the named hub does not exist.
    pub fn hubs(&self, hub_filter: Option<&HubName>) -> Result<Vec<HubName>> {
        self.directory.select_hubs(hub_filter)
    }

    /// Backs up the data directory to `target`, which must be empty or not exist. `on_hub_done` receives each
    /// hub's result. A hub is left out without a result if a reboot may have lost its unsynced writes.
    ///
    /// # Errors
    /// Fails on an I/O error or an unsuitable target. The partial backup is removed.
    pub fn back_up(
        &self,
        target: &Path,
        on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<()> {
        let source = &self.directory;
        let is_cancelled = &AtomicBool::new(false);
        let backup = Backup {
            disk: &SystemDisk,
            source,
            target,
            is_cancelled,
            cache: &self.cache,
        };
        backup.run(|hub| backup.copy_closed_hub(hub), on_hub_done)
    }

    /// Returns the total size of the files that [`Self::scan`] reads for a hub, in bytes.
    ///
    /// # Errors
    /// Fails if the hub's directory cannot be read.
    pub fn file_bytes(&self, hub: &HubName) -> Result<u64> {
        let path = self.directory.hub_path(hub);
        let segments = segment_bases(&path)?
            .into_iter()
            .map(|base| file_bytes(&segments::path(&path, base)));
        Ok(file_bytes(&path.join(META_FILE)) + segments.sum::<u64>())
    }

    /// Reads a whole hub and verifies every checkpoint entry, record batch and record. Passes the
    /// checkpoint entries, the records and the progress to `visit`. Damage is added to the report, and
    /// reading continues where possible.
    pub fn scan(&self, hub: &HubName, mut visit: impl FnMut(ScanItem<'_>)) -> HubReport {
        let mut report = HubReport::default();
        if let Err(error) = self.scan_into(hub, &mut report, &mut visit) {
            report.problems.push(error.cause);
        }
        report
    }

    /// Returns a hub's log, from which the hub can be restored. `report` is the result of [`Self::scan`], and
    /// must have an epoch. If it lists problems, reads may fail.
    pub fn log(&self, hub: &HubName, report: &HubReport) -> OfflineLog {
        let disk = Arc::clone(self.directory.disk());
        let bases = report.segments.iter().map(|segment| segment.first);
        let end = report.segments.last().map_or(Offset(0), |last| last.end);
        OfflineLog::new(disk, self.directory.hub_path(hub), bases, end)
    }

    /// Fills `report`. Returns an error for a problem that ends the scan.
    fn scan_into(
        &self,
        hub: &HubName,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<()> {
        let disk = self.directory.disk();
        let path = self.directory.hub_path(hub);
        report.meta_file_bytes = file_bytes(&path.join(META_FILE));
        let outcome = check_has_meta(&self.directory, hub);
        if let Err(error) = outcome.and_then(|()| self.read_meta(&path, report, visit)) {
            report.problems.push(error.cause);
        }
        visit(ScanItem::Progress(report.meta_file_bytes));
        let pages = self.directory.pages(hub);
        for id in pages.list()? {
            report.pages += 1;
            report.page_bytes += file_bytes(&pages.path(id));
        }
        let bases = segment_bases(&path)?;
        let list = SegmentList::new(Arc::clone(disk), &path, bases.iter().copied());
        for &base in &bases {
            let problem_count = report.problems.len();
            let segment = read_segment(&list, &path, base, &mut report.problems, visit);
            if let Some(&next) = bases.range(base..).nth(1)
                && segment.end != next
                && report.problems.len() == problem_count
            {
                let next = segments::path(&path, next);
                let end = segment.end.0;
                let detail = format!("it ends at offset {end}, but {} follows", next.display());
                report.problems.push(damaged(&segment.file, detail).cause);
            }
            report.segments.push(segment);
        }
        if report.problems.is_empty() {
            // The files are intact. Check as a gateway would that they fit together and have lost nothing.
            StoredLog::read(&self.directory, Arc::clone(disk), hub, &self.cache)?;
        }
        Ok(())
    }

    /// Verifies `meta`, adds its contents to `report`, and passes its checkpoint entries to `visit`.
    fn read_meta(
        &self,
        directory: &Path,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<()> {
        let snapshot = StoredMeta::read(&**self.directory.disk(), directory)?.snapshot("");
        let state = &snapshot.state;
        report.epoch = Some(LogEpoch(state.epoch));
        report.is_unsynced = matches!(&state.unsynced, Some(cache) if cache.journal_id.is_none());
        report.is_backup = state.is_backup;
        for entry in snapshot.into_entries() {
            let (key, checkpoint) = entry?;
            report.checkpoints += 1;
            report.checkpoint_bytes += (key.len() + checkpoint.bytes.len()) as u64;
            visit(ScanItem::Checkpoint(&key, checkpoint));
        }
        Ok(())
    }
}

/// Verifies the segment whose first offset is `base` and passes its records to `visit`, up to any damage.
/// That is added to `problems`.
fn read_segment(
    list: &SegmentList,
    directory: &Path,
    base: Offset,
    problems: &mut Vec<StoreErrorCause>,
    visit: &mut impl FnMut(ScanItem<'_>),
) -> SegmentReport {
    let file = segments::path(directory, base);
    let mut report = SegmentReport {
        file_bytes: file_bytes(&file),
        file,
        first: base,
        end: base,
        batches: 0,
        record_bytes: 0,
    };
    let mut unread_bytes = report.file_bytes;
    let outcome = list.scan(base, |batch| {
        match record_batch::decode(&report.file, &batch, base) {
            Ok(records) => {
                for (offset, record) in records {
                    let record = Box::new(Arc::unwrap_or_clone(record));
                    visit(ScanItem::Record(offset, record));
                }
            }
            Err(error) => problems.push(error.cause),
        }
        let length_bytes = batch.count as usize * record_batch::LENGTH_BYTES;
        report.record_bytes += batch.payload().len().saturating_sub(length_bytes) as u64;
        report.batches += 1;
        report.end = Offset(batch.end().number);
        unread_bytes = unread_bytes.saturating_sub(batch.bytes.len() as u64);
        visit(ScanItem::Progress(batch.bytes.len() as u64));
    });
    if let Err(error) = outcome {
        problems.push(error.cause);
    }
    visit(ScanItem::Progress(unread_bytes));
    report
}

/// Returns the size of a file, or 0 if that can't be read.
fn file_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
