//! Reads a hub's `meta`, its high-water mark and its last segment, and checks that they fit together.
//!
//! The fold needs the records after the checkpoint's hub part. Damage to earlier records, or to entries of `meta` that
//! have been replaced, is only added to the hub's `Findings`. Any other loss keeps the hub closed until it is
//! repaired.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use oncewire_core::log::{CheckpointKey, Offset};
use oncewire_protocol::wire::HubName;

use super::high_water::{EMPTY_SEGMENT, HighWaterMark, history_lost};
use crate::store::embedded::directory::{DataDirectory, segment_bases};
use crate::store::embedded::disk::Disk;
use crate::store::embedded::errors::damaged;
use crate::store::embedded::frames::{Frame, warn_of_tail};
use crate::store::embedded::meta::{META_FILE, State, StoredMeta, WriteCache};
use crate::store::embedded::segments::{self, Scan, SegmentList};
use crate::store::error::Result;

/// A hub's log that has been read and checked, but not changed.
pub struct StoredLog {
    pub meta: StoredMeta,
    pub segments: Arc<SegmentList>,
    pub last: LastSegment,
    /// The offset after the last record, even if that is damaged.
    pub end: Offset,
}

/// The newest segment of a log, which may have none.
#[derive(Default)]
pub struct LastSegment {
    pub base: Option<Offset>,
    pub last_batch: Option<Frame>,
    pub scan: Scan,
    /// True if it should have the batch that the high-water mark names, and does not.
    pub lacks_marked_batch: bool,
}

impl LastSegment {
    pub fn read(segments: &SegmentList, mark: Option<HighWaterMark>) -> Result<Self> {
        let Some(&base) = segments.bases().last() else {
            return Ok(Self::default());
        };
        let marked_batch = mark.map(|mark| (mark.end.0, mark.last_batch_checksum));
        let mut has_marked_batch = false;
        let mut last_batch = None;
        let scan = segments.scan(base, |batch| {
            has_marked_batch |= marked_batch == Some((batch.end().number, batch.checksum()));
            last_batch = Some(batch);
        })?;
        let is_due = mark.is_some_and(|mark| mark.end > base.max(scan.holes_end));
        Ok(Self {
            base: Some(base),
            last_batch,
            scan,
            lacks_marked_batch: is_due && !has_marked_batch,
        })
    }
}

impl StoredLog {
    /// Reads a hub's files. `disk` must show the segments after the journal's replay. Returns `None` if the hub must
    /// start empty: it was being discarded, or its durability was `os` and `cache` no longer has its unsynced writes.
    ///
    /// # Errors
    /// Fails on an I/O error, or if something that the fold needs is damaged or may be lost.
    pub fn read(
        directory: &DataDirectory,
        disk: Arc<dyn Disk>,
        hub: &HubName,
        cache: &WriteCache,
    ) -> Result<Option<Self>> {
        let lost = |evidence: &str| Err(history_lost(directory, hub, evidence));
        let path = &directory.hub_path(hub);
        directory.check_in_service(hub)?;
        check_has_meta(directory, hub)?;
        let meta = StoredMeta::read(&*disk, path)?;
        warn_of_tail(&path.join(META_FILE), meta.tail_bytes);
        let state = &meta.state;
        let mark = read_mark(directory, hub, state)?;
        let is_meta_behind = mark.is_some_and(|mark| mark.meta.writes > state.writes);
        if let Some(unsynced) = &state.unsynced
            && !unsynced.survives_in(cache)
        {
            if unsynced.journal_id.is_some() && !state.is_backup {
                return lost(
                    "the journal may have had its newest records, but is damaged or missing",
                );
            }
            // Don't empty the hub if `meta` lacks writes: one of them may have said that the log was synced.
            if unsynced.journal_id.is_none() && !is_meta_behind {
                return Ok(None);
            }
        }
        if let Some(mark) = mark {
            if mark.epoch.is_some_and(|epoch| epoch.0 != state.epoch) {
                return lost("`meta` and the high-water mark have different epochs");
            }
            if is_meta_behind
                && (mark.meta.digest != meta.version().digest || has_lost_cache(state, cache))
            {
                return lost("`meta` lacks its newest writes");
            }
        }
        let bases = expected_bases(&*disk, path, mark)?;
        let segments = Arc::new(SegmentList::new(disk, path, bases));
        let last = LastSegment::read(&segments, mark)?;
        let mut log = Self {
            end: last.scan.end,
            meta,
            segments,
            last,
        };
        if let Some(evidence) = log.check_records(path, mark, cache)? {
            return lost(&evidence);
        }
        let findings = &log.segments.findings;
        for damage in log.meta.damage.iter().chain(&log.last.scan.damage) {
            findings.add(damage.clone());
        }
        if let Some(&first) = log.segments.bases().first()
            && !segments::path(path, first).exists()
        {
            for damage in log.segments.scan(first, drop)?.damage {
                findings.add(damage);
            }
        }
        if is_meta_behind {
            findings.add(damaged(
                &path.join(META_FILE),
                "its newest writes are damaged or missing",
            ));
        }
        Ok(Some(log))
    }

