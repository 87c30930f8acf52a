//! The starts of the gateway that lie within the retained log. They determine the age of a subscription's
//! message, and the epoch in its idempotency key.

use std::collections::BTreeMap;

use crate::log::{Downtime, Offset, Time};

/// The maximum number of downtimes that are kept apart. Beyond it, the oldest is added to the next, so the
/// messages between the two are kept for longer.
const DOWNTIMES_MAX: usize = 64;

/// The downtimes and restores since the log start. This is hub-wide state.
#[derive(Debug)]
pub struct Restarts {
    /// The upper 64 bits of each epoch that a restore has ended, by the offset of the first record after it.
    pub(super) ended_epochs: BTreeMap<u64, u64>,
    /// The downtimes, oldest first.
    pub(super) downtimes: Vec<Downtime>,
}

impl Restarts {
    /// Notes that the epoch with this prefix ends before `offset`.
    pub fn end_epoch(&mut self, offset: Offset, epoch_prefix: u64) {
        self.ended_epochs.insert(offset.0, epoch_prefix);
    }

    /// Returns the prefix of the epoch in which the record at `offset` was appended, unless that is the current
    /// epoch.
    pub fn ended_epoch_of(&self, offset: Offset) -> Option<u64> {
        self.ended_epochs.range(offset.0.saturating_add(1)..).next().map(|(_, prefix)| *prefix)
    }

    /// Notes a downtime before the record at `offset`, whose time is `end`.
    pub fn add_downtime(&mut self, offset: Offset, end: Time, duration_ms: u64) {
        self.downtimes.push(Downtime { offset: offset.0, end: end.0, duration_ms });
        if self.downtimes.len() > DOWNTIMES_MAX {
            let oldest = self.downtimes.remove(0);
            self.downtimes[0].duration_ms = self.downtimes[0].duration_ms.saturating_add(oldest.duration_ms);
        }
    }

    /// Returns the total downtime after `time`, in milliseconds.
    pub fn downtime_ms_since(&self, time: Time) -> u64 {
        let later = self.downtimes.iter().rev().take_while(|downtime| downtime.end > time.0);
        later.fold(0, |total, downtime| total.saturating_add(downtime.duration_ms))
    }

    /// Forgets what concerns only the records before `start`.
    pub(super) fn raise_start(&mut self, start: u64) {
        self.ended_epochs.retain(|offset, _| *offset > start);
        self.downtimes.retain(|downtime| downtime.offset > start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_downtimes_at_the_limit_never_shortens_them() {
        let mut restarts = Restarts { ended_epochs: BTreeMap::new(), downtimes: Vec::new() };
        (1..=100).for_each(|number| restarts.add_downtime(Offset(number), Time(number * 10), 1));
        assert_eq!(restarts.downtimes.len(), DOWNTIMES_MAX);
        assert_eq!([0, 15, 995, 1_000].map(|time| restarts.downtime_ms_since(Time(time))), [100, 100, 1, 0]);
        restarts.raise_start(99);
        assert_eq!(restarts.downtimes.len(), 1);
    }
}
