//! Opens sessions, and attaches and detaches their sockets (R6).

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::base::ids::{OpenId, SessionKey};
use super::base::proposals::{Purpose, SessionReservation};
use super::features::routes;
use super::input::{
    NewSession, OpenRequest, ResumeOptions, ResumeRequest, SessionHandle, SocketEnd,
};
use super::output::{Attachment, ConnectedEvent, OpenError, Output};
use super::requests;
use super::sessions::{end, expiry, rate_limit, suspension};
use super::state::context::{LiveContext, RecordOptions};
use super::state::session::{Phase, Session};
use super::state::user_limit;
use crate::log::{Body, EndReason, EventId, Opened, SessionIdentity, SessionRecord, TokenStamp};
use crate::session::{AttachId, CloseRequest, Principal, SessionCharge, is_within_group_limits};
use crate::wire::{ConnectionId, Downstream, GroupName, ReconnectionToken};

/// Reserves capacity for a new session and proposes its `Opened` record. Refuses the socket if the hub does
/// not accept sockets now, or if a limit on groups, sessions or memory is reached. Also refuses the socket if
/// its token has been revoked, or the session's rewind can't be delivered.
///
/// If the session starts in groups, the socket first waits until its principal is within its rates (see `debts`). It is
/// charged only when it opens, so a client that gives up waiting and tries again does not lengthen its own wait.
pub fn open(ctx: &mut LiveContext, request: OpenRequest) {
    let OpenRequest {
        open_id,
        session,
        rewind,
        has_waited,
    } = request;
    let NewSession {
        mut identity,
        roles,
        groups,
        reconnection_token: token,
        state,
        producer,
        token: access_token,
        client,
    } = session;
    if !ctx.role.is_live() {
        return ctx.refuse_open(open_id, OpenError::Unavailable);
    }
    if let Err(error) = routes::check_token(ctx, identity.user_id.as_ref(), &access_token) {
        return ctx.refuse_open(open_id, error);
    }
    identity.is_hidden = roles
        .iter()
        .any(|role| role == SessionIdentity::HIDDEN_ROLE);
    // An older gateway of the cluster would show the session.
    if identity.is_hidden && !ctx.role.allows_second_version(ctx.state) {
        return ctx.refuse_open(open_id, OpenError::Unavailable);
    }
    let groups: BTreeSet<GroupName> = groups.into_iter().collect();
    if !is_within_group_limits(groups.iter(), ctx.config.groups_per_session_max) {
        return ctx.refuse_open(open_id, OpenError::TooManyGroups);
    }
    let groups: Vec<GroupName> = groups.into_iter().collect();
    if !ctx.state.rules.are_presence_suffixes_valid(&groups) {
        return ctx.refuse_open(open_id, OpenError::NoPresenceRule);
    }
    let principal = Principal::of_session(&identity);
    if !groups.is_empty()
        && !has_waited
        && let Some(delay_ms) = ctx.debts.rates.opening_delay_ms(ctx.now, principal)
    {
        return ctx.refuse_open(open_id, OpenError::Delayed { delay_ms });
    }
    let check_cost = Cell::new(0);
    let plan = routes::plan_opening(ctx, rewind, &groups, &check_cost);
    ctx.debts
        .rates
        .charge_opening(ctx.now, principal, check_cost.get());
    let rewind = match plan {
        Ok(plan) => plan,
        Err(error) => return ctx.refuse_open(open_id, OpenError::Rewind(error)),
    };
    let ack_window_size = ctx.config.ack_window_ids;
    let retention_seconds = ctx.config.session_retention_seconds;
    let roles = roles.into();
    let opened = Opened {
        identity,
        roles,
        groups,
        ack_window_size,
        retention_seconds,
        state,
        rewind,
        token: Box::new(access_token),
        gets_tombstone: client.is_some() && routes::can_leave_tombstone(ctx),
        client,
    };
    let user_id = &opened.identity.user_id;
    if let Some(user_id) = user_id
        && let Some(sessions_max) = ctx.config.sessions_per_user_max
        && ctx
            .user_limit
            .is_reached(ctx.sessions, user_id, sessions_max)
    {
        return ctx.refuse_open(open_id, OpenError::UserAtCapacity);
    }
    let Some(_reservation) = reserve(ctx, principal, &opened) else {
        return ctx.refuse_open(open_id, OpenError::AtCapacity);
    };
    if let Some(user_id) = user_id {
        ctx.user_limit.on_open_proposed(user_id);
    }
    ctx.stats.paused += u64::from(has_waited);
    let options = RecordOptions {
        producer,
        token: TokenStamp::new(user_id.as_ref(), &access_token),
        ..RecordOptions::default()
    };
    let purpose = Purpose::Open {
        open_id,
        token,
        _reservation,
    };
    ctx.propose_with(
        Body::Session(SessionRecord::Opened(opened)),
        options,
        purpose,
    );
}

