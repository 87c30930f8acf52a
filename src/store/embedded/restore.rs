//! Replaces hubs of a data directory by those of a backup. A restore can be interrupted after any step, and run again:
//!
//! 1. The file `restoring` lists the hubs, which keeps them out of service.
//! 2. That list gets what must outlast each old hub.
//! 3. Each hub is removed, and copied from the backup.
//! 4. The hubs leave the list, all at once.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use oncewire_protocol::hub::SpaceUse;
use oncewire_protocol::log::{LogEpoch, Offset};
use oncewire_protocol::wire::HubName;

use super::backup::Backup;
use super::backup_writer::write_checkpoint;
use super::directory::{DataDirectory, Restoring};
use super::disk::SystemDisk;
use super::errors::IoResultExt;
use super::offline::OfflineStore;
use super::space::{SpaceTracker, disk_usage};
use crate::store::error::Result;
use crate::store::{CheckpointChange, steps};

/// A data directory into which hubs are restored. It holds the directory's lock.
#[derive(Debug)]
pub struct DiskRestore {
    store: OfflineStore,
    restoring: Restoring,
}

impl DiskRestore {
    /// Opens and locks a data directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory is in use, has an unknown version or is not writable.
    pub fn open(path: &Path) -> Result<Self> {
        let mut directory = DataDirectory::open(path, Arc::new(SystemDisk))?;
        let restoring = directory.take_restoring();
        let store = OfflineStore::new(directory)?;
        Ok(Self { store, restoring })
    }

    /// Returns the directory as it is, including the files of hubs that are out of service.
    pub fn store(&self) -> &OfflineStore {
        &self.store
    }

    /// Returns the note that is stored for a hub, or `None` if the hub is in service.
    pub fn note(&self, hub: &HubName) -> Option<&str> {
        self.restoring.get(hub).map(String::as_str)
    }

    /// Takes hubs out of service, all at once. Each has a note, which lasts until it is back in service.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn take_out_of_service(&mut self, notes: Vec<(HubName, String)>) -> Result<()> {
        self.restoring.extend(notes);
        self.store.directory.write_restoring(&self.restoring)?;
        steps::reach();
        Ok(())
    }

    /// Puts hubs back in service, all at once.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn return_to_service(&mut self, hubs: &[HubName]) -> Result<()> {
        steps::reach();
        self.restoring.retain(|hub, _| !hubs.contains(hub));
        self.store.directory.write_restoring(&self.restoring)
    }

    /// Returns the bytes that new hubs may take once the `replaced` ones are removed, without using the reserve or the
    /// ballast that holds it.
    ///
    /// # Errors
    /// Fails if the volume can't be measured.
    pub fn room(&self, replaced: &[HubName]) -> Result<u64> {
        let directory = &self.store.directory;
        let path = directory.path();
        let mut freed_bytes = 0;
        for hub in replaced {
            freed_bytes += disk_usage(&directory.hub_path(hub));
        }
        let space = SpaceTracker::new(Arc::clone(directory.disk()), path);
        let mut free = space.account().report().shared;
        free.bytes = free.bytes.saturating_add(freed_bytes);
        let volume = directory.disk().volume(path).with_path(path)?;
        let outside_ballast = volume.available.saturating_add(freed_bytes);
        Ok(free.room(SpaceUse::Publish).min(outside_ballast))
    }

    /// Removes a hub's files, if it has any. It must be out of service.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_hub(&self, hub: &HubName) -> Result<()> {
        steps::reach();
        self.store.directory.remove_hub(hub)
    }

    /// Copies the log and the pages of a hub from `source`. The hub must have been removed here.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the hub is damaged in `source`.
    pub fn copy_hub(&self, hub: &HubName, source: &OfflineStore) -> Result<()> {
        self.store.directory.create_hub(hub)?;
        let copy = Backup {
            disk: &SystemDisk,
            source: &source.directory,
            target: self.store.directory.path(),
            is_cancelled: &AtomicBool::new(false),
            cache: &source.cache,
        };
        copy.copy_closed_hub(hub).map(drop)
    }

    /// Completes a hub with the `checkpoint` of its log of `epoch` before the offset `end`. Its next start begins a new
    /// epoch.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish_hub(
        &self,
        hub: &HubName,
        epoch: LogEpoch,
        end: Offset,
        checkpoint: &[CheckpointChange],
    ) -> Result<()> {
        let path = self.store.directory.create_hub(hub)?;
        write_checkpoint(&SystemDisk, &path, epoch, end, checkpoint)
    }
}
