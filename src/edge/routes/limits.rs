//! Middleware that limits the number and the duration of concurrent HTTP requests.
//!
//! tower's concurrency limit does not fit, because it is fixed and counts a request until its
//! response. The API's limit leaves out pulls, and requests that wait for their body.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use axum::error_handling::HandleErrorLayer;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{BoxError, Router};
use tower::ServiceBuilder;

use crate::edge::listener::watch_body;
use crate::telemetry::{Counters, LabelValue as _, LogThrottle, RequestAbort};

/// Adds a concurrency limit and a timeout to `router`. A request that exceeds either gets 503. `label`
/// identifies this limit in metrics and logs. If `label` is `RequestAbort::Api`, a request does not count
/// against `requests_max` while it waits for its body.
///
/// Body sizes are limited by the handlers, which can report the error in their API's own format.
pub fn with_limits(
    router: Router,
    requests_max: impl Fn() -> usize + Send + Sync + 'static,
    timeout: Duration,
    label: RequestAbort,
    counters: &Arc<Counters>,
) -> Router {
    let limiter = Limiter {
        requests_max: Box::new(requests_max),
        label,
        in_flight: Arc::default(),
        counters: Arc::clone(counters),
        overload_throttle: LogThrottle::new(
            "rejecting HTTP requests at a concurrency limit",
            label.as_str(),
        ),
        timeout_throttle: LogThrottle::new("HTTP requests are timing out", label.as_str()),
    };
    let limiter = Arc::new(limiter);
    let concurrency_limit = from_fn_with_state(Arc::clone(&limiter), limit_concurrency);
    // Routes can't fail, so every error is the timeout's.
    let on_timeout = move |_: BoxError| ready(limiter.reject_timed_out());
    let layers = ServiceBuilder::new()
        .layer(concurrency_limit)
        .layer(HandleErrorLayer::new(on_timeout))
        .timeout(timeout);
    router.layer(layers)
}

/// The limits and the state of one group of routes.
struct Limiter {
    /// Returns the current concurrency limit.
    requests_max: Box<dyn Fn() -> usize + Send + Sync>,
    /// Identifies the group of routes in metrics and logs.
    label: RequestAbort,
    /// The number of requests that count against `requests_max`.
    in_flight: Arc<AtomicIsize>,
    counters: Arc<Counters>,
    /// Limits the warnings about requests above `requests_max`.
    overload_throttle: LogThrottle,
    /// Limits the warnings about requests that time out.
    timeout_throttle: LogThrottle,
}

async fn limit_concurrency(
    State(limiter): State<Arc<Limiter>>,
    mut request: Request,
    next: Next,
) -> Result<Response, StatusCode> {
    let in_flight = Arc::clone(&limiter.in_flight);
    let (_in_flight_guard, previous) = CounterGuard::add(Arc::clone(&in_flight), 1);
    if usize::try_from(previous).is_ok_and(|previous| previous >= (limiter.requests_max)()) {
        return Err(limiter.reject_overloaded());
    }
    // Don't count an API request while it waits for its body, so that slow uploads can't use up
    // `requests_max`. Two other things restrict such uploads: the API checks the access token before it reads
    // a body, and at `http_connections_max` the listener closes connections that wait for their client.
    if matches!(limiter.label, RequestAbort::Api) {
        request = request.map(|body| watch_body(body, move || CounterGuard::add(in_flight, -1).0));
    }
    Ok(next.run(request).await)
}

impl Limiter {
    fn reject_overloaded(&self) -> StatusCode {
        self.counters.http_requests_aborted.inc(self.label);
        let reason = self.label.as_str();
        tracing::debug!(reason, status = 503, "HTTP request rejected");
        if self.overload_throttle.should_log(Instant::now()) {
            tracing::warn!(reason, "rejecting HTTP requests: too many are in progress");
        }
        StatusCode::SERVICE_UNAVAILABLE
    }

    fn reject_timed_out(&self) -> StatusCode {
        self.counters
            .http_requests_aborted
            .inc(RequestAbort::TimedOut);
        let limit = self.label.as_str();
        tracing::debug!(limit, status = 503, "HTTP request timed out");
        if self.timeout_throttle.should_log(Instant::now()) {
            tracing::warn!(
                limit,
                "HTTP requests are timing out: their bodies or their handlers are too slow"
            );
        }
        StatusCode::SERVICE_UNAVAILABLE
    }
}

/// A change of a counter that is undone when this is dropped.
struct CounterGuard(Arc<AtomicIsize>, isize);

impl CounterGuard {
    /// Adds `amount` to `counter`. Returns the guard and the previous value.
    fn add(counter: Arc<AtomicIsize>, amount: isize) -> (Self, isize) {
        let previous = counter.fetch_add(amount, Ordering::Relaxed);
        (Self(counter, amount), previous)
    }
}

impl Drop for CounterGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}
