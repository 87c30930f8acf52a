//! A session's group memberships and their memory use.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{GroupName, Metadata, allocation_bytes};

/// The approximate memory of a membership in bytes. It covers the overhead of the name's allocation, the
/// entry in `Memberships`, and the session's entry in the hub's group index, but not the name's text.
///
/// The value is a compromise. A member of a large group really costs about half of this. A group's only
/// member costs about 1.5 times this, because no other member shares the cost of the group's own entry in the
/// index.
const MEMBERSHIP_BYTES: usize = allocation_bytes(192);
/// The approximate memory of an entry in `MemberMetadata`, in bytes, without its name and its metadata.
const METADATA_ENTRY_BYTES: usize = allocation_bytes(128);

/// The set of groups that a session is in. The total size of the names is updated on each change, so that the
/// cost of a join does not grow with the number of groups (R15).
#[derive(Debug, Clone, Default)]
pub struct Memberships {
    /// The first group in sort order. It is stored inline because many sessions are in only one group, and
    /// the smallest `BTreeSet` allocates 192 bytes.
    first: Option<GroupName>,
    others: BTreeSet<GroupName>,
    name_bytes: usize,
    /// Created by the first join with metadata.
    metadata: Option<Box<MemberMetadata>>,
}

/// A session's state in the groups that it has joined with metadata.
#[derive(Debug, Clone, Default)]
struct MemberMetadata {
    by_group: BTreeMap<GroupName, Metadata>,
    /// The memory of `by_group`, in bytes.
    bytes: usize,
}

impl Memberships {
    /// Adds a group. Returns true if the session was not a member before.
    pub fn insert(&mut self, group: GroupName) -> bool {
        let bytes = group.as_str().len();
        let is_new = match &self.first {
            Some(first) if *first <= group => *first != group && self.others.insert(group),
            _ => {
                if let Some(previous) = self.first.replace(group) {
                    self.others.insert(previous);
                }
                true
            }
        };
        if is_new {
            self.name_bytes += bytes;
        }
        is_new
    }

    /// Removes a group. Returns true if the session was a member.
    pub fn remove(&mut self, group: &GroupName) -> bool {
        if self.first.as_ref() == Some(group) {
            self.first = self.others.pop_first();
        } else if !self.others.remove(group) {
            return false;
        }
        self.name_bytes -= group.as_str().len();
        if let Some(all) = &mut self.metadata
            && let Some(metadata) = all.by_group.remove(group)
        {
            all.bytes -= member_metadata_bytes(group, &metadata);
        }
        true
    }

    /// Replaces each group's name with the equal one that `shared_name` returns, so that its text is stored once.
    pub fn share_names(&mut self, mut shared_name: impl FnMut(&GroupName) -> GroupName) {
        self.first = self.first.as_ref().map(&mut shared_name);
        self.others = self.others.iter().map(shared_name).collect();
    }

    /// Replaces the session's metadata in a group that it is in. Returns true if that is a change.
    pub fn set_metadata(&mut self, group: &GroupName, metadata: &Metadata) -> bool {
        if !self.contains::<GroupName>(group) || self.metadata_in(group) == *metadata {
            return false;
        }
        let all = self.metadata.get_or_insert_default();
        all.bytes += member_metadata_bytes(group, metadata);
        if let Some(previous) = all.by_group.insert(group.clone(), metadata.clone()) {
            all.bytes -= member_metadata_bytes(group, &previous);
        }
        true
    }

    /// Returns the session's metadata in a group, which is empty if it has none.
    pub fn metadata_in(&self, group: &GroupName) -> Metadata {
        let Some(all) = &self.metadata else {
            return Metadata::default();
        };
        all.by_group.get(group).cloned().unwrap_or_default()
    }

    /// Returns the groups in which the session has metadata, sorted by name, each with that metadata.
    pub fn all_metadata(&self) -> Vec<(GroupName, Metadata)> {
        let Some(all) = &self.metadata else {
            return Vec::new();
        };
        all.by_group.clone().into_iter().collect()
    }

