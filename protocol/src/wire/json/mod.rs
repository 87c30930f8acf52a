//! The JSON subprotocols: one JSON object per text frame.
//!
//! Decoding builds no tree. One pass over an object locates the protocol's properties, and only those that
//! the message type needs are parsed. JSON payloads are stored and sent verbatim.

mod decode;
mod document;
mod encode;
mod object;
mod scanner;
mod sdk;
#[cfg(test)]
mod tests;

pub use decode::decode_json_content;
pub(super) use decode::{decode_downstream, decode_upstream, identify};
pub(super) use document::is_payload;
pub use encode::encode_rest_message;
pub(super) use encode::{encode_downstream, encode_message, encode_upstream, write_success_ack};
pub use sdk::is_written_like_an_sdk;

use super::PayloadKind;

/// Returns the `dataType` value for a payload kind. Decoding matches it case-insensitively.
const fn data_type(kind: PayloadKind) -> &'static str {
    match kind {
        PayloadKind::Text => "text",
        PayloadKind::Json => "json",
        PayloadKind::Binary => "binary",
        PayloadKind::Any => "protobuf",
    }
}
