//! Keeps a session's publishes in order after one of them has failed.
//!
//! The client has usually sent more publishes before it reads the error. Those are refused too, and the
//! retries of the failed and the refused publishes are admitted only in the original order. A retry is
//! recognised by its ack id, or by its content, since the official clients retry under new ids. If the
//! publish that is next in order is not retried in time, the client is assumed not to retry, and the order is
//! forgotten.
//!
//! A transaction that settles a delivery is exempt from this order, because the refused publishes may be
//! waiting for it to shrink a subscription's full backlog.
//!
//! A publish fails if its append fails. A refusal because of a subscription's full backlog counts as a
//! failure too, but only if retries are already expected, or if the session is extended. Such a session has *strict*
//! order, because its client retries every refused publish.
//!
//! This state is kept in memory only, because it may arise while the log can't be written.

use std::collections::VecDeque;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::log::{Audience, Body, MessageRecord, Time};
use crate::session::{AttachId, slow_transfer_ms};
use crate::wire::{AckError, AckId, ErrorName};

/// The time to wait for the retry that is next in order, in milliseconds. Other publishes are refused
/// meanwhile. The Python client pauses up to 3.2 s between retries.
pub const RETRY_WAIT_MS: u64 = 4_000;
/// Replaces [`RETRY_WAIT_MS`] for a session with strict order. Its client has promised to
/// retry, so the timeout only keeps it from being blocked for good if it gives up on a publish. The time that
/// a slow link needs for the expected publishes is added, because the retry may have to wait behind them.
pub const STRICT_RETRY_WAIT_MS: u64 = 60_000;
/// The maximum number of publishes whose order is remembered. Further publishes are refused too, but their
/// original order is not enforced.
pub const RETRIES_MAX: usize = 4_096;
/// The number of early retries allowed for each publish that awaits its retry. An early retry has a new ack
/// id, and arrives before its turn. The official clients stay within this limit.
///
/// A retry under a new ack id can't be told from a new message with equal content. A client that exceeds the
/// limit is probably sending such messages, not retrying. Whenever one of them matched the publish that is
/// next in order, it would restart the `RETRY_WAIT_MS` timeout, so the client's other publishes could be
/// refused indefinitely. Above the limit, therefore, only a retry with its original ack id restarts the
/// timeout.
const EARLY_RETRIES_MAX: i64 = 3;

/// The publishes that a session is expected to retry, in their original order.
#[derive(Debug)]
pub struct RetryOrder {
    expected_retries: VecDeque<Attempt>,
    /// The time at which the order is forgotten, unless a retry restarts the timeout first.
    deadline: Time,
    /// Set while the session has no socket. The client can't retry then, so the timeout is paused.
    paused_at: Option<Time>,
    /// The number of early retries still allowed: `EARLY_RETRIES_MAX` per expected publish, minus the early
    /// retries seen since the last failed append. Negative once the allowance is exceeded.
    early_retries_left: i64,
    /// True if the timeout must restart when the current batch is resolved. It is set when the retry that is
    /// next in order is admitted. Once `early_retries_left` is negative, only a retry with its original ack
    /// id sets it.
    is_retry_in_flight: bool,
    /// Set if the latest failure was a refusal because of a subscription's backlog. The publishes that
    /// `admit` refuses then get this same error.
    backlog_error: Option<AckError>,
    /// The socket of the refused publishes, if the session has strict order. The order is enforced
    /// only for this socket. On its next socket, the client itself resends the publishes in order, and some
    /// may never arrive here because another gateway has executed them meanwhile.
    strict_socket: Option<AttachId>,
}

/// A publish or transaction that has an ack id.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    ack_id: AckId,
    /// A hash of the groups and payloads, and of the sequence id that a transaction acknowledges, if any. The
    /// usual request hash, `Fingerprint`, can't be used, because it covers the `noEcho` flag, which the
    /// Python client drops from a retry.
    content_hash: u64,
    /// The number of the batch that contained the publish.
    batch_number: u64,
    /// The size of its payloads.
    bytes: usize,
}

