//! Delivers events to one event handler, with concurrency limits, retries and a timeout. The notifications
//! are `connected`, `disconnected`, `joined` or `left`.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::header::{AUTHORIZATION, COOKIE};
use axum::http::{HeaderValue, Method, Request, Uri};
use oncewire_core::session::{Account, Charge, HubId, Pool};
use oncewire_protocol::wire::HubName;

use super::compression::decompress;
use super::exchange::{self, ExchangeError, HttpResponse};
use super::metrics::CallMetrics;
use super::request::{Event, EventKind, REQUEST_ORIGIN, SenderContext};
use super::retry::{RetryRule, WaitingClient, retry_patiently, retry_promptly, send_with_retries};
use super::validation::{ValidationRequest, Validator};
use crate::config::{EventHandler, EventUrl, Secret, SystemEvent};
use crate::engine::{EventError, wall_clock};
use crate::http::HttpClient;
use crate::telemetry::EventFailure;
use crate::traces::SpanIds;

/// The event name in the URL of the validation request, which asks a handler for permission to send events.
const VALIDATION_EVENT: &str = "validate";
/// The capacity of one handler's pool of `connected` notifications in flight. Notifications have their own
/// limits so that they don't delay events that clients wait for.
const CONNECTED_IN_FLIGHT_MAX: usize = 128;
/// The capacity of one handler's pool of `connected` notifications that are waiting or in flight.
const CONNECTED_PENDING_MAX: usize = 10_000;
/// The age after which a 404 to the validation ends a notification, in milliseconds. A younger one may have met a
/// deployment.
const NO_ROUTE_AGE_MAX_MS: u64 = 60 * 60 * 1000;

/// The log message for a failed event.
pub(super) const CALL_FAILED: &str = "an event handler call failed";

/// An event's place at its handler, its memory and, unless it is a notification, its connection. All are
/// released on drop.
pub(super) type EventPermit = (Charge, Charge, Option<Charge>);

/// The client for one configured event handler of a hub.
pub(super) struct Handler {
    pub settings: Arc<EventHandler>,
    hub: HubName,
    /// Names the hub and the masked URL, as the key of the log throttles.
    log_subject: String,
    /// `None` if the hub's name makes the URL invalid. Every event then fails.
    urls: Option<HandlerUrls>,
    client: HttpClient,
    context: Arc<SenderContext>,
    authorization: Option<HeaderValue>,
    /// Asks the handler for permission to send events. `None` if its `abuse_protection` setting is off.
    validator: Option<Validator>,
    /// The pause before each retry of an event. There are as many retries as entries.
    retry_delays: Vec<Duration>,
    /// The timeout for delivering one event, which covers all its attempts.
    pub(super) timeout: Duration,
    /// Counts the in-flight events that clients wait for: `connect` and user events.
    requests: Arc<Pool>,
    /// Counts the `connected` notifications that are waiting or in flight.
    pending_connected: Arc<Pool>,
    /// Counts the `connected` notifications in flight.
    connected_in_flight: Arc<Pool>,
}

/// The outcome of sending a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notified {
    /// It has succeeded, or never can.
    Done,
    /// The response has a status that asks for no retry.
    Refused,
    /// A later attempt may succeed, after at least this pause.
    RetryAfter(Duration),
}

impl Notified {
    /// Returns the outcome of a notification that has got no response.
    fn after(event: &Event<'_>, failure: &ExchangeError) -> Self {
        let is_old = wall_clock() > event.time.plus_ms(NO_ROUTE_AGE_MAX_MS);
        let is_given_up = is_old && matches!(failure, ExchangeError::NoRoute);
        if failure.is_permanent() || is_given_up {
            return Self::Done;
        }
        Self::RetryAfter(Duration::ZERO)
    }
}

/// A handler's URLs for one hub.
pub(super) struct HandlerUrls {
    events: EventUrl,
    validation: Uri,
}

impl HandlerUrls {
    /// Fills the hub's name into the handler's template. Returns `None` if the result is not a valid URL.
    pub(super) fn new(settings: &EventHandler, hub: &str) -> Option<Self> {
        let events = settings.url_template.for_hub(hub).ok()?;
        let validation = Uri::try_from(events.for_event(VALIDATION_EVENT)).ok()?;
        Some(Self { events, validation })
    }

    /// Returns true if the scheme is `https`.
    pub(super) fn is_https(&self) -> bool {
        self.events.is_https()
    }

    /// Returns the URL for an event, or `None` if the event's name makes it too long.
    fn for_event(&self, event: &str) -> Option<Uri> {
        if self.events.is_fixed() {
            return Some(self.validation.clone());
        }
        self.events.for_event(event).try_into().ok()
    }
}

