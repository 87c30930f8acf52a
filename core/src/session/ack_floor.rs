//! Tracks the sessions whose ack floor has advanced but is not in the log yet (R14).
//!
//! A session's ack floor is the sequence id up to which it needs no redelivery. Writing it to the log is an
//! ack floor update. An outbox frees a message when the client acknowledges it or its time-to-live
//! expires. That happens in the socket's reader or writer, without the hub noticing. So each outbox counts
//! the messages freed since its last update, and adds its session once to a queue that the hub drains.
//! If the update becomes urgent, the session also enters a second list of that queue, which the hub serves first.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use super::OutboxLimits;
use crate::log::Offset;

/// An ack floor update becomes urgent once the freed messages exceed the outbox's message limit or byte
/// limit, divided by this number. An urgent update is written without the usual delay. That limits the number
/// of freed messages that a restart would restore.
const URGENT_LIMIT_DIVISOR: usize = 4;

/// The urgency of a session's ack floor update. An [`AckFloorQueue`] has a list for each, which has a session at most
/// once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The session's ack floor has moved.
    Regular,
    /// The session has freed so much that its update must not be delayed.
    Urgent,
}

/// The queue of a hub's sessions that need an ack floor update, each identified by the offset of its
/// `Opened` record. Outboxes add to the queue and the hub drains it. The memory budget also calls `notify`
/// on the queue, to wake the hub for eviction.
#[derive(Debug, Default)]
pub struct AckFloorQueue(Mutex<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    /// The sessions of each `Urgency`, oldest first.
    lists: [VecDeque<Offset>; 2],
    /// True if the hub has a notification that it has not polled yet.
    is_notified: bool,
    hub_waker: Option<Waker>,
}

impl AckFloorQueue {
    /// Returns `Ready` if, since it last did so, a list has become non-empty or `notify` was called. If not,
    /// registers the waker of `context` for those events.
    pub fn poll_notified(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if std::mem::take(&mut state.is_notified) {
            return Poll::Ready(());
        }
        match &mut state.hub_waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => state.hub_waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// Wakes the hub through [`AckFloorQueue::poll_notified`] without adding a session.
    pub fn notify(&self) {
        let mut state = self.0.lock();
        state.is_notified = true;
        if let Some(waker) = state.hub_waker.take() {
            waker.wake();
        }
    }

    /// Removes and returns up to `limit` sessions of a list, oldest first.
    pub fn take(&self, urgency: Urgency, limit: usize) -> Vec<Offset> {
        let mut state = self.0.lock();
        let sessions = &mut state.lists[urgency as usize];
        let count = limit.min(sessions.len());
        let taken = sessions.drain(..count).collect();
        if sessions.is_empty() {
            *sessions = VecDeque::new();
        }
        taken
    }

    /// Returns the number of sessions in a list.
    pub fn count(&self, urgency: Urgency) -> usize {
        self.0.lock().lists[urgency as usize].len()
    }

    /// Returns true if no session is queued.
    pub fn is_empty(&self) -> bool {
        self.0.lock().lists.iter().all(VecDeque::is_empty)
    }

    /// Adds `session` to a list. Wakes the hub if that was empty.
    fn push(&self, urgency: Urgency, session: Offset) {
        let mut state = self.0.lock();
        let sessions = &mut state.lists[urgency as usize];
        sessions.push_back(session);
        if sessions.len() == 1 {
            state.is_notified = true;
            if let Some(waker) = state.hub_waker.take() {
                waker.wake();
            }
        }
    }
}

/// Counts the messages that one session has freed since its last ack floor update.
#[derive(Debug, Default)]
pub struct AckFloorTracker {
    /// The offset of the session's `Opened` record, and its hub's queue. `None` for a session that is not
    /// reliable: it gets no redelivery, so it needs no ack floor in the log.
    queue: Option<(Offset, Arc<AckFloorQueue>)>,
    /// For each `Urgency`, true while the session is in its list.
    is_queued: [bool; 2],
    /// The number of messages freed since the last update. An update is needed whenever this is above 0, so
    /// `on_update_lost` adds 1 to force one.
    messages: u32,
    /// The size of the freed messages' payload and metadata, in bytes. Both counts saturate far above any
    /// outbox's limits, and are narrow to keep an outbox small.
    bytes: u32,
}

impl AckFloorTracker {
    /// Creates the tracker for the session opened at offset `session`, which it adds to `queue` when needed.
    pub fn new(session: Offset, queue: Arc<AckFloorQueue>) -> Self {
        Self {
            queue: Some((session, queue)),
            ..Self::default()
        }
    }

    /// Counts the payload and metadata bytes of a message whose time-to-live has run out. The outbox drops
    /// the content now, but keeps an empty entry. The message is added to the number of freed messages only
    /// when that entry is removed, by `on_freed`.
    pub fn on_expired(&mut self, bytes: usize) {
        self.bytes = saturating_sum(self.bytes, bytes);
    }

