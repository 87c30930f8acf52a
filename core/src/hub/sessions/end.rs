//! Ends sessions: proposes their `Ended` records, and cleans up once a record has removed them.
//!
//! A session is "finishing" while it only completes its pending requests, and "ending" once its `Ended`
//! record has been proposed.

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::timer::Timer;
use crate::hub::output::{Output, SessionEnded};
use crate::hub::state::context::{EndCause, EndedSession, LiveContext, RecordOptions};
use crate::hub::state::session::{Phase, Session};
use crate::log::{Body, EndReason, EventId, Offset, SessionRecord, Time};
use crate::session::{CloseRequest, UserRates};
use crate::wire::{Close, Downstream};

/// Proposes a session's end. From now on the session accepts no sockets or requests, and its queued requests
/// are dropped. Its socket is closed, with the frame `close` if one is given, unless that would look like a
/// refused resume to a client that needs the session's tombstone. Does nothing if the session is already ending.
///
/// The messages in the outbox are freed immediately, except in two cases:
///
/// * The log is shared. A resume on another gateway may then still cancel the end.
/// * `close` is `None`, and the socket is already writing its last messages before a close.
pub fn end_session(
    ctx: &mut LiveContext,
    key: SessionKey,
    reason: EndReason,
    close: Option<Close>,
) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    if matches!(session.phase, Phase::Ending(_)) {
        return;
    }
    session.set_phase(Phase::Ending(reason));
    drop_queued_requests(session, ctx.now, ctx.user_rates);
    let is_shared = ctx.state.is_shared();
    // The client may have resumed on another gateway without this one knowing yet. Whether such a resume
    // cancels the end depends on the reason for the end:
    //
    // * Expiry: always.
    // * The client closed the session or violated the protocol: never.
    // * Any other reason: only the first time. Otherwise a client that keeps moving between gateways could
    //   escape eviction and hold unlimited memory.
    let yields_to_resume = reason == EndReason::Expired
        || !(is_caused_by_client(reason) || session.local.was_end_cancelled);
    let attach_offset = (is_shared && yields_to_resume).then_some(session.ownership.attach_offset);
    propose_end(ctx, key, reason, attach_offset, Purpose::End(key));
    let session = &ctx.sessions[key];
    let mut outbox = session.outbox.lock();
    // A client gives up its tombstone if its resumes seem to be refused without one. After a cut, it asks again.
    let must_cut = session.features.gets_tombstone && outbox.may_look_refused();
    let request = match close {
        Some(close) if !must_cut => CloseRequest::Now(close),
        Some(_) | None => CloseRequest::Abort,
    };
    ctx.wakers.extend(match close {
        // In a shared log, a resume on another gateway may reach the log before the `Ended` record, so keep
        // the outbox.
        _ if is_shared => outbox.close(request),
        None => outbox.end(),
        Some(_) => {
            outbox.free();
            outbox.close(request)
        }
    });
}

/// Ends all sessions because the process is stopping. Does nothing unless this boot is live: its start
/// record has been applied, and the log has not declared it gone.
pub fn end_all_sessions(ctx: &mut LiveContext) {
    if ctx.role.is_live() {
        for key in ctx.sessions.keys_where(|_| true) {
            end_session(ctx, key, EndReason::Stopped, None);
        }
    }
}

/// Proposes the `Ended` records of the sessions that a checkpoint restored as ending. An earlier boot decided
/// to end them, but its records did not reach the log.
pub fn propose_restored_ends(ctx: &mut LiveContext) {
    for key in ctx.sessions.keys_where(|_| true) {
        if let Phase::Ending(reason) = ctx.sessions[key].phase {
            // A checkpoint does not say whether the violation was that of a rollback.
            ctx.sessions[key].local.may_show_rollback = reason == EndReason::ProtocolViolation;
            propose_end(ctx, key, reason, None, Purpose::End(key));
        }
    }
}

/// Proposes an `Ended` record. If `attach_offset` is set, the record takes effect only if the session's
/// latest attachment is still the one at that offset. A resume that reaches the log first thus cancels the
/// end.
pub fn propose_end(
    ctx: &mut LiveContext,
    key: SessionKey,
    mut reason: EndReason,
    attach_offset: Option<Offset>,
    purpose: Purpose,
) {
    // A revoked session waits for a renewal as long as any other for a resume. But the revocation is why it ends.
    let token = &ctx.sessions[key].features.token;
    if reason == EndReason::Expired && token.is_suspended_by_revocation() {
        reason = EndReason::TokenRevoked;
    }
    let should_notify = ctx.should_notify(ctx.budget.account(ctx.sessions[key].principal()));
    let is_from_leader =
        ctx.sessions[key].ownership.holder.is_none() && ctx.is_responsible_for(key);
    let Session {
        identity,
        ownership,
        events,
        outbox,
        local,
        ..
    } = &mut ctx.sessions[key];
    // A session's events are numbered, and the `disconnected` event's id is made from its number. Only the
    // holder knows the session's next event number, so other gateways use a number that is reserved for this
    // case.
    let is_holder = ownership.is_held_by(ctx.boot);
    let event_number = || {
        if is_holder {
            events.next_number()
        } else {
            EventId::last_number(events.boot_count)
        }
    };
    let disconnected_number = should_notify.then(event_number);
    let connection_id = identity.connection_id.clone();
    // Without the ack floor, an audit that replays the log would count the last acknowledged messages as
    // unacknowledged.
    let sequence_ack = outbox.lock().ack_floor();
    let mut close_reason = ctx.shared.close_reasons.remove(&key);
    if reason != EndReason::ClientClosed {
        close_reason = None;
    }
    let body = Body::Session(SessionRecord::Ended {
        connection_id,
        reason,
        disconnected_number,
        attach_offset,
        close_reason,
        may_show_rollback: local.may_show_rollback,
    });
    ctx.propose_with(
        body,
        RecordOptions {
            sequence_ack,
            is_from_leader,
            ..RecordOptions::default()
        },
        purpose,
    );
}

