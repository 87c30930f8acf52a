//! Tracks a hub's load, and lets the principals take turns while it is at [`LOAD_MAX`].

use std::collections::{BTreeSet, VecDeque};

use super::debtors::{Debtor, Debtors};
use super::{LOAD_MAX, QUANTUM, Turn, WORK, Waits};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{Timer, Timers};
use crate::log::Time;
use crate::session::{Bucket, Load, LoadShare, Principal, Rate};

/// Older work is forgiven, so that a principal does not go last for having used an idle hub. In milliseconds.
const WORK_DEBT_MS_MAX: u64 = 1_000;

/// A principal's place in the queue of turns. The least comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TurnPlace {
    /// The time at which the principal's work is paid off, or else at which it began to wait.
    paid_at: Time,
    /// Among equal times, the first to come is the first to be served.
    number: u64,
    principal: Principal,
}

/// A session that waits for its principal's turn.
#[derive(Debug)]
struct Waiter {
    key: SessionKey,
    /// See `Turn::rate_share`.
    rate_share: Option<LoadShare>,
}

#[derive(Debug, Default)]
struct WorkDebtor {
    work: Bucket,
    /// Oldest first. A session stays here until its turn has ended.
    waiting: VecDeque<Waiter>,
}

impl Debtor for WorkDebtor {
    fn is_settled(&self, now: Time) -> bool {
        self.work.full_at() <= now && self.waiting.is_empty()
    }
}

/// A hub's load, and the sessions that wait for their turn.
#[derive(Debug, Default)]
pub struct Turns {
    debtors: Debtors<WorkDebtor>,
    /// One place for each principal that has waiting sessions.
    queue: BTreeSet<TurnPlace>,
    last_number: u64,
    /// The cost of the batches in flight.
    in_flight: Load,
    /// The cost of the batches in flight that have only acks and settlements. It is no part of the load, or a flood of
    /// those would leave no room for any turn.
    unqueued: Load,
    /// The cost of checks, which is load until it is paid off.
    checks: Bucket,
    /// While this is true, a principal gets its turn only once its work is paid off.
    pub are_writers_behind: bool,
}

impl Turns {
    /// Returns the cost that fits under [`LOAD_MAX`], or `None` if a new batch must wait for its turn.
    #[inline]
    pub(super) fn room_without_waiting(&self, now: Time) -> Option<usize> {
        let load = self.load(now);
        if load >= LOAD_MAX || !self.queue.is_empty() || self.are_writers_behind {
            return None;
        }
        Some(LOAD_MAX - load)
    }

    /// Returns the cost that is left for batches of acks and settlements, which wait for no turn.
    pub(super) fn room_for_unqueued(&self) -> usize {
        LOAD_MAX.saturating_sub(self.unqueued.get())
    }

    /// Lets a session wait until `pop_waiting` returns it.
    pub(super) fn push_waiting(
        &mut self,
        now: Time,
        key: SessionKey,
        principal: Principal,
        rate_share: Option<LoadShare>,
    ) {
        let waiting = &mut self.debtors.get_or_insert(now, principal).waiting;
        waiting.push_back(Waiter { key, rate_share });
        if waiting.len() == 1 {
            self.queue_principal(now, principal);
        }
    }

    /// Returns the next turn, if the load allows another batch.
    #[inline]
    pub fn pop_waiting(&mut self, now: Time, timers: &mut Timers) -> Option<Turn> {
        let place = *self.queue.first()?;
        let room = LOAD_MAX.saturating_sub(self.in_flight.get()) as u64;
        if room == 0 {
            return None;
        }
        if self.load(now) >= LOAD_MAX {
            let room_for_checks = Rate {
                burst: room,
                ..WORK
            };
            let paid_at = self.checks.ready_at(0, room_for_checks);
            timers.set(paid_at.max(now.plus_ms(1)), Timer::Turn);
            return None;
        }
        if self.are_writers_behind && place.paid_at > now {
            timers.set(place.paid_at, Timer::Turn);
            return None;
        }
        let debtor = self.debtors.get_or_insert(now, place.principal);
        let waiter = debtor.waiting.front_mut()?;
        Some(Turn {
            key: waiter.key,
            place: Some(place),
            rate_share: waiter.rate_share.take(),
        })
    }

    /// Ends a turn, once its session has had the chance to begin a batch. If more of the principal's sessions wait, the
    /// principal gets a new place, by its new debt.
    pub fn end_turn(&mut self, now: Time, turn: Turn) {
        drop(turn.rate_share);
        let Some(place) = turn.place else {
            return;
        };
        self.queue.remove(&place);
        let waiting = &mut self.debtors.get_or_insert(now, place.principal).waiting;
        waiting.pop_front();
        if !waiting.is_empty() {
            self.queue_principal(now, place.principal);
        }
    }

    fn queue_principal(&mut self, now: Time, principal: Principal) {
        let debtor = self.debtors.get_or_insert(now, principal);
        self.last_number += 1;
        self.queue.insert(TurnPlace {
            paid_at: debtor.work.full_at().max(now),
            number: self.last_number,
            principal,
        });
    }

    /// Charges a batch whose grant `covers` this. Its `cost` is in flight until the returned share is dropped.
    #[inline]
    pub(super) fn charge_batch(
        &mut self,
        now: Time,
        principal: Principal,
        covers: Waits,
        cost: usize,
    ) -> LoadShare {
        let share = if covers == Waits::Never {
            self.unqueued.add(cost)
        } else {
            self.in_flight.add(cost)
        };
        // Debts only order the principals that wait. Under a small load none do, so spare the usual request the lookup.
        if self.in_flight.get() >= QUANTUM || !self.queue.is_empty() {
            self.charge_work(now, principal, cost);
        }
        share
    }

    /// Charges work outside any batch, such as checks. It is load until it is paid off.
    pub fn charge_checks(&mut self, now: Time, principal: Principal, cost: usize) {
        // A single request must not keep the hub waiting for long.
        self.checks.take(now, cost.min(LOAD_MAX / 2) as u64, WORK);
        self.charge_work(now, principal, cost);
    }

    /// Charges work that only moves the principal's next turn back.
    pub fn charge_work(&mut self, now: Time, principal: Principal, cost: usize) {
        let work = &mut self.debtors.get_or_insert(now, principal).work;
        work.take(now, cost as u64, WORK);
        work.forgive_after(now.plus_ms(WORK_DEBT_MS_MAX));
    }

    #[inline]
    fn load(&self, now: Time) -> usize {
        self.in_flight.get() + self.checks.deficit(now, WORK) as usize
    }

    #[cfg(test)]
    pub(super) fn debtor_count(&self) -> usize {
        self.debtors.len()
    }
}
