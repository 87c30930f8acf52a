//! The lock that keeps other processes out of a data directory.

use std::fs::{File, TryLockError};
use std::path::Path;

use crate::store::StoreErrorCause;
use crate::store::embedded::errors::{IoResultExt, io_error};
use crate::store::error::{Result, definite};

/// Takes the exclusive lock on `directory` and on `file`, its lock file, without waiting. Returns the locked files.
///
/// The directory's lock holds even if somebody deletes the file, but not every file system can lock a directory.
pub(super) fn lock(directory: &Path, file: Option<File>) -> Result<Vec<File>> {
    let in_use = || definite(StoreErrorCause::Locked(directory.display().to_string()));
    let mut locks = Vec::new();
    if let Some(file) = file {
        match file.try_lock() {
            Ok(()) => locks.push(file),
            Err(TryLockError::WouldBlock) => return Err(in_use()),
            Err(TryLockError::Error(error)) => return Err(io_error(directory, &error)),
        }
    }
    let opened = File::open(directory).with_path(directory)?;
    match opened.try_lock() {
        Ok(()) => locks.push(opened),
        Err(TryLockError::WouldBlock) => return Err(in_use()),
        Err(TryLockError::Error(_)) => {}
    }
    Ok(locks)
}
