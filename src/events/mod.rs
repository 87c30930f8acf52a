//! Calls the application's event handlers: HTTP endpoints that receive session events as CloudEvents
//! webhooks.
//!
//! This module routes events to handlers, builds requests, parses responses, and implements retries, timeouts
//! and abuse protection. It has no access to shards, sockets or records: each event carries all its data, and
//! the result is returned to the caller. The protocol crate ensures that a result takes effect only once. A
//! handler may receive an event more than once, always with the same `ce-id`.
//!
//! Logs and errors from this module never contain the query of a handler's URL, a token, a payload, a cookie
//! or a connection state.

mod compression;
mod connect;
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
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use oncewire_protocol::log::{Disconnected, EventId};
use oncewire_protocol::wire::HubName;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use crate::auth::AccessKeys;
use crate::config::{Config, SystemEvent};
use crate::engine::{
    self, ConnectError, ConnectRequest, ConnectResponse, ConnectedEvent, EventError, EventHandlers,
    HandlerResponse, UserEvent,
};
use crate::http::ClientError;
use crate::telemetry::{Counters, EventFailure, KeyedLogThrottle};
use cookies::CookieJars;
use handler::Handler;
use memory::EventMemory;
use request::{Event, EventKind, SenderContext};
use retry::is_retryable;
use routes::Routes;

/// An error in setting up the configured event handlers. Messages never contain secrets.
#[derive(Debug, thiserror::Error)]
pub enum WebhookConfigError {
    /// The gateway's public host is not a valid header value, so it can't be sent to handlers.
    #[error("public_urls: the host can't stand in a header")]
    BadOrigin,
    /// A configuration section has an invalid hub name.
    #[error("hubs.{hub:?} names no hub")]
    BadHub {
        /// The invalid name.
        hub: String,
    },
    /// A URL template does not produce a valid URL.
    #[error("{key}.url_template: no URL can be made of it")]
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
pub struct Webhooks(Arc<Shared>);

struct Shared {
    context: Arc<SenderContext>,
    routes: RwLock<Arc<Routes>>,
    /// Held while the routes are replaced.
    reload_lock: Mutex<()>,
    config_changes: watch::Sender<u64>,
    jars: CookieJars,
    counters: Arc<Counters>,
    /// Per-hub log throttles for events that match no handler.
    unhandled_throttles: KeyedLogThrottle<HubName>,
}

/// The reason that a user event matches no handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UnhandledReason {
    NoHandlers,
    NoMatchingPattern,
}

impl fmt::Display for UnhandledReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoHandlers => "the configuration has no event handler for a hub of this name",
            Self::NoMatchingPattern => "the user_event_pattern of no event handler of the hub takes it",
        })
    }
}

impl Webhooks {
    /// Sets up the configured handlers. None is contacted before its first event.
    ///
    /// # Errors
    /// Fails if a handler's settings can't be used.
    pub fn new(
        config: &Config,
        access_keys: AccessKeys,
        counters: Arc<Counters>,
    ) -> Result<Self, WebhookConfigError> {
        let origin =
            HeaderValue::try_from(config.public_host()).map_err(|_| WebhookConfigError::BadOrigin)?;
        let memory = EventMemory::new(config.message_memory_bytes_max);
        let context =
            Arc::new(SenderContext { origin, access_keys, counters: Arc::clone(&counters), memory });
        let routes = Routes::build(config, &context, &Routes::default())?;
        Ok(Self(Arc::new(Shared {
            context,
            routes: RwLock::new(Arc::new(routes)),
            reload_lock: Mutex::new(()),
            config_changes: watch::Sender::new(0),
            jars: CookieJars::default(),
            counters,
            unhandled_throttles: KeyedLogThrottle::new("events that no event handler takes"),
        })))
    }

    /// Replaces the handlers with those in `config`, ignoring its other settings. Returns true if they
    /// changed.
    ///
    /// Events in flight stay with their old handler. Pending `disconnected` notifications go to the new
    /// handler, if there is one.
    ///
    /// # Errors
    /// Fails if a handler's settings can't be used. The old handlers then stay in place.
    pub fn reload(&self, config: &Config) -> Result<bool, WebhookConfigError> {
        self.reload_with(config, || ())
    }

