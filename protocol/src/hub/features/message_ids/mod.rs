//! Deduplicates messages by an id in their metadata, across sessions, restarts and gateways.
//!
//! A record has no field for the id. The hub's rules name the metadata key, and since they are in the log,
//! every fold finds the same id in the same record. An id *expires* after a time that the rules also set.

pub mod state;

use std::sync::Arc;

use crate::hub::timer::FeatureTimer;
use crate::hub::{LiveContext, Timer};
use crate::log::Time;
use crate::session::{MemoryBudget, ShareCharge};
use state::MESSAGE_ID_BYTES;

/// The time from an id's expiry until the leader starts a *sweep*, in milliseconds. To sweep is to append a
/// `Report` record, which may be empty: the fold removes expired ids whenever it applies a report. A busy hub
/// needs no sweeps, because inserting a new id also removes expired ones.
const SWEEP_DELAY_MS: u64 = 5_000;
/// The minimum interval between two sweeps, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// Charges the hub's message ids, producers and open streams to the memory budget. Together they are the
/// *publish state*: the hub-wide state that publishes are checked against.
///
/// Also frees the expired ids of an idle hub by appending empty `Report` records. The fold's time advances
/// only with records, so an idle hub would otherwise keep those ids forever.
#[derive(Debug)]
pub struct PublishStateUpkeep {
    charge: ShareCharge,
    /// The number of ids evicted before their expiry, as of the last update of the statistics.
    reported_evictions: u64,
    /// True while the timer for the next sweep is set.
    has_timer: bool,
}

impl PublishStateUpkeep {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self {
            charge: ShareCharge::hub_state(budget),
            reported_evictions: 0,
            has_timer: false,
        }
    }

    /// Updates the memory charge, the statistics and the sweep timer after records have been applied.
    /// `was_live` is false if those records were replayed at startup, in which case the ids that they evicted
    /// are left out of the statistics.
    #[inline]
    pub fn after_batch(&mut self, ctx: &mut LiveContext, was_live: bool) {
        let ids = ctx.state.message_ids();
        let bytes = ids.len() * MESSAGE_ID_BYTES
            + ctx.state.producers().memory_bytes()
            + ctx.state.streams().memory_bytes();
        if bytes == 0 && self.charge.bytes() == 0 {
            return;
        }
        self.charge.set(bytes);
        if was_live {
            ctx.stats.message_ids_evicted_early += ids.evicted_early - self.reported_evictions;
        }
        self.reported_evictions = ids.evicted_early;
        self.set_timer(ctx);
    }

    /// Proposes a sweep if this gateway leads the hub, an id is overdue for removal, and no report is in
    /// flight. Then sets the timer again.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.has_timer = false;
        if ctx.role.leads(ctx.state) && sweep_time(ctx).is_some_and(|time| time <= ctx.now) {
            super::reports::propose_unless_in_flight(ctx);
        }
        self.set_timer(ctx);
    }

    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if !self.has_timer
            && ctx.role.is_live()
            && let Some(time) = sweep_time(ctx)
        {
            self.has_timer = true;
            ctx.timers.set(
                time.max(ctx.now.plus_ms(SWEEP_INTERVAL_MS)),
                Timer::Feature(FeatureTimer::MessageIds),
            );
        }
    }
}

/// Returns the time at which the oldest id is overdue for removal, which is `SWEEP_DELAY_MS` after its
/// expiry. Returns `None` if there is no id.
fn sweep_time(ctx: &LiveContext) -> Option<Time> {
    Some(
        ctx.state
            .message_ids()
            .first_expiry(ctx.state.rules().message_ids()?)?
            .plus_ms(SWEEP_DELAY_MS),
    )
}
