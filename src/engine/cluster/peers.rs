//! Per-hub cluster tasks: detecting failed peers, notifying the hub of isolation, and leaving the hub.
//!
//! A peer is another gateway of the hub. It is absent if NATS has no connection from it. A probe is a
//! request, sent through NATS, that a running gateway answers.

use std::time::Duration;

use futures_util::future::join_all;
use oncewire_core::cluster::HubFailureDetector;
use oncewire_core::hub::{CommandError, HolderCounts, Hub, Input};
use oncewire_core::log::{BootId, NodeCheckpoint, Offset};
use oncewire_protocol::wire::HubName;

use super::MembershipState;
use crate::engine::{Engine, HubClusterCounts, HubHandle};
use crate::store::{LogHealth, ProbeResult};
use crate::telemetry::LabelValue as _;

/// The longest that a hub's start waits for absent gateways to be declared gone. The declaration usually
/// takes four seconds.
const ABSENT_PEERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two probes while a hub's start waits for absent gateways.
const ABSENT_PEERS_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// A snapshot of a hub's gateways.
struct Peers {
    /// The gateways that the hub's log has not declared gone, including this one, in start order.
    live_nodes: Vec<NodeCheckpoint>,
    leader: Option<BootId>,
    /// The gateway that this one has waited for longest to hand off a session (R7), and the offset at which
    /// that wait started.
    awaited_handoff: Option<(BootId, Offset)>,
    /// The numbers of sessions that are held by this gateway, by others and by nobody, and of those that wait
    /// to be handed off.
    ownership: HolderCounts,
}

impl Engine {
    /// Tells a hub the cluster's record version before the hub gets its first request, and spawns `watch_peers`.
    pub(in crate::engine) async fn start_watching_peers(&self, name: HubName, hub: &HubHandle) {
        let Some(node) = &self.0.node else { return };
        let version = node.roster.lock().record_version();
        hub.send(Input::SetClusterRecordVersion(version)).await;
        tokio::spawn(self.clone().watch_peers(name, hub.clone(), version));
    }

    /// After each round of liveness probes, tells a hub the cluster's record version, declares its failed peers gone,
    /// resigns if this gateway lags, and updates its cluster statistics. Runs until the hub's task ends.
    async fn watch_peers(self, name: HubName, hub: HubHandle, mut known_version: u8) {
        let Some(node) = &self.0.node else { return };
        let _guard = self.0.fatal_errors.panic_guard();
        let mut detector = HubFailureDetector::default();
        let mut was_leader = false;
        let mut probe_rounds = node.probe_rounds.subscribe();
        probe_rounds.mark_changed();
        while probe_rounds.changed().await.is_ok() {
            let version = node.roster.lock().record_version();
            if version != known_version {
                known_version = version;
                hub.send(Input::SetClusterRecordVersion(version)).await;
            }
            // A gateway that takes too long to hand off a session that has moved here (R7) is declared gone.
            // Judge that only after reading the log to its end, because its `HandedOff` record may be among
            // the unread records.
            let is_caught_up = !detector.has_pending_handoff() || hub.catch_up().await.is_ok();
            let Ok(peers) = hub.peers().await else { return };
            let Peers {
                live_nodes,
                leader,
                awaited_handoff,
                ownership,
            } = peers;
            let boots: Vec<_> = live_nodes.iter().map(|peer| peer.boot).collect();
            let awaited_handoff = if is_caught_up { awaited_handoff } else { None };
            let suspects = detector.check(&mut node.liveness.lock(), &boots, awaited_handoff);
            for (boot, suspicion) in suspects {
                let peer = live_nodes
                    .iter()
                    .find(|peer| peer.boot == boot)
                    .map(|peer| peer.name.as_str());
                self.0.counters.nodes_declared_gone.inc(suspicion);
                tracing::warn!(hub = %name, node = peer, reason = suspicion.as_str(), "another gateway is declared gone");
                hub.send(Input::DeclareGone(boot)).await;
            }
            let is_leader = leader == Some(self.0.boot);
            if is_leader {
                self.resign_if_yielding(&hub, &boots).await;
            } else if was_leader {
                tracing::info!(hub = %name, "resigned as the hub's leader, because this gateway lags");
            }
            was_leader = is_leader;
            let silent_peers = live_nodes
                .into_iter()
                .filter(|peer| node.liveness.lock().is_missing_heartbeats(peer.boot));
            let LogHealth {
                is_connected,
                lag_records,
                ..
            } = *hub.0.log.health().borrow();
            hub.0.counts.set_cluster_counts(HubClusterCounts {
                nodes: boots.len(),
                is_leader,
                silent_nodes: silent_peers.map(|peer| peer.name).collect(),
                ownership,
                lag_records,
                is_connected,
            });
        }
    }

