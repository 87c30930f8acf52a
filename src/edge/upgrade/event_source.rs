//! Opens the session of a client that reads one group as Server-Sent Events. It passes the same steps as a new
//! WebSocket session, but gets an endless 200 response instead of the 101.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::{ALLOW, ORIGIN, SEC_WEBSOCKET_PROTOCOL};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_core::log::{Position, Rewind};
use oncewire_core::session::Transport;
use oncewire_protocol::wire::{GroupName, Subprotocol};

use super::new_session::GroupReader;
use super::request::{SubprotocolSelection, access_token, authenticate};
use super::{AttachedClient, Handshake, describe};
use crate::edge::admission::{SlotKind, StageHandle};
use crate::edge::origin::{may_be_rebound, may_upgrade};
use crate::edge::query::Query;
use crate::edge::refusal::UpgradeError;
use crate::edge::shared::Shared;
use crate::edge::sse;
use crate::engine;
use crate::query::parameters;

/// Responds to a request for the events of `group`. The listener replaces a 503.
pub(super) async fn respond(
    shared: Arc<Shared>,
    hub: &str,
    group: &str,
    request: Request,
) -> Response {
    let request_info = describe(&request, Some(hub));
    let (mut head, _) = request.into_parts();
    let mut handshake = Handshake::new(&shared, &mut head, request_info);
    handshake.slot_kind = SlotKind::Reader;
    let origin = head.headers.get(ORIGIN).cloned();
    let result = if !may_upgrade(&head.headers, &handshake.config, true) {
        Err(UpgradeError::ForeignOrigin)
    } else if head.method == Method::GET {
        Box::pin(accept(&mut handshake, head, hub, group)).await
    } else if head.method == Method::OPTIONS {
        Ok(StatusCode::NO_CONTENT.into_response())
    } else {
        Ok((StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET, OPTIONS")]).into_response())
    };
    let is_foreign = matches!(result, Err(UpgradeError::ForeignOrigin));
    let mut response = result.unwrap_or_else(|refusal| {
        shared.refusals.report(&refusal, &handshake.request_info);
        refusal.into_response()
    });
    if !is_foreign {
        sse::allow_origin(&mut response, origin);
    }
    response
}

/// Opens the session, and starts writing its events.
async fn accept(
    handshake: &mut Handshake,
    mut head: Parts,
    hub: &str,
    group: &str,
) -> Result<Response, UpgradeError> {
    // Without an offer, the `connect` handler can't choose another subprotocol.
    head.headers.remove(SEC_WEBSOCKET_PROTOCOL);
    let shared = Arc::clone(&handshake.shared);
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    let identity = &shared.edge.identity;
    let now = engine::wall_clock().unix_seconds();
    let params = authenticate(&head, hub, &query, identity, &handshake.config, now);
    let params = handshake.with_deadline(params).await;
    let mut params = params.inspect_err(|refusal| handshake.note_refused_user(&head, refusal))?;
    if access_token(&head, &query).is_none() && may_be_rebound(&head.headers, &handshake.config) {
        return Err(UpgradeError::ForeignHost);
    }
    let group = GroupName::new(group).map_err(|_| UpgradeError::BadGroupInPath)?;
    if let Some(text) = parameter(&head, "rewind") {
        let rewind = Rewind::parse(&text).map_err(|_| UpgradeError::BadParameter("rewind"))?;
        params.rewind = Some(rewind);
    }
    let last_event = last_event(&head)?;
    handshake.refuse_if_closing()?;
    let reader = GroupReader {
        group: group.clone(),
        last_event,
    };
    let selection = SubprotocolSelection {
        subprotocol: Subprotocol::Json,
        offered_name: None,
    };
    let AttachedClient {
        hub,
        socket,
        mut slot,
        has_gap,
        ..
    } = handshake
        .open_session(&head, params, selection, Some(reader))
        .await?;
    let start = async { socket.reader_start().await.ok_or(UpgradeError::Unavailable) };
    let mut start = handshake.with_deadline(start).await?;
    if has_gap || (last_event.is_some() && !start.has_history) {
        start.is_complete = false;
    }
    let stage_handle: Option<Arc<StageHandle>> = head.extensions.remove();
    let stage_handle = stage_handle.ok_or(UpgradeError::Unavailable)?;
    stage_handle.start_streaming();
    socket.attachment().set_transport(Transport::EventSource);
    slot.mark_open(&socket.attachment().outbox, handshake.permit.take());
    let ping_seconds = handshake.config.hub(hub.as_str()).websocket_ping_seconds;
    let writer = sse::EventWriter {
        socket,
        group,
        start,
        heartbeat_interval: Duration::from_secs(ping_seconds),
        stage_handle,
        counters: Arc::clone(shared.edge.engine.counters()),
    };
    Ok(sse::event_stream(writer.spawn(slot, &shared.tasks)))
}

/// Returns the position and part of the client's last event, if it names one. The header wins, because a
/// browser reconnects with its first URL.
fn last_event(head: &Parts) -> Result<Option<(Position, u32)>, UpgradeError> {
    let text = match head.headers.get("last-event-id") {
        Some(id) if !id.is_empty() => String::from_utf8_lossy(id.as_bytes()).into_owned(),
        _ => parameter(head, "lastEventId").unwrap_or_default(),
    };
    if text.is_empty() {
        return Ok(None);
    }
    match Rewind::parse(&text) {
        Ok(Rewind::AfterMessage(position, part)) => Ok(Some((position, part))),
        Ok(Rewind::After(position)) => Ok(Some((position, u32::MAX))),
        _ => Err(UpgradeError::BadEventId),
    }
}

/// Returns the last value of a query parameter.
fn parameter(head: &Parts, name: &str) -> Option<String> {
    let all = parameters(head.uri.query()?);
    let named = all.filter(|parameter| parameter.name.eq_ignore_ascii_case(name));
    Some(named.last()?.value.into_owned())
}
