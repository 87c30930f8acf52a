//! The writes of a repair. What a hub keeps is decided by [`oncewire_protocol::hub::Repair`].
//!
//! A repair can be interrupted after any step, and run again:
//!
//! 1. New pages are written. Nothing refers to them yet.
//! 2. `meta` is replaced by one whose checkpoint covers the whole log, so the hub can start from here on. The log is
//!    flagged as a backup, so that this start begins a new epoch.
//! 3. Each damaged segment is replaced by a copy with placeholders for its lost records.
//!
//! Before a file is replaced, it is linked or copied into `damaged/TIME/`. The store never reads or deletes those.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::log::{LogEpoch, Offset, PageId, Time};
use oncewire_protocol::wire::HubName;

use super::directory::DAMAGED_DIRECTORY;
use super::disk::{remove_if_present, sync_file};
use super::errors::IoResultExt;
use super::frames::FrameWriter;
use super::log::files::flag_as_backup;
use super::meta::{META_FILE, Meta, State};
use super::offline::{HubReport, OfflineStore};
use super::segments::{self, SegmentList};
use super::space::{BALLAST_FILE, SpaceTracker};
use crate::store::error::Result;
use crate::store::{CheckpointChange, StoreError};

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
            self.keep_aside(&path, aside)?;
            self.directory.replace_file(&path)?;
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

    /// Frees the space that the ballast holds, for the writes of a repair. The next start takes it again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_ballast(&self) -> Result<()> {
        let path = self.directory.path().join(BALLAST_FILE);
        remove_if_present(&**self.directory.disk(), &path).with_path(&path)
    }

    /// Stores pages durably.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_pages(&self, hub: &HubName, pages: &[(PageId, Bytes)]) -> Result<()> {
        self.directory.pages(hub).write(pages)
    }

    /// Makes the next start of an intact hub end its sessions and begin a new epoch (R12).
    ///
    /// # Errors
    /// Fails on an I/O error, or if the hub's `meta` is damaged.
    pub fn flag_as_restored(&self, hub: &HubName) -> Result<()> {
        let space = SpaceTracker::new(Arc::clone(self.directory.disk()), self.directory.path());
        flag_as_backup(&self.directory, hub, &Arc::new(space))
    }

    /// Stores a repaired hub. `report` is the result of [`Self::scan`]. Replaced files are kept in `aside`.
    ///
    /// # Errors
    /// Fails on an I/O error. The hub can then be repaired again.
    pub fn store_repaired(
        &self,
        hub: &HubName,
        report: &HubReport,
        repaired: &RepairedHub,
        aside: &Path,
    ) -> Result<()> {
        let disk = &**self.directory.disk();
        let path = &self.directory.create_hub(hub)?;
        let pages = self.directory.pages(hub);
        for &id in &repaired.damaged_pages {
            self.keep_aside(&pages.path(id), aside)?;
        }
        self.keep_aside(&path.join(META_FILE), aside)?;
        let bases = report.segments.iter().map(|segment| segment.first);
        let segments = SegmentList::new(Arc::clone(self.directory.disk()), path, bases);
        segments.sync_all()?;
        let mut state = State::new();
        state.epoch = repaired.epoch.0;
        state.set_backup(Some(report.end));
        Meta::create(disk, path, &state, &repaired.checkpoint)?;
        pages.delete(repaired.damaged_pages.clone())?;
        self.replace_segments(path, &segments, report, aside)
    }

    /// Makes the segments in `directory` whole, up to the offset `report.end`.
    fn replace_segments(
        &self,
        directory: &Path,
        list: &SegmentList,
        report: &HubReport,
        aside: &Path,
    ) -> Result<()> {
        let disk = self.directory.disk();
        let bases = Vec::from_iter(report.segments.iter().map(|segment| segment.first));
        let create = |base: Offset, until: Offset| {
            let fill = |writer: &mut FrameWriter| list.copy_to(writer, until, || Ok(()));
            FrameWriter::create(
                &**disk,
                &segments::path(directory, base),
                [0; 2],
                base.0,
                fill,
            )
        };
        if bases.is_empty() {
            create(report.end, report.end)?;
        }
        for (index, segment) in report.segments.iter().enumerate() {
            let until = bases.get(index + 1).copied().unwrap_or(report.end);
            if segment.is_damaged || segment.end < until {
                self.keep_aside(&segment.file, aside)?;
                create(segment.first, until)?;
            }
        }
        Ok(())
    }

    /// Gives a file of the data directory a second name at the same place below `aside`, unless it is missing.
    fn keep_aside(&self, path: &Path, aside: &Path) -> Result<()> {
        if fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        let root = self.directory.path();
        let target = aside.join(path.strip_prefix(root).unwrap_or(path));
        let parent = target.parent().unwrap_or(aside);
        let disk = self.directory.disk();
        disk.create_directory(parent).with_path(parent)?;
        // A link needs no space, but not every file system has links.
        if fs::hard_link(path, &target).is_err() && !target.exists() {
            fs::copy(path, &target).with_path(&target)?;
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
