//! The `Session` type: its creation, its checkpoint, and the batching of its requests.

use std::sync::Arc;

use parking_lot::Mutex;

use super::requests::retry_order::{Attempt, RetryOrder};
use super::requests::rewind_refusal;
use super::requests::validation::{PendingGroups, RequestValidator, raw_refusal_close, refusal};
use super::streams::{StreamBatch, StreamStep};
use super::{
    AckWindow, AppendOutcome, AttachId, BatchWork, CallOutcome, EventCall, HubChecks, Invocations,
    Join, JoinLimits, Memberships, MemoryBudget, Outbox, OutboxLimits, Permissions, Principal,
    RateLimits, Receipts, ReconnectLoopDetector, Rejection, RequestLimits, RequestQueue,
    RetryGuard, SessionCharge, SessionEvents, SessionStreams, SharedMessage, SharedOutbox, Slot,
    Throttle, membership_bytes,
};
use crate::log::{
    AckKey, AckRecord, Body, DeliveryCounts, Disconnected, EndReason, EventSubject, Fingerprint,
    HandlerReply, HandlerState, MemberState, MessageRef, Offset, Opened, Ownership, Permission,
    ProducerEpoch, Proposer, Record, Rewind, SessionCheckpoint, SessionIdentity, SessionRecord,
    Time, TokenExpiry, WebhookRecord, chunk_of,
};
use crate::wire::{AckError, Close, Downstream, Encoding, GroupName, ReconnectionToken, Upstream};

/// All state that belongs to one connection id.
#[derive(Debug)]
pub struct Session {
    /// The session's connection id, user and subprotocol.
    pub identity: SessionIdentity,
    /// The offset of the session's `Opened` record. Ack floor updates identify the session by it.
    pub opened_offset: Offset,
    /// The session's holder (the gateway that it last connected to) and owner (the gateway that appends its
    /// requests).
    pub ownership: Ownership,
    /// The session's chunk. A checkpoint stores the sessions of a chunk together.
    pub chunk: u16,
    /// The session's permissions for groups and subscriptions.
    pub permissions: Permissions,
    /// The groups that the session is in.
    pub groups: Memberships,
    /// True if the session's watchers know it as away, according to its `Away` records.
    pub is_away: bool,
    /// The time from which the session counts as away. Set while it has no socket and is not `is_away`, if the
    /// hub has presence rules and this boot is responsible for the session (R5).
    pub away_at: Option<Time>,
    /// True while this boot has an `Away` record in flight for the session.
    pub is_reporting_away: bool,
    /// The ack ids of recently executed requests, for detecting duplicates.
    pub ack_window: AckWindow,
    /// The offsets at which the session's joins and publishes took effect in groups with history, and the
    /// outcomes of its rewinds. They are kept to answer duplicates. `None` until there is one.
    pub receipts: Option<Box<Receipts>>,
    /// Requests that are queued or being appended.
    pub requests: RequestQueue,
    /// Messages and replies queued for the client.
    pub outbox: SharedOutbox,
    /// The time for which the session survives without a socket, in seconds.
    pub retention_seconds: u32,
    /// The time at which the session ends unless its client resumes. Set while the session has no socket and
    /// this boot is responsible for ending it (R5).
    pub expires_at: Option<Time>,
    /// Set if the session must end when its access token expires.
    pub token_expiry: Option<TokenExpiry>,
    /// True if this gateway tried to end the session for a reason other than expiry, and the `Ended` record
    /// was ignored because the client had resumed on another gateway first. From then on, a resume can cancel
    /// only an end that is due to expiry. Otherwise a client that keeps moving between gateways could escape
    /// eviction and hold any amount of memory.
    pub was_end_cancelled: bool,
    /// True if a `subscribe` request on the current socket has made the session a worker. When that socket
    /// ends, the session must be removed from the workers of its subscriptions.
    pub has_workers: bool,
    /// The session's lifecycle phase.
    pub phase: Phase,
    /// The session's connection state, and the counters that number its events for event handlers.
    pub events: SessionEvents,
    /// The session's invocations. Created by the first one.
    pub invocations: Option<Box<Invocations>>,
    /// The session's state for its streams. Created by the first stream request.
    pub streams: Option<Box<SessionStreams>>,
    /// The token with which the current socket resumed the session, kept for a second `Connected` message.
    /// That message is sent if the session has an open stream from an earlier socket, or a stream whose end
    /// the client may have missed. The official JavaScript client waits for it before it continues its
    /// streams. `None` once the message is sent or can no longer be needed.
    pub resume_token: Option<Box<ReconnectionToken>>,
    /// The requests that the client may retry under a new ack id.
    pub retry_guard: RetryGuard,
    /// The producer epoch that the session's publishes carry. Set if one of the session's roles makes it an
    /// instance of a producer.
    pub producer: Option<ProducerEpoch>,
    /// The number of messages that were addressed to the session, for the delivery audit.
    ///
    /// While the session is in a hub's `SessionTable`, read that number with `SessionTable::owed_to`. The
    /// table counts publishes once per group, not once per member, and this field then holds only the
    /// difference between the session's number and the sum of its groups' counts. That difference may be
    /// negative, so it wraps around.
    pub owed: u64,
    /// Detects a reconnect loop: a client that keeps resuming without acknowledging any message.
    pub reconnect_loop: ReconnectLoopDetector,
    /// True if the hub limits the sessions per user, and this session counts against that limit.
    pub counts_against_user_limit: bool,
    /// The rate limiter and the requests that it delays. Created when a rate limit first applies.
    pub throttle: Option<Box<Throttle>>,
    /// The time at which the session was opened or last had a publish, a stream part or a request with an ack
    /// id executed. Not stored in checkpoints, so it is 0 after a restore.
    pub last_active_at: Time,
    /// The offset of the record that attached the last socket which the session's holder has reported as
    /// lost. `ownership.attach_offset` is the offset of the record that attached the newest socket. So if the
    /// two are equal, the session has no socket on any gateway. Not stored in checkpoints.
    pub lost_attachment: Option<Offset>,
    /// The expected retries: the failed publishes that the client is expected to send again, in their
    /// original order. Later publishes are refused until it has done so or a timeout passes, so that they
    /// can't overtake the failed ones. `None` if no retry is expected.
    retry_order: Option<Box<RetryOrder>>,
    /// The memory of the session's state, as charged to the budget.
    charge: SessionCharge,
}

