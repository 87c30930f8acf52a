//! The records of Azure's group state: what a session asks for, and what the leader sends to subscribers.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{BodyInfo, NotificationKey, ReserveClass};
use crate::cbor;
use crate::wire::{
    ConnectionId, GroupName, GroupState, Message, MessageDetail, Metadata, Payload, PayloadKind,
    Sender,
};

/// What a session does with the states of one group.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum GroupStateChange {
    /// It replaces its own state, or with `None` clears it. That has no effect if it has left the group meanwhile.
    #[n(0)]
    Set(#[n(0)] Option<GroupState>),
    /// It subscribes, by a role in the token with this `SessionToken::id`.
    #[n(1)]
    Subscribe(#[n(0)] u64),
    /// It unsubscribes.
    #[n(2)]
    Unsubscribe,
}

impl GroupStateChange {
    /// Returns the size of the state that it sets, in bytes.
    pub fn state_bytes(&self) -> usize {
        match self {
            Self::Set(Some(state)) => state.as_json().len(),
            Self::Set(None) | Self::Subscribe(_) | Self::Unsubscribe => 0,
        }
    }
}

/// The record with which the leader delivers snapshots and updates. It also removes their notifications, so each arrives once.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct GroupStatesSent {
    /// The messages to deliver, in order.
    #[n(0)]
    pub messages: Vec<GroupStatesMessage>,
    /// The notifications to remove.
    #[n(1)]
    pub removed: Vec<NotificationKey>,
}

/// A snapshot or an update, for the sessions that subscribe to the group when it is applied.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct GroupStatesMessage {
    /// The group.
    #[n(0)]
    pub group: GroupName,
    /// If not empty, only these subscribers get the message.
    #[n(1)]
    pub recipients: Vec<ConnectionId>,
    /// False for an update.
    #[n(2)]
    pub is_snapshot: bool,
    /// The items, as a JSON array.
    #[cbor(n(3), with = "cbor::bytes")]
    pub items: Bytes,
}

impl GroupStatesMessage {
    /// Returns the message as it waits in an outbox.
    pub fn to_message(&self) -> Message {
        let sender = Sender::Group {
            group: self.group.clone(),
            user_id: None,
        };
        let payload = Payload {
            kind: PayloadKind::Json,
            bytes: self.items.clone(),
        };
        let is_snapshot = self.is_snapshot;
        Message::new(sender, payload, Metadata::default())
            .with_detail(MessageDetail::GroupStates { is_snapshot })
    }
}

impl GroupStatesSent {
    pub(super) fn info(&self) -> BodyInfo<'_> {
        let class = if self.messages.is_empty() {
            ReserveClass::Essential
        } else {
            ReserveClass::Ordinary
        };
        BodyInfo::new("group states sent", class)
    }

    pub(super) fn size(&self) -> Size {
        let size = self.removed.iter().fold(Size::default(), |size, key| {
            size.add_field(key.connection_id.as_str().len() + ENCODED_NUMBERS_BYTES)
                .add_memory(size_of_val(key))
        });
        self.messages.iter().fold(size, |size, message| {
            size.add_text(message.group.as_str())
                .add_connection_ids(&message.recipients)
                .add_field(message.items.len())
                .add_memory(size_of_val(message))
        })
    }
}
