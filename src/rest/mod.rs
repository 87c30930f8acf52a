//! The data-plane REST API, which applications use to send messages, manage groups and permissions, query or
//! close connections, and consume durable subscriptions.
//!
//! Requests, responses and errors follow version 2024-12-01 of the Azure Web PubSub specification. A request
//! is checked in this order, and the first failure is returned:
//!
//! ```text
//! route -> API version and path -> token -> authorization -> repeatability -> parameters -> body -> engine
//! ```
//!
//! The repeatability step checks the headers that let an application retry a request safely (see
//! `dedup.rs`).
//!
//! The admin API shares the errors of this API, and mounts some of its operations (see `operator.rs`).
//!
//! The operations are defined in `route.rs`. `openapi.yaml` describes them for tools and is written by hand;
//! `tests/clients/azure/python/test/test_openapi.py` checks that the two files agree, and `tests/clients/generated` runs
//! clients that are generated from it.

mod audit;
mod backlog;
mod body;
pub mod client;
mod commands;
mod dedup;
mod error;
mod history;
mod list_connections;
mod metrics;
mod operations;
mod operator;
mod paging;
mod producers;
mod query;
mod route;
mod streams;
mod subscription_json;
mod subscriptions;
mod tokens;
mod transaction;

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{self, State};
use axum::http::header::{CONTENT_TYPE, HOST, HeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode, request};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use oncewire_core::session::{Account, Charge, HubId, Pool, Principal};
use oncewire_protocol::wire::{HubName, UserId};
use parking_lot::Mutex;
use url::Url;

use crate::auth::{
    ContinuationTokens, Payer, RestAudience, TokenError, TokenRefusalReporter, bearer_token,
};
use crate::config::{Config, RequestIdWindow, Scheme};
use crate::engine::{self, CommandTarget, Engine};
use crate::identity::{Authenticator, Caller};
use crate::telemetry::{LogThrottle, RequestAbort, RestRefusal};
use crate::traces::SpanIds;
use audit::RequestAudit;
use body::{ChargedBody, MemoryCharge};
use dedup::RepeatabilityHeaders;
pub(crate) use error::RestError;
use error::{ErrorSummary, HUBS_MAX_TARGET};
use metrics::RequestMetrics;
pub(crate) use operator::serve_operator;
use query::Query;
use route::{Call, OperationKind};
pub use subscription_json::{List, MessageDetails, SubscriptionReport};

/// The supported versions of the REST API. Every response under `/api` lists them in the
/// `api-supported-versions` header.
pub const API_SUPPORTED_VERSIONS: &str =
    "2021-10-01, 2022-11-01, 2023-07-01, 2024-01-01, 2024-12-01";

/// Response header that marks a duplicate. It is `true` if the same request has already succeeded, or if its
/// message was already published under the same message id.
///
/// A repeatable request (see `dedup.rs`) is an exception. Its retry gets exactly the original response, so
/// being a retry does not add this header, except for `:replay` and `:purge`.
const DUPLICATE_HEADER: HeaderName = HeaderName::from_static("x-oncewire-duplicate");
/// Response header with the log position at which the request took effect. It is set if the request published
/// a message that the hub keeps, as history or in the retained log, or added one connection to a group with
/// history.
const POSITION_HEADER: HeaderName = HeaderName::from_static("x-oncewire-position");
/// Response header with the number of a group's earlier messages that a rewind delivered to the connection
/// that the request added to the group.
const REWOUND_HEADER: HeaderName = HeaderName::from_static("x-oncewire-rewound");
/// Response header that accompanies `REWOUND_HEADER`. It is `false` if some of the messages that the rewind
/// asked for are missing.
const COMPLETE_HEADER: HeaderName = HeaderName::from_static("x-oncewire-complete");
/// Request header with the application's id for the request.
const CLIENT_REQUEST_ID_HEADER: &str = "x-ms-client-request-id";
/// Request header with the id of a repeatable request (OASIS Repeatable Requests 1.0). See [`dedup`].
const REPEATABILITY_ID_HEADER: &str = "repeatability-request-id";
/// Request header with the time at which a repeatable request was first sent.
const FIRST_SENT_HEADER: &str = "repeatability-first-sent";
/// Response header set to `accepted` or `rejected` for repeatable requests.
const REPEATABILITY_RESULT_HEADER: HeaderName = HeaderName::from_static("repeatability-result");
/// The value of `REPEATABILITY_RESULT_HEADER` for a request that could not be handled as repeatable.
const REJECTED: HeaderValue = HeaderValue::from_static("rejected");

