//! Statistics for monitoring. A hub's counts are updated incrementally, so reading them scans no sessions and
//! waits for no hub.

mod progress;
mod refusals;
mod replay;
mod session_ends;
mod throughput;

pub(super) use refusals::{RecentRefusals, RefusalReporter, RefusedConnections};
pub(super) use replay::HubReplay;
pub use replay::ReplayProgress;
pub use session_ends::{EndedSession, USER_BYTES_SHOWN_MAX};
pub(super) use session_ends::{RecentSessionEnds, SessionEndReporter};
pub use throughput::{Throughput, ThroughputMeter};

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use oncewire_core::hub::{DegradedSubscription, HolderCounts};
use oncewire_core::log::NodeName;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use progress::Progress;

/// A snapshot of a hub's statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubCounts {
    /// The hub's name.
    pub hub: HubName,
    /// The number of sessions, including those without a socket.
    pub sessions: usize,
    /// The number of sockets attached to a session.
    pub sockets: usize,
    /// The number of duplicate REST requests that were not executed, since the gateway started.
    pub duplicate_requests: u64,
    /// The number of client retries that the retry guard has suppressed, since the gateway started.
    pub retries_guarded: u64,
    /// The number of messages by which the last delivery audit failed to balance.
    pub audit_imbalance: u64,
    /// The approximate size of the retained log, which log retention or a subscription keeps, in bytes. 0
    /// while the hub is closed.
    pub retained_bytes: u64,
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
    /// The number of gateways that have joined the hub's log and are not declared gone, including this one.
    pub nodes: usize,
    /// The gateways among `nodes` whose heartbeats have stopped.
    pub silent_nodes: Vec<NodeName>,
    /// True if this gateway is the hub's leader.
    pub is_leader: bool,
    /// The numbers of sessions whose holder is this gateway, another gateway, or none.
    pub ownership: HolderCounts,
    /// The number of records that this gateway has not read yet.
    pub lag_records: u64,
    /// True if this gateway is connected to a NATS server from which it can read the log.
    pub is_connected: bool,
}

/// The statistics that survive when a hub is closed and reopened. The fields have the same meaning as in
/// [`HubCounts`].
#[derive(Debug, Default)]
pub(super) struct HubTotals {
    pub duplicate_requests: AtomicU64,
    pub retries_guarded: AtomicU64,
    pub audit_imbalance: AtomicU64,
}

/// The counters that the task and the sockets of an open hub share. Fields that `HubCounts` also has mean the
/// same as there.
#[derive(Debug, Default)]
pub(super) struct LiveCounts {
    pub totals: Arc<HubTotals>,
    pub progress: Progress,
    pub retained_bytes: AtomicU64,
    pub has_subscriptions: AtomicBool,
    /// The subscriptions that have lost messages or are stalled.
    pub degraded_subscriptions: Mutex<Vec<DegradedSubscription>>,
    sessions: AtomicUsize,
    sockets: AtomicUsize,
    messages_in: AtomicU64,
    messages_out: AtomicU64,
    cluster: Mutex<Option<HubClusterCounts>>,
}

impl LiveCounts {
    pub(super) fn new(totals: Arc<HubTotals>) -> Self {
        Self {
            totals,
            ..Self::default()
        }
    }

    /// Returns the current statistics. Those that survive a close are read from `totals`, not from
    /// `self.totals`, so that an empty `LiveCounts` can stand in for a closed hub.
    pub(super) fn snapshot(&self, hub: HubName, totals: &HubTotals) -> HubCounts {
        HubCounts {
            hub,
            sessions: self.sessions.load(Ordering::Relaxed),
            sockets: self.sockets.load(Ordering::Relaxed),
            duplicate_requests: totals.duplicate_requests.load(Ordering::Relaxed),
            retries_guarded: totals.retries_guarded.load(Ordering::Relaxed),
            audit_imbalance: totals.audit_imbalance.load(Ordering::Relaxed),
            retained_bytes: self.retained_bytes.load(Ordering::Relaxed),
            messages_in: self.messages_in.load(Ordering::Relaxed),
            messages_out: self.messages_out.load(Ordering::Relaxed),
            cluster: self.cluster.lock().clone(),
        }
    }

    pub(super) fn sessions(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    pub(super) fn has_sessions(&self) -> bool {
        self.sessions() > 0
    }

    pub(super) fn add_messages(&self, incoming: u64, outgoing: u64) {
        self.messages_in.fetch_add(incoming, Ordering::Relaxed);
        self.messages_out.fetch_add(outgoing, Ordering::Relaxed);
    }

    pub(super) fn set_cluster_counts(&self, cluster: HubClusterCounts) {
        *self.cluster.lock() = Some(cluster);
    }

    /// Sets the number of sessions.
    pub(super) fn set_sessions(&self, sessions: usize) {
        self.sessions.store(sessions, Ordering::Relaxed);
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
    fn sockets_count_until_dropped() {
        let counts = Arc::new(LiveCounts::default());
        let sessions_and_sockets = || {
            let snapshot = counts.snapshot(HubName::new("chat").unwrap(), &counts.totals);
            (snapshot.sessions, snapshot.sockets)
        };
        counts.set_sessions(3);
        let first = SocketCountGuard::new(&counts);
        let second = SocketCountGuard::new(&counts);
        assert_eq!(sessions_and_sockets(), (3, 2));
        drop(first);
        assert_eq!(sessions_and_sockets(), (3, 1));
        drop(second);
    }
}
