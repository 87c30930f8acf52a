//! Limits the rate of what a principal causes outside its own batches, also in an idle hub.

use std::collections::VecDeque;

use super::debtors::{Debtor, Debtors};
use super::{Turn, WORK};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{Timer, Timers};
use crate::log::Time;
use crate::session::{Bucket, Load, LoadShare, Principal, Rate};

/// The rate for `Caused::cost`.
pub const CAUSED_COST: Rate = Rate {
    per_second: 2 << 20,
    burst: 8 << 20,
};
/// The rate for `Caused::notifications`. A burst and nearly a minute at this rate fit into a watcher's default outbox.
pub const NOTIFICATIONS: Rate = Rate {
    per_second: 150,
    burst: 20_000,
};
/// A notification counts once more for every this many bytes.
const NOTIFICATION_BYTES: usize = 256;

/// A principal's renewals wait while those in flight will walk over this many messages and groups. A walk is charged only
/// once it is done, so all of a user's sessions could otherwise begin one at the same time.
const WALKS_IN_FLIGHT_MAX: usize = 4_096;
/// The time after which a renewal that waits for those tries again, in milliseconds.
const WALK_RETRY_MS: u64 = 25;

/// What a principal has caused outside its own batches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Caused {
    /// The bytes and deliveries of further records, and the bytes of responses that are sent again.
    pub cost: usize,
    /// The messages about it that go to other clients or to event handlers.
    pub notifications: usize,
}

impl Caused {
    /// Returns a cost without notifications.
    pub fn cost(cost: usize) -> Self {
        Self {
            cost,
            notifications: 0,
        }
    }

    /// Adds a notification of this size.
    pub fn add_notification(&mut self, bytes: usize) {
        self.notifications += 1 + bytes / NOTIFICATION_BYTES;
    }
}

#[derive(Debug, Default)]
struct RateDebtor {
    caused_cost: Bucket,
    notifications: Bucket,
    /// The work that has no batch to wait with: checking and applying the starts, renewals and ends of sessions.
    opening: Bucket,
    /// The sessions that wait for a rate, oldest first.
    over_rate: VecDeque<SessionKey>,
    /// Counts the sessions that have left `over_rate`, until their batches are resolved. Only then is it known what they
    /// have caused.
    admitted: Load,
    /// The messages and groups that its renewals in flight will walk over.
    walks: Load,
}

impl RateDebtor {
    /// Returns the time from which the principal is within its rates.
    fn ready_at(&self) -> Time {
        let notifications = self.notifications.ready_at(0, NOTIFICATIONS);
        notifications.max(self.caused_cost.ready_at(0, CAUSED_COST))
    }

    fn is_within_rates(&self, now: Time) -> bool {
        self.over_rate.is_empty() && self.admitted.get() == 0 && self.ready_at() <= now
    }
}

impl Debtor for RateDebtor {
    fn is_settled(&self, now: Time) -> bool {
        let buckets = [self.caused_cost, self.notifications, self.opening];
        let is_paid = buckets.iter().all(|bucket| bucket.full_at() <= now);
        is_paid && self.walks.get() == 0 && self.is_within_rates(now)
    }
}

/// The principals' rates, and the sessions that wait for them.
#[derive(Debug, Default)]
pub struct Rates {
    debtors: Debtors<RateDebtor>,
}

impl Rates {
    /// Returns true if the principal's joins and leaves must wait.
    #[inline]
    pub(super) fn is_exceeded_by(&self, now: Time, principal: Principal) -> bool {
        let debtor = self.debtors.get(principal);
        debtor.is_some_and(|debtor| !debtor.is_within_rates(now))
    }

    /// Lets a session wait until `pop_over_rate` returns it.
    pub(super) fn push_over_rate(
        &mut self,
        now: Time,
        timers: &mut Timers,
        key: SessionKey,
        principal: Principal,
    ) {
        let debtor = self.debtors.get_or_insert(now, principal);
        if debtor.over_rate.is_empty() {
            timers.set(debtor.ready_at().max(now), Timer::Debt(principal));
        }
        debtor.over_rate.push_back(key);
    }

