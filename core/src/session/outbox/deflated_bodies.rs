//! Where a message keeps its deflated bodies.

use std::task::Poll;

use super::shared_work::SharedWork;
use crate::wire::{DeflatedBody, Encoding, allocation_bytes};

/// One deflated body. It is `None` if the message is sent plain.
pub(super) type DeflatedSlot = SharedWork<DeflatedBody>;

/// A slot for each encoding.
#[derive(Debug, Default)]
pub(super) struct DeflatedBodies {
    json: DeflatedSlot,
    protobuf: DeflatedSlot,
    raw: DeflatedSlot,
}

impl DeflatedBodies {
    pub(super) fn slot(&self, encoding: Encoding) -> &DeflatedSlot {
        match encoding {
            Encoding::Json => &self.json,
            Encoding::Protobuf => &self.protobuf,
            Encoding::Raw => &self.raw,
        }
    }

    /// Returns the approximate memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let mut bytes = allocation_bytes(size_of::<Self>());
        for slot in [&self.json, &self.protobuf, &self.raw] {
            if let Poll::Ready(Some(body)) = slot.get() {
                bytes += allocation_bytes(body.shared_bytes());
            }
        }
        bytes
    }
}
