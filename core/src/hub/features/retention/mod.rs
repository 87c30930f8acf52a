//! Log retention: keeps the newest part of a hub's log, so that the application can read old messages.
//!
//! A hub with log retention or a subscription has a log start, the first offset that may be read. The log
//! is never trimmed past it (R13). The leader raises the log start by appending `LogStart` records as the
//! retained records expire or outgrow their size limit, but not past a message that a subscription needs
//! and has not copied into a page yet.
//!
//! Deliveries and settlements add to the log. So on a full store, a hub whose workers are draining a backlog gives
//! up its oldest retained records, as far as they need that space.
//!
//! [`retained_log`] is the hub-wide state, and `state` applies records to it. `history::listing` reads it.

pub mod retained_log;
mod state;

pub use state::Retention;

use std::sync::Arc;

use super::hooks::{AppliedBatch, Feature};
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::context::LiveContext;
use crate::log::{Body, HistoryRecord, Offset, Time};
use crate::session::MemoryBudget;

const TIMER: Timer = Timer::Feature(FeatureTimer::LogStart);

/// The time from applying a record to the next check of the log start in a hub with subscriptions, in
/// milliseconds. There, every completed message may allow a higher log start, so checking at once would write
/// too many `LogStart` records. A hub without subscriptions checks after every batch.
const CHECK_DELAY_MS: u64 = 5_000;
/// The growth of the log, in bytes, after which the leader checks the log start without waiting for
/// `CHECK_DELAY_MS`.
const CHECK_BYTES: u64 = 1 << 20;
/// The size up to which the log is kept for a subscription's lost messages, so that an operator can put a
/// damaged file back. Beyond it, they must not fill the store for everybody else.
const REPAIR_BYTES: u64 = 256 << 20;

/// The time in which the log is trimmed to a new log start, in milliseconds. Until then, workers seem to lack the
/// space that has been given up for them.
const TRIM_WAIT_MS: u64 = 20_000;

/// Raises the log start when that is due.
#[derive(Debug, Default)]
pub struct RetentionUpkeep {
    /// True while a `LogStart` record is in flight.
    is_appending: bool,
    /// The total size of the applied records (`HubState::applied_bytes`) when the log start was last checked.
    checked_bytes: u64,
    /// The deadline of the timer for the next check of the log start, if the timer is set.
    deadline: Option<Time>,
    /// The log start that was last chosen to make room for workers.
    yielded_start: Offset,
    /// The earliest time at which more is given up for them.
    next_yield_at: Time,
}

impl Feature for RetentionUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }

    /// Notes that a record of this gateway has been read back. If it is a `LogStart` record, the next one may
    /// be proposed.
    fn on_resolved(&mut self, _: &mut LiveContext, validated: &ValidatedRecord) {
        if let Body::History(HistoryRecord::LogStart(_)) = validated.record.body {
            self.is_appending = false;
        }
    }

    /// In the leader, checks whether the log start can rise, or schedules that check.
    #[inline]
    fn after_batch(&mut self, ctx: &mut LiveContext, _: AppliedBatch) {
        if ctx.state.readable_log().is_none() || !ctx.role.leads(ctx.state) {
            return;
        }
        // A worker that pulls may be gone again by the next check.
        self.yield_to_workers(ctx);
        if ctx.state.subscriptions().is_some()
            && ctx.state.applied_bytes() < self.checked_bytes + CHECK_BYTES
        {
            ctx.timers
                .set_earlier(&mut self.deadline, ctx.now.plus_ms(CHECK_DELAY_MS), TIMER);
        } else {
            self.raise_start_if_due(ctx);
        }
    }
}

impl RetentionUpkeep {
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.deadline = None;
        self.raise_start_if_due(ctx);
    }

    /// Raises `yielded_start` if the hub's workers are running out of space.
    fn yield_to_workers(&mut self, ctx: &mut LiveContext) {
        let Some((log, _)) = ctx.state.retained_log() else {
            return;
        };
        let Some(bytes) = ctx.config.space.shortfall_bytes() else {
            return;
        };
        let mut subscriptions = ctx.state.subscriptions.iter();
        if !subscriptions.any(|subscription| subscription.is_being_drained(ctx.now)) {
            return;
        }
        if ctx.now >= self.next_yield_at && log.start() >= self.yielded_start {
            self.yielded_start = log.start_within(log.bytes().saturating_sub(bytes), false);
            self.next_yield_at = ctx.now.plus_ms(TRIM_WAIT_MS);
        }
        // Workers that wait for space write no record that would cause a check.
        let check_at = ctx.now.plus_ms(CHECK_DELAY_MS);
        ctx.timers.set_earlier(&mut self.deadline, check_at, TIMER);
    }

    /// Proposes a higher log start if one is due, or else sets the timer for the expiry of the oldest span.
    /// Does nothing while a `LogStart` record is in flight, or unless this gateway leads the hub.
    fn raise_start_if_due(&mut self, ctx: &mut LiveContext) {
        if self.is_appending || !ctx.role.leads(ctx.state) {
            return;
        }
        let Some(log) = ctx.state.readable_log() else {
            return;
        };
        self.yield_to_workers(ctx);
        self.checked_bytes = ctx.state.applied_bytes();
        let rule = ctx.state.rules.current().log_retention;
        let start = rule.map_or(log.end(), |rule| {
            log.start_within(rule.bytes_max, ctx.config.is_log_in_memory)
                .max(log.unexpired_start(rule, ctx.now))
                .max(self.yielded_start)
        });
        let first_needed = if log.bytes() < REPAIR_BYTES {
            ctx.state.subscriptions.first_in_log()
        } else {
            ctx.state.subscriptions.first_needed()
        };
        let start = first_needed.map_or(start, |offset| start.min(log.start_of_span_at(offset)));
        if start > log.start() {
            self.is_appending = true;
            ctx.propose_as_leader(
                Body::History(HistoryRecord::LogStart(start)),
                Purpose::Background,
            );
        } else if let Some(expiry) = rule
            .and_then(|rule| log.next_expiry(rule))
            .filter(|time| *time > ctx.now)
        {
            ctx.timers.set_earlier(&mut self.deadline, expiry, TIMER);
        }
    }
}
