//! The record of a stream's start, parts and end, and the state of streams that checkpoints store.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::RecordError;
use super::fields::{StoredEnum, decode_group, decode_metadata, decode_payload, encode_metadata};
use super::size::Size;
use crate::log::{Offset, Time, generated as stored};
use crate::wire::{
    ConnectionId, ErrorName, Payload, StreamError, StreamId, StreamOptions, StreamPart, UserId,
};

/// The properties of a stream that never change. Each of its records repeats them, so that its messages can
/// be built from that record alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    /// The publishing session.
    pub connection_id: ConnectionId,
    /// The publisher's user.
    pub user_id: Option<UserId>,
    /// The publisher's id for the stream.
    pub id: StreamId,
    /// The stream's group and settings.
    pub options: StreamOptions,
}

/// The record of one *step* of a stream: its start, some of its parts, or its end. A start is ignored if the
/// stream is already open. Any other step is ignored unless the stream is open and `number` is the number of
/// the stream's next message.
#[derive(Debug, Clone, PartialEq)]
pub struct Streamed {
    /// The stream.
    pub stream: Arc<Stream>,
    /// The number of the record's first message within the stream. 1 for a start.
    pub number: u64,
    /// The kind of step, and its contents.
    pub change: StreamChange,
}

/// The effect of a [`Streamed`] record.
#[derive(Debug, Clone, PartialEq)]
pub enum StreamChange {
    /// Opens the stream, and publishes nothing.
    Start,
    /// Publishes consecutive parts.
    ///
    /// The list is empty in one case: the stream is open, and the client has sent its start request again
    /// under a new ack id. The record then only makes the session remember that ack id as executed.
    Parts(Vec<Payload>),
    /// Publishes the terminal message, and closes the stream.
    End {
        /// The error that ends the stream, or `None` if the stream ends normally.
        error: Option<StreamError>,
        /// If set, the record is ignored unless the open stream's start is at this offset.
        ///
        /// It is set when a gateway ends the stream, as after an idle timeout. That record is not part of the
        /// session's batches (R7), so the client's requests may overtake it: the client may end the stream
        /// and start another with the same id. The late record must not end that new stream.
        start_offset: Option<Offset>,
    },
}

/// A stream that has started and not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenStream {
    /// The stream.
    pub stream: Arc<Stream>,
    /// The offset of the record that started the stream.
    pub start_offset: Offset,
    /// The number that the stream's next message will get, starting at 1.
    pub next_number: u64,
}

/// The open streams of one session.
pub type OpenStreamsById = BTreeMap<StreamId, OpenStream>;

/// A stream that has ended, as its session remembers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedStream {
    /// The publisher's id for the stream.
    pub id: StreamId,
    /// The error that ended the stream, or `None` if the stream ended normally.
    pub error: Option<StreamError>,
    /// The fold's time when the stream ended.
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
        // A part is a nested message, so it has the overhead of two fields.
        let add_part = |size: Size, part: &Payload| size.add_field(part.bytes.len()).add_field(0);
        self.parts()
            .iter()
            .fold(size.add_memory(size_of_val(self.parts())), add_part)
    }
}

impl From<&Stream> for stored::Stream {
    fn from(
        Stream {
            connection_id,
            user_id,
            id,
            options,
        }: &Stream,
    ) -> Self {
        Self {
            connection_id: connection_id.to_string(),
            user_id: user_id.as_ref().map(ToString::to_string),
            stream_id: id.to_string(),
            group: options.group.to_string(),
            no_echo: options.no_echo,
            ttl_seconds: options.ttl_seconds.into(),
            metadata: encode_metadata(&options.metadata),
            idle_timeout_ms: options.idle_timeout_ms,
        }
    }
}

fn decode_stream(stream: Option<stored::Stream>) -> Result<Arc<Stream>, RecordError> {
    let stream = stream.ok_or(RecordError::Invalid("stream"))?;
    Ok(Arc::new(Stream {
        connection_id: ConnectionId::new(&stream.connection_id),
        user_id: stream.user_id.as_deref().map(UserId::new),
        id: StreamId::new(&stream.stream_id),
        options: StreamOptions {
            group: decode_group(&stream.group)?,
            no_echo: stream.no_echo,
            ttl_seconds: u16::try_from(stream.ttl_seconds)
                .map_err(|_| RecordError::Invalid("ttl"))?,
            metadata: decode_metadata(&stream.metadata)?,
            idle_timeout_ms: stream.idle_timeout_ms,
        },
    }))
}

