//! Shares a hub's time and log between principals. Unlike the rate limits, this is always on, and only delays.
//!
//! Each principal is charged for what its requests cause. It then waits in one of two ways:
//!
//! * **For its turn.** The hub's load is the cost of its batches in flight and of its recent checks. While that is at
//!   [`LOAD_MAX`], no batch starts. The waiting principals then take turns with small batches, the one with the least
//!   debt first, as in deficit round robin.
//! * **For a rate**, also in an idle hub. The records and notifications that a request causes beyond its own have one for
//!   each principal. A principal above it can still publish, but its other requests and its new sessions wait.
//!
//! Acks and settlements wait for neither. Debts are local: they change neither the fold (R5) nor a session's order (R7).
//!
//! The unit of cost is the time that one byte takes on its way through the log, about 5 ns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{Timer, Timers};
use crate::log::Time;
use crate::session::{Bucket, Load, LoadShare, Principal, Rate};
use crate::wire::Upstream;

/// The load at which batches wait: some tens of milliseconds of work.
pub const LOAD_MAX: usize = 8 << 20;
/// The cost at which a batch ends while others wait, or while its principal is above a rate.
pub const QUANTUM: usize = 256 << 10;
/// The cost of a record or a message, apart from its bytes and deliveries.
pub const MESSAGE_COST: usize = 1 << 10;
/// The cost of one step of the fold.
pub const STEP_COST: usize = 4;

/// Costs are paid off at this rate. Checks thus get a third of a core at most, which leaves the rest to other hubs.
pub const WORK: Rate = Rate {
    per_second: 64 << 20,
    burst: 0,
};
/// The rate for [`Caused::cost`].
pub const CAUSED_COST: Rate = Rate {
    per_second: 2 << 20,
    burst: 8 << 20,
};
/// The rate for [`Caused::notifications`]. A burst and nearly a minute at this rate fit into a watcher's default outbox.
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
    /// The bytes of further records, or the cost of other work.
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

/// The kinds of request, by what they wait for. A batch that may have one kind may have the earlier ones too.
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
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    /// The batch ends before a request of a later kind than this.
    pub waited: Waits,
    /// The batch ends once it has this cost. It always takes its first request.
    pub cost_max: usize,
    /// True if the session has waited for a rate.
    was_delayed: bool,
}

impl Grant {
    fn new(waited: Waits, cost_max: usize) -> Self {
        Self {
            waited,
            cost_max,
            was_delayed: false,
        }
    }
}

#[derive(Debug, Default)]
struct Debtor {
    work: Bucket,
    caused_cost: Bucket,
    notifications: Bucket,
    /// The sessions that wait for the principal's turn, oldest first.
    waiting: VecDeque<SessionKey>,
    /// The sessions that wait for a rate, oldest first.
    delayed: VecDeque<SessionKey>,
    /// The load of the batches that have waited for a rate. What they cause is not known yet.
    delayed_load: Load,
}

impl Debtor {
    /// Returns the time from which the principal is within its rates.
    fn ready_at(&self) -> Time {
        let notifications = self.notifications.ready_at(0, NOTIFICATIONS);
        notifications.max(self.caused_cost.ready_at(0, CAUSED_COST))
    }

    fn is_within_rates(&self, now: Time) -> bool {
        self.delayed.is_empty() && self.delayed_load.get() == 0 && self.ready_at() <= now
    }

