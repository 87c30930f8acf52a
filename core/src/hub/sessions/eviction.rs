//! Ends sessions to free memory (R9): those whose outbox is over its limits, and the victims of eviction
//! rounds.
//!
//! An eviction round starts when the process is over its memory budget, and spans all of the process's
//! hubs (see [`EvictionParticipant`]). Each hub measures the memory of its sessions in a usage scan,
//! and reports it. The round then picks the victims, the sessions to end, from all reports, and each hub
//! ends its own.

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::Arc;

use slotmap::{Key as _, KeyData};

use super::end;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::Timer;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::Phase;
use crate::log::EndReason;
use crate::session::{
    AckFloorQueue, EvictionCandidate, EvictionParticipant, EvictionWork, MemoryBudget, Usage,
    UsageReport,
};
use crate::wire::{Close, ConnectionId};

/// The amount of work after which a batch of a usage scan measures no further session (R15), in steps. That
/// is about 4 ms. Each message in an outbox costs one step.
pub const USAGE_SCAN_STEPS_MAX: usize = 200_000;
/// The steps that a session costs in a usage scan, apart from its outbox entries.
const SESSION_STEPS: usize = 20;
/// The pause after a round without victims, in milliseconds. The memory may be held by sessions that only
/// another gateway can end, and an immediate new round would then find no victims either.
const EVICTION_PAUSE_MS: u64 = 200;

/// A hub's state in the eviction rounds.
#[derive(Debug, Default)]
pub struct Eviction {
    /// The hub's membership in the rounds. Set once the hub is live: this boot's start record has been
    /// applied.
    participant: Option<EvictionParticipant>,
    /// The report of a usage scan in progress, and the connection id at which its next batch starts.
    scan: Option<(UsageReport, Bound<ConnectionId>)>,
}

impl Eviction {
    /// Joins the eviction rounds when the hub becomes live. A round wakes the hub through `wakeup`.
    ///
    /// Also raises the memory budget, for one retention period, by the memory that the hub uses at this
    /// point (R14). That memory holds data restored from the log. The data was within the budget before the
    /// restart, and clients need time to resume and acknowledge it.
    pub fn start(&mut self, ctx: &mut LiveContext, wakeup: &Arc<AckFloorQueue>) {
        let restored_bytes = ctx.budget.used_bytes();
        if restored_bytes > 0 {
            ctx.budget.raise_limit(restored_bytes);
            let retention = u64::from(ctx.config.session_retention_seconds);
            ctx.timers
                .set(ctx.now.plus_seconds(retention), Timer::ResetBudget);
        }
        self.participant
            .get_or_insert_with(|| ctx.budget.join_eviction_rounds(wakeup.clone()));
    }

    /// Takes back the increase of the memory budget that `start` made. Then ends the sessions whose outbox
    /// has overflowed, and starts an eviction round if the process is now over its budget.
    pub fn reset_budget(&self, ctx: &mut LiveContext) {
        ctx.budget.reset_limit();
        self.end_overflowed(ctx);
    }

    /// Ends the sessions whose outbox has overflowed since the last call, if this boot is responsible for
    /// ending them (R5) and they are still over the limits. Then starts an eviction round if one is needed.
    pub fn end_overflowed(&self, ctx: &mut LiveContext) {
        for key in std::mem::take(ctx.overflowed) {
            if ctx.is_responsible_for(key) && ctx.sessions[key].outbox.lock().is_over_limits() {
                let is_reliable = ctx.sessions[key].identity.subprotocol.is_reliable();
                let close = if is_reliable {
                    Close::OUTBOX_FULL
                } else {
                    Close::SLOW_CONSUMER
                };
                end::end_session(ctx, key, EndReason::OutboxFull, Some(close));
            }
        }
        self.check_pressure(ctx.budget);
    }