/// Stops counting a session as opening, once its `Opened` record has been read back or has definitely failed.
pub fn on_open_resolved(ctx: &mut LiveContext, body: &Body) {
    if let Body::Session(SessionRecord::Opened(opened)) = body
        && let Some(user_id) = &opened.identity.user_id
    {
        ctx.user_limit.on_open_resolved(user_id);
    }
}

/// Reserves capacity for a new session. Returns `None` if the pool of sessions refuses its principal, or the
/// memory budget does not admit the session.
fn reserve(ctx: &LiveContext, principal: Principal, opened: &Opened) -> Option<SessionReservation> {
    let account = ctx.budget.account(principal);
    let sessions = ctx.budget.sessions();
    if !sessions.admits_within(ctx.config.sessions_max, account, 1) {
        return None;
    }
    let _memory = ctx
        .budget
        .reserve_session(principal, Session::initial_state_bytes(opened))?;
    Some(SessionReservation {
        _charge: SessionCharge::new(ctx.budget, principal),
        _memory,
    })
}

/// Counts a new or restored session against its user's limit, and starts its retention, because it has no
/// socket yet. Frees the outbox if the session is unreliable (it can't be resumed) and this boot is not
/// responsible for it (R5).
pub fn on_session_added(ctx: &mut LiveContext, key: SessionKey) {
    let session = &mut ctx.sessions[key];
    session.local.counts_against_user_limit = user_limit::applies_to(ctx.config, &session.identity);
    if !session.identity.subprotocol.is_reliable() && !ctx.role.is_responsible_for(session) {
        // An unreliable session can't move from the boot that holds it, so this boot will never send its
        // messages.
        session.outbox.lock().free_as_foreign();
    }
    expiry::start_retention(ctx, key, ctx.state.time());
}

/// Attaches the socket that opened a session, and announces the session to the client and the application.
pub fn attach_first(
    ctx: &mut LiveContext,
    id: &ConnectionId,
    open_id: OpenId,
    token: Option<ReconnectionToken>,
) {
    let Some(key) = ctx.sessions.key_of(id) else {
        return;
    };
    attach(ctx, key, open_id);
    count_outgoing(ctx, key);
    let position = routes::position_of_new_session(ctx, &ctx.sessions[key]);
    let session = &mut ctx.sessions[key];
    let SessionIdentity {
        connection_id,
        user_id,
        ..
    } = session.identity.clone();
    session.outbox.lock().announce(Downstream::Connected {
        connection_id,
        user_id,
        reconnection_token: token,
        position,
        message_bytes_max: None,
        groups: session.features.named_groups_to_announce(),
    });
    let id = EventId::FromCounter(session.events.next_number());
    let connected = ConnectedEvent {
        subject: session.event_subject(),
        id,
        time: ctx.state.time(),
    };
    ctx.outputs
        .push_back(Output::Connected(Box::new(connected)));
}

