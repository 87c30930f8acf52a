//! The shard's side of event handler (webhook) calls and notifications.
//!
//! ```text
//! event --dequeued----> Output::Call --driver, handler--> Input::Called --record--> reply, state, ack
//! end   --record------> Output::Disconnected --driver, handler--> Input::Told --record--> removed
//! ```
//! If a crash interrupts a call, the call is repeated with the same event id when the client resends the
//! event. A `disconnected` notification stays in the fold's state, across restarts, until the handler has
//! been notified.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lifecycle::Purpose;
use super::{AppendId, Output, SessionKey, Shard};
use crate::log::{
    Body, BootId, Disconnected, EndReason, EventId, EventSubject, HandlerReply, HandlerState, Offset, Time,
    chunk_of,
};
use crate::session::{CallOutcome, CloseRequest, EventCall, MemoryBudget, Phase};
use crate::wire::{
    AckError, Close, ConnectionId, Encoding, ErrorName, EventName, Metadata, Payload, allocation_bytes,
};

/// The limit on pending `disconnected` notifications per shard. At this limit, or when they fill their share
/// of the memory budget, further sessions end without a notification. Ending many sessions at once, as a
/// shutdown does, can exceed the limit.
pub const PENDING_NOTIFICATIONS_MAX: usize = 100_000;

/// Identifies an event handler call in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId {
    /// The session that sent the event.
    pub session: SessionKey,
    /// The number of the event's batch within the session.
    pub batch: u64,
}

/// A client event to send to its handler.
#[derive(Debug, Clone, PartialEq)]
pub struct UserEvent {
    /// The session that sent the event.
    pub subject: EventSubject,
    /// The event's id. It stays the same if the client resends the event with the same ack id.
    pub id: EventId,
    /// The time at which the shard issued the call.
    pub time: Time,
    /// The event name, as the client sent it.
    pub event: EventName,
    /// The event's data.
    pub payload: Payload,
    /// The metadata sent with the payload.
    pub metadata: Metadata,
}

/// A handler's successful response to a user event.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HandlerResponse {
    /// The message to deliver to the session, if any.
    pub reply: Option<HandlerReply>,
    /// The session's new handler state. `None` leaves it unchanged.
    pub state: Option<HandlerState>,
}

/// The reason why a user event was not handled. The client may resend the event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// None of the hub's handlers accepts the event.
    #[error("no event handler is configured for this event")]
    NoHandler,
    /// The handler has reached its limit of calls in flight.
    #[error("the event handler is busy")]
    Busy,
    /// The handler refused the event, returned an invalid response or timed out.
    #[error("the event handler failed")]
    Failed,
}

/// The `connected` notification for a new session's event handler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectedEvent {
    /// The session.
    pub subject: EventSubject,
    /// The event's id.
    pub id: EventId,
    /// The time at which the session started.
    pub time: Time,
}

/// The pending `disconnected` notifications of ended sessions.
#[derive(Debug)]
pub(super) struct Notifications {
    by_chunk: BTreeMap<u16, BTreeMap<ConnectionId, PendingNotification>>,
    len: usize,
    bytes: usize,
    budget: Arc<MemoryBudget>,
}

#[derive(Debug)]
struct PendingNotification {
    disconnected: Disconnected,
    /// The boot that sends the notification. Checkpoints omit it: a boot that restores the entry started
    /// after the notifier, so it becomes leader only once the notifier is gone.
    notifier: Option<BootId>,
}

/// The approximate memory per notification, in bytes, here and in the send queue. Excludes names and handler
/// state.
const NOTIFICATION_BYTES: usize = 3 * allocation_bytes(size_of::<Disconnected>());

fn memory_bytes(notification: &PendingNotification) -> usize {
    let Disconnected { subject, reason, .. } = &notification.disconnected;
    NOTIFICATION_BYTES + subject.size_bytes() + 2 * reason.len()
}

