//! Collects the messages of one `Assigned` record: as many as fit into it, and as the workers are expected to take.
//!
//! First attempts and retries take turns, so that neither kind starves the other: a due retry follows each first attempt.

use std::collections::VecDeque;

use super::queue::Subscription;
use super::workers::Picker;
use crate::log::{AgedMessage, HeldMessage, QueuedMessage};

/// The maximum number of messages that one record holds (R15).
const RECORD_HELD_MAX: usize = 1_000;

/// The content of an `Assigned` record that is being planned. Once it has refused a message it takes no further one,
/// because that would overtake.
pub struct Offer<'a> {
    /// The messages to lease, each with its attempt.
    pub messages: Vec<QueuedMessage>,
    /// The waiting messages to hold.
    pub held: Vec<HeldMessage>,
    subscription: &'a Subscription,
    picker: Picker<'a>,
    /// The due retries that have not been added yet, in order. `None` stands for one that is not in memory.
    retries: VecDeque<Option<&'a QueuedMessage>>,
    /// What the record may still take.
    room: Room,
}

/// The limits of an [`Offer`].
pub struct Room {
    /// The number of messages to lease.
    pub leases: usize,
    /// The number of leases that may exceed the workers' present credit.
    pub expected_credit: usize,
    /// The size in the record, in bytes. The first message may exceed it.
    pub bytes: usize,
}

impl<'a> Offer<'a> {
    pub fn new(subscription: &'a Subscription, room: Room, spares_worker: bool) -> Self {
        Self {
            messages: Vec::new(),
            held: Vec::new(),
            subscription,
            picker: subscription.workers.picker(spares_worker),
            retries: VecDeque::new(),
            room,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.held.is_empty()
    }

    /// Returns true if the record takes no further message.
    pub fn is_closed(&self) -> bool {
        self.room.leases == 0
    }

    fn close(&mut self) {
        self.room.leases = 0;
    }

    /// Queues a due retry until its turn. `message` is `None` if it is not in memory.
    pub fn queue_retry(&mut self, message: Option<&'a QueuedMessage>) {
        self.retries.push_back(message);
    }

    /// Adds the next queued retry. Returns false if there is none, or it is refused. A retry that is not in memory
    /// closes the offer, so that no other message takes its turn.
    pub fn lease_retry(&mut self) -> bool {
        match self.retries.pop_front() {
            Some(Some(message)) => self.lease(message),
            Some(None) => {
                self.close();
                false
            }
            None => false,
        }
    }

    /// Adds a held or waiting message to lease, and then the next queued retry. Returns false if `message` is refused.
    pub fn lease_first_attempt(&mut self, message: &QueuedMessage) -> bool {
        if !self.lease(message) {
            return false;
        }
        self.lease_retry();
        true
    }

    /// Adds a message to lease. Returns false if it is refused.
    fn lease(&mut self, message: &QueuedMessage) -> bool {
        if !self.take_bytes(message.encoded_bytes()) || !self.take_credit(message) {
            self.close();
            return false;
        }
        let delayed = self.subscription.delayed.by_place().get(&message.origin);
        self.messages.push(QueuedMessage {
            attempt: delayed.map_or(0, |open| u32::from(open.attempts)) + 1,
            ..message.clone()
        });
        self.room.leases -= 1;
        true
    }

    /// Adds a waiting message to hold. Returns false if it is refused.
    pub fn hold(&mut self, message: &QueuedMessage) -> bool {
        let held = HeldMessage {
            message: AgedMessage::from(message),
            group: message.group.clone(),
        };
        if self.held.len() == RECORD_HELD_MAX || !self.take_bytes(held.encoded_bytes()) {
            self.close();
            return false;
        }
        self.held.push(held);
        true
    }

    fn take_bytes(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.room.bytes || self.is_empty();
        self.room.bytes = self.room.bytes.saturating_sub(bytes);
        fits && !self.is_closed()
    }

    fn take_credit(&mut self, message: &QueuedMessage) -> bool {
        let attempt = self.subscription.next_attempt(message);
        if self.picker.pick(message.backlog_bytes(), attempt).is_some() {
            return true;
        }
        if self.room.expected_credit == 0 {
            return false;
        }
        self.room.expected_credit -= 1;
        true
    }
}
