//! Checks the access token that a resume names. A new one passes the checks of a new session, including the `connect`
//! handler's, because the roles that the handler gives would otherwise be bypassed.

use std::sync::Arc;

use axum::http::{StatusCode, request};
use oncewire_core::hub::{NewToken, OpenError, TokenRefusal};
use oncewire_core::log::{
    Audience, HandlerState, ProducerEpoch, Selection, SessionToken, UserHash,
};
use oncewire_protocol::wire::{Close, ConnectionId, UserId};

use super::connect_event::{accepted_roles, build_renewal_event};
use super::request::{NewSessionParams, ResumeParams, verify};
use super::resume_failure::Failure;
use super::{Handshake, handler_call};
use crate::auth::TokenError;
use crate::edge::refusal::UpgradeError;
use crate::engine::{
    self, Action, ConnectError, ConnectKind, ConnectRequest, ConnectResponse, ConnectTurn,
    HubHandle,
};
use crate::telemetry::RecoveryRefusal;

/// The maximum number of `connect` events for one renewal. The last response is accepted even if the state has changed
/// again, so that a busy client can still renew.
const CONNECT_CALLS_MAX: usize = 3;

/// Returns the token that renews the session, or `None` if the resume is no renewal.
pub(super) async fn check(
    handshake: &mut Handshake,
    head: &request::Parts,
    hub: &HubHandle,
    resume: &ResumeParams,
) -> Result<Option<Box<NewToken>>, Failure> {
    let (Some(text), Some(token_id)) = (&resume.access_token, resume.options.token_id) else {
        return Ok(None);
    };
    let id = &resume.connection_id;
    let keeps_token = async {
        hub.keeps_token(id, token_id)
            .await
            .map_err(|_| UpgradeError::Unavailable)
    };
    if handshake.with_deadline(keeps_token).await? {
        return Ok(None);
    }
    let (user_id, current) = find_session(handshake, hub, id).await?;

    // A token that fails these checks must not reach the handler, whose refusal would end the session.
    let params = verify_token(handshake, head, text).await?;
    if !is_for_same_user(&params.token, &current, user_id.as_ref()) {
        return Err(Failure::Token(Close::TOKEN_OF_OTHER_USER));
    }
    let admission =
        async { Ok::<_, UpgradeError>(hub.check_token(user_id.clone(), params.token).await) };
    match handshake.with_deadline(admission).await? {
        Ok(()) => {}
        Err(OpenError::Token(refusal)) => return Err(Failure::Token(refusal.to_close())),
        Err(_) => return Err(UpgradeError::Unavailable.into()),
    }

    let peer = handshake.request_info.peer;
    let account = handshake
        .shared
        .account_of(hub.name(), user_id.as_ref(), peer);
    let event = build_renewal_event(head, &params, id.clone(), account, text);
    let (response, state_renewals) = ask_handler(handshake, head, hub, event).await?;
    if response.user_id != user_id {
        return Err(Failure::Token(Close::TOKEN_OF_OTHER_USER));
    }
    let roles = accepted_roles(response.roles, &params.roles);
    Ok(Some(Box::new(NewToken {
        token: params.token,
        producer: ProducerEpoch::from_roles(&roles, hub.epoch()),
        roles,
        groups: response.groups,
        state: response.state,
        state_renewals,
    })))
}

/// Sends a renewal's `connect` event with the session's connection state. A response that sets a state would undo the user
/// events that have changed it meanwhile, so the handler is then asked again. Also returns [`NewToken::state_renewals`].
async fn ask_handler(
    handshake: &mut Handshake,
    head: &request::Parts,
    hub: &HubHandle,
    mut event: ConnectRequest,
) -> Result<(ConnectResponse, Option<u32>), Failure> {
    let shared = Arc::clone(&handshake.shared);
    let handlers = shared.edge.engine.event_handlers();
    if !handlers.has_connect_handler(&event.hub) {
        return Ok((event.into(), None));
    }
    let mut calls = 0;
    loop {
        let turn = handler_call::take_turn(&shared, head, &event, ConnectKind::Renewal);
        let turn = handshake.without_limits(turn).await;
        let turn = turn.map_err(|_| UpgradeError::Unavailable)?;
        // A revocation during the wait clears the state, which the handler must then not get (R16).
        let shown = current_state(handshake, hub, &event.connection_id).await?;
        // If the session has ended during the wait, the handler may already have got its `disconnected`.
        find_session(handshake, hub, &event.connection_id).await?;
        let (state, state_renewals) = shown.clone().unzip();
        event.state = state;
        let response = call_handler(handshake, hub, event.clone(), turn).await?;
        calls += 1;
        if response.state.is_none() || calls == CONNECT_CALLS_MAX {
            return Ok((response, state_renewals));
        }
        let current = current_state(handshake, hub, &event.connection_id).await?;
        if current == shown {
            return Ok((response, state_renewals));
        }
    }
}

