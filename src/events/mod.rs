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

mod answer;
mod attempts;
mod connect;
mod cookies;
mod decoding;
mod exchange;
mod handler;
mod measuring;
mod memory;
mod request;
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
    self, Accepted, ConnectRefused, Connected, Connecting, EventError, EventHandlers, Handled, UserEvent,
};
use crate::http::ClientError;
use crate::telemetry::{Counters, Episodes, EventFailure};
use attempts::may_change;
use cookies::Jars;
use handler::Handler;
use memory::EventMemory;
use request::{Event, Kind, Sender};
use routes::Routes;

/// An error in setting up the configured event handlers. Messages never contain secrets.
#[derive(Debug, thiserror::Error)]
pub enum EventsError {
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
pub struct Events(Arc<Shared>);

struct Shared {
    sender: Arc<Sender>,
    routes: RwLock<Arc<Routes>>,
    /// Held while the routes are replaced.
    replacing: Mutex<()>,
    changes: watch::Sender<u64>,
    jars: Jars,
    counters: Arc<Counters>,
    /// Per-hub log throttles for events that match no handler.
    untaken: Episodes<HubName>,
}

/// The reason that a user event matches no handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Untaken {
    NoHandlers,
    NoPattern,
}

impl fmt::Display for Untaken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoHandlers => "the configuration has no event handler for a hub of this name",
            Self::NoPattern => "the user_event_pattern of no event handler of the hub takes it",
        })
    }
}

