//! The roles for Azure's group state. They have the same forms as those for joining, but the application can't grant them.

use super::AccessList;
use crate::wire::GroupName;

/// What a role lets a session do with a group's states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatePermission {
    /// Set or clear its own.
    Set,
    /// Subscribe to all.
    Get,
}

impl StatePermission {
    const ALL: [Self; 2] = [Self::Set, Self::Get];

    /// Returns the role that gives the permission for all groups.
    pub fn role(self) -> &'static str {
        match self {
            Self::Set => "webpubsub.setGroupState",
            Self::Get => "webpubsub.getGroupState",
        }
    }
}

/// One list for each `StatePermission`.
#[derive(Debug, Default)]
pub(super) struct StateAccess([AccessList; 2]);

impl StateAccess {
    /// Returns `None` if no role concerns group state. `roles` must be sorted, which decides what a limit leaves out.
    pub(super) fn from_roles<'a>(roles: impl Iterator<Item = &'a str>) -> Option<Box<Self>> {
        let mut access: Option<Box<Self>> = None;
        for role in roles {
            for permission in StatePermission::ALL {
                if let Some(target) = role.strip_prefix(permission.role()) {
                    access.get_or_insert_default().0[permission as usize].add_role(target);
                }
            }
        }
        access.filter(|access| !access.to_roles().is_empty())
    }

    /// Returns the roles that have an effect.
    pub(super) fn to_roles(&self) -> Vec<String> {
        let mut roles = Vec::new();
        for (permission, list) in StatePermission::ALL.iter().zip(&self.0) {
            let role = permission.role();
            let groups = list.groups();
            roles.extend(list.allows_all.then(|| role.to_owned()));
            roles.extend(groups.named.iter().map(|name| format!("{role}.{name}")));
            roles.extend(groups.patterns.iter().map(|text| format!("{role}s.{text}")));
        }
        roles
    }

    pub(super) fn allows(&self, permission: StatePermission, group: &GroupName) -> bool {
        self.0[permission as usize].allows(group)
    }

    /// Returns the worst-case cost of `allows`.
    pub(super) fn match_cost(&self, group: &GroupName) -> usize {
        let costs = self
            .0
            .iter()
            .map(|list| list.match_cost(group.as_str().len()));
        costs.max().unwrap_or(0)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.0.iter().map(AccessList::memory_bytes).sum::<usize>()
    }
}
