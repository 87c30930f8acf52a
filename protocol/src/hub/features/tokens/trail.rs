//! The changes to a suspended session's groups. See `replay` for their use.

use crate::filter::Filter;
use crate::log::{TrailCheckpoint, TrailEntry};
use crate::session::{Memberships, group_name_bytes};
use crate::wire::GroupName;

/// The size limit of a trail's entries, as `entry_bytes` counts them. All gateways must ignore the same records, so
/// changing either needs a new record version.
pub const TRAIL_BYTES_MAX: usize = 1 << 20;
/// The size that an entry counts for without its groups and its filter, in bytes.
const ENTRY_BYTES: usize = 96;
/// The size that each of an entry's groups counts for without its name, in bytes.
const GROUP_BYTES: usize = 32;

/// A suspended session's groups before the application's first change, and each change since.
#[derive(Debug, PartialEq)]
pub struct Trail {
    stored: TrailCheckpoint,
    /// The sum of `entry_bytes`.
    entry_bytes: usize,
    memory_bytes: usize,
}

impl Trail {
    pub(super) fn new(groups: &Memberships) -> Self {
        Self::restore(TrailCheckpoint {
            groups: groups.iter().cloned().collect(),
            ..TrailCheckpoint::default()
        })
    }

    pub(super) fn restore(mut stored: TrailCheckpoint) -> Self {
        let entries = std::mem::take(&mut stored.entries);
        let mut trail = Self {
            memory_bytes: groups_bytes(&stored.groups),
            entry_bytes: 0,
            stored,
        };
        for entry in entries {
            trail.push(entry);
        }
        trail
    }

    pub(super) fn stored(&self) -> &TrailCheckpoint {
        &self.stored
    }

    /// Returns the approximate memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Iterates over the groups that the session has had since the trail began. Some may repeat.
    pub(super) fn groups(&self) -> impl Iterator<Item = &GroupName> {
        let changed = self.stored.entries.iter().flat_map(|entry| &entry.groups);
        self.stored.groups.iter().chain(changed)
    }

    /// Adds an entry, or marks the trail as incomplete if it does not fit.
    pub(super) fn push(&mut self, entry: TrailEntry) {
        let bytes = entry_bytes(&entry);
        if self.entry_bytes + bytes > TRAIL_BYTES_MAX {
            self.stored.is_incomplete = true;
            return;
        }
        self.entry_bytes += bytes;
        self.memory_bytes += bytes + entry.filter.as_ref().map_or(0, Filter::compiled_bytes);
        self.stored.entries.push(entry);
    }
}

fn entry_bytes(entry: &TrailEntry) -> usize {
    let filter_bytes = entry.filter.as_ref().map_or(0, |it| it.as_str().len());
    ENTRY_BYTES + filter_bytes + groups_bytes(&entry.groups)
}

fn groups_bytes(groups: &[GroupName]) -> usize {
    GROUP_BYTES * groups.len() + group_name_bytes(groups.iter())
}
