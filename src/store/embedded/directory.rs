//! The data directory: its lock, format version, hubs and reconnection secret.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;
use sha2::{Digest as _, Sha256};

use super::disk::{ASIDE_SUFFIX, Disk, aside, io_cause, write_aside};
use super::meta::META_FILE;
use super::redb_file::{damaged, definite};
use super::segment;
use super::space::BALLAST_FILE;
use crate::store::{StoreError, StoreErrorCause};

const LOCK_FILE: &str = "lock";
const FORMAT_FILE: &str = "format";
const SECRET_FILE: &str = "reconnection-secret";
/// Holds a digest of the secret, so that a lost or changed secret is noticed.
const SECRET_DIGEST_FILE: &str = "reconnection-secret.sha256";
pub(super) const HUBS_DIRECTORY: &str = "hubs";
const MARKS_DIRECTORY: &str = "high-water";
/// Hub names may end in `.tmp`. This suffix keeps one hub's mark from colliding with another hub's temporary
/// file.
const MARK_SUFFIX: &str = ".mark";
/// Marker file that exists while a backup is being written to the directory.
const COPYING_FILE: &str = "copying";
/// The name of the Unix socket in the data directory on which a running gateway accepts backup requests.
pub const CONTROL_SOCKET: &str = "control";
/// The name of `meta.redb` while its hub is being removed.
const REMOVED_FILE: &str = "removed.redb";
/// The file name prefix of the gateway's self-signed certificate. The store only copies these files to
/// backups.
const CERTIFICATE_FILES_BEGIN: &str = "self-signed";

/// The data directory version that this build reads and writes. It covers the layout, and the record and
/// checkpoint formats as long as their own versions were reset with it.
pub const DIRECTORY_VERSION: u64 = 3;

const SECRET_BYTES: usize = 32;

/// A data directory, locked exclusively until this value is dropped.
#[derive(Debug)]
pub(super) struct DataDirectory {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// The lock file. The operating system releases the lock when the process exits, even after a crash.
    lock: File,
}

