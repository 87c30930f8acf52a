//! Ends the sessions that may not outlive their access token.
//!
//! The time is in the session's `Opened` record, so every gateway knows it, also after a restart. Each one
//! sets a timer for it, and refuses resumes from then on. The boot that is responsible for the session (R5)
//! ends it with [`EndReason::Expired`].

use super::{end, expiry};
use crate::hub::{LiveContext, SessionKey, Timer};
use crate::log::EndReason;
use crate::session::{CloseRequest, Phase};
use crate::wire::Close;

/// The interval at which a session is checked again while it outlives its token, in milliseconds. This boot
/// may become responsible for it later, or a resume that was in flight may cancel its end.
const RECHECK_MS: u64 = 1000;

/// Sets the timer of a new or restored session, if its token's expiry ends it.
pub fn on_session_added(ctx: &mut LiveContext, key: SessionKey) {
    if let Some(expiry) = ctx.sessions[key].token_expiry {
        ctx.timers.set(expiry.time(), Timer::TokenExpiry(key));
    }
}

/// Closes the socket of a session whose token has expired, and ends the session if this boot may.
pub fn on_timer(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get(key) else { return };
    let is_attached = session.outbox.lock().is_attached();
    let (is_live, is_retained) = (session.phase == Phase::Live, session.expires_at.is_some());
    ctx.timers.set(ctx.now.plus_ms(RECHECK_MS), Timer::TokenExpiry(key));
    if is_live && !is_attached {
        // Retention ends sessions gradually. After a long outage, all of them may be due at once.
        if is_retained {
            expiry::set_deadline(ctx, key, Some(ctx.now));
        }
    } else if ctx.is_responsible_for(key) {
        end::end_session(ctx, key, EndReason::Expired, Some(Close::TOKEN_EXPIRED));
    } else if is_attached {
        // The session is moving here. Its client must not be served until the previous owner releases it.
        let session = &mut ctx.sessions[key];
        end::drop_queued_requests(session);
        ctx.wakers.extend(session.outbox.lock().close(CloseRequest::Now(Close::TOKEN_EXPIRED)));
        if is_live {
            session.phase = Phase::Finishing(EndReason::Expired);
        }
    }
}
