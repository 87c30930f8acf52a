//! Reads a hub's log from a data directory that no gateway is using, without changing its files.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, StreamExt};
use oncewire_core::log::{Offset, PageId};

use super::disk::Disk;
use super::meta::StoredMeta;
use super::pages::PageFiles;
use super::segments::SegmentList;
use crate::store::error::Result;
use crate::store::{Checkpoint, CheckpointStream, LogReader, Tail};

/// A hub's log in an [`OfflineStore`](super::OfflineStore). Its reads block the calling thread.
#[derive(Debug, Clone)]
pub struct OfflineLog {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    segments: Arc<SegmentList>,
    end: Offset,
}

impl OfflineLog {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        directory: PathBuf,
        bases: impl Iterator<Item = Offset>,
        end: Offset,
    ) -> Self {
        Self {
            segments: Arc::new(SegmentList::new(Arc::clone(&disk), &directory, bases)),
            disk,
            directory,
            end,
        }
    }

    fn read_checkpoints(&self) -> Result<Vec<(String, Checkpoint)>> {
        let snapshot = StoredMeta::read(&*self.disk, &self.directory)?.snapshot("");
        snapshot.into_entries().collect()
    }
}

impl LogReader for OfflineLog {
    fn checkpoints(&self) -> CheckpointStream {
        stream::iter([self.read_checkpoints()]).boxed()
    }

    fn records(&self, from: Offset) -> Tail {
        self.old_records(from, Offset(u64::MAX))
    }

    fn old_records(&self, from: Offset, last: Offset) -> Tail {
        let log = self.clone();
        let mut next = from;
        let read_page = move || {
            if next >= log.end || next > last.max(from) {
                return None;
            }
            let page = log.segments.read(next, last, log.end);
            next.0 += page.as_ref().map_or(0, Vec::len) as u64;
            Some(page)
        };
        stream::iter(std::iter::from_fn(read_page)).boxed()
    }

    fn page(&self, id: PageId) -> BoxFuture<'static, Result<Option<Bytes>>> {
        ready(PageFiles::new(Arc::clone(&self.disk), &self.directory).read(id)).boxed()
    }

    fn end_offset(&self) -> BoxFuture<'static, Result<Offset>> {
        ready(Ok(self.end)).boxed()
    }
}