impl DataDirectory {
    /// Opens and locks a directory for writing, creating it if necessary.
    pub(super) fn open(path: &Path, disk: Arc<dyn Disk>) -> Result<Self, StoreError> {
        let wrong = |error: io::Error| definite(io_cause(path, &error));
        create_directory(path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => {
                definite(StoreErrorCause::DirectoryIsFile(path.display().to_string()))
            }
            _ => definite(match io_cause(path, &error) {
                StoreErrorCause::Io(what) => {
                    StoreErrorCause::Io(format!("the data directory can't be created: {what}"))
                }
                cause => cause,
            }),
        })?;
        let mut options = OpenOptions::new();
        let lock_path = path.join(LOCK_FILE);
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&lock_path);
        let lock = lock(path, file.map_err(wrong)?)?;
        let directory = Self { path: path.to_owned(), disk, lock };
        directory.check_format(true)?;
        create_directory(&path.join(HUBS_DIRECTORY)).map_err(wrong)?;
        // Remove only the store's own temporary files. The directory may contain others.
        let unfinished = [FORMAT_FILE, SECRET_FILE, SECRET_DIGEST_FILE].map(|file| aside(&path.join(file)));
        for leftover in unfinished.into_iter().chain([path.join(COPYING_FILE)]) {
            if leftover.exists() {
                directory.disk.remove(&leftover).map_err(wrong)?;
            }
        }
        directory.disk.sync_directory(path).map_err(wrong)?;
        directory.finish_removals()?;
        Ok(directory)
    }

    /// Opens and locks an existing directory for reading.
    pub(super) fn open_read_only(path: &Path, disk: Arc<dyn Disk>) -> Result<Self, StoreError> {
        let lock_path = path.join(LOCK_FILE);
        let file = File::open(&lock_path).map_err(|error| match error.kind() {
            // Every start creates the lock file first, so this is not a data directory.
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                let place = path.display().to_string();
                definite(match fs::metadata(path) {
                    Ok(there) if there.is_dir() => StoreErrorCause::NoDataInDirectory(place),
                    Ok(_) => StoreErrorCause::DirectoryIsFile(place),
                    Err(_) => StoreErrorCause::NoDirectory(place),
                })
            }
            _ => definite(io_cause(&lock_path, &error)),
        })?;
        let lock = lock(path, file)?;
        let directory = Self { path: path.to_owned(), disk, lock };
        directory.check_format(false)?;
        Ok(directory)
    }

    fn check_format(&self, may_create: bool) -> Result<(), StoreError> {
        let path = self.path.join(FORMAT_FILE);
        if !path.exists() && self.path.join(COPYING_FILE).exists() {
            let directory = self.path.display().to_string();
            return Err(definite(StoreErrorCause::UnfinishedCopy(directory)));
        }
        match fs::read_to_string(&path) {
            Ok(text) => match text.trim().parse() {
                Ok(DIRECTORY_VERSION) => Ok(()),
                Ok(found) => Err(definite(StoreErrorCause::UnknownVersion {
                    place: path.display().to_string(),
                    found,
                    known: DIRECTORY_VERSION,
                })),
                Err(_) => Err(definite(damaged(&path, "no format version"))),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if !may_create || self.path.join(HUBS_DIRECTORY).exists() {
                    return Err(definite(damaged(&path, "the file is missing")));
                }
                let text = format!("{DIRECTORY_VERSION}\n");
                let written = write_aside(&*self.disk, &path, text.as_bytes());
                written.map_err(definite)
            }
            Err(error) => Err(definite(io_cause(&path, &error))),
        }
    }

    /// Removes leftover temporary files from a hub's directory.
    pub(super) fn remove_unfinished(&self, directory: &Path) -> Result<(), StoreError> {
        for (name, path) in entries(directory)? {
            if is_unfinished(&name) {
                self.disk.remove(&path).map_err(|error| definite(io_cause(&path, &error)))?;
            }
        }
        Ok(())
    }

    /// Returns the reconnection secret, generating a random one if there is none. Only the file's owner can
    /// read it.
    pub(super) fn secret(&self) -> Result<[u8; SECRET_BYTES], StoreError> {
        let secret = self.read_or_create_secret()?;
        let (path, digest) = (self.path.join(SECRET_DIGEST_FILE), Sha256::digest(secret));
        match fs::read(&path) {
            Ok(stored) if stored == digest[..] => return Ok(secret),
            Ok(_) => tracing::warn!(
                path = %self.path.join(SECRET_FILE).display(),
                "the reconnection secret does not match its stored digest. If the secret was deleted or \
                 changed, no earlier session can be resumed"
            ),
            Err(_) => {}
        }
        if let Err(error) = write_aside(&*self.disk, &path, &digest) {
            tracing::warn!(%error, "the digest of the reconnection secret could not be written");
        }
        Ok(secret)
    }

    fn read_or_create_secret(&self) -> Result<[u8; SECRET_BYTES], StoreError> {
        let path = self.path.join(SECRET_FILE);
        match fs::read(&path) {
            Ok(bytes) => bytes.try_into().map_err(|_| {
                let what =
                    "not a secret of 32 bytes: restore the file, or delete it and thereby end all sessions";
                definite(damaged(&path, what))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let secret: [u8; SECRET_BYTES] = rand::random();
                let written = write_aside(&*self.disk, &path, &secret);
                written.map_err(definite)?;
                Ok(secret)
            }
            Err(error) => Err(definite(io_cause(&path, &error))),
        }
    }

    /// Returns the names of the stored hubs, sorted.
    pub(super) fn hubs(&self) -> Result<Vec<HubName>, StoreError> {
        let mut hubs = Vec::new();
        for (name, path) in self.hub_entries()? {
            if let Some(hub) = hub_of(&name, &path)
                && is_hub(&path)?
            {
                hubs.push(hub);
            }
        }
        let marks = self.path.join(MARKS_DIRECTORY);
        for (name, _) in if marks.is_dir() { entries(&marks)? } else { Vec::new() } {
            if let Some(Ok(hub)) = name.strip_suffix(MARK_SUFFIX).map(HubName::new)
                && self.has_mark(&hub)
            {
                hubs.push(hub);
            }
        }
        hubs.sort();
        hubs.dedup();
        Ok(hubs)
    }

    /// Returns the hub `only`, or all hubs if it is `None`.
    ///
    /// # Errors
    /// Fails if the named hub does not exist or the directory cannot be read.
    pub(super) fn hubs_meant(&self, only: Option<&HubName>) -> Result<Vec<HubName>, StoreError> {
        let Some(only) = only else { return self.hubs() };
        if self.has(only)? {
            return Ok(vec![only.clone()]);
        }
        let directory = self.path.display().to_string();
        Err(definite(StoreErrorCause::NoSuchHub { hub: only.to_string(), directory }))
    }

    /// Logs a warning for each file that is not part of the store. An operator may have put it there by
    /// mistake, or may wrongly assume that it is used.
    pub(super) fn warn_of_strays(&self) -> Result<(), StoreError> {
        let warn = |path: &Path| tracing::warn!(path = %path.display(), "what is no part of the store is passed over");
        for (name, path) in entries(&self.path)? {
            let of_store = [
                LOCK_FILE,
                FORMAT_FILE,
                SECRET_FILE,
                SECRET_DIGEST_FILE,
                HUBS_DIRECTORY,
                MARKS_DIRECTORY,
                BALLAST_FILE,
                COPYING_FILE,
                CONTROL_SOCKET,
            ];
            let whole = name.strip_suffix(ASIDE_SUFFIX).unwrap_or(&name);
            if !of_store.contains(&whole) && !name.starts_with(CERTIFICATE_FILES_BEGIN) {
                warn(&path);
            }
        }
        for (name, path) in self.hub_entries()? {
            let is_half_removed = path.join(REMOVED_FILE).exists();
            if hub_of(&name, &path).is_none() || !is_half_removed && !is_hub(&path)? {
                warn(&path);
                continue;
            }
            for (name, path) in entries(&path)? {
                if !is_own(&name) && !is_unfinished(&name) {
                    warn(&path);
                }
            }
        }
        Ok(())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the disk that the directory is on.
    pub(super) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the names and paths of the self-signed certificate's files.
    pub(super) fn certificate_files(&self) -> Result<Vec<(String, PathBuf)>, StoreError> {
        let mut files = entries(&self.path)?;
        files.retain(|(name, path)| {
            name.starts_with(CERTIFICATE_FILES_BEGIN) && name.ends_with(".pem") && path.is_file()
        });
        Ok(files)
    }

    fn hub_entries(&self) -> Result<Vec<(String, PathBuf)>, StoreError> {
        let path = self.path.join(HUBS_DIRECTORY);
        if path.exists() { entries(&path) } else { Ok(Vec::new()) }
    }

    /// Removes a hub's log and checkpoints, even if they are damaged. Needs no free space.
    ///
    /// If interrupted, the hub is either intact or counts as removed. The next start, or the next use of the
    /// hub, deletes the remaining files.
    pub(super) fn remove_hub(&self, hub: &HubName) -> Result<(), StoreError> {
        let path = self.hub_path(hub);
        if !(path.is_dir() && is_hub(&path)?) {
            return if path.join(REMOVED_FILE).exists() {
                self.finish_removal(hub)
            } else {
                self.remove_mark(hub)
            };
        }
        let (meta, removed) = (path.join(META_FILE), path.join(REMOVED_FILE));
        let marked = match self.disk.rename(&meta, &removed) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.disk.create(&removed).map(drop),
            marked => marked,
        };
        let marked = marked.and_then(|()| self.disk.sync_directory(&path));
        marked.map_err(|error| definite(io_cause(&path, &error)))?;
        self.finish_removal(hub)
    }

    /// Completes interrupted hub removals.
    fn finish_removals(&self) -> Result<(), StoreError> {
        for (name, path) in self.hub_entries()? {
            if let Some(hub) = hub_of(&name, &path)
                && path.join(REMOVED_FILE).exists()
            {
                self.finish_removal(&hub)?;
            }
        }
        Ok(())
    }

    /// Returns true if the hub exists.
    pub(super) fn has(&self, hub: &HubName) -> Result<bool, StoreError> {
        let path = self.hub_path(hub);
        Ok(self.has_mark(hub) || path.is_dir() && is_hub(&path)?)
    }

    /// Returns true if a hub has a high-water mark. Such a hub exists even if its files are gone, so that the
    /// loss is reported.
    fn has_mark(&self, hub: &HubName) -> bool {
        self.mark_path(hub).exists() && !self.hub_path(hub).join(REMOVED_FILE).exists()
    }

    /// Returns the file of a hub's high-water mark. It is outside the hub's directory, so that it survives
    /// the loss of that directory.
    pub(super) fn mark_path(&self, hub: &HubName) -> PathBuf {
        self.path.join(MARKS_DIRECTORY).join(format!("{}{MARK_SUFFIX}", hub.as_str()))
    }

    /// Removes a hub's high-water mark durably, if it has one.
    pub(super) fn remove_mark(&self, hub: &HubName) -> Result<(), StoreError> {
        let path = self.mark_path(hub);
        if !path.exists() {
            return Ok(());
        }
        let removed =
            self.disk.remove(&path).and_then(|()| self.disk.sync_directory(&self.path.join(MARKS_DIRECTORY)));
        removed.map_err(|error| definite(io_cause(&path, &error)))
    }

    fn finish_removal(&self, hub: &HubName) -> Result<(), StoreError> {
        self.remove_mark(hub)?;
        let path = &self.hub_path(hub);
        let wrong = |path: &Path, error: &io::Error| definite(io_cause(path, error));
        for (name, file) in entries(path)? {
            if name != REMOVED_FILE && (is_own(&name) || is_unfinished(&name)) {
                self.disk.remove(&file).map_err(|error| wrong(&file, &error))?;
            }
        }
        let synced = self.disk.sync_directory(path);
        let removed = synced.and_then(|()| self.disk.remove(&path.join(REMOVED_FILE)));
        removed.map_err(|error| wrong(path, &error))?;
        match fs::remove_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::warn!(path = %path.display(), "what is no part of the store is left where a hub was");
            }
            removed => removed.map_err(|error| wrong(path, &error))?,
        }
        let hubs = self.path.join(HUBS_DIRECTORY);
        self.disk.sync_directory(&hubs).map_err(|error| wrong(&hubs, &error))
    }

    /// Returns a hub's directory, which is named after the hub. Hub names are lower case, start with a
    /// letter, and have at most 128 letters, digits and `` _`,.[] `` characters. So they are valid Unix file
    /// names, and no two differ only in case.
    pub(super) fn hub_path(&self, hub: &HubName) -> PathBuf {
        self.path.join(HUBS_DIRECTORY).join(hub.as_str())
    }

    /// Returns a hub's directory, creating it if necessary.
    pub(super) fn create_hub(&self, hub: &HubName) -> Result<PathBuf, StoreError> {
        let path = self.hub_path(hub);
        if path.join(REMOVED_FILE).exists() {
            self.finish_removal(hub)?;
        }
        let hubs = self.path.join(HUBS_DIRECTORY);
        let created = create_directory(&path).and_then(|()| self.disk.sync_directory(&hubs));
        created.map_err(|error| definite(io_cause(&path, &error)))?;
        Ok(path)
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // Unlock explicitly: a child process being spawned shares the descriptor and would briefly keep the
        // lock.
        let _ = self.lock.unlock();
    }
}

