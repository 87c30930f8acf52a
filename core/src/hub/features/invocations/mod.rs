//! Invocations: calls of the event handler whose response goes back to the client, and is stored.
//!
//! ```text
//! invoke --> known id? --yes--> the stored response, or an error
//!               | no
//!               v
//!         Output::Call --> handler --> Input::CallDone --> `Invoked` record --> response
//! ```
//! The client gives each invocation an id, by which a retry is recognised. Only the gateway that both holds
//! and owns a session looks up ids and calls the handler. It hands off the session only when no `Invoked`
//! record is in flight (R7), so the next owner sees every stored response.
//!
//! If the gateway crashes or the session moves after the call but before the record is stored, the client's
//! retry calls the handler again. Both calls have the same event id (`ce-id`), so the handler can recognise
//! the repeat.
//!
//! A session identifies an invocation by an `AckKey`: the hash of the client's id, and a fingerprint of the
//! request's content.
//!
//! After `on_call_done` and `on_resolved`, the caller must call `append_next_batch`, which continues the
//! session's queue of requests. It is `append_next_batch` that starts the next invocation, or hands off a
//! session that has moved away.

pub mod session;

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::reports;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::proposals::{FeaturePurpose, Purpose};
use crate::hub::base::refusals::{RequestSummary, error_of};
use crate::hub::base::timer::{FeatureTimer, Timer};
use crate::hub::input::{CallId, CallKind, EventError, HandlerResponse};
use crate::hub::output::{Output, UserEvent};
use crate::hub::state::context::{ApplyContext, LiveContext};
use crate::hub::state::debts::Caused;
use crate::hub::state::session::Session;
use crate::log::{AckKey, Body, EventId, Fingerprint, HandlerReply, Invoked, WebhookRecord};
use crate::session::{Request, WaitingInvocations};
use crate::wire::{
    AckError, Downstream, ErrorName, InvokeResponse, Payload, PayloadKind, Upstream,
};
use session::{InvocationStatus, RunningInvocation};

/// The maximum number of a session's invocations in flight. Further ones wait in order. A cancelled one counts
/// until its call has ended, because the handler may well go on working on it.
pub const RUNNING_INVOCATIONS_MAX: usize = 16;

/// Stores an invocation's id and response, and the session's new connection state.
pub fn apply(ctx: &mut ApplyContext, invoked: &Invoked) {
    if ctx.session.is_none() {
        return;
    }
    let reply = invoked.reply.as_ref();
    let body = reply.and_then(|reply| ctx.build_message(MessageSource::Reply(reply), 0));
    ctx.update_session(|session| {
        let response = (!invoked.is_reply_dropped).then_some(body);
        session
            .features
            .invocations
            .get_or_insert_default()
            .insert(invoked.invocation, response);
        if let Some(state) = &invoked.state {
            session.set_state_from_call(state, invoked.state_renewals);
        }
    });
}

/// Answers or starts the session's waiting invocations in order, until `RUNNING_INVOCATIONS_MAX` are in
/// flight. An invocation whose id is stored or in flight needs no call of its own, so that limit does not
/// delay it. Does nothing unless this gateway holds and owns the session, and the `Attached` record of the
/// session's socket has been applied (R6).
pub fn start_waiting(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    if !session.requests.has_invocations()
        || !session.ownership.is_held_and_owned_by(ctx.boot)
        || ctx.is_unconfirmed(key)
    {
        return;
    }
    while let Some(request) = waiting(ctx, key).requests.pop_front() {
        if let Some(request) = start(ctx, key, request) {
            waiting(ctx, key).requests.push_front(request);
            break;
        }
    }
    // Any invocations still in the queue can't call the handler yet, but those with a known id need no call.
    // Look for them only among the invocations queued since the last search, so that the whole queue is not
    // searched again whenever a call ends (R15).
    let queue = waiting(ctx, key);
    let unchecked = std::mem::take(&mut queue.unchecked);
    let first_unchecked = queue.requests.len().saturating_sub(unchecked);
    for request in queue.requests.split_off(first_unchecked) {
        let not_started = start(ctx, key, request);
        waiting(ctx, key).requests.extend(not_started);
    }
}

/// Continues the invocations whose stored responses have waited for the principal's rate.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    if ctx.sessions.get(key).is_some() {
        let queue = waiting(ctx, key);
        queue.unchecked = queue.requests.len();
        start_waiting(ctx, key);
    }
}

/// Returns true if a handler call or an `Invoked` record of the session is in flight.
pub fn is_running(session: &Session) -> bool {
    let invocations = session.features.invocations.as_ref();
    invocations.is_some_and(|invocations| !invocations.running.is_empty())
}

