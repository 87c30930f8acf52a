//! Applies log records to a shard. Live delivery, replay and takeover all use this fold (R11).
//!
//! Applying reads no clock, enforces no limit and refuses nothing (R4, R5). Sessions that exceed a limit are
//! only noted for later. Time is log time, which [`HubState`](super::state::HubState) tracks.

use std::sync::Arc;
use std::task::Waker;

use super::effect::Effect;
use super::folding::DELIVERY_STEPS;
use super::handling::reason_text;
use super::messages::{message_for, message_replied, message_sent};
use super::state::{PassedOver, Verdict};
use super::{Output, SessionEnded, SessionKey, Shard};
use crate::log::{
    Body, BootId, EndReason, EventId, HandlerReply, HandlerState, Hold, Key, MessageRef, Offset, Opened,
    Published, Record, Sent, Time, chunk_of,
};
use crate::session::{Closing, Session, SharedMessage, SharedOutbox};
use crate::wire::{Close, Downstream};

/// The number of outboxes that a fan-out prefetches into the CPU cache at a time.
const PRELOADED_OUTBOXES: usize = 32;

impl Shard {
    /// Applies a record and answers any request waiting for it. `chosen` holds the sessions that the record
    /// selects, determined before it changes any of them.
    pub(super) fn apply(
        &mut self,
        now: Time,
        offset: Offset,
        record: &Arc<Record>,
        mut chosen: Vec<SessionKey>,
    ) {
        if self.state.has_judged(offset) {
            return;
        }
        self.covered.take_if(|covered| covered.is_behind(offset));
        let before = self.state.applied();
        let ended = self.state.ended_by(record);
        let mut verdict = self.state.judge(offset, record);
        self.proposer.observe(self.state.time());
        let session = self.session_of(record);
        if verdict == Verdict::TakesEffect && self.knows_ack_id(offset, record, session) {
            verdict = Verdict::PassedOver(PassedOver::KnownAckId);
        }
        if verdict == Verdict::TakesEffect && !self.condition_holds(&record.body, session) {
            verdict = Verdict::PassedOver(PassedOver::Condition);
        }
        if verdict == Verdict::TakesEffect {
            if let Some(key) = session {
                self.cut_if_overtaken(record, key);
            }
            // Skip sessions whose checkpoint already includes this record.
            chosen.retain(|key| !self.is_covered(*key, offset));
            if let Some(effect) = Effect::of(record, before, &mut chosen) {
                self.folding.effect = Some(Box::new(effect));
                return;
            }
            let _observer = self.observe_fold(record, session, &chosen);
            self.take_effect(offset, record, session, &chosen);
        }
        if self.is_live && self.state.is_shared() && verdict == Verdict::TakesEffect {
            self.moving.contemporaries.insert(record.key.boot.boot);
        }
        if matches!(record.body, Body::NodeStarted(_)) && self.proposer.made_first(&record.key.boot) {
            self.begun(verdict == Verdict::TakesEffect);
        }
        if let Some(takes_disconnected) = takes_disconnected(&record.body)
            && verdict == Verdict::TakesEffect
        {
            self.nodes_changed(offset, ended, takes_disconnected);
        }
        // A fenced boot must not answer its pending requests. The session's next owner does.
        if self.proposer.made(&record.key.boot) && verdict != Verdict::PassedOver(PassedOver::GoneBoot) {
            self.settle(now, record, session, verdict);
        }
        if self.state.is_shared() {
            self.follow_holds(now);
        }
    }

    /// Answers the request waiting for a bulk record, after the record's last batch has been applied.
    pub(super) fn finish(&mut self, now: Time, record: &Record) {
        if self.proposer.made(&record.key.boot) {
            self.settle(now, record, self.session_of(record), Verdict::TakesEffect);
        }
    }

    /// Returns true if the record's session has already executed this ack id.
    ///
    /// Returns false if the session's checkpoint includes the record, because the id in its window then comes
    /// from this same record. The log never holds two executions, since the first is resolved or remembered
    /// before another is appended (R7).
    fn knows_ack_id(&self, offset: Offset, record: &Record, session: Option<SessionKey>) -> bool {
        let (Some(ack), Some(key)) = (record.key.ack, session) else { return false };
        !self.is_covered(key, offset) && self.sessions[key].window.contains(ack.ack_id)
    }

    /// Returns true if the record's precondition on its session holds. The result matters only in the shard
    /// that has the session.
    fn condition_holds(&self, body: &Body, session: Option<SessionKey>) -> bool {
        match body {
            Body::Attached { subprotocol, .. } => {
                session.is_some_and(|key| self.can_be_attached(key, *subprotocol))
            }
            Body::Ended { attached: Some(attached), .. } => {
                session.is_some_and(|key| self.sessions[key].hold.attached == *attached)
            }
            _ => true,
        }
    }

    /// Returns true if the session was restored from a checkpoint that already includes `offset`.
    pub(super) fn is_covered(&self, key: SessionKey, offset: Offset) -> bool {
        self.covered.as_ref().is_some_and(|covered| covered.has(self.sessions[key].chunk, offset))
    }