/// Prepares a directory for a backup. It cannot be opened until `finish_copy` is called.
pub(super) fn begin_copy(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    write_aside(disk, &path.join(COPYING_FILE), b"").map_err(definite)?;
    write_aside(disk, &path.join(LOCK_FILE), b"").map_err(definite)?;
    let hubs = path.join(HUBS_DIRECTORY);
    create_directory(&hubs).map_err(|error| definite(io_cause(&hubs, &error)))
}

/// Marks a backup as complete. All of its files must already be synced.
pub(super) fn finish_copy(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    write_aside(disk, &path.join(FORMAT_FILE), format!("{DIRECTORY_VERSION}\n").as_bytes())
        .map_err(definite)?;
    let removed = disk.remove(&path.join(COPYING_FILE)).and_then(|()| disk.sync_directory(path));
    removed.map_err(|error| definite(io_cause(path, &error)))
}

/// Removes an unfinished backup. The `copying` marker is removed last.
pub(super) fn give_up_copy(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    for (name, entry) in entries(path).map_err(io::Error::other)? {
        match name.as_str() {
            COPYING_FILE => {}
            HUBS_DIRECTORY => fs::remove_dir_all(&entry)?,
            _ => disk.remove(&entry)?,
        }
    }
    disk.remove(&path.join(COPYING_FILE))
}