/// The lifecycle phase of a session.
///
/// ```text
/// Live            --> Finishing   the client closes the session or violates the protocol, a raw frame or an
///                                 event is refused, or an unreliable session loses its socket
/// Finishing       --> Ending      the pending requests are resolved, or one is waiting for an event handler
/// Live, Finishing --> Ending      outbox overflow, eviction, expiry, or the gateway stops
/// Finishing       --> Live        the session moves to another gateway
/// Ending          --> Live        a resume cancels the end
/// Ending          --> (removed)   the `Ended` record is applied
/// ```
///
/// If the `Ended` record cannot be appended, the session stays in `Ending` and the append is retried (R9).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The session accepts requests and sockets.
    Live,
    /// The session accepts no new requests, and ends once the pending ones are resolved.
    Finishing(EndReason),
    /// The session's `Ended` record is being appended.
    Ending(EndReason),
}

impl Session {
    /// Creates a session from its `Opened` record.
    pub fn new(
        opened: &Opened,
        ownership: Ownership,
        limits: OutboxLimits,
        request_limits: RequestLimits,
        budget: &Arc<MemoryBudget>,
    ) -> Self {
        let mut outbox = Outbox::new(opened.identity.subprotocol, limits, request_limits);
        outbox.charge_to(budget);
        let mut session = Self {
            identity: opened.identity.clone(),
            opened_offset: ownership.attach_offset,
            ownership,
            chunk: chunk_of(&opened.identity.connection_id),
            permissions: Permissions::from_roles(&opened.roles),
            groups: opened.groups.iter().cloned().collect(),
            is_away: false,
            away_at: None,
            is_reporting_away: false,
            ack_window: AckWindow::new(opened.ack_window_size as usize),
            receipts: None,
            requests: RequestQueue::default(),
            outbox: Arc::new(Mutex::new(outbox)),
            retention_seconds: opened.retention_seconds,
            token_expiry: opened.token_expiry,
            expires_at: None,
            was_end_cancelled: false,
            has_workers: false,
            phase: Phase::Live,
            events: SessionEvents::new(opened.state.clone(), 0),
            invocations: None,
            streams: None,
            resume_token: None,
            retry_guard: RetryGuard::default(),
            producer: None,
            owed: 0,
            reconnect_loop: ReconnectLoopDetector::default(),
            counts_against_user_limit: false,
            throttle: None,
            last_active_at: Time(0),
            lost_attachment: None,
            retry_order: None,
            charge: SessionCharge::new(budget, Self::principal_of(&opened.identity)),
        };
        session.charge_state();
        session
    }

