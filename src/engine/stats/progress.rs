//! Measures how long a hub's oldest unfinished write or read has been waiting.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use oncewire_core::log::Offset;
use parking_lot::Mutex;

/// The maximum number of unapplied offsets that are remembered. Later ones count from when there is room.
const UNAPPLIED_MAX: usize = 1_200;

/// A hub's progress. It can be read while the hub's task is stuck.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The start times of the appends in flight, oldest first.
    appends: Mutex<VecDeque<Instant>>,
    /// The offset of the last record that has been applied.
    applied: AtomicU64,
    /// Offsets that have not been applied, each with the time since which it has been known. Oldest first.
    unapplied: Mutex<VecDeque<(Offset, Instant)>>,
}

impl Progress {
    pub(crate) fn on_append_start(&self, started_at: Instant) {
        self.appends.lock().push_back(started_at);
    }

    pub(crate) fn on_append_end(&self, started_at: Instant) {
        let mut appends = self.appends.lock();
        if let Some(index) = appends.iter().position(|time| *time == started_at) {
            appends.remove(index);
        }
    }

    pub(crate) fn set_applied(&self, offset: Offset) {
        self.applied.store(offset.0, Ordering::Relaxed);
    }

    /// Notes that the log has reached `known`. Returns the age of the oldest append in flight, or of the oldest
    /// offset that has been noted and not applied.
    pub(crate) fn measure(&self, now: Instant, known: Offset) -> Duration {
        let applied = Offset(self.applied.load(Ordering::Relaxed));
        let mut unapplied = self.unapplied.lock();
        unapplied.retain(|(offset, _)| *offset > applied);
        let newest = unapplied.back().map_or(applied, |(offset, _)| *offset);
        if known > newest && unapplied.len() < UNAPPLIED_MAX {
            unapplied.push_back((known, now));
        }
        let read_since = unapplied.front().map_or(now, |(_, time)| *time);
        let write_since = self.appends.lock().front().copied().unwrap_or(now);
        now.saturating_duration_since(read_since.min(write_since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unfinished_write_or_read_counts_and_an_idle_hub_has_none() {
        let progress = Progress::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let measure = |second, known| progress.measure(at(second), Offset(known)).as_secs();
        progress.set_applied(Offset(10));
        assert_eq!([measure(0, 10), measure(100, 10)], [0, 0]);

        assert_eq!(
            [measure(101, 20), measure(103, 30), measure(104, 30)],
            [0, 2, 3]
        );
        progress.set_applied(Offset(25));
        assert_eq!(measure(105, 30), 2);
        progress.set_applied(Offset(30));

        progress.on_append_start(at(110));
        progress.on_append_start(at(112));
        progress.on_append_start(at(113));
        progress.on_append_end(at(112));
        assert_eq!(measure(115, 30), 5);
        progress.on_append_end(at(110));
        assert_eq!(measure(115, 30), 2);
    }

    #[test]
    fn a_stuck_hub_remembers_a_limited_number_of_offsets_and_its_lag_keeps_growing() {
        let progress = Progress::default();
        let start = Instant::now();
        for second in 0..=UNAPPLIED_MAX as u64 {
            let age = Duration::from_secs(second);
            assert_eq!(progress.measure(start + age, Offset(second + 1)), age);
        }
        assert_eq!(progress.unapplied.lock().len(), UNAPPLIED_MAX);
    }
}
