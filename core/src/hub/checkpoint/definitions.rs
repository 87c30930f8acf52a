//! Saves a hub's [`DefinitionsCheckpoint`](crate::log::DefinitionsCheckpoint) whenever it has changed, without waiting for a round.

use std::collections::BTreeSet;

use super::inventory::Inventory;
use crate::hub::features::HubState;
use crate::log::{CheckpointChange, CheckpointKey, Offset, Time, encode_revocations};

/// The time after a write for which further revocations wait, in milliseconds. Frequent revocations would otherwise
/// keep the writer busy, and starve the checkpoint rounds.
const REVOCATIONS_PAUSE_MS: u64 = 50;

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
    /// The numbers of the pages of revocations that are stored, or may be if `is_in_doubt`.
    pages: BTreeSet<u64>,
    /// The last write deletes the pages before this one.
    first_listed_page: u64,
    /// True if the last write must be repeated, with all pages.
    is_in_doubt: bool,
    /// After a failed write, the time of the next attempt.
    retry_at: Option<Time>,
}

impl DefinitionsWriter {
    pub fn new(stored: &Inventory) -> Self {
        Self {
            covered_offset: stored.definitions,
            pages: stored.revocation_copies.clone(),
            first_listed_page: 0,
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

    /// Returns the time of the next write, if one is waiting for a pause or a retry.
    pub fn next_due_time(&self, state: &HubState) -> Option<Time> {
        let retry_at = self.retry_at.filter(|_| self.is_in_doubt);
        retry_at.or(self.revocations_due_at(state))
    }

    /// Returns the time at which the revocations are to be written, if they have changed.
    fn revocations_due_at(&self, state: &HubState) -> Option<Time> {
        (state.revocations_version() != self.revocations_version).then_some(self.revocations_due_at)
    }

    /// Returns the changes that store the definitions in `state`, which has applied the log up to `applied`. They must be
    /// stored atomically.
    pub fn start_write(&mut self, state: &HubState, applied: Offset) -> Vec<CheckpointChange> {
        let covered_offset = match self.covered_offset {
            Some(offset) if state.defined_at() <= Some(offset) => offset,
            Some(_) | None => applied,
        };
        self.covered_offset = Some(covered_offset);
        self.started_at = state.last_needed_start();
        self.revocations_version = state.revocations_version();
        let first_unsaved = match self.pages.last() {
            Some(last) if !self.is_in_doubt => last + 1,
            Some(_) | None => 0,
        };
        self.is_in_doubt = false;
        let mut changes = copy_revocations(state, first_unsaved, covered_offset);
        changes.push(save_definitions(state, covered_offset));
        let listed = state.revocation_pages().numbers();
        self.first_listed_page = listed.start;
        for number in self.pages.range(..listed.start) {
            let key = CheckpointKey::RevocationsCopy(*number);
            changes.push(CheckpointChange::Delete { key });
        }
        self.pages
            .extend(first_unsaved.max(listed.start)..listed.end);
        changes
    }

    pub fn on_written(&mut self, now: Time) {
        self.pages = self.pages.split_off(&self.first_listed_page);
        self.revocations_due_at = now.plus_ms(REVOCATIONS_PAUSE_MS);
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
/// They refer to the pages of `copy_revocations`.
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

/// Returns the changes that store the definitions' pages of revocations, from the number `from` on.
pub(in crate::hub) fn copy_revocations(
    state: &HubState,
    from: u64,
    covered_offset: Offset,
) -> Vec<CheckpointChange> {
    let mut changes = Vec::new();
    for (number, page) in state.revocation_pages().full_from(from) {
        changes.push(CheckpointChange::Save {
            key: CheckpointKey::RevocationsCopy(number),
            covered_offset,
            bytes: encode_revocations(page),
        });
    }
    changes
}
