//! Deduplicates messages by an id in their metadata, across sessions, restarts and gateways.
//!
//! An id has an owner, so that nobody can use up or probe the ids of another: see `IdentifiedMessage::id`. When
//! the hub has too many ids, the principal that has published the most loses its oldest.
//!
//! A record has no field for the id. The fold reads it from the metadata, if the hub's rules turn ids on. The
//! rules are in the log, so every fold finds the same id in the same record. They also say when an id expires.

pub mod state;

pub use state::MessageIds;

use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::state::context::LiveContext;
use crate::log::Time;
use crate::session::MemoryBudget;

/// The time from an id's expiry until the leader starts a sweep, in milliseconds. To sweep is to append a
/// `Report` record, which may be empty: the fold removes expired ids whenever it applies a report. A busy hub
/// needs no sweeps, because inserting a new id also removes expired ones.
const SWEEP_DELAY_MS: u64 = 5_000;
/// The minimum interval between two sweeps, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;
const TIMER: Timer = Timer::Feature(FeatureTimer::MessageIds);

/// Frees the expired ids of an idle hub by appending empty `Report` records. The fold's time advances
/// only with records, so an idle hub would otherwise keep those ids forever.
#[derive(Debug, Default)]
pub struct MessageIdUpkeep {
    /// The number of ids evicted before their expiry, as of the last update of the statistics.
    reported_evictions: u64,
    /// The deadline of the timer for the next sweep, while that is set.
    deadline: Option<Time>,
}

impl Feature for MessageIdUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }

    /// Updates the statistics, which leave out the evictions of a replay, and the sweep timer.
    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, batch: AppliedBatch) {
        let evictions = ctx.state.message_ids.evicted_early;
        if batch.was_live {
            ctx.stats.message_ids_evicted_early += evictions - self.reported_evictions;
        }
        self.reported_evictions = evictions;
        if ctx.state.message_ids.len() > 0 {
            self.set_timer(ctx);
        } else if let Some(deadline) = self.deadline.take() {
            ctx.timers.cancel(deadline, TIMER);
        }
    }
}

impl MessageIdUpkeep {
    /// Proposes a sweep if this gateway leads the hub, an id is overdue for removal, and no report is in
    /// flight. Then sets the timer again.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.deadline = None;
        if ctx.role.leads(ctx.state) && sweep_time(ctx).is_some_and(|time| time <= ctx.now) {
            super::reports::propose_unless_in_flight(ctx);
        }
        self.set_timer(ctx);
    }

    /// Sets the timer, or moves it forward if new rules have shortened the window.
    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if ctx.role.is_live()
            && let Some(time) = sweep_time(ctx)
        {
            let deadline = time.max(ctx.now.plus_ms(SWEEP_INTERVAL_MS));
            ctx.timers.set_earlier(&mut self.deadline, deadline, TIMER);
        }
    }
}

/// Returns the time at which the oldest id is overdue for removal, which is `SWEEP_DELAY_MS` after its
/// expiry. Returns `None` if there is no id.
fn sweep_time(ctx: &LiveContext) -> Option<Time> {
    Some(
        ctx.state
            .message_ids
            .first_expiry(ctx.state.rules.message_ids()?)?
            .plus_ms(SWEEP_DELAY_MS),
    )
}
