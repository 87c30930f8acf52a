//! Turns a session's requests into batches of records, and answers them once they are resolved (R7). A
//! finishing session accepts no new requests, and ends once its pending ones are resolved. An ending
//! session waits for its `Ended` record. A session is paused while `state::debts` serves others first.
//!
//! * `validation`: checks each request through a `Batch`, and builds its record or refusal.
//! * `order`: keeps publishes in order after one has failed.
//! * `events`: completes a user event once its handler has answered.

pub mod events;
mod order;
mod validation;

use super::base::ids::{AppendId, SessionKey};
use super::base::refusals::RequestSummary;
use super::base::stats::Stats;
use super::base::verdict::ValidatedRecord;
use super::features::routes;
use super::input::{CallId, CallKind, SessionHandle};
use super::output::{Output, UserEvent};
use super::sessions::eviction::Eviction;
use super::sessions::{end, rate_limit, suspension};
use super::state::batch::Batch;
use super::state::context::LiveContext;
use super::state::debts::{Grant, Turn, Waits};
use super::state::session::{Phase, Session};
use crate::log::{Body, EventId, FailureCertainty, Time};
use crate::session::{AppendOutcome, Arrival, CloseRequest, Principal, Rejection, Request};
use crate::wire::{Close, Encoding, Upstream};

/// Queues the requests from one read of a socket, and starts the next batch if possible. If requests remain
/// queued, checks the memory budget. The requests are dropped if the socket is no longer attached, its token
/// has been refused, or the session is finishing or ending.
pub fn receive(
    ctx: &mut LiveContext,
    eviction: &Eviction,
    handle: SessionHandle,
    mut requests: Vec<Request>,
) {
    let Some(session) = ctx.sessions.get_mut(handle.key) else {
        return;
    };
    if session.phase != Phase::Live || !session.outbox.lock().accepts_requests(handle.attach_id) {
        // The outbox counts the session's pending requests, in order to limit them (R9), and the next socket
        // inherits that count. So subtract the dropped requests from it.
        let bytes = requests.iter().map(|request| request.bytes).sum();
        return session
            .outbox
            .lock()
            .resolve_requests(requests.len(), bytes);
    }
    let arrival = Arrival {
        time: ctx.now,
        socket: handle.attach_id,
    };
    routes::on_received(ctx, handle.key, &mut requests);
    rate_limit::queue_requests(ctx, handle.key, arrival, requests);
    append_next_batch(ctx, handle.key);
    let has_waiting_requests = |session: &Session| {
        session.requests.has_queued()
            || session.requests.has_invocations()
            || session.throttled_count() > 0
    };
    if ctx
        .sessions
        .get(handle.key)
        .is_some_and(has_waiting_requests)
    {
        // Queued requests use memory. The budget is otherwise checked when records are applied, which does
        // not happen while the log is stalled.
        eviction.check_pressure(ctx.budget);
    }
}

/// Validates the session's queued requests and appends them as its next batch (R7). Immediately answers the
/// requests at the front of the batch that need no record. May also call an event handler, or close the socket to refuse a request.
///
/// Does nothing while the socket is unconfirmed: its `Attached` record has not been applied yet. Otherwise
/// first starts the waiting invocations, which are not part of any batch.
#[inline]
pub fn append_next_batch(ctx: &mut LiveContext, key: SessionKey) {
    append_batch(ctx, key, None);
}

/// Like `append_next_batch`. `turn` is set if the session's wait has just ended.
fn append_batch(ctx: &mut LiveContext, key: SessionKey, turn: Option<&mut Turn>) {
    if ctx.is_unconfirmed(key) {
        return;
    }
    routes::start_unordered(ctx, key);
    let Some(grant) = prepare_batch(ctx, key, turn) else {
        return;
    };
    let Some(mut batch) = Batch::begin(ctx, key, grant) else {
        return;
    };
    validation::fill(&mut batch);
    let work = batch.finish();

    if let Some(last) = work.records.last() {
        ctx.shared.on_append(last.key.append.counter);
    }
    let append = AppendId::Batch {
        session: key,
        number: work.number,
    };
    ctx.append(append, work.records);
    if let Some(event) = work.event {
        call_handler(ctx, key, work.number, event);
    }
    match work.close {
        None => {}
        Some(Close::UNKNOWN_SEQUENCE_ID) => end::close_for_rollback(ctx, key),
        Some(close) => end::close_for_refusal(ctx, key, CloseRequest::Now(close)),
    }
    if !ctx.sessions[key].requests.is_awaiting_append() {
        respond_to_resolved(ctx, key);
    }
}

/// Returns a grant if the session may begin a batch now. Otherwise does what is due instead, if anything.
fn prepare_batch(ctx: &mut LiveContext, key: SessionKey, turn: Option<&mut Turn>) -> Option<Grant> {
    let session = ctx.sessions.get_mut(key)?;
    if session.requests.has_batch() || matches!(session.phase, Phase::Ending(_)) {
        return None;
    }
    if !session.ownership.is_held_and_owned_by(ctx.boot) {
        hand_off_if_moved(ctx, key);
        return None;
    }
    let Some(first) = session.requests.queued().next().map(Waits::of) else {
        on_queue_empty(ctx, key, turn);
        return None;
    };
    if session.requests.is_paused {
        return None;
    }
    let grant = ctx
        .debts
        .admit(ctx.now, ctx.timers, key, session.principal(), first, turn);
    session.requests.is_paused = grant.is_none();
    ctx.stats.paused += u64::from(grant.is_none());
    grant
}

