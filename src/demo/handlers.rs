//! Handlers for the `/demo/` endpoints. The demo page calls them to get access tokens, to read the gateway's
//! status, and to inject faults: simulated failures of a socket or of the process.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use url::Url;

use super::body::JsonBody;
use super::error::DemoError;
use super::site::BaseUrl;
use super::{Demo, HUB, STALL_MILLISECONDS_MAX, USER_BYTES_MAX, json_response};
use crate::auth::{ClientGrant, SignError, is_valid_user};
use crate::config::{DEMO_GUARD_HUBS, DEMO_SMALL_HUB, Durability, Store};
use crate::edge::Fault;
use crate::engine;
use crate::telemetry;

/// The lifetime of the page's access tokens, in seconds. The page gets a new token for each new session.
const TOKEN_VALIDITY_SECONDS: u64 = 60 * 60;

/// The roles that all of the page's access tokens have.
const GROUP_ROLES: [&str; 2] = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];

/// The request body of `POST /demo/negotiate`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct NegotiateRequest {
    /// The user id to put in the access token.
    user: String,
    /// Selects the hub:
    ///
    /// * `Some(true)`: the hub whose retry guard has its default.
    /// * `Some(false)`: the hub whose retry guard is off.
    /// * `None`: the chat hub.
    retry_guard: Option<bool>,
    /// If true, selects the hub with small limits instead.
    #[serde(default)]
    small: bool,
}

/// The response body of `POST /demo/negotiate`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NegotiateResponse {
    /// The WebSocket URL to connect to, including an access token.
    url: String,
    hub: &'static str,
    user_id: String,
    /// The hub's setting `outbox_messages_max`.
    outbox_messages_max: usize,
    /// The hub's setting `session_retention_seconds`.
    retention_seconds: u64,
}

/// `POST /demo/negotiate`: returns a URL with which the page can open a session in one of its hubs.
pub(super) async fn negotiate(
    State(demo): State<Arc<Demo>>,
    Extension(BaseUrl(base)): Extension<BaseUrl>,
    JsonBody(NegotiateRequest {
        user,
        retry_guard,
        small,
    }): JsonBody<NegotiateRequest>,
) -> Result<Response, DemoError> {
    if user.is_empty() || !is_valid_user(&user) || user.len() > USER_BYTES_MAX {
        return Err(DemoError::BadUser);
    }
    let hub = match retry_guard {
        _ if small => DEMO_SMALL_HUB,
        Some(is_on) => DEMO_GUARD_HUBS[usize::from(is_on)],
        None => HUB,
    };
    let settings = demo.config.hub(hub);
    let roles = GROUP_ROLES.map(str::to_owned);
    let url = client_url(&demo, &base, hub, &user, &roles).map_err(|_| DemoError::SigningFailed)?;
    Ok(json_response(NegotiateResponse {
        url: url.into(),
        hub,
        user_id: user,
        outbox_messages_max: settings.outbox_messages_max,
        retention_seconds: settings.session_retention_seconds,
    }))
}

/// The request body of `POST /demo/queue`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct QueueRequest {}

/// The response body of `POST /demo/queue`.
#[derive(Serialize)]
struct QueueResponse {
    /// The WebSocket URL to connect to, including an access token.
    url: String,
    /// The name of the subscription, and of the group that it takes.
    name: String,
}

/// `POST /demo/queue`: creates a subscription, and returns a URL whose sessions may work on only that one.
pub(super) async fn queue(
    State(demo): State<Arc<Demo>>,
    Extension(BaseUrl(base)): Extension<BaseUrl>,
    JsonBody(QueueRequest {}): JsonBody<QueueRequest>,
) -> Result<Response, DemoError> {
    let name = demo.queues.create().await?.as_str().to_owned();
    let mut roles = GROUP_ROLES.map(str::to_owned).to_vec();
    roles.push(format!("oncewire.subscribe.{name}"));
    // A user of its own, so that the limits for one user are not shared among visitors.
    let url = client_url(&demo, &base, HUB, &name, &roles).map_err(|_| DemoError::SigningFailed)?;
    Ok(json_response(QueueResponse {
        url: url.into(),
        name,
    }))
}

/// Returns the WebSocket URL, including an access token, with which `user` can connect to `hub`. It is built
/// from `base_url`, the URL at which the browser reached the page.
///
/// If the `public_urls` setting is not empty, the gateway accepts only tokens whose audience is one of those
/// URLs. So if `base_url` is another URL, such as a loopback address, the token gets the first of
/// `public_urls` as its audience.
fn client_url(
    demo: &Demo,
    base_url: &Url,
    hub: &str,
    user: &str,
    roles: &[String],
) -> Result<Url, SignError> {
    let issued_at = engine::issue_time();
    let grant = ClientGrant {
        endpoint: base_url,
        hub,
        user_id: Some(user),
        roles,
        groups: &[],
        validity_seconds: TOKEN_VALIDITY_SECONDS,
    };
    let mut url = demo.access_keys.client_url(&grant, issued_at)?;
    let public_urls = &demo.config.public_urls;
    if let Some(public_url) = public_urls.first()
        && !public_urls.contains(base_url)
    {
        let grant = ClientGrant {
            endpoint: public_url,
            ..grant
        };
        let token = demo.access_keys.sign_client_token(&grant, issued_at)?;
        url.query_pairs_mut()
            .clear()
            .append_pair("access_token", &token);
    }
    Ok(url)
}

