//! The segments of a hub's log. Each is a file of record batches, named after its base: its first offset.
//!
//! ```text
//!   sealed, only read            active, written
//! [0 .. 70,000) [70,000 .. 91,000) [91,000 ..
//! ```
//!
//! A segment's sparse index is kept only in memory. The writer and the readers extend it as they pass batches.
//!
//! A hole is a range of records that are damaged or missing. A read stops before it, a read of the hole itself fails
//! with its range, and the records after it can be read as usual.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oncewire_core::log::Offset;
use parking_lot::Mutex;

use super::disk::{Disk, remove_if_present, sync_file};
use super::errors::{damaged, io_error};
use super::findings::Findings;
use super::frames::{
    Cursor, Frame, FrameBuffer, FrameFile, FrameReader, FrameWriter, require_file,
};
use super::record_batch;
use crate::store::error::{Result, definite};
use crate::store::{RecordRun, StoreError, StoreErrorCause};

/// A read stops after the batch that reaches one of these limits.
const READ_RECORDS_MAX: u64 = 1024;
const READ_BYTES_MAX: usize = 1024 * 1024;
/// The minimum distance between two entries of an index, in bytes of the segment.
const INDEX_INTERVAL_BYTES: u64 = 64 * 1024;

const SUFFIX: &str = ".seg";
const NAME_DIGITS: usize = 20;

/// Returns the path of the segment that starts at `base`.
pub fn path(directory: &Path, base: Offset) -> PathBuf {
    directory.join(format!("{:0NAME_DIGITS$}{SUFFIX}", base.0))
}

/// Parses the base offset from a file name. Returns `None` if it is not a segment's name.
pub fn parse_base(name: &str) -> Option<Offset> {
    let digits = name.strip_suffix(SUFFIX)?;
    let is_number = digits.len() == NAME_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_number {
        digits.parse().ok().map(Offset)
    } else {
        None
    }
}

/// Returns true if `name` looks like a segment's name, but its number has the wrong length or is too large.
pub fn is_malformed_name(name: &str) -> bool {
    let digits = name.strip_suffix(SUFFIX).unwrap_or_default();
    parse_base(name).is_none()
        && !digits.is_empty()
        && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// All segments of a hub, for reading and trimming.
#[derive(Debug)]
pub struct SegmentList {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The segments by base. Never locked during I/O.
    segments: Mutex<BTreeMap<Offset, Segment>>,
    /// The number of existing [`PinGuard`]s. No segment is removed while it is above zero.
    pin_count: Mutex<usize>,
    pub findings: Findings,
}

#[derive(Debug, Default)]
struct Segment {
    /// The starts of some batches, in order.
    index: Vec<Cursor>,
    /// The file, while it is active. A sealed segment is opened for each read.
    file: Option<Arc<FrameFile>>,
    /// The file's id, if its header is damaged. Finding it takes a read of the whole file.
    recovered_id: Option<u64>,
    is_damaged: bool,
}

/// The result of reading a whole segment.
#[derive(Debug, Default)]
pub struct Scan {
    /// The offset after the last intact batch.
    pub end: Offset,
    /// The offset after the last hole that an intact batch follows, or 0. Placeholders don't count.
    pub holes_end: Offset,
    /// An error for each such hole, and for a damaged header.
    pub damage: Vec<StoreError>,
    /// True if the file is missing, or has neither a valid header nor a valid frame.
    pub is_unreadable: bool,
    /// The size of the torn tail, in bytes.
    pub tail_bytes: u64,
}

/// A guard that prevents the removal of segments until it is dropped.
pub struct PinGuard<'a>(&'a SegmentList);

impl Drop for PinGuard<'_> {
    fn drop(&mut self) {
        *self.0.pin_count.lock() -= 1;
    }
}

