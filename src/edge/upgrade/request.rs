//! Parses, validates and authenticates a WebSocket upgrade request. The only I/O it may wait for is fetching
//! a token issuer's keys.
//!
//! The checks run in the same order as in the Web PubSub emulator, because clients distinguish failures by
//! their status.

use axum::http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    TRANSFER_ENCODING, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Version, request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, Subprotocol, UserId, negotiate};

use super::origin::may_upgrade;
use super::query::{InvalidMode, NotUtf8, Query};
use crate::auth::{ClientAudience, TokenError, bearer_token};
use crate::config::Config;
use crate::identity::Authenticator;

/// The size of the nonce in `Sec-WebSocket-Key`, before base64 encoding (RFC 6455, section 4.2.1).
const WEBSOCKET_KEY_BYTES: usize = 16;

/// A valid upgrade request.
pub(super) struct UpgradeRequest {
    /// The client's `Sec-WebSocket-Key`, from which `Sec-WebSocket-Accept` is derived.
    pub websocket_key: String,
    /// The negotiated subprotocol.
    pub selection: SubprotocolSelection,
    /// A new session or a resume.
    pub kind: UpgradeKind,
}

/// The subprotocol selected for a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SubprotocolSelection {
    pub subprotocol: Subprotocol,
    /// The name as the client spelled it, which the response echoes.
    pub offered_name: Option<String>,
}

impl SubprotocolSelection {
    /// Returns the name of the subprotocol if it is one that the gateway does not implement.
    pub(super) fn custom_name(&self) -> Option<String> {
        self.offered_name.clone().filter(|_| self.subprotocol == Subprotocol::Raw)
    }
}

/// The purpose of an upgrade request.
pub(super) enum UpgradeKind {
    /// Start a new session.
    NewSession(NewSessionParams),
    /// Resume a session.
    Recovery(RecoveryParams),
    /// A resume that is malformed and can never succeed. The socket is upgraded only to be closed (R10).
    MalformedRecovery,
}

/// The parameters of a new session.
pub(super) struct NewSessionParams {
    pub hub: HubName,
    pub user_id: Option<UserId>,
    pub roles: Vec<String>,
    pub groups: Vec<GroupName>,
    /// The destination of the client's frames, if it turns out to be a raw client that publishes.
    pub raw_target: Option<RawTarget>,
}

/// The parameters of a resume. The token has yet to be verified against the epoch of the hub's log.
#[derive(Clone)]
pub(super) struct RecoveryParams {
    pub hub: HubName,
    pub connection_id: ConnectionId,
    pub reconnection_token: String,
}

/// The reason for responding with an error status instead of upgrading.
///
/// The message is the response body. It echoes nothing from the request, except the requested URL when a
/// token was issued for a different one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("this is no WebSocket upgrade of version 13")]
    NotAnUpgrade,
    #[error("pages of this origin may not connect")]
    ForeignOrigin,
    #[error("a parameter of the query is not UTF-8")]
    BadQuery,
    #[error("the hub is missing")]
    NoHub,
    #[error("the hub's name is not valid")]
    BadHub,
    #[error("an access token is needed")]
    NoToken,
    #[error(transparent)]
    BadToken(#[from] TokenError),
    #[error("the access token holds an invalid group name")]
    BadGroup,
    #[error("the access token holds too many groups")]
    TooManyGroups,
    #[error("webpubsub_mode, group or noEcho is not valid")]
    BadMode,
    #[error("the application refused the connection")]
    RefusedByHandler(u16),
    #[error("the application could not be asked about the connection, or its answer can't be used")]
    HandlerFailed,
    #[error("the application could not be asked about the connection, or its answer can't be used")]
    HandlerFailedWith(u16),
    #[error("the application is busy")]
    HandlerBusy,
    #[error("the gateway has as many clients as it may have")]
    SocketLimit,
    #[error("the gateway has no room for another session now")]
    AtCapacity,
    #[error("there are as many hubs as there may be")]
    TooManyHubs,
    #[error("the hub is not available now")]
    Unavailable,
}

