//! The batcher: a gateway's only writer to a log's stream. It packs records into record batches, one per
//! NATS message, and keeps one in flight at a time, so batches are stored in order.
//!
//! Publishing a batch has one of three outcomes:
//!
//! * The fetcher sees the batch in the stream. The batch is stored, and the batcher forms the next one.
//! * NATS refuses the batch. The batcher forms a new one from the appends that are still queued.
//! * The outcome is unknown. The batcher resends the same bytes, without a time limit.
//!
//! If the message size limit of NATS (`max_payload`) is lowered, a batch with an unknown outcome may be too
//! large to resend. To learn the outcome, the batcher then withdraws the batch: it publishes a small
//! placeholder with the same `Nats-Msg-Id` header. NATS deduplicates by that header, so it stores either
//! the batch or the placeholder, and the fetcher sees which. If it is the placeholder, the batch counts as
//! refused. The placeholder is a copy of an earlier, stored batch, so the fold ignores its records as
//! duplicates (R8).
//!
//! While the log is running, an append fails only if none of its records can have been stored. If the log
//! stops, because of an error or before a close has finished, an append that has been sent fails with an
//! indefinite error: its records may have been stored.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::{HeaderMap, header};
use bytes::Bytes;
use oncewire_core::log::{Body, FailureCertainty, MessageRecord, Record, ReserveClass};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::fetcher::Fetcher;
use super::record_batch::{BATCH_RECORDS_MAX, BatchHeader, EncodedRecords, HEADER_BYTES};
use crate::store::error::{Result, definite, in_doubt};
use crate::store::nats::client::connection::{Connection, RETRY_PAUSE};
use crate::store::nats::client::space::{Priority, SpaceTracker};
use crate::store::nats::errors::{history_lost, transient};
use crate::store::nats::layout::{LogLimit, RESERVE_BYTES};
use crate::store::{StoreError, StoreErrorCause};

/// The memory limit of the append queue, in bytes.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The size limit of a record batch, in bytes. A larger record is sent alone.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Only a record batch larger than this many bytes gets a `Nats-Msg-Id` header, and so can be withdrawn.
/// Smaller batches need none, because they fit any `max_payload` with which a gateway can work.
const WITHDRAWABLE_BYTES_MIN: usize = 32 << 10;
/// The batcher keeps its latest stored batch of at most this many bytes, for use as a placeholder.
const PLACEHOLDER_BYTES_MAX: usize = 4 << 10;

/// The maximum number of bytes by which a subscription's copy of a message is larger than the record that
/// published it. A subscription makes such a copy, in a new record, to deliver the message to a worker or to
/// replay it.
pub const COPY_OVERHEAD_BYTES: usize = 16 << 10;

/// Returns the margin, in bytes, by which a record must stay below the size limit of a NATS message. Only a
/// record that publishes a message has a margin, so that a subscription's copy of that message also fits. A
/// message whose copy could not be stored would block its subscription for ever.
fn copy_overhead(body: &Body) -> usize {
    match body {
        Body::Message(
            MessageRecord::Published(_) | MessageRecord::Sent(_) | MessageRecord::Transaction(_),
        ) => COPY_OVERHEAD_BYTES,
        _ => 0,
    }
}

/// Returns true if an append queue that is `excess` bytes over its size limit still accepts this
/// record. The reserve is the `RESERVE_BYTES` beyond that limit, and the record's class decides how much of
/// it the record may use.
pub fn fits_reserve(body: &Body, excess: u64) -> bool {
    match body.info().class {
        ReserveClass::Ordinary => false,
        ReserveClass::Worker => excess < RESERVE_BYTES / 2,
        ReserveClass::Essential => excess < RESERVE_BYTES,
        ReserveClass::Unconditional => true,
    }
}

/// Queues the appends to one log, and sends them as record batches.
pub struct Batcher {
    fetcher: Arc<Fetcher>,
    /// The configured size in bytes at which the stream counts as full. `None` for the heartbeat log, which
    /// has no limit.
    bytes_max: Option<u64>,
    queue: Mutex<Queue>,
    /// Notified when an append is queued or the batcher is closed.
    wakeup: Notify,
}

