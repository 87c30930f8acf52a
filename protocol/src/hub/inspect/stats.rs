//! A shard's statistics, for metrics.
//!
//! The counters are plain integers that the driver publishes once per turn, so a delivery needs no atomic
//! operation. The fold does not depend on them.

use crate::wire::{Downstream, ErrorName};

/// A count of messages and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of messages.
    pub messages: u64,
    /// The total payload and metadata, in bytes.
    pub bytes: u64,
}

impl Traffic {
    pub(in crate::hub) fn add(&mut self, messages: usize, bytes: usize) {
        self.messages += messages as u64;
        self.bytes += bytes as u64;
    }
}

/// A shard's statistics since the last `take_stats`. Each event is counted by only one shard of one gateway,
/// and replaying the log counts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Messages that were published through this shard and took effect.
    pub incoming: Traffic,
    /// Messages that were queued for a socket, redelivered ones included.
    pub outgoing: Traffic,
    /// Messages that were unacknowledged when their session got a new socket.
    pub redelivered: u64,
    /// Ack floors that this shard wrote in `Acked` records.
    pub ack_floors: u64,
    /// Requests that were delayed by a rate limit.
    pub throttled: u64,
    /// Sessions that were ended, rather than delayed, for exceeding a rate limit.
    pub ended_for_rate: u64,
    /// Sessions that were ended because their client acknowledged a sequence id that the log never assigned.
    pub ended_for_rollback: u64,
    /// Requests that were acknowledged with success.
    pub acks_succeeded: u64,
    /// The number of requests that were acknowledged with an error, by error name.
    pub acks_failed: Vec<(ErrorName, u64)>,
}

impl Stats {
    /// Counts the response to a request if it is an ack.
    pub(in crate::hub) fn record_response(&mut self, response: &Downstream) {
        let Downstream::Ack { error, .. } = response else { return };
        match error {
            None => self.acks_succeeded += 1,
            Some(error) => match self.acks_failed.iter_mut().find(|(name, _)| *name == error.name) {
                Some((_, count)) => *count += 1,
                None => self.acks_failed.push((error.name, 1)),
            },
        }
    }

    /// Counts the outbox contents that are redelivered to a newly attached socket.
    pub(in crate::hub) fn record_redelivery(&mut self, messages: usize, bytes: usize) {
        self.redelivered += messages as u64;
        self.outgoing.add(messages, bytes);
    }
}
