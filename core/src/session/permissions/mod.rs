//! A session's permissions to join, leave and send to groups, and to work for subscriptions.
//!
//! A role is a string in the access token that gives a permission: for all groups
//! (`webpubsub.sendToGroup`), for one group (`webpubsub.sendToGroup.lobby`), or for a wildcard pattern
//! (`webpubsub.sendToGroups.room-*`).
//!
//! The application can also grant or revoke a permission for one group. Its last such change takes precedence over
//! the roles, and outlasts their renewal.
//!
//! A permission entry is a group whose permission differs from what the roles for all groups and the patterns say,
//! because of a role for that group or because of a change. The number of entries is limited.

mod group_states;
mod pattern;
mod subscriptions;

use std::collections::{BTreeMap, BTreeSet};

use super::group_name_bytes;
use crate::log::{AccessListCheckpoint, OpenStreamsById, PRESENCE_SUFFIX, Permission};
use crate::wire::limits::{GROUP_NAME_UTF16_MAX, PERMISSION_LITERALS_MAX, PERMISSION_PATTERNS_MAX};
use crate::wire::{GroupName, StreamAction, SubscriptionName, Upstream, allocation_bytes};
use group_states::StateAccess;
pub use group_states::StatePermission;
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
    join_leave: AccessList,
    send: AccessList,
    /// `None` if no role gives access to a subscription. Boxed, because that is the case for most sessions.
    subscriptions: Option<Box<SubscriptionAccess>>,
    /// Likewise for group state.
    group_states: Option<Box<StateAccess>>,
}

/// The roles and entries that decide for which groups a session has one permission.
#[derive(Debug, Default)]
struct AccessList {
    /// True if a role grants the permission for all groups. An entry can still deny a group.
    allows_all: bool,
    /// Boxed, because most sessions have no patterns or entries.
    group_access: Option<Box<GroupAccess>>,
}

/// The part of one permission that concerns particular groups.
#[derive(Debug, Default)]
struct GroupAccess {
    patterns: Vec<GroupPattern>,
    /// The groups that roles allow by name.
    named: BTreeSet<GroupName>,
    /// The application's changes: `true` allows the group, `false` denies it.
    changes: BTreeMap<GroupName, bool>,
    /// The total length of the names in `named` and `changes`, in bytes.
    name_bytes: usize,
}

/// Stands in for the `GroupAccess` of a permission that has none.
static NO_GROUP_ACCESS: GroupAccess = GroupAccess {
    patterns: Vec::new(),
    named: BTreeSet::new(),
    changes: BTreeMap::new(),
    name_bytes: 0,
};

/// The approximate memory of an entry in bytes, excluding the text of its group's name.
const LITERAL_BYTES: usize = allocation_bytes(2 * size_of::<(GroupName, bool)>());

/// The number of changes of one permission at which a session forgets those that agree with its roles. Until a renewal,
/// the others are fewer: each is an entry, or denies a group that a role names.
const CHANGES_MAX: usize = 3 * PERMISSION_LITERALS_MAX;

/// Returns the approximate memory of an entry for this group, in bytes.
pub fn permission_entry_bytes(group: &GroupName) -> usize {
    LITERAL_BYTES + group.as_str().len()
}

fn role_for_all_groups(permission: Permission) -> &'static str {
    match permission {
        Permission::JoinLeaveGroup => "webpubsub.joinLeaveGroup",
        Permission::SendToGroup => "webpubsub.sendToGroup",
    }
}

