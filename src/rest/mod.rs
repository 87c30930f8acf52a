//! The data-plane REST API, which applications use to send messages, manage groups and permissions, and query
//! or close connections.
//!
//! Requests, responses and errors follow version 2024-12-01 of the Azure Web PubSub specification. A request
//! is checked in this order, and the first failure is returned:
//!
//! ```text
//! route -> API version and names -> token -> right -> repeatability -> parameters -> body -> engine
//! ```
//!
//! The operations are defined in `route.rs`. `openapi.yaml` describes them for tools and is written by hand;
//! `tests/sdk/python/test/test_openapi.py` checks that the two agree.

mod audit;
mod body;
mod error;
mod listing;
mod measuring;
mod operations;
mod query;
mod repetition;
mod route;
mod tokens;

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{self, State};
use axum::http::header::{CONTENT_TYPE, HOST, HeaderName};
use axum::http::{HeaderMap, HeaderValue, StatusCode, request};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use url::Url;

use crate::admin::API_SUPPORTED_VERSIONS;
use crate::auth::{ContinuationTokens, RestAudience, TokenError, TokenRefusals, bearer_token};
use crate::config::{Config, Scheme};
use crate::engine::{self, Engine};
use crate::identity::{Caller, Identity};
use crate::telemetry::RestRefusal;
use crate::traces::Parent;
use error::{Refused, RestError};
use measuring::Measuring;
use query::Query;
use repetition::Repeatable;
use route::Call;

/// Response header set to `true` if the request was a duplicate and the original outcome is returned.
const DUPLICATE: HeaderName = HeaderName::from_static("x-oncewire-duplicate");
/// Request header with the application's id for the request.
const CLIENT_REQUEST_ID: &str = "x-ms-client-request-id";
const REPEATABLE_ID: &str = "repeatability-request-id";
const FIRST_SENT: &str = "repeatability-first-sent";
/// Response header set to `accepted` or `rejected` for repeatable requests.
const RESULT: HeaderName = HeaderName::from_static("repeatability-result");
/// The value of `RESULT` that gives no guarantee about retries.
const REJECTED: HeaderValue = HeaderValue::from_static("rejected");

/// The parts of the gateway that the REST API uses.
pub struct Rest {
    /// The settings.
    pub config: Arc<Config>,
    /// Verifies and signs access tokens.
    pub identity: Identity,
    /// Issues and verifies pagination tokens.
    pub continuation_tokens: ContinuationTokens,
    /// The engine that executes the operations.
    pub engine: Engine,
}

/// Returns the router for all paths under `/api` that no more specific route handles.
pub fn router(rest: Rest) -> Router {
    let refusals = TokenRefusals::new("the REST API", Arc::clone(rest.engine.counters()));
    let door = Arc::new(Door { rest, refusals });
    let openapi = get(async || ([(CONTENT_TYPE, "application/yaml")], include_str!("openapi.yaml")));
    Router::new().route("/api/openapi.yaml", openapi).route("/api/{*path}", any(serve)).with_state(door)
}

/// A routed, authenticated and authorized request.
struct Request {
    head: request::Parts,
    query: Query,
    version: Option<String>,
    call: Call,
    caller: Caller,
    /// The repeatability headers, if present.
    repeatable: Option<Repeatable>,
}

/// The router's state: the API's dependencies and the reporter of refused tokens.
struct Door {
    rest: Rest,
    refusals: TokenRefusals,
}

async fn serve(State(door): State<Arc<Door>>, request: extract::Request) -> Response {
    let begun = Instant::now();
    let is_told = tracing::enabled!(tracing::Level::DEBUG);
    let asked = is_told.then(|| (request.method().clone(), request.uri().path().to_owned()));
    let mut measuring = Measuring::default();
    let mut audit = audit::Line::default();
    let mut response =
        door.answer(request, &mut audit, &mut measuring).await.unwrap_or_else(RestError::into_response);
    audit.end(response.status());
    measuring.answered(&door.rest.engine.counters().measures, response.status(), begun.elapsed());
    let refused = response.extensions().get::<Refused>().copied();
    if refused.is_some() {
        door.rest.engine.counters().rest_requests_refused.count(counted(response.status()));
    }
    if let Some((method, path)) = asked {
        let (status, elapsed_ms) = (response.status().as_u16(), begun.elapsed().as_millis() as u64);
        let (error, target) = refused.map(|Refused { code, target }| (code, target)).unzip();
        tracing::debug!(%method, path, status, error, target, elapsed_ms, "REST call");
    }
    let versions = HeaderValue::from_static(API_SUPPORTED_VERSIONS);
    response.headers_mut().insert(HeaderName::from_static("api-supported-versions"), versions);
    response
}

