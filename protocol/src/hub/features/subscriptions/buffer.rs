//! The leader's copies of a subscription's messages.
//!
//! The leader copies each message into the buffer when it applies the message's record, so it need not read
//! the log again for workers that keep up. Once the buffer is full, further messages form a gap, which
//! scans fill later:
//!
//! ```text
//! cursor                                                      newest message
//!   |---- head: in memory ----|---- gap ----|---- tail: in memory ----|
//! ```
//!
//! The tail collects the messages that are published once a scan has been planned to reach the gap's end.
//! Without it, each of them would extend the gap, and a steady flow would keep the gap from ever closing.

use std::collections::VecDeque;

use super::queue::Subscription;
use super::scan::LogScan;
use crate::hub::features::retention::retained_log::RetainedLog;
use crate::log::{MessageRef, Offset, QueuedMessage, Time};
use crate::session::MemoryBudget;

/// Returns true if there is enough memory to buffer messages in advance, before a worker can take them. That
/// is the case while less than half of the memory share for hub-wide state is used. Buffers are charged to
/// that share, and must leave room for the other hub-wide state that requests create.
pub fn has_spare_memory(budget: &MemoryBudget) -> bool {
    budget.hub_state_bytes() < budget.hub_state_bytes_max() / 2
}

/// Messages of one subscription that the leader has in memory.
#[derive(Debug)]
pub struct Buffer {
    /// All waiting messages from the cursor up to the gap, or up to the newest message if there is no gap.
    head: Messages,
    gap: Option<Gap>,
    /// Open messages that a scan has read back, so that they can be delivered again or become dead letters.
    open: Messages,
}

/// The part of the log that may have waiting messages which are not in memory.
#[derive(Debug)]
struct Gap {
    /// The first place in the log that belongs to the gap. There need not be a message at it.
    start: MessageRef,
    /// Set if a message is known to be at `start`: the time at which it was published.
    published_at: Option<Time>,
    /// A pair: the gap's last offset, and all of the subscription's messages after that offset. `None` if the
    /// gap reaches to the log's end.
    tail: Option<(Offset, Messages)>,
}

/// Messages in log order, and their memory in bytes.
#[derive(Debug, Default)]
struct Messages {
    list: VecDeque<QueuedMessage>,
    bytes: usize,
}

impl Messages {
    fn extend(&mut self, messages: impl IntoIterator<Item = QueuedMessage>) {
        self.list.extend(
            messages
                .into_iter()
                .inspect(|message| self.bytes += message.memory_bytes()),
        );
    }

    fn remove_before(&mut self, place: MessageRef) {
        while let Some(message) = self.list.pop_front_if(|message| message.origin < place) {
            self.bytes -= message.memory_bytes();
        }
    }
}

impl Buffer {
    /// Creates an empty buffer. Unless the subscription is caught up, the buffer has a gap from the cursor
    /// on.
    pub fn new(subscription: &Subscription) -> Self {
        let gap = Gap {
            start: subscription.cursor(),
            published_at: None,
            tail: None,
        };
        let gap = (!subscription.is_caught_up()).then_some(gap);
        Self {
            head: Messages::default(),
            gap,
            open: Messages::default(),
        }
    }

    /// Returns the approximate memory of the messages, in bytes.
    pub fn bytes(&self) -> usize {
        let tail = self.gap.as_ref().and_then(|gap| gap.tail.as_ref());
        self.head.bytes + tail.map_or(0, |(_, tail)| tail.bytes) + self.open.bytes
    }

    /// Returns false if a gap reaches to the log's end. A new message is then part of that gap, and need not
    /// be passed to `push`.
    pub fn accepts_new_messages(&self) -> bool {
        self.gap.as_ref().is_none_or(|gap| gap.tail.is_some())
    }

