//! A segment: one redb file of a hub's log, holding record batches from its base (first) offset on. redb is
//! an embedded database, and a record batch is a run of consecutive records that is stored as one value.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use oncewire_protocol::log::Offset;
use redb::{Database, OwnedAccessGuard, ReadableDatabase as _, TableDefinition};

use super::record_batch;
use super::record_batch::BatchError;
use crate::store::embedded::disk::Disk;
use crate::store::embedded::disk::redb_file::{
    FillError, OpenOptions, RedbFile, open_overlay, overlay_from_file, redb_error, write_error,
};
use crate::store::embedded::errors::damaged;
use crate::store::error::{Result, unknown_version};
use crate::store::{RecordPage, StoreError};

/// Record batches, keyed by the offset of their first record.
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");

/// The size of redb's cache for the active segment, in bytes.
const ACTIVE_CACHE_BYTES: usize = 16 * 1024 * 1024;
/// The size of redb's cache for a sealed segment, in bytes.
const SEALED_CACHE_BYTES: usize = 4 * 1024 * 1024;

const SUFFIX: &str = ".redb";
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

/// Returns the options for opening the active segment.
fn active_options(sync_enabled: bool) -> OpenOptions {
    OpenOptions {
        cache_bytes: ACTIVE_CACHE_BYTES,
        sync_enabled,
    }
}

/// The segment that receives appends.
pub struct ActiveSegment {
    /// The segment's first offset.
    pub base: Offset,
    path: PathBuf,
    file: RedbFile,
}

impl ActiveSegment {
    /// Creates an empty segment.
    pub fn create(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        sync_enabled: bool,
    ) -> Result<Self> {
        let path = path(directory, base);
        let file = RedbFile::create(disk, &path, active_options(sync_enabled), |transaction| {
            transaction.open_table(LOG)?;
            Ok(())
        })?;
        Ok(Self { base, path, file })
    }

    /// Opens an existing segment for appending.
    pub fn open(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        sync_enabled: bool,
    ) -> Result<Self> {
        let path = path(directory, base);
        let file = RedbFile::open(disk, &path, active_options(sync_enabled))?;
        Ok(Self { base, path, file })
    }

    /// Appends record batches in one commit. After an error, nothing more may be committed to this value: the
    /// caller must seal or drop it.
    pub fn commit(&self, batches: &[(Offset, Vec<u8>)]) -> Result<()> {
        let commit = || -> Result<(), redb::Error> {
            let transaction = self.file.database.begin_write()?;
            let mut table = transaction.open_table(LOG)?;
            for (first, bytes) in batches {
                table.insert(first.0, bytes.as_slice())?;
            }
            drop(table);
            Ok(transaction.commit()?)
        };
        commit().map_err(|error| write_error(&self.path, &self.file.failure, error))
    }

    /// Returns a read-only view of the segment.
    pub fn contents(&self) -> SegmentContents<'_> {
        SegmentContents {
            path: &self.path,
            database: &self.file.database,
        }
    }

    /// Closes the database and reopens it as a sealed segment, reusing the file descriptor.
    pub fn seal(self) -> Result<SealedSegment> {
        let Self {
            path,
            file: RedbFile { database, file, .. },
            ..
        } = self;
        // Drop first, so that any final writes reach the file before it is read.
        drop(database);
        let database = overlay_from_file(file, &path, SEALED_CACHE_BYTES, false)?;
        Ok(SealedSegment { path, database })
    }

    /// Syncs the file to disk, even if commits are configured not to sync.
    pub fn sync(&self) -> std::io::Result<()> {
        self.file.file.sync()
    }
}

/// A segment that is opened only for reading.
pub struct SealedSegment {
    path: PathBuf,
    database: Database,
}

impl SealedSegment {
    /// Opens a sealed segment. If `check_integrity` is true, the whole file is first checked for damage.
    pub fn open(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        check_integrity: bool,
    ) -> Result<Self> {
        let path = path(directory, base);
        let database = open_overlay(disk, &path, SEALED_CACHE_BYTES, check_integrity)?;
        Ok(Self { path, database })
    }

    /// Returns a read-only view of the segment.
    pub fn contents(&self) -> SegmentContents<'_> {
        SegmentContents {
            path: &self.path,
            database: &self.database,
        }
    }
}

/// Encoded record batches, each with the offset of its first record.
pub type EncodedBatches = Vec<(Offset, Vec<u8>)>;

/// Creates a complete segment from the record batches that `next_batches` returns, in order. `next_batches`
/// is called until it returns an empty list or an error, which is passed on.
pub fn create_from_batches(
    disk: &dyn Disk,
    directory: &Path,
    base: Offset,
    mut next_batches: impl FnMut() -> Result<EncodedBatches>,
) -> Result<()> {
    let path = path(directory, base);
    RedbFile::create_compact(disk, &path, active_options(true), |transaction| {
        let mut table = transaction.open_table(LOG)?;
        loop {
            let batches = next_batches().map_err(FillError::Source)?;
            if batches.is_empty() {
                return Ok(());
            }
            for (first, encoded) in batches {
                table.insert(first.0, encoded.as_slice())?;
            }
        }
    })?;
    Ok(())
}

