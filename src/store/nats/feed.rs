//! The fetcher (`Feed`): follows the end of a log's stream and decodes each record batch once for all tails.
//!
//! NATS republishes each stored message, but without a delivery guarantee. So the fetcher accepts only the
//! next sequence number, and reads from the stream after a gap or a silence. It never waits for a tail: a
//! tail that lags beyond the fetcher's buffer reads from the stream itself.
//!
//! A stream that was rolled back may have grown again, so its length proves nothing. After each reconnect,
//! and after any other sign of a different history, the fetcher accepts no messages until it has verified its
//! last message against the leader.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_nats::Subscriber;
use futures_util::{FutureExt, StreamExt};
use oncewire_protocol::log::{Offset, Record};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::connection::{RETRY_PAUSE, SUBSCRIPTION_MESSAGES_MAX};
use super::errors::{Result, definite, history_lost, unreachable};
use super::group::{Group, Header, offset_of};
use super::source::Source;
use super::space::Priority;
use super::stream::{Info, READ_BYTES, Stored};
use crate::store::{LogHealth, StoreError, StoreErrorCause};

/// The memory limit for buffered record batches, in bytes. The newest batch is exempt.
pub(super) const KEPT_BYTES_MAX: usize = 16 << 20;
/// The fetcher polls the stream after this long without a message. The interval doubles up to
/// [`SILENCE_MAX`].
const SILENCE_MIN: Duration = Duration::from_millis(250);
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The interval between requests for the stream's state from the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Feed {
    pub source: Source,
    pub state: Mutex<State>,
    pub health: watch::Sender<LogHealth>,
    /// Notified when `state` changes.
    changed: Notify,
    /// Wakes the fetcher when the stream is known to be ahead of it.
    behind: Notify,
}

#[derive(Default)]
pub(super) struct State {
    /// The stream's first sequence when the leader was last asked.
    pub first: u64,
    /// The sequence of the last accepted record batch.
    pub last: u64,
    /// The offset after the last accepted record.
    pub end: Offset,
    /// The highest sequence that is known to be stored.
    pub known: u64,
    /// The estimated size of the stream: the leader's last report plus the messages accepted since.
    pub stream_bytes: u64,
    /// The last sequence included in the leader's last report of the size.
    counted: u64,
    pub clock_skew_ms: Option<i64>,
    /// The sequence at which the batcher's in-flight record batch was first seen.
    pub own_sequence: Option<u64>,
    pub kept_bytes: usize,
    pub failure: Option<StoreError>,
    /// A loss found outside the fetcher. It becomes `failure` once it is recorded in NATS.
    loss: Option<StoreError>,
    /// The `Connection::number` at which the stream was last verified to continue the accepted history.
    verified: Option<u64>,
    /// The batcher's in-flight record batch, kept so that it need not be decoded.
    own: Option<(Header, Arc<[Arc<Record>]>)>,
    /// The header and size of the last accepted message.
    last_message: Option<(Header, usize)>,
    /// The record batches up to `last` that a tail still needs, each with its size in memory.
    kept: VecDeque<(Group, usize)>,
    /// The sequence that each tail needs next.
    cursors: Vec<Weak<AtomicU64>>,
}

impl State {
    /// Returns the record batch at `sequence`, if it is buffered.
    pub fn kept(&self, sequence: u64) -> Option<&Group> {
        let index = sequence.checked_sub(self.kept.front()?.0.sequence)?;
        self.kept.get(index as usize).map(|(group, _)| group)
    }

    fn learn(&mut self, info: &Info) {
        self.first = self.first.max(info.state.first_seq);
        if info.state.last_seq >= self.counted {
            (self.stream_bytes, self.counted) = (info.state.bytes, info.state.last_seq);
        }
        self.clock_skew_ms = info.clock_skew_ms;
    }

    /// Drops the record batches that all tails have read, and the oldest ones while over the memory limit.
    /// Returns the sequence that the slowest tail needs next.
    fn release(&mut self) -> u64 {
        self.cursors.retain(|cursor| cursor.strong_count() > 0);
        let cursors =
            self.cursors.iter().filter_map(Weak::upgrade).map(|cursor| cursor.load(Ordering::Relaxed));
        let needed = cursors.fold(self.last + 1, u64::min);
        while let Some((group, bytes)) = self.kept.front()
            && (group.sequence < needed || (self.kept_bytes > KEPT_BYTES_MAX && self.kept.len() > 1))
        {
            self.kept_bytes -= bytes;
            self.kept.pop_front();
        }
        needed
    }
}

impl Feed {
    /// Creates a fetcher positioned at the end of the stream.
    pub async fn at_end(source: Source, info: &Info) -> Result<Self> {
        let mut state = State { last: info.state.last_seq, ..State::default() };
        state.verified = Some(source.stream.connection.number());
        state.learn(info);
        if let Some(stored) = source.stream.last(&source.subject).await? {
            let group = Group::decode(&source.stream.name, &stored)?;
            (state.last, state.end) = (group.sequence, group.end());
            state.last_message = Some((group.header, stored.bytes.len()));
        } else if state.last > 0 {
            state.end = offset_of(state.last + 1);
        }
        state.known = state.last.max(info.state.last_seq);
        let health = watch::Sender::new(LogHealth::LOCAL);
        Ok(Self { source, state: Mutex::new(state), health, changed: Notify::new(), behind: Notify::new() })
    }