    /// Recomputes the size of the session's state and charges it to the memory budget. Call it after a
    /// change.
    pub fn charge_state(&mut self) {
        let state = self.events.state().map_or(0, |state| state.0.len());
        let bytes = self.groups.memory_bytes()
            + self.permissions.memory_bytes()
            + self.ack_window.memory_bytes()
            + self
                .receipts
                .as_ref()
                .map_or(0, |receipts| receipts.memory_bytes())
            + self.retry_guard.memory_bytes()
            + self
                .invocations
                .as_ref()
                .map_or(0, |invocations| invocations.memory_bytes())
            + self
                .streams
                .as_ref()
                .map_or(0, |streams| streams.memory_bytes())
            + self
                .retry_order
                .as_ref()
                .map_or(0, |order| order.memory_bytes())
            + self
                .identity
                .user_id
                .as_ref()
                .map_or(0, |user_id| user_id.as_str().len())
            + state;
        self.charge.set(bytes);
    }

    /// Returns the approximate memory of the session that this record would open, in bytes, without its
    /// outbox.
    pub fn initial_state_bytes(opened: &Opened) -> usize {
        opened.groups.iter().map(membership_bytes).sum::<usize>()
            + Permissions::from_roles(&opened.roles).memory_bytes()
            + opened
                .identity
                .user_id
                .as_ref()
                .map_or(0, |user_id| user_id.as_str().len())
            + opened.state.as_ref().map_or(0, |state| state.0.len())
    }

    /// Returns the principal that pays for the session with this identity.
    pub fn principal_of(identity: &SessionIdentity) -> Principal {
        Principal::of(identity.user_id.as_ref(), &identity.connection_id)
    }

    /// Returns the principal that pays for this session.
    pub fn principal(&self) -> Principal {
        self.charge.principal()
    }

    /// Returns the approximate size of the session's state as of the last `charge_state`, in bytes, without
    /// its outbox.
    pub fn state_bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Returns the state that results from the session's records, for a checkpoint. An unreliable session's
    /// messages and invocations are omitted, because that session ends with the boot that holds it. `owed` is
    /// the total of messages addressed to the session.
    pub fn to_checkpoint(&self, owed: u64) -> SessionCheckpoint {
        let is_reliable = self.identity.subprotocol.is_reliable();
        let outbox = self.outbox.lock();
        let mut unacknowledged = Vec::new();
        let mut has_revision = Vec::new();
        if is_reliable {
            for (id, message) in outbox.unacknowledged() {
                unacknowledged.push((id, message.message_ref()));
                has_revision.push(message.message().revision.is_some());
            }
        }
        if !has_revision.contains(&true) {
            has_revision = Vec::new();
        }
        let receipts = self
            .receipts
            .as_ref()
            .map(|receipts| receipts.to_checkpoint(&self.ack_window));
        let mut counts = DeliveryCounts {
            owed,
            ..outbox.counts()
        };
        let omitted = std::mem::take(&mut counts.waiting) - unacknowledged.len() as u64;
        // The checkpoint leaves out some messages of the outbox. The counts must still balance, so these
        // no longer count as waiting. A reliable session omits only expired messages. An unreliable one
        // omits all, and they count as acknowledged.
        if is_reliable {
            counts.expired += omitted;
        } else {
            counts.acknowledged += omitted;
        }
        let (invocations, responses) = match &self.invocations {
            Some(invocations) if is_reliable => invocations.to_checkpoint(),
            _ => Default::default(),
        };
        SessionCheckpoint {
            identity: self.identity.clone(),
            join_leave: self.permissions.to_checkpoint(Permission::JoinLeaveGroup),
            send: self.permissions.to_checkpoint(Permission::SendToGroup),
            subscription_roles: self.permissions.subscription_roles(),
            groups: self.groups.iter().cloned().collect(),
            member_metadata: self.groups.all_metadata(),
            is_away: self.is_away,
            ack_window_size: u32::try_from(self.ack_window.capacity()).unwrap_or(u32::MAX),
            executed_acks: self.ack_window.iter().collect(),
            retention_seconds: self.retention_seconds,
            token_expiry: self.token_expiry,
            unacknowledged,
            sequence_ids: if is_reliable {
                outbox.sequence_ids()
            } else {
                Default::default()
            },
            end_reason: match self.phase {
                Phase::Ending(reason) => Some(reason),
                Phase::Live | Phase::Finishing(_) => None,
            },
            state: self.events.state().cloned(),
            boot_count: self.events.boot_count,
            opened_offset: self.opened_offset,
            ownership: self.ownership,
            counts,
            producer: self.producer,
            unconfirmed: self.retry_guard.to_checkpoint(),
            invocations,
            responses,
            has_revision,
            receipts: receipts.unwrap_or_default(),
            ended_streams: self
                .streams
                .as_deref()
                .map(SessionStreams::to_checkpoint)
                .unwrap_or_default(),
        }
    }

