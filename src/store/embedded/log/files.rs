//! Opens the files of a hub's log, checks that they fit together, and discards them on request or if a reboot
//! may have lost unsynced writes.

use std::sync::Arc;

use oncewire_protocol::log::Offset;
use oncewire_protocol::wire::HubName;

use super::high_water::{HighWaterMark, HighWaterWriter, LogState, history_lost};
use crate::store::embedded::directory::{DataDirectory, segment_bases};
use crate::store::embedded::disk::{Disk, with_cached_directory};
use crate::store::embedded::errors::{IoResultExt, damaged};
use crate::store::embedded::meta::{META_FILE, Meta};
use crate::store::embedded::pages::PageFiles;
use crate::store::embedded::segments::{SegmentList, segment};
use crate::store::error::Result;

/// A fake kernel boot id, stored while a log is being discarded. It makes the log appear to have unsynced
/// writes from before a reboot, so if the discarding is interrupted, the next start discards the log again.
const DISCARDED_KERNEL_BOOT_ID: &str = "abandoned";

/// The open files of a hub's log. Clones refer to the same files.
#[derive(Clone)]
pub struct LogFiles {
    /// The segment files, which hold the records.
    pub segments: Arc<SegmentList>,
    /// The database `meta.redb`, which holds the epoch, the checkpoints, and flags such as whether the log is
    /// a backup.
    pub meta: Arc<Meta>,
    pub high_water: Arc<HighWaterWriter>,
    pub pages: Arc<PageFiles>,
}

impl LogFiles {
    /// Opens or creates a hub's files. Also returns the log's end offset. `sync_enabled` is true if each
    /// commit is to be synced to disk. `kernel_boot_id` identifies the current run of the machine, if the
    /// system has such an id.
    ///
    /// If the log has unsynced writes from an earlier run of the machine, they may be lost. The whole log is
    /// then discarded, and the hub starts empty.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the files are damaged, missing or behind the high-water mark. As an
    /// exception, a restored backup need not match the high-water mark.
    pub fn open(
        directory: &DataDirectory,
        hub: &HubName,
        sync_enabled: bool,
        kernel_boot_id: Option<String>,
    ) -> Result<(Self, Offset)> {
        let path = &directory.create_hub(hub)?;
        directory.remove_temp_files(path)?;
        let disk = with_cached_directory(Arc::clone(directory.disk()), path).with_path(path)?;
        let meta_path = path.join(META_FILE);
        if !meta_path.exists() && !segment_bases(path)?.is_empty() {
            // A new `meta.redb` would put the existing records under a different epoch.
            return Err(damaged(
                &meta_path,
                "the file is missing, but segments exist",
            ));
        }
        if !meta_path.exists() && directory.high_water_path(hub).exists() {
            return Err(history_lost(
                directory,
                hub,
                "all files of the hub are missing",
            ));
        }
        let mut meta = Meta::open(Arc::clone(&disk), path)?;
        let unsynced_kernel_boot = meta.read(|contents| contents.unsynced_kernel_boot())?;
        let is_lost = unsynced_kernel_boot.is_some() && unsynced_kernel_boot != kernel_boot_id;
        if is_lost {
            tracing::warn!(hub = %path.display(), "the log has unsynced writes from before a reboot: the hub starts empty");
            meta = reset_hub(directory, Arc::clone(&disk), hub)?;
        }
        let bases = segment_bases(path)?;
        let has_segments = meta.read(|contents| contents.has_segments())?;
        if bases.is_empty() && has_segments {
            return Err(damaged(path, "all segments of the log are missing"));
        }
        if !sync_enabled && unsynced_kernel_boot != kernel_boot_id {
            // Store the kernel boot id before opening the segments, because opening may already write to
            // them.
            meta.set_unsynced_kernel_boot(kernel_boot_id.as_deref())?;
        }
        let (segments, end) = SegmentList::open(disk, path.to_owned(), bases, sync_enabled)?;
        let mut mark = HighWaterMark::read(directory, hub)?;
        let state = LogState {
            epoch: meta.epoch(),
            end,
            checksum_at: |offset| segments.checksum_at(offset),
        };
        if let Some(Err(error)) = mark.map(|mark| mark.check(directory, hub, state)) {
            if !meta.read(|contents| contents.is_backup())? {
                return Err(error);
            }
            // A restored backup is usually older than the log that it replaces, whose mark may still be here.
            // Ignoring that mark is safe, because a restored hub ends its sessions and begins a new epoch
            // anyway.
            tracing::warn!(%hub, "the hub was restored to an earlier state: ending its sessions");
            mark = None;
        }
        let high_water = Arc::new(HighWaterWriter::open(
            directory,
            hub,
            mark,
            meta.epoch(),
            end,
        ));
        if !has_segments {
            meta.set_has_segments()?;
        }
        if sync_enabled && unsynced_kernel_boot.is_some() && !is_lost {
            segments.sync_all()?;
            meta.set_unsynced_kernel_boot(None)?;
        }
        let pages = Arc::new(directory.pages(hub));
        if let Err(error) = pages.remove_temp_files() {
            // Only subscriptions need pages, so the hub starts anyway.
            tracing::warn!(%error, "unfinished pages could not be removed");
        }
        Ok((
            Self {
                segments: Arc::new(segments),
                meta: Arc::new(meta),
                high_water,
                pages,
            },
            end,
        ))
    }
}

/// Flags a hub's log as a backup, so that its next start begins a new epoch and ends the sessions.
pub fn flag_as_backup(directory: &DataDirectory, hub: &HubName) -> Result<()> {
    let meta = Meta::open(Arc::clone(directory.disk()), &directory.create_hub(hub)?)?;
    meta.set_backup_flag()?;
    meta.close();
    Ok(())
}

/// Discards a hub's log, checkpoints and pages, even if they are damaged, and starts a new epoch. If
/// interrupted, either nothing has changed or the next start finishes the job.
pub fn discard_hub(directory: &DataDirectory, hub: &HubName) -> Result<()> {
    let disk = Arc::clone(directory.disk());
    let path = &directory.create_hub(hub)?;
    // Mark the log as being discarded, so that it is not served after an interruption. If `meta.redb` cannot
    // be opened, the hub cannot be served anyway.
    if let Ok(meta) = Meta::open(Arc::clone(&disk), path) {
        meta.set_unsynced_kernel_boot(Some(DISCARDED_KERNEL_BOOT_ID))?;
        meta.close();
    }
    reset_hub(directory, disk, hub)?;
    Ok(())
}

/// Deletes a hub's high-water mark, pages and segments, and creates a new `meta.redb`.
///
/// Before the call, the old `meta.redb` must be unreadable, or show unsynced writes from another kernel boot.
/// Otherwise, if the reset is interrupted, the next start would take the remains for an intact log.
fn reset_hub(directory: &DataDirectory, disk: Arc<dyn Disk>, hub: &HubName) -> Result<Meta> {
    directory.remove_high_water_mark(hub)?;
    directory.pages(hub).remove_all()?;
    let path = &directory.hub_path(hub);
    for base in segment_bases(path)? {
        let segment = segment::path(path, base);
        disk.remove(&segment).with_path(&segment)?;
    }
    disk.sync_directory(path).with_path(path)?;
    Meta::create(disk, path)
}
