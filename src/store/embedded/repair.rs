//! The writes of a repair. What a hub keeps is decided by [`oncewire_core::hub::Repair`].
//!
//! A repair can be interrupted after any step, and run again:
//!
//! 1. New pages are written, and a temporary copy of each damaged segment, with placeholders for its lost records.
//!    Nothing refers to them yet, and they are removed if this step or the next one fails.
//! 2. `meta` is replaced by one whose checkpoint covers the whole log, so the hub can start from here on. The log is
//!    flagged as a backup, so that this start begins a new epoch.
//! 3. The copies replace the damaged segments, and unused pages are deleted. That needs no space.
//! 4. `definitions` is replaced. If that fails, the next start does it.
//!
//! Before a file is replaced, it is linked or copied into `damaged/TIME/`. The store never reads or deletes those.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::log::{LogEpoch, Offset, PageId, Time};
use oncewire_protocol::wire::HubName;
use rustix::fs::OFlags;

use super::definitions;
use super::directory::DAMAGED_DIRECTORY;
use super::disk::{persist_temp_file, sync_file, temp_path};
use super::errors::IoResultExt;
use super::frames::{FILE_HEADER_BYTES, FRAME_OVERHEAD_BYTES, FrameWriter};
use super::log::files::flag_as_backup;
use super::meta::{META_FILE, Meta, State};
use super::offline::{HubReport, OfflineStore, SegmentReport};
use super::record_batch::LENGTH_BYTES;
use super::segments::{self, SegmentList};
use super::space::{RepairSpace, SpaceTracker};
use crate::no_links;
use crate::store::error::{Result, in_doubt};
use crate::store::{CheckpointChange, StoreError};

/// The unit in which most file systems allocate space.
const BLOCK_BYTES: u64 = 4096;
/// The most that an entry of `meta` takes besides its key and its content.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// The space for the rest of a hub's `meta` and `definitions`, and for its directories in `damaged/`.
const HUB_OVERHEAD_BYTES: u64 = 8 * BLOCK_BYTES;

/// The outcome of repairing a hub, ready to be stored.
#[derive(Debug)]
pub struct RepairedHub {
    /// The epoch that the next start ends.
    pub epoch: LogEpoch,
    /// All entries of the new checkpoint. The pages that they refer to must be stored.
    pub checkpoint: Vec<CheckpointChange>,
    /// The pages that are damaged, and that the checkpoint no longer refers to.
    pub damaged_pages: Vec<PageId>,
}

impl OfflineStore {
    /// Returns the directory in which a repair that starts at `time` keeps the files that it replaces.
    pub fn aside_path(&self, time: Time) -> PathBuf {
        self.directory
            .path()
            .join(DAMAGED_DIRECTORY)
            .join(time.0.to_string())
    }

    /// Returns the damage outside the hubs that keeps a gateway from starting.
    pub fn directory_problems(&self) -> Vec<StoreError> {
        let files = self.directory.damaged_files();
        files.into_iter().map(|(_, error)| error).collect()
    }

