//! A session's permissions to join, leave and send to groups, and to work for subscriptions.
//!
//! A role is a string in the access token that gives a permission: for all groups
//! (`webpubsub.sendToGroup`), for one group (`webpubsub.sendToGroup.lobby`), or for a wildcard pattern
//! (`webpubsub.sendToGroups.room-*`).
//!
//! A permission entry, or literal, allows or denies one named group. It comes from a role, or from the
//! application's grant or revocation at run time. Entries take precedence. If a group has no entry, a
//! request needs a role for all groups or a matching wildcard pattern.

mod pattern;
mod subscriptions;

use std::collections::BTreeMap;

use super::group_name_bytes;
use crate::log::{OpenStreamsById, PRESENCE_SUFFIX, Permission, PermissionRulesCheckpoint};
use crate::wire::limits::{GROUP_NAME_UTF16_MAX, PERMISSION_LITERALS_MAX, PERMISSION_PATTERNS_MAX};
use crate::wire::{GroupName, StreamAction, SubscriptionName, Upstream, allocation_bytes};
pub use pattern::GroupPattern;
use pattern::any_matches;
use subscriptions::SubscriptionAccess;

/// The error returned when a permission cannot be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PermissionError {
    /// The session already has [`PERMISSION_LITERALS_MAX`] entries for this permission.
    #[error("the connection has {PERMISSION_LITERALS_MAX} literal rules for this permission")]
    TooManyPermissionEntries,
}

/// A session's roles and entries for the two group permissions (joining or leaving, and sending), and its
/// access to subscriptions.
#[derive(Debug, Default)]
pub struct Permissions {
    join_leave: Rules,
    send: Rules,
    /// `None` if no role gives access to a subscription. Boxed, because that is the case for most sessions.
    subscriptions: Option<Box<SubscriptionAccess>>,
}

/// The roles and entries that decide for which groups a session has one permission. Unrelated to a hub's
/// rules.
#[derive(Debug, Default)]
struct Rules {
    /// True if a role grants the permission for all groups. An entry can still deny a group.
    allows_all: bool,
    /// Boxed, because most sessions have no patterns or entries.
    group_rules: Option<Box<GroupRules>>,
}

/// The wildcard patterns and entries of one permission.
#[derive(Debug, Default)]
struct GroupRules {
    patterns: Vec<GroupPattern>,
    /// The entries: `true` allows the group, `false` denies it.
    literals: BTreeMap<GroupName, bool>,
    /// The total length of the names in `literals`, in bytes.
    name_bytes: usize,
}

/// The approximate memory of an entry in bytes, excluding the text of its group's name.
const LITERAL_BYTES: usize = allocation_bytes(2 * size_of::<(GroupName, bool)>());

/// Returns the approximate memory of an entry for this group, in bytes.
pub fn permission_entry_bytes(group: &GroupName) -> usize {
    LITERAL_BYTES + group.as_str().len()
}

impl Permissions {
    /// Builds permissions from roles. Unknown roles, invalid patterns, and patterns or entries beyond the
    /// limits on their number are ignored. Roles are sorted first, so their order in the token does not
    /// affect which ones are ignored.
    pub fn from_roles(roles: &[String]) -> Self {
        let subscriptions = SubscriptionAccess::from_roles(roles).map(Box::new);
        let mut permissions = Self {
            subscriptions,
            ..Self::default()
        };
        let mut sorted: Vec<&str> = roles.iter().map(String::as_str).collect();
        sorted.sort_unstable();
        for role in sorted {
            let Some(name) = role.strip_prefix("webpubsub.") else {
                continue;
            };
            if let Some(target) = name.strip_prefix("joinLeaveGroup") {
                permissions.join_leave.add_role(target);
            } else if let Some(target) = name.strip_prefix("sendToGroup") {
                permissions.send.add_role(target);
            }
        }
        permissions
    }

    /// Returns true if `role` is a valid role that grants something.
    pub fn is_role(role: &str) -> bool {
        let Self {
            join_leave,
            send,
            subscriptions,
        } = Self::from_roles(&[role.to_owned()]);
        let grants = |rules: &Rules| rules.allows_all || rules.group_rules.is_some();
        grants(&join_leave) || grants(&send) || subscriptions.is_some()
    }

