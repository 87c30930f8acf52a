//! The record of a stream's start, parts and end, and the state of streams that checkpoints store.

use std::collections::BTreeMap;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::size::Size;
use super::{AddressTag, ClientKey, DeliveryId};
use crate::cbor;
use crate::log::{Offset, Time};
use crate::wire::{
    ConnectionId, ErrorName, GroupName, Outcome, Payload, StreamError, StreamId, StreamOptions,
    SubscriptionName, UserId,
};

/// The properties of a stream that never change. Each of its records repeats them, so that its messages can
/// be built from that record alone.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Stream {
    /// The publishing session, or `None` for the application.
    #[n(0)]
    pub connection_id: Option<ConnectionId>,
    /// The publisher's user.
    #[n(1)]
    pub user_id: Option<UserId>,
    /// The publisher's id for the stream.
    #[n(2)]
    pub id: StreamId,
    /// The stream's group and settings.
    #[n(3)]
    pub options: StreamOptions,
    /// The time for which the hub remembers the application's stream after its end, in seconds. It is 0 for a
    /// session's stream, which the session remembers.
    #[n(4)]
    pub remember_seconds: u32,
    /// The publisher's client, if its session is extended and the stream has `no_echo`.
    #[n(5)]
    pub client: Option<ClientKey>,
    /// The address of the publishing session, if it has no user.
    #[n(6)]
    pub address: Option<AddressTag>,
}

/// The scope within which a stream's id is unique.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamOwner {
    /// The application, for one group and at most one lease. These owners sort first.
    Application(GroupName, Option<DeliveryId>),
    /// A session.
    Session(ConnectionId),
}

impl StreamOwner {
    /// Returns the session, if the owner is one.
    pub fn session(&self) -> Option<&ConnectionId> {
        match self {
            Self::Application(..) => None,
            Self::Session(connection_id) => Some(connection_id),
        }
    }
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
    /// The list is empty in a keepalive that must be stored: one of the application, or under a lease. It is
    /// also empty if a client repeats its start under a new ack id, which the session must remember.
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
    /// The offset of the record that has the first part, once there is one.
    #[n(3)]
    pub first_part: Option<Offset>,
    /// The fold's time at the stream's last record.
    #[n(4)]
    pub active_at: Time,
    /// Set once the stream has been cancelled (`Cancelled`) or has lost its lease (`Stale`). It then accepts
    /// only an end with that error.
    #[cbor(n(5), decode_with = "cbor::strict")]
    pub closing: Option<ErrorName>,
    /// For the application's stream, a hash of each part.
    #[n(6)]
    pub part_hashes: Vec<u32>,
}

impl OpenStream {
    /// Returns the time at which the stream times out if it is idle from `since` on.
    pub fn idle_deadline(&self, since: Time) -> Time {
        since.plus_ms(self.stream.options.idle_timeout_ms.into())
    }

    /// Returns false if the stream was cancelled before its first part. Its writer then gets no `StreamAck`, which
    /// it would take for permission to begin.
    pub fn is_acknowledged(&self) -> bool {
        self.next_number > 1 || self.closing != Some(ErrorName::Cancelled)
    }

    /// Returns the error with which the stream is about to end, if it is closing.
    pub fn closing_error(&self) -> Option<StreamError> {
        self.closing.map(Self::closing_error_named)
    }

    /// Returns the error with which a stream ends that is closing for this cause.
    pub(crate) fn closing_error_named(name: ErrorName) -> StreamError {
        let message = if name == ErrorName::Stale {
            "The lease under which the stream was written has ended."
        } else if name == ErrorName::Cancelled {
            "The application has cancelled the stream."
        } else {
            "Stored data was damaged, so the stream can't go on."
        };
        StreamError::new(name, message)
    }
}

/// A stream of the application that has ended, as the hub remembers it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RememberedStream {
    /// The first 128 bits of the BLAKE3 of the stream's group, id and lease.
    #[n(0)]
    pub key: [u64; 2],
    /// The fold's time at which the stream is forgotten.
    #[n(1)]
    pub expires_at: Time,
    /// The stream's idle timeout, in milliseconds.
    #[n(2)]
    pub idle_timeout_ms: u32,
    /// A hash of the stream's metadata.
    #[n(3)]
    pub metadata_hash: u64,
    /// A hash of each part.
    #[n(4)]
    pub part_hashes: Vec<u32>,
    /// The error that ended the stream, or `None` if it is complete.
    #[n(5)]
    pub error: Option<StreamError>,
}

/// What a hub remembers about a stream id in a group: a cancel that waits for the stream, or that the stream is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct StreamMark {
    /// The first 64 bits of the BLAKE3 of the group, and of the id.
    #[n(0)]
    pub name: [u64; 2],
    /// The offset of the record that made the mark.
    #[n(1)]
    pub offset: Offset,
    /// The fold's time at which the mark is forgotten.
    #[n(2)]
    pub expires_at: Time,
}

/// The open streams of one owner.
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
    /// The lease under which the stream was written, if any.
    #[n(3)]
    pub delivery: Option<DeliveryId>,
}

impl EndedStream {
    /// Returns true if `options` name the lease under which the stream was written, or neither has a lease.
    pub fn has_lease_of(&self, options: &StreamOptions) -> bool {
        self.delivery == delivery_of(options)
    }
}

fn delivery_of(options: &StreamOptions) -> Option<DeliveryId> {
    DeliveryId::parse(&options.lease.as_ref()?.delivery)
}

impl Stream {
    /// Returns the scope of the stream's id.
    pub fn owner(&self) -> StreamOwner {
        match &self.connection_id {
            Some(connection_id) => StreamOwner::Session(connection_id.clone()),
            None => StreamOwner::Application(self.options.group.clone(), self.delivery()),
        }
    }

    /// Returns the lease under which the stream is written. Returns `None` if it has none, or a malformed one,
    /// which is refused before the append.
    pub fn lease(&self) -> Option<(SubscriptionName, DeliveryId)> {
        let name = &self.options.lease.as_ref()?.subscription;
        Some((SubscriptionName::new(name).ok()?, self.delivery()?))
    }

    /// Returns the delivery id of the stream's lease.
    pub fn delivery(&self) -> Option<DeliveryId> {
        delivery_of(&self.options)
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.size().memory
    }

    fn size(&self) -> Size {
        let lease = self.options.lease.as_ref();
        Size::of(self.connection_id.as_ref().map_or("", ConnectionId::as_str))
            .add_text(lease.map_or("", |lease| &lease.subscription))
            .add_text(lease.map_or("", |lease| &lease.delivery))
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

    /// Returns true if the record ends its stream as `Cancelled`.
    pub fn is_cancelled_end(&self) -> bool {
        self.error()
            .is_some_and(|error| error.name == ErrorName::Cancelled)
    }

    /// Returns the error with which the record ends its stream, if any.
    pub fn error(&self) -> Option<&StreamError> {
        if let StreamChange::End { error, .. } = &self.change {
            error.as_ref()
        } else {
            None
        }
    }

    /// Returns the way in which the record settles its stream's lease, if that is current.
    pub fn outcome(&self) -> Outcome {
        match &self.change {
            StreamChange::Start | StreamChange::Parts(_) => Outcome::Renew,
            StreamChange::End { error: None, .. } => Outcome::Complete,
            StreamChange::End { error: Some(_), .. } => Outcome::Abandon,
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