/// Revives an ending session whose `Ended` record was ignored, because its client's resume, or this boot's
/// resignation, reached the log first. The session has no socket here afterwards.
pub fn on_end_cancelled(ctx: &mut LiveContext, key: SessionKey) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    session.local.was_end_cancelled |= session.phase != Phase::Ending(EndReason::Expired);
    session.set_phase(Phase::Live);
    // `end_session` has closed the socket, and the driver may have reported the close already. For an ending
    // session, `sockets::on_closed` skips the usual handling of a lost socket, so catch up on it here: detach
    // the socket from the outbox, and pause the timeout within which the client must retry its failed
    // publishes (R7).
    session.outbox.lock().drop_socket();
    session.on_detach(ctx.now);
    ctx.handoffs.mark_changed(key);
}

/// Cleans up after a record has ended a session: closes its socket, cancels its retention and token expiry
/// timers, and stops waiting for the records of its batch.
///
/// Also reports the end to logs and metrics, if it is this boot's task. Only one boot does so:
///
/// * the leader, if the session had no holder, or ended because its holder is gone;
/// * otherwise the session's holder.
pub fn on_session_ended(ctx: &mut LiveContext, ended: EndedSession) {
    let EndedSession {
        key,
        mut session,
        cause,
        notifier,
        ..
    } = ended;
    ctx.shared.close_reasons.remove(&key);
    session.take_throttled(ctx.now, ctx.user_rates);
    let mut outbox = session.outbox.lock();
    let (reason, should_report) = match cause {
        EndCause::Decided { reason, .. } => (Some(reason), ctx.role.is_live_as(notifier)),
        EndCause::Closed { message, .. } => {
            // The client first receives its queued messages and the reason.
            ctx.wakers
                .extend(outbox.reply(Downstream::Disconnected { message }));
            ctx.wakers
                .extend(outbox.close(CloseRequest::AfterFlush(Close::NORMAL)));
            (
                Some(EndReason::ClosedByApplication),
                ctx.role.is_live_as(notifier),
            )
        }
        EndCause::TokenRevoked { refusal, .. } => {
            ctx.wakers
                .extend(outbox.refuse_token(refusal.to_close(), ctx.now));
            (Some(refusal.to_end_reason()), ctx.role.is_live_as(notifier))
        }
        EndCause::BootGone { .. } => (None, ctx.role.leads(ctx.state)),
    };
    // Reset the outbox's count of pending requests now, to free the memory that is charged for them. The
    // socket shares the outbox, and may keep it alive for a while.
    outbox.reset_requests();
    ctx.wakers.extend(outbox.finish_acks());
    ctx.wakers.extend(outbox.end());
    if should_report {
        let connection_id = session.identity.connection_id;
        let user_id = session.identity.user_id;
        let counts = outbox.counts();
        ctx.outputs.push_back(Output::Ended(Box::new(SessionEnded {
            connection_id,
            user_id,
            reason,
            undelivered: counts.waiting + counts.ended_unacknowledged,
        })));
    }
    ctx.handoffs.on_session_removed(key);
    if let Some(&deadline) = session.local.expires_at.as_deref() {
        ctx.timers.cancel(deadline, Timer::Expire(key));
    }
    if let Some(deadline) = session.features.token.timer() {
        ctx.timers.cancel(deadline, Timer::TokenExpiry(key));
    }
    for record in session.requests.unresolved_records() {
        ctx.proposer.resolve(record.key.append.counter);
    }
}

/// Closes the socket to report that a request was not executed, and drops the session's queued requests. The
/// session becomes finishing, so it ends once its batch is resolved. Used for raw clients, which can't
/// receive an error ack, and for errors after which the session must not continue.
pub fn close_for_refusal(ctx: &mut LiveContext, key: SessionKey, close: CloseRequest) {
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    drop_queued_requests(session, ctx.now, ctx.user_rates);
    ctx.wakers.extend(session.outbox.lock().close(close));
    if session.phase == Phase::Live {
        session.set_phase(Phase::Finishing(EndReason::ProtocolViolation));
    }
}

/// Like `close_for_refusal`, because the client has named a sequence id that the log never assigned (R12).
pub fn close_for_rollback(ctx: &mut LiveContext, key: SessionKey) {
    ctx.stats.ended_for_rollback += 1;
    ctx.sessions[key].local.may_show_rollback = true;
    close_for_refusal(ctx, key, CloseRequest::Now(Close::UNKNOWN_SEQUENCE_ID));
}

/// Drops the session's requests that are still waiting to be appended (R7), including those delayed by a rate
/// limit. They get no response.
pub fn drop_queued_requests(session: &mut Session, now: Time, users: &mut UserRates) {
    let throttled = session.take_throttled(now, users);
    let mut outbox = session.outbox.lock();
    for request in throttled.into_iter().chain(session.requests.take_queued()) {
        outbox.resolve_requests(1, request.bytes);
    }
}

/// Returns true if the client itself caused the session's end, which includes not renewing its token.
pub fn is_caused_by_client(reason: EndReason) -> bool {
    matches!(
        reason,
        EndReason::ClientClosed
            | EndReason::ProtocolViolation
            | EndReason::TokenRevoked
            | EndReason::TokenExpired
    )
}
