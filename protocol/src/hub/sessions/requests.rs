//! The decisions of a live shard: attaching sockets, proposing records, retrying appends and ending sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::timer::{APPEND_RETRY_MS, Timer};
use super::{
    AppendId, CommandError, CommandId, Input, NewSession, OpenError, OpenId, OpenRequest, Output,
    ResumeRequest, SessionHandle, SessionKey, Shard, SocketEnd,
};
use crate::log::{Body, EndReason, FailureCertainty, IdempotencyKey, Key, Offset, Opened, Record, Time};
use crate::session::{
    AppendOutcome, CloseRequest, JoinLimits, NextBatch, Phase, Request, Reservation, Session, SessionCharge,
    SessionLimits, UserPermit, is_within_group_limits,
};
use crate::wire::{Close, ConnectionId, Encoding, GroupName, ReconnectionToken};

/// An unresolved record that is not part of a session's batch.
#[derive(Debug)]
pub struct Proposal {
    pub(super) record: Arc<Record>,
    pub(super) purpose: Purpose,
    /// Set once an attempt has failed with an unknown outcome. The record may then be in the log, so a later
    /// definite failure does not resolve it.
    is_in_doubt: bool,
}

/// Capacity reserved for a session that is being opened. Released on drop.
#[derive(Debug)]
pub struct SessionReservation {
    _charge: SessionCharge,
    _memory: Reservation,
    _user_slot: Option<UserPermit>,
}

/// The reason for a proposal, which determines what happens when it is resolved.
#[derive(Debug)]
pub enum Purpose {
    /// Opens a session. A socket waits to be attached to it.
    Open {
        /// The driver's id for the socket.
        open_id: OpenId,
        /// The token to send in the `connected` message.
        reconnection_token: Option<ReconnectionToken>,
        /// Counts against the limits until the session exists.
        _reservation: SessionReservation,
    },
    /// Ends a session. Retried until it is applied.
    End(SessionKey),
    /// Makes this gateway the session's holder. A socket waits for the outcome.
    Attach(ConnectionId),
    /// Executes a waiting command. `_memory` is reserved for the data that the command adds to sessions.
    Command { command: CommandId, _memory: Option<Reservation> },
    /// A background record. No request waits for it, but it is retried until it is stored.
    Background,
}

impl Proposal {
    pub(super) fn body(&self) -> &Body {
        &self.record.body
    }
}

impl Shard {
    pub(super) fn open(&mut self, now: Time, request: OpenRequest) {
        let OpenRequest { open_id, session } = request;
        let NewSession { identity, roles, groups, reconnection_token, state } = session;
        if !self.is_live {
            return self.refuse_open(open_id, OpenError::Unavailable);
        }
        let groups: BTreeSet<GroupName> = groups.into_iter().collect();
        if !is_within_group_limits(groups.iter(), self.settings.groups_per_session_max) {
            return self.refuse_open(open_id, OpenError::TooManyGroups);
        }
        let opened = Opened {
            identity,
            roles,
            groups: groups.into_iter().collect(),
            ack_window_size: self.settings.ack_window_ids,
            retention_seconds: self.settings.session_retention_seconds,
            state,
        };
        let Some(reservation) = self.reserve(&opened) else {
            let per_user = self.settings.sessions.per_user.as_ref().zip(opened.identity.user_id.as_ref());
            let is_user_full = per_user.is_some_and(|(users, user_id)| users.is_full(user_id));
            return self.refuse_open(
                open_id,
                if is_user_full { OpenError::UserAtCapacity } else { OpenError::AtCapacity },
            );
        };
        let body = Body::Opened(opened);
        self.propose(
            now,
            body,
            None,
            Purpose::Open { open_id, reconnection_token, _reservation: reservation },
        );
    }

    /// Reserves capacity for a new session. Returns `None` at a session limit or the memory budget.
    fn reserve(&self, opened: &Opened) -> Option<SessionReservation> {
        let SessionLimits { sessions_max, per_user, .. } = &self.settings.sessions;
        if self.budget.process_sessions() >= *sessions_max {
            return None;
        }
        let principal = Session::principal_of(&opened.identity);
        let memory = self.budget.reserve_session(principal, Session::initial_state_bytes(opened))?;
        let user_slot = match per_user.as_ref().zip(opened.identity.user_id.as_ref()) {
            Some((users, user_id)) => Some(users.try_acquire(user_id)?),
            None => None,
        };
        Some(SessionReservation {
            _charge: SessionCharge::new(&self.budget, principal),
            _memory: memory,
            _user_slot: user_slot,
        })
    }

