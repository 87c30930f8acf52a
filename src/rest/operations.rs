//! Executes REST operations by translating them into engine calls.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_protocol::log::{Audience, Position, Producer, Selection, Sent};
use oncewire_protocol::wire::{ConnectionId, GroupName, RewindOutcome};

use super::audit::RequestAudit;
use super::body::{self, BulkChange, ChargedBody, MediaType, MemoryCharge};
use super::error::RestError;
use super::producers::{self, NewEpoch};
use super::query::Query;
use super::route::{self, Call, OperationKind};
use super::{
    COMPLETE_HEADER, DUPLICATE_HEADER, POSITION_HEADER, REPEATABILITY_ID_HEADER, REWOUND_HEADER, Request,
    RestApi, dedup, history, list_connections, subscriptions, tokens, transaction,
};
use crate::engine::{Action, CommandError, CommandOutcome, CommandTarget, DeliveryAudit};
use crate::identity::Right;

/// Executes the operation of a request.
pub(super) async fn run(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let selection = || Selection::unfiltered(call.audience());
    let action = match call.kind {
        OperationKind::Close => Action::Close {
            selection: Selection { excluded: query.excluded(), ..selection() },
            reason: query.get("reason")?.unwrap_or_default().to_owned(),
        },
        OperationKind::AddToGroup => {
            Action::Add { selection: selection(), groups: vec![call.group()?], rewind: query.rewind()? }
        }
        OperationKind::RemoveFromGroup => {
            Action::Remove { selection: selection(), groups: vec![call.group()?] }
        }
        OperationKind::RemoveFromAllGroups => Action::Remove { selection: selection(), groups: Vec::new() },
        OperationKind::DeleteHistory => Action::DeleteHistory(call.group()?),
        OperationKind::RemoveProducer => {
            Action::ChangeProducer(Producer { name_hash: call.producer()?.to_hash(), is_removed: true })
        }
        OperationKind::FenceProducer => {
            Action::ChangeProducer(Producer { name_hash: call.producer()?.to_hash(), is_removed: false })
        }
        OperationKind::DeleteSubscription => Action::DeleteSubscription(call.subscription()?.clone()),
        OperationKind::PutSubscription => return subscriptions::put(api, request, body, audit).await,
        OperationKind::GetSubscription => return subscriptions::get(api, request).await,
        OperationKind::ListSubscriptions => return subscriptions::list(api, request).await,
        OperationKind::Pull => return subscriptions::pull(api, request, body).await,
        OperationKind::Send => return send(api, request, body).await,
        OperationKind::Transaction | OperationKind::Settle => return transact(api, request, body).await,
        OperationKind::Audit => return delivery_audit(api, call, query).await,
        OperationKind::Exists => return exists(api, call).await,
        OperationKind::BulkAddToGroups | OperationKind::BulkRemoveFromGroups => {
            return change_groups_in_bulk(api, request, body, audit).await;
        }
        OperationKind::GrantPermission => return change_permission(api, request, true).await,
        OperationKind::RevokePermission => return change_permission(api, request, false).await,
        OperationKind::CheckPermission => return check_permission(api, call, query).await,
        OperationKind::ListConnections => return list_connections::list(api, request).await,
        OperationKind::ReadHistory => return history::read(api, request).await,
        OperationKind::GenerateToken => return tokens::generate(api, request),
    };
    build_response(request, execute(api, request, action, &[]).await?)
}