fn waiting<'a>(ctx: &'a mut LiveContext, key: SessionKey) -> &'a mut WaitingInvocations {
    ctx.sessions[key].requests.invocations()
}

/// Handles one `invoke` request. The first case that applies decides:
///
/// * The same invocation is in flight: the request will get that invocation's response too.
/// * A different invocation has used the id: answers with an error.
/// * The invocation has been executed: answers with the stored response, or with an error if the response was
///   not kept. The response is charged to the principal. Above its rate, returns the request, which must wait.
/// * `RUNNING_INVOCATIONS_MAX` invocations are in flight: returns the request too. All other cases return `None`.
/// * Otherwise calls the handler.
fn start(ctx: &mut LiveContext, key: SessionKey, request: Request) -> Option<Request> {
    let Upstream::Invoke {
        invocation_id,
        event,
        payload,
        metadata,
    } = &request.message
    else {
        return None;
    };
    let id = AckKey {
        ack_id: xxh3_64(invocation_id.as_bytes()),
        fingerprint: Fingerprint::of(&request.message),
    };
    let session = &mut ctx.sessions[key];
    let invocations = session.features.invocations.get_or_insert_default();
    let status = match invocations
        .running
        .iter_mut()
        .find(|running| running.key.ack_id == id.ack_id)
    {
        Some(original) if original.key == id => {
            original.request_bytes.push(request.bytes);
            return None;
        }
        Some(_) => InvocationStatus::Mismatch,
        None => invocations.look_up(id),
    };
    if let InvocationStatus::Answered(Some(body)) = &status {
        let principal = session.principal();
        let ready_at = ctx.debts.rates.caused_ready_at(principal);
        if ready_at > ctx.now {
            ctx.timers
                .set(ready_at, Timer::Feature(FeatureTimer::Replays(key)));
            return Some(request);
        }
        ctx.debts
            .rates
            .charge_caused(ctx.now, principal, Caused::cost(body.content_bytes()));
    }
    if !matches!(status, InvocationStatus::New) {
        answer(ctx, key, request.bytes, invocation_id, &status, true);
        return None;
    }
    let invocations = session.features.invocations.get_or_insert_default();
    if invocations.running.len() + invocations.abandoned_calls >= RUNNING_INVOCATIONS_MAX {
        return Some(request);
    }
    invocations.call_count += 1;
    let call = CallId {
        session: key,
        kind: CallKind::Invocation,
        number: invocations.call_count,
        state_renewals: session.features.token.state_renewals(),
    };
    let invocation_id = invocation_id.clone();
    let request_bytes = vec![request.bytes];
    invocations.running.push(RunningInvocation {
        invocation_id,
        key: id,
        call: Some(call.number),
        request_bytes,
    });
    let event = Box::new(UserEvent {
        subject: session.event_subject(),
        id: EventId::FromInvocation(id.ack_id),
        time: ctx.now,
        event: event.clone(),
        payload: payload.clone().unwrap_or(Payload {
            kind: PayloadKind::Binary,
            bytes: Default::default(),
        }),
        metadata: metadata.clone(),
    });
    ctx.outputs.push_back(Output::Call { call, event });
    None
}

/// Handles the end of a call of the handler:
///
/// * If the handler has executed the invocation, proposes the `Invoked` record. If the handler's reply is
///   invalid, is too large or does not fit in memory, the record stores the invocation's id without the
///   reply.
/// * If the call has failed, reports the error to the client, and stores nothing.
/// * If the call has been abandoned, because the client cancelled it or the session moved or ended, ignores
///   the response. The call no longer counts against `RUNNING_INVOCATIONS_MAX`.
pub fn on_call_done(
    ctx: &mut LiveContext,
    call: CallId,
    response: Result<HandlerResponse, EventError>,
) {
    let Some(session) = ctx.sessions.get_mut(call.session) else {
        return;
    };
    let invocations = session.features.invocations.get_or_insert_default();
    let mut running = invocations.running.iter_mut();
    let Some(running) = running.find(|running| running.call == Some(call.number)) else {
        invocations.abandoned_calls = invocations.abandoned_calls.saturating_sub(1);
        return;
    };
    running.call = None;
    let invocation = running.key;
    let is_unusable = response == Err(EventError::UnusableResponse);
    let HandlerResponse { mut reply, state } = match response {
        Ok(response) => response,
        Err(EventError::UnusableResponse) => HandlerResponse::default(),
        Err(error) => return finish(ctx, call.session, invocation, Err(handler_error(error))),
    };
    // The handler has acted, so the id must be stored even if the reply can't be. Otherwise a retry would
    // call the handler again.
    let is_too_large = |reply: &mut HandlerReply| {
        let bytes = reply.payload.bytes.len();
        bytes > ctx.config.response_bytes_max || !ctx.budget.has_capacity_for_response(bytes)
    };
    let is_reply_dropped = is_unusable || reply.take_if(is_too_large).is_some();
    let connection_id = session.identity.connection_id.clone();
    let invoked = Invoked {
        connection_id,
        invocation,
        reply,
        is_reply_dropped,
        state_renewals: call.state_renewals,
        state,
    };
    ctx.propose(
        Body::Webhook(WebhookRecord::Invoked(invoked)),
        Purpose::Feature(FeaturePurpose::Invoke(call.session, invocation)),
    );
}

