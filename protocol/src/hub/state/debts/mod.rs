//! Shares a hub's time and log between principals. Unlike the rate limits, this is always on, and only delays.
//!
//! Each principal is charged for what its requests cause. It then waits in one of two ways:
//!
//! * **For its turn.** The hub's load is the cost of its batches in flight and of its recent checks. While that is at
//!   [`LOAD_MAX`], new batches wait. The principals then take turns with small batches, the one with the least debt
//!   first, as in deficit round robin. While the sockets' writers are behind, only those without debt get one.
//! * **For a rate**, also in an idle hub. What a principal causes beyond its own records has one. Above it, the
//!   principal's joins, leaves and new sessions wait.
//!
//! Acks and settlements wait for neither, unless they are queued behind a request that does. Debts are local: they change
//! neither the fold (R5) nor a session's order (R7).
//!
//! The unit of cost is the time that one byte takes on its way through the log, about 5 ns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::table::DELIVERY_STEPS;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{Timer, Timers};
use crate::log::Time;
use crate::session::{Bucket, Load, LoadShare, Principal, Rate};
use crate::wire::Upstream;

/// The load at which batches wait: some tens of milliseconds of work.
pub const LOAD_MAX: usize = 8 << 20;
/// The cost at which a batch ends if it has waited, or others do.
pub const QUANTUM: usize = 256 << 10;
/// The cost of a record or a message, apart from its bytes and deliveries.
pub const MESSAGE_COST: usize = 1 << 10;
/// The cost of one step of the fold.
pub const STEP_COST: usize = 4;

/// The bytes that can be written to a socket for one unit of cost.
pub const WRITTEN_BYTES_PER_COST: usize = 16;

/// Returns the cost of adding a message to this many outboxes.
#[inline]
pub fn delivery_cost(recipients: usize) -> usize {
    recipients * DELIVERY_STEPS * STEP_COST
}

/// Costs are paid off at this rate. Checks thus get a third of a core at most, which leaves the rest to other hubs.
pub const WORK: Rate = Rate {
    per_second: 64 << 20,
    burst: LOAD_MAX as u64,
};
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
/// Older work is forgiven, so that a principal does not go last for having used an idle hub. In milliseconds.
const WORK_DEBT_MS_MAX: u64 = 1_000;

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

/// What a request waits for. A grant for one variant also covers the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Waits {
    Never,
    ForTurn,
    ForTurnAndRate,
}

impl Waits {
    #[inline]
    pub fn of(request: &Upstream) -> Self {
        match request {
            Upstream::SequenceAck { .. }
            | Upstream::Settle { .. }
            | Upstream::Unsubscribe { .. } => Self::Never,
            Upstream::Transaction { messages, .. } if messages.is_empty() => Self::Never,
            Upstream::SendToGroup { .. }
            | Upstream::Transaction { .. }
            | Upstream::Stream { .. }
            | Upstream::Event { .. }
            | Upstream::Invoke { .. }
            | Upstream::CancelInvocation { .. }
            | Upstream::Subscribe { .. }
            | Upstream::Ping => Self::ForTurn,
            Upstream::JoinGroup { .. }
            | Upstream::LeaveGroup { .. }
            | Upstream::GroupState { .. } => Self::ForTurnAndRate,
        }
    }
}

/// The permission to begin one batch.
#[derive(Debug)]
pub struct Grant {
    /// The batch ends before a request that this does not cover.
    pub covers: Waits,
    /// The batch ends once it has this cost. It always takes its first request.
    pub cost_max: usize,
    /// See `Waiter::rate_share`.
    rate_share: Option<LoadShare>,
}

/// A session on its way through the queues.
#[derive(Debug)]
struct Waiter {
    key: SessionKey,
    /// Its part of `Debtor::released`, if it has waited for a rate.
    rate_share: Option<LoadShare>,
}

#[derive(Debug, Default)]
struct Debtor {
    work: Bucket,
    caused_cost: Bucket,
    notifications: Bucket,
    /// The checks of new sessions, which have no batch to wait with.
    opening: Bucket,
    /// The sessions that wait for the principal's turn, oldest first.
    waiting: VecDeque<Waiter>,
    /// The sessions that wait for a rate, oldest first.
    over_rate: VecDeque<SessionKey>,
    /// Counts the sessions that have left `over_rate`, until their batches are resolved. Only then is it known what they
    /// have caused.
    released: Load,
}

impl Debtor {
    /// Returns the time from which the principal is within its rates.
    fn ready_at(&self) -> Time {
        let notifications = self.notifications.ready_at(0, NOTIFICATIONS);
        notifications.max(self.caused_cost.ready_at(0, CAUSED_COST))
    }

    fn is_within_rates(&self, now: Time) -> bool {
        self.over_rate.is_empty() && self.released.get() == 0 && self.ready_at() <= now
    }

