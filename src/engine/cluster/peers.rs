//! Per-hub cluster tasks: detecting failed peers, notifying shards of isolation, and leaving the hub.

use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::cluster::{HubWatch, Suspicion};
use oncewire_protocol::hub::{CommandError, Holds, Input, Shard};
use oncewire_protocol::log::{BootId, NodeCheckpoint, Offset};
use oncewire_protocol::wire::HubName;

use super::Standing;
use crate::engine::shard::Command;
use crate::engine::{Engine, HubHandle, HubShare};
use crate::store::{LogHealth, Probe};
use crate::telemetry::{NodeSuspicion, Reason as _};

/// The longest that a hub's start waits for absent gateways to be declared gone. That usually takes four
/// seconds.
const ABSENT_PEERS_WAIT: Duration = Duration::from_secs(10);
/// The pause between two probes during that wait.
const ABSENT_PEERS_PAUSE: Duration = Duration::from_millis(200);

/// A snapshot of a hub's gateways, collected from its shards.
struct Peers {
    /// The live gateways in start order. The first is the leader.
    live: Vec<NodeCheckpoint>,
    awaited: Vec<(BootId, Offset)>,
    holds: Holds,
}

impl Engine {
    /// Checks a hub's peers after each round of probes and declares failed ones gone, until its shards end.
    pub(in crate::engine) async fn watch_peers(self, name: HubName, hub: HubHandle) {
        let (Some(node), Some(log)) = (&self.0.node, &hub.0.shared_log) else { return };
        let _guard = self.0.failures.panic_guard();
        let (mut watch, mut probed) = (HubWatch::default(), node.probed.subscribe());
        probed.mark_changed();
        while probed.changed().await.is_ok() {
            let is_current = !watch.awaits_release() || hub.catch_up().await.is_ok();
            let Ok(Peers { live, awaited, holds }) = hub.peers().await else { return };
            let boots: Vec<_> = live.iter().map(|peer| peer.boot).collect();
            let gone = watch.look(&mut node.liveness.lock(), &boots, if is_current { &awaited } else { &[] });
            for (boot, why) in gone {
                let peer = live.iter().find(|peer| peer.boot == boot).map(|peer| peer.name.as_str());
                let reason = counted(why);
                self.0.counters.nodes_suspected.count(reason);
                tracing::warn!(hub = %name, node = peer, reason = reason.text(), "another gateway is declared gone");
                hub.declare_gone(boot).await;
            }
            let missed = live.into_iter().filter(|peer| node.liveness.lock().misses(peer.boot));
            let LogHealth { is_connected, lag_records } = *log.health().borrow();
            hub.0.counts.set_share(HubShare {
                nodes: boots.len(),
                leads: boots.first() == Some(&self.0.boot),
                misses: missed.map(|peer| peer.name).collect(),
                holds,
                lag_records,
                is_connected,
            });
        }
    }

    /// Waits while other gateways hold sessions of a hub, and one of them is absent but not declared gone
    /// yet.
    ///
    /// The log may have been rolled back since that gateway ran. The first acks of its sessions are checked
    /// against the sequence ids assigned until it is declared gone, so messages published before then would
    /// hide the loss.
    pub(in crate::engine) async fn wait_for_absent_peers(&self, hub: &HubHandle) {
        let Some(node) = &self.0.node else { return };
        let waiting = async {
            while let Ok(Peers { live, holds, .. }) = hub.peers().await
                && holds.elsewhere > 0
            {
                let others = live.iter().filter(|peer| peer.boot != self.0.boot);
                let probes = join_all(others.map(|peer| node.cluster.probe(peer.boot))).await;
                if !probes.iter().any(|probe| matches!(probe, Probe::NobodyThere)) {
                    break;
                }
                tokio::time::sleep(ABSENT_PEERS_PAUSE).await;
            }
        };
        // Serving the hub matters more than this check.
        let _ = tokio::time::timeout(ABSENT_PEERS_WAIT, waiting).await;
    }

    /// Notifies a hub's shards whenever the gateway's isolation may have changed, until they end.
    pub(in crate::engine) async fn tell_isolation(self, hub: HubHandle) {
        let Some(node) = &self.0.node else { return };
        let mut standing = node.standing.subscribe();
        loop {
            let is_isolated = *standing.borrow_and_update() == Standing::Isolated;
            for shard in &hub.0.shards {
                // A shard that has ended has no sessions.
                let _ = shard.send(Command::Input(Input::Isolated(is_isolated))).await;
            }
            tokio::select! {
                Ok(()) = standing.changed() => {}
                () = hub.0.shards[0].closed() => return,
            }
        }
    }
}

impl HubHandle {
    /// Appends this boot's last record and waits for the shards to end, which they do on reading it back. The
    /// shards must be drained first.
    pub(in crate::engine) async fn leave(&self, boot: BootId) {
        self.declare_gone(boot).await;
        join_all(self.0.shards.iter().map(|shard| shard.closed())).await;
    }

    async fn declare_gone(&self, boot: BootId) {
        // The send fails only if the shard has ended, and then it can't append anything.
        let _ = self.0.shards[0].send(Command::Input(Input::Gone(boot))).await;
    }

    async fn peers(&self) -> Result<Peers, CommandError> {
        let mut live = self.look(&self.0.shards[0], Shard::nodes).await?;
        live.retain(|node| node.is_live);
        live.sort_unstable_by_key(|node| node.since);
        let mut peers = Peers { live, awaited: Vec::new(), holds: Holds::default() };
        for (holds, awaited) in self.look_everywhere(|shard| (shard.holds(), shard.longest_awaited())).await?
        {
            peers.awaited.extend(awaited);
            peers.holds.here += holds.here;
            peers.holds.elsewhere += holds.elsewhere;
            peers.holds.orphans += holds.orphans;
            peers.holds.awaiting_release += holds.awaiting_release;
        }
        Ok(peers)
    }
}

fn counted(suspicion: Suspicion) -> NodeSuspicion {
    match suspicion {
        Suspicion::Absent => NodeSuspicion::Absent,
        Suspicion::Silent => NodeSuspicion::Silent,
        Suspicion::Stuck => NodeSuspicion::Stuck,
    }
}
