//! A hub's `meta` file, which holds its checkpoint entries and the [`State`] of its log. It is always synced,
//! whatever the hub's durability.
//!
//! Each frame is one atomic write. Its payload is the digest of the entries before the write, u64 LE; the length of
//! the new state, u32 LE; that state in JSON; and checkpoint changes in the encoding of `store/checkpoint_format.rs`.
//! Only each entry's position is in memory. After a damaged frame, a matching digest proves that later frames have
//! replaced all that it had.
//!
//! When replaced and deleted entries take too much space, or must be erased, the file is compacted: a copy of the live
//! entries replaces it. Each gets a frame of its own, so that damage to one spares the others. Only the last frame of such a
//! copy has a state, so a truncated copy is recognized. The others have only the epoch in its place.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _};
use oncewire_core::log::{CheckpointKey, LogEpoch, Offset};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::disk::Disk;
use super::errors::{IoResultExt, damaged, fatal};
use super::findings::Findings;
use super::frames::{
    Cursor, Frame, FrameBuffer, FrameFile, FrameReader, FrameWriter, require_file,
};
use super::space::{CompactionRoom, Priority, SpaceTracker};
use crate::store::checkpoint_format::{
    Change, encode_change, get_length_prefixed, put_length_prefixed,
};
use crate::store::error::{Result, definite};
use crate::store::{Checkpoint, CheckpointChange, StoreError, StoreErrorCause};

/// The file's name in its hub's directory.
pub const META_FILE: &str = "meta";

/// The file is compacted when it exceeds twice its live entries by this many bytes.
pub const COMPACTION_SLACK_BYTES: u64 = 1024 * 1024;
/// While disk space is low, the file is compacted when its dead entries reach the size of the live ones, or the
/// reserve divided by this. But they must have at least `LOW_SPACE_DEAD_BYTES_MIN`.
const LOW_SPACE_RESERVE_DIVISOR: u64 = 16;
const LOW_SPACE_DEAD_BYTES_MIN: u64 = 32 * 1024;

/// What is stored about a log besides its records and checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub epoch: u128,
    /// The number of writes to the file, including those before compactions.
    pub writes: u64,
    /// The offset after the last record that the checkpoint's definitions cover. It shows when their newest entry is lost.
    pub defined_end: u64,
    /// True while the log is a backup, or has been repaired, and has not started its own epoch.
    pub is_backup: bool,
    /// An offset that the synced log has reached. `None` until the log has a segment.
    pub synced_end: Option<u64>,
    /// The time since which the hub had been empty and unused when the log ended at `synced_end`, in ms.
    pub empty_since: Option<u64>,
    /// Where the log's unsynced writes are. `None` if there can be none.
    pub unsynced: Option<WriteCache>,
    /// True if the log was created in a data directory of version 12. At first only the file's header shows that, but a
    /// compaction replaces the header.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub began_in_old_format: bool,
}

impl State {
    /// Returns the state of a log that has a random epoch, and no segment yet.
    pub fn new() -> Self {
        Self {
            epoch: rand::random(),
            writes: 0,
            defined_end: 0,
            is_backup: false,
            synced_end: None,
            empty_since: None,
            unsynced: None,
            began_in_old_format: false,
        }
    }

    /// Returns true if the hub had no sessions when its log was last closed, and no writes have been announced since.
    pub fn is_closed_as_empty(&self) -> bool {
        self.empty_since.is_some() && self.unsynced.is_none()
    }

    /// Makes this the state of a copy of a log, whose first start begins a new epoch. `end` is the offset after
    /// the copy's last record, or `None` if it has no segment.
    pub fn set_backup(&mut self, end: Option<Offset>) {
        self.is_backup = true;
        self.synced_end = end.map(|end| end.0);
        self.empty_since = None;
        self.unsynced = None;
    }
}

/// Identifies the content of a `meta` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetaVersion {
    /// See [`State::writes`].
    pub writes: u64,
    /// The exclusive or of the checksums of the live entries.
    pub digest: u64,
    /// See [`State::defined_end`].
    pub defined_end: u64,
}

