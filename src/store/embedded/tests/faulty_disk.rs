//! A disk that simulates power loss, lack of space and I/O errors.
//!
//! Files are real, but syncs are simulated. After a power loss, each 4 KiB page written since its file's last
//! sync has either its old or its new bytes, and each file has its old or its new length. Some of the latest
//! name changes since the last sync of their directory are undone.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::super::disk::{Disk, DiskDirectory, DiskFile, SystemDisk, Volume};
use super::super::space::disk_usage;

const PAGE_BYTES: u64 = 4096;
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
    is_power_off: bool,
    are_syncs_blocked: bool,
    blocked_syncs: u64,
    /// The total size of all files.
    used_bytes: u64,
    files: HashMap<PathBuf, FileState>,
    name_changes: Vec<NameChange>,
    next_backup: u64,
}

/// The faults to inject.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Faults {
    /// The power fails at the start of the next sync after this many.
    pub(super) power_fails_after_syncs: Option<u64>,
    /// The capacity of the disk.
    pub(super) bytes_max: Option<u64>,
    /// The reported size of the volume, and the bytes that others use of it. Does not make writes fail.
    pub(super) volume_bytes: Option<(u64, u64)>,
    /// The number of files and directories that can be opened before `EMFILE` is returned.
    pub(super) opens_left: Option<u64>,
    /// Syncs of files fail.
    pub(super) syncs_fail: bool,
    /// Syncs of directories fail.
    pub(super) directory_syncs_fail: bool,
    /// After this many writes, writes fail with an error other than lack of space.
    pub(super) writes_fail_after: Option<u64>,
    /// Every write fails for lack of space.
    pub(super) is_full: bool,
}

/// The last synced state of a file, which a power loss may restore.
#[derive(Debug, Default)]
struct FileState {
    synced_len: u64,
    /// The synced contents of the pages that were written since the last sync.
    old_pages: HashMap<u64, Vec<u8>>,
}

#[derive(Debug)]
enum NameChange {
    Created(PathBuf),
    Renamed {
        from: PathBuf,
        to: PathBuf,
        replaced: Option<PathBuf>,
    },
    Removed {
        path: PathBuf,
        backup: PathBuf,
    },
}

impl NameChange {
    fn directory(&self) -> Option<&Path> {
        match self {
            Self::Created(path) | Self::Removed { path, .. } | Self::Renamed { to: path, .. } => {
                path.parent()
            }
        }
    }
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

    pub(super) fn is_power_off(&self) -> bool {
        self.0.state.lock().is_power_off
    }

    /// Blocks or unblocks all syncs.
    pub(super) fn block_syncs(&self, is_blocked: bool) {
        self.0.state.lock().are_syncs_blocked = is_blocked;
        self.0.syncs_unblocked.notify_all();
    }

    /// Waits until a sync is blocked.
    pub(super) async fn wait_for_blocked_sync(&self) {
        while self.0.state.lock().blocked_syncs == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
    }

    /// Cuts the power, so that nothing more is written.
    pub(super) fn cut_power(&self) {
        self.0.state.lock().is_power_off = true;
        self.block_syncs(false);
    }

