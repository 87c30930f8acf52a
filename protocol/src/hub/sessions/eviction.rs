//! Ends sessions to free memory (R9): those whose outbox is over its limits, and the victims of eviction
//! rounds.
//!
//! A round spans all shards of the process (see [`EvictionParticipant`]). This module is one shard's part in it.

use std::cmp::Reverse;
use std::ops::Bound;

use slotmap::{Key as _, KeyData};

use super::timer::Timer;
use super::{SessionKey, Shard};
use crate::log::{EndReason, Time};
use crate::session::{EvictionCandidate, EvictionParticipant, EvictionWork, Phase, Usage, UsageReport};
use crate::wire::{Close, ConnectionId};

/// The work limit for one batch of a census, about 4 ms (R15). An outbox entry costs one step.
pub(super) const USAGE_SCAN_STEPS_MAX: usize = 200_000;
/// The steps that a session costs in a census, apart from its outbox entries.
const SESSION_STEPS: usize = 20;
/// The pause after a round without victims, in milliseconds. The pressure may last until another gateway
/// acts.
const EVICTION_PAUSE_MS: u64 = 200;

/// A shard's state in the eviction rounds.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// Set once the shard is live.
    participant: Option<EvictionParticipant>,
    /// A census in progress, and the position of its next batch.
    usage_report: Option<(UsageReport, Bound<ConnectionId>)>,
}

impl Shard {
    /// Raises the memory budget by the restored bytes for one retention period (R14). That data was within
    /// the budget before the restart, and clients need time to resume and acknowledge it.
    pub(super) fn raise_budget_for_restore(&mut self, now: Time) {
        let restored_bytes = self.budget.used_bytes();
        if restored_bytes == 0 {
            return;
        }
        self.budget.raise_limit(restored_bytes);
        let retention = u64::from(self.settings.session_retention_seconds);
        self.timers.set(now.plus_seconds(retention), Timer::ResetBudget);
    }

    pub(super) fn reset_budget(&mut self, now: Time) {
        self.budget.restore_limit();
        self.end_overflowed(now);
    }

    /// Ends the sessions whose outbox has overflowed since the last call, if this boot decides for them (R5).
    pub(super) fn end_overflowed(&mut self, now: Time) {
        let mut overflowed = std::mem::take(&mut self.overflowed);
        for key in overflowed.drain(..) {
            if self.is_responsible_for(key) && self.sessions[key].outbox.lock().is_over_limits() {
                self.end_for_memory(now, key, EndReason::OutboxFull);
            }
        }
        self.overflowed = overflowed;
        if self.is_live && self.eviction.participant.is_none() {
            self.eviction.participant = Some(self.budget.join_eviction_rounds(self.ack_floors.queue.clone()));
        }
        self.check_pressure();
    }

    /// Carries out this shard's orders, if an eviction round has any. Called after every input, so that no
    /// kind of load can delay a round.
    pub(super) fn serve_eviction_round(&mut self, now: Time) {
        if let Some(usage_report) = self.run_eviction_tasks(now)
            && self.eviction.usage_report.is_none()
        {
            self.eviction.usage_report = Some((usage_report, Bound::Unbounded));
            self.continue_usage_scan(now);
        }
    }

    /// Counts the next batch of sessions, and submits the census after the last.
    pub(super) fn continue_usage_scan(&mut self, now: Time) {
        let Some((mut usage_report, from)) = self.eviction.usage_report.take() else { return };
        if let Some(next) = self.scan_batch(&mut usage_report, from) {
            self.eviction.usage_report = Some((usage_report, Bound::Included(next)));
            return self.timers.set(now.plus_ms(1), Timer::UsageScan);
        }
        let Some(participant) = &self.eviction.participant else { return };
        if self.budget.submit_report(participant, usage_report) {
            self.timers.set(now.plus_ms(EVICTION_PAUSE_MS), Timer::EvictionPause);
        }
        if let Some(usage_report) = self.run_eviction_tasks(now) {
            // Another shard has started the next round already.
            self.eviction.usage_report = Some((usage_report, Bound::Unbounded));
            self.timers.set(now.plus_ms(1), Timer::UsageScan);
        }
        self.check_pressure();
    }

    pub(super) fn end_eviction_pause(&self) {
        if let Some(participant) = &self.eviction.participant {
            participant.end_pause();
        }
    }

    /// Starts an eviction round if the process is over its budget.
    pub(super) fn check_pressure(&self) {
        if let Some(participant) = &self.eviction.participant {
            self.budget.check_pressure(participant);
        }
    }

    /// Ends this shard's victims. Returns the census to fill, if a round asks for one.
    fn run_eviction_tasks(&mut self, now: Time) -> Option<UsageReport> {
        let EvictionWork { victims, report: usage_report } =
            self.eviction.participant.as_ref()?.take_work()?;
        for victim in victims {
            let key = SessionKey::from(KeyData::from_ffi(victim));
            // It may have moved to another gateway since the census.
            if self.is_responsible_for(key) {
                self.end_for_memory(now, key, EndReason::Evicted);
            }
        }
        usage_report
    }

    /// Adds sessions to a census. Returns the first one that did not fit into this batch.
    fn scan_batch(&self, usage_report: &mut UsageReport, from: Bound<ConnectionId>) -> Option<ConnectionId> {
        let mut steps = 0;
        for (id, &key) in self.by_connection_id.range((from, Bound::Unbounded)) {
            if steps >= USAGE_SCAN_STEPS_MAX {
                return Some(id.clone());
            }
            steps += SESSION_STEPS;
            let session = &self.sessions[key];
            if matches!(session.phase, Phase::Ending(_)) {
                continue;
            }
            let (outbox, state_bytes) = (session.outbox.lock(), session.state_bytes());
            steps += outbox.message_count();
            let mut usage = outbox.usage();
            usage += Usage::exclusive(state_bytes);
            let is_local = self.is_responsible_for(key);
            let candidate =
                EvictionCandidate { usage, session: Reverse(key.data().as_ffi()), state_bytes, is_local };
            usage_report.add(session.principal(), candidate);
        }
        None
    }

    /// Ends a session because of its memory use, with the close code that matches `reason`.
    fn end_for_memory(&mut self, now: Time, key: SessionKey, reason: EndReason) {
        let Some(session) = self.sessions.get(key) else { return };
        let close = match (reason, session.identity.subprotocol.is_reliable()) {
            (EndReason::Evicted, _) => Close::MEMORY_EXHAUSTED,
            (_, true) => Close::OUTBOX_FULL,
            (_, false) => Close::SLOW_CONSUMER,
        };
        self.end_session(now, key, reason, Some(close));
    }
}
