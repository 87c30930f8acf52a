//! The journal, a write-ahead log that lets the commits of several hubs share one sync.
//!
//! A record batch is always written to its own segment first. Instead of syncing each segment, the committer
//! then copies the batches into one frame of the journal, and syncs only that. The journal is read only when
//! the store is opened, to write the batches again in case the power has failed. See `replay.rs`.
//!
//! There are two files. When one is full, the other takes over, and the full one is recycled in the background:
//! its segments are synced, and a new header invalidates its frames. The header lies in one sector, so it is
//! replaced atomically. Old frames remain after the new ones, so an end mark follows the newest frame, to tell a
//! clean end from a torn one. If neither file can take a frame, the segments are synced instead.
//!
//! A file starts small, because a gateway with one hub never uses it. When a small file is full, it grows to its maximum
//! length in one step, and keeps its frames. That takes one sync, whereas recycling takes one for each of its segments.
//!
//! At a start, at a stop and in an erasure, the journal is emptied: both files are recycled and shrunk, and what is left of
//! their old frames is overwritten with zeros. One file is emptied at a time, while the other takes the commits.
//!
//! If the replay into a segment fails, only that hub can't be opened. The journal's files are not recycled until a
//! later replay succeeds.
//!
//! A file's label holds the journal's id and the file's length. A damaged journal is replaced by one with a new
//! id. A hub stores that id before it uses the journal, and removes it when it is closed. So each hub can tell
//! whether it may have lost records. See [`WriteCache`](super::meta::WriteCache).

mod overlay;
mod replay;

pub use overlay::OverlayDisk;
pub use replay::{JournalEntry, StoredJournal};

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::directory::{DataDirectory, JOURNAL_FILES};
use super::disk::{Disk, DiskFile, remove_if_present};
use super::errors::IoResultExt;
use super::frames::{END_MARK_BYTES, FrameBuffer, FrameWriter, Syncer};
use super::pool::ThreadPool;
use super::space::{Priority, SpaceTracker};
use super::zeros::ZerosAhead;
use crate::store::StoreError;
use crate::store::error::Result;
use crate::telemetry::LogThrottle;

/// The initial length of each file, in bytes.
const FILE_BYTES_MIN: u64 = 32 * 1024;
/// The maximum length of each file, in bytes.
pub const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// On a small volume, a file is also limited to the reserve of free space divided by this.
const RESERVE_DIVISOR: u64 = 16;

/// The journal of an open store.
pub struct Journal {
    pub id: u64,
    /// Each is locked while it is written or recycled.
    files: [Mutex<JournalFile>; 2],
    /// The index of the file that takes the next frame.
    active: Mutex<usize>,
    /// The entries from before the start whose replay has failed.
    unreplayed: Mutex<StoredJournal>,
    /// When the last emptying began. Locked during an emptying, because two at once could lock both files.
    emptied_at: Mutex<Option<Instant>>,
    /// See [`Journal::has_leftovers`].
    has_leftovers: AtomicBool,
    file_bytes_max: u64,
    space: Arc<SpaceTracker>,
    failure_log_throttle: LogThrottle,
}

struct JournalFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// `None` if the file must be recycled before it takes more frames.
    writer: Option<FrameWriter>,
    /// True from the request to recycle the file until that attempt starts.
    is_recycling: bool,
    /// False while the file is known to have no bytes of any frame.
    has_frame_bytes: bool,
    /// Used instead of the writer's own, because recycling replaces the writer, but the blocks need no zeros again.
    zeros: ZerosAhead,
    /// The segments that have batches in the file, by the address of their syncer.
    segments: HashMap<usize, Arc<Syncer>>,
}