    /// Starts an eviction round if the process is over its budget.
    pub fn check_pressure(&self, budget: &MemoryBudget) {
        if let Some(participant) = &self.participant {
            budget.check_pressure(participant);
        }
    }

    /// Does the work that an eviction round has for this hub, if any: ends victims, or starts a usage scan.
    /// Called after every input, so that no kind of load can delay a round.
    pub fn serve_round(&mut self, ctx: &mut LiveContext) {
        if let Some(report) = self.end_victims(ctx)
            && self.scan.is_none()
        {
            self.scan = Some((report, Bound::Unbounded));
            self.continue_scan(ctx);
        }
    }

    /// Continues the usage scan in progress, if any: measures the next batch of sessions, and sets a timer
    /// for the following batch.
    ///
    /// After the last batch, submits the report, and ends any victims that have been picked in this hub. If
    /// the report completes a round that finds no victims, rounds pause for `EVICTION_PAUSE_MS`. Otherwise,
    /// once the round is over, another one starts if the process is still over its budget.
    pub fn continue_scan(&mut self, ctx: &mut LiveContext) {
        let Some((mut report, from)) = self.scan.take() else {
            return;
        };
        if let Some(next) = scan_batch(ctx, &mut report, from) {
            self.scan = Some((report, Bound::Included(next)));
            return ctx.timers.set(ctx.now.plus_ms(1), Timer::UsageScan);
        }
        let Some(participant) = &self.participant else {
            return;
        };
        if ctx.budget.submit_report(participant, report) {
            ctx.timers
                .set(ctx.now.plus_ms(EVICTION_PAUSE_MS), Timer::EvictionPause);
        }
        if let Some(report) = self.end_victims(ctx) {
            // Another hub has already started the next round, so scan again from the first session.
            self.scan = Some((report, Bound::Unbounded));
            ctx.timers.set(ctx.now.plus_ms(1), Timer::UsageScan);
        }
        self.check_pressure(ctx.budget);
    }

    /// Ends the pause that follows a round without victims.
    pub fn end_pause(&self) {
        if let Some(participant) = &self.participant {
            participant.end_pause();
        }
    }

    /// Ends this hub's victims. Returns the report to fill, if a round asks for a usage scan.
    fn end_victims(&self, ctx: &mut LiveContext) -> Option<UsageReport> {
        let EvictionWork { victims, report } = self.participant.as_ref()?.take_work()?;
        for victim in victims {
            let key = SessionKey::from(KeyData::from_ffi(victim));
            // The session may have moved to another gateway since the scan.
            if ctx.is_responsible_for(key) {
                end::end_session(ctx, key, EndReason::Evicted, Some(Close::MEMORY_EXHAUSTED));
            }
        }
        report
    }
}

/// Adds sessions to a usage report, in connection id order from `from`, and skips those that are ending.
/// Returns the first id that did not fit into this batch, or `None` if the scan is complete.
fn scan_batch(
    ctx: &LiveContext,
    report: &mut UsageReport,
    from: Bound<ConnectionId>,
) -> Option<ConnectionId> {
    let mut steps = 0;
    for (id, &key) in ctx
        .sessions
        .by_connection_id()
        .range((from, Bound::Unbounded))
    {
        if steps >= USAGE_SCAN_STEPS_MAX {
            return Some(id.clone());
        }
        steps += SESSION_STEPS;
        let session = &ctx.sessions[key];
        if matches!(session.phase, Phase::Ending(_)) {
            continue;
        }
        let response_bytes = session.features.message_bytes();
        let outbox = session.outbox.lock();
        let state_bytes = session.state_bytes();
        steps += outbox.message_count();
        let mut usage = outbox.usage();
        usage += Usage::exclusive(state_bytes + response_bytes);
        let is_local = ctx.role.is_responsible_for(session);
        let candidate = EvictionCandidate {
            usage,
            session: Reverse(key.data().as_ffi()),
            state_bytes,
            is_local,
        };
        report.add(session.principal(), candidate);
    }
    None
}
