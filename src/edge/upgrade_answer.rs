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

use super::listener::Present;
use super::new_session::{Attached, Newcomer};
use super::patient::Patient;
use super::pool::{Guest, Upgrading};
use super::refusals::Asked;
use super::upgrade_request::{Purpose, Recover, Refusal, Selected, UpgradeRequest, decide};
use super::{Shared, socket, tls};
use crate::auth::ReconnectionError;
use crate::engine::{self, Principal};
use crate::telemetry::{RecoveryRefusal, RecoveryResult};

/// The `Retry-After` value, in seconds, for a client that is refused because the gateway is at capacity.
const FULL_RETRY_SECONDS: u64 = 5;

/// Handles `/client/hubs/{hub}`, with or without a trailing slash.
pub(super) async fn hub_in_path(
    State(shared): State<Arc<Shared>>,
    Path(hub): Path<String>,
    request: Request,
) -> Response {
    respond(shared, Some(&hub), request).await
}

/// Handles `/client/hubs/`, where the hub name is missing.
pub(super) async fn hub_left_out(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    respond(shared, Some(""), request).await
}

/// Handles `/client/?hub={hub}`.
pub(super) async fn hub_in_query(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    respond(shared, None, request).await
}

/// The result of an accepted upgrade.
enum Outcome {
    Attached(Box<Attached>),
    /// The session can't be resumed. The socket is upgraded and then closed with 1008 (R10).
    RecoveryRefused,
}

async fn respond(shared: Arc<Shared>, path_hub: Option<&str>, request: Request) -> Response {
    let asked = Asked::of(&request, path_hub);
    upgrade(Arc::clone(&shared), path_hub, request, &asked).await.unwrap_or_else(|refusal| {
        shared.refusals.tell(&refusal, &asked);
        refusal.into_response()
    })
}

async fn upgrade(
    shared: Arc<Shared>,
    path_hub: Option<&str>,
    request: Request,
    asked: &Asked,
) -> Result<Response, Refusal> {
    let identity = &shared.edge.identity;
    let config = &shared.edge.engine.current().get();
    let limit = Duration::from_secs(config.handshake_timeout_seconds);
    let mut deadline = Instant::now() + limit;
    let (mut parts, _) = request.into_parts();
    let now = engine::wall_clock().unix_seconds();
    let handshake = by(deadline, decide(&parts, path_hub, identity, config, now)).await?;
    let on_upgrade = parts.extensions.remove::<OnUpgrade>().ok_or(Refusal::NotAnUpgrade)?;
    if shared.sockets.is_closing() {
        return Err(Refusal::Unavailable);
    }
    let mut pending = parts.extensions.remove::<Arc<Upgrading>>();
    let presence = parts.extensions.remove::<Present>();
    let peer = asked.peer();
    let UpgradeRequest { websocket_key, mut selected, purpose } = handshake;
    let outcome = match purpose {
        Purpose::Begin(begin) => {
            let anonymous_hub = config.hub(begin.hub.as_str()).anonymous.then(|| begin.hub.clone());
            let mut newcomer = by(deadline, Newcomer::new(&shared, begin, selected, peer)).await?;
            if newcomer.needs_leave() {
                drop(pending.take());
                newcomer = newcomer.ask(&parts).await?;
                deadline = Instant::now() + limit;
            }
            // A reload may have disabled anonymous access meanwhile, and removed the handler that guarded it.
            if anonymous_hub
                .is_some_and(|hub| !shared.edge.engine.current().get().hub(hub.as_str()).anonymous)
            {
                return Err(Refusal::Unavailable);
            }
            let attached = by(deadline, newcomer.open()).await?;
            selected = attached.selected.clone();
            Outcome::Attached(Box::new(attached))
        }
        Purpose::Recover(recover) => {
            let outcome =
                recover_patiently(&shared, recover, &selected, asked, &mut deadline, &mut pending).await;
            shared.edge.engine.counters().recoveries.count(match &outcome {
                Ok(Outcome::Attached(_)) => RecoveryResult::Recovered,
                Ok(Outcome::RecoveryRefused) => RecoveryResult::Refused,
                Err(_) => RecoveryResult::Unavailable,
            });
            outcome?
        }
        Purpose::Unrecoverable => {
            shared.edge.engine.counters().recoveries.count(RecoveryResult::Refused);
            shared.refusals.tell_recovery(RecoveryRefusal::Malformed, None, asked);
            Outcome::RecoveryRefused
        }
    };
    let task = hand_over(Arc::clone(&shared), on_upgrade, deadline, pending, presence, peer, outcome);
    shared.tasks.spawn(task);
    Ok(switching_protocols(&websocket_key, selected.spelling.as_deref()))
}