    /// Replaces the files of `directory_problems`, and keeps the old ones in `aside`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn repair_directory(&self, aside: &Path) -> Result<()> {
        for (path, _) in self.directory.damaged_files() {
            self.with_room(0, || {
                self.keep_aside(&path, aside)?;
                self.directory.replace_file(&path)
            })?;
        }
        Ok(())
    }

    /// Returns the ids of a hub's pages.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn page_ids(&self, hub: &HubName) -> Result<Vec<PageId>> {
        self.directory.pages(hub).list()
    }

    /// Returns a page's content, which is empty if its file is missing or can't be read.
    ///
    /// # Errors
    /// Fails if the process is short of memory or of file descriptors.
    pub fn read_page(&self, hub: &HubName, id: PageId) -> Result<Bytes> {
        match self.directory.pages(hub).read(id) {
            Err(error) if error.is_damaged() => Ok(Bytes::new()),
            outcome => Ok(outcome?.unwrap_or_default()),
        }
    }

    /// Measures the space for repairs.
    pub fn repair_space(&self) -> RepairSpace {
        self.space().repair_space()
    }

    /// Returns the most space that a hub's repair takes, in bytes. `page_bytes` has the size of each new page.
    ///
    /// Replaced files are kept, so they free nothing.
    pub fn repair_bytes(
        &self,
        hub: &HubName,
        report: &HubReport,
        repaired: &RepairedHub,
        page_bytes: impl Iterator<Item = u64>,
    ) -> u64 {
        let in_blocks = |bytes: u64| bytes.next_multiple_of(BLOCK_BYTES);
        let mut total = HUB_OVERHEAD_BYTES + page_bytes.map(in_blocks).sum::<u64>();
        for change in &repaired.checkpoint {
            if let CheckpointChange::Save { key, bytes, .. } = change {
                let entry_bytes = (key.len() + bytes.len()) as u64 + ENTRY_OVERHEAD_BYTES;
                total += entry_bytes;
                // The file `definitions` has this entry too.
                if key.starts_with(definitions::KEY_PREFIX) {
                    total += entry_bytes;
                }
            }
        }
        for copy in segment_copies(&self.directory.hub_path(hub), report) {
            // A repair that was killed may have left a copy. This one replaces it, and so reuses its space.
            let leftover = fs::metadata(temp_path(&copy.file)).map_or(0, |file| file.len());
            total += in_blocks(copy.bytes).saturating_sub(leftover);
        }
        total
    }

    /// Calls `write`, for which the ballast makes room if the volume lacks `bytes`. The ballast keeps its size if
    /// that fits afterwards.
    pub fn with_room<T>(&self, bytes: u64, write: impl FnOnce() -> T) -> T {
        self.space().with_room(bytes, write)
    }

    fn space(&self) -> SpaceTracker {
        SpaceTracker::new(Arc::clone(self.directory.disk()), self.directory.path())
    }

    /// Stores pages durably.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_pages(&self, hub: &HubName, pages: &[(PageId, Bytes)]) -> Result<()> {
        self.directory.pages(hub).write(pages)
    }

    /// Deletes pages. A missing one is no error.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn delete_pages(&self, hub: &HubName, ids: Vec<PageId>) -> Result<()> {
        self.directory.pages(hub).delete(ids)
    }

    /// Makes the next start of an intact hub end its sessions and begin a new epoch (R12).
    ///
    /// # Errors
    /// Fails on an I/O error, or if the hub's `meta` is damaged.
    pub fn flag_as_restored(&self, hub: &HubName) -> Result<()> {
        let space = Arc::new(self.space());
        space.with_room(0, || flag_as_backup(&self.directory, hub, &space))?;
        self.relist_hub(hub)
    }

    /// If the directory is a backup, records that a hub is complete with the files that it has now.
    ///
    /// # Errors
    /// Fails on an I/O error. The hub can then be repaired again.
    pub fn relist_hub(&self, hub: &HubName) -> Result<()> {
        self.directory.relist_hub(hub).map_err(in_doubt)
    }

    /// Stores a repaired hub. `report` is the result of [`Self::scan`]. Replaced files are kept in `aside`.
    ///
    /// # Errors
    /// Fails on an I/O error. If that is definite, the hub is unchanged. Otherwise it can be repaired again.
    pub fn store_repaired(
        &self,
        hub: &HubName,
        report: &HubReport,
        repaired: &RepairedHub,
        aside: &Path,
    ) -> Result<()> {
        let disk = &**self.directory.disk();
        let path = &self.directory.create_hub(hub)?;
        let copies = segment_copies(path, report);
        match self.replace_meta(hub, report, repaired, &copies, aside) {
            Ok(()) => {}
            // The new `meta` is in place, but may not be durable.
            Err(error) if error.is_fatal() => return Err(in_doubt(error)),
            Err(error) => {
                self.undo_preparations(path, &copies, aside);
                return Err(error);
            }
        }
        for copy in &copies {
            persist_temp_file(disk, &copy.file).map_err(in_doubt)?;
        }
        let outcome = self.delete_pages(hub, repaired.damaged_pages.clone());
        outcome.map_err(in_doubt)?;
        if let Err(error) = definitions::write_copy(disk, path) {
            tracing::warn!(%error, "the second copy of a hub's subscriptions is left to the next start");
        }
        Ok(())
    }

    /// Does all that needs space, and last replaces `meta`.
    fn replace_meta(
        &self,
        hub: &HubName,
        report: &HubReport,
        repaired: &RepairedHub,
        copies: &[SegmentCopy],
        aside: &Path,
    ) -> Result<()> {
        let disk = self.directory.disk();
        let path = &self.directory.hub_path(hub);
        let bases = report.segments.iter().map(|segment| segment.first);
        let segments = SegmentList::new(Arc::clone(disk), path, bases);
        segments.sync_all()?;
        for SegmentCopy { file, offsets, .. } in copies {
            let fill = |writer: &mut FrameWriter| segments.copy_to(writer, offsets.end, || Ok(()));
            FrameWriter::create_temp(&**disk, file, [0; 2], offsets.start.0, fill)?;
            self.keep_aside(file, aside)?;
        }
        let pages = self.directory.pages(hub);
        for &id in &repaired.damaged_pages {
            self.keep_aside(&pages.path(id), aside)?;
        }
        self.keep_aside(&path.join(META_FILE), aside)?;
        let mut state = State::new();
        state.epoch = repaired.epoch.0;
        state.set_backup(Some(report.end));
        Meta::create(&**disk, path, &state, &repaired.checkpoint)
    }

    /// Removes what a failed `replace_meta` has written for the hub in `path`. Whatever stays only takes space.
    fn undo_preparations(&self, path: &Path, copies: &[SegmentCopy], aside: &Path) {
        for copy in copies {
            let _ = self.directory.disk().remove(&temp_path(&copy.file));
        }
        let kept = self.place_aside(path, aside);
        let root = self.directory.path();
        let _ = no_links::remove_tree(root, &kept);
        for parent in kept.ancestors().skip(1) {
            // This ends at the first directory that has something else.
            let removal = no_links::remove_directory(root, parent);
            if removal.is_err_and(|error| error.kind() != ErrorKind::NotFound) {
                break;
            }
        }
    }

    /// Returns the place below `aside` that matches a path in the data directory.
    fn place_aside(&self, path: &Path, aside: &Path) -> PathBuf {
        aside.join(path.strip_prefix(self.directory.path()).unwrap_or(path))
    }

    /// Gives a file of the data directory a second name at the same place below `aside`, unless it is missing.
    fn keep_aside(&self, path: &Path, aside: &Path) -> Result<()> {
        if fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        let root = self.directory.path();
        let target = self.place_aside(path, aside);
        let parent = target.parent().unwrap_or(aside);
        let disk = self.directory.disk();
        disk.create_directory(parent).with_path(parent)?;
        // A link needs no space, but not every file system has links.
        if no_links::hard_link(root, path, &target).is_err() && !target.exists() {
            let mut file = no_links::open(root, path, OFlags::RDONLY).with_path(path)?;
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
            let mut copy = no_links::open(root, &target, flags).with_path(&target)?;
            io::copy(&mut file, &mut copy).with_path(&target)?;
            sync_file(&**disk, &target)?;
        }
        for directory in parent
            .ancestors()
            .take_while(|ancestor| ancestor.starts_with(root))
        {
            disk.sync_directory(directory).with_path(directory)?;
        }
        Ok(())
    }
}

