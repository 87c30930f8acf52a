//! The data directory: the names of its files, and how it is opened.

mod backups;
mod hubs;
mod lock;
mod restoring;
mod secret;
mod version;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::OFlags;

use super::disk::{Disk, TEMP_SUFFIX, list_entries, temp_path};
use super::errors::{IoResultExt, io_error};
use super::format::HubSizes;
use super::pages::PAGES_DIRECTORY;
use super::space::BALLAST_FILE;
use crate::no_links;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};
use backups::incomplete_hubs;
use hubs::{is_hub_directory, is_hub_file, is_temp_file, parse_hub_entry};
use lock::lock;
use restoring::read_restoring;
use version::{read_format, write_format};

pub use backups::{
    abort_backup, file_bytes, finish_backup, hubs_missing_from_backup, start_backup,
};
pub use hubs::segment_bases;
pub use restoring::{RestorePhase, Restoring};
pub use version::{DIRECTORY_VERSION, check_directory_version};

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

/// Returns true if `path` is a data directory, even a damaged one.
pub fn is_data_directory(path: &Path) -> bool {
    path.join(HUBS_DIRECTORY).is_dir() || read_format(path).is_some()
}
