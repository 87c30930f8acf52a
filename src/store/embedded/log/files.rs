//! The files of a hub's log. Recovers them after a crash, and discards them on request or if a reboot may have lost
//! unsynced writes. `stored_log.rs` checks that they fit together.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use oncewire_core::hub::PAGE_OVERHEAD_BYTES;
use oncewire_core::log::{CheckpointKey, LogEpoch, Offset, PageId, Time};
use oncewire_protocol::wire::HubName;

use super::emptied::EmptiedHub;
use super::high_water::{EMPTY_SEGMENT, HighWaterMark, HighWaterWriter};
use super::stored_log::{StoredLog, check_has_meta};
use crate::store::CheckpointChange;
use crate::store::embedded::definitions;
use crate::store::embedded::directory::{DataDirectory, segment_bases};
use crate::store::embedded::disk::{Disk, sync_file, with_cached_directory};
use crate::store::embedded::errors::IoResultExt;
use crate::store::embedded::findings::Findings;
use crate::store::embedded::meta::{META_FILE, Meta, State, StoredMeta, WriteCache};
use crate::store::embedded::pages::PageFiles;
use crate::store::embedded::segments::{self, ActiveSegment, SegmentList};
use crate::store::embedded::space::{Priority, SpaceTracker};
use crate::store::error::{Result, in_doubt};

/// Options for opening a log's files.
pub struct FileOptions {
    /// True if appends are synced to disk, false if they are only handed to the operating system.
    pub sync_enabled: bool,
    /// This run of the machine, and the journal. A boot id is required unless `sync_enabled` is true.
    pub cache: WriteCache,
    /// See [`Meta::compact_if_due`].
    pub compaction_slack_bytes: u64,
    pub space: Arc<SpaceTracker>,
}

/// The open files of a hub's log.
pub struct LogFiles {
    pub segments: Arc<SegmentList>,
    pub meta: Arc<Meta>,
    pub high_water: HighWaterWriter,
    pub pages: Arc<PageFiles>,
    /// The damage that has been found in the segments, in `meta` and in `definitions`.
    pub findings: Findings,
    pub space: Arc<SpaceTracker>,
    /// See [`FileOptions::sync_enabled`].
    pub sync_enabled: bool,
    /// True if `meta` says that the journal may have records of this log.
    pub may_use_journal: bool,
    compaction_slack_bytes: u64,
    disk: Arc<dyn Disk>,
    /// The hub's directory.
    path: PathBuf,
}

impl LogFiles {
    /// Opens or creates a hub's files, and cuts off torn tails. Also returns the active segment.
    ///
    /// # Errors
    /// Fails on an I/O error, and like [`StoredLog::read`].
    pub fn open(
        directory: &DataDirectory,
        hub: &HubName,
        options: &FileOptions,
    ) -> Result<(Self, ActiveSegment)> {
        let path = &directory.create_hub(hub)?;
        directory.remove_temp_files(path)?;
        let disk = with_cached_directory(Arc::clone(directory.disk()), path).with_path(path)?;
        check_has_meta(directory, hub)?;
        create_meta_if_missing(&*disk, path)?;
        // A killed process may have renamed a file without syncing the directory.
        disk.sync_directory(path).with_path(path)?;
        let stored = loop {
            if let Some(log) = StoredLog::read(directory, Arc::clone(&disk), hub, &options.cache)? {
                break log;
            }
            let emptied = EmptiedHub::read(&*disk, path)?.unwrap_or_default();
            tracing::warn!(
                hub = %path.display(),
                "the log has unsynced writes from before a reboot: the hub starts empty, with the rules, subscriptions \
                 and revocations that were last saved"
            );
            reset_hub(directory, hub, &emptied)?;
        };
        let StoredLog {
            meta,
            segments,
            last,
            end,
        } = stored;
        let findings = segments.findings.clone();
        let meta = Meta::resume(
            Arc::clone(&disk),
            path,
            meta,
            &options.space,
            findings.clone(),
        )?;
        let active = match last.base {
            Some(base) if last.scan.damage.is_empty() => {
                ActiveSegment::resume(&segments, base, last.last_batch.as_ref())?
            }
            Some(base) => {
                sync_file(&*disk, &segments::path(path, base))?;
                ActiveSegment::create(&segments, end)?
            }
            None => ActiveSegment::create(&segments, end)?,
        };
        let may_use_journal = announce_writes(&meta, &segments, options)?;
        let mark = HighWaterMark {
            epoch: Some(meta.epoch()),
            end: active.end(),
            last_batch_checksum: match &last.last_batch {
                Some(batch) if active.base < end => batch.checksum(),
                Some(_) | None => EMPTY_SEGMENT,
            },
            meta: meta.version(),
            first: segments.first(),
        };
        let pages = Arc::new(directory.pages(hub));
        if let Err(error) = pages.remove_temp_files() {
            // Only subscriptions need pages, so the hub starts anyway.
            tracing::warn!(%error, "unfinished pages could not be removed");
        }
        let files = Self {
            segments,
            meta: Arc::new(meta),
            high_water: HighWaterWriter::open(directory, hub, mark),
            pages,
            findings,
            space: Arc::clone(&options.space),
            sync_enabled: options.sync_enabled,
            may_use_journal,
            compaction_slack_bytes: options.compaction_slack_bytes,
            disk,
            path: path.clone(),
        };
        // Each start and stop adds to `meta`, even in a hub that never writes a checkpoint.
        files.compact_meta()?;
        files.copy_definitions()?;
        Ok((files, active))
    }