#[derive(Default)]
struct Queue {
    appends: VecDeque<Append>,
    /// The memory that `appends` use, in bytes.
    bytes: usize,
    /// The error for new appends, once the batcher is closed or has failed.
    refusal: Option<StoreError>,
}

/// One queued call to `append`.
struct Append {
    records: Vec<Arc<Record>>,
    encoded: EncodedRecords,
    /// The position up to which this append is stored. An append can span several record batches.
    stored_end: AppendProgress,
    /// The position up to which this append is stored or in flight.
    sent_end: AppendProgress,
    /// The memory that this append uses, in bytes.
    bytes: usize,
    queued_at: Instant,
    reply: oneshot::Sender<Result<()>>,
}

/// A position within an append, as a number of records and of their encoded bytes.
#[derive(Default, Clone, Copy)]
struct AppendProgress {
    records: usize,
    bytes: usize,
}

impl Append {
    fn is_unsent(&self) -> bool {
        self.sent_end.records == 0
    }

    fn unstored_bytes(&self) -> usize {
        self.encoded.as_bytes().len() - self.stored_end.bytes
    }

    /// Returns true if a queue that is `excess` bytes over its limit still accepts all these records.
    fn fits_reserve(&self, excess: u64) -> bool {
        self.records
            .iter()
            .all(|record| fits_reserve(&record.body, excess))
    }

    /// Fails if NATS has too little space for this append. Never fails for an append whose sending has begun,
    /// or whose records are all exempt from size limits (`ReserveClass::Unconditional`).
    fn check_space(&self, space: &SpaceTracker) -> Result<()> {
        let priority = match ReserveClass::of_all(&self.records) {
            _ if !self.is_unsent() => return Ok(()),
            ReserveClass::Ordinary => Priority::Publish,
            ReserveClass::Worker => Priority::Worker,
            ReserveClass::Essential => Priority::Session,
            ReserveClass::Unconditional => return Ok(()),
        };
        space.check(priority, self.encoded.as_bytes().len())
    }
}

impl Queue {
    /// Builds the next record batch, of at most `bytes_max` bytes unless its first record is larger, and
    /// marks its records as in flight. Returns those records and the encoded message, or `None` if no records
    /// are queued.
    fn build_batch(
        &mut self,
        header: BatchHeader,
        bytes_max: usize,
    ) -> Option<(Vec<Arc<Record>>, Bytes)> {
        let mut records = Vec::new();
        let mut slices = Vec::new();
        let mut bytes = HEADER_BYTES;
        for Append {
            records: append_records,
            encoded,
            stored_end,
            sent_end,
            ..
        } in &mut self.appends
        {
            let sizes = encoded.sizes_from(stored_end.bytes);
            for (record, size) in append_records[stored_end.records..].iter().zip(sizes) {
                bytes += size;
                if records.len() == BATCH_RECORDS_MAX || (bytes > bytes_max && !records.is_empty())
                {
                    break;
                }
                records.push(Arc::clone(record));
                sent_end.records += 1;
                sent_end.bytes += size;
            }
            slices.push(&encoded.as_bytes()[stored_end.bytes..sent_end.bytes]);
            if sent_end.records < append_records.len() {
                break;
            }
        }
        if records.is_empty() {
            return None;
        }
        Some((records, header.encode(&slices)))
    }

    /// Returns the bytes still to be stored for the appends whose sending has begun. Such appends can no
    /// longer be refused, so the batcher reserves this much of NATS's free space.
    fn irrevocable_bytes(&self) -> usize {
        let sent_appends = self
            .appends
            .iter()
            .take_while(|append| !append.is_unsent() || append.records.is_empty());
        sent_appends.map(Append::unstored_bytes).sum()
    }

    /// Marks the in-flight record batch as stored, and resolves the appends that are now complete.
    fn resolve_stored(&mut self) {
        while let Some(mut append) = self.appends.pop_front() {
            append.stored_end = append.sent_end;
            if append.stored_end.records < append.records.len() {
                return self.appends.push_front(append);
            }
            self.resolve(append, Ok(()));
        }
    }

