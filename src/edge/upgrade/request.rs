//! Parses, validates and authenticates a WebSocket upgrade request. The only I/O that this may wait for is
//! fetching a token issuer's keys.
//!
//! The checks run in the same order as in Azure's emulator of Web PubSub, so that a request with several
//! errors gets the status that clients expect.

use axum::http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, TRANSFER_ENCODING, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, Method, Version, request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oncewire_core::hub::ResumeOptions;
use oncewire_core::log::{Rewind, SessionToken, UserHash};
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, Subprotocol, UserId, negotiate};
use std::num::NonZeroU32;

use crate::auth::{ClientAudience, TokenError, bearer_token};
use crate::config::Config;
use crate::edge::origin::may_upgrade;
use crate::edge::query::{Query, token_id};
use crate::edge::refusal::UpgradeError;
use crate::engine;
use crate::identity::Authenticator;

/// The size of the nonce in `Sec-WebSocket-Key`, before base64 encoding (RFC 6455, section 4.2.1).
const WEBSOCKET_KEY_BYTES: usize = 16;

/// A valid upgrade request.
pub(super) struct UpgradeRequest {
    /// The negotiated subprotocol.
    pub selection: SubprotocolSelection,
    /// A new session or a resume.
    pub kind: UpgradeKind,
    /// True if the client can read `latest` values as deltas.
    pub takes_deltas: bool,
}

/// The subprotocol selected for a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SubprotocolSelection {
    pub subprotocol: Subprotocol,
    /// The name as the client spelled it, which the response echoes. `None` if none of the client's
    /// subprotocols was selected, which makes it a raw client.
    pub offered_name: Option<String>,
}

impl SubprotocolSelection {
    /// Returns the name of the subprotocol if it is one that the gateway does not implement.
    pub(super) fn custom_name(&self) -> Option<String> {
        match self.subprotocol {
            Subprotocol::Raw => self.offered_name.clone(),
            _ => None,
        }
    }
}

/// The purpose of an upgrade request.
pub(super) enum UpgradeKind {
    /// Start a new session.
    NewSession(NewSessionParams),
    /// Resume a session.
    Resume(ResumeParams),
    /// A resume that is malformed and can never succeed. The socket is upgraded only to be closed (R10).
    MalformedResume,
    /// A test of whether WebSockets get through. It is closed like a malformed resume, but is no fault.
    Check,
}

/// The parameters of a new session.
pub(super) struct NewSessionParams {
    pub hub: HubName,
    pub user_id: Option<UserId>,
    pub roles: Vec<String>,
    pub groups: Vec<GroupName>,
    /// The rewind for `groups`, if the URL has the parameter `oncewire_rewind`.
    pub rewind: Option<Rewind>,
    /// The group that the client's frames are published to. It applies only to a raw client. It is parsed for
    /// every client, because the `connect` handler may still change the subprotocol.
    pub raw_target: Option<RawTarget>,
    /// The access token. A client without one gets a blank token, issued just before the `connect` handler is asked.
    pub token: SessionToken,
    /// The id in `oncewire_client`, which makes the session extended.
    pub client_id: Option<String>,
}

/// The parameters of a resume. The reconnection token has yet to be verified against the epoch of the hub's
/// log.
pub(super) struct ResumeParams {
    pub hub: HubName,
    pub connection_id: ConnectionId,
    pub reconnection_token: String,
    /// The access token in `oncewire_token`, which has not been verified.
    pub access_token: Option<String>,
    pub options: ResumeOptions,
    /// True if the client only wants the session's tombstone to be dropped.
    pub forgets_tombstone: bool,
}

