//! The fetcher: follows the end of a log's stream and decodes each record batch (the records of one NATS
//! message) once for all tails. A loss is a rollback of the stream. The fetcher accepts a message by adding
//! its records to the buffer from which tails read.
//!
//! NATS republishes each stored message: it sends a copy to subscribers, without a delivery guarantee. So
//! the fetcher accepts only the next sequence number, and reads from the stream after a gap or a silence. It
//! never waits for a tail: a tail that lags beyond the fetcher's buffer reads from the stream itself.
//!
//! A stream that was rolled back may have grown again, so its length does not show that it is intact. So
//! after each reconnect, and after any sign of a rollback, the stream is unverified: the fetcher accepts no
//! messages until it has checked that the leader has the same message as the last one that it accepted.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use oncewire_core::log::{Offset, Record};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::record_batch::{BatchHeader, RecordBatch, offset_of};
use super::source::LogSource;
use crate::store::error::{Result, definite};
use crate::store::nats::client::connection::{Connection, RETRY_PAUSE};
use crate::store::nats::client::read_budget::{READ_BYTES, SMALL_READ_BYTES_MAX};
use crate::store::nats::client::router::Route;
use crate::store::nats::client::space::Priority;
use crate::store::nats::client::stream::{StoredMessage, StreamInfo};
use crate::store::nats::errors::{history_lost, transient};
use crate::store::{LogHealth, StoreError, StoreErrorCause};

/// The memory limit for buffered record batches, in bytes. The newest batch is exempt.
pub const BUFFER_BYTES_MAX: usize = 16 << 20;
/// The fetcher polls the stream after this long without a message. While the silence lasts, the interval
/// doubles up to [`POLL_INTERVAL_MAX`].
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(250);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// The bytes that a poll asks for besides the last accepted message.
const POLL_BYTES: usize = 4 << 10;
/// The interval between requests for the stream's state from the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a busy link excuses a log's lack of progress. Other logs could keep the link busy for ever.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(120);

/// Follows the end of one log, and buffers its newest record batches.
pub struct Fetcher {
    /// The stream, subject and epoch of the log.
    pub source: LogSource,
    pub state: Mutex<State>,
    /// Publishes the state of the NATS connection, and the lag of the slowest tail.
    pub health: watch::Sender<LogHealth>,
    /// Notified when `state` changes.
    state_changed: Notify,
    /// Wakes the fetcher when the stream is known to be ahead of it.
    lag_signal: Notify,
}

/// The fetcher's position and buffer, shared with the batcher and the tails.
#[derive(Default)]
pub struct State {
    /// The stream's first sequence when the leader was last asked.
    pub first_sequence: u64,
    /// The sequence of the last accepted record batch.
    pub last_sequence: u64,
    /// The offset after the last accepted record.
    pub end: Offset,
    /// The highest sequence that is known to be stored.
    pub known_sequence: u64,
    /// The estimated size of the stream: the leader's last report plus the messages accepted since.
    pub stream_bytes: u64,
    /// The size limit that NATS enforces on the stream, from the leader's last report. Negative if there is
    /// none.
    pub max_bytes: i64,
    /// The average size of the stream's messages in the leader's last report, in bytes.
    message_bytes: usize,
    /// True for the heartbeat log, the only one whose messages expire.
    is_heartbeat_log: bool,
    /// The stream's last sequence when the leader last reported its size. Only later messages are added to
    /// `stream_bytes`.
    counted_sequence: u64,
    /// The amount by which the local clock was ahead of the leader's in its last report, in milliseconds.
    /// `None` if it could not be measured.
    pub clock_skew_ms: Option<i64>,
    /// The sequence at which the batcher's in-flight record batch was first seen, or `None` until it is seen.
    pub in_flight_sequence: Option<u64>,
    /// The memory used by `buffer`, in bytes.
    pub buffer_bytes: usize,
    /// The error that stopped the fetcher, if it has stopped.
    pub failure: Option<StoreError>,
    /// A loss that was passed to `report_loss`. The task that calls `run` first tries to record it in NATS,
    /// and then sets it as `failure`.
    reported_loss: Option<StoreError>,
    /// Tells whether the stream is verified. Each verification stores the current `connect_count` here: the
    /// number of times that the gateway has connected to NATS. The stream is unverified in two cases:
    ///
    /// * The count has changed since, because the gateway has reconnected.
    /// * This is `None`, because there was a sign of a rollback.
    verified_connect_count: Option<u64>,
    /// The batcher's in-flight record batch, kept so that it need not be decoded when it is read back.
    in_flight_batch: Option<(BatchHeader, Arc<[Arc<Record>]>)>,
    /// The header and size of the last accepted message.
    last_message: Option<(BatchHeader, usize)>,
    /// The record batches up to `last_sequence` that a tail still needs, each with its size in memory.
    buffer: VecDeque<(RecordBatch, usize)>,
    /// The sequence that each tail needs next.
    cursors: Vec<Weak<AtomicU64>>,
}