/// Identifies the page cache and the journal that hold a segment's writes until the segment is synced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteCache {
    /// The boot id of the kernel that has them in its page cache, if the system has boot ids.
    pub boot_id: Option<String>,
    /// The id of the journal that has copies. `None` if the hub's durability is `os`.
    pub journal_id: Option<u64>,
}

impl WriteCache {
    /// Returns true if `current` still has all writes that were given to this cache.
    pub fn survives_in(&self, current: &Self) -> bool {
        let is_same_journal = self.journal_id.is_some() && self.journal_id == current.journal_id;
        self.is_same_boot(current) || is_same_journal
    }

    pub fn is_same_boot(&self, current: &Self) -> bool {
        self.boot_id.is_some() && self.boot_id == current.boot_id
    }
}

/// The place of an encoded checkpoint entry in the file.
#[derive(Debug, Clone, Copy)]
struct Location {
    position: u64,
    length: usize,
    /// The XXH3 of the entry, so that it can be verified without its frame.
    checksum: u64,
}

/// The live entries of a file.
#[derive(Default)]
struct Index {
    locations: BTreeMap<Box<str>, Location>,
    live_bytes: u64,
    /// See [`MetaVersion::digest`].
    digest: u64,
    /// True if the file also has entries that were replaced or deleted.
    has_dead_entries: bool,
}

impl Index {
    /// Applies the changes of a frame, and returns its encoded state. Returns `None` if it is malformed.
    fn apply<'a>(&mut self, frame: &'a Frame) -> Option<&'a [u8]> {
        let mut rest = frame.payload().get(size_of::<u64>()..)?;
        let state = get_length_prefixed(&mut rest)?;
        while !rest.is_empty() {
            let start = rest;
            let change = Change::decode(&mut rest)?;
            let length = start.len() - rest.len();
            let replaced = if change.saved.is_some() {
                let location = Location {
                    position: frame.payload_end() - start.len() as u64,
                    length,
                    checksum: xxh3_64(&start[..length]),
                };
                self.live_bytes += length as u64;
                self.digest ^= location.checksum;
                self.locations.insert(change.key.into(), location)
            } else {
                self.locations.remove(change.key)
            };
            if let Some(replaced) = replaced {
                self.live_bytes -= replaced.length as u64;
                self.digest ^= replaced.checksum;
                self.has_dead_entries = true;
            }
        }
        Some(state)
    }

    fn snapshot(&self, file: &Arc<FrameFile>, state: State, prefix: &str) -> Snapshot {
        let range = (Bound::Included(prefix), Bound::Unbounded);
        let entries = self.locations.range::<str, _>(range);
        let entries = entries.take_while(|(key, _)| key.starts_with(prefix));
        Snapshot {
            state,
            file: Arc::clone(file),
            locations: entries.map(|(_, location)| *location).collect(),
        }
    }
}

/// A `meta` file that has been read, but not changed.
pub struct StoredMeta {
    /// The last intact state, or a new one if `has_state` is false.
    pub state: State,
    pub has_state: bool,
    /// The epoch in the last intact frame, which may have no state.
    pub epoch: Option<LogEpoch>,
    /// The first damage, if there is any. It may have hit only entries that were replaced since.
    pub damage: Option<StoreError>,
    /// False if damage may have cost an entry, or brought back an older one. A torn tail does not count.
    pub is_whole: bool,
    /// The size of the torn tail, in bytes.
    pub tail_bytes: u64,
    index: Index,
    file: Arc<FrameFile>,
    last_frame: Option<Frame>,
}

