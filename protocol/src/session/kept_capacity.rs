//! Releases the memory of a session's empty queues, which adds up over tens of thousands of idle sessions.

use std::collections::VecDeque;

/// The capacity that an empty queue may keep, so that a quiet session does not allocate for each message.
pub(super) const KEPT_CAPACITY: usize = 16;

/// Frees an empty queue's buffer if its capacity exceeds `KEPT_CAPACITY`.
pub(super) fn shrink_if_empty<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > KEPT_CAPACITY {
        *queue = VecDeque::new();
    }
}