    /// Cuts the power and randomly reverts unsynced changes. Returns the number of pages, lengths and names
    /// that were reverted.
    pub(super) fn lose_unsynced(&self, seed: u64) -> usize {
        self.cut_power();
        let mut random = StdRng::seed_from_u64(seed);
        let mut state = self.0.state.lock();
        let mut lost = 0;
        let mut files: Vec<_> = state.files.drain().collect();
        files.sort_by(|one, other| one.0.cmp(&other.0));
        for (path, file) in files {
            let Ok(mut bytes) = fs::read(&path) else {
                continue;
            };
            let mut pages: Vec<_> = file.old_pages.into_iter().collect();
            pages.sort();
            for (page, old) in pages {
                let start = (page * PAGE_BYTES) as usize;
                if start < bytes.len() && random.random() {
                    let end = (start + old.len()).min(bytes.len());
                    bytes[start..end].copy_from_slice(&old[..end - start]);
                    lost += 1;
                }
            }
            if bytes.len() as u64 != file.synced_len && random.random() {
                bytes.resize(file.synced_len as usize, 0);
                lost += 1;
            }
            overwrite(&path, &bytes);
        }
        let undone = random.random_range(0..=state.name_changes.len());
        for _ in 0..undone {
            lost += 1;
            match state.name_changes.pop().unwrap() {
                NameChange::Created(path) => fs::remove_file(path).unwrap(),
                NameChange::Removed { path, backup } => fs::rename(backup, path).unwrap(),
                NameChange::Renamed { from, to, replaced } => {
                    fs::rename(&to, from).unwrap();
                    if let Some(replaced) = replaced {
                        fs::rename(replaced, to).unwrap();
                    }
                }
            }
        }
        lost
    }

    fn check_power(&self) -> io::Result<()> {
        if self.is_power_off() {
            Err(io::Error::other("the power is off"))
        } else {
            Ok(())
        }
    }

    /// Counts an open, and fails with `EMFILE` if none is left.
    fn take_descriptor(&self) -> io::Result<()> {
        if let Some(left) = &mut self.0.state.lock().faults.opens_left {
            *left = left
                .checked_sub(1)
                .ok_or_else(|| io::Error::from_raw_os_error(EMFILE))?;
        }
        Ok(())
    }

    /// Counts a sync. The power may fail before the sync takes effect.
    fn start_sync(&self) -> io::Result<()> {
        let mut state = self.0.state.lock();
        while state.are_syncs_blocked {
            state.blocked_syncs += 1;
            self.0.syncs_unblocked.wait(&mut state);
            state.blocked_syncs -= 1;
        }
        if state
            .faults
            .power_fails_after_syncs
            .is_some_and(|last| state.sync_count >= last)
        {
            state.is_power_off = true;
        }
        state.sync_count += 1;
        drop(state);
        self.check_power()
    }

    /// Preserves a file under a second name outside the store's directory.
    fn back_up(&self, path: &Path) -> PathBuf {
        let mut state = self.0.state.lock();
        state.next_backup += 1;
        let backup = std::env::temp_dir().join(format!(
            "oncewire-backup-{}-{:p}-{}",
            std::process::id(),
            Arc::as_ptr(&self.0),
            state.next_backup
        ));
        fs::hard_link(path, &backup).unwrap();
        backup
    }

    fn attach(&self, path: &Path, file: Arc<dyn DiskFile>) -> io::Result<Arc<dyn DiskFile>> {
        let len = file.len()?;
        let mut state = self.0.state.lock();
        state.files.entry(path.to_owned()).or_insert(FileState {
            synced_len: len,
            ..FileState::default()
        });
        Ok(Arc::new(FaultyFile {
            disk: self.clone(),
            path: Mutex::new(path.to_owned()),
            file,
        }))
    }
}

/// Overwrites a file in place. Truncating it first would make some file systems flush it immediately.
pub(super) fn overwrite(path: &Path, bytes: &[u8]) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
}

impl Drop for Shared {
    fn drop(&mut self) {
        for change in &self.state.lock().name_changes {
            if let NameChange::Removed { backup, .. }
            | NameChange::Renamed {
                replaced: Some(backup),
                ..
            } = change
            {
                let _ = fs::remove_file(backup);
            }
        }
    }
}