    pub(super) fn session_of(&self, record: &Record) -> Option<SessionKey> {
        self.by_connection_id.get(record.body.connection_id()?).copied()
    }

    fn take_effect(
        &mut self,
        offset: Offset,
        record: &Record,
        publisher: Option<SessionKey>,
        chosen: &[SessionKey],
    ) {
        let session = publisher.filter(|key| !self.is_covered(*key, offset));
        match &record.body {
            Body::Booted { takes_disconnected, ends_all } => {
                self.apply_booted(offset, record, *takes_disconnected, *ends_all);
            }
            // See `begun` and `nodes_changed`.
            Body::NodeStarted(_) | Body::NodeGone(_) | Body::Beat(_) => {}
            Body::Attached { .. } => {
                if let Some(key) = session {
                    self.apply_attached(offset, record.key.boot.boot, key);
                }
            }
            Body::Released { releases } => self.apply_released(offset, record.key.boot.boot, releases),
            Body::Opened(opened) => self.apply_opened(offset, record, opened),
            Body::Acked { marks } => self.apply_acked(offset, marks),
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
            Body::Ended { reason, disconnected, .. } => {
                if let Some(key) = session {
                    if let Some(number) = disconnected {
                        self.keep_untold(key, *number, reason_text(*reason).to_owned());
                    }
                    if self.tells_of(key) {
                        self.tell_end(key, Some(*reason));
                    }
                    self.remove(key);
                }
            }
            Body::Handled { reply, state, .. } => {
                if let Some(key) = session {
                    self.apply_handled(key, MessageRef { offset, part: 0 }, reply.as_ref(), state.as_ref());
                }
            }
            Body::Told { connection_ids } => self.forget_told(offset, connection_ids),
            Body::Refused(_) => {}
            Body::Sent(sent) => self.send(offset, record.time, sent, chosen),
            // Applied in batches: see `Effect`.
            Body::Added { .. } | Body::Removed { .. } | Body::Closed { .. } => {}
        }
        // There is no session here for `Ended`, which removed it, or for `Opened`, which only just created
        // it.
        if let Some(session) = session.and_then(|key| self.sessions.get_mut(key)) {
            if let Some(ack) = record.key.ack {
                session.window.insert(ack.ack_id, ack.fingerprint);
                if !self.attaching.contains_key(&session.identity.connection_id) {
                    self.woken.extend(ack_from_elsewhere(session, self.proposer.boot(), &record.key));
                }
            }
            if let Some(id) = record.sequence_ack {
                session.outbox.lock().acknowledge(id);
            }
            if record.key.ack.is_some() || matches!(record.body, Body::Published(_)) {
                session.active_at = record.time;
            }
            session.charge_state();
        }
    }

    /// Applies the start of a single gateway. It takes over the reliable sessions of earlier boots,
    /// restarting their retention, and ends the others. With `ends_all`, set after restoring a backup, it
    /// ends them all.
    fn apply_booted(&mut self, offset: Offset, record: &Record, takes_disconnected: bool, ends_all: bool) {
        let boot = record.key.boot.boot;
        let was_live = self.is_live;
        self.is_live = boot == self.proposer.boot();
        self.state.forget_boots_before(boot);
        let keys: Vec<SessionKey> = self.sessions.keys().collect();
        for key in keys {
            if self.is_covered(key, offset) {
                continue;
            }
            if self.sessions[key].identity.subprotocol.is_reliable() && !ends_all {
                self.take_over(key, Hold::new(boot, offset));
            } else {
                self.end_with_gateway(key, takes_disconnected, self.is_live);
            }
        }
        if self.is_live && !was_live {
            self.tell_left_behind();
        }
    }

    /// Gives a session whose holder is gone to a new holder. The session has no socket until its client
    /// resumes.
    fn take_over(&mut self, key: SessionKey, hold: Hold) {
        self.change_hold(key, |old| *old = hold);
        self.sessions[key].events.live_on();
        self.lose_socket(key, true);
        self.wait_for_client(key, self.state.time());
    }

    fn apply_opened(&mut self, offset: Offset, record: &Record, opened: &Opened) {
        // If the checkpoint includes this record, the session either exists or has already ended.
        let is_covered = self
            .covered
            .as_ref()
            .is_some_and(|covered| covered.has(chunk_of(&opened.identity.connection_id), offset));
        if !self.id.owns(&opened.identity.connection_id)
            || self.by_connection_id.contains_key(&opened.identity.connection_id)
            || is_covered
        {
            return;
        }
        let (outbox, requests) = (self.settings.outbox, self.settings.requests);
        let hold = Hold::new(record.key.boot.boot, offset);
        let key = self.insert(Session::new(opened, hold, outbox, requests, &self.budget));
        self.sessions[key].active_at = record.time;
        self.wait_for_client(key, self.state.time());
    }

    fn send(&mut self, offset: Offset, time: Time, sent: &Sent, receivers: &[SessionKey]) {
        if receivers.is_empty() {
            return;
        }
        let message = message_sent(MessageRef { offset, part: 0 }, time, sent, &self.budget);
        receivers.iter().for_each(|key| self.deliver_to(*key, &message));
    }