impl State {
    /// Returns the record batch at `sequence`, if it is buffered.
    pub fn buffered_batch(&self, sequence: u64) -> Option<&RecordBatch> {
        let index = sequence.checked_sub(self.buffer.front()?.0.sequence)?;
        self.buffer.get(index as usize).map(|(batch, _)| batch)
    }

    fn update_from_info(&mut self, info: &StreamInfo) {
        self.first_sequence = self.first_sequence.max(info.state.first_seq);
        if info.state.last_seq >= self.counted_sequence {
            self.stream_bytes = info.state.bytes;
            self.counted_sequence = info.state.last_seq;
        }
        self.message_bytes = info.message_bytes();
        self.clock_skew_ms = info.clock_skew_ms;
        self.max_bytes = info.config.max_bytes;
    }

    /// Drops the record batches that all tails have read, and the oldest ones while over the memory limit.
    /// Returns the sequence that the slowest tail needs next.
    fn drop_read_batches(&mut self) -> u64 {
        self.cursors.retain(|cursor| cursor.strong_count() > 0);
        let cursors = self
            .cursors
            .iter()
            .filter_map(Weak::upgrade)
            .map(|cursor| cursor.load(Ordering::Relaxed));
        let needed_sequence = cursors.fold(self.last_sequence + 1, u64::min);
        while let Some((batch, bytes)) = self.buffer.front()
            && (batch.sequence < needed_sequence
                || (self.buffer_bytes > BUFFER_BYTES_MAX && self.buffer.len() > 1))
        {
            self.buffer_bytes -= bytes;
            self.buffer.pop_front();
        }
        needed_sequence
    }
}

impl Fetcher {
    /// Creates a fetcher positioned at the end of the stream.
    pub async fn at_end(source: LogSource, info: &StreamInfo) -> Result<Self> {
        let mut state = State {
            last_sequence: info.state.last_seq,
            is_heartbeat_log: !info.config.max_age.is_zero(),
            ..State::default()
        };
        state.verified_connect_count = Some(source.stream.connection.connect_count());
        state.update_from_info(info);
        let last_message = {
            let reads = &source.stream.connection.reads;
            let _reservation = reads.reserve(state.message_bytes).await;
            source.stream.last_message(&source.subject).await?
        };
        if let Some(message) = last_message {
            let batch = RecordBatch::decode(&source.stream.name, &message)?;
            state.last_sequence = batch.sequence;
            state.end = batch.end();
            state.last_message = Some((batch.header, message.bytes.len()));
        } else if state.last_sequence > 0 {
            state.end = offset_of(state.last_sequence + 1);
        }
        state.known_sequence = state.last_sequence.max(info.state.last_seq);
        let health = watch::Sender::new(LogHealth::LOCAL);
        let state_changed = Notify::new();
        let lag_signal = Notify::new();
        Ok(Self {
            source,
            state: Mutex::new(state),
            health,
            state_changed,
            lag_signal,
        })
    }

    pub fn connection(&self) -> &Connection {
        &self.source.stream.connection
    }

