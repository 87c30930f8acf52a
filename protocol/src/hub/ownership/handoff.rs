//! Hands sessions over between gateways that share a log.
//!
//! A session's *holder* is the gateway that its client last attached to, and sends its messages. Its *owner*
//! is the gateway that may append its requests. The two differ during a handoff.
//!
//! ```text
//! resume at B --Attached{B}--> B sends;  A drops its socket, resolves its appends --Released{A}--> B owns
//! NodeGone{A} --> A's sessions become orphans, or their new holder owns them;  unreliable ones end
//! ```
//! [`Ownership`](crate::log::Ownership) records both as part of the fold. This module acts on changes to it.

use std::collections::{BTreeMap, BTreeSet};

use super::lifecycle::Purpose;
use super::webhooks::GATEWAY_RESTARTED_REASON;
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
pub(super) struct Handoff {
    /// Sessions with an ownership change that `process_ownership_changes` has yet to act on.
    pub(super) changed_sessions: Vec<SessionKey>,
    /// Sessions to release, each with the offset of the attachment that the release responds to.
    to_release: Vec<(SessionKey, Offset)>,
    /// Releases that are queued or in flight.
    pending_releases: BTreeMap<SessionKey, Offset>,
    /// Live boots that have appended since this boot started. The log can't have been rolled back between
    /// their records and ours.
    pub(super) concurrent_boots: BTreeSet<BootId>,
    /// True once this boot's start record has taken effect.
    has_started: bool,
    /// The offset at which this boot became leader. It stays leader until it is gone.
    pub(super) leader_since: Option<Offset>,
}

impl Handoff {
    /// Forgets a removed session.
    pub(super) fn remove(&mut self, key: SessionKey) {
        self.pending_releases.remove(&key);
    }
}

impl Shard {
    /// Builds the record with which a boot joins a shared log.
    ///
    /// The driver appends it once per hub, after all shards have replayed the existing log and before any
    /// other input. `observed_end` is the end of the log at that point, and `now` is the hub's time. If the record
    /// has no effect ([`Output::StartRecordStale`]), the driver appends another with a later `observed_end`.
    pub fn node_started_record(
        boot: BootId,
        node: NodeName,
        log_end: Offset,
        now: Time,
        notify_disconnected: bool,
    ) -> Record {
        let started =
            NodeStarted { node, observed_end: log_end, record_version: RECORD_VERSION, notify_disconnected };
        Record {
            key: Proposer::first_key(boot),
            time: now,
            sequence_ack: None,
            body: Body::NodeStarted(started),
        }
    }

    /// Handles this boot's start record when it is read back from the log.
    pub(super) fn on_own_start_record(&mut self, takes_effect: bool) {
        if takes_effect {
            self.is_live = true;
            self.handoff.has_started = true;
            // Sessions without a holder may come from a checkpoint, in which case `apply_gone` has not
            // started their resume check.
            let orphans = self.sessions.values().filter(|session| session.ownership.holder.is_none());
            orphans.for_each(|session| session.outbox.lock().start_resume_check(true));
        } else if !self.handoff.has_started {
            self.outputs.push_back(Output::StartRecordStale);
        }
    }

    /// Proposes a `NodeGone` record, which fences `boot`: its later records are ignored even if it still
    /// runs.
    pub(super) fn declare_gone(&mut self, now: Time, boot: BootId) {
        let mut proposed_bodies = self.proposals.values().map(|proposal| proposal.body());
        let is_proposed =
            proposed_bodies.any(|body| matches!(body, Body::NodeGone(gone) if gone.boot == boot));
        if self.is_live && self.state.nodes().is_live(boot) && !is_proposed {
            let notify_disconnected = self.notify_disconnected && self.notifications.has_capacity();
            let gone = NodeGone { boot, is_graceful: boot == self.proposer.boot(), notify_disconnected };
            self.propose(now, Body::NodeGone(gone), None, Purpose::Background);
        }
    }

