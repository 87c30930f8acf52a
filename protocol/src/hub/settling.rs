//! Answers the waiting request when a record proposed by this shard is applied or ignored.

use std::sync::Arc;

use super::owner::{Proposal, Purpose};
use super::state::{PassedOver, Verdict};
use super::{
    Attachment, CommandError, Connected, Done, OpenError, OpenId, Output, SessionHandle, SessionKey, Shard,
};
use crate::log::{Body, EndReason, EventId, Record, Refusal, Time};
use crate::session::{Outcome, Phase};
use crate::wire::{ConnectionId, Downstream, ReconnectionToken};

impl Shard {
    /// Resolves a record that this shard proposed, according to the fold's verdict. `session` is the record's
    /// session, which may have ended by now.
    pub(super) fn settle(
        &mut self,
        now: Time,
        record: &Record,
        session: Option<SessionKey>,
        verdict: Verdict,
    ) {
        let counter = record.key.boot.counter;
        if let Body::Released { releases } = &record.body {
            self.releases_settled(releases);
        }
        self.proposer.settle(counter);
        if verdict == Verdict::PassedOver(PassedOver::Repeated) {
            // The first copy has already resolved the append.
            return;
        }
        if verdict == Verdict::TakesEffect {
            self.tally.executed(record);
        }
        if self.marks_settled(now, counter) {
            return;
        }
        if let Some(proposal) = self.proposals.remove(&counter) {
            return self.settle_proposal(now, proposal, record, verdict);
        }
        // A request whose ack id was already executed gets the same ack, so the verdict does not matter.
        if let Some(key) = session
            && let Some(session) = self.sessions.get_mut(key)
            && session.requests.note(&record.key.boot, Outcome::Applied)
        {
            self.answer_settled(now, key);
        }
    }

    fn settle_proposal(&mut self, now: Time, proposal: Proposal, record: &Record, verdict: Verdict) {
        match proposal.purpose {
            Purpose::Open { open, reconnection_token, .. } => match record.body.connection_id() {
                Some(id) if verdict == Verdict::TakesEffect => {
                    self.attach_new(&id.clone(), open, reconnection_token);
                }
                _ => self.refuse(open, OpenError::Unavailable),
            },
            Purpose::Attach(connection_id) => {
                let is_here = verdict == Verdict::TakesEffect;
                // The refusal is certain: no later record can revive the session.
                let outcome = if is_here { Ok(()) } else { Err(OpenError::Refused) };
                self.attaching_settled(now, &connection_id, outcome);
            }
            Purpose::End(key) if verdict == Verdict::PassedOver(PassedOver::Condition) => {
                // The client resumed before the `Ended` record was appended.
                if let Some(session) = self.sessions.get_mut(key) {
                    session.was_spared |= session.phase != Phase::Ending(EndReason::Expired);
                    session.phase = Phase::Live;
                    self.expired.removed(key);
                    self.moving.changed.push(key);
                }
            }
            Purpose::End(_) | Purpose::Told => {}
            Purpose::Command { command, .. } => {
                let unless =
                    |refusal: Option<Refusal>, done| refusal.map_or(Ok(done), |refusal| Err(refusal.into()));
                let outcome = match verdict {
                    Verdict::PassedOver(PassedOver::KnownRequest(refusal)) => unless(refusal, Done::Repeated),
                    Verdict::PassedOver(PassedOver::OtherRequest) => Err(CommandError::OtherRequest),
                    Verdict::PassedOver(PassedOver::PerhapsForgotten) => Err(CommandError::PerhapsForgotten),
                    _ => unless(record.body.refusal(), Done::Executed),
                };
                self.command_settled(command, record.key.request, outcome);
            }
        }
    }

    fn attach_new(
        &mut self,
        connection_id: &ConnectionId,
        open: OpenId,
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
        self.outputs.push_back(Output::Opened { open, outcome: Ok(attachment) });
        let number = self.sessions[key].events.next_number();
        let (subject, time) = (self.sessions[key].subject(), self.state.time());
        let connected = Connected { subject, id: EventId::Counted(number), time };
        self.outputs.push_back(Output::Connected(Box::new(connected)));
    }

    /// Attaches a new socket to a session, replacing the old one.
    pub(super) fn attach(&mut self, key: SessionKey) -> Attachment {
        self.cancel_expiry(key);
        let session = &mut self.sessions[key];
        let mut outbox = session.outbox.lock();
        let epoch = outbox.attach();
        self.tally.attached(outbox.messages(), outbox.content_bytes());
        Attachment { session: SessionHandle { key, epoch }, outbox: Arc::clone(&session.outbox) }
    }
}
