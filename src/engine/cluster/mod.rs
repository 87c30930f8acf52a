//! Cluster membership. [`oncewire_protocol::cluster`] makes the decisions, and the tasks here provide
//! heartbeats, probes and timers.
//!
//! ```text
//! cluster log <--heartbeats--> beats.rs --> Liveness <-- peers.rs (per hub) --Input::Gone--> first shard
//!                                 '--> Standing --> health, upgrades, hub starts
//! ```

mod beats;
mod losses;
mod peers;
mod roster;

pub use roster::NodeReport;

use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::cluster::{Liveness, SendAway};
use oncewire_protocol::log::{BootId, NodeCheckpoint, NodeName, Time};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use super::{Engine, Fatal};
use crate::store::{Cluster, Probe};
use roster::Roster;

/// The clock skew from the store above which a warning is logged, in milliseconds.
pub const CLOCK_SKEW_MS_WARNING: u64 = 2_000;
/// The clock skew from the store above which a gateway does not start or is not ready, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// The maximum number of resumes waiting to learn whether their hub exists. Further ones get 503. Anybody can
/// send one without a valid token, and each occupies a pending handshake slot.
const UNKNOWN_HUB_RECOVERIES_MAX: usize = 64;

/// After this many of its own heartbeats, a gateway has received one from every other running gateway.
const DISCOVERY_HEARTBEATS: u64 = 3;
/// The timeout for the check of the cluster's log that a gateway makes before it exits after being declared
/// gone.
const LAST_CHECK_WAIT: Duration = Duration::from_secs(10);

/// A gateway's membership state in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The gateway has not yet read its first heartbeat back from the cluster's log.
    Joining,
    /// The gateway is a healthy member.
    Member,
    /// The gateway has not read its own heartbeats back for longer than an election takes.
    Isolated,
    /// The gateway's clock is too far from the store's.
    ClockApart,
}

/// This gateway's own cluster statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCounts {
    /// The gateway's name.
    pub name: NodeName,
    /// The membership state.
    pub standing: Standing,
    /// The number of its own heartbeats that the gateway has read back.
    pub beats: u64,
    /// The lead of the gateway's clock over the store's, in milliseconds.
    pub clock_skew_ms: i64,
}

/// State shared by the cluster tasks.
pub(super) struct Node {
    pub(super) name: NodeName,
    cluster: Arc<dyn Cluster>,
    liveness: Mutex<Liveness>,
    roster: Mutex<Roster>,
    standing: watch::Sender<Standing>,
    /// Changes after each round of probes.
    probed: watch::Sender<()>,
    send_away: watch::Sender<SendAway>,
    /// Notified when another gateway serves more hubs than this one.
    more_hubs: Notify,
    pub(super) unknown_hub_recoveries: Semaphore,
}

impl Node {
    pub(super) fn new(name: NodeName, cluster: Arc<dyn Cluster>, boot: BootId) -> Self {
        Self {
            name,
            cluster,
            liveness: Mutex::new(Liveness::new(boot)),
            roster: Mutex::default(),
            standing: watch::Sender::new(Standing::Joining),
            probed: watch::Sender::new(()),
            send_away: watch::Sender::new(SendAway::All),
            more_hubs: Notify::new(),
            unknown_hub_recoveries: Semaphore::new(UNKNOWN_HUB_RECOVERIES_MAX),
        }
    }

    /// Fails if the boot that has this gateway's name in a hub still responds to a probe. A boot that does
    /// not respond is replaced by this one.
    pub(super) async fn check_name(&self, nodes: &[NodeCheckpoint]) -> Result<(), Fatal> {
        match nodes.iter().find(|node| node.is_live && node.name == self.name) {
            Some(namesake) => self.check_namesake(namesake.boot).await,
            None => Ok(()),
        }
    }

    /// Returns true if another gateway may serve a hub that this one does not.
    pub(super) fn may_lack_hubs(&self, now: Time) -> bool {
        let knows_all_peers = self.liveness.lock().beats() >= DISCOVERY_HEARTBEATS;
        !knows_all_peers || self.roster.lock().others_serve_more(now, &self.name)
    }

    /// Reads the cluster's log to its end, so that the store finds and records a rollback. The others may
    /// have declared this gateway gone in a rolled-back log, and then it has the only evidence.
    pub(super) async fn check_history(&self) {
        // The store logs a loss itself, and other errors don't matter now.
        let _ = tokio::time::timeout(LAST_CHECK_WAIT, self.cluster.log().end_now()).await;
    }

    async fn check_namesake(&self, boot: BootId) -> Result<(), Fatal> {
        match self.cluster.probe(boot).await {
            Probe::Alive => Err(Fatal::NameTaken(self.name.clone())),
            Probe::NobodyThere | Probe::Unknown => Ok(()),
        }
    }

    fn clock_skew_ms(&self) -> i64 {
        self.cluster.clock_skew_ms().unwrap_or_default()
    }
}

impl Engine {
    /// Returns the membership state, or `None` on a standalone gateway.
    pub fn standing(&self) -> Option<Standing> {
        self.0.node.as_ref().map(|node| *node.standing.borrow())
    }

    /// Returns true if the gateway is cut off from its cluster, so that operations on the log can't complete.
    pub fn is_isolated(&self) -> bool {
        self.standing() == Some(Standing::Isolated)
    }

    /// Returns true if the gateway is isolated because the store has no space for its heartbeats.
    pub fn is_isolated_by_full_storage(&self) -> bool {
        self.is_isolated() && self.0.node.as_ref().is_some_and(|node| node.cluster.is_out_of_space())
    }

    /// Returns true if a running gateway has a different reconnection secret. A token that is refused here
    /// may then be valid there.
    pub fn secrets_differ(&self) -> bool {
        self.0.node.as_ref().is_some_and(|node| node.roster.lock().secrets_differ())
    }

    /// Waits until the gateway has joined its cluster and passed the clock skew check. Returns immediately on
    /// a standalone gateway.
    pub async fn joined(&self) {
        if let Some(node) = &self.0.node {
            // The sender lives as long as the engine.
            let _ = node.standing.subscribe().wait_for(|standing| *standing != Standing::Joining).await;
        }
    }

    /// Returns a receiver that changes whenever this gateway must disconnect clients because it is isolated,
    /// or `None` on a standalone gateway.
    pub fn orders_to_send_away(&self) -> Option<watch::Receiver<SendAway>> {
        self.0.node.as_ref().map(|node| node.send_away.subscribe())
    }

    /// Returns the gateways with a recent heartbeat, including this one, sorted by name. Empty on a
    /// standalone gateway.
    pub fn nodes(&self) -> Vec<NodeReport> {
        self.0.node.as_ref().map(|node| node.roster.lock().reports(self.0.clock.now())).unwrap_or_default()
    }

    /// Returns this gateway's cluster statistics, or `None` on a standalone gateway.
    pub fn node_counts(&self) -> Option<NodeCounts> {
        let (node, standing) = (self.0.node.as_ref()?, self.standing()?);
        let beats = node.liveness.lock().beats();
        Some(NodeCounts { name: node.name.clone(), standing, beats, clock_skew_ms: node.clock_skew_ms() })
    }
}