    /// Adds a message that has just been published. If `is_kept` is false, the message is not held in memory:
    /// the gap is opened or extended to cover it, and any tail is dropped.
    pub fn push(&mut self, message: QueuedMessage, is_kept: bool) {
        match &mut self.gap {
            None if is_kept => self.head.extend([message]),
            None => {
                self.gap = Some(Gap {
                    start: message.origin,
                    published_at: Some(message.published_at),
                    tail: None,
                });
            }
            Some(Gap {
                tail: Some((_, tail)),
                ..
            }) if is_kept => tail.extend([message]),
            Some(gap) => gap.tail = None,
        }
    }

    /// Frees the messages that the cursor has passed. Also frees the copies of open messages if all of the
    /// subscription's open messages are leased, because none then waits to be delivered again or to be
    /// published as a dead letter.
    pub fn free_unneeded(&mut self, subscription: &Subscription) {
        self.head.remove_before(subscription.cursor());
        if !self.open.list.is_empty() && subscription.open().all(|open| open.is_leased()) {
            self.open = Messages::default();
        }
    }

    /// Iterates over the waiting messages that are in memory, from the cursor up to the gap, if any.
    pub fn waiting(&self) -> impl Iterator<Item = &QueuedMessage> {
        self.head.list.iter()
    }

    /// Returns the time at which the first waiting message was published, if that is known.
    pub fn first_published_at(&self) -> Option<Time> {
        self.head
            .list
            .front()
            .map(|message| message.published_at)
            .or_else(|| self.gap.as_ref()?.published_at)
    }

    /// Returns the furthest place that the cursor can move to once the first `count` waiting messages are
    /// taken.
    pub fn cursor_after(&self, count: usize, subscription: &Subscription) -> MessageRef {
        let next = self.head.list.get(count).map(|message| message.origin);
        next.or(self.gap.as_ref().map(|gap| gap.start))
            .unwrap_or(subscription.newest().next())
    }

    /// Returns an open message, if it is in memory.
    pub fn open_message(&self, origin: MessageRef) -> Option<&QueuedMessage> {
        self.open.list.get(
            self.open
                .list
                .binary_search_by_key(&origin, |message| message.origin)
                .ok()?,
        )
    }

    /// Returns true if there is a gap, and the waiting messages before it use less than `bytes` bytes of
    /// memory.
    pub fn is_low(&self, bytes: usize) -> bool {
        self.gap.is_some() && self.head.bytes < bytes
    }

    /// Plans a scan of the start of the gap, or returns `None` if there is no gap. The scan collects messages
    /// until they use `bytes_max` of memory. With 0, it only finds the place and time of the first message.
    /// If the scan's range reaches the gap's end, the buffer starts a tail, unless it has one.
    pub fn scan_gap(
        &mut self,
        subscription: &Subscription,
        log: &RetainedLog,
        bytes_max: usize,
    ) -> Option<LogScan> {
        let gap = self.gap.as_mut()?;
        let last = gap
            .tail
            .as_ref()
            .map_or(subscription.newest().offset, |(last, _)| *last);
        let scan = LogScan::new(subscription, log, gap.start, last, bytes_max);
        if scan.last == last {
            gap.tail.get_or_insert((last, Messages::default()));
        }
        Some(scan)
    }

    /// Adds the messages that a scan has found, even if the scan is incomplete. A scan for open messages
    /// replaces the buffered open messages. A scan of the gap shrinks or closes the gap.
    pub fn fill(&mut self, scan: LogScan, subscription: &Subscription) {
        if scan.wanted.is_some() {
            self.open = Messages::default();
            return self.open.extend(scan.messages);
        }
        let Some(Gap { tail, .. }) = self.gap.take() else {
            return;
        };
        self.head.extend(scan.messages);
        let last = tail
            .as_ref()
            .map_or(subscription.newest().offset, |(last, _)| *last);
        if scan.next.offset > last {
            self.head
                .extend(tail.into_iter().flat_map(|(_, tail)| tail.list));
        } else {
            self.gap = Some(Gap {
                start: scan.next,
                published_at: scan.next_published_at,
                tail,
            });
        }
    }
}