/// The parts of the gateway that the REST API uses.
pub struct RestApi {
    /// The settings.
    pub config: Arc<Config>,
    /// Verifies and signs access tokens.
    pub identity: Authenticator,
    /// Issues and verifies the continuation tokens for listing a group's connections, which say where the
    /// next page starts. The listing of a group's messages, in `history.rs`, has its own.
    pub continuation_tokens: ContinuationTokens,
    /// The engine that executes the operations.
    pub engine: Engine,
}

/// Returns the REST API's router. It matches every path under `/api`, so a route that is added elsewhere
/// under `/api` takes precedence only if it is more specific.
pub fn router(api: Arc<RestApi>) -> Router {
    let token_refusals =
        TokenRefusalReporter::new("the REST API", Arc::clone(api.engine.counters()));
    let connections_max = api.config.http_connections_max;
    let state = Arc::new(RouterState {
        api,
        token_refusals,
        requests: Pool::new(connections_max - connections_max / 4),
        overload_throttle: LogThrottle::new("rejecting REST requests at a concurrency limit", ""),
    });
    let openapi = get(async || {
        (
            [(CONTENT_TYPE, "application/yaml")],
            include_str!("openapi.yaml"),
        )
    });
    Router::new()
        .route("/api/openapi.yaml", openapi)
        .route("/api/{*path}", any(serve))
        .with_state(state)
}

/// A routed, authenticated and authorized request.
struct Request {
    head: request::Parts,
    query: Query,
    /// The `api-version` parameter, if present.
    version: Option<String>,
    /// The operation and its path parameters.
    call: Call,
    caller: Caller,
    /// The repeatability headers, if present.
    repeatability: Option<RepeatabilityHeaders>,
    /// The hub's window of request ids. It is read once, so that a reload can't change it between the check of
    /// `repeatability` and the command.
    id_window: RequestIdWindow,
    /// The request's place in `RouterState::requests`. `None` on the admin listener, which has its own limit.
    charge: Option<Mutex<Charge>>,
}

impl Request {
    /// Sets the number of places that the request takes in `RouterState::requests`.
    fn set_charge(&self, places: usize) {
        if let Some(charge) = &self.charge {
            charge.lock().set(places);
        }
    }
}

/// The router's state.
struct RouterState {
    api: Arc<RestApi>,
    token_refusals: TokenRefusalReporter,
    /// The authorized requests in progress, including pulls. The listener can't close their connections to make
    /// room, so the capacity leaves a quarter of `http_connections_max` to other hubs.
    requests: Arc<Pool>,
    overload_throttle: LogThrottle,
}

/// Handles a request, and records it in the audit log, the metrics and the debug log.
async fn serve(State(state): State<Arc<RouterState>>, request: extract::Request) -> Response {
    let started_at = Instant::now();
    let should_log = tracing::enabled!(tracing::Level::DEBUG);
    let method_and_path =
        should_log.then(|| (request.method().clone(), request.uri().path().to_owned()));
    let mut request_metrics = RequestMetrics::default();
    let mut audit = RequestAudit::default();
    let mut response = state
        .handle(request, &mut audit, &mut request_metrics)
        .await
        .into_response();
    audit.finish(response.status());
    request_metrics.finish(
        &state.api.engine.counters().metrics,
        response.status(),
        started_at.elapsed(),
    );
    let error_summary = response.extensions().get::<ErrorSummary>().copied();
    if let Some(summary) = error_summary {
        state
            .api
            .engine
            .counters()
            .rest_requests_refused
            .inc(metric_label(response.status(), summary.target));
    }
    if let Some((method, path)) = method_and_path {
        let status = response.status().as_u16();
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        let (error, target) = error_summary
            .map(|ErrorSummary { code, target }| (code, target))
            .unzip();
        tracing::debug!(%method, path, status, error, target, elapsed_ms, "REST call");
    }
    let versions = HeaderValue::from_static(API_SUPPORTED_VERSIONS);
    response
        .headers_mut()
        .insert("api-supported-versions", versions);
    response
}

