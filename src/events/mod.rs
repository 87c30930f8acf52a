//! Calls the application's event handlers: HTTP endpoints that receive session events as CloudEvents
//! webhooks.
//!
//! This module routes events to handlers, builds requests, parses responses, and implements retries, timeouts
//! and abuse protection (asking a handler for permission before sending it events). It has no access to
//! hubs, sockets or records: each event carries all its data, and the result is returned to the caller. The
//! core ensures that a result takes effect only once. A handler may receive an event more than
//! once, always with the same id in the `ce-id` header.
//!
//! Logs and errors from this module never contain the query of a handler's URL, a token, a payload, a cookie
//! or a connection state (the opaque value that a handler can attach to a session).

mod active;
mod compression;
mod connect;
mod connections;
mod cookies;
mod exchange;
mod handler;
mod memory;
mod metrics;
mod request;
mod response;
mod retry;
mod routes;
#[cfg(test)]
mod tests;
mod validation;

use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::log::{Disconnected, EventId, PresenceNotification};
use oncewire_core::session::{Account, Charge, Pool};
use oncewire_protocol::wire::HubName;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::auth::AccessKeys;
use crate::config::{Config, EventHandler, SystemEvent};
use crate::engine::{
    self, CallOutcome, ConnectError, ConnectKind, ConnectRequest, ConnectResponse, ConnectTurn,
    ConnectedEvent, EventError, EventHandlers, HandlerResponse, SpareDescriptors, UserEvent,
};
use crate::http::ClientError;
use crate::telemetry::{Counters, EventFailure, KeyedLogThrottle};
use active::ActiveHandlers;
use connections::Connections;
use cookies::CookieJars;
use handler::Handler;
use memory::EventMemory;
use request::{Event, EventKind, SenderContext};
use retry::{WaitingClient, is_retryable};
use routes::Routes;

/// The log message for clients that must wait for their turn.
const CLIENTS_WAIT: &str = "clients are waiting for a connect handler";

/// An error in setting up the configured event handlers. Error messages never contain secrets.
#[derive(Debug, thiserror::Error)]
pub enum WebhookConfigError {
    /// One of the gateway's public hosts is not a valid header value, so it can't be sent to handlers.
    #[error("public_urls: a host is not a valid header value")]
    BadOrigin,
    /// A configuration section has an invalid hub name.
    #[error("hubs.{hub:?} is not a valid hub name")]
    BadHub {
        /// The invalid name.
        hub: String,
    },
    /// A URL template does not produce a valid URL.
    #[error("{key}.url_template: it does not produce a valid URL")]
    BadUrl {
        /// The handler's configuration section.
        key: String,
    },
    /// The HTTP client for a handler can't be created.
    #[error("{key}: {source}")]
    Client {
        /// The handler's configuration section.
        key: String,
        /// The underlying error.
        source: ClientError,
    },
}

/// The event handlers of all hubs. Cheap to clone.
#[derive(Clone)]
pub struct Webhooks(Arc<WebhooksState>);

struct WebhooksState {
    /// The gateway's identity, memory budgets and cookies, which all handlers share.
    context: Arc<SenderContext>,
    /// The configured handlers. A reload replaces them as a whole.
    routes: RwLock<Arc<Routes>>,
    /// The handlers that hubs have used recently.
    active: Mutex<ActiveHandlers>,
    /// Held for the whole of a reload, so that only one runs at a time. `routes` is locked only for the final
    /// replacement.
    reload_lock: Mutex<()>,
    /// Incremented when the routes are replaced.
    config_changes: watch::Sender<u64>,
    /// Per-hub log throttles for events that match no handler.
    unhandled_throttles: KeyedLogThrottle<HubName>,
}

impl Webhooks {
    /// Checks the configured handlers. A hub's handler is set up and contacted only at its first event.
    ///
    /// # Errors
    /// Fails if a handler's settings can't be used.
    pub fn new(
        config: &Config,
        access_keys: AccessKeys,
        counters: Arc<Counters>,
    ) -> Result<Self, WebhookConfigError> {
        Self::trusting(None, config, access_keys, counters)
    }