    /// Returns true if the session is in this group.
    pub fn contains<N: Ord + ?Sized>(&self, group: &N) -> bool
    where
        GroupName: Borrow<N>,
    {
        self.first
            .as_ref()
            .is_some_and(|first| first.borrow() == group)
            || self.others.contains(group)
    }

    /// Iterates over the groups, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &GroupName> {
        self.first.iter().chain(&self.others)
    }

    /// Returns the number of groups.
    pub fn len(&self) -> usize {
        usize::from(!self.is_empty()) + self.others.len()
    }

    /// Returns true if the session is in no group.
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Returns the intersection with `groups`. Iterates over the smaller of the two sets.
    pub fn intersection<'a, N: Borrow<GroupName> + Ord>(
        &'a self,
        groups: &'a BTreeSet<N>,
    ) -> Vec<&'a GroupName> {
        if self.len() < groups.len() {
            self.iter()
                .filter(|group| groups.contains::<GroupName>(group))
                .collect()
        } else {
            groups
                .iter()
                .map(Borrow::borrow)
                .filter(|group| self.contains::<GroupName>(group))
                .collect()
        }
    }

    /// Returns the total length of the group names, in bytes.
    pub fn name_bytes(&self) -> usize {
        self.name_bytes
    }

    /// Returns the approximate memory of the memberships in bytes, including the hub's group index entries.
    pub fn memory_bytes(&self) -> usize {
        let metadata_bytes = self.metadata.as_ref().map_or(0, |all| all.bytes);
        self.name_bytes + self.len() * MEMBERSHIP_BYTES + metadata_bytes
    }
}

impl FromIterator<GroupName> for Memberships {
    fn from_iter<I: IntoIterator<Item = GroupName>>(groups: I) -> Self {
        let mut memberships = Self::default();
        for group in groups {
            memberships.insert(group);
        }
        memberships
    }
}

/// Returns the approximate memory of one membership in this group, in bytes.
pub fn membership_bytes(group: &GroupName) -> usize {
    MEMBERSHIP_BYTES + group.as_str().len()
}

/// Returns the approximate memory of a member's metadata in this group, in bytes.
pub fn member_metadata_bytes(group: &GroupName, metadata: &Metadata) -> usize {
    if metadata.is_empty() {
        return 0;
    }
    METADATA_ENTRY_BYTES + group.as_str().len() + metadata.memory_bytes()
}

/// Returns the total length of the names in bytes.
///
/// For the groups of one session, this total is limited to [`GROUP_NAMES_BYTES_MAX`] when the client joins,
/// and to twice that when the application adds the session to groups.
pub fn group_name_bytes<'a>(groups: impl Iterator<Item = &'a GroupName>) -> usize {
    groups.map(|group| group.as_str().len()).sum()
}

/// Returns true if these groups are within the limits on count and name bytes that apply to a client's own
/// joins. `groups` must not contain duplicates.
pub fn is_within_group_limits<'a>(
    groups: impl ExactSizeIterator<Item = &'a GroupName>,
    groups_max: usize,
) -> bool {
    groups.len() <= groups_max && group_name_bytes(groups) <= GROUP_NAMES_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn memberships_behave_like_a_sorted_set_and_track_their_size(
            initial in vec("[a-c]{1,3}", 0..4),
            steps in vec(("[a-c]{1,3}", any::<bool>()), 0..40),
        ) {
            let group = |name: &String| GroupName::new(name).unwrap();
            let mut memberships: Memberships = initial.iter().map(group).collect();
            let mut set: BTreeSet<GroupName> = initial.iter().map(group).collect();
            for (name, is_join) in &steps {
                prop_assert_eq!(memberships.contains(name.as_str()), set.contains(name.as_str()));
                if *is_join {
                    prop_assert_eq!(memberships.insert(group(name)), set.insert(group(name)));
                } else {
                    prop_assert_eq!(memberships.remove(&group(name)), set.remove(&group(name)));
                }
                prop_assert!(memberships.iter().eq(&set));
                prop_assert_eq!(memberships.len(), set.len());
                prop_assert_eq!(memberships.memory_bytes(), set.iter().map(membership_bytes).sum::<usize>());
                prop_assert_eq!(memberships.name_bytes(), group_name_bytes(memberships.iter()));
            }
        }
    }
}