    /// Restores a session from a checkpoint, with no socket attached. `find` returns the messages that the
    /// checkpoint refers to. A message that it can't find is left out of the outbox.
    pub fn restore(
        stored: SessionCheckpoint,
        find: impl Fn(MessageRef) -> Option<Arc<SharedMessage>>,
        limits: OutboxLimits,
        request_limits: RequestLimits,
        budget: &Arc<MemoryBudget>,
    ) -> Self {
        let SessionCheckpoint {
            identity,
            groups,
            retention_seconds,
            ..
        } = stored;
        let mut groups: Memberships = groups.into_iter().collect();
        for (group, metadata) in &stored.member_metadata {
            groups.set_metadata(group, metadata);
        }
        let principal = Self::principal_of(&identity);
        let mut outbox = Outbox::restore(
            identity.subprotocol,
            limits,
            request_limits,
            stored.sequence_ids,
            stored
                .unacknowledged
                .iter()
                .filter_map(|(id, message_ref)| Some((*id, find(*message_ref)?))),
        );
        let counts = stored.counts;
        let owed = counts.owed;
        outbox.restore_counts(&counts);
        outbox.charge_to(budget);
        let responses = stored
            .responses
            .iter()
            .map(|(id, body)| (*id, body.and_then(&find)))
            .collect();
        let has_invocations = !stored.invocations.is_empty();
        if stored.end_reason.is_some() {
            outbox.free();
        }
        let mut session = Self {
            chunk: chunk_of(&identity.connection_id),
            opened_offset: stored.opened_offset,
            ownership: stored.ownership,
            identity,
            permissions: Permissions::restore(
                stored.join_leave,
                stored.send,
                &stored.subscription_roles,
            ),
            groups,
            is_away: stored.is_away,
            away_at: None,
            is_reporting_away: false,
            ack_window: AckWindow::restore(stored.ack_window_size as usize, &stored.executed_acks),
            receipts: Receipts::restore(stored.receipts),
            requests: RequestQueue::default(),
            outbox: Arc::new(Mutex::new(outbox)),
            retention_seconds,
            token_expiry: stored.token_expiry,
            expires_at: None,
            was_end_cancelled: false,
            phase: stored.end_reason.map_or(Phase::Live, Phase::Ending),
            events: SessionEvents::new(stored.state, stored.boot_count),
            invocations: has_invocations
                .then(|| Box::new(Invocations::restore(&stored.invocations, responses))),
            streams: SessionStreams::restore(stored.ended_streams),
            resume_token: None,
            retry_guard: RetryGuard::restore(stored.unconfirmed),
            producer: stored.producer,
            owed,
            reconnect_loop: ReconnectLoopDetector::default(),
            counts_against_user_limit: false,
            has_workers: false,
            throttle: None,
            last_active_at: Time(0),
            lost_attachment: None,
            retry_order: None,
            charge: SessionCharge::new(budget, principal),
        };
        session.charge_state();
        session
    }

