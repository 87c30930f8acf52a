//! Executes REST operations by translating them into engine calls.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use oncewire_core::log::{self, Audience, HistoryRecord, Producer, Selection, Sent, Transaction};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use super::audit::RequestAudit;
use super::body::{self, BulkChange, MediaType, MemoryCharge};
use super::commands::{build_response, execute};
use super::error::RestError;
use super::query::Query;
use super::route::{self, Call, OperationKind};
use super::{
    Request, RestApi, backlog, dedup, history, list_connections, streams, subscriptions, tokens,
    transaction,
};
use crate::engine::{Action, CommandError, CommandTarget, DeliveryAudit};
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
            selection: Selection {
                excluded: query.excluded(),
                ..selection()
            },
            reason: query.get("reason")?.unwrap_or_default().to_owned(),
        },
        OperationKind::AddToGroup => Action::Add {
            selection: selection(),
            groups: vec![call.group()?],
            rewind: query.rewind()?,
        },
        OperationKind::RemoveFromGroup => Action::remove(selection(), vec![call.group()?]),
        OperationKind::RemoveFromAllGroups => Action::remove(selection(), Vec::new()),
        OperationKind::DeleteHistory => Action::Append(log::Body::History(
            HistoryRecord::HistoryDeleted(call.group()?),
        )),
        OperationKind::RemoveProducer => Action::Append(log::Body::Producer(Producer {
            name_hash: call.producer()?.to_hash(),
            is_removed: true,
        })),
        OperationKind::FenceProducer => Action::Append(log::Body::Producer(Producer {
            name_hash: call.producer()?.to_hash(),
            is_removed: false,
        })),
        OperationKind::RevokeTokens => tokens::revocation(request)?,
        OperationKind::DeleteSubscription => {
            Action::delete_subscription(call.subscription()?.clone())
        }
        OperationKind::PutSubscription => {
            return subscriptions::put(api, request, body, audit).await;
        }
        OperationKind::PatchSubscription => {
            return subscriptions::patch(api, request, body, audit).await;
        }
        OperationKind::ListMessages => return backlog::list(api, request).await,
        OperationKind::Replay => return backlog::replay(api, request, body, audit).await,
        OperationKind::Purge => return backlog::purge(api, request, body, audit).await,
        OperationKind::GetSubscription => return subscriptions::get(api, request).await,
        OperationKind::ListSubscriptions => return subscriptions::list(api, request).await,
        OperationKind::Pull => return subscriptions::pull(api, request, body).await,
        OperationKind::Send => return send(api, request, body).await,
        OperationKind::Transaction | OperationKind::Settle => {
            return transact(api, request, body).await;
        }
        OperationKind::AppendToStream => return streams::append(api, request, body).await,
        OperationKind::CancelStream => return streams::cancel(api, request).await,
        OperationKind::Audit => return delivery_audit(api, call, query).await,
        OperationKind::EmptyHub => return empty_hub(api, request).await,
        OperationKind::Exists => return exists(api, call).await,
        OperationKind::BulkAddToGroups | OperationKind::BulkRemoveFromGroups => {
            return change_groups_in_bulk(api, request, body, audit).await;
        }
        OperationKind::GrantPermission => return change_permission(api, request, true).await,
        OperationKind::RevokePermission => return change_permission(api, request, false).await,
        OperationKind::CheckPermission => return check_permission(api, call, query).await,
        OperationKind::ListConnections => return list_connections::list(api, request).await,
        OperationKind::ListPresence => return list_connections::list_presence(api, request).await,
        OperationKind::ReadHistory => return history::read(api, request).await,
        OperationKind::GenerateToken => return tokens::generate(api, request),
    };
    build_response(request, execute(api, request, action, &[]).await?)
}

