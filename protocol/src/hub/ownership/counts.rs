//! Counts a shard's sessions by holder. The counts are updated incrementally, so reading them takes constant
//! time (R15).

use std::collections::BTreeMap;

use super::{SessionKey, Shard};
use crate::log::{BootId, NodeCheckpoint, Offset, Ownership};
use crate::wire::ConnectionId;

/// Session counts by holder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HolderCounts {
    /// Sessions held by this boot.
    pub local: usize,
    /// Sessions held by another boot.
    pub remote: usize,
    /// Sessions without a holder, because their gateway is gone.
    pub orphans: usize,
    /// The sessions in `local` whose requests must wait for the previous owner's release.
    pub awaiting_release: usize,
}

/// Maintains [`HolderCounts`] and tracks outstanding releases.
#[derive(Debug, Default)]
pub(super) struct OwnershipTracker {
    counts: HolderCounts,
    /// For each session awaiting a release, the attachment offset at which the wait started, and the owner.
    awaited_releases: BTreeMap<SessionKey, (Offset, BootId)>,
}

impl OwnershipTracker {
    /// Records an ownership change. `before` is `None` for a new session, and `after` for a removed one.
    pub fn record_change(
        &mut self,
        own_boot: BootId,
        key: SessionKey,
        before: Option<Ownership>,
        after: Option<Ownership>,
    ) {
        if let Some(ownership) = before {
            *self.counter_for(own_boot, ownership) -= 1;
        }
        if let Some(ownership) = after {
            *self.counter_for(own_boot, ownership) += 1;
        }
        let unreleased =
            after.filter(|ownership| ownership.is_held_by(own_boot) && !ownership.is_owned_by(own_boot));
        if let Some(awaited_release) =
            unreleased.and_then(|ownership| Some((ownership.attach_offset, ownership.owner?)))
        {
            self.awaited_releases.entry(key).or_insert(awaited_release);
        } else {
            self.awaited_releases.remove(&key);
        }
        self.counts.awaiting_release = self.awaited_releases.len();
    }

    fn counter_for(&mut self, own_boot: BootId, ownership: Ownership) -> &mut usize {
        match ownership.holder {
            Some(holder) if holder == own_boot => &mut self.counts.local,
            Some(_) => &mut self.counts.remote,
            None => &mut self.counts.orphans,
        }
    }
}

impl Shard {
    /// Returns the gateways that share the log, including those that are gone.
    pub fn nodes(&self) -> Vec<NodeCheckpoint> {
        self.state.nodes().to_checkpoint()
    }

    /// Returns true if several gateways may write to the log.
    pub fn is_shared(&self) -> bool {
        self.state.is_shared()
    }

    /// Returns the leader: the live boot that started first. `None` in a single gateway's log.
    pub fn leader(&self) -> Option<BootId> {
        self.state.nodes().leader()
    }

    /// Returns this shard's session counts by holder.
    pub fn holder_counts(&self) -> HolderCounts {
        self.ownership_tracker.counts
    }

    /// Returns true if this boot holds the session, so that a resume need not wait for the log.
    pub fn is_holder_of(&self, connection_id: &ConnectionId) -> bool {
        self.locally_held_session(connection_id).is_some()
    }

    /// Returns the owner whose release has been outstanding longest, and the attachment offset at which the
    /// wait started.
    pub fn oldest_awaited_release(&self) -> Option<(BootId, Offset)> {
        self.ownership_tracker.awaited_releases.values().min().map(|(since, owner)| (*owner, *since))
    }

    /// Changes a session's ownership. All changes must go through here to keep the counts correct.
    pub(super) fn update_ownership<T>(
        &mut self,
        key: SessionKey,
        change: impl FnOnce(&mut Ownership) -> T,
    ) -> T {
        let ownership = &mut self.sessions[key].ownership;
        let before = *ownership;
        let outcome = change(ownership);
        self.ownership_tracker.record_change(self.proposer.boot(), key, Some(before), Some(*ownership));
        outcome
    }
}
