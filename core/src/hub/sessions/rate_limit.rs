//! Rate limiting. Requests over the rate limits are delayed before they are validated or appended (R4).
//!
//! They wait in their session's delay queue. A session whose delay queue grows too long is ended. So is one whose
//! request would wait too long, unless the session is extended and not closed.

use super::end;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::refusals::{RequestSummary, error_of};
use crate::hub::base::timer::Timer;
use crate::hub::features::routes;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::{LocalState, Phase, Session};
use crate::session::{Arrival, CloseRequest, RATE_WAIT_MS_MAX, Request, Throttle, ThrottleStatus};
use crate::wire::{Close, Upstream};

/// Queues a session's requests for execution, in order. Those over the rate limits go to the delay queue,
/// which only the extension of a lease can overtake. `arrival` says when and on which socket the requests arrived.
pub fn queue_requests(
    ctx: &mut LiveContext,
    key: SessionKey,
    arrival: Arrival,
    requests: Vec<Request>,
) {
    let session = &mut ctx.sessions[key];
    if ctx.rate_limits.is_unlimited() && session.throttled_count() == 0 {
        for request in requests {
            session.requests.push(arrival, request);
        }
        return;
    }
    let user = &session.identity.user_id;
    let throttle = session
        .local
        .throttle
        .get_or_insert_with(|| Box::new(Throttle::new(user.clone())));
    let mut count = 0;
    for request in requests {
        if let Some((lease, lease_ms)) = routes::extension_of(ctx.state, &request.message)
            && throttle.exempt_extension(ctx.now, lease, lease_ms)
        {
            session.requests.push(arrival, request);
        } else {
            throttle.push(arrival, request);
            count += 1;
        }
    }
    admit_throttled(ctx, key);
    ctx.stats.throttled += ctx.sessions[key].throttled_count().min(count) as u64;
}

/// Moves the delayed requests that the limits now allow to the session's queue, and returns the state of the
/// delay queue. Sets a timer for the remaining requests, unless the delay queue is too long.
pub fn admit_throttled(ctx: &mut LiveContext, key: SessionKey) -> ThrottleStatus {
    let is_unconfirmed = ctx.is_unconfirmed(key);
    let Some(Session {
        local: LocalState {
            throttle: Some(throttle),
            ..
        },
        ack_window,
        requests,
        features,
        ownership,
        phase,
        ..
    }) = ctx.sessions.get_mut(key)
    else {
        return ThrottleStatus::Empty;
    };
    let is_next =
        requests.is_empty() && ownership.is_held_and_owned_by(ctx.boot) && !is_unconfirmed;
    let next_arrival = if is_next {
        throttle.oldest_arrival()
    } else {
        None
    };
    let wait_ms_max = if features.is_extended() && *phase == Phase::Live {
        u64::MAX
    } else {
        RATE_WAIT_MS_MAX
    };
    let is_retry = features.recognise_retries(next_arrival, &ctx.state.rules);
    let retention_ms = u64::from(ctx.config.session_retention_seconds) * 1_000;
    let rates = (ctx.rate_limits, &mut *ctx.user_rates, retention_ms);
    let status = throttle.admit(
        ctx.now,
        rates,
        ctx.config.requests,
        wait_ms_max,
        (ack_window, is_retry),
        requests,
    );
    if let ThrottleStatus::Until(deadline) = status {
        ctx.timers.set(deadline, Timer::RateLimit(key));
    }
    status
}

/// Serves a session whose only remaining requests are in its delay queue. Returns true if the caller should try
/// again to start a batch or to end the session. The cases are, in this order:
///
/// * Some requests are due: queues them for the next batch, and returns true.
/// * The delay queue has become empty: returns true.
/// * The delay queue is too long: refuses all its requests, closes the socket, and returns true. The session is
///   then to be ended.
/// * Otherwise the requests must wait longer: returns false.
///
/// A session is ended for exceeding its rate limit only here, after all its earlier requests have been
/// answered. By then the session remembers the ack ids of those requests. If the delay queue holds a resent copy
/// of one of them, the copy is thus answered as a duplicate, not refused.
pub fn serve_throttled(ctx: &mut LiveContext, key: SessionKey) -> bool {
    let status = admit_throttled(ctx, key);
    routes::start_unordered(ctx, key);
    let session = &mut ctx.sessions[key];
    let requests = &session.requests;
    if !requests.is_empty() || status != ThrottleStatus::TooLong {
        // The delay queue may now be empty although `requests` got nothing. That happens when it held only
        // invocations, which go to a queue of their own.
        return !requests.is_empty() || status == ThrottleStatus::Empty;
    }
    let too_fast = Throttle::error();
    for request in session.take_throttled(ctx.now, ctx.user_rates) {
        let mut outbox = session.outbox.lock();
        outbox.resolve_requests(1, request.bytes);
        let response = Throttle::refusal(&request, &session.ack_window);
        let error = response.as_ref().and_then(error_of).unwrap_or(&too_fast);
        let summary = RequestSummary::of_request(&request.message);
        let refusals = &mut ctx.stats.refusals;
        refusals.record(ctx.now, session.ids(), summary, error);
        if let Some(mut response) = response {
            routes::complete_ack(&mut response, session, ctx.epoch);
            ctx.stats.record_response(&response);
            ctx.wakers.extend(outbox.reply(response));
        }
    }
    ctx.stats.ended_for_rate += 1;
    end::close_for_refusal(
        ctx,
        key,
        CloseRequest::AfterFlush(Close::RATE_LIMIT_EXCEEDED),
    );
    true
}

/// Drops delayed requests after the socket is lost, from the first one that the client will resend.
///
/// Azure's client libraries resend requests that have an ack id, and some use a new ack id for that. If the
/// original were kept too, the request could be executed twice. An extended session's client also resends
/// invocations and the requests of streams, whose copies would pile up during a long wait. Other requests are never
/// resent, so they are kept, unless they follow a dropped request and would overtake its retry.
pub fn drop_resendable(ctx: &mut LiveContext, key: SessionKey) {
    let Session {
        local: LocalState {
            throttle: Some(throttle),
            ..
        },
        outbox,
        features,
        ..
    } = &mut ctx.sessions[key]
    else {
        return;
    };
    let is_resent = |request: &Upstream| {
        let is_invoke_or_stream =
            matches!(request, Upstream::Invoke { .. } | Upstream::Stream { .. });
        request.ack_id().is_some() || (is_invoke_or_stream && features.is_extended())
    };
    let dropped = throttle.take_from(ctx.now, ctx.user_rates, is_resent);
    for request in &dropped {
        outbox.lock().resolve_requests(1, request.bytes);
    }
    if throttle.delayed_count() > 0 {
        ctx.timers.set(ctx.now, Timer::RateLimit(key));
    }
    if !dropped.is_empty() {
        routes::on_delayed_requests_dropped(ctx, key);
    }
}
