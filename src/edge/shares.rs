//! Items grouped by their owner, so that the owner with the most items can be made to give one up.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A set of items, each with an owner `K` and a sequence number that is unique in the set. All operations are logarithmic.
pub(super) struct Shares<K, V> {
    items: BTreeMap<(K, u64), V>,
    counts: BTreeMap<K, usize>,
    /// The owners by their number of items. Among equals, the one with the oldest item comes last.
    ranking: BTreeMap<(usize, Reverse<u64>), K>,
}

impl<K, V> Default for Shares<K, V> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), counts: BTreeMap::new(), ranking: BTreeMap::new() }
    }
}

impl<K: Ord + Copy, V: Copy> Shares<K, V> {
    pub(super) fn insert(&mut self, owner: K, number: u64, item: V) {
        let count = self.unrank(owner);
        let is_new = self.items.insert((owner, number), item).is_none();
        self.rank(owner, count + usize::from(is_new));
    }

    /// Does nothing if there is no such item.
    pub(super) fn remove(&mut self, owner: K, number: u64) {
        if self.items.contains_key(&(owner, number)) {
            let count = self.unrank(owner);
            self.items.remove(&(owner, number));
            self.rank(owner, count - 1);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    pub(super) fn count(&self, owner: K) -> usize {
        self.counts.get(&owner).copied().unwrap_or(0)
    }

    /// The largest number of items that one owner has, and that owner's oldest item.
    pub(super) fn largest(&self) -> Option<(usize, V)> {
        let (&(count, Reverse(oldest)), &owner) = self.ranking.last_key_value()?;
        Some((count, *self.items.get(&(owner, oldest))?))
    }

    fn oldest(&self, owner: K) -> Option<u64> {
        self.items.range((owner, 0)..=(owner, u64::MAX)).next().map(|((_, number), _)| *number)
    }

    fn unrank(&mut self, owner: K) -> usize {
        let count = self.counts.remove(&owner).unwrap_or(0);
        if let Some(oldest) = self.oldest(owner) {
            self.ranking.remove(&(count, Reverse(oldest)));
        }
        count
    }

    fn rank(&mut self, owner: K, count: usize) {
        if let Some(oldest) = self.oldest(owner) {
            self.counts.insert(owner, count);
            self.ranking.insert((count, Reverse(oldest)), owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_owner_comes_first_and_among_equals_the_oldest_item() {
        let mut shares = Shares::default();
        for (number, owner) in [(1, 'a'), (2, 'b'), (3, 'b'), (4, 'c')] {
            shares.insert(owner, number, (owner, number));
        }
        shares.remove('a', 2);
        let mut order = Vec::new();
        while let Some((count, (owner, number))) = shares.largest() {
            assert_eq!(shares.count(owner), count);
            shares.remove(owner, number);
            order.push(number);
        }
        assert_eq!(order, [2, 1, 3, 4]);
        assert_eq!((shares.len(), shares.counts.len(), shares.ranking.len()), (0, 0, 0));
    }
}
