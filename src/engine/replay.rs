//! Tracks the log replay of starting hubs, for a progress bar.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use oncewire_protocol::log::Offset;

/// The combined replay progress of all shards since the process started.
#[derive(Debug, Default)]
pub struct Replays {
    done: AtomicU64,
    total: AtomicU64,
}

impl Replays {
    /// Returns the number of offsets replayed, and the total. A hub counts once its checkpoints are loaded.
    pub fn progress(&self) -> (u64, u64) {
        (self.done.load(Relaxed), self.total.load(Relaxed))
    }

    /// Registers a shard that replays the offsets `from..end`.
    pub(super) fn begin(self: &Arc<Self>, from: Offset, end: Offset) -> Replay {
        self.total.fetch_add(end.0.saturating_sub(from.0), Relaxed);
        Replay { all: Arc::clone(self), left: from.0..end.0 }
    }
}

/// The replay of one shard.
pub(super) struct Replay {
    all: Arc<Replays>,
    left: Range<u64>,
}

impl Replay {
    /// Records that the shard has read its log up to and including `last`.
    pub(super) fn reach(&mut self, last: Offset) {
        let next = self.left.end.min(last.0 + 1);
        if next > self.left.start {
            self.all.done.fetch_add(next - self.left.start, Relaxed);
            self.left.start = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_add_up_and_new_records_do_not_count() {
        let all = Arc::<Replays>::default();
        let (mut one, mut other) = (all.begin(Offset(10), Offset(20)), all.begin(Offset(0), Offset(5)));
        one.reach(Offset(12));
        assert_eq!(all.progress(), (3, 15));
        one.reach(Offset(30));
        one.reach(Offset(31));
        other.reach(Offset(4));
        assert_eq!(all.progress(), (15, 15));
    }
}