/// Returns the session's user and current token. Fails if there is no such session.
pub(super) async fn find_session(
    handshake: &Handshake,
    hub: &HubHandle,
    id: &ConnectionId,
) -> Result<(Option<UserId>, SessionToken), Failure> {
    let found = async {
        hub.token_of(id.clone())
            .await
            .map_err(|_| UpgradeError::Unavailable)
    };
    let found = handshake.with_deadline(found).await?;
    found.ok_or(Failure::Session(RecoveryRefusal::UnknownSession))
}

async fn current_state(
    handshake: &Handshake,
    hub: &HubHandle,
    id: &ConnectionId,
) -> Result<Option<(HandlerState, u32)>, UpgradeError> {
    let state = async {
        hub.connection_state(id.clone())
            .await
            .map_err(|_| UpgradeError::Unavailable)
    };
    handshake.with_deadline(state).await
}

async fn call_handler(
    handshake: &mut Handshake,
    hub: &HubHandle,
    event: ConnectRequest,
    turn: Option<ConnectTurn>,
) -> Result<ConnectResponse, Failure> {
    let id = event.connection_id.clone();
    let shown_state = event.state.clone();
    let shared = Arc::clone(&handshake.shared);
    let call = handler_call::call(&shared, event, turn, Ok);
    match handshake.without_limits(call).await {
        Ok(mut response) => {
            // Storing a state that the handler has only repeated would undo the user events since the call.
            if response.state == shown_state {
                response.state = None;
            }
            Ok(response)
        }
        Err(UpgradeError::Handler(error)) if is_refusal(error) => {
            Err(end_session(handshake, hub, &id).await)
        }
        Err(_) => Err(UpgradeError::Unavailable.into()),
    }
}

async fn verify_token(
    handshake: &Handshake,
    head: &request::Parts,
    token: &str,
) -> Result<NewSessionParams, Failure> {
    let Handshake {
        shared,
        config,
        request_info,
        ..
    } = handshake;
    let now = engine::wall_clock();
    let identity = &shared.edge.identity;
    let verification = verify(
        head,
        &request_info.hub,
        token,
        identity,
        config,
        now.unix_seconds(),
    );
    let refusal = match handshake.with_deadline(verification).await {
        Ok(params) if params.token.expires_at.is_none_or(|expiry| now < expiry) => {
            return Ok(params);
        }
        Ok(_) => TokenError::Expired.into(),
        Err(refusal) if refusal.status() == StatusCode::SERVICE_UNAVAILABLE => {
            return Err(refusal.into());
        }
        Err(refusal) => refusal,
    };
    shared.refusals.report_refused_token(&refusal, request_info);
    if refusal == TokenError::Expired.into() {
        return Err(Failure::Token(TokenRefusal::Expired.to_close()));
    }
    Err(Failure::Token(Close::TOKEN_INVALID))
}

/// Returns true if `new` names the user that the session's token has named, or the one that the session has.
fn is_for_same_user(new: &SessionToken, current: &SessionToken, user_id: Option<&UserId>) -> bool {
    new.subject == current.subject || new.subject == user_id.map(UserHash::of)
}

/// Returns true if the handler has decided against the client. Other statuses, such as 404 and 429, often come from a proxy
/// in front of it, for example during a deployment.
fn is_refusal(error: ConnectError) -> bool {
    matches!(error, ConnectError::Refused(400 | 401 | 403))
}

/// Ends a session whose renewal the handler has refused, and returns the answer to its resume.
async fn end_session(handshake: &Handshake, hub: &HubHandle, id: &ConnectionId) -> Failure {
    let close = Action::Close {
        selection: Selection::unfiltered(Audience::Connection(id.clone())),
        reason: "The renewal of the access token was refused.".to_owned(),
    };
    let closing = async {
        hub.execute(close, None)
            .await
            .map_err(|_| UpgradeError::Unavailable)
    };
    match handshake.with_deadline(closing).await {
        Ok(_) => Failure::Session(RecoveryRefusal::Application),
        Err(refusal) => refusal.into(),
    }
}
