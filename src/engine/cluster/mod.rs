//! This gateway as a member of a cluster. [`oncewire_protocol::cluster`] decides; the tasks here move beats, probes and time.
//!
//! ```text
//! cluster's log <--beats--> beats.rs --> Liveness <-- peers.rs, one task for each hub --Input::Gone--> its first shard
//!                              '--> Standing --> health, upgrades, starts of hubs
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

/// A clock that is further from the store's deserves a warning, in milliseconds.
pub const CLOCK_SKEW_MS_WARNING: u64 = 2_000;
/// With a clock that is further from the store's, a gateway does not start and is not ready; in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// Recoveries that may wait to learn whether their hub exists; more get 503. Anybody can send one, without a token, and each
/// holds a place among the handshakes.
const UNKNOWN_HUB_RECOVERIES_MAX: usize = 64;

/// After this many of its own heartbeats, a gateway has received one from every other running gateway.
const DISCOVERY_HEARTBEATS: u64 = 3;
/// The timeout for the check of the cluster's log that a gateway makes before it exits after being declared
/// gone.
const LAST_CHECK_WAIT: Duration = Duration::from_secs(10);

/// How a gateway stands in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Its first beat has not come back yet.
    Joining,
    /// All is well.
    Member,
    /// Its beats have not come back for longer than an election takes.
    Isolated,
    /// Its clock is too far from the store's.
    ClockApart,
}

/// What a gateway knows of its own place in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCounts {
    /// Its name.
    pub name: NodeName,
    /// How it stands.
    pub standing: Standing,
    /// Its beats that have come back.
    pub beats: u64,
    /// How far its clock is ahead of the store's, in milliseconds.
    pub clock_skew_ms: i64,
}

/// What the tasks of the cluster share.
pub(super) struct Node {
    pub(super) name: NodeName,
    cluster: Arc<dyn Cluster>,
    liveness: Mutex<Liveness>,
    roster: Mutex<Roster>,
    standing: watch::Sender<Standing>,
    /// Changes after each round of probes.
    probed: watch::Sender<()>,
    send_away: watch::Sender<SendAway>,
    /// Another gateway serves more hubs than this one.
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

    /// Fails if the boot that has this gateway's name in a hub still answers. One that does not is succeeded.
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
        // The store has logged a loss, and other errors don't matter now.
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
    /// How this gateway stands in its cluster; none if it is alone.
    pub fn standing(&self) -> Option<Standing> {
        self.0.node.as_ref().map(|node| *node.standing.borrow())
    }

    /// Whether it is cut off from its cluster: whatever needs the log would wait in vain.
    pub fn is_isolated(&self) -> bool {
        self.standing() == Some(Standing::Isolated)
    }

    /// Returns true if the gateway is isolated because the store has no space for its heartbeats.
    pub fn is_isolated_by_full_storage(&self) -> bool {
        self.is_isolated() && self.0.node.as_ref().is_some_and(|node| node.cluster.is_out_of_space())
    }

    /// Whether a gateway with another reconnection secret runs. Then a token that is refused here may be good there.
    pub fn secrets_differ(&self) -> bool {
        self.0.node.as_ref().is_some_and(|node| node.roster.lock().secrets_differ())
    }

    /// Completes when the gateway has joined its cluster, with a clock that is right; at once if it is alone.
    pub async fn joined(&self) {
        if let Some(node) = &self.0.node {
            // The sender lives as long as the engine.
            let _ = node.standing.subscribe().wait_for(|standing| *standing != Standing::Joining).await;
        }
    }

    /// Changes whenever an isolated gateway has to send clients away. None if the gateway is alone.
    pub fn orders_to_send_away(&self) -> Option<watch::Receiver<SendAway>> {
        self.0.node.as_ref().map(|node| node.send_away.subscribe())
    }

    /// The gateways that were heard lately, this one included, by name. Empty if the gateway is alone.
    pub fn nodes(&self) -> Vec<NodeReport> {
        self.0.node.as_ref().map(|node| node.roster.lock().reports(self.0.clock.now())).unwrap_or_default()
    }

    /// None if the gateway is alone.
    pub fn node_counts(&self) -> Option<NodeCounts> {
        let (node, standing) = (self.0.node.as_ref()?, self.standing()?);
        let beats = node.liveness.lock().beats();
        Some(NodeCounts { name: node.name.clone(), standing, beats, clock_skew_ms: node.clock_skew_ms() })
    }
}