    /// Like [`LogSource::read`], within the connection's budget of reads. The caller must keep polling the future.
    pub async fn read(&self, from: u64, last: u64) -> Result<Vec<StoredMessage>> {
        let (is_heartbeat_log, message_bytes) = {
            let state = self.state.lock();
            (state.is_heartbeat_log, state.message_bytes)
        };
        // Heartbeats are small, and must not wait for the reads of all hubs.
        if is_heartbeat_log {
            return self.source.read(from, last, READ_BYTES).await;
        }
        let share = self.connection().reads.reserve_share(message_bytes).await;
        let messages = self.source.read(from, last, share.bytes).await?;
        share.complete();
        Ok(messages)
    }

    /// Waits until the fetcher has accepted the message `sequence`, and returns the end of the log then. Fails if the
    /// fetcher stops, or makes no progress for `timeouts.operation` while the link is not busy, or for `BUSY_WAIT_MAX`.
    pub async fn wait_for_end(&self, sequence: u64) -> Result<Offset> {
        let connection = self.connection();
        let mut stalled_for = Duration::ZERO;
        loop {
            let reached = self.state.lock().last_sequence;
            let end = self.wait_for(|state| (state.last_sequence >= sequence).then_some(state.end));
            if let Ok(end) = timeout(connection.timeouts.operation, end).await {
                return end;
            }
            if self.state.lock().last_sequence != reached {
                stalled_for = Duration::ZERO;
                continue;
            }
            stalled_for += connection.timeouts.operation;
            if !connection.reads.is_busy() || stalled_for > BUSY_WAIT_MAX {
                let name = &self.source.stream.name;
                let error = transient(format!(
                    "the end of stream {name} can't be read: are most of the servers up?"
                ));
                return Err(connection.space.explain_error(error));
            }
        }
    }

    /// Follows the stream until the log is closed or fails. `subscription` receives the republished messages.
    /// Returns the error to pass to [`Fetcher::fail`].
    pub async fn run(&self, subscription: Route) -> StoreError {
        let Err(error) = tokio::select! {
            result = self.follow(subscription) => result,
            result = self.monitor() => result,
            result = self.wait_for(|state| state.reported_loss.clone()) => result.and_then(Err),
        };
        // Lost history and a newer version have their own remedies. Any other failure is fatal, because only a restart
        // can then determine what the stream holds.
        let is_newer = matches!(error.cause, StoreErrorCause::UnknownVersion { .. });
        if error.is_history_lost() || is_newer {
            error
        } else {
            definite(StoreErrorCause::Fatal(error.to_string()))
        }
    }

    /// Reports that the log has lost history. The fetcher stops following the stream, and fails after the
    /// attempt to record the loss in NATS.
    pub fn report_loss(&self, loss: StoreError) {
        self.state.lock().reported_loss.get_or_insert(loss);
        self.state_changed.notify_waiters();
    }

    /// Returns true if the leader has confirmed that the stream still has the accepted messages, and there
    /// has been no reconnect or sign of a loss since.
    pub fn is_verified(&self) -> bool {
        self.state.lock().verified_connect_count == Some(self.connection().connect_count())
    }

    /// Returns the fetcher's failure if it is a loss of history.
    pub fn loss(&self) -> Option<StoreError> {
        self.state
            .lock()
            .failure
            .clone()
            .filter(StoreError::is_history_lost)
    }

    /// Stops the fetcher, the batcher and the tails with `error`. Only the first error is kept.
    pub fn fail(&self, error: StoreError) {
        self.state.lock().failure.get_or_insert(error);
        self.state_changed.notify_waiters();
    }

    /// Waits until `check` returns `Some`. Returns the fetcher's error if it stops first.
    pub async fn wait_for<T>(&self, mut check: impl FnMut(&State) -> Option<T>) -> Result<T> {
        loop {
            let state_changed = self.state_changed.notified();
            {
                let state = self.state.lock();
                if let Some(value) = check(&state) {
                    return Ok(value);
                }
                if let Some(failure) = &state.failure {
                    return Err(failure.clone());
                }
            }
            state_changed.await;
        }
    }

    /// Waits until the fetcher stops, and returns its error.
    pub async fn stopped(&self) -> StoreError {
        let Err(error) = self.wait_for(|_| None::<Infallible>).await;
        error
    }