    /// Checks that the last segment has all records that the fold needs. If it lacks others at its end, moves `end`
    /// past them. Returns the evidence if history is lost.
    fn check_records(
        &mut self,
        path: &Path,
        mark: Option<HighWaterMark>,
        cache: &WriteCache,
    ) -> Result<Option<String>> {
        let needed_from = self.meta.covered_end(CheckpointKey::Hub)?;
        let is_end_unneeded = self.is_end_unneeded(needed_from, mark, cache);
        let state = &self.meta.state;
        let reached = reached_offset(state, mark);
        let LastSegment {
            base,
            scan,
            lacks_marked_batch,
            ..
        } = &mut self.last;
        let file = segments::path(path, base.unwrap_or_default());
        warn_of_tail(&file, scan.tail_bytes);
        if let Some(damage) = scan.damage.last()
            && (scan.holes_end > needed_from || (scan.is_unreadable && !is_end_unneeded))
        {
            return Err(damage.clone());
        }
        if is_end_unneeded {
            if scan.end < reached {
                scan.damage.push(
                    self.segments
                        .damage_at(base.unwrap_or_default(), scan.end..reached),
                );
            }
            self.end = reached;
            return Ok(None);
        }
        if base.is_none() && state.synced_end.is_some() {
            return Err(damaged(path, "all segments of the log are missing"));
        }
        if scan.end < reached {
            let (end, reached) = (scan.end.0, reached.0);
            let file = file.display();
            return Ok(Some(format!(
                "{file} ends at offset {end}, but the log had reached {reached}"
            )));
        }
        Ok(lacks_marked_batch
            .then(|| "the newest records are not the ones that were committed".to_owned()))
    }

    /// Returns true if it is known where the log ended, and the fold needs none of the records that the last segment may
    /// lack before that. The fold starts at `needed_from`.
    fn is_end_unneeded(
        &self,
        needed_from: Offset,
        mark: Option<HighWaterMark>,
        cache: &WriteCache,
    ) -> bool {
        let state = &self.meta.state;
        let reached = reached_offset(state, mark);
        let is_end_known = match &state.unsynced {
            // The mark is written before any ack, and only a reboot sets it back.
            Some(unsynced) => mark.is_some() && unsynced.is_same_boot(cache),
            None => state.synced_end == Some(reached.0),
        };
        let stored_end = self.last.scan.end;
        if !is_end_known || stored_end > reached {
            return false;
        }
        let is_marked_empty = mark.is_some_and(|mark| mark.last_batch_checksum == EMPTY_SEGMENT);
        let was_empty = self.last.base == Some(reached) || is_marked_empty;
        reached <= needed_from || (stored_end == reached && was_empty)
    }
}

/// Reads the high-water mark that a log in `state` must have reached.
pub fn read_mark(
    directory: &DataDirectory,
    hub: &HubName,
    state: &State,
) -> Result<Option<HighWaterMark>> {
    // A restored backup is usually older than the log that it replaces, whose mark may still be here.
    // Ignoring that mark is safe, because a restored hub ends its sessions and begins a new epoch anyway.
    if state.is_backup {
        return Ok(None);
    }
    HighWaterMark::read(directory, hub)
}

/// Returns the bases of the segments in the directory `path`. If the oldest are missing although they were not trimmed,
/// one more base stands for them, so that they are a hole.
pub fn expected_bases(
    disk: &dyn Disk,
    path: &Path,
    mark: Option<HighWaterMark>,
) -> Result<BTreeSet<Offset>> {
    let mut bases = segment_bases(disk, path)?;
    if let Some(mark) = mark
        && bases.first().is_some_and(|first| mark.first < *first)
    {
        bases.insert(mark.first);
    }
    Ok(bases)
}

/// Returns an offset that the log is known to have reached.
pub fn reached_offset(state: &State, mark: Option<HighWaterMark>) -> Offset {
    let marked = mark.map(|mark| mark.end).unwrap_or_default();
    marked.max(Offset(state.synced_end.unwrap_or(0)))
}

/// Returns true if a log in `state` had unsynced writes, which `cache` may lack.
pub fn has_lost_cache(state: &State, cache: &WriteCache) -> bool {
    state
        .unsynced
        .as_ref()
        .is_some_and(|unsynced| !unsynced.survives_in(cache))
}

/// Fails if a hub's `meta` is missing although other files show that it had one. A new `meta` would put the
/// hub under a different epoch.
pub fn check_has_meta(directory: &DataDirectory, hub: &HubName) -> Result<()> {
    let path = directory.hub_path(hub);
    let meta_path = path.join(META_FILE);
    if meta_path.exists() {
        return Ok(());
    }
    if !segment_bases(&**directory.disk(), &path)?.is_empty() {
        return Err(damaged(
            &meta_path,
            "the file is missing, but segments exist",
        ));
    }
    if directory.high_water_path(hub).exists() {
        return Err(history_lost(
            directory,
            hub,
            "all files of the hub are missing",
        ));
    }
    Ok(())
}
