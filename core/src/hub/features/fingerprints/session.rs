//! The ages of a session's fingerprints, on the gateway that holds it.

use std::collections::VecDeque;
use std::ops::Range;

use crate::log::Time;

/// The number of ticks after which a fingerprint expires. A busy session keeps one for up to a tick longer.
pub const TICKS: u64 = 8;

/// The ages of a session's fingerprints. An id is named by its insertion number in the ack window.
#[derive(Debug, Default)]
pub struct FingerprintAges {
    /// The length of the rounds that have counted.
    ticks: u64,
    /// Oldest first, at most one for each tick.
    cohorts: VecDeque<Cohort>,
    /// The expiry of the ids before this one has been reported, but may not be in the log yet.
    pub(super) reported: u64,
    /// The ids of earlier sockets that the client may still send again, if it keeps their order.
    pub(super) unrepeated: Range<u64>,
    pub(super) round: Round,
}

/// Ids whose fingerprints expire together.
#[derive(Debug, Clone, Copy)]
struct Cohort {
    /// The first id that is newer than these.
    end: u64,
    /// The value of `FingerprintAges::ticks` at which they expire.
    expires_at: u64,
}

#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) ticks: u64,
    pub(super) began_at: Time,
    /// The time of the next ping. `None` while the session is away.
    pub(super) timer: Option<Time>,
    /// True if the client has repeated a request of an earlier socket during the round. More may follow.
    pub(super) has_repeat: bool,
}

impl FingerprintAges {
    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.cohorts.capacity() * size_of::<Cohort>()
    }

    /// Returns the length of the next round, in ticks. `end` is the first id that has not been executed.
    ///
    /// A busy session's round takes one tick. Any other has little to gain, so it gets a ping only when a cohort expires.
    pub(super) fn plan_round(&mut self, end: u64, is_busy: bool) -> u64 {
        if is_busy || self.cohorts.is_empty() {
            self.add_cohort(end);
        }
        match self.cohorts.front() {
            Some(oldest) if !is_busy => oldest.expires_at - self.ticks,
            Some(_) | None => 1,
        }
    }

    /// Lets the ids before `end` age from now on, unless they do already.
    fn add_cohort(&mut self, end: u64) {
        let expires_at = self.ticks + TICKS;
        match self.cohorts.back_mut() {
            Some(newest) if newest.end == end => {}
            Some(newest) if newest.expires_at == expires_at => newest.end = end,
            Some(_) | None => self.cohorts.push_back(Cohort { end, expires_at }),
        }
    }

    /// Counts the current round. Returns the end of the ids that have expired with it, or 0.
    pub(super) fn count_round(&mut self) -> u64 {
        self.ticks += self.round.ticks;
        let mut end = 0;
        while let Some(oldest) = self.cohorts.front()
            && oldest.expires_at <= self.ticks
        {
            end = oldest.end;
            self.cohorts.pop_front();
        }
        end
    }
}
