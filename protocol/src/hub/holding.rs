//! Hands sessions over between gateways that share a log.
//!
//! A session's *holder* is the gateway that its client last attached to, and sends its messages. Its *owner*
//! is the gateway that may append its requests. The two differ during a handoff.
//!
//! ```text
//! resume at B --Attached{B}--> B sends;  A drops its socket, resolves its appends --Released{A}--> B owns
//! NodeGone{A} --> A's sessions become orphans, or their new holder owns them;  unreliable ones end
//! ```
//! [`Hold`](crate::log::Hold) records both as part of the fold. This module acts on changes to it.

use std::collections::{BTreeMap, BTreeSet};

use super::handling::LOST_WITH_GATEWAY;
use super::owner::Purpose;
use super::{Output, SessionKey, Shard};
use crate::log::{
    Body, BootId, EventId, NodeGone, NodeName, NodeStarted, Offset, Proposer, RECORD_VERSION, Record,
    Release, Time,
};
use crate::session::Phase;

/// The maximum number of sessions in one `Released` record.
pub(super) const RELEASES_PER_RECORD_MAX: usize = 1_000;

/// This boot's state for session handoffs and leadership.
#[derive(Debug, Default)]
pub(super) struct Moving {
    /// Sessions with an ownership change that `follow_holds` has yet to act on.
    pub(super) changed: Vec<SessionKey>,
    /// Sessions to release, each with the offset of the attachment that the release responds to.
    to_release: Vec<(SessionKey, Offset)>,
    /// Releases that are queued or in flight.
    releasing: BTreeMap<SessionKey, Offset>,
    /// Live boots that have appended since this boot started. The log can't have been rolled back between
    /// their records and ours.
    pub(super) contemporaries: BTreeSet<BootId>,
    /// True once this boot's start record has taken effect.
    has_begun: bool,
    /// The offset at which this boot became leader. It stays leader until it is gone.
    pub(super) leads_since: Option<Offset>,
}

impl Moving {
    /// Forgets a removed session.
    pub(super) fn removed(&mut self, key: SessionKey) {
        self.releasing.remove(&key);
    }
}

impl Shard {
    /// Builds the record with which a boot joins a shared log.
    ///
    /// The driver appends it once per hub, after all shards have replayed the existing log and before any
    /// other input. `seen` is the end of the log at that point, and `now` is the hub's time. If the record
    /// has no effect ([`Output::StartTooLate`]), the driver appends another with a later `seen`.
    pub fn node_started(
        boot: BootId,
        node: NodeName,
        seen: Offset,
        now: Time,
        takes_disconnected: bool,
    ) -> Record {
        let started = NodeStarted { node, seen, record_version: RECORD_VERSION, takes_disconnected };
        Record {
            key: Proposer::first_key(boot),
            time: now,
            sequence_ack: None,
            body: Body::NodeStarted(started),
        }
    }

    /// Handles this boot's start record when it is read back from the log.
    pub(super) fn begun(&mut self, takes_effect: bool) {
        if takes_effect {
            self.is_live = true;
            self.moving.has_begun = true;
            // Sessions without a holder may come from a checkpoint, in which case `apply_gone` has not
            // started their resume check.
            let orphans = self.sessions.values().filter(|session| session.hold.holder.is_none());
            orphans.for_each(|session| session.outbox.lock().begin_resume_check(true));
        } else if !self.moving.has_begun {
            self.outputs.push_back(Output::StartTooLate);
        }
    }

    /// Proposes a `NodeGone` record, which fences `boot`: its later records are ignored even if it still
    /// runs.
    pub(super) fn declare_gone(&mut self, now: Time, boot: BootId) {
        let mut proposed = self.proposals.values().map(|proposal| proposal.body());
        let is_proposed = proposed.any(|body| matches!(body, Body::NodeGone(gone) if gone.boot == boot));
        if self.is_live && self.state.nodes().is_live(boot) && !is_proposed {
            let takes_disconnected = self.takes_disconnected && self.untold.has_room();
            let gone = NodeGone { boot, is_stopped: boot == self.proposer.boot(), takes_disconnected };
            self.propose(now, Body::NodeGone(gone), None, Purpose::Told);
        }
    }

