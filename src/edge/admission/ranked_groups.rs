//! Groups items by key, such as an address or a principal, to find the key that has the most items. These
//! groups are unrelated to a hub's groups.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A set of items, each with a key `K` and a sequence number that is unique in the set. A lower number means
/// an older item. All operations take logarithmic time.
pub(super) struct RankedGroups<K, V> {
    /// The items, by key and sequence number.
    items: BTreeMap<(K, u64), V>,
    /// The number of items of each key.
    counts: BTreeMap<K, usize>,
    /// The keys, ordered by their number of items and then by the sequence number of their oldest item,
    /// reversed. So the last entry is the key with the most items and, in a tie, the one with the oldest
    /// item.
    ranking: BTreeMap<(usize, Reverse<u64>), K>,
}

impl<K, V> Default for RankedGroups<K, V> {
    fn default() -> Self {
        Self {
            items: BTreeMap::new(),
            counts: BTreeMap::new(),
            ranking: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Copy, V: Copy> RankedGroups<K, V> {
    pub(super) fn insert(&mut self, key: K, sequence: u64, item: V) {
        let count = self.unrank(key);
        let is_new = self.items.insert((key, sequence), item).is_none();
        self.rank(key, count + usize::from(is_new));
    }

    /// Removes an item. Does nothing if there is no such item.
    pub(super) fn remove(&mut self, key: K, sequence: u64) {
        if self.items.contains_key(&(key, sequence)) {
            let count = self.unrank(key);
            self.items.remove(&(key, sequence));
            self.rank(key, count - 1);
        }
    }

    /// Returns the number of items of all keys together.
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn count(&self, key: K) -> usize {
        self.counts.get(&key).copied().unwrap_or(0)
    }

    /// Returns the largest number of items that one key has, and that key's oldest item.
    pub(super) fn largest(&self) -> Option<(usize, V)> {
        let (&(count, Reverse(oldest)), &key) = self.ranking.last_key_value()?;
        Some((count, *self.items.get(&(key, oldest))?))
    }

    /// Returns the lowest sequence number among the items of `key`.
    fn oldest(&self, key: K) -> Option<u64> {
        self.items
            .range((key, 0)..=(key, u64::MAX))
            .next()
            .map(|((_, sequence), _)| *sequence)
    }

    /// Takes `key` out of the ranking before its items change, and returns their number.
    fn unrank(&mut self, key: K) -> usize {
        let count = self.counts.remove(&key).unwrap_or(0);
        if let Some(oldest) = self.oldest(key) {
            self.ranking.remove(&(count, Reverse(oldest)));
        }
        count
    }

    /// Puts `key` into the ranking with `count`, its new number of items. Does nothing if `key` has no items.
    fn rank(&mut self, key: K, count: usize) {
        if let Some(oldest) = self.oldest(key) {
            self.counts.insert(key, count);
            self.ranking.insert((count, Reverse(oldest)), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_key_comes_first_and_among_equals_the_oldest_item() {
        let mut groups = RankedGroups::default();
        for (sequence, key) in [(1, 'a'), (2, 'b'), (3, 'b'), (4, 'c')] {
            groups.insert(key, sequence, (key, sequence));
        }
        groups.remove('a', 2);
        let mut order = Vec::new();
        while let Some((count, (key, sequence))) = groups.largest() {
            assert_eq!(groups.count(key), count);
            groups.remove(key, sequence);
            order.push(sequence);
        }
        assert_eq!(order, [2, 1, 3, 4]);
        assert_eq!(
            (groups.len(), groups.counts.len(), groups.ranking.len()),
            (0, 0, 0)
        );
    }
}
