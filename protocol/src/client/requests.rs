//! The queue of pending requests, in send order, with their timeouts and retries.

use std::collections::{BTreeMap, BTreeSet};

use super::{Client, ClientSettings, ClientTime, Frame, Outcome, Output, SessionTerms};
use crate::wire::{self, AckError, AckId, ErrorName, GroupName, Metadata, Upstream};

/// A request's position in the queue. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueuePosition(u64);

/// The kinds of request that the queue treats differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestKind {
    Join(GroupName),
    /// A join that the client generated to restore a membership in a new session.
    Rejoin(GroupName),
    Leave(GroupName),
    /// An event. Its ack, and those of later requests, wait for the event handler.
    Event,
    /// A request that settles a message from a subscription, that is, reports the outcome of processing it.
    ///
    /// Unlike other new requests, it is sent even while failed requests wait for their retry, for two
    /// reasons:
    ///
    /// * The message's lease could run out during the wait.
    /// * The failed requests may be publishes that were refused because the subscription's backlog is full.
    ///   Their retries can't succeed until settlements have shrunk the backlog.
    Settlement,
    /// The renewal of a lease. Like a settlement, it does not wait for failed requests.
    Renewal,
    /// A publish, or a transaction that only publishes. The gateway keeps these in order.
    Publish,
    /// A transaction that names a sequence id, and so is valid only in the current session.
    SessionBound,
    Other,
}

impl RequestKind {
    pub(super) fn of(request: &Upstream) -> Self {
        match request {
            Upstream::JoinGroup { group, .. } => Self::Join(group.clone()),
            Upstream::LeaveGroup { group, .. } => Self::Leave(group.clone()),
            Upstream::Event { .. } => Self::Event,
            Upstream::Settle { settle, .. } if settle.outcome == wire::Outcome::Renew => {
                Self::Renewal
            }
            Upstream::Settle { .. } => Self::Settlement,
            Upstream::Transaction {
                sequence_id: Some(_),
                ..
            } => Self::SessionBound,
            Upstream::Transaction { settlements, .. } if !settlements.is_empty() => {
                Self::Settlement
            }
            _ if request.is_publish() => Self::Publish,
            _ => Self::Other,
        }
    }

    /// Returns true if such a request is sent even while earlier ones are held back.
    pub(super) fn may_overtake(&self) -> bool {
        matches!(self, Self::Settlement | Self::Renewal)
    }
}

/// The reason why a pending request is waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// It waits for the gateway's ack, or has not been sent yet. Its timer, if any, is the ack timeout.
    Ack,
    /// It has failed, and waits for the end of the pause before its retry.
    Retry,
}

/// A request with an ack id that has no outcome yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) ack_id: AckId,
    pub(super) frame: Frame,
    pub(super) kind: RequestKind,
    /// True if the session may have seen `ack_id` with another request.
    pub(super) has_chosen_id: bool,
    /// True if this is a publish, and a later one has taken effect. It is not sent in another session.
    pub(super) is_overtaken: bool,
    /// True once the request has been sent in the current session.
    pub(super) is_sent: bool,
    /// The time of the latest send. Meaningless unless `is_sent`.
    sent_at: ClientTime,
    wait_reason: WaitReason,
    /// The number of times that the request was sent in the current session, minus the acks received for it.
    /// While this is nonzero, the request may have been executed.
    unacked_copies: u32,
    /// The retries used so far, counted against `request_retries_max`.
    retries: u32,
    /// The pause that was computed for the latest retry, in milliseconds, or `None` if the request has not
    /// failed. The next pause is twice as long, up to `request_retry_ms`.
    retry_pause_ms: Option<u64>,
    /// The time at which the ack timeout or the retry pause ends (see `wait_reason`), or `None` if no timer
    /// is running.
    deadline: Option<ClientTime>,
    /// The time at which the time to live of a publish began, if each attempt tells its age.
    ages_from: Option<ClientTime>,
}

impl PendingRequest {
    pub(super) fn new(ack_id: AckId, frame: Frame, kind: RequestKind) -> Self {
        Self {
            ack_id,
            frame,
            kind,
            has_chosen_id: false,
            is_overtaken: false,
            is_sent: false,
            sent_at: ClientTime::default(),
            wait_reason: WaitReason::Ack,
            unacked_copies: 0,
            retries: 0,
            retry_pause_ms: None,
            deadline: None,
            ages_from: None,
        }
    }

