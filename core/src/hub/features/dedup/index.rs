//! A hash index over a queue, for finding a request or a message id among those that a hub remembers.
//!
//! Entries are added at the back and removed from the front, and each bucket is a list from its newest entry
//! to its oldest. A removal therefore needs no lookup: a list simply ends at the first entry that has left
//! the queue. A lookup touches two or three cache lines, far fewer than in a B-tree of 100,000 ids.

use std::collections::VecDeque;

/// Finds the positions in a queue at which a key may be. The caller keeps the queue, and calls `push` and
/// `pop` whenever it adds or removes an element, so that the index has one entry for each element.
#[derive(Debug, Default)]
pub struct QueueIndex {
    /// Selects the hash function. Clients must not know it, or they could fill one bucket on purpose.
    seed: u64,
    /// For each bucket, the number of its newest entry. An empty bucket has a number that is not in the
    /// queue. Entries are numbered in order, and the numbers wrap around.
    buckets: Vec<u32>,
    /// The entries, oldest first.
    entries: VecDeque<IndexEntry>,
    /// The number of the oldest entry.
    first: u32,
}

#[derive(Debug, Clone, Copy)]
struct IndexEntry {
    hash: u32,
    /// The number of the next older entry in the same bucket. If there is none, this is not the number of any
    /// older entry that is still in the queue, which is how `candidates` recognises the end of the list.
    older: u32,
}

impl QueueIndex {
    /// Creates an empty index. `seed` affects only the speed of lookups.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }

    /// Returns the positions, counted from the front, of all entries with this key, newest first. Rarely,
    /// positions of other keys are among them.
    pub fn candidates(&self, key: u64) -> impl Iterator<Item = usize> {
        let hash = self.hash(key);
        let mut next = self.buckets.get(self.bucket(hash)).copied();
        let mut end = self.entries.len();
        std::iter::from_fn(move || {
            loop {
                // Each entry of a list must be nearer to the front of the queue than the one before. A link
                // that breaks this rule points to a removed entry, so the list ends there. This also works
                // after the entry numbers have wrapped around.
                let position = next?.wrapping_sub(self.first) as usize;
                if position >= end {
                    return None;
                }
                end = position;
                let entry = self.entries.get(end)?;
                next = Some(entry.older);
                if entry.hash == hash {
                    return Some(end);
                }
            }
        })
    }

    /// Adds a key to the back of the queue.
    pub fn push(&mut self, key: u64) {
        if self.entries.len() == self.buckets.len() {
            self.resize((2 * self.buckets.len()).max(1));
        }
        self.link(self.hash(key));
    }

    /// Removes the oldest entry.
    pub fn pop(&mut self) {
        self.entries.pop_front();
        self.first = self.first.wrapping_add(1);
        if self.entries.len() < self.buckets.len() / 8 {
            self.resize(2 * self.entries.len());
        }
    }

    /// Rebuilds the index with space for `capacity` entries.
    #[cold]
    fn resize(&mut self, capacity: usize) {
        self.buckets = vec![self.first.wrapping_sub(1); capacity];
        for entry in std::mem::replace(&mut self.entries, VecDeque::with_capacity(capacity)) {
            self.link(entry.hash);
        }
    }

    /// Adds an entry to the back of the queue, and makes it the newest of its bucket.
    fn link(&mut self, hash: u32) {
        let bucket = self.bucket(hash);
        let number = self.first.wrapping_add(self.entries.len() as u32);
        let older = std::mem::replace(&mut self.buckets[bucket], number);
        self.entries.push_back(IndexEntry { hash, older });
    }

    /// Hashes a key with the multiply-shift method, which needs an odd factor.
    fn hash(&self, key: u64) -> u32 {
        (key.wrapping_mul(self.seed | 1) >> 32) as u32
    }

    fn bucket(&self, hash: u32) -> usize {
        ((u64::from(hash) * self.buckets.len() as u64) >> 32) as usize
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_index_finds_what_a_search_finds_also_when_its_numbers_wrap_around(
            seed: u64,
            steps in proptest::collection::vec((proptest::collection::vec(0u64..60, 0..99), 0..150), 0..8),
        ) {
            let mut index = QueueIndex { first: u32::MAX - 50, ..QueueIndex::new(seed) };
            let mut queue = VecDeque::new();
            for (keys, pops) in steps {
                keys.iter().for_each(|key| index.push(*key));
                queue.extend(keys);
                (0..pops).map_while(|_| queue.pop_front()).for_each(|_| index.pop());
                prop_assert!(index.buckets.len() < 8 * (queue.len() + 1));
                for key in 0..60 {
                    let has_key = |position: &usize| queue[*position] == key;
                    let expected = (0..queue.len()).rev().filter(has_key);
                    prop_assert!(index.candidates(key).filter(has_key).eq(expected));
                }
            }
        }
    }
}
