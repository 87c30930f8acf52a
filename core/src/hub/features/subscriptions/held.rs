//! The leader's copies of a subscription's held messages, which [`order`](super::order) describes.
//!
//! The leader has a message in memory when the cursor passes it, and keeps it if there is room. It reads the others
//! back when their turn comes, together with those that follow them in their lines. Such a read runs beside the
//! subscription's other reads, and no other group waits for it.

use std::collections::BTreeMap;

use super::order::Order;
use super::queue::Subscription;
use super::read::{OneRead, copy_bytes};
use crate::log::{MessageRef, OpenMessage, QueuedMessage, SubscriptionRecord, Time};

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
            let kept_bytes = usable_bytes(bytes_max).saturating_sub(added_bytes);
            self.shrink(subscription, kept_bytes);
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

    /// Returns the places to read next, in order, for a read of `read_bytes_max`. `bytes_max` is the limit on the memory
    /// of all copies.
    ///
    /// Reading an extent costs about the same, however few of its messages are needed. So the lines of `needed` are filled one
    /// after the other, each up to its share of the memory. More would only push out the copies of other lines.
    pub fn places_to_read(
        &self,
        subscription: &Subscription,
        needed: &[MessageRef],
        read_bytes_max: usize,
        bytes_max: usize,
    ) -> Vec<MessageRef> {
        let order = &subscription.order;
        let leases = subscription.leases.values();
        let successors = leases.filter_map(|lease| order.next_after(lease.origin));
        let count_max = subscription.settings().outstanding_max as usize;
        // The first held message of each line that workers are taking from.
        let moving = Vec::from_iter(successors.chain(order.ready()).take(count_max));
        let share = usable_bytes(bytes_max) / moving.len().max(1);
        let mut read = OneRead::new(subscription, read_bytes_max);
        for &first in needed {
            self.visit_missing(order, first, share, |place, message| {
                read.add(place, message)
            });
        }
        for first in moving {
            self.visit_missing(order, first, share, |place, message| {
                read.add_if_passed(place, message)
            });
        }
        read.into_places()
    }

    /// Walks a line from `first` on, and calls `visit` for each message that has no copy. Stops when `visit` returns false,
    /// or after `bytes_max` of messages, with or without a copy. The first message may exceed that size.
    fn visit_missing(
        &self,
        order: &Order,
        first: MessageRef,
        bytes_max: usize,
        mut visit: impl FnMut(MessageRef, &OpenMessage) -> bool,
    ) {
        let mut bytes = 0;
        for place in order.line_from(first) {
            let Some(message) = order.held().get(&place) else {
                return;
            };
            bytes += copy_bytes(message);
            if bytes > bytes_max && place != first {
                return;
            }
            if !self.messages.contains_key(&place) && !visit(place, message) {
                return;
            }
        }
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

/// Returns the part of `bytes_max` that reads fill. A quarter stays free, so that not every read has to free copies.
fn usable_bytes(bytes_max: usize) -> usize {
    bytes_max / 4 * 3
}
