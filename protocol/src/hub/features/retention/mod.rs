//! Log retention: keeps the newest part of a hub's log, so that the application can read old messages.
//!
//! A hub with log retention has a *log start*, the first offset that may be read. The log is never trimmed
//! past it (R13). The leader raises it with `LogStart` records as the records expire or outgrow their size
//! limit.
//!
//! * [`retained_log`]: the hub-wide state.
//! * [`page`]: reads a page of a group's messages from the retained log and the group's history buffer.

pub mod page;
pub mod retained_log;

use std::sync::Arc;

use crate::hub::timer::FeatureTimer;
use crate::hub::{LiveContext, Purpose, Timer};
use crate::log::{Body, Offset, Record, Time};
use crate::session::MemoryBudget;

/// Charges the state of the retained log to the memory budget, and raises the log start when that is due.
#[derive(Debug)]
pub struct RetentionUpkeep {
    budget: Arc<MemoryBudget>,
    charged_bytes: usize,
    /// The offset in the last `LogStart` record that this shard has proposed.
    proposed_start: Offset,
    /// The deadline of the timer that fires when the oldest retained records expire, if that timer is set.
    deadline: Option<Time>,
}

impl RetentionUpkeep {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self { budget: Arc::clone(budget), charged_bytes: 0, proposed_start: Offset(0), deadline: None }
    }

    /// Updates the memory charge and the log start after records have been applied.
    #[inline]
    pub fn after_batch(&mut self, ctx: &mut LiveContext) {
        let bytes = ctx.state.retained_log().map(|(log, _)| log.memory_bytes());
        if bytes.is_some() || self.charged_bytes > 0 {
            self.set_charge(bytes.unwrap_or(0));
            self.raise_start_if_due(ctx);
        }
    }

    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.deadline = None;
        self.raise_start_if_due(ctx);
    }

    /// In the leader's shard 0, proposes a new log start, or sets the timer for the next expiry. Does nothing
    /// while a `LogStart` record is in flight.
    fn raise_start_if_due(&mut self, ctx: &mut LiveContext) {
        let Some((log, rule)) = ctx.state.retained_log() else { return };
        let is_responsible = ctx.sessions.shard_id().index == 0 && ctx.role.leads(ctx.state);
        if !is_responsible || log.start() < self.proposed_start {
            return;
        }
        // An in-memory log has one decoded record at each offset. A small record takes much more memory than
        // its encoded size.
        let bytes_per_offset = if ctx.config.is_log_in_memory { size_of::<Record>() as u64 } else { 0 };
        let start =
            log.start_within(rule.bytes_max, bytes_per_offset).max(log.unexpired_start(rule, ctx.now));
        if start > log.start() {
            self.proposed_start = start;
            ctx.propose(Body::LogStart(start), Purpose::Background);
        } else if let Some(expiry) = log.next_expiry(rule)
            && self.deadline.is_none_or(|deadline| expiry < deadline)
        {
            let timer = Timer::Feature(FeatureTimer::LogStart);
            if let Some(later) = self.deadline.replace(expiry) {
                ctx.timers.cancel(later, timer);
            }
            ctx.timers.set(expiry, timer);
        }
    }

    fn set_charge(&mut self, bytes: usize) {
        if bytes != self.charged_bytes {
            self.budget.adjust_hub_state_bytes(bytes as isize - self.charged_bytes as isize);
            self.charged_bytes = bytes;
        }
    }
}

impl Drop for RetentionUpkeep {
    fn drop(&mut self) {
        self.set_charge(0);
    }
}
