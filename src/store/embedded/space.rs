//! Tracks and rations the free space of the data directory's volume, so that a log which fills it can still
//! be trimmed.
//!
//! Freeing space takes writes: a log can be trimmed only after a checkpoint, and a message can be dropped
//! only after its sequence ack or the end of its session is recorded. So every write claims (reserves) its
//! space first, and must leave an amount free that depends on its [`Priority`]. Essential writes, which
//! free space or keep a hub running, may use all free space. The reserve is a quarter of the space that the
//! store can use (the free space plus the size of its own files), but between 1 and 256 MiB, plus a
//! margin of up to 4 MiB:
//!
//! | Free space below | Effect |
//! |---|---|
//! | 3 reserves | Logs are trimmed early. |
//! | 1 reserve | Publishes and other ordinary records are refused. |
//! | 1/2 reserve | The workers of subscriptions can no longer get or settle messages. |
//! | 1/4 reserve | Messages can no longer be copied from the log into pages or checkpoints. |
//! | 1/4 margin | Checkpoints are refused. Only essential writes continue. |
//!
//! Compacting a hub's checkpoint file needs room for a copy. So all but checkpoints and essential writes also
//! leave as much free as the largest checkpoint takes. Publishes also leave the space that is owed to pages. The
//! hubs decide how workers and pages share that: see [`StoreSpace`].
//!
//! Another process may take all free space. So a ballast file occupies what publishes must leave. It counts as
//! free space, and shrinks as other writes need it. A volume that others have filled then looks just like one
//! that publishes have filled.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use oncewire_core::hub::{FreeSpace, SpaceReport, SpaceUse, StoragePressure, StoreSpace};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags};

use super::disk::{Disk, Volume};
use crate::no_links;
use crate::store::error::{Result, definite};
use crate::store::{StoreError, StoreErrorCause};

/// The ballast's name in the data directory.
pub const BALLAST_FILE: &str = "ballast";

const MIB: u64 = 1024 * 1024;
/// The reserve is the space that the store can use divided by this, clamped to a minimum and a maximum.
const RESERVE_DIVISOR: u64 = 4;
const RESERVE_BYTES_MIN: u64 = MIB;
const RESERVE_BYTES_MAX: u64 = 256 * MIB;
/// The margin is the volume's size divided by this, up to `MARGIN_BYTES_MAX`.
const MARGIN_DIVISOR: u64 = 16;
const MARGIN_BYTES_MAX: u64 = 4 * MIB;
/// Between two checks, a publish grows the ballast only if it is short of its target by its size divided by this.
const BALLAST_STEP_DIVISOR: u64 = 16;
/// The bytes added to each claim for headers, partly used blocks and the space that a small file reserves.
const COMMIT_OVERHEAD_BYTES: u64 = 64 * 1024;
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

/// The space that repairs find on the data directory's volume.
#[derive(Debug, Clone, Copy)]
pub struct RepairSpace {
    /// The free space including the ballast, in bytes.
    pub free_bytes: u64,
    /// The part of it that repairs must leave, in bytes. It may be more than is free.
    pub reserve_bytes: u64,
}

impl RepairSpace {
    /// Returns how many more bytes must be free for repairs that write `bytes` in all.
    pub fn missing_bytes(self, bytes: u64) -> u64 {
        (self.reserve_bytes + bytes).saturating_sub(self.free_bytes)
    }
}

/// The free space of a data directory, shared by all its hubs.
#[derive(Debug)]
pub struct SpaceTracker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// This is held during file operations, which may hang. So nothing that runs in an async task may lock it, and
    /// the fields below have what such code needs.
    state: Mutex<State>,
    /// The same as in `state`.
    account: Arc<StoreSpace>,
    /// The same as in `state`.
    rooms: Arc<Mutex<Rooms>>,
    is_low: AtomicBool,
    /// The size of the reserve at the last measurement.
    reserve_bytes: AtomicU64,
    /// The size of the volume at the last measurement.
    volume_bytes: AtomicU64,
}