/// Attaches a socket that resumes a session, replacing the old socket if there is one.
///
/// The resume's URL may name the last sequence id that the client has received. If this gateway can't have
/// sent that id, the log must have lost records, and the session is ended (R12). A gateway that lags behind
/// the log would take a valid id for such a loss, so the caller must first make sure that the hub knows the
/// id or has caught up.
pub fn attach_resumed(ctx: &mut LiveContext, key: SessionKey, request: ResumeRequest) {
    let ResumeRequest {
        open_id,
        token,
        options,
        ..
    } = request;
    if ctx.sessions[key].outbox.lock().is_attached() {
        on_detached(ctx, key, false);
    }
    let attach_id = attach(ctx, key, open_id);
    if !acknowledge_before_redelivery(&ctx.sessions[key], attach_id, options) {
        end::close_for_rollback(ctx, key);
        return requests::append_next_batch(ctx, key);
    }
    count_outgoing(ctx, key);
    let session = &mut ctx.sessions[key];
    if options.acknowledges_slowly {
        session.outbox.lock().expect_slow_ack();
    }
    ctx.stats.redelivered += session.outbox.lock().message_count() as u64;
    let first_unacked_id = session
        .outbox
        .lock()
        .first_unacknowledged()
        .map(|(id, _)| id);
    session
        .local
        .reconnect_loop
        .get_or_insert_default()
        .on_resume(ctx.now, first_unacked_id);
    session.on_resume(ctx.now, ctx.rate_limits);
    routes::on_resumed(ctx, key, token, options);
}

/// Handles the sequence ids by which a resume's URL says what the client has received and acknowledged, if it
/// has any. Returns false if the client names an id that this gateway can't have sent, which reveals a
/// rollback (R12).
///
/// Otherwise frees the acknowledged messages, and cancels the outbox's resume check. That check looks for a
/// rollback in the client's first sequence ack after a resume, and may hold back new messages until the ack
/// arrives. It is not needed once the URL has shown how far the client has got.
fn acknowledge_before_redelivery(
    session: &Session,
    attach_id: AttachId,
    options: ResumeOptions,
) -> bool {
    let Some(last_seen) = options.last_seen() else {
        return true;
    };
    let mut outbox = session.outbox.lock();
    if !outbox.verify_sequence_id(last_seen) {
        return false;
    }
    outbox.cancel_resume_check();
    if let Some(id) = options.acknowledged {
        outbox.sequence_ack(attach_id, id);
    }
    true
}

/// Adds the messages in a session's outbox to the statistics of outgoing messages, because they are about to
/// be sent on a new socket.
fn count_outgoing(ctx: &mut LiveContext, key: SessionKey) {
    let outbox = ctx.sessions[key].outbox.lock();
    ctx.stats
        .outgoing
        .add(outbox.message_count(), outbox.content_bytes());
}

/// Attaches the socket `open_id` to the session's outbox, cancels the retention timer, and tells the driver
/// that the socket is accepted.
fn attach(ctx: &mut LiveContext, key: SessionKey, open_id: OpenId) -> AttachId {
    expiry::set_deadline(ctx, key, None);
    let outbox = Arc::clone(&ctx.sessions[key].outbox);
    let attach_id = outbox.lock().attach();
    outbox.lock().set_attached_at(ctx.now);
    outbox.lock().is_extended = ctx.sessions[key].features.is_extended();
    suspension::set_timer(ctx, key);
    routes::on_attached(ctx, key);
    let attachment = Attachment {
        session: SessionHandle { key, attach_id },
        outbox,
    };
    ctx.outputs.push_back(Output::Opened {
        open_id,
        outcome: Ok(attachment),
    });
    attach_id
}

