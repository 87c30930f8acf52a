//! The control messages that wait for a socket, and their order among the session's messages.

use std::collections::VecDeque;

use super::Ping;
use crate::wire::Downstream;

/// A socket's replies, in the order in which they are sent.
#[derive(Debug, Default)]
pub(super) struct Replies {
    queue: VecDeque<Reply>,
    /// The number of replies at the front that have been handed to the writer.
    sent: usize,
    /// The memory of `queue`, in bytes.
    bytes: usize,
}

/// The place of a new reply: its index in the queue, and its `Reply::after_deliveries`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplyPlace {
    index: usize,
    after_deliveries: u64,
}

/// A control message that is waiting to be written, such as an ack, a pong or `Connected`.
#[derive(Debug)]
pub(super) struct Reply {
    /// The reply is sent once the cursor has reached this delivery number, that is, after this many of the session's
    /// deliveries. With 0, it waits for no message.
    after_deliveries: u64,
    content: ReplyContent,
}

#[derive(Debug)]
pub(super) enum ReplyContent {
    Message(Downstream),
    /// A WebSocket ping whose pong proves that the client has received the replies before it.
    Ping(Ping),
    /// A WebSocket ping whose pong proves that the client has received the messages up to this one.
    StatePing(crate::wire::SequenceId),
    /// A marker that the writer does not pass: nothing after it is sent until the marker is removed. See
    /// `Outbox::hold_messages`.
    Hold,
}

impl Replies {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the memory of the replies, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[cfg(test)]
    pub fn capacity(&self) -> usize {
        self.queue.capacity()
    }

    /// Returns true if the first reply is `Connected`, and has not been handed to the writer.
    pub fn starts_with_unsent_connected(&self) -> bool {
        let first = self.queue.front().map(|reply| &reply.content);
        self.sent == 0
            && matches!(
                first,
                Some(ReplyContent::Message(Downstream::Connected { .. }))
            )
    }

    /// Returns the first reply, if it is a message. A change must not alter the memory that it counts for.
    pub fn first_message_mut(&mut self) -> Option<&mut Downstream> {
        match &mut self.queue.front_mut()?.content {
            ReplyContent::Message(message) => Some(message),
            ReplyContent::Ping(_) | ReplyContent::StatePing(_) | ReplyContent::Hold => None,
        }
    }

    /// Returns the place ahead of everything that has not been handed to the writer, except `Renewed`, which must stay
    /// its socket's first message.
    pub fn place_first(&self) -> ReplyPlace {
        let next = self.queue.get(self.sent).map(|reply| &reply.content);
        let is_renewed = matches!(
            next,
            Some(ReplyContent::Message(Downstream::Renewed { .. }))
        );
        ReplyPlace {
            index: self.sent + usize::from(is_renewed),
            after_deliveries: 0,
        }
    }

    /// Returns the place after the replies that wait for no message.
    pub fn place_before_messages(&self) -> ReplyPlace {
        let unsent = self.queue.range(self.sent..);
        let ahead = unsent.take_while(|reply| reply.after_deliveries == 0);
        ReplyPlace {
            index: self.sent + ahead.count(),
            after_deliveries: 0,
        }
    }

    /// Returns the place right after the last reply.
    pub fn place_after_replies(&self) -> ReplyPlace {
        self.place_last(self.queue.back().map_or(0, |last| last.after_deliveries))
    }

    /// Returns the place after all replies, and after this many of the session's deliveries.
    pub fn place_last(&self, after_deliveries: u64) -> ReplyPlace {
        ReplyPlace {
            index: self.queue.len(),
            after_deliveries,
        }
    }

    /// Inserts a reply at `place`, but never behind a `Hold`. The socket's reader can queue a pong at any moment of a
    /// join, and the join's ack must still precede the held messages.
    pub fn insert(&mut self, mut place: ReplyPlace, content: ReplyContent) {
        if place.index == self.queue.len()
            && let Some(last) = self.queue.back()
            && let ReplyContent::Hold = last.content
        {
            place.index -= 1;
            place.after_deliveries = last.after_deliveries;
        }
        let reply = Reply {
            after_deliveries: place.after_deliveries,
            content,
        };
        self.bytes += reply.memory_bytes();
        self.queue.insert(place.index, reply);
    }

