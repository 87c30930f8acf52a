//! Sums by key, with quick access to the largest.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The number of a sum's leading bits that decide its rank. Sums that differ by less than 1 % may thus tie.
/// In return, most small changes leave the order alone.
const RANK_BITS: u32 = 8;

/// Independent rankings, one for each scope `S`. Each holds a sum for each key `K`. Sums of zero are not
/// stored. The order depends only on the current sums, so the fold may use it.
#[derive(Debug)]
pub struct Ranking<S, K> {
    sums: BTreeMap<(S, K), usize>,
    /// Largest first. The key is `None` only in the bound of a search.
    order: BTreeSet<(S, Reverse<usize>, Option<Reverse<K>>)>,
}

impl<S, K> Default for Ranking<S, K> {
    fn default() -> Self {
        Self {
            sums: BTreeMap::new(),
            order: BTreeSet::new(),
        }
    }
}

impl<S: Copy + Ord, K: Clone + Ord> Ranking<S, K> {
    /// Returns the sum of `key`.
    pub fn get(&self, scope: S, key: K) -> usize {
        self.sums.get(&(scope, key)).copied().unwrap_or(0)
    }

    /// Iterates over all sums, sorted by scope and key.
    pub fn iter(&self) -> impl Iterator<Item = (&K, usize)> {
        self.sums.iter().map(|((_, key), sum)| (key, *sum))
    }

    /// Subtracts `from` from the sum of `key`, and adds `to`.
    pub fn update(&mut self, scope: S, key: K, from: usize, to: usize) {
        if from == to {
            return;
        }
        let mut entry = match self.sums.entry((scope, key)) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(0),
        };
        let before = *entry.get();
        let after = (before + to).saturating_sub(from);
        entry.insert(after);
        if rank(before) != rank(after) {
            let key = Some(Reverse(entry.key().1.clone()));
            self.order.remove(&(scope, rank(before), key.clone()));
            if after > 0 {
                self.order.insert((scope, rank(after), key));
            }
        }
        if after == 0 {
            entry.remove();
        }
    }

    /// Returns the key with the largest sum in `scope`, and that sum. The greatest key wins a tie.
    pub fn largest(&self, scope: S) -> Option<(K, usize)> {
        self.largest_first(scope).next()
    }

    /// Iterates over the keys of `scope` and their sums, from the largest sum down. The greatest key wins a tie.
    pub fn largest_first(&self, scope: S) -> impl Iterator<Item = (K, usize)> {
        let ranked = self.order.range((scope, Reverse(usize::MAX), None)..);
        ranked.map_while(move |(found, _, key)| {
            if *found != scope {
                return None;
            }
            let Reverse(key) = key.clone()?;
            Some((key.clone(), self.get(scope, key)))
        })
    }
}

fn rank(sum: usize) -> Reverse<usize> {
    let ignored_bits = (usize::BITS - sum.leading_zeros()).saturating_sub(RANK_BITS);
    Reverse(sum >> ignored_bits << ignored_bits)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_result_is_within_one_percent_of_the_largest_whatever_came_before(
            changes in vec((0u8..3, 0u8..6, prop_oneof![Just(0), 0usize..9, 5_000usize..5_200]), 0..60),
        ) {
            let mut ranking = Ranking::default();
            let mut sums = BTreeMap::new();
            for (scope, key, sum) in changes {
                let before = sums.insert((scope, key), sum).unwrap_or(0);
                ranking.update(scope, key, before, sum);
            }
            let mut restored = Ranking::default();
            for ((scope, key), sum) in &sums {
                restored.update(*scope, *key, 0, *sum);
            }
            prop_assert_eq!(format!("{ranking:?}"), format!("{restored:?}"));
            for scope in 0..3 {
                let in_scope = sums.range((scope, 0)..(scope + 1, 0));
                let expected = in_scope.map(|(_, sum)| *sum).max().unwrap_or(0);
                let found = ranking.largest(scope).map_or(0, |(_, sum)| sum);
                prop_assert!((expected - expected / 100..=expected).contains(&found));
            }
        }
    }
}
