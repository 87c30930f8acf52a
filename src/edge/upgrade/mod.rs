//! The WebSocket endpoint. It decides whether a client may connect, and gives the client's socket a session.
//!
//! A session is the gateway's state for one client, such as its groups and its unacknowledged messages. With a reliable
//! subprotocol, a session outlives its socket. So a request either opens a new session, or resumes an existing session.
//!
//! ```text
//!                         +--> new_session (connect handler) --+
//! request (validation) ---+                                    +--> 101 --> start the socket's task
//!                         +--> resume (renewal) ---------------+
//! ```
//!
//! # A new session
//!
//! Suppose that Ada's browser requests `/client/hubs/chat?access_token=...`.
//!
//! 1. The module `request` checks the headers and the access token, and selects a subprotocol.
//! 2. `new_session` calls the application's `connect` event handler (a webhook), if the hub `chat` has one. The handler
//!    may refuse Ada.
//! 3. The engine, which runs the hubs, opens Ada's session.
//! 4. The gateway answers with HTTP 101, and starts the task that serves the socket.
//!
//! The 101 is sent only after the engine has opened or resumed the session. Until then, any step can still refuse the
//! upgrade with an HTTP error status (an [`UpgradeError`]). For example, an expired access token gets 401 in step 1.
//!
//! # A resume
//!
//! Ada uses a reliable subprotocol. Her connection drops, and her client reconnects 5 seconds later. The URL now has
//! `awps_connection_id` and `awps_reconnection_token`, whose values the gateway sent on the first socket. The module
//! `resume` verifies the reconnection token, and attaches the new socket to Ada's session. A resume may also replace
//! the session's access token. That is called a renewal, and `renewal` checks the new access token.
//!
//! # Exceptions
//!
//! * A resume that can never succeed also gets a 101. The gateway then closes the socket with code 1008, so that the
//!   client gives up (R10).
//! * If only the access token of a resume is refused, the close code is 4001. The session stays as it is.
//! * A resume that can't be decided now gets 503, so that the client tries again.
//! * A client of Server-Sent Events gets an endless 200 response instead of the 101. See `event_source`.
//! * A client of the HTTP transport gets a key instead of the 101. See `http_open`.
//! * A `HEAD` request without an `Upgrade` header only asks whether the gateway accepts sockets. See
//!   `respond_to_probe`.

mod connect_event;
mod event_source;
mod handler_call;
mod http_open;
mod new_session;
mod renewal;
mod request;
mod resume;
mod resume_failure;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONNECTION, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use oncewire_core::driver::socket::frames;
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{Close, ConnectionId, HubName, Subprotocol, UserId};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::admission::{Permit, SlotKind, SocketSlot, StageHandle, UpgradingGuard};
use super::http_socket::{self, Operation};
use super::listener::TimeoutStream;
use super::query::Query;
use super::refusal::{RequestInfo, UpgradeError};
use super::shared::Shared;
use super::socket::NamedSdk;
use super::unsupported::{UnsupportedProtocol, is_socket_io, offers_mqtt};
use super::{socket, sse, tls};
use crate::config::Config;
use crate::engine::{self, AttachedSocket};
use new_session::{GroupReader, Opening, PendingSession};
use request::{NewSessionParams, SubprotocolSelection, UpgradeKind, UpgradeRequest, validate};

/// Returns the routes of the client endpoint: `/client/hubs/{hub}`, `/client/?hub={hub}`, and the events of a group.
pub(super) fn router(shared: &Arc<Shared>) -> Router {
    let hub_in_path = any(async |State(shared), Path::<String>(hub), request| {
        respond(shared, Some(&hub), request).await
    });
    let hub_missing = any(async |State(shared), request| respond(shared, Some(""), request).await);
    let hub_in_query = any(async |State(shared), request| respond(shared, None, request).await);
    let events = any(
        async |State(shared), Path::<(String, String)>((hub, group)), request| {
            event_source::respond(shared, &hub, &group, request).await
        },
    );
    Router::new()
        .route(sse::ROUTE, events)
        .route("/client/hubs/{hub}", hub_in_path.clone())
        .route("/client/hubs/{hub}/", hub_in_path)
        .route("/client/hubs", hub_missing.clone())
        .route("/client/hubs/", hub_missing)
        .route("/client", hub_in_query.clone())
        .route("/client/", hub_in_query)
        .with_state(Arc::clone(shared))
}