/// Queues the handoff of a session that has moved to another gateway, if this boot still owns it and no invocation
/// is running (R7).
fn hand_off_if_moved(ctx: &mut LiveContext, key: SessionKey) {
    let session = &ctx.sessions[key];
    let ownership = session.ownership;
    if ownership.is_owned_by(ctx.boot)
        && ownership.holder.is_some()
        && !routes::blocks_handoff(session)
    {
        ctx.handoffs.queue_handoff(key, ownership.attach_offset);
    }
}

/// Serves the requests that a rate limit has delayed. If there are none, ends a finishing session.
fn on_queue_empty(ctx: &mut LiveContext, key: SessionKey, turn: Option<&mut Turn>) {
    let session = &ctx.sessions[key];
    if session.throttled_count() > 0 {
        if rate_limit::serve_throttled(ctx, key) {
            append_batch(ctx, key, turn);
        }
    } else if let Phase::Finishing(reason) = session.phase {
        end::end_session(ctx, key, reason, None);
    }
}

/// Calls the event handler for the user event that forms the session's batch number `batch`.
fn call_handler(ctx: &mut LiveContext, key: SessionKey, batch: u64, request: Upstream) {
    let Upstream::Event {
        event,
        payload,
        metadata,
        ack_id,
    } = request
    else {
        return;
    };
    let session = &mut ctx.sessions[key];
    let id = match ack_id {
        Some(ack_id) => EventId::FromAckId(ack_id),
        None => EventId::FromCounter(session.events.next_number()),
    };
    let event = Box::new(UserEvent {
        subject: session.event_subject(),
        id,
        time: ctx.now,
        event,
        payload,
        metadata,
    });
    let call = CallId {
        session: key,
        kind: CallKind::Event,
        number: batch,
        state_renewals: session.features.token.state_renewals(),
    };
    ctx.outputs.push_back(Output::Call { call, event });
    end_if_awaiting_call(ctx, key);
}

/// Continues the sessions whose turn has come.
#[inline]
pub fn serve_turns(ctx: &mut LiveContext) {
    while let Some(turn) = ctx.debts.turns.pop_waiting(ctx.now, ctx.timers) {
        take_turn(ctx, turn);
    }
}

/// Continues the sessions that have waited for a principal's rates, as far as those allow.
pub fn serve_over_rate(ctx: &mut LiveContext, principal: Principal) {
    let mut count = ctx.debts.rates.on_timer(ctx.now, ctx.timers, principal);
    while count > 0
        && let Some(turn) = ctx.debts.rates.pop_over_rate(ctx.now, principal)
    {
        count -= usize::from(ctx.sessions.get(turn.key).is_some());
        take_turn(ctx, turn);
    }
}

fn take_turn(ctx: &mut LiveContext, mut turn: Turn) {
    if let Some(session) = ctx.sessions.get_mut(turn.key) {
        session.requests.is_paused = false;
        append_batch(ctx, turn.key, Some(&mut turn));
    }
    ctx.debts.turns.end_turn(ctx.now, turn);
}

/// Resolves the request whose record has been read back, according to the fold's verdict:
///
/// * The record took effect: the request succeeds.
/// * The record was ignored, because an earlier record has the same ack id: the request has been executed
///   before, and is treated like one whose record took effect.
/// * The record was rejected, for example because of its message id, producer epoch or rewind: the request
///   fails. A raw client can't receive an error ack, so its socket is closed.
pub fn on_record_resolved(ctx: &mut LiveContext, validated: &ValidatedRecord) {
    let outcome = routes::append_outcome(ctx, validated);
    let Some((key, session)) = validated
        .session
        .and_then(|key| Some((key, ctx.sessions.get_mut(key)?)))
    else {
        return;
    };
    if !session
        .requests
        .set_outcome(&validated.record.key.append, outcome)
    {
        return;
    }
    if outcome != AppendOutcome::Applied {
        report_refusal(ctx.stats, ctx.now, session, &validated.record.body, outcome);
        if validated.record.sequence_ack.is_some() {
            session.outbox.lock().on_ack_floor_lost();
        }
        if session.identity.subprotocol.encoding() == Encoding::Raw {
            end::close_for_refusal(ctx, key, CloseRequest::Now(Close::RAW_SEND_REFUSED));
        }
    }
    if let AppendOutcome::Rejected(Rejection::TokenRevoked, _) = outcome {
        drop_renewed_socket(ctx, key);
    }
    respond_to_resolved(ctx, key);
}

/// Reports the request whose record has not taken effect.
fn report_refusal(
    stats: &mut Stats,
    now: Time,
    session: &Session,
    body: &Body,
    outcome: AppendOutcome,
) {
    if let Some(error) = outcome.to_error(body)
        && let Some(request) = RequestSummary::of_record(body)
    {
        stats.refusals.record(now, session.ids(), request, &error);
    }
}

