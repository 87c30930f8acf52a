//! HTTP routing, CORS, and the concurrency and time limits of requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri, request};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use tower::{Layer as _, ServiceBuilder, ServiceExt as _};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};
use url::Url;

use super::{Shared, fallback, upgrade, watched_body};
use crate::config::ActiveConfig;
use crate::telemetry::{Counters, LabelValue as _, LogThrottle, RequestAbort};

/// The maximum number of concurrent API requests, not counting those that wait for their bodies. Further
/// requests are answered with 503.
const API_REQUESTS_MAX: usize = 1024;
/// The maximum number of concurrent demo requests, which need no token.
const DEMO_REQUESTS_MAX: usize = 64;
/// The timeout of a demo request, including reading its body.
const DEMO_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a browser may cache a CORS preflight response.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// The HTTP routes served next to the client endpoint. The groups are limited separately, so overloading one
/// does not block the others.
#[derive(Default)]
pub struct HttpRoutes {
    /// Liveness and health checks, which have no concurrency limit.
    pub probes: Router,
    /// The routes for applications and monitoring systems.
    pub api: Router,
    /// The demo page and its endpoints.
    pub demo: Router,
}

/// Builds the router for the client endpoint and `operations`. Every route is served both at the root and
/// under the path of each public URL, because a proxy may or may not strip that prefix.
pub(super) fn router(shared: &Arc<Shared>, http_routes: HttpRoutes) -> Router {
    let config = &shared.edge.config;
    let endpoint = Router::new()
        .route("/client/hubs/{hub}", any(upgrade::handle_hub_in_path))
        .route("/client/hubs/{hub}/", any(upgrade::handle_hub_in_path))
        .route("/client/hubs/", any(upgrade::handle_missing_hub))
        .route("/client/hubs", any(upgrade::handle_missing_hub))
        .route("/client/", any(upgrade::handle_hub_in_query))
        .route("/client", any(upgrade::handle_hub_in_query))
        .with_state(Arc::clone(shared));
    let HttpRoutes { probes, api, demo } = http_routes;
    let timeout = Duration::from_secs(config.request_timeout_seconds);
    let counters = || Arc::clone(shared.edge.engine.counters());
    let api = with_limits(api, API_REQUESTS_MAX, timeout, RequestAbort::Api, counters());
    let demo_timeout = DEMO_TIMEOUT.min(timeout);
    let demo = with_limits(demo, DEMO_REQUESTS_MAX, demo_timeout, RequestAbort::Demo, counters());
    let http_router = probes.merge(api).merge(demo);
    let http_router =
        http_router.layer(from_fn_with_state(shared.edge.engine.current_config().clone(), cors_middleware));
    let routes = with_prefixes(endpoint.merge(http_router), &config.public_urls);
    routes.fallback(fallback::not_found).layer(map_response(fallback::add_error_body))
}

/// Adds a concurrency limit and a timeout to `operations`. Requests above the limit are counted as
/// `limit_reason`.
///
/// Body sizes are limited by the handlers, which can report the error in their API's own format.
pub(super) fn with_limits(
    router: Router,
    requests_max: usize,
    timeout: Duration,
    limit_reason: RequestAbort,
    counters: Arc<Counters>,
) -> Router {
    let rejector = Arc::new(Rejector {
        counters,
        limit_reason,
        overload_throttle: LogThrottle::new(
            "HTTP requests are refused: too many at once",
            limit_reason.as_str(),
        ),
        timeout_throttle: LogThrottle::new(
            "HTTP requests are given up: they took too long",
            limit_reason.as_str(),
        ),
    });
    let in_flight = Arc::new(AtomicIsize::new(0));
    let middleware = move |mut request: Request, next: Next| {
        let (rejector, in_flight) = (Arc::clone(&rejector), Arc::clone(&in_flight));
        async move {
            let (_in_flight_guard, previous) = CounterGuard::add(Arc::clone(&in_flight), 1);
            if usize::try_from(previous).is_ok_and(|previous| previous >= requests_max) {
                return rejector.reject_overloaded();
            }
            // The API reads a body only after it has checked the token. Until the body is there, the request
            // is limited like any silent connection, and can be displaced.
            if matches!(limit_reason, RequestAbort::Api) {
                request =
                    request.map(|body| watched_body::watch(body, move || CounterGuard::add(in_flight, -1).0));
            }
            let response = tokio::time::timeout(timeout, next.run(request)).await;
            response.unwrap_or_else(|_| rejector.reject_timed_out())
        }
    };
    router.layer(from_fn(middleware))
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

/// CORS middleware for `allowed_origins`. Credentials such as cookies are not allowed, because pages send
/// their token in an explicit header.
async fn cors_middleware(
    State(current_config): State<ActiveConfig>,
    request: Request,
    next: Next,
) -> Response {
    let config = current_config.get();
    if config.allowed_origins.is_empty() {
        return next.run(request).await;
    }
    let is_allowed = move |origin: &HeaderValue, _: &request::Parts| {
        origin
            .to_str()
            .is_ok_and(|origin| config.allowed_origins.iter().any(|allowed| allowed.matches(origin)))
    };
    let methods = [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::DELETE];
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_allowed))
        .allow_methods(methods)
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_MAX_AGE);
    cors.layer(next).oneshot(request).await.into_response()
}

