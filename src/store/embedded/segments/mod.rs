//! The list of segments of a hub's log: appending, reading, rolling over to a new segment, and trimming.
//!
//! Each segment is one redb database file.
//!
//! ```text
//!   sealed, only read            active, written
//! [0 .. 70,000) [70,000 .. 91,000) [91,000 ..
//! ```
//!
//! A segment is sealed when it is full, when it has reached a minimum size and at least half of its records
//! are no longer needed, or when a commit to it has failed. While disk space is low, segments are sealed
//! earlier (see `QueueState::should_roll` in `log/committer.rs`).
//!
//! A sealed segment's file never changes, with one exception. If a failed commit leaves the segment empty,
//! the next segment would start at the same offset and have the same file name, so the empty one becomes
//! active again.

pub mod record_batch;
pub mod segment;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use oncewire_protocol::log::Offset;
use parking_lot::{Mutex, RwLock};

use super::disk::{Disk, remove_if_present, sync_file};
use super::errors::{IoResultExt, damaged, fatal, io_error};
use crate::store::error::{Result, definite, in_doubt};
use crate::store::{RecordPage, StoreError, StoreErrorCause};
use crate::telemetry::LogThrottle;
use segment::{ActiveSegment, EncodedBatches, SealedSegment, SegmentContents};

/// The approximate limits of one read from disk.
const READ_RECORDS_MAX: usize = 1024;
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The maximum number of sealed segments kept open for reading.
const OPEN_SEALED_MAX: usize = 2;

/// All segments of a hub.
pub struct SegmentList {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    sync_enabled: bool,
    /// The base (first) offset of each segment. Never empty once `open` has returned.
    bases: Mutex<BTreeSet<Offset>>,
    /// The segment that receives appends. `None` after `close`. Also `None` after a failed commit, or if the
    /// disk was full when the log was opened; the next commit then opens a segment.
    active: RwLock<Option<ActiveSegment>>,
    /// The most recently opened sealed segments with their base offsets, oldest first.
    open_sealed: Mutex<Vec<(Offset, Arc<SealedSegment>)>>,
    /// The segments that already existed when the log was opened, and have not been checked for damage since.
    /// Each is checked on its first read.
    unchecked_bases: Mutex<BTreeSet<Offset>>,
    /// The segments that were found damaged when they were opened, each with its file at that time.
    known_damage: Mutex<BTreeMap<Offset, (FileVersion, StoreError)>>,
    /// The number of existing [`PinGuard`]s. No segment is removed while it is above zero.
    pin_count: Mutex<usize>,
    commit_log_throttle: LogThrottle,
}

/// Identifies the content of a file. It changes when the file is written or replaced.
#[derive(PartialEq, Eq)]
struct FileVersion {
    inode: u64,
    /// The time of the last change, in seconds and nanoseconds.
    changed_at: (i64, i64),
}

