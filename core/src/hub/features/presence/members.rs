//! The leader's lists of the watched groups' members.
//!
//! They are kept in encoded form, so that checking the size of a list does not visit its members (R15). They
//! are not part of the fold, and affect only the records that the leader proposes.

use std::collections::BTreeMap;

use crate::log::{MemberState, SessionIdentity};
use crate::wire::{ConnectionId, GroupName};

/// The members of each watched group.
#[derive(Debug, Default)]
pub struct MemberLists {
    groups: BTreeMap<GroupName, Members>,
}

#[derive(Debug, Default)]
struct Members {
    /// Each member's identity and state, as JSON properties without braces.
    json: BTreeMap<ConnectionId, Box<str>>,
    /// The total length of the values in `json`, in bytes.
    json_bytes: usize,
}

impl MemberLists {
    /// Adds a member, or replaces its state.
    pub fn insert(&mut self, group: &GroupName, member: &SessionIdentity, state: &MemberState) {
        let members = self.groups.entry(group.clone()).or_default();
        let json = member_json(member, state);
        members.json_bytes += json.len();
        if let Some(replaced) = members
            .json
            .insert(member.connection_id.clone(), json.into())
        {
            members.json_bytes -= replaced.len();
        }
    }

    pub fn remove(&mut self, group: &GroupName, member: &ConnectionId) {
        let Some(members) = self.groups.get_mut(group) else {
            return;
        };
        if let Some(removed) = members.json.remove(member) {
            members.json_bytes -= removed.len();
        }
        if members.json.is_empty() {
            self.groups.remove(group);
        }
    }

    /// Returns the number of a group's members.
    pub fn count(&self, group: &GroupName) -> usize {
        self.groups
            .get(group)
            .map_or(0, |members| members.json.len())
    }

    /// Returns an upper bound for the length of the result of `list`, in bytes.
    pub fn list_bytes(&self, group: &GroupName) -> usize {
        let Some(members) = self.groups.get(group) else {
            return 0;
        };
        members.json_bytes + "{},".len() * members.json.len()
    }

    /// Returns a group's members as JSON objects, separated by commas and sorted by connection id.
    pub fn list(&self, group: &GroupName) -> String {
        let Some(members) = self.groups.get(group) else {
            return String::new();
        };
        let mut list = String::with_capacity(self.list_bytes(group));
        for json in members.json.values() {
            if !list.is_empty() {
                list.push(',');
            }
            list.extend(["{", json, "}"]);
        }
        list
    }
}

/// Returns the JSON properties that describe a member, without braces.
pub fn member_json(member: &SessionIdentity, state: &MemberState) -> String {
    let connection_id = serde_json::Value::from(member.connection_id.as_str());
    let user_id = serde_json::Value::from(member.user_id.as_ref().map(|user_id| user_id.as_str()));
    let mut json = format!(r#""connectionId":{connection_id},"userId":{user_id}"#);
    if !state.metadata.is_empty() {
        let metadata: serde_json::Value = state.metadata.iter().collect();
        json.push_str(r#","metadata":"#);
        json.push_str(&metadata.to_string());
    }
    if state.is_away {
        json.push_str(r#","away":true"#);
    }
    json
}
