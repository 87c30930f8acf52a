//! The wall clock, for externally visible times, and each hub's monotonic time, for its deadlines.
//!
//! ```text
//! wall clock --read once--> boot clock --plus the lead of the hub's log, if any--> hub time
//!                           (monotonic)
//! tokens, certificates, dates                     retention, time-to-live, windows, checkpoints
//! ```
//! See [`HubTime`] for the rationale. Hub time does not advance while the machine is suspended.
//!
//! In a cluster, hub time also follows the timestamps in the log. All gateways therefore use the clock that
//! is furthest ahead, and a time-to-live stamped by one means the same on the others.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use oncewire_protocol::log::{HubTime, Time};
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A warning is logged if a log is ahead of the wall clock by more than this many milliseconds.
const BEHIND_LOG_MS_MAX: u64 = 300_000;
/// The maximum lag of hub time relative to the log, in milliseconds. Without this slack, rounding would make
/// gateways push each other's clocks forward.
const FOLLOW_SLACK_MS: u64 = 100;

/// Returns the wall clock time, for tokens, certificates and externally visible dates. It may jump in either
/// direction.
pub fn wall_clock() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Time(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// A monotonic clock that starts at the wall clock time of the boot. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct BootClock(Arc<BootState>);

#[derive(Debug)]
struct BootState {
    began: Time,
    began_at: Instant,
    has_warned: AtomicBool,
    /// The time offsets of hubs whose logs were ahead of this clock. A reopened hub keeps its offset.
    ahead: Mutex<HashMap<HubName, HubTime>>,
}

impl BootClock {
    /// Starts a boot clock at the wall clock time `wall`.
    pub(super) fn begin(wall: Time) -> Self {
        let state = BootState {
            began: wall,
            began_at: Instant::now(),
            has_warned: AtomicBool::new(false),
            ahead: Mutex::default(),
        };
        Self(Arc::new(state))
    }

    pub(super) fn now(&self) -> Time {
        self.0.began.plus_ms(u64::try_from(self.0.began_at.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    fn hub_time(&self, hub: &HubName, last: Time) -> HubTime {
        let mut ahead = self.0.ahead.lock();
        let known = ahead.get(hub).copied().unwrap_or_default();
        let time = HubTime::begin(self.now(), last);
        if known.ahead_ms() >= time.ahead_ms() {
            return known;
        }
        ahead.insert(hub.clone(), time);
        time
    }

    /// Creates the clock of a hub that is being opened. It is not valid until [`HubClock::begin`] is called.
    pub(super) fn hub(&self, hub: &HubName) -> HubClock {
        let state = HubState {
            hub: hub.clone(),
            boot: self.clone(),
            time: OnceLock::new(),
            followed_ms: AtomicU64::new(0),
        };
        HubClock(Arc::new(state))
    }
}

/// A hub's clock. It never goes backwards, and jumps forward only to follow another gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct HubClock(Arc<HubState>);

#[derive(Debug)]
struct HubState {
    hub: HubName,
    boot: BootClock,
    time: OnceLock<HubTime>,
    /// The milliseconds by which other gateways' records have advanced this clock.
    followed_ms: AtomicU64,
}

impl HubClock {
    /// Returns the current hub time.
    pub fn now(&self) -> Time {
        let time = self.0.time.get().copied().unwrap_or_default();
        time.at(self.0.boot.now()).plus_ms(self.0.followed_ms.load(Ordering::Relaxed))
    }

    /// Advances the clock to `log`, the latest timestamp in a log that other gateways also write.
    pub(super) fn follow(&self, log: Time) {
        let Some(time) = self.0.time.get() else { return };
        let ahead_ms = log.0.saturating_sub(time.at(self.0.boot.now()).0);
        if ahead_ms.saturating_sub(FOLLOW_SLACK_MS) > self.0.followed_ms.load(Ordering::Relaxed) {
            self.0.followed_ms.fetch_max(ahead_ms, Ordering::Relaxed);
        }
    }

    /// Returns a clock that belongs to no real hub.
    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        BootClock::begin(wall_clock()).hub(&HubName::new("test").unwrap_or_else(|_| unreachable!()))
    }

    /// Starts the clock once the existing log has been folded, and returns the current hub time. `last` is
    /// the latest timestamp in the log.
    pub(super) fn begin(&self, last: Time) -> Time {
        self.0.time.get_or_init(|| {
            let HubState { hub, boot, .. } = &*self.0;
            let time = boot.hub_time(hub, last);
            if time.ahead_ms() > BEHIND_LOG_MS_MAX && !boot.0.has_warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    %hub,
                    ahead_seconds = time.ahead_ms() / 1000,
                    "the wall clock is behind what the hub's log says: the hub goes on from its log's time, and so does \
                     any other that is ahead; tokens and certificates go by the wall clock"
                );
            }
            time
        });
        self.now()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn hub() -> HubName {
        HubName::new("chat").unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_hubs_time_begins_at_the_later_of_wall_clock_and_log_and_only_time_moves_it() {
        for (wall, last, begins) in
            [(5_000, 0, 5_000), (5_000, 5_000, 5_000), (5_000, 90_000_000_000, 90_000_000_000)]
        {
            let clock = BootClock::begin(Time(wall)).hub(&hub());
            assert_eq!(clock.begin(Time(last)), Time(begins));
            tokio::time::advance(Duration::from_millis(1_234)).await;
            assert_eq!(clock.now(), Time(begins + 1_234));
            assert_eq!(clock.begin(Time(u64::MAX)), Time(begins + 1_234), "it begins once");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hubs_time_follows_a_clock_that_is_ahead_and_never_one_that_is_behind() {
        let clock = BootClock::begin(Time(5_000)).hub(&hub());
        clock.begin(Time(0));
        for (log, now) in [(1_000, 5_000), (5_000 + FOLLOW_SLACK_MS, 5_000), (9_000, 9_000), (6_000, 9_000)] {
            clock.follow(Time(log));
            assert_eq!(clock.now(), Time(now));
        }
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(clock.now(), Time(10_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hub_that_is_opened_later_counts_from_the_start_of_the_process() {
        let boot = BootClock::begin(Time(5_000));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(boot.hub(&hub()).begin(Time(0)), Time(65_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hub_that_is_opened_again_goes_on_as_it_was() {
        let boot = BootClock::begin(Time(5_000));
        assert_eq!(boot.hub(&hub()).begin(Time(1_000_000)), Time(1_000_000));
        tokio::time::advance(Duration::from_secs(60)).await;
        for expected in [1_060_000, 3_060_000] {
            // Nothing has been written to the hub's log in the meantime.
            assert_eq!(boot.hub(&hub()).begin(Time(1_000_000)), Time(expected));
            tokio::time::advance(Duration::from_secs(2_000)).await;
        }
    }
}
