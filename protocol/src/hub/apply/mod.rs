//! Applies log records to a shard. Live delivery, replay and takeover all use this fold (R11).
//!
//! Applying reads no clock, enforces no limit and refuses nothing (R4, R5). Sessions that exceed a limit are
//! only noted for later. Time is log time, which [`HubState`](super::state::HubState) tracks.

use std::sync::Arc;
use std::task::Waker;

use super::bulk::BulkApply;
use super::messages::{published_message, reply_message, sent_message};
use super::scheduler::DELIVERY_STEPS;
use super::state::{IgnoreReason, Verdict};
use super::webhooks::reason_text;
use super::{Output, SessionEnded, SessionKey, Shard};
use crate::log::{
    Body, BootId, EndReason, EventId, HandlerReply, HandlerState, Key, MessageRef, Offset, Opened, Ownership,
    Published, Record, Sent, Time, chunk_of,
};
use crate::session::{CloseRequest, Session, SharedMessage, SharedOutbox};
use crate::wire::{Close, Downstream};

/// The number of outboxes that a fan-out prefetches into the CPU cache at a time.
const PREFETCH_OUTBOXES: usize = 32;

impl Shard {
    /// Applies a record and answers any request waiting for it. `recipients` holds the sessions that the record
    /// selects, determined before it changes any of them.
    pub(super) fn apply(
        &mut self,
        now: Time,
        offset: Offset,
        record: &Arc<Record>,
        mut recipients: Vec<SessionKey>,
    ) {
        if self.state.is_validated(offset) {
            return;
        }
        self.coverage.take_if(|coverage| coverage.ends_before(offset));
        let previous_offset = self.state.applied();
        let ended_boot = self.state.boot_ended_by(record);
        let mut verdict = self.state.validate(offset, record);
        self.proposer.advance_time(self.state.time());
        let session = self.session_of(record);
        if verdict == Verdict::TakesEffect && self.is_duplicate_ack_id(offset, record, session) {
            verdict = Verdict::Ignored(IgnoreReason::DuplicateAckId);
        }
        if verdict == Verdict::TakesEffect && !self.condition_holds(&record.body, session) {
            verdict = Verdict::Ignored(IgnoreReason::ConditionFailed);
        }
        if verdict == Verdict::TakesEffect {
            if let Some(key) = session {
                self.detach_if_superseded(record, key);
            }
            // Skip sessions whose checkpoint already includes this record.
            recipients.retain(|key| !self.is_covered(*key, offset));
            if let Some(effect) = BulkApply::start(record, previous_offset, &mut recipients) {
                self.scheduler.bulk = Some(Box::new(effect));
                return;
            }
            let _observer = self.observe_fold(record, session, &recipients);
            self.apply_body(offset, record, session, &recipients);
        }
        if self.is_live && self.state.is_shared() && verdict == Verdict::TakesEffect {
            self.handoff.concurrent_boots.insert(record.key.append.boot);
        }
        if matches!(record.body, Body::NodeStarted(_)) && self.proposer.is_own_first_key(&record.key.append) {
            self.on_own_start_record(verdict == Verdict::TakesEffect);
        }
        if let Some(notify_disconnected) = notify_disconnected_flag(&record.body)
            && verdict == Verdict::TakesEffect
        {
            self.on_membership_changed(offset, ended_boot, notify_disconnected);
        }
        // A fenced boot must not answer its pending requests. The session's next owner does.
        if self.proposer.is_own_key(&record.key.append) && verdict != Verdict::Ignored(IgnoreReason::GoneBoot)
        {
            self.resolve_record(now, record, session, verdict);
        }
        if self.state.is_shared() {
            self.process_ownership_changes(now);
        }
    }

    /// Answers the request waiting for a bulk record, after the record's last batch has been applied.
    pub(super) fn finish_bulk(&mut self, now: Time, record: &Record) {
        if self.proposer.is_own_key(&record.key.append) {
            self.resolve_record(now, record, self.session_of(record), Verdict::TakesEffect);
        }
    }