/// Middleware that refuses clients of an unsupported protocol, such as Socket.IO or MQTT. It is used for
/// paths outside the client endpoint and the REST API.
pub(super) async fn refuse_unsupported(
    State(shared): State<Arc<Shared>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(protocol) = UnsupportedProtocol::detect(request.uri(), request.headers()) else {
        return next.run(request).await;
    };
    let refusal = UpgradeError::Unsupported(protocol);
    shared.refusals.report(&refusal, &describe(&request, None));
    refusal.into_response()
}

/// Describes a request for the log. If `path_hub` is `None`, the hub's name is taken from the query.
fn describe(request: &Request, path_hub: Option<&str>) -> RequestInfo {
    if let Some(hub) = path_hub {
        return RequestInfo::new(request, hub.to_owned());
    }
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let hub = query.ok().and_then(|query| query.hub).unwrap_or_default();
    RequestInfo::new(request, hub.into_owned())
}

/// Logs each parameter of the request that looks like one of Oncewire's, but is ignored.
fn report_unknown_parameters(shared: &Shared, head: &Parts, request_info: &RequestInfo) {
    let query = Query::parse(head.uri.query().unwrap_or_default()).unwrap_or_default();
    for name in &query.unknown {
        shared.refusals.report_unknown_parameter(name, request_info);
    }
}

/// Responds to an upgrade request. `path_hub` is the hub name from the path. It is empty if the path lacks
/// the name, and `None` on the routes that take the name from the query string.
async fn respond(shared: Arc<Shared>, path_hub: Option<&str>, request: Request) -> Response {
    if request.method() == Method::HEAD && !request.headers().contains_key(UPGRADE) {
        return respond_to_probe(&shared);
    }
    // These are boxed, so that an upgrade's future does not grow.
    match Operation::of(&request) {
        Some(Operation::Open) => {
            return Box::pin(http_open::respond(shared, path_hub, request)).await;
        }
        Some(operation) => {
            return Box::pin(http_socket::respond(
                &shared.http_sockets,
                operation,
                request,
            ))
            .await;
        }
        None => {}
    }
    let request_info = describe(&request, path_hub);
    let (mut head, _) = request.into_parts();
    let mut handshake = Handshake::new(&shared, &mut head, request_info);
    // Boxed, because the future takes kilobytes, and axum moves the handler's future several times.
    match Box::pin(handshake.accept(head, path_hub)).await {
        Ok((response, on_upgrade, outcome)) => {
            let fault_guard = shared
                .edge
                .faults
                .as_ref()
                .map(|faults| faults.track_upgrade());
            shared
                .tasks
                .spawn(handshake.complete(on_upgrade, outcome, fault_guard));
            response
        }
        Err(refusal) => {
            shared.refusals.report(&refusal, &handshake.request_info);
            refusal.into_response()
        }
    }
}

/// Tells a page whether it is worth opening a socket. Firefox delays each WebSocket after a failed one, but not an
/// HTTP request. Any origin may read the response, which lets the page tell it from a proxy's error.
fn respond_to_probe(shared: &Shared) -> Response {
    let status = if shared.sockets.is_closing() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::NO_CONTENT
    };
    let headers = [
        (ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (CACHE_CONTROL, "no-store"),
    ];
    (status, headers).into_response()
}

/// The result of an accepted upgrade.
enum Outcome {
    /// A session has been opened or resumed for the client.
    Attached(Box<AttachedClient>),
    /// The socket is upgraded only to get these frames. The last closes it: with 1008 if the session can't be resumed
    /// (R10), or 4001 if it needs another access token.
    ResumeRefused(Bytes),
}

