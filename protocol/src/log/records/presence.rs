//! Presence notifications, and the record that sends and removes them.
//!
//! A *presence notification* is a report about a group's members that the hub stores until it has been sent.
//! It has one of two destinations: the group's companion group, or the application's event handlers.

use bytes::Bytes;

use super::fields::{StoredEnum, decode_connection_ids, decode_group, encode_names, stored_enum};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{EventId, EventSubject, HandlerState, RecordError, SessionIdentity};
use crate::log::{Offset, Time, generated as stored};
use crate::wire::{ConnectionId, GroupName, Message, Metadata, Payload, PayloadKind, Sender};

/// Identifies a presence notification among those with the same destination. A session's keys sort in the
/// order in which its notifications were made.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NotificationKey {
    /// The session.
    pub connection_id: ConnectionId,
    /// The offset of the record that caused the notification.
    pub offset: Offset,
    /// The notification's index, from 0, among those that the record at `offset` caused for this session and
    /// this destination.
    pub index: u32,
}

/// The event that a presence notification reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PresenceKind {
    /// The session has joined the group.
    Joined,
    /// The session has left the group, or has ended.
    Left,
    /// The session is a *watcher*, a member of the companion group, and needs the list of the watched group's
    /// members. Never sent to handlers.
    Present,
    /// The session has become a watcher while the group's presence messages were suspended. Never sent to
    /// handlers.
    Suspended,
}

stored_enum!(
    PresenceKind,
    "presence kind",
    [Joined, Left, Present, Suspended]
);

impl PresenceKind {
    /// Returns the name that clients and event handlers see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Joined => "joined",
            Self::Left => "left",
            Self::Present => "present",
            Self::Suspended => "suspended",
        }
    }
}

/// A presence notification that has yet to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PresenceNotification {
    /// The session's identity and connection state when the notification was made. A notification for a
    /// companion group leaves the connection state out, because presence messages don't use it.
    pub subject: EventSubject,
    /// The offset of the record that caused the notification.
    pub offset: Offset,
    /// The notification's index, from 0, among those that the record at `offset` caused for this session and
    /// this destination.
    pub index: u32,
    /// The fold's time at `offset`.
    pub time: Time,
    /// The event to report.
    pub kind: PresenceKind,
    /// The watched group, never its companion group.
    pub group: GroupName,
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
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NotificationsSent {
    /// The messages to deliver, in order.
    pub messages: Vec<PresenceMessage>,
    /// If true, the record has one message, and first suspends or resumes the presence messages of that
    /// message's group. It suspends them if the message's `is_suspended` is true, and resumes them if it is
    /// false. The record is ignored if the group is in that state already.
    pub changes_suspension: bool,
    /// The notifications to remove from the queue for companion groups.
    pub removed_for_watchers: Vec<NotificationKey>,
    /// The notifications to remove from the queue for event handlers.
    pub removed_for_handlers: Vec<NotificationKey>,
}

/// A message about a watched group's members.
#[derive(Debug, Clone, PartialEq)]
pub struct PresenceMessage {
    /// The watched group.
    pub group: GroupName,
    /// The companion group of `group`, to which the message is sent.
    pub companion: GroupName,
    /// If not empty, only these members of `companion` receive the message.
    pub recipients: Vec<ConnectionId>,
    /// The state that `group` must be in for the message to be delivered: suspended if true, and not
    /// suspended if false. The state may have changed since the record was proposed, which makes the message
    /// outdated. In a record with `changes_suspension`, this is the state that the record puts the group in.
    pub is_suspended: bool,
    /// The message's payload.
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
    /// If the record suspends or resumes a group, returns that group, paired with true for a suspension and
    /// false for a resumption.
    pub fn suspension(&self) -> Option<(&GroupName, bool)> {
        let message = self.messages.first().filter(|_| self.changes_suspension)?;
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

impl From<&NotificationsSent> for stored::NotificationsSent {
    fn from(sent: &NotificationsSent) -> Self {
        let key = |key: &NotificationKey| stored::NotificationKey {
            connection_id: key.connection_id.to_string(),
            offset: key.offset.0,
            index: key.index,
        };
        let message = |message: &PresenceMessage| stored::PresenceMessage {
            group: message.group.to_string(),
            companion: message.companion.to_string(),
            recipients: encode_names(&message.recipients),
            is_suspended: message.is_suspended,
            json: message.json.clone(),
        };
        Self {
            messages: sent.messages.iter().map(message).collect(),
            changes_suspension: sent.changes_suspension,
            removed_for_watchers: sent.removed_for_watchers.iter().map(key).collect(),
            removed_for_handlers: sent.removed_for_handlers.iter().map(key).collect(),
        }
    }
}

impl TryFrom<stored::NotificationsSent> for NotificationsSent {
    type Error = RecordError;

    fn try_from(sent: stored::NotificationsSent) -> Result<Self, RecordError> {
        let key = |key: &stored::NotificationKey| NotificationKey {
            connection_id: ConnectionId::new(&key.connection_id),
            offset: Offset(key.offset),
            index: key.index,
        };
        let message = |message: stored::PresenceMessage| {
            Ok(PresenceMessage {
                group: decode_group(&message.group)?,
                companion: decode_group(&message.companion)?,
                recipients: decode_connection_ids(&message.recipients),
                is_suspended: message.is_suspended,
                json: message.json,
            })
        };
        Ok(Self {
            messages: sent
                .messages
                .into_iter()
                .map(message)
                .collect::<Result<_, RecordError>>()?,
            changes_suspension: sent.changes_suspension,
            removed_for_watchers: sent.removed_for_watchers.iter().map(key).collect(),
            removed_for_handlers: sent.removed_for_handlers.iter().map(key).collect(),
        })
    }
}

impl From<&PresenceNotification> for stored::PresenceNotification {
    fn from(notification: &PresenceNotification) -> Self {
        let EventSubject { identity, state } = &notification.subject;
        Self {
            connection_id: identity.connection_id.to_string(),
            user_id: identity.user_id.as_ref().map(ToString::to_string),
            subprotocol: identity.subprotocol.to_stored(),
            custom_subprotocol: identity.custom_subprotocol.clone(),
            state: state.as_ref().map(|state| state.0.clone()),
            offset: notification.offset.0,
            index: notification.index,
            time: notification.time.0,
            kind: notification.kind.to_stored(),
            group: notification.group.to_string(),
        }
    }
}

impl TryFrom<stored::PresenceNotification> for PresenceNotification {
    type Error = RecordError;

    fn try_from(notification: stored::PresenceNotification) -> Result<Self, RecordError> {
        let identity = SessionIdentity::from_stored(
            &notification.connection_id,
            notification.user_id.as_deref(),
            notification.subprotocol,
            notification.custom_subprotocol,
        )?;
        Ok(Self {
            subject: EventSubject {
                identity,
                state: notification.state.map(HandlerState),
            },
            offset: Offset(notification.offset),
            index: notification.index,
            time: Time(notification.time),
            kind: PresenceKind::from_stored(notification.kind)?,
            group: decode_group(&notification.group)?,
        })
    }
}
