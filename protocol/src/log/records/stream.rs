//! The record of a stream's start, parts and end, and the state of streams that checkpoints store.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::size::Size;
use crate::cbor;
use crate::log::{Offset, Time};
use crate::wire::{ConnectionId, Payload, StreamError, StreamId, StreamOptions, UserId};

/// The properties of a stream that never change. Each of its records repeats them, so that its messages can
/// be built from that record alone.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Stream {
    /// The publishing session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// The publisher's user.
    #[n(1)]
    pub user_id: Option<UserId>,
    /// The publisher's id for the stream.
    #[n(2)]
    pub id: StreamId,
    /// The stream's group and settings.
    #[n(3)]
    pub options: StreamOptions,
}

/// The record of one step of a stream: its start, some of its parts, or its end. A start is ignored if the
/// stream is already open. Any other step is ignored unless the stream is open and `number` is the number of
/// the stream's next message.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Streamed {
    /// The stream.
    #[cbor(n(0), with = "cbor::shared")]
    pub stream: Arc<Stream>,
    /// The number of the record's first message within the stream. 1 for a start.
    #[n(1)]
    pub number: u64,
    /// The kind of step, and its contents.
    #[n(2)]
    pub change: StreamChange,
}

/// The effect of a [`Streamed`] record.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum StreamChange {
    /// Opens the stream, and publishes nothing.
    #[n(0)]
    Start,
    /// Publishes consecutive parts.
    ///
    /// The list is empty in one case: the stream is open, and the client has sent its start request again
    /// under a new ack id. The record then only makes the session remember that ack id as executed.
    #[n(1)]
    Parts(#[n(0)] Vec<Payload>),
    /// Publishes the terminal message, and closes the stream.
    #[n(2)]
    End {
        /// The error that ends the stream, or `None` if the stream ends normally.
        #[n(0)]
        error: Option<StreamError>,
        /// If set, the record is ignored unless the open stream's start is at this offset.
        ///
        /// It is set when a gateway ends the stream, as after an idle timeout. That record is not part of the
        /// session's batches (R7), so the client's requests may overtake it: the client may end the stream
        /// and start another with the same id. The late record must not end that new stream.
        #[n(1)]
        start_offset: Option<Offset>,
    },
}

/// A stream that has started and not ended.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct OpenStream {
    /// The stream.
    #[cbor(n(0), with = "cbor::shared")]
    pub stream: Arc<Stream>,
    /// The offset of the record that started the stream.
    #[n(1)]
    pub start_offset: Offset,
    /// The number that the stream's next message will get, starting at 1.
    #[n(2)]
    pub next_number: u64,
}

/// The open streams of one session.
pub type OpenStreamsById = BTreeMap<StreamId, OpenStream>;

/// A stream that has ended, as its session remembers it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct EndedStream {
    /// The publisher's id for the stream.
    #[n(0)]
    pub id: StreamId,
    /// The error that ended the stream, or `None` if the stream ended normally.
    #[n(1)]
    pub error: Option<StreamError>,
    /// The fold's time when the stream ended.
    #[n(2)]
    pub time: Time,
}

impl Stream {
    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.size().memory
    }

    fn size(&self) -> Size {
        Size::of(self.connection_id.as_str())
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_text(self.id.as_str())
            .add_text(self.options.group.as_str())
            .add_message(&Payload::empty_text(), &self.options.metadata)
            .add_memory(size_of::<Self>())
    }
}

impl Streamed {
    /// Returns the payloads of the record's parts. The terminal message is not a part.
    pub fn parts(&self) -> &[Payload] {
        if let StreamChange::Parts(parts) = &self.change {
            parts
        } else {
            &[]
        }
    }

    /// Returns true if the record ends its stream.
    pub fn is_end(&self) -> bool {
        matches!(self.change, StreamChange::End { .. })
    }

    /// Returns the error with which the record ends its stream, if any.
    pub fn error(&self) -> Option<&StreamError> {
        if let StreamChange::End { error, .. } = &self.change {
            error.as_ref()
        } else {
            None
        }
    }

    /// Returns the number of messages that the record publishes.
    pub fn message_count(&self) -> usize {
        self.parts().len() + usize::from(self.is_end())
    }

    /// Returns the size of the payloads and metadata of the record's messages, in bytes.
    pub fn content_bytes(&self) -> usize {
        let payload_bytes: usize = self.parts().iter().map(|part| part.bytes.len()).sum();
        payload_bytes + self.message_count() * self.stream.options.metadata.bytes()
    }

    pub(super) fn size(&self) -> Size {
        let size = self
            .stream
            .size()
            .add_field(self.error().map_or(0, StreamError::text_bytes));
        // A part has a kind and bytes, and so the overhead of two fields.
        let add_part = |size: Size, part: &Payload| size.add_field(part.bytes.len()).add_field(0);
        self.parts()
            .iter()
            .fold(size.add_memory(size_of_val(self.parts())), add_part)
    }
}
