//! Token buckets for the requests of a session and of a user.
//!
//! This module computes when a request is within the rate limits; `Throttle` holds the request until then.
//! Buckets are not stored in the log or in checkpoints, so the fold never depends on them (R5).
//!
//! A client that was offline sends its queued requests at once when it resumes. To allow that, a full bucket
//! keeps collecting tokens in a separate reserve, its savings or saved allowance. Only requests shortly
//! after a resume may spend them. These tokens went unused earlier, so spending them does not raise the
//! long-term rate. The time for which the client was offline is its outage.

use std::collections::{BTreeMap, BTreeSet};

use super::bucket::{Bucket, NS_PER_MS, Rate};
use crate::log::Time;
use crate::session::Request;
use crate::wire::{RequestKind, Upstream, UserId};

/// The memory limit for the buckets of a hub's users, in bytes. Above it, the buckets that would refill
/// soonest are dropped.
const USERS_BYTES_MAX: usize = 16 << 20;
/// The approximate memory of one user's buckets in bytes, excluding the user id.
const USER_BYTES: usize = 224;
/// The maximum number of users with refilled buckets that are removed from `UserRates` per request, which
/// bounds the work (R15). A request adds at most one user, so the removal keeps up.
const SWEPT_PER_REQUEST: usize = 2;

/// The rate limits of a hub. They apply to each session, and to all sessions of one user together. 0, the default, means
/// no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RateLimits {
    /// The limit on requests. A transaction counts as its number of messages or of settlements, whichever is larger.
    /// Joins, leaves, `subscribe` and `unsubscribe` have a separate allowance of this size.
    pub messages_per_second: u64,
    /// The limit on the bytes of all requests on the wire.
    pub bytes_per_second: u64,
    /// The capacity of a bucket: the tokens that it gains in this many seconds.
    pub burst_seconds: u64,
}

impl RateLimits {
    /// Returns true if no rate is limited.
    pub fn is_unlimited(&self) -> bool {
        self.messages_per_second == 0 && self.bytes_per_second == 0
    }
}

/// A token bucket with savings.
#[derive(Debug, Clone, Copy, Default)]
struct Allowance {
    bucket: Bucket,
    /// The rate at the last use, in tokens per second, or 0 for a new bucket. If the next use has another
    /// rate, the bucket starts afresh: full, and with savings only for that request's outage, if it has one.
    per_second: u64,
    /// The saved allowance, as the time in which the bucket would gain those tokens. It grows while the
    /// bucket is full, and shrinks when a resumed client spends it.
    saved_ns: u64,
}

/// The limits on bursts and saved allowance that apply to one request.
#[derive(Debug, Clone, Copy, Default)]
struct BurstPolicy {
    /// The capacity of a bucket: the tokens that it gains in this many seconds.
    burst_seconds: u64,
    /// The limit on a bucket's savings: the tokens that it gains in this many milliseconds.
    saved_ms_max: u64,
    /// For a request shortly after a resume, the time since the session's last request before that resume, in
    /// milliseconds. `None` for other requests, which may not spend saved allowance.
    outage_ms: Option<u64>,
}