fn counted(status: StatusCode) -> RestRefusal {
    match status {
        StatusCode::BAD_REQUEST => RestRefusal::BadRequest,
        StatusCode::UNAUTHORIZED => RestRefusal::Unauthorized,
        StatusCode::FORBIDDEN => RestRefusal::Forbidden,
        StatusCode::NOT_FOUND => RestRefusal::NotFound,
        StatusCode::METHOD_NOT_ALLOWED => RestRefusal::MethodNotAllowed,
        StatusCode::CONFLICT => RestRefusal::Conflict,
        StatusCode::PRECONDITION_FAILED => RestRefusal::PreconditionFailed,
        StatusCode::PAYLOAD_TOO_LARGE => RestRefusal::TooLarge,
        StatusCode::UNSUPPORTED_MEDIA_TYPE => RestRefusal::UnsupportedMediaType,
        StatusCode::NOT_IMPLEMENTED => RestRefusal::NotImplemented,
        StatusCode::SERVICE_UNAVAILABLE => RestRefusal::Unavailable,
        _ => RestRefusal::Other,
    }
}

impl Door {
    async fn answer(
        &self,
        request: extract::Request,
        audit: &mut audit::Line,
        measuring: &mut Measuring,
    ) -> Result<Response, RestError> {
        let (head, body) = request.into_parts();
        let found = route::find(&head.method, head.uri.path())?;
        measuring.kind = Some(found.operation.kind);
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        let version = query.api_version()?;
        let call = found.read()?;
        let query = query.only(call.operation.parameters);
        let caller = self.rest.authenticate(&head, &call.names_at).await.map_err(|error| {
            self.refusals.tell(error.as_ref(), &call.hub);
            RestError::of_token(error)
        })?;
        audit.begin(&caller, &head, call.kind, &query);
        caller.authorize(call.operation.right, call.hub.as_str())?;
        let span = measuring.trace(&head, &call);
        let window_seconds = self.rest.config.hub(call.hub.as_str()).idempotency_window_seconds;
        let repeatable = Repeatable::of(&head.headers, window_seconds, engine::wall_clock().unix_seconds())?;
        let request = Request { head, query, version, call, caller, repeatable };
        let mut response = Parent::scope(span, operations::run(&self.rest, &request, body, audit))
            .await
            .unwrap_or_else(RestError::into_response);
        if request.repeatable.is_some() {
            repetition::tell_result(&mut response);
        }
        Ok(response)
    }
}

impl Rest {
    /// Verifies the bearer token. Returns `Err(None)` if the request has none.
    async fn authenticate(
        &self,
        head: &request::Parts,
        names_at: &[usize],
    ) -> Result<Caller, Option<TokenError>> {
        let token = bearer_token(&head.headers).ok_or(None)?;
        let audience = RestAudience {
            public_urls: &self.config.public_urls,
            host: host(&head.headers),
            path: head.uri.path(),
            names_at,
        };
        let verified = self.identity.caller(token, &audience, engine::wall_clock().unix_seconds()).await;
        verified.map_err(|error| {
            tracing::debug!(path = head.uri.path(), %error, "token refused");
            Some(error)
        })
    }

    /// Returns the gateway's base URL: the first configured public URL, or else one built from the `Host`
    /// header.
    fn base_url(&self, head: &request::Parts) -> Result<Url, RestError> {
        let scheme = head.extensions.get::<Scheme>().copied().unwrap_or(Scheme::Http);
        let dialled = host(&head.headers).and_then(|host| Url::parse(&format!("{scheme}://{host}/")).ok());
        let public = self.config.public_urls.first().cloned();
        public.or(dialled).ok_or(RestError::bad_request("Host", "The Host header is missing or not valid."))
    }
}

fn host(headers: &HeaderMap) -> Option<&str> {
    headers.get(HOST)?.to_str().ok()
}