    /// Resumes a session. If this boot already holds it, the socket is attached without waiting for an
    /// append.
    pub(super) fn resume(&mut self, now: Time, request: ResumeRequest) {
        if let Some(key) = self.try_resume(now, request)
            && self.state.is_shared()
        {
            self.confirm_attachment(now, key);
        }
    }

    /// Attaches, refuses or defers a resume. Returns the session if the socket was attached immediately.
    pub(super) fn try_resume(&mut self, now: Time, request: ResumeRequest) -> Option<SessionKey> {
        match self.validate_resume(&request) {
            Ok(Some(key)) => {
                self.attach_resumed(now, key, request.open_id);
                return Some(key);
            }
            Ok(None) => self.begin_remote_resume(now, request),
            Err(error) => self.refuse_open(request.open_id, error),
        }
        None
    }

    /// Validates a resume. Returns the session if the socket can be attached immediately, or `Ok(None)` if an
    /// `Attached` record must decide.
    fn validate_resume(&mut self, request: &ResumeRequest) -> Result<Option<SessionKey>, OpenError> {
        if !self.is_live {
            return Err(OpenError::Unavailable);
        }
        let Some(&key) = self.by_connection_id.get(&request.connection_id) else {
            // Another gateway may have opened the session in a record that is not applied here yet (R10).
            return if self.state.is_shared() { Ok(None) } else { Err(OpenError::Refused) };
        };
        if !self.can_attach(key, request.subprotocol) {
            return Err(OpenError::Refused);
        }
        let session = &self.sessions[key];
        match session.phase {
            Phase::Live => {}
            // The client caused the end, so the refusal is certain even if the `Ended` record is not stored
            // yet.
            Phase::Finishing(reason) | Phase::Ending(reason) if is_caused_by_client(reason) => {
                return Err(OpenError::Refused);
            }
            Phase::Finishing(_) | Phase::Ending(_) => return Err(OpenError::Unavailable),
        }
        if !session.ownership.is_held_by(self.proposer.boot()) {
            return Ok(None);
        }
        if !request.has_waited
            && let Some(backoff) = self.check_resume_backoff(key)
        {
            return Err(backoff);
        }
        Ok(Some(key))
    }

    fn attach_resumed(&mut self, now: Time, key: SessionKey, open_id: OpenId) {
        if self.sessions[key].outbox.lock().is_attached() {
            self.on_socket_detached(now, key, false);
        }
        let attachment = self.attach(key);
        let session = &mut self.sessions[key];
        let first_unacked_id = session.outbox.lock().first_unacknowledged().map(|(id, _)| id);
        session.reconnect_loop.on_resume(now, first_unacked_id);
        session.on_resume(now, &self.rate_limits);
        self.outputs.push_back(Output::Opened { open_id, outcome: Ok(attachment) });
    }

    /// Returns `TooEarly` if this resume must back off because earlier resumes made no progress. Extends the
    /// session's retention by the delay.
    fn check_resume_backoff(&mut self, key: SessionKey) -> Option<OpenError> {
        let session = &mut self.sessions[key];
        let (delay_ms, is_first) = session.reconnect_loop.resume_delay()?;
        let bytes = session.outbox.lock().first_unacknowledged().map(|(_, message)| message.content_bytes());
        if let Some(deadline) = &mut session.expires_at {
            self.timers.cancel(*deadline, Timer::Expire(key));
            *deadline = deadline.plus_ms(delay_ms);
            self.timers.set(*deadline, Timer::Expire(key));
        }
        Some(OpenError::TooEarly { delay_ms, is_first, first_message_bytes: bytes.unwrap_or_default() })
    }

    fn on_socket_detached(&mut self, now: Time, key: SessionKey, is_closed_by_client: bool) {
        self.drop_resendable(now, key);
        let session = &mut self.sessions[key];
        let first_unacked_id = session.outbox.lock().first_unacknowledged().map(|(id, _)| id);
        session.reconnect_loop.on_disconnect(now, is_closed_by_client, first_unacked_id);
        session.on_detach(now);
    }

    pub(super) fn refuse_open(&mut self, open_id: OpenId, error: OpenError) {
        self.outputs.push_back(Output::Opened { open_id, outcome: Err(error) });
    }