    pub(super) fn mark_sent(&mut self, now: ClientTime) {
        self.is_sent = true;
        self.sent_at = now;
        self.unacked_copies = self.unacked_copies.saturating_add(1);
        self.wait_reason = WaitReason::Ack;
    }

    /// Returns true if the request may have been executed.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.unacked_copies > 0
    }

    /// Notes that none of the unanswered copies was executed, or will be.
    pub(super) fn mark_not_executed(&mut self) {
        self.unacked_copies = 0;
    }

    /// Consumes one retry. Returns false if none is left.
    fn try_consume_retry(&mut self, settings: &ClientSettings) -> bool {
        let has_retry = self.retries < settings.request_retries_max
            && (self.kind != RequestKind::Event || self.retries < settings.event_retries_max);
        if has_retry {
            self.retries += 1;
        }
        has_retry
    }

    /// Marks the request as waiting for a retry, and returns the pause before that retry, in milliseconds.
    /// The caller sets the timer.
    fn back_off(&mut self, settings: &ClientSettings) -> u64 {
        self.wait_reason = WaitReason::Retry;
        let pause_ms = match self.retry_pause_ms {
            Some(previous) => previous.saturating_mul(2),
            None => settings.first_retry_ms.unwrap_or(u64::MAX),
        };
        let pause_ms = pause_ms.min(settings.request_retry_ms);
        self.retry_pause_ms = Some(pause_ms);
        pause_ms
    }

    fn is_rejoin(&self) -> bool {
        matches!(self.kind, RequestKind::Rejoin(_))
    }

    /// Returns the outcome of a request that will not be sent again.
    fn give_up(self) -> Output {
        let outcome = if self.is_in_doubt() || self.is_overtaken {
            Outcome::Unknown
        } else {
            Outcome::NotExecuted
        };
        Output::Outcome {
            ack_id: self.ack_id,
            outcome,
        }
    }

    fn reset_for_new_session(&mut self) {
        self.is_sent = false;
        self.unacked_copies = 0;
        self.wait_reason = WaitReason::Ack;
        self.deadline = None;
    }
}

/// The pending requests in send order, indexed by ack id and by deadline.
#[derive(Debug, Default)]
pub(super) struct RequestQueue {
    next_position: u64,
    queue: BTreeMap<QueuePosition, PendingRequest>,
    by_ack_id: BTreeMap<AckId, QueuePosition>,
    deadlines: BTreeSet<(ClientTime, QueuePosition)>,
    /// The end of the pause that follows an ack with a temporary error. The failed requests are then
    /// resent in order, before any new one.
    retry_at: Option<ClientTime>,
    /// The total size of the pending requests' frames.
    bytes: usize,
}

impl RequestQueue {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the total size of the pending frames, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn find(&self, ack_id: AckId) -> Option<QueuePosition> {
        self.by_ack_id.get(&ack_id).copied()
    }

