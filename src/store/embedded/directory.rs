//! The data directory: its lock, format version, hubs and reconnection secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::definitions::DEFINITIONS_FILE;
use super::disk::{
    Disk, SystemDisk, TEMP_SUFFIX, list_entries, remove_if_present, temp_path, write_atomically,
};
use super::errors::{IoResultExt, damaged, io_error};
use super::format::{Format, HubSizes, LEFT_OUT_BYTES};
use super::meta::META_FILE;
use super::pages::{PAGES_DIRECTORY, PageFiles};
use super::segments;
use super::space::BALLAST_FILE;
use crate::no_links;
use crate::store::error::{Result, definite, unknown_version};
use crate::store::{StoreError, StoreErrorCause, hub_list, old_formats, steps};

const LOCK_FILE: &str = "lock";
const FORMAT_FILE: &str = "format";
const SECRET_FILE: &str = "reconnection-secret";
/// Holds a digest of the secret, so that a lost or changed secret is noticed.
const SECRET_DIGEST_FILE: &str = "reconnection-secret.sha256";
/// The subdirectory that has one directory for each hub.
pub const HUBS_DIRECTORY: &str = "hubs";
/// The subdirectory that has one file for each hub's high-water mark.
const HIGH_WATER_DIRECTORY: &str = "high-water";
/// The suffix of the file that holds a hub's high-water mark. Without it, the file of a hub named `a.tmp`
/// would collide with the temporary file of a hub named `a`.
const HIGH_WATER_SUFFIX: &str = ".mark";
/// The two files of the journal.
pub const JOURNAL_FILES: [&str; 2] = ["journal-0", "journal-1"];
/// The subdirectory to which a repair moves damaged files.
pub const DAMAGED_DIRECTORY: &str = "damaged";
/// Marker file that exists while a backup is being written to the directory.
const BACKUP_MARKER_FILE: &str = "copying";
/// Lists the hubs that a restore has taken out of service.
const RESTORING_FILE: &str = "restoring";
/// The name of the Unix socket in the data directory on which a running gateway accepts requests for backups
/// and for changes to a hub's rules.
pub const CONTROL_SOCKET: &str = "control";
/// The name that `meta`, a hub's checkpoint file, gets while the hub is being removed. A hub that has
/// this file counts as removed.
const REMOVED_FILE: &str = "removed";
/// The file name prefix of the gateway's self-signed certificate. The store does not use these files, except
/// that it copies them to backups.
const CERTIFICATE_FILE_PREFIX: &str = "self-signed";

/// The data directory version that this build writes. It describes the layout of the files. Records and checkpoints have
/// separate format versions.
pub const DIRECTORY_VERSION: u64 = 13;
/// The oldest version that this build reads. It has the same layout, but its hubs need an `Upgraded` record.
const OLD_DIRECTORY_VERSION: u64 = 12;

const SECRET_BYTES: usize = 32;
const COPY_ADVICE: &str = "Copy the backup again";
const REPAIR_ADVICE: &str = "Run `oncewire log repair`";

/// A data directory, locked exclusively until this value is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// The locked files. The operating system releases them when the process exits, even after a crash.
    locks: Vec<File>,
    /// The hubs that are out of service because a restore has not finished.
    restoring: Restoring,
    /// The hubs that are out of service because they have less than `format` lists, with the listed sizes.
    incomplete: HubSizes,
}

/// The hubs that are being restored.
pub type Restoring = BTreeMap<HubName, RestorePhase>;

/// How far the restore of a hub has got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestorePhase {
    /// The hub's files are untouched.
    Waiting,
    /// The hub's files are being replaced. The restore needs `note` if it runs again.
    Replacing { note: String },
}

