//! Answers the application's queries about sessions: existence, permissions and group members.

use super::{SessionKey, Shard};
use crate::filter::Subject;
use crate::log::{Audience, Permission};
use crate::session::{Phase, Session};
use crate::wire::{ConnectionId, GroupName, UserId};

/// An entry in a list of group members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The session's connection id.
    pub connection_id: ConnectionId,
    /// The session's user, if any.
    pub user_id: Option<UserId>,
}

impl Shard {
    /// Returns true if `audience` contains a session that is not ending. Detached sessions count.
    pub fn has_session_in(&self, audience: &Audience) -> bool {
        match audience {
            Audience::All => self.sessions.values().any(is_live),
            Audience::Group(group) => {
                self.groups.get(group).into_iter().flatten().any(|(key, _)| is_live(&self.sessions[*key]))
            }
            Audience::User(user_id) => {
                self.users.get(user_id).into_iter().flatten().any(|key| is_live(&self.sessions[*key]))
            }
            Audience::Connection(id) => self.live_session(id).is_some(),
        }
    }

    /// Returns true if the session exists, is not ending, and has `permission` for `group`.
    pub fn has_permission(
        &self,
        connection_id: &ConnectionId,
        permission: Permission,
        group: &GroupName,
    ) -> bool {
        let session = self.live_session(connection_id);
        session.is_some_and(|key| self.sessions[key].permissions.allows(permission, group))
    }

    /// Returns up to `count_max` members of a group in connection id order, starting after the id `after`.
    pub fn list_members(
        &self,
        group: &GroupName,
        after: Option<&ConnectionId>,
        count_max: usize,
    ) -> Vec<Member> {
        let Some(members) = self.groups.get(group) else { return Vec::new() };
        let sessions = members.keys().map(|key| &self.sessions[*key]).filter(|session| is_live(session));
        let mut rows: Vec<&Session> =
            sessions.filter(|session| after.is_none_or(|id| session.identity.connection_id > *id)).collect();
        let by_id = |a: &&Session, b: &&Session| a.identity.connection_id.cmp(&b.identity.connection_id);
        if rows.len() > count_max {
            rows.select_nth_unstable_by(count_max, by_id);
            rows.truncate(count_max);
        }
        rows.sort_unstable_by(by_id);
        let to_member = |session: &Session| Member {
            connection_id: session.identity.connection_id.clone(),
            user_id: session.identity.user_id.clone(),
        };
        rows.into_iter().map(to_member).collect()
    }

    /// Returns the session with this id, unless it is ending.
    pub(super) fn live_session(&self, connection_id: &ConnectionId) -> Option<SessionKey> {
        let key = self.by_connection_id.get(connection_id).copied()?;
        is_live(&self.sessions[key]).then_some(key)
    }
}

fn is_live(session: &Session) -> bool {
    session.phase == Phase::Live
}

impl Subject for Session {
    fn connection_id(&self) -> &str {
        self.identity.connection_id.as_str()
    }

    fn user_id(&self) -> Option<&str> {
        self.identity.user_id.as_ref().map(|user_id| user_id.as_str())
    }

    fn protocol(&self) -> Option<&str> {
        self.identity.subprotocol.name()
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}
