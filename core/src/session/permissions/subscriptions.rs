//! The roles that let a session work for durable subscriptions: `oncewire.subscribe` for all of them, and
//! `oncewire.subscribe.NAME` for one.

use std::collections::BTreeSet;

use crate::log::Opened;
use crate::wire::limits::PERMISSION_LITERALS_MAX;
use crate::wire::{SubscriptionName, allocation_bytes};

const ROLE: &str = Opened::WORKER_ROLE;

/// The subscriptions whose messages a session may receive and settle.
#[derive(Debug)]
pub enum SubscriptionAccess {
    /// Every subscription of the hub.
    All,
    /// These subscriptions, at most `PERMISSION_LITERALS_MAX`.
    Named(BTreeSet<SubscriptionName>),
}

impl SubscriptionAccess {
    /// Returns the access that `roles` give, or `None` if they give none. Other roles, invalid names and
    /// names beyond the limit are ignored.
    pub fn from_roles(roles: &[String]) -> Option<Self> {
        if roles.iter().any(|role| role == ROLE) {
            return Some(Self::All);
        }
        let name =
            |role: &String| SubscriptionName::new(role.strip_prefix(ROLE)?.strip_prefix('.')?).ok();
        let sorted: BTreeSet<_> = roles.iter().filter_map(name).collect();
        if sorted.is_empty() {
            return None;
        }
        let names = sorted.into_iter().take(PERMISSION_LITERALS_MAX).collect();
        Some(Self::Named(names))
    }

    /// Returns the roles that give this access.
    pub fn to_roles(&self) -> Vec<String> {
        match self {
            Self::All => vec![ROLE.to_owned()],
            Self::Named(names) => names.iter().map(|name| format!("{ROLE}.{name}")).collect(),
        }
    }

    pub fn allows(&self, name: &SubscriptionName) -> bool {
        match self {
            Self::All => true,
            Self::Named(names) => names.contains(name),
        }
    }

    /// Returns true if this allows every subscription that `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::Named(_), Self::All) => false,
            (Self::Named(names), Self::Named(others)) => names.is_superset(others),
        }
    }

    /// Returns the approximate memory of the value in its box, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let name_bytes =
            |name: &SubscriptionName| allocation_bytes(2 * size_of_val(name) + name.as_str().len());
        let names = match self {
            Self::All => 0,
            Self::Named(names) => names.iter().map(name_bytes).sum(),
        };
        allocation_bytes(size_of::<Self>()) + names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(roles: &[String], name: &str) -> bool {
        let stored = SubscriptionAccess::from_roles(roles).map(|access| access.to_roles());
        let restored = SubscriptionAccess::from_roles(&stored.unwrap_or_default());
        restored.is_some_and(|access| access.allows(&SubscriptionName::new(name).unwrap()))
    }

    #[test]
    fn a_role_names_all_subscriptions_or_exactly_one() {
        for role in ["oncewire.subscribe", "oncewire.subscribe.a.b"] {
            assert!(allows(&[role.to_owned()], "a.b"), "{role}");
        }
        for suffix in [".", ".a", ".A.b", ".a.*", "s.a.b", "a.b"] {
            assert!(!allows(&[format!("{ROLE}{suffix}")], "a.b"), "{suffix}");
        }
    }

    #[test]
    fn the_names_that_sort_last_are_ignored_beyond_the_limit() {
        let roles: Vec<_> = (0..=PERMISSION_LITERALS_MAX)
            .rev()
            .map(|n| format!("{ROLE}.s{n:04}"))
            .collect();
        assert!(allows(&roles, "s0999"));
        assert!(!allows(&roles, "s1000"));
    }
}
