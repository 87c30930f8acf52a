//! Releases the memory of a session's empty queues, which adds up over tens of thousands of idle sessions.

use std::collections::VecDeque;

/// The capacity that an empty queue may keep, so that a quiet session does not allocate for each message.
pub(super) const IDLE_CAPACITY_MAX: usize = 16;

/// Frees an empty queue's buffer if its capacity exceeds `IDLE_CAPACITY_MAX`.
pub(super) fn shrink_if_empty<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY_MAX {
        *queue = VecDeque::new();
    }
}