    /// Returns the text for a request that lacks `permission` for `group`. It names the narrowest role that
    /// gives it. `verb` is what the request does, such as "join group".
    pub(crate) fn describe_refusal(
        permission: Permission,
        verb: &str,
        group: &GroupName,
    ) -> String {
        let role = match permission {
            Permission::JoinLeaveGroup => "webpubsub.joinLeaveGroup",
            Permission::SendToGroup => "webpubsub.sendToGroup",
        };
        // A client that starts to watch first leaves the companion group, to get a new list of members.
        let action = match (permission, group.as_str().strip_suffix(PRESENCE_SUFFIX)) {
            (Permission::JoinLeaveGroup, Some(watched)) => format!("watch group '{watched}'"),
            _ => format!("{verb} '{group}'"),
        };
        format!(
            "The client does not have permission to {action}. It needs the role '{role}.{group}'."
        )
    }

    /// Returns the roles and entries of one permission, for a checkpoint.
    pub fn to_checkpoint(&self, permission: Permission) -> PermissionRulesCheckpoint {
        let rules = self.rules(permission);
        let literals = |allow: bool| {
            let matching = rules
                .literals()
                .filter(move |(_, allows)| **allows == allow);
            matching.map(|(group, _)| group.clone()).collect()
        };
        PermissionRulesCheckpoint {
            allows_all: rules.allows_all,
            patterns: rules.patterns().iter().map(ToString::to_string).collect(),
            allowed: literals(true),
            denied: literals(false),
        }
    }

    /// Returns the roles that give access to subscriptions, for a checkpoint.
    pub fn subscription_roles(&self) -> Vec<String> {
        self.subscriptions
            .as_deref()
            .map(SubscriptionAccess::to_roles)
            .unwrap_or_default()
    }

    /// Returns true if the session may receive and settle the messages of this subscription.
    pub fn allows_subscription(&self, name: &SubscriptionName) -> bool {
        self.subscriptions
            .as_ref()
            .is_some_and(|access| access.allows(name))
    }

    /// Restores the permissions from a checkpoint. Invalid patterns are ignored.
    pub fn restore(
        join_leave: PermissionRulesCheckpoint,
        send: PermissionRulesCheckpoint,
        subscription_roles: &[String],
    ) -> Self {
        Self {
            join_leave: Rules::restore(join_leave),
            send: Rules::restore(send),
            subscriptions: SubscriptionAccess::from_roles(subscription_roles).map(Box::new),
        }
    }

    /// Returns true if the session has `permission` for `group`.
    pub fn allows(&self, permission: Permission, group: &GroupName) -> bool {
        self.rules(permission).allows(group)
    }

    /// Returns the worst-case cost of pattern matching for a request, in units of about 5 nanoseconds. `open`
    /// holds the session's open streams, because a stream's later requests don't name its group.
    pub(crate) fn match_cost(&self, request: &Upstream, open: &OpenStreamsById) -> usize {
        let cost = |patterns: &[GroupPattern], group: &GroupName| -> usize {
            patterns
                .iter()
                .map(|pattern| pattern.cost_steps(group.as_str().len()))
                .sum()
        };
        match request {
            Upstream::JoinGroup { group, .. } | Upstream::LeaveGroup { group, .. } => {
                cost(self.join_leave.patterns(), group)
            }
            Upstream::SendToGroup { group, .. } => cost(self.send.patterns(), group),
            Upstream::Stream {
                action: StreamAction::Start(options),
                ..
            } => cost(self.send.patterns(), &options.group),
            Upstream::Stream { stream_id, .. } => {
                // A stream that starts in the same batch is not in `open` yet. Its group is unknown here, so
                // assume the longest possible group name.
                let name_bytes = open
                    .get(stream_id)
                    .map(|open| open.stream.options.group.as_str().len());
                let cost = |pattern: &GroupPattern| {
                    pattern.cost_steps(name_bytes.unwrap_or(GROUP_NAME_UTF16_MAX))
                };
                self.send.patterns().iter().map(cost).sum()
            }
            Upstream::Transaction { messages, .. } => messages
                .iter()
                .map(|message| cost(self.send.patterns(), &message.group))
                .sum(),
            _ => 0,
        }
    }

