//! Where a message keeps its deflated bodies, and the writers that wait for them.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::wire::{DeflatedBody, Encoding, allocation_bytes};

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

/// One deflated body. A slot is first free, then claimed by a writer, and then finished.
#[derive(Debug, Default)]
pub(super) struct DeflatedSlot {
    /// Set when the slot is finished: to `None` if the message is sent plain.
    body: OnceLock<Option<DeflatedBody>>,
    is_claimed: AtomicBool,
    /// The writers that wait until the slot is finished.
    waiting: Mutex<Vec<Waker>>,
}

impl DeflatedSlot {
    /// Returns the deflated body, `None` if the message is sent plain, or `Pending` until the slot is finished.
    #[inline]
    pub(super) fn get(&self) -> Poll<Option<&DeflatedBody>> {
        match self.body.get() {
            Some(body) => Poll::Ready(body.as_ref()),
            None => Poll::Pending,
        }
    }

    /// Returns true for the first caller, which must see to it that the slot is finished.
    pub(super) fn claim(&self) -> bool {
        !self.is_claimed.swap(true, Ordering::Relaxed)
    }

    /// Wakes `waker` when the slot is finished, which may be now.
    pub(super) fn wake_when_finished(&self, waker: &Waker) {
        // `finish` sets the body before it takes this lock, so no wakeup can be missed.
        let mut waiting = self.waiting.lock();
        if self.get().is_pending() {
            waiting.push(waker.clone());
        } else {
            waker.wake_by_ref();
        }
    }

    /// Sets the result and wakes the writers that wait. A second call has no effect.
    pub(super) fn finish(&self, body: Option<DeflatedBody>) {
        self.body.get_or_init(|| body);
        let wakers = std::mem::take(&mut *self.waiting.lock());
        for waker in wakers {
            waker.wake();
        }
    }
}