    fn is_settled(&self, now: Time) -> bool {
        let buckets = [self.work, self.caused_cost, self.notifications];
        self.waiting.is_empty()
            && self.is_within_rates(now)
            && buckets.iter().all(|bucket| bucket.full_at() <= now)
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
    /// The cost of checks, which is load until it is paid off.
    checks: Bucket,
    /// The principals that wait for their turn, the next one first.
    turns: BTreeSet<Turn>,
    turn_count: u64,
    /// The turn from `pop_waiting` until `end_turn`.
    current_turn: Option<Turn>,
    /// The session that has just stopped waiting, and what it has waited for.
    woken: Option<(SessionKey, Waits)>,
}

impl Debts {
    /// Lets a session begin a batch whose first request is `first`. Returns `None` if it must wait until `pop_waiting`
    /// or `pop_delayed` returns it.
    #[inline]
    pub fn admit(
        &mut self,
        now: Time,
        timers: &mut Timers,
        key: SessionKey,
        principal: Principal,
        first: Waits,
    ) -> Option<Grant> {
        let woken = self.woken.take();
        if woken == Some((key, Waits::ForTurnAndRate)) {
            return Some(Grant {
                waited: Waits::ForTurnAndRate,
                cost_max: QUANTUM,
                was_delayed: true,
            });
        }
        let debtor = self.debtors.get_mut(&principal);
        let mut waited = Waits::ForTurnAndRate;
        if let Some(debtor) = debtor
            && !debtor.is_within_rates(now)
        {
            if first == Waits::ForTurnAndRate {
                if debtor.delayed.is_empty() {
                    timers.set(debtor.ready_at().max(now), Timer::Debt(principal));
                }
                debtor.delayed.push_back(key);
                return None;
            }
            waited = Waits::ForTurn;
        }

        if woken == Some((key, Waits::ForTurn)) {
            return Some(Grant::new(waited, QUANTUM));
        }
        let load = self.load(now);
        if self.turns.is_empty() && load < LOAD_MAX {
            let half_of_room = (LOAD_MAX - load) / 2;
            return Some(Grant::new(waited, half_of_room.max(QUANTUM)));
        }
        if first == Waits::Never {
            // These batches shrink with the load, so that a flood of them can't fill the log ahead of everybody else.
            let cost_max = (2 * LOAD_MAX).saturating_sub(load).clamp(1, QUANTUM);
            return Some(Grant::new(first, cost_max));
        }
        let waiting = &mut self.debtor(now, principal).waiting;
        waiting.push_back(key);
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
            let paid_at = self.checks.ready_at(
                0,
                Rate {
                    burst: room,
                    ..WORK
                },
            );
            timers.set(paid_at.max(now.plus_ms(1)), Timer::Turn);
            return None;
        }
        let key = *self.debtor(now, turn.principal).waiting.front()?;
        self.current_turn = Some(turn);
        self.woken = Some((key, Waits::ForTurn));
        Some(key)
    }

    /// Ends the turn that `pop_waiting` has begun. If more of the principal's sessions wait, queues its next turn, which
    /// is now the later for what it has been charged.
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

    /// Handles the principal's timer. Returns how many of its delayed sessions may begin a batch now: none until the last
    /// ones are resolved and paid for, and then one, and another for each second of allowance that it has left.
    pub fn on_timer(&mut self, now: Time, timers: &mut Timers, principal: Principal) -> usize {
        let debtor = self.debtor(now, principal);
        if debtor.delayed.is_empty() {
            return 0;
        }
        let ready_at = debtor.ready_at();
        timers.set(ready_at.max(now.plus_ms(1)), Timer::Debt(principal));
        if ready_at > now || debtor.delayed_load.get() > 0 {
            return 0;
        }
        let spare_ms =
            (now.0 - ready_at.0).min(NOTIFICATIONS.burst * 1_000 / NOTIFICATIONS.per_second);
        1 + (spare_ms / 1_000) as usize
    }

    /// Returns the principal's session that has waited longest for a rate.
    pub fn pop_delayed(&mut self, principal: Principal) -> Option<SessionKey> {
        let key = self.debtors.get_mut(&principal)?.delayed.pop_front()?;
        self.woken = Some((key, Waits::ForTurnAndRate));
        Some(key)
    }

    /// Returns the time until the principal is within its rates, in milliseconds, unless it is now.
    pub fn delay_ms(&self, now: Time, principal: Principal) -> Option<u64> {
        let ready_at = self.debtors.get(&principal)?.ready_at();
        (ready_at > now).then(|| ready_at.0 - now.0)
    }

    /// Returns the time from which further records may be written for the principal. It may be in the past.
    pub fn records_ready_at(&self, principal: Principal) -> Time {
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
        let share = self.in_flight.add(cost);
        // Under a small load, the order matters to nobody. This keeps the usual request cheap.
        if self.in_flight.get() >= QUANTUM || !self.turns.is_empty() {
            self.charge_work(now, principal, cost);
        }
        let delayed = grant
            .was_delayed
            .then(|| self.debtor(now, principal).delayed_load.add(cost));
        [Some(share), delayed]
    }

    /// Charges work that is load although no batch in flight has it, such as checks.
    pub fn charge_checks(&mut self, now: Time, principal: Principal, cost: usize) {
        // A single request must not keep the hub waiting for long.
        self.checks.take(now, cost.min(LOAD_MAX / 2) as u64, WORK);
        self.charge_work(now, principal, cost);
    }

    /// Charges work that only moves the principal's next turn back.
    pub fn charge_work(&mut self, now: Time, principal: Principal, cost: usize) {
        let work = &mut self.debtor(now, principal).work;
        work.take(now, cost as u64, WORK);
        work.fill_by(now.plus_ms(WORK_DEBT_MS_MAX));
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
        self.in_flight.get() + self.checks.missing(now, WORK) as usize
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
