//! Cluster membership. The store is NATS, which holds the logs of all gateways.
//! [`oncewire_core::cluster`] makes the decisions, and the tasks here provide heartbeats, probes and
//! timers. A probe is a request, sent through the store, that a running gateway answers. The cluster log
//! holds the heartbeats of all gateways and belongs to no hub.
//!
//! - `heartbeats.rs` writes and reads heartbeats, and passes them to `Liveness`, which decides which
//!   gateways are running. It also sets this gateway's `MembershipState`, on which the health check,
//!   WebSocket upgrades and hub starts depend.
//! - `peers.rs` runs for each hub. When `Liveness` finds that another gateway has failed, it asks the hub to
//!   append the record that declares that gateway gone. It also makes a leader that lags resign.

mod heartbeats;
mod peers;
mod roster;

pub use roster::NodeReport;

use std::sync::Arc;
use std::time::Duration;

use oncewire_core::cluster::{EvacuationScope, Liveness};
use oncewire_core::log::{BootId, NodeCheckpoint, NodeName, Time};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use super::{Engine, FatalError};
use crate::store::{Cluster, ProbeResult};
use roster::Roster;

/// The clock skew from the store above which a warning is logged, in milliseconds.
pub const CLOCK_SKEW_MS_WARNING: u64 = 2_000;
/// The clock skew from the store above which a gateway does not start or is not ready, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// The maximum number of resumes waiting to learn whether their hub exists. Further ones get 503. A
/// reconnection token can be verified only once the hub is found, so these resumes are unauthenticated.
/// Without this limit, anybody could send enough resumes for unknown hubs to reach the listener's limit on
/// unfinished upgrades.
const UNKNOWN_HUB_LOOKUPS_MAX: usize = 64;

/// After this many of its own heartbeats, a gateway assumes that it has received one from every other running
/// gateway.
const DISCOVERY_HEARTBEATS: u64 = 3;
/// The timeout for `Node::check_for_rollback`, which delays the exit of a gateway that was declared gone.
const ROLLBACK_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A gateway's membership state in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipState {
    /// The gateway has not yet read its first heartbeat back from the cluster's log.
    Joining,
    /// The gateway is a healthy member.
    Member,
    /// The gateway has not read its own heartbeats back for longer than a NATS leader election takes.
    Isolated,
    /// The gateway's clock is too far from the store's.
    ClockSkewed,
}

/// This gateway's own status in its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalNodeStatus {
    /// The gateway's name.
    pub name: NodeName,
    /// The membership state.
    pub membership: MembershipState,
    /// The number of its own heartbeats that the gateway has read back.
    pub heartbeats: u64,
    /// The milliseconds by which the gateway's clock is ahead of the store's. Negative if it is behind.
    pub clock_skew_ms: i64,
}

/// This gateway as a member (a node) of its cluster. Shared by the cluster tasks.
pub(super) struct Node {
    pub(super) name: NodeName,
    /// The store's cluster operations: the cluster log, probes and the clock skew.
    cluster: Arc<dyn Cluster>,
    /// Decides from heartbeats and probes which gateways are running, and whether this one is isolated.
    liveness: Mutex<Liveness>,
    /// The status that each gateway reported in its latest heartbeat.
    roster: Mutex<Roster>,
    membership: watch::Sender<MembershipState>,
    /// Signals each time the other gateways have been probed, so that each hub checks for failed ones.
    probe_rounds: watch::Sender<()>,
    /// Changes whenever sockets must be closed because the gateway is isolated.
    evacuation_orders: watch::Sender<EvacuationScope>,
    /// Notified when another gateway serves more hubs than this one, to trigger a search for the missing
    /// hubs.
    discovery_needed: Notify,
    /// Enforces `UNKNOWN_HUB_LOOKUPS_MAX`.
    pub(super) unknown_hub_lookups: Semaphore,
}

impl Node {
    pub(super) fn new(name: NodeName, cluster: Arc<dyn Cluster>, boot: BootId) -> Self {
        Self {
            name,
            cluster,
            liveness: Mutex::new(Liveness::new(boot)),
            roster: Mutex::default(),
            membership: watch::Sender::new(MembershipState::Joining),
            probe_rounds: watch::Sender::new(()),
            evacuation_orders: watch::Sender::new(EvacuationScope::All),
            discovery_needed: Notify::new(),
            unknown_hub_lookups: Semaphore::new(UNKNOWN_HUB_LOOKUPS_MAX),
        }
    }

    /// Fails if another running gateway has this gateway's name. `nodes` are the boots that a hub's log has
    /// recorded. A boot of the same name counts as running if it is not gone and responds to a probe. One
    /// that does not respond is replaced when the current boot joins the hub.
    pub(super) async fn check_name(&self, nodes: &[NodeCheckpoint]) -> Result<(), FatalError> {
        for node in nodes {
            if node.is_live && node.name == self.name {
                return self.check_name_conflict(node.boot).await;
            }
        }
        Ok(())
    }