fn metric_label(status: StatusCode, target: &str) -> RestRefusal {
    match status {
        StatusCode::BAD_REQUEST => RestRefusal::BadRequest,
        StatusCode::UNAUTHORIZED => RestRefusal::Unauthorized,
        StatusCode::FORBIDDEN => RestRefusal::Forbidden,
        StatusCode::NOT_FOUND => RestRefusal::NotFound,
        StatusCode::METHOD_NOT_ALLOWED => RestRefusal::MethodNotAllowed,
        StatusCode::CONFLICT => RestRefusal::Conflict,
        StatusCode::GONE => RestRefusal::Gone,
        StatusCode::PRECONDITION_FAILED => RestRefusal::PreconditionFailed,
        StatusCode::PAYLOAD_TOO_LARGE => RestRefusal::TooLarge,
        StatusCode::UNSUPPORTED_MEDIA_TYPE => RestRefusal::UnsupportedMediaType,
        StatusCode::MISDIRECTED_REQUEST => RestRefusal::OtherSet,
        StatusCode::TOO_MANY_REQUESTS => RestRefusal::TooManyRequests,
        StatusCode::NOT_IMPLEMENTED => RestRefusal::NotImplemented,
        StatusCode::SERVICE_UNAVAILABLE if target == HUBS_MAX_TARGET => RestRefusal::HubsMax,
        StatusCode::SERVICE_UNAVAILABLE => RestRefusal::Unavailable,
        _ => RestRefusal::Other,
    }
}

impl RouterState {
    /// Checks a request in the order that the module documentation gives, and runs its operation.
    async fn handle(
        &self,
        request: extract::Request,
        audit: &mut RequestAudit,
        request_metrics: &mut RequestMetrics,
    ) -> Result<Response, RestError> {
        let (head, body) = request.into_parts();
        let route_match = route::find(&head.method, head.uri.path())?;
        request_metrics.kind = Some(route_match.operation.kind);
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        let version = query.api_version()?;
        let call = route_match.into_call()?;
        let parameter_check = call.operation.check_parameters(&query);
        let query = query.retain(call.operation.parameters);
        let caller = self.api.authenticate(&head, &call).await.map_err(|error| {
            self.token_refusals.report(error.as_ref(), &call.hub);
            RestError::from_token_error(error)
        })?;
        audit.start(&caller, &head, call.kind, &query);
        caller.authorize(call.operation.right, call.hub.as_str())?;
        let payer = Account {
            hub: HubId::of(&call.hub),
            principal: principal_of(&caller),
        };
        Payer::charge(&head.extensions, payer);
        let charge = self.admit(&call.hub)?;
        parameter_check?;
        if call.kind == OperationKind::Pull {
            dedup::check_not_repeatable(&head.headers)?;
        }
        let span = request_metrics.start_span(&head, &call);
        let config = self.api.engine.current_config().get();
        let id_window = config.request_id_window(call.hub.as_str());
        let now = engine::wall_clock().unix_seconds();
        let repeatability =
            RepeatabilityHeaders::parse(&head.headers, id_window.seconds.into(), now)?;
        let request = Request {
            head,
            query,
            version,
            call,
            caller,
            repeatability,
            id_window,
            charge: Some(Mutex::new(charge)),
        };
        let operation = operations::run(&self.api, &request, body, audit);
        let result = SpanIds::scope(span, operation).await;
        let call = &request.call;
        let mut response = result
            .map_err(|error| error.with_subscription(&call.hub, call.subscription().ok()))
            .into_response();
        if request.repeatability.is_some() {
            dedup::set_result_header(&mut response);
        }
        Ok(response)
    }

