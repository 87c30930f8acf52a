//! Several gateways over the same logs: their faults, who is declared gone, and the comparison of their folds.
//!
//! Suspicion comes from the world here, late and often wrong: safety must not depend on it. The fold of beats, which finds
//! suspects in a real gateway, has a simulation of its own in the protocol crate.

use std::sync::Arc;

use oncewire_protocol::hub::{Input, Shard};
use oncewire_protocol::log::{BootId, NodeName, Offset, Record};

use crate::Failure;
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::node::HubLocation;
use crate::world::{Event, HubEvent, World};

/// Seeds from here on make clusters.
pub const CLUSTER_SEEDS_FROM: u64 = 1_000_000_000;
/// By how much the clocks of two gateways differ at most, in milliseconds.
pub const SKEW_MS_MAX: u64 = 1_000;

impl World {
    /// A gateway, as a balancer picks it that knows nothing about them.
    pub(crate) fn random_node(&mut self) -> usize {
        if self.nodes.len() == 1 { 0 } else { self.random.index(self.nodes.len()) }
    }

    /// A gateway mostly starts under its own name; sometimes under a new one, or under that of another that runs.
    pub(crate) fn assign_node_name(&mut self, node: usize) {
        let is_odd = !self.profile.is_healed && self.random.permille(self.profile.name_change);
        self.nodes[node].name = if is_odd { self.random.index(2 * self.nodes.len()) } else { node };
    }

    /// Appends the record by which a boot takes part.
    pub(crate) fn append_node_started(&mut self, at: HubLocation) {
        let Ok(name) = NodeName::new(&format!("n{}", self.nodes[at.node].name)) else { return };
        let seen = self.nodes[at].shards[0].shard().applied_offset().map_or(0, |applied| applied.0 + 1);
        let (boot, takes) = (self.nodes[at].boot(), self.profile.wants_disconnected[at.hub]);
        let started = Shard::node_started_record(boot, name, Offset(seen), self.hub_time(at), takes);
        self.nodes[at].boot_record = Some(Arc::new(started));
        self.append_booted(at);
    }

    /// A gateway is frozen, or its link to the logs fails; or the logs elect a leader, which stops all links.
    pub(crate) fn block_nodes(&mut self, fault: Fault) {
        let longest_ms = self.random.pick(&[300, 3_000, 15_000]);
        let until = self.now_us + self.random.within((50, longest_ms)) * 1000;
        let node = self.random_node();
        let node = &mut self.nodes[node];
        let path = match fault {
            Fault::Freeze => {
                node.frozen_until = until;
                Path::NodeFrozen
            }
            Fault::ReadsBlocked => {
                node.reads_blocked_until = until;
                Path::NodeReadsBlocked
            }
            Fault::AppendsBlocked => {
                node.appends_blocked_until = until;
                Path::NodeAppendsBlocked
            }
            _ => {
                self.nodes.iter_mut().for_each(|node| node.appends_blocked_until = until);
                Path::Election
            }
        };
        self.cover(path);
    }

    /// Until when an event has to wait, in microseconds, since its gateway is frozen or cut off.
    pub(crate) fn blocked_until(&self, event: &Event) -> u64 {
        match event {
            Event::AtHub { at, event, .. } => {
                let node = &self.nodes[at.node];
                match event {
                    HubEvent::Append | HubEvent::CheckpointWritten { .. } => node.appends_blocked_until,
                    HubEvent::Tail { .. } => node.reads_blocked_until.max(node.frozen_until),
                    _ => node.frozen_until,
                }
            }
            Event::Upgrade { conn } | Event::Read { conn } | Event::Write { conn } => {
                self.conns.get(conn).map_or(0, |state| self.nodes[state.at.node].frozen_until)
            }
            _ => 0,
        }
    }

    /// A gateway looks at the others. It suspects those that are dead, often those that are held up, and sometimes any. It is
    /// isolated while it can't read the log.
    pub(crate) fn check_peers(&mut self, at: HubLocation) {
        let own = self.nodes[at].boot();
        for other in self.nodes[at].shards[0].shard().nodes() {
            let node = self.nodes.iter().find(|node| node.is_up && node.hubs[at.hub].boot() == other.boot);
            let often = match node {
                None => 500,
                Some(_) if self.profile.is_healed => 0,
                Some(node) if node.frozen_until.max(node.reads_blocked_until) > self.now_us => 200,
                Some(_) => self.profile.false_suspicion,
            };
            if other.is_live && other.boot != own && self.random.permille(often) {
                self.send(at, 0, Input::DeclareGone(other.boot), None);
            }
        }
        let is_isolated = self.nodes[at.node].reads_blocked_until > self.now_us;
        for shard in 0..self.nodes[at].shards.len() {
            self.send(at, shard, Input::SetIsolated(is_isolated), None);
        }
        self.schedule_for(at, (500, 1_500), HubEvent::CheckPeers);
    }

    /// Whether the log of a cluster says by now that a boot does not count. The boot itself may not know it yet.
    pub(crate) fn is_gone(&self, hub: usize, boot: BootId) -> bool {
        self.hubs[hub].observer.as_ref().is_some_and(|observer| !observer.is_live(boot))
    }

    /// Whether a shard of a cluster has not folded all that has landed.
    pub(crate) fn is_lagging(&self, at: HubLocation, shard: usize) -> bool {
        let applied = self.nodes[at].shards[shard].shard().applied_offset();
        self.hubs[at.hub].observer.as_ref().is_some_and(|observer| applied < observer.fold.applied_offset())
    }

    /// A record has landed in the log of a cluster.
    pub(crate) fn observe(&mut self, hub: usize, offset: Offset, record: &Arc<Record>) {
        let Some(observer) = &mut self.hubs[hub].observer else { return };
        match observer.apply(offset, record) {
            Ok(Some(path)) => self.cover(path),
            Ok(None) => {}
            Err(rule) => self.fail(Failure::Log(format!("{rule}: {record:?}"))),
        }
    }

    /// Compares a shard with the observer, if both have folded the same records.
    pub(crate) fn compare_fold(&mut self, at: HubLocation, shard: usize) {
        let Some(observer) = self.hubs[at.hub].observer.as_ref().filter(|_| !self.is_lagging(at, shard))
        else {
            return;
        };
        let shard = self.nodes[at].shards[shard].shard();
        let (Some(own), Some(observed)) =
            (shard.comparable_state(shard.id()), observer.fold.comparable_state(shard.id()))
        else {
            return;
        };
        if shard.oldest_awaited_release().is_some() {
            self.cover(Path::ReleaseAwaited);
        }
        self.cover(Path::FoldsCompared);
        if own != observed {
            self.fail(Failure::FoldsDiffer(format!("{at} has {own:?}\nand the log says {observed:?}")));
        }
    }

    /// What a cluster still has to do, if anything.
    pub(crate) fn pending_cluster_work(&self) -> Option<String> {
        let held_up = self
            .nodes
            .iter()
            .map(|node| node.frozen_until.max(node.reads_blocked_until).max(node.appends_blocked_until));
        if held_up.max() > Some(self.now_us) || self.late_landings > 0 {
            return Some("something is held up".to_owned());
        }
        self.hubs.iter().find_map(|hub| {
            let live = hub.observer.as_ref()?.fold.nodes().iter().filter(|node| node.is_live).count();
            (live != self.nodes.len()).then(|| format!("{}: {live} live gateways", hub.name))
        })
    }
}
