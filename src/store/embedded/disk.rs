//! The store's file system interface. Tests replace it to simulate lost unsynced writes, a full disk and
//! failed syncs.

use std::ffi::OsString;
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use prometheus_client::metrics::histogram::Histogram;
use rustix::fs::{FallocateFlags, OFlags, StatVfs};
use rustix::io::Errno;

use super::errors::IoResultExt;
use crate::no_links;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};
use crate::telemetry;

/// The suffix of temporary files.
pub const TEMP_SUFFIX: &str = ".tmp";
/// When a file grows, disk blocks are allocated in advance only if the added size is at most the free space
/// divided by this number.
const PREALLOCATION_DIVISOR: u64 = 16;

/// Returns the name and path of each entry of a directory.
pub fn list_entries(disk: &dyn Disk, directory: &Path) -> Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for name in disk.list(directory).with_path(directory)? {
        let path = directory.join(&name);
        entries.push((name.to_string_lossy().into_owned(), path));
    }
    Ok(entries)
}

/// Returns the process-wide histogram of file sync durations, in seconds.
pub fn sync_duration_histogram() -> &'static Histogram {
    static HISTOGRAM: LazyLock<Histogram> = LazyLock::new(telemetry::duration_histogram);
    &HISTOGRAM
}

/// A file system.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Creates a file that only this Unix user can access, or truncates an existing file. Opens it for
    /// reading and writing.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for reading.
    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file. The change is durable once the directory is synced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. The change is durable once the directory is synced.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and its missing parents, accessible only to this Unix user. Each is durable once its
    /// parent is synced.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory. The change is durable once its parent is synced.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    /// Returns the names in a directory, in no particular order.
    fn list(&self, path: &Path) -> io::Result<Vec<OsString>>;
    /// Opens an existing directory. An operation that must not run out of file descriptors halfway calls this
    /// first, and syncs the directory through the returned handle.
    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>>;
    /// Makes changes to a directory's entries durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.open_directory(path)?.sync()
    }
    /// Returns the size and free space of the file system that `path` is on.
    fn volume(&self, path: &Path) -> io::Result<Volume> {
        Ok(Volume::from(rustix::fs::statvfs(path)?))
    }
}

/// The size of a file system and its free space, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Volume {
    pub size: u64,
    pub available: u64,
}

impl Volume {
    /// Represents a file system that does not report its size.
    pub const UNLIMITED: Self = Self {
        size: u64::MAX,
        available: u64::MAX,
    };
}

impl From<StatVfs> for Volume {
    fn from(stat: StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        if stat.f_blocks == 0 {
            return Self::UNLIMITED;
        }
        Self {
            size: bytes(stat.f_blocks),
            available: bytes(stat.f_bavail),
        }
    }
}

/// An open directory.
pub trait DiskDirectory: Debug + Send + Sync + 'static {
    /// Makes changes to the directory's entries durable.
    fn sync(&self) -> io::Result<()>;
}

/// An open file.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Returns the file's length, in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `out` with the bytes at `offset`. Fails if the file is too short.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes at an offset, and extends the file if necessary.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Truncates the file or extends it with zeros. The new space is preallocated if plenty is free.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the file's contents durable.
    fn sync(&self) -> io::Result<()>;
}

/// One data directory or backup in the real file system. It follows no link inside: see [`no_links`].
///
/// The store also asks `std::fs` whether a path exists, and for its size. A link can only mislead it there into an
/// operation that fails here.
#[derive(Debug)]
pub struct SystemDisk {
    root: PathBuf,
}

impl SystemDisk {
    /// Returns the disk for the directory `root`, which need not exist yet, and may itself be a link.
    pub fn new(root: &Path) -> Self {
        let root = root.to_owned();
        Self { root }
    }

    fn open_file(&self, path: &Path, flags: OFlags) -> io::Result<Arc<dyn DiskFile>> {
        let file = no_links::open(&self.root, path, flags)?;
        Ok(Arc::new(SystemFile(file)))
    }
}