    /// Like `new`, but trusts the authorities in `ca_file`, if there is one, instead of those of the system.
    fn trusting(
        ca_file: Option<PathBuf>,
        config: &Config,
        access_keys: AccessKeys,
        counters: Arc<Counters>,
    ) -> Result<Self, WebhookConfigError> {
        // Azure's libraries for .NET split the header at commas, and don't trim spaces.
        let origin = HeaderValue::try_from(config.public_hosts().join(","))
            .map_err(|_| WebhookConfigError::BadOrigin)?;
        let memory = EventMemory::new(config.message_memory_bytes_max);
        let jars = CookieJars::default();
        let context = Arc::new(SenderContext {
            origin,
            access_keys,
            counters,
            memory,
            connections: Connections::new(config.descriptors_max(engine::descriptor_limit())),
            jars,
            requests_max: config.handler_requests_max(),
            connect_calls_max: config.connect_calls_max,
            connect_times: config.limits.connect_times,
            ca_file,
            call_throttles: KeyedLogThrottle::new(handler::CALL_FAILED),
            validation_throttles: KeyedLogThrottle::new(validation::VALIDATION_FAILED),
            waiting_throttles: KeyedLogThrottle::new(CLIENTS_WAIT),
        });
        let routes = Routes::build(config, &context, &Routes::default())?;
        Ok(Self(Arc::new(WebhooksState {
            active: Mutex::new(ActiveHandlers::new(Arc::clone(&context))),
            context,
            routes: RwLock::new(Arc::new(routes)),
            reload_lock: Mutex::new(()),
            config_changes: watch::Sender::new(0),
            unhandled_throttles: KeyedLogThrottle::new("events that match no event handler"),
        })))
    }

    /// Replaces the handlers with those in `config`, ignoring its other settings. Returns true if the
    /// handlers changed.
    ///
    /// Events in flight stay with their old handler. Pending `disconnected`, `joined` and `left`
    /// notifications go to the new handler, if there is one.
    ///
    /// Calls `on_reload` while no event can look up its handler, so that its effects become visible together
    /// with the new handlers. It is called even if the handlers are unchanged.
    ///
    /// # Errors
    /// Fails if a handler's settings can't be used. The old handlers then stay in place, and `on_reload` is
    /// not called.
    pub fn reload_with(
        &self,
        config: &Config,
        on_reload: impl FnOnce(),
    ) -> Result<bool, WebhookConfigError> {
        let _guard = self.0.reload_lock.lock();
        let old_routes = self.routes();
        let routes = Routes::build(config, &self.0.context, &old_routes)?;
        let mut current_routes = self.0.routes.write();
        on_reload();
        if routes == *old_routes {
            return Ok(false);
        }
        self.0.active.lock().retain_configured(&routes);
        *current_routes = Arc::new(routes);
        drop(current_routes);
        self.0.config_changes.send_modify(|version| *version += 1);
        Ok(true)
    }

    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.0.routes.read())
    }

    /// Returns the hub's first handler whose settings satisfy `accepts`, and sets it up if necessary.
    fn handler(
        &self,
        hub: &HubName,
        accepts: impl Fn(&EventHandler) -> bool,
    ) -> Option<Arc<Handler>> {
        let routes = self.routes();
        let route = routes.find(hub, accepts)?;
        Some(self.0.active.lock().get_or_create(hub, route))
    }

    /// Returns true if one of the hub's handlers accepts this system event. Sets up none.
    fn has_system_handler(&self, hub: &HubName, event: SystemEvent) -> bool {
        self.routes().find_system(hub, event).is_some()
    }

    /// Returns the hub's first handler that accepts this system event.
    fn system_handler(&self, hub: &HubName, event: SystemEvent) -> Option<Arc<Handler>> {
        let accepts = |handler: &EventHandler| handler.system_events.contains(&event);
        self.handler(hub, accepts)
    }

    /// Counts and logs a user event that matches no handler, which is a configuration or client error.
    fn report_unhandled(&self, hub: &HubName, event: &str) {
        let counters = &self.0.context.counters;
        counters.events_failed.inc(EventFailure::NoHandler);
        let reason = if self.routes().has_handlers(hub) {
            "the event matches no user_event_pattern of the hub"
        } else {
            "the configuration has no event handler for a hub of this name"
        };
        if self.0.unhandled_throttles.should_log(hub, Instant::now()) {
            tracing::warn!(%hub, event, %reason, "an event matches no event handler");
        } else {
            tracing::debug!(%hub, event, %reason, "an event matches no event handler");
        }
    }
}