    /// Returns true if the record's session has already executed this ack id.
    ///
    /// Returns false if the session's checkpoint includes the record, because the id in its window then comes
    /// from this same record. The log never holds two executions, since the first is resolved or remembered
    /// before another is appended (R7).
    fn is_duplicate_ack_id(&self, offset: Offset, record: &Record, session: Option<SessionKey>) -> bool {
        let (Some(ack), Some(key)) = (record.key.ack, session) else { return false };
        !self.is_covered(key, offset) && self.sessions[key].ack_window.contains(ack.ack_id)
    }

    /// Returns true if the record's precondition on its session holds. The result matters only in the shard
    /// that has the session.
    fn condition_holds(&self, body: &Body, session: Option<SessionKey>) -> bool {
        match body {
            Body::Attached { subprotocol, .. } => {
                session.is_some_and(|key| self.can_attach(key, *subprotocol))
            }
            Body::Ended { attach_offset: Some(attached), .. } => {
                session.is_some_and(|key| self.sessions[key].ownership.attach_offset == *attached)
            }
            _ => true,
        }
    }

    /// Returns true if the session was restored from a checkpoint that already includes `offset`.
    pub(super) fn is_covered(&self, key: SessionKey, offset: Offset) -> bool {
        self.coverage.as_ref().is_some_and(|coverage| coverage.contains(self.sessions[key].chunk, offset))
    }

    pub(super) fn session_of(&self, record: &Record) -> Option<SessionKey> {
        self.by_connection_id.get(record.body.connection_id()?).copied()
    }

    fn apply_body(
        &mut self,
        offset: Offset,
        record: &Record,
        publisher: Option<SessionKey>,
        recipients: &[SessionKey],
    ) {
        let session = publisher.filter(|key| !self.is_covered(*key, offset));
        match &record.body {
            Body::Booted { notify_disconnected, ends_all_sessions: ends_all } => {
                self.apply_booted(offset, record, *notify_disconnected, *ends_all);
            }
            // See `on_own_start_record` and `on_membership_changed`.
            Body::NodeStarted(_) | Body::NodeGone(_) | Body::Heartbeat(_) => {}
            Body::Attached { .. } => {
                if let Some(key) = session {
                    self.apply_attached(offset, record.key.append.boot, key);
                }
            }
            Body::Released { releases } => self.apply_released(offset, record.key.append.boot, releases),
            Body::Opened(opened) => self.apply_opened(offset, record, opened),
            Body::Acked { ack_floors } => self.apply_acked(offset, ack_floors),
            Body::Joined { groups, .. } => {
                if let Some(key) = session {
                    groups.iter().for_each(|group| self.add_member(key, group));
                }
            }
            Body::Left { groups, .. } => {
                if let Some(key) = session {
                    groups.iter().for_each(|group| self.remove_member(key, group));
                }
            }
            Body::Published(published) => self.fan_out(offset, record.time, published, publisher),
            Body::Granted { permission, group, .. } => {
                if let Some(key) = session {
                    self.sessions[key].permissions.grant(*permission, group);
                }
            }
            Body::Revoked { permission, group, .. } => {
                if let Some(key) = session {
                    self.sessions[key].permissions.revoke(*permission, group);
                }
            }
            Body::Ended { reason, disconnected_number: disconnected, .. } => {
                if let Some(key) = session {
                    if let Some(event_number) = disconnected {
                        self.queue_notification(key, *event_number, reason_text(*reason).to_owned());
                    }
                    if self.is_notifier_of(key) {
                        self.report_end(key, Some(*reason));
                    }
                    self.remove_session(key);
                }
            }
            Body::Handled { reply, state, .. } => {
                if let Some(key) = session {
                    self.apply_handled(key, MessageRef { offset, part: 0 }, reply.as_ref(), state.as_ref());
                }
            }
            Body::Notified { connection_ids } => self.apply_notified(offset, connection_ids),
            Body::Refused(_) => {}
            Body::Sent(sent) => self.apply_sent(offset, record.time, sent, recipients),
            // Applied in batches: see `BulkApply`.
            Body::Added { .. } | Body::Removed { .. } | Body::Closed { .. } => {}
        }
        // There is no session here for `Ended`, which removed it, or for `Opened`, which only just created
        // it.
        if let Some(session) = session.and_then(|key| self.sessions.get_mut(key)) {
            if let Some(ack) = record.key.ack {
                session.ack_window.insert(ack.ack_id, ack.fingerprint);
                if !self.pending_attachments.contains_key(&session.identity.connection_id) {
                    self.wakers.extend(ack_for_previous_owner(session, self.proposer.boot(), &record.key));
                }
            }
            if let Some(id) = record.sequence_ack {
                session.outbox.lock().acknowledge(id);
            }
            if record.key.ack.is_some() || matches!(record.body, Body::Published(_)) {
                session.last_active_at = record.time;
            }
            session.charge_state();
        }
    }

