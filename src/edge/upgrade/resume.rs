//! Resumes a session on a new socket. The Web PubSub specification and the metrics call this recovery.
//!
//! A resume that can never succeed is upgraded and then closed with 1008, so that the client gives up. One
//! that can't be decided now gets 503, so that the client tries again (R10).

use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use oncewire_protocol::hub::OpenError;
use oncewire_protocol::wire::ReconnectionToken;

use super::request::{ResumeParams, SubprotocolSelection};
use super::{AttachedClient, Handshake, Outcome};
use crate::auth::ReconnectionError;
use crate::edge::refusal::Refusal;
use crate::engine;
use crate::telemetry::{RecoveryRefusal, RecoveryResult};

/// Resumes a session and counts the result. A client in a reconnect loop, which keeps resuming without
/// acknowledging any message, is made to wait here before its session is resumed.
pub(super) async fn resume(
    handshake: &mut Handshake,
    params: &ResumeParams,
    selection: &SubprotocolSelection,
) -> Result<Outcome, Refusal> {
    let mut attempt = handshake
        .with_deadline(try_resume(handshake, params, selection, false))
        .await;
    if let Ok(Attempt::TooEarly(delay)) = attempt {
        let shutdown_token = handshake.shared.shutdown_token.clone();
        let delay = shutdown_token.run_until_cancelled(tokio::time::sleep(delay));
        if handshake.without_limits(delay).await.is_some() {
            attempt = handshake
                .with_deadline(try_resume(handshake, params, selection, true))
                .await;
        }
    }
    let (label, result) = match attempt {
        Ok(Attempt::Attached(client)) => (RecoveryResult::Recovered, Ok(Outcome::Attached(client))),
        Ok(Attempt::Refused) => (RecoveryResult::Refused, Ok(Outcome::ResumeRefused)),
        Ok(Attempt::TooEarly(_)) => (RecoveryResult::Unavailable, Err(Refusal::Unavailable)),
        Err(refusal) => (RecoveryResult::Unavailable, Err(refusal)),
    };
    handshake
        .shared
        .edge
        .engine
        .counters()
        .recoveries
        .inc(label);
    result
}

/// Returns true for Azure's Java client, which sends sequence acks only every five seconds.
pub(super) fn acknowledges_slowly(headers: &HeaderMap) -> bool {
    headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|text| text.contains("azsdk-java-"))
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
    Outcome::ResumeRefused
}

/// The result of one attempt to resume a session.
enum Attempt {
    Attached(Box<AttachedClient>),
    /// The session can never be resumed.
    Refused,
    /// The client is in a reconnect loop and must wait this long first.
    TooEarly(Duration),
}

/// Makes one attempt to resume a session: verifies the reconnection token, reserves a place under the socket
/// limit and attaches to the session. `has_waited` is true if the client has already waited out a `TooEarly`
/// delay. Fails if the outcome can't be decided now, or the socket limit is reached.
async fn try_resume(
    Handshake {
        shared,
        request_info,
        ..
    }: &Handshake,
    ResumeParams {
        hub,
        connection_id: id,
        reconnection_token: token,
        options,
    }: &ResumeParams,
    selection: &SubprotocolSelection,
    has_waited: bool,
) -> Result<Attempt, Refusal> {
    let edge = &shared.edge;
    let refuse = |refusal| {
        shared
            .refusals
            .report_refused_resume(refusal, Some(id.as_str()), request_info);
        Ok(Attempt::Refused)
    };
    let handle = edge.engine.hub_for_resume(hub).await?;
    let Some(handle) = handle else {
        return refuse(RecoveryRefusal::UnknownSession);
    };
    let now = engine::wall_clock().unix_seconds();
    match edge
        .reconnection_tokens
        .verify(token, hub.as_str(), id.as_str(), handle.epoch().0, now)
    {
        Ok(()) => {}
        // Another gateway of the cluster signs tokens with a different secret, so the token may be valid
        // there. Let the client retry.
        Err(ReconnectionError::Mismatch) if edge.engine.has_secret_mismatch() => {
            return Err(Refusal::Unavailable);
        }
        Err(_) => return refuse(RecoveryRefusal::Token),
    }
    if edge.engine.is_isolated() && !handle.is_holder_of(id.clone()).await {
        return Err(Refusal::Unavailable);
    }
    let mut slot = shared
        .sockets
        .reserve_for_resume()
        .ok_or(Refusal::SocketLimit)?;
    let token = ReconnectionToken(token.clone());
    match handle
        .resume_with(
            id.clone(),
            selection.subprotocol,
            token,
            has_waited,
            *options,
        )
        .await
    {
        Ok(socket) => {
            let owner = shared.account_of(hub, socket.user_id(), request_info.peer);
            if !slot.confirm_resume(owner) {
                return Err(Refusal::SocketLimit);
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
        // Only the first occurs here, because a hub's limits never apply to a resume.
        Err(
            OpenError::Unavailable
            | OpenError::AtCapacity
            | OpenError::UserAtCapacity
            | OpenError::Delayed { .. },
        ) => Err(Refusal::Unavailable),
        Err(
            OpenError::Refused
            | OpenError::TooManyGroups
            | OpenError::NoPresenceRule
            | OpenError::Rewind(_),
        ) => refuse(RecoveryRefusal::UnknownSession),
    }
}