async fn by<T>(deadline: Instant, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    timeout_at(deadline, work).await.unwrap_or(Err(Refusal::Unavailable))
}

/// Resumes a session. A client that must wait first releases its `pending` handshake slot, and gets a new
/// `deadline` after the wait.
async fn recover_patiently(
    shared: &Shared,
    recover: Recover,
    selected: &Selected,
    asked: &Asked,
    deadline: &mut Instant,
    pending: &mut Option<Arc<Upgrading>>,
) -> Result<Outcome, Refusal> {
    let attempt = |has_waited| recover_session(shared, recover.clone(), selected.clone(), asked, has_waited);
    let mut recovered = by(*deadline, attempt(false)).await?;
    if let Recovered::TooEarly(wait) = recovered {
        drop(pending.take());
        let waiting = tokio::time::sleep(wait);
        shared.is_stopping.run_until_cancelled(waiting).await.ok_or(Refusal::Unavailable)?;
        *deadline = Instant::now() + Duration::from_secs(shared.edge.config.handshake_timeout_seconds);
        recovered = by(*deadline, attempt(true)).await?;
    }
    match recovered {
        Recovered::Attached(attached) => Ok(Outcome::Attached(attached)),
        Recovered::Refused => Ok(Outcome::RecoveryRefused),
        Recovered::TooEarly(_) => Err(Refusal::Unavailable),
    }
}

/// The result of one attempt to resume a session.
enum Recovered {
    Attached(Box<Attached>),
    /// The session can never be resumed.
    Refused,
    /// The client is in a reconnect loop and must wait this long first.
    TooEarly(Duration),
}

/// Makes one attempt to resume a session. Fails if the outcome can't be decided now (R10).
async fn recover_session(
    shared: &Shared,
    recover: Recover,
    selected: Selected,
    asked: &Asked,
    has_waited: bool,
) -> Result<Recovered, Refusal> {
    let edge = &shared.edge;
    let Recover { hub, connection_id, reconnection_token } = recover;
    let found = edge.engine.hub_to_recover(&hub).await.map_err(|_| Refusal::Unavailable)?;
    let refused = |refusal| {
        shared.refusals.tell_recovery(refusal, Some(connection_id.as_str()), asked);
        Ok(Recovered::Refused)
    };
    let Some(handle) = found else { return refused(RecoveryRefusal::UnknownSession) };
    let verified = edge.reconnection_tokens.verify(
        &reconnection_token,
        hub.as_str(),
        connection_id.as_str(),
        handle.epoch().0,
        engine::wall_clock().unix_seconds(),
    );
    match verified {
        Ok(()) => {}
        Err(ReconnectionError::Mismatch) if edge.engine.secrets_differ() => return Err(Refusal::Unavailable),
        Err(_) => return refused(RecoveryRefusal::Token),
    }
    if edge.engine.is_isolated() && !handle.holds(connection_id.clone()).await {
        return Err(Refusal::Unavailable);
    }
    let mut place = shared.sockets.reserve_for_recovery().ok_or(Refusal::Full)?;
    let id = connection_id.clone();
    let resumed = if has_waited {
        handle.resume_after_wait(id, selected.subprotocol).await
    } else {
        handle.resume(id, selected.subprotocol).await
    };
    match resumed {
        Ok(socket) => {
            let principal = Principal::new(socket.user_id(), asked.peer());
            if !place.confirm_recovery(principal) {
                return Err(Refusal::Full);
            }
            edge.engine.charge_hub(&hub, principal);
            let connection_id = connection_id.clone();
            let attached = Attached { hub, connection_id, selected, publishes_to: None, socket, place };
            Ok(Recovered::Attached(Box::new(attached)))
        }
        Err(OpenError::TooEarly { ms, first_message_bytes, .. }) => {
            shared.refusals.tell_delay(&hub, &connection_id, ms, first_message_bytes);
            Ok(Recovered::TooEarly(Duration::from_millis(ms)))
        }
        // A hub's limits never apply to a resume.
        Err(OpenError::Unavailable | OpenError::Full | OpenError::UserFull) => Err(Refusal::Unavailable),
        Err(OpenError::Refused | OpenError::TooManyGroups) => refused(RecoveryRefusal::UnknownSession),
    }
}