    /// Returns true if this boot is the leader, which decides for sessions that have no holder.
    pub(super) fn is_leader(&self) -> bool {
        self.is_live && self.handoff.leader_since.is_some()
    }

    pub(super) fn apply_attached(&mut self, offset: Offset, boot: BootId, key: SessionKey) {
        let session = &mut self.sessions[key];
        // The resume may have won a race with an eviction, which has already uncounted the session.
        session.acquire_user_permit(&self.settings.sessions);
        match session.ownership.holder {
            _ if boot != self.proposer.boot() => session.outbox.lock().cancel_resume_check(),
            Some(previous_holder) if previous_holder != boot => {
                session
                    .outbox
                    .lock()
                    .start_resume_check(!self.handoff.concurrent_boots.contains(&previous_holder));
            }
            Some(_) | None => {}
        }
        let keeps_socket = boot == self.proposer.boot() || self.is_unconfirmed(key);
        if !self.update_ownership(key, |ownership| ownership.attach(boot, offset)) {
            return;
        }
        let session = &mut self.sessions[key];
        session.events.on_new_boot();
        let mut outbox = session.outbox.lock();
        // The client may have acknowledged more than the ack floor in the log.
        outbox.on_restored();
        if !keeps_socket {
            outbox.release_socket();
        }
        drop(outbox);
        self.cancel_expiry(key);
        self.handoff.changed_sessions.push(key);
    }

    pub(super) fn apply_released(&mut self, offset: Offset, boot: BootId, releases: &[Release]) {
        for Release { connection_id, attach_offset: attached } in releases {
            let Some(&key) = self.by_connection_id.get(connection_id) else { continue };
            let session = &mut self.sessions[key];
            if session.ownership.is_held_by(boot) && session.ownership.attach_offset == *attached {
                session.lost_attachment = Some(*attached);
            }
            if !self.is_covered(key, offset)
                && self.update_ownership(key, |ownership| ownership.release(boot, *attached, offset))
            {
                self.handoff.changed_sessions.push(key);
            }
        }
    }

    /// Updates leadership, sessions and notifications after a boot has started, has gone, or both.
    pub(super) fn on_membership_changed(
        &mut self,
        offset: Offset,
        gone_boot: Option<BootId>,
        notify_disconnected: bool,
    ) {
        let own_boot = Some(self.proposer.boot());
        if gone_boot == own_boot {
            self.is_live = false;
            self.outputs.push_back(Output::Fenced);
        }
        if self.leader() == own_boot && self.handoff.leader_since.is_none() {
            self.handoff.leader_since = Some(offset);
            let orphans = self.sessions.iter().filter(|(_, session)| session.ownership.holder.is_none());
            self.handoff.changed_sessions.extend(orphans.map(|(key, _)| key));
        }
        if let Some(gone_boot) = gone_boot {
            self.apply_gone(offset, gone_boot, notify_disconnected);
        }
        if self.is_leader() {
            self.adopt_orphaned_notifications();
        }
    }

    /// Handles the sessions of a boot that is gone. Unreliable ones end, and reliable ones restart their
    /// retention.
    fn apply_gone(&mut self, offset: Offset, gone_boot: BootId, notify_disconnected: bool) {
        let is_concurrent = self.handoff.concurrent_boots.remove(&gone_boot);
        for key in self.sessions.keys().collect::<Vec<_>>() {
            if self.is_covered(key, offset) {
                continue;
            }
            let was_held = self.sessions[key].ownership.is_held_by(gone_boot);
            if !self.update_ownership(key, |ownership| ownership.remove_boot(gone_boot, offset)) {
                continue;
            }
            if was_held && !self.sessions[key].identity.subprotocol.is_reliable() {
                self.end_with_gateway(key, notify_disconnected, self.is_leader());
                continue;
            }
            if was_held {
                self.detach_orphan(key, !is_concurrent);
            }
            self.handoff.changed_sessions.push(key);
        }
    }

