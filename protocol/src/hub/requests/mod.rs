//! Turns a session's requests into batches of records, and answers them once they are resolved (R7). A
//! finishing session accepts no new requests, and ends once its pending ones are resolved. An ending
//! session waits for its `Ended` record. A session is paused for a few milliseconds after its requests were
//! expensive to validate, so that other sessions get their turn. `pacing` has the other causes of a pause.

use std::cell::Cell;

use crate::hub::features::state::NewRecord;
use crate::hub::features::{history, invocations, reports, streams};
use crate::hub::sessions::pacing::{SHORTAGE_FACTOR, VISIT_WEIGHT, membership_cost, record_weight};
use crate::hub::sessions::{end, rate_limit};
use crate::hub::{
    AppendId, CallId, CallKind, Eviction, IgnoreReason, LiveContext, Output, SessionHandle,
    SessionKey, Timer, UserEvent, ValidatedRecord, Verdict,
};
use crate::log::{Body, FailureCertainty};
use crate::session::{
    AppendOutcome, Arrival, BATCH_WEIGHT_MAX, BacklogCheck, CloseRequest, EventCall, HubChecks,
    Join, JoinLimits, NextBatch, Phase, Request, Session,
};
use crate::wire::{Close, Downstream, Encoding, ErrorName};

/// Queues the requests from one read of a socket, and starts the next batch if possible. If requests remain
/// queued, checks the memory budget. The requests are dropped if the socket is no longer attached, or the
/// session is finishing or ending.
pub fn receive(
    ctx: &mut LiveContext,
    eviction: &Eviction,
    handle: SessionHandle,
    mut requests: Vec<Request>,
) {
    let Some(session) = ctx.sessions.get_mut(handle.key) else {
        return;
    };
    if session.phase != Phase::Live || !session.is_attached_to(handle.attach_id) {
        // The outbox counts the session's pending requests, in order to limit them (R9), and the next socket
        // inherits that count. So subtract the dropped requests from it.
        let bytes = requests.iter().map(|request| request.bytes).sum();
        return session
            .outbox
            .lock()
            .resolve_requests(requests.len(), bytes);
    }
    if !session.retry_guard.is_empty() {
        let is_stopped = !session.outbox.lock().is_within_request_limits();
        session.retry_guard.set_reading_stopped(
            ctx.now,
            is_stopped,
            ctx.state.rules.guard_period_ms(),
        );
    }
    let arrival = Arrival {
        time: ctx.now,
        socket: handle.attach_id,
    };
    invocations::apply_cancels(ctx, handle.key, &mut requests);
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
/// requests at the front of the batch that need no record. May also call an event handler, pause the session
/// if validation was expensive, or close the socket to refuse a request.
///
/// Does nothing while the socket is unconfirmed: its `Attached` record has not been applied yet. Otherwise
/// first starts the waiting invocations, which are not part of any batch. Then no batch starts in these
/// cases, of which the first that matches applies:
///
/// * Another batch is in flight, or the session is ending.
/// * This boot is not both holder and owner. If it is still the owner of a session that has moved to another
///   gateway, and no invocation is running, it queues the session's release.
/// * No request is queued. The requests that a rate limit has delayed are then served, which may start a
///   batch after all. If there are none of those either, a finishing session is ended.
/// * The session is paused, or has to pause because the batches in flight are too heavy.
pub fn append_next_batch(ctx: &mut LiveContext, key: SessionKey) {
    if ctx.is_unconfirmed(key) {
        return;
    }
    invocations::start_waiting(ctx, key);
    let rewinds = ctx.rewind_check();
    let Some((session, groups)) = ctx.sessions.get_with_groups(key) else {
        return;
    };
    if session.requests.has_batch() || matches!(session.phase, Phase::Ending(_)) {
        return;
    }
    if !session.ownership.is_held_and_owned_by(ctx.boot) {
        let is_invoking = session
            .invocations
            .as_ref()
            .is_some_and(|invocations| !invocations.running.is_empty());
        if session.ownership.is_owned_by(ctx.boot)
            && session.ownership.holder.is_some()
            && !is_invoking
        {
            ctx.handoffs
                .queue_release(key, session.ownership.attach_offset);
        }
        return;
    }
    if session.requests.is_empty() {
        if session.throttled_count() > 0 {
            if rate_limit::serve_throttled(ctx, key) {
                append_next_batch(ctx, key);
            }
        } else if let Phase::Finishing(reason) = session.phase {
            end::end_session(ctx, key, reason, None);
        }
        return;
    }
    if session.requests.is_paused() {
        return;
    }
    let principal = session.principal();
    let account = ctx.budget.account(principal);
    if !ctx.pacing.admit_batch(key, account) {
        return session.requests.pause();
    }
    let groups_max = ctx.config.groups_per_session_max;
    let join_limits = JoinLimits {
        groups_max,
        budget: ctx.budget,
        principal,
    };
    let producer = session.producer;
    let mut check = |body: &Body| {
        let request = NewRecord {
            body,
            producer,
            principal,
            now: ctx.now,
            budget: ctx.budget,
        };
        ctx.state
            .admit(&request)
            .inspect_err(|why| ctx.stats.record_rejection(*why))
    };
    let user_id = session.identity.user_id.as_ref();
    let user_bytes = user_id.map_or(0, |user_id| user_id.as_str().len());
    let mut paused_until = None;
    let visits = Cell::new(0);
    let mut must_wait = |request: &Request| {
        if let Some(cost) = membership_cost(&ctx.state.rules, user_bytes, request) {
            paused_until = ctx.pacing.charge_changes(ctx.now, principal, cost);
        }
        paused_until.is_some() || visits.get() * VISIT_WEIGHT >= BATCH_WEIGHT_MAX
    };
    let plan_rewind = |join: Join<'_>| {
        rewinds.plan(
            join.rewind,
            std::slice::from_ref(join.group),
            |_| join.is_new || join.rewind.is_some(),
            || join.outbox.lock().free_capacity(),
            &visits,
        )
    };
    let admission = ctx
        .backpressure
        .admission(ctx.state, ctx.proposer, ctx.config);
    let mut check_backlog = admission.map(|mut admission| {
        move |body: &Body, has_ack_id: bool| {
            admission
                .admit(body, has_ack_id)
                .map_err(|(subscription, limit)| limit.to_ack_error(subscription.name()))
        }
    });
    let hub = HubChecks {
        check: &mut check,
        check_backlog: check_backlog
            .as_mut()
            .map(|check| check as &mut BacklogCheck),
        weigh: &|body| record_weight(groups, body),
        must_wait: &mut must_wait,
        check_presence_suffix: &|group| ctx.state.rules.check_presence_suffix(group),
        plan_rewind: &plan_rewind,
        original_position: &|body, why| {
            history::positions::of_original(rewinds.state, *rewinds.epoch, body, producer, why)
        },
        guard_period_ms: ctx.state.rules.guard_period_ms(),
        open_streams: ctx.state.streams.of(&session.identity.connection_id),
    };
    let NextBatch {
        records,
        call,
        close,
    } = session.next_batch(ctx.now, ctx.proposer, join_limits, hub);
    if let Some(deadline) = paused_until {
        ctx.stats.throttled += 1;
        ctx.timers.set(deadline, Timer::Pause(key));
    } else if session.requests.is_paused() {
        ctx.timers.set_pause(ctx.now, key);
    }
    let weight = session.requests.batch_weight();
    let mut lasting_weight = visits.get() * VISIT_WEIGHT;
    if ctx.budget.is_exceeded_by_hub() {
        lasting_weight += SHORTAGE_FACTOR * weight;
    }
    ctx.pacing
        .charge_lasting(ctx.now, ctx.timers, account, lasting_weight);
    let batch = session.requests.batch_number();
    if let Some(last) = records.last() {
        ctx.backpressure.on_append(last.key.append.counter);
        if let Some(charge) = ctx.pacing.charge_batch(account, weight) {
            session.requests.hold_for_batch(charge);
        }
    }
    ctx.append(
        AppendId::Batch {
            session: key,
            number: batch,
        },
        records,
    );
    if let Some(EventCall {
        id,
        event,
        payload,
        metadata,
    }) = call
    {
        let subject = ctx.sessions[key].event_subject();
        let event = Box::new(UserEvent {
            subject,
            id,
            time: ctx.now,
            event,
            payload,
            metadata,
        });
        ctx.outputs.push_back(Output::Call {
            call: CallId {
                session: key,
                kind: CallKind::Event,
                number: batch,
            },
            event,
        });
        end_if_awaiting_call(ctx, key);
    }
    if let Some(close) = close {
        ctx.stats.ended_for_rollback += u64::from(close == Close::UNKNOWN_SEQUENCE_ID);
        end::close_for_refusal(ctx, key, CloseRequest::Now(close));
    }
    // Requests at the front of the batch that need no record can be answered now.
    if !ctx.sessions[key].requests.is_awaiting_append() {
        respond_to_resolved(ctx, key);
    }
}

