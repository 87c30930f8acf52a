//! The client wire protocol: message types, codecs, limits, error names and close codes.
//!
//! Messages are modelled once ([`Upstream`], [`Downstream`], [`Message`]), and each encoding is a codec for
//! those types. The codecs keep no session or connection state.
//!
//! Sources: the Web PubSub client specification, its JSON and protobuf subprotocol references, and the
//! behaviour of the official clients.

mod close;
mod codec;
mod error;
mod frame;
mod json;
pub mod limits;
mod memory;
mod message;
mod names;
mod payload;
mod protobuf;
pub mod raw;
mod request_kind;
mod shared_body;
mod stream;
mod subprotocol;
mod subscription;
#[cfg(test)]
mod tests;
mod tombstone;

pub use close::{Close, CloseCode};
pub use codec::{
    decode_downstream, decode_invalid, decode_upstream, encode_downstream, encode_message,
    encode_upstream,
};
pub use error::{AckError, DecodeError, ErrorName};
pub use frame::{COMPRESSED_BIT, FrameKind, Opcode, frame_header_bytes, write_frame_header};
pub use json::{decode_json_content, encode_rest_message};
pub use memory::allocation_bytes;
pub use message::{
    Downstream, InvokeResponse, Message, MessageDetail, PositionFields, ReconnectionToken,
    RewindOutcome, Sender, SequenceId, ServerMessage, TransactionMessage, Upstream,
};
#[cfg(debug_assertions)]
pub use names::name_read_count;
pub use names::{
    AckId, ConnectionId, EventName, GroupName, HubName, MESSAGE_ID_KEY, NameError, PRESENCE_SUFFIX,
    StreamId, SubscriptionName, UserId, WorkerName,
};
pub use payload::{Metadata, MetadataBuilder, MetadataError, Payload, PayloadKind, unshare};
pub use request_kind::RequestKind;
pub use shared_body::{CompressedSizes, DeflatedBody, SharedBody, UnwrittenBytes};
pub use stream::{StreamAction, StreamError, StreamLease, StreamOptions, StreamPart};
pub use subprotocol::{Encoding, Subprotocol, negotiate};
pub use subscription::{Delivery, Outcome, Settle};
pub use tombstone::Tombstone;
