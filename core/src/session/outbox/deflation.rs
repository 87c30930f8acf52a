//! Has a message deflated once for each encoding, however many sockets with compression it goes to.
//!
//! The first writer that needs a deflated body gets a [`Deflation`], and its caller runs that outside all locks.
//! Until then, no writer that needs the body goes on. They don't block either: the deflation wakes them.

use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::deflated_bodies::DeflatedSlot;
use super::{AttachId, Outbox, SharedMessage};
use crate::wire::{Encoding, allocation_bytes};

/// A writer also takes on the deflations of its following messages, so that it can write them together. It looks at
/// this many messages at most, and stops after this many bytes.
const LOOK_AHEAD_MESSAGES_MAX: usize = 128;
const LOOK_AHEAD_BYTES_MAX: usize = 64 * 1024;

/// The task of deflating one message for one encoding. If it is dropped without having run, the message is sent plain.
#[derive(Debug)]
pub struct Deflation {
    message: Arc<SharedMessage>,
    encoding: Encoding,
}

impl Deflation {
    /// Returns `None` if the message needs no deflation, or if a writer has taken that on already.
    fn claim(message: &Arc<SharedMessage>, encoding: Encoding) -> Option<Self> {
        if message.deflated_body(encoding).is_ready() || !message.deflated_slot(encoding).claim() {
            return None;
        }
        let message = Arc::clone(message);
        Some(Self { message, encoding })
    }

    /// Deflates the message, charges the result to the memory budget, and wakes the writers that wait for it. See
    /// [`SharedBody::deflate`](crate::wire::SharedBody::deflate) for the argument.
    pub fn run(self, deflate: impl FnOnce(&[u8], usize) -> Option<Bytes>) {
        let Some(body) = self.message.body(self.encoding).deflate(deflate) else {
            return;
        };
        self.message.charge(allocation_bytes(body.shared_bytes()));
        self.slot().finish(Some(body));
    }

    fn slot(&self) -> &DeflatedSlot {
        self.message.deflated_slot(self.encoding)
    }
}

impl Drop for Deflation {
    fn drop(&mut self) {
        self.slot().finish(None);
    }
}

impl Outbox {
    /// Makes `transmit` compress messages for the socket with this id, if it is the attached one. The session's next
    /// socket starts without compression.
    pub fn enable_compression(&mut self, attach_id: AttachId) {
        if self.is_current(attach_id) {
            self.socket.has_compression = true;
        }
    }

    /// Returns true if the attached socket has compression.
    pub fn has_compression(&self) -> bool {
        self.socket.has_compression
    }

    /// Call this after `transmit` has returned `NeedsDeflation`, under the same lock. Wakes `waker` once the next
    /// message is ready. Unless another writer sees to that message, adds its deflation and those of the following
    /// messages to `deflations`, which the caller must run.
    pub fn claim_deflations(&self, waker: &Waker, deflations: &mut Vec<Deflation>) {
        let encoding = self.subprotocol.encoding();
        let cursor = self.socket.cursor;
        let Some(next) = self.entries.get(cursor).and_then(|entry| entry.message) else {
            waker.wake_by_ref();
            return;
        };
        let first = Deflation::claim(next, encoding);
        next.deflated_slot(encoding).wake_when_finished(waker);
        let Some(first) = first else {
            return;
        };
        deflations.push(first);
        let mut bytes = next.content_bytes();
        let end = self.entries.len().min(cursor + LOOK_AHEAD_MESSAGES_MAX);
        for index in cursor + 1..end {
            let Some(message) = self.entries.get(index).and_then(|entry| entry.message) else {
                continue;
            };
            bytes += message.content_bytes();
            if bytes > LOOK_AHEAD_BYTES_MAX {
                break;
            }
            deflations.extend(Deflation::claim(message, encoding));
        }
    }
}