impl Journal {
    /// Replays the stored journal into the segments, and empties it. Creates a new one if it is missing or
    /// damaged, and returns `None` if there is no space for that.
    ///
    /// # Errors
    /// Fails if the journal can't be read or created.
    pub fn open(
        directory: &DataDirectory,
        space: &Arc<SpaceTracker>,
        file_bytes_max: u64,
    ) -> Result<Option<Self>> {
        let disk = &**directory.disk();
        let mut stored = StoredJournal::read(directory)?;
        if let Err(error) = stored.replay(directory.path(), disk, space) {
            tracing::warn!(%error, "the journal can't be replayed completely, so hubs sync separately");
        }
        let paths = JOURNAL_FILES.map(|name| directory.path().join(name));
        let len = FILE_BYTES_MIN.min(file_bytes_max);
        let id = match stored.id.map_or_else(|| create(disk, &paths, len), Ok) {
            Ok(id) => id,
            Err(error) if error.is_full() => {
                tracing::warn!(%error, "no journal can be created: hubs sync separately until a restart");
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let journal = Self {
            id,
            files: [
                Mutex::new(JournalFile::open(disk, &paths[0])?),
                Mutex::new(JournalFile::open(disk, &paths[1])?),
            ],
            active: Mutex::default(),
            unreplayed: Mutex::new(stored),
            emptied_at: Mutex::default(),
            has_leftovers: AtomicBool::new(false),
            file_bytes_max,
            space: Arc::clone(space),
            failure_log_throttle: LogThrottle::new("the journal could not be written", ""),
        };
        journal.empty();
        Ok(Some(journal))
    }

    /// Replays a hub's entries, if that has failed so far. Its segments may be read only after this succeeds.
    pub fn finish_replay(&self, directory: &DataDirectory, hub: &HubName) -> Result<()> {
        let mut unreplayed = self.unreplayed.lock();
        unreplayed.replay(&directory.hub_path(hub), &**directory.disk(), &self.space)
    }

    /// Makes batches durable that have been written to their segments. Each comes with its segment's syncer.
    /// Returns false if the journal can't take them now. `pool` recycles the files that are full.
    pub fn commit(
        self: &Arc<Self>,
        batches: &[(&JournalEntry, &Arc<Syncer>)],
        pool: &ThreadPool,
    ) -> bool {
        let capacity = batches.iter().map(|(entry, _)| entry.encoded_bytes()).sum();
        let mut buffer = FrameBuffer::new(1, capacity);
        if buffer.stored_bytes() + capacity as u64 > self.len_max() {
            return false;
        }
        for (entry, _) in batches {
            entry.encode(&mut buffer.bytes);
        }
        let mut active = self.active.lock();
        for index in [*active, 1 - *active] {
            let Some(mut file) = self.files[index].try_lock() else {
                continue;
            };
            match self.append(&mut file, &mut buffer) {
                Ok(true) => {
                    for &(_, syncer) in batches {
                        let segment = file.segments.entry(Arc::as_ptr(syncer).addr());
                        segment.or_insert_with(|| Arc::clone(syncer));
                    }
                    *active = index;
                    return true;
                }
                Ok(false) => {}
                Err(error) => {
                    self.warn(&error);
                    return false;
                }
            }
            if !std::mem::replace(&mut file.is_recycling, true) {
                let journal = Arc::clone(self);
                let len = self.len_max();
                drop(file);
                pool.spawn(move || journal.recycle(index, len));
            }
        }
        false
    }

    /// Writes and syncs a frame. Returns false if the file is full and can't grow. After that or an error, the file takes no
    /// frames until it is recycled.
    fn append(&self, file: &mut JournalFile, buffer: &mut FrameBuffer) -> Result<bool> {
        let Some(mut writer) = file.writer.take() else {
            return Ok(false);
        };
        let end = writer.end.position + buffer.stored_bytes();
        let needed_len = end + END_MARK_BYTES;
        if needed_len > file.len && !self.grow(file, &writer, needed_len)? {
            return Ok(false);
        }
        file.has_frame_bytes = true;
        writer.mark_end(end)?;
        let frame = writer.write(buffer)?;
        let unused = needed_len..file.len;
        file.zeros
            .refill(&*file.file, frame.bytes.len(), unused, &self.space);
        writer.syncer.sync()?;
        file.writer = Some(writer);
        Ok(true)
    }

    /// Gives a file its maximum length. Returns false if that is less than `needed_len`, or if there is no space.
    fn grow(&self, file: &mut JournalFile, writer: &FrameWriter, needed_len: u64) -> Result<bool> {
        let len = self.len_max();
        if len < needed_len {
            return Ok(false);
        }
        // Growing is only an optimization, so it may use only space that publishes could use.
        let claim = self.space.claim(Priority::Publish, len - file.len);
        if claim.is_err() || file.file.set_len(len).is_err() {
            return Ok(false);
        }
        // At no time may the file be shorter than its label says.
        writer.syncer.sync()?;
        file.len = len;
        writer.store_label([self.id, len])?;
        Ok(true)
    }

    /// Recycles both files, shrinks them, and erases their old frames. Blocks the calling thread. Commits go on meanwhile.
    pub fn empty(&self) {
        self.empty_once_after(Instant::now());
    }

    /// Like [`Journal::empty`], but does nothing if another emptying has begun after `time`. So if several hubs wait at
    /// once, the journal is emptied once for all of them.
    pub fn empty_once_after(&self, time: Instant) {
        let mut emptied_at = self.emptied_at.lock();
        if emptied_at.is_some_and(|emptied_at| emptied_at > time) {
            return;
        }
        *emptied_at = Some(Instant::now());
        let len = FILE_BYTES_MIN.min(self.file_bytes_max);
        let mut has_leftovers = false;
        // The active file comes last, so that the other is ready to take over, and its new frames can stay.
        let active = *self.active.lock();
        for index in [1 - active, active] {
            let mut file = self.files[index].lock();
            if !file.is_empty_within(len) {
                self.recycle_locked(&mut file, len);
            }
            if let Err(error) = file.erase_old_frames() {
                self.warn(&error);
            }
            has_leftovers |= file.has_frame_bytes;
        }
        self.has_leftovers.store(has_leftovers, Ordering::Relaxed);
    }

    /// Returns true if the last call of [`Journal::empty`] could not erase all old frames.
    pub fn has_leftovers(&self) -> bool {
        self.has_leftovers.load(Ordering::Relaxed)
    }

    fn recycle(&self, index: usize, len: u64) {
        let mut file = self.files[index].lock();
        file.is_recycling = false;
        self.recycle_locked(&mut file, len);
    }

    fn recycle_locked(&self, file: &mut JournalFile, len: u64) {
        if !self.unreplayed.lock().is_empty() {
            return;
        }
        if let Err(error) = file.recycle(self.id, len) {
            self.warn(&error);
        }
    }

    fn len_max(&self) -> u64 {
        let share = self.space.reserve_bytes() / RESERVE_DIVISOR;
        self.file_bytes_max.min(share)
    }

    fn warn(&self, error: &StoreError) {
        if self.failure_log_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, "the journal can't be written, so hubs sync separately");
        }
    }
}

