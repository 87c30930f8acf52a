//! The decisions of a live shard: attaching sockets, proposing records, retrying appends and ending sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::timer::{APPEND_RETRY_MS, Timer};
use super::{
    AppendId, CommandError, CommandId, Input, NewSession, OpenError, OpenId, Opening, Output, Resuming,
    SessionHandle, SessionKey, Shard, SocketEnd,
};
use crate::log::{Body, Certainty, EndReason, IdempotencyKey, Key, Offset, Opened, Record, Time};
use crate::session::{
    Closing, GroupRoom, NextBatch, Outcome, Phase, Request, Reservation, Session, SessionCharge,
    SessionLimits, UserPlace, may_be_in,
};
use crate::wire::{Close, ConnectionId, Encoding, GroupName, ReconnectionToken};

/// An unresolved record that is not part of a session's batch.
#[derive(Debug)]
pub struct Proposal {
    pub(super) record: Arc<Record>,
    pub(super) purpose: Purpose,
    /// Set once an attempt has failed with an unknown outcome. The record may then be in the log, so a later
    /// definite failure does not resolve it.
    may_have_happened: bool,
}

/// Capacity reserved for a session that is being opened. Released on drop.
#[derive(Debug)]
pub struct Reserved {
    _charge: SessionCharge,
    _memory: Reservation,
    _user_place: Option<UserPlace>,
}

/// The reason for a proposal, which determines what happens when it is resolved.
#[derive(Debug)]
pub enum Purpose {
    /// Opens a session. A socket waits to be attached to it.
    Open {
        /// The driver's id for the socket.
        open: OpenId,
        /// The token to send in the `connected` message.
        reconnection_token: Option<ReconnectionToken>,
        /// Counts against the limits until the session exists.
        _reserved: Reserved,
    },
    /// Ends a session. Retried until it is applied.
    End(SessionKey),
    /// Makes this gateway the session's holder. A socket waits for the outcome.
    Attach(ConnectionId),
    /// Executes a waiting command. `_memory` is reserved for the data that the command adds to sessions.
    Command { command: CommandId, _memory: Option<Reservation> },
    /// A background record. No request waits for it, but it is retried until it is stored.
    Told,
}

impl Proposal {
    pub(super) fn body(&self) -> &Body {
        &self.record.body
    }
}

impl Shard {
    pub(super) fn open(&mut self, now: Time, opening: Opening) {
        let Opening { open, session } = opening;
        let NewSession { identity, roles, groups, reconnection_token, state } = session;
        if !self.is_live {
            return self.refuse(open, OpenError::Unavailable);
        }
        let groups: BTreeSet<GroupName> = groups.into_iter().collect();
        if !may_be_in(groups.iter(), self.settings.groups_per_session_max) {
            return self.refuse(open, OpenError::TooManyGroups);
        }
        let opened = Opened {
            identity,
            roles,
            groups: groups.into_iter().collect(),
            ack_window_ids: self.settings.ack_window_ids,
            retention_seconds: self.settings.session_retention_seconds,
            state,
        };
        let Some(reserved) = self.reserve(&opened) else {
            let per_user = self.settings.sessions.per_user.as_ref().zip(opened.identity.user_id.as_ref());
            let is_user_full = per_user.is_some_and(|(users, user_id)| users.is_full(user_id));
            return self.refuse(open, if is_user_full { OpenError::UserFull } else { OpenError::Full });
        };
        let body = Body::Opened(opened);
        self.propose(now, body, None, Purpose::Open { open, reconnection_token, _reserved: reserved });
    }

    /// Reserves capacity for a new session. Returns `None` at a session limit or the memory budget.
    fn reserve(&self, opened: &Opened) -> Option<Reserved> {
        let SessionLimits { sessions_max, per_user, .. } = &self.settings.sessions;
        if self.budget.sessions() >= *sessions_max {
            return None;
        }
        let principal = Session::principal_of(&opened.identity);
        let memory = self.budget.reserve_session(principal, Session::state_bytes_of(opened))?;
        let user_place = match per_user.as_ref().zip(opened.identity.user_id.as_ref()) {
            Some((users, user_id)) => Some(users.reserve(user_id)?),
            None => None,
        };
        Some(Reserved {
            _charge: SessionCharge::new(&self.budget, principal),
            _memory: memory,
            _user_place: user_place,
        })
    }

