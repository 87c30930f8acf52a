//! The hub's side of event handler (webhook) calls and notifications.
//!
//! ```text
//! user event   -> Output::Call -> handler -> Input::CallDone -> `Handled` record -> reply, new state, ack
//! session ends -> Output::Disconnected -> handler -> Input::Notified -> `Notified` record -> done
//! ```
//! A user event is an event that a client sends to the application's handler. Applying its `Handled` record
//! delivers the handler's reply, stores the new connection state and acks the event.
//!
//! If a crash interrupts a call, the call is repeated with the same event id when the client resends the
//! event. A `disconnected` notification stays in the fold's state, across restarts, until the driver reports
//! it as complete: it needs no further attempt. It outlives even the emptying of its hub, and the erasure that follows. So
//! the removal of such a notification requests another erasure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::hooks::Feature;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::proposals::Purpose;
use crate::hub::input::EventError;
use crate::hub::output::Output;
use crate::hub::state::context::{ApplyContext, Change, EndCause, EndedSession, LiveContext};
use crate::log::{
    Body, BootId, ChunkCheckpoint, Disconnected, EndReason, EventId, HandlerReply, HandlerState,
    WebhookRecord, chunk_of,
};
use crate::session::{Holdings, MemoryBudget, Principal};
use crate::wire::{AckError, Close, ConnectionId, ErrorName, allocation_bytes};

/// Applies a handler's response: stores the new connection state, if any, and delivers the reply. The reply
/// is an ordinary message, so it precedes the event's ack, and a disconnected client receives it after
/// resuming.
pub fn apply_handled(
    ctx: &mut ApplyContext,
    reply: Option<&HandlerReply>,
    state: Option<&HandlerState>,
    state_renewals: u32,
) {
    if let Some(state) = state {
        ctx.update_session(|session| session.set_state_from_call(state, state_renewals));
    }
    if let (Some(reply), Some(key)) = (reply, ctx.session) {
        ctx.deliver(MessageSource::Reply(reply), 0, &[key]);
    }
}

/// Sends an ended session's `disconnected` notification, if it has one and this boot is the notifier. The
/// notifier is the session's holder, or the leader if it had none.
fn notify_disconnected(ctx: &mut LiveContext, ended: &EndedSession) {
    if ctx.role.is_live_as(ended.notifier) {
        ctx.outputs
            .extend(disconnected_event(ended).map(|event| Output::Disconnected(Box::new(event))));
    }
}

/// Proposes the `Notified` record that removes these sessions' `disconnected` notifications, which are
/// complete.
pub fn propose_notified(ctx: &mut LiveContext, connection_ids: Vec<ConnectionId>) {
    ctx.propose(
        Body::Webhook(WebhookRecord::Notified { connection_ids }),
        Purpose::Background,
    );
}

/// The pending `disconnected` notifications of ended sessions. They are grouped by their session's chunk, and
/// stored in that chunk's checkpoint.
///
/// A session ends without a notification if the pool for notifications refuses its principal. That is checked
/// when the end is proposed, so ending many sessions at once, as a shutdown does, can exceed the pool.
#[derive(Debug)]
pub struct Notifications {
    by_chunk: BTreeMap<u16, BTreeMap<ConnectionId, PendingNotification>>,
    /// The number of notifications in all chunks.
    len: usize,
    /// The bytes of each principal's notifications.
    holdings: Holdings,
    /// True if an event handler of the application subscribes to `disconnected` events.
    is_enabled: bool,
    /// The number of removed notifications that had outlived an emptying of the hub.
    erasure_requests: u64,
}

#[derive(Debug)]
struct PendingNotification {
    disconnected: Disconnected,
    /// The boot that sends the notification. If it is `None`, this boot sends the notification once it is the
    /// hub's oldest. It is `None` in two cases:
    ///
    /// * The session ended without a holder, and the hub had no leader.
    /// * The notification was restored from a checkpoint, which does not store the notifier. The original
    ///   notifier is older than this boot, so it is gone by then.
    notifier: Option<BootId>,
}

