//! Resumes sessions on new sockets. A single gateway decides at once, except for a renewal. In a shared log,
//! the order of `Attached` records determines which socket is the newest (R6):
//!
//! ```text
//! the session's holder   the new socket gets messages    its requests are executed
//! another gateway        once `Attached` is applied      once `Attached` is applied
//! this gateway           at once                         once `Attached` is applied
//! ```
//! Even the holder needs an `Attached` record, because it may lag behind the log. The client may have moved
//! to another gateway and come back, while this gateway still takes itself for the holder. The messages that
//! it sends are correct all the same. But if it executed the new socket's requests at once, they could
//! overtake older requests that the client sent through the other gateway. So requests and sequence acks wait
//! for an `Attached` record that was proposed after their socket arrived.
//!
//! Until that record is applied, the socket is unconfirmed. If another gateway's `Attached` is applied in
//! that time, the unconfirmed socket stays open: its own record comes later in the log, and will close the
//! other gateway's socket. The unconfirmed socket gets no messages meanwhile. It is closed only if its own
//! record fails, or if the other gateway executes a request of the session first.
//!
//! A resume's URL may name the last sequence id that the client has received. If a lagging gateway has not
//! assigned that id yet, the socket gets no messages until its `Attached` record is applied, even if this
//! gateway is the holder. By then the gateway has caught up, so an id that is still unknown proves that the
//! log has lost records (R12).
//!
//! The socket of an extended session always waits in that way. Its first message lists the session's groups, which
//! the client or the application may have changed through another gateway.
//!
//! A socket that brings a new access token always waits for its record, also on a single gateway, because that
//! record renews the session.

use crate::hub::base::ids::SessionKey;
use crate::hub::base::proposals::Purpose;
use crate::hub::base::token_refusal::TokenRefusal;
use crate::hub::base::verdict::{Condition, ValidatedRecord};
use crate::hub::features::routes;
use crate::hub::input::ResumeRequest;
use crate::hub::output::OpenError;
use crate::hub::sessions::{end, expiry};
use crate::hub::state::context::{LiveContext, RecordOptions};
use crate::hub::state::handoffs::PendingAttachment;
use crate::hub::state::session::{Phase, Session};
use crate::hub::{requests, sockets};
use crate::log::{Body, ClusterRecord, Renewal, SessionIdentity};
use crate::wire::{ConnectionId, Subprotocol};

/// Handles a request to resume a session. The first case that applies decides:
///
/// * If the resume is invalid, or can't be decided now, it is refused.
/// * If the socket brings a new token while its principal is in debt, the answer is `Delayed`.
/// * If the socket brings a new token, or this boot does not hold the session or know it yet, the socket waits
///   until its `Attached` record has been applied.
/// * If the client keeps resuming without acknowledging a message, the answer is `TooEarly`. The driver must
///   wait and submit the resume again.
/// * If the log is shared, and the session is extended or the resume names a sequence id that this gateway does not
///   know, the socket waits for its `Attached` record too.
/// * Otherwise the socket is attached at once. In a shared log, it is unconfirmed at first.
pub fn resume(ctx: &mut LiveContext, request: ResumeRequest) {
    let Some(key) = try_resume(ctx, request, !ctx.state.is_shared()) else {
        return;
    };
    if ctx.state.is_shared() {
        confirm_attachment(ctx, key);
    }
    routes::after_resume(ctx, key);
}

/// Attaches the resume's socket, refuses it, or lets it wait for an `Attached` record. Returns the session if
/// the socket was attached immediately. `is_caught_up` is true if the hub has applied every record that any
/// gateway had applied when the socket arrived.
fn try_resume(
    ctx: &mut LiveContext,
    request: ResumeRequest,
    is_caught_up: bool,
) -> Option<SessionKey> {
    match validate_resume(ctx, &request, is_caught_up) {
        Ok(Attach::Now(key)) if is_caught_up || !must_catch_up(&ctx.sessions[key], &request) => {
            sockets::attach_resumed(ctx, key, request);
            return Some(key);
        }
        Ok(Attach::Now(_) | Attach::AfterRecord) => {
            restart_retention(ctx, &request.connection_id);
            wait_for_record(ctx, request, None);
        }
        Ok(Attach::AfterRenewal(renewal)) => wait_for_record(ctx, request, Some(renewal)),
        Err(error) => ctx.refuse_open(request.open_id, error),
    }
    None
}

