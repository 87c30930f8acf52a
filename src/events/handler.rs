//! Delivers events to one event handler, with concurrency limits, retries and a timeout.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::header::{AUTHORIZATION, COOKIE};
use axum::http::{HeaderValue, Method, Request, Uri};
use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::Full;
use oncewire_protocol::wire::HubName;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::EventsError;
use super::attempts::{attempts, may_change};
use super::cookies::Jars;
use super::decoding::decoded;
use super::exchange::{self, Answer, ExchangeError};
use super::measuring::Measuring;
use super::memory::EventRoom;
use super::request::{BadHeader, Event, Sender};
use super::validation::{Gate, Question};
use crate::config::{EventHandler, EventUrl, Secret, SystemEvent};
use crate::http::{Clients, HttpClient};
use crate::telemetry::{Episode, EventFailure};
use crate::traces::Parent;

/// The event name in the URL of the validation request, which asks a handler for permission to send events.
const VALIDATE: &str = "validate";
/// The maximum number of `connected` notifications in flight per handler, and likewise of `disconnected`
/// ones. They have their own limits so that they don't delay events that clients wait for.
const TELLING_MAX: usize = 128;
/// The maximum number of pending `connected` notifications. Further ones are dropped.
const CONNECTED_WAITING_MAX: usize = 10_000;

/// The concurrency permit and memory reservation of an event. Both are released on drop.
pub(super) type Place = (OwnedSemaphorePermit, EventRoom);

/// The client for one configured event handler of a hub.
pub(super) struct Handler {
    settings: EventHandler,
    hub: HubName,
    url: EventUrl,
    /// The URL for all events, if it does not depend on the event name.
    fixed: Option<Uri>,
    client: HttpClient,
    sender: Arc<Sender>,
    authorization: Option<HeaderValue>,
    gate: Option<Gate>,
    delays: Vec<Duration>,
    timeout: Duration,
    /// Limits the in-flight events that clients wait for: `connect` and user events.
    waited_for: Arc<Semaphore>,
    connected_places: Arc<Semaphore>,
    connected: Semaphore,
    disconnected: Semaphore,
    failures: Episode,
}

/// The reason that an event got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The handler has not given permission to send events (abuse protection).
    #[error("the event handler does not allow requests of this gateway")]
    NotAllowed,
    /// No valid URL can be built for the event.
    #[error("the event's URL is too long")]
    BadUrl,
    /// The timeout, which covers all attempts, expired.
    #[error("no answer in {} s", .0.as_secs())]
    TimedOut(Duration),
    /// The last attempt failed.
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
}

impl Failure {
    /// Returns the metric label for this failure.
    pub(super) fn cause(&self) -> EventFailure {
        match self {
            Self::NotAllowed => EventFailure::NotAllowed,
            Self::Exchange(ExchangeError::NoRoom(_)) => EventFailure::Busy,
            Self::TimedOut(_) => EventFailure::TimedOut,
            Self::Exchange(ExchangeError::Network(_)) => EventFailure::Network,
            Self::Exchange(
                ExchangeError::TooLarge | ExchangeError::UnknownEncoding | ExchangeError::BadEncoding,
            ) => EventFailure::BadAnswer,
            Self::BadUrl | Self::Exchange(ExchangeError::Unsendable(_)) => EventFailure::Unsendable,
        }
    }

    /// Returns true if a retry can't succeed.
    fn is_final(&self) -> bool {
        match self {
            Self::BadUrl
            | Self::Exchange(
                ExchangeError::TooLarge
                | ExchangeError::Unsendable(_)
                | ExchangeError::UnknownEncoding
                | ExchangeError::BadEncoding,
            ) => true,
            Self::NotAllowed
            | Self::TimedOut(_)
            | Self::Exchange(ExchangeError::Network(_) | ExchangeError::NoRoom(_)) => false,
        }
    }
}

