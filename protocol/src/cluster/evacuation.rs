//! Decides when a gateway that is isolated from its cluster disconnects its clients.
//!
//! The other gateways may have declared this one gone, which starts the retention period of its sessions. The
//! clients must reach another gateway before that period ends. After that, disconnecting them no longer
//! helps, so they may stay.

use crate::log::Time;

/// The interval between two rounds of closing sockets, in milliseconds.
const AGAIN_MS: u64 = 5_000;

/// The sockets to close in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendAway {
    /// All sockets.
    All,
    /// Sockets that were already open in the previous round. A client that reconnects stays for 5 to 10 s.
    Returned,
}

/// The schedule on which an isolated gateway closes its clients' sockets.
#[derive(Debug)]
pub struct Evacuation {
    close_seconds: u64,
    retention_seconds: u64,
    last_order: Option<Time>,
}

impl Evacuation {
    /// Creates a schedule that runs from `close_seconds` to `retention_seconds` after isolation starts.
    pub fn new(close_seconds: u64, retention_seconds: u64) -> Self {
        Self { close_seconds, retention_seconds, last_order: None }
    }

    /// Returns the sockets to close now, if any. `isolated_since` comes from
    /// [`Liveness::isolated_since`](super::Liveness::isolated_since).
    pub fn poll(&mut self, now: Time, isolated_since: Option<Time>) -> Option<SendAway> {
        let since = isolated_since.filter(|since| now >= since.plus_seconds(self.close_seconds))?;
        let order = match self.last_order.filter(|last| *last > since) {
            None => SendAway::All,
            Some(last)
                if now < last.plus_ms(AGAIN_MS) || now > since.plus_seconds(self.retention_seconds) =>
            {
                return None;
            }
            Some(_) => SendAway::Returned,
        };
        self.last_order = Some(now);
        Some(order)
    }
}
