//! A disk that simulates kills, power loss, lack of space and I/O errors. Files are real, but syncs are simulated
//! by a [`PageCache`].

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::super::disk::{Disk, DiskDirectory, DiskFile, Volume};
use super::super::space::disk_usage;
use super::page_cache::{Change, InodeId, PageCache, Survival};
use super::temp_disk;

/// The error number for "too many open files".
const EMFILE: i32 = 24;

#[derive(Debug, Clone, Default)]
pub(super) struct FaultyDisk(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    syncs_unblocked: Condvar,
}

#[derive(Debug, Default)]
struct State {
    faults: Faults,
    sync_count: u64,
    journal_sync_count: u64,
    read_bytes: u64,
    is_power_off: bool,
    are_syncs_blocked: bool,
    blocked_syncs: u64,
    cache: PageCache,
    /// The successful writes and syncs, each with the path of its file.
    operations: Vec<(String, Operation)>,
}

/// What has been done to a file.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    Write(Range<u64>),
    Sync,
}

/// The faults to inject.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Faults {
    /// The power fails at the start of the next sync after this many.
    pub(super) power_fails_after_syncs: Option<u64>,
    /// The power fails after this many more changes and syncs.
    pub(super) steps_left: Option<u64>,
    /// The number of bytes that can still be written.
    pub(super) bytes_left: Option<u64>,
    /// The reported size of the volume, and the bytes that others use of it. Does not make writes fail.
    pub(super) volume_bytes: Option<(u64, u64)>,
    /// The number of files and directories that can be opened before `EMFILE` is returned.
    pub(super) opens_left: Option<u64>,
    /// Syncs of files fail.
    pub(super) syncs_fail: bool,
    /// Syncs of directories fail.
    pub(super) directory_syncs_fail: bool,
    /// After this many writes, writes fail with an error other than lack of space, although they take effect.
    pub(super) writes_fail_after: Option<u64>,
    /// Every write fails for lack of space.
    pub(super) is_full: bool,
    /// Syncs of the files whose paths contain this text fail.
    pub(super) broken_files: Option<&'static str>,
    /// A failed sync of a file whose path contains this text drops the file's unsynced writes.
    pub(super) lossy_files: Option<&'static str>,
}

/// Takes `amount` from a budget. Returns false if it has too little.
fn spend(budget: &mut Option<u64>, amount: u64) -> bool {
    match budget {
        Some(left) if *left < amount => return false,
        Some(left) => *left -= amount,
        None => {}
    }
    true
}

impl FaultyDisk {
    pub(super) fn with_faults(faults: Faults) -> Self {
        let disk = Self::default();
        disk.set_faults(faults);
        disk
    }

    pub(super) fn set_faults(&self, faults: Faults) {
        self.0.state.lock().faults = faults;
    }

    /// Returns the number of file and directory syncs so far.
    pub(super) fn sync_count(&self) -> u64 {
        self.0.state.lock().sync_count
    }

    /// Returns the number of syncs of the journal's files so far.
    pub(super) fn journal_sync_count(&self) -> u64 {
        self.0.state.lock().journal_sync_count
    }

    /// Returns the number of bytes that have been read from files that are open for writing.
    pub(super) fn read_bytes(&self) -> u64 {
        self.0.state.lock().read_bytes
    }

    /// Returns the operations on the files whose paths contained `text` when they were opened, and forgets them.
    pub(super) fn take_operations(&self, text: &str) -> Vec<Operation> {
        let operations = &mut self.0.state.lock().operations;
        let taken = operations.extract_if(.., |(path, _)| path.contains(text));
        taken.map(|(_, operation)| operation).collect()
    }

    pub(super) fn is_power_off(&self) -> bool {
        self.0.state.lock().is_power_off
    }

    /// Blocks or unblocks all syncs.
    pub(super) fn block_syncs(&self, is_blocked: bool) {
        self.0.state.lock().are_syncs_blocked = is_blocked;
        self.0.syncs_unblocked.notify_all();
    }

    /// Returns the number of threads that are blocked in a sync.
    pub(super) fn blocked_syncs(&self) -> u64 {
        self.0.state.lock().blocked_syncs
    }

    /// Waits until a sync is blocked.
    pub(super) async fn wait_for_blocked_sync(&self) {
        while self.blocked_syncs() == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }

    /// Cuts the power, so that nothing more is written.
    pub(super) fn cut_power(&self) {
        self.0.state.lock().is_power_off = true;
        self.block_syncs(false);
    }

    /// Makes the disk work again. Without `lose_unsynced` before, only the process has died, not the machine.
    pub(super) fn restart(&self, faults: Faults) {
        self.0.state.lock().is_power_off = false;
        self.set_faults(faults);
    }

    /// Cuts the power and randomly reverts unsynced changes. Returns the number of blocks, lengths and names
    /// that were reverted.
    pub(super) fn lose_unsynced(&self, seed: u64) -> usize {
        let mut random = StdRng::seed_from_u64(seed);
        let survival = Survival::random(&mut random);
        self.take_cache().lose_unsynced(survival, &mut random)
    }

    /// Cuts the power, and reverts the unsynced changes that `survival` selects.
    pub(super) fn lose(&self, survival: Survival) {
        let mut random = StdRng::seed_from_u64(0);
        self.take_cache().lose_unsynced(survival, &mut random);
    }