impl Handler {
    /// Creates a handler client without contacting the handler. `key` names its configuration section in
    /// errors.
    pub(super) fn new(
        settings: &EventHandler,
        hub: &HubName,
        key: &str,
        sender: &Arc<Sender>,
        clients: &mut Clients,
    ) -> Result<Self, EventsError> {
        let bad_url = || EventsError::BadUrl { key: key.to_owned() };
        let url = settings.url_template.of_hub(hub.as_str()).map_err(|_| bad_url())?;
        let uri = |event: &str| Uri::try_from(url.of_event(event)).map_err(|_| bad_url());
        let validation = uri(VALIDATE)?;
        let client = clients
            .client(url.is_https(), settings.tls_ca.as_deref())
            .map_err(|source| EventsError::Client { key: key.to_owned(), source })?;
        let delays: Vec<_> = settings.retry_after_seconds.iter().copied().map(Duration::from_secs).collect();
        let gate = settings.abuse_protection.then(|| {
            let question = Question { client: client.clone(), uri: validation, delays: delays.clone() };
            gate(question, Arc::clone(sender), hub.clone(), settings.url_template.to_string())
        });
        let telling_max = TELLING_MAX.min(settings.requests_max);
        Ok(Self {
            settings: settings.clone(),
            hub: hub.clone(),
            fixed: url.is_fixed().then(|| uri(VALIDATE)).transpose()?,
            url,
            client,
            sender: Arc::clone(sender),
            authorization: settings.bearer_token.as_ref().and_then(authorization),
            gate,
            delays,
            timeout: Duration::from_secs(settings.timeout_seconds),
            waited_for: Arc::new(Semaphore::new(settings.requests_max)),
            connected_places: Arc::new(Semaphore::new(CONNECTED_WAITING_MAX)),
            connected: Semaphore::new(telling_max),
            disconnected: Semaphore::new(telling_max),
            failures: Episode::new(
                "an event handler fails",
                format!("hub {hub}, handler {}", settings.url_template),
            ),
        })
    }

    /// Returns true if the handler was created with these settings.
    pub(super) fn has_settings(&self, settings: &EventHandler) -> bool {
        self.settings == *settings
    }

    /// Returns true if the handler accepts user events with this name.
    pub(super) fn takes_user_event(&self, name: &str) -> bool {
        self.settings.user_event_pattern.as_ref().is_some_and(|pattern| pattern.takes(name))
    }

    /// Returns true if the handler accepts this system event.
    pub(super) fn takes_system_event(&self, event: SystemEvent) -> bool {
        self.settings.system_events.contains(&event)
    }

    /// Reserves capacity for an event of size `bytes` that a client waits for. Reports a failure and returns
    /// `None` if there is no capacity.
    pub(super) fn place(&self, event: &str, bytes: usize) -> Option<Place> {
        self.place_among(&self.waited_for, event, bytes, "requests_max events are under way")
    }

    /// Reserves capacity for a `connected` notification. Reports a failure and returns `None` if there is
    /// none.
    pub(super) fn place_to_tell_connected(&self, bytes: usize) -> Option<Place> {
        let event = SystemEvent::Connected.name();
        self.place_among(&self.connected_places, event, bytes, "too many sessions begin")
    }

    fn place_among(&self, places: &Arc<Semaphore>, event: &str, bytes: usize, full: &str) -> Option<Place> {
        let Ok(place) = Arc::clone(places).try_acquire_owned() else {
            self.report(
                event,
                EventFailure::Busy,
                &format_args!("{full}: it is not asked or told of others"),
            );
            return None;
        };
        let Some(room) = self.sender.memory.room(bytes) else {
            let failure = "events take up all the memory that they may: it is not asked or told of others";
            self.report(event, EventFailure::Busy, &failure);
            return None;
        };
        Some((place, room))
    }

    /// Sends an event to the handler, with the configured retries.
    pub(super) async fn ask(&self, event: &Event<'_>, jars: &Jars) -> Result<Answer, Failure> {
        self.exchange(event, jars, &self.delays).await
    }

    /// Sends a `connected` notification, after waiting for a concurrency permit.
    pub(super) async fn tell_connected(&self, event: &Event<'_>, jars: &Jars) {
        // The semaphore is never closed.
        let _turn = self.connected.acquire().await;
        match self.ask(event, jars).await {
            Ok(answer) if answer.status.is_success() => {}
            Ok(answer) => self.report(event.kind.name(), EventFailure::Status, &answer.status),
            Err(failure) => self.report(event.kind.name(), failure.cause(), &failure),
        }
    }

    /// Makes one attempt to send a `disconnected` notification, after waiting for a concurrency permit.
    /// Returns false if it must be retried.
    pub(super) async fn tell_disconnected(&self, event: &Event<'_>, jars: &Jars) -> bool {
        let _turn = self.disconnected.acquire().await;
        match self.exchange(event, jars, &[]).await {
            Ok(answer) if answer.status.is_success() => true,
            Ok(answer) => {
                self.report(event.kind.name(), EventFailure::Status, &answer.status);
                !may_change(answer.status)
            }
            Err(failure) => {
                self.report(event.kind.name(), failure.cause(), &failure);
                failure.is_final()
            }
        }
    }