/// Validates a request for a socket, apart from what [`websocket_key`] checks. `path_hub` is the decoded hub name from the
/// path, and takes precedence over the hub in the query.
pub(super) async fn validate(
    request: &request::Parts,
    path_hub: Option<&str>,
    identity: &Authenticator,
    config: &Config,
    now_unix_seconds: u64,
) -> Result<UpgradeRequest, UpgradeError> {
    let query = Query::parse(request.uri.query().unwrap_or_default());
    // Check the `Origin` header as if the client had an access token, which is what `true` means here. The
    // stricter check for anonymous clients follows in `authenticate`. A page would take a refused check for a block.
    let is_check = query.as_ref().is_ok_and(Query::is_check);
    if !is_check && !may_upgrade(&request.headers, config, true) {
        return Err(UpgradeError::ForeignOrigin);
    }
    let query = query?;
    let hub = path_hub
        .or(query.hub.as_deref())
        .filter(|hub| !hub.trim().is_empty())
        .ok_or(UpgradeError::NoHub);
    let offer = offered_subprotocols(&request.headers);
    let is_resume = query.connection_id.is_some();
    let (subprotocol, offered_name) = negotiate(&offer, is_resume).unzip();
    let selection = SubprotocolSelection {
        subprotocol: subprotocol.unwrap_or(Subprotocol::Raw),
        offered_name: offered_name.map(str::to_owned),
    };
    let kind = if is_check {
        UpgradeKind::Check
    } else if is_resume {
        parse_resume(hub?, &query, selection.subprotocol)?
    } else {
        let params =
            authenticate(request, hub?, &query, identity, config, now_unix_seconds).await?;
        UpgradeKind::NewSession(params)
    };
    Ok(UpgradeRequest {
        selection,
        kind,
        takes_deltas: query.takes_deltas,
    })
}

/// Returns the client's access token from the query, or else from the `Authorization` header.
pub(super) fn access_token<'a>(
    request: &'a request::Parts,
    query: &'a Query<'_>,
) -> Option<&'a str> {
    query
        .access_token
        .as_deref()
        .or_else(|| bearer_token(&request.headers))
}

/// Returns the subprotocols that the client offers, separated by commas.
pub(super) fn offered_subprotocols(headers: &HeaderMap) -> String {
    joined_header(headers, &SEC_WEBSOCKET_PROTOCOL)
}

/// Returns `Sec-WebSocket-Key` if the request is a valid WebSocket upgrade (RFC 6455, section 4.2.1).
pub(super) fn websocket_key(request: &request::Parts) -> Option<String> {
    let headers = &request.headers;
    let has_token = |name: &HeaderName, token: &str| {
        joined_header(headers, name)
            .split(',')
            .any(|item| item.trim().eq_ignore_ascii_case(token))
    };
    let is_upgrade = request.method == Method::GET
        && request.version == Version::HTTP_11
        && has_token(&CONNECTION, "upgrade")
        && has_token(&UPGRADE, "websocket")
        && headers
            .get(SEC_WEBSOCKET_VERSION)
            .is_some_and(|version| version.as_bytes() == b"13");
    // A request body would be misread as WebSocket frames.
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers
            .get(CONTENT_LENGTH)
            .is_some_and(|length| length.as_bytes() != b"0");
    let mut keys = headers.get_all(SEC_WEBSOCKET_KEY).iter();
    let key = keys.next()?.to_str().ok()?;
    let is_valid_key = STANDARD
        .decode(key)
        .is_ok_and(|nonce| nonce.len() == WEBSOCKET_KEY_BYTES);
    if !is_upgrade || has_body || !is_valid_key || keys.next().is_some() {
        return None;
    }
    Some(key.to_owned())
}

/// Joins all lines of a list-valued header with commas. Skips lines that are not text.
pub(super) fn joined_header(headers: &HeaderMap, name: &HeaderName) -> String {
    let lines: Vec<_> = headers
        .get_all(name)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .collect();
    lines.join(",")
}

/// Parses a resume request. Returns `MalformedResume` if the hub name is invalid, the reconnection token is
/// missing or the subprotocol is not reliable. Fails if an optional parameter is invalid.
///
/// Ignores the parameter `access_token`: official clients resend the one from their first connection, which may have
/// expired long ago.
fn parse_resume(
    hub: &str,
    query: &Query<'_>,
    subprotocol: Subprotocol,
) -> Result<UpgradeKind, UpgradeError> {
    if subprotocol.is_reliable()
        && let Ok(hub) = HubName::new(hub)
        && let Some(connection_id) = &query.connection_id
        && let Some(token) = &query.reconnection_token
    {
        return Ok(UpgradeKind::Resume(ResumeParams {
            hub,
            connection_id: ConnectionId::new(connection_id),
            reconnection_token: token.clone().into_owned(),
            access_token: query.oncewire_token.as_deref().map(str::to_owned),
            options: query.resume_options()?,
            forgets_tombstone: query.forgets_tombstone,
        }));
    }
    Ok(UpgradeKind::MalformedResume)
}