    /// Returns the pending requests, in queue order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (QueuePosition, &PendingRequest)> {
        self.queue
            .iter()
            .map(|(position, pending)| (*position, pending))
    }

    /// Notes that the publish at `position` has taken effect before those that are still ahead of it.
    fn mark_overtaken(&mut self, position: QueuePosition) {
        for (_, pending) in self.queue.range_mut(..position) {
            pending.is_overtaken |= pending.kind == RequestKind::Publish;
        }
    }

    /// Returns the groups that pending requests would join.
    pub(super) fn joining_groups(&self) -> impl Iterator<Item = &GroupName> {
        self.queue
            .values()
            .filter_map(|pending| match &pending.kind {
                RequestKind::Join(group) | RequestKind::Rejoin(group) => Some(group),
                _ => None,
            })
    }

    /// Finds the first request in the queue that has been sent and awaits its ack, and returns the time at
    /// which it was last sent. Returns `None` if there is no such request. Also returns `None` if it is an
    /// event, because its ack and all later ones wait for the event handler, so a delay is not the gateway's
    /// fault.
    pub(super) fn awaits_gateway_since(&self) -> Option<ClientTime> {
        let mut requests = self.queue.values();
        let first =
            requests.find(|pending| pending.is_sent && pending.wait_reason == WaitReason::Ack)?;
        (first.kind != RequestKind::Event).then_some(first.sent_at)
    }

    /// Appends a request to the queue.
    pub(super) fn push(&mut self, pending: PendingRequest) -> QueuePosition {
        let position = QueuePosition(self.next_position);
        self.next_position += 1;
        self.bytes += pending.frame.data.len();
        self.by_ack_id.insert(pending.ack_id, position);
        if let Some(deadline) = pending.deadline {
            self.deadlines.insert((deadline, position));
        }
        self.queue.insert(position, pending);
        position
    }

    pub(super) fn remove(&mut self, position: QueuePosition) -> Option<PendingRequest> {
        let pending = self.queue.remove(&position)?;
        self.bytes -= pending.frame.data.len();
        self.by_ack_id.remove(&pending.ack_id);
        if let Some(deadline) = pending.deadline {
            self.deadlines.remove(&(deadline, position));
        }
        Some(pending)
    }

    pub(super) fn get_mut(&mut self, position: QueuePosition) -> Option<&mut PendingRequest> {
        self.queue.get_mut(&position)
    }

    /// Finds the request with this ack id, provided it was sent in the current session.
    pub(super) fn find_sent(&self, ack_id: AckId) -> Option<QueuePosition> {
        let position = self.find(ack_id)?;
        self.queue.get(&position)?.is_sent.then_some(position)
    }

    /// Sets or clears a request's timer.
    pub(super) fn set_deadline(&mut self, position: QueuePosition, deadline: Option<ClientTime>) {
        let Some(pending) = self.queue.get_mut(&position) else {
            return;
        };
        if let Some(old_deadline) = pending.deadline.take() {
            self.deadlines.remove(&(old_deadline, position));
        }
        pending.deadline = deadline;
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, position));
        }
    }

    /// Returns the earliest timer deadline.
    pub(super) fn next_deadline(&self) -> Option<ClientTime> {
        self.deadlines
            .first()
            .map(|(deadline, _)| *deadline)
            .into_iter()
            .chain(self.retry_at)
            .min()
    }

    /// Returns true during the pause after a failure. New requests other than settlements must wait, or they
    /// would overtake the failed ones.
    pub(super) fn is_backing_off(&self) -> bool {
        self.retry_at.is_some()
    }

    /// Returns the requests whose timer has expired, earliest first.
    pub(super) fn expired(&self, now: ClientTime) -> Vec<QueuePosition> {
        let expired = self
            .deadlines
            .iter()
            .take_while(|(deadline, _)| *deadline <= now);
        expired.map(|(_, position)| *position).collect()
    }

    /// Returns all pending requests, in queue order.
    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        self.queue.keys().copied().collect()
    }

    /// Returns the requests not yet sent in the current session.
    pub(super) fn unsent(&self) -> Vec<QueuePosition> {
        self.queue
            .iter()
            .filter(|(_, pending)| !pending.is_sent)
            .map(|(position, _)| *position)
            .collect()
    }

    /// Cancels all timers after the socket is lost. They restart when the requests are resent.
    pub(super) fn stop_timers(&mut self) {
        self.deadlines.clear();
        self.retry_at = None;
        for pending in self.queue.values_mut() {
            pending.deadline = None;
        }
    }

    /// Removes and returns all requests, in queue order.
    pub(super) fn drain(&mut self) -> Vec<PendingRequest> {
        self.by_ack_id.clear();
        self.deadlines.clear();
        self.retry_at = None;
        self.bytes = 0;
        std::mem::take(&mut self.queue).into_values().collect()
    }
}

impl Client {
    /// Sends a request and starts its ack timeout, if one is configured.
    pub(super) fn send_pending(&mut self, now: ClientTime, position: QueuePosition) {
        let Some(pending) = self.requests.get_mut(position) else {
            return;
        };
        pending.mark_sent(now);
        let mut frame = pending.frame.clone();
        let age_seconds = pending
            .ages_from
            .map_or(0, |start| now.0.saturating_sub(start.0) / 1_000);
        if age_seconds > 0 {
            frame = self.with_age(&frame, age_seconds).unwrap_or(frame);
        }
        let deadline = self.settings.ack_timeout_ms.map(|ms| now.plus_ms(ms));
        self.requests.set_deadline(position, deadline);
        self.send(frame);
        self.expect_response(now);
    }

    /// Lets the time to live of a pending publish run from `now`, and not from its arrival at the gateway. If that time has
    /// passed, an attempt that the gateway takes for new is refused with `Expired`.
    pub fn start_time_to_live(&mut self, now: ClientTime, ack_id: AckId) {
        let position = self.requests.find(ack_id);
        if let Some(pending) = position.and_then(|position| self.requests.get_mut(position)) {
            pending.ages_from = Some(now);
        }
    }

