//! Webhook validation: checks that a handler accepts events from this gateway before any are sent. It follows
//! CloudEvents' "HTTP 1.1 Web Hooks for Event Delivery", without that specification's optional rate
//! negotiation and callbacks.
//!
//! Events trigger validation; there is no timer. The first event starts it, and events that arrive meanwhile
//! wait for the same result.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::session::Account;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::exchange::{self, ExchangeError, HttpResponse};
use super::request::{AWPS_VERSION, REQUEST_ORIGIN, SenderContext, VERSION};
use super::retry::{retry_patiently, send_with_retries};
use crate::http::HttpClient;

/// Age of a successful validation at which the next event starts a new one in the background. Events are
/// still admitted meanwhile.
const VALIDATION_TTL: Duration = Duration::from_secs(60);
/// Maximum backoff after a failed validation, in seconds.
const BACKOFF_SECONDS_MAX: u64 = 60;
/// Timeout for one validation request, including its retries.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The log message for a failed validation.
pub(super) const VALIDATION_FAILED: &str = "an event handler failed webhook validation";

const ALLOWED_ORIGIN: HeaderName = HeaderName::from_static("webhook-allowed-origin");

/// The reason a validation failed. Each message starts with the name that Azure Web PubSub uses for that
/// cause.
#[derive(Debug, thiserror::Error)]
enum ValidationError {
    /// The response does not list this gateway in `WebHook-Allowed-Origin`. The value is the response's status.
    #[error(
        "AbuseProtectionResponseMissingAllowedOrigin: the response ({0}) has no WebHook-Allowed-Origin that names this gateway"
    )]
    MissingAllowedOrigin(StatusCode),
    /// The response status is not 2xx.
    #[error("AbuseProtectionResponseInvalidStatusCode: {0}")]
    InvalidStatusCode(StatusCode),
    /// The request failed or timed out.
    #[error("AbuseProtectionResponseFailed: {0}")]
    Failed(#[from] ExchangeError),
}

impl ValidationError {
    fn verdict(&self) -> Verdict {
        match self {
            Self::Failed(ExchangeError::TimedOut(_)) => Verdict::Unanswered,
            Self::InvalidStatusCode(StatusCode::NOT_FOUND) => Verdict::NoRoute,
            _ => Verdict::Refused,
        }
    }
}

/// The validation request for one handler.
pub(super) struct ValidationRequest {
    pub client: HttpClient,
    pub uri: Uri,
    /// The delay before each retry of the request.
    pub retry_delays: Vec<Duration>,
    /// Provides this gateway's origin (its public hosts), and the memory budget for the response.
    pub context: Arc<SenderContext>,
    /// The account that pays for the response.
    pub account: Account,
}

impl ValidationRequest {
    /// Creates a validator that sends this request and logs the outcome. `handler` is the handler's URL with
    /// its secrets masked.
    pub(super) fn into_validator(self, hub: HubName, handler: String) -> Validator {
        let log_subject = format!("hub {hub}, handler {handler}");
        let shared = Arc::new((self, hub, handler, log_subject));
        Validator::new(move || {
            let shared = Arc::clone(&shared);
            async move {
                let (request, hub, handler, log_subject) = &*shared;
                let throttles = &request.context.validation_throttles;
                let started_at = Instant::now();
                let outcome = request.validate().await;
                let verdict = match &outcome {
                    Ok((_, origin)) => Verdict::Allowed(origin.clone()),
                    Err(error) => error.verdict(),
                };
                // Azure Functions refuses an unknown origin with a bare 400, so each failure names it.
                let origin = request.origin();
                let outcome =
                    outcome.map_err(|error| format!("{error} (WebHook-Request-Origin: {origin})"));
                let elapsed_ms = started_at.elapsed().as_millis() as u64;
                match &outcome {
                    Ok((status, _)) => {
                        let status = status.as_u16();
                        tracing::debug!(%hub, %handler, status, elapsed_ms, "event handler validated")
                    }
                    Err(refusal) if throttles.should_log(log_subject, std::time::Instant::now()) => {
                        tracing::warn!(%hub, %handler, %refusal, elapsed_ms, "{VALIDATION_FAILED}");
                    }
                    Err(refusal) => {
                        tracing::debug!(%hub, %handler, %refusal, elapsed_ms, "{VALIDATION_FAILED}")
                    }
                }
                verdict
            }
            .boxed()
        })
    }

