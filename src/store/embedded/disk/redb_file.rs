//! Creates and opens a hub's redb files, and converts redb's errors to store errors. redb is the embedded
//! database that holds logs and checkpoints.

use std::path::Path;
use std::sync::Arc;

use redb::{
    Builder, Database, ReadableDatabase as _, TableDefinition, TableError, WriteTransaction,
};

use super::backend::{Failure, FailureCell, FileBackend, OverlayBackend, database_len};
use super::{Disk, DiskFile, persist_temp_file, temp_path};
use crate::store::embedded::errors::{IoResultExt, damaged, io_error};
use crate::store::error::{Result, definite, unknown_version};
use crate::store::{StoreError, StoreErrorCause};

/// The version of the tables and keys in the redb files that this build writes and reads.
pub const LAYOUT_VERSION: u32 = 1;

/// The table for a file's own metadata, such as its layout version.
pub const STATE: TableDefinition<&str, &[u8]> = TableDefinition::new("state");
const LAYOUT_KEY: &str = "layout";

/// An open redb file.
pub struct RedbFile {
    pub database: Database,
    /// The first I/O failure on the file.
    pub failure: FailureCell,
    /// The underlying file.
    pub file: Arc<dyn DiskFile>,
}

/// Options for opening a redb file.
#[derive(Debug, Clone, Copy)]
pub struct OpenOptions {
    /// The size of redb's cache, in bytes.
    pub cache_bytes: usize,
    /// True if commits are synced to disk.
    pub sync_enabled: bool,
}

/// The reason why a new file could not be populated.
pub enum FillError {
    /// An operation of redb failed.
    Redb(redb::Error),
    /// The data for the file could not be read, or is damaged.
    Source(StoreError),
}

impl<E: Into<redb::Error>> From<E> for FillError {
    fn from(error: E) -> Self {
        Self::Redb(error.into())
    }
}

impl RedbFile {
    /// Creates a file atomically: writes it under a temporary name, populates it with `fill`, and renames it.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl FnOnce(&WriteTransaction) -> Result<(), FillError>,
    ) -> Result<Self> {
        Self::create_with(disk, path, options, fill, false)
    }

    /// Like `create`, but also compacts the file, because redb grows files in large steps.
    pub fn create_compact(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl FnOnce(&WriteTransaction) -> Result<(), FillError>,
    ) -> Result<Self> {
        Self::create_with(disk, path, options, fill, true)
    }

    fn create_with(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl FnOnce(&WriteTransaction) -> Result<(), FillError>,
        should_compact: bool,
    ) -> Result<Self> {
        let temp = temp_path(path);
        let create = || -> Result<Self> {
            let file = disk.create(&temp).with_path(&temp)?;
            let backend = FileBackend::new(Arc::clone(&file), options.sync_enabled);
            let failure = backend.failure();
            let initialize = || -> Result<Database, FillError> {
                let mut database =
                    builder(options.cache_bytes, false).create_with_backend(backend)?;
                let transaction = database.begin_write()?;
                transaction
                    .open_table(STATE)?
                    .insert(LAYOUT_KEY, &LAYOUT_VERSION.to_le_bytes()[..])?;
                fill(&transaction)?;
                transaction.commit()?;
                if should_compact {
                    database.compact()?;
                }
                Ok(database)
            };
            let database = match initialize() {
                Ok(database) => database,
                Err(FillError::Redb(error)) => return Err(write_error(&temp, &failure, error)),
                Err(FillError::Source(error)) => return Err(error),
            };
            persist_temp_file(disk, path)?;
            Ok(Self {
                database,
                failure,
                file,
            })
        };
        let result = create();
        if result.is_err() {
            let _ = disk.remove(&temp);
        }
        result
    }

    /// Opens an existing file for writing, after verifying its integrity.
    pub fn open(disk: &dyn Disk, path: &Path, options: OpenOptions) -> Result<Self> {
        let file = disk.open(path).with_path(path)?;
        check_not_empty(path, &*file)?;
        let backend = FileBackend::new(Arc::clone(&file), options.sync_enabled);
        let failure = backend.failure();
        let database = builder(options.cache_bytes, true)
            .create_with_backend(backend)
            .map_err(|error| write_error(path, &failure, error))?;
        check_layout(path, &database)?;
        Ok(Self {
            database,
            failure,
            file,
        })
    }
}

