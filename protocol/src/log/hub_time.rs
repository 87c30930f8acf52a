//! A hub's clock, used for retention, time-to-live and request deduplication windows.
//!
//! The boot's clock reads the wall clock once, at process start, and is monotonic from there. The hub's time
//! is the boot's clock plus the amount by which the log was ahead when the hub was opened. It therefore never
//! jumps, never goes backwards, and is never earlier than the log's timestamps.
//!
//! Without this offset, one timestamp from a wall clock that was briefly ahead would stall all timeouts until
//! the clock caught up with the log, even after a restart. The opposite case is not corrected: a clock that
//! is ahead of the log is indistinguishable from a long downtime.

use super::Time;

/// The offset from the boot's clock to a hub's time. It is fixed for the whole boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HubTime {
    ahead_ms: u64,
}

impl HubTime {
    /// Starts the hub's time at the later of the boot's clock, `boot`, and the last timestamp in the log or
    /// its checkpoint, `last`.
    pub fn begin(boot: Time, last: Time) -> Self {
        Self { ahead_ms: last.0.saturating_sub(boot.0) }
    }

    /// Converts a reading of the boot's clock to the hub's time.
    pub fn at(self, boot: Time) -> Time {
        boot.plus_ms(self.ahead_ms)
    }

    /// Returns the amount by which the log was ahead of the boot's clock, in milliseconds.
    pub fn ahead_ms(self) -> u64 {
        self.ahead_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_begins_at_the_later_of_clock_and_log_and_goes_on_with_the_clock() {
        for (boot, last, begin, later) in
            [(1_000, 0, 1_000, 1_500), (1_000, 1_000, 1_000, 1_500), (1_000, 9_000, 9_000, 9_500)]
        {
            let time = HubTime::begin(Time(boot), Time(last));
            assert_eq!(time.at(Time(boot)), Time(begin));
            assert_eq!(time.at(Time(boot + 500)), Time(later));
        }
        let end = HubTime::begin(Time(0), Time(u64::MAX));
        assert_eq!(end.at(Time(5)), Time(u64::MAX));
    }
}
