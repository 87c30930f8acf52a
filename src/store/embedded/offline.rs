//! Offline operations on a data directory that no gateway is using: inspection, backup and hub removal.
//! `repair.rs` adds the writes of a repair.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use oncewire_core::hub::PAGE_OVERHEAD_BYTES;
use oncewire_core::log::{CheckpointKey, LogEpoch, Offset, Record};
use oncewire_protocol::wire::HubName;

use super::backup::{Backup, HubBackupOutcome};
use super::definitions;
use super::directory::{DataDirectory, HUBS_DIRECTORY, file_bytes, segment_bases};
use super::disk::SystemDisk;
use super::journal::{OverlayDisk, StoredJournal};
use super::log::emptied::EmptiedHub;
use super::log::stored_log::{
    LastSegment, StoredLog, check_has_meta, expected_bases, has_lost_cache, reached_offset,
    read_mark,
};
use super::meta::{META_FILE, State, StoredMeta, WriteCache};
use super::offline_log::OfflineLog;
use super::segments::{self, SegmentList};
use super::{kernel_boot_id, record_batch};
use crate::store::error::Result;
use crate::store::{Checkpoint, StoreError, StoreErrorCause};

/// Removes a hub with all its sessions, messages and other state, even if it is damaged.
///
/// # Errors
/// Fails if the directory is in use, has an unknown version or is not writable, or if the hub does not exist.
pub fn remove_hub(path: &Path, hub: &HubName) -> Result<()> {
    // `open` alone would create the directory, so that a mistyped path would appear to succeed.
    drop(DataDirectory::open_read_only(
        path,
        Arc::new(SystemDisk::new(path)),
    )?);
    let mut directory = DataDirectory::open(path, Arc::new(SystemDisk::new(path)))?;
    directory.warn_about_unknown_files()?;
    directory.select_hubs(Some(hub))?;
    directory.remove_hub(hub)?;
    directory.unlist_hub(hub)?;
    let mut restoring = directory.take_restoring();
    if restoring.remove(hub).is_some() {
        directory.write_restoring(&restoring)?;
    }
    Ok(())
}

/// Returns true if `path` is a data directory with hubs. Takes no lock, and returns false if it can't be read.
pub fn has_hubs(path: &Path) -> bool {
    let entries = fs::read_dir(path.join(HUBS_DIRECTORY));
    let mut hubs = entries.into_iter().flatten().flatten();
    hubs.any(|hub| hub.path().join(META_FILE).exists())
}

/// A data directory that no gateway is using. It holds the directory's lock, which keeps writers out.
#[derive(Debug)]
pub struct OfflineStore {
    /// Its disk shows the segments as they will be after the journal is replayed.
    pub(super) directory: DataDirectory,
    pub(super) cache: WriteCache,
}

/// The result of reading and verifying a hub's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubReport {
    /// The log's epoch, or `None` if it cannot be read.
    pub epoch: Option<LogEpoch>,
    /// The epoch in the high-water mark, if a gateway can't open the hub and the mark is intact.
    pub marked_epoch: Option<LogEpoch>,
    /// True if the log may have writes that a power failure would lose.
    pub is_unsynced: bool,
    /// True if the hub is a backup or has been repaired, so that its next start begins a new epoch.
    pub is_backup: bool,
    /// The readable segments, in offset order.
    pub segments: Vec<SegmentReport>,
    /// The number of checkpoint entries.
    pub checkpoints: u64,
    /// The total size of the checkpoint entries and their keys, in bytes.
    pub checkpoint_bytes: u64,
    /// The size of `meta`, the file that holds the hub's epoch and checkpoint, in bytes.
    pub meta_file_bytes: u64,
    /// The part of `checkpoint_bytes` that `definitions`, the second copy of its definitions, repeats.
    pub definition_bytes: u64,
    /// The reason why that copy can't be read. It is not among the `problems`, because the next start replaces the copy.
    pub copy_problem: Option<StoreErrorCause>,
    /// The number of pages. The store does not verify their content.
    pub pages: u64,
    /// The total size of the pages, in bytes.
    pub page_bytes: u64,
    /// All problems found, each with its file and location.
    pub problems: Vec<StoreErrorCause>,
    /// True if something could not be read although it may be intact, as after an I/O error or in an unknown format.
    pub has_unread_data: bool,
    /// True if the problems don't keep a gateway from opening the files.
    pub can_open: bool,
    /// True if no checkpoint entry is lost.
    pub is_checkpoint_whole: bool,
    /// If a gateway can't open the hub, the offset after the last record that its definitions are known to have covered.
    pub defined_end: Offset,
    /// The offset after the last record, counting those that are known to be lost. If an unknown number may be lost at
    /// the end, it counts one.
    pub end: Offset,
}