    /// Returns true if this boot is the leader, which decides for sessions that have no holder.
    pub(super) fn leads(&self) -> bool {
        self.is_live && self.moving.leads_since.is_some()
    }

    pub(super) fn apply_attached(&mut self, offset: Offset, boot: BootId, key: SessionKey) {
        let session = &mut self.sessions[key];
        // The resume may have won a race with an eviction, which has already uncounted the session.
        session.count_for_user(&self.settings.sessions);
        match session.hold.holder {
            _ if boot != self.proposer.boot() => session.outbox.lock().cancel_resume_check(),
            Some(former) if former != boot => {
                session.outbox.lock().begin_resume_check(!self.moving.contemporaries.contains(&former));
            }
            Some(_) | None => {}
        }
        let keeps_socket = boot == self.proposer.boot() || self.is_unconfirmed(key);
        if !self.change_hold(key, |hold| hold.attach(boot, offset)) {
            return;
        }
        let session = &mut self.sessions[key];
        session.events.live_on();
        let mut outbox = session.outbox.lock();
        // The client may have acknowledged more than the ack floor in the log.
        outbox.restored();
        if !keeps_socket {
            outbox.let_go_of_socket();
        }
        drop(outbox);
        self.cancel_expiry(key);
        self.moving.changed.push(key);
    }

    pub(super) fn apply_released(&mut self, offset: Offset, boot: BootId, releases: &[Release]) {
        for Release { connection_id, attached } in releases {
            let Some(&key) = self.by_connection_id.get(connection_id) else { continue };
            let session = &mut self.sessions[key];
            if session.hold.is_held_by(boot) && session.hold.attached == *attached {
                session.lost_attachment = Some(*attached);
            }
            if !self.is_covered(key, offset)
                && self.change_hold(key, |hold| hold.release(boot, *attached, offset))
            {
                self.moving.changed.push(key);
            }
        }
    }

    /// Updates leadership, sessions and notifications after a boot has started, has gone, or both.
    pub(super) fn nodes_changed(&mut self, offset: Offset, gone: Option<BootId>, takes_disconnected: bool) {
        let me = Some(self.proposer.boot());
        if gone == me {
            self.is_live = false;
            self.outputs.push_back(Output::Gone);
        }
        if self.leader() == me && self.moving.leads_since.is_none() {
            self.moving.leads_since = Some(offset);
            let orphans = self.sessions.iter().filter(|(_, session)| session.hold.holder.is_none());
            self.moving.changed.extend(orphans.map(|(key, _)| key));
        }
        if let Some(gone) = gone {
            self.apply_gone(offset, gone, takes_disconnected);
        }
        if self.leads() {
            self.tell_left_behind();
        }
    }

    /// Handles the sessions of a boot that is gone. Unreliable ones end, and reliable ones restart their
    /// retention.
    fn apply_gone(&mut self, offset: Offset, gone: BootId, takes_disconnected: bool) {
        let is_contemporary = self.moving.contemporaries.remove(&gone);
        for key in self.sessions.keys().collect::<Vec<_>>() {
            if self.is_covered(key, offset) {
                continue;
            }
            let was_held = self.sessions[key].hold.is_held_by(gone);
            if !self.change_hold(key, |hold| hold.forget(gone, offset)) {
                continue;
            }
            if was_held && !self.sessions[key].identity.subprotocol.is_reliable() {
                self.end_with_gateway(key, takes_disconnected, self.leads());
                continue;
            }
            if was_held {
                self.lose_socket(key, !is_contemporary);
            }
            self.moving.changed.push(key);
        }
    }