impl Events {
    /// Sets up the configured handlers. None is contacted before its first event.
    ///
    /// # Errors
    /// Fails if a handler's settings can't be used.
    pub fn new(
        config: &Config,
        access_keys: AccessKeys,
        counters: Arc<Counters>,
    ) -> Result<Self, EventsError> {
        let origin = HeaderValue::try_from(config.public_host()).map_err(|_| EventsError::BadOrigin)?;
        let memory = EventMemory::new(config.message_memory_bytes_max);
        let sender = Arc::new(Sender { origin, access_keys, counters: Arc::clone(&counters), memory });
        let routes = Routes::build(config, &sender, &Routes::default())?;
        Ok(Self(Arc::new(Shared {
            sender,
            routes: RwLock::new(Arc::new(routes)),
            replacing: Mutex::new(()),
            changes: watch::Sender::new(0),
            jars: Jars::default(),
            counters,
            untaken: Episodes::new("events that no event handler takes"),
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
    pub fn replace(&self, config: &Config) -> Result<bool, EventsError> {
        self.replace_and(config, || ())
    }

    /// Like `replace`, and calls `also` while the handlers are locked, so that both changes become visible
    /// together.
    ///
    /// # Errors
    /// Fails like `replace`, without calling `also`.
    pub fn replace_and(&self, config: &Config, also: impl FnOnce()) -> Result<bool, EventsError> {
        let _one_at_a_time = self.0.replacing.lock();
        let before = self.0.routes();
        let routes = Routes::build(config, &self.0.sender, &before)?;
        let mut in_force = self.0.routes.write();
        also();
        if routes.is_same(&before) {
            return Ok(false);
        }
        *in_force = Arc::new(routes);
        drop(in_force);
        self.0.changes.send_modify(|number| *number += 1);
        Ok(true)
    }
}

impl EventHandlers for Events {
    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    fn takes_connect(&self, hub: &HubName) -> bool {
        self.0.routes().system_event(hub, SystemEvent::Connect).is_some()
    }

    fn takes_disconnected(&self, hub: &HubName) -> bool {
        self.0.routes().system_event(hub, SystemEvent::Disconnected).is_some()
    }

    fn connect(&self, connecting: Connecting) -> BoxFuture<'static, Result<Accepted, ConnectRefused>> {
        let Some(handler) = self.0.system_event(&connecting.hub, SystemEvent::Connect) else {
            let Connecting { user_id, roles, groups, .. } = connecting;
            return ready(Ok(Accepted { user_id, roles, groups, subprotocol: None, state: None })).boxed();
        };
        let Some(place) = handler.place(SystemEvent::Connect.name(), connecting.bytes()) else {
            return ready(Err(ConnectRefused::Busy)).boxed();
        };
        let shared = Arc::clone(&self.0);
        async move {
            let _place = place;
            shared.connect(&handler, connecting).await
        }
        .boxed()
    }

    fn connected(&self, hub: &HubName, connected: Connected) {
        let Some(handler) = self.0.system_event(hub, SystemEvent::Connected) else { return };
        let Some(place) = handler.place_to_tell_connected(connected.subject.bytes()) else { return };
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        tokio::spawn(async move {
            let _place = place;
            let Connected { subject, id, time } = &connected;
            let body = (request::JSON, Bytes::from_static(b"{}"));
            let kind = Kind::System(SystemEvent::Connected);
            let event = Event::of_session(kind, &hub, subject, (*id, *time), body);
            handler.tell_connected(&event, &shared.jars).await;
        });
    }

    fn user_event(&self, hub: &HubName, event: UserEvent) -> BoxFuture<'static, Result<Handled, EventError>> {
        let Some(handler) = self.0.routes().user_event(hub, event.event.as_str()).map(Arc::clone) else {
            self.0.report_untaken(hub, event.event.as_str());
            return ready(Err(EventError::NoHandler)).boxed();
        };
        let bytes = event.subject.bytes() + event.payload.bytes.len() + event.metadata.bytes();
        let Some(place) = handler.place(event.event.as_str(), bytes) else {
            return ready(Err(EventError::Busy)).boxed();
        };
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        async move {
            let _place = place;
            shared.user_event(&handler, &hub, event).await
        }
        .boxed()
    }

    fn disconnected(&self, hub: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool> {
        let (shared, hub) = (Arc::clone(&self.0), hub.clone());
        async move {
            let is_told = shared.tell_disconnected(&hub, &disconnected).await;
            if is_told {
                shared.jars.forget(&(hub, disconnected.subject.identity.connection_id));
            }
            is_told
        }
        .boxed()
    }
}

impl Shared {
    fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.read())
    }

    fn system_event(&self, hub: &HubName, event: SystemEvent) -> Option<Arc<Handler>> {
        self.routes().system_event(hub, event).map(Arc::clone)
    }

    async fn connect(&self, handler: &Handler, connecting: Connecting) -> Result<Accepted, ConnectRefused> {
        let report = |cause, failure: &dyn fmt::Display| {
            handler.report(SystemEvent::Connect.name(), cause, failure);
            ConnectRefused::Failed
        };
        let event = Event {
            kind: Kind::System(SystemEvent::Connect),
            hub: &connecting.hub,
            connection_id: &connecting.connection_id,
            user_id: connecting.user_id.as_ref(),
            subprotocol: None,
            state: None,
            id: EventId::CONNECT,
            time: engine::wall_clock(),
            content_type: request::JSON,
            metadata: None,
            body: connect::body(&connecting).map_err(|error| report(EventFailure::Unsendable, &error))?,
        };
        let answer = handler.ask(&event, &self.jars).await;
        let answer = answer.map_err(|failure| report(failure.cause(), &failure))?;
        let status = answer.status;
        if status.is_success() {
            let accepted = connect::accepted(connecting, &answer);
            return accepted.map_err(|bad| report(EventFailure::BadAnswer, &bad));
        }
        let failed = report_status(status).map(|failure| report(EventFailure::Status, &failure));
        if may_change(status) {
            return Err(ConnectRefused::FailedWith(status.as_u16()));
        }
        if status.is_client_error() {
            return Err(ConnectRefused::ByHandler(status.as_u16()));
        }
        Err(failed.unwrap_or(ConnectRefused::Failed))
    }

    /// Counts and logs a user event that matches no handler, which is a configuration or client error.
    fn report_untaken(&self, hub: &HubName, event: &str) {
        self.counters.events_failed.count(EventFailure::NoHandler);
        let reason = if self.routes().has_handlers(hub) { Untaken::NoPattern } else { Untaken::NoHandlers };
        if self.untaken.is_news(hub, Instant::now()) {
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
    ) -> Result<Handled, EventError> {
        let UserEvent { subject, id, time, event: name, payload, metadata } = &event;
        let failed = |cause, failure: &dyn fmt::Display| {
            handler.report(name.as_str(), cause, failure);
            EventError::Failed
        };
        let body = (request::content_type(payload.kind), payload.bytes.clone());
        let mut event = Event::of_session(Kind::User(name), hub, subject, (*id, *time), body);
        event.metadata = Some(metadata);
        let answer = handler.ask(&event, &self.jars).await;
        let answer = answer.map_err(|failure| failed(failure.cause(), &failure))?;
        if !answer.status.is_success() {
            return Err(failed(EventFailure::Status, &answer.status));
        }
        answer::handled(answer).map_err(|bad| failed(EventFailure::BadAnswer, &bad))
    }

    /// Sends a `disconnected` notification to the current handler, if any. Returns false if it must be
    /// retried.
    async fn tell_disconnected(&self, hub: &HubName, disconnected: &Disconnected) -> bool {
        let Some(handler) = self.system_event(hub, SystemEvent::Disconnected) else { return true };
        let Disconnected { subject, time, reason, .. } = disconnected;
        let body = serde_json::json!({ "reason": reason }).to_string();
        let body = (request::JSON, Bytes::from(body));
        let kind = Kind::System(SystemEvent::Disconnected);
        let event = Event::of_session(kind, hub, subject, (disconnected.id(), *time), body);
        handler.tell_disconnected(&event, &self.jars).await
    }
}

/// Returns the status of a `connect` response if it indicates a fault rather than a deliberate refusal: the
/// handler failed, or there is none at its URL.
fn report_status(status: StatusCode) -> Option<StatusCode> {
    let is_decision = status.is_client_error()
        && ![StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::REQUEST_TIMEOUT]
            .contains(&status);
    Some(status).filter(|_| !is_decision)
}