impl StoredMeta {
    /// Reads the file in a hub's directory. Ignores a torn tail. Fails if damage has cost the state or an entry.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Self> {
        let meta = Self::read_intact(disk, directory)?;
        match &meta.damage {
            Some(damage) if !meta.is_whole || !meta.has_state => Err(damage.clone()),
            Some(_) | None => Ok(meta),
        }
    }

    /// Reads the intact frames of the file in a hub's directory. Fails if it is missing, or nothing is intact.
    pub fn read_intact(disk: &dyn Disk, directory: &Path) -> Result<Self> {
        Self::read_file(disk, &directory.join(META_FILE))
    }

    /// Like `read_intact`, for any file of this format.
    pub fn read_file(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let stored = require_file(path, disk.open_read_only(path))?;
        let (file, mut damage) = FrameFile::recover(path, stored)?;
        let damage_at = |cursor: Cursor| {
            damaged(
                path,
                format!(
                    "the frame at byte {} is damaged or missing",
                    cursor.position
                ),
            )
        };
        let mut reader = FrameReader::new(Arc::clone(&file), Cursor::first(0))?;
        let mut index = Index::default();
        let mut is_whole = true;
        let mut encoded_state = Vec::new();
        let mut last_frame = None;
        let mut expected = reader.cursor;
        while let Some(frame) = reader.next_frame()? {
            if frame.start != expected {
                damage.get_or_insert_with(|| damage_at(expected));
            }
            expected = frame.end();
            is_whole = frame.payload().try_get_u64_le() == Ok(index.digest);
            let malformed = || damaged(path, "a checkpoint is malformed");
            encoded_state = index.apply(&frame).ok_or_else(malformed)?.to_vec();
            last_frame = Some(frame);
        }
        let state: Option<State> = serde_json::from_slice(&encoded_state).ok();
        if state.is_none() || !is_whole {
            damage.get_or_insert_with(|| damage_at(expected));
        }
        let epoch = match &state {
            Some(state) => Some(state.epoch),
            None => serde_json::from_slice(&encoded_state).ok(),
        };
        let has_state = state.is_some();
        let mut state = state.unwrap_or_else(State::new);
        state.began_in_old_format |= file.has_old_version;
        Ok(Self {
            epoch: epoch.map(LogEpoch),
            has_state,
            state,
            damage,
            is_whole,
            tail_bytes: reader.tail_bytes()?,
            index,
            file,
            last_frame,
        })
    }

    pub fn version(&self) -> MetaVersion {
        MetaVersion {
            writes: self.state.writes,
            digest: self.index.digest,
            defined_end: self.state.defined_end,
        }
    }

    /// Returns the offset after the last record that the entry with this key covers, or 0 if there is no such entry.
    pub fn covered_end(&self, key: CheckpointKey) -> Result<Offset> {
        let key = key.to_string();
        for entry in self.snapshot(&key).into_entries() {
            let (found, checkpoint) = entry?;
            if found == key {
                return Ok(Offset(checkpoint.covered_offset.0.saturating_add(1)));
            }
        }
        Ok(Offset(0))
    }

    /// Returns the entries whose keys start with `prefix`.
    pub fn snapshot(&self, prefix: &str) -> Snapshot {
        self.index.snapshot(&self.file, self.state.clone(), prefix)
    }
}

/// A state and checkpoint entries as of one moment. Later writes and compactions don't affect it.
pub struct Snapshot {
    pub state: State,
    file: Arc<FrameFile>,
    /// In key order.
    locations: Vec<Location>,
}

impl Snapshot {
    /// Reads the entries with their keys, in key order.
    pub fn into_entries(self) -> impl Iterator<Item = Result<(String, Checkpoint)>> {
        (0..self.locations.len()).map(move |index| {
            let encoded = self.read(&self.locations[index])?;
            let change = Change::decode(&mut &encoded[..]);
            let entry =
                change.and_then(|change| Some((change.key.to_owned(), change.to_checkpoint()?)));
            entry.ok_or_else(|| damaged(&self.file.path, "a checkpoint is malformed"))
        })
    }

    /// Returns the total size of the encoded entries, in bytes.
    pub fn entry_bytes(&self) -> u64 {
        self.locations.iter().map(|entry| entry.length as u64).sum()
    }

    /// Returns the [`MetaVersion::digest`] of a file with just these entries.
    pub fn digest(&self) -> u64 {
        let mut digest = 0;
        for location in &self.locations {
            digest ^= location.checksum;
        }
        digest
    }

    /// Writes the snapshot durably to another file.
    pub fn copy_to(&self, disk: &dyn Disk, path: &Path) -> Result<()> {
        self.write_file(disk, path).map(drop)
    }

    fn write_file(&self, disk: &dyn Disk, path: &Path) -> Result<(FrameWriter, Index)> {
        let entries = self.locations.iter().map(|location| self.read(location));
        write_file(disk, path, &self.state, entries)
    }