    /// Fails the appends that `should_fail` selects, which is called in the queue's order. For those that were
    /// sent in whole or in part, the error is indefinite: their records may have been stored.
    fn fail(&mut self, error: &StoreError, mut should_fail: impl FnMut(&Append) -> bool) {
        for append in std::mem::take(&mut self.appends) {
            if should_fail(&append) {
                let error = definite(error.cause.clone());
                let error = if append.is_unsent() {
                    error
                } else {
                    in_doubt(error)
                };
                self.resolve(append, Err(error));
            } else {
                self.appends.push_back(append);
            }
        }
    }

    fn resolve(&mut self, append: Append, outcome: Result<()>) {
        self.bytes -= append.bytes;
        // The caller may have dropped the receiver.
        let _ = append.reply.send(outcome);
    }
}

impl Batcher {
    pub fn new(fetcher: Arc<Fetcher>, bytes_max: Option<u64>) -> Self {
        Self {
            fetcher,
            bytes_max,
            queue: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    /// Queues records after those of all earlier calls. The returned receiver gets the outcome.
    pub fn push(&self, records: Vec<Arc<Record>>) -> Result<oneshot::Receiver<Result<()>>> {
        let encoded = EncodedRecords::new(&records);
        let bytes_max = self.record_bytes_max();
        let delivery_bytes_max = self.delivery_bytes_max();
        for (bytes, record) in encoded.sizes_from(0).zip(&records) {
            let overhead = copy_overhead(&record.body);
            if bytes + overhead > bytes_max {
                return Err(self.connection().too_large(bytes));
            }
            // In a small stream, a message could be stored and then never be delivered to a worker.
            if overhead > 0 && bytes + overhead > delivery_bytes_max {
                return Err(definite(StoreErrorCause::TooLarge { bytes }));
            }
        }
        let bytes = encoded.memory_bytes()
            + records
                .iter()
                .map(|record| record.memory_bytes())
                .sum::<usize>();
        let (reply, receiver) = oneshot::channel();
        let start = AppendProgress::default();
        let queued_at = Instant::now();
        let append = Append {
            records,
            encoded,
            stored_end: start,
            sent_end: start,
            bytes,
            queued_at,
            reply,
        };
        let mut queue = self.queue.lock();
        if let Some(refusal) = &queue.refusal {
            return Err(refusal.clone());
        }
        if let Some(excess) = queue.bytes.checked_sub(QUEUE_BYTES_MAX)
            && !append.fits_reserve(excess as u64)
        {
            return Err(definite(StoreErrorCause::Overloaded));
        }
        queue.bytes += bytes;
        queue.appends.push_back(append);
        self.wakeup.notify_one();
        Ok(receiver)
    }

    /// Refuses further appends. The batcher stops the fetcher once the queue is empty.
    pub fn close(&self) {
        self.queue
            .lock()
            .refusal
            .get_or_insert(definite(StoreErrorCause::Closed));
        self.wakeup.notify_one();
    }

    /// Sends record batches until the log is closed or fails. Then stops the fetcher, fails the queued
    /// appends and refuses new ones.
    pub async fn run(self: Arc<Self>) {
        let Err(error) = self.send_all().await;
        self.fetcher.fail(error.clone());
        let mut queue = self.queue.lock();
        queue.fail(&error, |_| true);
        queue.refusal = Some(error);
    }

    /// Sends one record batch after another. Returns only with the error that stops the batcher.
    async fn send_all(&self) -> Result<Infallible> {
        let mut header = BatchHeader {
            batcher_id: rand::random(),
            number: 1,
            previous_sequence: 0,
        };
        let mut claim = self.connection().space.claim(0);
        let mut placeholder = None;
        loop {
            claim.resize(self.queue.lock().irrevocable_bytes());
            let (records, message) = self.next_batch(header).await?;
            claim.resize(self.queue.lock().irrevocable_bytes());
            self.fetcher.register_in_flight(header, records.into());
            let refusal = tokio::select! {
                biased;
                sequence = self.fetcher.wait_for(|state| state.in_flight_sequence) => {
                    header = BatchHeader { number: header.number + 1, previous_sequence: sequence?, ..header };
                    self.queue.lock().resolve_stored();
                    if message.len() <= PLACEHOLDER_BYTES_MAX {
                        placeholder = Some(message);
                    }
                    continue;
                }
                refusal = self.publish(message.clone(), placeholder.clone()) => refusal?,
            };
            for append in &mut self.queue.lock().appends {
                append.sent_end = append.stored_end;
            }
            if matches!(refusal.cause, StoreErrorCause::TooLarge { .. }) {
                self.refuse_too_large(&refusal)?;
            }
            self.back_off(&refusal).await;
        }
    }

    /// Handles a lowered `max_payload`: fails with `error` each queued append that contains a record which no
    /// longer fits in a NATS message.
    ///
    /// If such an append is partly stored, returns a fatal error and fails no append. That append can be
    /// neither completed nor refused, and would block the log.
    fn refuse_too_large(&self, error: &StoreError) -> Result<()> {
        let bytes_max = self.record_bytes_max();
        let is_too_large = |append: &Append| {
            append
                .encoded
                .sizes_from(append.stored_end.bytes)
                .any(|bytes| bytes > bytes_max)
        };
        let mut queue = self.queue.lock();
        if queue
            .appends
            .front()
            .is_some_and(|append| !append.is_unsent() && is_too_large(append))
        {
            let advice = "the max_payload of NATS was lowered during a write: raise it again, or lower \
                          message_bytes_max";
            return Err(definite(StoreErrorCause::Fatal(advice.to_owned())));
        }
        queue.fail(error, is_too_large);
        Ok(())
    }

    /// Returns the log's size limit, if it has one.
    pub fn limit(&self) -> Option<LogLimit> {
        self.bytes_max
            .map(|bytes_max| LogLimit::new(bytes_max, self.fetcher.state.lock().max_bytes))
    }

    /// Returns the size in bytes of the largest record that fits in a NATS message.
    fn record_bytes_max(&self) -> usize {
        self.connection()
            .payload_bytes_max()
            .saturating_sub(HEADER_BYTES)
    }

    /// Returns the size in bytes of the largest delivery to a worker that the stream always has room for.
    pub fn delivery_bytes_max(&self) -> usize {
        self.limit()
            .map_or(usize::MAX, |limit| limit.delivery_bytes_max())
    }

    /// Waits for queued records, refuses the appends that there is no space for, and builds the next record
    /// batch. Fails if the fetcher has stopped, or if the batcher is closed and its queue is empty.
    async fn next_batch(&self, header: BatchHeader) -> Result<(Vec<Arc<Record>>, Bytes)> {
        loop {
            if self.bytes_max.is_some() {
                self.connection().space.measure_if_due().await;
            }
            {
                let mut queue = self.queue.lock();
                self.refuse_if_full(&mut queue);
                let bytes_max = BATCH_BYTES_MAX.min(self.connection().payload_bytes_max());
                if let Some(batch) = queue.build_batch(header, bytes_max) {
                    return Ok(batch);
                }
                // Resolve any empty appends.
                queue.resolve_stored();
                if let Some(refusal) = &queue.refusal {
                    return Err(refusal.clone());
                }
            }
            tokio::select! {
                () = self.wakeup.notified() => {}
                error = self.fetcher.stopped() => return Err(error),
            }
        }
    }

    /// Fails the unsent appends that there is no space for. An append fails:
    ///
    /// * with `Full`, if NATS has too little free space for the append's priority.
    /// * with `LogFull`, if the log's size limit does not admit it after the appends ahead of it. An append
    ///   can't be refused once a part of it is sent, so its whole size counts.
    ///
    /// Does nothing for the heartbeat log, which has no size limit.
    fn refuse_if_full(&self, queue: &mut Queue) {
        let Some(limit @ LogLimit { bytes_max, .. }) = self.limit() else {
            return;
        };
        let space = &self.connection().space;
        if let Err(error) = space.check(Priority::Publish, queue.bytes) {
            queue.fail(&error, |append| append.check_space(space).is_err());
        }
        let mut start = self.fetcher.state.lock().stream_bytes;
        // The queue's memory includes its encoded records.
        if start.saturating_add(queue.bytes as u64) < bytes_max {
            return;
        }
        queue.fail(
            &definite(StoreErrorCause::LogFull { bytes_max }),
            |append| {
                let end = start.saturating_add(append.unstored_bytes() as u64);
                let is_refused = append.is_unsent()
                    && !append
                        .records
                        .iter()
                        .all(|record| limit.admits(&record.body, start, end));
                if !is_refused {
                    start = end;
                }
                is_refused
            },
        );
    }

    /// Publishes a record batch, and resends it while the outcome is unknown. On success this never returns:
    /// the caller cancels it when the fetcher sees the batch.
    ///
    /// `placeholder` is the message with which to withdraw the batch, or `None` if no small batch has been
    /// stored yet.
    ///
    /// So a return always means that the batch was not seen:
    ///
    /// * `Ok(error)`: the batch was definitely not stored, because NATS refused it or it was withdrawn. The
    ///   batcher can continue.
    /// * `Err(error)`: the stream lost the batch, or the fetcher has stopped. The batcher must stop.
    async fn publish(
        &self,
        mut batch: Bytes,
        mut placeholder: Option<Bytes>,
    ) -> Result<StoreError> {
        let connection = self.connection();
        let source = &self.fetcher.source;
        let mut headers = None;
        if batch.len() > WITHDRAWABLE_BYTES_MIN {
            let id = format!("{:032x}", rand::random::<u128>());
            headers
                .insert(HeaderMap::new())
                .insert(header::NATS_MESSAGE_ID, id);
        }
        let mut is_in_doubt = false;
        let mut withdrawal = None;
        let sequence = loop {
            match connection
                .publish(
                    &source.subject,
                    headers.clone(),
                    batch.clone(),
                    connection.timeouts.resend,
                )
                .await
            {
                Ok(sequence) => break sequence,
                Err(error) if error.certainty == FailureCertainty::Definite && !is_in_doubt => {
                    return Ok(error);
                }
                Err(error) => {
                    is_in_doubt = true;
                    let must_withdraw = headers.is_some()
                        && matches!(error.cause, StoreErrorCause::TooLarge { .. });
                    if must_withdraw && let Some(placeholder) = placeholder.take() {
                        batch = placeholder;
                        withdrawal = Some(error);
                        continue;
                    }
                    self.back_off(&error).await;
                }
            }
        };
        self.fetcher.update_known_sequence(sequence);
        loop {
            // NATS has confirmed that it stored a message as number `sequence`. Normally the fetcher now sees
            // the batch, and the caller cancels this function. If the fetcher reaches that number without
            // seeing the batch, there are two cases:
            //
            // * After a withdrawal, the placeholder was stored, and the batch was not.
            // * Otherwise NATS has lost the batch, and has given its number to another message.
            let missed_batch = self.fetcher.wait_for(|state| {
                (state.last_sequence >= sequence && state.in_flight_sequence.is_none())
                    .then_some(())
            });
            if let Ok(missed_batch) = timeout(connection.timeouts.resend, missed_batch).await {
                missed_batch?;
                if let Some(error) = withdrawal {
                    return Ok(error);
                }
                let evidence = format!("two messages were stored as message {sequence}");
                self.fetcher
                    .report_loss(history_lost(&source.stream.name, &evidence));
                return Err(self.fetcher.stopped().await);
            }
            self.back_off(&transient(format!(
                "stream {} can't be read",
                source.stream.name
            )))
            .await;
        }
    }

    /// Waits between two attempts. First reports `error` to the connection, which may then move to another
    /// NATS server. Also fails the unsent appends that have timed out, or all unsent appends if the store is
    /// full.
    async fn back_off(&self, error: &StoreError) {
        let connection = self.connection();
        connection.report_failure(Some(&self.fetcher.source.stream.name), error);
        // Waiting helps with a brief outage, such as a NATS leader election. A full store stays full, so in
        // that case fail the appends at once.
        let time_limit = if error.is_full() {
            Duration::ZERO
        } else {
            connection.timeouts.operation
        };
        let error = connection.space.explain_error(error.clone());
        let has_timed_out =
            |append: &Append| append.is_unsent() && append.queued_at.elapsed() >= time_limit;
        self.queue.lock().fail(&error, has_timed_out);
        sleep(RETRY_PAUSE).await;
    }

    fn connection(&self) -> &Connection {
        self.fetcher.connection()
    }
}
