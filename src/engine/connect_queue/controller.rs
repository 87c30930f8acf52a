//! Finds out how many `connect` calls a handler can take at once. The limit stays at 128 for a healthy handler, falls
//! while the handler is overloaded, and rises again afterwards.
//!
//! The algorithm is additive increase and additive decrease (AIAD). A bad call lowers the limit by one, and every second good
//! call raises it by one. For example, 30 bad and 30 good calls turn 100 into 85. So the limit settles where two thirds of
//! the calls are good, however slow the handler is. A call is bad if it is not *brief* (under 1 s), and:
//!
//! * the handler has neither accepted nor refused the client; or
//! * the call has *queued* in the handler and taken over 5 s, while other clients wait in the gateway; or
//! * the client has left, unless the call has not queued and the client had already waited long in the gateway.
//!
//! As in TCP Vegas, a call has queued if it took much longer than the fastest call. If the fastest took 6 s, that means over
//! 9 s. We differ from Vegas in two ways, because calls are not alike. A brief call is never taken as the fastest, or one quick
//! 401 would make all other calls look as if they had queued. And if calls are slow even at the lowest limit, load is not the
//! cause, so their time replaces that of the fastest.
//!
//! The size of the queue's reserve follows the same algorithm. There, a call is good if its client gets an answer within 3 s.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::ConnectTimes;

/// The highest limit on the calls in flight. A handler that needs 200 ms can admit 640 clients a second.
pub(super) const CALLS_MAX: usize = 128;
/// The highest limit on the calls in the reserve.
pub(super) const RESERVE_MAX: usize = 64;
/// The lowest value of both limits.
pub(super) const CALLS_MIN: usize = 4;
/// The time within which a quick call is answered.
pub(super) const QUICK_CALL: Duration = Duration::from_secs(3);

/// A call that has ended.
pub(super) struct EndedCall {
    /// The time for which the client had waited in the gateway.
    pub waited: Duration,
    pub duration: Duration,
    /// True if the handler has accepted or refused the client.
    pub is_answered: bool,
    pub has_client_left: bool,
    /// The value of [`Controller::is_unloaded`] when the call began.
    pub is_unloaded: bool,
}

impl EndedCall {
    /// Returns true if no client has got an answer from the call.
    pub(super) fn is_in_vain(&self) -> bool {
        !self.is_answered || self.has_client_left
    }

    pub(super) fn is_quick(&self) -> bool {
        self.is_answered && self.duration < QUICK_CALL
    }
}

/// The limits of one handler, which start at their highest values.
pub(super) struct Controller {
    pub limit: Limit,
    pub reserve: Limit,
    times: ConnectTimes,
    /// The shortest answer time, apart from those of brief calls.
    fastest: Option<Duration>,
    /// The longest answer time of a call that began while `is_unloaded` was true.
    unloaded_time: Duration,
    /// The time until which the handler may still work on calls that have timed out.
    backlog_until: Instant,
}

impl Controller {
    pub(super) fn new(times: ConnectTimes) -> Self {
        Self {
            limit: Limit::new(CALLS_MAX),
            reserve: Limit::new(RESERVE_MAX),
            times,
            fastest: None,
            unloaded_time: Duration::ZERO,
            backlog_until: Instant::now(),
        }
    }

    /// Returns true if the handler's load is as low as this controller can make it: the limit is at its lowest, and the
    /// handler has had time to finish the calls that timed out.
    pub(super) fn is_unloaded(&self) -> bool {
        self.limit.calls() == CALLS_MIN && Instant::now() >= self.backlog_until
    }

    /// Notes the time of an answered call, and returns true if the call has queued in the handler.
    fn note_answer(&mut self, call: &EndedCall) -> bool {
        if call.duration < self.times.brief_call {
            return false;
        }
        let fastest = self.fastest.unwrap_or(call.duration).min(call.duration);
        self.fastest = Some(fastest);
        if call.is_unloaded {
            self.unloaded_time = self.unloaded_time.max(call.duration);
        }
        call.duration > fastest.max(self.unloaded_time) * 3 / 2
    }

    /// Adapts the limit to a call outside of the reserve. `is_crowded` is true if clients wait in the gateway.
    pub(super) fn adapt_limit(&mut self, call: &EndedCall, is_crowded: bool) {
        if !call.is_answered {
            self.backlog_until = self.backlog_until.max(Instant::now() + call.duration);
            self.limit.lower();
            return;
        }
        let has_queued = self.note_answer(call);
        if call.has_client_left {
            // A client may wait 28 s in the gateway, and then leave during a usual call of 7 s. Fewer calls would
            // only make that worse.
            if has_queued || call.waited < call.duration / 4 {
                self.limit.lower();
            }
            return;
        }
        // The handler may just have become slower. So a useful call lowers the limit only if clients already wait.
        if has_queued && call.duration > self.times.slow_call && is_crowded {
            self.limit.lower();
        } else {
            self.limit.raise();
        }
    }

    /// Adapts the reserve to one of its calls.
    pub(super) fn adapt_reserve(&mut self, call: &EndedCall) {
        if call.is_quick() && !call.has_client_left {
            self.reserve.raise();
        } else {
            self.reserve.lower();
        }
    }
}

/// A number of calls between [`CALLS_MIN`] and a maximum.
pub(super) struct Limit {
    /// Twice the limit, so that a good call can add half a call.
    halves: usize,
    calls_max: usize,
}

impl Limit {
    fn new(calls_max: usize) -> Self {
        Self {
            halves: 2 * calls_max,
            calls_max,
        }
    }

    pub(super) fn calls(&self) -> usize {
        self.halves / 2
    }

    fn raise(&mut self) {
        self.halves = (self.halves + 1).min(2 * self.calls_max);
    }

    fn lower(&mut self) {
        self.halves = (self.halves - 2).max(2 * CALLS_MIN);
    }
}