impl Allowance {
    /// Takes `amount` tokens from a bucket that gains `per_second` tokens per second, and returns the time at
    /// which they are available. The first case that applies decides:
    ///
    /// * `amount` is 0, or `per_second` is 0, which means no limit: returns `now`.
    /// * The request comes shortly after a resume (`policy.outage_ms` is set), and the savings cover the
    ///   whole amount: takes it from the savings, and returns `now`.
    /// * The amount exceeds the bucket's capacity: returns the time at which the bucket is full. The excess
    ///   is taken from future refills, so it delays later requests.
    /// * Otherwise, returns the time at which the bucket holds that many tokens.
    fn take(&mut self, now: Time, amount: u64, per_second: u64, policy: BurstPolicy) -> Time {
        let BurstPolicy {
            burst_seconds,
            saved_ms_max,
            outage_ms,
        } = policy;
        let ns = |ms: u64| ms.saturating_mul(NS_PER_MS);
        if self.per_second != per_second {
            let full_since = now.0.saturating_sub(outage_ms.unwrap_or(0));
            *self = Self {
                bucket: Bucket {
                    full_at_ns: ns(full_since),
                },
                per_second,
                saved_ns: 0,
            };
        }
        // After a resume, only the time offline (the outage) adds to the savings. Before the outage, the
        // client may have been sending through another gateway, which this bucket has not seen.
        let unused_ns = ns(now.0)
            .saturating_sub(self.bucket.full_at_ns)
            .min(outage_ms.map_or(u64::MAX, ns));
        self.saved_ns = self
            .saved_ns
            .saturating_add(unused_ns)
            .min(ns(saved_ms_max));
        self.bucket.full_at_ns = self.bucket.full_at_ns.max(ns(now.0));
        if amount == 0 || per_second == 0 {
            return now;
        }
        let burst = per_second.saturating_mul(burst_seconds);
        let rate = Rate { per_second, burst };
        let cost_ns = rate.duration_ns(amount);
        if outage_ms.is_some() && self.saved_ns >= cost_ns {
            self.saved_ns -= cost_ns;
            return now;
        }
        let ready_at = self.bucket.ready_at(amount, rate);
        self.bucket.take(now, amount, rate);
        now.max(ready_at)
    }

    /// Puts back `amount` tokens that were taken at the rate `per_second`, unless the bucket has started afresh since.
    fn refund(&mut self, now: Time, amount: u64, per_second: u64) {
        if per_second == 0 || per_second != self.per_second {
            return;
        }
        let rate = Rate {
            per_second,
            burst: 0,
        };
        let refunded_ns = self
            .bucket
            .full_at_ns
            .saturating_sub(rate.duration_ns(amount));
        // The time for which a bucket has been full becomes savings, so a refund must not add to it.
        let now_ns = now.0.saturating_mul(NS_PER_MS);
        self.bucket.full_at_ns = self.bucket.full_at_ns.min(refunded_ns.max(now_ns));
    }
}

/// The three buckets of a session or of a user.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Buckets {
    messages: Allowance,
    bytes: Allowance,
    joins: Allowance,
    /// In a user's buckets, the number of calls of [`SessionRates::charge`] that have taken tokens.
    charge_count: u64,
}

/// The tokens that a request takes from each bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub messages: u64,
    pub bytes: u64,
    pub joins: u64,
}

impl Cost {
    pub(super) fn of(request: &Request) -> Self {
        let (messages, joins) = match &request.message {
            Upstream::JoinGroup { .. }
            | Upstream::LeaveGroup { .. }
            | Upstream::Subscribe { .. }
            | Upstream::Unsubscribe { .. }
            | Upstream::Invalid {
                kind:
                    RequestKind::JoinGroup
                    | RequestKind::LeaveGroup
                    | RequestKind::Subscribe
                    | RequestKind::Unsubscribe,
                ..
            } => (0, 1),
            Upstream::Transaction {
                messages,
                settlements,
                ..
            } => (messages.len().max(settlements.len()).max(1) as u64, 0),
            _ => (1, 0),
        };
        Self {
            messages,
            bytes: request.bytes as u64,
            joins,
        }
    }
}

impl Buckets {
    /// Charges a request to the buckets, and returns the time at which it may proceed.
    fn take(&mut self, now: Time, cost: Cost, rates: &RateLimits, policy: BurstPolicy) -> Time {
        let messages = self
            .messages
            .take(now, cost.messages, rates.messages_per_second, policy);
        let joins = self
            .joins
            .take(now, cost.joins, rates.messages_per_second, policy);
        self.bytes
            .take(now, cost.bytes, rates.bytes_per_second, policy)
            .max(messages)
            .max(joins)
    }