/// A client that the engine has attached to a session, and whose connection is still to be upgraded.
struct AttachedClient {
    hub: HubName,
    connection_id: ConnectionId,
    /// The WebSocket subprotocol that was chosen for the client.
    selection: SubprotocolSelection,
    /// The group that the client's frames are published to, if it is a raw client that connected with
    /// `webpubsub_mode=sendToGroup`.
    raw_target: Option<RawTarget>,
    socket: AttachedSocket,
    /// Counts the socket against the gateway's socket limit.
    slot: SocketSlot,
    /// True if a reader of events got a shorter rewind, because its own was refused.
    has_gap: bool,
}

/// The state of one WebSocket upgrade (not of the TLS handshake), from its request until its socket starts.
struct Handshake {
    shared: Arc<Shared>,
    /// The active configuration at the time of the request.
    config: Arc<Config>,
    /// The details of the request that are logged if it is refused, such as the client's address.
    request_info: RequestInfo,
    /// The time at which the handshake times out.
    deadline: Instant,
    /// The TCP connection's slot in the listener's limited table of pending handshakes, the connections that
    /// have yet to complete their upgrade. `None` in two cases:
    ///
    /// - `without_limits` has given the slot up for a long wait: for the `connect` handler, or before a
    ///   delayed session or resume.
    /// - The connection has served earlier requests, so it counts against the limit on HTTP connections and
    ///   has no such slot.
    handshake_slot: Option<Arc<UpgradingGuard>>,
    /// Keeps the TCP connection counted against the limits on file descriptors and on connections per
    /// address. It is handed on to the socket.
    permit: Option<Permit>,
    /// The response's `Sec-WebSocket-Extensions`, once the client's offer of compression has been accepted.
    compression: Option<&'static str>,
    /// The SDK that the `User-Agent` names.
    sdk: Option<NamedSdk>,
    /// Gives the socket its weight in the socket limit.
    slot_kind: SlotKind,
}

impl Handshake {
    /// Starts the timeout, and takes the connection's guards from `head`.
    fn new(shared: &Arc<Shared>, head: &mut Parts, request_info: RequestInfo) -> Self {
        let config = shared.edge.engine.current_config().get();
        if config.logs_refusals {
            report_unknown_parameters(shared, head, &request_info);
        }
        Self {
            deadline: Instant::now() + config.request_timeout(),
            handshake_slot: head.extensions.remove(),
            permit: head.extensions.remove(),
            compression: None,
            slot_kind: SlotKind::WebSocket,
            sdk: NamedSdk::of(&head.headers),
            shared: Arc::clone(shared),
            config,
            request_info,
        }
    }

    /// Handles a WebSocket's upgrade request. Returns the 101 response and the arguments
    /// for [`Handshake::complete`]. A resume that can never succeed also gets a 101, with
    /// `Outcome::ResumeRefused`.
    async fn accept(
        &mut self,
        mut head: Parts,
        path_hub: Option<&str>,
    ) -> Result<(Response, OnUpgrade, Outcome), UpgradeError> {
        if is_socket_io(&head.uri) {
            return Err(UpgradeError::Unsupported(UnsupportedProtocol::SocketIo));
        }
        let websocket_key = request::websocket_key(&head).ok_or(UpgradeError::NotAnUpgrade)?;
        let on_upgrade = head.extensions.remove::<OnUpgrade>();
        let on_upgrade = on_upgrade.ok_or(UpgradeError::NotAnUpgrade)?;
        let (outcome, selection) = self.attach(&head, path_hub).await?;
        if let Outcome::Attached(client) = &outcome {
            self.negotiate_compression(&head, client);
        }
        let subprotocol_name = selection.offered_name.as_deref();
        let response = switching_protocols(&websocket_key, subprotocol_name, self.compression);
        Ok((response, on_upgrade, outcome))
    }

