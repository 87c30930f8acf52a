//! The most recently executed ack ids, each with a fingerprint: a hash of its request.
//!
//! Clients increment their ack ids, so nearly all ids arrive in ascending order. These go into a sorted ring
//! buffer, at 24 bytes each, and are found by binary search. An id that arrives out of order goes into a
//! second ring buffer, which is not sorted by id and is searched through a map.

use std::collections::{BTreeMap, VecDeque};

use crate::log::{AckKey, Fingerprint};
use crate::wire::AckId;

/// The approximate size of an out-of-order id's index entry, in bytes, assuming a B-tree that is two-thirds
/// full.
const INDEX_ENTRY_BYTES: usize = 24;

/// A fixed number of ids and their fingerprints. The oldest insertion is evicted first.
#[derive(Debug)]
pub struct Fingerprints {
    capacity: usize,
    /// The ids that arrived in ascending order.
    in_order: VecDeque<FingerprintEntry>,
    /// The ids that arrived out of order. Most sessions have none.
    out_of_order: Option<Box<OutOfOrder>>,
    /// The total number of insertions, which is also the insertion number of the next entry.
    insertion_count: u64,
}

/// The ids that arrived while `in_order` contained a larger id.
#[derive(Debug, Default)]
struct OutOfOrder {
    entries: VecDeque<FingerprintEntry>,
    /// Maps each id to the insertion number of its entry.
    index: BTreeMap<AckId, u64>,
}

#[derive(Debug, Clone, Copy)]
struct FingerprintEntry {
    ack_id: AckId,
    fingerprint: Fingerprint,
    /// The number of entries inserted before this one. It orders the entries of both buffers by age.
    insertion_number: u64,
}

impl Fingerprints {
    /// Creates a list for up to `capacity` ids that contains `keys`, given oldest first. The oldest gets the
    /// insertion number `first_number`.
    pub fn restore(capacity: usize, first_number: u64, keys: &[AckKey]) -> Self {
        let mut list = Self {
            capacity,
            in_order: VecDeque::new(),
            out_of_order: None,
            insertion_count: first_number,
        };
        for key in keys {
            list.insert(key.ack_id, key.fingerprint);
        }
        // A restore must use no more memory than the original list, which may have had no spare capacity (R9).
        list.in_order.shrink_to_fit();
        if let Some(out_of_order) = &mut list.out_of_order {
            out_of_order.entries.shrink_to_fit();
        }
        list
    }

