//! Tracks the gateways (nodes) that share a hub's log: which boots are live (have joined and are not gone),
//! and which boot is the leader.
//!
//! This state is hub-wide. It is empty for a log that is not shared.

use std::collections::BTreeMap;

use crate::log::{BootId, NodeCheckpoint, NodeName, NodeStarted, Offset, Resignation};

/// The number of gateway names above which the gateway that has been gone longest is forgotten. A live
/// gateway is never forgotten, so the number may be exceeded.
const NODES_MAX: usize = 1_000;

/// The membership of a shared log: the latest boot of each gateway.
#[derive(Debug, Default)]
pub struct Nodes {
    by_name: BTreeMap<NodeName, NodeCheckpoint>,
    /// Live boots by the offset at which they joined.
    live: BTreeMap<Offset, BootId>,
    resignation: Option<Resignation>,
}

impl Nodes {
    /// Restores the membership from a checkpoint.
    pub fn restore(stored: &[NodeCheckpoint], resignation: Option<Resignation>) -> Self {
        let by_name = stored.iter().map(|node| (node.name.clone(), node.clone()));
        let live = stored
            .iter()
            .filter(|node| node.is_live)
            .map(|node| (node.joined_offset, node.boot));
        Self {
            live: live.collect(),
            by_name: by_name.collect(),
            resignation,
        }
    }

    /// Returns the membership in checkpoint form.
    pub fn to_checkpoint(&self) -> Vec<NodeCheckpoint> {
        self.by_name.values().cloned().collect()
    }

    /// Returns true if no gateway has ever joined, which means that the log is not shared.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the number of live boots.
    pub fn live_count(&self) -> usize {
        self.live.len()
    }

    /// Returns true if `boot` has joined and is not gone.
    pub fn is_live(&self, boot: BootId) -> bool {
        self.live.values().any(|live| *live == boot)
    }

    /// Returns the live boot that joined first.
    pub fn oldest(&self) -> Option<BootId> {
        self.live.values().next().copied()
    }

    /// Returns the leader: the successor of the last one that resigned if it is live, or else the oldest boot.
    pub fn leader(&self) -> Option<BootId> {
        match self.resignation {
            Some(Resignation { successor, .. }) if self.is_live(successor) => Some(successor),
            Some(_) | None => self.oldest(),
        }
    }

    /// Returns the highest record version that all live boots can read, or `None` if there is no live boot.
    pub fn record_version(&self) -> Option<u8> {
        let live = self.by_name.values().filter(|node| node.is_live);
        live.map(|node| node.record_version).min()
    }

    /// Returns the last resignation of a leader.
    pub fn resignation(&self) -> Option<Resignation> {
        self.resignation
    }

    /// Returns true if the boot that became the leader at `term` has resigned since, even if it leads again.
    pub fn has_resigned_since(&self, term: Offset) -> bool {
        self.resignation.is_some_and(|last| term < last.offset)
    }

    /// Applies the `Resigned` record of `boot` at `offset`. Returns false, and changes nothing, unless `boot`
    /// is the leader and `successor` is another live boot.
    pub fn resign(&mut self, offset: Offset, boot: BootId, successor: BootId) -> bool {
        if self.leader() != Some(boot) || successor == boot || !self.is_live(successor) {
            return false;
        }
        self.resignation = Some(Resignation { offset, successor });
        true
    }

    /// Returns the live boot of the gateway with this name.
    pub fn live_boot_of(&self, name: &NodeName) -> Option<BootId> {
        self.by_name
            .get(name)
            .filter(|node| node.is_live)
            .map(|node| node.boot)
    }

    /// Applies the `NodeStarted` record at `offset`: adds `boot`, replacing any earlier boot of the same
    /// gateway, and returns true. Returns false, and changes nothing, in these cases:
    ///
    /// * `boot` is already the gateway's latest boot, whether it is live or gone.
    /// * A boot of that gateway started or ended at or after `started.observed_end`, which was the end of the
    ///   log when the record was proposed. Without this check, a delayed copy of an old boot's record would
    ///   revive that boot and replace its successor.
    pub fn start(&mut self, offset: Offset, boot: BootId, started: &NodeStarted) -> bool {
        let NodeStarted {
            node: ref name,
            observed_end,
            record_version,
            ..
        } = *started;
        if let Some(node) = self.by_name.get(name) {
            if node.changed_offset >= observed_end || node.boot == boot {
                return false;
            }
            self.live.remove(&node.joined_offset);
        }
        let node = NodeCheckpoint {
            name: name.clone(),
            boot,
            joined_offset: offset,
            changed_offset: offset,
            is_live: true,
            record_version,
        };
        self.by_name.insert(name.clone(), node);
        self.live.insert(offset, boot);
        self.prune_gone_nodes();
        true
    }