    /// Validates a request for a socket of either transport, and opens or resumes its session.
    async fn attach(
        &mut self,
        head: &Parts,
        path_hub: Option<&str>,
    ) -> Result<(Outcome, SubprotocolSelection), UpgradeError> {
        let now = engine::wall_clock().unix_seconds();
        let validation = validate(
            head,
            path_hub,
            &self.shared.edge.identity,
            &self.config,
            now,
        );
        let validated = self.with_deadline(validation).await;
        let UpgradeRequest {
            mut selection,
            kind,
            takes_deltas,
        } = validated.inspect_err(|refusal| self.note_refused_user(head, refusal))?;
        self.refuse_if_closing()?;
        let outcome = match kind {
            UpgradeKind::NewSession(params) => {
                let is_extended = params.client_id.is_some();
                let client = self.open_session(head, params, selection, None).await?;
                // The application's `connect` event handler may have chosen another subprotocol.
                selection = client.selection.clone();
                if is_extended {
                    let limit = self.message_bytes_max(&client.hub);
                    client.socket.attachment().announce_limit(limit);
                }
                Outcome::Attached(Box::new(client))
            }
            UpgradeKind::Resume(mut params) => {
                params.options.acknowledges_slowly = self.sdk == Some(NamedSdk::Java);
                params.options.retries_late = self.sdk == Some(NamedSdk::Python);
                resume::resume(self, head, &params, &selection).await?
            }
            UpgradeKind::MalformedResume => resume::refuse_malformed(self),
            UpgradeKind::Check => Outcome::ResumeRefused(frames::close(&Close::RECOVERY_REFUSED)),
        };
        if let Outcome::Attached(client) = &outcome
            && takes_deltas
            && self.config.hub(client.hub.as_str()).deltas
        {
            client.socket.attachment().enable_deltas();
        }
        Ok((outcome, selection))
    }

    /// Notes the user of the request's access token, if `refusal` shows that the token's signature is good.
    fn note_refused_user(&mut self, head: &Parts, refusal: &UpgradeError) {
        if refusal.has_good_signature()
            && let Ok(query) = Query::parse(head.uri.query().unwrap_or_default())
            && let Some(token) = request::access_token(head, &query)
        {
            let user = self.shared.edge.identity.unverified_user(token);
            self.request_info.user = user.as_deref().map(UserId::new);
        }
    }

    /// Turns compression on for this socket, if its hub allows that and its client has a suitable offer.
    fn negotiate_compression(&mut self, head: &Parts, client: &AttachedClient) {
        if !self.config.hub(client.hub.as_str()).compression {
            return;
        }
        let offers = request::joined_header(&head.headers, &SEC_WEBSOCKET_EXTENSIONS);
        self.compression = socket::accept_compression(&offers);
        if self.compression.is_some() {
            client.socket.attachment().enable_compression();
        }
    }

    /// Returns the size of the largest message that a client of `hub` may send, in bytes. The store's own limit
    /// can be below the configured one.
    fn message_bytes_max(&self, hub: &HubName) -> u32 {
        let store_limit = self.shared.edge.engine.message_bytes_max(hub);
        u32::try_from(self.config.message_bytes_max.min(store_limit)).unwrap_or(u32::MAX)
    }

    fn refuse_if_closing(&self) -> Result<(), UpgradeError> {
        if self.shared.sockets.is_closing() {
            return Err(UpgradeError::Unavailable);
        }
        Ok(())
    }

