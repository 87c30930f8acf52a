//! Simulates a cluster: its faults, failure detection, and the comparison of the gateways' states.
//!
//! Failure detection is random here, late and often wrong, because safety must not depend on it. The real
//! detector, which uses heartbeats, has its own simulation in the core.

use std::sync::Arc;

use oncewire_core::hub::{Hub, Input};
use oncewire_core::log::{BootId, FIRST_RECORD_VERSION, NodeName, Offset, RECORD_VERSION, Record};

use crate::Failure;
use crate::coverage::Path;
use crate::fault_profile::Fault;
use crate::node::HubLocation;
use crate::world::{Event, HubEvent, World};

/// The first seed that simulates a cluster.
pub const CLUSTER_SEEDS_FROM: u64 = 1_000_000_000;
/// The maximum clock skew between two gateways, in milliseconds.
pub const SKEW_MS_MAX: u64 = 1_000;

impl World {
    /// Picks a random gateway, like a load balancer without health checks.
    pub(crate) fn random_node(&mut self) -> usize {
        if self.nodes.len() == 1 {
            0
        } else {
            self.random.index(self.nodes.len())
        }
    }

    /// Picks the name of a starting gateway: usually its own, sometimes a new one or that of another gateway.
    pub(crate) fn assign_node_name(&mut self, node: usize) {
        let is_odd = !self.profile.is_healed && self.random.permille(self.profile.name_change);
        self.nodes[node].name = if is_odd {
            self.random.index(2 * self.nodes.len())
        } else {
            node
        };
    }

    /// Appends the record with which a boot joins the cluster.
    pub(crate) fn append_node_started(&mut self, at: HubLocation) {
        let Ok(name) = NodeName::new(&format!("n{}", self.nodes[at.node].name)) else {
            return;
        };
        let seen = self.nodes[at]
            .task()
            .hub()
            .applied_offset()
            .map_or(0, |applied| applied.0 + 1);
        let boot = self.nodes[at].boot();
        let takes = self.profile.wants_disconnected[at.hub];
        let started = Hub::node_started_record(boot, name, Offset(seen), self.hub_time(at), takes);
        self.nodes[at].boot_record = Some(Arc::new(started));
        self.append_booted(at);
    }