impl FileVersion {
    fn of(metadata: &Metadata) -> Self {
        Self {
            inode: metadata.ino(),
            changed_at: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// A guard that prevents the removal of segments until it is dropped.
pub struct PinGuard<'a>(&'a SegmentList);

impl Drop for PinGuard<'_> {
    fn drop(&mut self) {
        *self.0.pin_count.lock() -= 1;
    }
}

impl SegmentList {
    /// Opens the log whose segments start at the offsets `bases`, or creates the first segment if there is
    /// none. Only the last segment's file is opened now. Also returns the log's end offset.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        bases: BTreeSet<Offset>,
        sync_enabled: bool,
    ) -> Result<(Self, Offset)> {
        let commit_log_throttle =
            LogThrottle::new("commits to a log failed", directory.display().to_string());
        let mut segments = Self {
            disk,
            directory,
            sync_enabled,
            unchecked_bases: Mutex::new(bases.clone()),
            bases: Mutex::new(bases),
            active: RwLock::new(None),
            open_sealed: Mutex::default(),
            known_damage: Mutex::default(),
            pin_count: Mutex::default(),
            commit_log_throttle,
        };
        let Some(&last_base) = segments.bases.get_mut().last() else {
            segments.create(Offset(0))?;
            return Ok((segments, Offset(0)));
        };
        match ActiveSegment::open(
            &*segments.disk,
            &segments.directory,
            last_base,
            sync_enabled,
        ) {
            Ok(active) => {
                let end = active.contents().end()?.unwrap_or(last_base);
                segments.unchecked_bases.get_mut().remove(&last_base);
                *segments.active.get_mut() = Some(active);
                Ok((segments, end))
            }
            // The log must stay readable when the disk is full.
            Err(StoreError {
                cause: StoreErrorCause::Full(text),
                ..
            }) => {
                tracing::warn!(error = text, "a segment of the log cannot be written to");
                let end = segments
                    .sealed_segment(last_base)?
                    .contents()
                    .end()?
                    .unwrap_or(last_base);
                Ok((segments, end))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the log's first offset.
    pub fn first(&self) -> Offset {
        self.bases.lock().first().copied().unwrap_or_default()
    }

    /// Returns the base offset of the last segment.
    pub fn active_base(&self) -> Offset {
        self.bases.lock().last().copied().unwrap_or_default()
    }

    /// Returns the base offset of the last segment and its file size in bytes. The size is 0 if it can't be
    /// read.
    pub fn active_size(&self) -> (Offset, u64) {
        let base = self.active_base();
        let file = self
            .disk
            .open_read_only(&segment::path(&self.directory, base));
        (base, file.and_then(|file| file.len()).unwrap_or(0))
    }

    /// Returns the checksum of the last segment's record batch that contains `offset`, or of its last batch
    /// if `offset` is past the end. Returns `None` if that segment is empty or starts after `offset`.
    pub fn checksum_at(&self, offset: Offset) -> Result<Option<u64>> {
        self.with_segment(self.active_base(), |segment| segment.checksum_at(offset))
    }

    /// Appends record batches in one commit. The first must start at the log's end. An error is either
    /// definite (nothing was stored) or fatal.
    ///
    /// If the commit fails with an error that is not fatal, the segment is sealed and read back:
    ///
    /// * If the records were stored despite the error, this returns `Ok`.
    /// * If they were not, and the segment has earlier records, the commit is retried in a new segment.
    /// * If they were not, and the segment is empty, this returns the error.
    pub fn commit(&self, batches: &[(Offset, Vec<u8>)]) -> Result<()> {
        let Some((first, _)) = batches.first() else {
            return Ok(());
        };
        loop {
            self.ensure_active(*first)?;
            let outcome = match &*self.active.read() {
                Some(segment) => segment.commit(batches),
                None => Err(definite(StoreErrorCause::Io(
                    "the log has no active segment".to_owned(),
                ))),
            };
            let Err(error) = outcome else { return Ok(()) };
            let (is_stored, was_empty) = self.seal_after_failure(*first, &error)?;
            if is_stored {
                return Ok(());
            }
            if was_empty {
                return Err(error);
            }
            // Retry in a new segment: it is small, so it may fit on a disk where the old one could not grow.
        }
    }

    /// Starts a new segment at `end`, the log's end offset, unless one starts there already.
    pub fn roll(&self, end: Offset) -> Result<()> {
        if self.bases.lock().last() == Some(&end) {
            return Ok(());
        }
        self.create(end)
    }

    /// Creates a segment at `base` and makes it the active one.
    fn create(&self, base: Offset) -> Result<()> {
        let segment = ActiveSegment::create(&*self.disk, &self.directory, base, self.sync_enabled)?;
        // Close the old segment before a reader can open it as sealed.
        let mut active = self.active.write();
        *active = None;
        self.bases.lock().insert(base);
        *active = Some(segment);
        Ok(())
    }

    /// Makes sure that the log has an active segment. If it has none, creates one at `end`, the log's end
    /// offset. If the last segment already starts at `end`, and so is empty, that one is reopened instead.
    fn ensure_active(&self, end: Offset) -> Result<()> {
        if self.active.read().is_some() {
            return Ok(());
        }
        if self.bases.lock().last() != Some(&end) {
            return self.create(end);
        }
        self.open_sealed.lock().retain(|(base, _)| *base != end);
        let segment = ActiveSegment::open(&*self.disk, &self.directory, end, self.sync_enabled)?;
        *self.active.write() = Some(segment);
        Ok(())
    }

    /// Seals the active segment after a commit has failed with `error`. The commit's records start at the
    /// offset `first`. Returns `(is_stored, was_empty)`: whether the commit was stored despite the error, and
    /// whether the segment was empty before the commit. The file is synced first, so that a power loss cannot
    /// change either answer. If there is no active segment, returns `(false, true)`.
    ///
    /// Fails, always with a fatal error, if `error` is fatal or the segment can't be synced or read back.
    fn seal_after_failure(&self, first: Offset, error: &StoreError) -> Result<(bool, bool)> {
        if error.is_fatal() {
            return Err(in_doubt(error.clone()));
        }
        let Some(segment) = self.active.write().take() else {
            return Ok((false, true));
        };
        let base = segment.base;
        segment
            .sync()
            .map_err(|sync_error| fatal(format!("{error}; then a sync failed: {sync_error}")))?;
        // `seal` closes the database. That can't add unsynced data, because after a failure redb writes
        // nothing more, not even when it closes the file.
        let is_stored = segment
            .seal()
            .and_then(|sealed| sealed.contents().has_batch_at(first));
        let is_stored =
            is_stored.map_err(|read_error| fatal(format!("{error}; then {read_error}")))?;
        if self.commit_log_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, is_stored, "commits to the log are failing");
        } else {
            tracing::debug!(%error, is_stored, "a commit to the log failed");
        }
        Ok((is_stored, base == first))
    }

    /// Reads a non-empty page of the records in `from..end`, starting at `from`.
    pub fn read(&self, from: Offset, end: Offset) -> Result<RecordPage> {
        let base = self.base_for(from)?;
        let page = self.with_segment(base, |segment| {
            segment.read(from, end, READ_RECORDS_MAX, READ_BYTES_MAX)
        });
        if page.as_ref().is_ok_and(|page| !page.is_empty()) {
            return page;
        }
        // If the segment was trimmed during the read, report the trim instead of the read error.
        self.base_for(from)?;
        let detail = format!(
            "no record at offset {} in a log that ends at {}",
            from.0, end.0
        );
        page?;
        Err(damaged(&segment::path(&self.directory, base), detail))
    }

    /// Calls `read` with the contents of the segment at `base`, whether that is active or sealed.
    fn with_segment<T>(
        &self,
        base: Offset,
        read: impl FnOnce(SegmentContents<'_>) -> Result<T>,
    ) -> Result<T> {
        if let Some(active) = &*self.active.read()
            && active.base == base
        {
            return read(active.contents());
        }
        read(self.sealed_segment(base)?.contents())
    }

    /// Prevents the removal of segments until the guard is dropped, so that a backup can copy them. Until
    /// then, `trim` does nothing. The segments that it would have removed stay until `trim` is called again.
    pub fn pin(&self) -> PinGuard<'_> {
        *self.pin_count.lock() += 1;
        PinGuard(self)
    }

    /// Returns the base offsets of all segments.
    pub fn bases(&self) -> BTreeSet<Offset> {
        self.bases.lock().clone()
    }

    /// Returns encoded record batches in `from..end` of the segment at `base`, up to about `READ_BYTES_MAX`.
    pub fn encoded_batches(
        &self,
        base: Offset,
        from: Offset,
        end: Offset,
    ) -> Result<EncodedBatches> {
        self.with_segment(base, |segment| {
            segment.encoded_batches(from, end, READ_BYTES_MAX)
        })
    }

    /// Returns the base offset of the segment that contains `offset`. Fails if that segment has been removed
    /// by a trim.
    fn base_for(&self, offset: Offset) -> Result<Offset> {
        let bases = self.bases.lock();
        let trimmed_error = || {
            definite(StoreErrorCause::Trimmed {
                first: bases.first().map_or(0, |first| first.0),
            })
        };
        bases
            .range(..=offset)
            .next_back()
            .copied()
            .ok_or_else(trimmed_error)
    }

    /// Returns the sealed segment at `base`, opening it if necessary. A segment that existed before the log
    /// was opened is checked for damage on its first use.
    fn sealed_segment(&self, base: Offset) -> Result<Arc<SealedSegment>> {
        let mut open_segments = self.open_sealed.lock();
        if let Some((_, segment)) = open_segments
            .iter()
            .find(|(open_base, _)| *open_base == base)
        {
            return Ok(Arc::clone(segment));
        }
        let segment = Arc::new(self.open_unless_damaged(base)?);
        if open_segments.len() == OPEN_SEALED_MAX {
            open_segments.remove(0);
        }
        open_segments.push((base, Arc::clone(&segment)));
        Ok(segment)
    }

    /// Opens a sealed segment. Finding damage can take a read of the whole file, so that result is repeated
    /// until the file changes.
    fn open_unless_damaged(&self, base: Offset) -> Result<SealedSegment> {
        let path = segment::path(&self.directory, base);
        let version = match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(damaged(&path, "the file is missing"));
            }
            metadata => FileVersion::of(&metadata.with_path(&path)?),
        };
        if let Some((damaged_version, error)) = self.known_damage.lock().get(&base)
            && *damaged_version == version
        {
            return Err(error.clone());
        }
        let result = self.open_and_check(base);
        if let Err(error) = &result
            && matches!(error.cause, StoreErrorCause::Damaged { .. })
        {
            let damage = (version, error.clone());
            self.known_damage.lock().insert(base, damage);
        }
        result
    }

    /// Opens a sealed segment, and checks it if it is in `unchecked_bases`.
    fn open_and_check(&self, base: Offset) -> Result<SealedSegment> {
        let check_integrity = self.unchecked_bases.lock().contains(&base);
        let segment = SealedSegment::open(&*self.disk, &self.directory, base, check_integrity)?;
        if check_integrity {
            let next = self
                .bases
                .lock()
                .range(Offset(base.0 + 1)..)
                .next()
                .copied();
            if next.is_some() && segment.contents().end()? > next {
                let path = segment::path(&self.directory, base);
                return Err(damaged(&path, "it overlaps the next segment"));
            }
            self.unchecked_bases.lock().remove(&base);
        }
        Ok(segment)
    }

    /// Returns true if a sealed segment lies entirely before `offset`.
    pub fn has_segment_before(&self, offset: Offset) -> bool {
        self.bases
            .lock()
            .iter()
            .nth(1)
            .is_some_and(|second| *second <= offset)
    }

    /// Removes the sealed segments that lie entirely before `before`. Does nothing while a `PinGuard` exists.
    pub fn trim(&self, before: Offset) -> Result<()> {
        loop {
            // Hold this lock during the removal, so that no segment disappears after `pin` has returned.
            let pin_count = self.pin_count.lock();
            if *pin_count > 0 {
                return Ok(());
            }
            let mut bases = self.bases.lock();
            let mut oldest = bases.iter();
            let Some(&first) = oldest.next() else {
                return Ok(());
            };
            if oldest.next().is_none_or(|second| *second > before) {
                return Ok(());
            }
            bases.remove(&first);
            drop(bases);
            self.open_sealed.lock().retain(|(base, _)| *base != first);
            self.known_damage.lock().remove(&first);
            let path = segment::path(&self.directory, first);
            // Remove oldest first and sync each removal, so that a power loss can't leave a gap in the log.
            if let Err(error) = remove_if_present(&*self.disk, &path)
                .and_then(|()| self.disk.sync_directory(&self.directory))
            {
                if path.exists() {
                    self.bases.lock().insert(first);
                }
                return Err(io_error(&path, &error));
            }
        }
    }

    /// Closes all open segments cleanly.
    pub fn close(&self) {
        *self.active.write() = None;
        self.open_sealed.lock().clear();
    }

    /// Syncs all segments and their directory to disk, even if commits are configured not to sync.
    pub fn sync_all(&self) -> Result<()> {
        for base in self.bases() {
            sync_file(&*self.disk, &segment::path(&self.directory, base))?;
        }
        self.disk
            .sync_directory(&self.directory)
            .with_path(&self.directory)
    }
}
