//! A shard's session indexes: by connection id, session number, chunk, group and user.

use std::sync::Arc;

use super::folding::INDEXING_STEPS;
use super::timer::Timer;
use super::{SessionKey, Shard};
use crate::session::{Marking, Session};
use crate::wire::GroupName;

impl Shard {
    /// Adds a session to the shard and to all indexes.
    pub(super) fn insert(&mut self, mut session: Session) -> SessionKey {
        session.count_for_user(&self.settings.sessions);
        let (id, number, chunk) = (session.identity.connection_id.clone(), session.number, session.chunk);
        if session.identity.subprotocol.is_reliable() {
            let marking = Marking::new(number, Arc::clone(&self.marks.unmarked));
            session.outbox.lock().set_marking(marking);
        }
        let groups: Vec<GroupName> = session.groups.iter().cloned().collect();
        let user_id = session.identity.user_id.clone();
        let is_reliable = session.identity.subprotocol.is_reliable();
        let key = self.sessions.insert(session);
        self.hold_counts.changed(self.proposer.boot(), key, None, Some(self.sessions[key].hold));
        if !is_reliable && !self.decides_for(key) {
            // This shard never sends to the session: it is not reliable, so it ends with the boot that holds
            // it.
            self.sessions[key].outbox.lock().free();
        }
        self.by_connection_id.insert(id, key);
        if is_reliable {
            self.by_number.insert(number, key);
        }
        if let Some(user_id) = user_id {
            self.users.entry(user_id).or_default().insert(key);
        }
        self.by_chunk.entry(chunk).or_default().insert(key);
        groups.iter().for_each(|group| self.index_member(key, group));
        key
    }

    pub(super) fn add_member(&mut self, key: SessionKey, group: &GroupName) {
        if self.sessions[key].groups.insert(group.clone()) {
            self.sessions[key].charge_state();
            self.index_member(key, group);
        }
    }

    fn index_member(&mut self, key: SessionKey, group: &GroupName) {
        self.folding.spent += INDEXING_STEPS;
        let outbox = Arc::clone(&self.sessions[key].outbox);
        self.groups.entry(group.clone()).or_default().insert(key, outbox);
    }

    pub(super) fn remove_member(&mut self, key: SessionKey, group: &GroupName) {
        if self.sessions[key].groups.remove(group) {
            self.sessions[key].charge_state();
            self.unindex_member(key, group);
        }
    }

    fn unindex_member(&mut self, key: SessionKey, group: &GroupName) {
        self.folding.spent += INDEXING_STEPS;
        if let Some(members) = self.groups.get_mut(group) {
            members.swap_remove(&key);
            if members.is_empty() {
                self.groups.remove(group);
            }
        }
    }

    /// Removes a session from the shard and from all indexes. Closes its socket, if it has one.
    pub(super) fn remove(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.remove(key) else { return };
        self.expired.removed(key);
        self.moving.removed(key);
        self.hold_counts.changed(self.proposer.boot(), key, Some(session.hold), None);
        self.by_connection_id.remove(&session.identity.connection_id);
        self.by_number.remove(&session.number);
        if let Some(keys) = self.by_chunk.get_mut(&session.chunk) {
            keys.remove(&key);
            if keys.is_empty() {
                self.by_chunk.remove(&session.chunk);
            }
        }
        for group in session.groups.iter() {
            self.unindex_member(key, group);
        }
        if let Some(user_id) = &session.identity.user_id
            && let Some(keys) = self.users.get_mut(user_id)
        {
            keys.remove(&key);
            if keys.is_empty() {
                self.users.remove(user_id);
            }
        }
        if let Some(at) = session.expires_at {
            self.timers.cancel(at, Timer::Expire(key));
        }
        for record in session.requests.unsettled() {
            self.proposer.settle(record.key.boot.counter);
        }
        let mut outbox = session.outbox.lock();
        // The socket may keep a reference to the outbox for a while.
        outbox.drop_requests();
        self.woken.extend(outbox.end());
    }
}
