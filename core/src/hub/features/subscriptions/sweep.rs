//! Decides which of the store's pages can be deleted.

use std::collections::BTreeSet;

use crate::log::{BootId, Offset, PageId};

/// A request to delete the pages that are no longer in use, and to look for missing ones.
#[derive(Debug)]
pub struct Sweep {
    pub(super) in_use: BTreeSet<PageId>,
    pub(super) barrier: Offset,
    /// The boot that sweeps. It has no job in flight, so it will commit none of its earlier pages.
    pub(super) boot: BootId,
}

impl Sweep {
    /// Returns the pages among `stored` that are not in use, and that no record can still commit. That holds
    /// for good, even if this gateway lags behind the log or has ceased to be the leader.
    pub fn garbage(&self, stored: &[PageId]) -> Vec<PageId> {
        let is_final = |id: &PageId| id.planned_at < self.barrier || id.boot == self.boot;
        let unused = stored.iter().filter(|id| !self.in_use.contains(id));
        unused.copied().filter(is_final).collect()
    }

    /// Returns the pages that are in use, but are not among `stored`.
    pub fn missing(&self, stored: &[PageId]) -> Vec<PageId> {
        let stored: BTreeSet<PageId> = stored.iter().copied().collect();
        self.in_use.difference(&stored).copied().collect()
    }
}