impl EventHandlers for Webhooks {
    fn config_changes(&self) -> watch::Receiver<u64> {
        self.0.config_changes.subscribe()
    }

    fn descriptors(&self) -> usize {
        if self.routes().is_empty() {
            return 0;
        }
        self.0.context.connections.descriptors()
    }

    fn limit_connections(&self, spare: SpareDescriptors) {
        self.0.context.connections.spare.get_or_init(|| spare);
    }

    fn has_connect_handler(&self, hub: &HubName) -> bool {
        self.has_system_handler(hub, SystemEvent::Connect)
    }

    fn has_disconnected_handler(&self, hub: &HubName) -> bool {
        self.has_system_handler(hub, SystemEvent::Disconnected)
    }

    fn connect_turn(
        &self,
        request: &ConnectRequest,
        kind: ConnectKind,
    ) -> Result<Option<ConnectTurn>, ConnectError> {
        let hub = &request.hub;
        let routes = self.routes();
        let Some(route) = routes.find_system(hub, SystemEvent::Connect) else {
            return Ok(None);
        };
        let Some(connects) = &route.connects else {
            return Ok(None);
        };
        let mut turn = connects.join(request.account, kind);
        if !turn.must_wait() {
            return Ok(Some(turn));
        }
        let context = &self.0.context;
        let handler = route.settings.url_template.to_string();
        if context
            .waiting_throttles
            .should_log(&handler, Instant::now())
        {
            tracing::warn!(%hub, %handler, "{CLIENTS_WAIT}: they come faster than it answers");
        }
        let Some(memory) = context
            .memory
            .try_reserve_waiter(request.account, request.size_bytes())
        else {
            let handler = self.0.active.lock().get_or_create(hub, route);
            let failure =
                "the memory budget for waiting clients is exhausted: the event is not sent";
            handler.report_failure(SystemEvent::Connect.name(), EventFailure::Busy, &failure);
            return Err(ConnectError::Busy);
        };
        turn.hold_while_waiting(memory);
        Ok(Some(turn))
    }

