//! Tracks and rations the free space of the data directory's volume, so that a log which fills it can still
//! be trimmed.
//!
//! Freeing space takes writes: a log can be trimmed only after a checkpoint, and a message can be dropped
//! only after its sequence ack or the end of its session is recorded. So every write claims (reserves) its
//! space first, and must leave an amount free that depends on its [`Priority`]. Essential writes, which
//! free space or keep a hub running, may use all free space. The reserve is a quarter of the space that the
//! store can use (the free space plus the size of its own files), but between 1 and 256 MiB:
//!
//! | Free space below | Effect |
//! |---|---|
//! | 3 reserves | Logs are trimmed early. |
//! | 1 reserve | Publishes and other ordinary records are refused. |
//! | 1/2 reserve | The workers of subscriptions can no longer get or settle messages. |
//! | 1/4 reserve | Messages can no longer be copied from the log into pages or checkpoints. |
//! | a margin of at most 1 MiB | Checkpoints are refused. Only essential writes continue. |
//!
//! Compacting a hub's checkpoint file needs room for a copy. So all but checkpoints and essential writes also
//! leave as much free as the largest checkpoint takes.
//!
//! Another process may take all free space. For that case a ballast file occupies some space in advance,
//! and is deleted when a checkpoint or an essential record needs it. Publishes, pages, workers and message
//! copies never get that space.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use oncewire_protocol::hub::StoragePressure;
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

use super::disk::{Disk, Volume};
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

/// The ballast's name in the data directory.
pub const BALLAST_FILE: &str = "ballast";

const MIB: u64 = 1024 * 1024;
/// The reserve is the space that the store can use divided by this, clamped to a minimum and a maximum.
const RESERVE_DIVISOR: u64 = 4;
const RESERVE_BYTES_MIN: u64 = MIB;
const RESERVE_BYTES_MAX: u64 = 256 * MIB;
/// The ballast's size is the volume's size divided by this, up to `BALLAST_BYTES_MAX`.
const BALLAST_DIVISOR: u64 = 16;
const BALLAST_BYTES_MAX: u64 = 4 * MIB;
/// The bytes added to each claim for headers, partly used blocks and the space that a small file reserves.
const COMMIT_OVERHEAD_BYTES: u64 = 64 * 1024;
/// A page's file is assumed to take up to this many bytes more than its content: one block of the file system.
pub const PAGE_OVERHEAD_BYTES: u64 = 4096;
/// The free space is measured again after at most this many bytes have been claimed, so most writes need no
/// measurement.
const UNMEASURED_BYTES_MAX: u64 = 32 * MIB;
/// The minimum interval between measurements of the total size of the store's files. Each visits every file,
/// which is slow with many hubs.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The number of directory levels, including the data directory itself, whose files count as the store's.
const DEPTH_MAX: usize = 4;
/// Space counts as low for this long after a write found none, because a disk quota can be exhausted while
/// the volume still reports free space.
const LOW_SPACE_PERIOD: Duration = Duration::from_secs(30);

/// The kinds of writes, in the order in which they are refused as space runs out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Publishes, new sessions, new hubs, and all other ordinary records.
    Publish,
    /// The records with which workers drain the backlog of a subscription.
    Worker,
    /// The pages that hold the backlog of a subscription. They outlast the workers' records, which only add to
    /// the log until pages let it be trimmed.
    Page,
    /// Unacknowledged messages that a checkpoint copies from the log, so that the log can be trimmed past
    /// them. They can be large, so they are refused before the rest of the checkpoint.
    MessageCopy,
    /// The rest of a checkpoint.
    Checkpoint,
    /// Writes that free space or keep a hub running, such as ack floors, ends of sessions, gateway starts and
    /// checkpoint deletions. Their claims always succeed.
    Essential,
}

/// The free space of a data directory, shared by all its hubs.
#[derive(Debug)]
pub struct SpaceTracker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    state: Mutex<State>,
    is_low: AtomicBool,
    /// The size of the reserve at the last measurement.
    reserve_bytes: AtomicU64,
}

#[derive(Debug)]
struct State {
    /// The volume's size and free space at the last measurement.
    volume: Volume,
    /// The space that the store can use: the free space plus the size of its own files, in bytes.
    capacity: u64,
    /// The last time that the size of the store's own files was measured.
    scanned_at: Option<Instant>,
    /// The claimed bytes that the last measurement may not show: those of the writes that were in flight
    /// then, and of all claims since.
    unmeasured_bytes: u64,
    /// Bytes claimed by writes in flight.
    in_flight_bytes: u64,
    /// The size of the ballast file, in bytes.
    ballast_bytes: u64,
    /// The last time that a write found no space.
    write_failed_at: Option<Instant>,
    /// The last time that the ballast was deleted or could not be created.
    ballast_lost_at: Option<Instant>,
    /// The size and the id of each [`CompactionRoom`].
    rooms: BTreeSet<(u64, u64)>,
    next_room_id: u64,
}