impl Handler {
    /// Creates a hub's client for a configured handler, without contacting the handler.
    pub(super) fn new(
        settings: &Arc<EventHandler>,
        client: &HttpClient,
        hub: &HubName,
        context: &Arc<SenderContext>,
    ) -> Self {
        let urls = HandlerUrls::new(settings, hub.as_str());
        let retry_delays = settings.retry_delays().to_vec();
        let masked_url = settings.url_template.to_string();
        let log_subject = format!("hub {hub}, handler {masked_url}");
        let mut validator = None;
        if settings.abuse_protection
            && let Some(urls) = &urls
        {
            let validation = ValidationRequest {
                client: client.clone(),
                uri: urls.validation.clone(),
                retry_delays: retry_delays.clone(),
                context: Arc::clone(context),
                account: Account::application(HubId::of(hub)),
            };
            validator = Some(validation.into_validator(hub.clone(), masked_url));
        }
        Self {
            settings: Arc::clone(settings),
            hub: hub.clone(),
            log_subject,
            urls,
            client: client.clone(),
            context: Arc::clone(context),
            authorization: settings
                .bearer_token
                .as_ref()
                .and_then(authorization_header),
            validator,
            retry_delays,
            timeout: Duration::from_secs(settings.timeout_seconds),
            requests: Pool::new(context.requests_max),
            pending_connected: Pool::new(CONNECTED_PENDING_MAX),
            connected_in_flight: Pool::new(CONNECTED_IN_FLIGHT_MAX),
        }
    }

    /// Charges `account` a place and `bytes` of memory for an event that a client waits for, or for a
    /// `connected` notification. The former also takes a connection. Reports a failure and returns `None` if
    /// any of these is refused.
    ///
    /// The other notifications reserve nothing, so that a flood of events can't block them by using up the
    /// memory budget. Their memory is still bounded, because the hub limits how many are pending.
    pub(super) fn try_reserve(
        &self,
        kind: EventKind<'_>,
        account: Account,
        bytes: usize,
    ) -> Option<EventPermit> {
        let permit = self.charge(kind, account, bytes).inspect_err(|reason| {
            self.report_failure(
                kind.name(),
                EventFailure::Busy,
                &format_args!("{reason}: the event is not sent"),
            );
        });
        permit.ok()
    }