/// Converts the decoding error of the record batch that starts at `first` in the segment at `path`.
pub fn batch_error(path: &Path, first: Offset, error: &BatchError) -> StoreError {
    let position = format!("record batch at offset {}", first.0);
    match *error {
        BatchError::UnknownVersion(version) => unknown_version(
            format!("{}, {position}", path.display()),
            version,
            record_batch::BATCH_VERSION,
        ),
        _ => damaged(path, format!("{position}: {error}")),
    }
}

/// The offset of a record batch's first record, and the batch's bytes in redb's cache.
pub type StoredBatch = (Offset, OwnedAccessGuard<&'static [u8]>);

/// A read-only view of a segment's record batches.
pub struct SegmentContents<'a> {
    path: &'a Path,
    database: &'a Database,
}

impl SegmentContents<'_> {
    /// Returns the offset after the last record, or `None` if the segment is empty.
    pub fn end(&self) -> Result<Option<Offset>> {
        let Some((first, encoded)) = self.batch_at(Offset(u64::MAX))? else {
            return Ok(None);
        };
        let count = record_batch::record_count(first, encoded.value())
            .map_err(|error| batch_error(self.path, first, &error))?;
        Ok(Some(Offset(first.0 + count)))
    }

    /// Returns true if a record batch starts at `first`.
    pub fn has_batch_at(&self, first: Offset) -> Result<bool> {
        let batch = self.batch_at(first)?;
        Ok(batch.is_some_and(|(start, _)| start == first))
    }

    /// Returns the checksum of the record batch that contains `offset`, or of the last batch if `offset` is
    /// past the end. Returns `None` if no batch starts at or before `offset`.
    pub fn checksum_at(&self, offset: Offset) -> Result<Option<u64>> {
        let batch = self.batch_at(offset)?;
        Ok(batch.and_then(|(_, encoded)| record_batch::checksum(encoded.value())))
    }

    /// Reads records in `from..end`. Stops after the record batch that reaches `records_max` or `bytes_max`,
    /// so either limit may be exceeded. Fails if the records do not start at `from`, or have a gap.
    pub fn read(
        &self,
        from: Offset,
        end: Offset,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<RecordPage> {
        let mut page = RecordPage::new();
        let mut bytes = 0;
        for batch in self.batches_from(from)? {
            let (first, encoded) = batch?;
            let mut records = record_batch::decode(first, encoded.value(), from)
                .map_err(|error| batch_error(self.path, first, &error))?;
            records.retain(|(offset, _)| *offset < end);
            let expected = Offset(from.0 + page.len() as u64);
            if let Some((offset, _)) = records.first()
                && *offset != expected
            {
                let detail = format!("no record at offset {}", expected.0);
                return Err(damaged(self.path, detail));
            }
            page.append(&mut records);
            bytes += encoded.value().len();
            if page.len() >= records_max || bytes >= bytes_max || first >= end {
                break;
            }
        }
        Ok(page)
    }

    /// Returns the encoded record batches that start in `from..end`. Stops after the batch that reaches
    /// `bytes_max`.
    pub fn encoded_batches(
        &self,
        from: Offset,
        end: Offset,
        bytes_max: usize,
    ) -> Result<EncodedBatches> {
        let mut batches = EncodedBatches::new();
        let mut bytes = 0;
        for batch in self.batches_from(from)? {
            let (first, encoded) = batch?;
            if (from..end).contains(&first) {
                bytes += encoded.value().len();
                batches.push((first, encoded.value().to_vec()));
            }
            if bytes >= bytes_max || first >= end {
                break;
            }
        }
        Ok(batches)
    }

    /// Iterates over the record batches in order, starting with the one that contains `from`.
    pub fn batches_from(&self, from: Offset) -> Result<impl Iterator<Item = Result<StoredBatch>>> {
        let start = self.batch_at(from)?.map_or(0, |(first, _)| first.0);
        self.batches(start..=u64::MAX)
    }

    /// Returns the last record batch that starts at or before `offset`.
    fn batch_at(&self, offset: Offset) -> Result<Option<StoredBatch>> {
        self.batches(0..=offset.0)?.next_back().transpose()
    }

    /// Iterates over the record batches that start in `range`.
    fn batches(
        &self,
        range: RangeInclusive<u64>,
    ) -> Result<impl DoubleEndedIterator<Item = Result<StoredBatch>>> {
        let open = || -> Result<_, redb::Error> {
            let table = self.database.begin_read()?.open_table(LOG)?;
            Ok(table.range_owned(range)?)
        };
        let entries = open().map_err(|error| redb_error(self.path, error))?;
        Ok(entries.map(|entry| match entry {
            Ok((key, encoded)) => Ok((Offset(key.value()), encoded)),
            Err(error) => Err(redb_error(self.path, error)),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_named_by_its_first_offset() {
        let directory = Path::new("hub");
        assert_eq!(
            path(directory, Offset(42)),
            Path::new("hub/00000000000000000042.redb")
        );
        assert_eq!(parse_base("00000000000000000042.redb"), Some(Offset(42)));
        assert_eq!(
            parse_base("18446744073709551615.redb"),
            Some(Offset(u64::MAX))
        );
        for other in [
            "meta.redb",
            "42.redb",
            "00000000000000000042.redb.tmp",
            "+0000000000000000042.redb",
        ] {
            assert_eq!(parse_base(other), None, "{other}");
        }
    }
}