impl SegmentList {
    /// Returns the list of the segments that start at `bases`, without touching the disk.
    pub fn new(
        disk: Arc<dyn Disk>,
        directory: &Path,
        bases: impl IntoIterator<Item = Offset>,
    ) -> Self {
        let segments = bases.into_iter().map(|base| (base, Segment::default()));
        Self {
            disk,
            directory: directory.to_owned(),
            segments: Mutex::new(segments.collect()),
            pin_count: Mutex::default(),
            findings: Findings::default(),
        }
    }

    /// Returns the log's first offset.
    pub fn first(&self) -> Offset {
        let segments = self.segments.lock();
        segments.keys().next().copied().unwrap_or_default()
    }

    /// Returns the base offsets of all segments.
    pub fn bases(&self) -> BTreeSet<Offset> {
        self.segments.lock().keys().copied().collect()
    }

    /// Returns the total size of the sealed segments, in bytes. Skips a file that is missing or can't be opened, because a
    /// read that needs the file reports that.
    pub fn sealed_bytes(&self) -> u64 {
        let mut sealed = self.bases();
        sealed.pop_last();
        let mut bytes = 0;
        for base in sealed {
            let file = self.disk.open_read_only(&path(&self.directory, base));
            bytes += file.and_then(|file| file.len()).unwrap_or(0);
        }
        bytes
    }

    /// Returns true if a read has found damage in the segment at `base`.
    pub fn is_damaged(&self, base: Offset) -> bool {
        self.segments
            .lock()
            .get(&base)
            .is_some_and(|segment| segment.is_damaged)
    }

    /// Passes the intact batches and the placeholders of the segment at `base` to `visit`. Damage is returned
    /// in the `Scan`, not as an error.
    pub fn scan(&self, base: Offset, mut visit: impl FnMut(Frame)) -> Result<Scan> {
        let mut scan = Scan {
            end: base,
            ..Scan::default()
        };
        let (_, next_base) = self.locate(base)?;
        let mut reader = match self.reader(base, base) {
            Ok((reader, damage)) => {
                scan.damage.extend(damage);
                reader
            }
            Err(error) if error.is_damaged() => {
                scan.damage.push(error);
                scan.is_unreadable = true;
                return Ok(scan);
            }
            Err(error) => return Err(error),
        };
        while let Some(batch) = next_batch(&mut reader, next_base)? {
            let start = Offset(batch.start.number);
            if start > scan.end {
                scan.damage.push(self.damage_at(base, scan.end..start));
                scan.holes_end = start;
            }
            scan.end = Offset(batch.end().number);
            self.add_to_index(base, batch.start);
            visit(batch);
        }
        scan.tail_bytes = reader.tail_bytes()?;
        Ok(scan)
    }

    /// Returns the error that describes a hole in the segment at `base`.
    pub fn damage_at(&self, base: Offset, hole: Range<Offset>) -> StoreError {
        let (first, end) = (hole.start.0, hole.end.0);
        let detail = format!("the records from offset {first} up to {end} are damaged or missing");
        damaged(&path(&self.directory, base), detail)
    }

    /// Fills a new segment up to the offset `until` with copies of this log's batches, and with placeholders for its
    /// holes. Calls `may_continue` between reads, and fails if that does.
    pub fn copy_to(
        &self,
        writer: &mut FrameWriter,
        until: Offset,
        may_continue: impl Fn() -> Result<()>,
    ) -> Result<()> {
        while writer.end.number < until.0 {
            may_continue()?;
            let from = Offset(writer.end.number);
            let batches = match self.read_batches(from, until, until) {
                Ok(batches) => batches,
                Err(error) => {
                    let hole = error.hole().ok_or(error)?;
                    let count = u32::try_from(hole.end.0 - from.0).unwrap_or(u32::MAX);
                    writer.write(&mut FrameBuffer::new(count, 0))?;
                    continue;
                }
            };
            for batch in batches {
                let mut copy = FrameBuffer::new(batch.count, batch.payload().len());
                copy.bytes.extend_from_slice(batch.payload());
                writer.write(&mut copy)?;
            }
        }
        Ok(())
    }

