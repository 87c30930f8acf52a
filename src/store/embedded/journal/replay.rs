//! The entries of the journal, and their replay. A frame's payload is a list of entries. All integers are
//! little-endian.
//!
//! ```text
//! name length (u32), the hub's name, the segment's base (u64), the position in the segment (u64),
//! the checksum before that position (u64), batch length (u32), the batch as it is in the segment
//! ```
//!
//! An entry is replayed only if the segment has that checksum before the position. Each checksum covers the
//! random id of its file. So an entry can only continue the file that it was written to, and never gets into a
//! backup, a discarded log's successor, or a new hub of the same name.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use crate::store::checkpoint_format::{get_length_prefixed, put_length_prefixed};
use crate::store::embedded::directory::{DataDirectory, JOURNAL_FILES};
use crate::store::embedded::disk::{Disk, DiskDirectory, DiskFile, SystemDisk};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::frames::{CHECKSUM_BYTES, Cursor, FrameFile, FrameReader};
use crate::store::embedded::segments;
use crate::store::embedded::space::{Priority, SpaceTracker};
use crate::store::error::Result;

/// The size of an encoded entry without its hub's name and its batch.
const ENTRY_HEADER_BYTES: usize = 32;

/// A record batch, and its place in a hub's log.
#[derive(Debug)]
pub struct Entry {
    pub hub: HubName,
    pub base: Offset,
    pub position: u64,
    pub previous_checksum: u64,
    pub batch: Bytes,
}

impl Entry {
    pub fn encoded_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.hub.as_str().len() + self.batch.len()
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_length_prefixed(out, self.hub.as_str().as_bytes());
        out.put_u64_le(self.base.0);
        out.put_u64_le(self.position);
        out.put_u64_le(self.previous_checksum);
        put_length_prefixed(out, &self.batch);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let name = str::from_utf8(get_length_prefixed(bytes)?).ok()?;
        Some(Self {
            hub: HubName::new(name).ok()?,
            base: Offset(bytes.try_get_u64_le().ok()?),
            position: bytes.try_get_u64_le().ok()?,
            previous_checksum: bytes.try_get_u64_le().ok()?,
            batch: Bytes::copy_from_slice(get_length_prefixed(bytes)?),
        })
    }

    /// Writes the batch to `segment` if it continues that file.
    fn replay(&self, segment: &dyn DiskFile) -> io::Result<()> {
        let mut checksum = [0; CHECKSUM_BYTES];
        let position = self.position.saturating_sub(CHECKSUM_BYTES as u64);
        match segment.read(position, &mut checksum) {
            Ok(()) if u64::from_le_bytes(checksum) == self.previous_checksum => {
                segment.write(self.position, &self.batch)
            }
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    }
}

/// The contents of the journal's files.
///
/// As a [`Disk`], it shows the segments as they will be after a replay, without changing them.
#[derive(Debug, Default)]
pub struct StoredJournal {
    /// `None` if the journal is missing or damaged.
    pub id: Option<u64>,
    /// The entries for each segment, in the order of their positions.
    entries: BTreeMap<PathBuf, Vec<Entry>>,
}

impl StoredJournal {
    /// Reads the journal. Damage is no error: it is logged, and the entries before it are kept.
    pub fn read(directory: &DataDirectory) -> Result<Self> {
        let mut journal = Self::default();
        let paths = JOURNAL_FILES.map(|name| directory.path().join(name));
        if !paths.iter().any(|path| path.exists()) {
            return Ok(journal);
        }
        let mut ids = Vec::new();
        for path in &paths {
            match journal.read_file(directory, path) {
                Ok(id) => ids.push(id),
                Err(error) if error.is_damaged() => tracing::warn!(
                    %error,
                    "the journal is damaged: any hub that may have lost records will report it"
                ),
                Err(error) => return Err(error),
            }
        }
        if let [one, other] = ids[..]
            && one == other
        {
            journal.id = Some(one);
        }
        for entries in journal.entries.values_mut() {
            entries.sort_by_key(|entry| entry.position);
        }
        Ok(journal)
    }

    /// Adds the entries of one file, and returns the journal id in its label.
    fn read_file(&mut self, directory: &DataDirectory, path: &Path) -> Result<u64> {
        let file = FrameFile::new(path, directory.disk().open_read_only(path))?;
        let mut reader = FrameReader::new(Arc::clone(&file), Cursor::first(0))?;
        while let Some(frame) = reader.next_frame()? {
            let mut payload = frame.payload();
            while !payload.is_empty() {
                let malformed = || damaged(path, "an entry is malformed");
                let entry = Entry::decode(&mut payload).ok_or_else(malformed)?;
                let segment = segments::path(&directory.hub_path(&entry.hub), entry.base);
                self.entries.entry(segment).or_default().push(entry);
            }
        }
        reader.check_tail()?;
        let [id, len] = file.label;
        if file.file.len().with_path(path)? < len {
            return Err(damaged(path, "the file is truncated"));
        }
        Ok(id)
    }

    /// Writes the entries to their segments, and syncs those. It is safe to interrupt and to repeat.
    pub fn replay(&self, disk: &dyn Disk, space: &SpaceTracker) -> Result<()> {
        for (path, entries) in &self.entries {
            // If it was lost rather than trimmed or removed, its hub reports that.
            if !path.is_file() {
                continue;
            }
            let bytes = entries.iter().map(|entry| entry.batch.len() as u64).sum();
            let _claim = space.claim(Priority::Essential, bytes)?;
            let segment = disk.open(path).with_path(path)?;
            for entry in entries {
                entry.replay(&*segment).with_path(path)?;
            }
            segment.sync().with_path(path)?;
        }
        Ok(())
    }
}

impl Disk for StoredJournal {
    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = SystemDisk.open_read_only(path)?;
        let Some(entries) = self.entries.get(path) else {
            return Ok(file);
        };
        let overlay = Overlay {
            file,
            writes: Mutex::default(),
        };
        for entry in entries {
            entry.replay(&overlay)?;
        }
        Ok(Arc::new(overlay))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        SystemDisk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        SystemDisk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove(path)
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>> {
        SystemDisk.open_directory(path)
    }
}

/// A file whose writes are kept in memory. They must neither overlap nor leave a gap after the file's end.
#[derive(Debug)]
struct Overlay {
    file: Arc<dyn DiskFile>,
    /// By position.
    writes: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl DiskFile for Overlay {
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
        self.file.read(offset, &mut out[..stored_bytes as usize])?;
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
