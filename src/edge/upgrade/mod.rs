//! Responds to a WebSocket upgrade request: opens or resumes the session in the engine, sends the response,
//! and starts the socket's tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::header::{
    CONNECTION, RETRY_AFTER, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
    WWW_AUTHENTICATE,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use oncewire_protocol::hub::OpenError;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::listener::SharedPermit;
use super::new_session::{AttachedClient, PendingSession};
use super::pool::{PoolHandle, UpgradingGuard};
use super::refusals::RequestInfo;
use super::timeouts::TimeoutStream;
use super::upgrade_request::{
    RecoveryParams, Refusal, SubprotocolSelection, UpgradeKind, UpgradeRequest, validate,
};
use super::{Shared, socket, tls};
use crate::auth::ReconnectionError;
use crate::engine::{self, Principal};
use crate::telemetry::{RecoveryRefusal, RecoveryResult};

/// The `Retry-After` value, in seconds, for a client that is refused because the gateway is at capacity.
const FULL_RETRY_SECONDS: u64 = 5;

/// Handles `/client/hubs/{hub}`, with or without a trailing slash.
pub(super) async fn handle_hub_in_path(
    State(shared): State<Arc<Shared>>,
    Path(hub): Path<String>,
    request: Request,
) -> Response {
    respond(shared, Some(&hub), request).await
}

/// Handles `/client/hubs/`, where the hub name is missing.
pub(super) async fn handle_missing_hub(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    respond(shared, Some(""), request).await
}

/// Handles `/client/?hub={hub}`.
pub(super) async fn handle_hub_in_query(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    respond(shared, None, request).await
}

/// The result of an accepted upgrade.
enum Outcome {
    Attached(Box<AttachedClient>),
    /// The session can't be resumed. The socket is upgraded and then closed with 1008 (R10).
    RecoveryRefused,
}

async fn respond(shared: Arc<Shared>, path_hub: Option<&str>, request: Request) -> Response {
    let request_info = RequestInfo::from_request(&request, path_hub);
    upgrade(Arc::clone(&shared), path_hub, request, &request_info).await.unwrap_or_else(|refusal| {
        shared.refusals.report(&refusal, &request_info);
        refusal.into_response()
    })
}

async fn upgrade(
    shared: Arc<Shared>,
    path_hub: Option<&str>,
    request: Request,
    request_info: &RequestInfo,
) -> Result<Response, Refusal> {
    let identity = &shared.edge.identity;
    let config = &shared.edge.engine.current_config().get();
    let handshake_timeout = Duration::from_secs(config.handshake_timeout_seconds);
    let mut deadline = Instant::now() + handshake_timeout;
    let (mut parts, _) = request.into_parts();
    let now = engine::wall_clock().unix_seconds();
    let handshake = with_deadline(deadline, validate(&parts, path_hub, identity, config, now)).await?;
    let on_upgrade = parts.extensions.remove::<OnUpgrade>().ok_or(Refusal::NotAnUpgrade)?;
    if shared.sockets.is_closing() {
        return Err(Refusal::Unavailable);
    }
    let mut handshake_guard = parts.extensions.remove::<Arc<UpgradingGuard>>();
    let permit = parts.extensions.remove::<SharedPermit>();
    let peer = request_info.peer();
    let UpgradeRequest { websocket_key, mut selection, kind: purpose } = handshake;
    let outcome = match purpose {
        UpgradeKind::NewSession(params) => {
            let anonymous_hub = config.hub(params.hub.as_str()).anonymous.then(|| params.hub.clone());
            let mut pending_session =
                with_deadline(deadline, PendingSession::new(&shared, params, selection, peer)).await?;
            if pending_session.has_connect_handler() {
                drop(handshake_guard.take());
                pending_session = pending_session.call_connect_handler(&parts).await?;
                deadline = Instant::now() + handshake_timeout;
            }
            // A reload may have disabled anonymous access meanwhile, and removed the handler that guarded it.
            if anonymous_hub
                .is_some_and(|hub| !shared.edge.engine.current_config().get().hub(hub.as_str()).anonymous)
            {
                return Err(Refusal::Unavailable);
            }
            let attached = with_deadline(deadline, pending_session.open()).await?;
            selection = attached.selection.clone();
            Outcome::Attached(Box::new(attached))
        }
        UpgradeKind::Recovery(params) => {
            let outcome = recover_with_delay(
                &shared,
                params,
                &selection,
                request_info,
                &mut deadline,
                &mut handshake_guard,
            )
            .await;
            shared.edge.engine.counters().recoveries.inc(match &outcome {
                Ok(Outcome::Attached(_)) => RecoveryResult::Recovered,
                Ok(Outcome::RecoveryRefused) => RecoveryResult::Refused,
                Err(_) => RecoveryResult::Unavailable,
            });
            outcome?
        }
        UpgradeKind::MalformedRecovery => {
            shared.edge.engine.counters().recoveries.inc(RecoveryResult::Refused);
            shared.refusals.report_refused_recovery(RecoveryRefusal::Malformed, None, request_info);
            Outcome::RecoveryRefused
        }
    };
    let task =
        complete_upgrade(Arc::clone(&shared), on_upgrade, deadline, handshake_guard, permit, peer, outcome);
    shared.tasks.spawn(task);
    Ok(switching_protocols(&websocket_key, selection.offered_name.as_deref()))
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    timeout_at(deadline, work).await.unwrap_or(Err(Refusal::Unavailable))
}

