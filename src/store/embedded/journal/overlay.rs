//! Shows offline tools the segments as they will be after the journal's replay, without changing them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::replay::{StoredJournal, replay_entries};
use crate::store::embedded::disk::{Disk, DiskDirectory, DiskFile};

/// A disk whose `open_read_only` replays the journal into memory.
#[derive(Debug)]
pub struct OverlayDisk {
    disk: Arc<dyn Disk>,
    journal: StoredJournal,
    /// The segment that was replayed last. A reader opens its segment again for each run of records, and a
    /// replay costs a read for each entry.
    last_segment: Mutex<Option<(PathBuf, Arc<dyn DiskFile>)>>,
}

impl OverlayDisk {
    pub fn new(disk: Arc<dyn Disk>, journal: StoredJournal) -> Self {
        Self {
            disk,
            journal,
            last_segment: Mutex::default(),
        }
    }
}

impl Disk for OverlayDisk {
    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let entries = self.journal.entries(path);
        if entries.is_empty() {
            return self.disk.open_read_only(path);
        }
        let mut last_segment = self.last_segment.lock();
        if let Some((last_path, segment)) = &*last_segment
            && last_path == path
        {
            return Ok(Arc::clone(segment));
        }
        let segment: Arc<dyn DiskFile> = Arc::new(OverlayFile {
            file: self.disk.open_read_only(path)?,
            writes: Mutex::default(),
        });
        replay_entries(path, &segment, entries).map_err(io::Error::other)?;
        *last_segment = Some((path.to_owned(), Arc::clone(&segment)));
        Ok(segment)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.disk.list(path)
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>> {
        self.disk.open_directory(path)
    }
}

/// A file whose writes are kept in memory. They must not overlap.
#[derive(Debug)]
struct OverlayFile {
    file: Arc<dyn DiskFile>,
    /// The bytes of each write, by its position in the file.
    writes: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl DiskFile for OverlayFile {
    fn len(&self) -> io::Result<u64> {
        let writes = self.writes.lock();
        let last = writes.last_key_value();
        let end = last.map_or(0, |(position, bytes)| position + bytes.len() as u64);
        Ok(self.file.len()?.max(end))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let end = offset + out.len() as u64;
        if end > self.len()? {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let stored_bytes = self.file.len()?.clamp(offset, end) - offset;
        let (stored, beyond) = out.split_at_mut(stored_bytes as usize);
        self.file.read(offset, stored)?;
        beyond.fill(0);
        for (&position, bytes) in self.writes.lock().range(..end).rev() {
            let from = position.max(offset);
            let until = end.min(position + bytes.len() as u64);
            if until <= from {
                break;
            }
            let part = &bytes[(from - position) as usize..(until - position) as usize];
            out[(from - offset) as usize..][..part.len()].copy_from_slice(part);
        }
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.writes.lock().insert(offset, bytes.to_vec());
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn sync(&self) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}
