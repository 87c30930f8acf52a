//! Deduplicates appends, so that the second copy of a retried record is ignored (R8).

use std::collections::BTreeMap;

use crate::log::{AppliedAppends, BootId, BootKey, CounterSet};

/// The applied append counters of each boot and shard.
///
/// Memory is bounded by the appends in flight, because each key carries a counter below which all appends are
/// resolved.
#[derive(Debug, Default)]
pub struct Repeats {
    proposers: BTreeMap<(BootId, u16), Applied>,
}

#[derive(Debug, Default)]
struct Applied {
    settled_below: u64,
    counters: CounterSet,
}

impl Repeats {
    /// Returns the state in checkpoint form.
    pub fn to_checkpoint(&self) -> Vec<AppliedAppends> {
        let proposers = self.proposers.iter().map(|((boot, shard), applied)| AppliedAppends {
            boot: *boot,
            shard: *shard,
            settled_below: applied.settled_below,
            counters: applied.counters.iter().collect(),
        });
        proposers.collect()
    }

    /// Restores the state from a checkpoint.
    pub fn restore(stored: &[AppliedAppends]) -> Self {
        let proposers = stored.iter().map(|known| {
            let counters = known.counters.iter().copied().collect();
            ((known.boot, known.shard), Applied { settled_below: known.settled_below, counters })
        });
        Self { proposers: proposers.collect() }
    }

    /// Records a key. Returns false if it is a duplicate.
    pub fn insert(&mut self, key: &BootKey) -> bool {
        let applied = self.proposers.entry((key.boot, key.shard)).or_default();
        let is_late = key.counter < applied.settled_below;
        if is_late || !applied.counters.insert(key.counter) {
            return false;
        }
        if key.settled_below > applied.settled_below {
            applied.settled_below = key.settled_below;
            applied.counters.remove_below(key.settled_below);
        }
        true
    }

    /// Forgets a boot that is gone. Its late records are ignored anyway, because the boot is not live.
    pub fn forget(&mut self, boot: BootId) {
        self.proposers.retain(|(known, _), _| *known != boot);
    }

    /// Forgets all other boots. No record of theirs can still arrive.
    pub fn forget_all_but(&mut self, boot: BootId) {
        self.proposers.retain(|(known, _), _| *known == boot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(counter: u64, settled_below: u64) -> BootKey {
        BootKey { boot: BootId(1), shard: 0, counter, settled_below }
    }

    #[test]
    fn a_copy_is_recognised_at_once_and_long_after() {
        let mut repeats = Repeats::default();
        assert!(repeats.insert(&key(5, 1)));
        assert!(!repeats.insert(&key(5, 1)));
        assert!(repeats.insert(&key(9, 9)));
        assert!(!repeats.insert(&key(5, 1)));
        assert!(!repeats.insert(&key(8, 1)), "everything below the floor had its outcome");
    }

    #[test]
    fn shards_and_boots_count_for_themselves() {
        let mut repeats = Repeats::default();
        assert!(repeats.insert(&key(5, 1)));
        assert!(repeats.insert(&BootKey { shard: 1, ..key(5, 1) }));
        assert!(repeats.insert(&BootKey { boot: BootId(2), ..key(5, 1) }));
        repeats.forget_all_but(BootId(2));
        assert!(!repeats.insert(&BootKey { boot: BootId(2), ..key(5, 1) }));
        assert_eq!(repeats.proposers.len(), 1);
    }

    #[test]
    fn memory_is_bounded_by_what_is_in_flight() {
        let mut repeats = Repeats::default();
        for counter in 1..10_000 {
            assert!(repeats.insert(&key(counter, counter.saturating_sub(3).max(1))));
        }
        assert!(repeats.proposers.values().all(|applied| applied.counters.iter().count() <= 4));
    }
}
