//! Per-hub statistics for monitoring. They are updated incrementally, so reading them scans no sessions and
//! waits for no shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use oncewire_protocol::hub::HolderCounts;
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
    pub duplicate_requests: u64,
    /// The number of messages published through this gateway since the hub was opened.
    pub messages_in: u64,
    /// The number of messages queued for this gateway's sockets since the hub was opened.
    pub messages_out: u64,
    /// The hub's cluster statistics, or `None` on a standalone gateway.
    pub cluster: Option<HubClusterCounts>,
}

/// This gateway's view of a clustered hub, updated about once a second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubClusterCounts {
    /// The number of the hub's live gateways, including this one.
    pub nodes: usize,
    /// The live gateways whose heartbeats have stopped.
    pub silent_nodes: Vec<NodeName>,
    /// True if this gateway is the hub's leader.
    pub is_leader: bool,
    /// Session counts by ownership.
    pub ownership: HolderCounts,
    /// The number of records that this gateway has not read yet.
    pub lag_records: u64,
    /// True if this gateway is connected to a server from which it can read the log.
    pub is_connected: bool,
}

impl Engine {
    /// Returns the statistics of all live and closed hubs, sorted by name. A closed hub has no sessions.
    pub fn hub_counts(&self) -> Vec<HubCounts> {
        let mut hubs = self.counts_by_hub();
        hubs.sort_unstable_by(|(a, ..), (b, ..)| a.cmp(b));
        let counts = hubs.into_iter().map(|(hub, live_counts, duplicate_requests)| {
            let cluster = live_counts.as_ref().and_then(|live_counts| live_counts.cluster.lock().clone());
            let (messages_in, messages_out) =
                live_counts.as_ref().map_or((0, 0), |live_counts| live_counts.messages());
            let (sessions, sockets) =
                live_counts.map_or((0, 0), |live_counts| live_counts.sessions_and_sockets());
            HubCounts { hub, sessions, sockets, duplicate_requests, messages_in, messages_out, cluster }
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
    cluster: Mutex<Option<HubClusterCounts>>,
}

impl LiveCounts {
    fn sessions_and_sockets(&self) -> (usize, usize) {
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

    pub(super) fn set_cluster_counts(&self, cluster: HubClusterCounts) {
        *self.cluster.lock() = Some(cluster);
    }

    /// Records that one shard's session count changed from `before` to `after`.
    pub(super) fn update_sessions(&self, before: usize, after: usize) {
        if after >= before {
            self.sessions.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.sessions.fetch_sub(before - after, Ordering::Relaxed);
        }
    }
}

/// A guard that counts one socket until it is dropped.
pub(super) struct SocketCountGuard(Arc<LiveCounts>);

impl SocketCountGuard {
    pub(super) fn new(counts: &Arc<LiveCounts>) -> Self {
        counts.sockets.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(counts))
    }
}

impl Drop for SocketCountGuard {
    fn drop(&mut self) {
        self.0.sockets.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_counts_sum_across_shards_and_sockets_count_until_dropped() {
        let counts = Arc::new(LiveCounts::default());
        counts.update_sessions(0, 5);
        counts.update_sessions(0, 2);
        counts.update_sessions(5, 1);
        let (first, second) = (SocketCountGuard::new(&counts), SocketCountGuard::new(&counts));
        assert_eq!(counts.sessions_and_sockets(), (3, 2));
        drop(first);
        assert_eq!(counts.sessions_and_sockets(), (3, 1));
        drop(second);
    }
}
