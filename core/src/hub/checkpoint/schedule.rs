//! Decides when the next checkpoint round starts.
//!
//! Sizes of the log are readings of [`Hub::applied_bytes`](crate::hub::Hub::applied_bytes), the total size of
//! the records that the hub has applied.

use super::changes::Changes;
use super::config::{CheckpointConfig, StoragePressure};
use crate::log::Time;

/// The limit on `idle_delay_ms` and `retry_ms` while the store is short of space, in milliseconds.
const PRESSURE_DELAY_MS: u64 = 1000;
/// In a shared log, rounds are `shared_pause_ms` apart, so that the other gateways can read records before
/// they are trimmed. While storage is full, that pause is divided by this number. No publishes are stored
/// then, so the other gateways need less time to read the log.
const FULL_PAUSE_DIVISOR: u64 = 3;

/// The schedule of a hub's checkpoint rounds.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    config: CheckpointConfig,
    pressure: StoragePressure,
    /// The total size of the stored chunks after the last completed round, or after the restore.
    chunk_bytes: u64,
    /// The size of the log when the latest round started. The log's growth is measured from here.
    last_start_bytes: u64,
    /// The size of the log at the start of the last completed round before the latest one. The log is
    /// trimmed up to here.
    previous_start_bytes: u64,
    /// The time at which the last round completed, or else the time of the first step.
    idle_since: Option<Time>,
    /// The start of the pause that precedes the next round. `None` unless this boot leads a shared log.
    paused_at: Option<Time>,
    /// The time of the last failure, until a round completes.
    failed_at: Option<Time>,
    /// True from a restore until the first round completes. The log may then still contain records that the
    /// restored checkpoint includes, and that a round would allow to be trimmed.
    has_old_log: bool,
    /// True while an erasure waits for a round.
    is_erasing: bool,
    changes: Changes,
}

impl Schedule {
    pub fn new(config: CheckpointConfig, is_restored: bool, chunk_bytes: u64) -> Self {
        Self {
            config,
            chunk_bytes,
            has_old_log: is_restored,
            ..Self::default()
        }
    }

    pub fn set_pressure(&mut self, pressure: StoragePressure) {
        self.pressure = pressure;
    }

    pub fn set_erasing(&mut self, is_erasing: bool) {
        self.is_erasing = is_erasing;
    }

    pub fn ignore_old_log(&mut self) {
        self.has_old_log = false;
    }

    /// Sets `idle_since` on the first step, so that the delay before the first round has a starting point. `changes` is
    /// the hub's count of changes.
    pub fn on_step(&mut self, now: Time, changes: u64) {
        self.idle_since.get_or_insert(now);
        self.changes.update(now, changes);
    }

    /// Makes a last round due at once, if the hub has changed.
    pub fn on_stop(&mut self, now: Time, changes: u64) {
        self.on_step(now, changes);
        if self.config.change_delay_ms.is_some() {
            self.changes.require_save();
        }
    }

    /// Returns true from `on_stop` until its round has completed, or any has failed.
    pub fn needs_last_round(&self) -> bool {
        self.changes.is_save_required()
    }

    /// Starts the pause before the first round in a shared log.
    pub fn on_became_leader(&mut self, now: Time) {
        self.paused_at = Some(now);
        self.changes.on_round_abandoned();
    }

    pub fn on_round_started(&mut self, log_bytes: u64) {
        self.changes.on_round_started();
        // A failed round has trimmed nothing, so its retry takes its place.
        if self.failed_at.is_none() {
            self.previous_start_bytes = self.last_start_bytes;
        }
        self.last_start_bytes = log_bytes;
    }

    pub fn on_round_failed(&mut self, now: Time) {
        self.failed_at = Some(now);
        self.changes.on_round_failed();
    }

    pub fn on_round_completed(&mut self, now: Time, chunk_bytes: u64) {
        self.changes.on_round_completed();
        self.chunk_bytes = chunk_bytes;
        self.failed_at = None;
        self.idle_since = Some(now);
        self.has_old_log = false;
        if self.paused_at.is_some() {
            self.paused_at = Some(now);
        }
    }

