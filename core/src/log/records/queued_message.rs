//! A subscription's message, as records and pages have it.

use std::fmt;

use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use crate::cbor;
use crate::log::{MessageRef, Offset, Position, Rewind, Time};
use crate::wire::{GroupName, Message, Metadata, Payload, Sender, UserId};

/// The approximate size of an item in a page without its content and names, in bytes.
pub(in crate::log) const ITEM_BYTES: usize = 48;

/// A message of a subscription.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct QueuedMessage {
    /// The place at which the message was published.
    #[n(0)]
    pub origin: MessageRef,
    /// The timestamp of the record that published the message.
    #[n(1)]
    pub published_at: Time,
    /// The number of this delivery, starting at 1.
    #[n(2)]
    pub attempt: u32,
    /// The group that the message was published to.
    #[n(3)]
    pub group: GroupName,
    /// The publisher's user.
    #[n(4)]
    pub user_id: Option<UserId>,
    /// The message's payload.
    #[n(5)]
    pub payload: Payload,
    /// The metadata sent with the payload.
    #[n(6)]
    pub metadata: Metadata,
    /// The message's idempotency key.
    #[n(7)]
    pub key: MessageKey,
    /// True if `origin` is no place to rewind from: it is that of a replay, which members did not get, or it lies
    /// in an earlier epoch. The leader notes the latter as it offers the message, so that a delivery depends only
    /// on its record.
    #[cbor(n(8), skip_if = "cbor::is_false")]
    pub lacks_position: bool,
}

impl QueuedMessage {
    /// Returns the rewind that brings exactly the group's later messages, if there is one.
    pub(super) fn position(&self) -> Option<Rewind> {
        let record = Position::from_prefix(self.key.epoch_prefix, self.origin.offset);
        (!self.lacks_position).then_some(Rewind::AfterMessage(record, self.origin.part))
    }

    /// Returns the message without a lease.
    pub fn to_message(&self) -> Message {
        let sender = Sender::Group {
            group: self.group.clone(),
            user_id: self.user_id.clone(),
        };
        let mut message = Message::new(sender, self.payload.clone(), self.metadata.clone());
        message.set_place(self.origin.offset.0, self.origin.part);
        message
    }

    /// Returns the size with which the message counts against its subscription's `backlog_bytes_max` and its
    /// worker's `bytes_max`. It is about the size that it takes in a page.
    pub fn backlog_bytes(&self) -> u32 {
        let user_bytes = self.user_id.as_ref().map_or(0, |user| user.as_str().len());
        let name_bytes = self.group.as_str().len() + user_bytes;
        let bytes = ITEM_BYTES + name_bytes + self.payload.content_bytes(&self.metadata);
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    /// Returns the approximate size in a record, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        self.add_size(Size::default()).encoded
    }

    /// Returns the approximate size in memory, in bytes. Shared data is counted in full.
    pub fn memory_bytes(&self) -> usize {
        self.add_size(Size::default()).memory
    }

    fn add_size(&self, size: Size) -> Size {
        let size = size
            .add_text(self.group.as_str())
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_message(&self.payload, &self.metadata)
            .add_memory(size_of::<Self>());
        Size {
            encoded: size.encoded + 6 * ENCODED_NUMBERS_BYTES,
            ..size
        }
    }
}

/// Returns the size of a record's list of messages.
pub(super) fn messages_size(messages: &[QueuedMessage]) -> Size {
    let mut size = Size::default().add_field(4 * ENCODED_NUMBERS_BYTES);
    for message in messages {
        size = message.add_size(size);
    }
    size
}

/// Identifies a message in all its deliveries. Its text is `EPOCH.SERIAL.PART`, with the epoch in
/// hexadecimal. Within an epoch, later messages have higher keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct MessageKey {
    /// The upper 64 bits of the log's epoch when the message was published.
    #[n(0)]
    pub epoch_prefix: u64,
    /// The serial number of the record that published the message. Unlike the record's offset, it is not used
    /// again if an older copy of the log is put back.
    #[n(1)]
    pub serial: u64,
    /// The message's index in that record.
    #[n(2)]
    pub part: u32,
}

impl MessageKey {
    /// Parses a key. Returns `None` unless `text` is exactly as `Display` writes it.
    pub fn parse(text: &str) -> Option<Self> {
        let (position, part) = text.rsplit_once('.')?;
        let (epoch_prefix, serial) = position.split_once('.')?;
        let key = Self {
            epoch_prefix: u64::from_str_radix(epoch_prefix, 16).ok()?,
            serial: serial.parse().ok()?,
            part: part.parse().ok()?,
        };
        (key.to_string() == text).then_some(key)
    }
}

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position = Position::from_prefix(self.epoch_prefix, Offset(self.serial));
        write!(f, "{position}.{}", self.part)
    }
}
