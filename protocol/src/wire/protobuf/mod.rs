//! The protobuf subprotocols: one protobuf message per binary frame.

mod decode;
mod encode;
#[rustfmt::skip]
#[allow(
    clippy::large_enum_variant,
    reason = "these values last for one frame, so a box would only add an allocation"
)]
mod generated;
#[cfg(test)]
mod tests;

pub(super) use decode::{decode_downstream, decode_upstream, identify};
pub(super) use encode::{encode_downstream, encode_message, encode_upstream};

use bytes::Bytes;
use prost::Message as _;

/// Returns true if `bytes` is a valid serialised `google.protobuf.Any`.
fn is_any(bytes: &Bytes) -> bool {
    generated::Any::decode(bytes.clone()).is_ok()
}
