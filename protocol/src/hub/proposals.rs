//! Answers the waiting request when a record proposed by this shard is applied or ignored.

use std::sync::Arc;

use super::lifecycle::{Proposal, Purpose};
use super::state::{IgnoreReason, Verdict};
use super::{
    Attachment, CommandError, CommandOutcome, ConnectedEvent, OpenError, OpenId, Output, SessionHandle,
    SessionKey, Shard,
};
use crate::log::{Body, EndReason, EventId, Record, Refusal, Time};
use crate::session::{AppendOutcome, Phase};
use crate::wire::{ConnectionId, Downstream, ReconnectionToken};

impl Shard {
    /// Resolves a record that this shard proposed, according to the fold's verdict. `session` is the record's
    /// session, which may have ended by now.
    pub(super) fn resolve_record(
        &mut self,
        now: Time,
        record: &Record,
        session: Option<SessionKey>,
        verdict: Verdict,
    ) {
        let counter = record.key.append.counter;
        if let Body::Released { releases } = &record.body {
            self.on_releases_resolved(releases);
        }
        self.proposer.resolve(counter);
        if verdict == Verdict::Ignored(IgnoreReason::DuplicateAppend) {
            // The first copy has already resolved the append.
            return;
        }
        if verdict == Verdict::TakesEffect {
            self.stats.record_applied(record);
        }
        if self.on_ack_floors_resolved(now, counter) {
            return;
        }
        if let Some(proposal) = self.proposals.remove(&counter) {
            return self.resolve_proposal(now, proposal, record, verdict);
        }
        // A request whose ack id was already executed gets the same ack, so the verdict does not matter.
        if let Some(key) = session
            && let Some(session) = self.sessions.get_mut(key)
            && session.requests.set_outcome(&record.key.append, AppendOutcome::Applied)
        {
            self.respond_to_resolved(now, key);
        }
    }

    fn resolve_proposal(&mut self, now: Time, proposal: Proposal, record: &Record, verdict: Verdict) {
        match proposal.purpose {
            Purpose::Open { open_id, reconnection_token, .. } => match record.body.connection_id() {
                Some(id) if verdict == Verdict::TakesEffect => {
                    self.attach_new(&id.clone(), open_id, reconnection_token);
                }
                _ => self.refuse_open(open_id, OpenError::Unavailable),
            },
            Purpose::Attach(connection_id) => {
                let is_attached = verdict == Verdict::TakesEffect;
                // The refusal is certain: no later record can revive the session.
                let outcome = if is_attached { Ok(()) } else { Err(OpenError::Refused) };
                self.on_attachment_resolved(now, &connection_id, outcome);
            }
            Purpose::End(key) if verdict == Verdict::Ignored(IgnoreReason::ConditionFailed) => {
                // The client resumed before the `Ended` record was appended.
                if let Some(session) = self.sessions.get_mut(key) {
                    session.was_end_cancelled |= session.phase != Phase::Ending(EndReason::Expired);
                    session.phase = Phase::Live;
                    self.expiry_queue.remove(key);
                    self.handoff.changed_sessions.push(key);
                }
            }
            Purpose::End(_) | Purpose::Background => {}
            Purpose::Command { command, .. } => {
                let unless_refused = |refusal: Option<Refusal>, success| {
                    refusal.map_or(Ok(success), |refusal| Err(refusal.into()))
                };
                let outcome = match verdict {
                    Verdict::Ignored(IgnoreReason::DuplicateRequest(refusal)) => {
                        unless_refused(refusal, CommandOutcome::Duplicate)
                    }
                    Verdict::Ignored(IgnoreReason::IdConflict) => Err(CommandError::IdConflict),
                    Verdict::Ignored(IgnoreReason::OutcomeUnknown) => Err(CommandError::OutcomeUnknown),
                    _ => unless_refused(record.body.refusal(), CommandOutcome::Executed),
                };
                self.on_command_resolved(command, record.key.request, outcome);
            }
        }
    }

    fn attach_new(
        &mut self,
        connection_id: &ConnectionId,
        open_id: OpenId,
        reconnection_token: Option<ReconnectionToken>,
    ) {
        let Some(&key) = self.by_connection_id.get(connection_id) else { return };
        let attachment = self.attach(key);
        let session = &self.sessions[key];
        let connected = Downstream::Connected {
            connection_id: connection_id.clone(),
            user_id: session.identity.user_id.clone(),
            reconnection_token,
        };
        // No writer waits yet, so there is none to wake.
        let _ = session.outbox.lock().reply(connected);
        self.outputs.push_back(Output::Opened { open_id, outcome: Ok(attachment) });
        let number = self.sessions[key].events.next_number();
        let (subject, time) = (self.sessions[key].event_subject(), self.state.time());
        let connected = ConnectedEvent { subject, id: EventId::FromCounter(number), time };
        self.outputs.push_back(Output::Connected(Box::new(connected)));
    }

    /// Attaches a new socket to a session, replacing the old one.
    pub(super) fn attach(&mut self, key: SessionKey) -> Attachment {
        self.cancel_expiry(key);
        let session = &mut self.sessions[key];
        let mut outbox = session.outbox.lock();
        let epoch = outbox.attach();
        self.stats.record_redelivery(outbox.message_count(), outbox.content_bytes());
        Attachment { session: SessionHandle { key, epoch }, outbox: Arc::clone(&session.outbox) }
    }
}