/// The response body of `GET /demo/status`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusResponse {
    /// The boot id, which identifies this run of the process, in hexadecimal.
    boot: String,
    /// The process id.
    process: u32,
    store: Store,
    durability: Durability,
    /// True if `POST /demo/restart` is available, because a supervisor would restart the process.
    can_restart: bool,
    version: &'static str,
    /// This gateway's name in its cluster, or `None` if it is not in a cluster.
    node: Option<String>,
    /// The connection ids from the request's query whose sockets are on this gateway.
    sockets: Vec<String>,
}

/// The query string of `GET /demo/status`.
#[derive(Deserialize)]
pub(super) struct StatusQuery {
    /// The connection ids of the sessions to look for on this gateway, separated by commas.
    #[serde(default)]
    sessions: String,
}

/// `GET /demo/status`: reports the store, its durability, the boot id, and which of the requested sessions
/// have a socket on this gateway.
pub(super) async fn status(
    State(demo): State<Arc<Demo>>,
    Query(query): Query<StatusQuery>,
) -> Response {
    let local_ids = query
        .sessions
        .split(',')
        .filter(|id| demo.faults.has_socket(id));
    json_response(StatusResponse {
        boot: format!("{:032x}", demo.boot.0),
        process: std::process::id(),
        store: demo.config.store,
        durability: demo.config.hub(HUB).durability,
        can_restart: demo.is_supervised,
        version: env!("CARGO_PKG_VERSION"),
        node: demo.config.node().map(|node| node.as_str().to_owned()),
        sockets: local_ids.map(str::to_owned).collect(),
    })
}

/// A request body that selects a socket by its connection id.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct SocketRequest {
    connection_id: String,
}

/// The request body of `POST /demo/faults/stall`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct StallRequest {
    connection_id: String,
    /// The time for which the socket's reads and writes are suspended.
    milliseconds: u64,
}

/// `POST /demo/faults/cut`: drops the socket without a close frame.
pub(super) async fn cut(
    State(demo): State<Arc<Demo>>,
    JsonBody(SocketRequest { connection_id }): JsonBody<SocketRequest>,
) -> Result<StatusCode, DemoError> {
    inject_fault(&demo, &connection_id, Fault::Cut)
}

/// `POST /demo/faults/stall`: suspends reads and writes on the socket for the given time.
pub(super) async fn stall(
    State(demo): State<Arc<Demo>>,
    JsonBody(request): JsonBody<StallRequest>,
) -> Result<StatusCode, DemoError> {
    if !(1..=STALL_MILLISECONDS_MAX).contains(&request.milliseconds) {
        return Err(DemoError::BadStall);
    }
    let duration = Duration::from_millis(request.milliseconds);
    inject_fault(&demo, &request.connection_id, Fault::Stall(duration))
}

/// `POST /demo/faults/lose-next-ack`: lets the gateway execute the socket's next request that has an ack id,
/// and then drops the socket instead of sending the ack.
pub(super) async fn lose_next_ack(
    State(demo): State<Arc<Demo>>,
    JsonBody(SocketRequest { connection_id }): JsonBody<SocketRequest>,
) -> Result<StatusCode, DemoError> {
    inject_fault(&demo, &connection_id, Fault::LoseNextAck)
}

fn inject_fault(demo: &Demo, connection_id: &str, fault: Fault) -> Result<StatusCode, DemoError> {
    if demo.faults.inject(connection_id, fault) {
        Ok(StatusCode::NO_CONTENT)
    } else {
        Err(DemoError::NoSocket)
    }
}

/// The delay between accepting a restart request and killing the process, so that the response can be sent.
const KILL_DELAY: Duration = Duration::from_millis(100);

/// The request body of `POST /demo/restart`. If `connection_id` is set, the request is refused unless this
/// gateway has that session's socket. So behind a cluster's load balancer, the page can repeat the request
/// until it reaches the gateway that the session is connected to.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct RestartRequest {
    connection_id: Option<String>,
}

/// `POST /demo/restart`: this process kills itself, and its supervisor starts it again.
pub(super) async fn restart(
    State(demo): State<Arc<Demo>>,
    JsonBody(RestartRequest { connection_id }): JsonBody<RestartRequest>,
) -> Result<StatusCode, DemoError> {
    if !demo.is_supervised {
        return Err(DemoError::NoSupervisor);
    }
    if connection_id.is_some_and(|id| !demo.faults.has_socket(&id)) {
        return Err(DemoError::NoSocket);
    }
    tracing::info!(
        fault = "restart",
        effect = "this process is killed",
        "fault injected"
    );
    tokio::spawn(async {
        tokio::time::sleep(KILL_DELAY).await;
        // Flush buffered log lines before the process dies. The call blocks this thread, which is harmless
        // because the process is killed next.
        telemetry::flush();
        // SIGKILL, so that no shutdown code runs.
        if let Err(error) = kill_process(getpid(), Signal::KILL) {
            tracing::error!(%error, "can't kill this process");
        }
    });
    Ok(StatusCode::ACCEPTED)
}