/// The approximate memory per notification, in bytes, here and in the driver's send queue. Excludes names,
/// the reason and the connection state.
const NOTIFICATION_BYTES: usize = 3 * allocation_bytes(size_of::<Disconnected>());

fn memory_bytes(notification: &PendingNotification) -> usize {
    let Disconnected {
        subject, reason, ..
    } = &notification.disconnected;
    NOTIFICATION_BYTES + subject.size_bytes() + 2 * reason.len()
}

fn principal_of(notification: &PendingNotification) -> Principal {
    Principal::of_session(&notification.disconnected.subject.identity)
}

impl Feature for Notifications {
    fn new(budget: &Arc<MemoryBudget>) -> Self {
        let mut holdings = Holdings::default();
        holdings.attach(budget.notifications(), budget.hub());
        Self {
            by_chunk: BTreeMap::new(),
            len: 0,
            holdings,
            is_enabled: false,
            erasure_requests: 0,
        }
    }

    fn is_idle(&self) -> bool {
        self.len == 0
    }

    /// Stores the notifications of the sessions that have ended.
    #[inline]
    fn apply_session_changes(&mut self, ctx: &mut ApplyContext) {
        for change in ctx.changes() {
            if let Change::Ended(ended) = change
                && let Some(disconnected) = disconnected_event(ended)
            {
                self.insert(disconnected, ended.notifier);
            }
        }
    }

    fn add_chunks(&self, chunks: &mut BTreeSet<u16>) {
        chunks.extend(self.by_chunk.keys());
    }

    fn save_chunk(&self, chunk: u16, checkpoint: &mut ChunkCheckpoint) {
        checkpoint.pending_notifications = self.in_chunk(chunk).cloned().collect();
    }

    fn restore_chunk(&mut self, _: u16, checkpoint: &mut ChunkCheckpoint) {
        for disconnected in checkpoint.pending_notifications.drain(..) {
            self.insert(disconnected, None);
        }
    }

    fn on_change(&mut self, ctx: &mut LiveContext, change: &Change) {
        if let Change::Ended(ended) = change {
            notify_disconnected(ctx, ended);
        } else if let Change::BootsChanged { .. } = change {
            self.take_over_from_gone_notifiers(ctx);
        }
    }
}

impl Notifications {
    pub fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub fn erasure_requests(&self) -> u64 {
        self.erasure_requests
    }

    /// Removes the completed notifications that a `Notified` record lists.
    pub fn apply(&mut self, ctx: &ApplyContext, connection_ids: &[ConnectionId]) {
        for id in connection_ids
            .iter()
            .filter(|id| ctx.sessions.contains_chunk(chunk_of(id)))
        {
            if let Some(removed) = self.remove(id)
                && ctx.hub_state().is_emptied_since(removed.time)
            {
                self.erasure_requests += 1;
            }
        }
    }

    /// Takes over and sends the notifications whose notifier is gone, or unknown after a restore. Does
    /// nothing unless this boot is the hub's oldest.
    fn take_over_from_gone_notifiers(&mut self, ctx: &mut LiveContext) {
        if !ctx.role.is_oldest(ctx.state) {
            return;
        }
        for notification in self.by_chunk.values_mut().flat_map(BTreeMap::values_mut) {
            if !notification
                .notifier
                .is_some_and(|notifier| ctx.state.nodes().is_live(notifier))
            {
                notification.notifier = Some(ctx.boot);
                ctx.outputs.push_back(Output::Disconnected(Box::new(
                    notification.disconnected.clone(),
                )));
            }
        }
    }

    /// Returns a chunk's notifications, ordered by connection id.
    pub fn in_chunk(&self, chunk: u16) -> impl Iterator<Item = &Disconnected> {
        let notifications = self
            .by_chunk
            .get(&chunk)
            .into_iter()
            .flat_map(BTreeMap::values);
        notifications.map(|notification| &notification.disconnected)
    }

    fn insert(&mut self, disconnected: Disconnected, notifier: Option<BootId>) {
        let id = disconnected.subject.identity.connection_id.clone();
        let notification = PendingNotification {
            disconnected,
            notifier,
        };
        self.remove(&id);
        self.len += 1;
        let bytes = memory_bytes(&notification);
        self.holdings.add(principal_of(&notification), bytes);
        self.by_chunk
            .entry(chunk_of(&id))
            .or_default()
            .insert(id, notification);
    }