    /// Returns true if a round should start: the hub stops, the log has grown enough, or `next_due_time` has come.
    pub fn is_due(&self, now: Time, log_bytes: u64) -> bool {
        if self.needs_last_round() {
            return true;
        }
        if self.earliest_start().is_some_and(|earliest| now < earliest) {
            return false;
        }
        self.has_grown(log_bytes) || self.next_due_time(log_bytes).is_some_and(|due| due <= now)
    }

    /// Returns the time at which the next round is due even without new records, or `None` if none is needed.
    pub fn next_due_time(&self, log_bytes: u64) -> Option<Time> {
        let trim_at = self.next_trim_time(log_bytes);
        trim_at.into_iter().chain(self.next_save_time()).min()
    }

    /// Returns the time at which a round is due because the hub has changed.
    fn next_save_time(&self) -> Option<Time> {
        let due_at = self
            .changes
            .changed_at()?
            .plus_ms(self.config.change_delay_ms?);
        self.earliest_start().max(Some(due_at))
    }

    /// Returns the time at which a round is due so that the log can be trimmed, or because the last one has failed.
    pub fn next_trim_time(&self, log_bytes: u64) -> Option<Time> {
        if self.failed_at.is_some() {
            return self.earliest_start();
        }
        if self.is_erasing {
            return self.earliest_start().max(self.idle_since);
        }
        if !self.is_worth_a_round(log_bytes) {
            return None;
        }
        let due_at = self.idle_since?.plus_ms(self.idle_delay_ms(log_bytes));
        self.earliest_start().max(Some(due_at))
    }

    /// Returns the earliest time at which the next round may start, given the retry delay after a failure and
    /// the pause between rounds in a shared log. Returns `None` if neither applies.
    fn earliest_start(&self) -> Option<Time> {
        let mut pause_ms = self.config.shared_pause_ms;
        if self.pressure == StoragePressure::Full {
            pause_ms /= FULL_PAUSE_DIVISOR;
        }
        let retry_ms = self.shorten_under_pressure(self.config.retry_ms);
        let retry_at = self.failed_at.map(|time| time.plus_ms(retry_ms));
        let pause_end = self.paused_at.map(|time| time.plus_ms(pause_ms));
        retry_at.max(pause_end)
    }

    /// Returns true if the log has grown enough for a round since the last one started.
    fn has_grown(&self, log_bytes: u64) -> bool {
        let config = &self.config;
        let proportional = self
            .chunk_bytes
            .saturating_mul(config.log_bytes_per_state_byte);
        let threshold = config
            .log_bytes_min
            .max(proportional)
            .min(config.log_bytes_max / 4);
        log_bytes - self.last_start_bytes >= threshold
    }

    /// Returns true if a round is worth running for the records that it allows to be trimmed, even though the
    /// log has grown little.
    fn is_worth_a_round(&self, log_bytes: u64) -> bool {
        if self.has_old_log {
            return true;
        }
        let untrimmed_bytes = log_bytes - self.previous_start_bytes;
        if self.pressure == StoragePressure::Full {
            return untrimmed_bytes > 0;
        }
        let config = &self.config;
        let threshold = config
            .idle_log_bytes_min
            .max(self.chunk_bytes)
            .min(config.log_bytes_max / 4);
        untrimmed_bytes > threshold
    }

    /// Returns the delay before a round that is due only because `is_worth_a_round` holds.
    fn idle_delay_ms(&self, log_bytes: u64) -> u64 {
        if self.last_start_bytes > 0 && log_bytes == self.last_start_bytes {
            // No record has arrived since the last round started. Another round rewrites few chunks, and allows
            // the rest of the log to be trimmed.
            return 0;
        }
        self.shorten_under_pressure(self.config.idle_delay_ms)
    }

    fn shorten_under_pressure(&self, delay_ms: u64) -> u64 {
        match self.pressure {
            StoragePressure::Normal => delay_ms,
            StoragePressure::Low | StoragePressure::Full => delay_ms.min(PRESSURE_DELAY_MS),
        }
    }
}