    /// Charges a request to its hub. The caller must be authorized, so that nobody spends another hub's share.
    fn admit(&self, hub: &HubName) -> Result<Charge, RestError> {
        let account = Account::application(HubId::of(hub));
        if let Some(charge) = self.requests.try_charge(account, 1) {
            return Ok(charge);
        }
        let counters = self.api.engine.counters();
        counters.http_requests_aborted.inc(RequestAbort::Api);
        let cause = self.api.engine.lag_description();
        if self.overload_throttle.should_log(Instant::now()) {
            tracing::warn!(%hub, cause, "rejecting HTTP requests: too many are in progress");
        }
        Err(match cause {
            Some(cause) => RestError::overloaded(cause),
            None => RestError::overloaded("Too many requests are in progress."),
        })
    }
}

impl RestApi {
    /// Verifies the bearer token, and returns the caller that it identifies. Returns `Err(None)` if the
    /// request has no token.
    async fn authenticate(
        &self,
        head: &request::Parts,
        call: &Call,
    ) -> Result<Caller, Option<TokenError>> {
        let token = bearer_token(&head.headers).ok_or(None)?;
        let audience = RestAudience {
            public_urls: &self.config.public_urls,
            host: host(&head.headers),
            path: head.uri.path(),
            name_indexes: &call.name_segments,
        };
        let verified = self
            .identity
            .authenticate_caller(token, &audience, engine::wall_clock().unix_seconds())
            .await;
        verified.map_err(|error| {
            tracing::debug!(path = head.uri.path(), %error, "token refused");
            Some(error)
        })
    }

    /// Returns the request's hub. A hub that is stored but not running is started. If the hub does not exist,
    /// it is created if `should_create` returns true, and otherwise the result is `CommandTarget::NoHub`.
    async fn find_hub(
        &self,
        Request { call, caller, .. }: &Request,
        should_create: impl FnOnce() -> bool,
    ) -> Result<CommandTarget, RestError> {
        match self.engine.command_target(&call.hub).await? {
            CommandTarget::NoHub if should_create() => self
                .engine
                .open_hub_for(&call.hub, principal_of(caller), |_| Ok(()))
                .await
                .map(CommandTarget::Hub),
            target => Ok(target),
        }
    }

    /// Reads a request's body, within the limits on its size and on memory.
    async fn read_body(&self, request: &Request, body: Body) -> Result<ChargedBody, RestError> {
        let charge = MemoryCharge::new(self.engine.memory_budget(), &request.call.hub);
        let bytes_max = self
            .config
            .message_bytes_max
            .min(self.engine.message_bytes_max(&request.call.hub));
        // Slow uploads must not use up the pool. The listener closes their connections if it needs room.
        request.set_charge(0);
        let body = body::read(&request.head.headers, body, bytes_max, charge).await;
        request.set_charge(1);
        body
    }

    /// Returns the gateway's base URL: the first configured public URL, or else one built from the `Host`
    /// header. The admin listener has no public URL.
    fn base_url(&self, Request { head, caller, .. }: &Request) -> Result<Url, RestError> {
        if let Some(url) = self.config.public_urls.first()
            && !caller.is_operator()
        {
            return Ok(url.clone());
        }
        let scheme = head
            .extensions
            .get::<Scheme>()
            .copied()
            .unwrap_or(Scheme::Http);
        let url =
            host(&head.headers).and_then(|host| Url::parse(&format!("{scheme}://{host}/")).ok());
        url.ok_or(RestError::bad_request(
            "Host",
            "The Host header is missing or not valid.",
        ))
    }
}

fn principal_of(caller: &Caller) -> Principal {
    match caller.user() {
        Some(user) => Principal::user(&UserId::new(user)),
        None => Principal::APPLICATION,
    }
}

fn host(headers: &HeaderMap) -> Option<&str> {
    headers.get(HOST)?.to_str().ok()
}