    /// Validates the handler with `OPTIONS`, falling back to `GET` on a 404. Returns the successful status, and the
    /// origin for the handler's events.
    async fn validate(&self) -> Result<(StatusCode, HeaderValue), ValidationError> {
        let mut response = self.send(Method::OPTIONS).await?;
        if response.status == StatusCode::NOT_FOUND {
            response = self.send(Method::GET).await?;
        }
        if !response.status.is_success() {
            return Err(ValidationError::InvalidStatusCode(response.status));
        }
        let Some(origin) = allowed_origin(&response.headers, self.origin()) else {
            return Err(ValidationError::MissingAllowedOrigin(response.status));
        };
        Ok((response.status, origin))
    }

    /// Returns the validation request's `WebHook-Request-Origin`.
    fn origin(&self) -> &str {
        self.context.origin.to_str().unwrap_or_default()
    }

    async fn send(&self, method: Method) -> Result<HttpResponse, ExchangeError> {
        let send = || {
            let mut request = Request::new(Bytes::new());
            *request.method_mut() = method.clone();
            *request.uri_mut() = self.uri.clone();
            request
                .headers_mut()
                .insert(REQUEST_ORIGIN, self.context.origin.clone());
            request.headers_mut().insert(AWPS_VERSION, VERSION);
            exchange::send(
                &self.client,
                request,
                self.context.memory.response_reservation(self.account),
            )
        };
        let attempts = send_with_retries(&self.retry_delays, retry_patiently, None, send);
        let outcome = tokio::time::timeout(VALIDATION_TIMEOUT, attempts).await;
        outcome.unwrap_or(Err(ExchangeError::TimedOut(VALIDATION_TIMEOUT)))
    }
}

/// Returns the `WebHook-Request-Origin` for a handler's events, or `None` if its `WebHook-Allowed-Origin` allows none of
/// the comma-separated `hosts`.
///
/// That is the first entry that names one of the hosts, exactly as the handler wrote it, because some handlers look for
/// each event's origin in their list. If only `*` allows them, it is all of `hosts`.
fn allowed_origin(headers: &HeaderMap, hosts: &str) -> Option<HeaderValue> {
    let mut entries = Vec::new();
    for line in headers.get_all(ALLOWED_ORIGIN) {
        // Proxies may join header lines, and an origin never contains a comma.
        let line = line.to_str().unwrap_or_default();
        entries.extend(line.split(',').map(str::trim));
    }
    for entry in &entries {
        if hosts.split(',').any(|host| names_host(entry, host)) {
            return HeaderValue::from_str(entry).ok();
        }
    }
    if entries.contains(&"*") {
        return HeaderValue::from_str(hosts).ok();
    }
    None
}

/// Returns true if `entry` is `host`, with or without a port.
fn names_host(entry: &str, host: &str) -> bool {
    let Some((name, port)) = entry.split_at_checked(host.len()) else {
        return false;
    };
    name.eq_ignore_ascii_case(host)
        && (port.is_empty() || port.strip_prefix(':').is_some_and(is_port))
}