    async fn resign_if_yielding(&self, hub: &HubHandle, live_boots: &[BootId]) {
        let successor = self.0.lag.lock().successor(self.0.clock.now(), live_boots);
        if let Some(successor) = successor {
            hub.send(Input::Resign(successor)).await;
        }
    }

    /// Delays a hub's start as long as other gateways hold some of its sessions, and some peer is absent but
    /// not declared gone yet. Gives up after `ABSENT_PEERS_TIMEOUT`.
    ///
    /// This keeps a rollback of the log detectable (R12). A rollback is revealed by a client that
    /// acknowledges a higher sequence id than its session had reached when its holder was declared gone. If
    /// this gateway accepted publishes before that declaration, their messages would get the sequence ids of
    /// the lost ones. The client's ack would then look valid, and the loss would go unnoticed.
    pub(in crate::engine) async fn wait_for_absent_peers(&self, hub: &HubHandle) {
        let Some(node) = &self.0.node else { return };
        let wait = async {
            while let Ok(Peers {
                live_nodes,
                ownership,
                ..
            }) = hub.peers().await
                && ownership.remote > 0
            {
                let other_peers = live_nodes.iter().filter(|peer| peer.boot != self.0.boot);
                let probes = join_all(other_peers.map(|peer| node.cluster.probe(peer.boot))).await;
                if !probes
                    .iter()
                    .any(|probe| matches!(probe, ProbeResult::NoResponders))
                {
                    break;
                }
                tokio::time::sleep(ABSENT_PEERS_PROBE_INTERVAL).await;
            }
        };
        // Go on after a timeout: serving the hub matters more than detecting lost records.
        let _ = tokio::time::timeout(ABSENT_PEERS_TIMEOUT, wait).await;
    }

    /// Notifies a hub whenever the gateway's isolation may have changed, until its task ends.
    pub(in crate::engine) async fn forward_isolation(self, hub: HubHandle) {
        let Some(node) = &self.0.node else { return };
        let mut membership = node.membership.subscribe();
        loop {
            let is_isolated = *membership.borrow_and_update() == MembershipState::Isolated;
            hub.send(Input::SetIsolated(is_isolated)).await;
            tokio::select! {
                Ok(()) = membership.changed() => {}
                () = hub.0.inbox.closed() => return,
            }
        }
    }
}

impl HubHandle {
    /// Leaves the hub: appends the record that declares `boot` gone, which must be this gateway's own boot.
    /// Then waits for the hub's task to end, which it does on reading that record back. The hub must have
    /// finished its pending requests before this call.
    pub(in crate::engine) async fn leave(&self, boot: BootId) {
        self.send(Input::DeclareGone(boot)).await;
        self.0.inbox.closed().await;
    }

    async fn peers(&self) -> Result<Peers, CommandError> {
        self.query(Peers::of).await
    }
}

impl Peers {
    fn of(hub: &Hub) -> Self {
        let mut live_nodes = hub.nodes();
        live_nodes.retain(|node| node.is_live);
        live_nodes.sort_unstable_by_key(|node| node.joined_offset);
        Self {
            live_nodes,
            leader: hub.leader(),
            awaited_handoff: hub.oldest_awaited_handoff(),
            ownership: hub.holder_counts(),
        }
    }
}
