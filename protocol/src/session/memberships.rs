//! The groups that a session is in, with what their names take.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use crate::wire::limits::GROUP_NAMES_BYTES_MAX;
use crate::wire::{GroupName, allocated};

/// What a membership takes in memory beside the group's name, in bytes, about: the name's allocation, its place here and
/// the session's place in the group. In a large group it is half of this. A group's only member takes half as much again,
/// for the group itself.
const MEMBERSHIP_BYTES: usize = allocated(192);

/// See the module. The names' bytes are counted as they change: a look at all of them would cost a session in many groups
/// more for each join than one in few (R15).
#[derive(Debug, Clone, Default)]
pub struct Memberships {
    /// The smallest name. Many sessions are in one group, and the smallest tree takes 192 bytes.
    first: Option<GroupName>,
    others: BTreeSet<GroupName>,
    name_bytes: usize,
}

impl Memberships {
    /// Joins a group; tells whether it is new.
    pub fn insert(&mut self, group: GroupName) -> bool {
        let bytes = group.as_str().len();
        let is_new = match &self.first {
            Some(first) if *first <= group => *first != group && self.others.insert(group),
            _ => {
                self.others.extend(self.first.replace(group));
                true
            }
        };
        self.name_bytes += if is_new { bytes } else { 0 };
        is_new
    }

    /// Leaves a group; tells whether it was there.
    pub fn remove(&mut self, group: &GroupName) -> bool {
        if self.first.as_ref() == Some(group) {
            self.first = self.others.pop_first();
        } else if !self.others.remove(group) {
            return false;
        }
        self.name_bytes -= group.as_str().len();
        true
    }

    /// Whether the session is in this group.
    pub fn contains<N: Ord + ?Sized>(&self, group: &N) -> bool
    where
        GroupName: Borrow<N>,
    {
        self.first.as_ref().is_some_and(|first| first.borrow() == group) || self.others.contains(group)
    }

    /// The groups, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &GroupName> {
        self.first.iter().chain(&self.others)
    }

    /// How many groups there are.
    pub fn len(&self) -> usize {
        usize::from(!self.is_empty()) + self.others.len()
    }

    /// Whether there is no group.
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Those of its groups that are named. The shorter of both lists is looked through.
    pub fn among<'a, N: Borrow<GroupName> + Ord>(&'a self, named: &'a BTreeSet<N>) -> Vec<&'a GroupName> {
        if self.len() < named.len() {
            self.iter().filter(|group| named.contains::<GroupName>(group)).collect()
        } else {
            named.iter().map(Borrow::borrow).filter(|group| self.contains::<GroupName>(group)).collect()
        }
    }

    /// What the names take, in bytes.
    pub fn name_bytes(&self) -> usize {
        self.name_bytes
    }

    /// About what the memberships take in memory, in bytes, the hub's index of its groups included.
    pub fn memory_bytes(&self) -> usize {
        self.name_bytes + self.len() * MEMBERSHIP_BYTES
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

/// About what one session's membership in this group takes in memory, in bytes.
pub fn membership_bytes(group: &GroupName) -> usize {
    MEMBERSHIP_BYTES + group.as_str().len()
}

/// Bytes of groups' names; at most [`GROUP_NAMES_BYTES_MAX`] for the groups of one session.
pub fn group_name_bytes<'a>(groups: impl Iterator<Item = &'a GroupName>) -> usize {
    groups.map(|group| group.as_str().len()).sum()
}

/// Whether a session may be in these groups, of which each is there once.
pub fn may_be_in<'a>(groups: impl ExactSizeIterator<Item = &'a GroupName>, groups_max: usize) -> bool {
    groups.len() <= groups_max && group_name_bytes(groups) <= GROUP_NAMES_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn memberships_are_a_sorted_set_that_knows_its_bytes(
            first in vec("[a-c]{1,3}", 0..4),
            steps in vec(("[a-c]{1,3}", any::<bool>()), 0..40),
        ) {
            let group = |name: &String| GroupName::new(name).unwrap();
            let mut memberships: Memberships = first.iter().map(group).collect();
            let mut set: BTreeSet<GroupName> = first.iter().map(group).collect();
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