/// Waits for the upgraded connection and starts the socket's tasks on it. On any failure the engine's
/// `AttachedSocket` is dropped, which counts as a lost socket.
async fn hand_over(
    shared: Arc<Shared>,
    on_upgrade: OnUpgrade,
    deadline: Instant,
    pending: Option<Arc<Upgrading>>,
    presence: Option<Present>,
    peer: Option<SocketAddr>,
    outcome: Outcome,
) {
    let Ok(Ok(upgraded)) = timeout_at(deadline, on_upgrade).await else {
        tracing::debug!("an upgrade was not completed");
        return;
    };
    let Some((stream, guest, read_ahead)) = bare(upgraded) else {
        tracing::error!("an upgraded connection is of another kind than the accepted one");
        return;
    };
    match outcome {
        Outcome::Attached(attached) => {
            drop((pending, guest));
            let Attached { hub, connection_id, selected, publishes_to, socket, place } = *attached;
            let config = &shared.edge.config;
            let settings = socket::Settings {
                encoding: selected.subprotocol.encoding(),
                publishes_to,
                ping_seconds: config.hub(hub.as_str()).websocket_ping_seconds,
                read_buffer_bytes: config.websocket_read_buffer_bytes,
                message_bytes_max: config.websocket_message_bytes_max,
                faults: shared.edge.faults.clone().filter(|faults| faults.concern(&hub)),
                presence,
            };
            let counters = Arc::clone(shared.edge.engine.counters());
            let half_messages = Arc::clone(&shared.half_messages);
            let name = Box::new(socket::Name { hub, connection_id, peer, counters, half_messages });
            socket::start(&shared.tasks, stream, &read_ahead, socket, place, name, settings);
        }
        Outcome::RecoveryRefused => {
            socket::refuse_recovery(stream, &guest).await;
            if let (Some(reason), Some(presence), Some(peer)) = (guest.given_up(), &presence, peer) {
                presence.log_rejection(reason, peer);
            }
            drop((pending, guest, presence));
        }
    }
}

/// Returns the underlying stream, its slot in the connection pool, and the bytes already read from it.
fn bare(upgraded: Upgraded) -> Option<(socket::Stream, Arc<Guest>, Bytes)> {
    let upgraded = match upgraded.downcast::<TokioIo<Patient<TcpStream>>>() {
        Ok(plain) => {
            let (stream, guest) = plain.io.into_inner().into_parts();
            return Some((socket::Stream::Plain(stream), guest, plain.read_buf));
        }
        Err(upgraded) => upgraded,
    };
    let secured = upgraded.downcast::<TokioIo<Patient<tls::Stream>>>().ok()?;
    let (stream, guest) = secured.io.into_inner().into_parts();
    Some((socket::Stream::Tls(Box::new(stream)), guest, secured.read_buf))
}

/// Builds the 101 response. It omits `Sec-WebSocket-Extensions`, which declines all extensions.
fn switching_protocols(websocket_key: &str, spelling: Option<&str>) -> Response {
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let accept = derive_accept_key(websocket_key.as_bytes());
    let own = [(SEC_WEBSOCKET_ACCEPT, Some(accept.as_str())), (SEC_WEBSOCKET_PROTOCOL, spelling)];
    for (name, value) in own {
        // Both are valid header values: one is base64, and the other comes from a request header.
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
            headers.insert(name, value);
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
            (Self::Full | Self::NoRoom, _) => Some((RETRY_AFTER, HeaderValue::from(FULL_RETRY_SECONDS))),
            _ => None,
        };
        if let Some((name, value)) = header {
            response.headers_mut().insert(name, value);
        }
        response
    }
}
