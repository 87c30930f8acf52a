//! Builds messages from records.
//!
//! A message depends only on its record, so it can be rebuilt later. In particular, its time-to-live counts
//! from the record's timestamp.

use std::sync::Arc;

use crate::log::{Audience, Body, HandlerReply, MessageRef, Published, Record, Sent, Time};
use crate::session::{MemoryBudget, SharedMessage};
use crate::wire::{GroupName, Message, Sender};

/// Builds the message that a publish delivers to one of its groups.
pub(super) fn published_message(
    message_ref: MessageRef,
    group: &GroupName,
    time: Time,
    published: &Published,
    budget: &Arc<MemoryBudget>,
) -> Arc<SharedMessage> {
    let message = Message {
        sender: Sender::Group { group: group.clone(), user_id: published.user_id.clone() },
        payload: published.payload.clone(),
        metadata: published.metadata.clone(),
    };
    SharedMessage::new(message_ref, message, expiry(time, published.ttl_seconds), budget)
}

/// Builds a message sent by the application.
pub(super) fn sent_message(
    message_ref: MessageRef,
    time: Time,
    sent: &Sent,
    budget: &Arc<MemoryBudget>,
) -> Arc<SharedMessage> {
    let sender = match &sent.selection.audience {
        Audience::Group(group) => Sender::Group { group: group.clone(), user_id: None },
        Audience::All | Audience::User(_) | Audience::Connection(_) => Sender::Server,
    };
    let message = Message { sender, payload: sent.payload.clone(), metadata: sent.metadata.clone() };
    SharedMessage::new(message_ref, message, expiry(time, sent.ttl_seconds), budget)
}

pub(super) fn reply_message(
    message_ref: MessageRef,
    reply: &HandlerReply,
    budget: &Arc<MemoryBudget>,
) -> Arc<SharedMessage> {
    let HandlerReply { payload, metadata } = reply.clone();
    SharedMessage::new(message_ref, Message { sender: Sender::Server, payload, metadata }, None, budget)
}

fn expiry(time: Time, ttl_seconds: u16) -> Option<Time> {
    (ttl_seconds > 0).then(|| time.plus_seconds(u64::from(ttl_seconds)))
}

/// Rebuilds a message that a checkpoint refers to. Returns `None` if `record` contains no such message.
pub(super) fn rebuild_message(
    message_ref: MessageRef,
    record: &Record,
    budget: &Arc<MemoryBudget>,
) -> Option<Arc<SharedMessage>> {
    match &record.body {
        Body::Published(published) => {
            let group = published.groups.get(message_ref.part as usize)?;
            Some(published_message(message_ref, group, record.time, published, budget))
        }
        Body::Sent(sent) if message_ref.part == 0 => {
            Some(sent_message(message_ref, record.time, sent, budget))
        }
        Body::Handled { reply: Some(reply), .. } if message_ref.part == 0 => {
            Some(reply_message(message_ref, reply, budget))
        }
        _ => None,
    }
}
