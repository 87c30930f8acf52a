//! Saves a hub's [`DefinitionsCheckpoint`] whenever it has changed, without waiting for a round.

use crate::hub::HubState;
use crate::hub::features::state::State as _;
use crate::log::{
    CheckpointChange, CheckpointKey, DefinitionsCheckpoint, HubCheckpoint, Offset, Time,
};

/// Tracks whether the stored definitions are current.
#[derive(Debug, Default)]
pub(super) struct DefinitionsWriter {
    /// The offset that the stored part covers, or that the write in flight does.
    covered_offset: Option<Offset>,
    /// After a failed write, the time of the next attempt.
    retry_at: Option<Time>,
}

impl DefinitionsWriter {
    pub fn new(covered_offset: Option<Offset>) -> Self {
        Self {
            covered_offset,
            retry_at: None,
        }
    }

    /// Returns true if the definitions have changed since they were stored, and no failure delays the write.
    pub fn is_due(&self, now: Time, state: &HubState) -> bool {
        changed_at(state) > self.covered_offset && self.retry_at <= Some(now)
    }

    /// Returns the change that stores the definitions as of the offset `applied`.
    pub fn start_write(&mut self, state: &HubState, applied: Offset) -> CheckpointChange {
        self.covered_offset = Some(applied);
        save_definitions(state, applied)
    }

    pub fn on_write_failed(&mut self, retry_at: Time) {
        self.covered_offset = None;
        self.retry_at = Some(retry_at);
    }
}

/// Returns the offset of the last record that has changed the definitions.
pub(in crate::hub) fn changed_at(state: &HubState) -> Option<Offset> {
    let configured_at = state.rules.configured_offset();
    let subscribed_at = state.subscriptions.changed_at();
    // Only the messages of subscriptions have keys.
    let started_at = state.subscriptions().and(state.starts.last_offset());
    configured_at.max(subscribed_at).max(started_at)
}

/// Returns the change that stores the definitions in `state`, which has applied the log up to `covered_offset`.
pub(in crate::hub) fn save_definitions(
    state: &HubState,
    covered_offset: Offset,
) -> CheckpointChange {
    let mut hub = HubCheckpoint::default();
    state.rules.save(&mut hub);
    state.starts.save(&mut hub);
    let definitions = DefinitionsCheckpoint {
        rules: hub.rules,
        subscriptions: state.subscriptions.definitions(),
        starts: hub.starts,
    };
    CheckpointChange::Save {
        key: CheckpointKey::Definitions,
        covered_offset,
        bytes: definitions.encode(),
    }
}
