//! A set of append counters: the numbers that a hub gives to the records it proposes, as part of their keys
//! (R8).

use std::collections::VecDeque;

/// A sorted set of counters in a ring buffer. Counters are inserted and removed nearly in order, so this is
/// cheaper than a tree.
#[derive(Debug, Default)]
pub(crate) struct CounterSet(VecDeque<u64>);

impl CounterSet {
    /// Inserts a counter. Returns true if it is new.
    pub fn insert(&mut self, counter: u64) -> bool {
        if self.0.back().is_none_or(|last| *last < counter) {
            self.0.push_back(counter);
            return true;
        }
        let Err(index) = self.0.binary_search(&counter) else {
            return false;
        };
        self.0.insert(index, counter);
        true
    }

    pub fn remove(&mut self, counter: u64) {
        if self.0.front() == Some(&counter) {
            self.0.pop_front();
        } else if let Ok(index) = self.0.binary_search(&counter) {
            self.0.remove(index);
        }
    }

    pub fn contains(&self, counter: u64) -> bool {
        self.0.binary_search(&counter).is_ok()
    }

    pub fn remove_below(&mut self, limit: u64) {
        self.0
            .drain(..self.0.partition_point(|counter| *counter < limit));
    }

    /// Iterates in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().copied()
    }
}

impl FromIterator<u64> for CounterSet {
    fn from_iter<T: IntoIterator<Item = u64>>(counters: T) -> Self {
        let mut counters = Vec::from_iter(counters);
        counters.sort_unstable();
        counters.dedup();
        Self(counters.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn counter_set_behaves_like_a_btree_set(initial in vec(0..30_u64, 0..9), steps in vec((0..9, 0..30_u64), 0..99)) {
            let mut set = CounterSet::from_iter(initial.clone());
            let mut tree = BTreeSet::from_iter(initial);
            for (kind, counter) in steps {
                match kind {
                    0 => {
                        set.remove_below(counter);
                        tree.retain(|element| *element >= counter);
                    }
                    1..4 => {
                        set.remove(counter);
                        tree.remove(&counter);
                    }
                    _ => prop_assert_eq!(set.insert(counter), tree.insert(counter)),
                }
                prop_assert!(set.iter().eq(tree.iter().copied()));
            }
        }
    }
}
