//! Closes the sockets of sessions whose access token is revoked or has expired. See `features::tokens`.
//!
//! Expiry needs no record. The gateway that has the socket sets a timer, and every resume checks the time again.

use std::task::Waker;

use super::end;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::Timer;
use crate::hub::base::token_refusal::TokenRefusal;
use crate::hub::features::routes;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::{Phase, Session};
use crate::log::{BootId, ClockOffset};

/// Closes the session's socket with 4001, if it has one here, after the acks of its stored requests. Drops its queued
/// requests, which the client sends again after its renewal. The session's retention starts when the socket has ended,
/// as usual.
pub fn suspend(ctx: &mut LiveContext, key: SessionKey, refusal: TokenRefusal) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    end::drop_queued_requests(session, ctx.now, ctx.user_rates);
    let close = refusal.to_close();
    let writer = session.outbox.lock().refuse_token(close, ctx.now);
    ctx.wakers.extend(writer);
    close_if_answered(session, ctx.boot, ctx.wakers);
    routes::on_suspended(ctx, key);
}

/// Lets a suspended session's socket close, unless this boot or the session's previous owner may have requests in flight.
#[inline]
pub fn close_if_answered(session: &Session, boot: BootId, wakers: &mut Vec<Waker>) {
    if !session.requests.has_batch() && session.ownership.is_owned_by(boot) {
        wakers.extend(session.outbox.lock().finish_acks());
    }
}

/// Sets the timer for the expiry of the session's token. Call it when a socket has been attached.
pub fn set_timer(ctx: &mut LiveContext, key: SessionKey) {
    let token = &mut ctx.sessions[key].features.token;
    let deadline = token.deadline(ctx.shared.clock_offset);
    if let Some(previous) = token.timer() {
        ctx.timers.cancel(previous, Timer::TokenExpiry(key));
    }
    token.set_timer(deadline);
    if let Some(deadline) = deadline {
        ctx.timers.set(deadline, Timer::TokenExpiry(key));
    }
}

/// Moves the timers of all tokens if the wall clock has jumped, because tokens expire by that clock.
pub fn set_clock_offset(ctx: &mut LiveContext, offset: ClockOffset) {
    if offset == ctx.shared.clock_offset {
        return;
    }
    ctx.shared.clock_offset = offset;
    let has_timer = |session: &Session| session.features.token.timer().is_some();
    for key in ctx.sessions.keys_where(has_timer) {
        set_timer(ctx, key);
    }
}

/// Suspends a session whose token has expired. One that can't resume ends.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    let token = &session.features.token;
    // The token may have been renewed on another gateway, or the wall clock set back.
    let Some(refusal) = token.refusal(ctx.now, ctx.shared.clock_offset) else {
        return set_timer(ctx, key);
    };
    let is_reliable = session.identity.subprotocol.is_reliable();
    let is_live = session.phase == Phase::Live;
    if session.outbox.lock().is_attached() {
        suspend(ctx, key, refusal);
    }
    if is_live && !is_reliable {
        end::end_session(ctx, key, refusal.to_end_reason(), None);
    }
}
