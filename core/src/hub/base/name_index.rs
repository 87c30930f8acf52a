//! A hash index of names, for the lookups that each request makes.
//!
//! A search in a B-tree of strings follows a pointer for each comparison, so its cost grows with the hub. The index has no
//! way to list its entries. So nothing in the fold can depend on the hash, whose key differs among gateways.

use std::borrow::Borrow;
use std::fmt;
use std::hash::{BuildHasher, Hash};

use indexmap::IndexMap;
use siphasher::sip::SipHasher13;

/// An index with room for at most this many entries is never shrunk.
const CAPACITY_KEPT: usize = 64;

/// The secret key of a hub's hash indexes. Clients choose group names, and with a known key they could choose names
/// that collide. The default is all zeros, which is only for tests and for logs that are read offline.
#[derive(Clone, Copy, Default)]
pub struct HashKey(pub [u8; 16]);

impl fmt::Debug for HashKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashKey(..)")
    }
}

impl BuildHasher for HashKey {
    type Hasher = SipHasher13;

    fn build_hasher(&self) -> SipHasher13 {
        SipHasher13::new_with_key(&self.0)
    }
}

/// Finds a value by its name in amortised constant time.
#[derive(Debug)]
pub struct NameIndex<Name, Value> {
    // The hub waits while the map grows or shrinks. This map stores each entry's hash, which keeps that pause short.
    entries: IndexMap<Name, Value, HashKey>,
}

impl<Name: Hash + Eq, Value> NameIndex<Name, Value> {
    pub fn new(key: HashKey) -> Self {
        Self {
            entries: IndexMap::with_hasher(key),
        }
    }

    pub fn get<Q>(&self, name: &Q) -> Option<&Value>
    where
        Name: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        self.entries.get(name)
    }

    pub fn get_mut(&mut self, name: &Name) -> Option<&mut Value> {
        self.entries.get_mut(name)
    }

    pub fn insert(&mut self, name: Name, value: Value) {
        self.entries.insert(name, value);
    }

    /// Returns the value for `name`, after inserting the default if there is none.
    pub fn get_or_default(&mut self, name: Name) -> &mut Value
    where
        Value: Default,
    {
        self.entries.entry(name).or_default()
    }

    /// Removes an entry. Once most of the index is unused, it gives memory back, because unused capacity counts
    /// against no memory limit.
    pub fn remove(&mut self, name: &Name) {
        self.entries.swap_remove(name);
        let capacity = self.entries.capacity();
        if capacity > CAPACITY_KEPT && self.entries.len() < capacity / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_on_a_key_that_is_never_printed() {
        let first = HashKey([77; 16]);
        let second = HashKey([78; 16]);
        assert_ne!(first.hash_one("lobby"), second.hash_one("lobby"));
        assert!(!format!("{first:?}").contains("77"));
    }

    #[test]
    fn an_emptied_index_gives_its_memory_back_and_keeps_the_remaining_entries() {
        let mut index = NameIndex::new(HashKey([1; 16]));
        for number in 0..10_000 {
            index.insert(number.to_string(), number);
        }
        for number in 10..10_000 {
            index.remove(&number.to_string());
        }
        assert!(index.entries.capacity() <= CAPACITY_KEPT);
        for number in 0..10 {
            assert_eq!(index.get(&number.to_string()), Some(&number));
        }
        assert_eq!(index.get("10"), None);
    }
}