    /// Returns true if the session must end with its access token, and that has expired by `time`.
    pub fn is_token_expired(&self, time: Time) -> bool {
        self.token_expiry
            .is_some_and(|expiry| expiry.time() <= time)
    }

    /// Returns the number of requests delayed by a rate limit.
    pub fn throttled_count(&self) -> usize {
        self.throttle
            .as_ref()
            .map_or(0, |throttle| throttle.delayed_count())
    }

    /// Returns the arrival time of the oldest request that is delayed, queued or in flight, not counting
    /// invocations that have passed the rate limits.
    pub fn oldest_pending_arrival(&self) -> Option<Time> {
        let delayed = self
            .throttle
            .as_ref()
            .and_then(|throttle| Some(throttle.oldest_arrival()?.time));
        self.requests
            .oldest_arrival()
            .map(|arrival| arrival.time)
            .or(delayed)
    }

    /// Returns true if `attach_id` identifies the socket that is currently attached.
    pub fn is_attached_to(&self, attach_id: AttachId) -> bool {
        self.outbox.lock().is_current(attach_id)
    }

    /// Handles the definite failure of the current batch's append:
    ///
    /// * Later publishes are refused until the client has retried the batch's publishes, or a timeout passes.
    ///   Only publishes with an ack id are waited for.
    /// * The retry guard's period restarts, and the suspects that the batch's requests were taken to be
    ///   retries of can be matched again.
    pub fn expect_retries(&mut self, now: Time) {
        let batch = self.requests.batch_number();
        let attempt =
            |record: &Arc<Record>| Attempt::new(record.key.ack?.ack_id, &record.body, batch);
        let attempts: Vec<_> = self
            .requests
            .unresolved_records()
            .filter_map(attempt)
            .collect();
        let claimed = self
            .requests
            .unresolved_records()
            .filter_map(|record| match record.body {
                Body::Ack(AckRecord::RetrySuppressed { original, .. }) => Some(original),
                _ => None,
            });
        self.retry_guard.on_append_failed(now, claimed);
        if attempts.is_empty() {
            return;
        }
        let socket = self.requests.oldest_arrival().unwrap_or_default().socket;
        let order = self
            .retry_order
            .get_or_insert_with(|| new_retry_order(&self.outbox, socket, now));
        order.on_append_failed(now, attempts);
        self.charge_state();
    }

    /// Records that all requests of the batch are answered. If the batch had the retry that was expected
    /// next, this normally restarts the timeout for the remaining retries (see `retry_order`).
    pub fn on_batch_resolved(&mut self, now: Time) {
        if let Some(order) = &mut self.retry_order {
            order.on_batch_resolved(now);
        }
    }

    /// Records that a socket has resumed the session:
    ///
    /// * The retry guard's period starts.
    /// * The timeout for retries of failed publishes, which `on_detach` paused, continues.
    /// * If `rates` has limits, the client may catch up with what they would have let it send while it was
    ///   offline.
    pub fn on_resume(&mut self, now: Time, rates: &RateLimits) {
        self.retry_guard.on_resume(now);
        if let Some(order) = &mut self.retry_order {
            order.on_attach(now);
        }
        if !rates.is_unlimited() {
            let user = &self.identity.user_id;
            let throttle = self
                .throttle
                .get_or_insert_with(|| Box::new(Throttle::new(user.clone())));
            throttle.on_resume(now, self.last_active_at);
        }
    }

    /// Pauses the timeout for retries of failed publishes, because the session has lost its socket.
    pub fn on_detach(&mut self, now: Time) {
        if let Some(order) = &mut self.retry_order {
            order.on_detach(now);
        }
    }