    /// Removes the last `Hold`. Returns false if there is none.
    pub fn remove_hold(&mut self) -> bool {
        let is_hold = |reply: &Reply| matches!(reply.content, ReplyContent::Hold);
        let index = self.queue.iter().rposition(is_hold);
        let Some(hold) = index.and_then(|index| self.queue.remove(index)) else {
            return false;
        };
        self.bytes -= hold.memory_bytes();
        true
    }

    /// Returns the next reply to hand to the writer, if it is due once `deliveries` of the session's messages are sent.
    #[inline]
    pub fn next_due(&self, deliveries: u64) -> Option<&ReplyContent> {
        let reply = self.queue.get(self.sent)?;
        if reply.after_deliveries > deliveries {
            return None;
        }
        Some(&reply.content)
    }

    /// Counts the reply from `next_due` as handed to the writer.
    pub fn mark_sent(&mut self) {
        self.sent += 1;
    }

    /// Takes back the last `count` replies that were handed to the writer.
    pub fn mark_unsent(&mut self, count: usize) {
        self.sent = self.sent.saturating_sub(count);
    }

    /// Drops the replies that have been handed to the writer.
    #[inline]
    pub fn drop_sent(&mut self) {
        for _ in 0..std::mem::take(&mut self.sent) {
            if let Some(reply) = self.queue.pop_front() {
                self.bytes -= reply.memory_bytes();
            }
        }
        if self.queue.is_empty() && self.queue.capacity() > 0 {
            // Free the buffer: most sessions get no reply after their `Connected` message.
            self.queue = VecDeque::new();
        }
    }
}

impl ReplyContent {
    /// Returns true if the reply says that a request has been stored, and carries no data.
    pub fn is_ack_of_stored(&self) -> bool {
        match self {
            Self::Message(
                Downstream::Ack { error: None, .. }
                | Downstream::StreamAck { .. }
                | Downstream::StreamClosed { error: None, .. },
            ) => true,
            Self::Message(message) => message.is_duplicate_ack(),
            Self::Ping(_) | Self::StatePing(_) | Self::Hold => false,
        }
    }
}

impl Reply {
    /// Returns the memory of the reply, in bytes.
    fn memory_bytes(&self) -> usize {
        let ReplyContent::Message(message) = &self.content else {
            return size_of::<Self>();
        };
        let text_bytes = match message {
            // A replayed response shares its payload with the stored one, which is already charged.
            Downstream::InvokeResponse(response) if response.is_duplicate => {
                response.invocation_id.len()
            }
            Downstream::InvokeResponse(response) => {
                let payload_bytes = response
                    .payload
                    .as_ref()
                    .map_or(0, |payload| payload.bytes.len());
                response.invocation_id.len() + payload_bytes + response.metadata.bytes()
            }
            Downstream::Ack {
                error, position, ..
            } => {
                let position_bytes = position
                    .as_ref()
                    .map_or(0, |fields| size_of_val(&**fields) + fields.position.len());
                error.as_ref().map_or(0, |error| error.message.len()) + position_bytes
            }
            Downstream::InvokeFailed {
                invocation_id,
                error,
            } => invocation_id.len() + error.message.len(),
            Downstream::StreamAck { stream_id, .. }
            | Downstream::StreamClosed {
                stream_id,
                error: None,
            } => stream_id.as_str().len(),
            Downstream::StreamNack {
                stream_id, error, ..
            }
            | Downstream::StreamClosed {
                stream_id,
                error: Some(error),
            } => stream_id.as_str().len() + error.message.len(),
            Downstream::Unsubscribed {
                subscription,
                error,
            } => subscription.len() + error.message.len(),
            Downstream::Disconnected { message } => message.len(),
            // The names are shared with the session's memberships.
            Downstream::Renewed {
                groups,
                named,
                interrupted,
                ..
            } => {
                size_of_val(groups.as_slice())
                    + size_of_val(named.as_deref().unwrap_or_default())
                    + size_of_val(interrupted.as_slice())
            }
            Downstream::Removed { groups, .. } | Downstream::Added { groups, .. } => {
                size_of_val(groups.as_slice())
            }
            Downstream::Connected { groups, .. } => {
                size_of_val(groups.as_deref().unwrap_or_default())
            }
            Downstream::Ended(tombstone) => size_of_val(tombstone.executed.as_slice()),
            Downstream::Pong => 0,
        };
        size_of::<Self>() + text_bytes
    }
}
