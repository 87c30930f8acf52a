//! Records that carry a message from a client or from the application.

use super::fields::{
    StoredEnum, decode_groups, decode_metadata, decode_payload, encode_metadata, encode_names,
};
use super::size::Size;
use super::{RecordError, Selection};
use crate::log::generated as stored;
use crate::wire::{ConnectionId, GroupName, Metadata, Payload, UserId};

/// A message that a client publishes to groups.
#[derive(Debug, Clone, PartialEq)]
pub struct Published {
    /// The publishing session. The format allows `None`, but a gateway always sets it.
    pub publisher: Option<ConnectionId>,
    /// The publisher's user.
    pub user_id: Option<UserId>,
    /// The receiving groups. A session in several of them receives the message once per group.
    pub groups: Vec<GroupName>,
    /// If true, the publishing session does not receive the message.
    pub no_echo: bool,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    pub ttl_seconds: u16,
    /// The message's payload.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

impl Published {
    pub(super) fn size(&self) -> Size {
        Size::of(self.publisher.as_ref().map_or("", ConnectionId::as_str))
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_groups(&self.groups)
            .add_message(&self.payload, &self.metadata)
    }
}

impl From<&Published> for stored::Published {
    fn from(published: &Published) -> Self {
        Self {
            publisher: published.publisher.as_ref().map(ToString::to_string),
            user_id: published.user_id.as_ref().map(ToString::to_string),
            groups: encode_names(&published.groups),
            no_echo: published.no_echo,
            ttl_seconds: published.ttl_seconds.into(),
            payload_kind: published.payload.kind.to_stored(),
            payload: published.payload.bytes.clone(),
            metadata: encode_metadata(&published.metadata),
        }
    }
}

impl TryFrom<stored::Published> for Published {
    type Error = RecordError;

    fn try_from(published: stored::Published) -> Result<Self, RecordError> {
        Ok(Self {
            payload: decode_payload(published.payload_kind, published.payload)?,
            publisher: published.publisher.as_deref().map(ConnectionId::new),
            user_id: published.user_id.as_deref().map(UserId::new),
            groups: decode_groups(&published.groups)?,
            no_echo: published.no_echo,
            ttl_seconds: decode_ttl(published.ttl_seconds)?,
            metadata: decode_metadata(&published.metadata)?,
        })
    }
}

/// A message sent by the application.
#[derive(Debug, Clone, PartialEq)]
pub struct Sent {
    /// The receiving sessions.
    pub selection: Selection,
    /// The time-to-live in seconds, counted from the record's timestamp. 0 means no limit.
    pub ttl_seconds: u16,
    /// The message's payload.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

impl Sent {
    /// Returns the size of payload and metadata, in bytes.
    pub fn content_bytes(&self) -> usize {
        self.payload.content_bytes(&self.metadata)
    }

    pub(super) fn size(&self) -> Size {
        self.selection
            .size()
            .add_message(&self.payload, &self.metadata)
    }
}

impl From<&Sent> for stored::Sent {
    fn from(sent: &Sent) -> Self {
        Self {
            selection: Some(sent.selection.to_stored()),
            ttl_seconds: sent.ttl_seconds.into(),
            payload_kind: sent.payload.kind.to_stored(),
            payload: sent.payload.bytes.clone(),
            metadata: encode_metadata(&sent.metadata),
        }
    }
}

impl TryFrom<stored::Sent> for Sent {
    type Error = RecordError;

    fn try_from(sent: stored::Sent) -> Result<Self, RecordError> {
        Ok(Self {
            payload: decode_payload(sent.payload_kind, sent.payload)?,
            selection: Selection::from_stored(sent.selection)?,
            ttl_seconds: decode_ttl(sent.ttl_seconds)?,
            metadata: decode_metadata(&sent.metadata)?,
        })
    }
}

fn decode_ttl(seconds: u32) -> Result<u16, RecordError> {
    u16::try_from(seconds).map_err(|_| RecordError::Invalid("ttl"))
}
