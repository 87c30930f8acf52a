//! The directories and high-water marks of the hubs: finding, creating and removing them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_core::log::Offset;
use oncewire_protocol::wire::HubName;

use super::{DataDirectory, HIGH_WATER_DIRECTORY, HIGH_WATER_SUFFIX, HUBS_DIRECTORY, REMOVED_FILE};
use crate::store::StoreErrorCause;
use crate::store::embedded::definitions::DEFINITIONS_FILE;
use crate::store::embedded::disk::{Disk, TEMP_SUFFIX, list_entries, remove_if_present};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::meta::META_FILE;
use crate::store::embedded::pages::PageFiles;
use crate::store::embedded::segments;
use crate::store::error::{Result, definite};

impl DataDirectory {
    /// Removes leftover temporary files from `directory`, which is a hub's directory.
    pub fn remove_temp_files(&self, directory: &Path) -> Result<()> {
        for (name, path) in list_entries(&*self.disk, directory)? {
            if is_temp_file(&name) {
                self.disk.remove(&path).with_path(&path)?;
            }
        }
        Ok(())
    }

    /// Returns the names of the stored hubs, sorted. Includes hubs of which only a high-water mark is left, and those
    /// that are being restored or are missing from a copy of a backup.
    pub fn hubs(&self) -> Result<Vec<HubName>> {
        let mut hubs = Vec::from_iter(self.restoring.keys().cloned());
        hubs.extend(self.incomplete.keys().cloned());
        for (name, path) in self.hub_entries()? {
            if let Some(hub) = parse_hub_entry(&name, &path)
                && is_hub_directory(&*self.disk, &path)?
            {
                hubs.push(hub);
            }
        }
        let high_water_dir = self.path.join(HIGH_WATER_DIRECTORY);
        let mark_files = if high_water_dir.is_dir() {
            list_entries(&*self.disk, &high_water_dir)?
        } else {
            Vec::new()
        };
        for (name, _) in mark_files {
            if let Some(Ok(hub)) = name.strip_suffix(HIGH_WATER_SUFFIX).map(HubName::new)
                && self.has_high_water_mark(&hub)
            {
                hubs.push(hub);
            }
        }
        hubs.sort();
        hubs.dedup();
        Ok(hubs)
    }

    /// Returns a list of only the hub that `hub_filter` names, or of all hubs if it is `None`.
    ///
    /// # Errors
    /// Fails if the named hub does not exist or the directory cannot be read.
    pub fn select_hubs(&self, hub_filter: Option<&HubName>) -> Result<Vec<HubName>> {
        let Some(hub_filter) = hub_filter else {
            return self.hubs();
        };
        if self.has_hub(hub_filter)? {
            return Ok(vec![hub_filter.clone()]);
        }
        let directory = self.path.display().to_string();
        Err(definite(StoreErrorCause::NoSuchHub {
            hub: hub_filter.to_string(),
            directory,
        }))
    }

    /// Returns the names and paths of the entries of `hubs/`.
    pub(super) fn hub_entries(&self) -> Result<Vec<(String, PathBuf)>> {
        let path = self.path.join(HUBS_DIRECTORY);
        if path.exists() {
            list_entries(&*self.disk, &path)
        } else {
            Ok(Vec::new())
        }
    }

