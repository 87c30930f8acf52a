//! All timers of a hub.

use std::collections::BTreeSet;

use super::ids::{AppendId, CommandId, SessionKey};
use crate::log::{Offset, Time};
use crate::session::Principal;

/// The event that a timer triggers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// A detached session's retention period has ended.
    Expire(SessionKey),
    /// The acks that wait for the probe before a session's first receipt may be due.
    HeldAcks(SessionKey),
    /// A failed append is due for a retry.
    Retry(AppendId),
    /// A feature's timer has expired.
    Feature(FeatureTimer),
    /// The temporary increase of the memory budget for restored data ends (R14).
    ResetBudget,
    /// The scan that measures the sessions' memory usage, to choose which to evict, is due to continue.
    UsageScan,
    /// The pause that follows an eviction round which found no session to evict is over.
    EvictionPause,
    /// The hub's load may allow the next principal its turn.
    Turn,
    /// A principal may be within its rates again.
    Debt(Principal),
    /// A request delayed by a rate limit may continue.
    RateLimit(SessionKey),
    /// The access token of a session with a socket has expired. Set only if the session may not outlive it.
    TokenExpiry(SessionKey),
}

/// The timers that belong to a feature, such as ack floors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FeatureTimer {
    /// Ack floors are due to be written to the log.
    AckFloors,
    /// A session has been unreachable for long enough to be away.
    Away(SessionKey),
    /// A WebSocket ping is due, whose pong lets the fingerprints of a session's ack ids age.
    Fingerprints(SessionKey),
    /// A message in a group's history may have reached its maximum age, and be due for pruning.
    History,
    /// A stream of the application may have been idle for too long.
    IdleStreams,
    /// The lists of members that this principal has asked for may be sent.
    Lists(Principal),
    /// The log start may be due to rise.
    LogStart,
    /// An expired message id may be due for removal.
    MessageIds,
    /// The leader's work on pages may go on, or a sweep is due.
    Paging,
    /// A WebSocket ping may be due for a session with unconfirmed requests: executed ones whose acks may
    /// not have reached the client. The pong proves that those acks have arrived.
    Ping(SessionKey),
    /// The time for which a pull waits for messages has run out.
    Pull(CommandId),
    /// The stored responses that a session has asked for again may be sent.
    Replays(SessionKey),
    /// The hub's next `Report` record is due. It logs facts that only this gateway has seen, such as the
    /// requests that a pong has confirmed.
    Report,
    /// The cache of rewound messages is due for a cleanup.
    RewindCache,
    /// One of a session's streams may have reached its idle timeout, or a WebSocket ping is due after the
    /// client was sent the end of a stream. The pong proves that the end has arrived.
    Streams(SessionKey),
    /// A lease, a backoff or a message's retention may have ended in the subscription that was created at
    /// this offset.
    Subscription(Offset),
    /// A tombstone may have expired without a record that drops it.
    Tombstones,
}

/// The delay before a failed append is retried, in milliseconds.
pub const APPEND_RETRY_MS: u64 = 100;

/// A hub's timers, ordered by due time. Ties are broken deterministically.
#[derive(Debug, Default)]
pub struct Timers {
    entries: BTreeSet<(Time, Timer)>,
}

impl Timers {
    pub fn set(&mut self, deadline: Time, timer: Timer) {
        self.entries.insert((deadline, timer));
    }

    /// Sets `timer` to fire at `deadline`, unless it is already set to fire by then. `current` is the
    /// caller's copy of the timer's deadline, or `None` if the timer is not set. This function updates it.
    /// The timer never moves to a later time, so frequent calls can't keep it from firing. Clear `current`
    /// when the timer fires.
    pub fn set_earlier(&mut self, current: &mut Option<Time>, deadline: Time, timer: Timer) {
        if current.is_none_or(|current| deadline < current) {
            if let Some(later) = current.replace(deadline) {
                self.cancel(later, timer);
            }
            self.set(deadline, timer);
        }
    }

    pub fn cancel(&mut self, deadline: Time, timer: Timer) {
        self.entries.remove(&(deadline, timer));
    }

    pub fn next_deadline(&self) -> Option<Time> {
        self.entries.first().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns the earliest timer, if it has expired.
    pub fn pop_due(&mut self, now: Time) -> Option<Timer> {
        if self.next_deadline()? > now {
            return None;
        }
        self.entries.pop_first().map(|(_, timer)| timer)
    }
}

#[cfg(test)]
mod tests {
    use super::{Time, Timer, Timers};

    impl Timers {
        pub fn contains(&self, deadline: Time, timer: Timer) -> bool {
            self.entries.contains(&(deadline, timer))
        }

        pub fn len(&self) -> usize {
            self.entries.len()
        }

        pub fn count_of(&self, timer: Timer) -> usize {
            self.entries
                .iter()
                .filter(|(_, candidate)| *candidate == timer)
                .count()
        }
    }
}
