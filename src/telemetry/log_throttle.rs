//! Log throttling for repeated failures. An episode is a run of occurrences of one failure. It ends after a
//! minute without an occurrence.
//!
//! ```text
//! first occurrence: the caller logs a warning
//! further ones:     only counted
//! a quiet minute:   a warning with the count and the duration
//! ```
//! The warning with the count and the duration is the episode's summary. The thread that writes the log
//! lines checks about once a second for episodes that have ended, and logs their summaries. It can't do so
//! while it is blocked in a write to standard error. At shutdown, a summary is also logged for each episode
//! that is still active.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An episode ends after this long without an occurrence.
const QUIET_PERIOD: Duration = Duration::from_secs(60);
/// The status in the summary of an episode that has ended.
const ENDED: &str = "no recurrence for a minute";
/// The maximum number of keys that `KeyedLogThrottle` throttles separately. Further keys share one throttle.
const KEYS_MAX: usize = 256;

/// The throttles with an episode whose summary has not been logged yet. The list is global, so that the
/// thread that writes the log lines can find them.
static ACTIVE_THROTTLES: Mutex<Vec<Arc<Mutex<State>>>> = Mutex::new(Vec::new());

/// A log throttle for one kind of repeated failure. Clones share their state.
#[derive(Debug, Clone)]
pub struct LogThrottle(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    description: &'static str,
    subject: String,
    tracker: EpisodeTracker,
    /// True while this state is in `ACTIVE_THROTTLES`.
    is_registered: bool,
}

impl LogThrottle {
    /// Creates a throttle. `description` describes the failure, and `subject` names what it affects, such as
    /// a hub, or is empty. Both are logged, so they must not contain secrets.
    pub fn new(description: &'static str, subject: impl Into<String>) -> Self {
        let subject = subject.into();
        let tracker = EpisodeTracker::default();
        Self(Arc::new(Mutex::new(State {
            description,
            subject,
            tracker,
            is_registered: false,
        })))
    }

    /// Counts an occurrence. Returns true if it starts an episode, in which case the caller should log a
    /// warning. Also logs the summary of the previous episode, if that has ended and was not logged yet.
    pub fn should_log(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        let Occurrence { is_first, ended } = state.tracker.record(now);
        let ended = ended.map(|ended| EpisodeReport::new(&state, ended));
        let should_register = is_first && !state.is_registered;
        if should_register {
            state.is_registered = true;
        }
        drop(state);
        if should_register {
            ACTIVE_THROTTLES.lock().push(Arc::clone(&self.0));
        }
        if let Some(report) = ended {
            report.log(ENDED);
        }
        is_first
    }

    /// Returns true if the throttle has an episode whose summary has not been logged yet.
    fn is_active(&self) -> bool {
        self.0.lock().is_registered
    }
}

/// Log throttles for one kind of failure, with a separate throttle for each key. A key names what the failure
/// affects, such as a hub. It is logged in the summary, so it must not contain secrets.
#[derive(Debug)]
pub struct KeyedLogThrottle<K> {
    description: &'static str,
    by_key: Mutex<HashMap<K, LogThrottle>>,
    /// The throttle that all further keys share while `KEYS_MAX` keys have an active episode.
    overflow: LogThrottle,
}

impl<K: Clone + Eq + Hash + std::fmt::Display> KeyedLogThrottle<K> {
    /// Creates an empty set of throttles. `description` describes the failure.
    pub fn new(description: &'static str) -> Self {
        Self {
            description,
            by_key: Mutex::default(),
            overflow: LogThrottle::new(description, "others"),
        }
    }

    /// Like [`LogThrottle::should_log`], using the throttle for `key`.
    pub fn should_log(&self, key: &K, now: Instant) -> bool {
        let throttle = {
            let mut by_key = self.by_key.lock();
            if by_key.len() >= KEYS_MAX && !by_key.contains_key(key) {
                by_key.retain(|_, throttle| throttle.is_active());
            }
            match by_key.get(key) {
                Some(throttle) => throttle.clone(),
                None if by_key.len() >= KEYS_MAX => self.overflow.clone(),
                None => {
                    let throttle = LogThrottle::new(self.description, key.to_string());
                    by_key.insert(key.clone(), throttle.clone());
                    throttle
                }
            }
        };
        throttle.should_log(now)
    }
}

/// Logs a summary of each episode that has ended by `now`.
pub(super) fn log_ended_episodes(now: Instant) {
    for report in take_reports(|tracker| tracker.end_if_quiet(now)) {
        report.log(ENDED);
    }
}

/// Ends all active episodes and logs their summaries. Called at shutdown.
pub(super) fn log_all_episodes() {
    for report in take_reports(EpisodeTracker::stop) {
        report.log("summary at shutdown");
    }
}

/// Calls `try_end` on each active episode, and returns the reports of those that it ended. Removes their
/// throttles from `ACTIVE_THROTTLES`.
fn take_reports(
    mut try_end: impl FnMut(&mut EpisodeTracker) -> Option<Summary>,
) -> Vec<EpisodeReport> {
    let mut reports = Vec::new();
    ACTIVE_THROTTLES.lock().retain(|state| {
        let mut state = state.lock();
        if let Some(ended) = try_end(&mut state.tracker) {
            reports.push(EpisodeReport::new(&state, ended));
        }
        state.is_registered = state.tracker.0.is_some();
        state.is_registered
    });
    reports
}

/// The contents of the warning that is logged at the end of an episode.
struct EpisodeReport {
    description: &'static str,
    subject: String,
    summary: Summary,
}

impl EpisodeReport {
    fn new(state: &State, summary: Summary) -> Self {
        Self {
            description: state.description,
            subject: state.subject.clone(),
            summary,
        }
    }