    /// Removes a hub's log, checkpoints, pages and high-water mark, even if they are damaged.
    ///
    /// It first renames `meta` to `removed`, after which the hub counts as removed, and then
    /// deletes the files. That needs no space, so it normally works on a full disk. Only if `meta` is
    /// missing must `removed` be created as a new file.
    ///
    /// If interrupted, the hub is either intact or counts as removed. In the latter case the next start, or
    /// the next use of the hub, deletes the remaining files.
    pub fn remove_hub(&self, hub: &HubName) -> Result<()> {
        let path = self.hub_path(hub);
        if !(path.is_dir() && is_hub_directory(&*self.disk, &path)?) {
            if path.join(REMOVED_FILE).exists() {
                return self.finish_removal(hub);
            }
            self.pages(hub).remove_all()?;
            return self.remove_high_water_mark(hub);
        }
        let meta_path = path.join(META_FILE);
        let removed_path = path.join(REMOVED_FILE);
        match self.disk.rename(&meta_path, &removed_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.disk.create(&removed_path).with_path(&path)?;
            }
            result => result.with_path(&path)?,
        }
        self.finish_removal(hub)
    }

    /// Completes interrupted hub removals.
    pub(super) fn finish_removals(&self) -> Result<()> {
        for (name, path) in self.hub_entries()? {
            if let Some(hub) = parse_hub_entry(&name, &path)
                && path.join(REMOVED_FILE).exists()
            {
                self.finish_removal(&hub)?;
            }
        }
        Ok(())
    }

    /// Returns true if the hub is out of service, or has files or a high-water mark and is not being removed.
    pub fn has_hub(&self, hub: &HubName) -> Result<bool> {
        if self.restoring.contains_key(hub) || self.incomplete.contains_key(hub) {
            return Ok(true);
        }
        let path = self.hub_path(hub);
        Ok(self.has_high_water_mark(hub) || path.is_dir() && is_hub_directory(&*self.disk, &path)?)
    }

    /// Returns true if a hub has a high-water mark and is not being removed. Such a hub exists even if its
    /// files are gone, so that their loss is reported.
    fn has_high_water_mark(&self, hub: &HubName) -> bool {
        self.high_water_path(hub).exists() && !self.hub_path(hub).join(REMOVED_FILE).exists()
    }

    /// Returns the file of a hub's high-water mark. It is outside the hub's directory, so that it survives
    /// the loss of that directory.
    pub fn high_water_path(&self, hub: &HubName) -> PathBuf {
        self.path
            .join(HIGH_WATER_DIRECTORY)
            .join(format!("{}{HIGH_WATER_SUFFIX}", hub.as_str()))
    }

    /// Removes a hub's high-water mark durably, if it has one.
    pub fn remove_high_water_mark(&self, hub: &HubName) -> Result<()> {
        let path = self.high_water_path(hub);
        let parent = self.path.join(HIGH_WATER_DIRECTORY);
        if !parent.exists() {
            return Ok(());
        }
        remove_if_present(&*self.disk, &path).with_path(&path)?;
        // Even if it was missing: a killed process may have removed it without a sync.
        self.disk.sync_directory(&parent).with_path(&parent)
    }

    /// Deletes the files of a hub that counts as removed. `removed` goes last, so that an interrupted
    /// removal is resumed.
    fn finish_removal(&self, hub: &HubName) -> Result<()> {
        let path = &self.hub_path(hub);
        self.disk.sync_directory(path).with_path(path)?;
        self.remove_high_water_mark(hub)?;
        self.pages(hub).remove_all()?;
        for (name, file) in list_entries(&*self.disk, path)? {
            if name != REMOVED_FILE && (is_hub_file(&name) || is_temp_file(&name)) {
                self.disk.remove(&file).with_path(&file)?;
            }
        }
        self.disk.sync_directory(path).with_path(path)?;
        self.disk.remove(&path.join(REMOVED_FILE)).with_path(path)?;
        // No sync is needed: if the directory comes back, it has no file of the store but `removed`.
        match self.disk.remove_directory(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::warn!(path = %path.display(), "unknown files remain in a removed hub's directory");
                Ok(())
            }
            result => result.with_path(path),
        }
    }

    /// Returns a hub's directory, which is named after the hub. Hub names are lower case, start with a
    /// letter, and have at most 128 letters, digits and `` _`,.[] `` characters. So they are valid Unix file
    /// names, and no two differ only in case.
    pub fn hub_path(&self, hub: &HubName) -> PathBuf {
        self.path.join(HUBS_DIRECTORY).join(hub.as_str())
    }

    /// Returns the files of a hub's pages. An open log has its own in `LogFiles`, which a backup can pin.
    pub fn pages(&self, hub: &HubName) -> PageFiles {
        PageFiles::new(Arc::clone(&self.disk), &self.hub_path(hub))
    }

    /// Returns a hub's directory, creating it if necessary. First completes an interrupted removal of the
    /// hub.
    pub fn create_hub(&self, hub: &HubName) -> Result<PathBuf> {
        let path = self.hub_path(hub);
        if path.join(REMOVED_FILE).exists() {
            self.finish_removal(hub)?;
        }
        let hubs = self.path.join(HUBS_DIRECTORY);
        self.disk.create_directory(&path).with_path(&path)?;
        self.disk.sync_directory(&hubs).with_path(&path)?;
        Ok(path)
    }
}

/// Returns the hub name for an entry of `hubs/`, if the entry is a directory with a canonical hub name.
pub(super) fn parse_hub_entry(name: &str, path: &Path) -> Option<HubName> {
    HubName::new(name)
        .ok()
        .filter(|hub| hub.as_str() == name && path.is_dir())
}

/// Returns true if a directory has hub files, even damaged ones, and the hub is not being removed.
pub(super) fn is_hub_directory(disk: &dyn Disk, directory: &Path) -> Result<bool> {
    let entries = list_entries(disk, directory)?;
    let is_removed = entries.iter().any(|(name, _)| name == REMOVED_FILE);
    Ok(!is_removed && entries.iter().any(|(name, _)| is_hub_file(name)))
}

/// Returns true if `name` is one of the store's files in a hub's directory.
pub(super) fn is_hub_file(name: &str) -> bool {
    [META_FILE, DEFINITIONS_FILE, REMOVED_FILE].contains(&name)
        || segments::parse_base(name).is_some()
}

/// Returns true if `name` is the temporary name of one of the store's files in a hub's directory.
pub(super) fn is_temp_file(name: &str) -> bool {
    name.strip_suffix(TEMP_SUFFIX).is_some_and(is_hub_file)
}

/// Returns the offsets at which a hub's segments start. A malformed segment name is an error: ignoring a
/// misnamed segment would leave a gap or cut the log short.
pub fn segment_bases(disk: &dyn Disk, directory: &Path) -> Result<BTreeSet<Offset>> {
    let mut bases = BTreeSet::new();
    if matches!(directory.try_exists(), Ok(false)) {
        return Ok(bases);
    }
    for (name, path) in list_entries(disk, directory)? {
        if let Some(base) = segments::parse_base(&name) {
            bases.insert(base);
        } else if segments::is_malformed_name(&name) {
            return Err(damaged(&path, "malformed segment name"));
        }
    }
    Ok(bases)
}