/// Logs, counts and answers requests that exceed the concurrency limit or the timeout.
struct Rejector {
    counters: Arc<Counters>,
    limit_reason: RequestAbort,
    overload_throttle: LogThrottle,
    timeout_throttle: LogThrottle,
}

impl Rejector {
    fn reject_overloaded(&self) -> Response {
        self.counters.http_requests_aborted.inc(self.limit_reason);
        let reason = self.limit_reason.as_str();
        tracing::debug!(reason, status = 503, "HTTP request refused");
        if self.overload_throttle.should_log(Instant::now()) {
            tracing::warn!(reason, "HTTP requests are refused: as many as there may be are worked on");
        }
        StatusCode::SERVICE_UNAVAILABLE.into_response()
    }

    fn reject_timed_out(&self) -> Response {
        self.counters.http_requests_aborted.inc(RequestAbort::TimedOut);
        let of = self.limit_reason.as_str();
        tracing::debug!(of, status = 503, "HTTP request given up");
        if self.timeout_throttle.should_log(Instant::now()) {
            tracing::warn!(
                of,
                "HTTP requests are given up: their bodies or the work on them took longer than they may"
            );
        }
        StatusCode::SERVICE_UNAVAILABLE.into_response()
    }
}

fn with_prefixes(routes: Router, public_urls: &[Url]) -> Router {
    let prefixes: BTreeSet<_> = public_urls.iter().map(|url| url.path().trim_end_matches('/')).collect();
    prefixes.into_iter().filter(|prefix| !prefix.is_empty()).fold(routes.clone(), |router, prefix| {
        // Allow segments that start with `:` or `*`, which were special in axum 0.7.
        let router = router.without_v07_checks().nest(prefix, routes.clone());
        // `nest` serves the nested root only at the prefix without a trailing slash, so add the form with
        // one.
        let at_root = ServiceBuilder::new().map_request(|mut request: Request| {
            *request.uri_mut() = Uri::from_static("/");
            request
        });
        router.route_service(&format!("{prefix}/"), at_root.service(routes.clone()))
    })
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Request;
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;

    async fn status(router: &Router, path: &str) -> StatusCode {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        router.clone().oneshot(request).await.unwrap().status()
    }

    fn urls(list: &[&str]) -> Vec<Url> {
        list.iter().map(|url| url.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn routes_are_served_at_the_root_and_under_each_public_urls_path() {
        let routes = Router::new().route("/client/", get(async || "")).route("/a/{b}", get(async || ""));
        let public =
            urls(&["https://h", "https://h/wps/", "http://g/wps", "https://h/x/y", "https://h/*z/:w/{v}"]);
        let router = with_prefixes(routes, &public);
        for path in ["/client/", "/wps/client/", "/wps/a/1", "/x/y/a/1", "/*z/:w/%7Bv%7D/a/1"] {
            assert_eq!(status(&router, path).await, StatusCode::OK, "{path}");
        }
        for path in ["/wps", "/x/client/", "/y/client/", "/wps/wps/client/"] {
            assert_eq!(status(&router, path).await, StatusCode::NOT_FOUND, "{path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_times_out_with_503() {
        let counters = Arc::<Counters>::default();
        let routes = Router::new().route("/slow", get(async || std::future::pending::<()>().await));
        let router = with_limits(
            routes,
            API_REQUESTS_MAX,
            Duration::from_secs(30),
            RequestAbort::Api,
            Arc::clone(&counters),
        );
        assert_eq!(status(&router, "/slow").await, StatusCode::SERVICE_UNAVAILABLE);
        assert!(counters.http_requests_aborted.iter().any(|count| count == ("timed_out", 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_above_the_concurrency_limit_is_rejected() {
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        let slow = async move || {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let counters = Arc::<Counters>::default();
        let router = Router::new().route("/slow", get(slow));
        let router =
            with_limits(router, DEMO_REQUESTS_MAX, DEMO_TIMEOUT, RequestAbort::Demo, Arc::clone(&counters));
        let running: Vec<_> = (0..DEMO_REQUESTS_MAX)
            .map(|_| {
                let router = router.clone();
                tokio::spawn(async move { status(&router, "/slow").await })
            })
            .collect();
        for _ in 0..DEMO_REQUESTS_MAX {
            starts.recv().await.unwrap();
        }
        assert_eq!(status(&router, "/slow").await, StatusCode::SERVICE_UNAVAILABLE);
        assert!(running.iter().all(|request| !request.is_finished()), "shed at once, not timed out");
        assert!(counters.http_requests_aborted.iter().any(|count| count == ("demo_requests_max", 1)));
    }
}
