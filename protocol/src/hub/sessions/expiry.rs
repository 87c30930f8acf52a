//! Retention: ends a session without a socket when its client does not resume in time, or when its user is at
//! the session limit and opens a new one.

use std::collections::{BTreeMap, VecDeque};

use super::lifecycle::Purpose;
use super::timer::Timer;
use super::{SessionKey, Shard};
use crate::log::{Body, EndReason, Offset, Time};
use crate::session::{Phase, Session};
use crate::wire::{ConnectionId, UserId};

/// The maximum total of group memberships among sessions that are being ended for expiry. Further expired
/// sessions wait. Removing a membership blocks the shard for about a microsecond.
const EXPIRING_GROUPS_MAX: usize = 10_000;

/// Sessions whose retention has expired.
#[derive(Debug, Default)]
pub struct ExpiryQueue {
    /// Sessions waiting to be ended, in order.
    waiting: VecDeque<SessionKey>,
    /// Sessions being ended, each with its number of groups at that time.
    ending: BTreeMap<SessionKey, usize>,
    /// The sum of the counts in `ending`.
    ending_memberships: usize,
    /// Set while the gateway is isolated. No session expires during that time.
    is_paused: bool,
}

impl ExpiryQueue {
    fn has_capacity(&self, group_count: usize) -> bool {
        self.ending.is_empty() || self.ending_memberships + group_count <= EXPIRING_GROUPS_MAX
    }

    fn start_ending(&mut self, key: SessionKey, group_count: usize) {
        self.ending_memberships += group_count;
        self.ending.insert(key, group_count);
    }

    /// Stops tracking a session that was removed, or whose client resumed before it ended.
    pub(super) fn remove(&mut self, key: SessionKey) {
        self.ending_memberships -= self.ending.remove(&key).unwrap_or_default();
    }
}

impl Shard {
    /// Cancels the session's retention timer.
    pub(super) fn cancel_expiry(&mut self, key: SessionKey) {
        if let Some(deadline) = self.sessions[key].expires_at.take() {
            self.timers.cancel(deadline, Timer::Expire(key));
        }
    }

    /// Starts or restarts a detached session's retention. No timer is set if another boot decides the
    /// session's end.
    pub(super) fn start_retention(&mut self, key: SessionKey, since: Time) {
        let is_responsible = self.is_responsible_for(key);
        let session = &mut self.sessions[key];
        let deadline = is_responsible.then(|| since.plus_seconds(u64::from(session.retention_seconds)));
        if let Some(old_deadline) = std::mem::replace(&mut session.expires_at, deadline) {
            self.timers.cancel(old_deadline, Timer::Expire(key));
        }
        if let Some(deadline) = deadline {
            self.timers.set(deadline, Timer::Expire(key));
        }
    }

    pub(super) fn set_isolated(&mut self, now: Time, is_isolated: bool) {
        let was_isolated = std::mem::replace(&mut self.expiry_queue.is_paused, is_isolated);
        if was_isolated && !is_isolated {
            self.expiry_queue.waiting.clear();
            let detached = self.sessions.iter().filter(|(_, session)| !session.outbox.lock().is_attached());
            for key in detached.map(|(key, _)| key).collect::<Vec<_>>() {
                self.start_retention(key, now);
            }
        }
    }

    pub(super) fn expire(&mut self, now: Time, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        session.expires_at = None;
        if !self.is_responsible_for(key) {
            return;
        }
        self.expiry_queue.waiting.push_back(key);
        self.end_expired(now);
    }

    /// Returns the opening offset and the id of the user's oldest session in this shard that
    /// [`Input::Evict`](super::Input::Evict) would end.
    pub fn oldest_evictable(&self, user_id: &UserId) -> Option<(Offset, ConnectionId)> {
        let sessions = self.users.get(user_id)?.iter().map(|key| &self.sessions[*key]);
        let oldest =
            sessions.filter(|session| self.is_evictable(session)).min_by_key(|session| session.number)?;
        Some((oldest.number, oldest.identity.connection_id.clone()))
    }

    /// Ends a session's retention early. It stops counting against its user's limit at once.
    pub(super) fn evict(&mut self, now: Time, connection_id: &ConnectionId) {
        let Some(&key) = self.by_connection_id.get(connection_id) else { return };
        if !self.is_live || !self.is_evictable(&self.sessions[key]) {
            return;
        }
        self.sessions[key].user_permit = None;
        if self.is_responsible_for(key) {
            return self.end_session(now, key, EndReason::Expired, None);
        }
        // The record is ignored if the client resumes first.
        let attached_at = Some(self.sessions[key].ownership.attach_offset);
        let (connection_id, event_number) = (connection_id.clone(), self.disconnected_event_number(key));
        let body = Body::Ended {
            connection_id,
            reason: EndReason::Expired,
            disconnected_number: event_number,
            attach_offset: attached_at,
        };
        self.propose(now, body, None, Purpose::Background);
    }

    fn is_evictable(&self, session: &Session) -> bool {
        let has_socket = match session.ownership.holder {
            Some(holder) if holder == self.proposer.boot() => session.outbox.lock().is_attached(),
            Some(_) => session.lost_attachment != Some(session.ownership.attach_offset),
            None => false,
        };
        !has_socket
            && session.user_permit.is_some()
            && !matches!(session.phase, Phase::Finishing(_))
            && !self.pending_attachments.contains_key(&session.identity.connection_id)
    }

    /// Notifies the other gateways that a session held here has no socket, so that they can evict it. The
    /// holder does this by releasing its own attachment, which does not change the session's ownership.
    pub(super) fn report_lost_socket(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get(key).filter(|_| self.state.is_shared()) else { return };
        if session.ownership.is_held_by(self.proposer.boot())
            && session.lost_attachment != Some(session.ownership.attach_offset)
            && self.is_evictable(session)
        {
            self.queue_release(key);
        }
    }

    /// Ends expired sessions, up to `EXPIRING_GROUPS_MAX` memberships at a time.
    pub(super) fn end_expired(&mut self, now: Time) {
        while !self.expiry_queue.is_paused
            && let Some(&key) = self.expiry_queue.waiting.front()
        {
            let has_no_client = |session: &&Session| {
                let is_detached = session.expires_at.is_none() && !session.outbox.lock().is_attached();
                session.phase == Phase::Live && is_detached
            };
            let session = self.sessions.get(key).filter(|_| self.is_responsible_for(key));
            let group_count = session.filter(has_no_client).map(|session| session.groups.len());
            if group_count.is_some_and(|group_count| !self.expiry_queue.has_capacity(group_count)) {
                return;
            }
            self.expiry_queue.waiting.pop_front();
            if let Some(group_count) = group_count {
                self.expiry_queue.start_ending(key, group_count);
                self.end_session(now, key, EndReason::Expired, None);
            }
        }
    }
}