/// A session's permissions, each written as a role.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoleNames {
    /// The roles that have an effect.
    pub roles: Vec<String>,
    /// What the application has granted since.
    pub granted: Vec<String>,
    /// What the application has revoked since. That takes precedence over `roles`.
    pub revoked: Vec<String>,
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
        permissions.group_states = StateAccess::from_roles(sorted.iter().copied());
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

    /// Returns the permissions that result if `roles` replace the session's. The application's changes stay.
    pub fn with_roles(&self, roles: &[String]) -> Self {
        let mut renewed = Self::from_roles(roles);
        for permission in [Permission::JoinLeaveGroup, Permission::SendToGroup] {
            for (group, allow) in &self.access(permission).groups().changes {
                renewed.access_mut(permission).insert_change(group, *allow);
            }
        }
        renewed
    }

    /// Returns true if `role` is a valid role that grants something.
    pub fn is_role(role: &str) -> bool {
        let Self {
            join_leave,
            send,
            subscriptions,
            group_states,
        } = Self::from_roles(&[role.to_owned()]);
        let grants = |access: &AccessList| access.allows_all || access.group_access.is_some();
        grants(&join_leave) || grants(&send) || subscriptions.is_some() || group_states.is_some()
    }

    /// Returns the text for a request that lacks `permission` for `group`. It names the narrowest role that
    /// gives it. `verb` is what the request does, such as "join group".
    pub(crate) fn describe_refusal(
        permission: Permission,
        verb: &str,
        group: &GroupName,
    ) -> String {
        let role = role_for_all_groups(permission);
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
    pub fn to_checkpoint(&self, permission: Permission) -> AccessListCheckpoint {
        let access = self.access(permission);
        let groups = access.groups();
        let mut stored = AccessListCheckpoint {
            allows_all: access.allows_all,
            patterns: groups.patterns.iter().map(ToString::to_string).collect(),
            allowed: groups.named.iter().cloned().collect(),
            denied: Vec::new(),
            granted: Vec::new(),
        };
        for (group, allow) in &groups.changes {
            if *allow {
                stored.granted.push(group.clone());
            } else {
                stored.denied.push(group.clone());
            }
        }
        stored
    }

    /// Describes the permissions for an operator.
    pub fn to_role_names(&self) -> RoleNames {
        let mut names = RoleNames::default();
        for permission in [Permission::JoinLeaveGroup, Permission::SendToGroup] {
            let role = role_for_all_groups(permission);
            let access = self.to_checkpoint(permission);
            let for_group = |group: &GroupName| format!("{role}.{group}");
            let for_pattern = |pattern: &String| format!("{role}s.{pattern}");
            if access.allows_all {
                names.roles.push(role.to_owned());
            }
            names.roles.extend(access.patterns.iter().map(for_pattern));
            names.roles.extend(access.allowed.iter().map(for_group));
            names.granted.extend(access.granted.iter().map(for_group));
            names.revoked.extend(access.denied.iter().map(for_group));
        }
        names.roles.extend(self.subscription_roles());
        names.roles.extend(self.state_roles());
        names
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

    /// Returns the roles for group state, for a checkpoint.
    pub fn state_roles(&self) -> Vec<String> {
        let access = self.group_states.as_deref();
        access.map(StateAccess::to_roles).unwrap_or_default()
    }

    /// Returns the permissions with the `state_roles` of a checkpoint.
    #[must_use]
    pub fn with_state_roles(self, roles: &[String]) -> Self {
        Self {
            group_states: StateAccess::from_roles(roles.iter().map(String::as_str)),
            ..self
        }
    }

    /// Returns true if the session has `permission` for the states of `group`.
    pub fn allows_state(&self, permission: StatePermission, group: &GroupName) -> bool {
        let access = self.group_states.as_ref();
        access.is_some_and(|access| access.allows(permission, group))
    }

    /// Restores the permissions from a checkpoint. Invalid patterns are ignored.
    pub fn restore(
        join_leave: AccessListCheckpoint,
        send: AccessListCheckpoint,
        subscription_roles: &[String],
    ) -> Self {
        Self {
            join_leave: AccessList::restore(join_leave),
            send: AccessList::restore(send),
            subscriptions: SubscriptionAccess::from_roles(subscription_roles).map(Box::new),
            group_states: None,
        }
    }

    /// Returns true if the session has `permission` for `group`.
    pub fn allows(&self, permission: Permission, group: &GroupName) -> bool {
        self.access(permission).allows(group)
    }

    /// Returns true if a role allows joining `group`, whatever the application has changed.
    pub fn has_join_role(&self, group: &GroupName) -> bool {
        self.join_leave.roles_allow(group)
    }

    /// Returns true if these permissions have each role of `old` that lets a session receive messages: those for joining
    /// and for subscriptions. Patterns are compared by their text, so the result may be false although nothing is lost.
    pub fn keeps_receiving_roles_of(&self, old: &Self) -> bool {
        let keeps_subscriptions = match (&self.subscriptions, &old.subscriptions) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(access), Some(old_access)) => access.includes(old_access),
        };
        keeps_subscriptions && self.join_leave.has_roles_of(&old.join_leave)
    }

    /// Returns true if the application has granted the permission to join `group`.
    pub fn has_join_grant(&self, group: &GroupName) -> bool {
        self.join_leave.groups().changes.get(group) == Some(&true)
    }

    /// Returns true if the application has granted or denied the permission to join `group`.
    pub fn has_join_change(&self, group: &GroupName) -> bool {
        self.join_leave.groups().changes.contains_key(group)
    }

    /// Like `match_cost`, for joining `group`.
    pub(crate) fn join_cost(&self, group: &GroupName) -> usize {
        self.join_leave.match_cost(group.as_str().len())
    }

    /// Returns the worst-case cost of pattern matching for a request, in units of about 5 nanoseconds. `open`
    /// holds the session's open streams, because a stream's later requests don't name its group.
    pub(crate) fn match_cost(&self, request: &Upstream, open: &OpenStreamsById) -> usize {
        let send_cost = |group: &GroupName| self.send.match_cost(group.as_str().len());
        match request {
            Upstream::JoinGroup { group, .. } | Upstream::LeaveGroup { group, .. } => {
                self.join_cost(group)
            }
            Upstream::SendToGroup { group, .. } => send_cost(group),
            Upstream::GroupState { group, .. } => {
                let access = self.group_states.as_ref();
                access.map_or(0, |access| access.match_cost(group))
            }
            Upstream::Stream {
                action: StreamAction::Start(options),
                ..
            } => send_cost(&options.group),
            Upstream::Stream { stream_id, .. } => {
                // A stream that starts in the same batch is not in `open` yet. Its group is unknown here, so
                // assume the longest possible group name.
                let name_bytes = open
                    .get(stream_id)
                    .map(|open| open.stream.options.group.as_str().len());
                self.send
                    .match_cost(name_bytes.unwrap_or(GROUP_NAME_UTF16_MAX))
            }
            Upstream::Transaction { messages, .. } => messages
                .iter()
                .map(|message| send_cost(&message.group))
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
        let access = self.access(permission);
        let adds_an_entry = access.allows(group) != allow && access.wildcards_allow(group) != allow;
        if adds_an_entry && !access.has_room(pending + 1) {
            return Err(PermissionError::TooManyPermissionEntries);
        }
        Ok(())
    }

    /// Allows a group, whatever the roles say now or after a renewal.
    pub fn grant(&mut self, permission: Permission, group: &GroupName) {
        self.access_mut(permission).set(group, true);
    }

    /// Forbids a group, whatever the roles say now or after a renewal.
    pub fn revoke(&mut self, permission: Permission, group: &GroupName) {
        self.access_mut(permission).set(group, false);
    }

    /// Returns the approximate heap memory of the permissions, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let subscription_bytes = self
            .subscriptions
            .as_deref()
            .map_or(0, SubscriptionAccess::memory_bytes);
        let state_access = self.group_states.as_deref();
        let state_bytes = state_access.map_or(0, StateAccess::memory_bytes);
        self.join_leave.memory_bytes() + self.send.memory_bytes() + subscription_bytes + state_bytes
    }

    fn access(&self, permission: Permission) -> &AccessList {
        match permission {
            Permission::JoinLeaveGroup => &self.join_leave,
            Permission::SendToGroup => &self.send,
        }
    }

    fn access_mut(&mut self, permission: Permission) -> &mut AccessList {
        match permission {
            Permission::JoinLeaveGroup => &mut self.join_leave,
            Permission::SendToGroup => &mut self.send,
        }
    }
}