    /// Puts back the tokens that a request has taken under `rates`.
    pub(super) fn refund(&mut self, now: Time, cost: Cost, rates: &RateLimits) {
        self.messages
            .refund(now, cost.messages, rates.messages_per_second);
        self.joins
            .refund(now, cost.joins, rates.messages_per_second);
        self.bytes.refund(now, cost.bytes, rates.bytes_per_second);
    }

    /// Discards the saved allowance of all three buckets.
    fn forfeit_savings(&mut self) {
        for bucket in [&mut self.messages, &mut self.bytes, &mut self.joins] {
            bucket.saved_ns = 0;
        }
    }

    /// Returns the time at which all three buckets are full.
    fn full_at(&self) -> Time {
        let messages = self.messages.bucket.full_at();
        let bytes = self.bytes.bucket.full_at();
        messages.max(bytes).max(self.joins.bucket.full_at())
    }
}

/// The buckets of a hub's users. They outlive sessions, so a new session does not refill them.
#[derive(Debug, Default)]
pub struct UserRates {
    buckets: BTreeMap<UserId, Buckets>,
    /// The users, ordered by the time at which their buckets are full again.
    by_full_at: BTreeSet<(Time, UserId)>,
    /// The approximate memory of both collections.
    bytes: usize,
}

impl UserRates {
    /// Returns a number that changes whenever a request of `user` gets a new place among the user's requests.
    pub(super) fn charge_count(&self, user: Option<&UserId>) -> u64 {
        let buckets = user.and_then(|user| self.buckets.get(user));
        buckets.map_or(0, |buckets| buckets.charge_count)
    }

    /// Puts back the tokens that a request of `user` has taken under `rates`.
    pub(super) fn refund(&mut self, user: &UserId, now: Time, cost: Cost, rates: &RateLimits) {
        if let Some(mut buckets) = self.buckets.get(user).copied() {
            buckets.refund(now, cost, rates);
            self.store(Time(0), user, buckets);
        }
    }

    /// Stores a user's buckets. Then removes up to `SWEPT_PER_REQUEST` users whose buckets have been full
    /// since `full_by` or earlier. Above `USERS_BYTES_MAX`, it also removes the users whose buckets will be
    /// full soonest, until the rest fit.
    fn store(&mut self, full_by: Time, user: &UserId, buckets: Buckets) {
        // Replace the key too, so that both collections share one allocation of the user id.
        match self.buckets.remove_entry(user) {
            Some((user, before)) => {
                self.by_full_at.remove(&(before.full_at(), user));
            }
            None => self.bytes += USER_BYTES + user.as_str().len(),
        }
        self.buckets.insert(user.clone(), buckets);
        self.by_full_at.insert((buckets.full_at(), user.clone()));
        let mut swept = 0;
        while let Some((full_at, user)) = self.by_full_at.first()
            && (self.bytes > USERS_BYTES_MAX || (*full_at <= full_by && swept < SWEPT_PER_REQUEST))
        {
            self.bytes -= USER_BYTES + user.as_str().len();
            self.buckets.remove(user);
            self.by_full_at.pop_first();
            swept += 1;
        }
    }
}

/// The rates that apply to one session.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionRates<'a> {
    pub limits: &'a RateLimits,
    pub user: Option<&'a UserId>,
    /// The session's retention: the longest time that its client may be offline, in milliseconds. A bucket's
    /// savings are limited to the tokens that it gains in this time.
    pub retention_ms: u64,
    /// For a request shortly after a resume, the time since the session's last request before that resume, in
    /// milliseconds. `None` for other requests, which may not spend saved allowance.
    pub outage_ms: Option<u64>,
}