impl Notifications {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self { by_chunk: BTreeMap::new(), len: 0, bytes: 0, budget: Arc::clone(budget) }
    }

    pub fn insert(&mut self, disconnected: Disconnected, notifier: Option<BootId>) {
        let id = disconnected.subject.identity.connection_id.clone();
        let notification = PendingNotification { disconnected, notifier };
        let bytes = memory_bytes(&notification);
        let replaced = self.by_chunk.entry(chunk_of(&id)).or_default().insert(id, notification);
        self.len += usize::from(replaced.is_none());
        self.set_bytes(self.bytes + bytes - replaced.as_ref().map_or(0, memory_bytes));
    }

    fn remove(&mut self, id: &ConnectionId) {
        let chunk = chunk_of(id);
        let Some(chunk_entries) = self.by_chunk.get_mut(&chunk) else { return };
        let removed = chunk_entries.remove(id);
        if chunk_entries.is_empty() {
            self.by_chunk.remove(&chunk);
        }
        self.len -= usize::from(removed.is_some());
        self.set_bytes(self.bytes - removed.as_ref().map_or(0, memory_bytes));
    }

    /// Returns true if there is capacity for another notification.
    pub fn has_capacity(&self) -> bool {
        self.len < PENDING_NOTIFICATIONS_MAX && self.budget.has_capacity_for_notification()
    }

    fn set_bytes(&mut self, bytes: usize) {
        self.budget.adjust_notification_bytes(bytes as isize - self.bytes as isize);
        self.bytes = bytes;
    }

    /// Returns a chunk's notifications, ordered by connection id.
    pub fn in_chunk(&self, chunk: u16) -> impl Iterator<Item = &Disconnected> {
        self.by_chunk
            .get(&chunk)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(|notification| &notification.disconnected)
    }

    /// Returns the chunks that have pending notifications.
    pub fn chunks(&self) -> impl Iterator<Item = u16> {
        self.by_chunk.keys().copied()
    }
}

impl Drop for Notifications {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

impl Shard {
    /// Returns the number of pending `disconnected` notifications.
    pub fn pending_notifications(&self) -> usize {
        self.notifications.len
    }

    /// Returns true if there is capacity for another `disconnected` notification.
    pub fn has_notification_capacity(&self) -> bool {
        self.notifications.has_capacity()
    }

    pub(super) fn call(&mut self, now: Time, key: SessionKey, call: EventCall) {
        let Some(session) = self.sessions.get(key) else { return };
        let EventCall { id, event, payload, metadata } = call;
        let event = UserEvent { subject: session.event_subject(), id, time: now, event, payload, metadata };
        let call = CallId { session: key, batch: session.requests.batch_number() };
        self.outputs.push_back(Output::Call { call, event: Box::new(event) });
    }

    /// Handles the result of a handler call. It is ignored if the session has ended or is ending.
    pub(super) fn on_call_done(
        &mut self,
        now: Time,
        call: CallId,
        response: Result<HandlerResponse, EventError>,
    ) {
        let CallId { session: key, batch } = call;
        let Some(session) = self.sessions.get_mut(key) else { return };
        if matches!(session.phase, Phase::Ending(_)) {
            return;
        }
        let bytes_max = self.settings.outbox.bytes_max;
        let fits = |reply: &HandlerReply| reply.payload.bytes.len() + reply.metadata.bytes() <= bytes_max;
        let response = match response {
            // The reply would overflow the outbox and end the session, so refuse it before the append (R4).
            Ok(HandlerResponse { reply: Some(reply), .. }) if !fits(&reply) => Err(EventError::Failed),
            other => other,
        };
        let close = response.as_ref().err().map_or(Close::INTERNAL_ERROR, |error| error.close_frame());
        let response =
            response.map(|HandlerResponse { reply, state }| (reply, state)).map_err(EventError::to_ack_error);
        match session.complete_call(now, batch, response, &mut self.proposer) {
            CallOutcome::NotPending => {}
            CallOutcome::Resolved => self.respond_to_resolved(now, key),
            CallOutcome::Append(record) => {
                let append = AppendId::Batch { session: key, number: batch };
                self.outputs.push_back(Output::Append { append, records: vec![record] });
            }
            CallOutcome::Failed => self.on_event_failed(now, key, close),
        }
    }

    fn on_event_failed(&mut self, now: Time, key: SessionKey, close: Close) {
        if self.sessions[key].identity.subprotocol.encoding() == Encoding::Raw {
            self.close_for_refusal(key, CloseRequest::Now(close));
            self.respond_to_resolved(now, key);
        } else if self.settings.closes_on_event_failure {
            // Drop the queued requests first, or `respond_to_resolved` would start them.
            self.drop_queued_requests(key);
            // Queue the ack now, because none can be sent after the close.
            self.respond_to_resolved(now, key);
            self.close_for_refusal(key, CloseRequest::AfterFlush(close));
            self.append_next_batch(now, key);
        } else {
            self.respond_to_resolved(now, key);
        }
    }