    fn connect(
        &self,
        request: ConnectRequest,
        turn: Option<ConnectTurn>,
    ) -> BoxFuture<'static, Result<ConnectResponse, ConnectError>> {
        let Some(handler) = self.system_handler(&request.hub, SystemEvent::Connect) else {
            return ready(Ok(request.into())).boxed();
        };
        let kind = EventKind::System(SystemEvent::Connect);
        let Some(permit) = handler.try_reserve(kind, request.account, request.size_bytes()) else {
            return ready(Err(ConnectError::Busy)).boxed();
        };
        async move {
            let _permit = permit;
            let left = request.client_left.clone();
            let mut client = WaitingClient::new(left, turn);
            let started_at = tokio::time::Instant::now();
            let left = client.left.clone();
            let result = tokio::select! {
                result = send_connect(&handler, request, &mut client) => result,
                never = warn_if_given_up(&handler, &left) => match never {},
            };
            let outcome = match result {
                Ok(_) | Err(ConnectError::Refused(_)) if !client.left.is_cancelled() => {
                    CallOutcome::Useful
                }
                Err(_) if started_at.elapsed() >= handler.timeout => CallOutcome::TimedOut,
                _ => CallOutcome::InVain,
            };
            if let Some(turn) = client.turn {
                turn.finish(outcome);
            }
            result
        }
        .boxed()
    }

    fn connected(&self, hub: &HubName, connected: ConnectedEvent) {
        let Some(handler) = self.system_handler(hub, SystemEvent::Connected) else {
            return;
        };
        let kind = EventKind::System(SystemEvent::Connected);
        let account = engine::account_of(hub, &connected.subject);
        let Some(permit) = handler.try_reserve(kind, account, connected.subject.size_bytes())
        else {
            return;
        };
        let hub = hub.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let ConnectedEvent { subject, id, time } = &connected;
            let body = (request::JSON, Bytes::from_static(b"{}"));
            let event = Event::for_session(kind, &hub, subject, (*id, *time), body);
            handler.notify_connected(&event).await;
        });
    }

    fn user_event(
        &self,
        hub: &HubName,
        event: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>> {
        let is_header = |(key, value)| request::metadata_header(key, value).is_some();
        if !event.metadata.iter().all(is_header) {
            return ready(Err(EventError::InvalidMetadata)).boxed();
        }
        let name = event.event.as_str();
        let accepts = |handler: &EventHandler| {
            let pattern = handler.user_event_pattern.as_ref();
            pattern.is_some_and(|pattern| pattern.matches(name))
        };
        let Some(handler) = self.handler(hub, accepts) else {
            self.report_unhandled(hub, name);
            return ready(Err(EventError::NoHandler)).boxed();
        };
        let bytes = event.subject.size_bytes() + event.payload.bytes.len() + event.metadata.bytes();
        let account = engine::account_of(hub, &event.subject);
        let Some(permit) = handler.try_reserve(EventKind::User(&event.event), account, bytes)
        else {
            return ready(Err(EventError::Busy)).boxed();
        };
        let hub = hub.clone();
        async move {
            let _permit = permit;
            send_user_event(&handler, &hub, event).await
        }
        .boxed()
    }

    fn charge_response(&self, account: Account, bytes: usize) -> Option<Charge> {
        Some(self.0.context.memory.charge_response(account, bytes))
    }

    fn unopened_disconnects(&self, hub: &HubName) -> Option<Arc<Pool>> {
        let routes = self.routes();
        let route = routes.find_system(hub, SystemEvent::Disconnected)?;
        Some(Arc::clone(&route.unopened_disconnects))
    }

    fn disconnected(&self, hub: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool> {
        let webhooks = self.clone();
        let hub = hub.clone();
        async move {
            let handler = webhooks.system_handler(&hub, SystemEvent::Disconnected);
            if let Some(handler) = handler
                && !send_disconnected(&handler, &hub, &disconnected).await
            {
                return false;
            }
            webhooks
                .0
                .context
                .jars
                .remove(&(hub, disconnected.subject.identity.connection_id));
            true
        }
        .boxed()
    }

    fn presence_event(
        &self,
        hub: &HubName,
        event: PresenceNotification,
    ) -> BoxFuture<'static, bool> {
        let group = event.group.as_str();
        let accepts = |handler: &EventHandler| handler.accepts_presence_event(event.kind, group);
        let Some(handler) = self.handler(hub, accepts) else {
            let counters = &self.0.context.counters;
            counters.events_failed.inc(EventFailure::NoHandler);
            return ready(true).boxed();
        };
        let hub = hub.clone();
        async move {
            let body = json_body("group", event.group.as_str());
            let kind = EventKind::Presence(event.kind);
            let id_and_time = (event.event_id(), event.time);
            let event = Event::for_session(kind, &hub, &event.subject, id_and_time, body);
            handler.notify(&event).await
        }
        .boxed()
    }
}

/// Warns if the client leaves after a long wait for a `connect` call, whose own timeout may be much later. Never returns.
async fn warn_if_given_up(
    handler: &Handler,
    left: &tokio_util::sync::CancellationToken,
) -> std::convert::Infallible {
    /// A client that leaves sooner has probably been closed by its user.
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(3);
    let started_at = tokio::time::Instant::now();
    left.cancelled().await;
    if started_at.elapsed() >= PATIENCE {
        let failure = "a client has given up waiting for the answer: if the handler never answers, mount it before any body parser";
        handler.log_failure(SystemEvent::Connect.name(), &failure);
    }
    std::future::pending().await
}