    fn remove(&mut self, id: &ConnectionId) -> Option<Disconnected> {
        let chunk = chunk_of(id);
        let chunk_entries = self.by_chunk.get_mut(&chunk)?;
        let removed = chunk_entries.remove(id)?;
        if chunk_entries.is_empty() {
            self.by_chunk.remove(&chunk);
        }
        self.len -= 1;
        let bytes = memory_bytes(&removed);
        self.holdings.remove(principal_of(&removed), bytes);
        Some(removed.disconnected)
    }
}

impl EventError {
    /// Returns the ack error for the client. As in Azure Web PubSub, it reveals no details of the failure.
    pub(in crate::hub) fn to_ack_error(self) -> AckError {
        let name = if self == Self::InvalidMetadata {
            ErrorName::BadRequest
        } else {
            ErrorName::InternalServerError
        };
        let message = match self {
            Self::InvalidMetadata => {
                "An event's metadata is sent as HTTP headers, so a value may not have a line break or another \
                 control character."
            }
            Self::NoHandler => "No event handler is configured for this event.",
            Self::Busy => {
                "The event handler is busy. The event may be sent again with the same ack id."
            }
            Self::Failed | Self::UnusableResponse => {
                "The event handler failed. The event may be sent again with the same ack id."
            }
        };
        AckError {
            name,
            message: message.to_owned(),
        }
    }

    /// Returns the close frame for a client that is disconnected because of this error.
    pub(in crate::hub) fn close_frame(self) -> Close {
        match self {
            Self::NoHandler => Close::NO_EVENT_HANDLER,
            Self::Busy => Close::EVENT_HANDLER_BUSY,
            Self::InvalidMetadata | Self::Failed | Self::UnusableResponse => Close::EVENT_FAILED,
        }
    }
}

/// Builds an ended session's `disconnected` event, or returns `None` if the application is not to be
/// notified.
fn disconnected_event(ended: &EndedSession) -> Option<Disconnected> {
    // The event's id is made from a number that no other event of the session may have. Only the holder knows
    // which numbers are used, but every gateway must compute the same one here:
    //
    // * An `Ended` record (`Decided`) carries the number, or `None` if there is to be no notification.
    // * Other records that end a session carry no number. Each boot that serves a session numbers its events
    //   from a range of its own, and never uses the last number of that range. So take that last number.
    let last_number = EventId::last_number(ended.session.events.boot_count);
    let (number, reason) = match &ended.cause {
        EndCause::Decided {
            reason,
            event_number,
            close_reason,
            ..
        } => (
            (*event_number)?,
            close_reason.as_deref().unwrap_or(reason_text(*reason)),
        ),
        EndCause::Closed { message, notify } => (notify.then_some(last_number)?, message.as_str()),
        EndCause::TokenRevoked { notify, .. } => (
            notify.then_some(last_number)?,
            reason_text(EndReason::TokenRevoked),
        ),
        EndCause::BootGone { notify } => {
            (notify.then_some(last_number)?, "The gateway was restarted.")
        }
    };
    Some(
        ended
            .session
            .disconnected_event(number, ended.time, reason.to_owned()),
    )
}

/// Returns the reason text for a `disconnected` notification.
fn reason_text(reason: EndReason) -> &'static str {
    match reason {
        EndReason::ClientClosed => "",
        EndReason::ProtocolViolation => {
            "The client broke the protocol or one of its requests failed."
        }
        EndReason::OutboxFull => "Too many messages were waiting for the client.",
        EndReason::Expired => "The connection recovery timeout expired.",
        EndReason::Evicted => "The gateway was short of memory.",
        EndReason::ClosedByApplication => "Application server closed the connection.",
        EndReason::Stopped => "The gateway was stopped.",
        EndReason::TokenRevoked => Close::TOKEN_REVOKED.reason,
        EndReason::TokenExpired => Close::TOKEN_EXPIRED.reason,
    }
}