    /// Resumes a session. If this boot already holds it, the socket is attached without waiting for an
    /// append.
    pub(super) fn resume(&mut self, now: Time, resuming: Resuming) {
        if let Some(key) = self.serve_resume(now, resuming)
            && self.state.is_shared()
        {
            self.confirm_hold(now, key);
        }
    }

    /// Attaches, refuses or defers a resume. Returns the session if the socket was attached immediately.
    pub(super) fn serve_resume(&mut self, now: Time, resuming: Resuming) -> Option<SessionKey> {
        match self.judge_resume(&resuming) {
            Ok(Some(key)) => {
                self.attach_resumed(now, key, resuming.open);
                return Some(key);
            }
            Ok(None) => self.attach_here(now, resuming),
            Err(error) => self.refuse(resuming.open, error),
        }
        None
    }

    /// Validates a resume. Returns the session if the socket can be attached immediately, or `Ok(None)` if an
    /// `Attached` record must decide.
    fn judge_resume(&mut self, resuming: &Resuming) -> Result<Option<SessionKey>, OpenError> {
        if !self.is_live {
            return Err(OpenError::Unavailable);
        }
        let Some(&key) = self.by_connection_id.get(&resuming.connection_id) else {
            // Another gateway may have opened the session in a record that is not applied here yet (R10).
            return if self.state.is_shared() { Ok(None) } else { Err(OpenError::Refused) };
        };
        if !self.can_be_attached(key, resuming.subprotocol) {
            return Err(OpenError::Refused);
        }
        let session = &self.sessions[key];
        match session.phase {
            Phase::Live => {}
            // The client caused the end, so the refusal is certain even if the `Ended` record is not stored
            // yet.
            Phase::Finishing(reason) | Phase::Ending(reason) if is_by_client(reason) => {
                return Err(OpenError::Refused);
            }
            Phase::Finishing(_) | Phase::Ending(_) => return Err(OpenError::Unavailable),
        }
        if !session.hold.is_held_by(self.proposer.boot()) {
            return Ok(None);
        }
        if !resuming.has_waited
            && let Some(wait) = self.must_wait(key)
        {
            return Err(wait);
        }
        Ok(Some(key))
    }

    fn attach_resumed(&mut self, now: Time, key: SessionKey, open: OpenId) {
        if self.sessions[key].outbox.lock().is_attached() {
            self.socket_over(now, key, false);
        }
        let attachment = self.attach(key);
        let session = &mut self.sessions[key];
        let first = session.outbox.lock().first_unacknowledged().map(|(id, _)| id);
        session.recoveries.recovered(now, first);
        session.on_resume(now, &self.rates);
        self.outputs.push_back(Output::Opened { open, outcome: Ok(attachment) });
    }

    /// Returns `TooEarly` if this resume must back off because earlier resumes made no progress. Extends the
    /// session's retention by the delay.
    fn must_wait(&mut self, key: SessionKey) -> Option<OpenError> {
        let session = &mut self.sessions[key];
        let (ms, is_first) = session.recoveries.wait()?;
        let bytes = session.outbox.lock().first_unacknowledged().map(|(_, message)| message.content_bytes());
        if let Some(at) = &mut session.expires_at {
            self.timers.cancel(*at, Timer::Expire(key));
            *at = at.plus_ms(ms);
            self.timers.set(*at, Timer::Expire(key));
        }
        Some(OpenError::TooEarly { ms, is_first, first_message_bytes: bytes.unwrap_or_default() })
    }

    fn socket_over(&mut self, now: Time, key: SessionKey, is_closed_by_client: bool) {
        self.drop_resendable(now, key);
        let session = &mut self.sessions[key];
        let first = session.outbox.lock().first_unacknowledged().map(|(id, _)| id);
        session.recoveries.over(now, is_closed_by_client, first);
        session.on_detach(now);
    }

    pub(super) fn refuse(&mut self, open: OpenId, error: OpenError) {
        self.outputs.push_back(Output::Opened { open, outcome: Err(error) });
    }

    pub(super) fn take_requests(&mut self, now: Time, from: SessionHandle, requests: Vec<Request>) {
        let Some(session) = self.sessions.get_mut(from.key) else { return };
        if session.phase != Phase::Live || !session.is_attached_to(from.epoch) {
            // Remove the dropped requests from the pending count, which the next socket inherits.
            let bytes = requests.iter().map(|request| request.bytes).sum();
            return session.outbox.lock().settle_requests(requests.len(), bytes);
        }
        self.queue(now, from.key, requests);
        self.append_next_batch(now, from.key);
        let waits = |session: &Session| session.requests.has_waiting() || session.throttled() > 0;
        if self.sessions.get(from.key).is_some_and(waits) {
            // While the log is stalled, no applied record triggers this check.
            self.check_pressure();
        }
    }