/// Returns true if the resume's socket must wait until this gateway has caught up with the log.
fn must_catch_up(session: &Session, request: &ResumeRequest) -> bool {
    if session.features.is_extended() {
        return true;
    }
    let is_unknown = |id| !session.outbox.lock().verify_sequence_id(id);
    request.options.last_seen().is_some_and(is_unknown)
}

/// Restarts the retention of an extended session that this boot holds without a socket. Its client has come in time, so
/// a slow log must not cost it the session.
fn restart_retention(ctx: &mut LiveContext, id: &ConnectionId) {
    let Some(key) = ctx.sessions.key_if_held_by(id, ctx.boot) else {
        return;
    };
    let session = &ctx.sessions[key];
    if session.features.is_extended() && !session.outbox.lock().is_attached() {
        expiry::start_retention(ctx, key, ctx.now);
    }
}

/// A renewal, with the other fields of its record.
type PreparedRenewal = (Box<Renewal>, RecordOptions);

/// Says when the socket of a valid resume is attached.
enum Attach {
    /// At once, because this boot holds the session.
    Now(SessionKey),
    /// Once its `Attached` record has been applied.
    AfterRecord,
    /// Like `AfterRecord`, with a renewal in that record.
    AfterRenewal(PreparedRenewal),
}

/// Validates a resume. If the error is `TooEarly`, the session's retention has been extended by the delay.
fn validate_resume(
    ctx: &mut LiveContext,
    request: &ResumeRequest,
    is_caught_up: bool,
) -> Result<Attach, OpenError> {
    if !ctx.role.is_live() {
        return Err(OpenError::Unavailable);
    }
    let Some(key) = ctx.sessions.key_of(&request.connection_id) else {
        // Another gateway may have opened the session in a record that is not applied here yet (R10).
        return if ctx.state.is_shared() {
            Ok(Attach::AfterRecord)
        } else {
            Err(OpenError::Refused)
        };
    };
    let session = &ctx.sessions[key];
    if !session.meets(Condition::ResumableWith(request.subprotocol)) {
        return Err(OpenError::Refused);
    }
    if let Phase::Finishing(reason) | Phase::Ending(reason) = session.phase {
        // If the client itself ended the session, refuse for good, even before the `Ended` record is stored.
        // For any other reason of the end, let the client retry.
        return Err(if end::is_caused_by_client(reason) {
            OpenError::Refused
        } else {
            OpenError::Unavailable
        });
    }
    if let Some(attach) = check_token(ctx, key, request, is_caught_up)? {
        return Ok(attach);
    }
    // An older socket that waits may be renewing the session.
    if !ctx.sessions[key].ownership.is_held_by(ctx.boot)
        || ctx.handoffs.has_waiting_resume(&request.connection_id)
    {
        return Ok(Attach::AfterRecord);
    }
    if !request.has_waited {
        check_backoff(ctx, key)?;
    }
    Ok(Attach::Now(key))
}

/// Checks the token that a resume names against the session's. Returns `None` if the session's token stays and is valid,
/// and otherwise what the socket must wait for. Ends a suspended session whose client names no token, or one that
/// can't renew it.
fn check_token(
    ctx: &mut LiveContext,
    key: SessionKey,
    request: &ResumeRequest,
    is_caught_up: bool,
) -> Result<Option<Attach>, OpenError> {
    let token = &ctx.sessions[key].features.token;
    let refusal = token.refusal(ctx.now, ctx.shared.clock_offset);
    let named_id = request.options.token_id;
    if named_id.is_some_and(|id| routes::is_renewal(ctx, key, id)) {
        // Without `new_token`, a renewal or a revocation has been applied since the driver looked. The client's retry
        // gets further.
        let new_token = request.new_token.as_ref().ok_or(OpenError::Unavailable)?;
        // A gateway that may lag leaves this to the fold, and gets here again once its record has been applied (R10).
        if is_caught_up && routes::forbids_renewal(&ctx.sessions[key], new_token) {
            // If there is no refusal, a gateway whose clock is ahead has flagged the session as expired.
            let refusal = refusal.unwrap_or(TokenRefusal::Expired);
            return Err(end_suspended(ctx, key, refusal));
        }
        let renewal = routes::prepare_renewal(ctx, key, new_token)?;
        return Ok(Some(Attach::AfterRenewal(renewal)));
    }
    let Some(refusal) = refusal else {
        return Ok(None);
    };
    if named_id.is_some() {
        return Err(OpenError::Token(refusal));
    }
    // The session may have been renewed in a record that is not applied here yet (R10).
    if !is_caught_up {
        return Ok(Some(Attach::AfterRecord));
    }
    Err(end_suspended(ctx, key, refusal))
}