    /// Detaches a session whose gateway is gone. The client may have acknowledged more than the ack floor in
    /// the log.
    pub(super) fn lose_socket(&mut self, key: SessionKey, may_be_rolled_back: bool) {
        let mut outbox = self.sessions[key].outbox.lock();
        outbox.let_go_of_socket();
        outbox.restored();
        self.overflowed.extend(outbox.is_over_limits().then_some(key));
        outbox.cancel_resume_check();
        outbox.begin_resume_check(may_be_rolled_back);
    }

    /// Ends a session that cannot outlive its gateway. `tells` is true if this boot reports the end.
    pub(super) fn end_with_gateway(&mut self, key: SessionKey, takes_disconnected: bool, tells: bool) {
        if takes_disconnected {
            let number = EventId::last_number(self.sessions[key].events.boots);
            self.keep_untold(key, number, LOST_WITH_GATEWAY.to_owned());
        }
        if tells {
            self.tell_end(key, None);
        }
        self.remove(key);
    }

    /// Acts on all pending ownership changes.
    pub(super) fn follow_holds(&mut self, now: Time) {
        for key in std::mem::take(&mut self.moving.changed) {
            self.follow_hold(now, key);
        }
    }

    fn follow_hold(&mut self, now: Time, key: SessionKey) {
        let (me, is_unconfirmed) = (self.proposer.boot(), self.is_unconfirmed(key));
        let Some(session) = self.sessions.get_mut(key).filter(|_| self.is_live) else { return };
        if !session.hold.is_held_by(me) && !is_unconfirmed {
            // `Ending` is not undone, because its `Ended` record is in flight and may still take effect.
            if let Phase::Finishing(_) = session.phase {
                session.phase = Phase::Live;
            }
            session.on_detach(now);
            self.drop_waiting(key);
            self.drop_call(key);
        }
        if self.decides_for(key) {
            // The session may have exceeded a limit while another boot was responsible for it.
            self.overflowed.push(key);
            let session = &self.sessions[key];
            if session.expires_at.is_none() && !session.outbox.lock().is_attached() {
                // Count from now, not from the record's time, because the append may have taken long.
                self.wait_for_client(key, now);
            }
        }
        self.answer_settled(now, key);
        self.report_lost_socket(key);
    }

    /// Abandons a handler call in flight. Its response is ignored, and the client's retry gets the same event
    /// id.
    fn drop_call(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        if let Some(bytes) = session.requests.drop_call() {
            session.outbox.lock().settle_requests(1, bytes);
        }
    }

    /// Queues a release of the session's current attachment. For a session that has moved to another boot,
    /// call this only once none of its records is in flight here.
    pub(super) fn release(&mut self, key: SessionKey) {
        let attached = self.sessions[key].hold.attached;
        if self.moving.releasing.get(&key) != Some(&attached) {
            self.moving.releasing.insert(key, attached);
            self.moving.to_release.push((key, attached));
        }
    }

    /// Proposes the queued releases in as few records as possible.
    pub(super) fn propose_releases(&mut self, now: Time) {
        let all = std::mem::take(&mut self.moving.to_release);
        let releases = all.into_iter().filter_map(|(key, attached)| {
            let session = self.sessions.get(key)?;
            Some(Release { connection_id: session.identity.connection_id.clone(), attached })
        });
        let releases: Vec<_> = releases.collect();
        for some in releases.chunks(RELEASES_PER_RECORD_MAX) {
            self.propose(now, Body::Released { releases: some.to_vec() }, None, Purpose::Told);
        }
    }

    /// Clears the in-flight state of releases whose record has been read back.
    pub(super) fn releases_settled(&mut self, releases: &[Release]) {
        for Release { connection_id, attached } in releases {
            if let Some(key) = self.by_connection_id.get(connection_id)
                && self.moving.releasing.get(key) == Some(attached)
            {
                self.moving.releasing.remove(key);
            }
        }
    }
}
