//! Per-hub cluster tasks: detecting failed peers, notifying shards of isolation, and leaving the hub.
//!
//! A *peer* is another gateway of the hub. It is *absent* if NATS has no connection from it. A *probe* is a
//! request, sent through NATS, that a running gateway answers.

use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::cluster::{HubFailureDetector, Suspicion};
use oncewire_protocol::hub::{CommandError, HolderCounts, Hub, Input};
use oncewire_protocol::log::{BootId, NodeCheckpoint, Offset};
use oncewire_protocol::wire::HubName;

use super::MembershipState;
use crate::engine::task::HubMessage;
use crate::engine::{Engine, HubClusterCounts, HubHandle};
use crate::store::{LogHealth, ProbeResult};
use crate::telemetry::{LabelValue as _, NodeSuspicion};

/// The longest that a hub's start waits for absent gateways to be declared gone. The declaration usually
/// takes four seconds.
const ABSENT_PEERS_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two probes while a hub's start waits for absent gateways.
const ABSENT_PEERS_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// A snapshot of a hub's gateways, collected from its shards.
#[derive(Default)]
struct Peers {
    /// The gateways that the hub's log has not declared gone, including this one, in start order. The first
    /// is the leader.
    live_nodes: Vec<NodeCheckpoint>,
    /// For each shard that waits for another gateway to release a session (R7): the gateway that it has
    /// waited for longest, and the offset at which that wait started.
    awaited_releases: Vec<(BootId, Offset)>,
    /// The numbers of sessions that are held by this gateway, by others and by nobody, and of those that wait
    /// to be released.
    ownership: HolderCounts,
}

impl Engine {
    /// After each round of liveness probes, declares a hub's failed peers gone and updates the hub's cluster
    /// statistics. Runs until the hub's shards end.
    pub(in crate::engine) async fn watch_peers(self, name: HubName, hub: HubHandle) {
        let (Some(node), Some(log)) = (&self.0.node, &hub.0.shared_log) else {
            return;
        };
        let _guard = self.0.fatal_errors.panic_guard();
        let mut detector = HubFailureDetector::default();
        let mut probe_rounds = node.probe_rounds.subscribe();
        probe_rounds.mark_changed();
        while probe_rounds.changed().await.is_ok() {
            // A gateway that takes too long to release a session that has moved here (R7) is declared gone.
            // Judge that only after reading the log to its end, because its `Released` record may be among
            // the unread records.
            let is_caught_up = !detector.has_pending_release() || hub.catch_up().await.is_ok();
            let Ok(Peers {
                live_nodes,
                awaited_releases,
                ownership,
            }) = hub.peers().await
            else {
                return;
            };
            let boots: Vec<_> = live_nodes.iter().map(|peer| peer.boot).collect();
            let awaited_releases = if is_caught_up {
                &awaited_releases[..]
            } else {
                &[]
            };
            let suspects = detector.check(&mut node.liveness.lock(), &boots, awaited_releases);
            for (boot, suspicion) in suspects {
                let peer = live_nodes
                    .iter()
                    .find(|peer| peer.boot == boot)
                    .map(|peer| peer.name.as_str());
                let reason = suspicion_label(suspicion);
                self.0.counters.nodes_declared_gone.inc(reason);
                tracing::warn!(hub = %name, node = peer, reason = reason.as_str(), "another gateway is declared gone");
                hub.declare_gone(boot).await;
            }
            let silent_peers = live_nodes
                .into_iter()
                .filter(|peer| node.liveness.lock().is_missing_heartbeats(peer.boot));
            let LogHealth {
                is_connected,
                lag_records,
            } = *log.health().borrow();
            hub.0.counts.set_cluster_counts(HubClusterCounts {
                nodes: boots.len(),
                is_leader: boots.first() == Some(&self.0.boot),
                silent_nodes: silent_peers.map(|peer| peer.name).collect(),
                ownership,
                lag_records,
                is_connected,
            });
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

    /// Notifies a hub's shards whenever the gateway's isolation may have changed, until the shards end.
    pub(in crate::engine) async fn forward_isolation(self, hub: HubHandle) {
        let Some(node) = &self.0.node else { return };
        let mut membership = node.membership.subscribe();
        loop {
            let is_isolated = *membership.borrow_and_update() == MembershipState::Isolated;
            for shard in &hub.0.shards {
                // The send fails only if the shard has ended, and then no session needs to know.
                let _ = shard
                    .send(HubMessage::Input(Input::SetIsolated(is_isolated)))
                    .await;
            }
            tokio::select! {
                Ok(()) = membership.changed() => {}
                () = hub.0.shards[0].closed() => return,
            }
        }
    }
}

impl HubHandle {
    /// Leaves the hub: appends the record that declares `boot` gone, which must be this gateway's own boot.
    /// Then waits for the shards to end, which they do on reading that record back. The shards must have
    /// finished their pending requests before this call.
    pub(in crate::engine) async fn leave(&self, boot: BootId) {
        self.declare_gone(boot).await;
        join_all(self.0.shards.iter().map(|shard| shard.closed())).await;
    }

    /// Asks the first shard to append the record that declares `boot` gone.
    async fn declare_gone(&self, boot: BootId) {
        // The send fails only if the shard has ended, and then it can't append anything.
        let _ = self.0.shards[0]
            .send(HubMessage::Input(Input::DeclareGone(boot)))
            .await;
    }

    async fn peers(&self) -> Result<Peers, CommandError> {
        let mut live_nodes = self.query_shard(&self.0.shards[0], Hub::nodes).await?;
        live_nodes.retain(|node| node.is_live);
        live_nodes.sort_unstable_by_key(|node| node.joined_offset);
        let mut peers = Peers {
            live_nodes,
            ..Peers::default()
        };
        let query = |shard: &Hub| (shard.holder_counts(), shard.oldest_awaited_release());
        for (ownership, awaited_releases) in self.query_all_shards(query).await? {
            peers.awaited_releases.extend(awaited_releases);
            peers.ownership.local += ownership.local;
            peers.ownership.remote += ownership.remote;
            peers.ownership.orphans += ownership.orphans;
            peers.ownership.awaiting_release += ownership.awaiting_release;
        }
        Ok(peers)
    }
}

fn suspicion_label(suspicion: Suspicion) -> NodeSuspicion {
    match suspicion {
        Suspicion::Absent => NodeSuspicion::Absent,
        Suspicion::Silent => NodeSuspicion::Silent,
        Suspicion::Stuck => NodeSuspicion::Stuck,
    }
}
