//! Ends the sessions that may not outlive their access token.
//!
//! The token's expiry time is in the session's `Opened` record, so every gateway knows it, even after a
//! restart. Each gateway sets a timer for that time, and refuses to resume the session from then on. The boot
//! that is responsible for the session (R5) ends it with [`EndReason::Expired`].

use super::{end, expiry};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::timer::Timer;
use crate::hub::state::context::LiveContext;
use crate::hub::state::session::Phase;
use crate::log::EndReason;
use crate::session::CloseRequest;
use crate::wire::Close;

/// The interval at which the timer fires again while a session with an expired token still exists, in
/// milliseconds. One attempt to end the session is not enough: this boot may become responsible for it only
/// later, or a resume that was in flight may cancel its end.
const RECHECK_MS: u64 = 1000;

/// Sets the expiry timer of a new or restored session, if the session must end when its token expires.
pub fn on_session_added(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(expiry) = ctx.sessions[key].token_expiry {
        ctx.timers.set(expiry.time(), Timer::TokenExpiry(key));
    }
}

/// Handles a session whose token has expired. Closes its socket, if it has one here, and ends the session if
/// this boot is responsible for it. A session without a socket is ended by letting its retention run out. The
/// timer is set again, so this repeats until the session is removed.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    let is_attached = session.outbox.lock().is_attached();
    let is_live = session.phase == Phase::Live;
    let has_retention_timer = session.local.expires_at.is_some();
    ctx.timers
        .set(ctx.now.plus_ms(RECHECK_MS), Timer::TokenExpiry(key));
    if is_live && !is_attached {
        // Let the session's retention run out now, instead of ending the session directly. After a long
        // outage, many tokens may expire at once, and the `expiry` module ends only a limited number of
        // sessions at a time.
        if has_retention_timer {
            expiry::set_deadline(ctx, key, Some(ctx.now));
        }
    } else if ctx.is_responsible_for(key) {
        end::end_session(ctx, key, EndReason::Expired, Some(Close::TOKEN_EXPIRED));
    } else if is_attached {
        // The session is moving to this gateway, which can't end it until the previous owner has released it.
        // Close the socket now, so that the client is not served in the meantime.
        let session = &mut ctx.sessions[key];
        end::drop_queued_requests(session);
        ctx.wakers.extend(
            session
                .outbox
                .lock()
                .close(CloseRequest::Now(Close::TOKEN_EXPIRED)),
        );
        if is_live {
            session.phase = Phase::Finishing(EndReason::Expired);
        }
    }
}
