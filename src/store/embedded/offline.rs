//! Offline operations on a data directory that no gateway is using: inspection, backup, hub removal and
//! starting a new epoch.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_protocol::log::{LogEpoch, Offset, Record};
use oncewire_protocol::wire::HubName;

use super::backup::{HubBackupOutcome, back_up_offline};
use super::directory::{DataDirectory, segment_bases};
use super::disk::redb_file::{damaged, open_overlay};
use super::disk::{Disk, SystemDisk};
use super::log::high_water::{HighWaterMark, LogState, history_lost};
use super::log::{OPEN_WRITE_BYTES_MAX, discard_hub, flag_as_backup};
use super::meta::{META_FILE, MetaContents};
use super::segments::record_batch;
use super::segments::segment::{self, SealedSegment};
use super::space::{Priority, SpaceTracker};
use super::{CHECK_CACHE_BYTES, kernel_boot_id};
use crate::store::{Checkpoint, StoreError, StoreErrorCause};

/// Gives the hub `hub_filter`, or all hubs, a new epoch, so that earlier sessions cannot be resumed (R12). Returns
/// the affected hubs. Use this after restoring a backup that this store did not create, such as a disk
/// snapshot.
///
/// If `keep_data` is false, the logs and checkpoints are discarded. If it is true, the hubs' data is kept, and the
/// next start begins the new epoch and ends the sessions.
///
/// # Errors
/// Fails if the directory is in use, has an unknown version or is not writable, or if the hub does not exist.
/// Some hubs may already have been processed. It is safe to retry.
pub fn new_epoch(
    path: &Path,
    hub_filter: Option<&HubName>,
    keep_data: bool,
) -> Result<Vec<HubName>, StoreError> {
    let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
    let directory = open_for_writing(path, &disk)?;
    let hubs = directory.select_hubs(hub_filter)?;
    let renew_hub = if keep_data { flag_as_backup } else { discard_hub };
    let space = SpaceTracker::new(disk, path);
    for hub in &hubs {
        let _claim = space.claim(Priority::Essential, OPEN_WRITE_BYTES_MAX)?;
        renew_hub(&directory, hub)?;
    }
    Ok(hubs)
}

/// Removes a hub with all its sessions, messages and other state, even if it is damaged.
///
/// # Errors
/// Fails if the directory is in use, has an unknown version or is not writable, or if the hub does not exist.
pub fn remove_hub(path: &Path, hub: &HubName) -> Result<(), StoreError> {
    let directory = open_for_writing(path, &(Arc::new(SystemDisk) as Arc<dyn Disk>))?;
    directory.select_hubs(Some(hub))?;
    directory.remove_hub(hub)
}

/// Opens an existing data directory for writing. It must not create one, or a mistyped path would appear to
/// succeed.
fn open_for_writing(path: &Path, disk: &Arc<dyn Disk>) -> Result<DataDirectory, StoreError> {
    drop(DataDirectory::open_read_only(path, Arc::clone(disk))?);
    let directory = DataDirectory::open(path, Arc::clone(disk))?;
    directory.warn_about_unknown_files()?;
    Ok(directory)
}

/// A read-only view of a data directory. It holds the directory's lock, which keeps writers out.
#[derive(Debug)]
pub struct OfflineStore {
    directory: DataDirectory,
    disk: Arc<dyn Disk>,
}

/// The result of reading and verifying a hub's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubReport {
    /// The log's epoch, or `None` if it cannot be read.
    pub epoch: Option<LogEpoch>,
    /// True if the log may have unsynced writes.
    pub is_unsynced: bool,
    /// True if the hub is a backup, whose first start begins a new epoch.
    pub is_backup: bool,
    /// The readable segments, in offset order.
    pub segments: Vec<SegmentReport>,
    /// The number of checkpoints.
    pub checkpoints: u64,
    /// The total size of the checkpoints and their keys, in bytes.
    pub checkpoint_bytes: u64,
    /// The size of `meta.redb`, in bytes.
    pub meta_file_bytes: u64,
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