    /// Checks that a grant or revocation stays within the limit on entries. `allow` is true for a grant.
    /// `pending` is the number of earlier grants and revocations of this permission whose records are not
    /// applied yet; each is assumed to add an entry.
    ///
    /// # Errors
    ///
    /// Returns `PermissionError::TooManyPermissionEntries` if the change would add an entry beyond the limit.
    pub fn check_change(
        &self,
        permission: Permission,
        group: &GroupName,
        allow: bool,
        pending: usize,
    ) -> Result<(), PermissionError> {
        let rules = self.rules(permission);
        let adds_an_entry = rules.literal(group).is_none() && rules.allows(group) != allow;
        if adds_an_entry && rules.literals().len() + pending >= PERMISSION_LITERALS_MAX {
            return Err(PermissionError::TooManyPermissionEntries);
        }
        Ok(())
    }

    /// Allows a group: removes its entry, if any, and adds one that allows it unless a role for all groups or
    /// a pattern already allows the group.
    pub fn grant(&mut self, permission: Permission, group: &GroupName) {
        self.rules_mut(permission).set(group, true);
    }

    /// Forbids a group: removes any entry, and adds a denial if a role for all groups or a pattern
    /// still allows the group.
    pub fn revoke(&mut self, permission: Permission, group: &GroupName) {
        self.rules_mut(permission).set(group, false);
    }

    /// Returns the approximate heap memory of the permissions, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let subscription_bytes = self
            .subscriptions
            .as_deref()
            .map_or(0, SubscriptionAccess::memory_bytes);
        self.join_leave.memory_bytes() + self.send.memory_bytes() + subscription_bytes
    }

    fn rules(&self, permission: Permission) -> &Rules {
        match permission {
            Permission::JoinLeaveGroup => &self.join_leave,
            Permission::SendToGroup => &self.send,
        }
    }

    fn rules_mut(&mut self, permission: Permission) -> &mut Rules {
        match permission {
            Permission::JoinLeaveGroup => &mut self.join_leave,
            Permission::SendToGroup => &mut self.send,
        }
    }
}

impl Rules {
    fn restore(stored: PermissionRulesCheckpoint) -> Self {
        let allowed = stored.allowed.into_iter().map(|group| (group, true));
        let denied = stored.denied.into_iter().map(|group| (group, false));
        let literals: BTreeMap<GroupName, bool> = allowed.chain(denied).collect();
        let group_rules = GroupRules {
            patterns: stored
                .patterns
                .iter()
                .filter_map(|text| GroupPattern::parse(text))
                .collect(),
            name_bytes: group_name_bytes(literals.keys()),
            literals,
        };
        let is_empty = group_rules.patterns.is_empty() && group_rules.literals.is_empty();
        Self {
            allows_all: stored.allows_all,
            group_rules: (!is_empty).then(|| Box::new(group_rules)),
        }
    }

    fn memory_bytes(&self) -> usize {
        self.group_rules.as_ref().map_or(0, |rules| {
            let patterns: usize = rules.patterns.iter().map(GroupPattern::memory_bytes).sum();
            size_of::<GroupRules>()
                + patterns
                + rules.name_bytes
                + rules.literals.len() * LITERAL_BYTES
        })
    }

    fn patterns(&self) -> &[GroupPattern] {
        self.group_rules
            .as_ref()
            .map_or(&[], |rules| &rules.patterns)
    }

    fn literals(&self) -> impl ExactSizeIterator<Item = (&GroupName, &bool)> {
        static EMPTY: BTreeMap<GroupName, bool> = BTreeMap::new();
        self.group_rules
            .as_ref()
            .map_or(&EMPTY, |rules| &rules.literals)
            .iter()
    }