/// Handles a closed or lost socket:
///
/// * If the session is unreliable, or the client closed with code 1000 (normal closure) or violated the
///   protocol, the session ends once its pending requests are resolved. So does a new session whose `connected`
///   message has not been sent, because nobody can resume it.
/// * Otherwise the session waits for its client to resume. A close frame without a code shortens the wait,
///   because the client has probably stopped.
///
/// A socket can be reported twice: as `Closed`, and as `ClosedWithoutCode` once the close handshake is
/// complete. The second report only shortens the wait. A report is ignored if a newer socket has been
/// attached since. If the session's end has already been decided, its socket is only detached or closed.
pub fn on_closed(ctx: &mut LiveContext, handle: SessionHandle, end: SocketEnd) {
    let SessionHandle { key, attach_id } = handle;
    let close_reason = ctx.shared.close_reasons.remove(&key);
    let Some(session) = ctx.sessions.get_mut(key) else {
        return;
    };
    let mut outbox = session.outbox.lock();
    if !outbox.is_current(attach_id) {
        let is_latest = outbox.is_latest(attach_id);
        drop(outbox);
        if end == SocketEnd::ClosedWithoutCode
            && is_latest
            && session.ownership.is_held_by(ctx.boot)
        {
            expiry::shorten_retention(ctx, key);
        }
        return;
    }
    // Decide under the same lock as the detach, after which the writer can't send the reconnection token.
    let can_resume = session.identity.subprotocol.is_reliable() && !outbox.is_unannounced();
    if let SocketEnd::Violation(close) = end {
        ctx.wakers.extend(outbox.close(CloseRequest::Now(close)));
        let refusals = &mut ctx.stats.refusals;
        refusals.record_violation(ctx.now, session.ids(), close);
    } else {
        outbox.detach(attach_id);
    }
    if matches!(session.phase, Phase::Ending(_)) && !ctx.state.is_shared() {
        outbox.free();
    }
    drop(outbox);
    if session.phase != Phase::Live {
        return;
    }
    let reason = match end {
        SocketEnd::Lost | SocketEnd::Closed | SocketEnd::ClosedWithoutCode if can_resume => {
            on_detached(ctx, key, end != SocketEnd::Lost);
            expiry::report_lost_socket(ctx, key);
            expiry::start_retention(ctx, key, ctx.now);
            if end == SocketEnd::ClosedWithoutCode {
                expiry::shorten_retention(ctx, key);
            }
            return;
        }
        SocketEnd::Lost
        | SocketEnd::Closed
        | SocketEnd::ClosedWithoutCode
        | SocketEnd::ClosedNormally => EndReason::ClientClosed,
        SocketEnd::Violation(_) => EndReason::ProtocolViolation,
    };
    session.set_phase(Phase::Finishing(reason));
    if let Some(text) = close_reason {
        ctx.shared.close_reasons.insert(key, text);
    }
    routes::on_socket_ended(ctx, key);
    requests::end_if_awaiting_call(ctx, key);
    requests::append_next_batch(ctx, key);
}

/// Keeps the reason in a socket's close frame for [`on_closed`].
pub fn on_close_reason(ctx: &mut LiveContext, handle: SessionHandle, reason: Box<str>) {
    let session = ctx.sessions.get(handle.key);
    if session.is_some_and(|session| session.outbox.lock().is_current(handle.attach_id)) {
        ctx.shared.close_reasons.insert(handle.key, reason);
    }
}

/// Updates a session that has lost its socket and may be resumed:
///
/// * Drops the requests that a rate limit has delayed and that the client will resend.
/// * Removes the session as a worker from its subscriptions.
/// * Records the disconnect, to detect a client that keeps reconnecting without acknowledging any message.
/// * Pauses the timeout within which the client must retry its failed publishes (R7).
fn on_detached(ctx: &mut LiveContext, key: SessionKey, is_closed_by_client: bool) {
    rate_limit::drop_resendable(ctx, key);
    routes::on_socket_ended(ctx, key);
    let session = &mut ctx.sessions[key];
    let first_unacked_id = session
        .outbox
        .lock()
        .first_unacknowledged()
        .map(|(id, _)| id);
    if let Some(detector) = &mut session.local.reconnect_loop {
        detector.on_disconnect(ctx.now, is_closed_by_client, first_unacked_id);
    }
    session.on_detach(ctx.now);
}
