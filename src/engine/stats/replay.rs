//! Tracks the log replay of starting hubs, for a progress bar.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use oncewire_core::log::Offset;

/// The combined replay progress of all hubs since the process started.
#[derive(Debug, Default)]
pub struct ReplayProgress {
    replayed: AtomicU64,
    total: AtomicU64,
}

impl ReplayProgress {
    /// Returns the number of offsets replayed so far, and the total number to replay. A hub is included only
    /// after its checkpoints are loaded, so the total can grow.
    pub fn progress(&self) -> (u64, u64) {
        (self.replayed.load(Relaxed), self.total.load(Relaxed))
    }

    /// Registers a hub that replays the offsets `from..end`.
    pub(crate) fn register(self: &Arc<Self>, from: Offset, end: Offset) -> HubReplay {
        self.total.fetch_add(end.0.saturating_sub(from.0), Relaxed);
        HubReplay {
            progress: Arc::clone(self),
            remaining: from.0..end.0,
        }
    }
}

/// Adds one hub's replay to the combined progress.
pub(crate) struct HubReplay {
    progress: Arc<ReplayProgress>,
    /// The offsets that the hub has yet to replay.
    remaining: Range<u64>,
}

impl HubReplay {
    /// Returns true if the hub has read all the offsets that it was to replay.
    pub(crate) fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Records that the hub has read its log up to and including `last`.
    pub(crate) fn advance_to(&mut self, last: Offset) {
        let next = self.remaining.end.min(last.0 + 1);
        if next > self.remaining.start {
            self.progress
                .replayed
                .fetch_add(next - self.remaining.start, Relaxed);
            self.remaining.start = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_sums_across_hubs_and_ignores_new_records() {
        let progress = Arc::<ReplayProgress>::default();
        let mut first = progress.register(Offset(10), Offset(20));
        let mut second = progress.register(Offset(0), Offset(5));
        first.advance_to(Offset(12));
        assert_eq!(progress.progress(), (3, 15));
        first.advance_to(Offset(30));
        first.advance_to(Offset(31));
        second.advance_to(Offset(4));
        assert_eq!(progress.progress(), (15, 15));
    }
}
