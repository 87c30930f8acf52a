//! Builds messages from records.
//!
//! A message depends only on its record, so it can be rebuilt later. In particular, its time-to-live counts
//! from the record's timestamp.

use std::sync::Arc;

use crate::log::{Audience, HandlerReply, MessageRef, Published, Sent, Time, Transaction};
use crate::session::{MemoryBudget, SharedMessage};
use crate::wire::{Message, Sender, UserId};

/// The part of a record from which its messages are built.
#[derive(Debug, Clone, Copy)]
pub enum MessageSource<'a> {
    /// A publish, which has one message for each of its groups.
    Published(&'a Published),
    /// A message from the application.
    Sent(&'a Sent),
    /// An event handler's reply.
    Reply(&'a HandlerReply),
    /// A transaction, which has one message for each of its items.
    Transaction(&'a Transaction),
}

impl MessageSource<'_> {
    /// Builds a message of the record with timestamp `time`. `message_ref.part` selects the message: the
    /// index of the group for a publish, of the item for a transaction, and otherwise 0. Returns `None` if
    /// there is no such message.
    pub fn build(
        self,
        message_ref: MessageRef,
        time: Time,
        budget: &Arc<MemoryBudget>,
    ) -> Option<Arc<SharedMessage>> {
        let (sender, payload, metadata, ttl_seconds) = match self {
            Self::Published(Published { groups, user_id, payload, metadata, ttl_seconds, .. }) => {
                let group = groups.get(message_ref.part as usize)?.clone();
                (Sender::Group { group, user_id: user_id.clone() }, payload, metadata, *ttl_seconds)
            }
            Self::Sent(_) | Self::Reply(_) if message_ref.part != 0 => return None,
            Self::Sent(sent) => (sender_of(sent, None), &sent.payload, &sent.metadata, sent.ttl_seconds),
            Self::Transaction(Transaction { items, user_id, .. }) => {
                let sent = &items.get(message_ref.part as usize)?.message;
                (sender_of(sent, user_id.clone()), &sent.payload, &sent.metadata, sent.ttl_seconds)
            }
            Self::Reply(HandlerReply { payload, metadata }) => (Sender::Server, payload, metadata, 0),
        };
        let message = Message { sender, payload: payload.clone(), metadata: metadata.clone() };
        let expires_at = (ttl_seconds > 0).then(|| time.plus_seconds(u64::from(ttl_seconds)));
        Some(SharedMessage::new(message_ref, message, expires_at, budget))
    }
}

fn sender_of(sent: &Sent, user_id: Option<UserId>) -> Sender {
    match &sent.selection.audience {
        Audience::Group(group) => Sender::Group { group: group.clone(), user_id },
        Audience::All | Audience::User(_) | Audience::Connection(_) => Sender::Server,
    }
}
