//! Per-hub statistics for monitoring. They are updated incrementally, so reading them scans no sessions and
//! waits for no shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use oncewire_protocol::hub::Holds;
use oncewire_protocol::log::NodeName;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use super::Engine;

/// A snapshot of a hub's statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubCounts {
    /// The hub's name.
    pub hub: HubName,
    /// The number of sessions, including those without a socket.
    pub sessions: usize,
    /// The number of sockets attached to a session.
    pub sockets: usize,
    /// The number of duplicate application requests that were not executed, since the gateway started.
    pub requests_repeated: u64,
    /// The number of messages published through this gateway since the hub was opened.
    pub messages_in: u64,
    /// The number of messages queued for this gateway's sockets since the hub was opened.
    pub messages_out: u64,
    /// The hub's cluster statistics, or `None` on a standalone gateway.
    pub share: Option<HubShare>,
}

/// This gateway's view of a clustered hub, updated about once a second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubShare {
    /// The number of the hub's live gateways, including this one.
    pub nodes: usize,
    /// The live gateways whose heartbeats have stopped.
    pub misses: Vec<NodeName>,
    /// True if this gateway is the hub's leader.
    pub leads: bool,
    /// Session counts by ownership.
    pub holds: Holds,
    /// The number of records that this gateway has not read yet.
    pub lag_records: u64,
    /// True if this gateway is connected to a server from which it can read the log.
    pub is_connected: bool,
}

impl Engine {
    /// Returns the statistics of all live and closed hubs, sorted by name. A closed hub has no sessions.
    pub fn counts(&self) -> Vec<HubCounts> {
        let mut hubs = self.all_hubs();
        hubs.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
        let counts = hubs.into_iter().map(|(hub, counted, requests_repeated)| {
            let share = counted.as_ref().and_then(|counted| counted.share.lock().clone());
            let (messages_in, messages_out) = counted.as_ref().map_or((0, 0), |counted| counted.messages());
            let (sessions, sockets) = counted.map_or((0, 0), |counted| counted.get());
            HubCounts { hub, sessions, sockets, requests_repeated, messages_in, messages_out, share }
        });
        counts.collect()
    }
}

/// The counters that the shards and sockets of a live hub share.
#[derive(Debug, Default)]
pub(super) struct LiveCounts {
    sessions: AtomicUsize,
    sockets: AtomicUsize,
    messages_in: AtomicU64,
    messages_out: AtomicU64,
    share: Mutex<Option<HubShare>>,
}

impl LiveCounts {
    fn get(&self) -> (usize, usize) {
        (self.sessions.load(Ordering::Relaxed), self.sockets.load(Ordering::Relaxed))
    }

    pub(super) fn has_sessions(&self) -> bool {
        self.sessions.load(Ordering::Relaxed) > 0
    }

    fn messages(&self) -> (u64, u64) {
        (self.messages_in.load(Ordering::Relaxed), self.messages_out.load(Ordering::Relaxed))
    }

    pub(super) fn add_messages(&self, incoming: u64, outgoing: u64) {
        self.messages_in.fetch_add(incoming, Ordering::Relaxed);
        self.messages_out.fetch_add(outgoing, Ordering::Relaxed);
    }

    pub(super) fn set_share(&self, share: HubShare) {
        *self.share.lock() = Some(share);
    }

    /// Records that one shard's session count changed from `before` to `now`.
    pub(super) fn sessions_changed(&self, before: usize, now: usize) {
        if now >= before {
            self.sessions.fetch_add(now - before, Ordering::Relaxed);
        } else {
            self.sessions.fetch_sub(before - now, Ordering::Relaxed);
        }
    }
}

/// A guard that counts one socket until it is dropped.
pub(super) struct CountedSocket(Arc<LiveCounts>);

impl CountedSocket {
    pub(super) fn new(counts: &Arc<LiveCounts>) -> Self {
        counts.sockets.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(counts))
    }
}

impl Drop for CountedSocket {
    fn drop(&mut self) {
        self.0.sockets.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_and_sockets_count_together() {
        let counts = Arc::new(LiveCounts::default());
        counts.sessions_changed(0, 5);
        counts.sessions_changed(0, 2);
        counts.sessions_changed(5, 1);
        let (one, two) = (CountedSocket::new(&counts), CountedSocket::new(&counts));
        assert_eq!(counts.get(), (3, 2));
        drop(one);
        assert_eq!(counts.get(), (3, 1));
        drop(two);
    }
}
