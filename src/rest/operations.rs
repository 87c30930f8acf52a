//! Executes REST operations by translating them into engine calls.

use axum::body::Body;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_protocol::log::{Audience, Selection, Sent};
use oncewire_protocol::wire::{GroupName, UserId};

use super::body::{self, Bulk, Media};
use super::error::RestError;
use super::query::Query;
use super::route::{self, Call, Kind};
use super::{DUPLICATE, REPEATABLE_ID, Request, Rest, audit, listing, repetition, tokens};
use crate::engine::{Action, CommandError, Commanded, Done, Principal};

/// Executes the operation of a request.
pub(super) async fn run(
    rest: &Rest,
    request: &Request,
    body: Body,
    audit: &mut audit::Line,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    match call.kind {
        Kind::Send => send(rest, request, body).await,
        Kind::Close => {
            let selection = Selection { excluded: query.excluded(), ..Selection::whole(call.audience()) };
            let reason = query.one("reason")?.unwrap_or_default().to_owned();
            ask(rest, request, Action::Close { selection, reason }, &[]).await
        }
        Kind::Exists => exists(rest, call).await,
        Kind::Add => {
            let action =
                Action::Add { selection: Selection::whole(call.audience()), groups: vec![call.group()?] };
            ask(rest, request, action, &[]).await
        }
        Kind::Remove => {
            let action =
                Action::Remove { selection: Selection::whole(call.audience()), groups: vec![call.group()?] };
            ask(rest, request, action, &[]).await
        }
        Kind::RemoveFromAll => {
            let action = Action::Remove { selection: Selection::whole(call.audience()), groups: Vec::new() };
            ask(rest, request, action, &[]).await
        }
        Kind::AddSelected | Kind::RemoveSelected => change_selected(rest, request, body, audit).await,
        Kind::Grant => change_rule(rest, request, true).await,
        Kind::Revoke => change_rule(rest, request, false).await,
        Kind::Check => check(rest, call, query).await,
        Kind::List => listing::list(rest, request).await,
        Kind::GenerateToken => tokens::generate(rest, request),
    }
}

async fn send(rest: &Rest, request: &Request, body: Body) -> Result<Response, RestError> {
    let Request { call, query, head, .. } = request;
    let selection =
        Selection { audience: call.audience(), excluded: query.excluded(), filter: query.filter()? };
    let _counted = count(rest, request, &selection)?;
    let ttl_seconds = query.ttl_seconds()?;
    let media = Media::of(&head.headers)?;
    let body =
        body::read(&head.headers, body, rest.config.http_body_bytes_max, counted(rest, request)).await?;
    let payload = media.payload(body.bytes.clone())?;
    let metadata = body::metadata(&head.headers)?;
    let action = Action::Send(Sent { selection, ttl_seconds, payload, metadata });
    ask(rest, request, action, &body.bytes).await
}

async fn change_selected(
    rest: &Rest,
    request: &Request,
    body: Body,
    audit: &mut audit::Line,
) -> Result<Response, RestError> {
    let media = Media::of(&request.head.headers)?;
    if !matches!(media, Media::Json(_)) {
        return Err(RestError::unsupported_media_type());
    }
    let mut body =
        body::read(&request.head.headers, body, rest.config.http_body_bytes_max, counted(rest, request))
            .await?;
    let bulk = Bulk::read(media, &mut body)?;
    audit.add_bulk(&bulk);
    let Bulk { groups, filter } = bulk;
    let selection = Selection { filter, ..Selection::whole(Audience::All) };
    let _counted = count(rest, request, &selection)?;
    let action = match request.call.kind {
        Kind::AddSelected => Action::Add { selection, groups },
        _ => Action::Remove { selection, groups },
    };
    ask(rest, request, action, &body.bytes).await
}

/// Charges a selection to the memory budget, like a body, because a compiled filter is many times larger than
/// its text.
fn count(rest: &Rest, request: &Request, selection: &Selection) -> Result<body::Counted, RestError> {
    let mut counted = counted(rest, request);
    counted.grow_to(selection.memory_bytes())?;
    Ok(counted)
}

