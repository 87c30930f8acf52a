//! Finds the sessions that have a state in a group, and those that subscribe to its states.

use std::collections::BTreeMap;

use super::session::Session;
use crate::hub::base::ids::SessionKey;
use crate::wire::{ConnectionId, GroupName};

/// Sessions by group. They are sorted by connection id, which is the same on every gateway.
#[derive(Debug, Default)]
pub struct SessionsByGroup(BTreeMap<GroupName, BTreeMap<ConnectionId, SessionKey>>);

impl SessionsByGroup {
    /// Returns the sessions of a group.
    pub fn of(&self, group: &GroupName) -> &BTreeMap<ConnectionId, SessionKey> {
        static NONE: BTreeMap<ConnectionId, SessionKey> = BTreeMap::new();
        self.0.get(group).unwrap_or(&NONE)
    }

    /// Adds a session to a group, or without a `key` removes it.
    pub fn set(&mut self, group: &GroupName, id: &ConnectionId, key: Option<SessionKey>) {
        if let Some(key) = key {
            let sessions = self.0.entry(group.clone()).or_default();
            sessions.insert(id.clone(), key);
        } else if let Some(sessions) = self.0.get_mut(group) {
            sessions.remove(id);
            if sessions.is_empty() {
                self.0.remove(group);
            }
        }
    }
}

/// The index of the sessions' group states. It follows from the sessions, and so is not stored.
#[derive(Debug, Default)]
pub struct StateIndex {
    /// The sessions that have a state.
    pub members: SessionsByGroup,
    /// The sessions that subscribe.
    pub subscribers: SessionsByGroup,
}

impl StateIndex {
    /// Adds all of a session's entries, or without a `key` removes them.
    #[inline]
    pub fn set_all(&mut self, session: &Session, key: Option<SessionKey>) {
        let Some(states) = session.features.states_in_groups() else {
            return;
        };
        let id = &session.identity.connection_id;
        for group in states.own().keys() {
            self.members.set(group, id, key);
        }
        for group in states.subscribed() {
            self.subscribers.set(group, id, key);
        }
    }
}