    /// Counts and logs a failed event. Warnings are throttled, and the rest are logged at debug level.
    pub(super) fn report(&self, event: &str, cause: EventFailure, failure: &dyn fmt::Display) {
        self.sender.counters.events_failed.count(cause);
        let (hub, handler) = (&self.hub, &self.settings.url_template);
        if self.failures.is_news(Instant::now()) {
            tracing::warn!(%hub, %handler, event, %failure, "an event handler fails");
        } else {
            tracing::debug!(%hub, %handler, event, %failure, "an event handler fails");
        }
    }

    /// Waits for the handler's permission, sends the event, and retries after each of `delays` while the
    /// failure is retryable. One timeout covers all of this.
    async fn exchange(&self, event: &Event<'_>, jars: &Jars, delays: &[Duration]) -> Result<Answer, Failure> {
        let uri = match &self.fixed {
            Some(uri) => uri.clone(),
            None => Uri::try_from(self.url.of_event(event.kind.name())).map_err(|_| Failure::BadUrl)?,
        };
        let owner = (event.hub.clone(), event.connection_id.clone());
        let measuring = Measuring::begin(event);
        let send = || {
            let request = self.request(event, uri.clone(), jars.header(&owner, &uri), measuring.as_parent());
            async {
                let begun = Instant::now();
                let outcome = exchange::send(&self.client, request?, self.sender.memory.answer()).await;
                self.tell_call(event.kind.name(), begun, &outcome);
                outcome
            }
        };
        let whole = async {
            if let Some(gate) = &self.gate
                && !gate.is_open().await
            {
                return Err(Failure::NotAllowed);
            }
            Ok(decoded(attempts(delays, send).await?).await?)
        };
        let outcome =
            tokio::time::timeout(self.timeout, whole).await.unwrap_or(Err(Failure::TimedOut(self.timeout)));
        let status = outcome.as_ref().map(|answer| answer.status).map_err(Failure::cause);
        measuring.end(&self.sender.counters.measures, status);
        let answer = outcome?;
        if answer.status.is_success() {
            jars.keep(&owner, &uri, &answer.headers);
        }
        Ok(answer)
    }

    fn tell_call(&self, event: &str, begun: Instant, outcome: &Result<Answer, ExchangeError>) {
        let (hub, handler) = (&self.hub, &self.settings.url_template);
        let elapsed_ms = begun.elapsed().as_millis() as u64;
        match outcome {
            Ok(answer) => {
                let status = answer.status.as_u16();
                tracing::debug!(%hub, %handler, event, status, elapsed_ms, "event handler called");
            }
            Err(error) => {
                tracing::debug!(%hub, %handler, event, %error, elapsed_ms, "event handler called");
            }
        }
    }

    fn request(
        &self,
        event: &Event<'_>,
        uri: Uri,
        cookie: Option<HeaderValue>,
        span: Option<Parent>,
    ) -> Result<Request<Full<Bytes>>, BadHeader> {
        let mut headers = event.headers(&self.sender)?;
        if let Some(authorization) = &self.authorization {
            headers.insert(AUTHORIZATION, authorization.clone());
        }
        if let Some(cookie) = cookie {
            headers.insert(COOKIE, cookie);
        }
        if let Some(span) = span {
            span.write(&mut headers);
        }
        let mut request = Request::new(Full::new(event.body.clone()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Builds the `Authorization` header. The token has already been checked for invalid header characters.
fn authorization(bearer_token: &Secret) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", bearer_token.expose())).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Creates the abuse protection check, which sends the validation request and logs refusals.
fn gate(question: Question, sender: Arc<Sender>, hub: HubName, handler: String) -> Gate {
    let of = format!("hub {hub}, handler {handler}");
    let refusals = Episode::new("an event handler gives no leave to send it events", of);
    let asked = Arc::new((question, sender, hub, handler, refusals));
    Gate::new(move || {
        let asked = Arc::clone(&asked);
        async move {
            let (question, sender, hub, handler, refusals) = &*asked;
            let begun = Instant::now();
            let outcome = question.ask(sender).await;
            let elapsed_ms = begun.elapsed().as_millis() as u64;
            match &outcome {
                Ok(status) => {
                    let status = status.as_u16();
                    tracing::debug!(%hub, %handler, status, elapsed_ms, "event handler validated");
                }
                Err(refusal) if refusals.is_news(Instant::now()) => {
                    tracing::warn!(
                        %hub, %handler, %refusal, elapsed_ms, "an event handler gives no leave to send it events"
                    );
                }
                Err(refusal) => {
                    tracing::debug!(
                        %hub, %handler, %refusal, elapsed_ms, "an event handler gives no leave to send it events"
                    );
                }
            }
            outcome.is_ok()
        }
        .boxed()
    })
}
