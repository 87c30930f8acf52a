//! Creates and opens a hub's redb files, and converts redb's errors to store errors.

use std::path::Path;
use std::sync::Arc;

use oncewire_protocol::log::FailureCertainty;
use redb::{Builder, Database, ReadableDatabase as _, TableDefinition, TableError};

use super::backend::{Failure, FailureCell, FileBackend, OverlayBackend, database_len};
use super::{Disk, DiskFile, io_cause, persist_temp_file, temp_path};
use crate::store::{StoreError, StoreErrorCause};

/// The version of the files' layout that this build writes and reads.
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

impl RedbFile {
    /// Creates a file atomically: writes it under a temporary name, populates it with `fill`, and renames it.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl Fn(&redb::WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<Self, StoreError> {
        Self::create_with(disk, path, options, fill, |_| Ok(()))
    }

    /// Like `create`, but also compacts the file, because redb grows files in large steps.
    pub fn create_compact(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl Fn(&redb::WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<Self, StoreError> {
        Self::create_with(disk, path, options, fill, |database| {
            database.compact()?;
            Ok(())
        })
    }

    fn create_with(
        disk: &dyn Disk,
        path: &Path,
        options: OpenOptions,
        fill: impl Fn(&redb::WriteTransaction) -> Result<(), redb::Error>,
        finish: impl Fn(&mut Database) -> Result<(), redb::Error>,
    ) -> Result<Self, StoreError> {
        let temp = temp_path(path);
        let create = || {
            let file = disk.create(&temp).map_err(|error| io_cause(&temp, &error))?;
            let backend = FileBackend::new(Arc::clone(&file), options.sync_enabled);
            let failure = backend.failure();
            let initialize = || -> Result<Database, redb::Error> {
                let mut database = builder(options.cache_bytes).create_with_backend(backend)?;
                let transaction = database.begin_write()?;
                transaction.open_table(STATE)?.insert(LAYOUT_KEY, &LAYOUT_VERSION.to_le_bytes()[..])?;
                fill(&transaction)?;
                transaction.commit()?;
                finish(&mut database)?;
                Ok(database)
            };
            let database = initialize().map_err(|error| redb_cause(&temp, &failure, error))?;
            persist_temp_file(disk, path)?;
            Ok(Self { database, failure, file })
        };
        create().map_err(|cause| {
            let _ = disk.remove(&temp);
            StoreError { certainty: FailureCertainty::Definite, cause }
        })
    }

    /// Opens an existing file for writing, after verifying its integrity.
    pub fn open(disk: &dyn Disk, path: &Path, options: OpenOptions) -> Result<Self, StoreError> {
        let open = || {
            let file = disk.open(path).map_err(|error| io_cause(path, &error))?;
            check_not_empty(path, &*file)?;
            let backend = FileBackend::new(Arc::clone(&file), options.sync_enabled);
            let failure = backend.failure();
            let database = builder(options.cache_bytes)
                .set_check_integrity_on_open(true)
                .create_with_backend(backend)
                .map_err(|error| redb_cause(path, &failure, error))?;
            check_layout(path, &database)?;
            Ok(Self { database, failure, file })
        };
        open().map_err(definite)
    }

    /// Converts a redb error from this file to a store error cause.
    pub fn cause(&self, path: &Path, error: impl Into<redb::Error>) -> StoreErrorCause {
        redb_cause(path, &self.failure, error)
    }
}

/// Opens a file for reading without modifying it. If `check_integrity` is true, its integrity is verified first.
pub fn open_overlay(
    disk: &dyn Disk,
    path: &Path,
    cache_bytes: usize,
    check_integrity: bool,
) -> Result<Database, StoreError> {
    let file = disk.open_read_only(path).map_err(|error| definite(io_cause(path, &error)))?;
    overlay_from_file(file, path, cache_bytes, check_integrity)
}

/// Like `open_overlay`, for a file that is already open. Needs no new file descriptor.
pub fn overlay_from_file(
    file: Arc<dyn DiskFile>,
    path: &Path,
    cache_bytes: usize,
    check_integrity: bool,
) -> Result<Database, StoreError> {
    let open = || {
        check_not_empty(path, &*file)?;
        let backend = OverlayBackend::new(Arc::clone(&file)).map_err(|error| io_cause(path, &error))?;
        let database = builder(cache_bytes)
            .set_check_integrity_on_open(check_integrity)
            .create_with_backend(backend)
            .map_err(|error| redb_cause(path, &FailureCell::default(), error))?;
        check_layout(path, &database)?;
        Ok(database)
    };
    open().map_err(definite)
}

fn builder(cache_bytes: usize) -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(cache_bytes);
    builder
}

/// Reports an empty file as damaged. redb would silently initialize it as a new database.
fn check_not_empty(path: &Path, file: &dyn DiskFile) -> Result<(), StoreErrorCause> {
    match database_len(file) {
        Ok(0) => Err(damaged(path, "the file is empty or truncated")),
        Ok(_) => Ok(()),
        Err(error) => Err(io_cause(path, &error)),
    }
}

fn check_layout(path: &Path, database: &Database) -> Result<(), StoreErrorCause> {
    let read = || -> Result<Option<Vec<u8>>, redb::Error> {
        let transaction = database.begin_read()?;
        let state = match transaction.open_table(STATE) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            state => state?,
        };
        Ok(redb::ReadableTable::get(&state, LAYOUT_KEY)?.map(|value| value.value().to_vec()))
    };
    let encoded_version = read().map_err(|error| redb_cause(path, &FailureCell::default(), error))?;
    match encoded_version.as_deref().map(<[u8; 4]>::try_from) {
        Some(Ok(version)) if u32::from_le_bytes(version) == LAYOUT_VERSION => Ok(()),
        Some(Ok(version)) => Err(StoreErrorCause::UnknownVersion {
            location: path.display().to_string(),
            stored_version: u32::from_le_bytes(version).into(),
            supported_version: LAYOUT_VERSION.into(),
        }),
        _ => Err(damaged(path, "the file does not say its format version")),
    }
}

/// Returns an error for an operation that definitely had no effect.
pub fn definite(cause: StoreErrorCause) -> StoreError {
    StoreError { certainty: FailureCertainty::Definite, cause }
}

/// Returns the error cause for corrupt or missing data at `path`.
pub fn damaged(path: &Path, detail: impl ToString) -> StoreErrorCause {
    StoreErrorCause::Damaged { location: path.display().to_string(), detail: detail.to_string() }
}

/// Converts a redb error to a store error cause. A recorded I/O failure takes precedence over the error.
pub fn redb_cause(path: &Path, failure: &FailureCell, error: impl Into<redb::Error>) -> StoreErrorCause {
    let with_path = |detail: &str| format!("{}: {detail}", path.display());
    match failure.get() {
        Some(Failure::Full(detail)) => return StoreErrorCause::Full(with_path(&detail)),
        Some(Failure::Sync(detail)) => {
            return StoreErrorCause::Fatal(with_path(&format!("a sync failed: {detail}")));
        }
        Some(Failure::Other(detail)) => return StoreErrorCause::Io(with_path(&detail)),
        None => {}
    }
    match error.into() {
        redb::Error::Corrupted(detail) => damaged(path, detail),
        // No data directory of this version was ever written with an older redb format.
        error @ redb::Error::UpgradeRequired(_) => damaged(path, error),
        redb::Error::Io(error) => match error.kind() {
            std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof => damaged(path, error),
            _ => io_cause(path, &error),
        },
        error => StoreErrorCause::Io(with_path(&error.to_string())),
    }
}