    pub(super) fn socket_closed(&mut self, now: Time, from: SessionHandle, end: SocketEnd) {
        let Some(session) = self.sessions.get_mut(from.key) else { return };
        let mut outbox = session.outbox.lock();
        if !outbox.is_current(from.epoch) {
            return;
        }
        if let SocketEnd::Violation(close) = end {
            self.woken.extend(outbox.close(Closing::Now(close)));
        } else {
            outbox.detach(from.epoch);
        }
        if matches!(session.phase, Phase::Ending(_)) && !self.state.is_shared() {
            outbox.free();
        }
        drop(outbox);
        if session.phase != Phase::Live {
            return;
        }
        let reason = match end {
            SocketEnd::Lost | SocketEnd::Closed if session.identity.subprotocol.is_reliable() => {
                self.socket_over(now, from.key, end == SocketEnd::Closed);
                self.report_lost_socket(from.key);
                return self.wait_for_client(from.key, now);
            }
            SocketEnd::Lost | SocketEnd::Closed | SocketEnd::ClosedForGood => EndReason::ClientClosed,
            SocketEnd::Violation(_) => EndReason::ProtocolViolation,
        };
        session.phase = Phase::Finishing(reason);
        self.end_behind_call(now, from.key);
        self.append_next_batch(now, from.key);
    }

    pub(super) fn propose(
        &mut self,
        now: Time,
        body: Body,
        request: Option<IdempotencyKey>,
        purpose: Purpose,
    ) {
        let (key, time) = self.proposer.next(now, None);
        let key = Key { request, ..key };
        let record = Arc::new(Record { key, time, sequence_ack: None, body });
        let counter = key.boot.counter;
        let proposal = Proposal { record: Arc::clone(&record), purpose, may_have_happened: false };
        self.proposals.insert(counter, proposal);
        let append = AppendId::Proposal(counter);
        self.outputs.push_back(Output::Append { append, records: vec![record] });
    }

    /// Appends the session's waiting requests, unless its previous batch is unresolved (R7).
    pub(super) fn append_next_batch(&mut self, now: Time, key: SessionKey) {
        if self.is_unconfirmed(key) {
            return;
        }
        let Some(session) = self.sessions.get_mut(key) else { return };
        if session.requests.has_batch() || matches!(session.phase, Phase::Ending(_)) {
            return;
        }
        let (me, hold) = (self.proposer.boot(), session.hold);
        if !hold.is_all_of(me) {
            if hold.is_spoken_for_by(me) && hold.holder.is_some() {
                self.release(key);
            }
            return;
        }
        if session.requests.is_empty() {
            if session.throttled() > 0 {
                self.serve_throttled(now, key);
            } else if let Phase::Finishing(reason) = session.phase {
                self.end(now, key, reason, None);
            }
            return;
        }
        if session.requests.is_paused() {
            return;
        }
        let groups_max = self.settings.groups_per_session_max;
        let room = GroupRoom { groups_max, budget: &self.budget, principal: session.principal() };
        let NextBatch { records, call, close } = session.next_batch(now, &mut self.proposer, room);
        if session.requests.is_paused() {
            self.timers.set_pause(now, key);
        }
        if !records.is_empty() {
            let append = AppendId::Batch { session: key, number: session.requests.batch_number() };
            self.outputs.push_back(Output::Append { append, records });
        }
        if let Some(call) = call {
            self.call(now, key, call);
            self.end_behind_call(now, key);
        }
        if let Some(close) = close {
            self.tally.rolled_back += u64::from(close == Close::UNKNOWN_SEQUENCE_ID);
            self.close_for_refusal(key, Closing::Now(close));
        }
        // Requests at the front of the batch that need no record can be answered now.
        self.answer_settled(now, key);
    }