    fn is_settled(&self, now: Time) -> bool {
        let buckets = [
            self.work,
            self.caused_cost,
            self.notifications,
            self.opening,
        ];
        let is_paid = buckets.iter().all(|bucket| bucket.full_at() <= now);
        is_paid && self.waiting.is_empty() && self.is_within_rates(now)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    /// The time at which the principal's work is paid off, or else at which it began to wait.
    paid_at: Time,
    /// Among equal times, the first to come is the first to be served.
    number: u64,
    principal: Principal,
}

/// The debts of a hub's principals, and the sessions that wait. Each session waits in at most one queue.
#[derive(Debug, Default)]
pub struct Debts {
    debtors: BTreeMap<Principal, Debtor>,
    /// The length of `debtors` at which those that owe nothing are removed.
    sweep_len: usize,
    /// The cost of the batches in flight.
    in_flight: Load,
    /// The cost of the batches in flight that have only acks and settlements. It is no part of the load, or a flood of
    /// those would leave no room for any turn.
    unqueued: Load,
    /// The cost of checks, which is load until it is paid off.
    checks: Bucket,
    /// The principals that wait for their turn, the next one first.
    turns: BTreeSet<Turn>,
    turn_count: u64,
    /// The turn from `pop_waiting` until `end_turn`.
    current_turn: Option<Turn>,
    /// The session that `pop_waiting` or `pop_over_rate` has just returned.
    woken: Option<Waiter>,
    /// While this is true, a principal gets its turn only once its work is paid off.
    pub are_writers_behind: bool,
}

impl Debts {
    /// Lets a session begin a batch whose first request waits for `first`. Returns `None` if the session must wait until
    /// `pop_waiting` or `pop_over_rate` returns it.
    #[inline]
    pub fn admit(
        &mut self,
        now: Time,
        timers: &mut Timers,
        key: SessionKey,
        principal: Principal,
        first: Waits,
    ) -> Option<Grant> {
        let woken = self.woken.take_if(|woken| woken.key == key);
        let has_turn = woken.is_some() && self.current_turn.is_some();
        let mut grant = Grant {
            covers: Waits::ForTurnAndRate,
            cost_max: QUANTUM,
            rate_share: woken.and_then(|woken| woken.rate_share),
        };

        if grant.rate_share.is_none()
            && let Some(debtor) = self.debtors.get_mut(&principal)
            && !debtor.is_within_rates(now)
        {
            if first == Waits::ForTurnAndRate {
                if debtor.over_rate.is_empty() {
                    timers.set(debtor.ready_at().max(now), Timer::Debt(principal));
                }
                debtor.over_rate.push_back(key);
                return None;
            }
            grant.covers = Waits::ForTurn;
        }

        if has_turn {
            return Some(grant);
        }
        let load = self.load(now);
        if self.turns.is_empty() && load < LOAD_MAX && !self.are_writers_behind {
            if grant.rate_share.is_none() {
                grant.cost_max = QUANTUM.max((LOAD_MAX - load) / 2);
            }
            return Some(grant);
        }
        if first == Waits::Never {
            // These batches shrink to one request, so that they can't fill the log ahead of everybody else.
            let room = LOAD_MAX.saturating_sub(self.unqueued.get());
            grant.covers = Waits::Never;
            grant.cost_max = room.clamp(1, QUANTUM);
            return Some(grant);
        }
        let rate_share = grant.rate_share;
        let waiting = &mut self.debtor(now, principal).waiting;
        waiting.push_back(Waiter { key, rate_share });
        if waiting.len() == 1 {
            self.queue_turn(now, principal);
        }
        None
    }

    /// Returns the session whose turn has come, if the load allows another batch. Call `end_turn` once the session has
    /// had the chance to begin one.
    #[inline]
    pub fn pop_waiting(&mut self, now: Time, timers: &mut Timers) -> Option<SessionKey> {
        let turn = *self.turns.first()?;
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
        if self.are_writers_behind && turn.paid_at > now {
            timers.set(turn.paid_at, Timer::Turn);
            return None;
        }
        let waiter = self.debtor(now, turn.principal).waiting.front_mut()?;
        let key = waiter.key;
        let rate_share = waiter.rate_share.take();
        self.woken = Some(Waiter { key, rate_share });
        self.current_turn = Some(turn);
        Some(key)
    }

    /// Follows each session that `pop_waiting` or `pop_over_rate` has returned. If it had a turn, and more of its
    /// principal's sessions wait, queues the next turn, ranked by the new debt.
    pub fn end_turn(&mut self, now: Time) {
        self.woken = None;
        let Some(turn) = self.current_turn.take() else {
            return;
        };
        self.turns.remove(&turn);
        let waiting = &mut self.debtor(now, turn.principal).waiting;
        waiting.pop_front();
        if !waiting.is_empty() {
            self.queue_turn(now, turn.principal);
        }
    }

