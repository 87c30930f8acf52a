//! A shard's session indexes: by connection id, session number, chunk, group and user.

use std::sync::Arc;

use super::scheduler::INDEXING_STEPS;
use super::timer::Timer;
use super::{SessionKey, Shard};
use crate::session::{AckFloorTracker, Session};
use crate::wire::GroupName;

impl Shard {
    /// Adds a session to the shard and to all indexes.
    pub(super) fn insert_session(&mut self, mut session: Session) -> SessionKey {
        session.acquire_user_permit(&self.settings.sessions);
        let (id, number, chunk) = (session.identity.connection_id.clone(), session.number, session.chunk);
        if session.identity.subprotocol.is_reliable() {
            let ack_floor_tracker = AckFloorTracker::new(number, Arc::clone(&self.ack_floors.queue));
            session.outbox.lock().set_ack_floor_tracker(ack_floor_tracker);
        }
        let groups: Vec<GroupName> = session.groups.iter().cloned().collect();
        let user_id = session.identity.user_id.clone();
        let is_reliable = session.identity.subprotocol.is_reliable();
        let key = self.sessions.insert(session);
        self.ownership_tracker.record_change(
            self.proposer.boot(),
            key,
            None,
            Some(self.sessions[key].ownership),
        );
        if !is_reliable && !self.is_responsible_for(key) {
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
        self.scheduler.steps_used += INDEXING_STEPS;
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
        self.scheduler.steps_used += INDEXING_STEPS;
        if let Some(members) = self.groups.get_mut(group) {
            members.swap_remove(&key);
            if members.is_empty() {
                self.groups.remove(group);
            }
        }
    }

    /// Removes a session from the shard and from all indexes. Closes its socket, if it has one.
    pub(super) fn remove_session(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.remove(key) else { return };
        self.expiry_queue.remove(key);
        self.handoff.remove(key);
        self.ownership_tracker.record_change(self.proposer.boot(), key, Some(session.ownership), None);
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
        if let Some(deadline) = session.expires_at {
            self.timers.cancel(deadline, Timer::Expire(key));
        }
        for record in session.requests.unresolved_records() {
            self.proposer.resolve(record.key.append.counter);
        }
        let mut outbox = session.outbox.lock();
        // The socket may keep a reference to the outbox for a while.
        outbox.reset_requests();
        self.wakers.extend(outbox.end());
    }
}
