//! The wall clock, for externally visible times, and each hub's monotonic time, for its deadlines.
//!
//! | Clock | Source | Used for |
//! |---|---|---|
//! | wall clock | the operating system; may jump | tokens, certificates, dates |
//! | boot clock | the wall clock at process start, monotonic from there | the base of hub time, and ages that belong to no hub |
//! | hub time | the boot clock plus the log's lead | retention, time-to-live, idempotency, checkpoints |
//!
//! A log's lead is the amount by which its latest timestamp is ahead of the boot clock. Adding it keeps hub
//! time from going backwards after a restart; see [`HubTime`]. Hub time does not advance while the machine is
//! suspended.
//!
//! In a cluster, hub time also follows the timestamps in the log. All gateways therefore use the clock that
//! is furthest ahead, and a time-to-live stamped by one means the same on the others.
//!
//! So hub time can be hours away from the wall clock. [`HubClock::offset`] converts every time that a user sees or
//! gives. An age needs no conversion, because it is the difference of two readings of one monotonic clock.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oncewire_core::log::{ClockOffset, HubTime, IssueTime, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use time::OffsetDateTime;
use time::macros::format_description;
use tokio::time::Instant;

/// A warning is logged if a log is ahead of the boot clock by more than this many milliseconds.
const LOG_AHEAD_WARNING_MS: u64 = 300_000;
/// Hub time jumps forward only if it is more than this many milliseconds behind a shared log's timestamps.
/// Without this slack, rounding would make gateways push each other's clocks forward.
const FOLLOW_SLACK_MS: u64 = 100;
/// A hub keeps its offset from the wall clock while that is wrong by at most this many milliseconds. With correct
/// clocks it thus stays 0, and a message shows the same time in every response of every gateway.
const OFFSET_SLACK_MS: u64 = 1_000;

/// Returns the wall clock time, for tokens, certificates and externally visible dates. It may jump in either
/// direction.
pub fn wall_clock() -> Time {
    Time(issue_time().0 / 1000)
}

/// Returns the wall clock time as precisely as tokens and their revocations are compared.
pub fn issue_time() -> IssueTime {
    let since_epoch = system_time().duration_since(UNIX_EPOCH).unwrap_or_default();
    IssueTime(u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX))
}

/// Formats a time of the wall clock as RFC 3339, in UTC and with milliseconds.
pub fn format_time(Time(ms): Time) -> String {
    let since_epoch = time::Duration::milliseconds(ms as i64);
    let time = OffsetDateTime::UNIX_EPOCH.saturating_add(since_epoch);
    let format =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    // Only a format with a part that a date lacks could fail.
    time.format(format).unwrap_or_default()
}

/// Returns a sentence with the current time, for a refusal that the caller's clock may have caused.
pub fn clock_hint() -> String {
    format!("The gateway's time is {}.", format_time(wall_clock()))
}

/// Reads the system's clock. In a debug build, `ONCEWIRE_TEST_CLOCK_SECONDS` replaces that with one that starts at this
/// Unix time. It does not affect the comparison with the clock of NATS.
fn system_time() -> SystemTime {
    static TEST_START: LazyLock<Option<(Duration, std::time::Instant)>> = LazyLock::new(|| {
        let text = std::env::var("ONCEWIRE_TEST_CLOCK_SECONDS").ok()?;
        let since_epoch = Duration::from_secs(text.parse().ok()?);
        Some((since_epoch, std::time::Instant::now()))
    });
    if cfg!(debug_assertions)
        && let Some((since_epoch, started_at)) = *TEST_START
    {
        return UNIX_EPOCH + since_epoch + started_at.elapsed();
    }
    SystemTime::now()
}

/// A monotonic clock that starts at the wall clock time at which the process started. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct BootClock(Arc<BootClockState>);

#[derive(Debug)]
struct BootClockState {
    start_time: Time,
    started_at: Instant,
    /// Set once the warning about a log that is ahead of the wall clock has been logged.
    has_warned: AtomicBool,
    /// The lead of each hub whose log was ahead of this clock. An entry is kept when its hub is closed, so
    /// that the hub's time does not go backwards when it is reopened.
    hub_leads: Mutex<HashMap<HubName, HubTime>>,
}