    /// Returns the event number for the session's `disconnected` notification, or `None` if none will be
    /// sent.
    pub(super) fn disconnected_event_number(&mut self, key: SessionKey) -> Option<u64> {
        let should_notify = self.notify_disconnected && self.notifications.has_capacity();
        let session = self.sessions.get_mut(key).filter(|_| should_notify)?;
        Some(match session.ownership.holder {
            Some(holder) if holder == self.proposer.boot() => session.events.next_number(),
            // Only the last holder knows the session's event counter.
            Some(_) | None => EventId::last_number(session.events.boot_count),
        })
    }

    /// Returns the boot that reports a session's end: its holder, or the leader if it has none.
    fn notifier_of(&self, key: SessionKey) -> Option<BootId> {
        self.sessions[key].ownership.holder.or(self.leader())
    }

    /// Returns true if this boot reports the session's end.
    pub(super) fn is_notifier_of(&self, key: SessionKey) -> bool {
        self.is_live && self.notifier_of(key) == Some(self.proposer.boot())
    }

    /// Stores a session's `disconnected` notification as pending, and sends it if this boot is the notifier.
    pub(super) fn queue_notification(&mut self, key: SessionKey, event_number: u64, reason: String) {
        let Some(session) = self.sessions.get(key) else { return };
        let disconnected = session.disconnected_event(event_number, self.state.time(), reason);
        if self.is_notifier_of(key) {
            self.outputs.push_back(Output::Disconnected(Box::new(disconnected.clone())));
        }
        self.notifications.insert(disconnected, self.notifier_of(key));
    }

    /// Takes over and sends the notifications whose notifier is gone.
    pub(super) fn adopt_orphaned_notifications(&mut self) {
        for notification in self.notifications.by_chunk.values_mut().flat_map(BTreeMap::values_mut) {
            if !notification.notifier.is_some_and(|notifier| self.state.nodes().is_live(notifier)) {
                notification.notifier = Some(self.proposer.boot());
                self.outputs.push_back(Output::Disconnected(Box::new(notification.disconnected.clone())));
            }
        }
    }

    pub(super) fn propose_notified(&mut self, now: Time, connection_ids: Vec<ConnectionId>) {
        self.propose(now, Body::Notified { connection_ids }, None, Purpose::Background);
    }

    /// Removes completed notifications. Like every record, this skips chunks whose checkpoint already
    /// includes it.
    pub(super) fn apply_notified(&mut self, offset: Offset, connection_ids: &[ConnectionId]) {
        for id in connection_ids {
            if !self.coverage.as_ref().is_some_and(|coverage| coverage.contains(chunk_of(id), offset)) {
                self.notifications.remove(id);
            }
        }
    }
}

impl EventError {
    /// Returns the ack error for the client. As in Azure Web PubSub, it reveals no details of the failure.
    fn to_ack_error(self) -> AckError {
        let message = match self {
            Self::NoHandler => "No event handler is configured for this event.",
            Self::Busy => "The event handler is busy. The event may be sent again with the same ack id.",
            Self::Failed => "The event handler failed. The event may be sent again with the same ack id.",
        };
        AckError { name: ErrorName::InternalServerError, message: message.to_owned() }
    }

    /// Returns the close frame for a client that is disconnected because of this error.
    fn close_frame(self) -> Close {
        match self {
            Self::NoHandler => Close::NO_EVENT_HANDLER,
            Self::Busy => Close::EVENT_HANDLER_BUSY,
            Self::Failed => Close::EVENT_FAILED,
        }
    }
}

/// Returns the reason text for a `disconnected` notification.
pub(super) fn reason_text(reason: EndReason) -> &'static str {
    match reason {
        EndReason::ClientClosed => "",
        EndReason::ProtocolViolation => "The client broke the protocol or one of its requests failed.",
        EndReason::OutboxFull => "Too many messages were waiting for the client.",
        EndReason::Expired => "The connection recovery timeout expired.",
        EndReason::Evicted => "The gateway was short of memory.",
        EndReason::ClosedByApplication => "Application server closed the connection.",
        EndReason::Stopped => "The gateway was stopped.",
    }
}

/// The `disconnected` reason for a session that cannot be resumed after its gateway crashed.
pub(super) const GATEWAY_RESTARTED_REASON: &str = "The gateway was restarted.";
