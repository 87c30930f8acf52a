//! Builds the router of the public listeners: the client endpoint, the other HTTP routes, and CORS.

mod deadline;
mod fallback;
mod limits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler as _;
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Method, StatusCode, Uri, request};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response, map_response_with_state};
use axum::response::{IntoResponse, Response};
use tokio::sync::Semaphore;
use tower::{Layer as _, ServiceBuilder, ServiceExt as _};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};
use url::Url;

use super::shared::Shared;
use super::{origin, upgrade};
use crate::config::ActiveConfig;
use crate::telemetry::RequestAbort;
pub(super) use limits::with_limits;

/// The maximum number of concurrent demo requests, which need no token.
const DEMO_REQUESTS_MAX: usize = 64;
/// The timeout of a demo request, including reading its body, unless `request_timeout_seconds` is shorter.
const DEMO_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a browser may cache a CORS preflight response.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// The HTTP routes served next to the client endpoint. The routers share no concurrency limit, so
/// overloading one does not block the others.
#[derive(Default)]
pub struct HttpRoutes {
    /// Liveness and health checks, which have no concurrency limit.
    pub probes: Router,
    /// The health check at `/`, which has no concurrency limit either. Empty if the demo's page is there.
    pub root_probe: Router,
    /// The routes for applications and monitoring systems.
    pub api: Router,
    /// The demo page and its endpoints.
    pub demo: Router,
    /// Returns true while the health check among the `probes` fails. `None` if there is no such check.
    pub is_unhealthy: Option<HealthCheck>,
}

type HealthCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// Builds the router for the client endpoint and `http_routes`. Every route is served both at the root and
/// under the path of each public URL (an entry of the `public_urls` setting), because a proxy may or may
/// not strip that prefix.
pub(super) fn router(shared: &Arc<Shared>, http_routes: HttpRoutes) -> Router {
    let config = &shared.edge.config;
    let HttpRoutes {
        probes,
        root_probe,
        api,
        demo,
        is_unhealthy,
    } = http_routes;
    let timeout = config.request_timeout();
    let counters = shared.edge.engine.counters();
    // The REST API limits its requests itself, once it knows which hub pays for them.
    let api_requests_max = Semaphore::MAX_PERMITS;
    let engine = shared.edge.engine.clone();
    let lag = move || engine.lag_description();
    let api = with_limits(
        api,
        api_requests_max,
        timeout,
        RequestAbort::Api,
        counters,
        lag.clone(),
    );
    let demo_timeout = DEMO_TIMEOUT.min(timeout);
    let demo = with_limits(
        demo,
        DEMO_REQUESTS_MAX,
        demo_timeout,
        RequestAbort::Demo,
        counters,
        lag,
    );
    // This middleware refuses clients of unsupported protocols, such as MQTT. Besides unknown paths, the routes
    // at `/` need it too, because that is where some MQTT clients connect by default.
    let refuse_unsupported = from_fn_with_state(Arc::clone(shared), upgrade::refuse_unsupported);
    let demo = demo.layer(refuse_unsupported.clone());
    let root_probe = root_probe
        .layer(from_fn(fallback::not_found_for_websockets))
        .layer(refuse_unsupported.clone());
    let cors = from_fn_with_state(shared.edge.engine.current_config().clone(), apply_cors);
    let http_router = probes.merge(root_probe).merge(api).merge(demo).layer(cors);
    let routes = with_prefixes(
        upgrade::router(shared).merge(http_router),
        &config.public_urls,
    );
    routes
        .fallback(fallback::not_found.layer(refuse_unsupported))
        .layer(map_response(fallback::add_error_body))
        .layer(map_response_with_state(is_unhealthy, close_if_unhealthy))
}