    /// Follows the stream until the log is closed or fails. Returns the error to pass to [`Feed::fail`].
    pub async fn run(&self, live: Subscriber) -> StoreError {
        let Err(error) = tokio::select! {
            ended = self.follow(live) => ended,
            ended = self.watch_over() => ended,
            ended = self.until(|state| state.loss.clone()) => ended.and_then(Err),
        };
        // After any other failure, only a restart can determine what the stream holds.
        if error.is_lost() { error } else { definite(StoreErrorCause::Fatal(error.to_string())) }
    }

    /// Reports that the log has lost history. The fetcher stops, and fails once the loss is recorded.
    pub fn report_loss(&self, loss: StoreError) {
        self.state.lock().loss.get_or_insert(loss);
        self.changed.notify_waiters();
    }

    /// Returns true if the stream is known to continue the history that the fetcher has accepted.
    pub fn is_verified(&self) -> bool {
        self.state.lock().verified == Some(self.source.stream.connection.number())
    }

    /// Returns the fetcher's failure if it is a loss of history.
    pub fn loss(&self) -> Option<StoreError> {
        self.state.lock().failure.clone().filter(StoreError::is_lost)
    }

    /// Stops the fetcher, the batcher and the tails with `error`. Only the first error is kept.
    pub fn fail(&self, error: StoreError) {
        self.state.lock().failure.get_or_insert(error);
        self.changed.notify_waiters();
    }

    /// Waits until `look` returns `Some`. Returns the fetcher's error if it stops first.
    pub async fn until<T>(&self, mut look: impl FnMut(&State) -> Option<T>) -> Result<T> {
        loop {
            let changed = self.changed.notified();
            let outcome = {
                let state = self.state.lock();
                look(&state).map(Ok).or_else(|| state.failure.clone().map(Err))
            };
            match outcome {
                Some(outcome) => return outcome,
                None => changed.await,
            }
        }
    }

    /// Registers a tail's cursor. Record batches from the cursor on stay buffered, up to the memory limit.
    pub fn cursor(&self, sequence: u64) -> Arc<AtomicU64> {
        let cursor = Arc::new(AtomicU64::new(sequence));
        self.state.lock().cursors.push(Arc::downgrade(&cursor));
        cursor
    }

    /// Registers the record batch that the batcher is about to send, so that it is recognized when it
    /// arrives.
    pub fn announce(&self, header: Header, records: Arc<[Arc<Record>]>) {
        let mut state = self.state.lock();
        (state.own, state.own_sequence) = (Some((header, records)), None);
    }

    /// Records that the stream has reached `sequence`, and wakes the fetcher if that is new.
    pub fn hear_of(&self, sequence: u64) {
        let mut state = self.state.lock();
        if sequence > state.known {
            state.known = sequence;
            self.behind.notify_one();
        }
    }

    /// Asks the leader once for the stream's last sequence. The outer error means that the request failed,
    /// the inner one that the response indicates a loss.
    pub async fn ask_leader(&self) -> Result<Result<u64>> {
        self.loss().map_or(Ok(()), Err)?;
        let known = self.state.lock().known;
        let info = self.source.stream.info().await?;
        Ok(self.source.check(info.as_ref(), known).map(|info| {
            self.hear_of(info.state.last_seq);
            self.state.lock().learn(info);
            info.state.last_seq
        }))
    }

    async fn watch_over(&self) -> Result<Infallible> {
        let (stream, mut stuck) = (&self.source.stream, Duration::ZERO);
        loop {
            let missed = self.missing();
            sleep(CHECK_INTERVAL).await;
            let answer = self.ask_leader().await;
            // Detect a fetcher that is stuck. Heartbeats use another stream, so nothing else would move this
            // gateway's clients to a gateway that can read the log.
            if missed.is_none() || missed != self.missing() {
                stuck = Duration::ZERO;
            } else if answer.is_ok() {
                stuck += CHECK_INTERVAL;
            }
            match answer {
                Ok(Err(_)) => self.confirm_loss().await?,
                _ if stuck > 2 * stream.connection.patience.give_up => {
                    return Err(unreachable(format!(
                        "stream {} has a leader, but its next message can't be read: check the link and the permissions",
                        stream.name
                    )));
                }
                _ => {}
            }
            self.tidy();
        }
    }

    /// Fails if a suspected loss is confirmed.
    async fn confirm_loss(&self) -> Result<()> {
        let known = {
            let mut state = self.state.lock();
            state.verified = None;
            state.known
        };
        match self.source.confirm(known).await {
            Err(error) if error.is_lost() => Err(error),
            _ => Ok(()),
        }
    }

