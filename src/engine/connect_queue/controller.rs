//! Finds out how many `connect` calls a handler can take at once. The limit stays at `connect_calls_max` for a healthy
//! handler, falls while the handler is overloaded, and rises again afterwards.
//!
//! The algorithm is additive increase and additive decrease (AIAD). Every second useful call raises the limit by one. A call
//! that times out lowers the limit by one. While clients wait, a call in vain lowers the limit by two. For example, 15 such
//! calls and then 30 useful ones turn 100 into 85.
//!
//! A lower limit would not help in two cases, so there it stays:
//!
//! * A call that began later has already been useful. Then only some users' calls fail, are slow or hang.
//! * A call in vain took at most 1.5 times as long as the *baseline*: the fastest recent useful call of at least 3 s, as in TCP
//!   Vegas. Then its client has left for another reason, such as a restart of a proxy. The baseline lasts a minute. So
//!   if a handler that has only just kept up slows down further, the limit can take a minute to fall.
//!
//! A useful call never lowers the limit, however slow it is. And as long as the limit is enough and no call times out, no
//! client waits, so nothing lowers the limit.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The lowest value of a [`Limit`].
pub(super) const CALLS_MIN: usize = 4;
/// The time for which a call counts for the baseline. After that, the handler or the clients' patience may have changed.
const BASELINE_LIFETIME: Duration = Duration::from_secs(60);

/// How a `connect` call has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The handler has accepted or refused a client that was still there.
    Useful,
    /// The call has failed, or its client has left.
    InVain,
    /// The handler has not answered within its timeout, and may still work on the call.
    TimedOut,
}

/// A call that has ended.
pub(super) struct EndedCall {
    pub outcome: CallOutcome,
    pub started_at: Instant,
    pub duration: Duration,
    /// True if the call has timed out, or has taken at least `ConnectTimes::slow_call`.
    pub is_slow: bool,
}

/// The limit of one handler.
pub(super) struct Controller {
    limit: Limit,
    /// The end and the duration of each slow useful call within `BASELINE_LIFETIME`, oldest first. Each has held a turn for
    /// 3 s, so there are at most a few thousand. Quick calls are left out, or one quick 401 would make all other calls look
    /// as if they had queued.
    recent_calls: VecDeque<(Instant, Duration)>,
    /// The latest time at which a useful call began.
    latest_useful_start: Instant,
}

impl Controller {
    pub(super) fn new(calls_max: usize) -> Self {
        Self {
            limit: Limit::new(calls_max),
            recent_calls: VecDeque::new(),
            latest_useful_start: Instant::now(),
        }
    }

    /// Returns the number of calls that the handler may get at once.
    pub(super) fn limit(&self) -> usize {
        self.limit.calls()
    }

    /// Returns the highest value of the limit.
    pub(super) fn calls_max(&self) -> usize {
        self.limit.calls_max
    }

    /// Adapts the limit to a call that has ended. `is_crowded` is true if clients wait in the gateway.
    pub(super) fn adapt(&mut self, call: &EndedCall, is_crowded: bool) {
        while let Some((ended_at, _)) = self.recent_calls.front()
            && ended_at.elapsed() > BASELINE_LIFETIME
        {
            self.recent_calls.pop_front();
        }
        let has_later_success = self.latest_useful_start > call.started_at;
        match call.outcome {
            CallOutcome::Useful => {
                if call.is_slow {
                    self.recent_calls.push_back((Instant::now(), call.duration));
                }
                self.latest_useful_start = self.latest_useful_start.max(call.started_at);
                self.limit.raise();
            }
            CallOutcome::InVain | CallOutcome::TimedOut if has_later_success => {}
            CallOutcome::InVain => {
                if is_crowded && self.has_queued(call) {
                    self.limit.lower(2);
                }
            }
            CallOutcome::TimedOut => self.limit.lower(1),
        }
    }

    /// Returns true if a call seems to have waited behind other calls in the handler.
    fn has_queued(&self, call: &EndedCall) -> bool {
        let durations = self.recent_calls.iter().map(|(_, duration)| *duration);
        let Some(baseline) = durations.min() else {
            return true;
        };
        call.duration > baseline * 3 / 2
    }
}

/// A number of calls between [`CALLS_MIN`] and a maximum, at which it starts.
pub(super) struct Limit {
    /// Twice the limit, so that `raise` can add half a call.
    halves: usize,
    calls_max: usize,
}

impl Limit {
    pub(super) fn new(calls_max: usize) -> Self {
        Self {
            halves: 2 * calls_max,
            calls_max,
        }
    }

    pub(super) fn calls(&self) -> usize {
        self.halves / 2
    }

    /// Adds half a call.
    pub(super) fn raise(&mut self) {
        self.halves = (self.halves + 1).min(2 * self.calls_max);
    }

    /// Subtracts some calls.
    pub(super) fn lower(&mut self, calls: usize) {
        self.halves = self.halves.saturating_sub(2 * calls).max(2 * CALLS_MIN);
    }
}
