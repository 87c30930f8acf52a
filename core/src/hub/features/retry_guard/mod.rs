//! The hub's side of the retry guard: tracks executed requests, sends the pings whose pongs confirm that
//! their acks have arrived, and writes those confirmations to the log.
//!
//! A ping follows the acks on the same socket, so its pong proves that the client has received them. The
//! client will not retry those requests, and the guard can forget them.
//! [`RetryGuard`](session::RetryGuard) explains the whole mechanism. Without a hub rule, it runs only for the sessions that get
//! [`receipts`].

pub mod receipts;
mod sdk_socket;
pub mod session;

use std::sync::Arc;

use super::hooks::Feature;
use super::reports;
use super::rules::HubRules;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::input::SessionHandle;
use crate::hub::state::batch::Batch;
use crate::hub::state::context::{ApplyContext, LiveContext};
use crate::hub::state::session::Session;
use crate::log::{
    AckKey, AckRecord, Body, Confirmation, MessageRecord, Offset, Time, WebhookRecord,
};
use crate::session::{MemoryBudget, Ping, Request, Slot};
use crate::wire::Upstream;

/// The interval between a session's pings while it has unconfirmed requests, in milliseconds.
pub const GUARD_PING_INTERVAL_MS: u64 = 1_000;

/// The retry guard's hooks. Its state is in the sessions.
#[derive(Debug)]
pub struct GuardUpkeep;

impl Feature for GuardUpkeep {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self
    }

    /// Adds the record's request to its session's unconfirmed requests, if the session is reliable and the
    /// request has an ack id. An extended session needs no guard, because its client keeps its ack ids. These
    /// records are tracked:
    ///
    /// * While the guard is on: publishes, transactions, and events that a handler has handled.
    /// * Publishes with a receipt.
    /// * Even if it is off: `RetrySuppressed` records. Such a record logs a retry that the guard has recognised,
    ///   and that is therefore not executed. The retry replaces its original among the unconfirmed requests,
    ///   because the retry's ack can be lost too.
    fn finish_record(&mut self, ctx: &mut ApplyContext) {
        let record = ctx.record;
        let offset = ctx.offset;
        let (has_receipt, clears_suspects) = receipt_effects(ctx);
        let original = if let Body::Ack(AckRecord::RetrySuppressed { original, .. }) = record.body {
            Some(original)
        } else {
            None
        };
        let is_by_rule = ctx.rules().is_retry_guard_on() && is_guarded(&record.body);
        let is_tracked = has_receipt || is_by_rule || original.is_some();
        if !is_tracked && !clears_suspects {
            return;
        }
        ctx.update_session(|session| {
            let guard = &mut session.features.retry_guard;
            if has_receipt || is_by_rule {
                guard.set_has_receipts(has_receipt);
            }
            if clears_suspects {
                guard.remove(Offset(0)..=offset);
            }
            if let Some(ack) = record.key.ack
                && is_tracked
                && session.identity.subprotocol.is_reliable()
                && !session.features.is_extended()
            {
                session.features.retry_guard.insert(offset, ack);
            }
            if let Some(original) = original {
                session.features.retry_guard.remove(original..=original);
            }
        });
    }

    #[inline]
    fn after_record(&mut self, ctx: &mut LiveContext, validated: &ValidatedRecord) {
        if let Some(key) = validated.session {
            schedule_ping(ctx, key);
        }
    }
}

/// Returns whether the record's request has a receipt, and whether it makes the guard forget all earlier requests.
#[inline]
fn receipt_effects(ctx: &mut ApplyContext) -> (bool, bool) {
    let Body::Message(record) = &ctx.record.body else {
        return (false, false);
    };
    match record {
        MessageRecord::Published(published) => (published.has_receipt, published.clears_suspects),
        MessageRecord::Transaction(_) | MessageRecord::Streamed(_) => {
            let session = ctx.session.and_then(|key| ctx.sessions.get(key));
            let has_receipts = session.is_some_and(|it| it.features.retry_guard.has_receipts());
            (false, has_receipts)
        }
        MessageRecord::Sent(_) => (false, false),
    }
}

