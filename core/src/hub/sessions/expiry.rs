//! Retention: ends a session without a socket when its client does not resume in time, or when its user is at
//! the session limit and opens a new one.

use std::collections::{BTreeMap, VecDeque};

use super::end;
use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::Timer;
use crate::hub::state::context::LiveContext;
use crate::hub::state::handoffs::PendingHandoffs;
use crate::hub::state::session::{Phase, Session};
use crate::log::{BootId, EndReason, Time};
use crate::wire::ConnectionId;

/// The maximum number of group memberships, summed over the expired sessions whose `Ended` record is in
/// flight. Further expired sessions wait. A single session may exceed the limit if it is ended alone. The
/// limit keeps the hub responsive: removing one membership takes about a microsecond.
const EXPIRING_GROUPS_MAX: usize = 10_000;

/// The queue of sessions whose retention has expired.
#[derive(Debug, Default)]
pub struct Expiry {
    /// The expired sessions that wait to be ended, in the order of their expiry.
    waiting: VecDeque<SessionKey>,
    /// The expired sessions whose `Ended` record is in flight, each with the number of groups that it had
    /// when the record was proposed.
    ending: BTreeMap<SessionKey, usize>,
    /// The sum of the counts in `ending`.
    ending_memberships: usize,
    /// Set while the gateway is isolated from its cluster. No retention timer ends a session then, because
    /// clients may be unable to resume.
    is_paused: bool,
}

impl Expiry {
    /// Queues a session whose retention timer has expired, if this boot is responsible for ending it (R5).
    /// Then ends as many queued sessions as `EXPIRING_GROUPS_MAX` allows.
    pub fn on_timer(&mut self, ctx: &mut LiveContext, key: SessionKey) {
        let Some(session) = ctx.sessions.get_mut(key) else {
            return;
        };
        session.local.expires_at = None;
        if ctx.is_responsible_for(key) {
            self.waiting.push_back(key);
            self.end_expired(ctx);
        }
    }

    /// Ends the queued sessions, up to `EXPIRING_GROUPS_MAX` group memberships at a time. A session with more
    /// than that is ended alone. A session that has been resumed in the meantime is only removed from the
    /// queue. Does nothing while the gateway is isolated.
    pub fn end_expired(&mut self, ctx: &mut LiveContext) {
        while !self.is_paused
            && let Some(key) = self.waiting.pop_front()
        {
            if !ctx.is_responsible_for(key) {
                continue;
            }
            let session = &ctx.sessions[key];
            let has_resumed =
                session.local.expires_at.is_some() || session.outbox.lock().is_attached();
            if has_resumed || session.phase != Phase::Live {
                continue;
            }
            let group_count = session.groups.len();
            if !self.ending.is_empty()
                && self.ending_memberships + group_count > EXPIRING_GROUPS_MAX
            {
                return self.waiting.push_front(key);
            }
            self.ending_memberships += group_count;
            self.ending.insert(key, group_count);
            end::end_session(ctx, key, EndReason::Expired, None);
        }
    }

    /// Stops counting a session's memberships towards `EXPIRING_GROUPS_MAX`. Call it when the session has
    /// been removed, or when a resume has cancelled its end.
    pub fn remove(&mut self, key: SessionKey) {
        self.ending_memberships -= self.ending.remove(&key).unwrap_or_default();
    }

    /// Pauses expiry while the gateway is isolated. When the isolation ends, the retention period of every
    /// session without a socket restarts.
    pub fn set_isolated(&mut self, ctx: &mut LiveContext, is_isolated: bool) {
        let was_isolated = std::mem::replace(&mut self.is_paused, is_isolated);
        if was_isolated && !is_isolated {
            self.waiting.clear();
            for key in ctx
                .sessions
                .keys_where(|session| !session.outbox.lock().is_attached())
            {
                start_retention(ctx, key, ctx.now);
            }
        }
    }
}

/// Starts or restarts a detached session's retention period, counted from `since`. If this boot is not
/// responsible for the session (R5), only cancels the session's retention timer.
pub fn start_retention(ctx: &mut LiveContext, key: SessionKey, since: Time) {
    let deadline = since.plus_seconds(u64::from(ctx.sessions[key].retention_seconds));
    set_deadline(ctx, key, ctx.is_responsible_for(key).then_some(deadline));
}

