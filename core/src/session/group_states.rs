//! A session's own states in groups, and the groups whose states it subscribes to.

use std::collections::{BTreeMap, BTreeSet};

use crate::log::{GroupStatesCheckpoint, Time};
use crate::wire::{GroupName, GroupState, allocation_bytes};

/// The approximate memory of a state or a subscription, with its entry in the hub's index but without its texts, in bytes.
const ENTRY_BYTES: usize = allocation_bytes(256);

/// Returns the approximate memory of a subscription, or of a state of `state_bytes`, in bytes.
pub fn group_state_bytes(group: &GroupName, state_bytes: usize) -> usize {
    ENTRY_BYTES + group.as_str().len() + state_bytes
}

/// A session's part in group state. It is part of the fold.
#[derive(Debug, Default)]
pub struct SessionGroupStates {
    own: BTreeMap<GroupName, (GroupState, Time)>,
    subscribed: BTreeSet<GroupName>,
    updated_at: Time,
    /// The memory of the entries, in bytes.
    bytes: usize,
}

impl SessionGroupStates {
    /// Restores it from a checkpoint.
    pub fn restore(stored: GroupStatesCheckpoint) -> Self {
        let mut restored = Self {
            updated_at: stored.updated_at,
            ..Self::default()
        };
        for (group, state, time) in stored.own {
            restored.set(&group, Some((state, time)));
        }
        for group in &stored.subscribed {
            restored.set_subscribed(group, true);
        }
        restored
    }

    /// Returns the form for a checkpoint.
    pub fn to_checkpoint(&self) -> GroupStatesCheckpoint {
        let own = self.own.clone().into_iter();
        GroupStatesCheckpoint {
            own: own
                .map(|(group, (state, time))| (group, state, time))
                .collect(),
            subscribed: self.subscribed.iter().cloned().collect(),
            updated_at: self.updated_at,
        }
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes
    }

    /// Returns the session's states by group, each with the time at which it was set.
    pub fn own(&self) -> &BTreeMap<GroupName, (GroupState, Time)> {
        &self.own
    }

    /// Returns the groups whose states the session subscribes to.
    pub fn subscribed(&self) -> &BTreeSet<GroupName> {
        &self.subscribed
    }

    /// Returns the time for a change at `now`. It always rises, because Azure's SDK drops any other item.
    pub fn next_time(&self, now: Time) -> Time {
        now.max(self.updated_at.plus_ms(1))
    }

    /// Replaces or clears the state in a group.
    pub fn set(&mut self, group: &GroupName, state: Option<(GroupState, Time)>) {
        if let Some((old, _)) = self.own.remove(group) {
            self.bytes -= group_state_bytes(group, old.as_json().len());
        }
        if let Some((state, time)) = state {
            self.bytes += group_state_bytes(group, state.as_json().len());
            self.own.insert(group.clone(), (state, time));
        }
    }

    /// Notes the time of a change, from `next_time`.
    pub fn set_updated_at(&mut self, time: Time) {
        self.updated_at = time;
    }

    /// Begins or ends a subscription.
    pub fn set_subscribed(&mut self, group: &GroupName, is_subscribed: bool) {
        if is_subscribed && self.subscribed.insert(group.clone()) {
            self.bytes += group_state_bytes(group, 0);
        } else if !is_subscribed && self.subscribed.remove(group) {
            self.bytes -= group_state_bytes(group, 0);
        }
    }
}
