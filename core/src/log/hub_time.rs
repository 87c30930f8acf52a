//! A hub's clock, which measures retention, time-to-live, and how long request ids are remembered.
//!
//! The boot's clock reads the wall clock once, at process start, and is monotonic from there. When a hub is
//! opened, the latest timestamp in its log may be ahead of that clock. The hub's time is the boot's clock
//! plus the amount by which the log was ahead, if it was. While the hub is open, its time therefore never
//! jumps, never goes backwards, and is never earlier than the timestamps that the log held when it was
//! opened.
//!
//! Without this correction, one timestamp from a wall clock that was briefly ahead would stall all timeouts
//! until the clock caught up with the log, even after a restart.
//!
//! A clock that is wrongly ahead of the log is not corrected, because that is indistinguishable from a long
//! downtime. To limit the harm in both cases, a boot's `Booted` record states the length of the downtime. The
//! fold does not count that time towards an age if an early expiry would lose or duplicate a message, as with
//! remembered request ids and the messages of subscriptions.

use super::Time;

/// The amount by which a hub's time is ahead of the boot's clock. It is fixed when the hub is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HubTime {
    ahead_ms: u64,
}

impl HubTime {
    /// Starts the hub's time at the later of the boot's clock, `boot_clock`, and the last timestamp in the
    /// log or its checkpoint, `last_logged`.
    pub fn start(boot_clock: Time, last_logged: Time) -> Self {
        Self {
            ahead_ms: last_logged.0.saturating_sub(boot_clock.0),
        }
    }

    /// Converts a reading of the boot's clock to the hub's time.
    pub fn at(self, boot_clock: Time) -> Time {
        boot_clock.plus_ms(self.ahead_ms)
    }

    /// Returns the amount by which the log was ahead of the boot's clock, in milliseconds.
    pub fn ahead_ms(self) -> u64 {
        self.ahead_ms
    }
}

/// The amount by which the wall clock is ahead of a hub's time, in milliseconds. It converts the times that users see
/// or give. It differs between gateways and changes with the wall clock, so the fold never uses it (R5).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClockOffset(i64);

impl ClockOffset {
    /// Takes readings of both clocks at the same moment.
    pub fn new(wall_time: Time, hub_time: Time) -> Self {
        Self(wall_time.0.wrapping_sub(hub_time.0).cast_signed())
    }

    /// Converts a reading of the hub's clock. A result before 1970 becomes 1970.
    pub fn to_wall_time(self, hub_time: Time) -> Time {
        Time(hub_time.0.saturating_add_signed(self.0))
    }

    /// Converts a reading of the wall clock. A result before 1970 becomes 1970.
    pub fn to_hub_time(self, wall_time: Time) -> Time {
        Time(wall_time.0.saturating_add_signed(self.0.saturating_neg()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_time_starts_at_the_later_of_clock_and_log_and_advances_with_the_clock() {
        for (boot_clock, last_logged, at_start, later) in [
            (1_000, 0, 1_000, 1_500),
            (1_000, 1_000, 1_000, 1_500),
            (1_000, 9_000, 9_000, 9_500),
        ] {
            let time = HubTime::start(Time(boot_clock), Time(last_logged));
            assert_eq!(time.at(Time(boot_clock)), Time(at_start));
            assert_eq!(time.at(Time(boot_clock + 500)), Time(later));
        }
        let end = HubTime::start(Time(0), Time(u64::MAX));
        assert_eq!(end.at(Time(5)), Time(u64::MAX));
    }
}