    /// Turns the waiting requests into the next batch and returns the work that it requires. Duplicates,
    /// permissions, group limits and publish order are checked here, before the append, against applied state
    /// and the batch itself (R4). Memory is reserved for the batch's joins. `proposer` supplies each record's
    /// key and timestamp.
    pub fn next_batch(
        &mut self,
        now: Time,
        proposer: &mut Proposer,
        join_limits: JoinLimits<'_>,
        mut hub: HubChecks<'_>,
    ) -> NextBatch {
        let is_raw = self.identity.subprotocol.encoding() == Encoding::Raw;
        let mut close = None;
        let had_retry_order = self.retry_order.is_some();
        let socket = self.requests.oldest_arrival().unwrap_or_default().socket;
        self.retry_order
            .take_if(|order| order.is_finished(now, socket));
        let Self {
            requests,
            identity,
            permissions,
            groups,
            ack_window,
            outbox,
            retry_order,
            retry_guard,
            producer,
            streams,
            resume_token,
            ..
        } = self;
        if let Some(arrival) = requests.oldest_arrival() {
            retry_guard.switch_socket(arrival.socket);
        }
        let batch = requests.batch_number() + 1;
        let outbox = &*outbox;
        // Only the first record of a batch carries the ack floor.
        let mut ack_floor_source = Some(outbox);
        let validator = RequestValidator {
            identity,
            permissions,
            ack_window,
            outbox,
        };
        let mut append = |ack, body: Body| {
            let (key, time) = proposer.next_key(now, ack);
            let sequence_ack = ack_floor_source
                .take()
                .and_then(|outbox| outbox.lock().take_ack_floor());
            let producer = match *producer {
                Some(epoch) if body.is_fenceable() => Some(epoch),
                _ => None,
            };
            let record = Arc::new(Record {
                key,
                time,
                sequence_ack,
                producer,
                body,
            });
            Slot::Append {
                record,
                outcome: AppendOutcome::Pending,
            }
        };
        let mut pending_groups = PendingGroups::new(groups);
        let mut stream_batch = None;
        let steps = |message: &Upstream| {
            validator
                .permissions
                .match_cost_steps(message, hub.open_streams)
        };
        let BatchWork { records, call } = requests.next_batch(
            steps,
            hub.weigh,
            hub.must_wait,
            |message, arrived_at, ack_ids_in_batch, queue| {
                if close.is_some() {
                    return Slot::Response(None);
                }
                if let Upstream::SequenceAck { sequence_id } = message {
                    // A sequence ack is queued as a request only if it seemed to name an id that the log
                    // never assigned (R12). This gateway may just have been behind in reading the log, so
                    // check again now that it owns the session.
                    if outbox.lock().rejects_sequence_ack(*sequence_id) {
                        close = Some(Close::UNKNOWN_SEQUENCE_ID);
                    }
                    return Slot::Response(None);
                }
                let ack_key = |ack_id| AckKey {
                    ack_id,
                    fingerprint: Fingerprint::of(message),
                };
                let ack = message.ack_id().map(ack_key);
                if let Upstream::Stream {
                    stream_id,
                    action,
                    ack_id,
                } = message
                {
                    // `resume_token` is kept for a second `Connected` message, which is needed only for
                    // streams that an earlier socket started. If this request is from the current socket, all
                    // requests of earlier sockets are resolved, so the message has been sent if it was
                    // needed. Drop the token, so that a stream of the current socket does not trigger it.
                    if resume_token.is_some() && outbox.lock().is_current(socket) {
                        *resume_token = None;
                    }
                    let streams = streams.get_or_insert_default();
                    let batch = stream_batch.get_or_insert_with(|| {
                        StreamBatch::new(
                            identity,
                            validator.permissions,
                            hub.open_streams,
                            socket,
                            now,
                        )
                    });
                    if let Some(slot) =
                        ack.and_then(|ack| validator.check_reused_ack_id(ack, ack_ids_in_batch))
                    {
                        return batch.answer_reused_ack_id(streams, stream_id, slot);
                    }
                    let request = (stream_id, action, *ack_id, arrived_at);
                    let later = queue.iter().skip(1).map(|(_, request)| &request.message);
                    return match batch.validate(streams, request, later, &mut *hub.check) {
                        StreamStep::Append(body) => append(ack, body),
                        StreamStep::Abort(body) => append(None, body),
                        StreamStep::Respond(slot) => slot,
                    };
                }
                let is_event = matches!(message, Upstream::Event { .. });
                if let Some(ack) = ack {
                    if let Some(slot) = validator.check_reused_ack_id(ack, ack_ids_in_batch) {
                        retry_guard.on_resent(ack);
                        return slot;
                    }
                    if let Some(original) =
                        retry_guard.claim(message, ack, arrived_at, hub.guard_period_ms)
                    {
                        let connection_id = identity.connection_id.clone();
                        return append(
                            Some(ack),
                            Body::Ack(AckRecord::RetrySuppressed {
                                connection_id,
                                original,
                            }),
                        );
                    }
                }
                if is_event {
                    return Slot::Call(ack);
                }
                let mut body = match validator.build_body(message) {
                    Ok(body) => body,
                    Err(response) => {
                        if let Some(order) = retry_order
                            && let Some(ack) = ack
                        {
                            order.forget(ack.ack_id);
                        }
                        if is_raw {
                            close = Some(raw_refusal_close(message));
                        }
                        return Slot::Response(response);
                    }
                };
                match message {
                    Upstream::JoinGroup {
                        group,
                        rewind,
                        ack_id,
                        metadata,
                    } => {
                        if let Err(error) = (hub.check_presence_suffix)(group) {
                            return Slot::Response(refusal(message, error));
                        }
                        let is_new = !pending_groups.contains(group);
                        let rewind = rewind.as_deref().map(Rewind::parse).transpose();
                        let plan = rewind.and_then(|rewind| {
                            (hub.plan_rewind)(Join {
                                group,
                                rewind,
                                is_new,
                                outbox,
                            })
                        });
                        match (plan, &mut body) {
                            (Ok(plan), Body::Session(SessionRecord::Joined { rewind, .. })) => {
                                *rewind = plan
                            }
                            (Ok(_), _) => {}
                            (Err(error), _) => {
                                return Slot::Response(ack_id.map(|id| rewind_refusal(id, error)));
                            }
                        }
                        if let Err(error) = pending_groups.join(group, metadata, join_limits) {
                            return Slot::Response(refusal(message, error));
                        }
                    }
                    Upstream::LeaveGroup { group, .. } => pending_groups.leave(group),
                    Upstream::Transaction {
                        sequence_id: Some(id),
                        ..
                    } if outbox.lock().rejects_sequence_ack(*id) => {
                        close = Some(Close::UNKNOWN_SEQUENCE_ID);
                        return Slot::Response(None);
                    }
                    _ => {}
                }
                let is_strict = || outbox.lock().is_order_strict;
                let attempt = || {
                    let attempt = Attempt::new(ack?.ack_id, &body, batch)?;
                    Some(if is_strict() {
                        attempt.ignoring_content()
                    } else {
                        attempt
                    })
                };
                let new_order = || new_retry_order(outbox, socket, now);
                if let Some(order) = retry_order
                    && attempt().is_some_and(|attempt| !order.admit(attempt))
                {
                    return Slot::Response(refusal(message, order.refusal()));
                }
                let Err(rejection) = (hub.check)(&body) else {
                    let verdict = hub
                        .check_backlog
                        .as_mut()
                        .map(|check| check(&body, ack.is_some()));
                    let Some(Err(error)) = verdict else {
                        return append(ack, body);
                    };
                    // A full backlog refuses publishes only to its subscription's groups, and many clients
                    // don't retry after that error. So later publishes wait for the retry of this one only
                    // if the client has asked for strict order, by which it promises to retry, or if the
                    // session is already waiting for the retry of another publish.
                    let holds_order = is_strict()
                        || retry_order
                            .as_ref()
                            .is_some_and(|order| !order.is_finished(now, socket));
                    if holds_order && let Some(attempt) = attempt() {
                        retry_order.get_or_insert_with(new_order).on_backlog_full(
                            now,
                            attempt,
                            error.clone(),
                        );
                    }
                    if is_raw {
                        close = Some(Close::NOT_STORED);
                    }
                    return Slot::Response(refusal(message, error));
                };
                if rejection == Rejection::NoMemory
                    && let Some(attempt) = attempt()
                {
                    // The client will retry, so later publishes must wait for that, as after a failed append.
                    retry_order
                        .get_or_insert_with(new_order)
                        .on_append_failed(now, vec![attempt]);
                }
                if is_raw && rejection == Rejection::CompanionGroup {
                    close = Some(Close::RAW_SEND_REFUSED);
                }
                let original = (hub.original_position)(&body, rejection);
                Slot::Response(
                    message
                        .ack_id()
                        .map(|ack_id| rejection.to_ack(ack_id, &body, original)),
                )
            },
        );
        if let Some(reservation) = pending_groups.reservation {
            requests.hold_for_batch(reservation);
        }
        if had_retry_order || self.retry_order.is_some() {
            self.charge_state();
        }
        let call = call.and_then(|message| self.events.build_call(message));
        NextBatch {
            records,
            call,
            close,
        }
    }