    /// Returns `frame` with an age, unless it is no publish, or would then exceed the gateway's limit.
    fn with_age(&self, frame: &Frame, seconds: u64) -> Option<Frame> {
        let mut request = wire::decode_upstream(self.encoding(), frame.kind, &frame.data).ok()?;
        let Upstream::SendToGroup { age_seconds, .. } = &mut request else {
            return None;
        };
        *age_seconds = seconds.try_into().unwrap_or(u16::MAX);
        let aged = self.encode(&request);
        let limit = self
            .terms
            .as_ref()
            .and_then(|terms| terms.message_bytes_max);
        limit
            .is_none_or(|limit| aged.data.len() <= limit as usize)
            .then_some(aged)
    }

    /// Resends all pending requests after a resume, in their original order.
    pub(super) fn resend_requests(&mut self, now: ClientTime) {
        for position in self.requests.positions() {
            self.send_pending(now, position);
        }
    }

    pub(super) fn send_unsent_requests(&mut self, now: ClientTime) {
        for position in self.requests.unsent() {
            self.send_pending(now, position);
        }
    }

    /// Sends the queued requests in a new session. With the `auto_rejoin` setting, first sends a rejoin: a
    /// new join request for each group that the client was in.
    pub(super) fn rejoin(&mut self, now: ClientTime) {
        if self.settings.auto_rejoin && !self.groups.is_empty() {
            let (sent, unsent): (Vec<_>, Vec<_>) = self
                .requests
                .drain()
                .into_iter()
                .partition(|pending| pending.is_sent);
            for pending in sent {
                self.requests.push(pending);
            }
            for group in self.groups.clone() {
                let ack_id = self.allocate_ack_id();
                let join = Upstream::JoinGroup {
                    group: group.clone(),
                    ack_id: Some(ack_id),
                    rewind: None,
                    metadata: Metadata::default(),
                };
                let frame = self.encode(&join);
                self.requests.push(PendingRequest::new(
                    ack_id,
                    frame,
                    RequestKind::Rejoin(group),
                ));
            }
            for pending in unsent {
                self.requests.push(pending);
            }
        }
        if !self.settings.defer_queued {
            self.send_unsent_requests(now);
        }
    }

    /// Sends the requests that have waited for a new session. With `defer_queued`, call it after each
    /// [`Output::Connected`], and before any request that must not overtake them.
    pub fn send_queued(&mut self, now: ClientTime) {
        if self.can_send() {
            self.send_unsent_requests(now);
        }
    }

    /// Handles an ack: reports the request's outcome, or schedules a retry. Two errors are retried:
    ///
    /// * `InternalServerError`, while the request has retries left.
    /// * `TooManyRequests`, without limit, if `retry_too_many_requests` is set.
    ///
    /// The first such failure starts a pause for the whole queue. Requests that fail during that pause are
    /// retried at its end too.
    pub(super) fn on_ack(&mut self, now: ClientTime, ack_id: AckId, error: Option<AckError>) {
        let Some(position) = self.requests.find_sent(ack_id) else {
            return;
        };
        let Some(pending) = self.requests.get_mut(position) else {
            return;
        };
        pending.unacked_copies = pending.unacked_copies.saturating_sub(1);
        let has_unacked_copy = pending.is_in_doubt();
        let outcome = match error {
            None => Outcome::Done,
            Some(error) if error.name == ErrorName::Duplicate => Outcome::Duplicate,
            Some(error) => {
                let should_retry = match error.name {
                    ErrorName::InternalServerError => pending.try_consume_retry(&self.settings),
                    ErrorName::TooManyRequests => self.settings.retry_too_many_requests,
                    _ => false,
                };
                if should_retry {
                    let pause_ms = pending.back_off(&self.settings);
                    let retry_at = *self.requests.retry_at.get_or_insert(now.plus_ms(pause_ms));
                    self.requests.set_deadline(position, Some(retry_at));
                    return;
                }
                Outcome::Refused {
                    may_have_happened: has_unacked_copy || error.name == ErrorName::AlreadyUsed,
                    error,
                }
            }
        };
        self.complete_request(position, outcome);
    }