    /// Marks `boot` as gone at `offset`. Returns true if it was live.
    pub fn end(&mut self, offset: Offset, boot: BootId) -> bool {
        let Some(node) = self
            .by_name
            .values_mut()
            .find(|node| node.is_live && node.boot == boot)
        else {
            return false;
        };
        node.is_live = false;
        node.changed_offset = offset;
        self.live.remove(&node.joined_offset);
        true
    }

    /// Forgets the gateway that has been gone longest, if there are more than `NODES_MAX` names.
    fn prune_gone_nodes(&mut self) {
        if self.by_name.len() <= NODES_MAX {
            return;
        }
        let gone_nodes = self.by_name.iter().filter(|(_, node)| !node.is_live);
        if let Some(name) = gone_nodes
            .min_by_key(|(_, node)| node.changed_offset)
            .map(|(name, _)| name.clone())
        {
            self.by_name.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(name: &str, log_end: u64) -> NodeStarted {
        let node = NodeName::new(name).unwrap();
        NodeStarted {
            node,
            observed_end: Offset(log_end),
            record_version: 1,
            notify_disconnected: false,
        }
    }

    #[test]
    fn a_new_boot_replaces_the_previous_one_and_the_oldest_live_boot_leads() {
        let mut nodes = Nodes::default();
        assert!(nodes.is_empty() && nodes.leader().is_none());
        assert!(nodes.start(Offset(0), BootId(1), &started("a", 0)));
        assert!(nodes.start(Offset(1), BootId(2), &started("b", 1)));
        assert_eq!(nodes.leader(), Some(BootId(1)));
        assert!(nodes.start(Offset(2), BootId(3), &started("a", 2)));
        assert!(!nodes.is_live(BootId(1)) && nodes.is_live(BootId(3)));
        assert_eq!(nodes.leader(), Some(BootId(2)));
        assert!(nodes.end(Offset(3), BootId(2)) && !nodes.end(Offset(4), BootId(2)));
        assert_eq!(nodes.leader(), Some(BootId(3)));
        let restored = Nodes::restore(&nodes.to_checkpoint(), None);
        assert_eq!(restored.to_checkpoint(), nodes.to_checkpoint());
        assert_eq!(
            (restored.leader(), restored.is_live(BootId(2))),
            (Some(BootId(3)), false)
        );
    }

    #[test]
    fn a_late_duplicate_start_record_does_not_revive_a_boot() {
        let mut nodes = Nodes::default();
        let first = started("a", 0);
        assert!(nodes.start(Offset(0), BootId(1), &first));
        assert!(!nodes.start(Offset(1), BootId(1), &first), "a second copy");
        assert!(nodes.end(Offset(2), BootId(1)));
        assert!(!nodes.start(Offset(3), BootId(1), &first), "it is gone");
        assert!(
            !nodes.start(Offset(4), BootId(1), &started("a", 4)),
            "whatever it has seen"
        );
        assert!(
            !nodes.start(Offset(4), BootId(2), &started("a", 2)),
            "it has not seen that"
        );
        assert!(nodes.start(Offset(5), BootId(2), &started("a", 3)));
    }

    #[test]
    fn only_names_of_gone_gateways_are_pruned() {
        let mut nodes = Nodes::default();
        for n in 0..NODES_MAX as u64 {
            assert!(nodes.start(
                Offset(2 * n),
                BootId(n.into()),
                &started(&format!("n{n}"), 2 * n)
            ));
            if n > 0 {
                nodes.end(Offset(2 * n + 1), BootId(n.into()));
            }
        }
        let next = 2 * NODES_MAX as u64;
        assert!(nodes.start(Offset(next), BootId(9_999), &started("one-more", next)));
        assert_eq!(nodes.by_name.len(), NODES_MAX);
        assert!(nodes.is_live(BootId(0)) && nodes.is_live(BootId(9_999)));
        assert!(!nodes.by_name.contains_key(&NodeName::new("n1").unwrap()));
    }
}