    /// Reads a non-empty run of the records in `from..end`, starting at `from`. It does not go on after `last`.
    pub fn read(&self, from: Offset, last: Offset, end: Offset) -> Result<RecordRun> {
        let last = last.max(from);
        let (base, _) = self.locate(from)?;
        let path = path(&self.directory, base);
        let mut run = RecordRun::new();
        for batch in self.read_batches(from, last, end)? {
            run.append(&mut record_batch::decode(&path, &batch, from..=last)?);
        }
        run.retain(|(offset, _)| *offset < end);
        Ok(run)
    }

    /// Reads one or more batches of one segment that start before `end`, and not after `last`. The first has the record
    /// at `from`. A hole is reported up to `end`, so that it is the same for all readers.
    fn read_batches(&self, from: Offset, last: Offset, end: Offset) -> Result<Vec<Frame>> {
        let outcome = self.read_located(from, last, end);
        if outcome.is_err() {
            // If the segment was trimmed during the read, report the trim instead.
            self.locate(from)?;
        }
        outcome
    }

    fn read_located(&self, from: Offset, last: Offset, end: Offset) -> Result<Vec<Frame>> {
        let (base, next_base) = self.locate(from)?;
        let end = end.min(next_base);
        let hole_until = |hole_end: Offset| {
            definite(StoreErrorCause::Hole {
                location: path(&self.directory, base).display().to_string(),
                offsets: from..hole_end.min(end),
            })
        };
        let mut reader = match self.reader(base, from) {
            Ok((reader, None)) => reader,
            Ok((reader, Some(damage))) => {
                self.report(base, damage);
                reader
            }
            Err(error) if error.is_damaged() => {
                self.report(base, error);
                return Err(hole_until(end));
            }
            Err(error) => return Err(error),
        };
        reader.read_ahead_end = self.position_after(base, last);
        let last = last.min(Offset(from.0 + READ_RECORDS_MAX - 1));
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while next < end && next <= last && bytes < READ_BYTES_MAX {
            let batch = self.next_reported_batch(&mut reader, base, end, next_base)?;
            let hole_end = match &batch {
                Some(batch) if record_batch::is_placeholder(batch) => Offset(batch.end().number),
                Some(batch) => Offset(batch.start.number),
                None => end,
            };
            if hole_end > next {
                if batches.is_empty() {
                    return Err(hole_until(hole_end));
                }
                break;
            }
            let Some(batch) = batch else {
                break;
            };
            if batch.end().number > next.0 {
                next = Offset(batch.end().number);
                bytes += batch.bytes.len();
                batches.push(batch);
            }
        }
        Ok(batches)
    }

    /// Returns the next batch of the segment at `base`, and reports any hole before it. If there is no batch, the hole
    /// reaches to `end`.
    fn next_reported_batch(
        &self,
        reader: &mut FrameReader,
        base: Offset,
        end: Offset,
        next_base: Offset,
    ) -> Result<Option<Frame>> {
        let expected = Offset(reader.cursor.number);
        let batch = next_batch(reader, next_base)?;
        let start = batch
            .as_ref()
            .map_or(end, |batch| Offset(batch.start.number));
        if start > expected {
            self.report(base, self.damage_at(base, expected..start));
        }
        if let Some(batch) = &batch {
            self.add_to_index(base, batch.start);
        }
        Ok(batch)
    }

    /// Adds damage in the segment at `base` to the findings, unless the segment has been trimmed meanwhile.
    fn report(&self, base: Offset, damage: StoreError) {
        if let Some(segment) = self.segments.lock().get_mut(&base) {
            segment.is_damaged = true;
            self.findings.add(damage);
        }
    }

    /// Returns the base of the segment that contains `offset`, and that of the next, or else the largest
    /// offset. Fails if the segment has been trimmed.
    fn locate(&self, offset: Offset) -> Result<(Offset, Offset)> {
        let segments = self.segments.lock();
        let Some((&base, _)) = segments.range(..=offset).next_back() else {
            let first = segments.keys().next().map_or(0, |first| first.0);
            return Err(definite(StoreErrorCause::Trimmed { first }));
        };
        let next = segments.range(base..).nth(1);
        Ok((base, next.map_or(Offset(u64::MAX), |(next, _)| *next)))
    }