    /// Counts freed messages and their bytes of payload and metadata, and queues the session for an ack floor
    /// update. The update becomes urgent if the counts exceed `limits` divided by `URGENT_LIMIT_DIVISOR`.
    /// Does nothing if `messages` is 0.
    pub fn on_freed(&mut self, messages: usize, bytes: usize, limits: &OutboxLimits) {
        if messages == 0 {
            return;
        }
        self.messages = saturating_sum(self.messages, messages);
        self.bytes = saturating_sum(self.bytes, bytes);
        self.enqueue(Urgency::Regular);
        let is_urgent = self.messages as usize > limits.messages_max / URGENT_LIMIT_DIVISOR
            || self.bytes as usize > limits.bytes_max / URGENT_LIMIT_DIVISOR;
        if is_urgent {
            self.enqueue(Urgency::Urgent);
        }
    }

    /// Resets the counters. Returns true if an update is needed: a message was freed
    /// since the last update, or that update may have been lost.
    pub fn take_pending(&mut self) -> bool {
        self.bytes = 0;
        std::mem::take(&mut self.messages) > 0
    }

    /// Notes that the hub has removed the session from a list of its queue.
    pub fn on_dequeued(&mut self, urgency: Urgency) {
        self.is_queued[urgency as usize] = false;
    }

    /// Queues the session again, because its last ack floor update may not have reached the log.
    pub fn on_update_lost(&mut self) {
        self.messages = self.messages.saturating_add(1);
        self.enqueue(Urgency::Regular);
    }

    /// Adds the session to a list unless it is there already. Does nothing if the tracker has no queue.
    fn enqueue(&mut self, urgency: Urgency) {
        if let Some((session, queue)) = &self.queue
            && !self.is_queued[urgency as usize]
        {
            self.is_queued[urgency as usize] = true;
            queue.push(urgency, *session);
        }
    }
}

fn saturating_sum(count: u32, more: usize) -> u32 {
    count.saturating_add(u32::try_from(more).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: OutboxLimits = OutboxLimits {
        messages_max: 40,
        bytes_max: 4_000,
    };

    fn queue_and_tracker() -> (Arc<AckFloorQueue>, AckFloorTracker) {
        let queue = Arc::new(AckFloorQueue::default());
        (Arc::clone(&queue), AckFloorTracker::new(Offset(7), queue))
    }

    fn was_notified(queue: &AckFloorQueue) -> bool {
        queue
            .poll_notified(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    }

    #[test]
    fn a_session_is_queued_only_once_until_it_is_dequeued() {
        let (queue, mut tracker) = queue_and_tracker();
        assert!(!was_notified(&queue));
        (0..3).for_each(|_| tracker.on_freed(1, 10, &LIMITS));
        assert!(was_notified(&queue) && !was_notified(&queue));
        assert_eq!(queue.take(Urgency::Regular, 9), [Offset(7)]);
        tracker.on_dequeued(Urgency::Regular);
        assert!(tracker.take_pending() && !tracker.take_pending());
        tracker.on_freed(1, 10, &LIMITS);
        assert_eq!(queue.take(Urgency::Regular, 9), [Offset(7)]);
    }

    #[test]
    fn freeing_more_than_a_quarter_of_a_limit_is_urgent() {
        let (queue, mut tracker) = queue_and_tracker();
        tracker.on_freed(10, 1_000, &LIMITS);
        assert!(was_notified(&queue) && queue.count(Urgency::Urgent) == 0);
        tracker.on_freed(1, 0, &LIMITS);
        assert!(was_notified(&queue) && queue.count(Urgency::Urgent) == 1);
        tracker.on_freed(1, 0, &LIMITS);
        assert!(!was_notified(&queue), "said already");
        tracker.take_pending();
        assert_eq!(queue.take(Urgency::Urgent, 9), [Offset(7)]);
        tracker.on_dequeued(Urgency::Urgent);
        tracker.on_expired(1_000);
        tracker.on_freed(1, 1, &LIMITS);
        assert_eq!(queue.count(Urgency::Urgent), 1, "what has expired counts");
        assert_eq!(queue.count(Urgency::Regular), 1);
    }

    #[test]
    fn a_lost_update_queues_the_session_again() {
        let (queue, mut tracker) = queue_and_tracker();
        tracker.on_freed(5, 5, &LIMITS);
        queue.take(Urgency::Regular, 1);
        tracker.on_dequeued(Urgency::Regular);
        assert!(tracker.take_pending());
        tracker.on_update_lost();
        assert_eq!(queue.take(Urgency::Regular, 1), [Offset(7)]);
        assert!(tracker.take_pending());
    }

    #[test]
    fn take_returns_the_oldest_sessions_up_to_the_limit() {
        let queue = Arc::new(AckFloorQueue::default());
        let mut sessions: Vec<_> = (0..5)
            .map(|number| AckFloorTracker::new(Offset(number), Arc::clone(&queue)))
            .collect();
        sessions
            .iter_mut()
            .for_each(|tracker| tracker.on_freed(1, 1, &LIMITS));
        assert_eq!(queue.take(Urgency::Regular, 2), [Offset(0), Offset(1)]);
        assert_eq!(queue.count(Urgency::Regular), 3);
    }
}