    /// Registers a tail's cursor: the sequence that it needs next. Record batches from the cursor on stay
    /// buffered, up to the memory limit.
    pub fn register_cursor(&self, cursor: &Arc<AtomicU64>) {
        self.state.lock().cursors.push(Arc::downgrade(cursor));
    }

    /// Registers the record batch that the batcher is about to send. When the fetcher accepts a message with
    /// this header, it sets `State::in_flight_sequence`, which tells the batcher that the batch is stored.
    pub fn register_in_flight(&self, header: BatchHeader, records: Arc<[Arc<Record>]>) {
        let mut state = self.state.lock();
        state.in_flight_batch = Some((header, records));
        state.in_flight_sequence = None;
    }

    /// Records that the stream has reached `sequence`, and wakes the fetcher if that is new.
    pub fn update_known_sequence(&self, sequence: u64) {
        let mut state = self.state.lock();
        if sequence > state.known_sequence {
            state.known_sequence = sequence;
            self.lag_signal.notify_one();
        }
    }

    /// Asks the stream's leader once for its last sequence. Returns one of:
    ///
    /// * `Ok(Ok(sequence))`: the stream looks intact, and `state` was updated from the response.
    /// * `Ok(Err(_))`: the response indicates a loss, which is not confirmed yet.
    /// * `Err(_)`: the request failed, or the fetcher has already failed with a loss.
    pub async fn query_leader(&self) -> Result<Result<u64>> {
        if let Some(loss) = self.loss() {
            return Err(loss);
        }
        let known_sequence = self.state.lock().known_sequence;
        let info = self.source.stream.info().await?;
        let info = match self.source.check(info.as_ref(), known_sequence) {
            Ok(info) => info,
            Err(loss) => return Ok(Err(loss)),
        };
        self.update_known_sequence(info.state.last_seq);
        self.state.lock().update_from_info(info);
        Ok(Ok(info.state.last_seq))
    }

    /// Periodically checks the stream with its leader. Fails on a confirmed loss, or if the leader responds
    /// but the fetcher keeps failing to read the next message.
    async fn monitor(&self) -> Result<Infallible> {
        let stream = &self.source.stream;
        let mut stuck_for = Duration::ZERO;
        let mut excused_for = Duration::ZERO;
        loop {
            let missing_before = self.next_missing();
            sleep(LEADER_CHECK_INTERVAL).await;
            let response = self.query_leader().await;
            // Detect a fetcher that keeps missing the same message. Nothing else would notice: heartbeats use
            // another stream, so this gateway would not count as isolated. Its clients would then never move
            // to a gateway that can read the log.
            if missing_before.is_none() || missing_before != self.next_missing() {
                stuck_for = Duration::ZERO;
                excused_for = Duration::ZERO;
            } else if stream.connection.reads.is_busy() && excused_for < BUSY_WAIT_MAX {
                excused_for += LEADER_CHECK_INTERVAL;
            } else if response.is_ok() {
                stuck_for += LEADER_CHECK_INTERVAL;
            }
            match response {
                Ok(Err(_)) => self.recheck_intact().await?,
                _ if stuck_for > 2 * stream.connection.timeouts.operation => {
                    return Err(transient(format!(
                        "stream {} has a leader, but its next message can't be read: check the link and the permissions",
                        stream.name
                    )));
                }
                _ => {}
            }
            self.drop_batches_and_update_health();
        }
    }

    /// Marks the stream as unverified after a suspected loss, and asks its leaders again until they confirm
    /// or refute the loss. Fails only if the loss is confirmed. Errors of the requests are ignored.
    async fn recheck_intact(&self) -> Result<()> {
        let known_sequence = {
            let mut state = self.state.lock();
            state.verified_connect_count = None;
            state.known_sequence
        };
        match self.source.recheck_intact(known_sequence).await {
            Err(error) if error.is_history_lost() => Err(error),
            _ => Ok(()),
        }
    }

