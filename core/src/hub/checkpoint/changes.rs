//! Tracks the changes that no checkpoint has yet, so that a quiet hub saves them too. A repair can't tell which jobs were
//! finished between a damaged record and the end of the log, unless a checkpoint follows the damage.
//!
//! Counts are readings of `HubState::changes`.

use crate::log::Time;

/// The changes of a hub, and how far rounds have saved them.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The latest count.
    count: u64,
    /// The count at the start of the latest round.
    started: u64,
    /// The count at the start of the last completed round.
    saved: u64,
    /// The time of the first change after `started`.
    changed_at: Option<Time>,
    /// The count that must be saved before the hub stops.
    required: u64,
}

impl Changes {
    pub fn update(&mut self, now: Time, count: u64) {
        self.count = count;
        if count > self.started {
            self.changed_at.get_or_insert(now);
        }
    }

    /// Returns the time of the first change that no round has begun to save.
    pub fn changed_at(&self) -> Option<Time> {
        self.changed_at
    }

    /// Makes `is_save_required` true until the changes so far are saved, or a round fails.
    pub fn require_save(&mut self) {
        self.required = self.count;
    }

    pub fn is_save_required(&self) -> bool {
        self.saved < self.required
    }

    pub fn on_round_started(&mut self) {
        self.started = self.count;
        self.changed_at = None;
    }

    pub fn on_round_completed(&mut self) {
        self.saved = self.started;
    }

    /// Notes that the latest round will not complete, if it has not yet.
    pub fn on_round_abandoned(&mut self) {
        self.started = self.saved;
    }

    pub fn on_round_failed(&mut self) {
        self.on_round_abandoned();
        self.required = 0;
    }
}
