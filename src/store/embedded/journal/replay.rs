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

use crate::store::checkpoint_format::{get_length_prefixed, put_length_prefixed};
use crate::store::embedded::directory::{DataDirectory, JOURNAL_FILES};
use crate::store::embedded::disk::{Disk, DiskFile};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::frames::{CHECKSUM_BYTES, Cursor, FrameFile, FrameReader};
use crate::store::embedded::segments;
use crate::store::embedded::space::{Priority, SpaceTracker};
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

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
    pub fn replay(&self, segment: &dyn DiskFile) -> io::Result<()> {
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
                Err(error) => return Err(with_remedy(path, error)),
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

    /// Returns true if there are no entries to replay.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entries for the segment at `path`, in the order of their positions.
    pub fn entries(&self, path: &Path) -> &[Entry] {
        self.entries.get(path).map_or(&[], Vec::as_slice)
    }

    /// Writes the entries for the segments below `directory`, syncs those, and forgets the entries. It is safe to
    /// interrupt and to repeat.
    ///
    /// # Errors
    /// Returns the first I/O error. The entries for its segment are kept, and the others are still replayed.
    pub fn replay(
        &mut self,
        directory: &Path,
        disk: &dyn Disk,
        space: &SpaceTracker,
    ) -> Result<()> {
        let mut outcome = Ok(());
        for (path, entries) in std::mem::take(&mut self.entries) {
            if path.starts_with(directory) {
                match replay_segment(&path, &entries, disk, space) {
                    Ok(()) => continue,
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
            self.entries.insert(path, entries);
        }
        outcome
    }
}

/// Tells the operator what to do about the `error` of reading the journal's file at `path`.
fn with_remedy(path: &Path, error: StoreError) -> StoreError {
    let problem = match &error.cause {
        StoreErrorCause::Io(detail) => detail.clone(),
        StoreErrorCause::ReadOnly(_) => format!("{}: permission denied", path.display()),
        _ => return error,
    };
    definite(StoreErrorCause::Io(format!(
        "the journal can't be read: {problem}. Make the file readable. If that is impossible, delete it: each \
         hub that may have lost records will report it"
    )))
}

fn replay_segment(
    path: &Path,
    entries: &[Entry],
    disk: &dyn Disk,
    space: &SpaceTracker,
) -> Result<()> {
    let segment = match disk.open(path) {
        // If it was lost rather than trimmed or removed, its hub reports that.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        opened => opened.with_path(path)?,
    };
    let bytes = entries.iter().map(|entry| entry.batch.len() as u64).sum();
    let _claim = space.claim(Priority::Essential, bytes)?;
    for entry in entries {
        entry.replay(&*segment).with_path(path)?;
    }
    segment.sync().with_path(path)
}
