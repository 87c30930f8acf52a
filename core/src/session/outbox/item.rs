//! The items of a transmission, and how a whole message or a ping is written.

use std::task::Poll;

use bytes::BytesMut;

use super::SharedMessage;
use crate::wire::{CompressedSizes, Encoding, Opcode, SequenceId, write_frame_header};

/// One reply or message in the output of `Outbox::transmit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SentItem {
    /// The end of the item's last frame, in bytes from the start of the output.
    pub end: usize,
    /// The sizes of a message that is sent compressed. They are empty for any other item.
    pub compressed: CompressedSizes,
    pub(super) item: Item,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Item {
    Reply,
    /// A message, with its delivery number.
    Delivery(u64),
    /// The same for a `latest` message, which may be a spare.
    Value(u64),
    PacingPing,
}

impl Item {
    /// Returns the delivery number of a message.
    pub(super) fn number(self) -> Option<u64> {
        match self {
            Self::Delivery(number) | Self::Value(number) => Some(number),
            Self::Reply | Self::PacingPing => None,
        }
    }
}

/// What the next message waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// There is none yet.
    Delivery,
    Deflation,
    Delta,
    Pong,
}

/// The forms in which a socket takes messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Format {
    pub encoding: Encoding,
    pub is_reliable: bool,
    pub has_compression: bool,
    pub has_deltas: bool,
}

/// Appends a whole message, deflated if the socket takes that.
#[inline(always)]
pub(super) fn write_message(
    message: &SharedMessage,
    id: SequenceId,
    format: Format,
    out: &mut BytesMut,
) -> Result<CompressedSizes, Wait> {
    let id = format.is_reliable.then_some(id);
    if format.has_compression {
        match message.deflated_body(format.encoding) {
            Poll::Pending => return Err(Wait::Deflation),
            Poll::Ready(Some(deflated)) => return Ok(deflated.write_message(id, out)),
            Poll::Ready(None) => {}
        }
    }
    message.body(format.encoding).write_message(id, out);
    Ok(CompressedSizes::default())
}

pub(super) fn write_ping(payload: &[u8], out: &mut BytesMut) {
    write_frame_header(Opcode::Ping, payload.len(), out);
    out.extend_from_slice(payload);
}
