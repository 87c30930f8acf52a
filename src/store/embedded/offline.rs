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
use super::disk::redb_file::open_overlay;
use super::errors::damaged;
use super::log::OPEN_WRITE_BYTES_MAX;
use super::log::files::{discard_hub, flag_as_backup};
use super::log::high_water::{HighWaterMark, LogState, history_lost};
use super::meta::{META_FILE, MetaContents};
use super::offline_log::OfflineLog;
use super::segments::segment::SealedSegment;
use super::segments::{record_batch, segment};
use super::space::{Priority, SpaceTracker};
use super::{CHECK_CACHE_BYTES, kernel_boot_id};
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
    let space = SpaceTracker::new(Arc::new(SystemDisk), path);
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
    directory: DataDirectory,
}

/// The result of reading and verifying a hub's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubReport {
    /// The log's epoch, or `None` if it cannot be read.
    pub epoch: Option<LogEpoch>,
    /// True if the log may have unsynced writes.
    pub is_unsynced: bool,
    /// True if the hub is a backup, whose first start begins a new epoch.
    pub is_backup: bool,
    /// The readable segments, in offset order.
    pub segments: Vec<SegmentReport>,
    /// The number of checkpoint entries.
    pub checkpoints: u64,
    /// The total size of the checkpoint entries and their keys, in bytes.
    pub checkpoint_bytes: u64,
    /// The size of `meta.redb`, the file that holds the hub's epoch and checkpoint, in bytes.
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

/// The conditions that a hub's segments must meet, according to the flags in its `meta.redb`.
#[derive(Default)]
struct LogRequirements {
    /// True if at least one segment must exist.
    has_segments: bool,
    /// True if the log must reach its high-water mark. False if the next start begins a new epoch anyway,
    /// because the hub is a backup or a reboot may have lost its unsynced writes.
    must_reach_high_water: bool,
}

impl OfflineStore {
    /// Opens and locks an existing data directory.
    ///
    /// # Errors
    /// Fails if the path is not a data directory, is in use, or has an unknown version.
    pub fn open(path: &Path) -> Result<Self> {
        let directory = DataDirectory::open_read_only(path, Arc::new(SystemDisk))?;
        directory.warn_about_unknown_files()?;
        Ok(Self { directory })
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
        let boot_id = kernel_boot_id();
        let backup = Backup {
            disk: &SystemDisk,
            source,
            target,
            is_cancelled,
            boot_id: boot_id.as_deref(),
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
            .map(|base| file_bytes(&segment::path(&path, base)));
        Ok(file_bytes(&path.join(META_FILE)) + segments.sum::<u64>())
    }

    /// Reads a whole hub and verifies every redb page, checkpoint entry, record batch and record. Passes the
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
        let segments = report
            .segments
            .iter()
            .map(|segment| segment.first..segment.end);
        OfflineLog::new(self.directory.hub_path(hub), segments.collect())
    }

