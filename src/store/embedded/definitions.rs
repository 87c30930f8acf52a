//! A hub's file `definitions`: a second copy of the entries of `meta` that have its rules, subscriptions and revocations.
//! Once their records are trimmed, a hub that loses `meta` could not be repaired without it. Only a repair reads it.
//!
//! It has the format of `meta`, and is replaced as a whole, so it keeps nothing that the hub has dropped. It is written
//! after `meta`. If it is large, new revocations wait for the next checkpoint, trim or start, which also replace a copy that is
//! damaged or missing. So the log has the records that the copy lacks, also after a crash between the two writes.

use std::path::Path;

use super::disk::Disk;
use super::errors::IoResultExt;
use super::findings::Findings;
use super::meta::{Snapshot, StoredMeta};
use super::space::{Priority, SpaceTracker};
use crate::store::error::Result;

/// The file's name in its hub's directory.
pub const DEFINITIONS_FILE: &str = "definitions";
/// The start of the keys of the definitions, and of their pages of revocations.
pub const KEY_PREFIX: &str = "definitions";
/// The most bytes of entries that are copied after each revocation. Without this limit, the cost of one would grow
/// with their number.
pub const PROMPT_COPY_BYTES_MAX: u64 = 64 * 1024;

/// Reads the copy in a hub's directory. Returns `None` if there is none, and fails if any of it is damaged.
pub fn read_copy(disk: &dyn Disk, directory: &Path) -> Result<Option<StoredMeta>> {
    let path = directory.join(DEFINITIONS_FILE);
    if !path.try_exists().with_path(&path)? {
        return Ok(None);
    }
    let copy = StoredMeta::read_file(disk, &path)?;
    match copy.damage {
        Some(damage) => Err(damage),
        None => Ok(Some(copy)),
    }
}

/// Gives a hub that is not open a copy of the definitions in its `meta`.
pub fn write_copy(disk: &dyn Disk, directory: &Path) -> Result<()> {
    let definitions = StoredMeta::read(disk, directory)?.snapshot(KEY_PREFIX);
    replace_copy(disk, directory, &definitions)
}

/// Makes the copy match `definitions`, unless it does. Damage to either is added to `findings`.
///
/// A hub works without its copy, so only a fatal error is returned. After any other, the copy is removed: a repair that
/// trusted an outdated one would undo revocations.
pub fn update_copy(
    disk: &dyn Disk,
    directory: &Path,
    definitions: &Snapshot,
    space: &SpaceTracker,
    findings: &Findings,
) -> Result<()> {
    match read_copy(disk, directory) {
        Ok(Some(copy)) if copy.version().digest == definitions.digest() => return Ok(()),
        Err(error) if error.is_damaged() => findings.add(error),
        Ok(_) | Err(_) => {}
    }
    let write = || {
        let _claim = space.claim(Priority::Checkpoint, definitions.entry_bytes())?;
        replace_copy(disk, directory, definitions)
    };
    if definitions.entry_bytes() > 0 {
        match write() {
            Ok(()) => return Ok(()),
            Err(error) if error.is_fatal() => return Err(error),
            Err(error) if error.is_damaged() => findings.add(error),
            Err(error) => tracing::warn!(
                %error,
                "the second copy of a hub's subscriptions could not be written. The next checkpoint tries again"
            ),
        }
    }
    if let Err(error) = remove_copy(disk, directory) {
        tracing::warn!(%error, "an outdated copy of a hub's subscriptions could not be removed");
    }
    Ok(())
}

/// Removes the copy durably, if there is one.
pub fn remove_copy(disk: &dyn Disk, directory: &Path) -> Result<()> {
    let path = directory.join(DEFINITIONS_FILE);
    if !path.try_exists().with_path(&path)? {
        return Ok(());
    }
    disk.remove(&path).with_path(&path)?;
    disk.sync_directory(directory).with_path(directory)
}

fn replace_copy(disk: &dyn Disk, directory: &Path, definitions: &Snapshot) -> Result<()> {
    if definitions.entry_bytes() == 0 {
        return remove_copy(disk, directory);
    }
    definitions.copy_to(disk, &directory.join(DEFINITIONS_FILE))
}
