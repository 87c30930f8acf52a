//! Remembers the purges of single groups until the cursor has passed their messages. This is hub-wide state.
//!
//! The fold does not know the group of a message that the cursor has not reached. So the leader lists such a message
//! among those to hold, and the fold drops it then. Until then, it counts as waiting.

use std::collections::BTreeMap;

use super::backlog::Backlog;
use crate::log::{MessageRef, Offset};
use crate::wire::GroupName;

/// The maximum number of a subscription's groups with an unfinished purge. All gateways must ignore the same records,
/// so changing this number needs a new record version.
pub const PURGED_GROUPS_MAX: usize = 1_000;
/// The approximate memory of a group's entry without its name, in bytes.
const GROUP_BYTES: usize = 96;

/// The groups of one subscription that may still have purged messages.
#[derive(Debug, Default)]
pub struct PurgedGroups {
    /// The offset of each group's last purge.
    offsets: BTreeMap<GroupName, Offset>,
    memory_bytes: usize,
}

impl PurgedGroups {
    pub fn restore(offsets: BTreeMap<GroupName, Offset>) -> Self {
        let memory_bytes = offsets.keys().map(memory_of).sum();
        Self {
            offsets,
            memory_bytes,
        }
    }

    pub fn to_checkpoint(&self) -> BTreeMap<GroupName, Offset> {
        self.offsets.clone()
    }

    /// Returns the approximate memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    pub fn has_room_for(&self, group: &GroupName) -> bool {
        self.offsets.len() < PURGED_GROUPS_MAX || self.offsets.contains_key(group)
    }

    /// Returns true if the waiting message of `group` at `place` is to be dropped.
    pub fn covers(&self, group: &GroupName, place: MessageRef) -> bool {
        let purged_at = self.offsets.get(group);
        purged_at.is_some_and(|offset| place.offset < *offset)
    }

    /// Notes the purge at `offset`.
    pub fn add(&mut self, group: &GroupName, offset: Offset) {
        if self.offsets.insert(group.clone(), offset).is_none() {
            self.memory_bytes += memory_of(group);
        }
    }

    /// Forgets the purges before which no message waits.
    pub fn remove_finished(&mut self, backlog: &Backlog) {
        let is_drained = backlog.waiting() == 0 && backlog.import().is_none();
        let is_finished =
            |_: &GroupName, offset: &mut Offset| is_drained || *offset < backlog.cursor().offset;
        for (group, _) in self.offsets.extract_if(.., is_finished) {
            self.memory_bytes -= memory_of(&group);
        }
    }
}

fn memory_of(group: &GroupName) -> usize {
    GROUP_BYTES + group.as_str().len()
}
