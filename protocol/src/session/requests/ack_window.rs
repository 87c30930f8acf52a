//! Remembers the ack ids that a session has executed, to detect duplicate requests. The window holds a
//! fixed number of the most recent ids. Each has a fingerprint, a hash of its request, which tells a retry
//! from a different request with the same id.
//!
//! Clients increment their ack ids, so nearly all ids arrive in ascending order. These go into a sorted ring
//! buffer, at 24 bytes each, and are found by binary search. An id that arrives out of order goes into a
//! second ring buffer, which is not sorted by id and is searched through a map.

use std::collections::{BTreeMap, VecDeque};

use crate::log::{AckKey, Fingerprint};
use crate::wire::AckId;

/// The result of looking up an ack id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckIdStatus {
    /// The id was never executed, or has been evicted from the window.
    New,
    /// The same request was executed with this id.
    Duplicate,
    /// A different request was executed with this id.
    Mismatch,
}

/// The approximate size of an out-of-order id's index entry, in bytes, assuming a B-tree that is two-thirds
/// full.
const INDEX_ENTRY_BYTES: usize = 24;

/// The most recently executed ack ids and their fingerprints. The oldest insertion is evicted first. Only
/// successful requests are included, so a failed request can be retried.
#[derive(Debug)]
pub struct AckWindow {
    capacity: usize,
    /// The ids that arrived in ascending order.
    in_order: VecDeque<Entry>,
    /// The ids that arrived out of order. Most sessions have none.
    out_of_order: Option<Box<OutOfOrder>>,
    /// The total number of insertions, which is also the insertion number of the next entry.
    insertion_count: u64,
}

/// The ids that arrived while `in_order` contained a larger id.
#[derive(Debug, Default)]
struct OutOfOrder {
    entries: VecDeque<Entry>,
    /// Maps each id to the insertion number of its entry.
    index: BTreeMap<AckId, u64>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    ack_id: AckId,
    fingerprint: Fingerprint,
    /// The number of entries inserted before this one. It orders the entries of both buffers by age.
    insertion_number: u64,
}

