//! A reader of a log. It takes record batches from the buffer of the fetcher, the task that follows the end
//! of the log's NATS stream. While it lags beyond that buffer, it reads from the stream itself.
//!
//! A record batch is the records in one NATS message. A batch that was resent can be stored twice. Such
//! duplicates are passed on: every gateway must see the same records, and the fold ignores duplicates (R8).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{StreamExt, try_unfold};
use oncewire_core::log::Offset;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::fetcher::Fetcher;
use super::read_cache::ReadCache;
use super::record_batch::{ContinuityChecker, RecordBatch, offset_of, sequence_of};
use crate::store::error::Result;
use crate::store::nats::client::connection::RETRY_PAUSE;
use crate::store::nats::client::stream::StoredMessage;
use crate::store::nats::errors::transient;
use crate::store::{RecordRun, StoreErrorCause, Tail, end_with};

/// A reader returns records in runs. It stops adding record batches to a run at this number of records.
const RUN_RECORDS: usize = 1024;

/// The state of one tail or scan.
pub struct Reader {
    fetcher: Arc<Fetcher>,
    /// The offset at which the tail starts. Earlier records are skipped.
    from: Offset,
    /// The number (sequence) of the stream's message that holds the next record batch. The fetcher reads it
    /// to decide what to keep buffered.
    next_sequence: Arc<AtomicU64>,
    /// The sequence at which reading ahead stops. Later messages are fetched only when they are needed.
    last_sequence: u64,
    /// Detects record batches that are missing from the stream.
    continuity: ContinuityChecker,
    /// The unprocessed messages of the last read from the stream.
    unread_messages: VecDeque<StoredMessage>,
    cache: Option<Arc<Mutex<ReadCache>>>,
}

impl Reader {
    /// Creates a reader of the records from `from` on.
    pub fn new(fetcher: Arc<Fetcher>, from: Offset) -> Self {
        let first_sequence = sequence_of(from);
        // If `from` is in the middle of a record batch, start checking for lost batches at the next one. The
        // reader that consumed the first records of that batch has already checked it.
        let first_checked = first_sequence + u64::from(offset_of(first_sequence) < from);
        Self {
            next_sequence: Arc::new(AtomicU64::new(first_sequence)),
            fetcher,
            from,
            last_sequence: u64::MAX,
            continuity: ContinuityChecker::starting_at(first_checked),
            unread_messages: VecDeque::new(),
            cache: None,
        }
    }

    /// Shares what this reader reads from the stream with the other readers that have `cache`.
    pub fn with_cache(mut self, cache: Arc<Mutex<ReadCache>>) -> Self {
        self.cache = Some(cache);
        self
    }

    /// Makes the fetcher keep the record batches that this reader still needs, and include this reader when
    /// it reports how far the slowest reader lags. A tail calls this, and a scan does not.
    pub fn register(&self) {
        self.fetcher.register_cursor(&self.next_sequence);
    }

    /// Streams the records until the log is closed or an error ends the tail.
    pub fn into_stream(self) -> Tail {
        try_unfold(self, |mut reader| async move {
            match reader.next_run().await {
                Err(error) if error.cause == StoreErrorCause::Closed => Ok(None),
                run => Ok(Some((run?, reader))),
            }
        })
        .boxed()
    }

    /// Like `into_stream`, but ends with the first record at or after `last`.
    pub fn into_scan(mut self, last: Offset) -> Tail {
        self.last_sequence = sequence_of(last);
        end_with(self.into_stream(), last)
    }

    /// Waits for at least one record. Returns a run with that record and the following ones that are already
    /// in memory, up to about `RUN_RECORDS`. A missing record batch is reported to the fetcher as lost
    /// history, and fails the tail.
    async fn next_run(&mut self) -> Result<RecordRun> {
        let mut run = Vec::new();
        while run.len() < RUN_RECORDS {
            match self.next_buffered_batch()? {
                Some(batch) => {
                    let stream = &self.fetcher.source.stream.name;
                    if offset_of(batch.sequence) >= self.from
                        && let Err(loss) =
                            self.continuity.check(stream, batch.sequence, batch.header)
                    {
                        self.fetcher.report_loss(loss);
                        return Err(self.fetcher.stopped().await);
                    }
                    batch.copy_to(&mut run, self.from);
                    self.next_sequence
                        .store(batch.sequence + 1, Ordering::Relaxed);
                }
                None if run.is_empty() => self.wait_for_batch().await?,
                None => break,
            }
        }
        Ok(run)
    }

    /// Returns the next record batch, if it is in memory.
    fn next_buffered_batch(&mut self) -> Result<Option<RecordBatch>> {
        let next_sequence = self.next_sequence.load(Ordering::Relaxed);
        match self.unread_messages.pop_front() {
            Some(message) => {
                RecordBatch::decode(&self.fetcher.source.stream.name, &message).map(Some)
            }
            None => Ok(self
                .fetcher
                .state
                .lock()
                .buffered_batch(next_sequence)
                .cloned()),
        }
    }

    /// Waits until the fetcher has reached the next record batch. If that batch is not in the fetcher's
    /// buffer, tries once to read it, and the batches after it, from the stream into `unread_messages`. After
    /// a transient error, pauses and returns `Ok` with nothing read, so that the caller tries again.
    async fn wait_for_batch(&mut self) -> Result<()> {
        let next_sequence = self.next_sequence.load(Ordering::Relaxed);
        let cache = self.cache.as_ref();
        if let Some(message) = cache.and_then(|cache| cache.lock().get(next_sequence)) {
            self.unread_messages.push_back(message);
            return Ok(());
        }
        let is_buffered =
            self.fetcher
                .wait_for(|state| match state.buffered_batch(next_sequence) {
                    Some(_) => Some(true),
                    None => (state.last_sequence >= next_sequence && state.failure.is_none())
                        .then_some(false),
                });
        if !is_buffered.await? {
            // Spawn a task, so that a caller that stops polling does not keep its part of the budget of reads.
            let fetcher = Arc::clone(&self.fetcher);
            let last = self.last_sequence;
            let task = tokio::spawn(async move { fetcher.read(next_sequence, last).await });
            match AbortOnDropHandle::new(task).await.map_err(transient)? {
                Err(error) if error.is_transient() => sleep(RETRY_PAUSE).await,
                result => self.unread_messages = result?.into(),
            }
            // Drop the messages that the fetcher has not reached yet, because only the fetcher verifies that
            // the stream has not lost or replaced messages.
            let last_sequence = self.fetcher.state.lock().last_sequence;
            self.unread_messages
                .retain(|message| message.sequence <= last_sequence);
            if let Some(cache) = cache {
                cache.lock().add(&self.unread_messages);
            }
        }
        Ok(())
    }
}
