//! Who holds a shard's sessions, counted as it changes: asking costs the same for any number of them (R15).

use std::collections::BTreeMap;

use super::{SessionKey, Shard};
use crate::log::{BootId, Hold, NodeCheckpoint, Offset};
use crate::wire::ConnectionId;

/// Sessions by who holds them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holds {
    /// Held by this boot.
    pub here: usize,
    /// Held by another one.
    pub elsewhere: usize,
    /// Held by nobody: their gateway is gone.
    pub orphans: usize,
    /// Those of `here` whose requests wait until another boot releases them.
    pub awaiting_release: usize,
}

/// Keeps [`Holds`].
#[derive(Debug, Default)]
pub(super) struct HoldCounts {
    holds: Holds,
    /// Since which attachment each session waits, and for which speaker.
    awaited: BTreeMap<SessionKey, (Offset, BootId)>,
}

impl HoldCounts {
    /// A session's hold has changed. There is none before a session begins or after it ends.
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
    /// The gateways that share the log, those that are gone included.
    pub fn nodes(&self) -> Vec<NodeCheckpoint> {
        self.state.nodes().to_checkpoint()
    }

    /// Whether several gateways may write the log.
    pub fn is_shared(&self) -> bool {
        self.state.is_shared()
    }

    /// The live boot that began first. None in a log that only one gateway writes.
    pub fn leader(&self) -> Option<BootId> {
        self.state.nodes().leader()
    }

    /// This shard's sessions by who holds them.
    pub fn holds(&self) -> Holds {
        self.hold_counts.holds
    }

    /// Whether this boot holds a session, so that a resume need not wait for the log.
    pub fn is_holder_of(&self, connection_id: &ConnectionId) -> bool {
        self.held_here(connection_id).is_some()
    }

    /// The speaker whose release this shard has waited for longest, and since which attachment.
    pub fn longest_awaited(&self) -> Option<(BootId, Offset)> {
        self.hold_counts.awaited.values().min().map(|(since, speaker)| (*speaker, *since))
    }

    /// The one way to change a session's hold.
    pub(super) fn change_hold<T>(&mut self, key: SessionKey, change: impl FnOnce(&mut Hold) -> T) -> T {
        let hold = &mut self.sessions[key].hold;
        let before = *hold;
        let outcome = change(hold);
        self.hold_counts.changed(self.proposer.boot(), key, Some(before), Some(*hold));
        outcome
    }
}