/// Returns the hub name for an entry of `hubs/`, if the entry is a directory with a canonical hub name.
fn hub_of(name: &str, path: &Path) -> Option<HubName> {
    HubName::new(name).ok().filter(|hub| hub.as_str() == name && path.is_dir())
}

/// Returns true if a directory has hub files, even damaged ones, and the hub is not being removed.
fn is_hub(directory: &Path) -> Result<bool, StoreError> {
    let entries = entries(directory)?;
    let is_removed = entries.iter().any(|(name, _)| name == REMOVED_FILE);
    Ok(!is_removed && entries.iter().any(|(name, _)| is_own(name)))
}

/// Returns true if `name` is one of the store's files in a hub's directory.
fn is_own(name: &str) -> bool {
    name == META_FILE || name == REMOVED_FILE || segment::base_of(name).is_some()
}

/// Returns true if `name` is the temporary name of one of those files.
fn is_unfinished(name: &str) -> bool {
    name.strip_suffix(ASIDE_SUFFIX).is_some_and(is_own)
}

/// Returns the base offsets of a hub's segments. A file name that resembles a segment's is an error: ignoring
/// a misnamed segment would leave a gap or cut the log short.
pub(super) fn segment_bases(directory: &Path) -> Result<BTreeSet<Offset>, StoreError> {
    let mut bases = BTreeSet::new();
    if matches!(directory.try_exists(), Ok(false)) {
        return Ok(bases);
    }
    for (name, path) in entries(directory)? {
        match segment::base_of(&name) {
            Some(base) => drop(bases.insert(base)),
            None if segment::is_nearly_named(&name) => {
                return Err(definite(damaged(&path, "nearly the name of a segment")));
            }
            None => {}
        }
    }
    Ok(bases)
}

pub(super) fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, StoreError> {
    let list = || -> io::Result<_> {
        let entries = fs::read_dir(directory)?.map(|entry| {
            let entry = entry?;
            Ok((entry.file_name().to_string_lossy().into_owned(), entry.path()))
        });
        entries.collect()
    };
    list().map_err(|error| definite(io_cause(directory, &error)))
}

pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn lock(directory: &Path, file: File) -> Result<File, StoreError> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(definite(StoreErrorCause::Locked(directory.display().to_string())))
        }
        Err(TryLockError::Error(error)) => Err(definite(io_cause(directory, &error))),
    }
}