    fn take_cache(&self) -> PageCache {
        self.cut_power();
        std::mem::take(&mut self.0.state.lock().cache)
    }

    /// Starts a change or a sync. The power can't fail during it.
    fn start_step(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.0.state.lock();
        state.is_power_off |= !spend(&mut state.faults.steps_left, 1);
        if state.is_power_off {
            return Err(io::Error::other("the power is off"));
        }
        Ok(state)
    }

    /// Counts an open, and fails with `EMFILE` if none is left.
    fn take_descriptor(&self) -> io::Result<()> {
        if !spend(&mut self.0.state.lock().faults.opens_left, 1) {
            return Err(io::Error::from_raw_os_error(EMFILE));
        }
        Ok(())
    }

    /// Counts a sync. The power may fail before the sync takes effect.
    fn start_sync(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.0.state.lock();
        while state.are_syncs_blocked {
            state.blocked_syncs += 1;
            self.0.syncs_unblocked.wait(&mut state);
            state.blocked_syncs -= 1;
        }
        let last = state.faults.power_fails_after_syncs;
        state.is_power_off |= last.is_some_and(|last| state.sync_count >= last);
        state.sync_count += 1;
        drop(state);
        self.start_step()
    }

    fn attach(&self, path: &Path, inode: InodeId, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(FaultyFile {
            disk: self.clone(),
            path: path.display().to_string(),
            inode,
            file,
        })
    }
}

/// Overwrites a file in place. Truncating it first would make some file systems flush it immediately.
pub(super) fn overwrite(path: &Path, bytes: &[u8]) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
}

impl Disk for FaultyDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.take_descriptor()?;
        let mut state = self.start_step()?;
        let inode = state.cache.create_file(path);
        Ok(self.attach(path, inode, temp_disk().create(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.take_descriptor()?;
        let file = temp_disk().open(path)?;
        let inode = self.0.state.lock().cache.inode(path);
        Ok(self.attach(path, inode, file))
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.take_descriptor()?;
        temp_disk().open_read_only(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.start_step()?;
        fs::metadata(from)?;
        state.cache.rename(from, to);
        temp_disk().rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.start_step()?;
        fs::metadata(path)?;
        state.cache.remove(path);
        temp_disk().remove(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.start_step()?;
        state.cache.create_directory(path);
        temp_disk().create_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        let mut state = self.start_step()?;
        if fs::read_dir(path)?.next().is_none() {
            state.cache.remove(path);
        }
        temp_disk().remove_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<std::ffi::OsString>> {
        temp_disk().list(path)
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>> {
        self.take_descriptor()?;
        Ok(Arc::new(FaultyDirectory {
            disk: self.clone(),
            path: path.to_owned(),
        }))
    }

    fn volume(&self, path: &Path) -> io::Result<Volume> {
        let Some((size, foreign_bytes)) = self.0.state.lock().faults.volume_bytes else {
            return Ok(Volume::UNLIMITED);
        };
        Ok(Volume {
            size,
            available: size.saturating_sub(foreign_bytes + disk_usage(path)),
        })
    }
}

#[derive(Debug)]
struct FaultyDirectory {
    disk: FaultyDisk,
    path: PathBuf,
}

impl DiskDirectory for FaultyDirectory {
    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.start_sync()?;
        if state.faults.directory_syncs_fail {
            return Err(io::ErrorKind::Other.into());
        }
        state.cache.sync_directory(&self.path);
        Ok(())
    }
}

#[derive(Debug)]
struct FaultyFile {
    disk: FaultyDisk,
    /// The path at the time of opening.
    path: String,
    inode: InodeId,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.0.state.lock().read_bytes += out.len() as u64;
        self.file.read(offset, out)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.start_step()?;
        if state.faults.is_full || !spend(&mut state.faults.bytes_left, bytes.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let change = Change::Write(offset as usize, bytes.to_vec());
        state.cache.change(self.inode, change);
        self.file.write(offset, bytes)?;
        let operation = Operation::Write(offset..offset + bytes.len() as u64);
        state.operations.push((self.path.clone(), operation));
        if !spend(&mut state.faults.writes_fail_after, 1) {
            return Err(io::Error::other("a write failed"));
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.start_step()?;
        state.cache.change(self.inode, Change::SetLen(len as usize));
        if len > self.file.len()? {
            // As on a small volume, the file grows without allocating its space in advance.
            return self.file.write(len - 1, &[0]);
        }
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.try_sync().inspect_err(|_| {
            let mut state = self.disk.0.state.lock();
            if self.is_one_of(state.faults.lossy_files) {
                state.cache.drop_writes(self.inode);
            }
        })
    }
}

impl FaultyFile {
    fn try_sync(&self) -> io::Result<()> {
        let mut state = self.disk.start_sync()?;
        if state.faults.syncs_fail || self.is_one_of(state.faults.broken_files) {
            return Err(io::Error::other("the disk is broken"));
        }
        state.journal_sync_count += u64::from(self.path.contains("/journal-"));
        state.cache.sync_file(self.inode);
        state.operations.push((self.path.clone(), Operation::Sync));
        Ok(())
    }

    fn is_one_of(&self, files: Option<&str>) -> bool {
        files.is_some_and(|text| self.path.contains(text))
    }
}