impl DataDirectory {
    /// Opens and locks a directory for writing, creating it if necessary. Checks its version, deletes
    /// leftover temporary files, and completes interrupted hub removals.
    pub fn open(path: &Path, disk: Arc<dyn Disk>) -> Result<Self> {
        check_directory_version(path)?;
        disk.create_directory(path).map_err(|error| {
            definite(match io_error(path, &error).cause {
                _ if error.kind() == io::ErrorKind::AlreadyExists => {
                    StoreErrorCause::DirectoryIsFile(path.display().to_string())
                }
                StoreErrorCause::Io(detail) => {
                    StoreErrorCause::Io(format!("the data directory can't be created: {detail}"))
                }
                cause => cause,
            })
        })?;
        let lock_path = path.join(LOCK_FILE);
        let file =
            no_links::open(path, &lock_path, OFlags::RDWR | OFlags::CREATE).with_path(path)?;
        let directory = Self {
            path: path.to_owned(),
            disk,
            locks: lock(path, Some(file))?,
            restoring: read_restoring(path)?,
            incomplete: incomplete_hubs(path),
        };
        directory.check_format(true)?;
        let hubs = path.join(HUBS_DIRECTORY);
        if !hubs.exists() {
            directory.sync_with_ancestors()?;
            directory.disk.create_directory(&hubs).with_path(path)?;
        }
        // Remove only the store's own temporary files. The directory may contain others.
        let temp_files = [FORMAT_FILE, SECRET_FILE, SECRET_DIGEST_FILE, RESTORING_FILE]
            .map(|file| temp_path(&path.join(file)));
        for leftover in temp_files
            .into_iter()
            .chain([path.join(BACKUP_MARKER_FILE)])
        {
            if leftover.exists() {
                directory.disk.remove(&leftover).with_path(path)?;
            }
        }
        directory.disk.sync_directory(path).with_path(path)?;
        directory.finish_removals()?;
        Ok(directory)
    }

    /// Makes an older build refuse the directory. Only a gateway does this, so that a command which fails changes nothing.
    pub fn raise_version(&self) -> Result<()> {
        if let Some(format) = read_format(&self.path)
            && format.version < DIRECTORY_VERSION
        {
            write_format(&*self.disk, &self.path, format.hubs)?;
            steps::reach();
        }
        Ok(())
    }

    /// Makes a new directory and its `format` durable.
    fn sync_with_ancestors(&self) -> Result<()> {
        self.disk.sync_directory(&self.path).with_path(&self.path)?;
        let path = std::path::absolute(&self.path).with_path(&self.path)?;
        for ancestor in path.ancestors().skip(1) {
            // One that can't be opened or synced was not created by the store.
            let _ = self.disk.sync_directory(ancestor);
        }
        Ok(())
    }

    /// Opens and locks an existing directory for reading.
    pub fn open_read_only(path: &Path, disk: Arc<dyn Disk>) -> Result<Self> {
        let directory = Self::open_unchecked(path, disk)?;
        directory.check_format(false)?;
        Ok(directory)
    }

    /// Like `open_read_only`, but accepts a `format` that is damaged or missing.
    pub fn open_damaged(path: &Path, disk: Arc<dyn Disk>) -> Result<Self> {
        let directory = Self::open_unchecked(path, disk)?;
        match directory.check_format(false) {
            Err(error) if !error.is_damaged() => Err(error),
            Ok(()) | Err(_) => Ok(directory),
        }
    }

    fn open_unchecked(path: &Path, disk: Arc<dyn Disk>) -> Result<Self> {
        check_directory_version(path)?;
        let lock_path = path.join(LOCK_FILE);
        let file = match no_links::open(path, &lock_path, OFlags::RDONLY) {
            Ok(file) => Some(file),
            Err(error)
                if ![io::ErrorKind::NotFound, io::ErrorKind::NotADirectory]
                    .contains(&error.kind()) =>
            {
                return Err(io_error(&lock_path, &error));
            }
            Err(_) if is_data_directory(path) => None,
            Err(_) => {
                let location = path.display().to_string();
                return Err(definite(match fs::metadata(path) {
                    Ok(metadata) if metadata.is_dir() => {
                        StoreErrorCause::NotDataDirectory(location)
                    }
                    Ok(_) => StoreErrorCause::DirectoryIsFile(location),
                    Err(_) => StoreErrorCause::NoDirectory(location),
                }));
            }
        };
        Ok(Self {
            path: path.to_owned(),
            disk,
            locks: lock(path, file)?,
            restoring: read_restoring(path)?,
            incomplete: incomplete_hubs(path),
        })
    }