/// Answers an invocation whose `Invoked` record is resolved. `took_effect` is false if the fold ignored
/// the record or its append definitely failed.
pub fn on_resolved(ctx: &mut LiveContext, key: SessionKey, invocation: AckKey, took_effect: bool) {
    let not_stored =
        "The response could not be stored. The invocation may be repeated with the same id.";
    let outcome = if took_effect {
        Ok(())
    } else {
        Err(error(ErrorName::InternalServerError, not_stored))
    };
    finish(ctx, key, invocation, outcome);
}

/// Removes the running invocation `id`, and answers its request and the duplicates that wait for it. If
/// `outcome` is `Ok`, the answer is what the session has stored for `id`. Otherwise it is the error in
/// `outcome`. Sends nothing while the session's socket is unconfirmed.
fn finish(ctx: &mut LiveContext, key: SessionKey, id: AckKey, outcome: Result<(), AckError>) {
    let Some(invocations) = ctx
        .sessions
        .get_mut(key)
        .and_then(|session| session.features.invocations.as_mut())
    else {
        return;
    };
    let Some(running) = invocations
        .running
        .extract_if(.., |running| running.key == id)
        .next()
    else {
        return;
    };
    let status = invocations.look_up(id);
    // Send no response while the session's socket is unconfirmed (R6). Such a socket starts no invocations,
    // so the requests came from an older socket. Between the two sockets, the client may have been on another
    // gateway and repeated the requests there. If so, it already has a response, and must not get a second
    // one that is not marked as a duplicate.
    let is_unconfirmed = ctx.is_unconfirmed(key);
    for (index, bytes) in running.request_bytes.into_iter().enumerate() {
        match &outcome {
            _ if is_unconfirmed => ctx.sessions[key].outbox.lock().resolve_requests(1, bytes),
            Ok(()) => answer(ctx, key, bytes, &running.invocation_id, &status, index > 0),
            Err(error) => respond(
                ctx,
                key,
                bytes,
                failure(&running.invocation_id, error.clone()),
            ),
        }
    }
}

/// Carries out the `cancelInvocation` requests from one read of a socket, and removes them from `requests`.
///
/// A cancel applies to the `invoke` requests with its id that arrived before it: those that are running,
/// queued, delayed by a rate limit, or earlier in `requests`. It has no effect if the handler has already
/// answered. The first cancelled request with an id gets no response, and any further ones get the error
/// `Cancelled`. Nothing is stored, so the id may be used again.
///
/// Cancels bypass the rate limits, so their cost must be low: all cancels in `requests` share one pass over
/// the pending requests (R15).
pub fn apply_cancels(ctx: &mut LiveContext, key: SessionKey, requests: &mut Vec<Request>) {
    if !requests
        .iter()
        .any(|request| matches!(request.message, Upstream::CancelInvocation { .. }))
    {
        return;
    }
    // Maps each cancelled id to the number of requests, not counting cancels, that precede its last cancel in
    // this read. The cancel applies only to those requests, and to requests from earlier reads.
    let mut cancels = BTreeMap::new();
    let mut position = 0;
    requests.retain(|request| {
        let Upstream::CancelInvocation { invocation_id } = &request.message else {
            position += 1;
            return true;
        };
        cancels.insert(invocation_id.clone(), position);
        ctx.sessions[key]
            .outbox
            .lock()
            .resolve_requests(1, request.bytes);
        false
    });
    if let Some(invocations) = &ctx.sessions[key].features.invocations {
        cancels.retain(|id, _| !invocations.is_answered(xxh3_64(id.as_bytes())));
    }
    let mut cancelled = abandon_calls(ctx, key, |id| cancels.contains_key(id));
    let mut keep = |request: &Request, position: Option<usize>| {
        if let Upstream::Invoke { invocation_id, .. } = &request.message
            && position < cancels.get(invocation_id).copied()
        {
            cancelled.push((invocation_id.clone(), request.bytes));
            return false;
        }
        true
    };
    waiting(ctx, key)
        .requests
        .retain(|request| keep(request, None));
    if let Some(throttle) = &mut ctx.sessions[key].local.throttle {
        throttle.retain(ctx.now, ctx.user_rates, |request| keep(request, None));
    }
    let mut positions = 0..;
    requests.retain(|request| keep(request, positions.next()));
    for (id, bytes) in cancelled {
        if cancels.remove(&id).is_some() {
            ctx.sessions[key].outbox.lock().resolve_requests(1, bytes);
        } else {
            respond(
                ctx,
                key,
                bytes,
                failure(
                    &id,
                    error(ErrorName::Cancelled, "The invocation was cancelled."),
                ),
            );
        }
    }
}

