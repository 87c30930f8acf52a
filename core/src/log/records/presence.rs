//! Presence notifications, and the record that sends and removes them.
//!
//! A presence notification is a report about a group's members that the hub stores until it has been sent.
//! It has one of two destinations: the group's companion group, or the application's event handlers.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{BodyInfo, EventId, EventSubject, ReserveClass};
use crate::cbor;
use crate::log::{Offset, Time};
use crate::wire::{
    ConnectionId, GroupName, GroupState, Message, Metadata, Payload, PayloadKind, Sender,
};

/// Identifies a presence notification among those with the same destination. A session's keys sort in the
/// order in which its notifications were made.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NotificationKey {
    /// The session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// The offset of the record that caused the notification.
    #[n(1)]
    pub offset: Offset,
    /// The notification's index, from 0, among those that the record at `offset` caused for this session and
    /// this destination.
    #[n(2)]
    pub index: u32,
}

/// The event that a presence notification reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum PresenceKind {
    /// The session has joined the group.
    #[n(0)]
    Joined,
    /// The session has left the group, or has ended.
    #[n(1)]
    Left,
    /// The session is a watcher, a member of the companion group, and needs the list of the watched group's
    /// members. Never sent to handlers.
    #[n(2)]
    Present,
    /// The session has become a watcher while the group's presence messages were suspended. Never sent to
    /// handlers.
    #[n(3)]
    Suspended,
    /// The member has joined again with other metadata. Never sent to handlers.
    #[n(4)]
    Updated,
    /// The member has been unreachable for a while: it has no socket, or answers no ping. Never sent to handlers.
    #[n(5)]
    Away,
    /// The member was away, and is reachable again. Never sent to handlers.
    #[n(6)]
    Back,
}

impl PresenceKind {
    /// Returns the name that clients and event handlers see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Joined => "joined",
            Self::Left => "left",
            Self::Present => "present",
            Self::Suspended => "suspended",
            Self::Updated => "updated",
            Self::Away => "away",
            Self::Back => "back",
        }
    }
}

/// What watchers know about a group's member, apart from its identity.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberState {
    /// The metadata of the member's latest join that had any.
    #[n(0)]
    pub metadata: Metadata,
    /// True if the session is away.
    #[n(1)]
    pub is_away: bool,
    /// In a notification of group state, and only there, the member's new state. Since version 3.
    #[n(2)]
    pub group_state: Option<GroupState>,
}

/// A presence notification that has yet to be sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PresenceNotification {
    /// The session's identity and connection state when the notification was made. A notification for a
    /// companion group leaves the connection state out, because presence messages don't use it.
    #[n(0)]
    pub subject: EventSubject,
    /// The offset of the record that caused the notification.
    #[n(1)]
    pub offset: Offset,
    /// The notification's index, from 0, among those that the record at `offset` caused for this session and
    /// this destination.
    #[n(2)]
    pub index: u32,
    /// The fold's time at `offset`.
    #[n(3)]
    pub time: Time,
    /// The event to report.
    #[n(4)]
    pub kind: PresenceKind,
    /// The watched group, never its companion group.
    #[n(5)]
    pub group: GroupName,
    /// The member's state after the change, if watchers are told of it.
    #[n(6)]
    pub member: MemberState,
}

impl PresenceNotification {
    /// Returns the notification's key.
    pub fn key(&self) -> NotificationKey {
        let connection_id = self.subject.identity.connection_id.clone();
        NotificationKey {
            connection_id,
            offset: self.offset,
            index: self.index,
        }
    }

    /// Returns the id with which the notification is sent to an event handler. It is the same for every
    /// attempt.
    pub fn event_id(&self) -> EventId {
        EventId::FromNotification(self.offset, self.index)
    }
}

/// The record with which a hub's leader delivers presence messages, and removes sent notifications from the
/// hub's two queues: one for companion groups, and one for event handlers. A message is delivered by the same
/// record that removes its notification, so it arrives exactly once.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct NotificationsSent {
    /// The messages to deliver, in order.
    #[n(0)]
    pub messages: Vec<PresenceMessage>,
    /// If true, the record has one message, and first suspends or resumes the presence messages of that
    /// message's group. It suspends them if the message's `is_suspended` is true, and resumes them if it is
    /// false. The record is ignored if the group is in that state already.
    #[n(1)]
    pub changes_suspension: bool,
    /// The notifications to remove from the queue for companion groups.
    #[n(2)]
    pub removed_for_watchers: Vec<NotificationKey>,
    /// The notifications to remove from the queue for event handlers.
    #[n(3)]
    pub removed_for_handlers: Vec<NotificationKey>,
}

/// A message about a watched group's members.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct PresenceMessage {
    /// The watched group.
    #[n(0)]
    pub group: GroupName,
    /// The companion group of `group`, to which the message is sent.
    #[n(1)]
    pub companion: GroupName,
    /// If not empty, only these members of `companion` receive the message.
    #[n(2)]
    pub recipients: Vec<ConnectionId>,
    /// The state that `group` must be in for the message to be delivered: suspended if true, and not
    /// suspended if false. The state may have changed since the record was proposed, which makes the message
    /// outdated. In a record with `changes_suspension`, this is the state that the record puts the group in.
    #[n(3)]
    pub is_suspended: bool,
    /// The message's payload.
    #[cbor(n(4), with = "cbor::bytes")]
    pub json: Bytes,
}

impl PresenceMessage {
    /// Returns the message as clients receive it.
    pub fn to_message(&self) -> Message {
        let sender = Sender::Group {
            group: self.companion.clone(),
            user_id: None,
        };
        Message::new(
            sender,
            Payload {
                kind: PayloadKind::Json,
                bytes: self.json.clone(),
            },
            Metadata::default(),
        )
    }
}

impl NotificationsSent {
    pub(super) fn info(&self) -> BodyInfo<'_> {
        let class = if self.messages.is_empty() {
            ReserveClass::Essential
        } else {
            ReserveClass::Ordinary
        };
        BodyInfo::new("presence notifications", class)
    }

    /// If the record suspends or resumes a group, returns that group, paired with true for a suspension and
    /// false for a resumption.
    pub fn suspension(&self) -> Option<(&GroupName, bool)> {
        if !self.changes_suspension {
            return None;
        }
        let message = self.messages.first()?;
        Some((&message.group, message.is_suspended))
    }

    pub(super) fn size(&self) -> Size {
        let keys = self
            .removed_for_watchers
            .iter()
            .chain(&self.removed_for_handlers);
        let size = keys.fold(Size::default(), |size, key| {
            size.add_field(key.connection_id.as_str().len() + ENCODED_NUMBERS_BYTES)
                .add_memory(size_of_val(key))
        });
        self.messages.iter().fold(size, |size, message| {
            size.add_text(message.group.as_str())
                .add_text(message.companion.as_str())
                .add_connection_ids(&message.recipients)
                .add_field(message.json.len())
                .add_memory(size_of_val(message))
        })
    }
}