async fn send(api: &RestApi, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request { call, query, head, .. } = request;
    let selection =
        Selection { audience: call.audience(), excluded: query.excluded(), filter: query.filter()? };
    let _charge = charge_selection(api, call, &selection)?;
    let ttl_seconds = query.ttl_seconds()?;
    let media = MediaType::from_headers(&head.headers)?;
    let body = read_body(api, request, body).await?;
    let payload = media.into_payload(body.bytes.clone())?;
    let has_list = body::has_metadata_list(&head.headers);
    let id_key = if has_list { api.engine.message_id_key(&call.hub).await? } else { None };
    let metadata = body::metadata(&head.headers, id_key.as_deref())?;
    let action = Action::Send(Sent { selection, ttl_seconds, payload, metadata });
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

/// Executes `:transaction`, or `:settle`, which is a transaction of one settlement.
async fn transact(api: &RestApi, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request { call, caller, head, .. } = request;
    if head.headers.keys().any(|name| name.as_str().starts_with(body::METADATA_PREFIX)) {
        let message =
            "A transaction has no metadata or message id of its own. Make it idempotent with a request id.";
        return Err(RestError::bad_request("metadata", message));
    }
    let charset = MediaType::from_headers(&head.headers)?.json_charset()?;
    let mut body = read_body(api, request, body).await?;
    let json = body.json(charset, 1)?;
    let (items, settlements) = match call.kind {
        OperationKind::Settle => (Vec::new(), vec![transaction::parse_settle(&json, call.subscription()?)?]),
        _ => transaction::parse(&json)?,
    };
    let right_to_settle = (!settlements.is_empty()).then_some(Right::SubscriptionConsume);
    for right in items.iter().map(transaction::right_for).chain(right_to_settle) {
        caller.authorize(right, call.hub.as_str())?;
    }
    let action = Action::Transact { items, settlements };
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

async fn delivery_audit(api: &RestApi, call: &Call, query: &Query) -> Result<Response, RestError> {
    let session = query.get("connectionId")?;
    if session.is_some_and(|id| id.trim().is_empty()) {
        return Err(RestError::bad_request("connectionId", "Invalid connection id."));
    }
    // `command_target` starts the hub if it is closed. A closed hub has no sessions, but its log still has
    // the delivery audit's sums for the sessions that have ended.
    let audit = match api.engine.command_target(&call.hub).await? {
        CommandTarget::Hub(hub) => hub.audit(session.map(ConnectionId::new)).await?,
        CommandTarget::NoHub if session.is_some() => return Err(CommandError::UnknownConnection.into()),
        CommandTarget::NoHub => DeliveryAudit::default(),
    };
    Ok(Json(audit).into_response())
}

async fn change_groups_in_bulk(
    api: &RestApi,
    request: &Request,
    body: Body,
    audit: &mut RequestAudit,
) -> Result<Response, RestError> {
    let charset = MediaType::from_headers(&request.head.headers)?.json_charset()?;
    let mut body = read_body(api, request, body).await?;
    let bulk = BulkChange::from_body(charset, &mut body)?;
    audit.add_bulk(&bulk);
    let BulkChange { groups, filter } = bulk;
    let selection = Selection { filter, ..Selection::unfiltered(Audience::All) };
    let _charge = charge_selection(api, &request.call, &selection)?;
    let action = match request.call.kind {
        OperationKind::BulkAddToGroups => Action::Add { selection, groups, rewind: None },
        _ => Action::Remove { selection, groups },
    };
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

/// Reads a request's body, within the limits on its size and on memory.
pub(super) async fn read_body(
    api: &RestApi,
    request: &Request,
    body: Body,
) -> Result<ChargedBody, RestError> {
    let charge = MemoryCharge::new(api.engine.memory_budget(), &request.call.hub);
    body::read(&request.head.headers, body, api.config.http_body_bytes_max, charge).await
}

/// Counts `selection`, which says which connections a request addresses, against the memory budget. Its
/// filter, once compiled, is many times larger than the filter's text.
fn charge_selection(api: &RestApi, call: &Call, selection: &Selection) -> Result<MemoryCharge, RestError> {
    let mut charge = MemoryCharge::new(api.engine.memory_budget(), &call.hub);
    charge.grow_to(selection.memory_bytes())?;
    Ok(charge)
}

/// Responds with success if the addressed connection, user or group has a session, and with 404 otherwise.
async fn exists(api: &RestApi, call: &Call) -> Result<Response, RestError> {
    let (code, target) = match call.audience() {
        Audience::User(_) => ("Warning.User.NotExisted", "User"),
        Audience::Group(_) => ("Warning.Group.NotExisted", "Group"),
        Audience::Connection(_) | Audience::All => ("Warning.Connection.NotExisted", "Connection"),
    };
    match api.engine.hub_with_sessions(&call.hub).await? {
        Some(hub) if hub.has_sessions(call.audience()).await? => {
            Ok(call.operation.success_status.into_response())
        }
        _ => Err(RestError::not_found(code, target)),
    }
}

/// Returns the group that a permission applies to, from the `targetName` parameter.
fn target_name(query: &Query) -> Result<GroupName, RestError> {
    route::parse_group_name("targetName", query.get("targetName")?.unwrap_or_default())
}

/// Grants a permission if `allow` is true, and revokes it otherwise.
async fn change_permission(api: &RestApi, request: &Request, allow: bool) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let action = Action::ChangePermission {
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
    let is_allowed = match api.engine.hub_with_sessions(&call.hub).await? {
        Some(hub) => hub.has_permission(call.connection_id()?, call.permission()?, group).await?,
        None => false,
    };
    let not_found = || RestError::not_found("Info.Connection.NotExisted", "Connection");
    if is_allowed { Ok(call.operation.success_status.into_response()) } else { Err(not_found()) }
}

/// The result of an action that succeeded.
pub(super) struct Done {
    /// True if the response says that the request, or its message, is a duplicate.
    pub(super) is_duplicate: bool,
    /// True if the action created a subscription.
    pub(super) is_created: bool,
    /// For `:fence`, which starts a new producer epoch: the log position that identifies that epoch.
    new_epoch: Option<Position>,
    /// The position of the action's record, if the action published a message that can be read again, or
    /// added one connection to a group with history.
    position: Option<Position>,
    /// The outcome of the rewind, if the action added one connection to a group with history.
    rewind: Option<RewindOutcome>,
}

/// Executes an action that changes state. `body` is part of the request's identity for deduplication.
///
/// A missing hub is created if there is something to store in it: the outcome of a repeatable request, a
/// message that can be read again, a message id or a producer.
///
/// The outer error means that the action was not submitted. The inner result is the hub's response.
pub(super) async fn execute(
    api: &RestApi,
    request: &Request,
    action: Action,
    body: &[u8],
) -> Result<Result<Done, CommandError>, RestError> {
    let Request { call, head, repeatability, .. } = request;
    let producer = if call.kind.is_send() { producers::presented_epoch(&head.headers)? } else { None };
    let key = dedup::idempotency_key(request, &api.config.hub(call.hub.as_str()), body)?;
    // The outcome of a repeatable request is stored in its hub, so start the hub even if it has no sessions.
    let needs_hub = || repeatability.is_some() || api.engine.creates_hub(&call.hub, &action);
    let target = api.find_hub(request, needs_hub).await?;
    let outcome = match target.execute_as(producer, action, key).await {
        Ok(outcome) => outcome,
        Err(CommandError::BacklogFull(full)) => {
            return Err(RestError::backlog_full(full.limit, target.subscription_name(full.created).await));
        }
        Err(error) => return Ok(Err(error)),
    };
    let (offset, position, rewind) = match outcome {
        CommandOutcome::Executed | CommandOutcome::Duplicate | CommandOutcome::Created { .. } => {
            (None, None, None)
        }
        CommandOutcome::NewEpoch { offset, .. } => (Some(offset), None, None),
        CommandOutcome::Positioned { position, rewind, .. } => (None, Some(position), rewind),
    };
    let mut is_duplicate = outcome == outcome.as_duplicate();
    let mut new_epoch = None;
    if let CommandTarget::Hub(hub) = &target {
        new_epoch = offset.map(|offset| Position::new(hub.epoch(), offset));
        // A retry of a repeatable request must get exactly the original response, without the duplicate
        // header. The hub remembers such a request. If it does not, this is a new request that reuses a
        // message id, and it keeps the header.
        if let Some(key) = key.filter(|key| is_duplicate && key.is_repeatable()) {
            is_duplicate = !hub.remembers_request(key).await?;
        }
    }
    let is_created = matches!(outcome, CommandOutcome::Created { .. });
    Ok(Ok(Done { is_duplicate, is_created, new_epoch, position, rewind }))
}

/// Converts the hub's refusal of an action to the HTTP error.
pub(super) fn response_error(request: &Request, error: CommandError) -> RestError {
    match error {
        CommandError::IdConflict if request.repeatability.is_some() => RestError::repeatability_rejected(
            StatusCode::BAD_REQUEST,
            REPEATABILITY_ID_HEADER,
            "Another request had this request id.",
        ),
        error => error.into(),
    }
}

/// Converts the hub's outcome of an action to the HTTP response.
fn build_response(request: &Request, outcome: Result<Done, CommandError>) -> Result<Response, RestError> {
    let Done { is_duplicate, new_epoch, position, rewind, .. } =
        outcome.map_err(|error| response_error(request, error))?;
    let mut response = match new_epoch {
        Some(position) => Json(NewEpoch::new(request.call.producer()?, position)).into_response(),
        None => request.call.operation.success_status.into_response(),
    };
    let headers = response.headers_mut();
    if is_duplicate {
        headers.insert(DUPLICATE_HEADER, HeaderValue::from_static("true"));
    }
    if let Some(position) = position.and_then(|position| HeaderValue::try_from(position.to_string()).ok()) {
        headers.insert(POSITION_HEADER, position);
    }
    if let Some(RewindOutcome { rewound, is_complete }) = rewind {
        headers.insert(REWOUND_HEADER, rewound.into());
        headers.insert(COMPLETE_HEADER, HeaderValue::from_static(if is_complete { "true" } else { "false" }));
    }
    Ok(response)
}