/// Space reserved for a write in flight. Dropping the claim releases it.
#[must_use]
pub struct Claim<'a> {
    space: &'a SpaceTracker,
    bytes: u64,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.space.state.lock().in_flight_bytes -= self.bytes;
    }
}

/// Keeps enough space free for a copy of one checkpoint, until it is dropped. Copies are short-lived, so all
/// rooms share the space of the largest.
pub struct CompactionRoom {
    space: Arc<SpaceTracker>,
    bytes: u64,
    id: u64,
}

impl CompactionRoom {
    pub fn new(space: &Arc<SpaceTracker>, bytes: u64) -> Self {
        let mut state = space.state.lock();
        let id = state.next_room_id;
        state.next_room_id += 1;
        state.rooms.insert((bytes, id));
        let space = Arc::clone(space);
        Self { space, bytes, id }
    }

    pub fn resize(&mut self, bytes: u64) {
        let mut state = self.space.state.lock();
        state.rooms.remove(&(self.bytes, self.id));
        state.rooms.insert((bytes, self.id));
        self.bytes = bytes;
    }
}

impl Drop for CompactionRoom {
    fn drop(&mut self) {
        self.space.state.lock().rooms.remove(&(self.bytes, self.id));
    }
}

impl SpaceTracker {
    pub fn new(disk: Arc<dyn Disk>, path: &Path) -> Self {
        let state = State {
            volume: Volume::UNLIMITED,
            capacity: 0,
            scanned_at: None,
            unmeasured_bytes: 0,
            in_flight_bytes: 0,
            ballast_bytes: fs::metadata(path.join(BALLAST_FILE))
                .map_or(0, |metadata| metadata.len().min(allocated_bytes(&metadata))),
            write_failed_at: None,
            ballast_lost_at: None,
            rooms: BTreeSet::new(),
            next_room_id: 0,
        };
        let space = Self {
            disk,
            path: path.to_owned(),
            state: Mutex::new(state),
            is_low: AtomicBool::default(),
            reserve_bytes: AtomicU64::default(),
        };
        space.measure_capacity();
        space
    }

    /// Claims the space for a write of `data_bytes`. Fails with [`StoreErrorCause::Full`] if too little would
    /// be left, unless the write is essential. Deletes the ballast if a checkpoint or an essential write
    /// needs its space.
    pub fn claim(&self, priority: Priority, data_bytes: u64) -> Result<Claim<'_>> {
        let bytes = match priority {
            Priority::Page => data_bytes,
            _ => data_bytes + COMMIT_OVERHEAD_BYTES,
        };
        let mut state = self.state.lock();
        if state.unmeasured_bytes + bytes > UNMEASURED_BYTES_MAX
            || !state.fits(Priority::Publish, bytes)
        {
            self.measure(&mut state);
        }
        if priority >= Priority::Checkpoint && !state.fits(Priority::Checkpoint, bytes) {
            self.release_ballast(&mut state);
        }
        if priority != Priority::Essential && !state.fits(priority, bytes) {
            let path = self.path.display();
            let free = state.volume.available;
            let detail = format!("{path}: only {free} bytes are free, and they are reserved");
            return Err(definite(StoreErrorCause::Full(detail)));
        }
        state.unmeasured_bytes += bytes;
        state.in_flight_bytes += bytes;
        Ok(Claim { space: self, bytes })
    }

    /// Records a failed write. If it failed for lack of space, deletes the ballast and makes space count as
    /// low for `LOW_SPACE_PERIOD`. Other errors are ignored.
    pub fn record_write_failure(&self, error: &StoreError) {
        if error.is_full() {
            let mut state = self.state.lock();
            state.write_failed_at = Some(Instant::now());
            self.release_ballast(&mut state);
            self.measure(&mut state);
        }
    }

    /// Returns the size of the volume, in bytes.
    pub fn volume_bytes(&self) -> u64 {
        self.state.lock().volume.size
    }

    /// Returns the size of the reserve at the last measurement, in bytes. Like [`SpaceTracker::is_low`], it
    /// takes no lock, so it never waits for a measurement in progress.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if space was low at the last measurement, so that logs should be trimmed and files shrunk
    /// early. Space is low if less than about three reserves are free, or if a write recently found no space.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Measures the volume, creates the ballast if it is missing and there is space, and returns how scarce
    /// space is. A ballast that was deleted or could not be created is not created again within
    /// `LOW_SPACE_PERIOD`. This call blocks.
    pub fn check(&self) -> StoragePressure {
        self.measure_capacity();
        let mut state = self.state.lock();
        let has_space = state.fits(Priority::Publish, COMMIT_OVERHEAD_BYTES);
        if has_space
            && state.missing_ballast_bytes() > 0
            && !is_within(state.ballast_lost_at, LOW_SPACE_PERIOD)
        {
            self.create_ballast(&mut state);
        }
        match (has_space, self.is_low()) {
            (false, _) => StoragePressure::Full,
            (true, true) => StoragePressure::Low,
            (true, false) => StoragePressure::Normal,
        }
    }

    /// Measures the free space, and updates `capacity`, from which the reserve is computed. That needs the
    /// size of the store's own files, which is slow to measure. So they are measured at most once per
    /// `SCAN_INTERVAL`, and not at all while so much space is free that the reserve is at its maximum anyway.
    fn measure_capacity(&self) {
        let mut state = self.state.lock();
        self.measure(&mut state);
        if state.volume.available < RESERVE_DIVISOR * RESERVE_BYTES_MAX
            && !is_within(state.scanned_at, SCAN_INTERVAL)
        {
            drop(state);
            let used_bytes = disk_usage(&self.path);
            state = self.state.lock();
            state.capacity = state.volume.available + used_bytes;
            state.scanned_at = Some(Instant::now());
            self.measure(&mut state);
        }
    }

    /// Reads the volume's free space and updates `is_low` and `reserve_bytes`.
    fn measure(&self, state: &mut State) {
        state.volume = self.disk.volume(&self.path).unwrap_or(Volume::UNLIMITED);
        state.unmeasured_bytes = state.in_flight_bytes;
        state.capacity = state.capacity.max(state.volume.available);
        let is_low = !state.fits(Priority::Publish, 2 * state.reserve_bytes())
            || is_within(state.write_failed_at, LOW_SPACE_PERIOD);
        self.is_low.store(is_low, Ordering::Relaxed);
        self.reserve_bytes
            .store(state.reserve_bytes(), Ordering::Relaxed);
    }

    fn create_ballast(&self, state: &mut State) {
        let path = self.path.join(BALLAST_FILE);
        let bytes = state.target_ballast_bytes();
        let result = File::create(&path).and_then(|file| {
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes).map_err(io::Error::from)
        });
        match result {
            Ok(()) => state.ballast_bytes = bytes,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "the ballast file could not be created");
                let _ = fs::remove_file(&path);
                state.ballast_bytes = 0;
                state.ballast_lost_at = Some(Instant::now());
            }
        }
        self.measure(state);
    }

    /// Deletes the ballast file, if there is one, to free its space.
    fn release_ballast(&self, state: &mut State) {
        if state.ballast_bytes > 0 {
            // This fails only if the file is already gone or the volume is read-only.
            let _ = fs::remove_file(self.path.join(BALLAST_FILE));
            state.ballast_bytes = 0;
            state.ballast_lost_at = Some(Instant::now());
            self.measure(state);
        }
    }
}