#[derive(Debug)]
struct State {
    /// The volume's size and free space at the last measurement.
    volume: Volume,
    /// The space that the store can use: the free space plus the size of its own files, in bytes.
    capacity: u64,
    /// The size of the store's own files without the ballast, when that was last measured.
    scanned_bytes: u64,
    /// The bytes that have been written since.
    unscanned_bytes: u64,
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
    /// The last time that the ballast could not grow, or a write found no space.
    ballast_lost_at: Option<Instant>,
    rooms: Arc<Mutex<Rooms>>,
    account: Arc<StoreSpace>,
}

#[derive(Debug, Default)]
struct Rooms {
    /// The size and the id of each [`CompactionRoom`].
    sizes: BTreeSet<(u64, u64)>,
    next_id: u64,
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
    rooms: Arc<Mutex<Rooms>>,
    bytes: u64,
    id: u64,
}

impl CompactionRoom {
    pub fn new(space: &SpaceTracker, bytes: u64) -> Self {
        let mut rooms = space.rooms.lock();
        let id = rooms.next_id;
        rooms.next_id += 1;
        rooms.sizes.insert((bytes, id));
        let rooms = Arc::clone(&space.rooms);
        Self { rooms, bytes, id }
    }

    pub fn resize(&mut self, bytes: u64) {
        let mut rooms = self.rooms.lock();
        rooms.sizes.remove(&(self.bytes, self.id));
        rooms.sizes.insert((bytes, self.id));
        self.bytes = bytes;
    }
}

impl Drop for CompactionRoom {
    fn drop(&mut self) {
        self.rooms.lock().sizes.remove(&(self.bytes, self.id));
    }
}

impl SpaceTracker {
    pub fn new(disk: Arc<dyn Disk>, path: &Path) -> Self {
        let account = Arc::<StoreSpace>::default();
        let rooms = Arc::<Mutex<Rooms>>::default();
        let state = State {
            volume: Volume::UNLIMITED,
            capacity: 0,
            scanned_bytes: 0,
            unscanned_bytes: 0,
            scanned_at: None,
            unmeasured_bytes: 0,
            in_flight_bytes: 0,
            ballast_bytes: reserved_bytes(&path.join(BALLAST_FILE)),
            write_failed_at: None,
            ballast_lost_at: None,
            rooms: Arc::clone(&rooms),
            account: Arc::clone(&account),
        };
        let space = Self {
            disk,
            path: path.to_owned(),
            state: Mutex::new(state),
            account,
            rooms,
            is_low: AtomicBool::default(),
            reserve_bytes: AtomicU64::default(),
            volume_bytes: AtomicU64::default(),
        };
        space.measure_capacity(false);
        space
    }

