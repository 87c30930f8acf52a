//! The `Session` type: its creation and its checkpoint.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::hub::base::retry_order::RetryOrder;
use crate::hub::base::verdict::Condition;
use crate::hub::features::session::SessionFeatures;
use crate::log::{
    BootId, DeliveryCounts, Disconnected, EndReason, EventSubject, HandlerState, MemberState,
    MessageRef, Offset, Opened, Ownership, Permission, ProducerEpoch, SessionCheckpoint,
    SessionIdentity, Time, chunk_of,
};
use crate::session::{
    AckWindow, AttachId, FoldCost, MembershipChange, Memberships, MemoryBudget, Outbox,
    OutboxLimits, Permissions, Principal, RateLimits, ReconnectLoopDetector, Request,
    RequestLimits, RequestQueue, SessionCharge, SessionEvents, SharedMessage, SharedOutbox,
    Throttle, UserRates, membership_bytes,
};
use crate::wire::{ConnectionId, GroupName, UserId};

/// All state that belongs to one connection id.
#[derive(Debug)]
pub struct Session {
    // Stored: these result from the records alone, and are the same on every gateway.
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
    /// The ack ids of executed requests, for detecting duplicates.
    pub ack_window: AckWindow,
    /// The time for which the session survives without a socket, in seconds.
    pub retention_seconds: u32,
    /// The producer epoch that the session's publishes carry. Set if one of the session's roles makes it an
    /// instance of a producer. Boxed, because most sessions have none.
    pub producer: Option<Box<ProducerEpoch>>,
    /// The number of messages that were addressed to the session, for the delivery audit.
    ///
    /// While the session is in a hub's `SessionTable`, read that number with `SessionTable::owed_to`. The
    /// table counts publishes once per group, not once per member, and this field then holds only the
    /// difference between the session's number and the sum of its groups' counts. That difference may be
    /// negative, so it wraps around.
    pub owed: u64,

    // Stored in part.
    /// Messages and replies queued for the client.
    pub outbox: SharedOutbox,
    /// The session's lifecycle phase. Change it with `set_phase`.
    pub phase: Phase,
    /// The session's connection state, and the counters that number its events for event handlers.
    pub events: SessionEvents,
    /// The state of each feature.
    pub features: SessionFeatures,

    // Not stored.
    /// Requests that are queued or being appended.
    pub requests: RequestQueue,
    /// What this gateway knows and has decided about the session.
    pub local: LocalState,
    /// The memory of the session's state, as charged to the budget.
    charge: SessionCharge,
}

