//! The demo page and the HTTP endpoints that it calls. The page shows that delivery stays reliable under
//! injected faults: simulated failures, such as a dropped socket or a killed process.
//!
//! The demo is for development only. It is off by default, because anyone who can reach the page gets access
//! tokens for [`DEMO_HUBS`](crate::config::DEMO_HUBS) (but no other hub). Pages of other sites can't call its endpoints.

mod body;
mod error;
mod handlers;
mod links;
mod outbox;
mod page;
mod queues;
mod site;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use oncewire_core::log::BootId;

pub use self::queues::Queues;
use crate::auth::AccessKeys;
use crate::config::{Config, DEMO_HUB};
use crate::edge::FaultInjector;
use crate::engine::Engine;

/// The hub for the page's chat and its fault injection experiments.
pub const HUB: &str = DEMO_HUB;

/// The maximum size of a request body, in bytes.
pub const BODY_BYTES_MAX: usize = 4096;

/// The maximum number of subscriptions that the page's visitors have at a time. Gateways of a cluster that
/// create one at the same moment can exceed it by one each.
pub const QUEUES_MAX: usize = 64;

/// The maximum length of the user name for which the page requests an access token, in bytes.
const USER_BYTES_MAX: usize = 128;

/// The maximum duration of a stall, the fault that suspends a socket's reads and writes, in milliseconds.
const STALL_MILLISECONDS_MAX: u64 = 60_000;

/// The demo's dependencies on the rest of the gateway.
pub struct Demo {
    /// The gateway's configuration.
    pub config: Arc<Config>,
    /// The address of the admin listener, if the gateway serves the admin page there.
    pub admin_address: Option<SocketAddr>,
    /// The keys that sign the page's access tokens.
    pub access_keys: AccessKeys,
    /// The id of this run of the process.
    pub boot: BootId,
    /// True if a supervisor process, such as that of `oncewire dev`, restarts this process when it is killed.
    pub is_supervised: bool,
    /// The fault injector for the sockets of [`DEMO_HUBS`](crate::config::DEMO_HUBS).
    pub faults: Arc<FaultInjector>,
    /// The engine, which has the demo's hubs.
    pub engine: Engine,
    /// The subscriptions of the page's workers.
    pub queues: Queues,
}

/// Returns a router that serves the page at `/` and its endpoints under `/demo/`.
pub fn router(demo: Demo) -> Router {
    let config = Arc::clone(&demo.config);
    // In a cluster, a fault can be injected into a socket only by the gateway that the socket is connected
    // to. The page retries until the load balancer picks that gateway. Some balancers pick once per HTTP
    // connection, so close the connection after each response.
    let close_header = demo.config.node().map(|_| [(header::CONNECTION, "close")]);
    let api_routes = Router::new()
        .route("/demo/negotiate", post(handlers::negotiate))
        .route("/demo/queue", post(handlers::queue))
        .route("/demo/status", get(handlers::status))
        .route("/demo/outbox", get(outbox::show))
        .route("/demo/links", get(links::show))
        .route("/demo/faults/cut", post(handlers::cut))
        .route("/demo/faults/stall", post(handlers::stall))
        .route("/demo/faults/lose-next-ack", post(handlers::lose_next_ack))
        .route("/demo/restart", post(handlers::restart))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(middleware::map_response(move |response: Response| {
            std::future::ready((close_header.clone(), response))
        }))
        .with_state(Arc::new(demo));
    // `site::check` refuses requests from other sites. `route_layer` applies it to these routes only, and not
    // to requests for unknown paths.
    page::router()
        .merge(api_routes)
        .route_layer(middleware::from_fn_with_state(config, site::check))
}

/// Returns a JSON response that browsers must not cache.
fn json_response(body: impl serde::Serialize) -> Response {
    ([(header::CACHE_CONTROL, "no-store")], Json(body)).into_response()
}