    /// Returns the time for which this gateway has been waiting to read its heartbeat back, in milliseconds.
    pub(super) fn heartbeat_age_ms(&self, now: Time) -> u64 {
        self.liveness.lock().heartbeat_age_ms(now)
    }

    /// Returns true if another gateway may serve a hub that this one does not. That is so if another gateway
    /// reports more hubs, or if this one has not read heartbeats for long enough to know all running
    /// gateways.
    pub(super) fn may_lack_hubs(&self, now: Time) -> bool {
        let knows_all_peers = self.liveness.lock().heartbeats() >= DISCOVERY_HEARTBEATS;
        !knows_all_peers || self.roster.lock().has_peer_with_more_hubs(now, &self.name)
    }

    /// Returns true if `hash` is the hash of the hub rules in the configuration of every running gateway.
    /// Returns `None` until this gateway has read heartbeats for long enough to know all running gateways.
    pub(super) fn all_have_rules(&self, hash: u64) -> Option<bool> {
        if self.liveness.lock().heartbeats() < DISCOVERY_HEARTBEATS {
            return None;
        }
        self.roster.lock().all_have_rules(hash)
    }

    /// Makes the store check whether the cluster log has been rolled back, that is, has lost its newest
    /// records. Fetching the log's end has that effect, and the store records a rollback that it finds.
    ///
    /// Call it before this gateway exits because it was declared gone. If there was a rollback, this gateway
    /// may be the only one that saw the lost records, so no other could notice that they are missing.
    pub(super) async fn check_for_rollback(&self) {
        // The store logs a rollback itself, and other errors don't matter because the process is exiting.
        let _ = tokio::time::timeout(ROLLBACK_CHECK_TIMEOUT, self.cluster.log().fetch_end()).await;
    }

    /// Fails if `boot`, which has the same name as this gateway, responds to a probe.
    async fn check_name_conflict(&self, boot: BootId) -> Result<(), FatalError> {
        match self.cluster.probe(boot).await {
            ProbeResult::Alive => Err(FatalError::NameTaken(self.name.clone())),
            ProbeResult::NoResponders | ProbeResult::Unknown => Ok(()),
        }
    }

    /// Returns the milliseconds by which this gateway's clock is ahead of the store's, or 0 if unknown.
    fn clock_skew_ms(&self) -> i64 {
        self.cluster.clock_skew_ms().unwrap_or_default()
    }
}

impl Engine {
    /// Returns the membership state, or `None` on a standalone gateway.
    pub fn membership(&self) -> Option<MembershipState> {
        self.0.node.as_ref().map(|node| *node.membership.borrow())
    }

    /// Returns true if the gateway is cut off from its cluster, so that operations on the log can't complete.
    pub fn is_isolated(&self) -> bool {
        self.membership() == Some(MembershipState::Isolated)
    }

    /// Returns true if the gateway is isolated because the store has no space for its heartbeats.
    pub fn is_isolated_by_full_storage(&self) -> bool {
        let Some(node) = &self.0.node else {
            return false;
        };
        self.is_isolated() && node.cluster.is_out_of_space()
    }

    /// Returns true if a running gateway has a different secret for signing reconnection tokens. A token that
    /// is refused here may then be valid there.
    pub fn has_secret_mismatch(&self) -> bool {
        self.0
            .node
            .as_ref()
            .is_some_and(|node| node.roster.lock().has_secret_mismatch())
    }

    /// Waits until the gateway has joined its cluster and passed the clock skew check. Returns immediately on
    /// a standalone gateway.
    pub async fn wait_until_joined(&self) {
        if let Some(node) = &self.0.node {
            // This can't fail, because the sender lives as long as the engine.
            let _ = node
                .membership
                .subscribe()
                .wait_for(|state| *state != MembershipState::Joining)
                .await;
        }
    }

    /// Returns a receiver that changes whenever this gateway must disconnect clients because it is isolated,
    /// or `None` on a standalone gateway.
    pub fn evacuation_orders(&self) -> Option<watch::Receiver<EvacuationScope>> {
        self.0
            .node
            .as_ref()
            .map(|node| node.evacuation_orders.subscribe())
    }

    /// Returns the gateways with a recent heartbeat, including this one, sorted by name. Empty on a
    /// standalone gateway.
    pub fn nodes(&self) -> Vec<NodeReport> {
        match &self.0.node {
            Some(node) => node.roster.lock().reports(self.0.clock.now()),
            None => Vec::new(),
        }
    }

    /// Returns this gateway's status in its cluster, or `None` on a standalone gateway.
    pub fn local_status(&self) -> Option<LocalNodeStatus> {
        let node = self.0.node.as_ref()?;
        let membership = self.membership()?;
        let heartbeats = node.liveness.lock().heartbeats();
        let clock_skew_ms = node.clock_skew_ms();
        Some(LocalNodeStatus {
            name: node.name.clone(),
            membership,
            heartbeats,
            clock_skew_ms,
        })
    }
}
