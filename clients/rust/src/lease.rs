//! What the client knows about a job's lease.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// A moment on two clocks. The monotonic clock may stand still while the machine sleeps, and the wall clock may be
/// set back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    monotonic: Instant,
    wall: SystemTime,
}

impl Moment {
    pub fn now() -> Self {
        Self {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    /// Returns the longer of the times that the clocks have counted since this moment.
    pub fn elapsed(self) -> Duration {
        let wall = self.wall.elapsed().unwrap_or_default();
        wall.max(self.monotonic.elapsed())
    }
}

/// The state of a lease, which the driver shares with the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    /// The lease's age is unknown, so it may have run out.
    Unconfirmed,
    /// The lease was granted or renewed after `since`. Work may begin until `begin_within` after that moment.
    Held {
        since: Moment,
        begin_within: Duration,
    },
    /// This client has settled the job.
    Settled,
}

impl LeaseState {
    /// Returns the state of a lease of `duration` that was granted after `since`. Work may begin in its first half.
    pub fn granted(since: Moment, duration: Duration) -> Self {
        Self::Held {
            since,
            begin_within: duration / 2,
        }
    }

    /// Returns the state after a successful renewal that was submitted at `since`. Work may begin in the first half
    /// of what is left now. Otherwise a link whose round trip takes half a lease would hold the job back for ever.
    pub fn renewed(since: Moment, duration: Duration) -> Self {
        let spent = since.elapsed().min(duration);
        Self::Held {
            since,
            begin_within: spent + duration.saturating_sub(spent) / 2,
        }
    }

    /// Returns true if the application may be given the job now.
    pub fn allows_work(&self) -> bool {
        match self {
            Self::Held {
                since,
                begin_within,
            } => since.elapsed() < *begin_within,
            Self::Unconfirmed | Self::Settled => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(10_000);

    /// Returns a moment since which the machine has slept for `seconds`.
    fn ago(seconds: u64) -> Moment {
        Moment {
            monotonic: Instant::now(),
            wall: SystemTime::now() - Duration::from_secs(seconds),
        }
    }

    #[test]
    fn work_begins_only_in_the_first_half_of_a_new_lease() {
        assert!(LeaseState::granted(ago(4_000), LEASE).allows_work());
        assert!(!LeaseState::granted(ago(5_001), LEASE).allows_work());
    }

    #[test]
    fn a_slow_renewal_allows_work_unless_it_took_the_whole_lease() {
        assert!(LeaseState::renewed(ago(8_000), LEASE).allows_work());
        assert!(!LeaseState::renewed(ago(10_001), LEASE).allows_work());
    }
}