impl HubReport {
    /// Returns the offset of the first segment, or `end` if there is none.
    pub fn first(&self) -> Offset {
        self.segments
            .first()
            .map_or(self.end, |segment| segment.first)
    }

    /// Returns the offset at which the last segment ends, or 0 if there is none.
    pub fn stored_end(&self) -> Offset {
        self.segments.last().map_or(Offset(0), |last| last.end)
    }

    /// Returns the number of intact records.
    pub fn records(&self) -> u64 {
        self.segments.iter().map(|segment| segment.records).sum()
    }

    /// Returns the number of records from `first` to `end` that are lost, by new damage or before an earlier repair.
    pub fn lost_records(&self) -> u64 {
        (self.end.0 - self.first().0).saturating_sub(self.records())
    }

    /// Returns an upper estimate of the space that a copy of the hub takes, in bytes.
    pub fn copy_bytes(&self) -> u64 {
        /// The most that a file, or the frame of a batch or of a checkpoint entry, adds to its content.
        const FILE_BYTES: u64 = PAGE_OVERHEAD_BYTES;
        const FRAME_BYTES: u64 = 64;
        let mut bytes = self.page_bytes + self.pages * FILE_BYTES;
        // The checkpoint is replaced after it has been copied.
        bytes += 2 * (FILE_BYTES + self.checkpoint_bytes + self.checkpoints * FRAME_BYTES);
        bytes += FILE_BYTES + self.definition_bytes;
        for segment in &self.segments {
            bytes += FILE_BYTES + segment.record_bytes + segment.batches * FRAME_BYTES;
            bytes += segment.records * record_batch::LENGTH_BYTES as u64;
        }
        bytes
    }

    fn add_problem(&mut self, error: StoreError) {
        self.has_unread_data |= !error.is_damaged() && !error.is_history_lost();
        if !self.problems.contains(&error.cause) {
            self.problems.push(error.cause);
        }
    }
}

/// Statistics of one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentReport {
    /// The path of the segment's file.
    pub file: PathBuf,
    /// The offset of its first record.
    pub first: Offset,
    /// The offset after its last intact record or placeholder.
    pub end: Offset,
    /// The number of intact records.
    pub records: u64,
    /// True if bytes before `end` are damaged.
    pub is_damaged: bool,
    /// The number of record batches.
    pub batches: u64,
    /// The total size of the encoded records, in bytes.
    pub record_bytes: u64,
    /// The size of the file, in bytes.
    pub file_bytes: u64,
}

