//! A hub's pages: one file for each, named by its id. See [`Log::write_pages`](crate::store::Log::write_pages).
//!
//! Pages are synced even if the hub's durability is `os`, so that closing a log need not visit them all. No
//! failure here is fatal: a page counts only once a record refers to it, and that needs a successful write.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::log::PageId;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use super::disk::{Disk, TEMP_SUFFIX, list_entries, remove_if_present, temp_path, write_temp_file};
use super::errors::{IoResultExt, damaged};
use crate::store::error::Result;

/// The subdirectory of a hub's directory that holds its pages. The first write creates it.
pub const PAGES_DIRECTORY: &str = "pages";

/// A larger file counts as damaged, and is not read into memory. It is twice the size of the largest record.
pub const FILE_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;

/// The files of a hub's pages. All methods block, and only one thread at a time may write or delete.
pub struct PageFiles {
    disk: Arc<dyn Disk>,
    hub_path: PathBuf,
    directory: PathBuf,
    /// Held by a backup, or by a deletion in progress.
    pin: Mutex<()>,
    /// The pages whose deletion waits for the end of a backup.
    pending_deletions: Mutex<BTreeSet<PageId>>,
}

impl PageFiles {
    /// Returns the pages of the hub whose directory is `hub_path`, without touching the disk.
    pub fn new(disk: Arc<dyn Disk>, hub_path: &Path) -> Self {
        Self {
            disk,
            hub_path: hub_path.to_owned(),
            directory: hub_path.join(PAGES_DIRECTORY),
            pin: Mutex::default(),
            pending_deletions: Mutex::default(),
        }
    }

    /// Writes pages durably. After an error, any of them may exist, each one whole.
    pub fn write(&self, pages: &[(PageId, Bytes)]) -> Result<()> {
        let created = self.disk.create_directory(&self.directory);
        created.with_path(&self.directory)?;
        for (id, bytes) in pages {
            self.pending_deletions.lock().remove(id);
            let path = self.path(*id);
            let temp = temp_path(&path);
            let outcome = write_temp_file(&*self.disk, &path, bytes)
                .and_then(|()| self.disk.rename(&temp, &path));
            if outcome.is_err() {
                let _ = self.disk.remove(&temp);
            }
            outcome.with_path(&path)?;
        }
        self.sync(&self.directory)?;
        // Even if the directory already existed: the write that created it may have failed before this.
        self.sync(&self.hub_path)
    }

    /// Returns a page's content, or `None` if it has no file.
    pub fn read(&self, id: PageId) -> Result<Option<Bytes>> {
        let path = self.path(id);
        let error = match self.read_file(&path) {
            Ok(bytes) => return Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => error,
        };
        // Only a shortage passes by itself. Any other error must be reported as a loss, or the queue would
        // stall in silence.
        match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => Err(error).with_path(&path),
            Some(_) | None => Err(damaged(&path, error.to_string())),
        }
    }

    fn read_file(&self, path: &Path) -> io::Result<Bytes> {
        let file = self.disk.open_read_only(path)?;
        let len = file.len()?;
        if len > FILE_BYTES_MAX {
            return Err(io::Error::other("the file is too large for a page"));
        }
        let mut bytes = vec![0; len as usize];
        file.read(0, &mut bytes)?;
        Ok(bytes.into())
    }

    /// Returns the ids of all pages, in no particular order.
    pub fn list(&self) -> Result<Vec<PageId>> {
        let entries = self.entries()?;
        let ids = entries.iter().filter_map(|(name, _)| PageId::parse(name));
        Ok(ids.collect())
    }

    /// Deletes the pages `ids`, and those that a backup has held back. During a backup, only notes the ids.
    /// A page that can't be deleted does not stop the deletion of the others.
    pub fn delete(&self, ids: Vec<PageId>) -> Result<()> {
        let mut pending = self.pending_deletions.lock();
        pending.extend(ids);
        let Some(_pin) = self.pin.try_lock() else {
            return Ok(());
        };
        let mut outcome = Ok(());
        for id in std::mem::take(&mut *pending) {
            let path = self.path(id);
            outcome = outcome.and(remove_if_present(&*self.disk, &path).with_path(&path));
        }
        outcome
    }

    /// Holds back deletions until the guard is dropped and `delete` is called again.
    pub fn pin(&self) -> MutexGuard<'_, ()> {
        self.pin.lock()
    }

    /// Removes the temporary files of interrupted writes, and warns about files that are not the store's.
    pub fn remove_temp_files(&self) -> Result<()> {
        for (name, path) in self.entries()? {
            if !is_page_file(&name) {
                tracing::warn!(path = %path.display(), "ignoring an unknown file");
            } else if name.ends_with(TEMP_SUFFIX) {
                self.disk.remove(&path).with_path(&path)?;
            }
        }
        Ok(())
    }

    /// Removes all pages durably, and their directory unless it has unknown files.
    pub fn remove_all(&self) -> Result<()> {
        if !self.directory.is_dir() {
            return Ok(());
        }
        for (name, path) in self.entries()? {
            if is_page_file(&name) {
                self.disk.remove(&path).with_path(&path)?;
            }
        }
        self.sync(&self.directory)?;
        // An empty directory that stays does no harm.
        let _ = self.disk.remove_directory(&self.directory);
        Ok(())
    }

    /// Returns the path of a page's file.
    pub fn path(&self, id: PageId) -> PathBuf {
        self.directory.join(id.to_string())
    }

    fn entries(&self) -> Result<Vec<(String, PathBuf)>> {
        if !self.directory.try_exists().with_path(&self.directory)? {
            return Ok(Vec::new());
        }
        list_entries(&*self.disk, &self.directory)
    }

    fn sync(&self, directory: &Path) -> Result<()> {
        self.disk.sync_directory(directory).with_path(directory)
    }
}

/// Returns true if `name` is the final or the temporary name of a page's file.
fn is_page_file(name: &str) -> bool {
    let final_name = name.strip_suffix(TEMP_SUFFIX).unwrap_or(name);
    PageId::parse(final_name).is_some()
}