    fn queue_turn(&mut self, now: Time, principal: Principal) {
        let paid_at = self.debtor(now, principal).work.full_at().max(now);
        self.turn_count += 1;
        self.turns.insert(Turn {
            paid_at,
            number: self.turn_count,
            principal,
        });
    }

    /// Handles the principal's timer. Returns how many of its sessions may leave `over_rate` now: none until the last ones
    /// are resolved and paid for, and then one, and another for each second of allowance that it has left.
    pub fn on_timer(&mut self, now: Time, timers: &mut Timers, principal: Principal) -> usize {
        let debtor = self.debtor(now, principal);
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
        if debtor.released.get() > 0 {
            return 0;
        }
        let burst_seconds = NOTIFICATIONS.burst / NOTIFICATIONS.per_second;
        let spare_seconds = (now.0 - ready_at.0) / 1_000;
        1 + spare_seconds.min(burst_seconds) as usize
    }

    /// Returns the principal's session that has waited longest for a rate. Call `end_turn` as for `pop_waiting`.
    pub fn pop_over_rate(&mut self, principal: Principal) -> Option<SessionKey> {
        let debtor = self.debtors.get_mut(&principal)?;
        let key = debtor.over_rate.pop_front()?;
        let rate_share = Some(debtor.released.add(1));
        self.woken = Some(Waiter { key, rate_share });
        Some(key)
    }

    /// Returns the time for which a new session of the principal must wait, in milliseconds, if it must.
    pub fn opening_delay_ms(&self, now: Time, principal: Principal) -> Option<u64> {
        let debtor = self.debtors.get(&principal)?;
        let ready_at = debtor.ready_at().max(debtor.opening.ready_at(0, WORK));
        (ready_at > now).then(|| ready_at.0 - now.0)
    }

    /// Charges the checks of a new session.
    pub fn charge_opening(&mut self, now: Time, principal: Principal, cost: usize) {
        if cost > 0 {
            self.debtor(now, principal)
                .opening
                .take(now, cost as u64, WORK);
        }
    }

    /// Returns the time from which the principal may cause further cost. It may be in the past.
    pub fn caused_ready_at(&self, principal: Principal) -> Time {
        let debtor = self.debtors.get(&principal);
        debtor.map_or(Time(0), |debtor| {
            debtor.caused_cost.ready_at(0, CAUSED_COST)
        })
    }

    /// Charges a batch that is being appended. Its `cost` is load until the returned shares are dropped.
    #[inline]
    pub fn charge_batch(
        &mut self,
        now: Time,
        principal: Principal,
        grant: Grant,
        cost: usize,
    ) -> [Option<LoadShare>; 2] {
        let share = if grant.covers == Waits::Never {
            self.unqueued.add(cost)
        } else {
            self.in_flight.add(cost)
        };
        // Under a small load, the order matters to nobody. This keeps the usual request cheap.
        if self.in_flight.get() >= QUANTUM || !self.turns.is_empty() {
            self.charge_work(now, principal, cost);
        }
        [Some(share), grant.rate_share]
    }

    /// Charges work outside any batch, such as checks. It is load until it is paid off.
    pub fn charge_checks(&mut self, now: Time, principal: Principal, cost: usize) {
        // A single request must not keep the hub waiting for long.
        self.checks.take(now, cost.min(LOAD_MAX / 2) as u64, WORK);
        self.charge_work(now, principal, cost);
    }

    /// Charges work that only moves the principal's next turn back.
    pub fn charge_work(&mut self, now: Time, principal: Principal, cost: usize) {
        let work = &mut self.debtor(now, principal).work;
        work.take(now, cost as u64, WORK);
        work.forgive_after(now.plus_ms(WORK_DEBT_MS_MAX));
    }

    /// Charges what the principal has caused to its rates.
    pub fn charge_caused(&mut self, now: Time, principal: Principal, caused: Caused) {
        if caused == Caused::default() {
            return;
        }
        let debtor = self.debtor(now, principal);
        debtor
            .caused_cost
            .take(now, caused.cost as u64, CAUSED_COST);
        debtor
            .notifications
            .take(now, caused.notifications as u64, NOTIFICATIONS);
    }

    #[inline]
    fn load(&self, now: Time) -> usize {
        self.in_flight.get() + self.checks.deficit(now, WORK) as usize
    }

    fn debtor(&mut self, now: Time, principal: Principal) -> &mut Debtor {
        if self.debtors.len() >= self.sweep_len {
            self.debtors.retain(|_, debtor| !debtor.is_settled(now));
            self.sweep_len = 2 * self.debtors.len() + 2;
        }
        self.debtors.entry(principal).or_default()
    }

    /// Returns the number of principals that are remembered.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.debtors.len()
    }
}