/// Continues a paused session.
pub fn end_pause(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    session.requests.end_pause();
    append_next_batch(ctx, key);
}

/// Resolves the request whose record has been read back, according to the fold's verdict:
///
/// * The record took effect: the request succeeds.
/// * The record was ignored, because an earlier record has the same ack id: the request has been executed
///   before, and is treated like one whose record took effect.
/// * The record was rejected, for example because of its message id, producer epoch or rewind: the request
///   fails. A raw client can't receive an error ack, so its socket is closed.
pub fn on_record_resolved(ctx: &mut LiveContext, validated: &ValidatedRecord) {
    let rewind_error = history::rewind::refusal(ctx, validated);
    let Some((key, session)) = validated
        .session
        .and_then(|key| Some((key, ctx.sessions.get_mut(key)?)))
    else {
        return;
    };
    let outcome = match validated.verdict {
        Verdict::Ignored(IgnoreReason::Rejected(rejection)) => {
            let original = history::positions::of_original(
                ctx.state,
                *ctx.epoch,
                &validated.record.body,
                validated.record.producer,
                rejection,
            );
            AppendOutcome::Rejected(rejection, original)
        }
        Verdict::TakesEffect | Verdict::Ignored(_) => {
            rewind_error.map_or(AppendOutcome::Applied, AppendOutcome::RewindRefused)
        }
    };
    if !session
        .requests
        .set_outcome(&validated.record.key.append, outcome)
    {
        return;
    }
    if outcome != AppendOutcome::Applied {
        if validated.record.sequence_ack.is_some() {
            session.outbox.lock().on_ack_floor_lost();
        }
        if session.identity.subprotocol.encoding() == Encoding::Raw {
            end::close_for_refusal(ctx, key, CloseRequest::Now(Close::RAW_SEND_REFUSED));
        }
    }
    respond_to_resolved(ctx, key);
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
    session.expect_retries(ctx.now);
    streams::on_batch_failed(ctx, key);
    let session = &mut ctx.sessions[key];
    let failed: Vec<_> = session
        .requests
        .unresolved_records()
        .map(|record| record.key)
        .collect();
    for record_key in failed {
        session
            .requests
            .set_outcome(&record_key.append, AppendOutcome::Failed);
        ctx.proposer.resolve(record_key.append.counter);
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
            && streams::is_still_valid(
                ctx.state.streams.of(&session.identity.connection_id),
                &response,
            )
        {
            ctx.wakers.extend(outbox.reply(*response));
        }
        if !is_unconfirmed && let Some(mut response) = resolved.response {
            history::positions::add_to_ack(
                &mut response,
                session.receipts.as_deref(),
                &session.ack_window,
                ctx.epoch,
            );
            let is_duplicate = matches!(&response, Downstream::Ack { error: Some(error), .. } if error.name == ErrorName::Duplicate);
            unlogged_duplicates += usize::from(is_duplicate && !resolved.has_record);
            ctx.stats.record_response(&response);
            ctx.wakers.extend(outbox.reply(response));
        }
    }
    drop(outbox);
    if !is_unconfirmed && !session.requests.has_batch() {
        if let Some(streams) = &mut session.streams {
            let open = ctx.state.streams.of(&session.identity.connection_id);
            streams.finish_batch(open, |response| {
                ctx.wakers.extend(session.outbox.lock().reply(response))
            });
        }
        session.on_batch_resolved(ctx.now);
        append_next_batch(ctx, key);
    }
    for _ in 0..unlogged_duplicates {
        reports::count_duplicate(ctx);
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