impl JournalFile {
    fn open(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let file = disk.open(path).with_path(path)?;
        Ok(Self {
            path: path.to_owned(),
            len: file.len().with_path(path)?,
            file,
            writer: None,
            is_recycling: false,
            has_frame_bytes: true,
            zeros: ZerosAhead::default(),
            segments: HashMap::new(),
        })
    }

    fn is_empty_within(&self, len: u64) -> bool {
        self.writer.is_some() && self.segments.is_empty() && self.len <= len
    }

    /// Overwrites all that follows the end mark with zeros, if the file has been recycled and has no frame yet. Does not sync,
    /// because the next start would do it again.
    fn erase_old_frames(&mut self) -> Result<()> {
        let Some(writer) = &self.writer else {
            return Ok(());
        };
        if !self.has_frame_bytes || !self.segments.is_empty() {
            return Ok(());
        }
        let start = writer.end.position + END_MARK_BYTES;
        let zeros = vec![0; self.len.saturating_sub(start) as usize];
        self.file.write(start, &zeros).with_path(&self.path)?;
        self.has_frame_bytes = false;
        Ok(())
    }

    /// Syncs the file's segments, and then empties it. A file that is longer than `len` shrinks to that length.
    fn recycle(&mut self, journal_id: u64, len: u64) -> Result<()> {
        self.writer = None;
        for syncer in self.segments.values() {
            syncer.sync()?;
        }
        self.segments.clear();
        let len = len.min(self.len);
        let writer = FrameWriter::start(&self.path, Arc::clone(&self.file), [journal_id, len], 0)?;
        writer.mark_end(writer.end.position)?;
        writer.syncer.sync()?;
        if len < self.len {
            self.len = len;
            self.zeros.truncate(len);
            self.file.set_len(len).with_path(&self.path)?;
        }
        self.writer = Some(writer);
        Ok(())
    }
}

/// Replaces the journal's files by empty ones of `len` bytes, and returns their new id.
fn create(disk: &dyn Disk, paths: &[PathBuf], len: u64) -> Result<u64> {
    let id = rand::random();
    for path in paths {
        remove_if_present(disk, path).with_path(path)?;
    }
    for path in paths {
        let reserve = |writer: &mut FrameWriter| {
            writer.file.file.set_len(len).with_path(path)?;
            writer.mark_end(writer.end.position)
        };
        FrameWriter::create(disk, path, [id, len], 0, reserve)?;
    }
    Ok(id)
}
