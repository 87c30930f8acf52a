//! The batcher (`Lane`): a gateway's only writer to a log's stream. It keeps one record batch in flight at a
//! time, so batches are stored in order.
//!
//! ```text
//! form a batch --> publish --> seen by the fetcher: stored
//!      ^            |  |  ^
//!      '- refused --'  '--' outcome unknown: resend the same bytes, without a time limit
//! ```
//! An append fails only if no part of it can have been stored, unless the log itself is closed or fails.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use oncewire_protocol::log::{Body, Certainty, Record};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, RETRY_PAUSE};
use super::errors::{Result, definite, history_lost, in_doubt, unreachable};
use super::feed::Feed;
use super::group::{EncodedRecords, GROUP_RECORDS_MAX, HEADER_BYTES, Header};
use super::space::{Priority, Space};
use crate::store::{StoreError, StoreErrorCause};

/// The memory limit of the append queue, in bytes.
pub(super) const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The size limit of a record batch, in bytes. A larger record is sent alone.
const GROUP_BYTES: usize = 256 << 10;
/// The number of bytes by which records that move or end sessions may exceed the limit of a log or queue.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;

/// Returns true if a log or queue that is `excess` bytes over its limit still accepts this record.
pub(super) fn fits_reserve(body: &Body, excess: u64) -> bool {
    match body {
        // Without these, the hub might never again get a leader to trim the log.
        Body::NodeStarted(_) | Body::NodeGone(_) => true,
        Body::Attached { .. } | Body::Released { .. } => excess < RESERVE_BYTES,
        other => other.is_essential() && excess < RESERVE_BYTES,
    }
}

pub(super) struct Lane {
    feed: Arc<Feed>,
    /// The size in bytes at which the stream counts as full.
    bytes_max: Option<u64>,
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Default)]
struct Queue {
    appends: VecDeque<Append>,
    bytes: usize,
    /// The error for new appends, once the batcher is closed or has failed.
    refusal: Option<StoreError>,
}

struct Append {
    records: Vec<Arc<Record>>,
    encoded: EncodedRecords,
    /// The end of the stored part of this append.
    stored: Position,
    /// The end of the part that is stored or in flight.
    sent: Position,
    bytes: usize,
    since: Instant,
    done: oneshot::Sender<Result<()>>,
}

#[derive(Default, Clone, Copy)]
struct Position {
    records: usize,
    bytes: usize,
}

impl Append {
    fn is_untouched(&self) -> bool {
        self.sent.records == 0
    }

    fn fits_reserve(&self, excess: u64) -> bool {
        self.records.iter().all(|record| fits_reserve(&record.body, excess))
    }

    fn check_space(&self, space: &Space) -> Result<()> {
        if !self.is_untouched() || self.fits_reserve(u64::MAX) {
            return Ok(());
        }
        let priority = if self.fits_reserve(0) { Priority::Session } else { Priority::Publish };
        space.check(priority, self.encoded.as_bytes().len())
    }
}

impl Queue {
    /// Builds the next record batch. Returns its records and its encoded message, or `None` if no records are
    /// queued.
    fn form(&mut self, header: Header, bytes_max: usize) -> Option<(Vec<Arc<Record>>, Bytes)> {
        let (mut records, mut runs, mut bytes) = (Vec::new(), Vec::new(), HEADER_BYTES);
        for Append { records: all, encoded, stored, sent, .. } in &mut self.appends {
            for (record, size) in all[stored.records..].iter().zip(encoded.sizes_from(stored.bytes)) {
                bytes += size;
                if records.len() == GROUP_RECORDS_MAX || (bytes > bytes_max && !records.is_empty()) {
                    break;
                }
                records.push(Arc::clone(record));
                *sent = Position { records: sent.records + 1, bytes: sent.bytes + size };
            }
            runs.push(&encoded.as_bytes()[stored.bytes..sent.bytes]);
            if sent.records < all.len() {
                break;
            }
        }
        (!records.is_empty()).then(|| (records, header.encode(&runs)))
    }