impl Refusal {
    pub(super) fn status(&self) -> StatusCode {
        match *self {
            Self::NotAnUpgrade
            | Self::BadQuery
            | Self::NoHub
            | Self::BadHub
            | Self::BadGroup
            | Self::TooManyGroups
            | Self::BadMode => StatusCode::BAD_REQUEST,
            Self::BadToken(TokenError::HubNotAllowed) => StatusCode::FORBIDDEN,
            Self::BadToken(TokenError::IssuerUnavailable) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoToken | Self::BadToken(_) => StatusCode::UNAUTHORIZED,
            Self::ForeignOrigin => StatusCode::FORBIDDEN,
            // A handler's 1xx or 2xx status is not passed on: the client would wait, or assume success.
            Self::RefusedByHandler(status @ 300..) | Self::HandlerFailedWith(status @ 300..) => {
                StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
            }
            Self::RefusedByHandler(_) | Self::HandlerFailed | Self::HandlerFailedWith(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            Self::HandlerBusy
            | Self::SocketLimit
            | Self::AtCapacity
            | Self::TooManyHubs
            | Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Validates an upgrade request. `path_hub` is the decoded hub name from the path, and takes precedence over
/// the hub in the query.
pub(super) async fn validate(
    request: &request::Parts,
    path_hub: Option<&str>,
    identity: &Authenticator,
    config: &Config,
    now_unix_seconds: u64,
) -> Result<UpgradeRequest, Refusal> {
    let websocket_key = websocket_key(request).ok_or(Refusal::NotAnUpgrade)?;
    if !may_upgrade(&request.headers, config, true) {
        return Err(Refusal::ForeignOrigin);
    }
    let query = Query::parse(request.uri.query().unwrap_or_default()).map_err(|NotUtf8| Refusal::BadQuery)?;
    let hub = path_hub.or(query.hub.as_deref()).filter(|hub| !hub.trim().is_empty()).ok_or(Refusal::NoHub)?;
    let offer = offered_subprotocols(&request.headers);
    let is_recovery = query.connection_id.is_some();
    let selection = match negotiate(&offer, is_recovery) {
        Some((subprotocol, offered_name)) => {
            SubprotocolSelection { subprotocol, offered_name: Some(offered_name.to_owned()) }
        }
        None => SubprotocolSelection { subprotocol: Subprotocol::Raw, offered_name: None },
    };
    let kind = if is_recovery {
        parse_recovery(hub, &query, selection.subprotocol)
    } else {
        UpgradeKind::NewSession(
            authenticate_new_session(request, hub, &query, identity, config, now_unix_seconds).await?,
        )
    };
    Ok(UpgradeRequest { websocket_key, selection, kind })
}

/// Returns the client's access token from the query, or else from the `Authorization` header.
pub(super) fn access_token<'a>(request: &'a request::Parts, query: &'a Query<'_>) -> Option<&'a str> {
    query.access_token.as_deref().or_else(|| bearer_token(&request.headers))
}

/// Returns the subprotocols that the client offers, separated by commas.
pub(super) fn offered_subprotocols(headers: &HeaderMap) -> String {
    joined_header(headers, &SEC_WEBSOCKET_PROTOCOL)
}

/// Returns `Sec-WebSocket-Key` if the request is a valid WebSocket upgrade (RFC 6455, section 4.2.1).
fn websocket_key(request: &request::Parts) -> Option<String> {
    let headers = &request.headers;
    let has_token = |name: &HeaderName, token: &str| {
        joined_header(headers, name).split(',').any(|item| item.trim().eq_ignore_ascii_case(token))
    };
    let is_upgrade = request.method == Method::GET
        && request.version == Version::HTTP_11
        && has_token(&CONNECTION, "upgrade")
        && has_token(&UPGRADE, "websocket")
        && headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version.as_bytes() == b"13");
    // A request body would be misread as WebSocket frames.
    let has_body = headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_LENGTH).is_some_and(|length| length.as_bytes() != b"0");
    let mut keys = headers.get_all(SEC_WEBSOCKET_KEY).iter();
    let key = keys.next()?.to_str().ok()?;
    let is_valid_key = STANDARD.decode(key).is_ok_and(|nonce| nonce.len() == WEBSOCKET_KEY_BYTES);
    (is_upgrade && !has_body && is_valid_key && keys.next().is_none()).then(|| key.to_owned())
}

/// Joins all lines of a list-valued header with commas. Skips lines that are not text.
fn joined_header(headers: &HeaderMap, name: &HeaderName) -> String {
    let lines: Vec<_> = headers.get_all(name).iter().filter_map(|line| line.to_str().ok()).collect();
    lines.join(",")
}

/// Parses a resume request. Ignores the access token: official clients resend the one from their first
/// connection, which may have expired long ago.
fn parse_recovery(hub: &str, query: &Query<'_>, subprotocol: Subprotocol) -> UpgradeKind {
    let (Ok(hub), Some(connection_id), Some(token), true) =
        (HubName::new(hub), &query.connection_id, &query.reconnection_token, subprotocol.is_reliable())
    else {
        return UpgradeKind::MalformedRecovery;
    };
    UpgradeKind::Recovery(RecoveryParams {
        hub,
        connection_id: ConnectionId::new(connection_id),
        reconnection_token: token.clone().into_owned(),
    })
}

async fn authenticate_new_session(
    request: &request::Parts,
    hub_as_given: &str,
    query: &Query<'_>,
    identity: &Authenticator,
    config: &Config,
    now_unix_seconds: u64,
) -> Result<NewSessionParams, Refusal> {
    let hub = HubName::new(hub_as_given).map_err(|_| Refusal::BadHub)?;
    let claims = match access_token(request, query) {
        Some(token) => {
            let requested_host = request.headers.get(HOST).and_then(|host| host.to_str().ok());
            let audience =
                ClientAudience { public_urls: &config.public_urls, host: requested_host, hub: hub_as_given };
            identity.authenticate_client(token, &audience, now_unix_seconds).await?
        }
        None if config.hub(hub.as_str()).anonymous => {
            if !may_upgrade(&request.headers, config, false) {
                return Err(Refusal::ForeignOrigin);
            }
            Default::default()
        }
        None => return Err(Refusal::NoToken),
    };
    let groups: Result<Vec<_>, _> = claims.groups.iter().map(|group| GroupName::new(group)).collect();
    let groups = groups.map_err(|_| Refusal::BadGroup)?;
    let raw_target = query.raw_target().map_err(|InvalidMode| Refusal::BadMode)?;
    let user_id = claims.user_id.as_deref().map(UserId::new);
    Ok(NewSessionParams { hub, user_id, roles: claims.roles, groups, raw_target })
}

#[cfg(test)]
#[path = "upgrade_request_tests.rs"]
mod tests;
