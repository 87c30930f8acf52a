//! Storage backends for redb, the embedded database that holds logs and checkpoints. [`FileBackend`] reads
//! and writes a file. [`OverlayBackend`] only reads it, and keeps redb's writes in memory.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::StorageBackend;

use super::DiskFile;
use crate::store::embedded::errors::is_full;

/// The first I/O failure on a file. After such a failure, redb stops using the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The disk is full.
    Full(String),
    /// A sync failed. The state on disk is unknown, and a retry can report success even though data was lost.
    Sync(String),
    /// Any other I/O error.
    Other(String),
}

/// Holds a backend's first failure, and is shared by its clones. It is needed because redb's own errors do
/// not say which operation failed.
#[derive(Debug, Clone, Default)]
pub struct FailureCell(Arc<Mutex<Option<Failure>>>);

impl FailureCell {
    /// Returns the first failure, if any.
    pub fn get(&self) -> Option<Failure> {
        self.0.lock().clone()
    }

    /// Passes `outcome` through, and stores its error if that is the first failure.
    fn record<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &outcome {
            let kind = if is_full(error) {
                Failure::Full
            } else {
                Failure::Other
            };
            self.0.lock().get_or_insert_with(|| kind(error.to_string()));
        }
        outcome
    }

    /// Like `record`, for the outcome of a sync. Any error is stored as `Failure::Sync`, even a full disk.
    fn record_sync(&self, outcome: io::Result<()>) -> io::Result<()> {
        if let Err(error) = &outcome {
            self.0
                .lock()
                .get_or_insert_with(|| Failure::Sync(error.to_string()));
        }
        outcome
    }
}

/// The size of redb's pages, in bytes.
const REDB_PAGE_BYTES: u64 = 4096;

/// Returns a file's length without a trailing partial page. redb never writes a partial page, and refuses a
/// file that ends in one.
pub fn database_len(file: &dyn DiskFile) -> io::Result<u64> {
    Ok(file.len()? / REDB_PAGE_BYTES * REDB_PAGE_BYTES)
}

/// A read-write redb backend that records its first failure.
#[derive(Debug)]
pub struct FileBackend {
    file: Arc<dyn DiskFile>,
    sync_enabled: bool,
    failure: FailureCell,
}

impl FileBackend {
    /// Creates a backend. If `sync_enabled` is false, commits skip the sync and leave flushing to the
    /// operating system.
    pub fn new(file: Arc<dyn DiskFile>, sync_enabled: bool) -> Self {
        Self {
            file,
            sync_enabled,
            failure: FailureCell::default(),
        }
    }

    /// Returns a handle for reading the backend's first failure.
    pub fn failure(&self) -> FailureCell {
        self.failure.clone()
    }
}

