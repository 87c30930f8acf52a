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

/// A writer also takes on the deflations or deltas of its following messages, so that it can write them together. It looks at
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
        let LookAhead { next, following } = self.look_ahead();
        let Some(next) = next else {
            waker.wake_by_ref();
            return;
        };
        let first = Deflation::claim(next, encoding);
        next.deflated_slot(encoding).wake_when_finished(waker);
        let Some(first) = first else {
            return;
        };
        deflations.push(first);
        let whole = following.filter(|message| !(self.socket.has_deltas && message.is_latest()));
        deflations.extend(whole.filter_map(|message| Deflation::claim(message, encoding)));
    }

    /// Returns the messages that the socket is about to be sent: its spares if one is due, and otherwise its entries.
    pub(super) fn look_ahead(&self) -> LookAhead<'_, impl Iterator<Item = &Arc<SharedMessage>>> {
        let cursor = self.socket.cursor;
        let end = self.entries.len().min(cursor + LOOK_AHEAD_MESSAGES_MAX);
        let entries = (cursor..end).filter_map(|index| self.entries.get(index)?.message);
        let spare_count = self.due_spare().map_or(0, |_| LOOK_AHEAD_MESSAGES_MAX);
        let entry_count = LOOK_AHEAD_MESSAGES_MAX - spare_count;
        let spares = self.spares().take(spare_count);
        let mut messages = spares.chain(entries.take(entry_count));
        let next = messages.next();
        let mut bytes = next.map_or(0, |next| next.content_bytes());
        let following = messages.take_while(move |message| {
            bytes += message.content_bytes();
            bytes <= LOOK_AHEAD_BYTES_MAX
        });
        LookAhead { next, following }
    }
}

/// A socket's next message, and those that its writer may prepare together with that one.
pub(super) struct LookAhead<'a, I> {
    pub next: Option<&'a Arc<SharedMessage>>,
    pub following: I,
}
