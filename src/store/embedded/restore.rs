//! Replaces hubs of a data directory by those of a backup. A restore can be interrupted after any step, and run again:
//!
//! 1. The file `restoring` lists the hubs, which keeps them out of service.
//! 2. A hub's entry gets a note with what must outlast the old hub. Up to here, that hub can return unchanged.
//! 3. The hub is removed, and copied from the backup. Then the next hub has its turn.
//! 4. The hubs leave the list, all at once.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use oncewire_core::log::{LogEpoch, Offset};
use oncewire_protocol::wire::HubName;

use super::backup::Backup;
use super::backup_writer::write_checkpoint;
use super::directory::{
    DataDirectory, HUBS_DIRECTORY, RestorePhase, Restoring, hubs_missing_from_backup,
    is_data_directory,
};
use super::disk::SystemDisk;
use super::meta::META_FILE;
use super::offline::OfflineStore;
use super::space::{SpaceTracker, disk_usage};
use crate::store::error::Result;
use crate::store::{CheckpointChange, RestoreState, steps};

/// A data directory into which hubs are restored. It holds the directory's lock.
#[derive(Debug)]
pub struct DiskRestore {
    store: OfflineStore,
    restoring: Restoring,
}

impl DiskRestore {
    /// Returns false if [`Self::open`] would create a data directory at `path`.
    pub fn exists(path: &Path) -> bool {
        // `open` explains why a path can't be read.
        is_data_directory(path) || path.join(HUBS_DIRECTORY).try_exists().is_err()
    }

    /// Returns true if restoring `hubs` into `path` would overwrite a backup that no gateway has used. Adding hubs that the
    /// backup lists as missing only completes it, and is allowed. Changes nothing.
    pub fn would_overwrite_backup(path: &Path, hubs: &[HubName]) -> bool {
        let Some(missing) = hubs_missing_from_backup(path) else {
            return false;
        };
        hubs.iter().any(|hub| !missing.contains(hub))
    }

    /// Opens and locks a data directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the directory is in use, has an unknown version or is not writable.
    pub fn open(path: &Path) -> Result<Self> {
        let mut directory = DataDirectory::open(path, Arc::new(SystemDisk::new(path)))?;
        let restoring = directory.take_restoring();
        let store = OfflineStore::new(directory)?;
        Ok(Self { store, restoring })
    }

    /// Returns the directory as it is, including the files of hubs that are out of service.
    pub fn store(&self) -> &OfflineStore {
        &self.store
    }

    /// Returns the hubs that are out of service.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn restore_states(&self) -> Result<BTreeMap<HubName, RestoreState>> {
        let mut states = BTreeMap::new();
        for (hub, phase) in &self.restoring {
            let state = match phase {
                RestorePhase::Replacing { .. } => RestoreState::Changed,
                RestorePhase::Waiting if self.store.directory.has_hub(hub)? => {
                    RestoreState::Unchanged
                }
                RestorePhase::Waiting => RestoreState::Absent,
            };
            states.insert(hub.clone(), state);
        }
        Ok(states)
    }

    /// Returns the note that [`Self::remove_hub`] has stored for a hub, in this run or an interrupted one.
    pub fn note(&self, hub: &HubName) -> Option<&str> {
        match self.restoring.get(hub)? {
            RestorePhase::Waiting => None,
            RestorePhase::Replacing { note } => Some(note),
        }
    }

    /// Takes hubs out of service, all at once.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn take_out_of_service(&mut self, hubs: &[HubName]) -> Result<()> {
        let mut restoring = self.restoring.clone();
        for hub in hubs {
            restoring
                .entry(hub.clone())
                .or_insert(RestorePhase::Waiting);
        }
        self.save(restoring)?;
        steps::reach();
        Ok(())
    }

    /// Puts hubs back in service, all at once.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn return_to_service(&mut self, hubs: &[HubName]) -> Result<()> {
        steps::reach();
        let mut restoring = self.restoring.clone();
        restoring.retain(|hub, _| !hubs.contains(hub));
        self.save(restoring)
    }

    /// Returns a disk that shows the files as they are, without the journal.
    fn disk(&self) -> SystemDisk {
        SystemDisk::new(self.store.directory.path())
    }

    fn save(&mut self, restoring: Restoring) -> Result<()> {
        self.store.directory.write_restoring(&restoring)?;
        self.restoring = restoring;
        Ok(())
    }

    /// Returns the bytes that removing a hub frees.
    pub fn used_bytes(&self, hub: &HubName) -> u64 {
        disk_usage(&self.store.hub_path(hub))
    }

    /// Returns the bytes that new hubs may take once the `replaced` ones are removed, without using the reserve.
    pub fn room(&self, replaced: &[HubName]) -> u64 {
        let directory = &self.store.directory;
        let freed_bytes = replaced.iter().map(|hub| self.used_bytes(hub)).sum();
        let space = SpaceTracker::new(Arc::clone(directory.disk()), directory.path());
        space.room_for_copies(freed_bytes)
    }

    /// Removes a hub's files, if it has any. First stores `note`, which lasts until the hub is back in service.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_hub(&mut self, hub: &HubName, note: String) -> Result<()> {
        let before = self.restoring.clone();
        let mut restoring = before.clone();
        restoring.insert(hub.clone(), RestorePhase::Replacing { note });
        self.save(restoring)?;
        if let Err(error) = self.store.directory.remove_hub(hub) {
            // A removal begins with this file, so the hub is unchanged if it is still there.
            if self.store.hub_path(hub).join(META_FILE).exists() {
                self.save(before)?;
            }
            return Err(error);
        }
        steps::reach();
        self.store.directory.unlist_hub(hub)
    }

    /// Copies the log and the pages of a hub from `source`. The hub must have been removed here.
    ///
    /// # Errors
    /// Fails on an I/O error, if the hub is damaged in `source`, or once `is_cancelled` is set.
    pub fn copy_hub(
        &self,
        hub: &HubName,
        source: &OfflineStore,
        is_cancelled: &AtomicBool,
    ) -> Result<()> {
        self.store.directory.create_hub(hub)?;
        let copy = Backup {
            disk: Arc::new(self.disk()),
            source: &source.directory,
            target: self.store.directory.path(),
            is_cancelled,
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
        write_checkpoint(&self.disk(), &path, epoch, end, checkpoint)
    }
}