/// Resumes a session. A client that must wait first releases its `handshake_guard` handshake slot, and gets a new
/// `deadline` after the wait.
async fn recover_with_delay(
    shared: &Shared,
    params: RecoveryParams,
    selection: &SubprotocolSelection,
    request_info: &RequestInfo,
    deadline: &mut Instant,
    handshake_guard: &mut Option<Arc<UpgradingGuard>>,
) -> Result<Outcome, Refusal> {
    let attempt =
        |has_waited| recover_session(shared, params.clone(), selection.clone(), request_info, has_waited);
    let mut result = with_deadline(*deadline, attempt(false)).await?;
    if let RecoveryAttempt::TooEarly(wait) = result {
        drop(handshake_guard.take());
        let delay = tokio::time::sleep(wait);
        shared.shutdown_token.run_until_cancelled(delay).await.ok_or(Refusal::Unavailable)?;
        *deadline = Instant::now() + Duration::from_secs(shared.edge.config.handshake_timeout_seconds);
        result = with_deadline(*deadline, attempt(true)).await?;
    }
    match result {
        RecoveryAttempt::Attached(attached) => Ok(Outcome::Attached(attached)),
        RecoveryAttempt::Refused => Ok(Outcome::RecoveryRefused),
        RecoveryAttempt::TooEarly(_) => Err(Refusal::Unavailable),
    }
}

/// The result of one attempt to resume a session.
enum RecoveryAttempt {
    Attached(Box<AttachedClient>),
    /// The session can never be resumed.
    Refused,
    /// The client is in a reconnect loop and must wait this long first.
    TooEarly(Duration),
}

/// Makes one attempt to resume a session. Fails if the outcome can't be decided now (R10).
async fn recover_session(
    shared: &Shared,
    params: RecoveryParams,
    selection: SubprotocolSelection,
    request_info: &RequestInfo,
    has_waited: bool,
) -> Result<RecoveryAttempt, Refusal> {
    let edge = &shared.edge;
    let RecoveryParams { hub, connection_id, reconnection_token } = params;
    let hub_handle = edge.engine.hub_to_recover(&hub).await.map_err(|_| Refusal::Unavailable)?;
    let refuse = |refusal| {
        shared.refusals.report_refused_recovery(refusal, Some(connection_id.as_str()), request_info);
        Ok(RecoveryAttempt::Refused)
    };
    let Some(handle) = hub_handle else { return refuse(RecoveryRefusal::UnknownSession) };
    let verified = edge.reconnection_tokens.verify(
        &reconnection_token,
        hub.as_str(),
        connection_id.as_str(),
        handle.epoch().0,
        engine::wall_clock().unix_seconds(),
    );
    match verified {
        Ok(()) => {}
        Err(ReconnectionError::Mismatch) if edge.engine.has_secret_mismatch() => {
            return Err(Refusal::Unavailable);
        }
        Err(_) => return refuse(RecoveryRefusal::Token),
    }
    if edge.engine.is_isolated() && !handle.is_holder_of(connection_id.clone()).await {
        return Err(Refusal::Unavailable);
    }
    let mut slot = shared.sockets.reserve_for_recovery().ok_or(Refusal::SocketLimit)?;
    let id = connection_id.clone();
    let resumed = if has_waited {
        handle.resume_after_wait(id, selection.subprotocol).await
    } else {
        handle.resume(id, selection.subprotocol).await
    };
    match resumed {
        Ok(socket) => {
            let principal = Principal::new(socket.user_id(), request_info.peer());
            if !slot.confirm_recovery(principal) {
                return Err(Refusal::SocketLimit);
            }
            edge.engine.charge_hub(&hub, principal);
            let connection_id = connection_id.clone();
            let attached = AttachedClient { hub, connection_id, selection, raw_target: None, socket, slot };
            Ok(RecoveryAttempt::Attached(Box::new(attached)))
        }
        Err(OpenError::TooEarly { delay_ms: ms, first_message_bytes, .. }) => {
            shared.refusals.report_delayed_recovery(&hub, &connection_id, ms, first_message_bytes);
            Ok(RecoveryAttempt::TooEarly(Duration::from_millis(ms)))
        }
        // A hub's limits never apply to a resume.
        Err(OpenError::Unavailable | OpenError::AtCapacity | OpenError::UserAtCapacity) => {
            Err(Refusal::Unavailable)
        }
        Err(OpenError::Refused | OpenError::TooManyGroups) => refuse(RecoveryRefusal::UnknownSession),
    }
}

