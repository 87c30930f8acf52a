//! A segment: one redb file of a hub's log, holding record batches from its base (first) offset on.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use oncewire_protocol::log::Offset;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition};

use super::backend::FailureCell;
use super::disk::Disk;
use super::group::{self, GroupError};
use super::redb_file::{OpenOptions, RedbFile, damaged, definite, open_overlay, overlay, redb_cause};
use crate::store::{Portion, StoreError, StoreErrorCause};

/// Record batches, keyed by the offset of their first record.
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");

/// The size of redb's cache for the active segment, in bytes.
const ACTIVE_CACHE_BYTES: usize = 16 * 1024 * 1024;
/// The size of redb's cache for a sealed segment, in bytes.
const SEALED_CACHE_BYTES: usize = 4 * 1024 * 1024;

const SUFFIX: &str = ".redb";
const NAME_DIGITS: usize = 20;

/// Returns the path of the segment that starts at `base`.
pub(super) fn path(directory: &Path, base: Offset) -> PathBuf {
    directory.join(format!("{:0NAME_DIGITS$}{SUFFIX}", base.0))
}

/// Parses the base offset from a file name. Returns `None` if it is not a segment's name.
pub(super) fn base_of(name: &str) -> Option<Offset> {
    let digits = name.strip_suffix(SUFFIX)?;
    let is_number = digits.len() == NAME_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { digits.parse().ok().map(Offset) } else { None }
}

/// Returns true if `name` looks like a segment's name, but its number has the wrong length or is too large.
pub(super) fn is_nearly_named(name: &str) -> bool {
    let digits = name.strip_suffix(SUFFIX).unwrap_or_default();
    base_of(name).is_none() && !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the options for opening the active segment.
fn active(syncs: bool) -> OpenOptions {
    OpenOptions { cache_bytes: ACTIVE_CACHE_BYTES, syncs }
}

/// The segment that receives appends.
pub(super) struct ActiveSegment {
    /// The segment's first offset.
    pub(super) base: Offset,
    path: PathBuf,
    file: RedbFile,
}

impl ActiveSegment {
    /// Creates an empty segment.
    pub(super) fn create(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        syncs: bool,
    ) -> Result<Self, StoreError> {
        let path = path(directory, base);
        let file = RedbFile::create(disk, &path, active(syncs), |transaction| {
            transaction.open_table(LOG)?;
            Ok(())
        })?;
        Ok(Self { base, path, file })
    }

    /// Opens an existing segment for appending.
    pub(super) fn open(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        syncs: bool,
    ) -> Result<Self, StoreError> {
        let path = path(directory, base);
        let file = RedbFile::open(disk, &path, active(syncs))?;
        Ok(Self { base, path, file })
    }

    /// Appends record batches in one commit. After an error the segment must be dropped.
    pub(super) fn commit(&self, groups: &[(Offset, Vec<u8>)]) -> Result<(), StoreErrorCause> {
        let commit = || -> Result<(), redb::Error> {
            let transaction = self.file.database.begin_write()?;
            let mut table = transaction.open_table(LOG)?;
            for (first, bytes) in groups {
                table.insert(first.0, bytes.as_slice())?;
            }
            drop(table);
            Ok(transaction.commit()?)
        };
        commit().map_err(|error| self.file.cause(&self.path, error))
    }

    /// Returns a read-only view of the segment.
    pub(super) fn contents(&self) -> Contents<'_> {
        Contents { path: &self.path, database: &self.file.database }
    }

    /// Closes the database and reopens it as a sealed segment, reusing the file descriptor.
    pub(super) fn seal(self) -> Result<SealedSegment, StoreError> {
        let Self { path, file: RedbFile { database, file, .. }, .. } = self;
        // Drop first, so that any final writes reach the file before it is read.
        drop(database);
        let database = overlay(file, &path, SEALED_CACHE_BYTES, false)?;
        Ok(SealedSegment { path, database })
    }

    /// Syncs the file to disk, even if commits are configured not to sync.
    pub(super) fn sync(&self) -> std::io::Result<()> {
        self.file.file.sync()
    }
}

/// A read-only segment. Its file never changes.
pub(super) struct SealedSegment {
    path: PathBuf,
    database: Database,
}

impl SealedSegment {
    /// Opens a sealed segment. If `checks` is true, the whole file is first checked for damage.
    pub(super) fn open(
        disk: &dyn Disk,
        directory: &Path,
        base: Offset,
        checks: bool,
    ) -> Result<Self, StoreError> {
        let path = path(directory, base);
        let database = open_overlay(disk, &path, SEALED_CACHE_BYTES, checks)?;
        Ok(Self { path, database })
    }

    /// Returns a read-only view of the segment.
    pub(super) fn contents(&self) -> Contents<'_> {
        Contents { path: &self.path, database: &self.database }
    }
}

/// Encoded record batches, each with the offset of its first record.
pub(super) type Groups = Vec<(Offset, Vec<u8>)>;

/// Creates a complete segment from the record batches that `next` returns, in order. `next` is called until
/// it returns an empty list or an error, which is passed on.
pub(super) fn create_whole(
    disk: &dyn Disk,
    directory: &Path,
    base: Offset,
    next: impl Fn() -> Result<Groups, StoreError>,
) -> Result<(), StoreError> {
    let wrong = Cell::new(None);
    let created = RedbFile::create_compact(disk, &path(directory, base), active(true), |transaction| {
        let mut table = transaction.open_table(LOG)?;
        loop {
            match next() {
                Ok(groups) if groups.is_empty() => return Ok(()),
                Ok(groups) => {
                    for (first, stored) in groups {
                        table.insert(first.0, stored.as_slice())?;
                    }
                }
                Err(error) => {
                    wrong.set(Some(error));
                    return Ok(());
                }
            }
        }
    });
    wrong.take().map_or(Ok(()), Err)?;
    created.map(drop)
}

