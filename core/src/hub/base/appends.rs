//! Deduplicates appends, so that the second copy of a retried record is ignored (R8).

use std::collections::BTreeMap;

use crate::log::{AppendKey, AppliedAppends, BootId, CounterSet};

/// The applied append counters of each boot. A boot numbers the records that it appends with a counter, which
/// a retry keeps.
///
/// Few counters are stored, because each record also carries `resolved_below`: when the record was proposed,
/// its boot knew the outcome of all its appends with a lower counter. Any later record with such a counter is
/// a duplicate, so those counters need not be remembered one by one.
#[derive(Debug, Default)]
pub struct AppendDedup {
    proposers: BTreeMap<BootId, AppliedCounters>,
}

/// The counters of the records of one boot that the fold has seen.
#[derive(Debug, Default)]
struct AppliedCounters {
    /// All appends with a lower counter are resolved, so a record with such a counter is a duplicate.
    resolved_below: u64,
    /// The applied counters from `resolved_below` upwards.
    counters: CounterSet,
}

impl AppendDedup {
    /// Returns the state in checkpoint form.
    pub fn to_checkpoint(&self) -> Vec<AppliedAppends> {
        let proposers = self.proposers.iter().map(|(boot, applied)| AppliedAppends {
            boot: *boot,
            resolved_below: applied.resolved_below,
            counters: applied.counters.iter().collect(),
        });
        proposers.collect()
    }

    /// Restores the state from a checkpoint.
    pub fn restore(stored: &[AppliedAppends]) -> Self {
        let proposers = stored.iter().map(|entry| {
            let counters = entry.counters.iter().copied().collect();
            (
                entry.boot,
                AppliedCounters {
                    resolved_below: entry.resolved_below,
                    counters,
                },
            )
        });
        Self {
            proposers: proposers.collect(),
        }
    }

    /// Returns true if a record with this key would be a duplicate.
    pub fn contains(&self, key: &AppendKey) -> bool {
        let Some(applied) = self.proposers.get(&key.boot) else {
            return false;
        };
        key.counter < applied.resolved_below || applied.counters.contains(key.counter)
    }

    /// Remembers a key's counter, and forgets the counters that the key reports as resolved. Returns false,
    /// and does neither, if the key is a duplicate.
    pub fn insert(&mut self, key: &AppendKey) -> bool {
        let applied = self.proposers.entry(key.boot).or_default();
        let is_late = key.counter < applied.resolved_below;
        if is_late || !applied.counters.insert(key.counter) {
            return false;
        }
        if key.resolved_below > applied.resolved_below {
            applied.resolved_below = key.resolved_below;
            applied.counters.remove_below(key.resolved_below);
        }
        true
    }

    /// Forgets the boots for which `should_keep` returns false.
    pub fn retain_boots(&mut self, should_keep: impl Fn(BootId) -> bool) {
        self.proposers.retain(|boot, _| should_keep(*boot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(counter: u64, resolved_below: u64) -> AppendKey {
        AppendKey {
            boot: BootId(1),
            counter,
            resolved_below,
        }
    }

    #[test]
    fn a_duplicate_is_detected_immediately_and_much_later() {
        let mut dedup = AppendDedup::default();
        assert!(dedup.insert(&key(5, 1)));
        assert!(!dedup.insert(&key(5, 1)));
        assert!(dedup.insert(&key(9, 9)));
        assert!(!dedup.insert(&key(5, 1)));
        assert!(
            !dedup.insert(&key(8, 1)),
            "all counters below 9 are resolved"
        );
    }

    #[test]
    fn counters_are_tracked_per_boot() {
        let mut dedup = AppendDedup::default();
        assert!(dedup.insert(&key(5, 1)));
        assert!(dedup.insert(&AppendKey {
            boot: BootId(2),
            ..key(5, 1)
        }));
        dedup.retain_boots(|boot| boot == BootId(2));
        assert!(!dedup.insert(&AppendKey {
            boot: BootId(2),
            ..key(5, 1)
        }));
        assert_eq!(dedup.proposers.len(), 1);
    }

    #[test]
    fn memory_is_bounded_by_the_appends_in_flight() {
        let mut dedup = AppendDedup::default();
        for counter in 1..10_000 {
            assert!(dedup.insert(&key(counter, counter.saturating_sub(3).max(1))));
        }
        assert!(
            dedup
                .proposers
                .values()
                .all(|applied| applied.counters.iter().count() <= 4)
        );
    }
}