    /// Freezes a gateway, or blocks its reads or appends. An election blocks the appends of all gateways.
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
                self.nodes
                    .iter_mut()
                    .for_each(|node| node.appends_blocked_until = until);
                Path::Election
            }
        };
        self.cover(path);
    }

    /// Returns the time in microseconds until which an event is delayed because its gateway is frozen or
    /// blocked.
    pub(crate) fn blocked_until(&self, event: &Event) -> u64 {
        match event {
            Event::AtHub { at, event, .. } => {
                let node = &self.nodes[at.node];
                match event {
                    HubEvent::Append | HubEvent::CheckpointWritten => node.appends_blocked_until,
                    HubEvent::Tail | HubEvent::Read(_) => {
                        node.reads_blocked_until.max(node.frozen_until)
                    }
                    _ => node.frozen_until,
                }
            }
            Event::Upgrade { conn } | Event::Read { conn } | Event::Write { conn } => self
                .conns
                .get(conn)
                .map_or(0, |state| self.nodes[state.at.node].frozen_until),
            _ => 0,
        }
    }

    /// Runs a gateway's failure detection. It suspects dead peers, often stalled ones, and sometimes healthy
    /// ones. A gateway is isolated while it can't read the log. A leader resigns at random, in favour of any
    /// boot, even one that is gone.
    pub(crate) fn check_peers(&mut self, at: HubLocation) {
        let own = self.nodes[at].boot();
        for other in self.nodes[at].task().hub().nodes() {
            let node = self
                .nodes
                .iter()
                .find(|node| node.is_up && node.hubs[at.hub].boot() == other.boot);
            let often = match node {
                None => 500,
                Some(_) if self.profile.is_healed => 0,
                Some(node) if node.frozen_until.max(node.reads_blocked_until) > self.now_us => 200,
                Some(_) => self.profile.false_suspicion,
            };
            if other.is_live && other.boot != own && self.random.permille(often) {
                self.send(at, Input::DeclareGone(other.boot), None);
            }
            if !self.profile.is_healed && self.random.permille(self.profile.resignation) {
                self.send(at, Input::Resign(other.boot), None);
            }
        }
        let is_isolated = self.nodes[at.node].reads_blocked_until > self.now_us;
        self.send(at, Input::SetIsolated(is_isolated), None);
        self.report_record_version(at);
        self.schedule_for(at, (500, 1_500), HubEvent::CheckPeers);
    }

    /// Sometimes tells a hub which records all gateways can read. That falls again if an older gateway starts.
    fn report_record_version(&mut self, at: HubLocation) {
        let version = match self.random.below(100) {
            0..35 => RECORD_VERSION,
            35..40 => FIRST_RECORD_VERSION,
            _ => return,
        };
        self.send(at, Input::SetClusterRecordVersion(version), None);
    }

    /// Returns true if the cluster's log says that a boot is not live. The boot may not have read that yet.
    pub(crate) fn is_gone(&self, hub: usize, boot: BootId) -> bool {
        self.hubs[hub]
            .observer
            .as_ref()
            .is_some_and(|observer| !observer.is_live(boot))
    }

    /// Returns true if the cluster's log says that a boot does not lead. The boot may not have read that yet.
    pub(crate) fn is_follower(&self, hub: usize, boot: BootId) -> bool {
        let observer = self.hubs[hub].observer.as_ref();
        observer.is_some_and(|observer| observer.fold.leader() != Some(boot))
    }

    /// Returns true if a hub in a cluster has not applied all records of the log.
    pub(crate) fn is_lagging(&self, at: HubLocation) -> bool {
        let applied = self.nodes[at].task().hub().applied_offset();
        self.hubs[at.hub]
            .observer
            .as_ref()
            .is_some_and(|observer| applied < observer.fold.applied_offset())
    }

    /// Passes a newly stored record to the hub's observer, if it has one.
    pub(crate) fn observe(&mut self, hub: usize, offset: Offset, record: &Arc<Record>) {
        let Some(observer) = &mut self.hubs[hub].observer else {
            return;
        };
        match observer.apply(offset, record) {
            Ok(Some(path)) => self.cover(path),
            Ok(None) => {}
            Err(rule) => self.fail(Failure::Log(format!("{rule}: {record:?}"))),
        }
    }

    /// Compares a hub with the observer, if both have folded the same records.
    pub(crate) fn compare_fold(&mut self, at: HubLocation) {
        let Some(observer) = self.hubs[at.hub]
            .observer
            .as_ref()
            .filter(|_| !self.is_lagging(at))
        else {
            return;
        };
        let hub = self.nodes[at].task().hub();
        let (Some(own), Some(observed)) =
            (hub.comparable_state(), observer.fold.comparable_state())
        else {
            return;
        };
        if hub.oldest_awaited_handoff().is_some() {
            self.cover(Path::HandoffAwaited);
        }
        self.cover(Path::FoldsCompared);
        if own != observed {
            self.fail(Failure::FoldsDiffer(format!(
                "{at} has {own:?}\nand the log says {observed:?}"
            )));
        }
    }

    /// Describes the cluster's unfinished work, if any.
    pub(crate) fn pending_cluster_work(&self) -> Option<String> {
        let held_up = self.nodes.iter().map(|node| {
            node.frozen_until
                .max(node.reads_blocked_until)
                .max(node.appends_blocked_until)
        });
        if held_up.max() > Some(self.now_us) || self.late_landings > 0 {
            return Some("reads or appends are still blocked".to_owned());
        }
        self.hubs.iter().find_map(|hub| {
            let live = hub
                .observer
                .as_ref()?
                .fold
                .nodes()
                .iter()
                .filter(|node| node.is_live)
                .count();
            (live != self.nodes.len()).then(|| format!("{}: {live} live gateways", hub.name))
        })
    }
}