    /// Answers the resolved requests at the front of the batch. Starts the next batch once all are answered.
    pub(super) fn answer_settled(&mut self, now: Time, key: SessionKey) {
        if self.is_unconfirmed(key) {
            return self.discard_answers_given_elsewhere(key);
        }
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        while let Some(settled) = session.requests.settle_next(&session.window) {
            outbox.settle_requests(1, settled.bytes);
            if let Some(answer) = settled.answer {
                self.tally.answered(&answer);
                self.woken.extend(outbox.reply(answer));
            }
        }
        drop(outbox);
        if !session.requests.has_batch() {
            session.on_answered(now);
            self.append_next_batch(now, key);
        }
    }

    /// Closes the socket to report that a request was not executed, and drops the requests queued after it.
    /// Raw clients have no acks, so this is the only way to notify them.
    pub(super) fn close_for_refusal(&mut self, key: SessionKey, closing: Closing) {
        self.drop_waiting(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        self.woken.extend(session.outbox.lock().close(closing));
        if session.phase == Phase::Live {
            session.phase = Phase::Finishing(EndReason::ProtocolViolation);
        }
    }

    pub(super) fn drop_waiting(&mut self, key: SessionKey) {
        self.drop_throttled(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        for request in session.requests.drop_waiting() {
            outbox.settle_requests(1, request.bytes);
        }
    }

    /// Ends a finishing session without waiting for its event handler call, which may be slow and whose reply
    /// could not be delivered. The call runs to completion. Requests queued after it are not executed.
    fn end_behind_call(&mut self, now: Time, key: SessionKey) {
        let Some(session) = self.sessions.get(key) else { return };
        if let Phase::Finishing(reason) = session.phase
            && session.requests.is_calling()
        {
            self.end(now, key, reason, None);
        }
    }

    /// Proposes a session's end. From now on the session accepts no sockets or requests, and its queued
    /// requests are dropped. Its outbox is freed immediately, unless the socket must flush it first or the
    /// log is shared.
    pub(super) fn end(&mut self, now: Time, key: SessionKey, reason: EndReason, close: Option<Close>) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        if matches!(session.phase, Phase::Ending(_)) {
            return;
        }
        session.phase = Phase::Ending(reason);
        self.drop_waiting(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        self.woken.extend(match (close, self.state.is_shared()) {
            (None, false) => outbox.end(),
            (None, true) => outbox.close(Closing::Cut),
            (Some(close), is_shared) => {
                // In a shared log, a resume on another gateway may overtake the end, so keep the outbox.
                if !is_shared {
                    outbox.free();
                }
                outbox.close(Closing::Now(close))
            }
        });
        drop(outbox);
        // This gateway may lag, and the client may have resumed on another. But a resume can cancel an end
        // for memory only once: otherwise a client that keeps moving could hold unlimited memory.
        let gives_way = reason == EndReason::Expired || !(is_by_client(reason) || session.was_spared);
        let attached = (self.state.is_shared() && gives_way).then_some(session.hold.attached);
        self.propose_end(now, key, reason, attached);
    }

    pub(super) fn stop(&mut self, now: Time) {
        if !self.is_live {
            return;
        }
        for key in self.sessions.keys().collect::<Vec<_>>() {
            self.end(now, key, EndReason::Stopped, None);
        }
    }

    /// Proposes an `Ended` record. If `attached` is set, the record takes effect only if that is still the
    /// session's latest attachment.
    fn propose_end(&mut self, now: Time, key: SessionKey, reason: EndReason, attached: Option<Offset>) {
        let connection_id = self.sessions[key].identity.connection_id.clone();
        let disconnected = self.end_number(key);
        let body = Body::Ended { connection_id, reason, disconnected, attached };
        self.propose(now, body, None, Purpose::End(key));
    }

    /// Proposes the `Ended` records that an earlier boot decided on but did not get into the log.
    pub(super) fn end_restored(&mut self, now: Time) {
        let is_ending = |session: &Session| match session.phase {
            Phase::Ending(reason) => Some(reason),
            Phase::Live | Phase::Finishing(_) => None,
        };
        let ends = self.sessions.iter().filter_map(|(key, session)| Some((key, is_ending(session)?)));
        for (key, reason) in ends.collect::<Vec<_>>() {
            self.propose_end(now, key, reason, None);
        }
    }

    pub(super) fn append_failed(&mut self, now: Time, append: AppendId, certainty: Certainty) {
        let is_settled = match append {
            AppendId::Batch { session, number } => self.batch_failed(now, session, number, certainty),
            AppendId::Proposal(counter) => self.proposal_failed(now, counter, certainty),
            AppendId::Marks(counter) => {
                self.marks_failed(now, counter);
                true
            }
        };
        if !is_settled {
            self.timers.set(now.plus_ms(APPEND_RETRY_MS), Timer::Retry(append));
        }
    }

    /// Fails a batch if it is definitely not in the log. Returns false if the append must be retried.
    fn batch_failed(&mut self, now: Time, key: SessionKey, number: u64, certainty: Certainty) -> bool {
        let Some(session) = self.sessions.get_mut(key) else { return true };
        if session.requests.batch_number() != number {
            return true;
        }
        if !session.requests.has_certainly_failed(certainty) {
            return false;
        }
        if session.requests.unsettled().any(|record| record.sequence_ack.is_some()) {
            session.outbox.lock().mark_lost();
        }
        session.expect_retries(now);
        let failed: Vec<_> = session.requests.unsettled().map(|record| record.key).collect();
        for key in failed {
            session.requests.note(&key.boot, Outcome::Failed);
            self.proposer.settle(key.boot.counter);
        }
        if session.identity.subprotocol.encoding() == Encoding::Raw {
            // Later messages must not be delivered without the failed one.
            self.close_for_refusal(key, Closing::Now(Close::NOT_STORED));
        }
        self.answer_settled(now, key);
        true
    }

    /// Fails a proposal if it is definitely not in the log and may be given up. Returns false if the append
    /// must be retried.
    fn proposal_failed(&mut self, now: Time, counter: u64, certainty: Certainty) -> bool {
        let Some(proposal) = self.proposals.get_mut(&counter) else { return true };
        proposal.may_have_happened |= certainty == Certainty::Indefinite;
        let proposal = &self.proposals[&counter];
        // Retry until stored: background records, and the end or attachment that a session waits for.
        let is_doomed = match &proposal.purpose {
            Purpose::End(key) => self.sessions.contains_key(*key),
            Purpose::Attach(connection_id) => self.held_here(connection_id).is_some(),
            Purpose::Told => true,
            Purpose::Open { .. } | Purpose::Command { .. } => false,
        };
        if proposal.may_have_happened || is_doomed {
            return false;
        }
        self.proposer.settle(counter);
        match self.proposals.remove(&counter) {
            Some(Proposal { purpose: Purpose::Open { open, .. }, .. }) => {
                self.refuse(open, OpenError::Unavailable);
            }
            Some(Proposal { purpose: Purpose::Attach(connection_id), .. }) => {
                self.attaching_settled(now, &connection_id, Err(OpenError::Unavailable));
                self.follow_holds(now);
            }
            Some(Proposal { purpose: Purpose::Command { command, .. }, record, .. }) => {
                self.command_settled(command, record.key.request, Err(CommandError::Unavailable));
            }
            Some(Proposal { purpose: Purpose::End(_) | Purpose::Told, .. }) | None => {}
        }
        true
    }

    pub(super) fn fire_timers(&mut self, now: Time) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Expire(key) => self.expire(now, key),
                Timer::Retry(append) => self.retry(append),
                Timer::Marks => self.marks_due(now),
                Timer::Budget => self.take_back_budget(now),
                Timer::Census => self.continue_census(now),
                Timer::EvictionPause => self.end_eviction_pause(),
                Timer::Rate(key) => self.rate_due(now, key),
                Timer::Pause(key) => {
                    let Some(session) = self.sessions.get_mut(key) else { continue };
                    session.requests.end_pause();
                    self.append_next_batch(now, key);
                }
            }
        }
    }

    /// Appends the unresolved records again, with the same keys (R8).
    fn retry(&mut self, append: AppendId) {
        let records: Vec<_> = match append {
            AppendId::Batch { session, number } => match self.sessions.get(session) {
                Some(session) if session.requests.batch_number() == number => {
                    session.requests.unsettled().cloned().collect()
                }
                _ => return,
            },
            AppendId::Proposal(counter) => self
                .proposals
                .get(&counter)
                .map(|proposal| Arc::clone(&proposal.record))
                .into_iter()
                .collect(),
            AppendId::Marks(_) => return,
        };
        if !records.is_empty() {
            self.outputs.push_back(Output::Append { append, records });
        }
    }
}

/// Returns true if the client itself caused the session's end.
fn is_by_client(reason: EndReason) -> bool {
    matches!(reason, EndReason::ClientClosed | EndReason::ProtocolViolation)
}

impl From<Opening> for Input {
    fn from(opening: Opening) -> Self {
        Self::Open(Box::new(opening))
    }
}
