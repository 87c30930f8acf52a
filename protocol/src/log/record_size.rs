//! Estimates the size of a record in the log and in memory.

use super::{
    Audience, Body, HandlerReply, HandlerState, Opened, Published, Record, Selection, Sent, SessionIdentity,
};
use crate::wire::{ConnectionId, GroupName, Metadata, Payload, allocated};

/// The encoded overhead of a record, in bytes: key, timestamp and fixed-size fields.
const ENCODED_RECORD_BYTES: usize = 64;
/// The encoded overhead of a string or payload, in bytes: field tag and length.
const ENCODED_PART_BYTES: usize = 4;
/// The encoded overhead of a metadata entry, in bytes.
const ENCODED_ENTRY_BYTES: usize = 6;
/// The approximate encoded size of an ack floor, in bytes.
const ENCODED_MARK_BYTES: usize = 8;

impl Record {
    /// Returns the approximate encoded size in bytes, without encoding the record.
    pub fn encoded_bytes(&self) -> usize {
        ENCODED_RECORD_BYTES + self.body.size().encoded
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        allocated(size_of::<Self>()) + self.body.size().memory
    }
}

impl Selection {
    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        Size::default().selection(self).memory
    }
}

#[derive(Default)]
struct Size {
    encoded: usize,
    memory: usize,
}

impl Size {
    fn part(self, bytes: usize) -> Self {
        Self { encoded: self.encoded + ENCODED_PART_BYTES + bytes, memory: self.memory + allocated(bytes) }
    }

    fn parts<T: AsRef<str>>(self, texts: &[T]) -> Self {
        let kept_by = Self { memory: self.memory + size_of_val(texts), ..self };
        texts.iter().fold(kept_by, |size, text| size.part(text.as_ref().len()))
    }

    fn groups(self, groups: &[GroupName]) -> Self {
        let kept_by = Self { memory: self.memory + size_of_val(groups), ..self };
        groups.iter().fold(kept_by, |size, group| size.part(group.as_str().len()))
    }

    fn payload(self, payload: &Payload, metadata: &Metadata) -> Self {
        let Self { encoded, memory } = self.part(payload.bytes.len());
        Self {
            encoded: encoded + metadata.bytes() + metadata.len() * ENCODED_ENTRY_BYTES,
            memory: memory + metadata.memory_bytes(),
        }
    }

    fn state(self, state: Option<&HandlerState>) -> Self {
        match state {
            Some(state) => self.part(state.0.len()),
            None => self,
        }
    }

    fn selection(self, selection: &Selection) -> Self {
        let named = match &selection.audience {
            Audience::All => 0,
            Audience::Group(group) => group.as_str().len(),
            Audience::User(user) => user.as_str().len(),
            Audience::Connection(connection_id) => connection_id.as_str().len(),
        };
        let kept_by = self.part(named);
        let size = selection.excluded.iter().fold(kept_by, |size, id| size.part(id.as_str().len()));
        let Some(filter) = &selection.filter else { return size };
        let size = size.part(filter.as_str().len());
        Self { memory: size.memory + filter.compiled_bytes(), ..size }
    }
}

impl Body {
    fn size(&self) -> Size {
        let of = |connection_id: &ConnectionId| Size::default().part(connection_id.as_str().len());
        match self {
            Self::Booted { .. } | Self::NodeGone(_) | Self::Refused(_) => Size::default(),
            Self::NodeStarted(started) => Size::default().part(started.node.as_str().len()),
            Self::Beat(beat) => {
                Size::default().part(beat.node.as_str().len()).part(prost::Message::encoded_len(&beat.status))
            }
            Self::Opened(opened) => opened.size(),
            Self::Joined { connection_id, groups } | Self::Left { connection_id, groups } => {
                of(connection_id).groups(groups)
            }
            Self::Published(published) => published.size(),
            Self::Granted { connection_id, group, .. } | Self::Revoked { connection_id, group, .. } => {
                of(connection_id).part(group.as_str().len())
            }
            Self::Ended { connection_id, .. } | Self::Attached { connection_id, .. } => of(connection_id),
            Self::Released { releases } => {
                let kept_by = Size { memory: allocated(size_of_val(&**releases)), encoded: 0 };
                let ids = releases.iter().map(|release| release.connection_id.as_str().len());
                ids.fold(kept_by, |size, bytes| size.part(bytes + ENCODED_MARK_BYTES))
            }
            Self::Sent(Sent { selection, payload, metadata, .. }) => {
                Size::default().selection(selection).payload(payload, metadata)
            }
            Self::Added { selection, groups } | Self::Removed { selection, groups } => {
                Size::default().selection(selection).groups(groups)
            }
            Self::Closed { selection, reason, .. } => Size::default().selection(selection).part(reason.len()),
            Self::Handled { connection_id, reply, state } => {
                let size = of(connection_id).state(state.as_ref());
                match reply {
                    Some(HandlerReply { payload, metadata }) => size.payload(payload, metadata),
                    None => size,
                }
            }
            Self::Acked { marks } => {
                Size { encoded: marks.len() * ENCODED_MARK_BYTES, memory: allocated(size_of_val(&**marks)) }
            }
            Self::Told { connection_ids } => {
                connection_ids.iter().fold(Size::default(), |size, id| size.part(id.as_str().len()))
            }
        }
    }
}

impl Opened {
    fn size(&self) -> Size {
        let Self { identity, roles, groups, state, .. } = self;
        let SessionIdentity { connection_id, user_id, custom_subprotocol, .. } = identity;
        Size::default()
            .part(connection_id.as_str().len())
            .part(user_id.as_ref().map_or(0, |user| user.as_str().len()))
            .part(custom_subprotocol.as_ref().map_or(0, String::len))
            .parts(roles)
            .groups(groups)
            .state(state.as_ref())
    }
}

impl Published {
    fn size(&self) -> Size {
        Size::default()
            .part(self.publisher.as_ref().map_or(0, |publisher| publisher.as_str().len()))
            .part(self.user_id.as_ref().map_or(0, |user| user.as_str().len()))
            .groups(&self.groups)
            .payload(&self.payload, &self.metadata)
    }
}
