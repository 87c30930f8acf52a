//! Replies to a session's client, such as acks, pongs and the `Connected` message.

use crate::wire::Downstream;

/// A reply that is waiting to be written.
#[derive(Debug)]
pub(super) struct Reply {
    /// The number of the session's deliveries that must be sent before this reply.
    pub(super) after_deliveries: u64,
    pub(super) message: Downstream,
}

impl Reply {
    /// Returns the memory of the reply, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let text_bytes = match &self.message {
            Downstream::Ack { error, .. } => error.as_ref().map_or(0, |error| error.message.len()),
            Downstream::InvokeFailed { invocation_id, error } => invocation_id.len() + error.message.len(),
            Downstream::StreamClosed { stream_id, error } => stream_id.len() + error.message.len(),
            Downstream::Disconnected { message } => message.len(),
            Downstream::Connected { .. } | Downstream::Pong => 0,
        };
        size_of::<Self>() + text_bytes
    }
}
