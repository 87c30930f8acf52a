//! Retention: ends a session without a socket when its client does not resume in time, or when its user is at
//! the session limit and opens a new one.

use std::collections::{BTreeMap, VecDeque};

use super::owner::Purpose;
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
pub struct Expired {
    /// Sessions waiting to be ended, in order.
    waiting: VecDeque<SessionKey>,
    /// Sessions being ended, each with its number of groups at that time.
    ending: BTreeMap<SessionKey, usize>,
    /// The sum of the counts in `ending`.
    groups: usize,
    /// Set while the gateway is isolated. No session expires during that time.
    is_paused: bool,
}

impl Expired {
    fn has_room(&self, groups: usize) -> bool {
        self.ending.is_empty() || self.groups + groups <= EXPIRING_GROUPS_MAX
    }

    fn end(&mut self, key: SessionKey, groups: usize) {
        self.groups += groups;
        self.ending.insert(key, groups);
    }

    /// Stops tracking a session that was removed, or whose client resumed before it ended.
    pub(super) fn removed(&mut self, key: SessionKey) {
        self.groups -= self.ending.remove(&key).unwrap_or_default();
    }
}

impl Shard {
    /// Cancels the session's retention timer.
    pub(super) fn cancel_expiry(&mut self, key: SessionKey) {
        if let Some(at) = self.sessions[key].expires_at.take() {
            self.timers.cancel(at, Timer::Expire(key));
        }
    }

    /// Starts or restarts a detached session's retention. No timer is set if another boot decides the
    /// session's end.
    pub(super) fn wait_for_client(&mut self, key: SessionKey, since: Time) {
        let decides = self.decides_for(key);
        let session = &mut self.sessions[key];
        let at = decides.then(|| since.plus_seconds(u64::from(session.retention_seconds)));
        if let Some(earlier) = std::mem::replace(&mut session.expires_at, at) {
            self.timers.cancel(earlier, Timer::Expire(key));
        }
        if let Some(at) = at {
            self.timers.set(at, Timer::Expire(key));
        }
    }

    pub(super) fn set_isolated(&mut self, now: Time, is_isolated: bool) {
        let was_isolated = std::mem::replace(&mut self.expired.is_paused, is_isolated);
        if was_isolated && !is_isolated {
            self.expired.waiting.clear();
            let detached = self.sessions.iter().filter(|(_, session)| !session.outbox.lock().is_attached());
            for key in detached.map(|(key, _)| key).collect::<Vec<_>>() {
                self.wait_for_client(key, now);
            }
        }
    }

    pub(super) fn expire(&mut self, now: Time, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        session.expires_at = None;
        if !self.decides_for(key) {
            return;
        }
        self.expired.waiting.push_back(key);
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
        self.sessions[key].user_place = None;
        if self.decides_for(key) {
            return self.end(now, key, EndReason::Expired, None);
        }
        // The record is ignored if the client resumes first.
        let attached = Some(self.sessions[key].hold.attached);
        let (connection_id, disconnected) = (connection_id.clone(), self.end_number(key));
        let body = Body::Ended { connection_id, reason: EndReason::Expired, disconnected, attached };
        self.propose(now, body, None, Purpose::Told);
    }

    fn is_evictable(&self, session: &Session) -> bool {
        let has_socket = match session.hold.holder {
            Some(holder) if holder == self.proposer.boot() => session.outbox.lock().is_attached(),
            Some(_) => session.lost_attachment != Some(session.hold.attached),
            None => false,
        };
        !has_socket
            && session.user_place.is_some()
            && !matches!(session.phase, Phase::Finishing(_))
            && !self.attaching.contains_key(&session.identity.connection_id)
    }

    /// Notifies the other gateways that a session held here has no socket, so that they can evict it. The
    /// holder does this by releasing its own attachment, which does not change the session's ownership.
    pub(super) fn report_lost_socket(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get(key).filter(|_| self.state.is_shared()) else { return };
        if session.hold.is_held_by(self.proposer.boot())
            && session.lost_attachment != Some(session.hold.attached)
            && self.is_evictable(session)
        {
            self.release(key);
        }
    }

    /// Ends expired sessions, up to `EXPIRING_GROUPS_MAX` memberships at a time.
    pub(super) fn end_expired(&mut self, now: Time) {
        while !self.expired.is_paused
            && let Some(&key) = self.expired.waiting.front()
        {
            let has_no_client = |session: &&Session| {
                let is_detached = session.expires_at.is_none() && !session.outbox.lock().is_attached();
                session.phase == Phase::Live && is_detached
            };
            let session = self.sessions.get(key).filter(|_| self.decides_for(key));
            let groups = session.filter(has_no_client).map(|session| session.groups.len());
            if groups.is_some_and(|groups| !self.expired.has_room(groups)) {
                return;
            }
            self.expired.waiting.pop_front();
            if let Some(groups) = groups {
                self.expired.end(key, groups);
                self.end(now, key, EndReason::Expired, None);
            }
        }
    }
}