/// Ends a suspended session once its batch is resolved, and returns the answer to its resume.
fn end_suspended(ctx: &mut LiveContext, key: SessionKey, refusal: TokenRefusal) -> OpenError {
    ctx.sessions[key].set_phase(Phase::Finishing(refusal.to_end_reason()));
    requests::append_next_batch(ctx, key);
    OpenError::Refused
}

/// Fails with `TooEarly` if this resume must back off because the client acknowledged nothing after its
/// earlier resumes. Extends the session's retention by the delay.
fn check_backoff(ctx: &mut LiveContext, key: SessionKey) -> Result<(), OpenError> {
    let session = &mut ctx.sessions[key];
    let detector = session.local.reconnect_loop.as_ref();
    let Some((delay_ms, is_first)) = detector.and_then(|detector| detector.resume_delay()) else {
        return Ok(());
    };
    let bytes = session
        .outbox
        .lock()
        .first_unacknowledged()
        .map(|(_, message)| message.content_bytes());
    let deadline = session
        .local
        .expires_at
        .as_deref()
        .map(|deadline| deadline.plus_ms(delay_ms));
    expiry::set_deadline(ctx, key, deadline);
    Err(OpenError::TooEarly {
        delay_ms,
        is_first,
        first_message_bytes: bytes.unwrap_or_default(),
    })
}

/// Proposes an `Attached` record to confirm the new socket of a session that this boot already holds, unless
/// one is in flight for the session.
fn confirm_attachment(ctx: &mut LiveContext, key: SessionKey) {
    let SessionIdentity {
        connection_id,
        subprotocol,
        ..
    } = ctx.sessions[key].identity.clone();
    if add_socket(ctx, &connection_id, None) {
        let options = current_token(ctx, key);
        propose_attached(ctx, connection_id, subprotocol, None, options);
    }
}

/// Lets a socket wait for an `Attached` record, and proposes that unless one is in flight for the session.
fn wait_for_record(
    ctx: &mut LiveContext,
    request: ResumeRequest,
    renewal: Option<PreparedRenewal>,
) {
    let connection_id = request.connection_id.clone();
    let subprotocol = request.subprotocol;
    let (renewal, options) = match (renewal, ctx.sessions.key_of(&connection_id)) {
        (Some((renewal, options)), _) => (Some(renewal), options),
        (None, Some(key)) if request.options.token_id.is_some() => (None, current_token(ctx, key)),
        (None, _) => (None, RecordOptions::default()),
    };
    if add_socket(ctx, &connection_id, Some(request)) {
        propose_attached(ctx, connection_id, subprotocol, renewal, options);
    }
}

/// Returns the options by which an `Attached` record is ignored if the session's token, as this gateway knows it, has been
/// revoked. The record would otherwise take the session from a socket that has renewed it.
fn current_token(ctx: &LiveContext, key: SessionKey) -> RecordOptions {
    RecordOptions {
        token: ctx.sessions[key].features.token.stamp(),
        ..RecordOptions::default()
    }
}

/// Notes a session's new socket. `waiting_resume` is `None` if it is already attached. Returns false if the session has an
/// `Attached` record in flight. The new socket then takes the place of any older one that waits for that record, and the
/// older one is refused.
fn add_socket(
    ctx: &mut LiveContext,
    id: &ConnectionId,
    waiting_resume: Option<ResumeRequest>,
) -> bool {
    let Some(previous) = ctx.handoffs.add_socket(id.clone(), waiting_resume) else {
        return true;
    };
    if let Some(older) = previous.waiting_resume {
        ctx.refuse_open(older.open_id, OpenError::Unavailable);
    }
    false
}

