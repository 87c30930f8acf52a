//! Keeps a session's publishes in order after one of them has failed.
//!
//! The client has usually sent more before it reads the error. Those publishes are refused too, and all of them are then
//! admitted only in their original order. A retry is recognised by its ack id, or by its content, since the official clients
//! retry under new ids. If the first one does not come back in time, the client is taken not to retry, and all are forgotten.
//!
//! This state is not in the log, which could not be written when it arose.

use std::collections::VecDeque;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::log::{Published, Time};
use crate::wire::AckId;

/// How long later publishes are refused without progress, in milliseconds. The Python client pauses up to 3.2 s between retries.
pub const RETRY_WAIT_MS: u64 = 4_000;
/// Refused publishes whose order is remembered. Further ones are refused as well, and follow in the order of their retries.
pub const RETRIES_MAX: usize = 4_096;

/// See the module.
#[derive(Debug)]
pub(super) struct RetryOrder {
    expected: VecDeque<Attempt>,
    deadline: Time,
    /// Set while the session has no socket. The client can't retry then, so the timeout stands still.
    paused_at: Option<Time>,
}

/// A publish that wants an ack.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    ack_id: AckId,
    /// Hash of group and payload. Not the fingerprint: the Python client drops `noEcho` from a retry.
    content: u64,
    /// The batch that it was part of.
    batch: u64,
}

impl Attempt {
    pub(super) fn new(ack_id: AckId, published: &Published, batch: u64) -> Self {
        let group = published.groups.first().map_or(0, |group| xxh3_64(group.as_str().as_bytes()));
        Self { ack_id, content: xxh3_64_with_seed(&published.payload.bytes, group), batch }
    }

    /// Equal messages in one batch were sent before either was answered, so one is no retry of the other.
    fn repeats(&self, earlier: &Self) -> bool {
        self.ack_id == earlier.ack_id || (self.content == earlier.content && self.batch != earlier.batch)
    }
}

impl RetryOrder {
    pub(super) fn new(now: Time, is_attached: bool) -> Self {
        Self { expected: VecDeque::new(), deadline: now, paused_at: (!is_attached).then_some(now) }
    }

    /// Records publishes that were admitted and could not be stored. They precede all that were refused behind them.
    pub(super) fn failed(&mut self, now: Time, attempts: Vec<Attempt>) {
        attempts.into_iter().rev().for_each(|attempt| self.expected.push_front(attempt));
        self.expected.truncate(RETRIES_MAX);
        self.expected.shrink_to(RETRIES_MAX);
        self.extend_deadline(now);
    }

    /// Returns true if it is this publish's turn. Otherwise it is expected again, behind the others.
    pub(super) fn admit(&mut self, now: Time, attempt: Attempt) -> bool {
        let Some(first) = self.expected.front() else { return true };
        if attempt.repeats(first) {
            self.expected.pop_front();
            self.extend_deadline(now);
            return true;
        }
        if self.expected.len() < RETRIES_MAX && !self.expected.iter().any(|known| attempt.repeats(known)) {
            self.expected.push_back(attempt);
        }
        false
    }

    /// Returns true if no retry is expected any more.
    pub(super) fn is_over(&self, now: Time) -> bool {
        self.expected.is_empty() || self.paused_at.unwrap_or(now) >= self.deadline
    }

    pub(super) fn on_detach(&mut self, now: Time) {
        self.paused_at.get_or_insert(now);
    }

    pub(super) fn on_attach(&mut self, now: Time) {
        if let Some(paused_at) = self.paused_at.take() {
            self.deadline = self.deadline.plus_ms(now.0.saturating_sub(paused_at.0));
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.expected.capacity() * size_of::<Attempt>()
    }

    fn extend_deadline(&mut self, now: Time) {
        self.deadline = self.paused_at.unwrap_or(now).plus_ms(RETRY_WAIT_MS);
    }
}
