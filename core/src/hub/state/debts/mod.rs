//! Shares a hub's time and log between principals. Unlike the rate limits, this is always on, and only delays.
//!
//! Each principal is charged for what its requests cause. It then waits in one of two ways:
//!
//! * **For its turn** (`turns`). The hub's load is the cost of its batches in flight and of its recent checks. While
//!   that is at [`LOAD_MAX`], new batches wait. The principals then take turns with small batches, the one with the
//!   least debt first, as in deficit round robin. While the sockets' writers are behind, only those without debt get
//!   a turn.
//! * **For a rate** (`rates`), also in an idle hub. A rate limits what a principal causes beyond its own records, such
//!   as presence messages. Above it, the principal's joins, leaves, renewals and new sessions wait.
//!
//! The fold counts the steps of each record (see `table`), and `Hub::charge_fold` charges them.
//!
//! Acks and settlements wait for neither, unless they are queued behind a request that does. Debts are local: they change
//! neither the fold (R5) nor a session's order (R7).
//!
//! The unit of cost is the time that one byte takes on its way through the log, about 5 ns.

mod batch_cost;
mod debtors;
mod rates;
mod turns;

use super::table::DELIVERY_STEPS;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::Timers;
use crate::log::Time;
use crate::session::{BatchShares, LoadShare, Principal, Rate};
use crate::wire::{RequestKind, Upstream};
use rates::Rates;
use turns::{TurnPlace, Turns};

pub use batch_cost::{BatchCost, FanOut};
pub use rates::{CAUSED_COST, Caused, NOTIFICATIONS};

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
            | Upstream::GroupState { .. }
            | Upstream::Invalid {
                kind: RequestKind::JoinGroup | RequestKind::LeaveGroup | RequestKind::GroupState,
                ..
            } => Self::ForTurnAndRate,
            Upstream::Invalid { .. } => Self::ForTurn,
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
    /// See `Turn::rate_share`.
    rate_share: Option<LoadShare>,
}

/// The end of a session's wait. `pop_waiting` and `pop_over_rate` return it, `admit` borrows it, and `end_turn`
/// consumes it.
#[derive(Debug)]
#[must_use]
pub struct Turn {
    pub key: SessionKey,
    /// The principal's place in the queue of turns. `None` if the session has so far waited only for a rate.
    place: Option<TurnPlace>,
    /// Set if the session has waited for a rate. Until this is dropped, the principal's next session goes on waiting.
    rate_share: Option<LoadShare>,
}

/// The debts of a hub's principals, and the sessions that wait. Each session waits in at most one queue.
#[derive(Debug, Default)]
pub struct Debts {
    pub turns: Turns,
    pub rates: Rates,
}

impl Debts {
    /// Lets a session begin a batch whose first request waits for `first`. Returns `None` if the session must wait for a
    /// [`Turn`]. `turn` is the one that has just ended its wait, if any.
    #[inline]
    pub fn admit(
        &mut self,
        now: Time,
        timers: &mut Timers,
        key: SessionKey,
        principal: Principal,
        first: Waits,
        turn: Option<&mut Turn>,
    ) -> Option<Grant> {
        let has_place = turn.as_ref().is_some_and(|turn| turn.place.is_some());
        let mut grant = Grant {
            covers: Waits::ForTurnAndRate,
            cost_max: QUANTUM,
            rate_share: turn.and_then(|turn| turn.rate_share.take()),
        };

        if grant.rate_share.is_none() && self.rates.is_exceeded_by(now, principal) {
            if first == Waits::ForTurnAndRate {
                self.rates.push_over_rate(now, timers, key, principal);
                return None;
            }
            grant.covers = Waits::ForTurn;
        }

        if has_place {
            return Some(grant);
        }
        if let Some(room) = self.turns.room_without_waiting(now) {
            if grant.rate_share.is_none() {
                grant.cost_max = QUANTUM.max(room / 2);
            }
            return Some(grant);
        }
        if first == Waits::Never {
            // These batches shrink to one request, so that they can't fill the log ahead of everybody else.
            grant.covers = Waits::Never;
            grant.cost_max = self.turns.room_for_unqueued().clamp(1, QUANTUM);
            return Some(grant);
        }
        self.turns
            .push_waiting(now, key, principal, grant.rate_share);
        None
    }

    /// Charges a batch that is being appended. Its `cost` is load until the returned shares are dropped.
    #[inline]
    pub fn charge_batch(
        &mut self,
        now: Time,
        principal: Principal,
        grant: Grant,
        cost: usize,
    ) -> BatchShares {
        let load = self.turns.charge_batch(now, principal, grant.covers, cost);
        BatchShares {
            _load: load,
            _rate: grant.rate_share,
        }
    }

    /// Returns the length of the longer table of debtors.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.turns.debtor_count().max(self.rates.debtor_count())
    }
}
