//! Counts a shard's sessions by holder. The counts are updated incrementally, so reading them takes constant
//! time (R15).

use std::collections::BTreeMap;

use super::{SessionKey, Shard};
use crate::log::{BootId, Hold, NodeCheckpoint, Offset};
use crate::wire::ConnectionId;

/// Session counts by holder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holds {
    /// Sessions held by this boot.
    pub here: usize,
    /// Sessions held by another boot.
    pub elsewhere: usize,
    /// Sessions without a holder, because their gateway is gone.
    pub orphans: usize,
    /// The sessions in `here` whose requests must wait for the previous owner's release.
    pub awaiting_release: usize,
}

/// Maintains [`Holds`] and tracks outstanding releases.
#[derive(Debug, Default)]
pub(super) struct HoldCounts {
    holds: Holds,
    /// For each session awaiting a release, the attachment offset at which the wait started, and the owner.
    awaited: BTreeMap<SessionKey, (Offset, BootId)>,
}

impl HoldCounts {
    /// Records an ownership change. `before` is `None` for a new session, and `after` for a removed one.
    pub fn changed(&mut self, me: BootId, key: SessionKey, before: Option<Hold>, after: Option<Hold>) {
        if let Some(hold) = before {
            *self.count_of(me, hold) -= 1;
        }
        if let Some(hold) = after {
            *self.count_of(me, hold) += 1;
        }
        let waits = after.filter(|hold| hold.is_held_by(me) && !hold.is_spoken_for_by(me));
        if let Some(awaited) = waits.and_then(|hold| Some((hold.attached, hold.speaker?))) {
            self.awaited.entry(key).or_insert(awaited);
        } else {
            self.awaited.remove(&key);
        }
        self.holds.awaiting_release = self.awaited.len();
    }

    fn count_of(&mut self, me: BootId, hold: Hold) -> &mut usize {
        match hold.holder {
            Some(holder) if holder == me => &mut self.holds.here,
            Some(_) => &mut self.holds.elsewhere,
            None => &mut self.holds.orphans,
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
    pub fn holds(&self) -> Holds {
        self.hold_counts.holds
    }

    /// Returns true if this boot holds the session, so that a resume need not wait for the log.
    pub fn is_holder_of(&self, connection_id: &ConnectionId) -> bool {
        self.held_here(connection_id).is_some()
    }

    /// Returns the owner whose release has been outstanding longest, and the attachment offset at which the
    /// wait started.
    pub fn longest_awaited(&self) -> Option<(BootId, Offset)> {
        self.hold_counts.awaited.values().min().map(|(since, speaker)| (*speaker, *since))
    }

    /// Changes a session's ownership. All changes must go through here to keep the counts correct.
    pub(super) fn change_hold<T>(&mut self, key: SessionKey, change: impl FnOnce(&mut Hold) -> T) -> T {
        let hold = &mut self.sessions[key].hold;
        let before = *hold;
        let outcome = change(hold);
        self.hold_counts.changed(self.proposer.boot(), key, Some(before), Some(*hold));
        outcome
    }
}
