//! Estimates the size of a record in the log and in memory.

use super::{
    Audience, Body, HandlerReply, HandlerState, Opened, Published, Record, Selection, Sent, SessionIdentity,
};
use crate::wire::{ConnectionId, GroupName, Metadata, Payload, allocation_bytes};

/// The encoded overhead of a record, in bytes: key, timestamp and fixed-size fields.
const ENCODED_RECORD_BYTES: usize = 64;
/// The encoded overhead of a string or payload, in bytes: field tag and length.
const ENCODED_FIELD_BYTES: usize = 4;
/// The encoded overhead of a metadata entry, in bytes.
const ENCODED_ENTRY_BYTES: usize = 6;
/// The approximate encoded size of an ack floor, in bytes.
const ENCODED_ACK_FLOOR_BYTES: usize = 8;

impl Record {
    /// Returns the approximate encoded size in bytes, without encoding the record.
    pub fn encoded_bytes(&self) -> usize {
        ENCODED_RECORD_BYTES + self.body.size().encoded
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        allocation_bytes(size_of::<Self>()) + self.body.size().memory
    }
}

impl Selection {
    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        Size::default().add_selection(self).memory
    }
}

#[derive(Default)]
struct Size {
    encoded: usize,
    memory: usize,
}

impl Size {
    fn add_field(self, bytes: usize) -> Self {
        Self {
            encoded: self.encoded + ENCODED_FIELD_BYTES + bytes,
            memory: self.memory + allocation_bytes(bytes),
        }
    }

    fn add_strings<T: AsRef<str>>(self, texts: &[T]) -> Self {
        let base = Self { memory: self.memory + size_of_val(texts), ..self };
        texts.iter().fold(base, |size, text| size.add_field(text.as_ref().len()))
    }

    fn add_groups(self, add_groups: &[GroupName]) -> Self {
        let base = Self { memory: self.memory + size_of_val(add_groups), ..self };
        add_groups.iter().fold(base, |size, group| size.add_field(group.as_str().len()))
    }

    fn add_payload(self, add_payload: &Payload, metadata: &Metadata) -> Self {
        let Self { encoded, memory } = self.add_field(add_payload.bytes.len());
        Self {
            encoded: encoded + metadata.bytes() + metadata.len() * ENCODED_ENTRY_BYTES,
            memory: memory + metadata.memory_bytes(),
        }
    }

    fn add_state(self, add_state: Option<&HandlerState>) -> Self {
        match add_state {
            Some(state) => self.add_field(state.0.len()),
            None => self,
        }
    }

    fn add_selection(self, add_selection: &Selection) -> Self {
        let name_bytes = match &add_selection.audience {
            Audience::All => 0,
            Audience::Group(group) => group.as_str().len(),
            Audience::User(user) => user.as_str().len(),
            Audience::Connection(connection_id) => connection_id.as_str().len(),
        };
        let base = self.add_field(name_bytes);
        let size = add_selection.excluded.iter().fold(base, |size, id| size.add_field(id.as_str().len()));
        let Some(filter) = &add_selection.filter else { return size };
        let size = size.add_field(filter.as_str().len());
        Self { memory: size.memory + filter.compiled_bytes(), ..size }
    }
}

impl Body {
    fn size(&self) -> Size {
        let id_size = |connection_id: &ConnectionId| Size::default().add_field(connection_id.as_str().len());
        match self {
            Self::Booted { .. } | Self::NodeGone(_) | Self::Refused(_) => Size::default(),
            Self::NodeStarted(started) => Size::default().add_field(started.node.as_str().len()),
            Self::Heartbeat(heartbeat) => Size::default()
                .add_field(heartbeat.node.as_str().len())
                .add_field(prost::Message::encoded_len(&heartbeat.status)),
            Self::Opened(opened) => opened.size(),
            Self::Joined { connection_id, groups } | Self::Left { connection_id, groups } => {
                id_size(connection_id).add_groups(groups)
            }
            Self::Published(published) => published.size(),
            Self::Granted { connection_id, group, .. } | Self::Revoked { connection_id, group, .. } => {
                id_size(connection_id).add_field(group.as_str().len())
            }
            Self::Ended { connection_id, .. } | Self::Attached { connection_id, .. } => {
                id_size(connection_id)
            }
            Self::Released { releases } => {
                let base = Size { memory: allocation_bytes(size_of_val(&**releases)), encoded: 0 };
                let ids = releases.iter().map(|release| release.connection_id.as_str().len());
                ids.fold(base, |size, bytes| size.add_field(bytes + ENCODED_ACK_FLOOR_BYTES))
            }
            Self::Sent(Sent { selection, payload, metadata, .. }) => {
                Size::default().add_selection(selection).add_payload(payload, metadata)
            }
            Self::Added { selection, groups } | Self::Removed { selection, groups } => {
                Size::default().add_selection(selection).add_groups(groups)
            }
            Self::Closed { selection, reason, .. } => {
                Size::default().add_selection(selection).add_field(reason.len())
            }
            Self::Handled { connection_id, reply, state } => {
                let size = id_size(connection_id).add_state(state.as_ref());
                match reply {
                    Some(HandlerReply { payload, metadata }) => size.add_payload(payload, metadata),
                    None => size,
                }
            }
            Self::Acked { ack_floors } => Size {
                encoded: ack_floors.len() * ENCODED_ACK_FLOOR_BYTES,
                memory: allocation_bytes(size_of_val(&**ack_floors)),
            },
            Self::Notified { connection_ids } => {
                connection_ids.iter().fold(Size::default(), |size, id| size.add_field(id.as_str().len()))
            }
        }
    }
}

impl Opened {
    fn size(&self) -> Size {
        let Self { identity, roles, groups, state, .. } = self;
        let SessionIdentity { connection_id, user_id, custom_subprotocol, .. } = identity;
        Size::default()
            .add_field(connection_id.as_str().len())
            .add_field(user_id.as_ref().map_or(0, |user| user.as_str().len()))
            .add_field(custom_subprotocol.as_ref().map_or(0, String::len))
            .add_strings(roles)
            .add_groups(groups)
            .add_state(state.as_ref())
    }
}

impl Published {
    fn size(&self) -> Size {
        Size::default()
            .add_field(self.publisher.as_ref().map_or(0, |publisher| publisher.as_str().len()))
            .add_field(self.user_id.as_ref().map_or(0, |user| user.as_str().len()))
            .add_groups(&self.groups)
            .add_payload(&self.payload, &self.metadata)
    }
}