/// An item passed to the visitor of `OfflineStore::scan`. The entries of `meta` come before the records. If it has lost
/// any, those of the second copy of the definitions come last.
#[derive(Debug)]
pub enum ScanItem<'a> {
    /// A checkpoint entry and its key, in key order. A later one with the same key takes its place.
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
        Self::new(DataDirectory::open_read_only(
            path,
            Arc::new(SystemDisk::new(path)),
        )?)
    }

    /// Like `open`, but accepts a directory whose `format` is damaged or missing.
    ///
    /// # Errors
    /// Fails as `open` does otherwise.
    pub fn open_damaged(path: &Path) -> Result<Self> {
        Self::new(DataDirectory::open_damaged(
            path,
            Arc::new(SystemDisk::new(path)),
        )?)
    }

    pub(super) fn new(mut directory: DataDirectory) -> Result<Self> {
        directory.warn_about_unknown_files()?;
        let journal = StoredJournal::read(&directory)?;
        let cache = WriteCache {
            boot_id: kernel_boot_id(),
            journal_id: journal.id,
        };
        let disk = Arc::clone(directory.disk());
        directory.set_disk(Arc::new(OverlayDisk::new(disk, journal)));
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
    /// hub's result.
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
            disk: Arc::new(SystemDisk::new(target)),
            source,
            target,
            is_cancelled,
            cache: &self.cache,
        };
        backup.run(|hub| backup.copy_closed_hub(hub), on_hub_done)
    }

    /// Checks that a hub has files for a repair to work on.
    ///
    /// # Errors
    /// Fails if a restore of the hub is unfinished, or if the directory is a backup that lacks all of it.
    pub fn check_repairable(&self, hub: &HubName) -> Result<()> {
        self.directory.check_repairable(hub)
    }

    /// Returns the directory that has a hub's files.
    pub fn hub_path(&self, hub: &HubName) -> PathBuf {
        self.directory.hub_path(hub)
    }

    /// Returns the total size of the files that [`Self::scan`] reads for a hub, in bytes.
    ///
    /// # Errors
    /// Fails if the hub's directory cannot be read.
    pub fn file_bytes(&self, hub: &HubName) -> Result<u64> {
        let path = self.directory.hub_path(hub);
        let segments = segment_bases(&**self.directory.disk(), &path)?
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
            report.add_problem(error);
            report.has_unread_data = true;
        }
        report
    }

    /// Returns a hub's log, from which the hub can be restored. `report` is the result of [`Self::scan`], and
    /// must have an epoch. If it lists problems, reads may fail.
    pub fn log(&self, hub: &HubName, report: &HubReport) -> OfflineLog {
        let disk = Arc::clone(self.directory.disk());
        let bases = report.segments.iter().map(|segment| segment.first);
        let end = if report.can_open {
            report.end
        } else {
            report.stored_end()
        };
        OfflineLog::new(disk, self.directory.hub_path(hub), bases, end)
    }

    /// Fills `report`. Returns an error for a problem that ends the scan.
    fn scan_into(
        &self,
        hub: &HubName,
        report: &mut HubReport,
        visit: &mut impl FnMut(ScanItem<'_>),
    ) -> Result<()> {
        self.directory.check_repairable(hub)?;
        let disk = self.directory.disk();
        let path = self.directory.hub_path(hub);
        report.meta_file_bytes = file_bytes(&path.join(META_FILE));
        let outcome = check_has_meta(&self.directory, hub)
            .and_then(|()| StoredMeta::read_intact(&**disk, &path));
        let meta = outcome.map_err(|error| report.add_problem(error)).ok();
        if let Some(meta) = &meta {
            read_meta(meta, report, visit)?;
        }
        let copy = definitions::read_copy(&**disk, &path).unwrap_or_else(|error| {
            report.copy_problem = Some(error.cause);
            None
        });
        visit(ScanItem::Progress(report.meta_file_bytes));
        let pages = self.directory.pages(hub);
        for id in pages.list()? {
            report.pages += 1;
            report.page_bytes += file_bytes(&pages.path(id));
        }
        let state = meta
            .as_ref()
            .map_or_else(State::new, |meta| meta.state.clone());
        let bases = expected_bases(&**disk, &path, read_mark(&self.directory, hub, &state)?)?;
        let list = SegmentList::new(Arc::clone(disk), &path, bases.iter().copied());
        for &base in &bases {
            let next_base = bases.range(base..).nth(1).copied();
            read_segment(&list, &path, base, next_base, report, visit);
        }
        // Check as a gateway would that the files fit together and have lost nothing that it needs.
        match StoredLog::read(&self.directory, Arc::clone(disk), hub, &self.cache) {
            Ok(Some(log)) => {
                report.can_open = true;
                report.end = log.end;
                for damage in log.segments.findings.subscribe().borrow().iter() {
                    report.add_problem(damage.clone());
                }
                return Ok(());
            }
            Ok(None) => match EmptiedHub::read(&**disk, &path) {
                Ok(Some(_)) => report.add_problem(EmptiedHub::loss(&path)),
                Ok(None) => {}
                Err(error) => report.add_problem(error),
            },
            Err(error) => report.add_problem(error),
        }
        self.inspect_closed_hub(hub, meta.as_ref(), &list, report)?;
        match copy {
            Some(copy) if !report.is_checkpoint_whole => {
                use_copy(&copy, meta.as_ref(), report, visit)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Finds out how far the log of a hub that a gateway would not open had reached, and whether `meta` lacks writes.
    fn inspect_closed_hub(
        &self,
        hub: &HubName,
        meta: Option<&StoredMeta>,
        segments: &SegmentList,
        report: &mut HubReport,
    ) -> Result<()> {
        let state = meta.map_or_else(State::new, |meta| meta.state.clone());
        let mark = read_mark(&self.directory, hub, &state)?;
        let last = LastSegment::read(segments, mark)?;
        let may_lack_more = last.scan.is_unreadable
            || last.lacks_marked_batch
            || has_lost_cache(&state, &self.cache);
        report.end =
            reached_offset(&state, mark).max(Offset(last.scan.end.0 + u64::from(may_lack_more)));
        if let Some(meta) = meta {
            for key in [CheckpointKey::Hub, CheckpointKey::Definitions] {
                report.end = report.end.max(meta.covered_end(key)?);
            }
            let version = meta.version();
            report.is_checkpoint_whole &= mark.is_none_or(|mark| {
                mark.meta.writes <= version.writes || mark.meta.digest == version.digest
            });
        }
        let marked_end = mark.map_or(0, |mark| mark.meta.defined_end);
        report.defined_end = Offset(state.defined_end.max(marked_end));
        // The keys of messages contain the epoch, so a repair must know the true one.
        report.marked_epoch = mark.and_then(|mark| mark.epoch);
        Ok(())
    }
}

/// Adds the contents of `meta` to `report`, and passes its checkpoint entries to `visit`.
fn read_meta(
    meta: &StoredMeta,
    report: &mut HubReport,
    visit: &mut impl FnMut(ScanItem<'_>),
) -> Result<()> {
    if let Some(damage) = &meta.damage {
        report.add_problem(damage.clone());
    }
    let state = &meta.state;
    report.epoch = meta.epoch;
    report.is_checkpoint_whole = meta.is_whole && meta.has_state;
    report.is_unsynced = matches!(&state.unsynced, Some(cache) if cache.journal_id.is_none());
    report.is_backup = state.is_backup;
    for entry in meta.snapshot("").into_entries() {
        let (key, checkpoint) = entry?;
        report.checkpoints += 1;
        report.checkpoint_bytes += (key.len() + checkpoint.bytes.len()) as u64;
        visit(ScanItem::Checkpoint(&key, checkpoint));
    }
    report.definition_bytes = meta.snapshot(definitions::KEY_PREFIX).entry_bytes();
    Ok(())
}

/// Passes the entries of the second copy of the definitions to `visit`, unless what is left of `meta` has newer ones.
fn use_copy(
    copy: &StoredMeta,
    meta: Option<&StoredMeta>,
    report: &mut HubReport,
    visit: &mut impl FnMut(ScanItem<'_>),
) -> Result<()> {
    let covered_end = copy.covered_end(CheckpointKey::Definitions)?;
    if let Some(meta) = meta
        && meta.covered_end(CheckpointKey::Definitions)? > covered_end
    {
        return Ok(());
    }
    report.end = report.end.max(covered_end);
    for entry in copy.snapshot("").into_entries() {
        let (key, checkpoint) = entry?;
        visit(ScanItem::Checkpoint(&key, checkpoint));
    }
    Ok(())
}

/// Verifies the segment whose first offset is `base`, adds it to `report`, and passes its intact records to `visit`.
fn read_segment(
    list: &SegmentList,
    directory: &Path,
    base: Offset,
    next_base: Option<Offset>,
    report: &mut HubReport,
    visit: &mut impl FnMut(ScanItem<'_>),
) {
    let file = segments::path(directory, base);
    let mut segment = SegmentReport {
        file_bytes: file_bytes(&file),
        file,
        first: base,
        end: base,
        records: 0,
        is_damaged: false,
        batches: 0,
        record_bytes: 0,
    };
    let mut unread_bytes = segment.file_bytes;
    let outcome = list.scan(base, |batch| {
        if record_batch::is_placeholder(&batch) {
            return;
        }
        match record_batch::decode(&segment.file, &batch, base..=Offset(u64::MAX)) {
            Ok(records) => {
                for (offset, record) in records {
                    let record = Box::new(Arc::unwrap_or_clone(record));
                    visit(ScanItem::Record(offset, record));
                }
            }
            Err(error) => {
                // The checksum is valid, so another build may be able to read it.
                report.has_unread_data = true;
                report.add_problem(error);
            }
        }
        let length_bytes = batch.count as usize * record_batch::LENGTH_BYTES;
        segment.record_bytes += batch.payload().len().saturating_sub(length_bytes) as u64;
        segment.records += u64::from(batch.count);
        segment.batches += 1;
        unread_bytes = unread_bytes.saturating_sub(batch.bytes.len() as u64);
        visit(ScanItem::Progress(batch.bytes.len() as u64));
    });
    match outcome {
        Ok(scan) => {
            segment.end = scan.end;
            segment.is_damaged = !scan.damage.is_empty();
            for damage in scan.damage {
                report.add_problem(damage);
            }
            if let Some(next_base) = next_base
                && scan.end < next_base
                && !scan.is_unreadable
            {
                report.add_problem(list.damage_at(base, scan.end..next_base));
            }
        }
        Err(error) => report.add_problem(error),
    }
    visit(ScanItem::Progress(unread_bytes));
    report.segments.push(segment);
}
