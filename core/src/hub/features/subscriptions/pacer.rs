//! Spreads a subscription's leases evenly, as its setting `deliveries_per_second` demands.
//!
//! Only the leader proposes leases, so it can count them alone, and the count is no part of the fold. A new leader
//! starts with nothing saved, because it does not know what the previous one has just used.

use crate::log::{DeliveryRate, Time};

/// The tokens that one lease costs. With this unit, a rate per second is also the number of tokens per millisecond.
const LEASE_TOKENS: f64 = 1_000.0;
/// A quiet time saves up the tokens of at most this many milliseconds, or those of one lease if that is more.
const SAVED_MS_MAX: f64 = 100.0;
/// The longest time until the pacer is asked again, in milliseconds. It keeps the deadline in range for any rate.
const WAIT_MS_MAX: u64 = 3_600_000;

/// A token bucket for the leases of one subscription. Unlike `session::Bucket`, it takes a fractional rate, and
/// starts empty.
#[derive(Debug, Default)]
pub struct Pacer {
    /// The setting at `refilled_at`.
    rate: Option<DeliveryRate>,
    tokens: f64,
    refilled_at: Time,
}

impl Pacer {
    /// Adds the tokens that the previous rate has earned until `now`, and continues with `rate`.
    pub fn refill(&mut self, now: Time, rate: Option<DeliveryRate>) {
        if let (Some(old), Some(new)) = (self.rate, rate) {
            let elapsed_ms = now.0.saturating_sub(self.refilled_at.0);
            let earned = elapsed_ms as f64 * old.per_second();
            let tokens_max = capacity(old).min(capacity(new));
            self.tokens = (self.tokens + earned).min(tokens_max);
        } else {
            self.tokens = 0.0;
        }
        self.rate = rate;
        self.refilled_at = now;
    }

    /// Returns the number of leases that may be given now.
    pub fn allowed_leases(&self) -> usize {
        match self.rate {
            Some(_) => (self.tokens / LEASE_TOKENS) as usize,
            None => usize::MAX,
        }
    }

    /// Returns the time at which to ask again, if no lease is allowed now.
    pub fn blocked_until(&self) -> Option<Time> {
        let rate = self.rate?;
        if self.allowed_leases() > 0 {
            return None;
        }
        let wait_ms = ((LEASE_TOKENS - self.tokens) / rate.per_second()).ceil() as u64;
        Some(self.refilled_at.plus_ms(wait_ms.clamp(1, WAIT_MS_MAX)))
    }

    /// Pays for the leases that a record has given, which may be fewer than it offered. That is early enough, because
    /// the leader plans a subscription's next record only after it has read back the previous one.
    pub fn on_leased(&mut self, count: usize) {
        self.tokens -= count as f64 * LEASE_TOKENS;
    }
}

fn capacity(rate: DeliveryRate) -> f64 {
    LEASE_TOKENS.max(SAVED_MS_MAX * rate.per_second())
}