    async fn follow(&self, mut live: Subscriber) -> Result<Infallible> {
        let connection = &self.source.stream.connection;
        let (mut changes, mut silence) = (connection.changes.clone(), SILENCE_MIN);
        loop {
            self.tidy();
            // A message that the leader has reported is usually in flight already, so wait briefly for it.
            let wait = if self.missing().is_some() { RETRY_PAUSE } else { silence };
            tokio::select! {
                biased;
                Some(message) = live.next() => {
                    silence = SILENCE_MIN;
                    let Some(stored) = Stored::of(message) else { continue };
                    if self.take(&stored)? {
                        continue;
                    }
                }
                () = self.behind.notified(), if wait == silence => continue,
                Ok(()) = changes.changed() => silence = SILENCE_MIN,
                () = sleep(wait) => silence = SILENCE_MAX.min(silence * 2),
            }
            match self.catch_up(&mut live).await {
                Err(error) if !error.may_pass() => return Err(error),
                _ => {}
            }
        }
    }

    /// Reads from the stream at least once, and continues up to the highest sequence known to be stored.
    async fn catch_up(&self, live: &mut Subscriber) -> Result<()> {
        self.verify(live).await?;
        let (last, last_bytes, known) = {
            let state = self.state.lock();
            (state.last, state.last_message.map_or(0, |(_, bytes)| bytes), state.known)
        };
        // Read the last message again, to check that the history is unchanged.
        let Source { stream, subject, .. } = &self.source;
        for stored in stream.read_direct(subject, last.max(1), last_bytes + READ_BYTES).await? {
            self.take(&stored)?;
        }
        self.verify(live).await?;
        while let Some(next) = self.missing().filter(|next| *next <= known) {
            self.verify(live).await?;
            for stored in self.source.read(next).await? {
                self.take(&stored)?;
            }
        }
        Ok(())
    }

    /// Checks that the leader has the fetcher's last message, unless that was verified on this connection.
    async fn verify(&self, live: &mut Subscriber) -> Result<()> {
        let Source { stream, subject, .. } = &self.source;
        let connection = Some(stream.connection.number());
        let (last, last_message) = match &*self.state.lock() {
            state if state.verified == connection => return Ok(()),
            state => (state.last, state.last_message),
        };
        // Discard the buffered messages, which may predate a rollback. `unconstrained` keeps Tokio's
        // cooperative budget from cutting this short.
        for _ in 0..SUBSCRIPTION_MESSAGES_MAX {
            tokio::task::unconstrained(live.next()).now_or_never();
        }
        if let Some((header, _)) = last_message {
            let short = || unreachable(format!("stream {} does not reach message {last}", stream.name));
            // A later message means that this one was trimmed.
            let stored = stream.next(subject, last).await?.ok_or_else(short)?;
            if stored.sequence == last && Header::of(&stored.bytes) != Some(header) {
                return Err(history_lost(&stream.name, &format!("message {last} is not what it was")));
            }
        }
        self.state.lock().verified = connection;
        Ok(())
    }

    /// Returns the next sequence, if it is known to be stored but has not been accepted yet.
    fn missing(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.known > state.last).then_some(state.last + 1)
    }

    /// Accepts a message if it is the next in sequence, and ignores an older one. Returns false if there is a
    /// gap before it or the history must be verified first.
    fn take(&self, stored: &Stored) -> Result<bool> {
        let (name, sequence, header) = (&self.source.stream.name, stored.sequence, Header::of(&stored.bytes));
        let mut state = self.state.lock();
        state.known = state.known.max(sequence);
        if sequence == state.last && state.last_message.is_some_and(|(last, _)| Some(last) != header) {
            // Any replica may have sent it, so the leader decides.
            state.verified = None;
        }
        if state.verified != Some(self.source.stream.connection.number()) {
            return Ok(false);
        }
        if sequence != state.last + 1 {
            return Ok(sequence <= state.last);
        }
        let group = match state.own.take_if(|(own, _)| Some(*own) == header) {
            Some((header, records)) => {
                state.own_sequence = Some(sequence);
                Group { sequence, header, records }
            }
            None => parking_lot::MutexGuard::unlocked(&mut state, || Group::decode(name, stored))?,
        };
        let bytes =
            size_of::<Group>() + group.records.iter().map(|record| record.memory_bytes()).sum::<usize>();
        (state.last, state.end) = (sequence, group.end());
        state.last_message = Some((group.header, stored.bytes.len()));
        if sequence > state.counted {
            state.stream_bytes += stored.bytes.len() as u64;
            self.source.stream.connection.space.note_stored(Priority::Publish, stored.bytes.len());
        }
        state.kept_bytes += bytes;
        state.kept.push_back((group, bytes));
        state.release();
        drop(state);
        self.changed.notify_waiters();
        Ok(true)
    }

    /// Frees the record batches that all tails have read, and publishes the log's health.
    fn tidy(&self) {
        let mut state = self.state.lock();
        let needed = state.release();
        let health = LogHealth {
            is_connected: self.source.stream.connection.is_connected(),
            // A lower bound: each record batch counts as one record.
            lag_records: state.known + 1 - needed,
        };
        drop(state);
        self.health.send_if_modified(|told| std::mem::replace(told, health) != health);
    }
}
