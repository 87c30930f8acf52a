//! The operations on one subscription or user that the admin listener serves too, under `/admin/api/`.

use std::sync::Arc;

use axum::extract::{self, State};
use axum::http::Method;
use axum::response::{IntoResponse, Response};

use super::audit::RequestAudit;
use super::body::MediaType;
use super::error::RestError;
use super::query::Query;
use super::route::{self, OperationKind};
use super::{Request, RestApi, operations};
use crate::identity::Caller;

/// The operations that the admin key allows.
const OPERATIONS: [OperationKind; 6] = [
    OperationKind::RevokeTokens,
    OperationKind::GetSubscription,
    OperationKind::PatchSubscription,
    OperationKind::ListMessages,
    OperationKind::Replay,
    OperationKind::Purge,
];

/// Handles a request whose path is that of the REST API with `/admin` before it, and records it in the audit
/// log. It authenticates nobody: a middleware must have checked the admin key.
pub(crate) async fn serve_operator(
    State(api): State<Arc<RestApi>>,
    request: extract::Request,
) -> Response {
    let mut audit = RequestAudit::default();
    let response = handle(&api, request, &mut audit).await.into_response();
    audit.finish(response.status());
    response
}

async fn handle(
    api: &RestApi,
    request: extract::Request,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().trim_start_matches("/admin");
    let call = route::find(&head.method, path)?.into_call()?;
    if !OPERATIONS.contains(&call.kind) {
        return Err(RestError::no_such_operation());
    }
    // A page of another site can't send JSON without a preflight request. That protects `oncewire dev`, which
    // needs no key, even in a browser that does not say where a request comes from.
    let is_json = matches!(
        MediaType::from_headers(&head.headers),
        Ok(MediaType::Json(_))
    );
    if head.method != Method::GET && !is_json {
        let message = "A change needs the content type application/json.";
        return Err(RestError::bad_request("Content-Type", message));
    }
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    call.operation.check_parameters(&query)?;
    let caller = Caller::operator();
    audit.start(&caller, &head, call.kind, &query);
    caller.authorize(call.operation.right, call.hub.as_str())?;
    if api.engine.is_isolated() {
        return Err(RestError::unavailable());
    }
    let config = api.engine.current_config().get();
    let request = Request {
        id_window: config.request_id_window(call.hub.as_str()),
        head,
        query,
        version: None,
        call,
        caller,
        repeatability: None,
        charge: None,
    };
    operations::run(api, &request, body, audit).await
}
