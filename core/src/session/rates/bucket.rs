//! The token bucket that all rates use.

use crate::log::Time;

pub(super) const NS_PER_MS: u64 = 1_000_000;
const NS_PER_SECOND: u64 = 1_000 * NS_PER_MS;

/// The parameters of a [`Bucket`].
#[derive(Debug, Clone, Copy)]
pub struct Rate {
    /// The tokens that the bucket gains in a second. It must not be 0.
    pub per_second: u64,
    /// The tokens that a full bucket has.
    pub burst: u64,
}

impl Rate {
    /// Returns the time in which a bucket gains `amount` tokens, in nanoseconds.
    pub(super) fn duration_ns(self, amount: u64) -> u64 {
        amount.saturating_mul(NS_PER_SECOND) / self.per_second
    }
}

/// A token bucket that may be overdrawn. It is stored as the time at which it will be full again, so that it needs no
/// periodic refill. The default is full.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bucket {
    pub(super) full_at_ns: u64,
}

impl Bucket {
    /// Takes `amount` tokens, even if the bucket has fewer.
    pub fn take(&mut self, now: Time, amount: u64, rate: Rate) {
        let start_ns = self.full_at_ns.max(now.0.saturating_mul(NS_PER_MS));
        self.full_at_ns = start_ns.saturating_add(rate.duration_ns(amount));
    }

    /// Returns the time from which the bucket has `amount` tokens, or is full. With 0, that is when it is no longer
    /// overdrawn. The time may be in the past.
    pub fn ready_at(self, amount: u64, rate: Rate) -> Time {
        let spare_ns = rate.duration_ns(rate.burst.saturating_sub(amount));
        Time(self.full_at_ns.saturating_sub(spare_ns).div_ceil(NS_PER_MS))
    }

    /// Returns the time at which the bucket is full again.
    pub fn full_at(self) -> Time {
        Time(self.full_at_ns.div_ceil(NS_PER_MS))
    }

    /// Returns the tokens that the bucket lacks to be full.
    pub fn deficit(self, now: Time, rate: Rate) -> u64 {
        let ms = self
            .full_at_ns
            .saturating_sub(now.0.saturating_mul(NS_PER_MS))
            / NS_PER_MS;
        ms.saturating_mul(rate.per_second) / 1_000
    }

    /// Forgives the tokens that the bucket would still lack at `time`.
    pub fn forgive_after(&mut self, time: Time) {
        self.full_at_ns = self.full_at_ns.min(time.0.saturating_mul(NS_PER_MS));
    }
}
