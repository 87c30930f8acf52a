//! When an isolated gateway sends its clients away.
//!
//! The other gateways may have declared it gone, and then its sessions' retention is running. Its clients must reach one of
//! them in time. After one retention that is of no use, and a client is best off where it is.

use crate::log::Time;

/// The time between two orders, in milliseconds.
const AGAIN_MS: u64 = 5_000;

/// Which sockets are to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendAway {
    /// All of them.
    All,
    /// Those that were open at the last order already. So a client that has come back stays for 5 to 10 s.
    Returned,
}

/// See the module.
#[derive(Debug)]
pub struct Evacuation {
    close_seconds: u64,
    retention_seconds: u64,
    last_order: Option<Time>,
}

impl Evacuation {
    /// One that begins `close_seconds` into an isolation, and ends `retention_seconds` into it.
    pub fn new(close_seconds: u64, retention_seconds: u64) -> Self {
        Self { close_seconds, retention_seconds, last_order: None }
    }

    /// The order that is due now, given [`Liveness::isolated_since`](super::Liveness::isolated_since).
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
