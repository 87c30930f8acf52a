//! Has a value's delta computed once for each base and encoding, however many sockets it goes to.
//!
//! This works like a [`Deflation`](crate::session::Deflation): the first writer that needs a delta gets a [`DeltaTask`], and
//! its caller runs that outside all locks.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use super::SharedMessage;
use crate::session::outbox::shared_work::SharedWork;
use crate::wire::{DeltaBody, Encoding, allocation_bytes};

/// A value has at most this many deltas. Slow members each have another base, and those beyond get the form without one.
const DELTAS_MAX: usize = 64;
/// The same for the number of deltas times the value's size, in bytes, which is what their CPU time depends on.
const INPUT_BYTES_MAX: usize = 4 << 20;
/// A delta's `Weak` also keeps the allocation of its base, but nothing that this points to.
const DELTA_BYTES: usize = size_of::<Delta>() + size_of::<SharedMessage>();

/// The deltas of one value.
#[derive(Debug, Default)]
pub(super) struct Deltas {
    deltas: Mutex<Vec<Arc<Delta>>>,
    memory_bytes: AtomicUsize,
}

#[derive(Debug)]
pub(in crate::session::outbox) struct Delta {
    encoding: Encoding,
    base: Option<Weak<SharedMessage>>,
    body: SharedWork<DeltaBody>,
}

impl Deltas {
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Relaxed)
    }
}

impl Delta {
    /// Returns the delta of `message` for a socket that has `base`. It may have yet to be computed, and may not use the
    /// base. Returns `None` unless the message is a value.
    pub fn of(
        message: &SharedMessage,
        encoding: Encoding,
        base: Option<&Arc<SharedMessage>>,
    ) -> Option<Arc<Self>> {
        let input_bytes = message.body(encoding).len();
        let mut deltas = message.deltas()?.deltas.lock();
        let find = |base| deltas.iter().find(|delta| delta.is_for(encoding, base));
        if let Some(found) = find(base) {
            return Some(Arc::clone(found));
        }
        let has_room = deltas.len() < DELTAS_MAX && deltas.len() * input_bytes < INPUT_BYTES_MAX;
        if !has_room && let Some(found) = find(None) {
            return Some(Arc::clone(found));
        }
        let delta = Arc::new(Self {
            encoding,
            base: base.filter(|_| has_room).map(Arc::downgrade),
            body: SharedWork::default(),
        });
        deltas.push(Arc::clone(&delta));
        charge(message, DELTA_BYTES);
        Some(delta)
    }

    fn is_for(&self, encoding: Encoding, base: Option<&Arc<SharedMessage>>) -> bool {
        self.encoding == encoding && self.base.as_ref().map(Weak::as_ptr) == base.map(Arc::as_ptr)
    }

    /// Returns the body, `None` if the value is sent whole, or `Pending` until the task has run.
    pub fn body(&self) -> Poll<Option<&DeltaBody>> {
        self.body.get()
    }

    /// Wakes `waker` when the task has run, which may be now.
    pub fn wake_when_finished(&self, waker: &Waker) {
        self.body.wake_when_finished(waker);
    }

    /// Returns the task, unless a writer has taken it on already. The caller must hold the base.
    pub fn claim(self: &Arc<Self>, message: &Arc<SharedMessage>) -> Option<DeltaTask> {
        self.body.claim().then(|| DeltaTask {
            message: Arc::clone(message),
            base: self.base.as_ref().and_then(Weak::upgrade),
            delta: Arc::clone(self),
        })
    }
}

/// The task of computing one delta. If it is dropped without having run, the value is sent whole.
#[derive(Debug)]
pub struct DeltaTask {
    message: Arc<SharedMessage>,
    base: Option<Arc<SharedMessage>>,
    delta: Arc<Delta>,
}

impl DeltaTask {
    /// Computes the delta, charges it to the memory budget, and wakes the writers that wait for it. See
    /// [`SharedBody::delta`](crate::wire::SharedBody::delta) for the argument.
    pub fn run(self, compress: impl FnOnce(&[u8], &[u8]) -> Option<Bytes>) {
        let encoding = self.delta.encoding;
        let base = self.base.as_ref().map(|base| base.body(encoding));
        if let Some(body) = self.message.body(encoding).delta(base, compress) {
            charge(&self.message, body.shared_bytes());
            self.delta.body.finish(Some(body));
        }
    }
}

impl Drop for DeltaTask {
    fn drop(&mut self) {
        self.delta.body.finish(None);
    }
}

/// Charges an allocation of `bytes` until `message` is dropped.
fn charge(message: &SharedMessage, bytes: usize) {
    if let Some(deltas) = message.deltas() {
        let bytes = allocation_bytes(bytes);
        deltas.memory_bytes.fetch_add(bytes, Relaxed);
        message.charge(bytes);
    }
}