fn propose_attached(
    ctx: &mut LiveContext,
    connection_id: ConnectionId,
    subprotocol: Subprotocol,
    renewal: Option<Box<Renewal>>,
    options: RecordOptions,
) {
    let purpose = Purpose::Attach(connection_id.clone());
    let attached = ClusterRecord::Attached {
        connection_id,
        subprotocol,
        renewal,
    };
    ctx.propose_with(Body::Cluster(attached), options, purpose);
}

/// Continues a resume once the `Attached` record of the session `id` is resolved. `outcome` is `Ok` if the
/// record took effect, `Refused` or `Token` if the fold ignored it, and `Unavailable` if it was definitely not stored.
///
/// If this boot is not the holder now, first drops the session's attached socket, if there is one. The rest
/// depends on the session's newest socket on this gateway:
///
/// * It waits, and the record was proposed for it. Its resume is validated again and completed if `outcome`
///   is `Ok`, and is refused otherwise.
/// * It waits, but arrived after the record was proposed. Its resume is refused if `outcome` is
///   `Unavailable`, and starts again otherwise.
/// * It is attached, and the record was proposed for it. It is now confirmed.
/// * It is attached, but arrived after the record was proposed. An `Attached` record of its own is proposed.
pub fn on_attachment_resolved(
    ctx: &mut LiveContext,
    id: &ConnectionId,
    outcome: Result<(), OpenError>,
) {
    let Some(attachment) = ctx.handoffs.take_attachment(id) else {
        return;
    };
    let PendingAttachment {
        waiting_resume,
        has_newer_socket,
    } = attachment;
    let held_key = ctx.sessions.key_if_held_by(id, ctx.boot);
    if held_key.is_none()
        && let Some(lost_key) = ctx.sessions.key_of(id)
    {
        drop_socket(ctx, lost_key);
    }
    match (waiting_resume, outcome, held_key) {
        // The record was proposed for an older socket. Its outcome may not hold for this socket, which may
        // use another subprotocol, so start the resume again.
        (Some(request), Ok(()) | Err(OpenError::Refused | OpenError::Token(_)), _)
            if has_newer_socket =>
        {
            // An attached socket may have arrived after the record too, and nothing confirms it if this renewal fails.
            if let Some(key) = held_key
                && request.new_token.is_some()
            {
                drop_socket(ctx, key);
                routes::on_socket_ended(ctx, key);
            }
            resume(ctx, request)
        }
        (Some(request), Ok(()), _) => drop(try_resume(ctx, request, true)),
        (Some(request), Err(error), _) => ctx.refuse_open(request.open_id, error),
        (None, _, Some(key)) if has_newer_socket => confirm_attachment(ctx, key),
        (None, _, _) => {}
    }
    if let Some(key) = held_key {
        ctx.handoffs.mark_changed(key);
    }
}

/// Closes this gateway's unconfirmed socket if the record shows that another gateway has done one of these:
///
/// * It has executed a request of the session, as holder and owner. The requests that wait here may be older, and must
///   not execute after that one.
/// * It has renewed the session. This socket was then told the groups of the previous token.
pub fn detach_if_superseded(ctx: &mut LiveContext, validated: &ValidatedRecord) {
    let author = validated.record.key.append.boot;
    let Some(key) = validated.session else {
        return;
    };
    if author == ctx.boot || !validated.takes_effect() {
        return;
    }
    let session = &ctx.sessions[key];
    if !ctx.handoffs.is_attaching(session) {
        return;
    }
    let body = &validated.record.body;
    let is_attachment = matches!(body, Body::Cluster(ClusterRecord::Attached { .. }));
    let has_executed = !is_attachment && session.ownership.is_held_and_owned_by(author);
    if has_executed || body.renewal().is_some() {
        drop_socket(ctx, key);
    }
}

/// Disconnects the session's socket and drops its queued requests. The session itself continues.
fn drop_socket(ctx: &mut LiveContext, key: SessionKey) {
    ctx.sessions[key].outbox.lock().drop_socket();
    end::drop_queued_requests(&mut ctx.sessions[key], ctx.now, ctx.user_rates);
    ctx.handoffs.mark_changed(key);
}