/// Authenticates a client that starts a new session, and validates its hub name, its groups, its rewind,
/// and the query parameters for raw clients (`webpubsub_mode`, `group` and `noEcho`). A client without a
/// token needs a hub that allows anonymous access, and an allowed origin. `hub_as_given` is the hub name in
/// its original case.
pub(super) async fn authenticate(
    request: &request::Parts,
    hub_as_given: &str,
    query: &Query<'_>,
    identity: &Authenticator,
    config: &Config,
    now_unix_seconds: u64,
) -> Result<NewSessionParams, UpgradeError> {
    let hub = HubName::new(hub_as_given).map_err(|_| UpgradeError::BadHub)?;
    let mut params = match access_token(request, query) {
        Some(token) => {
            verify(
                request,
                hub_as_given,
                token,
                identity,
                config,
                now_unix_seconds,
            )
            .await?
        }
        None if !config.hub(hub.as_str()).anonymous => return Err(UpgradeError::NoToken),
        None if !may_upgrade(&request.headers, config, false) => {
            return Err(UpgradeError::ForeignOrigin);
        }
        None => NewSessionParams {
            hub,
            user_id: None,
            roles: Vec::new(),
            groups: Vec::new(),
            rewind: None,
            raw_target: None,
            token: SessionToken {
                issued_at: Some(engine::issue_time()),
                ..SessionToken::default()
            },
            client_id: None,
        },
    };
    params.raw_target = query.raw_target()?;
    params.rewind = query.rewind()?;
    params.client_id = query.client_id()?;
    Ok(params)
}

/// Verifies the access token of a new session or a renewal, and returns the parameters that it gives.
pub(super) async fn verify(
    request: &request::Parts,
    hub_as_given: &str,
    token: &str,
    identity: &Authenticator,
    config: &Config,
    now_unix_seconds: u64,
) -> Result<NewSessionParams, UpgradeError> {
    let hub = HubName::new(hub_as_given).map_err(|_| UpgradeError::BadHub)?;
    let host = request.headers.get(HOST);
    let audience = ClientAudience {
        public_urls: &config.public_urls,
        host: host.and_then(|host| host.to_str().ok()),
        hub: hub_as_given,
    };
    let claims = identity
        .authenticate_client(token, &audience, now_unix_seconds)
        .await?;
    let is_bound_to_expiry = config.hub(hub.as_str()).end_session_on_token_expiry;
    let expires_at = if is_bound_to_expiry {
        claims.times.expires_at
    } else {
        None
    };
    // Authentication tolerates clock skew, so it accepts a token that has just expired. Refuse such a token
    // if the session may not outlive it: its socket would be closed at once, and its client would reconnect in a
    // loop.
    if expires_at.is_some_and(|expiry| expiry.0 <= now_unix_seconds.saturating_mul(1000)) {
        return Err(TokenError::Expired.into());
    }
    let mut groups = Vec::new();
    for group in &claims.groups {
        groups.push(GroupName::new(group).map_err(|_| UpgradeError::BadGroup)?);
    }
    let user_id = claims.user_id.as_deref().map(UserId::new);
    let token = SessionToken {
        id: token_id(token),
        subject: user_id.as_ref().map(UserHash::of),
        issued_at: claims.times.issued_at,
        expires_at,
        stated_expiry: claims.times.expires_at.and_then(|time| {
            NonZeroU32::new(u32::try_from(time.unix_seconds()).unwrap_or(u32::MAX))
        }),
    };
    Ok(NewSessionParams {
        hub,
        user_id,
        roles: claims.roles,
        groups,
        rewind: None,
        raw_target: None,
        token,
        client_id: None,
    })
}

#[cfg(test)]
mod tests;
