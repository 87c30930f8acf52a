//! The entries of the journal, and their replay. A frame's payload is a list of entries. All integers are
//! little-endian.
//!
//! ```text
//! name length (u32), the hub's name, the segment's base (u64), the position in the segment (u64),
//! batch length (u32), the batch as it is in the segment
//! ```
//!
//! A batch begins with the random id of its file, and is replayed only into a segment with that id. So it never gets
//! into a backup, a discarded log's successor, or a new hub of the same name. It is replayed even if the bytes before
//! it are damaged, which then shows as a hole in the segment.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use oncewire_core::log::Offset;
use oncewire_protocol::wire::HubName;

use crate::store::checkpoint_format::{get_length_prefixed, put_length_prefixed};
use crate::store::embedded::directory::{DataDirectory, JOURNAL_FILES};
use crate::store::embedded::disk::{Disk, DiskFile};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::frames::{
    Cursor, Frame, FrameFile, FrameReader, file_id_of, require_file, warn_of_tail,
};
use crate::store::embedded::segments;
use crate::store::embedded::space::{Priority, SpaceTracker};
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

/// The size of an encoded entry without its hub's name and its batch.
const ENTRY_HEADER_BYTES: usize = 24;

/// A record batch, and its place in a hub's log.
#[derive(Debug)]
pub struct JournalEntry {
    pub hub: HubName,
    pub base: Offset,
    pub position: u64,
    pub batch: Bytes,
}

impl JournalEntry {
    pub fn encoded_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.hub.as_str().len() + self.batch.len()
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_length_prefixed(out, self.hub.as_str().as_bytes());
        out.put_u64_le(self.base.0);
        out.put_u64_le(self.position);
        put_length_prefixed(out, &self.batch);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let name = str::from_utf8(get_length_prefixed(bytes)?).ok()?;
        Some(Self {
            hub: HubName::new(name).ok()?,
            base: Offset(bytes.try_get_u64_le().ok()?),
            position: bytes.try_get_u64_le().ok()?,
            batch: Bytes::copy_from_slice(get_length_prefixed(bytes)?),
        })
    }
}

/// Writes the batches of those `entries` that belong to `segment`, the file at `path`.
pub fn replay_entries(
    path: &Path,
    segment: &Arc<dyn DiskFile>,
    entries: &[JournalEntry],
) -> Result<()> {
    let id = match FrameFile::recover(path, Arc::clone(segment)) {
        Ok((file, _)) => Some(file.id),
        // Nothing is left of the file, so the journal may have all that is intact.
        Err(error) if error.is_damaged() => {
            entries.first().and_then(|first| file_id_of(&first.batch))
        }
        Err(error) => return Err(error),
    };
    for entry in entries {
        if file_id_of(&entry.batch) == id {
            segment
                .write(entry.position, &entry.batch)
                .with_path(path)?;
        }
    }
    Ok(())
}

/// The contents of the journal's files.
#[derive(Debug, Default)]
pub struct StoredJournal {
    /// `None` if the journal is missing or damaged.
    pub id: Option<u64>,
    /// The entries for each segment, in the order of their positions.
    entries: BTreeMap<PathBuf, Vec<JournalEntry>>,
}

impl StoredJournal {
    /// Reads the journal. Damage is no error: it is logged, and all intact entries are kept.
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
        let stored = require_file(path, directory.disk().open_read_only(path))?;
        let file = match FrameFile::new(path, Ok(Arc::clone(&stored))) {
            Err(error) if error.is_damaged() => {
                // The frames of an earlier id do no harm: their segments have been synced with the same bytes.
                for id in FrameFile::find_ids(path, &stored)? {
                    self.read_frames(directory, FrameFile::with_id(path, Arc::clone(&stored), id))?;
                }
                return Err(error);
            }
            outcome => outcome?,
        };
        let [id, len] = file.label;
        let (mut reader, is_whole) = self.read_frames(directory, file)?;
        if !is_whole {
            return Err(damaged(path, "a frame is damaged"));
        }
        if stored.len().with_path(path)? < len {
            return Err(damaged(path, "the file is truncated"));
        }
        warn_of_tail(path, reader.bytes_before_end_mark()?);
        Ok(id)
    }

    /// Adds the entries of a file's valid frames. Returns the reader after the last, and false if any before it is
    /// damaged.
    fn read_frames(
        &mut self,
        directory: &DataDirectory,
        file: Arc<FrameFile>,
    ) -> Result<(FrameReader, bool)> {
        let mut reader = FrameReader::new(file, Cursor::first(0))?;
        let mut expected = reader.cursor;
        let mut is_whole = true;
        while let Some(frame) = reader.next_frame()? {
            is_whole &= frame.start == expected;
            is_whole &= self.add_entries(directory, &frame);
            expected = frame.end();
        }
        Ok((reader, is_whole))
    }

    /// Adds the entries of a frame. Returns false if it is malformed.
    fn add_entries(&mut self, directory: &DataDirectory, frame: &Frame) -> bool {
        let mut payload = frame.payload();
        while !payload.is_empty() {
            let Some(entry) = JournalEntry::decode(&mut payload) else {
                return false;
            };
            let segment = segments::path(&directory.hub_path(&entry.hub), entry.base);
            self.entries.entry(segment).or_default().push(entry);
        }
        true
    }

    /// Returns true if there are no entries to replay.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the entries for the segment at `path`, in the order of their positions.
    pub fn entries(&self, path: &Path) -> &[JournalEntry] {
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
    entries: &[JournalEntry],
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
    replay_entries(path, &segment, entries)?;
    segment.sync().with_path(path)
}