    fn read(&self, location: &Location) -> Result<Vec<u8>> {
        let FrameFile { file, path, .. } = &*self.file;
        let mut encoded = vec![0; location.length];
        match file.read(location.position, &mut encoded) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(damaged(path, "the file is truncated"));
            }
            outcome => outcome.with_path(path)?,
        }
        if xxh3_64(&encoded) != location.checksum {
            let detail = format!("the checkpoint at byte {} is damaged", location.position);
            return Err(damaged(path, detail));
        }
        Ok(encoded)
    }
}

/// A `meta` file that is open for writing.
pub struct Meta {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The state, and the digest of the entries. Never locked during I/O.
    state: Mutex<(State, u64)>,
    findings: Findings,
    /// `None` after `close`.
    open_file: Mutex<Option<OpenFile>>,
}

struct OpenFile {
    writer: FrameWriter,
    index: Index,
    room: CompactionRoom,
}

impl Meta {
    /// Creates the file with a state and the entries that `changes` save, replacing any existing one.
    pub fn create(
        disk: &dyn Disk,
        directory: &Path,
        state: &State,
        changes: &[CheckpointChange],
    ) -> Result<()> {
        let entries = changes.iter().map(|change| {
            let mut encoded = Vec::new();
            encode_change(change, &mut encoded);
            Ok(encoded)
        });
        write_file(disk, &directory.join(META_FILE), state, entries).map(drop)
    }

    /// Continues `stored`, the file in `directory`. If that has damage, a copy replaces it. Later damage is added to
    /// `findings`.
    pub fn resume(
        disk: Arc<dyn Disk>,
        directory: &Path,
        stored: StoredMeta,
        space: &SpaceTracker,
        findings: Findings,
    ) -> Result<Self> {
        let (writer, index) = if stored.damage.is_some() {
            stored.snapshot("").write_file(&*disk, &stored.file.path)?
        } else {
            let path = &stored.file.path;
            let file = FrameFile::new(path, disk.open(path))?;
            (
                FrameWriter::resume(file, 0, stored.last_frame.as_ref())?,
                stored.index,
            )
        };
        Ok(Self {
            disk,
            directory: directory.to_owned(),
            state: Mutex::new((stored.state, index.digest)),
            findings,
            open_file: Mutex::new(Some(OpenFile {
                writer,
                room: CompactionRoom::new(space, index.live_bytes),
                index,
            })),
        })
    }

    pub fn state(&self) -> State {
        self.state.lock().0.clone()
    }

    pub fn epoch(&self) -> LogEpoch {
        LogEpoch(self.state().epoch)
    }

    pub fn version(&self) -> MetaVersion {
        let (state, digest) = &*self.state.lock();
        MetaVersion {
            writes: state.writes,
            digest: *digest,
            defined_end: state.defined_end,
        }
    }

    /// Returns the entries whose keys start with `prefix`. Works even after `close`.
    pub fn snapshot(&self, prefix: &str) -> Result<Snapshot> {
        match &*self.open_file.lock() {
            Some(OpenFile { writer, index, .. }) => {
                Ok(index.snapshot(&writer.file, self.state(), prefix))
            }
            None => Ok(StoredMeta::read(&*self.disk, &self.directory)?.snapshot(prefix)),
        }
    }

    /// Changes the state and the entries, atomically and durably. Writes nothing if nothing changes. An error is
    /// either definite or fatal.
    pub fn write(
        &self,
        update: impl FnOnce(&mut State),
        changes: &[CheckpointChange],
    ) -> Result<()> {
        let mut guard = self.open_file.lock();
        let Some(open_file) = &mut *guard else {
            return Err(definite(StoreErrorCause::Closed));
        };
        let mut state = self.state();
        update(&mut state);
        if changes.is_empty() && state == self.state() {
            return Ok(());
        }
        state.writes += 1;
        let mut buffer = start_frame(&open_file.index, &state)?;
        for change in changes {
            encode_change(change, &mut buffer.bytes);
        }
        let frame = open_file.writer.append(&mut buffer)?;
        open_file.writer.syncer.sync()?;
        open_file.index.apply(&frame);
        open_file.room.resize(open_file.index.live_bytes);
        *self.state.lock() = (state, open_file.index.digest);
        Ok(())
    }