    /// Accepts republished messages, and reads from the stream after a gap, a silence or a reconnect.
    async fn follow(&self, mut subscription: Route) -> Result<Infallible> {
        let connection = &self.source.stream.connection;
        let mut state_changes = connection.state_changes.clone();
        let mut poll_interval = POLL_INTERVAL_MIN;
        loop {
            self.drop_batches_and_update_health();
            // If the next message is known to be stored, its republished copy is usually on its way. So wait
            // briefly for that copy before reading from the stream.
            let wait = if self.next_missing().is_some() {
                RETRY_PAUSE
            } else {
                poll_interval
            };
            tokio::select! {
                biased;
                Some(message) = subscription.next() => {
                    poll_interval = POLL_INTERVAL_MIN;
                    let Some(message) = StoredMessage::from_message(message) else { continue };
                    if self.accept(&message)? {
                        continue;
                    }
                }
                () = self.lag_signal.notified(), if wait == poll_interval => continue,
                Ok(()) = state_changes.changed() => poll_interval = POLL_INTERVAL_MIN,
                () = connection.requester.overdue(wait) => poll_interval = POLL_INTERVAL_MAX.min(poll_interval * 2),
            }
            // Catching up may take long, so publish a reconnect first.
            self.drop_batches_and_update_health();
            match self.catch_up(&mut subscription).await {
                Err(error) if !error.is_transient() => return Err(error),
                _ => {}
            }
        }
    }

    /// Reads from the stream at least once, and continues up to the highest sequence known to be stored, unless
    /// republished copies can bring the rest.
    async fn catch_up(&self, subscription: &mut Route) -> Result<()> {
        let was_verified = self.is_verified();
        self.verify(subscription).await?;
        if !was_verified {
            // Learn how much was missed. If this fails, `monitor` asks again.
            let _ = self.query_leader().await;
        }
        let is_behind = self.next_missing().is_some();
        let has_found_more = self.poll(is_behind).await?;
        if !is_behind && !subscription.is_empty() {
            // Each further request would keep these copies waiting for a round trip, and heartbeats with them.
            return Ok(());
        }
        if !is_behind && has_found_more {
            // The copy of that message was lost, and so may be those of later ones.
            let _ = self.query_leader().await;
        }
        let known_sequence = self.state.lock().known_sequence;
        self.verify(subscription).await?;
        while let Some(next) = self.next_missing().filter(|next| *next <= known_sequence) {
            self.verify(subscription).await?;
            for message in self.read(next, known_sequence).await? {
                self.accept(&message)?;
            }
        }
        Ok(())
    }

    /// Reads the last accepted message, so that `accept` notices if a rollback has replaced it. Unless the fetcher
    /// `is_behind` the messages that are known to be stored, also looks for a new one. Returns true if it has found one.
    async fn poll(&self, is_behind: bool) -> Result<bool> {
        let LogSource {
            stream, subject, ..
        } = &self.source;
        let reads = &stream.connection.reads;
        let (last_sequence, last_message) = {
            let state = self.state.lock();
            (state.last_sequence, state.last_message)
        };
        let from = last_sequence.max(1);
        let count_max = if is_behind { 1 } else { 2 };
        let bytes = last_message.map_or(0, |(_, bytes)| bytes) + POLL_BYTES;
        if !is_behind && bytes > SMALL_READ_BYTES_MAX && reads.is_busy() {
            // Leave the link to reads that bring something new. `monitor` still notices new messages.
            return Ok(false);
        }
        let _reservation = reads.reserve(bytes).await;
        for message in stream
            .read_direct_up_to(subject, from, count_max, bytes)
            .await?
        {
            self.accept(&message)?;
        }
        Ok(self.state.lock().last_sequence > last_sequence)
    }