/// A segment that a repair writes anew, with placeholders for its lost records.
struct SegmentCopy {
    file: PathBuf,
    offsets: Range<Offset>,
    /// The most that the file takes, in bytes.
    bytes: u64,
}

/// Returns the segments that must be written to make the log in `directory` whole, up to the offset `report.end`.
fn segment_copies(directory: &Path, report: &HubReport) -> Vec<SegmentCopy> {
    let mut copies = Vec::new();
    if report.segments.is_empty() {
        copies.push(SegmentCopy {
            file: segments::path(directory, report.end),
            offsets: report.end..report.end,
            bytes: FILE_HEADER_BYTES as u64,
        });
    }
    for (index, segment) in report.segments.iter().enumerate() {
        let next = report.segments.get(index + 1);
        let until = next.map_or(report.end, |next| next.first);
        if segment.is_damaged || segment.end < until {
            copies.push(SegmentCopy {
                file: segment.file.clone(),
                offsets: segment.first..until,
                bytes: copy_bytes(segment, until),
            });
        }
    }
    copies
}

/// Returns the most bytes that a copy of `segment` up to the offset `until` has.
fn copy_bytes(segment: &SegmentReport, until: Offset) -> u64 {
    // A hole gets one placeholder, and has at least one record.
    let lost_records = (until.0 - segment.first.0).saturating_sub(segment.records);
    let frames = segment.batches + lost_records.min(segment.batches + 1);
    let payload_bytes = segment.record_bytes + segment.records * LENGTH_BYTES as u64;
    FILE_HEADER_BYTES as u64 + frames * FRAME_OVERHEAD_BYTES as u64 + payload_bytes
}