/// Waits for the upgraded connection and starts the socket's tasks on it. On any failure the engine's
/// `AttachedSocket` is dropped, which counts as a lost socket.
async fn complete_upgrade(
    shared: Arc<Shared>,
    on_upgrade: OnUpgrade,
    deadline: Instant,
    handshake_guard: Option<Arc<UpgradingGuard>>,
    permit: Option<SharedPermit>,
    peer: Option<SocketAddr>,
    outcome: Outcome,
) {
    let Ok(Ok(upgraded)) = timeout_at(deadline, on_upgrade).await else {
        tracing::debug!("an upgrade was not completed");
        return;
    };
    let Some((stream, pool_handle, read_ahead)) = unwrap_upgraded(upgraded) else {
        tracing::error!("an upgraded connection is of another kind than the accepted one");
        return;
    };
    match outcome {
        Outcome::Attached(attached) => {
            drop((handshake_guard, pool_handle));
            let AttachedClient { hub, connection_id, selection, raw_target, socket, slot } = *attached;
            let config = &shared.edge.config;
            let settings = socket::Settings {
                encoding: selection.subprotocol.encoding(),
                raw_target,
                ping_seconds: config.hub(hub.as_str()).websocket_ping_seconds,
                read_buffer_bytes: config.websocket_read_buffer_bytes,
                message_bytes_max: config.websocket_message_bytes_max,
                faults: shared.edge.faults.clone().filter(|faults| faults.applies_to(&hub)),
                permit,
            };
            let counters = Arc::clone(shared.edge.engine.counters());
            let partial_messages = Arc::clone(&shared.partial_messages);
            let info = Box::new(socket::SocketInfo { hub, connection_id, peer, counters, partial_messages });
            socket::start(&shared.tasks, stream, &read_ahead, socket, slot, info, settings);
        }
        Outcome::RecoveryRefused => {
            socket::refuse_recovery(stream, &pool_handle).await;
            if let (Some(reason), Some(permit), Some(peer)) = (pool_handle.close_reason(), &permit, peer) {
                permit.log_rejection(reason, peer);
            }
            drop((handshake_guard, pool_handle, permit));
        }
    }
}

/// Returns the underlying stream, its slot in the connection pool, and the bytes already read from it.
fn unwrap_upgraded(upgraded: Upgraded) -> Option<(socket::Stream, Arc<PoolHandle>, Bytes)> {
    let upgraded = match upgraded.downcast::<TokioIo<TimeoutStream<TcpStream>>>() {
        Ok(plain) => {
            let (stream, pool_handle) = plain.io.into_inner().into_parts();
            return Some((socket::Stream::Plain(stream), pool_handle, plain.read_buf));
        }
        Err(upgraded) => upgraded,
    };
    let encrypted = upgraded.downcast::<TokioIo<TimeoutStream<tls::Stream>>>().ok()?;
    let (stream, pool_handle) = encrypted.io.into_inner().into_parts();
    Some((socket::Stream::Tls(Box::new(stream)), pool_handle, encrypted.read_buf))
}

/// Builds the 101 response. It omits `Sec-WebSocket-Extensions`, which declines all extensions.
fn switching_protocols(websocket_key: &str, subprotocol_name: Option<&str>) -> Response {
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let accept = derive_accept_key(websocket_key.as_bytes());
    let handshake_headers =
        [(SEC_WEBSOCKET_ACCEPT, Some(accept.as_str())), (SEC_WEBSOCKET_PROTOCOL, subprotocol_name)];
    for (info, value) in handshake_headers {
        // Both are valid header values: one is base64, and the other comes from a request header.
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
            headers.insert(info, value);
        }
    }
    (StatusCode::SWITCHING_PROTOCOLS, headers, Body::empty()).into_response()
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = self.status();
        let mut response = (status, self.to_string()).into_response();
        let header = match (self, status) {
            (Self::NotAnUpgrade, _) => Some((SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"))),
            (_, StatusCode::UNAUTHORIZED) => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
            (Self::TooManyHubs, _) => {
                Some((RETRY_AFTER, HeaderValue::from(engine::TOO_MANY_HUBS_RETRY_SECONDS)))
            }
            (Self::SocketLimit | Self::AtCapacity, _) => {
                Some((RETRY_AFTER, HeaderValue::from(FULL_RETRY_SECONDS)))
            }
            _ => None,
        };
        if let Some((info, value)) = header {
            response.headers_mut().insert(info, value);
        }
        response
    }
}