impl State {
    /// Returns true if a write of `bytes` leaves as much space free as its priority requires. Priorities
    /// below `Checkpoint` must also leave the space to recreate a missing ballast, and to compact a checkpoint.
    fn fits(&self, priority: Priority, bytes: u64) -> bool {
        let room_bytes = self.rooms.last().map_or(0, |(bytes, _)| *bytes);
        let set_aside = self.missing_ballast_bytes() + room_bytes;
        let min_free = match priority {
            Priority::Publish => self.reserve_bytes() + set_aside,
            Priority::Worker => self.reserve_bytes() / 2 + set_aside,
            Priority::Page | Priority::MessageCopy => self.reserve_bytes() / 4 + set_aside,
            Priority::Checkpoint => self.target_ballast_bytes().min(self.reserve_bytes() / 2) / 4,
            Priority::Essential => 0,
        };
        self.unmeasured_bytes + bytes + min_free <= self.volume.available
    }

    fn reserve_bytes(&self) -> u64 {
        (self.capacity / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
    }

    fn target_ballast_bytes(&self) -> u64 {
        (self.volume.size / BALLAST_DIVISOR).min(BALLAST_BYTES_MAX)
    }

    fn missing_ballast_bytes(&self) -> u64 {
        self.target_ballast_bytes()
            .saturating_sub(self.ballast_bytes)
    }
}

/// Returns true if `time` is less than `period` ago.
fn is_within(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}

fn allocated_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.blocks() * 512
}

/// Returns the bytes allocated to the files of a data directory. Unreadable files count as empty.
pub fn disk_usage(data_dir: &Path) -> u64 {
    allocated_bytes_under(data_dir, DEPTH_MAX)
}

/// Returns the bytes allocated to the files in a directory and `depth - 1` levels below it.
fn allocated_bytes_under(directory: &Path, depth: usize) -> u64 {
    let Some(remaining_depth) = depth.checked_sub(1) else {
        return 0;
    };
    let Ok(entries) = fs::read_dir(directory) else {
        return 0;
    };
    let mut bytes = 0;
    for entry in entries.flatten() {
        bytes += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => {
                allocated_bytes_under(&entry.path(), remaining_depth)
            }
            Ok(metadata) => allocated_bytes(&metadata),
            Err(_) => 0,
        };
    }
    bytes
}
