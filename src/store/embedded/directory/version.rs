//! The file `format`, and the version of the directory that it gives.

use std::io;
use std::path::Path;

use super::{BACKUP_MARKER_FILE, DataDirectory, FORMAT_FILE, HUBS_DIRECTORY, REPAIR_ADVICE};
use crate::no_links;
use crate::store::embedded::disk::{Disk, write_atomically};
use crate::store::embedded::errors::{damaged, io_error};
use crate::store::embedded::format::{Format, HubSizes};
use crate::store::error::{Result, definite, unknown_version};
use crate::store::{StoreErrorCause, old_formats, steps};

/// The data directory version that this build writes. It describes the layout of the files. Records and checkpoints have
/// separate format versions.
pub const DIRECTORY_VERSION: u64 = 13;

/// The oldest version that this build reads. It has the same layout, but its hubs need an `Upgraded` record.
const OLD_DIRECTORY_VERSION: u64 = 12;

impl DataDirectory {
    /// Makes an older build refuse the directory. Only a gateway does this, so that a command which fails changes nothing.
    pub fn raise_version(&self) -> Result<()> {
        if let Some(format) = read_format(&self.path)
            && format.version < DIRECTORY_VERSION
        {
            write_format(&*self.disk, &self.path, format.hubs)?;
            steps::reach();
        }
        Ok(())
    }

    /// Checks the version in the `format` file. If the file is missing, it is created if `may_create` is true
    /// and the directory is new, meaning that it has no `hubs/`. Fails if the directory is an unfinished
    /// backup, or a copy of a backup without that file.
    pub(super) fn check_format(&self, may_create: bool) -> Result<()> {
        let path = self.path.join(FORMAT_FILE);
        if !path.exists() && self.path.join(BACKUP_MARKER_FILE).exists() {
            return Err(definite(StoreErrorCause::IncompleteBackup(
                self.path.display().to_string(),
            )));
        }
        match no_links::read(&self.path, &path).map(|bytes| Format::parse(&bytes)) {
            Ok(Some(format)) => check_version(&path, &format),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&path, &error)),
            // This is not reported as damage, because a repair could not tell which hubs are missing.
            Ok(None) | Err(_) if self.is_unused_backup() => Err(definite(
                StoreErrorCause::IncompleteCopy(self.path.display().to_string()),
            )),
            Ok(None) => Err(damaged(
                &path,
                format!("no format version. {REPAIR_ADVICE}"),
            )),
            Err(_) if may_create && !self.path.join(HUBS_DIRECTORY).exists() => {
                write_format(&*self.disk, &self.path, HubSizes::new())
            }
            Err(_) => Err(damaged(
                &path,
                format!("the file is missing. {REPAIR_ADVICE}"),
            )),
        }
    }
}

/// Checks that `directory` is not a data directory of a version that this build can't read. It takes no lock and creates no file.
///
/// # Errors
/// Fails with `UnknownVersion` if it is. A directory that is missing or damaged passes.
pub fn check_directory_version(directory: &Path) -> Result<()> {
    match read_format(directory) {
        Some(format) => check_version(&directory.join(FORMAT_FILE), &format),
        None => Ok(()),
    }
}

fn check_version(path: &Path, format: &Format) -> Result<()> {
    let version = format.version;
    if (OLD_DIRECTORY_VERSION..=DIRECTORY_VERSION).contains(&version) {
        return Ok(());
    }
    let error = unknown_version(path.display(), version, DIRECTORY_VERSION);
    Err(error.readable_by(old_formats::directory_reader(version)))
}

/// Returns `None` if `format` is missing or damaged, which `check_format` reports.
pub(super) fn read_format(directory: &Path) -> Option<Format> {
    Format::parse(&no_links::read(directory, &directory.join(FORMAT_FILE)).ok()?)
}

pub(super) fn write_format(disk: &dyn Disk, directory: &Path, hubs: HubSizes) -> Result<()> {
    let version = DIRECTORY_VERSION;
    let text = Format { version, hubs }.to_string();
    write_atomically(disk, &directory.join(FORMAT_FILE), text.as_bytes())
}