    /// Compacts the file if that is due and there is space for the copy. See [`COMPACTION_SLACK_BYTES`] for
    /// `slack_bytes`. Only a fatal error is returned. After any other, the old file stays in use.
    pub fn compact_if_due(&self, space: &SpaceTracker, slack_bytes: u64) -> Result<()> {
        let mut guard = self.open_file.lock();
        let Some(open_file) = &mut *guard else {
            return Ok(());
        };
        let live_bytes = open_file.index.live_bytes;
        let dead_bytes_max = if space.is_low() {
            let share = space.reserve_bytes() / LOW_SPACE_RESERVE_DIVISOR;
            live_bytes.min(share).max(LOW_SPACE_DEAD_BYTES_MIN)
        } else {
            live_bytes + slack_bytes
        };
        if open_file.writer.end.position - live_bytes <= dead_bytes_max {
            return Ok(());
        }
        let Ok(_claim) = space.claim(Priority::Checkpoint, live_bytes) else {
            return Ok(());
        };
        match self.compact(open_file) {
            Ok(()) => {}
            Err(error) if error.is_fatal() => return Err(error),
            // `compact` has reported it.
            Err(error) if error.is_damaged() => {}
            Err(error) => tracing::warn!(%error, "the checkpoint file could not be compacted"),
        }
        Ok(())
    }

    /// Returns true if the file has entries that were replaced or deleted. Waits for a write in progress.
    pub fn has_dead_entries(&self) -> bool {
        let guard = self.open_file.lock();
        guard
            .as_ref()
            .is_none_or(|file| file.index.has_dead_entries)
    }

    /// Compacts the file if it has such entries. After an error that is not fatal, the old file stays in use.
    pub fn erase_dead_entries(&self, space: &SpaceTracker) -> Result<()> {
        let mut guard = self.open_file.lock();
        let Some(open_file) = &mut *guard else {
            return Err(definite(StoreErrorCause::Closed));
        };
        if !open_file.index.has_dead_entries {
            return Ok(());
        }
        let _claim = space.claim(Priority::Checkpoint, open_file.index.live_bytes)?;
        self.compact(open_file)
    }

    /// Replaces the file with a copy of its live entries. Damage to one of those is also added to the findings.
    fn compact(&self, open_file: &mut OpenFile) -> Result<()> {
        let OpenFile { writer, index, .. } = open_file;
        let snapshot = index.snapshot(&writer.file, self.state(), "");
        let copy = snapshot.write_file(&*self.disk, &self.directory.join(META_FILE));
        if let Err(error) = &copy
            && error.is_damaged()
        {
            self.findings.add(error.clone());
        }
        (*writer, *index) = copy?;
        Ok(())
    }

    /// Gives up the reserved space, and closes the file.
    pub fn close(&self) {
        if let Some(mut open_file) = self.open_file.lock().take() {
            // A failure is harmless: the file only keeps its reserved space.
            let _ = open_file.writer.truncate();
        }
    }
}

/// Creates or replaces the file at `path`, with a state and encoded entries.
fn write_file(
    disk: &dyn Disk,
    path: &Path,
    state: &State,
    entries: impl Iterator<Item = Result<Vec<u8>>>,
) -> Result<(FrameWriter, Index)> {
    let mut index = Index::default();
    let fill = |writer: &mut FrameWriter| {
        for entry in entries {
            let mut buffer = start_frame(&index, &state.epoch)?;
            buffer.bytes.extend_from_slice(&entry?);
            index.apply(&writer.write(&mut buffer)?);
        }
        writer.write(&mut start_frame(&index, state)?).map(drop)
    };
    let writer = FrameWriter::create(disk, path, [0; 2], 0, fill)?;
    Ok((writer, index))
}

/// Returns a frame that follows the entries in `index`. It has a state or an epoch, and no changes yet.
fn start_frame(index: &Index, state: &impl Serialize) -> Result<FrameBuffer> {
    let encoded = serde_json::to_vec(state).map_err(fatal)?;
    let mut buffer = FrameBuffer::new(1, 0);
    buffer.bytes.put_u64_le(index.digest);
    put_length_prefixed(&mut buffer.bytes, &encoded);
    Ok(buffer)
}