/// Shortens a running retention period to at most `retention_after_close_seconds` from now, because the
/// client has closed its WebSocket without a close code. The JavaScript SDK closes like that in two cases: it
/// has been stopped, or its keep-alive has timed out and it will resume at once.
///
/// The close is not in the log. So the session gets its full retention again when this gateway restarts or
/// stops being isolated, or another gateway takes the session over. That is intended, because any of these
/// may have kept the client from resuming.
pub fn shorten_retention(ctx: &mut LiveContext, key: SessionKey) {
    let short = ctx
        .now
        .plus_seconds(ctx.config.retention_after_close_seconds.into());
    let deadline = ctx.sessions[key]
        .local
        .expires_at
        .as_deref()
        .map(|&deadline| deadline.min(short));
    set_deadline(ctx, key, deadline);
}

/// Replaces the session's retention timer, or cancels it if `deadline` is `None`.
pub fn set_deadline(ctx: &mut LiveContext, key: SessionKey, deadline: Option<Time>) {
    let expires_at = &mut ctx.sessions[key].local.expires_at;
    if let Some(old_deadline) = std::mem::replace(expires_at, deadline.map(Box::new)) {
        ctx.timers.cancel(*old_deadline, Timer::Expire(key));
    }
    if let Some(deadline) = deadline {
        ctx.timers.set(deadline, Timer::Expire(key));
    }
}

/// Ends a session's retention early, to make space for a new session of its user. The session stops counting
/// against the user's limit at once. Does nothing if `is_evictable` returns false, if this boot's start
/// record has not been applied yet, or if this boot is gone.
pub fn expire_early(ctx: &mut LiveContext, connection_id: &ConnectionId) {
    let Some(key) = ctx.sessions.key_of(connection_id) else {
        return;
    };
    let session = &mut ctx.sessions[key];
    if !ctx.role.is_live() || !is_evictable(session, ctx.boot, ctx.handoffs) {
        return;
    }
    session.local.counts_against_user_limit = false;
    if ctx.role.is_responsible_for(session) {
        return end::end_session(ctx, key, EndReason::Expired, None);
    }
    // This boot is not responsible for the session, and the client may be resuming elsewhere. Put the offset
    // of the current attachment into the `Ended` record, so that the record is ignored if a resume reaches
    // the log first.
    let attach_offset = Some(session.ownership.attach_offset);
    end::propose_end(
        ctx,
        key,
        EndReason::Expired,
        attach_offset,
        Purpose::Background,
    );
}

/// Returns true if `expire_early` may end the session. All of these must hold, as far as this boot,
/// `own_boot`, knows:
///
/// * The session has no socket. If another gateway is its holder, that gateway must have reported the loss of
///   the socket (see `report_lost_socket`).
/// * It counts against its user's session limit.
/// * It is not completing its last requests before it ends.
/// * No resume on this gateway waits for its `Attached` record. `handoffs` tracks those resumes.
pub fn is_evictable(session: &Session, own_boot: BootId, handoffs: &PendingHandoffs) -> bool {
    let has_socket = match session.ownership.holder {
        Some(holder) if holder == own_boot => session.outbox.lock().is_attached(),
        Some(_) => {
            session.local.lost_attachment.as_deref() != Some(&session.ownership.attach_offset)
        }
        None => false,
    };
    !has_socket
        && session.local.counts_against_user_limit
        && !matches!(session.phase, Phase::Finishing(_))
        && !handoffs.is_attaching(session)
}

/// Tells the other gateways that a session held here has no socket, so that they can end it with
/// `expire_early`. To do so, queues a `HandedOff` record. That record normally passes a session that has moved
/// to its new owner. For a session that has not moved, it only reports the lost socket.
///
/// Does nothing if the log is not shared, if the log already records the loss of the socket, or if
/// `is_evictable` returns false.
pub fn report_lost_socket(ctx: &mut LiveContext, key: SessionKey) {
    if !ctx.state.is_shared() {
        return;
    }
    let Some(session) = ctx.sessions.get(key) else {
        return;
    };
    if session.ownership.is_held_by(ctx.boot)
        && session.local.lost_attachment.as_deref() != Some(&session.ownership.attach_offset)
        && is_evictable(session, ctx.boot, ctx.handoffs)
    {
        ctx.handoffs
            .queue_handoff(key, session.ownership.attach_offset);
    }
}