/// The part of a session that no checkpoint stores. It may differ between gateways, and starts afresh after a restore.
#[derive(Debug, Default)]
pub struct LocalState {
    /// The time at which the session ends unless its client resumes. Set while the session has no socket and
    /// this boot is responsible for ending it (R5).
    pub expires_at: Option<Box<Time>>,
    /// True if this gateway tried to end the session for a reason other than expiry, and the `Ended` record
    /// was ignored because the client had resumed on another gateway first. From then on, a resume can cancel
    /// only an end that is due to expiry. Otherwise a client that keeps moving between gateways could escape
    /// eviction and hold any amount of memory.
    pub was_end_cancelled: bool,
    /// True if the session's client may have shown that the log was rolled back (R12).
    pub may_show_rollback: bool,
    /// True if a full history had dropped a message, since this hub was restored, before the session got a rewind. Only
    /// `apply::upgrade` needs this.
    pub has_rewound_after_eviction: bool,
    /// Detects a reconnect loop: a client that keeps resuming without acknowledging any message. Created by the
    /// first resume.
    pub reconnect_loop: Option<Box<ReconnectLoopDetector>>,
    /// True if the hub limits the sessions per user, and this session counts against that limit.
    pub counts_against_user_limit: bool,
    pub fold_cost: FoldCost,
    /// The rate limiter and the requests that it delays. Created when a rate limit first applies.
    pub throttle: Option<Box<Throttle>>,
    /// The time at which the session was opened or last had a publish, a stream part or a request with an ack
    /// id executed. It is 0 after a restore.
    pub last_active_at: Time,
    /// The offset of the record that attached the last socket which the session's holder has reported as
    /// lost. `ownership.attach_offset` is the offset of the record that attached the newest socket. So if the
    /// two are equal, the session has no socket on any gateway.
    pub lost_attachment: Option<Box<Offset>>,
    /// The expected retries: the failed publishes that the client is expected to send again, in their
    /// original order. Later publishes are refused until it has done so or a timeout passes, so that they
    /// can't overtake the failed ones. `None` if no retry is expected.
    pub retry_order: Option<Box<RetryOrder>>,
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
    /// Returns true if the session meets a record's condition.
    pub fn meets(&self, condition: Condition) -> bool {
        match condition {
            Condition::ResumableWith(subprotocol) => {
                subprotocol.is_reliable() && self.identity.subprotocol == subprotocol
            }
            Condition::AttachedAt(offset) => self.ownership.attach_offset == offset,
        }
    }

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
            ack_window: AckWindow::new(opened.ack_window_size as usize),
            requests: RequestQueue::default(),
            outbox: Arc::new(Mutex::new(outbox)),
            retention_seconds: opened.retention_seconds,
            phase: Phase::Live,
            events: SessionEvents::new(opened.state.clone(), 0),
            features: SessionFeatures::new(opened),
            producer: None,
            owed: 0,
            local: LocalState::default(),
            charge: SessionCharge::new(budget, Principal::of_session(&opened.identity)),
        };
        session.charge_state();
        session
    }

    /// Changes the phase, and with it the hub's totals. The outbox must not be locked.
    pub fn set_phase(&mut self, phase: Phase) {
        self.phase = phase;
        self.outbox.lock().set_ending(phase != Phase::Live);
    }

    /// Returns true if a boot other than `own_boot` is the session's holder.
    pub fn is_remote(&self, own_boot: BootId) -> bool {
        self.ownership
            .holder
            .is_some_and(|holder| holder != own_boot)
    }

    /// Recomputes the size of the session's state and charges it to the memory budget. Call it after a
    /// change.
    pub fn charge_state(&mut self) {
        self.charge.set(self.measure_state());
    }

    /// Returns the approximate size of the session's state, in bytes, without its outbox.
    #[inline]
    pub fn measure_state(&self) -> usize {
        let state = self.events.state().map_or(0, |state| state.0.len());
        self.groups.memory_bytes()
            + self.permissions.memory_bytes()
            + self.ack_window.memory_bytes()
            + self.features.memory_bytes()
            + self
                .local
                .retry_order
                .as_ref()
                .map_or(0, |order| order.memory_bytes())
            + self
                .identity
                .user_id
                .as_ref()
                .map_or(0, |user_id| user_id.as_str().len())
            + state
    }

    /// Returns the approximate memory of the session that this record would open, in bytes, without its
    /// outbox.
    pub fn initial_state_bytes(opened: &Opened) -> usize {
        opened.groups.iter().map(membership_bytes).sum::<usize>()
            + SessionFeatures::initial_bytes(opened)
            + Permissions::from_roles(&opened.roles).memory_bytes()
            + opened
                .identity
                .user_id
                .as_ref()
                .map_or(0, |user_id| user_id.as_str().len())
            + opened.state.as_ref().map_or(0, |state| state.0.len())
    }

    /// Returns the principal that pays for this session.
    pub fn principal(&self) -> Principal {
        self.charge.principal()
    }

    /// Returns the session's connection id and user id.
    pub fn ids(&self) -> (&ConnectionId, Option<&UserId>) {
        (&self.identity.connection_id, self.identity.user_id.as_ref())
    }

    /// Returns the producer epoch that the session's publishes carry, if any.
    pub fn producer(&self) -> Option<ProducerEpoch> {
        self.producer.as_deref().copied()
    }

    /// Returns the approximate size of the session's state as of the last `charge_state`, in bytes, without
    /// its outbox.
    pub fn state_bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Returns the state that results from the session's records, for a checkpoint. An unreliable session's
    /// messages are omitted, because that session ends with the boot that holds it. `owed` is
    /// the total of messages addressed to the session.
    pub fn to_checkpoint(&self, owed: u64) -> SessionCheckpoint {
        let is_reliable = self.identity.subprotocol.is_reliable();
        let outbox = self.outbox.lock();
        let mut unacknowledged = Vec::new();
        let mut has_revision = Vec::new();
        let mut message_count = 0;
        let mut latest = Vec::new();
        if is_reliable {
            latest = outbox.latest_messages();
            for (run, messages) in outbox.unacknowledged_runs() {
                unacknowledged.push(run);
                // A change of the rules ends a burst, so either all of its messages have a revision or none has.
                has_revision.push(messages[0].message().revision.is_some());
                message_count += messages.len() as u64;
            }
        }
        if !has_revision.contains(&true) {
            has_revision = Vec::new();
        }
        let mut counts = DeliveryCounts {
            owed,
            ..outbox.counts()
        };
        let omitted = std::mem::take(&mut counts.waiting) - message_count;
        // The checkpoint leaves out some messages of the outbox. The counts must still balance, so these
        // no longer count as waiting. A reliable session omits only expired messages. An unreliable one
        // omits all, and they count as acknowledged.
        if is_reliable {
            counts.expired += omitted;
        } else {
            counts.acknowledged += omitted;
        }
        let (older_acks, executed_acks) = self.ack_window.to_checkpoint();
        let mut checkpoint = SessionCheckpoint {
            identity: self.identity.clone(),
            join_leave: self.permissions.to_checkpoint(Permission::JoinLeaveGroup),
            send: self.permissions.to_checkpoint(Permission::SendToGroup),
            subscription_roles: self.permissions.subscription_roles(),
            state_roles: self.permissions.state_roles(),
            groups: self.groups.iter().cloned().collect(),
            member_metadata: self.groups.all_metadata(),
            is_away: self.is_away,
            ack_window_size: u32::try_from(self.ack_window.capacity()).unwrap_or(u32::MAX),
            executed_acks,
            older_acks,
            retention_seconds: self.retention_seconds,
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
            producer: self.producer(),
            has_revision,
            removals: outbox.notices_of(MembershipChange::Removed),
            additions: outbox.notices_of(MembershipChange::Added),
            latest,
            // The features fill in the rest.
            receipts_confirmed: None,
            group_states: None,
            token: Default::default(),
            unconfirmed: Vec::new(),
            invocations: Vec::new(),
            responses: Vec::new(),
            receipts: Default::default(),
            ended_streams: Vec::new(),
            gets_tombstone: false,
            client: None,
            overtaken: Vec::new(),
        };
        self.features.save(&self.ack_window, &mut checkpoint);
        checkpoint
    }

    /// Restores a session from a checkpoint, with no socket attached. `find` returns the messages that the
    /// checkpoint refers to. A message that it can't find is left out of the outbox.
    pub fn restore(
        mut stored: SessionCheckpoint,
        find: impl Fn(MessageRef) -> Option<Arc<SharedMessage>>,
        limits: OutboxLimits,
        request_limits: RequestLimits,
        budget: &Arc<MemoryBudget>,
    ) -> Self {
        let ack_window = AckWindow::restore(
            stored.ack_window_size as usize,
            std::mem::take(&mut stored.older_acks),
            &stored.executed_acks,
        );
        let features = SessionFeatures::restore(&mut stored, &ack_window, &find);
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
        let principal = Principal::of_session(&identity);
        let mut outbox = Outbox::restore(
            identity.subprotocol,
            limits,
            request_limits,
            stored.sequence_ids,
            &stored.unacknowledged,
            find,
        );
        outbox.restore_notices(stored.additions, stored.removals);
        let counts = stored.counts;
        let owed = counts.owed;
        outbox.restore_counts(&counts);
        outbox.restore_latest(&stored.latest);
        outbox.charge_to(budget);
        if stored.end_reason.is_some() {
            outbox.free();
            outbox.set_ending(true);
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
            )
            .with_state_roles(&stored.state_roles),
            groups,
            is_away: stored.is_away,
            ack_window,
            requests: RequestQueue::default(),
            outbox: Arc::new(Mutex::new(outbox)),
            retention_seconds,
            phase: stored.end_reason.map_or(Phase::Live, Phase::Ending),
            events: SessionEvents::new(stored.state, stored.boot_count),
            features,
            producer: stored.producer.map(Box::new),
            owed,
            local: LocalState::default(),
            charge: SessionCharge::new(budget, principal),
        };
        session.charge_state();
        session
    }

    /// Returns the number of requests delayed by a rate limit.
    pub fn throttled_count(&self) -> usize {
        self.local
            .throttle
            .as_ref()
            .map_or(0, |throttle| throttle.delayed_count())
    }

    /// Removes and returns the requests delayed by a rate limit, and refunds their tokens.
    pub fn take_throttled(&mut self, now: Time, users: &mut UserRates) -> Vec<Request> {
        match &mut self.local.throttle {
            Some(throttle) => throttle.take_all(now, users),
            None => Vec::new(),
        }
    }

    /// Returns the arrival time of the oldest request that is delayed, queued or in flight, not counting
    /// invocations that have passed the rate limits.
    pub fn oldest_pending_arrival(&self) -> Option<Time> {
        let delayed = self
            .local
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

    /// Records that a socket has resumed the session:
    ///
    /// * The timeout for retries of failed publishes, which `on_detach` paused, continues.
    /// * If `rates` has limits, the client may catch up with what they would have let it send while it was
    ///   offline.
    pub fn on_resume(&mut self, now: Time, rates: &RateLimits) {
        if let Some(order) = &mut self.local.retry_order {
            order.on_attach(now);
        }
        if !rates.is_unlimited() {
            let user = &self.identity.user_id;
            let throttle = self
                .local
                .throttle
                .get_or_insert_with(|| Box::new(Throttle::new(user.clone())));
            throttle.on_resume(now, self.local.last_active_at);
        }
    }

    /// Pauses the timeout for retries of failed publishes, because the session has lost its socket.
    pub fn on_detach(&mut self, now: Time) {
        if let Some(order) = &mut self.local.retry_order {
            order.on_detach(now);
        }
    }

    /// Returns the state that the watchers of `group` see of the session.
    pub fn member_state(&self, group: &GroupName) -> MemberState {
        MemberState {
            metadata: self.groups.metadata_in(group),
            is_away: self.is_away,
            group_state: None,
        }
    }

    /// Sets the connection state from a handler's response, unless a renewal has replaced the state during the call.
    /// The response could then bring back rights that the renewal has taken. `state_renewals` is the session's count of
    /// such renewals when the call began.
    pub fn set_state_from_call(&mut self, state: &HandlerState, state_renewals: u32) {
        if state_renewals == self.features.token.state_renewals() {
            self.events.set_state(Some(state.clone()));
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