    fn deliver_to(&mut self, key: SessionKey, message: &Arc<SharedMessage>) {
        self.folding.spent += DELIVERY_STEPS;
        let mut sockets = 0;
        let (woken, is_now_over_limits) = deliver(&self.sessions[key].outbox, message, &mut sockets);
        self.tally.outgoing.add(sockets, sockets * message.content_bytes());
        self.woken.extend(woken);
        self.overflowed.extend(is_now_over_limits.then_some(key));
    }

    fn fan_out(&mut self, offset: Offset, time: Time, published: &Published, publisher: Option<SessionKey>) {
        let left_out = publisher.filter(|_| published.no_echo);
        for (group, part) in published.groups.iter().zip(0..) {
            let Some(members) = self.groups.get(group) else { continue };
            let name = MessageRef { offset, part };
            let message = message_for(name, group, time, published, &self.budget);
            self.folding.spent += DELIVERY_STEPS * members.len();
            let mut sockets = 0;
            for (at, (&key, outbox)) in members.iter().enumerate() {
                if at % PRELOADED_OUTBOXES == 0 {
                    preload(members[at..].values());
                }
                if left_out == Some(key) || self.is_covered(key, offset) {
                    continue;
                }
                let (woken, is_now_over_limits) = deliver(outbox, &message, &mut sockets);
                self.woken.extend(woken);
                self.overflowed.extend(is_now_over_limits.then_some(key));
            }
            self.tally.outgoing.add(sockets, sockets * message.content_bytes());
        }
    }

    /// Applies a handler's response. The reply is delivered like any other message, so the ack follows it and
    /// a disconnected client receives it after resuming.
    fn apply_handled(
        &mut self,
        key: SessionKey,
        name: MessageRef,
        reply: Option<&HandlerReply>,
        state: Option<&HandlerState>,
    ) {
        if let Some(state) = state {
            self.sessions[key].events.state = Some(state.clone());
        }
        if let Some(reply) = reply {
            self.deliver_to(key, &message_replied(name, reply, &self.budget));
        }
    }

    /// Removes a session that the application has closed. The client first receives its queued messages and
    /// the reason.
    pub(super) fn close(&mut self, key: SessionKey, reason: &str, takes_disconnected: bool) {
        let reason = if reason.is_empty() { String::new() } else { format!(" Reason: {reason}") };
        let message = format!("Application server closed the connection.{reason}");
        let mut outbox = self.sessions[key].outbox.lock();
        self.woken.extend(outbox.reply(Downstream::Disconnected { message: message.clone() }));
        self.woken.extend(outbox.close(Closing::AfterFlush(Close::NORMAL)));
        drop(outbox);
        if takes_disconnected {
            let number = EventId::last_number(self.sessions[key].events.boots);
            self.keep_untold(key, number, message);
        }
        if self.tells_of(key) {
            self.tell_end(key, Some(EndReason::ClosedByApplication));
        }
        self.remove(key);
    }

    pub(super) fn tell_end(&mut self, key: SessionKey, reason: Option<EndReason>) {
        let session = &self.sessions[key];
        let (connection_id, user_id) =
            (session.identity.connection_id.clone(), session.identity.user_id.clone());
        let ended = SessionEnded { connection_id, user_id, reason };
        self.outputs.push_back(Output::Ended(Box::new(ended)));
    }
}

/// Returns the `takes_disconnected` flag of a `NodeStarted` or `NodeGone` record, and `None` for other
/// records. The flag says whether the application is notified of the sessions that the record ends.
fn takes_disconnected(body: &Body) -> Option<bool> {
    match body {
        Body::NodeStarted(started) => Some(started.takes_disconnected),
        Body::NodeGone(gone) => Some(gone.takes_disconnected),
        _ => None,
    }
}

/// Acknowledges a request that the session's previous owner appended, if this boot now holds the session
/// (R6). Returns a writer to wake.
fn ack_from_elsewhere(session: &Session, here: BootId, key: &Key) -> Option<Waker> {
    let ack = key.ack.filter(|_| key.boot.boot != here && session.hold.is_held_by(here))?;
    session.outbox.lock().reply(Downstream::Ack { ack_id: ack.ack_id, error: None })
}

/// Prefetches the next outboxes by reading one byte of each. The CPU overlaps these cache misses, whereas
/// taking the locks would incur them one at a time.
fn preload<'a>(outboxes: impl Iterator<Item = &'a SharedOutbox>) {
    std::hint::black_box(outboxes.take(PRELOADED_OUTBOXES).filter(|outbox| outbox.is_locked()).count());
}

/// Delivers a message to a session; returns a writer to wake, and whether the session went over its limits. Adds one to
/// `sockets` if the session has a socket here.
fn deliver(
    outbox: &SharedOutbox,
    message: &Arc<SharedMessage>,
    sockets: &mut usize,
) -> (Option<Waker>, bool) {
    let mut outbox = outbox.lock();
    *sockets += usize::from(outbox.is_attached());
    let was_over_limits = outbox.is_over_limits();
    let woken = outbox.deliver(message);
    (woken, outbox.is_over_limits() && !was_over_limits)
}