impl BootClock {
    /// Starts a boot clock at the wall clock time `wall_time`.
    pub(super) fn start(wall_time: Time) -> Self {
        Self(Arc::new(BootClockState {
            start_time: wall_time,
            started_at: Instant::now(),
            has_warned: AtomicBool::new(false),
            hub_leads: Mutex::default(),
        }))
    }

    pub(super) fn now(&self) -> Time {
        self.0
            .start_time
            .plus_ms(u64::try_from(self.0.started_at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the lead over this clock for a hub that is being opened. `last_log_time` is the latest
    /// timestamp in its log. The lead is remembered, and is never less than when this process last opened the
    /// hub.
    fn hub_lead(&self, hub: &HubName, last_log_time: Time) -> HubTime {
        let mut hub_leads = self.0.hub_leads.lock();
        let previous = hub_leads.get(hub).copied().unwrap_or_default();
        let time = HubTime::start(self.now(), last_log_time);
        if previous.ahead_ms() >= time.ahead_ms() {
            return previous;
        }
        hub_leads.insert(hub.clone(), time);
        time
    }

    /// Creates the clock of a hub that is being opened. It is not valid until [`HubClock::start`] is called.
    pub(super) fn hub_clock(&self, hub: &HubName) -> HubClock {
        let hub = hub.clone();
        let boot = self.clone();
        HubClock(Arc::new(HubClockState {
            hub,
            boot,
            time: OnceLock::new(),
            advanced_ms: AtomicU64::new(0),
            offset: Mutex::default(),
        }))
    }
}

/// A hub's clock. Once started, it never goes backwards, and jumps forward only to catch up with the
/// timestamps of another gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct HubClock(Arc<HubClockState>);

#[derive(Debug)]
struct HubClockState {
    hub: HubName,
    boot: BootClock,
    /// The hub's lead over the boot clock. Set by `HubClock::start`.
    time: OnceLock<HubTime>,
    /// The milliseconds by which other gateways' records have advanced this clock.
    advanced_ms: AtomicU64,
    /// The latest result of `HubClock::offset`.
    offset: Mutex<ClockOffset>,
}

impl HubClock {
    /// Returns the current hub time.
    pub fn now(&self) -> Time {
        let time = self.0.time.get().copied().unwrap_or_default();
        time.at(self.0.boot.now())
            .plus_ms(self.0.advanced_ms.load(Ordering::Relaxed))
    }

    /// Returns the offset that converts between hub time and the wall clock, as that is set now.
    pub fn offset(&self) -> ClockOffset {
        self.offset_from(wall_clock)
    }

    fn offset_from(&self, read_wall_clock: impl FnOnce() -> Time) -> ClockOffset {
        let mut offset = self.0.offset.lock();
        // Read hub time twice, so that a pause of this thread is not taken for a jump.
        let before = self.now();
        let wall_time = read_wall_clock();
        let after = self.now();
        let expected = offset.to_hub_time(wall_time);
        let actual = expected.max(before).min(after);
        if expected.0.abs_diff(actual.0) > OFFSET_SLACK_MS {
            *offset = ClockOffset::new(wall_time, actual);
        }
        *offset
    }

    /// Advances the clock to `log_time`, the latest timestamp in a log that other gateways also write. Does
    /// nothing before `start`, or if the clock is at most `FOLLOW_SLACK_MS` behind.
    pub(super) fn advance_to(&self, log_time: Time) {
        let Some(time) = self.0.time.get() else {
            return;
        };
        let ahead_ms = log_time.0.saturating_sub(time.at(self.0.boot.now()).0);
        if ahead_ms.saturating_sub(FOLLOW_SLACK_MS) > self.0.advanced_ms.load(Ordering::Relaxed) {
            self.0.advanced_ms.fetch_max(ahead_ms, Ordering::Relaxed);
        }
    }

    /// Returns the hub's downtime, in milliseconds: the time from `last_log_time`, the latest timestamp in
    /// the log, to the start of this process. It is measured by the wall clock, so it is wrong if that clock
    /// has jumped in between. It is 0 if the log is new, or if `last_log_time` is after the start of this
    /// process, as it is when a hub that this process has written to is reopened.
    pub(super) fn downtime_ms(&self, last_log_time: Time) -> u64 {
        if last_log_time == Time::default() {
            0
        } else {
            self.0.boot.0.start_time.0.saturating_sub(last_log_time.0)
        }
    }

    /// Starts the clock after the existing log has been folded, and returns the current hub time.
    /// `last_log_time` is the latest timestamp in the log. Warns, once per boot, if a log is far ahead of the
    /// boot clock.
    pub(super) fn start(&self, last_log_time: Time) -> Time {
        self.0.time.get_or_init(|| {
            let HubClockState { hub, boot, .. } = &*self.0;
            let time = boot.hub_lead(hub, last_log_time);
            if time.ahead_ms() > LOG_AHEAD_WARNING_MS && !boot.0.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    %hub,
                    ahead_seconds = time.ahead_ms() / 1000,
                    "the wall clock is behind the hub's log: this hub, and any other whose log is ahead, continues \
                     from its log's time. Tokens and certificates still use the wall clock"
                );
            }
            time
        });
        self.now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl HubClock {
        /// Returns a clock that belongs to no real hub.
        pub(crate) fn for_test() -> Self {
            BootClock::start(wall_clock()).hub_clock(&HubName::new("test").unwrap())
        }
    }

    fn hub() -> HubName {
        HubName::new("chat").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn hub_time_starts_once_at_the_later_of_wall_clock_and_log_time() {
        for (wall_time, last_log_time, expected_start) in [
            (5_000, 0, 5_000),
            (5_000, 5_000, 5_000),
            (5_000, 90_000_000_000, 90_000_000_000),
        ] {
            let clock = BootClock::start(Time(wall_time)).hub_clock(&hub());
            assert_eq!(clock.start(Time(last_log_time)), Time(expected_start));
            tokio::time::advance(Duration::from_millis(1_234)).await;
            assert_eq!(clock.now(), Time(expected_start + 1_234));
            assert_eq!(
                clock.start(Time(u64::MAX)),
                Time(expected_start + 1_234),
                "it begins once"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hub_time_advances_to_log_time_but_never_goes_back() {
        let clock = BootClock::start(Time(5_000)).hub_clock(&hub());
        clock.start(Time(0));
        for (log, now) in [
            (1_000, 5_000),
            (5_000 + FOLLOW_SLACK_MS, 5_000),
            (9_000, 9_000),
            (6_000, 9_000),
        ] {
            clock.advance_to(Time(log));
            assert_eq!(clock.now(), Time(now));
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(clock.now(), Time(10_000));
    }

    #[tokio::test(start_paused = true)]
    async fn the_offset_follows_only_jumps_beyond_the_slack() {
        let clock = BootClock::start(Time(5_000)).hub_clock(&hub());
        for (wall_time, shown) in [
            (5_000 + OFFSET_SLACK_MS, 5_000),
            (5_000 - OFFSET_SLACK_MS, 5_000),
            (5_001 + OFFSET_SLACK_MS, 5_001 + OFFSET_SLACK_MS),
            (90_000, 90_000),
            (90_001, 90_000),
            (2_000, 2_000),
        ] {
            let offset = clock.offset_from(|| Time(wall_time));
            assert_eq!(offset.to_wall_time(clock.now()), Time(shown));
            assert_eq!(offset.to_hub_time(Time(shown)), Time(5_000));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hub_opened_later_uses_the_boot_clock() {
        let boot = BootClock::start(Time(5_000));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(boot.hub_clock(&hub()).start(Time(0)), Time(65_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reopened_hub_keeps_its_time_offset() {
        let boot = BootClock::start(Time(5_000));
        assert_eq!(
            boot.hub_clock(&hub()).start(Time(1_000_000)),
            Time(1_000_000)
        );
        tokio::time::advance(Duration::from_secs(60)).await;
        for expected in [1_060_000, 3_060_000] {
            // Nothing has been written to the hub's log in the meantime.
            assert_eq!(
                boot.hub_clock(&hub()).start(Time(1_000_000)),
                Time(expected)
            );
            tokio::time::advance(Duration::from_secs(2_000)).await;
        }
    }
}