    /// Returns a reader of the segment at `base`, at the last indexed batch that does not start after `from`. Also
    /// returns the damage of its header, the first time that is found.
    fn reader(&self, base: Offset, from: Offset) -> Result<(FrameReader, Option<StoreError>)> {
        let mut cursor = Cursor::first(base.0);
        let mut open_file = None;
        let mut recovered_id = None;
        if let Some(segment) = self.segments.lock().get(&base) {
            let index = &segment.index;
            let earlier = &index[..index.partition_point(|entry| entry.number <= from.0)];
            cursor = earlier.last().copied().unwrap_or(cursor);
            open_file.clone_from(&segment.file);
            recovered_id = segment.recovered_id;
        }
        if let Some(file) = open_file {
            return Ok((FrameReader::new(file, cursor)?, None));
        }
        let path = path(&self.directory, base);
        let stored = require_file(&path, self.disk.open_read_only(&path))?;
        if let Some(id) = recovered_id
            && FrameFile::new(&path, Ok(Arc::clone(&stored))).is_err()
        {
            return Ok((
                FrameReader::new(FrameFile::with_id(&path, stored, id), cursor)?,
                None,
            ));
        }
        let (file, damage) = FrameFile::recover(&path, stored)?;
        if let Some(segment) = self.segments.lock().get_mut(&base) {
            segment.recovered_id = damage.as_ref().map(|_| file.id);
        }
        Ok((FrameReader::new(file, cursor)?, damage))
    }

    /// Returns the position of the first indexed batch that starts after `offset`, in the segment at `base`.
    fn position_after(&self, base: Offset, offset: Offset) -> Option<u64> {
        let segments = self.segments.lock();
        let index = &segments.get(&base)?.index;
        let later = index.get(index.partition_point(|entry| entry.number <= offset.0))?;
        Some(later.position)
    }

    fn add_to_index(&self, base: Offset, start: Cursor) {
        if let Some(Segment { index, .. }) = self.segments.lock().get_mut(&base) {
            let last_position = index.last().map_or(0, |last| last.position);
            if start.position >= last_position + INDEX_INTERVAL_BYTES {
                index.push(start);
            }
        }
    }

    /// Prevents the removal of segments until the guard is dropped, so that a backup can copy them. Until
    /// then, `trim` does nothing. The segments that it would have removed stay until `trim` is called again.
    pub fn pin(&self) -> PinGuard<'_> {
        *self.pin_count.lock() += 1;
        PinGuard(self)
    }

    /// Returns true if a sealed segment lies entirely before `offset`.
    pub fn has_segment_before(&self, offset: Offset) -> bool {
        let segments = self.segments.lock();
        segments.keys().nth(1).is_some_and(|next| *next <= offset)
    }

    /// Removes the sealed segments that lie entirely before `before`. Does nothing while a `PinGuard` exists.
    /// Before each removal, calls `announce` with the log's new first offset.
    pub fn trim(&self, before: Offset, announce: impl Fn(Offset)) -> Result<()> {
        loop {
            // Hold this lock during the removal, so that no segment disappears after `pin` has returned.
            let pin_count = self.pin_count.lock();
            if *pin_count > 0 || !self.has_segment_before(before) {
                return Ok(());
            }
            let Some((base, segment)) = self.segments.lock().pop_first() else {
                return Ok(());
            };
            announce(self.first());
            let path = path(&self.directory, base);
            // Remove oldest first and sync each removal, so that a power loss can't leave a gap in the log.
            if let Err(error) = remove_if_present(&*self.disk, &path)
                .and_then(|()| self.disk.sync_directory(&self.directory))
            {
                if path.exists() {
                    self.segments.lock().insert(base, segment);
                }
                return Err(io_error(&path, &error));
            }
        }
    }

    /// Syncs all segments to disk, except those that are missing.
    pub fn sync_all(&self) -> Result<()> {
        for base in self.bases() {
            let path = path(&self.directory, base);
            if path.exists() {
                sync_file(&*self.disk, &path)?;
            }
        }
        Ok(())
    }

    /// Sets the open file of the segment at `base`, and adds that segment if it is new.
    fn set_file(&self, base: Offset, file: Option<Arc<FrameFile>>) {
        self.segments.lock().entry(base).or_default().file = file;
    }
}