impl StorageBackend for FileBackend {
    fn len(&self) -> io::Result<u64> {
        self.failure.record(database_len(&*self.file))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self.file.read(offset, out) {
            // A truncated file is damaged data, so don't record it as a disk failure.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(error),
            outcome => self.failure.record(outcome),
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.failure.record(self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.sync_enabled {
            self.failure.record_sync(self.file.sync())
        } else {
            Ok(())
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.failure.record(self.file.write(offset, data))
    }
}

/// The granularity at which the overlay stores writes, in bytes.
const OVERLAY_PAGE_BYTES: usize = 4096;

/// A redb backend that never modifies its file. Writes, such as redb's repair after an unclean shutdown, are
/// kept in memory and discarded on drop.
#[derive(Debug)]
pub struct OverlayBackend {
    file: Arc<dyn DiskFile>,
    state: Mutex<Overlay>,
}

#[derive(Debug)]
struct Overlay {
    /// The length that redb sees, in bytes.
    len: u64,
    /// The number of bytes at the start of the file that reads may use. It shrinks when redb truncates the
    /// overlay, so that the truncated bytes read as zeros if the overlay grows again.
    file_len: u64,
    /// The pages that redb has written, by page number.
    pages: HashMap<u64, Box<[u8; OVERLAY_PAGE_BYTES]>>,
}

impl OverlayBackend {
    /// Creates an empty overlay on `file`.
    ///
    /// # Errors
    /// Fails if the file's length cannot be read.
    pub fn new(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let len = database_len(&*file)?;
        Ok(Self {
            file,
            state: Mutex::new(Overlay {
                len,
                file_len: len,
                pages: HashMap::new(),
            }),
        })
    }

    /// Reads from the first `file_len` bytes of the file. Anything beyond them reads as zeros.
    fn read_file(&self, file_len: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let available_len = usize::try_from(file_len.saturating_sub(offset))
            .unwrap_or(usize::MAX)
            .min(out.len());
        out[available_len..].fill(0);
        if available_len > 0 {
            self.file.read(offset, &mut out[..available_len])
        } else {
            Ok(())
        }
    }
}

/// Splits a byte range at page boundaries. Yields, for each piece, its page number, its offset in that page
/// and its length.
fn page_parts(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let page_bytes = OVERLAY_PAGE_BYTES as u64;
    let mut consumed = 0;
    std::iter::from_fn(move || {
        let position = offset + consumed as u64;
        let start = (position % page_bytes) as usize;
        let part_len = (OVERLAY_PAGE_BYTES - start).min(len - consumed);
        consumed += part_len;
        (part_len > 0).then_some((position / page_bytes, start, part_len))
    })
}

impl StorageBackend for OverlayBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state.lock().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.state.lock();
        if offset
            .checked_add(out.len() as u64)
            .is_none_or(|end| end > state.len)
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read_file(state.file_len, offset, out)?;
        if state.pages.is_empty() {
            return Ok(());
        }
        let mut position = 0;
        for (page, start, len) in page_parts(offset, out.len()) {
            if let Some(page_data) = state.pages.get(&page) {
                out[position..position + len].copy_from_slice(&page_data[start..start + len]);
            }
            position += len;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if len < state.len {
            state.file_len = state.file_len.min(len);
            let page_count = len.div_ceil(OVERLAY_PAGE_BYTES as u64);
            state.pages.retain(|page, _| *page < page_count);
            let last_page_len = (len % OVERLAY_PAGE_BYTES as u64) as usize;
            if last_page_len > 0
                && let Some(last_page) = state.pages.get_mut(&(page_count - 1))
            {
                last_page[last_page_len..].fill(0);
            }
        }
        state.len = len;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut position = 0;
        for (page, start, len) in page_parts(offset, data.len()) {
            if !state.pages.contains_key(&page) {
                let mut page_data = Box::new([0; OVERLAY_PAGE_BYTES]);
                self.read_file(
                    state.file_len,
                    page * OVERLAY_PAGE_BYTES as u64,
                    &mut page_data[..],
                )?;
                state.pages.insert(page, page_data);
            }
            if let Some(page_data) = state.pages.get_mut(&page) {
                page_data[start..start + len].copy_from_slice(&data[position..position + len]);
            }
            position += len;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Disk, SystemDisk};
    use super::*;

    #[test]
    fn an_overlay_reads_back_its_writes_without_modifying_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let before: Vec<u8> = (0..12_288).map(|n| (n % 251) as u8).collect();
        std::fs::write(&path, &before).unwrap();
        let overlay = OverlayBackend::new(SystemDisk.open_read_only(&path).unwrap()).unwrap();
        let mut expected = before.clone();

        overlay.write(4000, &[7; 5000]).unwrap();
        expected[4000..9000].fill(7);
        overlay.set_len(6000).unwrap();
        overlay.set_len(20_000).unwrap();
        expected.truncate(6000);
        expected.resize(20_000, 0);
        overlay.write(19_990, &[9; 10]).unwrap();
        expected[19_990..].fill(9);

        let mut read = vec![0; 20_000];
        overlay.read(0, &mut read).unwrap();
        assert_eq!(read, expected);
        let mut part = vec![0; 3000];
        overlay.read(3500, &mut part).unwrap();
        assert_eq!(part, expected[3500..6500]);
        assert!(overlay.read(19_999, &mut [0; 2]).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), before);
    }
}