/// A read-only view of a segment's record batches.
pub(super) struct Contents<'a> {
    path: &'a Path,
    database: &'a Database,
}

impl Contents<'_> {
    /// Returns the offset after the last record, or `None` if the segment is empty.
    pub(super) fn end(&self) -> Result<Option<Offset>, StoreError> {
        let mut end = None;
        self.scan(|table| {
            if let Some((first, bytes)) = table.last()? {
                end = Some((first.value(), group::count(Offset(first.value()), bytes.value())));
            }
            Ok(())
        })?;
        let Some((first, records)) = end else { return Ok(None) };
        let records = records.map_err(|error| definite(self.damaged_group(Offset(first), &error)))?;
        Ok(Some(Offset(first + records)))
    }

    /// Returns true if a record batch starts at `first`.
    pub(super) fn contains(&self, first: Offset) -> Result<bool, StoreError> {
        let mut found = false;
        self.scan(|table| {
            found = table.get(first.0)?.is_some();
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns the checksum of the record batch that contains `offset`, or `None` if the offset is before
    /// this segment.
    pub(super) fn checksum_at(&self, offset: Offset) -> Result<Option<u64>, StoreError> {
        let mut checksum = None;
        self.scan(|table| {
            let found = table.range(..=offset.0)?.next_back().transpose()?;
            checksum = found.and_then(|(_, stored)| group::checksum(stored.value()));
            Ok(())
        })?;
        Ok(checksum)
    }

    /// Reads records in `from..end`. Stops after the record batch that reaches `records_max` or `bytes_max`,
    /// so either limit may be exceeded.
    pub(super) fn read(
        &self,
        from: Offset,
        end: Offset,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Portion, StoreError> {
        let mut portion = Portion::new();
        let mut bytes_left = bytes_max;
        self.groups(from, |first, bytes| {
            let mut records = group::decode(first, bytes, from)?;
            records.retain(|(offset, _)| *offset < end);
            portion.append(&mut records);
            bytes_left = bytes_left.saturating_sub(bytes.len());
            let is_enough = portion.len() >= records_max || bytes_left == 0 || first >= end;
            Ok(if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(portion)
    }

    /// Returns the encoded record batches that start in `from..end`. Stops after the batch that reaches
    /// `bytes_max`.
    pub(super) fn stored_groups(
        &self,
        from: Offset,
        end: Offset,
        bytes_max: usize,
    ) -> Result<Groups, StoreError> {
        let mut groups = Groups::new();
        let mut bytes = 0;
        self.groups(from, |first, stored| {
            if first >= from && first < end {
                bytes += stored.len();
                groups.push((first, stored.to_vec()));
            }
            Ok(if bytes >= bytes_max || first >= end {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        Ok(groups)
    }

    /// Visits record batches in order, starting with the one that contains `from`.
    pub(super) fn groups(
        &self,
        from: Offset,
        mut visit: impl FnMut(Offset, &[u8]) -> Result<ControlFlow<()>, GroupError>,
    ) -> Result<(), StoreError> {
        let mut wrong = None;
        self.scan(|table| {
            let begin =
                table.range(..=from.0)?.next_back().transpose()?.map_or(0, |(first, _)| first.value());
            for entry in table.range(begin..)? {
                let (first, bytes) = entry?;
                match visit(Offset(first.value()), bytes.value()) {
                    Ok(ControlFlow::Continue(())) => {}
                    Ok(ControlFlow::Break(())) => break,
                    Err(error) => {
                        wrong = Some(self.damaged_group(Offset(first.value()), &error));
                        break;
                    }
                }
            }
            Ok(())
        })?;
        wrong.map_or(Ok(()), |cause| Err(definite(cause)))
    }

    fn scan(
        &self,
        read: impl FnOnce(&redb::ReadOnlyTable<u64, &'static [u8]>) -> Result<(), redb::Error>,
    ) -> Result<(), StoreError> {
        let scan = || {
            let transaction = self.database.begin_read()?;
            read(&transaction.open_table(LOG)?)
        };
        scan().map_err(|error| definite(redb_cause(self.path, &FailureCell::default(), error)))
    }

    /// Converts a record batch's decoding error into a cause that names the file and the offset.
    pub(super) fn damaged_group(&self, first: Offset, error: &GroupError) -> StoreErrorCause {
        match error {
            GroupError::UnknownVersion(version) => StoreErrorCause::UnknownVersion {
                place: format!("{}, group at offset {}", self.path.display(), first.0),
                found: u64::from(*version),
                known: u64::from(group::GROUP_VERSION),
            },
            _ => damaged(self.path, format!("group at offset {}: {error}", first.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_named_by_its_first_offset() {
        let directory = Path::new("hub");
        assert_eq!(path(directory, Offset(42)), Path::new("hub/00000000000000000042.redb"));
        assert_eq!(base_of("00000000000000000042.redb"), Some(Offset(42)));
        assert_eq!(base_of("18446744073709551615.redb"), Some(Offset(u64::MAX)));
        for other in ["meta.redb", "42.redb", "00000000000000000042.redb.tmp", "+0000000000000000042.redb"] {
            assert_eq!(base_of(other), None, "{other}");
        }
    }
}