/// Abandons the unanswered handler calls of a session that has moved to another gateway, and sends no
/// responses. The session's client can repeat the invocations there.
pub fn drop_calls(ctx: &mut LiveContext, key: SessionKey) {
    for (_, bytes) in abandon_calls(ctx, key, |_| true) {
        ctx.sessions[key].outbox.lock().resolve_requests(1, bytes);
    }
}

/// Removes the running invocations whose id satisfies `is_selected` and whose handler has not
/// answered. Returns the invocation id and the size in bytes of each request that waited for them.
fn abandon_calls(
    ctx: &mut LiveContext,
    key: SessionKey,
    is_selected: impl Fn(&str) -> bool,
) -> Vec<(String, usize)> {
    let Some(invocations) = &mut ctx.sessions[key].features.invocations else {
        return Vec::new();
    };
    let mut requests = Vec::new();
    for running in invocations.running.extract_if(.., |running| {
        running.call.is_some() && is_selected(&running.invocation_id)
    }) {
        invocations.abandoned_calls += 1;
        requests.extend(
            running
                .request_bytes
                .iter()
                .map(|bytes| (running.invocation_id.clone(), *bytes)),
        );
    }
    requests
}

/// Answers an invocation from `status`, which is what the session has stored for its id. The answer is the
/// stored response, or an error if the response was not kept or the id belongs to a different invocation.
/// `bytes` is the request's size. `is_duplicate` is false only for the request that caused the call of the
/// handler.
fn answer(
    ctx: &mut LiveContext,
    key: SessionKey,
    bytes: usize,
    id: &str,
    status: &InvocationStatus,
    is_duplicate: bool,
) {
    let response = match status {
        InvocationStatus::Answered(body) => {
            let message = body.as_ref().map(|body| body.message());
            Downstream::InvokeResponse(Box::new(InvokeResponse {
                invocation_id: id.to_owned(),
                payload: message.map(|message| message.payload.clone()),
                metadata: message
                    .map(|message| message.metadata.clone())
                    .unwrap_or_default(),
                is_duplicate,
            }))
        }
        InvocationStatus::NotKept | InvocationStatus::New => failure(
            id,
            error(
                ErrorName::NotKept,
                "The invocation was executed, but its response was not kept.",
            ),
        ),
        InvocationStatus::Mismatch => {
            let message = "Another invocation has already used this id; this one was not executed.";
            return respond(
                ctx,
                key,
                bytes,
                failure(id, error(ErrorName::PayloadMismatch, message)),
            );
        }
    };
    if is_duplicate {
        reports::count_duplicate(ctx);
    }
    respond(ctx, key, bytes, response);
}

/// Sends a request's response if the session has a socket. The request, of `bytes` bytes, then no longer
/// counts against the socket's limits on pending requests.
fn respond(ctx: &mut LiveContext, key: SessionKey, bytes: usize, response: Downstream) {
    ctx.stats.record_response(&response);
    if let Some(error) = error_of(&response) {
        let request = RequestSummary::new("invoke", []);
        let session = ctx.sessions[key].ids();
        ctx.stats.refusals.record(ctx.now, session, request, error);
    }
    let mut outbox = ctx.sessions[key].outbox.lock();
    ctx.wakers.extend(outbox.reply(response));
    outbox.resolve_requests(1, bytes);
}

/// Returns the error for a failed call. It reveals nothing of the handler's response.
fn handler_error(cause: EventError) -> AckError {
    let (name, message) = match cause {
        EventError::NoHandler => (
            ErrorName::BadRequest,
            "No event handler is configured for this event.",
        ),
        EventError::InvalidMetadata => return cause.to_ack_error(),
        EventError::Busy => (
            ErrorName::InternalServerError,
            "The event handler is busy. The invocation may be repeated with the same id.",
        ),
        EventError::Failed | EventError::UnusableResponse => (
            ErrorName::InternalServerError,
            "The event handler failed. The invocation may be repeated with the same id.",
        ),
    };
    error(name, message)
}

fn error(name: ErrorName, message: &str) -> AckError {
    AckError {
        name,
        message: message.to_owned(),
    }
}

fn failure(invocation_id: &str, error: AckError) -> Downstream {
    Downstream::InvokeFailed {
        invocation_id: invocation_id.to_owned(),
        error,
    }
}