    /// Returns the bytes that can't be refused any more: the unstored rest of all appends that were partly
    /// sent.
    fn unrefusable_bytes(&self) -> usize {
        let touched =
            self.appends.iter().take_while(|append| !append.is_untouched() || append.records.is_empty());
        touched.map(|append| append.encoded.as_bytes().len() - append.stored.bytes).sum()
    }

    /// Marks the in-flight record batch as stored, and resolves the appends that are now complete.
    fn settle(&mut self) {
        while let Some(mut append) = self.appends.pop_front() {
            append.stored = append.sent;
            if append.stored.records < append.records.len() {
                return self.appends.push_front(append);
            }
            self.answer(append, Ok(()));
        }
    }

    fn fail(&mut self, error: &StoreError, is_chosen: impl Fn(&Append) -> bool) {
        for append in std::mem::take(&mut self.appends) {
            if is_chosen(&append) {
                let error = definite(error.cause.clone());
                let error = if append.is_untouched() { error } else { in_doubt(error) };
                self.answer(append, Err(error));
            } else {
                self.appends.push_back(append);
            }
        }
    }

    fn answer(&mut self, append: Append, outcome: Result<()>) {
        self.bytes -= append.bytes;
        // The caller may have dropped the receiver.
        let _ = append.done.send(outcome);
    }
}

impl Lane {
    pub fn new(feed: Arc<Feed>, bytes_max: Option<u64>) -> Self {
        Self { feed, bytes_max, queue: Mutex::default(), filled: Notify::new() }
    }

    /// Queues records after those of all earlier calls. The returned receiver gets the outcome.
    pub fn push(&self, records: Vec<Arc<Record>>) -> Result<oneshot::Receiver<Result<()>>> {
        let encoded = EncodedRecords::of(&records);
        let largest = encoded.sizes_from(0).max().unwrap_or(0);
        if HEADER_BYTES + largest > self.connection().payload_bytes_max() {
            return Err(definite(StoreErrorCause::TooLarge { bytes: largest }));
        }
        let bytes =
            encoded.memory_bytes() + records.iter().map(|record| record.memory_bytes()).sum::<usize>();
        let ((done, outcome), start) = (oneshot::channel(), Position::default());
        let append =
            Append { records, encoded, stored: start, sent: start, bytes, since: Instant::now(), done };
        let mut queue = self.queue.lock();
        if let Some(refusal) = &queue.refusal {
            return Err(refusal.clone());
        }
        if queue.bytes.checked_sub(QUEUE_BYTES_MAX).is_some_and(|excess| !append.fits_reserve(excess as u64))
        {
            return Err(definite(StoreErrorCause::Overloaded));
        }
        queue.bytes += bytes;
        queue.appends.push_back(append);
        self.filled.notify_one();
        Ok(outcome)
    }

    /// Refuses further appends. The batcher stops the fetcher once the queue is empty.
    pub fn close(&self) {
        self.queue.lock().refusal.get_or_insert(definite(StoreErrorCause::Closed));
        self.filled.notify_one();
    }

    /// Sends record batches until the log is closed or fails.
    pub async fn run(self: Arc<Self>) {
        let Err(error) = self.send_all().await;
        self.feed.fail(error.clone());
        let mut queue = self.queue.lock();
        queue.fail(&error, |_| true);
        queue.refusal = Some(error);
    }