    /// Reserves disk space for the changes, and applies them atomically. Whether a nearly full disk still
    /// accepts them depends on their `Priority`, which is, from lowest to highest:
    ///
    /// * `MessageCopy` if any change saves a copy of an unacknowledged message (R13).
    /// * Otherwise `Checkpoint` if any change saves an entry.
    /// * `Essential`, which is never refused, if they only delete entries.
    ///
    /// The second copy of the definitions is updated with each hub part, and with the definitions unless that can wait.
    pub fn apply_changes(&self, changes: &[CheckpointChange]) -> Result<()> {
        let mut priority = Priority::Essential;
        let mut total_bytes = 0;
        let mut defined_end = 0;
        let mut has_hub_part = false;
        for change in changes {
            if let CheckpointChange::Save {
                key,
                bytes,
                covered_offset,
            } = change
            {
                let part = CheckpointKey::parse(key);
                if part == Some(CheckpointKey::Definitions) {
                    defined_end = covered_offset.0.saturating_add(1);
                }
                has_hub_part |= part == Some(CheckpointKey::Hub);
                priority = match part {
                    Some(CheckpointKey::Message(_)) => Priority::MessageCopy,
                    _ => priority.min(Priority::Checkpoint),
                };
                total_bytes += (key.len() + bytes.len()) as u64;
            }
        }
        // Only a change to the rules or the subscriptions raises that offset.
        let is_redefined = defined_end > self.meta.version().defined_end;
        let outcome = self.space.claim(priority, total_bytes).and_then(|_claim| {
            let update = |state: &mut State| state.defined_end = state.defined_end.max(defined_end);
            let outcome = self.meta.write(update, changes);
            outcome.inspect_err(|error| self.space.record_write_failure(error))
        });
        match &outcome {
            Ok(()) => self.high_water.advance_meta(self.meta.version()),
            Err(error) if error.is_fatal() => return outcome,
            // A compaction may free the space that the next attempt needs.
            Err(_) => {}
        }
        self.compact_meta().map_err(in_doubt)?;
        outcome?;
        let has_definitions = defined_end > 0;
        if has_hub_part || is_redefined || (has_definitions && self.has_small_definitions()) {
            self.copy_definitions().map_err(in_doubt)?;
        }
        Ok(())
    }

    fn has_small_definitions(&self) -> bool {
        let entries = self.meta.snapshot(definitions::KEY_PREFIX);
        entries.is_ok_and(|entries| entries.entry_bytes() <= definitions::PROMPT_COPY_BYTES_MAX)
    }

    fn copy_definitions(&self) -> Result<()> {
        let entries = self.meta.snapshot(definitions::KEY_PREFIX)?;
        definitions::update_copy(
            &*self.disk,
            &self.path,
            &entries,
            &self.space,
            &self.findings,
        )
    }

    /// Removes the sealed segments that lie entirely before `before`, unless a backup is running.
    pub fn trim(&self, before: Offset) -> Result<()> {
        // The segments may have revocations that the copy lacks.
        self.copy_definitions()?;
        self.segments
            .trim(before, |first| self.high_water.trim(first))
    }

    fn compact_meta(&self) -> Result<()> {
        self.meta
            .compact_if_due(&self.space, self.compaction_slack_bytes)
    }

    /// Reserves disk space for all the pages, and writes them.
    pub fn write_pages(&self, pages: &[(PageId, Bytes)]) -> Result<()> {
        let mut total_bytes = 0;
        for (_, bytes) in pages {
            total_bytes += bytes.len() as u64 + PAGE_OVERHEAD_BYTES;
        }
        let _claim = self.space.claim(Priority::Page, total_bytes)?;
        let outcome = self.pages.write(pages);
        if let Err(error) = &outcome {
            self.space.record_write_failure(error);
        }
        outcome.map_err(in_doubt)
    }

    /// Starts a new epoch, and clears the backup flag.
    pub fn start_epoch(&self) -> Result<()> {
        let epoch = rand::random();
        let update = |state: &mut State| {
            state.epoch = epoch;
            state.is_backup = false;
        };
        self.high_water.change_epoch(|| {
            self.meta.write(update, &[])?;
            Ok(LogEpoch(epoch))
        })
    }

