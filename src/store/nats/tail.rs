//! A reader of a log. It takes record batches from the fetcher's buffer, or from the stream while it lags
//! beyond that buffer.
//!
//! Duplicate batches are passed on: every gateway must see the same records, and the fold ignores duplicates
//! (R8).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{StreamExt, try_unfold};
use oncewire_protocol::log::Offset;
use tokio::time::sleep;

use super::connection::RETRY_PAUSE;
use super::errors::Result;
use super::feed::Feed;
use super::group::{Continuity, Group, offset_of, sequence_of};
use super::stream::Stored;
use crate::store::{Portion, StoreErrorCause, Tail};

/// The number of records at which a tail stops adding record batches to the item that it yields.
const PORTION_RECORDS: usize = 1024;

/// Streams the records from `from` on, until the log is closed.
pub(super) fn tail(feed: Arc<Feed>, from: Offset) -> Tail {
    let first = sequence_of(from);
    let reader = Reader {
        next: feed.cursor(first),
        feed,
        from,
        // A record batch that begins before `from` is not checked, because an earlier reader has done that.
        continuity: Continuity::since(first + u64::from(offset_of(first) < from)),
        read: VecDeque::new(),
    };
    try_unfold(reader, |mut reader| async move {
        match reader.portion().await {
            Err(error) if error.cause == StoreErrorCause::Closed => Ok(None),
            portion => Ok(Some((portion?, reader))),
        }
    })
    .boxed()
}

struct Reader {
    feed: Arc<Feed>,
    from: Offset,
    next: Arc<AtomicU64>,
    continuity: Continuity,
    /// The unprocessed messages of the last read from the stream.
    read: VecDeque<Stored>,
}

impl Reader {
    async fn portion(&mut self) -> Result<Portion> {
        let mut portion = Vec::new();
        while portion.len() < PORTION_RECORDS {
            match self.at_hand()? {
                Some(group) => {
                    let stream = &self.feed.source.stream.name;
                    if offset_of(group.sequence) >= self.from
                        && let Err(loss) = self.continuity.check(stream, group.sequence, group.header)
                    {
                        self.feed.report_loss(loss);
                        return self.feed.until(|_| None).await;
                    }
                    group.copy_to(&mut portion, self.from);
                    self.next.store(group.sequence + 1, Ordering::Relaxed);
                }
                None if portion.is_empty() => self.wait().await?,
                None => break,
            }
        }
        Ok(portion)
    }

    /// Returns the next record batch, if it is in memory.
    fn at_hand(&mut self) -> Result<Option<Group>> {
        match self.read.pop_front() {
            Some(stored) => Group::decode(&self.feed.source.stream.name, &stored).map(Some),
            None => Ok(self.feed.state.lock().kept(self.next.load(Ordering::Relaxed)).cloned()),
        }
    }

    /// Waits until the next record batch is stored. Tries once to read it if the fetcher has not buffered it.
    async fn wait(&mut self) -> Result<()> {
        let next = self.next.load(Ordering::Relaxed);
        let is_kept = self.feed.until(|state| match state.kept(next) {
            Some(_) => Some(true),
            None => (state.last >= next && state.failure.is_none()).then_some(false),
        });
        if !is_kept.await? {
            match self.feed.source.read(next).await {
                Err(error) if error.may_pass() => sleep(RETRY_PAUSE).await,
                read => self.read = read?.into(),
            }
            // Drop messages beyond the fetcher's position, because only the fetcher verifies that the history
            // is unchanged.
            let last = self.feed.state.lock().last;
            self.read.retain(|stored| stored.sequence <= last);
        }
        Ok(())
    }
}
