//! The lane: a gateway's one way into a log's stream. One group is in flight, and nothing passes it.
//!
//! ```text
//! form a group --> publish --> seen in the feed: stored
//!      ^            |  |  ^
//!      '- refused --'  '--' in doubt: the same bytes again, for as long as it takes
//! ```
//! An append fails only while no part of it can have been stored, unless the log itself ends.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use oncewire_protocol::log::{Body, Certainty, Record};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, RETRY_PAUSE};
use super::errors::{Result, definite, history_lost, in_doubt, unreachable};
use super::feed::Feed;
use super::group::{GROUP_RECORDS_MAX, HEADER_BYTES, Header, LENGTH_BYTES};
use crate::store::{StoreError, StoreErrorCause};

/// No append is taken while so many bytes of memory wait.
pub(super) const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The most bytes in a group. A larger record goes alone.
const GROUP_BYTES: usize = 256 << 10;
/// How many bytes a full log still takes of records that move or end sessions.
pub(super) const RESERVE_BYTES: u64 = 64 << 20;

/// Whether a full log takes a record when it is `excess` bytes over its limit.
pub(super) fn fits_full_log(body: &Body, excess: u64) -> bool {
    match body {
        // Without these there might never be a leader again who trims the log.
        Body::NodeStarted(_) | Body::NodeGone(_) => true,
        Body::Attached { .. }
        | Body::Released { .. }
        | Body::Ended { .. }
        | Body::Told { .. }
        | Body::Acked { .. } => excess < RESERVE_BYTES,
        _ => false,
    }
}

pub(super) struct Lane {
    feed: Arc<Feed>,
    /// At how many bytes the stream is full.
    bytes_max: Option<u64>,
    queue: Mutex<Queue>,
    filled: Notify,
}

#[derive(Default)]
struct Queue {
    appends: VecDeque<Append>,
    bytes: usize,
    /// Why no more appends are taken.
    refusal: Option<StoreError>,
}

struct Append {
    records: Vec<(Arc<Record>, Bytes)>,
    /// How many of them are stored.
    stored: usize,
    /// How many more are in the group in flight.
    in_flight: usize,
    bytes: usize,
    since: Instant,
    done: oneshot::Sender<Result<()>>,
}

impl Append {
    fn is_untouched(&self) -> bool {
        self.stored + self.in_flight == 0
    }
}

impl Queue {
    /// Takes the records of the next group.
    fn form(&mut self, bytes_max: usize) -> (Vec<Arc<Record>>, Vec<Bytes>) {
        let (mut records, mut encodings, mut bytes) = (Vec::new(), Vec::new(), HEADER_BYTES);
        for append in &mut self.appends {
            for (record, encoded) in &append.records[append.stored..] {
                bytes += LENGTH_BYTES + encoded.len();
                if records.len() == GROUP_RECORDS_MAX || (bytes > bytes_max && !records.is_empty()) {
                    return (records, encodings);
                }
                records.push(Arc::clone(record));
                encodings.push(encoded.clone());
                append.in_flight += 1;
            }
        }
        (records, encodings)
    }

    /// The group in flight is stored.
    fn settle(&mut self) {
        while let Some(mut append) = self.appends.pop_front() {
            append.stored += std::mem::take(&mut append.in_flight);
            if append.stored < append.records.len() {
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
        // The caller need not wait.
        let _ = append.done.send(outcome);
    }
}

impl Lane {
    pub fn new(feed: Arc<Feed>, bytes_max: Option<u64>) -> Self {
        Self { feed, bytes_max, queue: Mutex::default(), filled: Notify::new() }
    }

    /// Queues records behind those of all earlier calls. The receiver gets the outcome.
    pub fn push(&self, records: Vec<Arc<Record>>) -> Result<oneshot::Receiver<Result<()>>> {
        let records: Vec<_> = records.iter().map(|record| (Arc::clone(record), record.encode())).collect();
        let largest = records.iter().map(|(_, encoded)| encoded.len()).max().unwrap_or(0);
        if HEADER_BYTES + LENGTH_BYTES + largest > self.connection().payload_bytes_max() {
            return Err(definite(StoreErrorCause::TooLarge { bytes: largest }));
        }
        let bytes = records.iter().map(|(record, encoded)| record.memory_bytes() + encoded.len()).sum();
        let mut queue = self.queue.lock();
        if let Some(refusal) = &queue.refusal {
            return Err(refusal.clone());
        }
        if queue.bytes >= QUEUE_BYTES_MAX {
            return Err(definite(StoreErrorCause::Overloaded));
        }
        let (done, outcome) = oneshot::channel();
        queue.bytes += bytes;
        queue.appends.push_back(Append {
            records,
            stored: 0,
            in_flight: 0,
            bytes,
            since: Instant::now(),
            done,
        });
        self.filled.notify_one();
        Ok(outcome)
    }

    /// Takes no more appends. When the queue is empty, the lane ends the feed.
    pub fn close(&self) {
        self.queue.lock().refusal.get_or_insert(definite(StoreErrorCause::Closed));
        self.filled.notify_one();
    }

    /// Sends groups until the log is closed or fails.
    pub async fn run(self: Arc<Self>) {
        let Err(error) = self.send_all().await;
        self.feed.fail(error.clone());
        let mut queue = self.queue.lock();
        queue.fail(&error, |_| true);
        queue.refusal = Some(error);
    }

    async fn send_all(&self) -> Result<Infallible> {
        let mut header = Header { lane: rand::random(), number: 1, previous: 0 };
        loop {
            let (records, encodings) = self.next_group().await?;
            self.feed.announce(header, records.into());
            let refusal = tokio::select! {
                biased;
                sequence = self.feed.until(|state| state.own_sequence) => {
                    header = Header { number: header.number + 1, previous: sequence?, ..header };
                    self.queue.lock().settle();
                    continue;
                }
                refusal = self.publish(header.encode(&encodings)) => refusal?,
            };
            self.queue.lock().appends.iter_mut().for_each(|append| append.in_flight = 0);
            self.pause(&refusal).await;
        }
    }

    async fn next_group(&self) -> Result<(Vec<Arc<Record>>, Vec<Bytes>)> {
        loop {
            {
                let mut queue = self.queue.lock();
                self.refuse_if_full(&mut queue);
                let group = queue.form(GROUP_BYTES.min(self.connection().payload_bytes_max()));
                if !group.0.is_empty() {
                    return Ok(group);
                }
                // Appends without records.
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
        let Some(excess) = self.feed.state.lock().stream_bytes.checked_sub(bytes_max) else { return };
        queue.fail(&definite(StoreErrorCause::LogFull { bytes_max }), |append| {
            append.is_untouched()
                && !append.records.iter().all(|(record, _)| fits_full_log(&record.body, excess))
        });
    }

    /// Publishes a group until the caller sees it in the feed. Returns only with the reason why it was certainly not
    /// stored, or fails because the stream has lost it.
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
                return Err(definite(StoreErrorCause::Fatal(loss.to_string())));
            }
            self.pause(&unreachable(format!("stream {} can't be read", source.stream.name))).await;
        }
    }

    /// Between two attempts: fails the appends that have waited too long and were certainly not stored.
    async fn pause(&self, error: &StoreError) {
        let limit = self.connection().patience.give_up;
        self.queue.lock().fail(error, |append| append.is_untouched() && append.since.elapsed() >= limit);
        sleep(RETRY_PAUSE).await;
    }

    fn connection(&self) -> &Connection {
        &self.feed.source.stream.connection
    }
}
