//! The values that a socket's client has kept, against which it gets deltas.
//!
//! The client has numbered *slots*. Each delta names one, and its value then replaces that slot's *base*. The gateway
//! gives each key a slot and mirrors them all, so these limits hold for the client's memory too.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Key;
use crate::log::Time;
use crate::session::SharedMessage;
use crate::wire::limits::{DELTA_BASES_BYTES_MAX, DELTA_SLOTS_MAX};

/// A key that has had no value for this long may lose its slot, in milliseconds. If a busy key could, more keys than slots
/// would all push each other out.
const IDLE_MS: u64 = 60_000;

#[derive(Debug)]
pub(super) struct Base {
    pub key: Key,
    pub message: Arc<SharedMessage>,
    /// The size of the message's body in the socket's encoding.
    pub bytes: usize,
    pub sent_at: Time,
}

#[derive(Debug, Default)]
pub(super) struct Bases {
    /// By slot.
    bases: Vec<Base>,
    slots: BTreeMap<Key, u8>,
    /// The sum of `Base::bytes`.
    bytes: usize,
    /// The slot that a key without one may take, if it is idle. Each value that is sent whole tries the next.
    candidate: usize,
}

impl Bases {
    /// Returns the slot for a value of `key` whose body has `bytes`, and its base if it has one. Returns `None` if there
    /// is no room, so that the value is sent whole.
    pub fn place(
        &self,
        key: &Key,
        bytes: usize,
        now: Time,
    ) -> Option<(u8, Option<&Arc<SharedMessage>>)> {
        let fits = |freed_bytes| self.bytes - freed_bytes + bytes <= DELTA_BASES_BYTES_MAX;
        if let Some(&slot) = self.slots.get(key) {
            let base = &self.bases[usize::from(slot)];
            return fits(base.bytes).then_some((slot, Some(&base.message)));
        }
        if self.bases.len() < DELTA_SLOTS_MAX && fits(0) {
            return Some((self.bases.len() as u8, None));
        }
        let other = self.bases.get(self.candidate)?;
        let is_idle = now >= other.sent_at.plus_ms(IDLE_MS);
        (is_idle && fits(other.bytes)).then_some((self.candidate as u8, None))
    }

    /// Notes that a value has found no slot.
    pub fn on_sent_whole(&mut self) {
        self.candidate = (self.candidate + 1) % self.bases.len().max(1);
    }

    /// Sets a slot from `place`, and returns what it had. Passing that back undoes the last call.
    pub fn replace(&mut self, slot: u8, base: Option<Base>) -> Option<Base> {
        let index = usize::from(slot);
        let old_key = self.bases.get(index).map(|old| &old.key);
        let new_key = base.as_ref().map(|new| &new.key);
        if old_key != new_key {
            if let Some(key) = old_key {
                self.slots.remove(key);
            }
            if let Some(key) = new_key {
                self.slots.insert(key.clone(), slot);
            }
        }
        self.bytes += base.as_ref().map_or(0, |new| new.bytes);
        let old = match (base, self.bases.get_mut(index)) {
            (Some(new), Some(old)) => Some(std::mem::replace(old, new)),
            (Some(new), None) => {
                self.bases.push(new);
                None
            }
            (None, _) => self.bases.pop(),
        };
        self.bytes -= old.as_ref().map_or(0, |old| old.bytes);
        old
    }

    pub fn messages(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        self.bases.iter().map(|base| &base.message)
    }

    /// Returns the approximate memory in bytes, without the messages. A B-tree's nodes are about half full.
    pub fn memory_bytes(&self) -> usize {
        self.bases.capacity() * size_of::<Base>() + 2 * self.slots.len() * size_of::<(Key, u8)>()
    }
}
