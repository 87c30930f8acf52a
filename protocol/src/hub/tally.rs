//! What a shard has done since its driver last asked. These are plain numbers: the driver publishes them once a turn, so a
//! delivery pays for no atomic. Nothing in the fold depends on them.

use super::Shard;
use crate::log::{Body, Record};
use crate::wire::{Downstream, ErrorName};

/// Some messages and their size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// How many.
    pub messages: u64,
    /// Their payload and metadata, in bytes.
    pub bytes: u64,
}

impl Traffic {
    pub(super) fn add(&mut self, messages: usize, bytes: usize) {
        self.messages += messages as u64;
        self.bytes += bytes as u64;
    }
}

/// See the module. Each thing counts in one shard of one gateway, and a log that is folded again counts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    /// Messages that were published through this shard and took effect.
    pub incoming: Traffic,
    /// Messages that were queued for a socket, redelivered ones included.
    pub outgoing: Traffic,
    /// Messages that were unacknowledged when their session got a new socket.
    pub redelivered: u64,
    /// Sequence acks that this shard wrote into records of marks.
    pub marks: u64,
    /// Requests that had to wait for a rate.
    pub throttled: u64,
    /// Sessions that were ended for being too far ahead of a rate.
    pub too_fast: u64,
    /// Sessions that were ended because their client acknowledged a sequence id that the log never assigned.
    pub rolled_back: u64,
    /// Requests that were acknowledged with success.
    pub acks_succeeded: u64,
    /// The other acks, with one entry for each error that occurred.
    pub acks_failed: Vec<(ErrorName, u64)>,
}

impl Tally {
    /// Counts a record of this shard that took effect.
    pub(super) fn executed(&mut self, record: &Record) {
        if let Some(bytes) = record.body.message_bytes() {
            self.incoming.add(1, bytes);
        } else if let Body::Acked { marks } = &record.body {
            self.marks += marks.len() as u64;
        }
    }

    /// Counts the answer to a request.
    pub(super) fn answered(&mut self, answer: &Downstream) {
        let Downstream::Ack { error, .. } = answer else { return };
        match error {
            None => self.acks_succeeded += 1,
            Some(error) => match self.acks_failed.iter_mut().find(|(name, _)| *name == error.name) {
                Some((_, count)) => *count += 1,
                None => self.acks_failed.push((error.name, 1)),
            },
        }
    }

    /// Counts what waits for a socket that has just been attached.
    pub(super) fn attached(&mut self, messages: usize, bytes: usize) {
        self.redelivered += messages as u64;
        self.outgoing.add(messages, bytes);
    }
}

impl Shard {
    /// What the shard has done since the last call.
    pub fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }
}