/// Handles the session's ping timer. If the session has a socket:
///
/// * Tells the guard whether the gateway has stopped reading the socket because of backpressure. The guard
///   period is paused meanwhile, because a retry may be waiting unread.
/// * Sends a ping if its pong would confirm a request. This requires that this gateway holds and owns the
///   session, and, in a cluster, has applied the socket's `Attached` record (R6).
/// * Restarts the timer if the session has unconfirmed requests.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    let is_unconfirmed = ctx.is_unconfirmed(key);
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    let period_ms = session.features.retry_guard.period_ms(&ctx.state.rules);
    session.features.has_ping_timer = false;
    let has_no_pending_request = session.oldest_pending_arrival().is_none();
    let mut outbox = session.outbox.lock();
    let Some(socket) = outbox.attached_socket() else {
        return;
    };
    session.features.retry_guard.set_reading_stopped(
        ctx.now,
        !outbox.is_within_request_limits(),
        period_ms,
    );
    if session.ownership.is_held_and_owned_by(ctx.boot) && !is_unconfirmed {
        if has_no_pending_request {
            // Turn the requests of earlier sockets into suspects. This normally happens with the new socket's
            // first request, but the client may never send one.
            session.features.retry_guard.switch_socket(socket);
        }
        if let Some(ping) = session.features.retry_guard.next_ping(ctx.now, period_ms)
            && session.features.retry_guard.is_serving(socket)
            && !session.features.retry_guard.is_probing()
        {
            ctx.wakers.extend(outbox.ping(ping));
        }
    }
    drop(outbox);
    schedule_ping(ctx, key);
}

/// Forgets the requests that the pong for `ping` confirms, and adds the confirmation to the next `Report`
/// record.
pub fn on_pong(ctx: &mut LiveContext, handle: SessionHandle, ping: Ping) {
    receipts::on_pong(ctx, handle);
    let Some(session) = ctx.sessions.get_mut(handle.key) else {
        return;
    };
    let period_ms = session.features.retry_guard.period_ms(&ctx.state.rules);
    // A pong proves nothing about acks that went to another socket, here or on another gateway. Ignore it
    // unless the guard tracks this socket, and this gateway holds and owns the session.
    if !session.features.retry_guard.is_serving(handle.attach_id)
        || !session.ownership.is_held_and_owned_by(ctx.boot)
    {
        return;
    }
    let Some(offsets) = session.features.retry_guard.confirmed_by(
        ping,
        session.oldest_pending_arrival(),
        period_ms,
    ) else {
        return;
    };
    let after = offsets.start().0 - 1;
    let through = offsets.end().0;
    let confirmation = Confirmation {
        session: session.opened_offset.0,
        after,
        through,
    };
    session.features.retry_guard.confirm(offsets);
    session.charge_state();
    reports::add_confirmation(ctx, confirmation);
}

/// Tells the guard that requests have arrived, and whether they stop the gateway from reading the socket.
#[inline]
pub fn on_received(session: &mut Session, requests: &[Request], now: Time, rules: &HubRules) {
    let guard = &mut session.features.retry_guard;
    if guard.is_empty() {
        return;
    }
    // An application's typing indicator or stream goes on during the probe, and neither is a greeting.
    let may_greet = |request: &Request| {
        !matches!(
            request.message,
            Upstream::GroupState { .. } | Upstream::Stream { .. }
        )
    };
    if let Some(sdk) = guard.sdk_mut()
        && requests.iter().any(may_greet)
    {
        sdk.on_request();
    }
    let is_stopped = !session.outbox.lock().is_within_request_limits();
    guard.set_reading_stopped(now, is_stopped, guard.period_ms(rules));
}

/// Turns the unconfirmed requests into suspects, if `batch` is the first of a new socket.
#[inline]
pub fn on_batch_begun(batch: &mut Batch) {
    batch
        .session
        .features
        .retry_guard
        .switch_socket(batch.slots.socket());
}