    /// Detaches a session whose gateway is gone. The client may have acknowledged more than the ack floor in
    /// the log.
    pub(super) fn detach_orphan(&mut self, key: SessionKey, may_be_rolled_back: bool) {
        let mut outbox = self.sessions[key].outbox.lock();
        outbox.release_socket();
        outbox.on_restored();
        self.overflowed.extend(outbox.is_over_limits().then_some(key));
        outbox.cancel_resume_check();
        outbox.start_resume_check(may_be_rolled_back);
    }

    /// Ends a session that cannot outlive its gateway. `should_report` is true if this boot reports the end.
    pub(super) fn end_with_gateway(
        &mut self,
        key: SessionKey,
        notify_disconnected: bool,
        should_report: bool,
    ) {
        if notify_disconnected {
            let event_number = EventId::last_number(self.sessions[key].events.boot_count);
            self.queue_notification(key, event_number, GATEWAY_RESTARTED_REASON.to_owned());
        }
        if should_report {
            self.report_end(key, None);
        }
        self.remove_session(key);
    }

    /// Acts on all pending ownership changes.
    pub(super) fn process_ownership_changes(&mut self, now: Time) {
        for key in std::mem::take(&mut self.handoff.changed_sessions) {
            self.process_ownership_change(now, key);
        }
    }

    fn process_ownership_change(&mut self, now: Time, key: SessionKey) {
        let (own_boot, is_unconfirmed) = (self.proposer.boot(), self.is_unconfirmed(key));
        let Some(session) = self.sessions.get_mut(key).filter(|_| self.is_live) else { return };
        if !session.ownership.is_held_by(own_boot) && !is_unconfirmed {
            // `Ending` is not undone, because its `Ended` record is in flight and may still take effect.
            if let Phase::Finishing(_) = session.phase {
                session.phase = Phase::Live;
            }
            session.on_detach(now);
            self.drop_queued_requests(key);
            self.drop_call(key);
        }
        if self.is_responsible_for(key) {
            // The session may have exceeded a limit while another boot was responsible for it.
            self.overflowed.push(key);
            let session = &self.sessions[key];
            if session.expires_at.is_none() && !session.outbox.lock().is_attached() {
                // Count from now, not from the record's time, because the append may have taken long.
                self.start_retention(key, now);
            }
        }
        self.respond_to_resolved(now, key);
        self.report_lost_socket(key);
    }

    /// Abandons a handler call in flight. Its response is ignored, and the client's retry gets the same event
    /// id.
    fn drop_call(&mut self, key: SessionKey) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        if let Some(bytes) = session.requests.drop_call() {
            session.outbox.lock().resolve_requests(1, bytes);
        }
    }

    /// Queues a release of the session's current attachment. For a session that has moved to another boot,
    /// call this only once none of its records is in flight here.
    pub(super) fn queue_release(&mut self, key: SessionKey) {
        let attached = self.sessions[key].ownership.attach_offset;
        if self.handoff.pending_releases.get(&key) != Some(&attached) {
            self.handoff.pending_releases.insert(key, attached);
            self.handoff.to_release.push((key, attached));
        }
    }

    /// Proposes the queued releases in as few records as possible.
    pub(super) fn propose_releases(&mut self, now: Time) {
        let queued = std::mem::take(&mut self.handoff.to_release);
        let releases = queued.into_iter().filter_map(|(key, attached)| {
            let session = self.sessions.get(key)?;
            Some(Release { connection_id: session.identity.connection_id.clone(), attach_offset: attached })
        });
        let releases: Vec<_> = releases.collect();
        for batch in releases.chunks(RELEASES_PER_RECORD_MAX) {
            self.propose(now, Body::Released { releases: batch.to_vec() }, None, Purpose::Background);
        }
    }

    /// Clears the in-flight state of releases whose record has been read back.
    pub(super) fn on_releases_resolved(&mut self, releases: &[Release]) {
        for Release { connection_id, attach_offset: attached } in releases {
            if let Some(key) = self.by_connection_id.get(connection_id)
                && self.handoff.pending_releases.get(key) == Some(attached)
            {
                self.handoff.pending_releases.remove(key);
            }
        }
    }
}
