//! The leader's copies of a subscription's held messages, which [`order`](super::order) describes.
//!
//! The leader has a message in memory when the cursor passes it, and keeps it if there is room. It reads the others
//! back when their turn comes, together with those that follow them in their lines. Such a read runs beside the
//! subscription's other reads, and no other group waits for it.

use std::collections::{BTreeMap, VecDeque};

use super::queue::Subscription;
use super::read::one_read_of;
use crate::log::{MessageRef, QueuedMessage, SubscriptionRecord, Time};

/// The held messages of one subscription that the leader has in memory.
#[derive(Debug, Default)]
pub struct HeldCopies {
    messages: BTreeMap<MessageRef, QueuedMessage>,
    /// The memory of `messages`, in bytes.
    bytes: usize,
    /// True while a read is in flight.
    pub is_reading: bool,
    /// After a failed read, the time of the next one.
    pub retry_at: Time,
}

impl HeldCopies {
    /// Returns the approximate memory of the messages, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&self, place: MessageRef) -> Option<&QueuedMessage> {
        self.messages.get(&place)
    }

    /// Keeps a message if it is held, and either is ready or fits into `bytes_max` of memory with the others.
    pub fn keep(&mut self, subscription: &Subscription, message: QueuedMessage, bytes_max: usize) {
        let order = &subscription.order;
        let place = message.origin;
        if !order.held().contains_key(&place) || self.messages.contains_key(&place) {
            return;
        }
        let bytes = self.bytes + message.memory_bytes();
        if bytes <= bytes_max || order.is_ready(place) {
            self.bytes = bytes;
            self.messages.insert(place, message);
        }
    }

    /// Adds the messages that a read has found. Those that are furthest back in their lines make room for them.
    pub fn fill(
        &mut self,
        subscription: &Subscription,
        messages: Vec<QueuedMessage>,
        bytes_max: usize,
    ) {
        let added_bytes: usize = messages.iter().map(QueuedMessage::memory_bytes).sum();
        if self.bytes + added_bytes > bytes_max {
            // A quarter stays free, so that not every read causes this work.
            self.shrink(
                subscription,
                (bytes_max / 4 * 3).saturating_sub(added_bytes),
            );
        }
        for message in messages {
            self.keep(subscription, message, usize::MAX);
        }
    }

    /// Frees the messages that are no longer held after a record of the subscription.
    pub fn on_record(&mut self, subscription: &Subscription, record: &SubscriptionRecord) {
        if self.messages.is_empty() {
            return;
        }
        let held = subscription.order.held();
        let mut places = Vec::new();
        match record {
            SubscriptionRecord::Assigned(assigned) => {
                places.extend(assigned.messages.iter().map(|message| message.origin));
            }
            SubscriptionRecord::Advanced(advanced) => places.extend(&advanced.aged_open),
            SubscriptionRecord::Purged(_) => places.extend(self.messages.keys()),
            SubscriptionRecord::Changed(_)
            | SubscriptionRecord::Worker(_)
            | SubscriptionRecord::Sealed
            | SubscriptionRecord::Paged(_)
            | SubscriptionRecord::Checked(_)
            | SubscriptionRecord::Replayed(_) => {}
        }
        for place in places {
            if !held.contains_key(&place) {
                self.remove(place);
            }
        }
    }

    /// Returns the places to read next, in order: those of `needed`, and then the next of each of their lines in
    /// turn, as many as fit into `bytes_max` of memory.
    pub fn places_to_read(
        &self,
        subscription: &Subscription,
        needed: &[MessageRef],
        bytes_max: usize,
    ) -> Vec<MessageRef> {
        let order = &subscription.order;
        let mut turns = VecDeque::from_iter(needed.iter().copied());
        let next_missing = || {
            while let Some(place) = turns.pop_front() {
                if let Some(message) = order.held().get(&place)
                    && !self.messages.contains_key(&place)
                    && subscription.backlog.is_readable(place)
                {
                    turns.extend(order.next_after(place));
                    return Some((place, message));
                }
            }
            None
        };
        one_read_of(subscription, std::iter::from_fn(next_missing), bytes_max)
    }

    /// Frees messages until the others fit into `bytes_max`.
    fn shrink(&mut self, subscription: &Subscription, bytes_max: usize) {
        let mut turns = Vec::new();
        for &place in self.messages.keys() {
            turns.push((subscription.order.count_before(place), place));
        }
        turns.sort_unstable();
        for (_, place) in turns.into_iter().rev() {
            if self.bytes <= bytes_max {
                return;
            }
            self.remove(place);
        }
    }

    fn remove(&mut self, place: MessageRef) {
        if let Some(message) = self.messages.remove(&place) {
            self.bytes -= message.memory_bytes();
        }
    }
}