impl Disk for FaultyDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check_power()?;
        self.take_descriptor()?;
        if path.exists() {
            self.remove(path)?;
        }
        let file = SystemDisk.create(path)?;
        self.0
            .state
            .lock()
            .name_changes
            .push(NameChange::Created(path.to_owned()));
        self.attach(path, file)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check_power()?;
        self.take_descriptor()?;
        self.attach(path, SystemDisk.open(path)?)
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check_power()?;
        self.take_descriptor()?;
        SystemDisk.open_read_only(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_power()?;
        let replaced = to.exists().then(|| self.back_up(to));
        fs::rename(from, to)?;
        let mut state = self.0.state.lock();
        if let Some(file) = state.files.remove(from) {
            state.files.insert(to.to_owned(), file);
        }
        state.name_changes.push(NameChange::Renamed {
            from: from.to_owned(),
            to: to.to_owned(),
            replaced,
        });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check_power()?;
        let len = fs::metadata(path)?.len();
        let backup = self.back_up(path);
        fs::remove_file(path)?;
        let mut state = self.0.state.lock();
        state.files.remove(path);
        state.used_bytes = state.used_bytes.saturating_sub(len);
        state.name_changes.push(NameChange::Removed {
            path: path.to_owned(),
            backup,
        });
        Ok(())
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
            return SystemDisk.volume(path);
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
        let Self { disk, path } = self;
        disk.start_sync()?;
        if disk.0.state.lock().faults.directory_syncs_fail {
            return Err(io::ErrorKind::Other.into());
        }
        let mut state = disk.0.state.lock();
        let (synced, name_changes) = std::mem::take(&mut state.name_changes)
            .into_iter()
            .partition(|change| change.directory() == Some(path));
        state.name_changes = name_changes;
        drop(state);
        let synced: Vec<NameChange> = synced;
        for change in synced {
            if let NameChange::Removed { backup, .. }
            | NameChange::Renamed {
                replaced: Some(backup),
                ..
            } = change
            {
                fs::remove_file(backup)?;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct FaultyFile {
    disk: FaultyDisk,
    /// The path at the time of opening. A temporary file is renamed later.
    path: Mutex<PathBuf>,
    file: Arc<dyn DiskFile>,
}

impl FaultyFile {
    fn with_state<T>(&self, work: impl FnOnce(&mut FileState) -> T) -> Option<T> {
        let mut state = self.disk.0.state.lock();
        let mut path = self.path.lock();
        if !state.files.contains_key(&*path)
            && path.extension().is_some_and(|extension| extension == "tmp")
        {
            *path = path.with_extension("");
        }
        state.files.get_mut(&*path).map(work)
    }
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.check_power()?;
        {
            let mut state = self.disk.0.state.lock();
            if state.faults.is_full {
                return Err(io::ErrorKind::StorageFull.into());
            }
            if let Some(left) = &mut state.faults.writes_fail_after {
                match left.checked_sub(1) {
                    Some(less) => *left = less,
                    None => return Err(io::Error::other("a write failed")),
                }
            }
        }
        let len = self.file.len()?;
        let end = offset + bytes.len() as u64;
        let pages: HashSet<u64> = (offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).collect();
        let mut old_pages = Vec::new();
        for page in pages {
            let start = page * PAGE_BYTES;
            let mut old = vec![0; PAGE_BYTES.min(len.saturating_sub(start)) as usize];
            self.file.read(start, &mut old)?;
            old_pages.push((page, old));
        }
        self.with_state(|file| {
            for (page, old) in old_pages {
                file.old_pages.entry(page).or_insert(old);
            }
        });
        self.file.write(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.check_power()?;
        let before = self.file.len()?;
        {
            let mut state = self.disk.0.state.lock();
            let used = state.used_bytes.saturating_sub(before) + len;
            if len > before && state.faults.bytes_max.is_some_and(|max| used > max) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            state.used_bytes = used;
            if len > before && state.faults.volume_bytes.is_some() {
                // Files on a small volume grow without allocating their space in advance.
                return self.file.write(len - 1, &[0]);
            }
        }
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.start_sync()?;
        if self.disk.0.state.lock().faults.syncs_fail {
            return Err(io::Error::other("the disk is broken"));
        }
        let len = self.file.len()?;
        self.with_state(|file| {
            file.old_pages.clear();
            file.synced_len = len;
        });
        Ok(())
    }
}