    /// Verifies the stream, unless it is verified already: checks that the leader has the same message as the
    /// last one that the fetcher accepted. Fails with `HistoryLost` if the leader has another message at that
    /// sequence, and with a transient error if the leader's stream ends before it.
    async fn verify(&self, subscription: &mut Route) -> Result<()> {
        let LogSource {
            stream, subject, ..
        } = &self.source;
        let connect_count = Some(stream.connection.connect_count());
        let (last_sequence, last_message) = match &*self.state.lock() {
            state if state.verified_connect_count == connect_count => return Ok(()),
            state => (state.last_sequence, state.last_message),
        };
        // The queued messages may predate a rollback.
        subscription.clear().await;
        if let Some((header, bytes)) = last_message {
            let _reservation = stream.connection.reads.reserve(bytes).await;
            let too_short_error = || {
                transient(format!(
                    "stream {} does not reach message {last_sequence}",
                    stream.name
                ))
            };
            // If the leader returns a later message, the one at `last_sequence` was trimmed, which is no
            // loss.
            let message = stream
                .next_message(subject, last_sequence)
                .await?
                .ok_or_else(too_short_error)?;
            if message.sequence == last_sequence
                && BatchHeader::decode(&message.bytes) != Some(header)
            {
                return Err(history_lost(
                    &stream.name,
                    &format!("message {last_sequence} has changed"),
                ));
            }
        }
        self.state.lock().verified_connect_count = connect_count;
        Ok(())
    }

    /// Returns the next sequence, if it is known to be stored but has not been accepted yet.
    fn next_missing(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.known_sequence > state.last_sequence).then_some(state.last_sequence + 1)
    }

    /// Accepts a message if it is the next in sequence: buffers its records, updates the position and size,
    /// and wakes the tails and the batcher.
    ///
    /// Returns true if the message was accepted, or was ignored because the fetcher is already past it.
    /// Returns false, without accepting the message, if the caller must call `catch_up`:
    ///
    /// * Messages before this one are missing.
    /// * The stream is unverified.
    /// * The message has the sequence of the last accepted one, but another header. This marks the stream as
    ///   unverified.
    fn accept(&self, message: &StoredMessage) -> Result<bool> {
        let name = &self.source.stream.name;
        let sequence = message.sequence;
        let header = BatchHeader::decode(&message.bytes);
        let mut state = self.state.lock();
        state.known_sequence = state.known_sequence.max(sequence);
        if sequence == state.last_sequence
            && state
                .last_message
                .is_some_and(|(last_header, _)| Some(last_header) != header)
        {
            // This message differs from the one accepted at the same sequence. It may come from a stale
            // replica, so verify with the leader before reporting a loss.
            state.verified_connect_count = None;
        }
        if state.verified_connect_count != Some(self.connection().connect_count()) {
            return Ok(false);
        }
        if sequence != state.last_sequence + 1 {
            return Ok(sequence <= state.last_sequence);
        }
        let batch = match state
            .in_flight_batch
            .take_if(|(sent_header, _)| Some(*sent_header) == header)
        {
            Some((header, records)) => {
                state.in_flight_sequence = Some(sequence);
                RecordBatch {
                    sequence,
                    header,
                    records,
                }
            }
            None => MutexGuard::unlocked(&mut state, || RecordBatch::decode(name, message))?,
        };
        let bytes = size_of::<RecordBatch>()
            + batch
                .records
                .iter()
                .map(|record| record.memory_bytes())
                .sum::<usize>();
        state.last_sequence = sequence;
        state.end = batch.end();
        state.last_message = Some((batch.header, message.bytes.len()));
        if sequence > state.counted_sequence {
            state.stream_bytes += message.bytes.len() as u64;
            self.connection()
                .space
                .record_stored(Priority::Publish, message.bytes.len());
        }
        state.buffer_bytes += bytes;
        state.buffer.push_back((batch, bytes));
        state.drop_read_batches();
        drop(state);
        self.state_changed.notify_waiters();
        Ok(true)
    }

    /// Frees the record batches that all tails have read, and publishes the log's health.
    fn drop_batches_and_update_health(&self) {
        let mut state = self.state.lock();
        let needed_sequence = state.drop_read_batches();
        let health = LogHealth {
            is_connected: self.connection().is_connected(),
            // A lower bound: each record batch counts as one record.
            lag_records: state.known_sequence + 1 - needed_sequence,
            known_offset: offset_of(state.known_sequence),
        };
        drop(state);
        self.health
            .send_if_modified(|current| std::mem::replace(current, health) != health);
    }
}