    async fn send_all(&self) -> Result<Infallible> {
        let mut header = Header { lane: rand::random(), number: 1, previous: 0 };
        let mut claim = self.connection().space.claim(0);
        loop {
            claim.resize(self.queue.lock().unrefusable_bytes());
            let (records, message) = self.next_group(header).await?;
            claim.resize(self.queue.lock().unrefusable_bytes());
            self.feed.announce(header, records.into());
            let refusal = tokio::select! {
                biased;
                sequence = self.feed.until(|state| state.own_sequence) => {
                    header = Header { number: header.number + 1, previous: sequence?, ..header };
                    self.queue.lock().settle();
                    continue;
                }
                refusal = self.publish(message) => refusal?,
            };
            self.queue.lock().appends.iter_mut().for_each(|append| append.sent = append.stored);
            self.pause(&refusal).await;
        }
    }

    async fn next_group(&self, header: Header) -> Result<(Vec<Arc<Record>>, Bytes)> {
        loop {
            if self.bytes_max.is_some() {
                self.connection().space.measure_if_due().await;
            }
            {
                let mut queue = self.queue.lock();
                self.refuse_if_full(&mut queue);
                if let Some(group) =
                    queue.form(header, GROUP_BYTES.min(self.connection().payload_bytes_max()))
                {
                    return Ok(group);
                }
                // Resolve any empty appends.
                queue.settle();
                queue.refusal.clone().map_or(Ok(()), Err)?;
            }
            tokio::select! {
                () = self.filled.notified() => {}
                ended = self.feed.until(|_| None) => return ended,
            }
        }
    }

    fn refuse_if_full(&self, queue: &mut Queue) {
        let Some(bytes_max) = self.bytes_max else { return };
        let space = &self.connection().space;
        if let Err(full) = space.check(Priority::Publish, queue.bytes) {
            queue.fail(&full, |append| append.check_space(space).is_err());
        }
        let Some(excess) = self.feed.state.lock().stream_bytes.checked_sub(bytes_max) else { return };
        queue.fail(&definite(StoreErrorCause::LogFull { bytes_max }), |append| {
            append.is_untouched() && !append.fits_reserve(excess)
        });
    }

    /// Publishes a record batch, and resends it while the outcome is unknown. On success this never returns:
    /// the caller cancels it when the fetcher sees the batch.
    ///
    /// `Ok` holds the reason why the batch was definitely not stored. `Err` means that the stream lost the
    /// batch or the fetcher has stopped.
    async fn publish(&self, group: Bytes) -> Result<StoreError> {
        let (connection, source) = (self.connection(), &self.feed.source);
        let mut is_in_doubt = false;
        let sequence = loop {
            match connection.publish(&source.subject, None, group.clone(), connection.patience.resend).await {
                Ok(sequence) => break sequence,
                Err(error) if error.certainty == Certainty::Definite && !is_in_doubt => return Ok(error),
                Err(error) => {
                    is_in_doubt = true;
                    self.pause(&error).await;
                }
            }
        };
        self.feed.hear_of(sequence);
        loop {
            let missed = self
                .feed
                .until(|state| (state.last >= sequence && state.own_sequence.is_none()).then_some(()));
            if let Ok(missed) = timeout(connection.patience.resend, missed).await {
                missed?;
                let loss = history_lost(
                    &source.stream.name,
                    &format!("two messages were stored as message {sequence}"),
                );
                self.feed.report_loss(loss);
                return self.feed.until(|_| None).await;
            }
            self.pause(&unreachable(format!("stream {} can't be read", source.stream.name))).await;
        }
    }

    /// Waits between two attempts. First fails the appends that have timed out and were definitely not
    /// stored.
    async fn pause(&self, error: &StoreError) {
        let connection = self.connection();
        connection.note_failure(Some(&self.feed.source.stream.name), error);
        // Fail at once if the store is full, because that lasts longer than an election.
        let limit = if error.is_full() { Duration::ZERO } else { connection.patience.give_up };
        let error = connection.space.explain(error.clone());
        self.queue.lock().fail(&error, |append| append.is_untouched() && append.since.elapsed() >= limit);
        sleep(RETRY_PAUSE).await;
    }

    fn connection(&self) -> &Connection {
        &self.feed.source.stream.connection
    }
}
