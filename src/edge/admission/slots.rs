//! The slots that can be evicted, by holder, such as an address or a principal.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use oncewire_core::session::Ranking;
use slotmap::DefaultKey;

/// Finds the oldest slot of the holder `H` that has the most in a scope `S`. Each slot has a unique sequence number,
/// and a lower one is older. All operations take logarithmic time.
pub(super) struct RankedSlots<S, H> {
    slots: BTreeMap<(H, S, u64), DefaultKey>,
    /// Each holder's number of slots. The key starts with the holder's oldest slot, which thereby decides a tie.
    /// Otherwise a flood from many holders with one slot each could evict every newcomer at once.
    ranking: Ranking<S, (Reverse<u64>, H)>,
}

impl<S, H> Default for RankedSlots<S, H> {
    fn default() -> Self {
        Self {
            slots: BTreeMap::new(),
            ranking: Ranking::default(),
        }
    }
}

impl<S: Ord + Copy + Default, H: Ord + Copy> RankedSlots<S, H> {
    pub(super) fn insert(&mut self, scope: S, holder: H, sequence: u64, slot: DefaultKey) {
        let count = self.unrank(scope, holder);
        self.slots.insert((holder, scope, sequence), slot);
        self.rank(scope, holder, count + 1);
    }

    /// Removes a slot. Does nothing if there is no such slot.
    pub(super) fn remove(&mut self, scope: S, holder: H, sequence: u64) {
        if self.slots.contains_key(&(holder, scope, sequence)) {
            let count = self.unrank(scope, holder);
            self.slots.remove(&(holder, scope, sequence));
            self.rank(scope, holder, count - 1);
        }
    }

    /// Returns the number of slots in all scopes.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn count(&self, scope: S, holder: H) -> usize {
        let key = self.ranking_key(scope, holder);
        key.map_or(0, |key| self.ranking.get(scope, key))
    }

    /// Returns the largest holder's number of slots, and its oldest slot.
    pub(super) fn largest(&self, scope: S) -> Option<(usize, DefaultKey)> {
        let ((Reverse(oldest), holder), count) = self.ranking.largest(scope)?;
        Some((count, *self.slots.get(&(holder, scope, oldest))?))
    }

    /// Returns a holder's oldest slot.
    pub(super) fn oldest(&self, scope: S, holder: H) -> Option<DefaultKey> {
        let (Reverse(oldest), _) = self.ranking_key(scope, holder)?;
        self.slots.get(&(holder, scope, oldest)).copied()
    }

    /// Returns the least scope in which a holder has slots. `S::default()` must be the least of all scopes.
    pub(super) fn first_scope(&self, holder: H) -> Option<S> {
        let (&(found, scope, _), _) = self.slots.range((holder, S::default(), 0)..).next()?;
        (found == holder).then_some(scope)
    }

    fn ranking_key(&self, scope: S, holder: H) -> Option<(Reverse<u64>, H)> {
        let own_slots = (holder, scope, 0)..=(holder, scope, u64::MAX);
        let (&(_, _, oldest), _) = self.slots.range(own_slots).next()?;
        Some((Reverse(oldest), holder))
    }

    /// Takes a holder out of the ranking before its slots change, and returns their number.
    fn unrank(&mut self, scope: S, holder: H) -> usize {
        let Some(key) = self.ranking_key(scope, holder) else {
            return 0;
        };
        let count = self.ranking.get(scope, key);
        self.ranking.update(scope, key, count, 0);
        count
    }

    fn rank(&mut self, scope: S, holder: H, count: usize) {
        if let Some(key) = self.ranking_key(scope, holder) {
            self.ranking.update(scope, key, 0, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use slotmap::SlotMap;

    use super::*;

    #[test]
    fn the_largest_holder_comes_first_and_among_equals_the_oldest_slot() {
        let mut entries = SlotMap::new();
        let mut slots = RankedSlots::default();
        for (sequence, holder) in [(1, 'a'), (2, 'b'), (3, 'b'), (4, 'c')] {
            slots.insert((), holder, sequence, entries.insert((holder, sequence)));
        }
        slots.remove((), 'a', 2);
        let mut order = Vec::new();
        while let Some((count, slot)) = slots.largest(()) {
            let (holder, sequence) = entries[slot];
            assert_eq!(slots.count((), holder), count);
            slots.remove((), holder, sequence);
            order.push(sequence);
        }
        assert_eq!(order, [2, 1, 3, 4]);
        assert_eq!((slots.len(), slots.ranking.iter().count()), (0, 0));
    }
}
