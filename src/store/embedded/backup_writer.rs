//! Writes a backup of hubs that another kind of store has. Each hub gets its pages, a checkpoint and an empty log.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::log::{LogEpoch, Offset, PageId};
use oncewire_protocol::wire::HubName;

use super::backup::BackupDirectory;
use super::definitions;
use super::directory::{HUBS_DIRECTORY, segment_bases};
use super::disk::{Disk, SystemDisk};
use super::errors::IoResultExt;
use super::frames::FrameWriter;
use super::meta::{Meta, State};
use super::pages::PageFiles;
use super::segments;
use crate::no_links;
use crate::store::error::Result;
use crate::store::{CheckpointChange, steps};

/// A backup in progress. No gateway starts from it before [`Self::finish`], and dropping it removes it.
#[derive(Debug)]
pub struct BackupWriter<'a>(BackupDirectory<'a>);

impl<'a> BackupWriter<'a> {
    /// Starts a backup in `path`.
    ///
    /// # Errors
    /// Fails on an I/O error, or unless `path` is missing or empty.
    pub fn create(path: &'a Path) -> Result<Self> {
        BackupDirectory::create(Arc::new(SystemDisk::new(path)), path).map(Self)
    }

    /// Checks that the volume has room for `bytes` more.
    ///
    /// # Errors
    /// Fails with `Full` if it has not.
    pub fn check_room(&self, bytes: u64) -> Result<()> {
        self.0.check_room(bytes)
    }

    /// Stores pages of a hub durably.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_pages(&self, hub: &HubName, pages: &[(PageId, Bytes)]) -> Result<()> {
        steps::reach();
        self.pages(hub).write(pages)
    }

    /// Completes a hub with the `checkpoint` of its log of `epoch` before the offset `end`. Deletes the pages that are
    /// not `in_use`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish_hub(
        &self,
        hub: &HubName,
        epoch: LogEpoch,
        end: Offset,
        checkpoint: &[CheckpointChange],
        in_use: &BTreeSet<PageId>,
    ) -> Result<()> {
        let pages = self.pages(hub);
        let mut unused = pages.list()?;
        unused.retain(|id| !in_use.contains(id));
        pages.delete(unused)?;
        write_checkpoint(&self.disk(), &self.hub_path(hub), epoch, end, checkpoint)
    }

    /// Removes what has been written of a hub.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_hub(&self, hub: &HubName) -> Result<()> {
        let path = self.hub_path(hub);
        if !path.exists() {
            return Ok(());
        }
        no_links::remove_tree(self.0.path(), &path).with_path(&path)
    }

    /// Makes the directory a data directory, which lists the hubs `left_out` as missing.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(self, left_out: &[HubName]) -> Result<()> {
        steps::reach();
        self.0.finish(left_out)
    }

    fn disk(&self) -> SystemDisk {
        SystemDisk::new(self.0.path())
    }

    fn pages(&self, hub: &HubName) -> PageFiles {
        PageFiles::new(Arc::new(self.disk()), &self.hub_path(hub))
    }

    fn hub_path(&self, hub: &HubName) -> PathBuf {
        self.0.path().join(HUBS_DIRECTORY).join(hub.as_str())
    }
}

/// Writes the `meta` of the hub in `directory`, flagged as a backup. Its `checkpoint` covers the log of `epoch` before
/// the offset `end`. If the hub has no segment, it gets an empty one at that offset.
pub(super) fn write_checkpoint(
    disk: &dyn Disk,
    directory: &Path,
    epoch: LogEpoch,
    end: Offset,
    checkpoint: &[CheckpointChange],
) -> Result<()> {
    steps::reach();
    disk.create_directory(directory).with_path(directory)?;
    let mut state = State::new();
    state.epoch = epoch.0;
    state.set_backup(Some(end));
    Meta::create(disk, directory, &state, checkpoint)?;
    definitions::write_copy(disk, directory)?;
    steps::reach();
    if segment_bases(disk, directory)?.is_empty() {
        let path = segments::path(directory, end);
        FrameWriter::create(disk, &path, [0; 2], end.0, |_| Ok(()))?;
    }
    Ok(())
}