impl Disk for SystemDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open_file(path, OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open_file(path, OFlags::RDWR)
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.open_file(path, OFlags::RDONLY)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        no_links::rename(&self.root, from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        no_links::remove_file(&self.root, path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        no_links::create_directory(&self.root, path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        no_links::remove_directory(&self.root, path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        no_links::list(&self.root, path)
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>> {
        let directory = if path.starts_with(&self.root) {
            File::from(no_links::open_directory(&self.root, path)?)
        } else {
            // The directories above the root are synced when it is new.
            File::open(path)?
        };
        Ok(Arc::new(SystemDirectory(directory)))
    }
}

#[derive(Debug)]
struct SystemDirectory(File);

impl DiskDirectory for SystemDirectory {
    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

/// A `Disk` that keeps one directory open, so that syncing that directory needs no new file descriptor.
#[derive(Debug)]
struct CachedDirectoryDisk {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    directory: Arc<dyn DiskDirectory>,
}

/// Wraps `disk` in a disk that keeps the directory `path` open until the wrapper is dropped. Do not remove
/// the directory meanwhile: the descriptor would not refer to its replacement.
pub fn with_cached_directory(disk: Arc<dyn Disk>, path: &Path) -> io::Result<Arc<dyn Disk>> {
    let directory = disk.open_directory(path)?;
    Ok(Arc::new(CachedDirectoryDisk {
        disk,
        path: path.to_owned(),
        directory,
    }))
}

impl Disk for CachedDirectoryDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path)
    }

    fn open_read_only(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open_read_only(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn open_directory(&self, path: &Path) -> io::Result<Arc<dyn DiskDirectory>> {
        if path == self.path {
            Ok(Arc::clone(&self.directory))
        } else {
            self.disk.open_directory(path)
        }
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.create_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_directory(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.disk.list(path)
    }

    fn volume(&self, path: &Path) -> io::Result<Volume> {
        self.disk.volume(path)
    }
}

#[derive(Debug)]
struct SystemFile(File);

impl DiskFile for SystemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let old_len = self.len()?;
        // On a small volume, preallocating could take the space that is reserved for other writes. So leave the
        // file sparse if the growth is large compared with the free space.
        let free_bytes = || {
            rustix::fs::fstatvfs(&self.0)
                .map_or(Volume::UNLIMITED, Volume::from)
                .available
        };
        // On macOS, `fallocate` would allocate all of `len` again at each growth, not only the added part.
        if cfg!(target_os = "macos")
            || len <= old_len
            || len - old_len > free_bytes() / PREALLOCATION_DIVISOR
        {
            return self.0.set_len(len);
        }
        loop {
            match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), old_len, len - old_len) {
                Ok(()) => return Ok(()),
                Err(Errno::INTR) => {}
                // The file system does not support `fallocate`. A full disk is then detected on write.
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => return self.0.set_len(len),
                Err(error) => {
                    // Release any space that the failed call has already allocated.
                    let _ = self.0.set_len(old_len);
                    return Err(error.into());
                }
            }
        }
    }

    fn sync(&self) -> io::Result<()> {
        let started_at = Instant::now();
        // On macOS this is `F_FULLFSYNC`. A plain `fsync` there would leave the data in the drive's cache.
        let outcome = self.0.sync_data();
        sync_duration_histogram().observe(started_at.elapsed().as_secs_f64());
        outcome
    }
}

/// Returns the temporary path under which a file is written before it is renamed to `path`.
pub fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMP_SUFFIX);
    PathBuf::from(name)
}

/// Writes a small file atomically and durably.
pub fn write_atomically(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<()> {
    write_temp_file(disk, path, bytes).with_path(path)?;
    persist_temp_file(disk, path)
}

/// Writes and syncs the file at `temp_path(path)`.
pub fn write_temp_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = disk.create(&temp_path(path))?;
    file.write(0, bytes)?;
    file.sync()
}

/// Removes a file. A missing file is no error.
pub fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Renames the synced file at `temp_path(path)` to `path`, and syncs the directory.
///
/// If the sync fails, the error is fatal to the process, because the new name may or may not survive a power
/// failure. The directory is opened before the rename, so that running out of file descriptors is an ordinary
/// error that leaves the file unrenamed.
pub fn persist_temp_file(disk: &dyn Disk, path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else {
        return disk.rename(&temp_path(path), path).with_path(path);
    };
    let directory = disk.open_directory(parent).with_path(parent)?;
    disk.rename(&temp_path(path), path).with_path(path)?;
    directory.sync().map_err(|error| {
        let detail = format!(
            "{}: the directory could not be synced: {error}",
            parent.display()
        );
        definite(StoreErrorCause::Fatal(detail))
    })
}

/// Makes the contents of the file at `path` durable.
pub fn sync_file(disk: &dyn Disk, path: &Path) -> Result<()> {
    disk.open(path).and_then(|file| file.sync()).with_path(path)
}