/// Returns true if the guard still expects a retry of the request with this ack id and fingerprint.
pub fn is_suspect(batch: &Batch, ack: AckKey) -> bool {
    batch.session.features.retry_guard.is_next_suspect(ack)
}

/// Notes a request that was resent under its original ack id.
pub fn on_resent(batch: &mut Batch, ack: AckKey) {
    batch.session.features.retry_guard.on_resent(ack);
}

/// If `request` is the retry of a suspect, returns a slot whose record logs that instead of executing it.
#[inline]
pub fn suppress_retry(
    batch: &mut Batch,
    request: &Upstream,
    ack: AckKey,
    arrived_at: Time,
) -> Option<Slot> {
    let guard = &batch.session.features.retry_guard;
    if guard.is_empty() {
        return None;
    }
    // The ack of the retry needs a receipt too.
    if guard.has_receipts() && !receipts::is_due(batch, Some(ack.ack_id)) {
        return None;
    }
    let guard = &mut batch.session.features.retry_guard;
    let period_ms = guard.period_ms(&batch.state.rules);
    let original = guard.claim(request, ack, arrived_at, period_ms)?;
    let record = AckRecord::RetrySuppressed {
        connection_id: batch.session.identity.connection_id.clone(),
        original,
    };
    Some(batch.append(Some(ack), Body::Ack(record)))
}

/// Notes a request that is no retry. If it publishes, a client with receipts has given up its suspects. Returns true if the
/// record must say so, or a restart would bring them back.
#[inline]
pub fn on_new_request(batch: &mut Batch, request: &Upstream) -> bool {
    let guard = &mut batch.session.features.retry_guard;
    guard.has_receipts()
        && matches!(
            request,
            Upstream::SendToGroup { .. } | Upstream::Transaction { .. } | Upstream::Stream { .. }
        )
        && guard.give_up_suspects()
        && batch.role.allows_third_version(batch.state)
}

/// Handles the definite failure of the append of the session's batch. The guard period restarts, and the suspects
/// that the batch has claimed can be claimed again.
pub fn on_batch_failed(session: &mut Session, now: Time) {
    let claimed = session.requests.unresolved_records().filter_map(|record| {
        let Body::Ack(AckRecord::RetrySuppressed { original, .. }) = record.body else {
            return None;
        };
        Some(original)
    });
    session.features.retry_guard.on_append_failed(now, claimed);
}

/// Returns true if the guard tracks this kind of request while it is on.
fn is_guarded(body: &Body) -> bool {
    let Body::Message(record) = body else {
        return matches!(body, Body::Webhook(WebhookRecord::Handled { .. }));
    };
    match record {
        MessageRecord::Published(_) => true,
        // Don't track a transaction that only settles leases. Every renewal of a lease has the same
        // content, so the guard would mistake a later renewal for a retry of an earlier one.
        MessageRecord::Transaction(transaction) => {
            !transaction.items.is_empty() || transaction.sequence_id.is_some()
        }
        MessageRecord::Sent(_) | MessageRecord::Streamed(_) => false,
    }
}

/// Forgets the requests that a `Report` record confirms. The gateway that wrote the record forgot them
/// earlier, when the pong arrived.
pub fn apply_confirmations(ctx: &mut ApplyContext, confirmations: &[Confirmation]) {
    for &Confirmation {
        session,
        after,
        through,
    } in confirmations
    {
        if let Some(mut session) = ctx.sessions.find_by_opened_offset(Offset(session)) {
            session
                .features
                .retry_guard
                .confirm(Offset(after.saturating_add(1))..=Offset(through));
            session.charge_state();
        }
    }
}

/// Starts the session's ping timer if it has unconfirmed requests and a socket on this gateway.
#[inline]
pub fn schedule_ping(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(session) = ctx.sessions.get_mut(key)
        && !session.features.retry_guard.is_empty()
        && !session.features.has_ping_timer
        && session.outbox.lock().is_attached()
    {
        session.features.has_ping_timer = true;
        ctx.timers.set(
            ctx.now.plus_ms(GUARD_PING_INTERVAL_MS),
            Timer::Feature(FeatureTimer::Ping(key)),
        );
    }
}