    /// Returns the state that the watchers of `group` see of the session.
    pub fn member_state(&self, group: &GroupName) -> MemberState {
        MemberState {
            metadata: self.groups.metadata_in(group),
            is_away: self.is_away,
        }
    }

    /// Returns the session details that are sent to event handlers.
    pub fn event_subject(&self) -> EventSubject {
        EventSubject {
            identity: self.identity.clone(),
            state: self.events.state().cloned(),
        }
    }

    /// Builds the session's `disconnected` event. `number` is its number among the session's events, from
    /// which its id is derived.
    pub fn disconnected_event(&self, number: u64, time: Time, reason: String) -> Disconnected {
        Disconnected {
            subject: self.event_subject(),
            number,
            time,
            reason,
        }
    }

    /// Processes the event handler's response to the event in batch `batch_number`. A successful `response`
    /// holds the handler's reply to the client and the session's new connection state, both optional.
    /// Returns:
    ///
    /// * `Append`, with a `Handled` record for the caller to append, if the handler succeeded and there is a
    ///   reply, a new state or an ack id to store.
    /// * `Resolved` if the handler succeeded and there is nothing to store.
    /// * `Failed` if `response` is an error. The error goes into the event's ack, if the event has an ack id.
    /// * `NotPending` if that batch no longer waits for its handler. Nothing changes then.
    pub fn complete_call(
        &mut self,
        now: Time,
        batch_number: u64,
        response: Result<(Option<HandlerReply>, Option<HandlerState>), AckError>,
        proposer: &mut Proposer,
    ) -> CallOutcome {
        let mut outcome = CallOutcome::NotPending;
        let connection_id = &self.identity.connection_id;
        self.requests
            .complete_call(batch_number, |ack| match response {
                Ok((None, None)) if ack.is_none() => {
                    outcome = CallOutcome::Resolved;
                    Slot::Response(None)
                }
                Ok((reply, state)) => {
                    let (key, time) = proposer.next_key(now, ack);
                    let body = Body::Webhook(WebhookRecord::Handled {
                        connection_id: connection_id.clone(),
                        reply,
                        state,
                    });
                    let record = Arc::new(Record {
                        key,
                        time,
                        sequence_ack: None,
                        producer: None,
                        body,
                    });
                    outcome = CallOutcome::Append(Arc::clone(&record));
                    Slot::Append {
                        record,
                        outcome: AppendOutcome::Pending,
                    }
                }
                Err(error) => {
                    outcome = CallOutcome::Failed;
                    Slot::Response(ack.map(|ack| Downstream::error_ack(ack.ack_id, error)))
                }
            });
        outcome
    }
}

/// Creates a `RetryOrder` that expects no retries yet. `socket` is the socket that the failed publishes came
/// from.
fn new_retry_order(outbox: &SharedOutbox, socket: AttachId, now: Time) -> Box<RetryOrder> {
    let outbox = outbox.lock();
    Box::new(RetryOrder::new(
        now,
        outbox.is_attached(),
        outbox.is_order_strict.then_some(socket),
    ))
}

/// The result of [`Session::next_batch`].
#[derive(Debug)]
pub struct NextBatch {
    /// The records to append.
    pub records: Vec<Arc<Record>>,
    /// The user event whose handler is to be called, if the batch consists of one.
    pub call: Option<EventCall>,
    /// Set if the socket must be closed: a raw client's frame was refused, which no ack can report, or the
    /// client acknowledged a sequence id that the log never assigned (R12). The batch's requests after the
    /// offending one are dropped: they get neither a record nor a response.
    pub close: Option<Close>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every session pays for every field. Box one that most sessions don't use.
    #[test]
    fn an_idle_session_is_small() {
        assert!(size_of::<Session>() <= 640, "{}", size_of::<Session>());
    }
}
