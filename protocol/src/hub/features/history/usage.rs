//! Counts who holds the bytes of a hub's history.

use crate::session::{Principal, Ranking};
use crate::wire::GroupName;

/// The number of messages and their size, as counted against `history_bytes_max`.
#[derive(Debug, Default)]
pub struct Usage {
    pub count: usize,
    pub bytes: usize,
    by_holder: Ranking<(), Principal>,
    by_group: Ranking<Principal, GroupName>,
}

impl Usage {
    /// Replaces a message of `from` bytes with one of `to` bytes. A size of 0 stands for no message.
    pub fn update(&mut self, holder: u64, group: &GroupName, from: usize, to: usize) {
        if from == to {
            return;
        }
        self.count = self.count + usize::from(to > 0) - usize::from(from > 0);
        self.bytes = self.bytes + to - from;
        let holder = Principal(holder);
        self.by_holder.update((), holder, from, to);
        self.by_group.update(holder, group.clone(), from, to);
    }

    /// Returns the group in which the largest holder has the most bytes.
    pub fn largest_group(&self) -> Option<GroupName> {
        let (holder, _) = self.by_holder.largest(())?;
        let (group, _) = self.by_group.largest(holder)?;
        Some(group)
    }
}
