//! Limits on a session's queued messages, requests and replies.

use std::collections::VecDeque;

/// Limits on the messages queued for a client. Exceeding either ends the session (R9). After a restart or a
/// move to another gateway, both are doubled until the client has acknowledged the messages that were queued
/// at that time (R14).
#[derive(Debug, Clone, Copy)]
pub struct OutboxLimits {
    /// The maximum number of unacknowledged messages.
    pub messages_max: usize,
    /// The maximum total size of the payloads and metadata of the unacknowledged messages, in bytes.
    pub bytes_max: usize,
}

impl OutboxLimits {
    /// Returns how much a rewind may add to an outbox that has this many messages and bytes.
    pub fn for_rewind(self, messages: usize, bytes: usize) -> Self {
        Self {
            messages_max: rewind_share(self.messages_max, messages),
            bytes_max: rewind_share(self.bytes_max, bytes),
        }
    }
}

/// A rewind takes at most half of what is free, and never the last quarter. Without that reserve, the rewinds of many
/// groups would fill the outbox half by half, and the next live message would end the session.
fn rewind_share(limit: usize, used: usize) -> usize {
    let free = limit.saturating_sub(used);
    let above_reserve = free.saturating_sub(limit / 4);
    above_reserve.min(free / 2)
}

/// Limits on a socket's pending requests and replies. The socket is not read while any limit is reached (R9).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// The maximum number of requests that have been read but not resolved.
    pub requests_max: usize,
    /// The maximum total size of those requests, in bytes.
    pub request_bytes_max: usize,
    /// The maximum memory of replies, such as acks and pongs, that wait to be written to the socket, in
    /// bytes.
    pub reply_bytes_max: usize,
}

/// The capacity, in elements, that an empty queue may keep, so that a quiet session does not allocate for
/// each message.
pub(super) const IDLE_CAPACITY_MAX: usize = 16;

/// Frees an empty queue's buffer if its capacity exceeds `IDLE_CAPACITY_MAX`. Such buffers add up over tens
/// of thousands of idle sessions.
pub(super) fn shrink_if_empty<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY_MAX {
        *queue = VecDeque::new();
    }
}