    /// Opens a new session, after calling the application's `connect` event handler, if the hub has one. `reader`
    /// is set for a client of Server-Sent Events.
    async fn open_session(
        &mut self,
        head: &Parts,
        params: NewSessionParams,
        selection: SubprotocolSelection,
        reader: Option<GroupReader>,
    ) -> Result<AttachedClient, UpgradeError> {
        let hub = params.hub.clone();
        self.request_info.user.clone_from(&params.user_id);
        let peer = self.request_info.peer;
        let session = PendingSession::new(&self.shared, params, selection, peer, self.slot_kind);
        let mut session = self.with_deadline(session).await?;
        if session.has_connect_handler() {
            session = self
                .without_limits(session.call_connect_handler(head))
                .await?;
        }
        // Refuse an MQTT client only now, because the `connect` handler may accept `mqtt` as a custom
        // subprotocol.
        if !session.has_subprotocol() && offers_mqtt(&head.headers) {
            return Err(UpgradeError::Unsupported(UnsupportedProtocol::Mqtt));
        }
        // A configuration reload may have disabled anonymous access since the request was validated. If the
        // same reload removed the `connect` handler, an anonymous client would get in without any check. So
        // refuse every client that was validated while anonymous access was allowed. It can retry under the
        // new configuration.
        let is_anonymous = |config: &Config| config.hub(hub.as_str()).anonymous;
        if is_anonymous(&self.config)
            && !is_anonymous(&self.shared.edge.engine.current_config().get())
        {
            return Err(UpgradeError::Unavailable);
        }
        if let Some(reader) = reader {
            session.restrict_to(reader)?;
        }
        self.open_in_turn(head, session).await
    }

    /// Opens a session. If the hub delays it, waits for its turn among the principal's delayed sessions, asks the hub
    /// again, and waits for the delay that the hub then names. The hub does not delay that third attempt.
    async fn open_in_turn(
        &mut self,
        head: &Parts,
        mut session: PendingSession,
    ) -> Result<AttachedClient, UpgradeError> {
        let mut permit = None;
        let mut has_waited = false;
        loop {
            let delay = match self.with_deadline(session.open(has_waited)).await? {
                Opening::Done(client) => return Ok(client),
                Opening::Delayed(delayed, delay) => {
                    session = *delayed;
                    delay
                }
            };
            if let Some(stage_handle) = head.extensions.get::<Arc<StageHandle>>() {
                stage_handle.start_delay();
            }
            if permit.is_none() {
                permit = Some(self.without_limits(session.take_turn()).await?);
            } else {
                self.without_limits(session.wait_for(sleep(delay))).await?;
                has_waited = true;
            }
        }
    }

