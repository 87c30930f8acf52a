//! Counts a hub's sessions by holder. The counts are updated incrementally, so reading them visits no
//! session (R15).

use std::collections::BTreeMap;

use super::ids::SessionKey;
use crate::log::{BootId, Offset, Ownership};

/// Session counts by holder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HolderCounts {
    /// Sessions held by this boot.
    pub local: usize,
    /// Sessions held by another boot.
    pub remote: usize,
    /// Sessions without a holder, because their gateway is gone.
    pub orphans: usize,
    /// The sessions in `local` whose requests must wait for the previous owner's handoff.
    pub awaiting_handoff: usize,
}

/// Maintains [`HolderCounts`] and tracks the sessions that wait for their previous owner's handoff.
#[derive(Debug)]
pub struct OwnershipTracker {
    own_boot: BootId,
    counts: HolderCounts,
    /// For each session that is held here but still owned by another boot: the offset of the `Attached`
    /// record that started the wait, and that owner.
    awaited_handoffs: BTreeMap<SessionKey, (Offset, BootId)>,
}

impl OwnershipTracker {
    pub fn new(own_boot: BootId) -> Self {
        Self {
            own_boot,
            counts: HolderCounts::default(),
            awaited_handoffs: BTreeMap::new(),
        }
    }

    pub fn own_boot(&self) -> BootId {
        self.own_boot
    }

    pub fn counts(&self) -> HolderCounts {
        HolderCounts {
            awaiting_handoff: self.awaited_handoffs.len(),
            ..self.counts
        }
    }

    /// Finds the session that has waited longest for a handoff. Returns the boot that must hand it off, and
    /// the offset at which the wait started. Visits every waiting session.
    pub fn oldest_awaited_handoff(&self) -> Option<(BootId, Offset)> {
        self.awaited_handoffs
            .values()
            .min()
            .map(|(since, owner)| (*owner, *since))
    }

    /// Records an ownership change. `before` is `None` for a new session, and `after` is `None` for a removed
    /// one.
    pub fn record_change(
        &mut self,
        key: SessionKey,
        before: Option<Ownership>,
        after: Option<Ownership>,
    ) {
        if let Some(ownership) = before {
            *self.counter_for(ownership) -= 1;
        }
        if let Some(ownership) = after {
            *self.counter_for(ownership) += 1;
        }
        if let Some(Ownership {
            holder,
            owner: Some(owner),
            attach_offset,
            ..
        }) = after
            && holder == Some(self.own_boot)
            && owner != self.own_boot
        {
            self.awaited_handoffs
                .entry(key)
                .or_insert((attach_offset, owner));
        } else {
            self.awaited_handoffs.remove(&key);
        }
    }

    /// Returns the count that a session with this ownership belongs to.
    fn counter_for(&mut self, ownership: Ownership) -> &mut usize {
        match ownership.holder {
            Some(holder) if holder == self.own_boot => &mut self.counts.local,
            Some(_) => &mut self.counts.remote,
            None => &mut self.counts.orphans,
        }
    }
}