    /// Applies the start of a single gateway. It takes over the reliable sessions of earlier boots,
    /// restarting their retention, and ends the others. With `ends_all_sessions`, set after restoring a backup, it
    /// ends them all.
    fn apply_booted(&mut self, offset: Offset, record: &Record, notify_disconnected: bool, ends_all: bool) {
        let boot = record.key.append.boot;
        let was_live = self.is_live;
        self.is_live = boot == self.proposer.boot();
        self.state.remove_earlier_boots(boot);
        let keys: Vec<SessionKey> = self.sessions.keys().collect();
        for key in keys {
            if self.is_covered(key, offset) {
                continue;
            }
            if self.sessions[key].identity.subprotocol.is_reliable() && !ends_all {
                self.take_over(key, Ownership::new(boot, offset));
            } else {
                self.end_with_gateway(key, notify_disconnected, self.is_live);
            }
        }
        if self.is_live && !was_live {
            self.adopt_orphaned_notifications();
        }
    }

    /// Gives a session whose holder is gone to a new holder. The session has no socket until its client
    /// resumes.
    fn take_over(&mut self, key: SessionKey, ownership: Ownership) {
        self.update_ownership(key, |current| *current = ownership);
        self.sessions[key].events.on_new_boot();
        self.detach_orphan(key, true);
        self.start_retention(key, self.state.time());
    }

    fn apply_opened(&mut self, offset: Offset, record: &Record, opened: &Opened) {
        // If the checkpoint includes this record, the session either exists or has already ended.
        let is_covered = self
            .coverage
            .as_ref()
            .is_some_and(|coverage| coverage.contains(chunk_of(&opened.identity.connection_id), offset));
        if !self.id.owns(&opened.identity.connection_id)
            || self.by_connection_id.contains_key(&opened.identity.connection_id)
            || is_covered
        {
            return;
        }
        let (outbox_limits, request_limits) = (self.settings.outbox, self.settings.requests);
        let ownership = Ownership::new(record.key.append.boot, offset);
        let key =
            self.insert_session(Session::new(opened, ownership, outbox_limits, request_limits, &self.budget));
        self.sessions[key].last_active_at = record.time;
        self.start_retention(key, self.state.time());
    }

    fn apply_sent(&mut self, offset: Offset, time: Time, sent: &Sent, receivers: &[SessionKey]) {
        if receivers.is_empty() {
            return;
        }
        let message = sent_message(MessageRef { offset, part: 0 }, time, sent, &self.budget);
        receivers.iter().for_each(|key| self.deliver_to(*key, &message));
    }

    fn deliver_to(&mut self, key: SessionKey, message: &Arc<SharedMessage>) {
        self.scheduler.steps_used += DELIVERY_STEPS;
        let mut socket_count = 0;
        let (waker, is_now_over_limits) = deliver(&self.sessions[key].outbox, message, &mut socket_count);
        self.stats.outgoing.add(socket_count, socket_count * message.content_bytes());
        self.wakers.extend(waker);
        self.overflowed.extend(is_now_over_limits.then_some(key));
    }

    fn fan_out(&mut self, offset: Offset, time: Time, published: &Published, publisher: Option<SessionKey>) {
        let excluded = publisher.filter(|_| published.no_echo);
        for (group, part) in published.groups.iter().zip(0..) {
            let Some(members) = self.groups.get(group) else { continue };
            let message_ref = MessageRef { offset, part };
            let message = published_message(message_ref, group, time, published, &self.budget);
            self.scheduler.steps_used += DELIVERY_STEPS * members.len();
            let mut socket_count = 0;
            for (index, (&key, outbox)) in members.iter().enumerate() {
                if index % PREFETCH_OUTBOXES == 0 {
                    prefetch(members[index..].values());
                }
                if excluded == Some(key) || self.is_covered(key, offset) {
                    continue;
                }
                let (waker, is_now_over_limits) = deliver(outbox, &message, &mut socket_count);
                self.wakers.extend(waker);
                self.overflowed.extend(is_now_over_limits.then_some(key));
            }
            self.stats.outgoing.add(socket_count, socket_count * message.content_bytes());
        }
    }

