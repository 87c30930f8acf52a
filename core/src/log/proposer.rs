//! Generates keys and timestamps for the records that a hub proposes, that is, submits for appending. A key
//! consists of the boot and a counter, and lets the fold ignore a second copy of a record (R8).

use super::{AckKey, AppendKey, BootId, CounterSet, Key, Offset, Time};

/// Generates unique keys for a hub's records, and timestamps that never decrease.
#[derive(Debug)]
pub struct Proposer {
    boot: BootId,
    next_counter: u64,
    /// The key counters of unresolved records: those that have not been read back from the log, and whose
    /// append has not definitely failed.
    unresolved: CounterSet,
    last_time: Time,
    emptied_at: Option<Offset>,
}

impl Proposer {
    /// Creates a hub's proposer. Counters start at 1, because 0 is reserved for the boot's first record.
    pub fn new(boot: BootId) -> Self {
        Self {
            boot,
            next_counter: 1,
            unresolved: CounterSet::default(),
            last_time: Time(0),
            emptied_at: None,
        }
    }

    /// Returns the key of the record that starts a boot.
    pub fn first_key(boot: BootId) -> Key {
        Key {
            append: AppendKey {
                boot,
                counter: 0,
                resolved_below: 0,
            },
            ack: None,
            request: None,
            term: None,
            emptied_at: None,
        }
    }

    /// Returns the proposer's boot.
    pub fn boot(&self) -> BootId {
        self.boot
    }

    /// Returns the key and timestamp for a new record. The timestamp is `now`, or `last_time` if that is
    /// later. `ack` identifies the client request that the record executes, if that request has an ack id.
    ///
    /// The key's counter is unresolved until `resolve` is called. The key also carries the lowest unresolved
    /// counter, as `resolved_below`. The fold takes any later record with a lower counter for a duplicate,
    /// and so need not remember those counters.
    pub fn next_key(&mut self, now: Time, ack: Option<AckKey>) -> (Key, Time) {
        let counter = self.next_counter;
        self.next_counter += 1;
        self.unresolved.insert(counter);
        let resolved_below = self.resolved_below();
        self.advance_time(now);
        let append = AppendKey {
            boot: self.boot,
            counter,
            resolved_below,
        };
        (
            Key {
                append,
                ack,
                request: None,
                term: None,
                emptied_at: self.emptied_at,
            },
            self.last_time,
        )
    }

    /// Returns the lowest counter that is unresolved or unused.
    #[inline]
    pub fn resolved_below(&self) -> u64 {
        self.unresolved.iter().next().unwrap_or(self.next_counter)
    }

    /// Returns the counter of the key that `next_key` returns next.
    pub fn next_counter(&self) -> u64 {
        self.next_counter
    }

    /// Advances the proposer's time to at least `time`, which comes from the clock or from the log.
    pub fn advance_time(&mut self, time: Time) {
        self.last_time = self.last_time.max(time);
    }

    /// Sets [`Key::emptied_at`] for all further keys.
    pub fn set_emptied_at(&mut self, offset: Option<Offset>) {
        self.emptied_at = offset;
    }

    /// Returns the latest time that was passed to `next_key` or `advance_time`.
    pub fn last_time(&self) -> Time {
        self.last_time
    }

    /// Marks the record with this counter as resolved: it was read back from the log, or was definitely not
    /// stored.
    pub fn resolve(&mut self, counter: u64) {
        self.unresolved.remove(counter);
    }

    /// Returns true if the record with this counter, which `next_key` has returned, is resolved.
    pub fn is_resolved(&self, counter: u64) -> bool {
        !self.unresolved.contains(counter)
    }

    /// Returns true if `key` has this proposer's boot.
    pub fn is_own_key(&self, key: &AppendKey) -> bool {
        key.boot == self.boot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_carries_the_lowest_unresolved_counter() {
        let mut proposer = Proposer::new(BootId(7));
        let mut next = || proposer.next_key(Time(5), None).0.append;
        assert_eq!((next().counter, next().resolved_below), (1, 1));
        proposer.resolve(2);
        assert_eq!(proposer.next_key(Time(5), None).0.append.resolved_below, 1);
        proposer.resolve(1);
        assert_eq!(proposer.next_key(Time(5), None).0.append.resolved_below, 3);
    }

    #[test]
    fn timestamps_never_decrease_even_if_the_clock_does() {
        let mut proposer = Proposer::new(BootId(7));
        assert_eq!(proposer.next_key(Time(100), None).1, Time(100));
        assert_eq!(proposer.next_key(Time(40), None).1, Time(100));
        proposer.advance_time(Time(200));
        assert_eq!(proposer.next_key(Time(150), None).1, Time(200));
    }
}