    /// Fills `report`. Returns an error for a problem that ends the scan.
    fn scan_into(
        &self,
        hub: &HubName,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<()> {
        let path = self.directory.hub_path(hub);
        report.meta_file_bytes = file_bytes(&path.join(META_FILE));
        if !path.exists() && self.directory.high_water_path(hub).exists() {
            return Err(history_lost(
                &self.directory,
                hub,
                "all files of the hub are missing",
            ));
        }
        let requirements = self
            .read_meta(&path, report, visit)
            .unwrap_or_else(|error| {
                report.problems.push(error.cause);
                LogRequirements::default()
            });
        visit(ScanItem::Progress(report.meta_file_bytes));
        let pages = self.directory.pages(hub);
        for id in pages.list()? {
            report.pages += 1;
            report.page_bytes += file_bytes(&pages.path(id));
        }
        let bases = segment_bases(&path)?;
        if bases.is_empty() && requirements.has_segments {
            return Err(damaged(&path, "all segments of the log are missing"));
        }
        let mut previous_end = None;
        for base in bases {
            if previous_end.is_some_and(|end| end != base) {
                let detail = "the segment does not start where the previous one ends";
                report
                    .problems
                    .push(damaged(&segment::path(&path, base), detail).cause);
            }
            let result = self.read_segment(&path, base, &mut report.problems, visit);
            previous_end = result.as_ref().ok().map(|segment| segment.end);
            match result {
                Ok(segment) => report.segments.push(segment),
                Err(error) => report.problems.push(error.cause),
            }
        }
        if requirements.must_reach_high_water && report.problems.is_empty() {
            self.check_high_water_mark(hub, report)?;
        }
        Ok(())
    }

    /// Fails if the scanned log does not match its high-water mark, which means that history was lost.
    fn check_high_water_mark(&self, hub: &HubName, report: &HubReport) -> Result<()> {
        let Some(mark) = HighWaterMark::read(&self.directory, hub)? else {
            return Ok(());
        };
        let Some(epoch) = report.epoch else {
            return Ok(());
        };
        let (base, end) = report
            .segments
            .last()
            .map(|last| (last.first, last.end))
            .unwrap_or_default();
        let checksum_at = |offset| {
            let segment =
                SealedSegment::open(&SystemDisk, &self.directory.hub_path(hub), base, false)?;
            segment.contents().checksum_at(offset)
        };
        mark.check(
            &self.directory,
            hub,
            LogState {
                epoch,
                end,
                checksum_at,
            },
        )
    }

    /// Verifies `meta.redb`, adds its contents to `report`, and passes its checkpoint entries to `visit`.
    fn read_meta(
        &self,
        directory: &Path,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<LogRequirements> {
        let path = directory.join(META_FILE);
        let database = open_overlay(&SystemDisk, &path, CHECK_CACHE_BYTES, true)?;
        let contents = MetaContents::new(&path, &database);
        report.epoch = Some(contents.epoch()?);
        let unsynced_kernel_boot = contents.unsynced_kernel_boot()?;
        report.is_unsynced = unsynced_kernel_boot.is_some();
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
        let starts_empty =
            unsynced_kernel_boot.is_some() && unsynced_kernel_boot != kernel_boot_id();
        Ok(LogRequirements {
            has_segments: contents.has_segments()?,
            must_reach_high_water: !report.is_backup && !starts_empty,
        })
    }

    /// Verifies the segment whose first offset is `base` and passes its records to `visit`. Damaged record
    /// batches are added to `problems`.
    fn read_segment(
        &self,
        directory: &Path,
        base: Offset,
        problems: &mut Vec<StoreErrorCause>,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<SegmentReport> {
        let file = segment::path(directory, base);
        let file_bytes = file_bytes(&file);
        let segment = SealedSegment::open(&SystemDisk, directory, base, true)?;

        let mut report = SegmentReport {
            file,
            first: base,
            end: base,
            batches: 0,
            record_bytes: 0,
            file_bytes,
        };
        for batch in segment.contents().batches_from(base)? {
            let (first, encoded) = batch?;
            let encoded = encoded.value();
            if first != report.end {
                let detail = format!(
                    "record batch at offset {}: it does not follow the previous one",
                    first.0
                );
                problems.push(damaged(&report.file, detail).cause);
            }
            report.batches += 1;
            let records = match record_batch::split(first, encoded) {
                Ok(records) => records,
                Err(error) => {
                    problems.push(segment::batch_error(&report.file, first, &error).cause);
                    continue;
                }
            };
            let mut offset = first;
            for bytes in records {
                match record_batch::decode_record(offset, bytes) {
                    Ok(record) => visit(ScanItem::Record(offset, Box::new(record))),
                    Err(error) => {
                        problems.push(segment::batch_error(&report.file, first, &error).cause)
                    }
                }
                report.record_bytes += bytes.len() as u64;
                offset.0 += 1;
            }
            report.end = offset;
            visit(ScanItem::Progress(encoded.len() as u64));
        }
        visit(ScanItem::Progress(
            file_bytes.saturating_sub(report.record_bytes),
        ));
        Ok(report)
    }
}

/// Returns the size of a file, or 0 if that can't be read.
fn file_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
