//! Reads a hub's log from a data directory that no gateway is using, without changing its files.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_protocol::log::{Offset, PageId};

use super::CHECK_CACHE_BYTES;
use super::disk::SystemDisk;
use super::disk::redb_file::open_overlay;
use super::meta::{META_FILE, MetaContents};
use super::pages::PageFiles;
use super::segments::segment::SealedSegment;
use crate::store::error::{Result, definite};
use crate::store::{Checkpoint, CheckpointStream, LogReader, RecordPage, StoreErrorCause, Tail};

/// The approximate size of one read, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// A hub's log in an [`OfflineStore`](super::OfflineStore). Its reads block the calling thread.
#[derive(Debug, Clone)]
pub struct OfflineLog {
    directory: PathBuf,
    /// The offsets of each segment, in order. A damaged hub may have gaps.
    segments: Vec<Range<Offset>>,
}

impl OfflineLog {
    pub(super) fn new(directory: PathBuf, segments: Vec<Range<Offset>>) -> Self {
        Self {
            directory,
            segments,
        }
    }

    fn read_checkpoints(&self) -> Result<Vec<(String, Checkpoint)>> {
        let path = self.directory.join(META_FILE);
        let database = open_overlay(&SystemDisk, &path, CHECK_CACHE_BYTES, false)?;
        let contents = MetaContents::new(&path, &database);
        let mut checkpoints = Vec::new();
        contents.scan_checkpoints("", |key, encoded| {
            checkpoints.push((key.to_owned(), contents.decode(key, encoded)?));
            Ok(true)
        })?;
        Ok(checkpoints)
    }
}

impl LogReader for OfflineLog {
    fn checkpoints(&self) -> CheckpointStream {
        stream::iter([self.read_checkpoints()]).boxed()
    }

    fn records(&self, from: Offset) -> Tail {
        let mut pages = Pages {
            log: self.clone(),
            next: from,
            segment: None,
        };
        stream::iter(std::iter::from_fn(move || pages.read().transpose())).boxed()
    }

    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        ready(PageFiles::new(Arc::new(SystemDisk), &self.directory).read(id)).boxed()
    }

    fn end_offset(&self) -> BoxFuture<'static, Result<Offset>> {
        let end = self.segments.last().map_or(Offset(0), |last| last.end);
        ready(Ok(end)).boxed()
    }
}

/// A read through the segments.
struct Pages {
    log: OfflineLog,
    next: Offset,
    /// The segment that contains `next`, if it is open.
    segment: Option<SealedSegment>,
}

impl Pages {
    /// Reads the next page. Returns `None` at the end of the log.
    fn read(&mut self) -> Result<Option<RecordPage>> {
        let Some(range) = self.log.segments.iter().find(|range| self.next < range.end) else {
            return Ok(None);
        };
        if self.next < range.start {
            let first = range.start.0;
            return Err(definite(StoreErrorCause::Trimmed { first }));
        }
        let segment = match self.segment.take() {
            Some(segment) => segment,
            None => SealedSegment::open(&SystemDisk, &self.log.directory, range.start, false)?,
        };
        let page = segment
            .contents()
            .read(self.next, range.end, usize::MAX, PAGE_BYTES)?;
        let Some((last, _)) = page.last() else {
            return Ok(None);
        };
        self.next = Offset(last.0 + 1);
        if self.next < range.end {
            self.segment = Some(segment);
        }
        Ok(Some(page))
    }
}
