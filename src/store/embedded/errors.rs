//! Constructors for the errors of the embedded store.

use std::io;
use std::path::Path;

use crate::store::error::{Result, definite, in_doubt};
use crate::store::{StoreError, StoreErrorCause};

/// Returns the error for corrupt or missing data at `path`.
pub fn damaged(path: &Path, detail: impl ToString) -> StoreError {
    definite(StoreErrorCause::Damaged {
        location: path.display().to_string(),
        detail: detail.to_string(),
    })
}

/// Returns the error for a failure that left the stored state unknown, after which the process must exit.
pub fn fatal(detail: impl ToString) -> StoreError {
    in_doubt(definite(StoreErrorCause::Fatal(detail.to_string())))
}

/// Converts an I/O error on `path`. The result is a definite failure: it reports that nothing was stored.
pub fn io_error(path: &Path, error: &io::Error) -> StoreError {
    let text = format!("{}: {error}", path.display());
    definite(match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            StoreErrorCause::ReadOnly(path.display().to_string())
        }
        _ if is_full(error) => StoreErrorCause::Full(text),
        _ => StoreErrorCause::Io(text),
    })
}

/// Returns true if the error is a full disk, an exceeded quota or a file size limit.
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Extends `io::Result` with a conversion to the store's `Result`.
pub trait IoResultExt<T> {
    /// Converts the error with [`io_error`], so that it names `path`.
    fn with_path(self, path: &Path) -> Result<T>;
}

impl<T> IoResultExt<T> for io::Result<T> {
    fn with_path(self, path: &Path) -> Result<T> {
        self.map_err(|error| io_error(path, &error))
    }
}