fn is_port(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// One validation.
type Validation = BoxFuture<'static, Verdict>;

/// The result of one validation request.
enum Verdict {
    /// The handler allows events with this origin.
    Allowed(HeaderValue),
    /// The handler allows no events, or the request has failed for another reason than those below.
    Refused,
    /// The response has the status 404.
    NoRoute,
    /// The request has timed out. An earlier permission stays valid, because the request may only have waited behind
    /// the events of a busy handler.
    Unanswered,
}

/// Caches a handler's validation result, and admits events only while the handler allows them.
pub(super) struct Validator {
    validate: Box<dyn Fn() -> Validation + Send + Sync>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last_outcome: Option<Outcome>,
    /// Receives the result of the validation in flight, if any. It is `None` until the validation ends.
    in_flight: Option<watch::Receiver<Option<Outcome>>>,
    /// The current backoff, in seconds. It is 1 after the first failure, and doubles with each further one up
    /// to `BACKOFF_SECONDS_MAX`. A success resets it.
    backoff_seconds: u64,
}

/// The result of the last validation. After a failure, no new validation starts before `until`.
#[derive(Clone)]
enum Outcome {
    Allowed { since: Instant, origin: HeaderValue },
    Refused { until: Instant, is_no_route: bool },
}

impl Outcome {
    fn into_origin(self) -> Result<HeaderValue, ExchangeError> {
        match self {
            Self::Allowed { origin, .. } => Ok(origin),
            Self::Refused { is_no_route, .. } if is_no_route => Err(ExchangeError::NoRoute),
            Self::Refused { .. } => Err(ExchangeError::NotAllowed),
        }
    }
}

impl Validator {
    /// Creates a validator that calls `validate` to validate the handler.
    fn new(validate: impl Fn() -> Validation + Send + Sync + 'static) -> Self {
        Self {
            validate: Box::new(validate),
            state: Arc::default(),
        }
    }

    /// Returns the `WebHook-Request-Origin` for an event, or an error if the handler may get no event. That depends on
    /// the last completed validation. One that times out after a success counts as another success.
    ///
    /// * It succeeded: returns its origin at once. If that was at least `VALIDATION_TTL` ago, also starts a new
    ///   validation in the background, unless one is in flight.
    /// * It failed, and the backoff has not ended: fails at once.
    /// * It failed and the backoff has ended, or there has been none: waits for the result of the validation
    ///   in flight, starting one if necessary.
    pub(super) async fn allowed_origin(&self) -> Result<HeaderValue, ExchangeError> {
        let mut result_rx = {
            let mut state = self.state.lock();
            let now = Instant::now();
            match state.last_outcome.clone() {
                Some(Outcome::Allowed { since, origin }) => {
                    if now.duration_since(since) >= VALIDATION_TTL {
                        self.join_or_start(&mut state);
                    }
                    return Ok(origin);
                }
                Some(refused @ Outcome::Refused { until, .. }) if now < until => {
                    return refused.into_origin();
                }
                Some(Outcome::Refused { .. }) | None => self.join_or_start(&mut state),
            }
        };
        // The sender is dropped without a result only if its task panics or the runtime shuts down.
        let result = result_rx.wait_for(Option::is_some).await.ok();
        let outcome = result.and_then(|outcome| outcome.clone());
        outcome.ok_or(ExchangeError::NotAllowed)?.into_origin()
    }

    /// Fails unless the handler passes a new validation. No other event waits for it, or learns of its result.
    pub(super) async fn validate_afresh(&self) -> Result<(), ExchangeError> {
        match (self.validate)().await {
            Verdict::Allowed(_) => Ok(()),
            Verdict::NoRoute => Err(ExchangeError::NoRoute),
            Verdict::Refused | Verdict::Unanswered => Err(ExchangeError::NotAllowed),
        }
    }

    /// Returns a receiver for the result of the validation in flight, and starts one if there is none. The
    /// validation runs to completion even if all waiters are dropped.
    fn join_or_start(&self, state: &mut State) -> watch::Receiver<Option<Outcome>> {
        if let Some(result_rx) = &state.in_flight {
            return result_rx.clone();
        }
        let (result_tx, result_rx) = watch::channel(None);
        state.in_flight = Some(result_rx.clone());
        let validation = (self.validate)();
        let state = Arc::clone(&self.state);
        tokio::spawn(async move {
            let verdict = validation.await;
            let mut state = state.lock();
            state.record_outcome(verdict);
            result_tx.send_replace(state.last_outcome.clone());
        });
        result_rx
    }
}

impl State {
    fn record_outcome(&mut self, verdict: Verdict) {
        let now = Instant::now();
        self.in_flight = None;
        let is_no_route = matches!(verdict, Verdict::NoRoute);
        let origin = match (verdict, self.last_outcome.take()) {
            (Verdict::Allowed(origin), _)
            | (Verdict::Unanswered, Some(Outcome::Allowed { origin, .. })) => Some(origin),
            _ => None,
        };
        if let Some(origin) = origin {
            self.backoff_seconds = 0;
            self.last_outcome = Some(Outcome::Allowed { since: now, origin });
        } else {
            self.backoff_seconds = (self.backoff_seconds * 2).clamp(1, BACKOFF_SECONDS_MAX);
            let until = now + Duration::from_secs(self.backoff_seconds);
            self.last_outcome = Some(Outcome::Refused { until, is_no_route });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    /// A validator whose handler responds after one second.
    struct Fixture {
        validator: Validator,
        validations: Arc<AtomicUsize>,
        is_allowed: Arc<AtomicBool>,
    }

    impl Fixture {
        fn new(is_allowed: bool) -> Self {
            let validations = Arc::<AtomicUsize>::default();
            let is_allowed = Arc::new(AtomicBool::new(is_allowed));
            let counter = Arc::clone(&validations);
            let decision = Arc::clone(&is_allowed);
            let validator = Validator::new(move || {
                counter.fetch_add(1, Ordering::SeqCst);
                let decision = Arc::clone(&decision);
                async move {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    let origin = HeaderValue::from_static("gateway.example.net");
                    if decision.load(Ordering::SeqCst) {
                        Verdict::Allowed(origin)
                    } else {
                        Verdict::Refused
                    }
                }
                .boxed()
            });
            Self {
                validator,
                validations,
                is_allowed,
            }
        }

        fn validations(&self) -> usize {
            self.validations.load(Ordering::SeqCst)
        }

        /// Returns the validator's decision for one event and the time it took, in milliseconds.
        async fn event(&self) -> (bool, u128) {
            let start = Instant::now();
            (
                self.validator.allowed_origin().await.is_ok(),
                start.elapsed().as_millis(),
            )
        }
    }

    async fn sleep_ms(milliseconds: u64) {
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_first_events_share_one_validation() {
        let fixture = Fixture::new(true);
        let outcomes = join_all((0..100).map(|_| fixture.event())).await;
        assert!(outcomes.iter().all(|outcome| *outcome == (true, 1000)));
        assert_eq!(fixture.validations(), 1);
        assert_eq!(fixture.event().await, (true, 0));
        assert_eq!(fixture.validations(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn validation_continues_after_its_waiter_is_cancelled() {
        let fixture = Fixture::new(true);
        let waiting = tokio::time::timeout(Duration::from_millis(10), fixture.event());
        assert!(waiting.await.is_err());
        sleep_ms(1000).await;
        assert_eq!(
            (fixture.event().await, fixture.validations()),
            ((true, 0), 1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn revalidation_after_a_minute_does_not_block_events() {
        let fixture = Fixture::new(true);
        fixture.event().await;
        sleep_ms(59_999).await;
        assert_eq!(
            (fixture.event().await, fixture.validations()),
            ((true, 0), 1)
        );
        sleep_ms(1).await;
        assert_eq!(
            (fixture.event().await, fixture.validations()),
            ((true, 0), 2)
        );
        assert_eq!(
            (fixture.event().await, fixture.validations()),
            ((true, 0), 2)
        );
        sleep_ms(2000).await;
        fixture.is_allowed.store(false, Ordering::SeqCst);
        sleep_ms(60_000).await;
        assert_eq!(
            (fixture.event().await, fixture.validations()),
            ((true, 0), 3)
        );
        sleep_ms(1001).await;
        assert_eq!(fixture.event().await, (false, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_backoff_after_a_refusal_doubles_from_a_second_to_a_minute() {
        let fixture = Fixture::new(false);
        assert_eq!(fixture.event().await, (false, 1000));
        for (index, seconds) in [1_u64, 2, 4, 8, 16, 32, 60, 60].into_iter().enumerate() {
            sleep_ms(seconds * 1000 - 1).await;
            assert_eq!(fixture.event().await, (false, 0), "{seconds}");
            assert_eq!(fixture.validations(), index + 1);
            sleep_ms(1).await;
            // The backoff has ended, so this event revalidates and waits for the result.
            assert_eq!(fixture.event().await, (false, 1000), "{seconds}");
        }
        sleep_ms(60_000).await;
        fixture.is_allowed.store(true, Ordering::SeqCst);
        assert_eq!(fixture.event().await, (true, 1000));
        // The success has reset the backoff.
        fixture.is_allowed.store(false, Ordering::SeqCst);
        sleep_ms(60_000).await;
        assert_eq!(fixture.event().await, (true, 0));
        sleep_ms(1001).await;
        assert_eq!(fixture.event().await, (false, 0));
        sleep_ms(1000).await;
        assert_eq!(fixture.event().await, (false, 1000));
    }

    #[test]
    fn an_origin_matches_by_host_with_an_optional_port_or_by_wildcard() {
        let allowed = |lines: &[&'static str], host: &str| {
            let mut headers = HeaderMap::new();
            lines.iter().for_each(|line| {
                headers.append(ALLOWED_ORIGIN, HeaderValue::from_static(line));
            });
            allowed_origin(&headers, host).is_some()
        };
        for lines in [
            &["*"][..],
            &["Gateway.Example.net"],
            &["gateway.example.net:8080"],
            &["a.net", "gateway.example.net"],
            &["a.net, gateway.example.net"],
            &["a.net,*"],
        ] {
            assert!(allowed(lines, "gateway.example.net"), "{lines:?}");
            assert!(allowed(lines, "b.net,gateway.example.net,c"), "{lines:?}");
        }
        for lines in [
            &[][..],
            &[""],
            &["a.net"],
            &["gateway.example.net.evil.net"],
            &["gateway.example.net:"],
            &["gateway.example.net:80x"],
            &["xgateway.example.net"],
            &["*.example.net"],
            &["https://gateway.example.net"],
        ] {
            assert!(!allowed(lines, "gateway.example.net"), "{lines:?}");
            assert!(!allowed(lines, "b.net,gateway.example.net,c"), "{lines:?}");
        }
        assert!(allowed(&["[::1]:8080"], "[::1]") && allowed(&["[::1]"], "[::1]"));
    }
}