/// An item passed to the visitor of `OfflineStore::scan`. Checkpoints come before records.
#[derive(Debug)]
pub enum ScanItem<'a> {
    /// A checkpoint and its key, in key order.
    Checkpoint(&'a str, Checkpoint),
    /// A record and its offset, in offset order.
    Record(Offset, Box<Record>),
    /// The number of bytes read since the last `Progress`. The sum approximates [`OfflineStore::file_bytes`].
    Progress(u64),
}

/// The requirements that `meta.redb` places on its log.
#[derive(Default)]
struct LogRequirements {
    has_segments: bool,
    /// True if the log must reach its high-water mark. False if the next start begins a new epoch anyway.
    must_reach_high_water: bool,
}

impl OfflineStore {
    /// Opens and locks an existing data directory.
    ///
    /// # Errors
    /// Fails if the path is not a data directory, is in use, or has an unknown version.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
        let directory = DataDirectory::open_read_only(path, Arc::clone(&disk))?;
        directory.warn_about_unknown_files()?;
        Ok(Self { directory, disk })
    }

    /// Returns the hub `hub_filter`, or all hubs if it is `None`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or the named hub does not exist.
    pub fn hubs(&self, hub_filter: Option<&HubName>) -> Result<Vec<HubName>, StoreError> {
        self.directory.select_hubs(hub_filter)
    }

    /// Backs up the data directory to `target`, which must be empty or not exist. `on_hub_done` receives each hub's
    /// result.
    ///
    /// # Errors
    /// Fails on an I/O error or an unsuitable target. The partial backup is removed.
    pub fn back_up(
        &self,
        target: &Path,
        on_hub_done: impl FnMut(&HubName, HubBackupOutcome),
    ) -> Result<(), StoreError> {
        back_up_offline(&self.disk, &self.directory, target, kernel_boot_id().as_deref(), on_hub_done)
    }

    /// Returns the total size of a hub's files, in bytes.
    ///
    /// # Errors
    /// Fails if the hub's directory cannot be read.
    pub fn file_bytes(&self, hub: &HubName) -> Result<u64, StoreError> {
        let path = self.directory.hub_path(hub);
        let segments = segment_bases(&path)?.into_iter().map(|base| file_bytes(&segment::path(&path, base)));
        Ok(file_bytes(&path.join(META_FILE)) + segments.sum::<u64>())
    }

    /// Reads a whole hub and verifies every page, checkpoint, record batch and record. Damage is added to the
    /// report, and reading continues after it.
    pub fn scan(&self, hub: &HubName, mut visit: impl FnMut(ScanItem<'_>)) -> HubReport {
        let path = self.directory.hub_path(hub);
        let mut report = HubReport {
            epoch: None,
            is_unsynced: false,
            is_backup: false,
            segments: Vec::new(),
            checkpoints: 0,
            checkpoint_bytes: 0,
            meta_file_bytes: file_bytes(&path.join(META_FILE)),
            problems: Vec::new(),
        };
        if !path.exists() && self.directory.high_water_path(hub).exists() {
            report
                .problems
                .push(history_lost(&self.directory, hub, "all files of the hub are missing").cause);
            return report;
        }
        let requirements = self.read_meta(&path, &mut report, &mut visit).unwrap_or_else(|error| {
            report.problems.push(error.cause);
            LogRequirements::default()
        });
        visit(ScanItem::Progress(report.meta_file_bytes));
        let bases = match segment_bases(&path) {
            Ok(bases) => bases,
            Err(error) => {
                report.problems.push(error.cause);
                return report;
            }
        };
        if bases.is_empty() && requirements.has_segments {
            report.problems.push(damaged(&path, "all segments of the log are missing"));
        }
        let mut end = None;
        for base in bases {
            let file = segment::path(&path, base);
            if end.is_some_and(|end| end != base) {
                let detail = "it does not begin where the segment before it ends";
                report.problems.push(damaged(&file, detail));
            }
            let result = self.read_segment(&path, base, &mut report.problems, &mut visit);
            end = match result {
                Ok(segment) => {
                    let end = segment.end;
                    report.segments.push(segment);
                    Some(end)
                }
                Err(error) => {
                    report.problems.push(error.cause);
                    None
                }
            };
        }
        if requirements.must_reach_high_water
            && report.problems.is_empty()
            && let Err(error) = self.check_high_water_mark(hub, &report)
        {
            report.problems.push(error.cause);
        }
        report
    }

    fn check_high_water_mark(&self, hub: &HubName, report: &HubReport) -> Result<(), StoreError> {
        let (Some(mark), Some(epoch)) = (HighWaterMark::read(&self.directory, hub)?, report.epoch) else {
            return Ok(());
        };
        let (base, end) = report.segments.last().map(|last| (last.first, last.end)).unwrap_or_default();
        let checksum_at = |offset| {
            let segment = SealedSegment::open(&*self.disk, &self.directory.hub_path(hub), base, false)?;
            segment.contents().checksum_at(offset)
        };
        mark.check(&self.directory, hub, LogState { epoch, end, checksum_at })
    }

    fn read_meta(
        &self,
        directory: &Path,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<LogRequirements, StoreError> {
        let path = directory.join(META_FILE);
        let database = open_overlay(&*self.disk, &path, CHECK_CACHE_BYTES, true)?;
        let contents = MetaContents::new(&path, &database);
        report.epoch = Some(contents.epoch()?);
        let unsynced_boot = contents.unsynced_boot()?;
        report.is_unsynced = unsynced_boot.is_some();
        report.is_backup = contents.is_backup()?;
        contents.scan_checkpoints("", |key, encoded| {
            report.checkpoints += 1;
            report.checkpoint_bytes += (key.len() + encoded.len()) as u64;
            match contents.decode(key, encoded) {
                Ok(checkpoint) => visit(ScanItem::Checkpoint(key, checkpoint)),
                Err(error) => report.problems.push(error.cause),
            }
            Ok(true)
        })?;
        let starts_empty = unsynced_boot.is_some() && unsynced_boot != kernel_boot_id();
        Ok(LogRequirements {
            has_segments: contents.has_segments()?,
            must_reach_high_water: !report.is_backup && !starts_empty,
        })
    }

    fn read_segment(
        &self,
        directory: &Path,
        base: Offset,
        problems: &mut Vec<StoreErrorCause>,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<SegmentReport, StoreError> {
        let file = segment::path(directory, base);
        let file_bytes = file_bytes(&file);
        let segment = SealedSegment::open(&*self.disk, directory, base, true)?;
        let contents = segment.contents();
        let mut report =
            SegmentReport { file, first: base, end: base, batches: 0, record_bytes: 0, file_bytes };
        contents.visit_batches(base, |first, encoded| {
            if first != report.end {
                let detail = format!("the group at offset {} does not follow the one before it", first.0);
                problems.push(damaged(&report.file, detail));
            }
            report.batches += 1;
            let records = match record_batch::split(first, encoded) {
                Ok(records) => records,
                Err(error) => {
                    problems.push(contents.damaged_batch(first, &error));
                    return Ok(ControlFlow::Continue(()));
                }
            };
            let mut offset = first;
            for bytes in records {
                match record_batch::decode_record(offset, bytes) {
                    Ok(record) => visit(ScanItem::Record(offset, Box::new(record))),
                    Err(error) => problems.push(contents.damaged_batch(first, &error)),
                }
                report.record_bytes += bytes.len() as u64;
                offset.0 += 1;
            }
            report.end = offset;
            visit(ScanItem::Progress(encoded.len() as u64));
            Ok(ControlFlow::Continue(()))
        })?;
        visit(ScanItem::Progress(file_bytes.saturating_sub(report.record_bytes)));
        Ok(report)
    }
}

fn file_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