impl AccessList {
    fn restore(stored: AccessListCheckpoint) -> Self {
        let mut access = Self {
            allows_all: stored.allows_all,
            group_access: None,
        };
        for text in &stored.patterns {
            access.add_pattern(text);
        }
        for group in stored.allowed {
            access.add_named(group);
        }
        for group in &stored.granted {
            access.insert_change(group, true);
        }
        for group in &stored.denied {
            access.insert_change(group, false);
        }
        access
    }

    fn memory_bytes(&self) -> usize {
        self.group_access.as_ref().map_or(0, |access| {
            let patterns: usize = access.patterns.iter().map(GroupPattern::memory_bytes).sum();
            let literals = access.named.len() + access.changes.len();
            size_of::<GroupAccess>() + patterns + access.name_bytes + literals * LITERAL_BYTES
        })
    }

    fn groups(&self) -> &GroupAccess {
        self.group_access.as_deref().unwrap_or(&NO_GROUP_ACCESS)
    }

    fn has_roles_of(&self, other: &Self) -> bool {
        if self.allows_all || other.allows_all {
            return self.allows_all;
        }
        let own = self.groups();
        let others = other.groups();
        let has_pattern = |pattern| own.patterns.contains(pattern);
        own.named.is_superset(&others.named) && others.patterns.iter().all(has_pattern)
    }

    /// Returns the worst-case cost of matching a name of this length against the patterns.
    fn match_cost(&self, name_bytes: usize) -> usize {
        let patterns = self.groups().patterns.iter();
        patterns.map(|pattern| pattern.cost_steps(name_bytes)).sum()
    }

    /// Adds a role, given the text after its `joinLeaveGroup` or `sendToGroup` prefix: nothing for all
    /// groups, `.NAME` for one group, or `s.PATTERN` for a pattern. Ignores a role that is invalid or exceeds
    /// a limit.
    fn add_role(&mut self, target: &str) {
        if target.is_empty() {
            self.allows_all = true;
        } else if let Some(pattern) = target.strip_prefix("s.") {
            self.add_pattern(pattern);
        } else if let Some(literal) = target.strip_prefix('.')
            && self.groups().named.len() < PERMISSION_LITERALS_MAX
            && let Ok(group) = GroupName::new(literal)
        {
            self.add_named(group);
        }
    }

