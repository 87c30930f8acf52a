//! The delivery audit: sums that balance only if every message reached each of its receivers exactly once.
//!
//! For each session, ended ones included:
//!
//! ```text
//! owed      = delivered
//! delivered = acknowledged + expired + waiting + ended unacknowledged
//! ```
//! A message is `owed` to each session that it is addressed to, and `delivered` once it enters that session's
//! outbox. From there it is `acknowledged` by the client, `expired` by its time-to-live, still `waiting`, or
//! `ended unacknowledged` because the session ended first.
//!
//! The two sides of each equation come from different code. The session table counts the owed messages,
//! mostly with one counter per group. The outbox counts the messages that enter and leave it, and `waiting`
//! is the number that it actually holds.

pub use crate::log::PublishCounts;

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

use super::HubState;
use super::hooks::Feature;
use super::state::{LogEntry, State, StoredState};
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::state::context::{ApplyContext, Change, EndedSession};
use crate::hub::state::session::Session;
use crate::hub::state::table::SessionTable;
use crate::log::{AckRecord, Body, ChunkCheckpoint, DeliveryCounts, HubCheckpoint};
use crate::session::{MemoryBudget, Rejection};

/// Limits the work of one batch of an audit (R15). Once a batch has visited this many sessions and group
/// memberships in total, it stops at the end of the current chunk.
const AUDIT_STEPS_MAX: usize = 10_000;

impl State for PublishCounts {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.counts = *self;
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        Some(stored.hub.counts)
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let counts = &mut state.audit;
        let body = &entry.record.body;
        if let Some((messages, _)) = body.published() {
            let left_out = entry.left_out.len();
            counts.published = counts
                .published
                .saturating_add((messages - left_out) as u64);
            counts.suppressed = counts.suppressed.saturating_add(left_out as u64);
        } else if let Body::Ack(AckRecord::RetrySuppressed { .. }) = body {
            counts.suppressed = counts.suppressed.saturating_add(1);
        } else if let Body::Ack(AckRecord::Report(report)) = body {
            counts.suppressed = counts.suppressed.saturating_add(report.suppressed);
        }
    }

    fn on_ignored(state: &mut HubState, _: &LogEntry, reason: IgnoreReason) {
        if let IgnoreReason::DuplicateRequest(None)
        | IgnoreReason::Rejected(Rejection::DuplicateMessage) = reason
        {
            state.audit.suppressed = state.audit.suppressed.saturating_add(1);
        }
    }
}

/// The sums of the ended sessions' counts, by chunk.
#[derive(Debug, Default)]
pub struct EndedCounts(BTreeMap<u16, DeliveryCounts>);

impl Feature for EndedCounts {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }

    #[inline]
    fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        for change in ctx.changes() {
            if let Change::Ended(ended) = change {
                self.on_session_removed(ended);
            }
        }
    }

    fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.ended_counts = self.0.get(&chunk).copied();
    }

    fn restore_chunk(&mut self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        if let Some(counts) = checkpoint.ended_counts {
            self.0.insert(chunk, counts);
        }
    }
}

impl EndedCounts {
    /// Adds the counts of a session that a record has ended. Its waiting messages count as ended
    /// unacknowledged.
    fn on_session_removed(&mut self, EndedSession { session, .. }: &EndedSession) {
        let mut counts = balance(session, session.owed);
        counts.ended_unacknowledged += std::mem::take(&mut counts.waiting);
        if counts != DeliveryCounts::default() {
            *self.0.entry(session.chunk).or_default() += counts;
        }
    }

    /// Sums the counts of the live and ended sessions in the chunks from `first_chunk` on, up to a work
    /// limit. Also returns the chunk to continue with, if any. A session that ends between two batches stays
    /// in its chunk, so it is counted once.
    pub fn audit(
        &self,
        sessions: &SessionTable,
        first_chunk: u16,
    ) -> (DeliveryCounts, Option<u16>) {
        let mut sum = DeliveryCounts::default();
        let mut steps = 0;
        let mut next_chunk = None;
        for (chunk, keys) in sessions.by_chunk().range(first_chunk..) {
            if steps >= AUDIT_STEPS_MAX {
                next_chunk = Some(*chunk);
                break;
            }
            for session in keys.iter().map(|key| &sessions[*key]) {
                sum += balance(session, sessions.owed_to(session));
                steps += 1 + session.groups.len();
            }
        }
        for (_, counts) in self.0.range(first_chunk..next_chunk.unwrap_or(u16::MAX)) {
            sum += *counts;
        }
        (sum, next_chunk)
    }
}

/// Returns a session's counts with their imbalance: the number of messages by which the two equations in
/// the module's documentation fail. `owed` is the number of messages that have been addressed to the session.
/// The imbalance is computed per session, so that one session's lost message can't hide another's duplicate.
pub fn balance(session: &Session, owed: u64) -> DeliveryCounts {
    let counts = session.outbox.lock().counts();
    let accounted =
        counts.acknowledged + counts.expired + counts.waiting + counts.ended_unacknowledged;
    let imbalance = owed
        .abs_diff(counts.delivered)
        .saturating_add(counts.delivered.abs_diff(accounted));
    DeliveryCounts {
        owed,
        imbalance,
        ..counts
    }
}

impl AddAssign for DeliveryCounts {
    fn add_assign(&mut self, other: Self) {
        let pairs = [
            (&mut self.owed, other.owed),
            (&mut self.delivered, other.delivered),
            (&mut self.acknowledged, other.acknowledged),
            (&mut self.expired, other.expired),
            (&mut self.waiting, other.waiting),
            (&mut self.ended_unacknowledged, other.ended_unacknowledged),
            (&mut self.imbalance, other.imbalance),
        ];
        for (sum, count) in pairs {
            *sum = sum.saturating_add(count);
        }
    }
}