    /// Applies a handler's response. The reply is delivered like any other message, so the ack follows it and
    /// a disconnected client receives it after resuming.
    fn apply_handled(
        &mut self,
        key: SessionKey,
        message_ref: MessageRef,
        reply: Option<&HandlerReply>,
        state: Option<&HandlerState>,
    ) {
        if let Some(state) = state {
            self.sessions[key].events.state = Some(state.clone());
        }
        if let Some(reply) = reply {
            self.deliver_to(key, &reply_message(message_ref, reply, &self.budget));
        }
    }

    /// Removes a session that the application has closed. The client first receives its queued messages and
    /// the reason.
    pub(super) fn close_session(&mut self, key: SessionKey, reason: &str, notify_disconnected: bool) {
        let reason = if reason.is_empty() { String::new() } else { format!(" Reason: {reason}") };
        let message = format!("Application server closed the connection.{reason}");
        let mut outbox = self.sessions[key].outbox.lock();
        self.wakers.extend(outbox.reply(Downstream::Disconnected { message: message.clone() }));
        self.wakers.extend(outbox.close(CloseRequest::AfterFlush(Close::NORMAL)));
        drop(outbox);
        if notify_disconnected {
            let event_number = EventId::last_number(self.sessions[key].events.boot_count);
            self.queue_notification(key, event_number, message);
        }
        if self.is_notifier_of(key) {
            self.report_end(key, Some(EndReason::ClosedByApplication));
        }
        self.remove_session(key);
    }

    pub(super) fn report_end(&mut self, key: SessionKey, reason: Option<EndReason>) {
        let session = &self.sessions[key];
        let (connection_id, user_id) =
            (session.identity.connection_id.clone(), session.identity.user_id.clone());
        let ended_boot = SessionEnded { connection_id, user_id, reason };
        self.outputs.push_back(Output::Ended(Box::new(ended_boot)));
    }
}

/// Returns the `takes_disconnected` flag of a `NodeStarted` or `NodeGone` record, and `None` for other
/// records. The flag says whether the application is notified of the sessions that the record ends.
fn notify_disconnected_flag(body: &Body) -> Option<bool> {
    match body {
        Body::NodeStarted(started) => Some(started.notify_disconnected),
        Body::NodeGone(gone) => Some(gone.notify_disconnected),
        _ => None,
    }
}

/// Acknowledges a request that the session's previous owner appended, if this boot now holds the session
/// (R6). Returns a writer to wake.
fn ack_for_previous_owner(session: &Session, own_boot: BootId, key: &Key) -> Option<Waker> {
    let ack = key.ack.filter(|_| key.append.boot != own_boot && session.ownership.is_held_by(own_boot))?;
    session.outbox.lock().reply(Downstream::Ack { ack_id: ack.ack_id, error: None })
}

/// Prefetches the next outboxes by reading one byte of each. The CPU overlaps these cache misses, whereas
/// taking the locks would incur them one at a time.
fn prefetch<'a>(outboxes: impl Iterator<Item = &'a SharedOutbox>) {
    std::hint::black_box(outboxes.take(PREFETCH_OUTBOXES).filter(|outbox| outbox.is_locked()).count());
}

/// Delivers a message to a session; returns a writer to wake, and whether the session went over its limits. Adds one to
/// `socket_count` if the session has a socket here.
fn deliver(
    outbox: &SharedOutbox,
    message: &Arc<SharedMessage>,
    socket_count: &mut usize,
) -> (Option<Waker>, bool) {
    let mut outbox = outbox.lock();
    *socket_count += usize::from(outbox.is_attached());
    let was_over_limits = outbox.is_over_limits();
    let waker = outbox.deliver(message);
    (waker, outbox.is_over_limits() && !was_over_limits)
}
