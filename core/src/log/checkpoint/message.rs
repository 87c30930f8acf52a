//! The checkpoint parts that hold copies of the messages that sessions still need, so that the log can be
//! trimmed (R13).

use bytes::Bytes;
use minicbor::bytes::ByteSlice;
use minicbor::{Decode, Encode};

use super::{CheckpointError, decode_part, encode_part, encode_part_as};
use crate::log::{THIRD_VERSION, Time};
use crate::wire::Message;

/// A stored copy of a message that a session still needs, such as an unacknowledged one.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct MessageCheckpoint {
    /// The message.
    #[n(0)]
    pub message: Message,
    /// The time at which the message's time-to-live ends, if it has one.
    #[n(1)]
    pub expires_at: Option<Time>,
}

impl MessageCheckpoint {
    /// Encodes the message. Its payload is stored after the rest, where `decode` can borrow it.
    pub fn encode(&self) -> Bytes {
        let mut rest = self.clone();
        let payload = std::mem::take(&mut rest.message.payload.bytes);
        let part = (rest, <&ByteSlice>::from(&payload[..]));
        if self.message.is_group_states() {
            return encode_part_as(THIRD_VERSION, &part);
        }
        encode_part(&part)
    }

    /// Decodes a message. The payload shares its buffer with `bytes`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        let (mut part, payload): (Self, &ByteSlice) = decode_part(&bytes)?;
        part.message.payload.bytes = bytes.slice_ref(payload);
        Ok(part)
    }
}
