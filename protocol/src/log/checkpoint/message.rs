//! The checkpoint parts that hold copies of unacknowledged messages, so that the log can be trimmed (R13).

use bytes::Bytes;

use super::{CheckpointError, decode_part, encode_part};
use crate::log::records::fields::{
    StoredEnum, decode_group, decode_metadata, decode_payload, encode_metadata,
};
use crate::log::{Time, generated as stored};
use crate::wire::{Message, Sender, UserId};

/// A stored copy of an unacknowledged message.
#[derive(Debug, Clone, PartialEq)]
pub struct MessageCheckpoint {
    /// The message.
    pub message: Message,
    /// The time at which the message's time-to-live ends, if it has one.
    pub expires_at: Option<Time>,
}

impl MessageCheckpoint {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        let Message { sender, payload, metadata, .. } = &self.message;
        let (group, user_id) = match sender {
            Sender::Group { group, user_id } => (Some(group.to_string()), user_id.as_ref()),
            Sender::Server => (None, None),
        };
        let part = stored::MessagePart {
            group,
            user_id: user_id.map(ToString::to_string),
            payload_kind: payload.kind.to_stored(),
            payload: payload.bytes.clone(),
            metadata: encode_metadata(metadata),
            expires_at: self.expires_at.map(|time| time.0),
        };
        encode_part(1, &part)
    }

    /// Decodes a message. The payload shares its buffer with `bytes`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        let part: stored::MessagePart = decode_part(bytes)?;
        let user_id = part.user_id.as_deref().map(UserId::new);
        let sender = match &part.group {
            Some(group) => Sender::Group { group: decode_group(group)?, user_id },
            None => Sender::Server,
        };
        let payload = decode_payload(part.payload_kind, part.payload)?;
        let message = Message {
            sender,
            payload,
            metadata: decode_metadata(&part.metadata)?,
            revision: None,
            stream: None,
        };
        Ok(Self { message, expires_at: part.expires_at.map(Time) })
    }
}
