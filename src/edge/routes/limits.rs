//! Middleware that limits the number and the duration of concurrent HTTP requests.

use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::error_handling::HandleErrorLayer;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{BoxError, Router};
use tokio::sync::Semaphore;
use tower::ServiceBuilder;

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
    lag_description: impl Fn() -> Option<String> + Clone + Send + Sync + 'static,
) -> Router {
    let limiter = Limiter {
        permits: Semaphore::new(requests_max),
        label,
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
    let on_timeout = move |_: BoxError| ready(limiter.reject_timed_out(lag_description()));
    let layers = ServiceBuilder::new()
        .layer(concurrency_limit)
        .layer(HandleErrorLayer::new(on_timeout))
        .timeout(timeout);
    router.layer(layers)
}

/// The limits and the state of one group of routes.
struct Limiter {
    /// One for each request that may be in progress.
    permits: Semaphore,
    /// Identifies the group of routes in metrics and logs.
    label: RequestAbort,
    counters: Arc<Counters>,
    /// Limits the warnings about requests above `requests_max`.
    overload_throttle: LogThrottle,
    /// Limits the warnings about requests that time out.
    timeout_throttle: LogThrottle,
}

async fn limit_concurrency(
    State(limiter): State<Arc<Limiter>>,
    request: Request,
    next: Next,
) -> Result<Response, StatusCode> {
    let Ok(_permit) = limiter.permits.try_acquire() else {
        return Err(limiter.reject_overloaded());
    };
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

    fn reject_timed_out(&self, lag_description: Option<String>) -> Response {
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
