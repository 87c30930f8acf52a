//! Remembers the gateway restarts that lie within the retained log. Subscriptions need two facts about a
//! restart.
//!
//! The first is its downtime, which does not count towards the age of a message.
//!
//! The second is whether it ended an epoch, as a start from a restored backup does. Workers recognise a
//! repeated delivery of a message by its idempotency key, which contains the epoch's prefix: its upper 64
//! bits. The key must stay the same after a restore, so it uses the epoch in which the message was published,
//! even if that epoch has ended.

use std::collections::BTreeMap;

use crate::log::{Downtime, Offset, Time};

/// The maximum number of entries in `Restarts::downtimes`. Beyond it, the oldest downtime is merged into the
/// second oldest. Messages that were published between those two then seem younger than they are, and so
/// expire later.
const DOWNTIMES_MAX: usize = 64;

/// The downtimes and the ended epochs since the log start. This is hub-wide state.
#[derive(Debug)]
pub struct Restarts {
    /// The prefix of each epoch that a restore has ended. The key is the offset of the next epoch's first
    /// record.
    pub(super) ended_epochs: BTreeMap<u64, u64>,
    /// The downtimes, oldest first.
    pub(super) downtimes: Vec<Downtime>,
}

impl Restarts {
    /// Notes that the epoch with this prefix has ended. `offset` is that of the next epoch's first record.
    pub fn end_epoch(&mut self, offset: Offset, epoch_prefix: u64) {
        self.ended_epochs.insert(offset.0, epoch_prefix);
    }

    /// Returns the prefix of the epoch in which the record at `offset` was appended, or `None` if that is the
    /// current epoch.
    pub fn ended_epoch_of(&self, offset: Offset) -> Option<u64> {
        self.ended_epochs
            .range(offset.0.saturating_add(1)..)
            .next()
            .map(|(_, prefix)| *prefix)
    }

    /// Notes a downtime. `offset` and `end` are the offset and the time of the first record after it.
    pub fn add_downtime(&mut self, offset: Offset, end: Time, duration_ms: u64) {
        self.downtimes.push(Downtime {
            offset: offset.0,
            end: end.0,
            duration_ms,
        });
        if self.downtimes.len() > DOWNTIMES_MAX {
            let oldest = self.downtimes.remove(0);
            self.downtimes[0].duration_ms = self.downtimes[0]
                .duration_ms
                .saturating_add(oldest.duration_ms);
        }
    }

    /// Returns the total downtime after `time`, in milliseconds.
    pub fn downtime_ms_since(&self, time: Time) -> u64 {
        let later = self
            .downtimes
            .iter()
            .rev()
            .take_while(|downtime| downtime.end > time.0);
        later.fold(0, |total, downtime| {
            total.saturating_add(downtime.duration_ms)
        })
    }

    /// Forgets the restarts at or before `start`, the new log start. They affect only records that are no
    /// longer retained.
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
        let mut restarts = Restarts {
            ended_epochs: BTreeMap::new(),
            downtimes: Vec::new(),
        };
        (1..=100).for_each(|number| restarts.add_downtime(Offset(number), Time(number * 10), 1));
        assert_eq!(restarts.downtimes.len(), DOWNTIMES_MAX);
        assert_eq!(
            [0, 15, 995, 1_000].map(|time| restarts.downtime_ms_since(Time(time))),
            [100, 100, 1, 0]
        );
        restarts.raise_start(99);
        assert_eq!(restarts.downtimes.len(), 1);
    }
}