async fn send(api: &RestApi, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request {
        call, query, head, ..
    } = request;
    let selection = Selection {
        excluded: query.excluded(),
        filter: query.filter()?,
        ..Selection::unfiltered(call.audience())
    };
    let _charge = charge_selection(api, call, &selection)?;
    let ttl_seconds = query.ttl_seconds()?;
    let is_latest = query.is_latest()?;
    let media = MediaType::from_headers(&head.headers)?;
    let body = api.read_body(request, body).await?;
    let payload = media.into_payload(body.bytes.clone())?;
    let metadata = body::metadata(&head.headers)?;
    let action = Action::send(Sent {
        selection,
        ttl_seconds,
        payload,
        metadata,
        is_job_despite_exclusions: false,
        is_latest,
    });
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

/// Executes `:transaction`, or `:settle`, which is a transaction of one settlement.
async fn transact(api: &RestApi, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request {
        call, caller, head, ..
    } = request;
    if body::has_metadata(&head.headers) {
        let message =
            "A transaction has no metadata or message id of its own. Give them to its messages.";
        return Err(RestError::bad_request("metadata", message));
    }
    let charset = MediaType::from_headers(&head.headers)?.json_charset()?;
    let mut body = api.read_body(request, body).await?;
    let json = body.json(charset, 1)?;
    let record = match call.kind {
        OperationKind::Settle => Transaction {
            settlements: vec![transaction::parse_settle(&json, call.subscription()?)?],
            ..Transaction::default()
        },
        _ => transaction::parse(&json)?,
    };
    for item in &record.items {
        caller.authorize(transaction::right_for(item), call.hub.as_str())?;
    }
    if !record.settlements.is_empty() {
        caller.authorize(Right::SubscriptionConsume, call.hub.as_str())?;
    }
    let action = Action::from(record);
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

/// Empties the hub. Unlike other repeatable requests, this one does not create a missing hub to store its outcome.
async fn empty_hub(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let call = &request.call;
    let key = dedup::idempotency_key(request, &api.config.hub(call.hub.as_str()), &[])?;
    if let CommandTarget::Hub(hub) = api.engine.command_target(&call.hub).await? {
        hub.empty(key).await?;
    }
    Ok(call.operation.success_status.into_response())
}

async fn delivery_audit(api: &RestApi, call: &Call, query: &Query) -> Result<Response, RestError> {
    let session = query.get("connectionId")?;
    if session.is_some_and(|id| id.trim().is_empty()) {
        return Err(RestError::bad_request(
            "connectionId",
            "Invalid connection id.",
        ));
    }
    // `command_target` starts the hub if it is closed. A closed hub has no sessions, but its log still has
    // the delivery audit's sums for the sessions that have ended.
    let audit = match api.engine.command_target(&call.hub).await? {
        CommandTarget::Hub(hub) => hub.audit(session.map(ConnectionId::new)).await?,
        CommandTarget::NoHub if session.is_some() => {
            return Err(CommandError::UnknownConnection.into());
        }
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
    let mut body = api.read_body(request, body).await?;
    let bulk = BulkChange::from_body(charset, &mut body)?;
    audit.add_bulk(&bulk);
    let BulkChange { groups, filter } = bulk;
    let selection = Selection {
        filter,
        ..Selection::unfiltered(Audience::All)
    };
    let _charge = charge_selection(api, &request.call, &selection)?;
    let action = match request.call.kind {
        OperationKind::BulkAddToGroups => Action::Add {
            selection,
            groups,
            rewind: None,
        },
        _ => Action::remove(selection, groups),
    };
    build_response(request, execute(api, request, action, &body.bytes).await?)
}

/// Counts `selection`, which says which connections a request addresses, against the memory budget until the
/// returned charge is dropped. The selection needs a charge of its own because its filter, once compiled, is
/// many times larger than the filter's text. Fails if the budget is exhausted, unless the selection is small.
fn charge_selection(
    api: &RestApi,
    call: &Call,
    selection: &Selection,
) -> Result<MemoryCharge, RestError> {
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
async fn change_permission(
    api: &RestApi,
    request: &Request,
    allow: bool,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let action = Action::change_permission(
        call.connection_id()?,
        call.permission()?,
        target_name(query)?,
        allow,
    );
    match execute(api, request, action, &[]).await? {
        // Revoking a permission from an unknown connection succeeds.
        Err(CommandError::UnknownConnection) if !allow => {
            Ok(call.operation.success_status.into_response())
        }
        Err(CommandError::UnknownConnection) => Err(RestError::not_found(
            "Info.Connection.NotExisted",
            "Connection",
        )
        .with_name(call.addressee())),
        outcome => build_response(request, outcome),
    }
}

/// Responds with success if the connection has the permission. Responds with 404 if it lacks the permission
/// or does not exist.
async fn check_permission(
    api: &RestApi,
    call: &Call,
    query: &Query,
) -> Result<Response, RestError> {
    let group = target_name(query)?;
    let is_allowed = match api.engine.hub_with_sessions(&call.hub).await? {
        Some(hub) => {
            hub.has_permission(call.connection_id()?, call.permission()?, group)
                .await?
        }
        None => false,
    };
    if !is_allowed {
        return Err(RestError::not_found(
            "Info.Connection.NotExisted",
            "Connection",
        ));
    }
    Ok(call.operation.success_status.into_response())
}