    /// Claims the space for a write of `data_bytes`. Fails with [`StoreErrorCause::Full`] if too little would
    /// be left, unless the write is essential. Shrinks the ballast if the write needs its space.
    pub fn claim(&self, priority: Priority, data_bytes: u64) -> Result<Claim<'_>> {
        let bytes = match priority {
            Priority::Page => data_bytes,
            _ => data_bytes + COMMIT_OVERHEAD_BYTES,
        };
        let mut state = self.state.lock();
        if state.unmeasured_bytes + bytes > UNMEASURED_BYTES_MAX
            || !state.fits(Priority::Publish, bytes + state.reserve_bytes())
            || bytes > state.spare_bytes()
        {
            self.measure(&mut state);
        }
        if priority != Priority::Essential && !state.fits(priority, bytes) {
            let path = self.path.display();
            let free = state.free_bytes();
            let detail = format!("{path}: only {free} bytes are free, and they are reserved");
            return Err(definite(StoreErrorCause::Full(detail)));
        }
        state.unmeasured_bytes += bytes;
        state.in_flight_bytes += bytes;
        state.unscanned_bytes += data_bytes;
        self.make_room(&mut state);
        if priority == Priority::Publish && state.has_outgrown_ballast() {
            self.grow_ballast(&mut state);
        }
        state.report();
        Ok(Claim { space: self, bytes })
    }

    /// Records a failed write. If it failed for lack of space, shrinks the ballast and makes space count as
    /// low for `LOW_SPACE_PERIOD`. Other errors are ignored.
    pub fn record_write_failure(&self, error: &StoreError) {
        if error.is_full() {
            let mut state = self.state.lock();
            state.write_failed_at = Some(Instant::now());
            state.ballast_lost_at = state.write_failed_at;
            let bytes = state.ballast_bytes.saturating_sub(state.margin_bytes());
            self.resize_ballast(&mut state, bytes);
        }
    }

    /// Returns the account that the store shares with its hubs.
    pub fn account(&self) -> Arc<StoreSpace> {
        Arc::clone(&self.account)
    }

    /// Returns the size of the volume at the last measurement, in bytes.
    pub fn volume_bytes(&self) -> u64 {
        self.volume_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the reserve at the last measurement, in bytes.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if space was low at the last measurement, so that logs should be trimmed and files shrunk
    /// early. Space is low if less than about three reserves are free, or if a write recently found no space.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Measures the volume, adjusts the ballast, and returns how scarce space is. This call blocks.
    pub fn check(&self) -> StoragePressure {
        self.measure_capacity(true);
        let mut state = self.state.lock();
        let target_bytes = state.target_ballast_bytes();
        // While space is low, others might take what is given back.
        if !self.is_low() && state.ballast_bytes > 2 * target_bytes {
            self.resize_ballast(&mut state, target_bytes);
        }
        self.grow_ballast(&mut state);
        let has_space = state.fits(Priority::Publish, COMMIT_OVERHEAD_BYTES);
        match (has_space, self.is_low()) {
            (false, _) => StoragePressure::Full,
            (true, true) => StoragePressure::Low,
            (true, false) => StoragePressure::Normal,
        }
    }

    /// Returns the bytes that copies of hubs may take once `freed_bytes` are deleted, without using the reserve or the
    /// ballast that holds it.
    pub fn room_for_copies(&self, freed_bytes: u64) -> u64 {
        let mut free = self.account.report().shared;
        free.bytes = free.bytes.saturating_add(freed_bytes);
        let outside_ballast = self.state.lock().volume.available;
        free.room(SpaceUse::Publish)
            .min(outside_ballast.saturating_add(freed_bytes))
    }

    /// Returns the space for repairs, which need a stopped gateway. They may take the margin, so that a small one
    /// works on a volume that others have filled, but they leave the rest of the ballast. If that is missing or
    /// used up, they leave enough for workers to drain backlogs.
    pub fn repair_space(&self) -> RepairSpace {
        let state = self.state.lock();
        let own_bytes = disk_usage(&self.path).saturating_sub(state.ballast_bytes);
        let for_workers = (own_bytes / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
        let ballast_bytes = state.ballast_bytes.saturating_sub(state.margin_bytes());
        RepairSpace {
            free_bytes: state.free_bytes(),
            reserve_bytes: ballast_bytes.max(for_workers),
        }
    }

    /// Shrinks the ballast as far as necessary for `write` to write `bytes`. Afterwards, gives the ballast its old
    /// size again, if that fits.
    pub fn with_room<T>(&self, bytes: u64, write: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        let old_bytes = state.ballast_bytes;
        let missing = (bytes + COMMIT_OVERHEAD_BYTES).saturating_sub(state.volume.available);
        let new_bytes = old_bytes.saturating_sub(missing);
        if new_bytes < old_bytes {
            self.resize_ballast(&mut state, new_bytes);
        }
        drop(state);
        let outcome = write();
        if new_bytes < old_bytes {
            self.resize_ballast(&mut self.state.lock(), old_bytes);
        }
        outcome
    }

    /// Measures the free space, and updates `capacity`, from which the reserve is computed. That needs the
    /// size of the store's own files, which is slow to measure. So they are measured at most once per
    /// `SCAN_INTERVAL`. While so much space is free that the reserve is at its maximum anyway, only the ballast
    /// depends on them. They are then measured only `for_ballast`, and if they may have grown by a quarter.
    fn measure_capacity(&self, for_ballast: bool) {
        let mut state = self.state.lock();
        self.measure(&mut state);
        let is_short = state.free_bytes() < RESERVE_DIVISOR * RESERVE_BYTES_MAX;
        let has_grown = state.unscanned_bytes >= state.scanned_bytes / 4;
        if is_within(state.scanned_at, SCAN_INTERVAL) || !(is_short || for_ballast && has_grown) {
            return;
        }
        state.unscanned_bytes = 0;
        let ballast_bytes = state.ballast_bytes;
        drop(state);
        let used_bytes = disk_usage(&self.path);
        state = self.state.lock();
        state.scanned_bytes = used_bytes.saturating_sub(ballast_bytes);
        state.capacity = state.free_bytes().saturating_add(state.scanned_bytes);
        state.scanned_at = Some(Instant::now());
        self.measure(&mut state);
    }

    /// Reads the volume's free space, and updates `is_low`, `reserve_bytes` and `volume_bytes`.
    fn measure(&self, state: &mut State) {
        state.volume = self.disk.volume(&self.path).unwrap_or(Volume::UNLIMITED);
        #[cfg(debug_assertions)]
        if let Some(volume) = simulated_volume(&self.path) {
            state.volume = volume;
        }
        state.unmeasured_bytes = state.in_flight_bytes;
        state.capacity = state.capacity.max(state.free_bytes());
        let is_low = !state.fits(Priority::Publish, 2 * state.reserve_bytes())
            || is_within(state.write_failed_at, LOW_SPACE_PERIOD);
        self.is_low.store(is_low, Ordering::Relaxed);
        self.reserve_bytes
            .store(state.reserve_bytes(), Ordering::Relaxed);
        self.volume_bytes
            .store(state.volume.size, Ordering::Relaxed);
        state.report();
    }

    /// Shrinks the ballast, if the volume lacks space for the claims.
    fn make_room(&self, state: &mut State) {
        if state.ballast_bytes > 0 && state.spare_bytes() == 0 {
            let wanted = state.unmeasured_bytes + state.margin_bytes() / 2;
            let missing = wanted.saturating_sub(state.volume.available);
            self.resize_ballast(state, state.ballast_bytes.saturating_sub(missing));
        }
    }

    /// Grows the ballast if it is below its target, as far as the volume allows. After a failure, this does
    /// nothing for `LOW_SPACE_PERIOD`.
    fn grow_ballast(&self, state: &mut State) {
        let target_bytes = state.target_ballast_bytes();
        if state.ballast_bytes >= target_bytes || is_within(state.ballast_lost_at, LOW_SPACE_PERIOD)
        {
            return;
        }
        let wanted = target_bytes - state.ballast_bytes;
        // Leave more than `make_room` does, so that the two don't alternate with every write.
        let growth = wanted.min(state.spare_bytes().saturating_sub(state.margin_bytes() / 2));
        if growth > 0 {
            self.resize_ballast(state, state.ballast_bytes + growth);
        }
    }

    fn resize_ballast(&self, state: &mut State, bytes: u64) {
        let path = self.path.join(BALLAST_FILE);
        if let Err(error) = resize_file(&self.path, &path, state.ballast_bytes, bytes) {
            tracing::debug!(path = %path.display(), %error, "the ballast file could not be resized");
            state.ballast_lost_at = Some(Instant::now());
            // A failed growth may have allocated a part.
            let kept_bytes = state.ballast_bytes.min(bytes);
            if resize_file(&self.path, &path, kept_bytes, kept_bytes).is_err() {
                // A file system that copies on write may need space to truncate a file.
                let _ = fs::remove_file(&path);
            }
        }
        state.ballast_bytes = reserved_bytes(&path);
        self.measure(state);
    }
}

impl State {
    /// Returns true if a write of `bytes` leaves as much space free as its priority requires.
    fn fits(&self, priority: Priority, bytes: u64) -> bool {
        let reserve = self.reserve_bytes() + self.margin_bytes();
        let room = self.compaction_bytes();
        let min_free = match priority {
            Priority::Publish => reserve + room + self.account.owed_bytes(),
            Priority::Worker => reserve / 2 + room,
            Priority::Page | Priority::MessageCopy => reserve / 4 + room,
            Priority::Checkpoint => self.margin_bytes().min(self.reserve_bytes() / 2) / 4,
            Priority::Essential => 0,
        };
        self.unmeasured_bytes + bytes + min_free <= self.free_bytes()
    }

    /// Tells the hubs how much space is free.
    fn report(&self) {
        let taken_bytes = self.unmeasured_bytes + self.compaction_bytes();
        let shared = FreeSpace {
            bytes: self.free_bytes().saturating_sub(taken_bytes),
            reserve_bytes: self.reserve_bytes() + self.margin_bytes(),
        };
        self.account.set_report(SpaceReport {
            shared,
            ..SpaceReport::default()
        });
    }

    /// Returns the free space at the last measurement, including the ballast.
    fn free_bytes(&self) -> u64 {
        self.volume.available.saturating_add(self.ballast_bytes)
    }

    /// Returns the free space outside the ballast that is not claimed. A part of the margin stays free for the
    /// small writes that claim nothing.
    fn spare_bytes(&self) -> u64 {
        let taken_bytes = self.unmeasured_bytes + self.margin_bytes() / 4;
        self.volume.available.saturating_sub(taken_bytes)
    }

    /// Returns the reserve without the margin.
    fn reserve_bytes(&self) -> u64 {
        (self.capacity / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
    }

    fn margin_bytes(&self) -> u64 {
        (self.volume.size / MARGIN_DIVISOR).min(MARGIN_BYTES_MAX)
    }

    fn compaction_bytes(&self) -> u64 {
        let rooms = self.rooms.lock();
        rooms.sizes.last().map_or(0, |(bytes, _)| *bytes)
    }

    /// Returns true if there is a ballast, and it should grow without waiting for the next check.
    fn has_outgrown_ballast(&self) -> bool {
        let step = self.ballast_bytes / BALLAST_STEP_DIVISOR;
        step > 0 && self.ballast_bytes + step < self.target_ballast_bytes()
    }

    /// Returns the space that publishes would have to leave if other programs took all free space but the ballast.
    /// The reserve would then follow from the size of the store's own files, so a small store has a small ballast.
    fn target_ballast_bytes(&self) -> u64 {
        let set_aside = self.margin_bytes() + self.compaction_bytes() + self.account.owed_bytes();
        let other_bytes = self.scanned_bytes + self.unscanned_bytes + set_aside;
        let reserve = other_bytes / (RESERVE_DIVISOR - 1);
        set_aside + reserve.clamp(RESERVE_BYTES_MIN, self.reserve_bytes())
    }
}

/// Sets the size of a file that has `old_bytes`, and allocates what that adds. Creates the file if it is missing.
fn resize_file(root: &Path, path: &Path, old_bytes: u64, bytes: u64) -> io::Result<()> {
    let file = no_links::open(root, path, OFlags::WRONLY | OFlags::CREATE)?;
    file.set_len(bytes.min(old_bytes))?;
    if bytes > old_bytes {
        rustix::fs::fallocate(file, FallocateFlags::empty(), old_bytes, bytes - old_bytes)?;
    }
    Ok(())
}

/// Returns the space that truncating a file would free.
fn reserved_bytes(path: &Path) -> u64 {
    let metadata = fs::metadata(path).ok();
    // A copy of the data directory may have made the file sparse.
    let allocated = metadata.filter(|metadata| allocated_bytes(metadata) >= metadata.len());
    allocated.map_or(0, |metadata| metadata.len())
}

/// For tests that can't mount a small file system: takes the parent of the data directory for a volume whose
/// size is in `ONCEWIRE_TEST_VOLUME_BYTES`.
#[cfg(debug_assertions)]
fn simulated_volume(data_dir: &Path) -> Option<Volume> {
    let text = std::env::var("ONCEWIRE_TEST_VOLUME_BYTES").ok()?;
    let size: u64 = text.parse().ok()?;
    let used = allocated_bytes_under(data_dir.parent()?, DEPTH_MAX + 1);
    let available = size.saturating_sub(used);
    Some(Volume { size, available })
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::embedded::disk::SystemDisk;

    #[test]
    fn what_async_tasks_call_does_not_wait_for_a_file_operation() {
        let directory = tempfile::tempdir().unwrap();
        let space = SpaceTracker::new(
            Arc::new(SystemDisk::new(directory.path())),
            directory.path(),
        );
        let room = CompactionRoom::new(&space, 1);

        let operation = space.state.lock();
        assert_eq!(space.volume_bytes(), operation.volume.size);
        assert_eq!(space.reserve_bytes(), operation.reserve_bytes());
        assert_eq!(operation.compaction_bytes(), 1);
        drop(room);
        assert_eq!(operation.compaction_bytes(), 0);
    }
}
