//! Tails a log: reads from disk until it has caught up, then takes new records from an in-memory buffer. The
//! log's writer adds records to that buffer once it has written them to disk.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::Stream;
use oncewire_core::log::Offset;

use super::appender::Appender;
use super::tail_buffer::{TailId, TailPoll};
use crate::store::error::{Result, definite};
use crate::store::{RecordRun, StoreErrorCause};

/// A reader of a log, as a stream of runs of records.
pub struct EmbeddedTail {
    log: Arc<Appender>,
    /// Identifies this tail to the buffer, which tracks the offset that the tail reads next.
    id: TailId,
    /// The last offset that the reader needs. A read from disk stops there.
    last: Offset,
    /// The disk read in flight.
    disk_read: Option<BoxFuture<'static, Result<RecordRun>>>,
}

impl EmbeddedTail {
    pub fn new(log: Arc<Appender>, from: Offset, last: Offset) -> Self {
        let id = log.with_tail_buffer(|buffer| buffer.add_tail(from));
        Self {
            log,
            id,
            last,
            disk_read: None,
        }
    }
}

impl Stream for EmbeddedTail {
    type Item = Result<RecordRun>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(disk_read) = &mut self.disk_read {
                let result = ready!(disk_read.poll_unpin(context));
                self.disk_read = None;
                if let Ok(run) = &result
                    && let Some((last_offset, _)) = run.last()
                {
                    self.log.with_tail_buffer(|buffer| {
                        buffer.advance(self.id, Offset(last_offset.0 + 1))
                    });
                }
                return Poll::Ready(Some(result));
            }
            let first = self.log.files.segments.first();
            if self.log.with_tail_buffer(|buffer| buffer.position(self.id)) < first {
                return Poll::Ready(Some(Err(definite(StoreErrorCause::Trimmed {
                    first: first.0,
                }))));
            }
            match self
                .log
                .with_tail_buffer(|buffer| buffer.poll_next(self.id, context.waker()))
            {
                TailPoll::Records(run) => return Poll::Ready(Some(Ok(run))),
                TailPoll::Pending => return Poll::Pending,
                TailPoll::OnDisk(from, end) => {
                    let segments = Arc::clone(&self.log.files.segments);
                    let last = self.last;
                    let read = move || segments.read(from, last, end);
                    self.disk_read = Some(self.log.queues.run_blocking(read));
                }
            }
        }
    }
}

impl Drop for EmbeddedTail {
    fn drop(&mut self) {
        self.log
            .with_tail_buffer(|buffer| buffer.remove_tail(self.id));
    }
}