/// Returns a segment's next valid batch. What reaches past `next_base`, the start of the next segment, is not its own.
fn next_batch(reader: &mut FrameReader, next_base: Offset) -> Result<Option<Frame>> {
    if reader.cursor.number >= next_base.0 {
        return Ok(None);
    }
    let batch = reader.next_frame()?;
    Ok(batch.filter(|batch| batch.end().number <= next_base.0))
}

/// The segment that receives appends.
pub struct ActiveSegment {
    pub base: Offset,
    pub writer: FrameWriter,
    list: Arc<SegmentList>,
}

impl ActiveSegment {
    /// Creates an empty segment, and adds it to `list`.
    pub fn create(list: &Arc<SegmentList>, base: Offset) -> Result<Self> {
        let path = path(&list.directory, base);
        let writer = FrameWriter::create(&*list.disk, &path, [0; 2], base.0, |_| Ok(()))?;
        Ok(Self::new(list, base, writer))
    }

    /// Continues the last segment of `list`. `last` is the last batch that its scan has found.
    pub fn resume(list: &Arc<SegmentList>, base: Offset, last: Option<&Frame>) -> Result<Self> {
        let path = path(&list.directory, base);
        let file = FrameFile::new(&path, list.disk.open(&path))?;
        let writer = FrameWriter::resume(file, base.0, last)?;
        Ok(Self::new(list, base, writer))
    }

    fn new(list: &Arc<SegmentList>, base: Offset, writer: FrameWriter) -> Self {
        list.set_file(base, Some(Arc::clone(&writer.file)));
        let list = Arc::clone(list);
        Self { base, writer, list }
    }

    /// Returns the offset after the last record.
    pub fn end(&self) -> Offset {
        Offset(self.writer.end.number)
    }

    /// Appends a batch. See [`FrameWriter::append`].
    pub fn append(&mut self, batch: &mut FrameBuffer) -> Result<Frame> {
        let batch = self.writer.append(batch)?;
        self.list.add_to_index(self.base, batch.start);
        Ok(batch)
    }

    /// Seals the segment, unless it is empty, and continues in a new one. `must_sync` is false if the log may
    /// lose records in a power failure. After an error that is not fatal, the segment is still active.
    pub fn roll(&mut self, must_sync: bool) -> Result<()> {
        if self.end() == self.base {
            return Ok(());
        }
        self.writer.truncate()?;
        if must_sync {
            self.writer.syncer.sync()?;
        }
        let next = Self::create(&self.list, self.end())?;
        // The sealed segment may have been trimmed already.
        if let Some(sealed) = self.list.segments.lock().get_mut(&self.base) {
            sealed.file = None;
        }
        *self = next;
        Ok(())
    }

    /// Gives up the reserved space, and syncs and closes the file.
    pub fn close(mut self) -> Result<()> {
        let truncated = self.writer.truncate();
        let synced = self.writer.syncer.sync();
        self.list.set_file(self.base, None);
        synced.and(truncated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_named_by_its_first_offset() {
        assert_eq!(
            path(Path::new("hub"), Offset(42)),
            Path::new("hub/00000000000000000042.seg")
        );
        assert_eq!(parse_base("00000000000000000042.seg"), Some(Offset(42)));
        assert_eq!(
            parse_base("18446744073709551615.seg"),
            Some(Offset(u64::MAX))
        );
        for other in [
            "meta",
            "42.seg",
            "00000000000000000042.seg.tmp",
            "+0000000000000000042.seg",
        ] {
            assert_eq!(parse_base(other), None, "{other}");
        }
    }
}