impl AckWindow {
    /// Creates an empty window for up to `capacity` ids.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            in_order: VecDeque::new(),
            out_of_order: None,
            insertion_count: 0,
        }
    }

    /// Creates a window that contains `keys`, given oldest first.
    pub fn restore(capacity: usize, keys: &[AckKey]) -> Self {
        let mut window = Self::new(capacity);
        for AckKey {
            ack_id,
            fingerprint,
        } in keys
        {
            window.insert(*ack_id, *fingerprint);
        }
        window
    }

    /// Returns the maximum number of ids in the window.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let buffer_bytes = |entries: &VecDeque<Entry>| entries.capacity() * size_of::<Entry>();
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

    /// Compares a request with the one that was executed with the same ack id, if any.
    pub fn lookup(&self, ack_id: AckId, fingerprint: Fingerprint) -> AckIdStatus {
        match self.find(ack_id) {
            None => AckIdStatus::New,
            Some(existing) if existing.fingerprint == fingerprint => AckIdStatus::Duplicate,
            Some(_) => AckIdStatus::Mismatch,
        }
    }

    /// Returns true if the window contains `ack_id`.
    pub fn contains(&self, ack_id: AckId) -> bool {
        self.find(ack_id).is_some()
    }

    /// Returns the number of ids that were inserted before `ack_id`, if the window contains it.
    pub fn insertion_number(&self, ack_id: AckId) -> Option<u64> {
        let newest = self.in_order.back().filter(|entry| entry.ack_id == ack_id);
        Some(newest.or_else(|| self.find(ack_id))?.insertion_number)
    }

    /// Returns the insertion numbers of the ids in the window.
    pub fn insertion_numbers(&self) -> std::ops::Range<u64> {
        self.insertion_count - self.len() as u64..self.insertion_count
    }

    fn find(&self, ack_id: AckId) -> Option<&Entry> {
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

    /// Remembers an executed request, and evicts the oldest one if the window is full. An id that is already
    /// known keeps its insertion number and fingerprint.
    pub fn insert(&mut self, ack_id: AckId, fingerprint: Fingerprint) {
        if self.capacity == 0 || self.contains(ack_id) {
            return;
        }
        if self.len() == self.capacity {
            self.evict_oldest();
        }
        let entry = Entry {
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
            // Double the allocation, but do not exceed the window's capacity.
            ring.reserve_exact(ring.len().max(4).min(free_slots));
        }
        ring.push_back(entry);
    }

    fn len(&self) -> usize {
        self.in_order.len()
            + self
                .out_of_order
                .as_ref()
                .map_or(0, |out_of_order| out_of_order.entries.len())
    }

    fn evict_oldest(&mut self) {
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
            self.in_order.pop_front();
        } else if let Some(out_of_order) = &mut self.out_of_order
            && let Some(evicted) = out_of_order.entries.pop_front()
        {
            out_of_order.index.remove(&evicted.ack_id);
            if out_of_order.entries.is_empty() {
                self.out_of_order = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{GroupName, Upstream};
    use proptest::prelude::*;

    fn fingerprint(variant: u8) -> Fingerprint {
        let group = GroupName::new(&format!("g{variant}")).unwrap();
        Fingerprint::of(&Upstream::JoinGroup {
            group,
            ack_id: None,
            rewind: None,
            metadata: Default::default(),
        })
    }

    #[test]
    fn an_id_with_another_fingerprint_is_a_mismatch() {
        let mut window = AckWindow::new(4);
        window.insert(0, fingerprint(1));
        assert_eq!(window.lookup(0, fingerprint(1)), AckIdStatus::Duplicate);
        assert_eq!(window.lookup(0, fingerprint(2)), AckIdStatus::Mismatch);
        assert_eq!(window.lookup(u64::MAX, fingerprint(1)), AckIdStatus::New);
    }

    #[test]
    fn a_full_window_evicts_the_oldest_inserted_id() {
        let mut window = AckWindow::new(3);
        for id in [9, 1, 5] {
            window.insert(id, fingerprint(0));
        }
        window.insert(9, fingerprint(0));
        assert!(window.contains(9));
        window.insert(7, fingerprint(0));
        assert!(
            !window.contains(9),
            "inserting it again did not renew its place"
        );
        assert!(window.contains(1) && window.contains(5) && window.contains(7));
    }

    #[test]
    fn ascending_ids_take_24_bytes_each() {
        let mut window = AckWindow::new(10_000);
        (1..=30_000).for_each(|id| window.insert(id, fingerprint(0)));
        assert_eq!(window.memory_bytes(), 240_000);
        assert!(window.contains(20_001) && !window.contains(20_000));
    }

    #[test]
    fn out_of_order_ids_leak_no_memory() {
        let mut window = AckWindow::new(100);
        (0..10_000u64)
            .for_each(|n| window.insert(n.wrapping_mul(0x9E37_79B9_7F4A_7C15), fingerprint(0)));
        let out_of_order = window.out_of_order.as_ref().unwrap();
        assert_eq!(
            (window.iter().count(), out_of_order.index.len()),
            (100, out_of_order.entries.len())
        );
        let out_of_order_bytes = size_of::<OutOfOrder>() + 100 * INDEX_ENTRY_BYTES;
        assert!(window.memory_bytes() <= 100 * 2 * size_of::<Entry>() + out_of_order_bytes);
        (1..=100).for_each(|id| window.insert(u64::MAX - 100 + id, fingerprint(0)));
        assert!(window.out_of_order.is_none(), "its last id is forgotten");
    }

    proptest! {
        #[test]
        fn the_window_behaves_like_a_simple_list(ids in proptest::collection::vec((0u64..30, 0u8..3), 0..200)) {
            let mut window = AckWindow::new(8);
            let mut model: Vec<(u64, Fingerprint)> = Vec::new();
            for (id, variant) in ids {
                let expected = match model.iter().find(|(existing, _)| *existing == id) {
                    None => AckIdStatus::New,
                    Some((_, existing)) if *existing == fingerprint(variant) => AckIdStatus::Duplicate,
                    Some(_) => AckIdStatus::Mismatch,
                };
                prop_assert_eq!(window.lookup(id, fingerprint(variant)), expected);
                window.insert(id, fingerprint(variant));
                if expected == AckIdStatus::New {
                    model.push((id, fingerprint(variant)));
                    if model.len() > 8 {
                        model.remove(0);
                    }
                }
                let entries = |window: &AckWindow| -> Vec<AckKey> { window.iter().collect() };
                let keys: Vec<AckKey> =
                    model.iter().map(|&(ack_id, fingerprint)| AckKey { ack_id, fingerprint }).collect();
                prop_assert_eq!(entries(&window), &keys[..]);
                prop_assert_eq!(entries(&AckWindow::restore(8, &keys)), keys);
            }
        }
    }
}