/// Sends a `connect` event, and converts the response into the decision to accept or refuse the client. Logs
/// and counts every failure except a deliberate refusal.
async fn send_connect(
    handler: &Handler,
    request: ConnectRequest,
    client: &mut WaitingClient,
) -> Result<ConnectResponse, ConnectError> {
    let report = |cause, failure: &dyn fmt::Display| {
        handler.report_failure(SystemEvent::Connect.name(), cause, failure);
        ConnectError::Failed
    };
    let event = Event {
        kind: EventKind::System(SystemEvent::Connect),
        hub: &request.hub,
        connection_id: &request.connection_id,
        account: request.account,
        user_id: request.user_id.as_ref(),
        subprotocol: None,
        state: request.state.as_ref(),
        id: EventId::CONNECT,
        time: engine::wall_clock(),
        content_type: request::JSON,
        metadata: None,
        body: connect::request_body(&request)
            .map_err(|error| report(EventFailure::InvalidRequest, &error))?,
    };
    let response = handler
        .send(&event, Some(client))
        .await
        .map_err(|_| ConnectError::Failed)?;
    let status = response.status;
    if status.is_success() {
        let accepted = connect::parse_response(request, &response);
        return accepted.map_err(|error| report(EventFailure::InvalidResponse, &error));
    }
    if !is_deliberate_refusal(status) {
        report(EventFailure::Status, &status);
    } else if let Some(kind) = response.headers.get(axum::http::header::CONTENT_TYPE)
        && kind.as_bytes().starts_with(b"text/html")
    {
        let failure = format!(
            "{status} with a web page: unless the handler itself has sent it, mount the handler before any check for CSRF or logins"
        );
        handler.log_failure(SystemEvent::Connect.name(), &failure);
    }
    Err(match status.as_u16() {
        code if is_retryable(status) => ConnectError::FailedWithStatus(code),
        code if status.is_client_error() => ConnectError::Refused(code),
        _ => ConnectError::Failed,
    })
}

/// Returns true if the status of a `connect` response means that the application refuses the client: any 4xx
/// except 404, 405 and 408. Those three, like all other error statuses, mean that the handler failed or that
/// there is none at its URL.
fn is_deliberate_refusal(status: StatusCode) -> bool {
    let faults = [
        StatusCode::NOT_FOUND,
        StatusCode::METHOD_NOT_ALLOWED,
        StatusCode::REQUEST_TIMEOUT,
    ];
    status.is_client_error() && !faults.contains(&status)
}

/// Sends a user event and parses the response. Any status other than 2xx is a failure. Logs and counts every
/// failure.
async fn send_user_event(
    handler: &Handler,
    hub: &HubName,
    event: UserEvent,
) -> Result<HandlerResponse, EventError> {
    let UserEvent {
        subject,
        id,
        time,
        event: name,
        payload,
        metadata,
    } = &event;
    let body = (request::content_type(payload.kind), payload.bytes.clone());
    let mut event = Event::for_session(EventKind::User(name), hub, subject, (*id, *time), body);
    event.metadata = Some(metadata);
    let outcome = handler.send(&event, None).await.and_then(|response| {
        if !response.status.is_success() {
            handler.report_failure(name.as_str(), EventFailure::Status, &response.status);
            return Err(EventError::Failed);
        }
        response::parse_user_event_response(response).map_err(|error| {
            handler.report_failure(name.as_str(), EventFailure::InvalidResponse, &error);
            EventError::UnusableResponse
        })
    });
    // `UnusableResponse` says that the handler has executed the event, although its response can't be used.
    // Only an invocation needs to know that: the hub then stores the invocation's id, so that a retry does
    // not execute it again. For any other event, every error becomes `Failed`.
    outcome.map_err(|error| {
        if matches!(id, EventId::FromInvocation(_)) {
            error
        } else {
            EventError::Failed
        }
    })
}

/// Makes one attempt to send a `disconnected` notification. Returns false if it must be retried.
async fn send_disconnected(handler: &Handler, hub: &HubName, disconnected: &Disconnected) -> bool {
    let body = json_body("reason", &disconnected.reason);
    let kind = EventKind::System(SystemEvent::Disconnected);
    let id_and_time = (disconnected.id(), disconnected.time);
    let event = Event::for_session(kind, hub, &disconnected.subject, id_and_time, body);
    handler.notify(&event).await
}

/// Returns the content type and the bytes of a JSON object with one field.
fn json_body(name: &str, value: &str) -> (&'static str, Bytes) {
    let json = serde_json::json!({ name: value });
    (request::JSON, json.to_string().into())
}
