//! Resumes a session on a new socket. The Web PubSub specification and the metrics call this recovery.
//!
//! A resume that can never succeed is upgraded and then closed with 1008, so that the client gives up. One
//! that can't be decided now gets 503, so that the client tries again (R10). One whose access token is not accepted is
//! closed with 4001, and leaves the session as it is. If the session has left a tombstone, that precedes the 1008.

use std::time::Duration;

use axum::http::request;
use bytes::BytesMut;
use oncewire_core::driver::socket::frames;
use oncewire_core::hub::{NewToken, OpenError, TombstoneLookup, split_receipt};
use oncewire_core::log::LogEpoch;
use oncewire_protocol::wire::{
    Close, ConnectionId, Downstream, ReconnectionToken, encode_downstream,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::request::{ResumeParams, SubprotocolSelection};
use super::resume_failure::Failure;
use super::{AttachedClient, Handshake, Outcome, renewal};
use crate::auth::ReconnectionError;
use crate::edge::refusal::UpgradeError;
use crate::engine::HubHandle;
use crate::telemetry::{RecoveryRefusal, RecoveryResult};

/// The longest that a renewal waits for its user's debt to be paid off. Beyond that it gets 503.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(5);

/// Resumes a session and counts the result.
pub(super) async fn resume(
    handshake: &mut Handshake,
    head: &request::Parts,
    params: &ResumeParams,
    selection: &SubprotocolSelection,
) -> Result<Outcome, UpgradeError> {
    if params.forgets_tombstone {
        let forgetting = forget_tombstone(handshake, params, selection);
        if let Err(Failure::Undecided(refusal)) = handshake.with_deadline(forgetting).await {
            return Err(refusal);
        }
        return Ok(Outcome::ResumeRefused(frames::close(
            &Close::RECOVERY_REFUSED,
        )));
    }
    let result = decide(handshake, head, params, selection).await;
    let Handshake {
        shared,
        request_info,
        ..
    } = handshake;
    let recoveries = &shared.edge.engine.counters().recoveries;
    let mut last_frames = BytesMut::new();
    let (cause, close) = match result {
        Ok(client) => {
            recoveries.inc(RecoveryResult::Recovered);
            return Ok(Outcome::Attached(client));
        }
        Err(Failure::Undecided(refusal)) => {
            recoveries.inc(RecoveryResult::Unavailable);
            return Err(refusal);
        }
        Err(Failure::Session(cause)) => (cause, Close::RECOVERY_REFUSED),
        Err(Failure::Ended(tombstone)) => {
            let encoding = selection.subprotocol.encoding();
            encode_downstream(encoding, &Downstream::Ended(tombstone), &mut last_frames);
            shared.edge.engine.counters().metrics.tombstones_sent.inc();
            (RecoveryRefusal::UnknownSession, Close::RECOVERY_REFUSED)
        }
        Err(Failure::Token(close)) => (RecoveryRefusal::AccessToken, close),
    };
    recoveries.inc(RecoveryResult::Refused);
    let id = Some(params.connection_id.as_str());
    shared
        .refusals
        .report_refused_resume(cause, id, request_info);
    last_frames.extend(frames::close(&close));
    Ok(Outcome::ResumeRefused(last_frames.freeze()))
}

/// Drops the tombstone of a resume's session. Any failure but `Undecided` means that no resume can get one.
async fn forget_tombstone(
    handshake: &Handshake,
    params: &ResumeParams,
    selection: &SubprotocolSelection,
) -> Result<(), Failure> {
    let hub = find_hub(handshake, params).await?;
    let forgetting = hub.forget_tombstone(params.connection_id.clone(), selection.subprotocol);
    forgetting
        .await
        .map_err(|_| UpgradeError::Unavailable.into())
}

/// Attaches a resume's socket, or else looks for the session's tombstone.
async fn decide(
    handshake: &mut Handshake,
    head: &request::Parts,
    params: &ResumeParams,
    selection: &SubprotocolSelection,
) -> Result<Box<AttachedClient>, Failure> {
    let hub = handshake.with_deadline(find_hub(handshake, params)).await?;
    let cause = match attach(handshake, head, &hub, params, selection).await {
        Err(Failure::Session(cause)) => cause,
        Err(Failure::Token(close)) => {
            list_refused_renewal(handshake, &hub, &params.connection_id, close).await;
            return Err(Failure::Token(close));
        }
        result => return result,
    };
    let id = params.connection_id.clone();
    let lookup = hub.tombstone(id, selection.subprotocol, params.options);
    match timeout_at(handshake.deadline, lookup).await {
        Ok(TombstoneLookup::Found(tombstone)) => Err(Failure::Ended(tombstone)),
        Ok(TombstoneLookup::Absent) => Err(Failure::Session(cause)),
        Ok(TombstoneLookup::Pending) | Err(_) => Err(UpgradeError::Unavailable.into()),
    }
}

/// Lists a refused token under the session's user. The resume's reconnection token has shown that it comes from that user.
async fn list_refused_renewal(
    handshake: &mut Handshake,
    hub: &HubHandle,
    id: &ConnectionId,
    close: Close,
) {
    if let Ok((user, _)) = renewal::find_session(handshake, hub, id).await {
        handshake.request_info.user = user;
    }
    let refusals = &handshake.shared.refusals;
    refusals.list_refused_renewal(id, close, &handshake.request_info);
}

/// Checks the access token of a resume, and attaches its socket. A client in a reconnect loop, which keeps resuming without
/// acknowledging any message, is made to wait first. So is a renewal whose user is in debt.
async fn attach(
    handshake: &mut Handshake,
    head: &request::Parts,
    hub: &HubHandle,
    params: &ResumeParams,
    selection: &SubprotocolSelection,
) -> Result<Box<AttachedClient>, Failure> {
    let new_token = renewal::check(handshake, head, hub, params).await?;
    let gives_up_at = Instant::now() + RENEWAL_WAIT_MAX;
    let mut has_waited = false;
    loop {
        let attempt = try_resume(
            handshake,
            hub,
            params,
            selection,
            new_token.clone(),
            has_waited,
        );
        let delay = match handshake.with_deadline(attempt).await? {
            Attempt::Attached(client) => return Ok(client),
            Attempt::TooEarly(delay) if !has_waited => {
                has_waited = true;
                delay
            }
            Attempt::Delayed(delay) if Instant::now() + delay <= gives_up_at => delay,
            Attempt::TooEarly(_) | Attempt::Delayed(_) => break,
        };
        let shutdown_token = handshake.shared.shutdown_token.clone();
        let delay = shutdown_token.run_until_cancelled(sleep(delay));
        if handshake.without_limits(delay).await.is_none() {
            break;
        }
    }
    Err(UpgradeError::Unavailable.into())
}

/// Logs and counts a resume whose request is malformed, and returns `Outcome::ResumeRefused`.
pub(super) fn refuse_malformed(
    Handshake {
        shared,
        request_info,
        ..
    }: &Handshake,
) -> Outcome {
    shared
        .edge
        .engine
        .counters()
        .recoveries
        .inc(RecoveryResult::Refused);
    shared
        .refusals
        .report_refused_resume(RecoveryRefusal::Malformed, None, request_info);
    Outcome::ResumeRefused(frames::close(&Close::RECOVERY_REFUSED))
}

/// The result of one attempt to resume a session.
enum Attempt {
    Attached(Box<AttachedClient>),
    /// The client is in a reconnect loop and must wait this long first.
    TooEarly(Duration),
    /// The resume renews its session, and its user is in debt for this long.
    Delayed(Duration),
}

/// Returns the session's hub, once it has verified the reconnection token.
async fn find_hub(handshake: &Handshake, params: &ResumeParams) -> Result<HubHandle, Failure> {
    let ResumeParams {
        hub,
        connection_id: id,
        reconnection_token: token,
        ..
    } = params;
    let edge = &handshake.shared.edge;
    let tokens = &edge.reconnection_tokens;
    let (token, _) = split_receipt(token);
    let verify = |epoch: LogEpoch| tokens.verify(token, hub.as_str(), id.as_str(), epoch.0);
    let mut found = edge.engine.hub_for_resume(hub).await;
    if let Ok(None) = found {
        let is_genuine = |epoch| verify(epoch).is_ok();
        found = edge.engine.hub_with_tombstones(hub, is_genuine).await;
    }
    let Some(handle) = found.map_err(UpgradeError::from)? else {
        return Err(Failure::Session(RecoveryRefusal::UnknownSession));
    };
    match verify(handle.epoch()) {
        Ok(()) => {}
        // Another gateway of the cluster signs tokens with a different secret, so the token may be valid
        // there. Let the client retry.
        Err(ReconnectionError::Mismatch) if edge.engine.has_secret_mismatch() => {
            return Err(UpgradeError::Unavailable.into());
        }
        Err(_) => return Err(Failure::Session(RecoveryRefusal::Token)),
    }
    if edge.engine.is_isolated() && !handle.is_holder_of(id.clone()).await {
        return Err(UpgradeError::Unavailable.into());
    }
    Ok(handle)
}

/// Makes one attempt to resume a session: reserves a place under the socket limit and attaches to the session.
/// `has_waited` is true if the client has already waited out a `TooEarly` delay.
async fn try_resume(
    Handshake {
        shared,
        request_info,
        slot_kind,
        ..
    }: &Handshake,
    handle: &HubHandle,
    ResumeParams {
        hub,
        connection_id: id,
        reconnection_token: token,
        options,
        ..
    }: &ResumeParams,
    selection: &SubprotocolSelection,
    new_token: Option<Box<NewToken>>,
    has_waited: bool,
) -> Result<Attempt, Failure> {
    let edge = &shared.edge;
    let mut slot = shared
        .sockets
        .reserve_for_resume()
        .ok_or(UpgradeError::SocketLimit)?;
    let token = ReconnectionToken(token.clone());
    match handle
        .resume_with(
            id.clone(),
            selection.subprotocol,
            token,
            has_waited,
            *options,
            new_token,
        )
        .await
    {
        Ok(socket) => {
            let owner = shared.account_of(hub, socket.user_id(), request_info.peer);
            slot.set_kind(*slot_kind);
            if !slot.confirm_resume(owner) {
                return Err(UpgradeError::SocketLimit.into());
            }
            edge.engine.charge_hub(hub, owner.principal);
            let hub = handle.name().clone();
            let connection_id = id.clone();
            let selection = selection.clone();
            let client = AttachedClient {
                hub,
                connection_id,
                selection,
                raw_target: None,
                socket,
                slot,
                has_gap: false,
            };
            Ok(Attempt::Attached(Box::new(client)))
        }
        Err(OpenError::TooEarly {
            delay_ms,
            first_message_bytes,
            ..
        }) => {
            shared
                .refusals
                .report_delayed_resume(hub, id, delay_ms, first_message_bytes);
            Ok(Attempt::TooEarly(Duration::from_millis(delay_ms)))
        }
        Err(OpenError::Delayed { delay_ms }) => {
            Ok(Attempt::Delayed(Duration::from_millis(delay_ms)))
        }
        // Only the first occurs here, because a hub's limits never apply to a resume.
        Err(OpenError::Unavailable | OpenError::AtCapacity | OpenError::UserAtCapacity) => {
            Err(UpgradeError::Unavailable.into())
        }
        Err(OpenError::Token(refusal)) => Err(Failure::Token(refusal.to_close())),
        // These concern the groups that a new token names.
        Err(OpenError::TooManyGroups | OpenError::NoPresenceRule | OpenError::Rewind(_)) => {
            Err(Failure::Token(Close::TOKEN_INVALID))
        }
        Err(OpenError::Refused) => Err(Failure::Session(RecoveryRefusal::UnknownSession)),
    }
}
