//! Finds out how many `connect` calls a handler can take at once. The limit stays at 128 for a healthy handler, falls
//! while the handler is overloaded, and rises again afterwards.
//!
//! The algorithm is additive increase and additive decrease (AIAD). Every second useful call raises the limit by one. A call
//! lowers the limit by one if it times out, or if it is in vain after queueing in the handler while other clients wait. For
//! example, 30 such calls and 30 useful ones turn 100 into 85. So in an overloaded handler, about two thirds of the calls
//! are useful.
//!
//! A useful call never lowers the limit, however slow it is. And as long as 128 calls are enough and none times out, no client
//! waits, so nothing lowers the limit.

use std::time::Duration;

/// The highest limit on the calls in flight. A handler that needs 200 ms can admit 640 clients a second.
pub(super) const CALLS_MAX: usize = 128;
/// The lowest value of a [`Limit`].
pub(super) const CALLS_MIN: usize = 4;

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
    /// The time for which the client had waited in the gateway.
    pub waited: Duration,
    pub duration: Duration,
    /// True if the call has timed out, or has taken at least `ConnectTimes::slow_call`.
    pub is_slow: bool,
}

/// The limit of one handler.
pub(super) struct Controller {
    limit: Limit,
    /// The shortest time of a slow call. Quick calls are left out, or one quick 401 would make all other calls look as if
    /// they had queued.
    fastest: Duration,
}

impl Controller {
    pub(super) fn new() -> Self {
        Self {
            limit: Limit::new(CALLS_MAX),
            fastest: Duration::MAX,
        }
    }

    /// Returns the number of calls that the handler may get at once.
    pub(super) fn limit(&self) -> usize {
        self.limit.calls()
    }

    /// Adapts the limit to a call that has ended. `is_crowded` is true if clients wait in the gateway.
    pub(super) fn adapt(&mut self, call: &EndedCall, is_crowded: bool) {
        if call.is_slow {
            self.fastest = self.fastest.min(call.duration);
        }
        match call.outcome {
            CallOutcome::Useful => self.limit.raise(),
            CallOutcome::InVain if is_crowded && self.has_queued(call) => self.limit.lower(),
            CallOutcome::InVain => {}
            CallOutcome::TimedOut => self.limit.lower(),
        }
    }

    /// Returns true if a queue in the handler may be why a call was in vain, so that fewer calls would help.
    fn has_queued(&self, call: &EndedCall) -> bool {
        // A client may wait 28 s in the gateway, and then leave during an ordinary call of 7 s.
        if call.waited > 2 * call.duration {
            return false;
        }
        // As in TCP Vegas, compare with the fastest call. If that took 6 s, a call has queued from 9 s on.
        call.duration * 2 / 3 > self.fastest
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

    /// Subtracts one call.
    pub(super) fn lower(&mut self) {
        self.halves = (self.halves - 2).max(2 * CALLS_MIN);
    }
}