/// Closes the connection of a 503 while the health check fails. A load balancer for TCP sends only new connections to
/// another gateway, so a client that reuses its connection would retry on this one for ever.
async fn close_if_unhealthy(
    State(is_unhealthy): State<Option<HealthCheck>>,
    mut response: Response,
) -> Response {
    let is_unavailable = response.status() == StatusCode::SERVICE_UNAVAILABLE;
    if is_unavailable && is_unhealthy.is_some_and(|is_unhealthy| is_unhealthy()) {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    response
}

/// CORS middleware that lets pages from `allowed_origins` call the HTTP routes. Does nothing if that setting
/// is empty. Credentials such as cookies are not allowed: pages don't need them, because they send their
/// token in an explicit header.
async fn apply_cors(
    State(active_config): State<ActiveConfig>,
    request: Request,
    next: Next,
) -> Response {
    let config = active_config.get();
    if config.allowed_origins.is_empty() {
        return next.run(request).await;
    }
    let is_allowed = move |origin: &HeaderValue, _: &request::Parts| {
        origin
            .to_str()
            .is_ok_and(|origin| origin::is_listed(origin, &config))
    };
    let methods = [
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::DELETE,
    ];
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_allowed))
        .allow_methods(methods)
        .allow_headers(AllowHeaders::mirror_request())
        .max_age(PREFLIGHT_MAX_AGE);
    cors.layer(next).oneshot(request).await.into_response()
}

/// Serves `routes` at the root and under the path of each public URL.
fn with_prefixes(routes: Router, public_urls: &[Url]) -> Router {
    let prefixes: BTreeSet<_> = public_urls
        .iter()
        .map(|url| url.path().trim_end_matches('/'))
        .collect();
    let mut router = routes.clone();
    for prefix in prefixes {
        if prefix.is_empty() {
            continue;
        }
        // By default, axum panics on a path segment that starts with `:` or `*`, its syntax for parameters up
        // to version 0.7. Turn that check off, because a public URL may have such a segment.
        router = router.without_v07_checks().nest(prefix, routes.clone());
        // `nest` serves the root route at `/prefix` but not at `/prefix/`, so add the latter.
        let at_root = ServiceBuilder::new().map_request(|mut request: Request| {
            *request.uri_mut() = Uri::from_static("/");
            request
        });
        router = router.route_service(&format!("{prefix}/"), at_root.service(routes.clone()));
    }
    router
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Request;
    use axum::routing::get;
    use tower::ServiceExt;

    use super::*;
    use crate::telemetry::Counters;

    async fn status(router: &Router, path: &str) -> StatusCode {
        let request = Request::builder().uri(path).body(Body::empty()).unwrap();
        router.clone().oneshot(request).await.unwrap().status()
    }

    fn urls(list: &[&str]) -> Vec<Url> {
        list.iter().map(|url| url.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn routes_are_served_at_the_root_and_under_each_public_urls_path() {
        let routes = Router::new()
            .route("/client/", get(async || ""))
            .route("/a/{b}", get(async || ""));
        let public = urls(&[
            "https://h",
            "https://h/wps/",
            "http://g/wps",
            "https://h/x/y",
            "https://h/*z/:w/{v}",
        ]);
        let router = with_prefixes(routes, &public);
        for path in [
            "/client/",
            "/wps/client/",
            "/wps/a/1",
            "/x/y/a/1",
            "/*z/:w/%7Bv%7D/a/1",
        ] {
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
            1,
            Duration::from_secs(30),
            RequestAbort::Api,
            &counters,
            || None,
        );
        assert_eq!(
            status(&router, "/slow").await,
            StatusCode::SERVICE_UNAVAILABLE
        );
        assert!(
            counters
                .http_requests_aborted
                .iter()
                .any(|count| count == ("timed_out", 1))
        );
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
        let router = with_limits(
            router,
            DEMO_REQUESTS_MAX,
            DEMO_TIMEOUT,
            RequestAbort::Demo,
            &counters,
            || None,
        );
        let running: Vec<_> = (0..DEMO_REQUESTS_MAX)
            .map(|_| {
                let router = router.clone();
                tokio::spawn(async move { status(&router, "/slow").await })
            })
            .collect();
        for _ in 0..DEMO_REQUESTS_MAX {
            starts.recv().await.unwrap();
        }
        assert_eq!(
            status(&router, "/slow").await,
            StatusCode::SERVICE_UNAVAILABLE
        );
        assert!(
            running.iter().all(|request| !request.is_finished()),
            "shed at once, not timed out"
        );
        assert!(
            counters
                .http_requests_aborted
                .iter()
                .any(|count| count == ("demo_requests_max", 1))
        );
    }
}