fn counted(rest: &Rest, request: &Request) -> body::Counted {
    body::Counted::new(rest.engine.memory_budget(), &request.call.hub)
}

async fn exists(rest: &Rest, call: &Call) -> Result<Response, RestError> {
    let audience = call.audience();
    let (code, target) = match audience {
        Audience::User(_) => ("Warning.User.NotExisted", "User"),
        Audience::Group(_) => ("Warning.Group.NotExisted", "Group"),
        Audience::Connection(_) | Audience::All => ("Warning.Connection.NotExisted", "Connection"),
    };
    let hub = rest.engine.hub_with_sessions(&call.hub).await?;
    let exists = match hub {
        Some(hub) => hub.has(audience).await?,
        None => false,
    };
    if exists { Ok(call.operation.done.into_response()) } else { Err(RestError::not_found(code, target)) }
}

/// Returns the group that a permission applies to, from the `targetName` parameter.
fn target_name(query: &Query) -> Result<GroupName, RestError> {
    route::group_name("targetName", query.one("targetName")?.unwrap_or_default())
}

async fn change_rule(rest: &Rest, request: &Request, allow: bool) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let action = Action::ChangeRule {
        connection_id: call.connection_id()?,
        permission: call.permission()?,
        group: target_name(query)?,
        allow,
    };
    match carry_out(rest, request, action, &[]).await? {
        // Revoking a permission from an unknown connection succeeds.
        Err(CommandError::UnknownConnection) if !allow => Ok(call.operation.done.into_response()),
        Err(CommandError::UnknownConnection) => {
            Err(RestError::not_found("Info.Connection.NotExisted", "Connection"))
        }
        outcome => answer(request, outcome),
    }
}

async fn check(rest: &Rest, call: &Call, query: &Query) -> Result<Response, RestError> {
    let group = target_name(query)?;
    let hub = rest.engine.hub_with_sessions(&call.hub).await?;
    let allows = match hub {
        Some(hub) => hub.allows(call.connection_id()?, call.permission()?, group).await?,
        None => false,
    };
    let refused = || RestError::not_found("Info.Connection.NotExisted", "Connection");
    if allows { Ok(call.operation.done.into_response()) } else { Err(refused()) }
}

/// Executes an action that changes state, and builds the response.
async fn ask(rest: &Rest, request: &Request, action: Action, body: &[u8]) -> Result<Response, RestError> {
    let outcome = carry_out(rest, request, action, body).await?;
    answer(request, outcome)
}

async fn carry_out(
    rest: &Rest,
    request: &Request,
    action: Action,
    body: &[u8],
) -> Result<Result<Done, CommandError>, RestError> {
    let hub = &request.call.hub;
    let key = repetition::key(request, &rest.config.hub(hub.as_str()), body)?;
    let commanded = rest.engine.hub_to_command(hub).await?;
    // The outcome of a repeatable request is stored in its hub, so start the hub even if it has no sessions.
    if request.repeatable.is_some() && matches!(commanded, Commanded::Nobody) {
        let principal = Principal::new(request.caller.user().map(UserId::new).as_ref(), None);
        let start_permit = rest.engine.start_permit(hub, principal).await?;
        rest.engine.make_room_for_hub(hub, principal).await?;
        let handle = rest.engine.hub_for(hub, principal).await?;
        drop(start_permit);
        return Ok(handle.ask(action, key).await);
    }
    Ok(commanded.ask(action, key).await)
}

fn answer(request: &Request, outcome: Result<Done, CommandError>) -> Result<Response, RestError> {
    let is_repeatable = request.repeatable.is_some();
    let outcome = outcome.map_err(|error| match error {
        CommandError::OtherRequest if is_repeatable => RestError::rejected(
            StatusCode::BAD_REQUEST,
            REPEATABLE_ID,
            "Another request had this request id.",
        ),
        error => error.into(),
    })?;
    let mut response = request.call.operation.done.into_response();
    // A retry of a repeatable request must get exactly the original response, so it gets no extra header.
    if outcome == Done::Repeated && !is_repeatable {
        response.headers_mut().insert(DUPLICATE, HeaderValue::from_static("true"));
    }
    Ok(response)
}