    /// Awaits `step`, and refuses the upgrade if the handshake times out first.
    async fn with_deadline<T, E: From<UpgradeError>>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        timeout_at(self.deadline, step)
            .await
            .unwrap_or_else(|_| Err(UpgradeError::Unavailable.into()))
    }

    /// Awaits a `step` that may take long, without a timeout. From now on, the connection no longer counts
    /// against the limit on pending handshakes. The handshake timeout restarts when the step is done.
    async fn without_limits<T>(&mut self, step: impl Future<Output = T>) -> T {
        self.handshake_slot = None;
        let output = step.await;
        self.deadline = Instant::now() + self.config.request_timeout();
        output
    }

    /// Waits for the upgraded connection and starts the socket's task on it, or closes it if the
    /// resume was refused. If the upgrade fails, the `AttachedSocket` in `outcome` is dropped, which tells
    /// the session that its socket was lost.
    ///
    /// `_fault_guard` is `Some` if fault injection, a testing feature, is enabled. While the guard is held, a
    /// request to inject a fault waits, so that it does not miss this socket.
    async fn complete(
        mut self,
        on_upgrade: OnUpgrade,
        outcome: Outcome,
        _fault_guard: Option<TaskTrackerToken>,
    ) {
        let Ok(Ok(upgraded)) = timeout_at(self.deadline, on_upgrade).await else {
            return tracing::debug!("the upgrade was not completed");
        };
        let Some((stream, stage_handle, read_ahead)) = unwrap_upgraded(upgraded) else {
            return tracing::error!("an upgraded connection has an unexpected stream type");
        };
        let client = match outcome {
            Outcome::Attached(client) => client,
            Outcome::ResumeRefused(frames) => {
                socket::refuse_resume(stream, &frames, &stage_handle).await;
                if let Some(reason) = stage_handle.close_reason()
                    && let Some(peer) = self.request_info.peer
                {
                    self.shared.admission.report_rejection(reason, peer);
                }
                return;
            }
        };
        drop((self.handshake_slot.take(), stage_handle));
        self.socket_setup(*client, &read_ahead).start(stream);
    }

    /// Marks the client's socket as open, and returns what its task needs. `read_ahead` has followed the request.
    fn socket_setup<'a>(
        &'a mut self,
        client: AttachedClient,
        read_ahead: &'a [u8],
    ) -> socket::SocketSetup<'a> {
        let (shared, config, sdk) = (&self.shared, &self.config, self.sdk);
        let AttachedClient {
            hub,
            connection_id,
            selection,
            raw_target,
            socket,
            mut slot,
            ..
        } = client;
        slot.mark_open(&socket.attachment().outbox, self.permit.take());
        let settings = socket::Settings {
            encoding: selection.subprotocol.encoding(),
            raw_target,
            ping_seconds: config.hub(hub.as_str()).websocket_ping_seconds,
            message_bytes_max: config.message_bytes_max,
            faults: shared
                .edge
                .faults
                .clone()
                .filter(|faults| faults.applies_to(&hub)),
        };
        let may_get_receipts = selection.subprotocol == Subprotocol::JsonReliable
            && sdk != Some(NamedSdk::Java)
            && !socket.attachment().is_extended()
            && config.retry_guard_seconds_of(hub.as_str()).is_none();
        let candidate = may_get_receipts.then(|| socket::Candidate {
            tokens: Arc::clone(&shared.edge.reconnection_tokens),
            is_named: sdk.is_some(),
        });
        let info = Box::new(socket::SocketInfo {
            candidate,
            hub,
            principal: socket.principal(),
            connection_id,
            peer: self.request_info.peer,
            partial_messages: Arc::clone(&shared.partial_messages),
            engine: shared.edge.engine.clone(),
            has_compression: self.compression.is_some(),
            inflaters: Arc::clone(&shared.inflaters),
        });
        socket::SocketSetup {
            tasks: &shared.tasks,
            read_ahead,
            socket,
            slot,
            info,
            settings,
        }
    }
}

/// Returns the underlying stream, its entry in the listener's table of open HTTP connections, and the bytes
/// that were received after the upgrade request. Returns `None` if the stream has an unexpected type.
fn unwrap_upgraded(upgraded: Upgraded) -> Option<(socket::Stream, Arc<StageHandle>, Bytes)> {
    let upgraded = match upgraded.downcast::<TokioIo<TimeoutStream<TcpStream>>>() {
        Ok(plain) => {
            let (stream, stage_handle) = plain.io.into_inner().into_parts();
            return Some((socket::Stream::Plain(stream), stage_handle, plain.read_buf));
        }
        Err(upgraded) => upgraded,
    };
    let encrypted = upgraded
        .downcast::<TokioIo<TimeoutStream<tls::Stream>>>()
        .ok()?;
    let (stream, stage_handle) = encrypted.io.into_inner().into_parts();
    Some((
        socket::Stream::Tls(Box::new(stream)),
        stage_handle,
        encrypted.read_buf,
    ))
}

/// Builds the 101 response. Without `extensions`, it declines all that the client has offered.
fn switching_protocols(
    websocket_key: &str,
    subprotocol_name: Option<&str>,
    extensions: Option<&str>,
) -> Response {
    let mut headers = HeaderMap::with_capacity(4);
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let accept = derive_accept_key(websocket_key.as_bytes());
    let handshake_headers = [
        (SEC_WEBSOCKET_ACCEPT, Some(accept.as_str())),
        (SEC_WEBSOCKET_PROTOCOL, subprotocol_name),
        (SEC_WEBSOCKET_EXTENSIONS, extensions),
    ];
    for (name, value) in handshake_headers {
        // All are valid header values: they are base64, part of a request header, and a constant.
        if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
            headers.insert(name, value);
        }
    }
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