    /// Returns the files outside the hubs whose damage keeps a gateway from starting, each with its error.
    pub fn damaged_files(&self) -> Vec<(PathBuf, StoreError)> {
        let outcomes = [
            (FORMAT_FILE, self.check_format(false)),
            (SECRET_FILE, self.read_secret().map(drop)),
        ];
        let mut files = Vec::new();
        for (name, outcome) in outcomes {
            if let Err(error) = outcome
                && error.is_damaged()
            {
                files.push((self.path.join(name), error));
            }
        }
        files
    }

    /// Replaces one of `damaged_files`. A new secret ends all sessions.
    pub fn replace_file(&self, path: &Path) -> Result<()> {
        if path.ends_with(FORMAT_FILE) {
            return write_format(&*self.disk, &self.path, HubSizes::new());
        }
        self.disk.remove(path).with_path(path)?;
        self.secret().map(drop)
    }

    /// Checks the version in the `format` file. If the file is missing, it is created if `may_create` is true
    /// and the directory is new, meaning that it has no `hubs/`. Fails if the directory is an unfinished
    /// backup, or a copy of a backup without that file.
    fn check_format(&self, may_create: bool) -> Result<()> {
        let path = self.path.join(FORMAT_FILE);
        if !path.exists() && self.path.join(BACKUP_MARKER_FILE).exists() {
            return Err(definite(StoreErrorCause::IncompleteBackup(
                self.path.display().to_string(),
            )));
        }
        match no_links::read(&self.path, &path).map(|bytes| Format::parse(&bytes)) {
            Ok(Some(format)) => check_version(&path, &format),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&path, &error)),
            // This is not reported as damage, because a repair could not tell which hubs are missing.
            Ok(None) | Err(_) if self.is_unused_backup() => Err(definite(
                StoreErrorCause::IncompleteCopy(self.path.display().to_string()),
            )),
            Ok(None) => Err(damaged(
                &path,
                format!("no format version. {REPAIR_ADVICE}"),
            )),
            Err(_) if may_create && !self.path.join(HUBS_DIRECTORY).exists() => {
                write_format(&*self.disk, &self.path, HubSizes::new())
            }
            Err(_) => Err(damaged(
                &path,
                format!("the file is missing. {REPAIR_ADVICE}"),
            )),
        }
    }

    /// Returns true if the directory has something of a backup, and none of the files that only a gateway writes.
    fn is_unused_backup(&self) -> bool {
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

    /// Removes leftover temporary files from `directory`, which is a hub's directory.
    pub fn remove_temp_files(&self, directory: &Path) -> Result<()> {
        for (name, path) in list_entries(&*self.disk, directory)? {
            if is_temp_file(&name) {
                self.disk.remove(&path).with_path(&path)?;
            }
        }
        Ok(())
    }

    /// Returns the reconnection secret, generating a random one if there is none. A new secret's file is
    /// readable only by the Unix user that created it. If the secret does not match its stored digest, logs a
    /// warning and replaces the digest.
    pub fn secret(&self) -> Result<[u8; SECRET_BYTES]> {
        let secret = self.read_or_create_secret()?;
        let path = self.path.join(SECRET_DIGEST_FILE);
        let digest = Sha256::digest(secret);
        match no_links::read(&self.path, &path) {
            Ok(stored_digest) if stored_digest == digest[..] => return Ok(secret),
            Ok(_) => tracing::warn!(
                path = %self.path.join(SECRET_FILE).display(),
                "the reconnection secret does not match its stored digest. If the secret was deleted or \
                 changed, no earlier session can be resumed"
            ),
            Err(_) => {}
        }
        if let Err(error) = write_atomically(&*self.disk, &path, &digest) {
            tracing::warn!(%error, "the digest of the reconnection secret could not be written");
        }
        Ok(secret)
    }

    fn read_or_create_secret(&self) -> Result<[u8; SECRET_BYTES]> {
        if let Some(secret) = self.read_secret()? {
            return Ok(secret);
        }
        let secret: [u8; SECRET_BYTES] = rand::random();
        write_atomically(&*self.disk, &self.path.join(SECRET_FILE), &secret)?;
        Ok(secret)
    }

    fn read_secret(&self) -> Result<Option<[u8; SECRET_BYTES]>> {
        const BAD_LENGTH: &str = "the secret is not 32 bytes long. Restore the file, or run `oncewire log repair`, \
                                  which replaces it and so ends all sessions";
        let path = self.path.join(SECRET_FILE);
        match no_links::read(&self.path, &path) {
            Ok(bytes) => Ok(Some(
                bytes.try_into().map_err(|_| damaged(&path, BAD_LENGTH))?,
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(&path, &error)),
        }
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

    /// Returns the hubs that a restore has taken out of service. From then on, this process sees their files as they are.
    pub fn take_restoring(&mut self) -> Restoring {
        std::mem::take(&mut self.restoring)
    }

    /// Replaces the stored list of those hubs, atomically and durably.
    pub fn write_restoring(&self, hubs: &Restoring) -> Result<()> {
        let path = self.path.join(RESTORING_FILE);
        if hubs.is_empty() {
            remove_if_present(&*self.disk, &path).with_path(&path)?;
            return self.disk.sync_directory(&self.path).with_path(&self.path);
        }
        let bytes = hub_list::encode(hubs).map_err(io::Error::other);
        write_atomically(&*self.disk, &path, &bytes.with_path(&path)?)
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

    /// Logs a warning for each file that is not part of the store. An operator may have put it there by
    /// mistake, or may wrongly assume that it is used.
    pub fn warn_about_unknown_files(&self) -> Result<()> {
        let warn = |path: &Path| tracing::warn!(path = %path.display(), "ignoring an unknown file");
        for (name, path) in list_entries(&*self.disk, &self.path)? {
            let store_files = [
                LOCK_FILE,
                FORMAT_FILE,
                SECRET_FILE,
                SECRET_DIGEST_FILE,
                HUBS_DIRECTORY,
                HIGH_WATER_DIRECTORY,
                DAMAGED_DIRECTORY,
                BALLAST_FILE,
                BACKUP_MARKER_FILE,
                RESTORING_FILE,
                CONTROL_SOCKET,
                // `oncewire dev` puts one into its own directory.
                ".gitignore",
            ];
            let final_name = name.strip_suffix(TEMP_SUFFIX).unwrap_or(&name);
            if !store_files.contains(&final_name)
                && !JOURNAL_FILES.contains(&final_name)
                && !name.starts_with(CERTIFICATE_FILE_PREFIX)
            {
                warn(&path);
            }
        }
        for (name, path) in self.hub_entries()? {
            let is_being_removed = path.join(REMOVED_FILE).exists();
            if parse_hub_entry(&name, &path).is_none()
                || !is_being_removed && !is_hub_directory(&*self.disk, &path)?
            {
                warn(&path);
                continue;
            }
            for (name, path) in list_entries(&*self.disk, &path)? {
                if !is_hub_file(&name) && !is_temp_file(&name) && name != PAGES_DIRECTORY {
                    warn(&path);
                }
            }
        }
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the disk that the directory is on.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Makes later operations use another view of the disk.
    pub fn set_disk(&mut self, disk: Arc<dyn Disk>) {
        self.disk = disk;
    }

    /// Returns the names and paths of the self-signed certificate's files.
    pub fn certificate_files(&self) -> Result<Vec<(String, PathBuf)>> {
        let mut files = list_entries(&*self.disk, &self.path)?;
        files.retain(|(name, path)| {
            name.starts_with(CERTIFICATE_FILE_PREFIX) && name.ends_with(".pem") && path.is_file()
        });
        Ok(files)
    }

    /// Returns the names and paths of the entries of `hubs/`.
    fn hub_entries(&self) -> Result<Vec<(String, PathBuf)>> {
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
    fn finish_removals(&self) -> Result<()> {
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

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // Unlock explicitly: a child process being spawned shares the descriptor and would briefly keep the
        // lock.
        for file in &self.locks {
            let _ = file.unlock();
        }
    }
}

/// Checks that `directory` is not a data directory of a version that this build can't read. It takes no lock and creates no file.
///
/// # Errors
/// Fails with `UnknownVersion` if it is. A directory that is missing or damaged passes.
pub fn check_directory_version(directory: &Path) -> Result<()> {
    match read_format(directory) {
        Some(format) => check_version(&directory.join(FORMAT_FILE), &format),
        None => Ok(()),
    }
}

fn check_version(path: &Path, format: &Format) -> Result<()> {
    let version = format.version;
    if (OLD_DIRECTORY_VERSION..=DIRECTORY_VERSION).contains(&version) {
        return Ok(());
    }
    let error = unknown_version(path.display(), version, DIRECTORY_VERSION);
    Err(error.readable_by(old_formats::directory_reader(version)))
}

/// Returns true if `path` is a data directory, even a damaged one.
pub fn is_data_directory(path: &Path) -> bool {
    path.join(HUBS_DIRECTORY).is_dir() || read_format(path).is_some()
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

/// Returns `None` if `format` is missing or damaged, which `check_format` reports.
fn read_format(directory: &Path) -> Option<Format> {
    Format::parse(&no_links::read(directory, &directory.join(FORMAT_FILE)).ok()?)
}

fn listed_hubs(directory: &Path) -> HubSizes {
    read_format(directory)
        .map(|format| format.hubs)
        .unwrap_or_default()
}

fn incomplete_hubs(directory: &Path) -> HubSizes {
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

fn read_restoring(directory: &Path) -> Result<Restoring> {
    const ADVICE: &str = "Delete it, and run `oncewire log restore --replace` for all hubs of the unfinished restore";
    let path = directory.join(RESTORING_FILE);
    match no_links::read(directory, &path) {
        Ok(bytes) => {
            hub_list::decode(&bytes).map_err(|error| damaged(&path, format!("{error}. {ADVICE}")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Restoring::new()),
        Err(error) => Err(io_error(&path, &error)),
    }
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

fn write_format(disk: &dyn Disk, directory: &Path, hubs: HubSizes) -> Result<()> {
    let version = DIRECTORY_VERSION;
    let text = Format { version, hubs }.to_string();
    write_atomically(disk, &directory.join(FORMAT_FILE), text.as_bytes())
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

/// Returns the hub name for an entry of `hubs/`, if the entry is a directory with a canonical hub name.
fn parse_hub_entry(name: &str, path: &Path) -> Option<HubName> {
    HubName::new(name)
        .ok()
        .filter(|hub| hub.as_str() == name && path.is_dir())
}

/// Returns true if a directory has hub files, even damaged ones, and the hub is not being removed.
fn is_hub_directory(disk: &dyn Disk, directory: &Path) -> Result<bool> {
    let entries = list_entries(disk, directory)?;
    let is_removed = entries.iter().any(|(name, _)| name == REMOVED_FILE);
    Ok(!is_removed && entries.iter().any(|(name, _)| is_hub_file(name)))
}

/// Returns true if `name` is one of the store's files in a hub's directory.
fn is_hub_file(name: &str) -> bool {
    [META_FILE, DEFINITIONS_FILE, REMOVED_FILE].contains(&name)
        || segments::parse_base(name).is_some()
}

/// Returns true if `name` is the temporary name of one of the store's files in a hub's directory.
fn is_temp_file(name: &str) -> bool {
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

/// Takes the exclusive lock on `directory` and on `file`, its lock file, without waiting. Returns the locked files.
///
/// The directory's lock holds even if somebody deletes the file, but not every file system can lock a directory.
fn lock(directory: &Path, file: Option<File>) -> Result<Vec<File>> {
    let in_use = || definite(StoreErrorCause::Locked(directory.display().to_string()));
    let mut locks = Vec::new();
    if let Some(file) = file {
        match file.try_lock() {
            Ok(()) => locks.push(file),
            Err(TryLockError::WouldBlock) => return Err(in_use()),
            Err(TryLockError::Error(error)) => return Err(io_error(directory, &error)),
        }
    }
    let opened = File::open(directory).with_path(directory)?;
    match opened.try_lock() {
        Ok(()) => locks.push(opened),
        Err(TryLockError::WouldBlock) => return Err(in_use()),
        Err(TryLockError::Error(_)) => {}
    }
    Ok(locks)
}