    /// Like `try_reserve`, but returns the reason for a refusal.
    fn charge(
        &self,
        kind: EventKind<'_>,
        account: Account,
        bytes: usize,
    ) -> Result<EventPermit, &'static str> {
        let memory = self.context.memory.try_reserve_event(account, bytes);
        let memory = memory.ok_or("the memory budget for events is exhausted")?;
        if matches!(kind, EventKind::System(SystemEvent::Connected)) {
            let place = self.pending_connected.try_charge(account, 1);
            let place = place.ok_or("too many connected events are pending")?;
            return Ok((place, memory, None));
        }
        let place = self.requests.try_charge(account, 1);
        let place = place.ok_or("twice http_connections_max events are in flight")?;
        let connection = self.context.connections.try_reserve(account);
        let connection = connection
            .ok_or("sockets_max or the open file limit (ulimit -n) allows no more calls")?;
        Ok((place, memory, Some(connection)))
    }

    /// Sends an event that a client waits for, with the configured retries, until the `client` has left. A
    /// response with an error status is returned as `Ok`.
    ///
    /// If there is no usable response, logs and counts the failure. The error is `UnusableResponse` if the
    /// handler responded with 2xx but the body can't be used, and otherwise `Failed`.
    pub(super) async fn send(
        &self,
        event: &Event<'_>,
        client: Option<&mut WaitingClient>,
    ) -> Result<HttpResponse, EventError> {
        self.deliver(event, &self.retry_delays, retry_promptly, client)
            .await
            .map_err(|failure| {
                self.report_failure(event.kind.name(), failure.label(), &failure);
                match failure.label() {
                    // Here `Busy` means that the memory budget had no room for the body. `Busy` and
                    // `InvalidResponse` both come from collecting or decompressing the body. That is done only
                    // for a 2xx response, so the handler has processed the event.
                    EventFailure::Busy | EventFailure::InvalidResponse => {
                        EventError::UnusableResponse
                    }
                    _ => EventError::Failed,
                }
            })
    }

    /// Waits for its turn, and sends a `connected` notification with the configured retries.
    pub(super) async fn notify_connected(&self, event: &Event<'_>) {
        let _charge = self.connected_in_flight.acquire(event.account, 1).await;
        let _connection = self.context.connections.reserve(event.account).await;
        self.send_notification(event, &self.retry_delays).await;
    }

    /// Makes one attempt to send a notification. Returns true if it succeeded or failed permanently. If a later attempt
    /// may succeed, returns false, but only once the response's `Retry-After` has passed.
    pub(super) async fn notify(&self, event: &Event<'_>) -> bool {
        let connection = self.context.connections.reserve(event.account).await;
        let mut outcome = self.send_notification(event, &[]).await;
        // During a deployment, it may be a proxy that refuses. Only a validation shows that the handler is there.
        if outcome == Notified::Refused
            && let Some(validator) = &self.validator
        {
            outcome = match validator.validate_afresh().await {
                Ok(()) => self.send_notification(event, &[]).await,
                Err(failure) => Notified::after(event, &failure),
            };
        }
        drop(connection);
        let Notified::RetryAfter(pause) = outcome else {
            return true;
        };
        tokio::time::sleep(pause).await;
        false
    }

    /// Sends a notification, with a retry after each of `retry_delays`. Reports it if it fails.
    async fn send_notification(&self, event: &Event<'_>, retry_delays: &[Duration]) -> Notified {
        match self
            .deliver(event, retry_delays, retry_patiently, None)
            .await
        {
            Ok(response) if response.status.is_success() => Notified::Done,
            Ok(response) => {
                self.report_failure(event.kind.name(), EventFailure::Status, &response.status);
                retry_patiently(&response).map_or(Notified::Refused, Notified::RetryAfter)
            }
            Err(failure) => {
                self.report_failure(event.kind.name(), failure.label(), &failure);
                Notified::after(event, &failure)
            }
        }
    }

    /// Counts and logs a failed event. The failure is logged as a warning, or at debug level while warnings
    /// are throttled. `event` is the event's name, `cause` the metric label, and `failure` the text to log.
    pub(super) fn report_failure(
        &self,
        event: &str,
        cause: EventFailure,
        failure: &dyn fmt::Display,
    ) {
        self.context.counters.events_failed.inc(cause);
        self.log_failure(event, failure);
    }

    /// Like `report_failure`, without counting.
    pub(super) fn log_failure(&self, event: &str, failure: &dyn fmt::Display) {
        let hub = &self.hub;
        let handler = &self.settings.url_template;
        let throttles = &self.context.call_throttles;
        if throttles.should_log(&self.log_subject, Instant::now()) {
            tracing::warn!(%hub, %handler, event, %failure, "{CALL_FAILED}");
        } else {
            tracing::debug!(%hub, %handler, event, %failure, "{CALL_FAILED}");
        }
    }

    /// Waits for the handler's permission if abuse protection is on, and sends the event. After a network
    /// error, or a response that `rule` retries, pauses for the next of `retry_delays` and tries again, until they
    /// are used up. One timeout covers all of this, and decompressing the response.
    ///
    /// Also records the call's metrics and span, and stores the cookies that a 2xx response sets.
    async fn deliver(
        &self,
        event: &Event<'_>,
        retry_delays: &[Duration],
        rule: RetryRule,
        client: Option<&mut WaitingClient>,
    ) -> Result<HttpResponse, ExchangeError> {
        let urls = self.urls.as_ref().ok_or(ExchangeError::BadUrl)?;
        let uri = urls.for_event(event.kind.name());
        let uri = uri.ok_or(ExchangeError::BadUrl)?;
        let session = (event.hub.clone(), event.connection_id.clone());
        let metrics = CallMetrics::start(event);
        let jars = &self.context.jars;
        let delivery = async {
            let origin = match &self.validator {
                Some(validator) => validator.allowed_origin().await?,
                None => self.context.origin.clone(),
            };
            let send = || {
                self.attempt(
                    event,
                    uri.clone(),
                    origin.clone(),
                    jars.header(&session, &uri),
                    metrics.as_parent(),
                )
            };
            decompress(send_with_retries(retry_delays, rule, client, send).await?).await
        };
        let outcome = tokio::time::timeout(self.timeout, delivery).await;
        let outcome = outcome.unwrap_or(Err(ExchangeError::TimedOut(self.timeout)));
        let status = outcome
            .as_ref()
            .map(|response| response.status)
            .map_err(ExchangeError::label);
        metrics.finish(&self.context.counters.metrics, status);
        let response = outcome?;
        if response.status.is_success() {
            jars.store(&session, &uri, &response.headers);
        }
        Ok(response)
    }

    /// Sends one request for an event, and logs the outcome at debug level.
    async fn attempt(
        &self,
        event: &Event<'_>,
        uri: Uri,
        origin: HeaderValue,
        cookie: Option<HeaderValue>,
        span: Option<SpanIds>,
    ) -> Result<HttpResponse, ExchangeError> {
        let mut headers = event.headers(&self.context)?;
        headers.insert(REQUEST_ORIGIN, origin);
        if let Some(authorization) = &self.authorization {
            headers.insert(AUTHORIZATION, authorization.clone());
        }
        if let Some(cookie) = cookie {
            headers.insert(COOKIE, cookie);
        }
        if let Some(span) = span {
            span.write_header(&mut headers);
        }
        let mut request = Request::new(event.body.clone());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        let started_at = Instant::now();
        let outcome = exchange::send(
            &self.client,
            request,
            self.context.memory.response_reservation(event.account),
        )
        .await;
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        let hub = &self.hub;
        let handler = &self.settings.url_template;
        let event = event.kind.name();
        let status = outcome
            .as_ref()
            .ok()
            .map(|response| response.status.as_u16());
        let error = outcome.as_ref().err().map(tracing::field::display);
        tracing::debug!(%hub, %handler, event, status, error, elapsed_ms, "event handler called");
        outcome
    }
}

/// Builds the `Authorization` header. The token has already been checked for invalid header characters.
fn authorization_header(bearer_token: &Secret) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", bearer_token.expose())).ok()?;
    value.set_sensitive(true);
    Some(value)
}
