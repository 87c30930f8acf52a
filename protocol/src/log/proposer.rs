//! Generates keys and timestamps for the records that one shard proposes in one boot.

use super::{AckKey, BootId, BootKey, CounterSet, Key, Time};

/// Generates unique record keys and timestamps that never decrease.
#[derive(Debug)]
pub struct Proposer {
    boot: BootId,
    shard: u16,
    next_counter: u64,
    /// The counters of unresolved appends.
    unsettled: CounterSet,
    last_time: Time,
}

impl Proposer {
    /// Creates a shard's proposer. Counters start at 1, because 0 is reserved for the boot's first record.
    pub fn new(boot: BootId, shard: u16) -> Self {
        Self { boot, shard, next_counter: 1, unsettled: CounterSet::default(), last_time: Time(0) }
    }

    /// Returns the key of the record that starts a boot.
    pub fn first_key(boot: BootId) -> Key {
        Key { boot: BootKey { boot, shard: 0, counter: 0, settled_below: 0 }, ack: None, request: None }
    }

    /// Returns the proposer's boot.
    pub fn boot(&self) -> BootId {
        self.boot
    }

    /// Returns the key and timestamp for a new record. Its counter is unresolved until `settle` is called.
    pub fn next(&mut self, now: Time, ack: Option<AckKey>) -> (Key, Time) {
        let counter = self.next_counter;
        self.next_counter += 1;
        self.unsettled.insert(counter);
        let settled_below = self.unsettled.iter().next().unwrap_or(counter);
        self.observe(now);
        let boot = BootKey { boot: self.boot, shard: self.shard, counter, settled_below };
        (Key { boot, ack, request: None }, self.last_time)
    }

    /// Advances the proposer's time to at least `time`, which comes from the clock or from the log.
    pub fn observe(&mut self, time: Time) {
        self.last_time = self.last_time.max(time);
    }

    /// Returns the latest time observed or used as a timestamp.
    pub fn last_time(&self) -> Time {
        self.last_time
    }

    /// Marks the append with this counter as resolved.
    pub fn settle(&mut self, counter: u64) {
        self.unsettled.remove(counter);
    }

    /// Returns true if `key` belongs to the record that starts this boot.
    pub fn made_first(&self, key: &BootKey) -> bool {
        key.boot == self.boot && key.counter == 0
    }

    /// Returns true if `key` has this proposer's boot and shard.
    pub fn made(&self, key: &BootKey) -> bool {
        key.boot == self.boot && key.shard == self.shard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_says_below_which_counter_all_outcomes_are_known() {
        let mut proposer = Proposer::new(BootId(7), 0);
        let mut next = || proposer.next(Time(5), None).0.boot;
        assert_eq!((next().counter, next().settled_below), (1, 1));
        proposer.settle(2);
        assert_eq!(proposer.next(Time(5), None).0.boot.settled_below, 1);
        proposer.settle(1);
        assert_eq!(proposer.next(Time(5), None).0.boot.settled_below, 3);
    }

    #[test]
    fn times_never_decrease_when_the_clock_does() {
        let mut proposer = Proposer::new(BootId(7), 0);
        assert_eq!(proposer.next(Time(100), None).1, Time(100));
        assert_eq!(proposer.next(Time(40), None).1, Time(100));
        proposer.observe(Time(200));
        assert_eq!(proposer.next(Time(150), None).1, Time(200));
    }
}