    /// Stores that the log ends at `end`, and has no unsynced writes. The active segment must be closed.
    pub fn mark_synced(&self, end: Offset, empty_since: Option<Time>) -> Result<()> {
        if !self.sync_enabled {
            self.segments.sync_all()?;
        }
        let update = |state: &mut State| {
            if empty_since.is_some() || state.synced_end != Some(end.0) {
                state.empty_since = empty_since.map(|time| time.0);
            }
            state.synced_end = Some(end.0);
            state.unsynced = None;
        };
        match self.meta.write(update, &[]) {
            // At worst, an empty hub is retained for longer.
            Err(error) if self.sync_enabled && !error.is_fatal() => {
                tracing::warn!(%error, "the state of a closed hub could not be stored");
                Ok(())
            }
            Err(error) => Err(error),
            Ok(()) => {
                self.high_water.advance_meta(self.meta.version());
                Ok(())
            }
        }
    }
}

/// Stores in `meta` that the log has a segment, and where its unsynced writes will be. Returns true if that is
/// the journal.
fn announce_writes(meta: &Meta, segments: &SegmentList, options: &FileOptions) -> Result<bool> {
    let mut cache = options.cache.clone();
    let was_os = matches!(meta.state().unsynced, Some(old) if old.journal_id.is_none());
    if !options.sync_enabled {
        cache.journal_id = None;
    } else if was_os {
        segments.sync_all()?;
    }
    let may_use_journal = cache.journal_id.is_some();
    let update = |state: &mut State| {
        state.synced_end.get_or_insert(0);
        state.unsynced = (may_use_journal || !options.sync_enabled).then_some(cache);
    };
    match meta.write(update, &[]) {
        Ok(()) => Ok(may_use_journal),
        // A full disk must not prevent reads. The log then syncs its own segment.
        Err(error) if error.is_full() && options.sync_enabled && !was_os => Ok(false),
        Err(error) => Err(error),
    }
}

/// Creates `meta` in a hub's directory, unless it has one.
fn create_meta_if_missing(disk: &dyn Disk, path: &Path) -> Result<()> {
    if path.join(META_FILE).exists() {
        return Ok(());
    }
    Meta::create(disk, path, &State::new(), &[])
}

/// Flags a hub's log as a backup, so that its next start begins a new epoch and ends the sessions. The log may
/// then be shorter than it once was.
pub fn flag_as_backup(
    directory: &DataDirectory,
    hub: &HubName,
    space: &Arc<SpaceTracker>,
) -> Result<()> {
    let disk = Arc::clone(directory.disk());
    let path = &directory.create_hub(hub)?;
    create_meta_if_missing(&*disk, path)?;
    let stored = StoredMeta::read(&*disk, path)?;
    let update = |state: &mut State| {
        state.is_backup = true;
        state.synced_end = state.synced_end.and(Some(0));
        state.empty_since = None;
    };
    Meta::resume(disk, path, stored, space, Findings::default())?.write(update, &[])
}

/// Discards a hub's log, checkpoints and pages, even if they are damaged, and starts a new epoch. If
/// interrupted, either nothing has changed or the next start finishes the job.
pub fn discard_hub(
    directory: &DataDirectory,
    hub: &HubName,
    space: &Arc<SpaceTracker>,
) -> Result<()> {
    let disk = Arc::clone(directory.disk());
    let path = &directory.create_hub(hub)?;
    // If `meta` cannot be read, the hub cannot be served anyway.
    if let Ok(stored) = StoredMeta::read(&*disk, path) {
        // With neither a boot id nor a journal, the next start assumes that unsynced writes are lost.
        let update = |state: &mut State| state.unsynced = Some(WriteCache::default());
        Meta::resume(disk, path, stored, space, Findings::default())?.write(update, &[])?;
    }
    reset_hub(directory, hub, &EmptiedHub::default())
}

/// Deletes a hub's high-water mark, pages, segments and copy of the definitions, and stores `emptied` in their place.
///
/// Before the call, the old `meta` must be unreadable, or show unsynced writes that are lost. Otherwise, if the
/// reset is interrupted, the next start would take the remains for an intact log.
fn reset_hub(directory: &DataDirectory, hub: &HubName, emptied: &EmptiedHub) -> Result<()> {
    let disk = &**directory.disk();
    directory.remove_high_water_mark(hub)?;
    directory.pages(hub).remove_all()?;
    let path = &directory.hub_path(hub);
    definitions::remove_copy(disk, path)?;
    for base in segment_bases(disk, path)? {
        let segment = segments::path(path, base);
        disk.remove(&segment).with_path(&segment)?;
    }
    disk.sync_directory(path).with_path(path)?;
    emptied.write(disk, path, &emptied.state())
}
