//! The leader's copies of a subscription's messages.
//!
//! The leader copies each message into the buffer when it applies the message's record, so it need not read
//! the store for workers that keep up. Once the buffer is full, further messages form a gap, which reads fill
//! later:
//!
//! ```text
//! cursor                                                      newest message
//!   |---- head: in memory ----|---- gap ----|---- tail: in memory ----|
//! ```
//!
//! New messages go to the tail. It joins the head if the two together have all waiting messages. Otherwise it
//! is dropped, unless a read is in flight that may close the gap.

use std::collections::{BTreeMap, VecDeque};

use super::queue::Subscription;
use super::read::{BacklogRead, READ_EXTENTS_MAX, Waiting};
use crate::hub::features::HubState;
use crate::log::{MessageRef, QueuedMessage};
use crate::session::MemoryBudget;

/// Returns true if there is enough memory to buffer messages in advance, before a worker can take them. That
/// is the case while the application fits into half of the pool for hub-wide state. Buffers are charged to
/// that pool, and must leave room for the other hub-wide state that requests create.
pub fn has_spare_memory(budget: &MemoryBudget) -> bool {
    let pool = budget.hub_state();
    pool.admits_within(pool.capacity() / 2, budget.application(), 1)
}

/// Messages of one subscription that the leader has in memory.
#[derive(Debug, Default)]
pub struct Buffer {
    /// The first waiting messages, with none left out.
    head: Messages,
    tail: Messages,
    /// True if `head` lacked waiting messages at the last call of `update`.
    has_gap: bool,
    /// Delayed messages that have been read for their next attempt.
    retries: BTreeMap<MessageRef, QueuedMessage>,
    /// The memory of `retries`, in bytes.
    retry_bytes: usize,
}

/// Messages in log order, and their memory in bytes.
#[derive(Debug, Default)]
struct Messages {
    list: VecDeque<QueuedMessage>,
    bytes: usize,
}

impl Messages {
    fn push(&mut self, message: QueuedMessage) {
        self.bytes += message.memory_bytes();
        self.list.push_back(message);
    }

    fn remove_before(&mut self, place: MessageRef, mut on_removed: impl FnMut(QueuedMessage)) {
        while let Some(message) = self.list.pop_front_if(|message| message.origin < place) {
            self.bytes -= message.memory_bytes();
            on_removed(message);
        }
    }
}

impl Buffer {
    /// Returns the approximate memory of the messages, in bytes.
    pub fn bytes(&self) -> usize {
        self.head.bytes + self.tail.bytes + self.retry_bytes
    }

    pub fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// Returns true if there is a gap, and the messages before it use less than `bytes` bytes of memory.
    pub fn is_low(&self, bytes: usize) -> bool {
        self.has_gap && self.head.bytes < bytes
    }

    /// Adds a message that has just been published.
    pub fn push(&mut self, message: QueuedMessage) {
        self.tail.push(message);
    }

    /// Frees the messages that are no longer needed, and closes the gap if that is possible. Call it before
    /// using the buffer. `is_reading` is true while a read for this buffer is in flight. `on_passed` gets each
    /// message that the cursor has passed.
    pub fn update(
        &mut self,
        subscription: &Subscription,
        is_reading: bool,
        mut on_passed: impl FnMut(QueuedMessage),
    ) {
        let backlog = &subscription.backlog;
        self.head.remove_before(backlog.cursor(), &mut on_passed);
        self.tail.remove_before(backlog.cursor(), &mut on_passed);
        let count = self.head.list.len() + self.tail.list.len();
        self.has_gap = (count as u64) < backlog.waiting() || backlog.import().is_some();
        if !self.has_gap {
            self.head.list.append(&mut self.tail.list);
            self.head.bytes += std::mem::take(&mut self.tail.bytes);
        } else if !is_reading {
            self.tail = Messages::default();
        }
        if subscription.delayed.len() == 0 {
            self.set_retries([]);
        }
    }

    /// Iterates over the waiting messages that are in memory, from the cursor up to the gap, if any.
    pub fn waiting(&self) -> impl Iterator<Item = &QueuedMessage> {
        self.head.list.iter()
    }

    /// Returns a delayed message, if it is in memory.
    pub fn retry(&self, origin: MessageRef) -> Option<&QueuedMessage> {
        self.retries.get(&origin)
    }

    /// Adds the start of the gap to `read`, up to the first extent that is lost or not imported yet.
    pub fn read_gap(&self, read: &mut BacklogRead, state: &HubState, subscription: &Subscription) {
        let backlog = &subscription.backlog;
        let last = self.head.list.back();
        let from = last.map_or(backlog.cursor(), |message| message.origin.next());
        let mut buffered = self.head.list.len() as u64;
        let mut extent_count = 0;
        for extent in backlog.extents_from(backlog.cursor()) {
            if backlog.is_import(extent) || extent_count == READ_EXTENTS_MAX {
                return;
            }
            if extent.waiting <= buffered {
                buffered -= extent.waiting;
                continue;
            }
            if backlog.is_lost(extent) {
                return;
            }
            let waiting = Waiting {
                from,
                to: extent.id.last,
                count: Some(extent.waiting - buffered),
            };
            buffered = 0;
            read.add(state, subscription, extent.id, Some(waiting), &[]);
            extent_count += 1;
        }
    }

    /// Adds the messages that a read of the gap has found.
    pub fn fill_gap(&mut self, messages: impl Iterator<Item = QueuedMessage>) {
        for message in messages {
            self.head.push(message);
        }
    }

    /// Replaces the buffered delayed messages.
    pub fn set_retries(&mut self, messages: impl IntoIterator<Item = QueuedMessage>) {
        self.retries.clear();
        self.retry_bytes = 0;
        for message in messages {
            self.retry_bytes += message.memory_bytes();
            self.retries.insert(message.origin, message);
        }
    }
}