impl From<&Streamed> for stored::Streamed {
    fn from(streamed: &Streamed) -> Self {
        let parts = streamed.parts().iter().map(|part| stored::StreamPayload {
            payload_kind: part.kind.to_stored(),
            payload: part.bytes.clone(),
        });
        let end = if let StreamChange::End {
            error,
            start_offset,
        } = &streamed.change
        {
            let start_offset = start_offset.map(|offset| offset.0);
            Some(stored::StreamEnd {
                error: error.as_ref().map(Into::into),
                start_offset,
            })
        } else {
            None
        };
        Self {
            stream: Some(streamed.stream.as_ref().into()),
            number: streamed.number,
            is_start: streamed.change == StreamChange::Start,
            parts: parts.collect(),
            end,
        }
    }
}

impl TryFrom<stored::Streamed> for Streamed {
    type Error = RecordError;

    fn try_from(streamed: stored::Streamed) -> Result<Self, RecordError> {
        let change = match (streamed.is_start, streamed.parts.is_empty(), streamed.end) {
            (true, true, None) => StreamChange::Start,
            (false, _, None) => {
                let parts = streamed.parts.into_iter();
                let parts = parts.map(|part| decode_payload(part.payload_kind, part.payload));
                StreamChange::Parts(parts.collect::<Result<_, _>>()?)
            }
            (
                false,
                true,
                Some(stored::StreamEnd {
                    error,
                    start_offset,
                }),
            ) => StreamChange::End {
                error: error.map(Into::into),
                start_offset: start_offset.map(Offset),
            },
            _ => return Err(RecordError::Invalid("step of a stream")),
        };
        Ok(Self {
            stream: decode_stream(streamed.stream)?,
            number: streamed.number,
            change,
        })
    }
}

impl From<&StreamError> for stored::StreamError {
    fn from(error: &StreamError) -> Self {
        let StreamError {
            name,
            message,
            user_error_code,
        } = error.clone();
        Self {
            name: name.as_str().to_owned(),
            message,
            user_error_code,
        }
    }
}

impl From<stored::StreamError> for StreamError {
    fn from(
        stored::StreamError {
            name,
            message,
            user_error_code,
        }: stored::StreamError,
    ) -> Self {
        Self {
            name: ErrorName::from_wire(&name),
            message,
            user_error_code,
        }
    }
}

impl From<&OpenStream> for stored::OpenStream {
    fn from(
        &OpenStream {
            ref stream,
            start_offset,
            next_number,
        }: &OpenStream,
    ) -> Self {
        Self {
            stream: Some(stream.as_ref().into()),
            start_offset: start_offset.0,
            next_number,
        }
    }
}

impl TryFrom<stored::OpenStream> for OpenStream {
    type Error = RecordError;

    fn try_from(open: stored::OpenStream) -> Result<Self, RecordError> {
        let stored::OpenStream {
            stream,
            start_offset,
            next_number,
        } = open;
        Ok(Self {
            stream: decode_stream(stream)?,
            start_offset: Offset(start_offset),
            next_number,
        })
    }
}

impl From<&EndedStream> for stored::EndedStream {
    fn from(EndedStream { id, error, time }: &EndedStream) -> Self {
        Self {
            stream_id: id.to_string(),
            error: error.as_ref().map(Into::into),
            time: time.0,
        }
    }
}

impl From<stored::EndedStream> for EndedStream {
    fn from(
        stored::EndedStream {
            stream_id,
            error,
            time,
        }: stored::EndedStream,
    ) -> Self {
        Self {
            id: StreamId::new(&stream_id),
            error: error.map(Into::into),
            time: Time(time),
        }
    }
}

impl From<&StreamPart> for stored::StreamPart {
    fn from(
        &StreamPart {
            ref stream_id,
            number,
            is_end,
            ref error,
        }: &StreamPart,
    ) -> Self {
        Self {
            stream_id: stream_id.to_string(),
            number,
            is_end,
            error: error.as_ref().map(Into::into),
        }
    }
}

impl From<stored::StreamPart> for StreamPart {
    fn from(
        stored::StreamPart {
            stream_id,
            number,
            is_end,
            error,
        }: stored::StreamPart,
    ) -> Self {
        Self {
            stream_id: StreamId::new(&stream_id),
            number,
            is_end,
            error: error.map(Into::into),
        }
    }
}