impl SessionRates<'_> {
    /// Charges a request to the session's and the user's buckets, and returns the time at which it may
    /// proceed. Returns `None` and charges nothing if that time is after `deadline`. A request takes its
    /// tokens before it waits. Later requests of the user's other sessions therefore can't overtake it.
    pub(super) fn charge(
        &self,
        session_buckets: &mut Buckets,
        users: &mut UserRates,
        now: Time,
        cost: Cost,
        deadline: Time,
    ) -> Option<Time> {
        let policy = self.policy();
        let mut updated = *session_buckets;
        let mut ready_at = updated.take(now, cost, self.limits, policy);
        if ready_at > deadline {
            return None;
        }
        if self.outage_ms.is_none() {
            // The client has not just resumed, so it has no offline requests to catch up on. The user's
            // savings stay, because another of the user's sessions may need them.
            updated.forfeit_savings();
        }
        if let Some(user) = self.user
            && !self.limits.is_unlimited()
        {
            let mut user_buckets = users.buckets.get(user).copied().unwrap_or_default();
            ready_at = ready_at.max(user_buckets.take(now, cost, self.limits, policy));
            if ready_at > deadline {
                return None;
            }
            user_buckets.charge_count += 1;
            self.store(users, now, user, user_buckets);
        }
        *session_buckets = updated;
        Some(ready_at)
    }

    /// Takes refunded tokens again, for a request that keeps its place.
    pub(super) fn charge_again(
        &self,
        session_buckets: &mut Buckets,
        users: &mut UserRates,
        now: Time,
        cost: Cost,
    ) {
        session_buckets.take(now, cost, self.limits, self.policy());
        if let Some(user) = self.user {
            let mut user_buckets = users.buckets.get(user).copied().unwrap_or_default();
            user_buckets.take(now, cost, self.limits, self.policy());
            self.store(users, now, user, user_buckets);
        }
    }

    fn policy(&self) -> BurstPolicy {
        BurstPolicy {
            burst_seconds: self.limits.burst_seconds,
            saved_ms_max: self.retention_ms,
            outage_ms: self.outage_ms,
        }
    }

    fn store(&self, users: &mut UserRates, now: Time, user: &UserId, buckets: Buckets) {
        // Keep a user's full buckets for one retention period. A bucket that is created for a resumed
        // session starts with savings for the whole outage. So if the buckets were dropped sooner, each
        // resuming session of the user could claim those savings again.
        users.store(Time(now.0.saturating_sub(self.retention_ms)), user, buckets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_at(ms: u64) -> Buckets {
        Buckets {
            bytes: Allowance {
                bucket: Bucket {
                    full_at_ns: ms * NS_PER_MS,
                },
                per_second: 1,
                saved_ns: 0,
            },
            ..Buckets::default()
        }
    }

    #[test]
    fn user_buckets_are_bounded_and_the_most_depleted_is_retained() {
        let name = |n: usize| UserId::new(&format!("{n:0>width$}", width = 16_384 - USER_BYTES));
        let mut users = UserRates::default();
        let capacity = USERS_BYTES_MAX / 16_384;
        users.store(Time(0), &name(0), full_at(9));
        for n in 1..capacity + 10 {
            users.store(Time(0), &name(n), full_at(5));
            assert_eq!(users.buckets.len(), capacity.min(n + 1));
        }
        assert!(users.buckets.contains_key(&name(0)));
        for n in 1..=capacity / SWEPT_PER_REQUEST {
            users.store(Time(5), &name(0), full_at(9 + n as u64));
            assert_eq!(
                users.buckets.len(),
                (capacity - n * SWEPT_PER_REQUEST).max(1)
            );
        }
        assert_eq!((users.by_full_at.len(), users.bytes), (1, 16_384));
    }

    #[test]
    fn a_rate_that_does_not_divide_a_second_is_enforced_exactly() {
        for rate in [3, 7, 1_500] {
            let mut bucket = Allowance::default();
            let policy = BurstPolicy {
                burst_seconds: 2,
                ..BurstPolicy::default()
            };
            let ready_at: Vec<_> = (0..rate * 12)
                .map(|_| bucket.take(Time(50_000), 1, rate, policy).0 - 50_000)
                .collect();
            assert_eq!(
                ready_at.iter().filter(|ms| **ms == 0).count() as u64,
                rate * 2
            );
            assert_eq!(ready_at.last(), Some(&10_000));
        }
    }
}
