//! Handlers for the `/demo/` endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use url::Url;

use super::body::JsonBody;
use super::refusal::Refusal;
use super::site::Reached;
use super::{Demo, HUB, STALL_MILLISECONDS_MAX, USER_BYTES_MAX};
use crate::auth::{ClientGrant, SignError};
use crate::config::{Durability, Store};
use crate::edge::Fault;
use crate::engine;
use crate::telemetry;

/// The lifetime of the page's access tokens, in seconds. The page gets a new token for each new session.
const TOKEN_VALIDITY_SECONDS: u64 = 60 * 60;

/// The request body of `POST /demo/negotiate`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Negotiate {
    user: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Negotiated {
    url: String,
    hub: &'static str,
    user_id: String,
}

/// `POST /demo/negotiate`: returns a URL with which the page can open a session in [`HUB`].
pub(super) async fn negotiate(
    State(demo): State<Arc<Demo>>,
    Extension(Reached(base)): Extension<Reached>,
    JsonBody(Negotiate { user }): JsonBody<Negotiate>,
) -> Result<Response, Refusal> {
    if user.trim().is_empty() || user.len() > USER_BYTES_MAX {
        return Err(Refusal::BadUser);
    }
    let url = client_url(&demo, &base, &user).map_err(|_| Refusal::NoToken)?;
    Ok(answer(&Negotiated { url: url.into(), hub: HUB, user_id: user }))
}

/// Returns a client URL, including an access token, under the base URL `reached`.
///
/// If public URLs are configured, only tokens for those are valid. So if `reached` is not one of them, as
/// with loopback, the token is signed for the first public URL.
fn client_url(demo: &Demo, reached: &Url, user: &str) -> Result<Url, SignError> {
    let now_unix_seconds = engine::wall_clock().unix_seconds();
    let grant = ClientGrant {
        endpoint: reached,
        hub: HUB,
        user_id: Some(user),
        roles: &["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"].map(str::to_owned),
        groups: &[],
        validity_seconds: TOKEN_VALIDITY_SECONDS,
    };
    let mut url = demo.access_keys.client_url(&grant, now_unix_seconds)?;
    let public_urls = &demo.config.public_urls;
    if let Some(public) = public_urls.first().filter(|_| !public_urls.contains(reached)) {
        let grant = ClientGrant { endpoint: public, ..grant };
        let token = demo.access_keys.sign_client_token(&grant, now_unix_seconds)?;
        url.query_pairs_mut().clear().append_pair("access_token", &token);
    }
    Ok(url)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    boot: String,
    process: u32,
    store: &'static str,
    durability: &'static str,
    can_restart: bool,
    version: &'static str,
    /// This gateway's name, in a cluster.
    node: Option<String>,
    /// The requested connection ids whose sockets are on this gateway.
    sockets: Vec<String>,
}

/// The query of `GET /demo/status`: a comma-separated list of connection ids.
#[derive(Deserialize)]
pub(super) struct Sessions {
    #[serde(default)]
    sessions: String,
}

/// `GET /demo/status`: reports the store, its durability, the boot id, and which of the requested sessions
/// have a socket on this gateway.
pub(super) async fn status(State(demo): State<Arc<Demo>>, Query(asked): Query<Sessions>) -> Response {
    answer(&Status {
        boot: format!("{:032x}", demo.boot.0),
        process: std::process::id(),
        store: match demo.config.store {
            Store::Disk => "disk",
            Store::Nats => "nats",
            Store::Memory => "memory",
        },
        durability: match demo.config.hub(HUB).durability {
            Durability::Sync => "sync",
            Durability::Os => "os",
            Durability::Memory => "memory",
        },
        can_restart: demo.is_supervised,
        version: env!("CARGO_PKG_VERSION"),
        node: demo.config.node().map(|node| node.as_str().to_owned()),
        sockets: asked
            .sessions
            .split(',')
            .filter(|id| demo.faults.has_socket(id))
            .map(str::to_owned)
            .collect(),
    })
}

/// A request body that selects a socket by its connection id.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct OnSocket {
    connection_id: String,
}

/// The request body of `POST /demo/faults/stall`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Stall {
    connection_id: String,
    milliseconds: u64,
}

/// `POST /demo/faults/cut`: drops the socket without a close frame.
pub(super) async fn cut(
    State(demo): State<Arc<Demo>>,
    JsonBody(OnSocket { connection_id }): JsonBody<OnSocket>,
) -> Result<StatusCode, Refusal> {
    make(&demo, &connection_id, Fault::Cut)
}

/// `POST /demo/faults/stall`: suspends reads and writes on the socket for the given time.
pub(super) async fn stall(
    State(demo): State<Arc<Demo>>,
    JsonBody(Stall { connection_id, milliseconds }): JsonBody<Stall>,
) -> Result<StatusCode, Refusal> {
    if !(1..=STALL_MILLISECONDS_MAX).contains(&milliseconds) {
        return Err(Refusal::BadStall);
    }
    make(&demo, &connection_id, Fault::Stall(Duration::from_millis(milliseconds)))
}

/// `POST /demo/faults/lose-next-ack`: executes the next publish, then drops the socket instead of sending the
/// ack.
pub(super) async fn lose_next_ack(
    State(demo): State<Arc<Demo>>,
    JsonBody(OnSocket { connection_id }): JsonBody<OnSocket>,
) -> Result<StatusCode, Refusal> {
    make(&demo, &connection_id, Fault::LoseNextAck)
}

fn make(demo: &Demo, connection_id: &str, fault: Fault) -> Result<StatusCode, Refusal> {
    if demo.faults.make(connection_id, fault) { Ok(StatusCode::NO_CONTENT) } else { Err(Refusal::NoSocket) }
}

/// The delay between accepting a restart request and killing the process, so that the response can be sent.
const LAST_ANSWER_WAIT: Duration = Duration::from_millis(100);

/// The request body of `POST /demo/restart`. With a connection id, only the gateway that has that session's
/// socket restarts.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Restart {
    connection_id: Option<String>,
}

/// `POST /demo/restart`: this process kills itself, and its supervisor starts it again.
pub(super) async fn restart(
    State(demo): State<Arc<Demo>>,
    JsonBody(Restart { connection_id }): JsonBody<Restart>,
) -> Result<StatusCode, Refusal> {
    if !demo.is_supervised {
        return Err(Refusal::NoSupervisor);
    }
    if connection_id.is_some_and(|id| !demo.faults.has_socket(&id)) {
        return Err(Refusal::NoSocket);
    }
    tracing::info!(fault = "restart", effect = "this process is killed", "fault made");
    tokio::spawn(async {
        tokio::time::sleep(LAST_ANSWER_WAIT).await;
        // Flush buffered log lines before the process dies. Blocking other tasks no longer matters.
        telemetry::flush();
        kill_this_process();
    });
    Ok(StatusCode::ACCEPTED)
}

/// Sends SIGKILL to this process, so that no shutdown code runs.
fn kill_this_process() {
    use rustix::process::{Signal, getpid, kill_process};
    if let Err(error) = kill_process(getpid(), Signal::KILL) {
        tracing::error!(%error, "this process can't be killed");
    }
}

fn answer(body: &impl Serialize) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    match serde_json::to_vec(body) {
        Ok(json) => (headers, json).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