    /// Returns the group's entry, if it has one: true allows, false denies.
    fn literal(&self, group: &GroupName) -> Option<bool> {
        self.group_rules.as_ref()?.literals.get(group).copied()
    }

    /// Adds a role, given the text after its `joinLeaveGroup` or `sendToGroup` prefix: nothing for all
    /// groups, `.NAME` for one group, or `s.PATTERN` for a pattern. Ignores a role that is invalid or exceeds
    /// a limit.
    fn add_role(&mut self, target: &str) {
        if target.is_empty() {
            self.allows_all = true;
        } else if let Some(pattern) = target.strip_prefix("s.") {
            if self.patterns().len() < PERMISSION_PATTERNS_MAX
                && let Some(pattern) = GroupPattern::parse(pattern)
            {
                self.group_rules
                    .get_or_insert_default()
                    .patterns
                    .push(pattern);
            }
        } else if let Some(literal) = target.strip_prefix('.')
            && self.literals().len() < PERMISSION_LITERALS_MAX
            && let Ok(group) = GroupName::new(literal)
        {
            self.insert(group, true);
        }
    }

    /// Adds or replaces the group's entry.
    fn insert(&mut self, group: GroupName, allow: bool) {
        let bytes = group.as_str().len();
        let rules = self.group_rules.get_or_insert_default();
        if rules.literals.insert(group, allow).is_none() {
            rules.name_bytes += bytes;
        }
    }

    fn allows(&self, group: &GroupName) -> bool {
        self.literal(group)
            .unwrap_or_else(|| self.roles_allow(group))
    }

    /// Returns true if a role for all groups or a pattern allows the group. Ignores entries.
    fn roles_allow(&self, group: &GroupName) -> bool {
        self.allows_all || any_matches(self.patterns(), group.as_str())
    }