    fn add_pattern(&mut self, text: &str) {
        if self.groups().patterns.len() < PERMISSION_PATTERNS_MAX
            && let Some(pattern) = GroupPattern::parse(text)
        {
            let access = self.group_access.get_or_insert_default();
            access.patterns.push(pattern);
        }
    }

    fn add_named(&mut self, group: GroupName) {
        let bytes = group.as_str().len();
        let access = self.group_access.get_or_insert_default();
        if access.named.insert(group) {
            access.name_bytes += bytes;
        }
    }

    fn insert_change(&mut self, group: &GroupName, allow: bool) {
        let access = self.group_access.get_or_insert_default();
        if access.changes.insert(group.clone(), allow).is_none() {
            access.name_bytes += group.as_str().len();
        }
    }

    fn allows(&self, group: &GroupName) -> bool {
        let Some(access) = &self.group_access else {
            return self.allows_all;
        };
        match access.changes.get(group) {
            Some(allow) => *allow,
            None => self.roles_allow(group),
        }
    }

    fn roles_allow(&self, group: &GroupName) -> bool {
        self.groups().named.contains(group) || self.wildcards_allow(group)
    }

    /// Returns true if a role for all groups or a pattern allows the group.
    fn wildcards_allow(&self, group: &GroupName) -> bool {
        self.allows_all || any_matches(&self.groups().patterns, group.as_str())
    }

    /// Returns true if `count` further entries are within the limit.
    fn has_room(&self, count: usize) -> bool {
        let GroupAccess { named, changes, .. } = self.groups();
        if named.len() + changes.len() + count <= PERMISSION_LITERALS_MAX {
            return true;
        }
        let unchanged = named.iter().filter(|group| !changes.contains_key(*group));
        let differing = changes
            .iter()
            .filter(|(group, allow)| self.wildcards_allow(group) != **allow);
        unchanged.count() + differing.count() + count <= PERMISSION_LITERALS_MAX
    }

    /// Notes the application's change.
    ///
    /// A change that agrees with the roles matters only after a renewal, and is no entry. So that such changes can't
    /// pile up, they are all forgotten at `CHANGES_MAX`.
    fn set(&mut self, group: &GroupName, allow: bool) {
        if self.groups().changes.len() >= CHANGES_MAX {
            let access = self.group_access.get_or_insert_default();
            let changes = std::mem::take(&mut access.changes);
            access.name_bytes -= group_name_bytes(changes.keys());
            for (group, allow) in changes {
                if self.roles_allow(&group) != allow {
                    self.insert_change(&group, allow);
                }
            }
        }
        self.insert_change(group, allow);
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
            permissions.send.has_room(PERMISSION_LITERALS_MAX),
            "the grant only took the denial away"
        );

        let mut permissions = Permissions::from_roles(&["webpubsub.sendToGroup.ops".to_owned()]);
        permissions.revoke(Permission::SendToGroup, &group);
        assert!(!permissions.allows(Permission::SendToGroup, &group));
        assert!(
            permissions.send.has_room(PERMISSION_LITERALS_MAX),
            "no role is left that a denial would have to outweigh"
        );
    }

    #[test]
    fn changes_that_agree_with_the_roles_never_push_out_others() {
        let mut permissions = Permissions::from_roles(&["webpubsub.sendToGroup".to_owned()]);
        let denied = GroupName::new("denied").unwrap();
        permissions.revoke(Permission::SendToGroup, &denied);
        for n in 0..2 * CHANGES_MAX {
            let group = GroupName::new(&format!("g{n}")).unwrap();
            permissions.grant(Permission::SendToGroup, &group);
            assert!(permissions.send.groups().changes.len() <= CHANGES_MAX);
        }
        assert!(!permissions.allows(Permission::SendToGroup, &denied));
        assert!(permissions.send.has_room(PERMISSION_LITERALS_MAX - 1));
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

    #[test]
    fn a_checkpoint_keeps_grants_and_revocations_apart() {
        let group = |name| GroupName::new(name).unwrap();
        let mut before = Permissions::from_roles(&["webpubsub.sendToGroups.a*".to_owned()]);
        before.grant(Permission::SendToGroup, &group("granted"));
        before.revoke(Permission::SendToGroup, &group("a-revoked"));
        let [join, send] = [Permission::JoinLeaveGroup, Permission::SendToGroup]
            .map(|permission| before.to_checkpoint(permission));
        let after = Permissions::restore(join, send, &[]);
        let allowed = ["granted", "a-revoked", "a-other"]
            .map(|name| after.allows(Permission::SendToGroup, &group(name)));
        assert_eq!(allowed, [true, false, true]);
    }
}
