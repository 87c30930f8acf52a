//! A directory that is a backup: its marker while it is written, and its list of hubs, which shows an incomplete copy.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use oncewire_protocol::wire::HubName;

use super::hubs::{is_hub_directory, is_hub_file, parse_hub_entry};
use super::restoring::read_restoring;
use super::version::{read_format, write_format};
use super::{
    BACKUP_MARKER_FILE, DataDirectory, HIGH_WATER_DIRECTORY, HUBS_DIRECTORY, JOURNAL_FILES,
    LOCK_FILE, SECRET_FILE,
};
use crate::no_links;
use crate::store::embedded::definitions::DEFINITIONS_FILE;
use crate::store::embedded::disk::{Disk, SystemDisk, list_entries, write_atomically};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::format::{HubSizes, LEFT_OUT_BYTES};
use crate::store::embedded::pages::PageFiles;
use crate::store::error::{Result, definite};
use crate::store::{StoreErrorCause, hub_list};

const COPY_ADVICE: &str = "Copy the backup again";

impl DataDirectory {
    /// Returns true if the directory has something of a backup, and none of the files that only a gateway writes.
    pub(super) fn is_unused_backup(&self) -> bool {
        let has = |name: &str| self.path.join(name).exists();
        if has(SECRET_FILE) || has(HIGH_WATER_DIRECTORY) || JOURNAL_FILES.into_iter().any(has) {
            return false;
        }
        // A gateway makes its certificate only after `format`. So one without that file came from a backup.
        let certificates = self.certificate_files().unwrap_or_default();
        let has_backup_lock = file_bytes(&self.path.join(LOCK_FILE)) > 0;
        has(HUBS_DIRECTORY) || has_backup_lock || !certificates.is_empty()
    }

    /// Makes a backup a gateway's own directory, whose hubs may change. Incomplete hubs stay in the list.
    pub fn unlist_complete_hubs(&self) -> Result<()> {
        self.update_list(|hubs| hubs.clone_from(&self.incomplete))
    }

    /// Takes a hub that has been removed off a backup's list.
    pub fn unlist_hub(&mut self, hub: &HubName) -> Result<()> {
        self.incomplete.remove(hub);
        self.update_list(|hubs| hubs.retain(|listed, _| listed != hub))
    }

    /// Gives a hub its present size in a backup's list.
    pub fn relist_hub(&self, hub: &HubName) -> Result<()> {
        self.update_list(|hubs| {
            if let Some(bytes) = hubs.get_mut(hub) {
                *bytes = hub_bytes(&self.path, &self.hub_path(hub));
            }
        })
    }

    fn update_list(&self, update: impl FnOnce(&mut HubSizes)) -> Result<()> {
        let listed = listed_hubs(&self.path);
        let mut hubs = listed.clone();
        update(&mut hubs);
        if hubs == listed {
            return Ok(());
        }
        write_format(&*self.disk, &self.path, hubs)
    }

    /// Fails if a restore has taken the hub out of service, or if this copy of a backup lacks any of it.
    pub fn check_in_service(&self, hub: &HubName) -> Result<()> {
        self.check_repairable(hub)?;
        if self.incomplete.contains_key(hub) {
            let detail =
                format!("a part of hub {hub} is missing from this copy of a backup. {COPY_ADVICE}");
            return Err(damaged(&self.hub_path(hub), detail));
        }
        Ok(())
    }

    /// Fails if a restore has taken the hub out of service, or if this copy of a backup lacks all of it.
    pub fn check_repairable(&self, hub: &HubName) -> Result<()> {
        if self.restoring.contains_key(hub) {
            let command = hub_list::RESTORE_COMMAND.to_owned();
            return Err(definite(StoreErrorCause::Unfinished { command }));
        }
        let path = self.hub_path(hub);
        if self.incomplete.get(hub) == Some(&LEFT_OUT_BYTES) {
            let detail = format!(
                "hub {hub} is missing, because the backup had to leave it out. Restore it from another backup, or \
                 take it off this one with `oncewire log remove --data-dir {} --hub {hub}`",
                self.path.display()
            );
            return Err(damaged(&path, detail));
        }
        if self.incomplete.contains_key(hub)
            && !(path.is_dir() && is_hub_directory(&*self.disk, &path)?)
        {
            let detail = format!("hub {hub} is missing from this copy of a backup. {COPY_ADVICE}");
            return Err(damaged(&path, detail));
        }
        Ok(())
    }
}

