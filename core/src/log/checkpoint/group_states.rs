//! A session's part in Azure's group state.

use minicbor::{Decode, Encode};

use crate::log::Time;
use crate::wire::{GroupName, GroupState};

/// A session's own states, and its subscriptions. Since version 3.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct GroupStatesCheckpoint {
    /// Its states, sorted by group, each with the time at which it was set.
    #[n(0)]
    pub own: Vec<(GroupName, GroupState, Time)>,
    /// The groups whose states it subscribes to, sorted.
    #[n(1)]
    pub subscribed: Vec<GroupName>,
    /// The time of its last change, in any group.
    #[n(2)]
    pub updated_at: Time,
}