impl Attempt {
    /// Creates the attempt of the request `ack_id`, whose record has this `body`. Returns `None` unless the
    /// record is a publish, or a transaction that settles nothing.
    pub fn new(ack_id: AckId, body: &Body, batch_number: u64) -> Option<Self> {
        let hash = |seed, group: &str, payload: &[u8]| {
            xxh3_64_with_seed(payload, seed ^ xxh3_64(group.as_bytes()))
        };
        let Body::Message(record) = body else {
            return None;
        };
        let mut bytes = 0;
        let content_hash = match record {
            MessageRecord::Published(published) => {
                bytes += published.payload.bytes.len();
                let group = published.groups.first()?;
                hash(0, group.as_str(), &published.payload.bytes)
            }
            MessageRecord::Transaction(transaction) if transaction.settlements.is_empty() => {
                let mut content_hash = transaction.sequence_id.unwrap_or_default();
                for item in &transaction.items {
                    let message = &item.message;
                    bytes += message.payload.bytes.len();
                    if let Audience::Group(group) = &message.selection.audience {
                        content_hash = hash(content_hash, group.as_str(), &message.payload.bytes);
                    }
                }
                content_hash
            }
            MessageRecord::Transaction(_) | MessageRecord::Sent(_) | MessageRecord::Streamed(_) => {
                return None;
            }
        };
        Some(Self {
            ack_id,
            content_hash,
            batch_number,
            bytes,
        })
    }

    /// Returns this attempt with its content hash replaced by its ack id, so that only an equal ack id counts
    /// as a retry. Use it for a client that always retries under the same ack id.
    pub fn ignoring_content(self) -> Self {
        Self {
            content_hash: self.ack_id,
            ..self
        }
    }

    /// Returns true if this is a retry of `earlier`: it has the same ack id, or the same content and is in
    /// another batch. Equal content within one batch is not a retry, because both were sent before either was
    /// answered.
    fn is_retry_of(&self, earlier: &Self) -> bool {
        self.ack_id == earlier.ack_id
            || (self.content_hash == earlier.content_hash
                && self.batch_number != earlier.batch_number)
    }
}

impl RetryOrder {
    /// Creates an order that expects no retries yet. `is_attached` is true if the session has a socket.
    /// `strict_socket` is the socket of the refused publishes, if the session has strict order.
    pub fn new(now: Time, is_attached: bool, strict_socket: Option<AttachId>) -> Self {
        let paused_at = (!is_attached).then_some(now);
        Self {
            expected_retries: VecDeque::new(),
            deadline: now,
            paused_at,
            early_retries_left: 0,
            is_retry_in_flight: false,
            backlog_error: None,
            strict_socket,
        }
    }

    /// Records publishes whose append has failed, given in their original order. They go to the front of the
    /// order, because any publishes that `admit` has refused were sent after them. Also restarts the timeout
    /// and resets `early_retries_left`.
    pub fn on_append_failed(&mut self, now: Time, attempts: Vec<Attempt>) {
        for attempt in attempts.into_iter().rev() {
            self.expected_retries.push_front(attempt);
        }
        self.expected_retries.truncate(RETRIES_MAX);
        self.expected_retries.shrink_to(RETRIES_MAX);
        self.early_retries_left = EARLY_RETRIES_MAX * self.expected_retries.len() as i64;
        self.backlog_error = None;
        self.extend_deadline(now);
    }

    /// Like `on_append_failed`, for a publish that a subscription's backlog has refused with `error`.
    pub fn on_backlog_full(&mut self, now: Time, attempt: Attempt, error: AckError) {
        self.on_append_failed(now, vec![attempt]);
        self.backlog_error = Some(error);
    }

    /// Returns the error for a publish that `admit` refuses.
    pub fn refusal(&self) -> AckError {
        self.backlog_error.clone().unwrap_or_else(|| AckError {
            name: ErrorName::InternalServerError,
            message:
                "An earlier message could not be stored. Send that one again first, then this one."
                    .to_owned(),
        })
    }

