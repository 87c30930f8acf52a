//! Converts between the bytes on a client's WebSocket and Rust types, so that other code need not parse or write JSON
//! or protobuf. This module also defines the protocol's limits, error names and close codes.
//!
//! Each message is modelled once, and each [`Encoding`] has a codec for these types:
//!
//! | Type | Direction | Example |
//! |---|---|---|
//! | [`Upstream`] | from a client to the gateway | a request to publish |
//! | [`Downstream`] | from the gateway to one client | the ack, which answers that request |
//! | [`Message`] | from the gateway to each receiver | the published message |
//!
//! The codecs keep no state of a session or a connection.
//!
//! # Example
//!
//! A JSON client publishes "hi" to the group `lobby`, which has 100 JSON members. Some fields are omitted here.
//!
//! ```text
//! Upstream    {"type":"sendToGroup","group":"lobby","dataType":"text","data":"hi","ackId":1}
//! Message     {"sequenceId":12,"type":"message","group":"lobby","dataType":"text","data":"hi"}
//! Downstream  {"type":"ack","ackId":1,"success":true}
//! ```
//!
//! 1. [`decode_upstream`] turns the client's frame into a request.
//! 2. [`encode_message`] encodes the message once for all 100 members, as a [`SharedBody`]. Each member's frame adds
//!    that member's own sequence id, here 12. A sequence id numbers the messages of one session.
//! 3. [`encode_downstream`] encodes the ack. The ack repeats the `ackId`, so that the client can match it with the
//!    request.
//!
//! Protobuf members get the same [`Message`], encoded once more by the protobuf codec. A client library uses the
//! opposite functions, [`encode_upstream`] and [`decode_downstream`].
//!
//! # Exceptions
//!
//! * Only the reliable subprotocols have sequence ids. See [`Subprotocol`].
//! * A raw client uses neither a JSON nor a protobuf subprotocol. Its frames are bare payloads, and it gets no acks.
//!   See [`raw`].
//!
//! # Sources
//!
//! The formats follow Azure Web PubSub's client specification, its references for the JSON and protobuf subprotocols,
//! and the behaviour of Azure's SDKs.

mod close;
mod codec;
mod error;
mod frame;
mod group_state;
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
pub use group_state::{GroupState, GroupStateAction, encode_group_state_item};
pub use json::{decode_json_content, encode_rest_message, is_written_like_an_sdk};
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
pub use shared_body::{CompressedSizes, DeflatedBody, DeltaBody, SharedBody, UnwrittenBytes};
pub use stream::{StreamAction, StreamError, StreamLease, StreamOptions, StreamPart};
pub use subprotocol::{Encoding, Subprotocol, negotiate};
pub use subscription::{Delivery, Outcome, Settle};
pub use tombstone::Tombstone;
