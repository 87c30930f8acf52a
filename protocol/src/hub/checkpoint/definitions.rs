//! Saves a hub's [`DefinitionsCheckpoint`](crate::log::DefinitionsCheckpoint) whenever it has changed, without waiting for a round.

use crate::hub::features::HubState;
use crate::log::{CheckpointChange, CheckpointKey, Offset, Time};

/// Sets the pause between two writes for revocations: a millisecond per this many remembered users, so at most a second.
/// Each write lists all of those users, so frequent revocations would otherwise keep the store busy.
const REVOKED_USERS_PER_MS: usize = 100;

/// Tracks whether the stored definitions are current.
#[derive(Debug)]
pub(super) struct DefinitionsWriter {
    /// The offset that the last write covers. A start does not raise it, so that a repair can rely on older definitions
    /// that lack only starts.
    covered_offset: Option<Offset>,
    /// The offset of the last start that has been written.
    started_at: Option<Offset>,
    /// The version of the revocations that have been written.
    revocations_version: u64,
    /// The time until which a newer version waits.
    revocations_due_at: Time,
    /// True if the last write must be repeated.
    is_in_doubt: bool,
    /// After a failed write, the time of the next attempt.
    retry_at: Option<Time>,
}

impl DefinitionsWriter {
    pub fn new(covered_offset: Option<Offset>) -> Self {
        Self {
            covered_offset,
            started_at: None,
            revocations_version: 0,
            revocations_due_at: Time(0),
            is_in_doubt: false,
            retry_at: None,
        }
    }

    /// Returns true if the definitions have changed since they were stored, and no failure delays the write.
    pub fn is_due(&self, now: Time, state: &HubState) -> bool {
        let has_new_start = state.last_needed_start() > self.started_at;
        let has_revocation = self.revocations_due_at(state).is_some_and(|due| due <= now);
        let is_stale = self.is_in_doubt
            || has_new_start
            || has_revocation
            || state.defined_at() > self.covered_offset;
        is_stale && self.retry_at <= Some(now)
    }

    /// Like `is_due`, but also true while a revocation waits for its pause.
    pub fn is_urgent(&self, now: Time, state: &HubState) -> bool {
        let has_revocation = self.revocations_due_at(state).is_some();
        self.is_due(now, state) || (has_revocation && self.retry_at <= Some(now))
    }

    /// Returns the time at which the revocations are to be written, if they have changed.
    pub fn revocations_due_at(&self, state: &HubState) -> Option<Time> {
        (state.revocations_version() != self.revocations_version).then_some(self.revocations_due_at)
    }

    /// Returns the change that stores the definitions in `state`, which has applied the log up to `applied`.
    pub fn start_write(
        &mut self,
        now: Time,
        state: &HubState,
        applied: Offset,
    ) -> CheckpointChange {
        let covered_offset = match self.covered_offset {
            Some(offset) if state.defined_at() <= Some(offset) => offset,
            Some(_) | None => applied,
        };
        self.covered_offset = Some(covered_offset);
        self.started_at = state.last_needed_start();
        let pause_ms = (state.revoked_user_count() / REVOKED_USERS_PER_MS) as u64;
        self.revocations_version = state.revocations_version();
        self.revocations_due_at = now.plus_ms(pause_ms);
        self.is_in_doubt = false;
        save_definitions(state, covered_offset)
    }

    /// Notes that the stored definitions may be damaged.
    pub fn distrust(&mut self) {
        self.is_in_doubt = self.covered_offset.is_some();
    }

    pub fn on_write_failed(&mut self, retry_at: Time) {
        self.is_in_doubt = true;
        self.retry_at = Some(retry_at);
        self.revocations_due_at = self.revocations_due_at.max(retry_at);
    }
}

/// Returns the change that stores the definitions in `state`, which has applied the log up to `covered_offset`.
pub(in crate::hub) fn save_definitions(
    state: &HubState,
    covered_offset: Offset,
) -> CheckpointChange {
    CheckpointChange::Save {
        key: CheckpointKey::Definitions,
        covered_offset,
        bytes: state.definitions().encode(),
    }
}
