//! The checkpoint parts that hold copies of the messages that sessions still need, so that the log can be
//! trimmed (R13).

use bytes::Bytes;

use super::{CheckpointError, decode_part, encode_part};
use crate::log::records::fields::{
    StoredEnum, decode_group, decode_metadata, decode_payload, encode_metadata,
};
use crate::log::{Time, generated as stored};
use crate::wire::{Delivery, Message, MessageDetail, Sender, UserId};

/// A stored copy of a message that a session still needs, such as an unacknowledged one.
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
        let version = match (self.message.detail.as_deref(), self.message.revision) {
            (Some(MessageDetail::Delivery(_)), _) => 5,
            (Some(MessageDetail::Stream(_)), _) | (None, Some(_)) => 4,
            (None, None) => 1,
        };
        encode_part(
            version,
            &stored::MessagePart::new(&self.message, self.expires_at),
        )
    }

    /// Decodes a message. The payload shares its buffer with `bytes`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        decode_part::<stored::MessagePart>(bytes)?.try_into()
    }
}

impl stored::MessagePart {
    pub(super) fn new(message: &Message, expires_at: Option<Time>) -> Self {
        let Message {
            sender,
            payload,
            metadata,
            revision,
            detail: _,
        } = message;
        let (group, user_id) = match sender {
            Sender::Group { group, user_id } => (Some(group.to_string()), user_id.as_ref()),
            Sender::Server => (None, None),
        };
        Self {
            group,
            user_id: user_id.map(ToString::to_string),
            payload_kind: payload.kind.to_stored(),
            payload: payload.bytes.clone(),
            metadata: encode_metadata(metadata),
            expires_at: expires_at.map(|time| time.0),
            revision: *revision,
            stream: message.stream().map(Into::into),
            delivery: message.delivery().cloned().map(Into::into),
        }
    }
}

impl TryFrom<stored::MessagePart> for MessageCheckpoint {
    type Error = CheckpointError;

    fn try_from(part: stored::MessagePart) -> Result<Self, CheckpointError> {
        let user_id = part.user_id.as_deref().map(UserId::new);
        let sender = match &part.group {
            Some(group) => Sender::Group {
                group: decode_group(group)?,
                user_id,
            },
            None => Sender::Server,
        };
        let payload = decode_payload(part.payload_kind, part.payload)?;
        let message = Message {
            sender,
            payload,
            metadata: decode_metadata(&part.metadata)?,
            revision: part.revision,
            detail: MessageDetail::decode(
                part.stream.map(Into::into),
                part.delivery.map(Into::into),
            ),
        };
        Ok(Self {
            message,
            expires_at: part.expires_at.map(Time),
        })
    }
}

impl From<Delivery> for stored::MessageDelivery {
    fn from(
        Delivery {
            id,
            subscription,
            attempt,
            wait_seconds,
        }: Delivery,
    ) -> Self {
        Self {
            id,
            subscription,
            attempt,
            wait_seconds,
        }
    }
}

impl From<stored::MessageDelivery> for Delivery {
    fn from(
        stored::MessageDelivery {
            id,
            subscription,
            attempt,
            wait_seconds,
        }: stored::MessageDelivery,
    ) -> Self {
        Self {
            id,
            subscription,
            attempt,
            wait_seconds,
        }
    }
}