/// If `path` is a backup that no gateway has used, returns the hubs that it should have, but lacks entirely or is
/// being given by a restore.
pub fn hubs_missing_from_backup(path: &Path) -> Option<Vec<HubName>> {
    let has = |name: &str| path.join(name).exists();
    if has(SECRET_FILE) || JOURNAL_FILES.into_iter().any(has) {
        return None;
    }
    // A directory that a restore has created has neither a list nor a text in its lock file.
    let listed = listed_hubs(path);
    if listed.is_empty() && file_bytes(&path.join(LOCK_FILE)) == 0 {
        return None;
    }
    let mut missing = Vec::from_iter(listed.into_keys());
    missing.retain(|hub| !path.join(HUBS_DIRECTORY).join(hub.as_str()).exists());
    missing.extend(read_restoring(path).unwrap_or_default().into_keys());
    Some(missing)
}

fn listed_hubs(directory: &Path) -> HubSizes {
    read_format(directory)
        .map(|format| format.hubs)
        .unwrap_or_default()
}

pub(super) fn incomplete_hubs(directory: &Path) -> HubSizes {
    let parent = directory.join(HUBS_DIRECTORY);
    let mut hubs = listed_hubs(directory);
    hubs.retain(|hub, bytes| hub_bytes(directory, &parent.join(hub.as_str())) < *bytes);
    hubs
}

/// Returns the total size of the store's files in a hub's directory, as far as they can be listed. Other files, such
/// as the temporary ones of `rsync`, don't count. Nor does `definitions`, because a hub is complete without it.
fn hub_bytes(root: &Path, directory: &Path) -> u64 {
    let disk = SystemDisk::new(root);
    let mut bytes = 0;
    for (name, path) in list_entries(&disk, directory).unwrap_or_default() {
        if is_hub_file(&name) && name != DEFINITIONS_FILE {
            bytes += file_bytes(&path);
        }
    }
    let pages = PageFiles::new(Arc::new(disk), directory);
    for id in pages.list().unwrap_or_default() {
        bytes += file_bytes(&pages.path(id));
    }
    bytes
}

/// Returns the size of a file, or 0 if that can't be read.
pub fn file_bytes(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// Prepares the directory `path` to receive a backup. It cannot be opened as a data directory until
/// `finish_backup` is called.
pub fn start_backup(disk: &dyn Disk, path: &Path) -> Result<()> {
    // A temporary file would come before the marker, and a directory with only that opens as a new one.
    disk.create(&path.join(BACKUP_MARKER_FILE))
        .with_path(path)?;
    disk.sync_directory(path).with_path(path)?;
    // Without this text, a copy that has only this file would open as a new directory.
    write_atomically(disk, &path.join(LOCK_FILE), b"backup\n")?;
    let hubs = path.join(HUBS_DIRECTORY);
    disk.create_directory(&hubs).with_path(&hubs)
}

/// Marks a backup as complete. All of its files must already be synced. The hubs `left_out` are listed as missing.
pub fn finish_backup(disk: &dyn Disk, path: &Path, left_out: &[HubName]) -> Result<()> {
    let mut hubs = HubSizes::new();
    for hub in left_out {
        hubs.insert(hub.clone(), LEFT_OUT_BYTES);
    }
    for (name, directory) in list_entries(disk, &path.join(HUBS_DIRECTORY))? {
        if let Some(hub) = parse_hub_entry(&name, &directory) {
            hubs.insert(hub, hub_bytes(path, &directory));
        }
    }
    write_format(disk, path, hubs)?;
    disk.remove(&path.join(BACKUP_MARKER_FILE))
        .with_path(path)?;
    disk.sync_directory(path).with_path(path)
}

/// Removes the contents of an unfinished backup, but not the directory `path` itself. The `copying` marker is
/// removed last, so that a partly removed backup is still recognized as unfinished.
pub fn abort_backup(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    for (name, entry) in list_entries(disk, path).map_err(io::Error::other)? {
        match name.as_str() {
            BACKUP_MARKER_FILE => {}
            HUBS_DIRECTORY => no_links::remove_tree(path, &entry)?,
            _ => disk.remove(&entry)?,
        }
    }
    disk.remove(&path.join(BACKUP_MARKER_FILE))
}