    /// Returns the maximum number of ids.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let buffer_bytes = |entries: &VecDeque<FingerprintEntry>| {
            entries.capacity() * size_of::<FingerprintEntry>()
        };
        let out_of_order_bytes =
            self.out_of_order
                .as_deref()
                .map_or(0, |OutOfOrder { entries, .. }| {
                    size_of::<OutOfOrder>()
                        + buffer_bytes(entries)
                        + entries.len() * INDEX_ENTRY_BYTES
                });
        buffer_bytes(&self.in_order) + out_of_order_bytes
    }

    /// Iterates over the entries, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = AckKey> {
        let out_of_order = self
            .out_of_order
            .iter()
            .flat_map(|out_of_order| &out_of_order.entries);
        let mut in_order = self.in_order.iter().peekable();
        let mut out_of_order = out_of_order.peekable();
        std::iter::from_fn(move || {
            let is_out_of_order_next = match (in_order.peek(), out_of_order.peek()) {
                (Some(next), Some(out_of_order)) => {
                    out_of_order.insertion_number < next.insertion_number
                }
                (next, _) => next.is_none(),
            };
            let entry = if is_out_of_order_next {
                out_of_order.next()?
            } else {
                in_order.next()?
            };
            Some(AckKey {
                ack_id: entry.ack_id,
                fingerprint: entry.fingerprint,
            })
        })
    }

    /// Returns the fingerprint of the request that was executed with `ack_id`, if the list contains it.
    pub fn get(&self, ack_id: AckId) -> Option<Fingerprint> {
        self.find(ack_id).map(|entry| entry.fingerprint)
    }

    /// Returns true if the list contains `ack_id`.
    pub fn contains(&self, ack_id: AckId) -> bool {
        self.find(ack_id).is_some()
    }

    /// Returns the number of ids that were inserted before `ack_id`, if the list contains it.
    pub fn insertion_number(&self, ack_id: AckId) -> Option<u64> {
        let newest = self.in_order.back().filter(|entry| entry.ack_id == ack_id);
        Some(newest.or_else(|| self.find(ack_id))?.insertion_number)
    }

    /// Returns the insertion numbers of the ids in the list.
    pub fn insertion_numbers(&self) -> std::ops::Range<u64> {
        self.insertion_count - self.len() as u64..self.insertion_count
    }

    fn find(&self, ack_id: AckId) -> Option<&FingerprintEntry> {
        if self.in_order.back().is_none_or(|last| last.ack_id < ack_id)
            && self.out_of_order.is_none()
        {
            return None;
        }
        if let Ok(position) = self
            .in_order
            .binary_search_by_key(&ack_id, |entry| entry.ack_id)
        {
            return self.in_order.get(position);
        }
        let OutOfOrder { entries, index } = self.out_of_order.as_deref()?;
        let position =
            entries.binary_search_by_key(index.get(&ack_id)?, |entry| entry.insertion_number);
        entries.get(position.ok()?)
    }

    /// Remembers an executed request, and evicts the oldest one if the list is full. An id that is already
    /// known keeps its insertion number and fingerprint.
    pub fn insert(&mut self, ack_id: AckId, fingerprint: Fingerprint) {
        if self.capacity == 0 || self.contains(ack_id) {
            return;
        }
        if self.len() == self.capacity {
            self.pop_oldest();
        }
        self.push(ack_id, fingerprint);
    }

    /// Adds an id that is not in the list, which must not be full.
    pub(super) fn push(&mut self, ack_id: AckId, fingerprint: Fingerprint) {
        let entry = FingerprintEntry {
            ack_id,
            fingerprint,
            insertion_number: self.insertion_count,
        };
        self.insertion_count += 1;
        let is_out_of_order = self
            .in_order
            .back()
            .is_some_and(|last| last.ack_id > ack_id);
        let free_slots = self.capacity - self.len();
        let ring = if is_out_of_order {
            let out_of_order = self.out_of_order.get_or_insert_default();
            out_of_order.index.insert(ack_id, entry.insertion_number);
            &mut out_of_order.entries
        } else {
            &mut self.in_order
        };
        if ring.len() == ring.capacity() {
            ring.reserve_exact(spare_entries(ring.len()).max(4).min(free_slots));
        }
        ring.push_back(entry);
    }

    pub(super) fn len(&self) -> usize {
        self.in_order.len()
            + self
                .out_of_order
                .as_ref()
                .map_or(0, |out_of_order| out_of_order.entries.len())
    }

    /// Removes the oldest id, and returns it with its insertion number.
    pub(super) fn pop_oldest(&mut self) -> Option<(AckId, u64)> {
        let first_out_of_order = self
            .out_of_order
            .as_ref()
            .and_then(|out_of_order| out_of_order.entries.front());
        let is_out_of_order = match (self.in_order.front(), first_out_of_order) {
            (Some(first), Some(out_of_order)) => {
                out_of_order.insertion_number < first.insertion_number
            }
            (first, _) => first.is_none(),
        };
        if !is_out_of_order {
            let oldest = self.in_order.pop_front()?;
            return Some((oldest.ack_id, oldest.insertion_number));
        }
        let out_of_order = self.out_of_order.as_mut()?;
        let oldest = out_of_order.entries.pop_front()?;
        out_of_order.index.remove(&oldest.ack_id);
        if out_of_order.entries.is_empty() {
            self.out_of_order = None;
        }
        Some((oldest.ack_id, oldest.insertion_number))
    }

    /// Frees the memory of removed entries.
    pub(super) fn shrink(&mut self) {
        let shrink = |ring: &mut VecDeque<FingerprintEntry>| {
            ring.shrink_to(ring.len() + spare_entries(ring.len()))
        };
        shrink(&mut self.in_order);
        if let Some(out_of_order) = &mut self.out_of_order {
            shrink(&mut out_of_order.entries);
        }
    }
}

/// Returns the room to leave in a buffer that has an entry for each of `len` recent requests. Doubling would waste as
/// much memory as a busy session needs.
pub fn spare_entries(len: usize) -> usize {
    len / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(variant: u64) -> Fingerprint {
        Fingerprint::from_stored(variant)
    }

    #[test]
    fn ascending_ids_take_24_bytes_each() {
        let mut list = Fingerprints::restore(10_000, 0, &[]);
        (1..=30_000).for_each(|id| list.insert(id, fingerprint(0)));
        assert_eq!(list.memory_bytes(), 240_000);
        assert!(list.contains(20_001) && !list.contains(20_000));
    }

    #[test]
    fn a_restored_list_is_no_larger_than_one_that_has_shrunk_and_filled_up() {
        let mut list = Fingerprints::restore(1_000, 0, &[]);
        (1..=1_000).for_each(|id| list.insert(id, fingerprint(0)));
        while list.len() > 100 {
            list.pop_oldest();
        }
        list.shrink();
        for id in 1_001..1_200 {
            list.insert(id, fingerprint(0));
            let restored = Fingerprints::restore(1_000, 0, &Vec::from_iter(list.iter()));
            assert!(restored.memory_bytes() <= list.memory_bytes());
        }
    }

    #[test]
    fn out_of_order_ids_leak_no_memory() {
        let mut list = Fingerprints::restore(100, 0, &[]);
        (0..10_000u64)
            .for_each(|n| list.insert(n.wrapping_mul(0x9E37_79B9_7F4A_7C15), fingerprint(0)));
        let out_of_order = list.out_of_order.as_ref().unwrap();
        assert_eq!(
            (list.iter().count(), out_of_order.index.len()),
            (100, out_of_order.entries.len())
        );
        let out_of_order_bytes = size_of::<OutOfOrder>() + 100 * INDEX_ENTRY_BYTES;
        assert!(
            list.memory_bytes() <= 100 * 2 * size_of::<FingerprintEntry>() + out_of_order_bytes
        );
        (1..=100).for_each(|id| list.insert(u64::MAX - 100 + id, fingerprint(0)));
        assert!(list.out_of_order.is_none(), "its last id is forgotten");
    }
}
