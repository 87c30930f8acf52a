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

use super::{Shared, absent, awaited_body, upgrade_answer};
use crate::config::Current;
use crate::telemetry::{Counters, Episode, Reason as _, RequestShed};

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
pub struct Operations {
    /// Liveness and health checks, which have no concurrency limit.
    pub probes: Router,
    /// The routes for applications and monitoring systems.
    pub api: Router,
    /// The demo page and its endpoints.
    pub demo: Router,
}

/// Builds the router for the client endpoint and `operations`. Every route is served both at the root and
/// under the path of each public URL, because a proxy may or may not strip that prefix.
pub(super) fn router(shared: &Arc<Shared>, operations: Operations) -> Router {
    let config = &shared.edge.config;
    let endpoint = Router::new()
        .route("/client/hubs/{hub}", any(upgrade_answer::hub_in_path))
        .route("/client/hubs/{hub}/", any(upgrade_answer::hub_in_path))
        .route("/client/hubs/", any(upgrade_answer::hub_left_out))
        .route("/client/hubs", any(upgrade_answer::hub_left_out))
        .route("/client/", any(upgrade_answer::hub_in_query))
        .route("/client", any(upgrade_answer::hub_in_query))
        .with_state(Arc::clone(shared));
    let Operations { probes, api, demo } = operations;
    let timeout = Duration::from_secs(config.request_timeout_seconds);
    let counters = || Arc::clone(shared.edge.engine.counters());
    let api = limited(api, API_REQUESTS_MAX, timeout, RequestShed::Api, counters());
    let demo_timeout = DEMO_TIMEOUT.min(timeout);
    let demo = limited(demo, DEMO_REQUESTS_MAX, demo_timeout, RequestShed::Demo, counters());
    let operations = probes.merge(api).merge(demo);
    let operations = operations.layer(from_fn_with_state(shared.edge.engine.current().clone(), cross_origin));
    let routes = with_prefixes(endpoint.merge(operations), &config.public_urls);
    routes.fallback(absent::nothing_there).layer(map_response(absent::with_text))
}

/// Adds a concurrency limit and a timeout to `operations`. Requests above the limit are counted as
/// `too_many`.
///
/// Body sizes are limited by the handlers, which can report the error in their API's own format.
pub(super) fn limited(
    operations: Router,
    requests_max: usize,
    timeout: Duration,
    too_many: RequestShed,
    counters: Arc<Counters>,
) -> Router {
    let shedding = Arc::new(Shedding {
        counters,
        too_many,
        full: Episode::new("HTTP requests are refused: too many at once", too_many.text()),
        slow: Episode::new("HTTP requests are given up: they took too long", too_many.text()),
    });
    let working = Arc::new(AtomicIsize::new(0));
    let within = move |mut request: Request, next: Next| {
        let (shedding, working) = (Arc::clone(&shedding), Arc::clone(&working));
        async move {
            let (_place, before) = Adjustment::add(Arc::clone(&working), 1);
            if usize::try_from(before).is_ok_and(|before| before >= requests_max) {
                return shedding.full();
            }
            // The API reads a body only after it has checked the token. Until the body is there, the request
            // is limited like any silent connection, and can be displaced.
            if matches!(too_many, RequestShed::Api) {
                request =
                    request.map(|body| awaited_body::watch(body, move || Adjustment::add(working, -1).0));
            }
            let answer = tokio::time::timeout(timeout, next.run(request)).await;
            answer.unwrap_or_else(|_| shedding.timed_out())
        }
    };
    operations.layer(from_fn(within))
}

/// A change of a counter that is undone when this is dropped.
struct Adjustment(Arc<AtomicIsize>, isize);

impl Adjustment {
    /// Adds `amount` to `counter`. Returns the guard and the previous value.
    fn add(counter: Arc<AtomicIsize>, amount: isize) -> (Self, isize) {
        let before = counter.fetch_add(amount, Ordering::Relaxed);
        (Self(counter, amount), before)
    }
}

impl Drop for Adjustment {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// CORS middleware for `allowed_origins`. Credentials such as cookies are not allowed, because pages send
/// their token in an explicit header.
async fn cross_origin(State(current): State<Current>, request: Request, next: Next) -> Response {
    let config = current.get();
    if config.allowed_origins.is_empty() {
        return next.run(request).await;
    }
    let is_allowed = move |origin: &HeaderValue, _: &request::Parts| {
        origin
            .to_str()
            .is_ok_and(|origin| config.allowed_origins.iter().any(|allowed| allowed.includes(origin)))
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
struct Shedding {
    counters: Arc<Counters>,
    too_many: RequestShed,
    full: Episode,
    slow: Episode,
}

impl Shedding {
    fn full(&self) -> Response {
        self.counters.http_requests_shed.count(self.too_many);
        let reason = self.too_many.text();
        tracing::debug!(reason, status = 503, "HTTP request refused");
        if self.full.is_news(Instant::now()) {
            tracing::warn!(reason, "HTTP requests are refused: as many as there may be are worked on");
        }
        StatusCode::SERVICE_UNAVAILABLE.into_response()
    }

    fn timed_out(&self) -> Response {
        self.counters.http_requests_shed.count(RequestShed::TimedOut);
        let of = self.too_many.text();
        tracing::debug!(of, status = 503, "HTTP request given up");
        if self.slow.is_news(Instant::now()) {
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
    async fn each_public_urls_path_is_served_beside_the_root() {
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
    async fn operations_have_a_time_limit() {
        let counters = Arc::<Counters>::default();
        let operations = Router::new().route("/slow", get(async || std::future::pending::<()>().await));
        let router = limited(
            operations,
            API_REQUESTS_MAX,
            Duration::from_secs(30),
            RequestShed::Api,
            Arc::clone(&counters),
        );
        assert_eq!(status(&router, "/slow").await, StatusCode::SERVICE_UNAVAILABLE);
        assert!(counters.http_requests_shed.all().any(|count| count == ("timed_out", 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_too_many_is_shed() {
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        let slow = async move || {
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        };
        let counters = Arc::<Counters>::default();
        let router = Router::new().route("/slow", get(slow));
        let router =
            limited(router, DEMO_REQUESTS_MAX, DEMO_TIMEOUT, RequestShed::Demo, Arc::clone(&counters));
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
        assert!(counters.http_requests_shed.all().any(|count| count == ("demo_requests_max", 1)));
    }
}
