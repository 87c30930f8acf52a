//! Middleware that limits the number and the duration of concurrent HTTP requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use tokio::sync::Semaphore;

use super::deadline;
use crate::telemetry::{Counters, LabelValue as _, LogThrottle, RequestAbort};

/// Adds a concurrency limit and a timeout to `router`. A request that exceeds either gets 503. `label`
/// identifies this limit in metrics and logs. `lag_description` explains a timeout while the gateway is behind.
///
/// Body sizes are limited by the handlers, which can report the error in their API's own format.
pub fn with_limits(
    router: Router,
    requests_max: usize,
    timeout: Duration,
    label: RequestAbort,
    counters: &Arc<Counters>,
    lag_description: impl Fn() -> Option<String> + Send + Sync + 'static,
) -> Router {
    let limiter = Limiter {
        permits: Semaphore::new(requests_max),
        timeout,
        lag_description: Box::new(lag_description),
        label,
        counters: Arc::clone(counters),
        overload_throttle: LogThrottle::new(
            "rejecting HTTP requests at a concurrency limit",
            label.as_str(),
        ),
        timeout_throttle: LogThrottle::new("HTTP requests are timing out", label.as_str()),
    };
    router.layer(from_fn_with_state(Arc::new(limiter), apply_limits))
}

/// The limits and the state of one group of routes.
struct Limiter {
    /// One for each request that may be in progress.
    permits: Semaphore,
    timeout: Duration,
    lag_description: Box<dyn Fn() -> Option<String> + Send + Sync>,
    /// Identifies the group of routes in metrics and logs.
    label: RequestAbort,
    counters: Arc<Counters>,
    /// Limits the warnings about requests above `requests_max`.
    overload_throttle: LogThrottle,
    /// Limits the warnings about requests that time out.
    timeout_throttle: LogThrottle,
}

async fn apply_limits(
    State(limiter): State<Arc<Limiter>>,
    request: Request,
    next: Next,
) -> Response {
    let Ok(_permit) = limiter.permits.try_acquire() else {
        return limiter.reject_overloaded().into_response();
    };
    let response = deadline::run(limiter.timeout, request, |request| next.run(request)).await;
    response.unwrap_or_else(|| limiter.reject_timed_out())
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

    fn reject_timed_out(&self) -> Response {
        let lag_description = (self.lag_description)();
        self.counters
            .http_requests_aborted
            .inc(RequestAbort::TimedOut);
        let limit = self.label.as_str();
        tracing::debug!(limit, status = 503, "HTTP request timed out");
        if self.timeout_throttle.should_log(Instant::now()) {
            let cause = lag_description.as_deref();
            let cause = cause.unwrap_or("their bodies or their handlers are too slow");
            tracing::warn!(limit, "HTTP requests are timing out: {cause}");
        }
        match lag_description {
            Some(text) => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
            None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        }
    }
}
