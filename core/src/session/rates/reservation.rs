//! The tokens that a session's first delayed request takes before it waits.
//!
//! Taking the tokens early fixes the time at which the request may proceed, and so its place among the requests of the
//! user's other sessions. If the request is dropped, as at a resume, its tokens are refunded.
//!
//! A client that resumes every 30 s would never get through a wait of 60 s if each resume started the wait again. So a
//! resent request of the same cost keeps the time of the dropped one, unless another request of the user has been charged
//! meanwhile and may have taken that place.

use super::allowance::{Buckets, Cost, RateLimits, SessionRates, UserRates};
use crate::log::Time;
use crate::wire::UserId;

/// How often a waiting request checks whether it can proceed sooner, in milliseconds. It can if requests ahead of it
/// have been dropped, or the limits raised.
const REVIEW_MS: u64 = 4_000;

/// The charge for a request that has not proceeded yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reservation {
    cost: Cost,
    limits: RateLimits,
    /// The time at which the request may proceed.
    pub ready_at: Time,
    /// The time of the next check whether it may proceed sooner.
    pub review_at: Time,
}

/// A session's buckets, and its reservation.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    pub buckets: Buckets,
    reserved: Option<Reservation>,
    /// The reservation of the last dropped request, and `UserRates::charge_count` when it was dropped.
    returned: Option<Box<(Reservation, u64)>>,
}

impl Tokens {
    /// Returns the reservation of the first delayed request, and makes one if there is none. Returns `None` if the
    /// request would have to wait beyond `deadline`.
    pub fn reserve(
        &mut self,
        rates: &SessionRates,
        users: &mut UserRates,
        now: Time,
        cost: Cost,
        deadline: Time,
    ) -> Option<Reservation> {
        let is_current = |reserved: Reservation| now < reserved.review_at;
        if !self.reserved.is_some_and(is_current) {
            let ready_at = match self.reserved {
                Some(reserved) => self.review(rates, users, now, reserved),
                None => self.charge(rates, users, now, cost, deadline)?,
            };
            self.reserved = Some(Reservation {
                cost,
                limits: *rates.limits,
                ready_at,
                review_at: now.plus_ms(REVIEW_MS),
            });
        }
        self.reserved
            .filter(|reserved| reserved.ready_at <= deadline)
    }

    /// Keeps the reserved tokens for good, because their request proceeds.
    pub fn spend(&mut self) {
        self.reserved = None;
    }

    /// Refunds the reserved tokens, if any, because their request is dropped.
    pub fn give_back(&mut self, user: Option<&UserId>, users: &mut UserRates, now: Time) {
        if let Some(reserved) = self.reserved.take() {
            self.refund(user, users, now, reserved);
            self.returned = Some(Box::new((reserved, users.charge_count(user))));
        }
    }

    /// Charges a request that has no reservation, and returns the time at which it may proceed.
    fn charge(
        &mut self,
        rates: &SessionRates,
        users: &mut UserRates,
        now: Time,
        cost: Cost,
        deadline: Time,
    ) -> Option<Time> {
        if let Some((returned, charge_count)) = self.returned.take().as_deref()
            && (returned.cost, returned.limits) == (cost, *rates.limits)
            && *charge_count == users.charge_count(rates.user)
        {
            rates.charge_again(&mut self.buckets, users, now, cost);
            return Some(returned.ready_at);
        }
        rates.charge(&mut self.buckets, users, now, cost, deadline)
    }

    /// Charges a waiting request anew, and keeps the result if the request can then proceed sooner. Returns the time at
    /// which it may proceed.
    fn review(
        &mut self,
        rates: &SessionRates,
        users: &mut UserRates,
        now: Time,
        reserved: Reservation,
    ) -> Time {
        let Reservation { cost, ready_at, .. } = reserved;
        if ready_at <= now {
            return ready_at;
        }
        self.refund(rates.user, users, now, reserved);
        let deadline = Time(ready_at.0 - 1);
        if let Some(sooner) = rates.charge(&mut self.buckets, users, now, cost, deadline) {
            return sooner;
        }
        rates.charge_again(&mut self.buckets, users, now, cost);
        ready_at
    }

    fn refund(
        &mut self,
        user: Option<&UserId>,
        users: &mut UserRates,
        now: Time,
        Reservation { cost, limits, .. }: Reservation,
    ) {
        self.buckets.refund(now, cost, &limits);
        if let Some(user) = user {
            users.refund(user, now, cost, &limits);
        }
    }
}
