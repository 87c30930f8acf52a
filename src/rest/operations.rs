//! Executes REST operations by translating them into engine calls.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_protocol::log::{Audience, Selection, Sent};
use oncewire_protocol::wire::{GroupName, UserId};

use super::body::{self, BulkChange, MediaType};
use super::error::RestError;
use super::query::Query;
use super::route::{self, Call, OperationKind};
use super::{
    DUPLICATE_HEADER, REPEATABILITY_ID_HEADER, Request, RestApi, audit, dedup, list_connections, tokens,
};
use crate::engine::{Action, CommandError, CommandOutcome, CommandTarget, Principal};

/// Executes the operation of a request.
pub(super) async fn run(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut audit::RequestAudit,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    match call.kind {
        OperationKind::Send => send(api, request, body).await,
        OperationKind::Close => {
            let selection =
                Selection { excluded: query.excluded(), ..Selection::unfiltered(call.audience()) };
            let reason = query.get("reason")?.unwrap_or_default().to_owned();
            execute_and_respond(api, request, Action::Close { selection, reason }, &[]).await
        }
        OperationKind::Exists => exists(api, call).await,
        OperationKind::AddToGroup => {
            let action = Action::Add {
                selection: Selection::unfiltered(call.audience()),
                groups: vec![call.group()?],
            };
            execute_and_respond(api, request, action, &[]).await
        }
        OperationKind::RemoveFromGroup => {
            let action = Action::Remove {
                selection: Selection::unfiltered(call.audience()),
                groups: vec![call.group()?],
            };
            execute_and_respond(api, request, action, &[]).await
        }
        OperationKind::RemoveFromAllGroups => {
            let action =
                Action::Remove { selection: Selection::unfiltered(call.audience()), groups: Vec::new() };
            execute_and_respond(api, request, action, &[]).await
        }
        OperationKind::BulkAddToGroups | OperationKind::BulkRemoveFromGroups => {
            change_groups_in_bulk(api, request, body, audit).await
        }
        OperationKind::GrantPermission => change_permission(api, request, true).await,
        OperationKind::RevokePermission => change_permission(api, request, false).await,
        OperationKind::CheckPermission => check_permission(api, call, query).await,
        OperationKind::ListConnections => list_connections::list(api, request).await,
        OperationKind::GenerateToken => tokens::generate(api, request),
    }
}

async fn send(api: &RestApi, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request { call, query, head, .. } = request;
    let selection =
        Selection { audience: call.audience(), excluded: query.excluded(), filter: query.filter()? };
    let _charge = charge_selection(api, request, &selection)?;
    let ttl_seconds = query.ttl_seconds()?;
    let media = MediaType::from_headers(&head.headers)?;
    let body =
        body::read(&head.headers, body, api.config.http_body_bytes_max, new_charge(api, request)).await?;
    let payload = media.into_payload(body.bytes.clone())?;
    let metadata = body::metadata(&head.headers)?;
    let action = Action::Send(Sent { selection, ttl_seconds, payload, metadata });
    execute_and_respond(api, request, action, &body.bytes).await
}

async fn change_groups_in_bulk(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut audit::RequestAudit,
) -> Result<Response, RestError> {
    let media = MediaType::from_headers(&request.head.headers)?;
    if !matches!(media, MediaType::Json(_)) {
        return Err(RestError::unsupported_media_type());
    }
    let mut body =
        body::read(&request.head.headers, body, api.config.http_body_bytes_max, new_charge(api, request))
            .await?;
    let bulk = BulkChange::from_body(media, &mut body)?;
    audit.add_bulk(&bulk);
    let BulkChange { groups, filter } = bulk;
    let selection = Selection { filter, ..Selection::unfiltered(Audience::All) };
    let _charge = charge_selection(api, request, &selection)?;
    let action = match request.call.kind {
        OperationKind::BulkAddToGroups => Action::Add { selection, groups },
        _ => Action::Remove { selection, groups },
    };
    execute_and_respond(api, request, action, &body.bytes).await
}

/// Charges a selection to the memory budget, like a body, because a compiled filter is many times larger than
/// its text.
fn charge_selection(
    api: &RestApi,
    request: &Request,
    selection: &Selection,
) -> Result<body::MemoryCharge, RestError> {
    let mut charge = new_charge(api, request);
    charge.grow_to(selection.memory_bytes())?;
    Ok(charge)
}