    /// Handles the principal's timer. Returns how many of its sessions may leave `over_rate` now: none until the last ones
    /// are resolved and paid for, and then one, and another for each second of allowance that it has left.
    pub fn on_timer(&mut self, now: Time, timers: &mut Timers, principal: Principal) -> usize {
        let debtor = self.debtors.get_or_insert(now, principal);
        if debtor.over_rate.is_empty() {
            return 0;
        }
        let ready_at = debtor.ready_at();
        if ready_at > now {
            timers.set(ready_at, Timer::Debt(principal));
            return 0;
        }
        let interval_ms = 1_000 / NOTIFICATIONS.per_second;
        timers.set(now.plus_ms(interval_ms), Timer::Debt(principal));
        if debtor.admitted.get() > 0 {
            return 0;
        }
        let burst_seconds = NOTIFICATIONS.burst / NOTIFICATIONS.per_second;
        let spare_seconds = (now.0 - ready_at.0) / 1_000;
        1 + spare_seconds.min(burst_seconds) as usize
    }

    /// Ends the wait of the principal's session that has waited longest for a rate.
    pub fn pop_over_rate(&mut self, now: Time, principal: Principal) -> Option<Turn> {
        let debtor = self.debtors.get_or_insert(now, principal);
        Some(Turn {
            key: debtor.over_rate.pop_front()?,
            place: None,
            rate_share: Some(debtor.admitted.add(1)),
        })
    }

    /// Returns the time for which a new session of the principal must wait, in milliseconds, if it must.
    pub fn opening_delay_ms(&self, now: Time, principal: Principal) -> Option<u64> {
        let debtor = self.debtors.get(principal)?;
        let ready_at = debtor.ready_at().max(debtor.opening.ready_at(0, WORK));
        (ready_at > now).then(|| ready_at.0 - now.0)
    }

    /// Like `opening_delay_ms`, for a renewal.
    pub fn renewal_delay_ms(&self, now: Time, principal: Principal) -> Option<u64> {
        let is_walking = self.debtors.get(principal)?.walks.get() >= WALKS_IN_FLIGHT_MAX;
        let delay_ms = self.opening_delay_ms(now, principal);
        delay_ms.or(is_walking.then_some(WALK_RETRY_MS))
    }

    /// Notes that a renewal will walk over `len` messages and groups. Keep the share until its record is resolved.
    pub fn add_walk(&mut self, now: Time, principal: Principal, len: usize) -> LoadShare {
        self.debtors.get_or_insert(now, principal).walks.add(len)
    }

    /// Charges work that has no batch to wait with. The principal's next new session or renewal waits instead.
    pub fn charge_opening(&mut self, now: Time, principal: Principal, cost: usize) {
        if cost > 0 {
            let debtor = self.debtors.get_or_insert(now, principal);
            debtor.opening.take(now, cost as u64, WORK);
        }
    }

    /// Returns the time from which the principal may cause further cost. It may be in the past.
    pub fn caused_ready_at(&self, principal: Principal) -> Time {
        let debtor = self.debtors.get(principal);
        debtor.map_or(Time(0), |debtor| {
            debtor.caused_cost.ready_at(0, CAUSED_COST)
        })
    }

    /// Charges what the principal has caused.
    pub fn charge_caused(&mut self, now: Time, principal: Principal, caused: Caused) {
        if caused == Caused::default() {
            return;
        }
        let debtor = self.debtors.get_or_insert(now, principal);
        debtor
            .caused_cost
            .take(now, caused.cost as u64, CAUSED_COST);
        debtor
            .notifications
            .take(now, caused.notifications as u64, NOTIFICATIONS);
    }

    #[cfg(test)]
    pub(super) fn debtor_count(&self) -> usize {
        self.debtors.len()
    }
}
