//! The values that a socket's client has kept, against which it gets deltas.
//!
//! The client has numbered *slots*. Each delta names one, and its value then replaces that slot's *base*. The gateway
//! gives each key a slot. It may forget a base at any time, and the key then starts again with a delta that has none.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Key;
use crate::log::Time;
use crate::session::SharedMessage;
use crate::wire::limits::{DELTA_BASES_BYTES_MAX, DELTA_SLOTS_MAX};

/// A base of this age gives way to other keys, in milliseconds. If a younger one did, more keys than slots would all push
/// each other out.
const IDLE_MS: u64 = 60_000;
/// The shortest time between two searches for such bases, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Base {
    pub slot: u8,
    pub message: Arc<SharedMessage>,
    /// The size of the message's body in the socket's encoding.
    pub bytes: usize,
    pub sent_at: Time,
}

#[derive(Debug, Default)]
pub(super) struct Bases {
    bases: BTreeMap<Key, Base>,
    /// The sum of `Base::bytes`.
    bytes: usize,
    next_sweep_at: Time,
}

impl Bases {
    /// Returns the slot for a value of `key` whose body has `bytes`, and its base if it has one. Returns `None` if there
    /// is no room, so that the value is sent whole.
    pub fn place(&self, key: &Key, bytes: usize) -> Option<(u8, Option<&Arc<SharedMessage>>)> {
        let base = self.bases.get(key);
        let freed_bytes = base.map_or(0, |base| base.bytes);
        if self.bytes - freed_bytes + bytes > DELTA_BASES_BYTES_MAX {
            return None;
        }
        match base {
            Some(base) => Some((base.slot, Some(&base.message))),
            None => Some((self.free_slot()?, None)),
        }
    }

    fn free_slot(&self) -> Option<u8> {
        if self.bases.len() == DELTA_SLOTS_MAX {
            return None;
        }
        let mut is_used = [false; DELTA_SLOTS_MAX];
        for base in self.bases.values() {
            is_used[usize::from(base.slot)] = true;
        }
        (0..=u8::MAX).find(|slot| !is_used[usize::from(*slot)])
    }

    /// Forgets the idle bases, because a value has found no room.
    pub fn make_room(&mut self, now: Time) {
        if now < self.next_sweep_at {
            return;
        }
        self.next_sweep_at = now.plus_ms(SWEEP_INTERVAL_MS);
        self.bases
            .retain(|_, base| now < base.sent_at.plus_ms(IDLE_MS));
        self.bytes = self.bases.values().map(|base| base.bytes).sum();
    }

    /// Sets or forgets the base of `key`, and returns the one before.
    pub fn replace(&mut self, key: &Key, base: Option<Base>) -> Option<Base> {
        self.bytes += base.as_ref().map_or(0, |new| new.bytes);
        let old = match base {
            Some(new) => self.bases.insert(key.clone(), new),
            None => self.bases.remove(key),
        };
        self.bytes -= old.as_ref().map_or(0, |old| old.bytes);
        old
    }

    pub fn messages(&self) -> impl Iterator<Item = &Arc<SharedMessage>> {
        self.bases.values().map(|base| &base.message)
    }

    /// Returns the approximate memory in bytes, without the messages. A B-tree's nodes are about half full.
    pub fn memory_bytes(&self) -> usize {
        2 * self.bases.len() * size_of::<(Key, Base)>()
    }
}