fn new_charge(api: &RestApi, request: &Request) -> body::MemoryCharge {
    body::MemoryCharge::new(api.engine.memory_budget(), &request.call.hub)
}

async fn exists(api: &RestApi, call: &Call) -> Result<Response, RestError> {
    let audience = call.audience();
    let (code, target) = match audience {
        Audience::User(_) => ("Warning.User.NotExisted", "User"),
        Audience::Group(_) => ("Warning.Group.NotExisted", "Group"),
        Audience::Connection(_) | Audience::All => ("Warning.Connection.NotExisted", "Connection"),
    };
    let hub = api.engine.hub_with_sessions(&call.hub).await?;
    let exists = match hub {
        Some(hub) => hub.has_sessions(audience).await?,
        None => false,
    };
    if exists {
        Ok(call.operation.success_status.into_response())
    } else {
        Err(RestError::not_found(code, target))
    }
}

/// Returns the group that a permission applies to, from the `targetName` parameter.
fn target_name(query: &Query) -> Result<GroupName, RestError> {
    route::parse_group_name("targetName", query.get("targetName")?.unwrap_or_default())
}

async fn change_permission(api: &RestApi, request: &Request, allow: bool) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let action = Action::ChangeRule {
        connection_id: call.connection_id()?,
        permission: call.permission()?,
        group: target_name(query)?,
        allow,
    };
    match execute(api, request, action, &[]).await? {
        // Revoking a permission from an unknown connection succeeds.
        Err(CommandError::UnknownConnection) if !allow => Ok(call.operation.success_status.into_response()),
        Err(CommandError::UnknownConnection) => {
            Err(RestError::not_found("Info.Connection.NotExisted", "Connection"))
        }
        outcome => build_response(request, outcome),
    }
}

async fn check_permission(api: &RestApi, call: &Call, query: &Query) -> Result<Response, RestError> {
    let group = target_name(query)?;
    let hub = api.engine.hub_with_sessions(&call.hub).await?;
    let is_allowed = match hub {
        Some(hub) => hub.has_permission(call.connection_id()?, call.permission()?, group).await?,
        None => false,
    };
    let not_found = || RestError::not_found("Info.Connection.NotExisted", "Connection");
    if is_allowed { Ok(call.operation.success_status.into_response()) } else { Err(not_found()) }
}

/// Executes an action that changes state, and builds the response.
async fn execute_and_respond(
    api: &RestApi,
    request: &Request,
    action: Action,
    body: &[u8],
) -> Result<Response, RestError> {
    let outcome = execute(api, request, action, body).await?;
    build_response(request, outcome)
}

async fn execute(
    api: &RestApi,
    request: &Request,
    action: Action,
    body: &[u8],
) -> Result<Result<CommandOutcome, CommandError>, RestError> {
    let hub = &request.call.hub;
    let key = dedup::idempotency_key(request, &api.config.hub(hub.as_str()), body)?;
    let target = api.engine.command_target(hub).await?;
    // The outcome of a repeatable request is stored in its hub, so start the hub even if it has no sessions.
    if request.repeatability.is_some() && matches!(target, CommandTarget::NoHub) {
        let principal = Principal::new(request.caller.user().map(UserId::new).as_ref(), None);
        let start_permit = api.engine.acquire_start_permit(hub, principal).await?;
        api.engine.ensure_hub_capacity(hub, principal).await?;
        let handle = api.engine.get_or_create_hub_for(hub, principal).await?;
        drop(start_permit);
        return Ok(handle.execute(action, key).await);
    }
    Ok(target.execute(action, key).await)
}

fn build_response(
    request: &Request,
    outcome: Result<CommandOutcome, CommandError>,
) -> Result<Response, RestError> {
    let is_repeatable = request.repeatability.is_some();
    let outcome = outcome.map_err(|error| match error {
        CommandError::IdConflict if is_repeatable => RestError::repeatability_rejected(
            StatusCode::BAD_REQUEST,
            REPEATABILITY_ID_HEADER,
            "Another request had this request id.",
        ),
        error => error.into(),
    })?;
    let mut response = request.call.operation.success_status.into_response();
    // A retry of a repeatable request must get exactly the original response, so it gets no extra header.
    if outcome == CommandOutcome::Duplicate && !is_repeatable {
        response.headers_mut().insert(DUPLICATE_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}