    /// Like `reload`, and calls `on_reload` while the handlers are locked, so that both changes become visible
    /// together.
    ///
    /// # Errors
    /// Fails like `reload`, without calling `on_reload`.
    pub fn reload_with(&self, config: &Config, on_reload: impl FnOnce()) -> Result<bool, WebhookConfigError> {
        let _guard = self.0.reload_lock.lock();
        let old_routes = self.0.routes();
        let routes = Routes::build(config, &self.0.context, &old_routes)?;
        let mut current_routes = self.0.routes.write();
        on_reload();
        if routes.is_same(&old_routes) {
            return Ok(false);
        }
        *current_routes = Arc::new(routes);
        drop(current_routes);
        self.0.config_changes.send_modify(|version| *version += 1);
        Ok(true)
    }
}

impl EventHandlers for Webhooks {
    fn config_changes(&self) -> watch::Receiver<u64> {
        self.0.config_changes.subscribe()
    }

    fn has_connect_handler(&self, hub: &HubName) -> bool {
        self.0.routes().system_event_handler(hub, SystemEvent::Connect).is_some()
    }

    fn has_disconnected_handler(&self, hub: &HubName) -> bool {
        self.0.routes().system_event_handler(hub, SystemEvent::Disconnected).is_some()
    }

    fn connect(&self, request: ConnectRequest) -> BoxFuture<'static, Result<ConnectResponse, ConnectError>> {
        let Some(handler) = self.0.system_event_handler(&request.hub, SystemEvent::Connect) else {
            let ConnectRequest { user_id, roles, groups, .. } = request;
            return ready(Ok(ConnectResponse { user_id, roles, groups, subprotocol: None, state: None }))
                .boxed();
        };
        let Some(permit) = handler.try_reserve(SystemEvent::Connect.name(), request.size_bytes()) else {
            return ready(Err(ConnectError::Busy)).boxed();
        };
        let shared = Arc::clone(&self.0);
        async move {
            let _permit = permit;
            shared.connect(&handler, request).await
        }
        .boxed()
    }

    fn connected(&self, hub: &HubName, connected: ConnectedEvent) {
        let Some(handler) = self.0.system_event_handler(hub, SystemEvent::Connected) else { return };
        let Some(permit) = handler.try_reserve_connected(connected.subject.size_bytes()) else { return };
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let ConnectedEvent { subject, id, time } = &connected;
            let body = (request::JSON, Bytes::from_static(b"{}"));
            let kind = EventKind::System(SystemEvent::Connected);
            let event = Event::for_session(kind, &hub, subject, (*id, *time), body);
            handler.notify_connected(&event, &shared.jars).await;
        });
    }

    fn user_event(
        &self,
        hub: &HubName,
        event: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>> {
        let Some(handler) = self.0.routes().user_event_handler(hub, event.event.as_str()).map(Arc::clone)
        else {
            self.0.report_unhandled(hub, event.event.as_str());
            return ready(Err(EventError::NoHandler)).boxed();
        };
        let bytes = event.subject.size_bytes() + event.payload.bytes.len() + event.metadata.bytes();
        let Some(permit) = handler.try_reserve(event.event.as_str(), bytes) else {
            return ready(Err(EventError::Busy)).boxed();
        };
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        async move {
            let _permit = permit;
            shared.user_event(&handler, &hub, event).await
        }
        .boxed()
    }

    fn disconnected(&self, hub: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool> {
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        async move {
            let is_notified = shared.notify_disconnected(&hub, &disconnected).await;
            if is_notified {
                shared.jars.remove(&(hub, disconnected.subject.identity.connection_id));
            }
            is_notified
        }
        .boxed()
    }
}

impl Shared {
    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.read())
    }

    fn system_event_handler(&self, hub: &HubName, event: SystemEvent) -> Option<Arc<Handler>> {
        self.routes().system_event_handler(hub, event).map(Arc::clone)
    }

    async fn connect(
        &self,
        handler: &Handler,
        request: ConnectRequest,
    ) -> Result<ConnectResponse, ConnectError> {
        let report = |cause, failure: &dyn fmt::Display| {
            handler.report_failure(SystemEvent::Connect.name(), cause, failure);
            ConnectError::Failed
        };
        let event = Event {
            kind: EventKind::System(SystemEvent::Connect),
            hub: &request.hub,
            connection_id: &request.connection_id,
            user_id: request.user_id.as_ref(),
            subprotocol: None,
            state: None,
            id: EventId::CONNECT,
            time: engine::wall_clock(),
            content_type: request::JSON,
            metadata: None,
            body: connect::request_body(&request)
                .map_err(|error| report(EventFailure::InvalidRequest, &error))?,
        };
        let response = handler.send(&event, &self.jars).await;
        let response = response.map_err(|failure| report(failure.label(), &failure))?;
        let status = response.status;
        if status.is_success() {
            let accepted = connect::parse_response(request, &response);
            return accepted.map_err(|error| report(EventFailure::InvalidResponse, &error));
        }
        let error = fault_status(status).map(|failure| report(EventFailure::Status, &failure));
        if is_retryable(status) {
            return Err(ConnectError::FailedWithStatus(status.as_u16()));
        }
        if status.is_client_error() {
            return Err(ConnectError::Refused(status.as_u16()));
        }
        Err(error.unwrap_or(ConnectError::Failed))
    }

    /// Counts and logs a user event that matches no handler, which is a configuration or client error.
    fn report_unhandled(&self, hub: &HubName, event: &str) {
        self.counters.events_failed.inc(EventFailure::NoHandler);
        let reason = if self.routes().has_handlers(hub) {
            UnhandledReason::NoMatchingPattern
        } else {
            UnhandledReason::NoHandlers
        };
        if self.unhandled_throttles.should_log(hub, Instant::now()) {
            tracing::warn!(%hub, event, %reason, "no event handler takes an event");
        } else {
            tracing::debug!(%hub, event, %reason, "no event handler takes an event");
        }
    }

    async fn user_event(
        &self,
        handler: &Handler,
        hub: &HubName,
        event: UserEvent,
    ) -> Result<HandlerResponse, EventError> {
        let UserEvent { subject, id, time, event: name, payload, metadata } = &event;
        let report = |cause, failure: &dyn fmt::Display| {
            handler.report_failure(name.as_str(), cause, failure);
            EventError::Failed
        };
        let body = (request::content_type(payload.kind), payload.bytes.clone());
        let mut event = Event::for_session(EventKind::User(name), hub, subject, (*id, *time), body);
        event.metadata = Some(metadata);
        let response = handler.send(&event, &self.jars).await;
        let response = response.map_err(|failure| report(failure.label(), &failure))?;
        if !response.status.is_success() {
            return Err(report(EventFailure::Status, &response.status));
        }
        response::parse_user_event_response(response)
            .map_err(|error| report(EventFailure::InvalidResponse, &error))
    }

    /// Sends a `disconnected` notification to the current handler, if any. Returns false if it must be
    /// retried.
    async fn notify_disconnected(&self, hub: &HubName, disconnected: &Disconnected) -> bool {
        let Some(handler) = self.system_event_handler(hub, SystemEvent::Disconnected) else { return true };
        let Disconnected { subject, time, reason, .. } = disconnected;
        let body = serde_json::json!({ "reason": reason }).to_string();
        let body = (request::JSON, Bytes::from(body));
        let kind = EventKind::System(SystemEvent::Disconnected);
        let event = Event::for_session(kind, hub, subject, (disconnected.id(), *time), body);
        handler.notify_disconnected(&event, &self.jars).await
    }
}

/// Returns the status of a `connect` response if it indicates a fault rather than a deliberate refusal: the
/// handler failed, or there is none at its URL.
fn fault_status(status: StatusCode) -> Option<StatusCode> {
    let is_refusal = status.is_client_error()
        && ![StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::REQUEST_TIMEOUT]
            .contains(&status);
    Some(status).filter(|_| !is_refusal)
}