    /// Allows or denies a group. Afterwards, the group has an entry only if `allow` differs from what
    /// `roles_allow` returns for it.
    fn set(&mut self, group: &GroupName, allow: bool) {
        if let Some(rules) = &mut self.group_rules
            && rules.literals.remove(group).is_some()
        {
            rules.name_bytes -= group.as_str().len();
        }
        if self.roles_allow(group) != allow {
            self.insert(group.clone(), allow);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(roles: &[&str], permission: Permission, group: &str) -> bool {
        let roles: Vec<String> = roles.iter().map(|role| (*role).to_owned()).collect();
        Permissions::from_roles(&roles).allows(permission, &GroupName::new(group).unwrap())
    }

    fn may_send(roles: &[&str], group: &str) -> bool {
        is_allowed(roles, Permission::SendToGroup, group)
    }

    #[test]
    fn singular_roles_are_literal_and_grant_one_permission() {
        assert!(!may_send(&[], "x"));
        assert!(may_send(&["webpubsub.sendToGroup"], "x"));
        assert!(!is_allowed(
            &["webpubsub.sendToGroup"],
            Permission::JoinLeaveGroup,
            "x"
        ));
        assert!(is_allowed(
            &["webpubsub.joinLeaveGroup.a.b"],
            Permission::JoinLeaveGroup,
            "a.b"
        ));
        assert!(!is_allowed(
            &["webpubsub.joinLeaveGroup.a.b"],
            Permission::JoinLeaveGroup,
            "a"
        ));
        assert!(may_send(&["webpubsub.sendToGroup.*"], "*"));
        assert!(
            !may_send(&["WebPubSub.sendToGroup"], "x"),
            "roles are compared with regard to case"
        );
        assert!(!may_send(
            &["webpubsub.sendToGroupx", "webpubsub.other"],
            "x"
        ));
    }

    #[test]
    fn an_asterisk_in_a_singular_role_is_not_a_wildcard() {
        assert!(!may_send(&["webpubsub.sendToGroup.*"], "x"));
    }

    #[test]
    fn plural_roles_are_patterns() {
        assert!(may_send(&["webpubsub.sendToGroups.a.*"], "a.b"));
        assert!(!may_send(&["webpubsub.sendToGroups.a.*"], "a.b.c"));
    }

    #[test]
    fn wildcards_and_escapes_match_as_documented() {
        for (pattern, matching, non_matching) in [
            ("a?c", vec!["abc", "aéc"], vec!["a.c", "ac", "abbc"]),
            ("a*", vec!["a", "abc"], vec!["a.b", "ba"]),
            ("**", vec!["a", "a.b.c", "."], vec![]),
            (
                "a.**.z",
                vec!["a..z", "a.b.z", "a.b.c.z"],
                vec!["a.z", "a.b"],
            ),
            ("a**z", vec!["az", "a.z", "abz"], vec!["a", "az."]),
            (r"\*\?\\", vec![r"*?\"], vec!["ab\\"]),
            ("*-*", vec!["a-b", "-", "a-b-c"], vec!["a.b-c", "ab"]),
        ] {
            let role = format!("webpubsub.sendToGroups.{pattern}");
            for group in matching {
                assert!(may_send(&[&role], group), "{pattern} {group}");
            }
            for group in non_matching {
                assert!(!may_send(&[&role], group), "{pattern} {group}");
            }
        }
    }

    #[test]
    fn patterns_beyond_the_limit_are_ignored() {
        let roles: Vec<String> = (0..=PERMISSION_PATTERNS_MAX)
            .map(|n| format!("webpubsub.sendToGroups.g{n:02}*"))
            .collect();
        let roles: Vec<&str> = roles.iter().rev().map(String::as_str).collect();
        assert!(may_send(&roles, "g09x"));
        assert!(!may_send(&roles, "g10x"));
    }

    #[test]
    fn literal_rules_override_roles_until_changed_again() {
        let group = GroupName::new("ops").unwrap();
        let mut permissions = Permissions::from_roles(&["webpubsub.sendToGroups.**".to_owned()]);
        permissions.revoke(Permission::SendToGroup, &group);
        assert!(!permissions.allows(Permission::SendToGroup, &group));
        assert!(permissions.allows(Permission::SendToGroup, &GroupName::new("other").unwrap()));
        permissions.grant(Permission::SendToGroup, &group);
        assert!(permissions.allows(Permission::SendToGroup, &group));
        assert!(
            permissions.send.literals().len() == 0,
            "the grant only took the denial away"
        );

        let mut permissions = Permissions::from_roles(&["webpubsub.sendToGroup.ops".to_owned()]);
        permissions.revoke(Permission::SendToGroup, &group);
        assert!(!permissions.allows(Permission::SendToGroup, &group));
        assert!(
            permissions.send.literals().len() == 0,
            "no role is left that a denial would have to outweigh"
        );
    }

    #[test]
    fn literal_rules_beyond_the_limit_are_refused() {
        let mut permissions = Permissions::default();
        let group = |n: usize| GroupName::new(&format!("g{n}")).unwrap();
        for n in 0..PERMISSION_LITERALS_MAX {
            assert_eq!(
                permissions.check_change(Permission::SendToGroup, &group(n), true, 0),
                Ok(())
            );
            permissions.grant(Permission::SendToGroup, &group(n));
        }
        let one_more = group(PERMISSION_LITERALS_MAX);
        assert_eq!(
            permissions.check_change(Permission::SendToGroup, &one_more, true, 0),
            Err(PermissionError::TooManyPermissionEntries)
        );
        permissions.revoke(Permission::SendToGroup, &group(0));
        assert_eq!(
            permissions.check_change(Permission::SendToGroup, &one_more, true, 0),
            Ok(())
        );
        assert_eq!(
            permissions.check_change(Permission::SendToGroup, &one_more, true, 1),
            Err(PermissionError::TooManyPermissionEntries)
        );
        assert_eq!(
            permissions.check_change(Permission::SendToGroup, &group(1), false, 1),
            Ok(())
        );
        assert_eq!(
            permissions.check_change(Permission::SendToGroup, &one_more, false, 0),
            Ok(())
        );
        assert_eq!(
            permissions.check_change(Permission::JoinLeaveGroup, &one_more, true, 0),
            Ok(())
        );
    }
}
