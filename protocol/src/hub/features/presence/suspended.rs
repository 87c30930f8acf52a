//! The groups whose presence messages are *suspended*, because they have too many members, or because the
//! list of their members is too large for a message.

use std::collections::BTreeSet;

use crate::hub::IgnoreReason;
use crate::log::NotificationsSent;
use crate::wire::GroupName;

/// The approximate memory per suspended group, in bytes, without the text of its name.
const GROUP_BYTES: usize = 64;

/// The suspended groups. This is hub-wide state.
#[derive(Debug, Default)]
pub struct SuspendedGroups {
    groups: BTreeSet<GroupName>,
    name_bytes: usize,
}

impl SuspendedGroups {
    pub fn contains(&self, group: &GroupName) -> bool {
        self.groups.contains(group)
    }

    /// Iterates over the groups, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &GroupName> {
        self.groups.iter()
    }

    pub fn memory_bytes(&self) -> usize {
        self.groups.len() * GROUP_BYTES + self.name_bytes
    }

    /// Applies a record's suspension or resumption of a group, if it has one. Fails if the group is in that
    /// state already.
    pub fn apply(&mut self, sent: &NotificationsSent) -> Result<(), IgnoreReason> {
        match sent.suspension() {
            Some((group, true)) if self.groups.insert(group.clone()) => {
                self.name_bytes += group.as_str().len()
            }
            Some((group, false)) if self.groups.remove(group) => {
                self.name_bytes -= group.as_str().len()
            }
            Some(_) => return Err(IgnoreReason::ConditionFailed),
            None => {}
        }
        Ok(())
    }
}

impl<'a> FromIterator<&'a GroupName> for SuspendedGroups {
    fn from_iter<I: IntoIterator<Item = &'a GroupName>>(groups: I) -> Self {
        let groups: BTreeSet<_> = groups.into_iter().cloned().collect();
        Self {
            name_bytes: groups.iter().map(|group| group.as_str().len()).sum(),
            groups,
        }
    }
}