    fn log(&self, status: &str) {
        let Self {
            description,
            subject,
            summary: Summary { count, duration },
        } = self;
        let subject = (!subject.is_empty()).then_some(subject.as_str());
        tracing::warn!(
            subject,
            count,
            seconds = duration.as_secs(),
            "{description}: {status}"
        );
    }
}

/// A throttle's state machine: the active episode, if any. The caller supplies the time.
#[derive(Debug, Default)]
struct EpisodeTracker(Option<ActiveEpisode>);

#[derive(Debug)]
struct ActiveEpisode {
    first_at: Instant,
    last_at: Instant,
    count: u64,
}

/// The result of counting an occurrence.
#[derive(Debug, PartialEq, Eq)]
struct Occurrence {
    /// True if the occurrence starts an episode.
    is_first: bool,
    /// The summary of the previous episode, if that episode has ended but was not logged yet.
    ended: Option<Summary>,
}

/// The number of occurrences and the duration of an episode.
#[derive(Debug, PartialEq, Eq)]
struct Summary {
    count: u64,
    /// The time from the first occurrence to the last.
    duration: Duration,
}

impl EpisodeTracker {
    /// Counts an occurrence at `now`. First ends the active episode if it has been quiet for `QUIET_PERIOD`.
    fn record(&mut self, now: Instant) -> Occurrence {
        let ended = self.end_if_quiet(now);
        let episode = self.0.get_or_insert(ActiveEpisode {
            first_at: now,
            last_at: now,
            count: 0,
        });
        episode.last_at = episode.last_at.max(now);
        episode.count += 1;
        Occurrence {
            is_first: episode.count == 1,
            ended,
        }
    }

    /// Ends the episode and returns its summary, if it has been quiet for `QUIET_PERIOD`.
    fn end_if_quiet(&mut self, now: Instant) -> Option<Summary> {
        let episode = self.0.as_ref()?;
        if now.saturating_duration_since(episode.last_at) < QUIET_PERIOD {
            return None;
        }
        self.stop()
    }

    /// Ends the episode, if there is one, and returns its summary.
    fn stop(&mut self) -> Option<Summary> {
        let ActiveEpisode {
            first_at,
            last_at,
            count,
        } = self.0.take()?;
        Some(Summary {
            count,
            duration: last_at.saturating_duration_since(first_at),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn an_episode_logs_its_first_failure_and_ends_with_a_count_and_duration() {
        let mut tracker = EpisodeTracker::default();
        let start = Instant::now();
        let repeat_occurrence = Occurrence {
            is_first: false,
            ended: None,
        };
        assert_eq!(
            tracker.record(start),
            Occurrence {
                is_first: true,
                ended: None
            }
        );
        assert_eq!(tracker.record(start + QUIET_PERIOD - MS), repeat_occurrence);
        assert_eq!(
            tracker.record(start + QUIET_PERIOD * 3 / 2),
            repeat_occurrence
        );
        assert_eq!(
            tracker.end_if_quiet(start + QUIET_PERIOD * 5 / 2 - MS),
            None,
            "it is not quiet yet"
        );
        let ended = Summary {
            count: 3,
            duration: QUIET_PERIOD * 3 / 2,
        };
        assert_eq!(
            tracker.end_if_quiet(start + QUIET_PERIOD * 5 / 2),
            Some(ended)
        );
        assert_eq!(
            tracker.end_if_quiet(start + QUIET_PERIOD * 9),
            None,
            "it is reported once"
        );
    }

    #[test]
    fn an_unreported_episode_is_reported_when_the_next_starts() {
        let mut tracker = EpisodeTracker::default();
        let start = Instant::now();
        tracker.record(start);
        tracker.record(start + MS);
        let ended = Some(Summary {
            count: 2,
            duration: MS,
        });
        assert_eq!(
            tracker.record(start + MS + QUIET_PERIOD),
            Occurrence {
                is_first: true,
                ended
            }
        );
        assert_eq!(
            tracker.stop(),
            Some(Summary {
                count: 1,
                duration: Duration::ZERO
            })
        );
        assert_eq!(tracker.stop(), None);
    }

    #[test]
    fn out_of_order_times_do_not_shorten_an_episode() {
        let mut tracker = EpisodeTracker::default();
        let start = Instant::now();
        tracker.record(start + QUIET_PERIOD);
        tracker.record(start);
        assert_eq!(tracker.end_if_quiet(start + QUIET_PERIOD * 2 - MS), None);
        assert_eq!(
            tracker.end_if_quiet(start + QUIET_PERIOD * 2),
            Some(Summary {
                count: 2,
                duration: Duration::ZERO
            })
        );
    }

    /// Both cases share one test, because the list of active episodes is global.
    #[test]
    fn clones_share_an_episode_that_outlives_them_and_excess_keys_share_a_throttle() {
        let start = Instant::now();
        let throttle = LogThrottle::new("test of clones", "one");
        assert!(throttle.should_log(start) && !throttle.clone().should_log(start));
        let state = Arc::downgrade(&throttle.0);
        drop(throttle);
        assert!(state.upgrade().is_some(), "its end has yet to be reported");
        log_ended_episodes(start + QUIET_PERIOD);
        assert!(state.upgrade().is_none());

        let throttles = KeyedLogThrottle::new("test of keys");
        assert!((0..KEYS_MAX).all(|key| throttles.should_log(&key, start)));
        assert!(
            throttles.should_log(&KEYS_MAX, start),
            "the first of the others"
        );
        assert!(!throttles.should_log(&(KEYS_MAX + 1), start) && !throttles.should_log(&0, start));
        let later = start + QUIET_PERIOD;
        log_ended_episodes(later);
        assert!(
            throttles.should_log(&KEYS_MAX, later) && throttles.should_log(&(KEYS_MAX + 1), later)
        );
    }
}