    pub(super) fn handle_requests(&mut self, now: Time, handle: SessionHandle, requests: Vec<Request>) {
        let Some(session) = self.sessions.get_mut(handle.key) else { return };
        if session.phase != Phase::Live || !session.is_attached_to(handle.epoch) {
            // Remove the dropped requests from the pending count, which the next socket inherits.
            let bytes = requests.iter().map(|request| request.bytes).sum();
            return session.outbox.lock().resolve_requests(requests.len(), bytes);
        }
        self.queue_requests(now, handle.key, requests);
        self.append_next_batch(now, handle.key);
        let has_backlog = |session: &Session| session.requests.has_queued() || session.throttled_count() > 0;
        if self.sessions.get(handle.key).is_some_and(has_backlog) {
            // While the log is stalled, no applied record triggers this check.
            self.check_pressure();
        }
    }

    pub(super) fn on_socket_closed(&mut self, now: Time, handle: SessionHandle, end: SocketEnd) {
        let Some(session) = self.sessions.get_mut(handle.key) else { return };
        let mut outbox = session.outbox.lock();
        if !outbox.is_current(handle.epoch) {
            return;
        }
        if let SocketEnd::Violation(close) = end {
            self.wakers.extend(outbox.close(CloseRequest::Now(close)));
        } else {
            outbox.detach(handle.epoch);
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
                self.on_socket_detached(now, handle.key, end == SocketEnd::Closed);
                self.report_lost_socket(handle.key);
                return self.start_retention(handle.key, now);
            }
            SocketEnd::Lost | SocketEnd::Closed | SocketEnd::ClosedNormally => EndReason::ClientClosed,
            SocketEnd::Violation(_) => EndReason::ProtocolViolation,
        };
        session.phase = Phase::Finishing(reason);
        self.end_if_awaiting_call(now, handle.key);
        self.append_next_batch(now, handle.key);
    }

    pub(super) fn propose(
        &mut self,
        now: Time,
        body: Body,
        request: Option<IdempotencyKey>,
        purpose: Purpose,
    ) {
        let (key, time) = self.proposer.next_key(now, None);
        let key = Key { request, ..key };
        let record = Arc::new(Record { key, time, sequence_ack: None, body });
        let counter = key.append.counter;
        let proposal = Proposal { record: Arc::clone(&record), purpose, is_in_doubt: false };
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
        let (own_boot, ownership) = (self.proposer.boot(), session.ownership);
        if !ownership.is_held_and_owned_by(own_boot) {
            if ownership.is_owned_by(own_boot) && ownership.holder.is_some() {
                self.queue_release(key);
            }
            return;
        }
        if session.requests.is_empty() {
            if session.throttled_count() > 0 {
                self.serve_throttled(now, key);
            } else if let Phase::Finishing(reason) = session.phase {
                self.end_session(now, key, reason, None);
            }
            return;
        }
        if session.requests.is_paused() {
            return;
        }
        let groups_max = self.settings.groups_per_session_max;
        let group_capacity = JoinLimits { groups_max, budget: &self.budget, principal: session.principal() };
        let NextBatch { records, call, close } = session.next_batch(now, &mut self.proposer, group_capacity);
        if session.requests.is_paused() {
            self.timers.set_pause(now, key);
        }
        if !records.is_empty() {
            let append = AppendId::Batch { session: key, number: session.requests.batch_number() };
            self.outputs.push_back(Output::Append { append, records });
        }
        if let Some(call) = call {
            self.call(now, key, call);
            self.end_if_awaiting_call(now, key);
        }
        if let Some(close) = close {
            self.stats.ended_for_rollback += u64::from(close == Close::UNKNOWN_SEQUENCE_ID);
            self.close_for_refusal(key, CloseRequest::Now(close));
        }
        // Requests at the front of the batch that need no record can be answered now.
        self.respond_to_resolved(now, key);
    }

    /// Answers the resolved requests at the front of the batch. Starts the next batch once all are answered.
    pub(super) fn respond_to_resolved(&mut self, now: Time, key: SessionKey) {
        if self.is_unconfirmed(key) {
            return self.discard_acks_sent_by_holder(key);
        }
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        while let Some(resolved) = session.requests.resolve_next(&session.ack_window) {
            outbox.resolve_requests(1, resolved.bytes);
            if let Some(response) = resolved.response {
                self.stats.record_response(&response);
                self.wakers.extend(outbox.reply(response));
            }
        }
        drop(outbox);
        if !session.requests.has_batch() {
            session.on_batch_resolved(now);
            self.append_next_batch(now, key);
        }
    }

    /// Closes the socket to report that a request was not executed, and drops the requests queued after it.
    /// Raw clients have no acks, so this is the only way to notify them.
    pub(super) fn close_for_refusal(&mut self, key: SessionKey, closing: CloseRequest) {
        self.drop_queued_requests(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        self.wakers.extend(session.outbox.lock().close(closing));
        if session.phase == Phase::Live {
            session.phase = Phase::Finishing(EndReason::ProtocolViolation);
        }
    }

    pub(super) fn drop_queued_requests(&mut self, key: SessionKey) {
        self.drop_throttled(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        for request in session.requests.take_queued() {
            outbox.resolve_requests(1, request.bytes);
        }
    }

    /// Ends a finishing session without waiting for its event handler call, which may be slow and whose reply
    /// could not be delivered. The call runs to completion. Requests queued after it are not executed.
    fn end_if_awaiting_call(&mut self, now: Time, key: SessionKey) {
        let Some(session) = self.sessions.get(key) else { return };
        if let Phase::Finishing(reason) = session.phase
            && session.requests.is_awaiting_handler()
        {
            self.end_session(now, key, reason, None);
        }
    }

    /// Proposes a session's end. From now on the session accepts no sockets or requests, and its queued
    /// requests are dropped. Its outbox is freed immediately, unless the socket must flush it first or the
    /// log is shared.
    pub(super) fn end_session(
        &mut self,
        now: Time,
        key: SessionKey,
        reason: EndReason,
        close: Option<Close>,
    ) {
        let Some(session) = self.sessions.get_mut(key) else { return };
        if matches!(session.phase, Phase::Ending(_)) {
            return;
        }
        session.phase = Phase::Ending(reason);
        self.drop_queued_requests(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        let mut outbox = session.outbox.lock();
        self.wakers.extend(match (close, self.state.is_shared()) {
            (None, false) => outbox.end(),
            (None, true) => outbox.close(CloseRequest::Abort),
            (Some(close), is_shared) => {
                // In a shared log, a resume on another gateway may overtake the end, so keep the outbox.
                if !is_shared {
                    outbox.free();
                }
                outbox.close(CloseRequest::Now(close))
            }
        });
        drop(outbox);
        // This gateway may lag, and the client may have resumed on another. But a resume can cancel an end
        // for memory only once: otherwise a client that keeps moving could hold unlimited memory.
        let yields_to_resume =
            reason == EndReason::Expired || !(is_caused_by_client(reason) || session.was_end_cancelled);
        let attached =
            (self.state.is_shared() && yields_to_resume).then_some(session.ownership.attach_offset);
        self.propose_end(now, key, reason, attached);
    }

    pub(super) fn end_all_sessions(&mut self, now: Time) {
        if !self.is_live {
            return;
        }
        for key in self.sessions.keys().collect::<Vec<_>>() {
            self.end_session(now, key, EndReason::Stopped, None);
        }
    }

    /// Proposes an `Ended` record. If `attach_offset` is set, the record takes effect only if that is still the
    /// session's latest attachment.
    fn propose_end(&mut self, now: Time, key: SessionKey, reason: EndReason, attached: Option<Offset>) {
        let connection_id = self.sessions[key].identity.connection_id.clone();
        let disconnected = self.disconnected_event_number(key);
        let body =
            Body::Ended { connection_id, reason, disconnected_number: disconnected, attach_offset: attached };
        self.propose(now, body, None, Purpose::End(key));
    }

    /// Proposes the `Ended` records that an earlier boot decided on but did not get into the log.
    pub(super) fn propose_restored_ends(&mut self, now: Time) {
        let end_reason = |session: &Session| match session.phase {
            Phase::Ending(reason) => Some(reason),
            Phase::Live | Phase::Finishing(_) => None,
        };
        let ends = self.sessions.iter().filter_map(|(key, session)| Some((key, end_reason(session)?)));
        for (key, reason) in ends.collect::<Vec<_>>() {
            self.propose_end(now, key, reason, None);
        }
    }

    pub(super) fn on_append_failed(&mut self, now: Time, append: AppendId, certainty: FailureCertainty) {
        let is_resolved = match append {
            AppendId::Batch { session, number } => self.on_batch_failed(now, session, number, certainty),
            AppendId::Proposal(counter) => self.on_proposal_failed(now, counter, certainty),
            AppendId::AckFloors(counter) => {
                self.on_ack_floors_failed(now, counter);
                true
            }
        };
        if !is_resolved {
            self.timers.set(now.plus_ms(APPEND_RETRY_MS), Timer::Retry(append));
        }
    }

    /// Fails a batch if it is definitely not in the log. Returns false if the append must be retried.
    fn on_batch_failed(
        &mut self,
        now: Time,
        key: SessionKey,
        number: u64,
        certainty: FailureCertainty,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(key) else { return true };
        if session.requests.batch_number() != number {
            return true;
        }
        if !session.requests.record_failure(certainty) {
            return false;
        }
        if session.requests.unresolved_records().any(|record| record.sequence_ack.is_some()) {
            session.outbox.lock().on_ack_floor_lost();
        }
        session.expect_retries(now);
        let failed: Vec<_> = session.requests.unresolved_records().map(|record| record.key).collect();
        for key in failed {
            session.requests.set_outcome(&key.append, AppendOutcome::Failed);
            self.proposer.resolve(key.append.counter);
        }
        if session.identity.subprotocol.encoding() == Encoding::Raw {
            // Later messages must not be delivered without the failed one.
            self.close_for_refusal(key, CloseRequest::Now(Close::NOT_STORED));
        }
        self.respond_to_resolved(now, key);
        true
    }

    /// Fails a proposal if it is definitely not in the log and may be given up. Returns false if the append
    /// must be retried.
    fn on_proposal_failed(&mut self, now: Time, counter: u64, certainty: FailureCertainty) -> bool {
        let Some(proposal) = self.proposals.get_mut(&counter) else { return true };
        proposal.is_in_doubt |= certainty == FailureCertainty::Indefinite;
        let proposal = &self.proposals[&counter];
        // Retry until stored: background records, and the end or attachment that a session waits for.
        let must_retry = match &proposal.purpose {
            Purpose::End(key) => self.sessions.contains_key(*key),
            Purpose::Attach(connection_id) => self.locally_held_session(connection_id).is_some(),
            Purpose::Background => true,
            Purpose::Open { .. } | Purpose::Command { .. } => false,
        };
        if proposal.is_in_doubt || must_retry {
            return false;
        }
        self.proposer.resolve(counter);
        match self.proposals.remove(&counter) {
            Some(Proposal { purpose: Purpose::Open { open_id, .. }, .. }) => {
                self.refuse_open(open_id, OpenError::Unavailable);
            }
            Some(Proposal { purpose: Purpose::Attach(connection_id), .. }) => {
                self.on_attachment_resolved(now, &connection_id, Err(OpenError::Unavailable));
                self.process_ownership_changes(now);
            }
            Some(Proposal { purpose: Purpose::Command { command, .. }, record, .. }) => {
                self.on_command_resolved(command, record.key.request, Err(CommandError::Unavailable));
            }
            Some(Proposal { purpose: Purpose::End(_) | Purpose::Background, .. }) | None => {}
        }
        true
    }

    pub(super) fn fire_timers(&mut self, now: Time) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Expire(key) => self.expire(now, key),
                Timer::Retry(append) => self.retry(append),
                Timer::AckFloors => self.on_ack_floor_timer(now),
                Timer::ResetBudget => self.reset_budget(now),
                Timer::UsageScan => self.continue_usage_scan(now),
                Timer::EvictionPause => self.end_eviction_pause(),
                Timer::RateLimit(key) => self.on_rate_timer(now, key),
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
                    session.requests.unresolved_records().cloned().collect()
                }
                _ => return,
            },
            AppendId::Proposal(counter) => self
                .proposals
                .get(&counter)
                .map(|proposal| Arc::clone(&proposal.record))
                .into_iter()
                .collect(),
            AppendId::AckFloors(_) => return,
        };
        if !records.is_empty() {
            self.outputs.push_back(Output::Append { append, records });
        }
    }
}

/// Returns true if the client itself caused the session's end.
fn is_caused_by_client(reason: EndReason) -> bool {
    matches!(reason, EndReason::ClientClosed | EndReason::ProtocolViolation)
}

impl From<OpenRequest> for Input {
    fn from(request: OpenRequest) -> Self {
        Self::Open(Box::new(request))
    }
}