    /// Removes a request, updates the groups to rejoin, and reports the outcome. A rejoin is reported only if
    /// it failed.
    pub(super) fn complete_request(&mut self, position: QueuePosition, outcome: Outcome) {
        let Some(pending) = self.requests.remove(position) else {
            return;
        };
        let succeeded = matches!(outcome, Outcome::Done | Outcome::Duplicate);
        match pending.kind {
            RequestKind::Rejoin(group) => {
                if !succeeded {
                    self.groups.remove(&group);
                    let error = if let Outcome::Refused { error, .. } = outcome {
                        Some(error)
                    } else {
                        None
                    };
                    self.outputs
                        .push_back(Output::RejoinFailed { group, error });
                }
                return;
            }
            RequestKind::Join(group) if succeeded && self.settings.auto_rejoin => {
                self.groups.insert(group);
            }
            RequestKind::Publish if succeeded && self.settings.use_tombstones => {
                self.requests.mark_overtaken(position);
            }
            RequestKind::Leave(group) if succeeded => {
                self.groups.remove(&group);
            }
            _ => {}
        }
        self.outputs.push_back(Output::Outcome {
            ack_id: pending.ack_id,
            outcome,
        });
    }

    /// Resends the requests whose ack timeout or retry pause has ended. An ack timeout uses up a retry; if
    /// none is left, the request is completed as `Unknown` and not resent. When the pause after a failure
    /// ends, also sends the new requests that were held back during it.
    pub(super) fn fire_request_timers(&mut self, now: ClientTime) {
        for position in self.requests.expired(now) {
            let may_send =
                self.requests
                    .get_mut(position)
                    .is_some_and(|pending| match pending.wait_reason {
                        WaitReason::Retry => true,
                        WaitReason::Ack => pending.try_consume_retry(&self.settings),
                    });
            if may_send {
                self.send_pending(now, position);
            } else {
                self.complete_request(position, Outcome::Unknown);
            }
        }
        let ended_backoff = self.requests.retry_at.take_if(|retry_at| *retry_at <= now);
        if ended_backoff.is_some() && self.can_send() {
            self.send_unsent_requests(now);
        }
    }

    /// Decides which requests stay queued for the next session after the current one is lost:
    ///
    /// * The session's tombstone, if there is one, decides first.
    /// * If one of the client's frames has ended the session, a request that was sent and not executed fails.
    /// * A request that was definitely not executed stays, unless it is a publish that was overtaken. That would
    ///   reorder, so it is reported as `Unknown`.
    /// * A request that may have been executed is reported as `Unknown`, because the next session would not
    ///   recognize it as a duplicate. With `resend_to_new_session`, it stays if it has a retry left.
    /// * A transaction that names a sequence id never stays, because the id is valid only in the lost
    ///   session. It is reported as `Unknown` if it may have been executed, and otherwise as `NotExecuted`.
    /// * A rejoin is dropped without a report, because the next session makes its own.
    ///
    /// A group with a pending leave is removed from the groups to rejoin.
    pub(super) fn requeue_after_session_loss(&mut self) {
        self.apply_ending();
        for mut pending in self.requests.drain() {
            if let RequestKind::Leave(group) = &pending.kind {
                self.groups.remove(group);
            }
            if pending.is_rejoin() {
                continue;
            }
            let is_in_doubt = pending.is_in_doubt();
            let may_resend = self.settings.resend_to_new_session;
            if pending.kind != RequestKind::SessionBound
                && !pending.is_overtaken
                && (!is_in_doubt || (may_resend && pending.try_consume_retry(&self.settings)))
            {
                pending.reset_for_new_session();
                self.requests.push(pending);
            } else {
                self.outputs.push_back(pending.give_up());
            }
        }
        if self.session.is_some() {
            self.renumber_requests();
        }
    }

    /// Takes on the terms of a new session, and fails the queued requests that they rule out: all of another
    /// user, and those that are too large, which would end the session.
    pub(super) fn accept_terms(&mut self, terms: SessionTerms) {
        let is_other_user = self
            .terms
            .as_ref()
            .is_some_and(|last| last.user_id != terms.user_id);
        if is_other_user && self.settings.use_tombstones {
            self.outputs.push_back(Output::UserChanged);
            self.abandon_requests();
        }
        let limit = terms
            .message_bytes_max
            .map_or(usize::MAX, |bytes| bytes as usize);
        for position in self.requests.unsent() {
            let bytes = self.requests.queue[&position].frame.data.len();
            if bytes > limit {
                self.complete_request(position, Outcome::TooLarge { bytes, limit });
            }
        }
        self.terms = Some(terms);
    }

    /// Empties the queue. Reports each request other than a rejoin as `Unknown` if it
    /// may have been executed, and otherwise as `NotExecuted`.
    pub(super) fn abandon_requests(&mut self) {
        for pending in self.requests.drain() {
            if !pending.is_rejoin() {
                self.outputs.push_back(pending.give_up());
            }
        }
    }
}