/// Opens a file for reading without modifying it. If `check_integrity` is true, its integrity is verified
/// first.
pub fn open_overlay(
    disk: &dyn Disk,
    path: &Path,
    cache_bytes: usize,
    check_integrity: bool,
) -> Result<Database> {
    overlay_from_file(
        disk.open_read_only(path).with_path(path)?,
        path,
        cache_bytes,
        check_integrity,
    )
}

/// Like `open_overlay`, for a file that is already open. Needs no new file descriptor.
pub fn overlay_from_file(
    file: Arc<dyn DiskFile>,
    path: &Path,
    cache_bytes: usize,
    check_integrity: bool,
) -> Result<Database> {
    check_not_empty(path, &*file)?;
    let database = builder(cache_bytes, check_integrity)
        .create_with_backend(OverlayBackend::new(file).with_path(path)?)
        .map_err(|error| redb_error(path, error))?;
    check_layout(path, &database)?;
    Ok(database)
}

fn builder(cache_bytes: usize, check_integrity: bool) -> Builder {
    let mut builder = Builder::new();
    builder
        .set_cache_size(cache_bytes)
        .set_check_integrity_on_open(check_integrity);
    builder
}

/// Reports a file that is shorter than one redb page as damaged. redb would see it as empty, and silently
/// initialize it as a new database.
fn check_not_empty(path: &Path, file: &dyn DiskFile) -> Result<()> {
    match database_len(file).with_path(path)? {
        0 => Err(damaged(path, "the file is empty or truncated")),
        _ => Ok(()),
    }
}

fn check_layout(path: &Path, database: &Database) -> Result<()> {
    let read_version = || -> Result<Option<u32>, redb::Error> {
        let transaction = database.begin_read()?;
        let state = match transaction.open_table(STATE) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            state => state?,
        };
        let entry = redb::ReadableTable::get(&state, LAYOUT_KEY)?;
        Ok(entry
            .and_then(|entry| entry.value().try_into().ok())
            .map(u32::from_le_bytes))
    };
    match read_version().map_err(|error| redb_error(path, error))? {
        Some(LAYOUT_VERSION) => Ok(()),
        Some(version) => Err(unknown_version(path.display(), version, LAYOUT_VERSION)),
        None => Err(damaged(path, "the file has no format version")),
    }
}

/// Converts a redb error on a writable file. If `failure` holds an I/O failure of the file, that is reported
/// instead of `error`.
///
/// The result is always marked as definite, which claims that nothing was stored. But a commit that fails
/// may have taken effect anyway. So after a failed commit, the caller must check that claim before it passes
/// the error on.
pub fn write_error(
    path: &Path,
    failure: &FailureCell,
    error: impl Into<redb::Error>,
) -> StoreError {
    let location = path.display();
    definite(match failure.get() {
        Some(Failure::Full(detail)) => StoreErrorCause::Full(format!("{location}: {detail}")),
        Some(Failure::Sync(detail)) => {
            StoreErrorCause::Fatal(format!("{location}: a sync failed: {detail}"))
        }
        Some(Failure::Other(detail)) => StoreErrorCause::Io(format!("{location}: {detail}")),
        None => return redb_error(path, error),
    })
}

/// Converts a redb error on the file at `path`.
pub fn redb_error(path: &Path, error: impl Into<redb::Error>) -> StoreError {
    match error.into() {
        redb::Error::Corrupted(detail) => damaged(path, detail),
        // redb claims that the file has one of its older formats. The data directory's version was already
        // checked, and no build with that version wrote such files, so the file must be damaged.
        error @ redb::Error::UpgradeRequired(_) => damaged(path, error),
        redb::Error::Io(error) => match error.kind() {
            std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof => {
                damaged(path, error)
            }
            _ => io_error(path, &error),
        },
        error => definite(StoreErrorCause::Io(format!("{}: {error}", path.display()))),
    }
}
