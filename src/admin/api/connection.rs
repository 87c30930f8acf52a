//! The admin API handlers that show or close one connection. The API, like Azure, calls a session a
//! connection.

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::{Extension, Json};
use oncewire_core::hub::{ClientState, SessionDetails, SessionSummary};
use oncewire_core::log::{Audience, ClockOffset, Selection, Time};
use oncewire_core::session::Transport;
use oncewire_protocol::wire::{ConnectionId, HubName};

use super::access::Caller;
use super::responses::{Connection, ConnectionDetails};
use crate::admin::client_state_name;
use crate::engine::{Action, Engine, HubHandle, USER_BYTES_SHOWN_MAX, format_time};
use crate::rest::RestError;
use crate::telemetry::{AuditEntry, truncate_with_ellipsis};

/// The reason given when an operator closes a session. The client gets it, and so does the event handler, in
/// the `disconnected` event.
const CLOSE_REASON: &str = "Closed by an operator.";

/// Handles `GET /admin/api/hubs/{hub}/connections/{id}`.
pub(super) async fn show(
    State(engine): State<Engine>,
    path: Result<Path<(String, String)>, PathRejection>,
) -> Result<Json<ConnectionDetails>, RestError> {
    let Path((hub, id)) = path.map_err(|_| no_such_connection())?;
    let name = parse_hub_name(&hub)?;
    let hub = find_hub(&engine, &name).await?;
    let details = hub.session_details(ConnectionId::new(&id)).await;
    let SessionDetails {
        summary,
        groups,
        permissions,
        token,
        is_revoked,
    } = details
        .map_err(|_| RestError::unavailable())?
        .ok_or_else(no_such_connection)?;
    let stated_expiry = token
        .stated_expiry
        .map(|seconds| Time(0).plus_seconds(seconds.get().into()));
    Ok(Json(ConnectionDetails {
        connection: connection_row(&name, &summary, hub.clock_offset()),
        user_id: summary.user_id.as_ref().map(|id| id.as_str().to_owned()),
        group_names: groups.iter().map(ToString::to_string).collect(),
        roles: permissions.roles,
        granted_roles: permissions.granted,
        revoked_roles: permissions.revoked,
        token_expires_at: token.expires_at.or(stated_expiry).map(format_time),
        ends_with_token: token.expires_at.is_some(),
        is_token_revoked: is_revoked,
    }))
}

/// Handles `DELETE /admin/api/hubs/{hub}/connections/{id}`.
pub(super) async fn close(
    State(engine): State<Engine>,
    Extension(caller): Extension<Caller>,
    path: Result<Path<(String, String)>, PathRejection>,
    uri: Uri,
) -> Result<StatusCode, RestError> {
    let Path((hub, id)) = path.map_err(|_| no_such_connection())?;
    let audit = AuditEntry::start(caller.name, caller.address, "close", uri.path());
    let outcome = close_session(&engine, &hub, ConnectionId::new(&id)).await;
    match &outcome {
        Ok(()) => audit.succeeded(),
        Err(error) => audit.failed(error.status),
    }
    outcome.map(|()| StatusCode::NO_CONTENT)
}

/// Closes a session by appending a record to its hub's log, as the REST API does. So in a cluster, this
/// gateway need not be the session's holder.
async fn close_session(engine: &Engine, hub: &str, id: ConnectionId) -> Result<(), RestError> {
    let hub = find_hub(engine, &parse_hub_name(hub)?).await?;
    if engine.is_isolated() {
        return Err(RestError::unavailable());
    }
    let audience = Audience::Connection(id);
    if !hub
        .has_sessions(audience.clone())
        .await
        .map_err(|_| RestError::unavailable())?
    {
        return Err(no_such_connection());
    }
    let close = Action::Close {
        selection: Selection::unfiltered(audience),
        reason: CLOSE_REASON.to_owned(),
    };
    hub.execute(close, None)
        .await
        .map(drop)
        .map_err(|_| RestError::unavailable())
}

/// Returns the hub. Fails with 404 if the hub does not exist, or is closed and so has no
/// sessions.
async fn find_hub(engine: &Engine, name: &HubName) -> Result<HubHandle, RestError> {
    let hub = engine
        .hub_with_sessions(name)
        .await
        .map_err(|_| RestError::unavailable())?;
    hub.ok_or_else(no_such_connection)
}

fn no_such_connection() -> RestError {
    let message = "This hub has no such connection. It may have ended.";
    RestError::new(
        StatusCode::NOT_FOUND,
        "Error.Connection.NotExisted",
        "Connection",
        message,
    )
}

pub(super) fn parse_hub_name(name: &str) -> Result<HubName, RestError> {
    HubName::new(name)
        .map_err(|error| RestError::bad_request("hub", format!("Invalid hub name: {error}.")))
}

/// Returns the session's user id, truncated if it is long.
pub(super) fn display_user(session: &SessionSummary) -> Option<String> {
    session
        .user_id
        .as_ref()
        .map(|user| truncate_with_ellipsis(user.as_str(), USER_BYTES_SHOWN_MAX))
}

/// Converts a session's summary into its form in a response.
pub(super) fn connection_row(
    hub: &HubName,
    session: &SessionSummary,
    clock_offset: ClockOffset,
) -> Connection {
    let format = |time| format_time(clock_offset.to_wall_time(time));
    let times = session.socket_times;
    Connection {
        hub: hub.to_string(),
        id: session.connection_id.to_string(),
        user: display_user(session),
        subprotocol: session.subprotocol.name().map(str::to_owned),
        state: state_name(session).to_owned(),
        connected_at: times.map(|times| format(times.attached_at())),
        last_heard_at: times.map(|times| format(times.heard_at())),
        transport: session.transport.map(transport_name),
        node: session.node.as_ref().map(ToString::to_string),
        groups: session.groups,
        outbox_messages: session.outbox_messages,
        outbox_bytes: session.outbox_bytes,
        outbox_percent: session.outbox_millionths as f64 / 10_000.0,
    }
}

fn transport_name(transport: Transport) -> &'static str {
    match transport {
        Transport::WebSocket => "websocket",
        Transport::Http => "http",
        Transport::EventSource => "sse",
    }
}

fn state_name(session: &SessionSummary) -> &'static str {
    match session.client_state {
        ClientState::Connected if session.is_silent => "silent",
        ClientState::Remote if session.is_away => "away",
        state => client_state_name(state),
    }
}
