//! The members of a hub's watched groups, across all its shards.
//!
//! A shard knows only its own sessions, but a presence message counts or lists the members of all shards. So
//! on the leader, each shard also enters its members into its *part* of a directory that the shards share.
//! The directory is not part of the fold: it affects only the records that the leader proposes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::log::{Offset, SessionIdentity};
use crate::wire::{ConnectionId, GroupName};

/// One shard's handle to the directory. The default is the directory of a hub with one shard.
#[derive(Debug)]
pub struct Directory {
    parts: Arc<Mutex<Vec<Part>>>,
    own_index: usize,
}

/// The members that one shard has in the watched groups.
#[derive(Debug, Default)]
pub struct Part {
    /// The part reflects all records up to this offset, and possibly later ones. `None` until the shard has
    /// *filled* the part, by entering all members that it has so far.
    pub applied: Option<Offset>,
    groups: BTreeMap<GroupName, Members>,
}

#[derive(Debug, Default)]
struct Members {
    /// Each member's connection id and user id, as JSON properties without braces.
    json: BTreeMap<ConnectionId, Box<str>>,
    /// The total length of the values in `json`, in bytes.
    json_bytes: usize,
}

/// The locked directory.
pub struct DirectoryGuard<'a> {
    parts: MutexGuard<'a, Vec<Part>>,
    own_index: usize,
}

impl Directory {
    /// Creates an empty directory, and returns the handle of each shard, in index order.
    pub fn for_shards(count: usize) -> impl Iterator<Item = Self> {
        let parts = Arc::new(Mutex::new((0..count).map(|_| Part::default()).collect()));
        (0..count).map(move |own_index| Self {
            parts: Arc::clone(&parts),
            own_index,
        })
    }

    pub fn lock(&self) -> DirectoryGuard<'_> {
        DirectoryGuard {
            parts: self.parts.lock(),
            own_index: self.own_index,
        }
    }
}

impl Default for Directory {
    fn default() -> Self {
        Self {
            parts: Arc::new(Mutex::new(vec![Part::default()])),
            own_index: 0,
        }
    }
}

impl Part {
    pub fn insert(&mut self, group: &GroupName, member: &SessionIdentity) {
        let members = self.groups.entry(group.clone()).or_default();
        let json = member_json(member);
        members.json_bytes += json.len();
        let replaced = members
            .json
            .insert(member.connection_id.clone(), json.into());
        members.json_bytes -= replaced.map_or(0, |json| json.len());
    }

    pub fn remove(&mut self, group: &GroupName, member: &ConnectionId) {
        let Some(members) = self.groups.get_mut(group) else {
            return;
        };
        members.json_bytes -= members.json.remove(member).map_or(0, |json| json.len());
        if members.json.is_empty() {
            self.groups.remove(group);
        }
    }
}

impl DirectoryGuard<'_> {
    pub fn own_part(&mut self) -> &mut Part {
        &mut self.parts[self.own_index]
    }

    /// Returns the offset up to which all parts reflect the log's records, or `None` if a part is not filled
    /// yet.
    pub fn applied(&self) -> Option<Offset> {
        self.parts.iter().map(|part| part.applied).min().flatten()
    }

    /// Returns the number of a group's members.
    pub fn count(&self, group: &GroupName) -> usize {
        self.members_of(group)
            .map(|members| members.json.len())
            .sum()
    }

    /// Returns an upper bound for the length of the result of `list`, in bytes.
    pub fn list_bytes(&self, group: &GroupName) -> usize {
        self.members_of(group)
            .map(|members| members.json_bytes + "{},".len() * members.json.len())
            .sum()
    }

    /// Returns a group's members as JSON objects, separated by commas and sorted by connection id.
    pub fn list(&self, group: &GroupName) -> String {
        let mut members: Vec<_> = self
            .members_of(group)
            .flat_map(|members| &members.json)
            .collect();
        members.sort_by_key(|(id, _)| *id);
        let mut list = String::with_capacity(self.list_bytes(group));
        for (_, json) in members {
            list.extend([if list.is_empty() { "{" } else { ",{" }, json, "}"]);
        }
        list
    }

    fn members_of(&self, group: &GroupName) -> impl Iterator<Item = &Members> {
        self.parts
            .iter()
            .filter_map(move |part| part.groups.get(group))
    }
}

/// Returns the JSON properties that describe a member, without braces.
pub fn member_json(member: &SessionIdentity) -> String {
    let connection_id = serde_json::Value::from(member.connection_id.as_str());
    let user_id = serde_json::Value::from(member.user_id.as_ref().map(|user_id| user_id.as_str()));
    format!(r#""connectionId":{connection_id},"userId":{user_id}"#)
}