/// Drops the socket of a session that has renewed its token while a request of the revoked one was being appended. The
/// client then sends all unanswered requests again, so that the later ones can't overtake the one that was ignored.
fn drop_renewed_socket(ctx: &mut LiveContext, key: SessionKey) {
    let session = &mut ctx.sessions[key];
    end::drop_queued_requests(session, ctx.now, ctx.user_rates);
    let mut outbox = session.outbox.lock();
    if let Some(socket) = outbox.attached_socket()
        && outbox.accepts_requests(socket)
    {
        outbox.drop_socket();
        ctx.handoffs.mark_changed(key);
    }
}

/// Handles a failed append of the session's batch number `batch`. Returns false if the append must be
/// retried. The cases are:
///
/// * The session has ended, or has started a later batch: does nothing, and returns true.
/// * This attempt or an earlier one may have stored the batch: returns false.
/// * The batch is definitely not in the log: fails its unresolved requests, and returns true. Later publishes
///   are refused until the client retries the failed ones (R7). A raw client can't receive an error ack, so
///   its socket is closed.
pub fn on_batch_failed(
    ctx: &mut LiveContext,
    key: SessionKey,
    batch: u64,
    failure: FailureCertainty,
) -> bool {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return true;
    };
    if session.requests.batch_number() != batch {
        return true;
    }
    if !session.requests.record_failure(failure) {
        return false;
    }
    if session
        .requests
        .unresolved_records()
        .any(|record| record.sequence_ack.is_some())
    {
        session.outbox.lock().on_ack_floor_lost();
    }
    order::on_batch_failed(session, ctx.now);
    routes::on_batch_failed(ctx, key);
    let session = &mut ctx.sessions[key];
    let failed: Vec<_> = session.requests.unresolved_records().cloned().collect();
    for record in failed {
        let outcome = AppendOutcome::Failed;
        session.requests.set_outcome(&record.key.append, outcome);
        ctx.proposer.resolve(record.key.append.counter);
        report_refusal(ctx.stats, ctx.now, session, &record.body, outcome);
    }
    if session.identity.subprotocol.encoding() == Encoding::Raw {
        // Close the socket, so that the client's later messages are not delivered without the failed one.
        end::close_for_refusal(ctx, key, CloseRequest::Now(Close::NOT_STORED));
    }
    respond_to_resolved(ctx, key);
    true
}

/// Answers the resolved requests at the front of the batch, and starts the next batch once all are answered.
/// While the socket still waits for its `Attached` record, nothing is sent and no batch starts.
pub fn respond_to_resolved(ctx: &mut LiveContext, key: SessionKey) {
    let is_unconfirmed = ctx.is_unconfirmed(key);
    if routes::holds_acks(ctx, key) {
        return;
    }
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    // A socket gets no acks until its `Attached` record has confirmed it. If this gateway is the session's
    // holder, the acks wait for that record. If it is not, they are discarded, because another gateway now
    // answers the client.
    if is_unconfirmed && session.ownership.is_held_by(ctx.boot) {
        return;
    }
    let mut outbox = session.outbox.lock();
    let mut unlogged_duplicates = 0;
    while let Some(resolved) = session.requests.resolve_next(&session.ack_window) {
        outbox.resolve_requests(1, resolved.bytes);
        if let Some(response) = resolved.stream_response
            && !is_unconfirmed
            && routes::is_response_current(ctx.state, session, &response)
        {
            ctx.wakers.extend(outbox.reply(*response));
        }
        if !is_unconfirmed && let Some(mut response) = resolved.response {
            routes::complete_ack(&mut response, session, ctx.epoch);
            unlogged_duplicates += usize::from(response.is_duplicate_ack() && !resolved.has_record);
            ctx.stats.record_response(&response);
            let (identity, features) = (&session.identity, &mut session.features);
            let waker = routes::send_receipt_before(&response, identity, features, &mut outbox);
            ctx.wakers.extend(waker);
            ctx.wakers.extend(outbox.reply(response));
        }
    }
    drop(outbox);
    if !is_unconfirmed && !session.requests.has_batch() {
        routes::on_batch_resolved(session, ctx.state, ctx.wakers);
        suspension::close_if_answered(session, ctx.boot, ctx.wakers);
        if let Some(order) = &mut session.local.retry_order {
            order.on_batch_resolved(ctx.now);
        }
        append_next_batch(ctx, key);
    }
    for _ in 0..unlogged_duplicates {
        routes::on_unlogged_duplicate(ctx);
    }
}

/// Ends the session now if it is finishing, and its batch waits for a call of an event handler. The call may
/// be slow, and the session has no socket left to deliver the reply on. The call itself is not cancelled.
/// Requests queued after the call are not executed.
pub fn end_if_awaiting_call(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(Session {
        phase: Phase::Finishing(reason),
        requests,
        ..
    }) = ctx.sessions.get(key)
        && requests.is_awaiting_handler()
    {
        end::end_session(ctx, key, *reason, None);
    }
}