    /// Returns true if this publish may be appended: no retry is expected, or it is the retry that is next in
    /// order, which is then no longer expected. A refused publish keeps its place in the order, or is added
    /// at the end if it is new and fewer than `RETRIES_MAX` retries are expected.
    ///
    /// A strict order's timeout is compared with `arrived_at`, because a rate limit may delay a publish for longer.
    pub fn admit(&mut self, arrived_at: Time, attempt: Attempt) -> bool {
        if self.strict_socket.is_some() {
            self.expire_strict(arrived_at, &attempt);
        }
        let Some(first) = self.expected_retries.front() else {
            return true;
        };
        if attempt.is_retry_of(first) {
            if attempt.ack_id == first.ack_id || self.early_retries_left >= 0 {
                self.is_retry_in_flight = true;
            }
            self.expected_retries.pop_front();
            return true;
        }
        match self
            .expected_retries
            .iter()
            .find(|earlier| attempt.is_retry_of(earlier))
        {
            Some(earlier) if earlier.ack_id != attempt.ack_id => self.early_retries_left -= 1,
            None if self.expected_retries.len() < RETRIES_MAX => {
                self.expected_retries.push_back(attempt);
                self.early_retries_left += EARLY_RETRIES_MAX;
            }
            Some(_) | None => {}
        }
        false
    }

    /// Forgets a strict order if its timeout had passed when `attempt` arrived. The time that it may have needed to
    /// arrive does not count, unless it is a retry, for which the deadline allows already.
    fn expire_strict(&mut self, arrived_at: Time, attempt: &Attempt) {
        let mut expected = self.expected_retries.iter();
        let is_retry = expected.any(|earlier| attempt.is_retry_of(earlier));
        if !is_retry && self.expected_retries.len() < RETRIES_MAX {
            self.deadline = self.deadline.plus_ms(slow_transfer_ms(attempt.bytes));
        }
        if self.is_overdue(arrived_at) {
            self.expected_retries.clear();
        }
    }

    fn is_overdue(&self, now: Time) -> bool {
        self.paused_at.unwrap_or(now) >= self.deadline
    }

    /// Records that the session's batch has been answered. Restarts the timeout if `is_retry_in_flight` is
    /// set.
    pub fn on_batch_resolved(&mut self, now: Time) {
        if std::mem::take(&mut self.is_retry_in_flight) {
            self.extend_deadline(now);
        }
    }

    /// Stops expecting the retry with this ack id, because it has been refused for good.
    pub fn forget(&mut self, ack_id: AckId) {
        self.expected_retries
            .retain(|attempt| attempt.ack_id != ack_id);
    }

    /// Returns true if the order can be forgotten: all retries have been admitted, the timeout has passed, or
    /// a client with strict order has moved on to a new socket. `socket` is the socket that the session's
    /// next request came from. The timeout of a strict order is left to `admit`, which knows the request's size.
    pub fn is_finished(&self, now: Time, socket: AttachId) -> bool {
        if self.expected_retries.is_empty() {
            return true;
        }
        match self.strict_socket {
            Some(strict) => strict != socket,
            None => self.is_overdue(now),
        }
    }

    /// Pauses the timeout, because the session has lost its socket.
    pub fn on_detach(&mut self, now: Time) {
        self.paused_at.get_or_insert(now);
    }

    /// Continues a paused timeout with the time that was left.
    pub fn on_attach(&mut self, now: Time) {
        if let Some(paused_at) = self.paused_at.take() {
            self.deadline = self.deadline.plus_ms(now.0.saturating_sub(paused_at.0));
        }
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.expected_retries.capacity() * size_of::<Attempt>()
    }

    /// Restarts the timeout at its full length. A paused timeout stays paused.
    fn extend_deadline(&mut self, now: Time) {
        let wait_ms = if self.strict_socket.is_some() {
            let sizes = self.expected_retries.iter().map(|attempt| attempt.bytes);
            STRICT_RETRY_WAIT_MS + slow_transfer_ms(sizes.sum())
        } else {
            RETRY_WAIT_MS
        };
        self.deadline = self.paused_at.unwrap_or(now).plus_ms(wait_ms);
    }
}
