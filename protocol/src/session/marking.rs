//! Tracks the sessions whose ack floor has advanced but is not in the log yet (R14).
//!
//! A session's ack floor (*mark* in identifiers) is the sequence id up to which it needs no redelivery.
//! Sequence acks and expiry free messages without involving the shard. Each outbox counts the messages freed
//! since its last ack floor update, and adds its session once to a queue that the shard drains.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use super::OutboxLimits;
use crate::log::Offset;

/// An ack floor update becomes urgent once more than `1 / UNMARKED_PART` of an outbox limit has been freed,
/// because a restart would restore those messages.
const UNMARKED_PART: usize = 4;

/// The queue of a shard's sessions that need an ack floor update, by session number. Outboxes add to the
/// queue and the shard drains it.
#[derive(Debug, Default)]
pub struct Unmarked(Mutex<UnmarkedState>);

#[derive(Debug, Default)]
struct UnmarkedState {
    sessions: VecDeque<Offset>,
    is_urgent: bool,
    /// True if the shard has a notification that it has not polled yet.
    is_news: bool,
    shard: Option<Waker>,
}

impl Unmarked {
    /// Completes when the queue becomes non-empty, when an update becomes urgent, or after `notify`.
    pub fn poll_news(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if std::mem::take(&mut state.is_news) {
            return Poll::Ready(());
        }
        match &mut state.shard {
            Some(waker) => waker.clone_from(context.waker()),
            None => state.shard = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// Wakes the shard through [`Unmarked::poll_news`] without adding a session.
    pub fn notify(&self) {
        let mut state = self.0.lock();
        state.is_news = true;
        if let Some(shard) = state.shard.take() {
            shard.wake();
        }
    }

    /// Removes and returns up to `most` sessions, oldest first, and clears the urgent flag.
    pub fn take(&self, most: usize) -> Vec<Offset> {
        let mut state = self.0.lock();
        state.is_urgent = false;
        let taken = most.min(state.sessions.len());
        let sessions = state.sessions.drain(..taken).collect();
        if state.sessions.is_empty() {
            state.sessions = VecDeque::new();
        }
        sessions
    }

    /// Returns the number of queued sessions.
    pub fn len(&self) -> usize {
        self.0.lock().sessions.len()
    }

    /// Returns true if no session is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns true if a session has freed so much that its ack floor update should not be delayed.
    pub fn is_urgent(&self) -> bool {
        self.0.lock().is_urgent
    }

    fn note(&self, session: Option<Offset>, is_urgent: bool) {
        let mut state = self.0.lock();
        let is_first = session.is_some() && state.sessions.is_empty();
        state.sessions.extend(session);
        let is_news = is_first || (is_urgent && !state.is_urgent);
        state.is_urgent |= is_urgent;
        state.is_news |= is_news;
        if is_news && let Some(shard) = state.shard.take() {
            shard.wake();
        }
    }
}

/// Counts the messages that one session has freed since its last ack floor update.
#[derive(Debug, Default)]
pub struct Marking {
    /// The session's number and its shard's queue. `None` if the session's acks need not be in the log.
    list: Option<(Offset, Arc<Unmarked>)>,
    is_listed: bool,
    is_urgent: bool,
    /// The number of messages freed since the last update.
    messages: usize,
    /// Their payload and metadata, in bytes.
    bytes: usize,
}

impl Marking {
    /// Creates the tracker for the session with this number, which will be added to `list` when needed.
    pub fn new(session: Offset, list: Arc<Unmarked>) -> Self {
        Self { list: Some((session, list)), ..Self::default() }
    }

    /// Counts the content bytes of an expired message. Its outbox entry is counted later, by `freed`.
    pub fn expired(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Counts freed messages and their content bytes, and queues the session for an ack floor update.
    pub fn freed(&mut self, messages: usize, bytes: usize, limits: &OutboxLimits) {
        if messages == 0 {
            return;
        }
        self.messages += messages;
        self.bytes += bytes;
        let is_urgent = self.messages > limits.messages_max / UNMARKED_PART
            || self.bytes > limits.bytes_max / UNMARKED_PART;
        self.note(is_urgent);
    }

    /// Resets the counters. Returns true if any message was freed since the last update.
    pub fn take(&mut self) -> bool {
        self.is_urgent = false;
        self.bytes = 0;
        std::mem::take(&mut self.messages) > 0
    }

    /// Records that the shard has removed the session from its queue.
    pub fn unlist(&mut self) {
        self.is_listed = false;
    }

    /// Queues the session again, because its last ack floor update may not have reached the log.
    pub fn lost(&mut self) {
        self.messages += 1;
        self.note(false);
    }

    fn note(&mut self, is_urgent: bool) {
        let Some((session, list)) = &self.list else { return };
        let becomes_urgent = is_urgent && !self.is_urgent;
        if !self.is_listed || becomes_urgent {
            list.note((!self.is_listed).then_some(*session), is_urgent);
        }
        self.is_listed = true;
        self.is_urgent |= is_urgent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: OutboxLimits = OutboxLimits { messages_max: 40, bytes_max: 4_000 };

    fn pair() -> (Arc<Unmarked>, Marking) {
        let list = Arc::new(Unmarked::default());
        (Arc::clone(&list), Marking::new(Offset(7), list))
    }

    fn has_news(list: &Unmarked) -> bool {
        list.poll_news(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn a_session_is_listed_once_until_it_is_taken() {
        let (list, mut marking) = pair();
        assert!(!has_news(&list));
        (0..3).for_each(|_| marking.freed(1, 10, &LIMITS));
        assert!(has_news(&list) && !has_news(&list));
        assert_eq!(list.take(9), [Offset(7)]);
        marking.unlist();
        assert!(marking.take() && !marking.take());
        marking.freed(1, 10, &LIMITS);
        assert_eq!(list.take(9), [Offset(7)]);
    }

    #[test]
    fn more_than_a_quarter_of_a_bound_is_urgent() {
        let (list, mut marking) = pair();
        marking.freed(10, 1_000, &LIMITS);
        assert!(has_news(&list) && !list.is_urgent());
        marking.freed(1, 0, &LIMITS);
        assert!(has_news(&list) && list.is_urgent());
        marking.freed(1, 0, &LIMITS);
        assert!(!has_news(&list), "said already");
        marking.take();
        list.take(1);
        marking.unlist();
        marking.expired(1_000);
        marking.freed(1, 1, &LIMITS);
        assert!(list.is_urgent(), "what has expired counts");
    }

    #[test]
    fn a_mark_that_was_lost_is_made_again() {
        let (list, mut marking) = pair();
        marking.freed(5, 5, &LIMITS);
        list.take(1);
        marking.unlist();
        assert!(marking.take());
        marking.lost();
        assert_eq!(list.take(1), [Offset(7)]);
        assert!(marking.take());
    }

    #[test]
    fn the_first_noted_are_taken_first_and_no_more_than_asked_for() {
        let list = Arc::new(Unmarked::default());
        let mut sessions: Vec<_> =
            (0..5).map(|number| Marking::new(Offset(number), Arc::clone(&list))).collect();
        sessions.iter_mut().for_each(|marking| marking.freed(1, 1, &LIMITS));
        assert_eq!(list.take(2), [Offset(0), Offset(1)]);
        assert_eq!(list.len(), 3);
    }
}
