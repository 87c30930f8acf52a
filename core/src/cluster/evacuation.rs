//! Decides when a gateway that is isolated from its cluster disconnects its clients.
//!
//! The other gateways may have declared this one gone, which starts the retention period of its sessions. The
//! clients must resume on another gateway before that period ends, so this gateway closes their sockets. Some
//! clients may reconnect to this same gateway, so it repeats the closing every few seconds. Each repetition
//! is a round. The rounds stop when the retention period ends, because the sessions can then no longer be
//! resumed elsewhere.

use crate::log::Time;

/// The interval between two rounds of closing sockets, in milliseconds.
const ROUND_INTERVAL_MS: u64 = 5_000;

/// The sockets to close in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvacuationScope {
    /// All sockets. This is the first round of an isolation.
    All,
    /// Sockets that were already open in the previous round. A client that reconnects to this gateway
    /// therefore keeps its socket for 5 to 10 s.
    OpenSinceLastRound,
}

/// The schedule on which an isolated gateway closes its clients' sockets.
#[derive(Debug)]
pub struct Evacuation {
    /// The time from the start of an isolation to its first round.
    close_after_seconds: u64,
    /// The sessions' retention period. Once an isolation has lasted this long, the rounds are no longer
    /// repeated.
    retention_seconds: u64,
    last_round_at: Option<Time>,
}

impl Evacuation {
    /// Creates a schedule whose first round is due `close_after_seconds` after isolation starts. Further
    /// rounds follow until `retention_seconds` after isolation starts.
    pub fn new(close_after_seconds: u64, retention_seconds: u64) -> Self {
        Self {
            close_after_seconds,
            retention_seconds,
            last_round_at: None,
        }
    }

    /// If a round is due, records it as done and returns which sockets the caller must close.
    /// `isolated_since` is the start of the current isolation, or `None` if the gateway is not isolated. It
    /// comes from [`Liveness::isolated_since`](super::Liveness::isolated_since).
    pub fn poll(&mut self, now: Time, isolated_since: Option<Time>) -> Option<EvacuationScope> {
        let since = isolated_since?;
        if now < since.plus_seconds(self.close_after_seconds) {
            return None;
        }
        let scope = match self.last_round_at.filter(|last| *last > since) {
            None => EvacuationScope::All,
            Some(last)
                if now < last.plus_ms(ROUND_INTERVAL_MS)
                    || now > since.plus_seconds(self.retention_seconds) =>
            {
                return None;
            }
            Some(_) => EvacuationScope::OpenSinceLastRound,
        };
        self.last_round_at = Some(now);
        Some(scope)
    }
}
