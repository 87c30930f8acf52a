//! The admin API and the admin page, served on the admin listener. Operators use them to inspect sessions,
//! groups and subscriptions, to close sessions, to change subscriptions and replay or purge their messages, and
//! to replace a hub's stored rules with those in the configuration.
//!
//! This module checks the admin key and limits the cost of each request. Only the list of a subscription's
//! messages contains payloads. The operations on one subscription, and all errors, are those of the REST API.

mod access;
mod backup;
mod connection;
mod lists;
mod overview;
mod page;
pub mod responses;
mod rules;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::{any, get, post};

use super::Health;
use crate::engine::Engine;
use crate::rest::{RestApi, RestError, serve_operator};
use crate::store::EmbeddedStore;
use access::Access;
pub(super) use access::Caller;
use lists::Lists;
use overview::Sampler;

/// Returns the router for the admin page and API, and a future that samples throughput once a second. The
/// caller must run that future alongside the router.
pub fn router(health: Health, rest: Arc<RestApi>) -> (Router, impl Future<Output = ()>) {
    let engine = health.engine.clone();
    let access = Arc::new(Access::new(engine.current_config().clone()));
    let lists = Arc::new(Lists::new(engine.clone()));
    let sampler = Arc::new(Sampler::new(health));
    let connection_route = get(connection::show)
        .delete(connection::close)
        .with_state(engine.clone());
    let api = Router::new()
        .route(
            "/admin/api/overview",
            get(overview::show).with_state(Arc::clone(&sampler)),
        )
        .route("/admin/api/connections", get(lists::connections))
        .route("/admin/api/groups", get(lists::groups))
        .route("/admin/api/subscriptions", get(lists::subscriptions))
        .route("/admin/api/audits", get(lists::audits))
        .route("/admin/api/ended-sessions", get(lists::ended_sessions))
        .route("/admin/api/refusals", get(lists::refusals))
        .route("/admin/api/hubs/{hub}/connections/{id}", connection_route)
        .route(
            "/admin/api/hubs/{hub}/users/{*path}",
            any(serve_operator).with_state(rest.clone()),
        )
        .route(
            "/admin/api/hubs/{hub}/subscriptions/{*path}",
            any(serve_operator).with_state(rest),
        )
        .merge(rules_router(engine))
        .route("/admin/api/{*other}", any(no_such_operation))
        .method_not_allowed_fallback(no_such_operation)
        .route_layer(from_fn_with_state(access, access::authorize))
        .with_state(lists);
    let router = api
        .merge(page::router())
        .route_layer(map_response(page::add_security_headers));
    (router, sampler.run())
}

/// Returns the router of the control socket. It authorizes nobody, and expects a [`Caller`] among
/// the extensions of each request.
///
/// Only this router has backups. They write to any path as the gateway's user, which the admin key
/// does not allow.
pub(super) fn control_router(engine: Engine, store: Arc<EmbeddedStore>) -> Router {
    rules_router(engine).route("/admin/api/backups", post(backup::create).with_state(store))
}

async fn no_such_operation() -> RestError {
    let message = "There is no such operation. Try /admin/api/overview.";
    RestError::new(StatusCode::NOT_FOUND, "Error.NotFound", "Request", message)
}

fn rules_router<S>(engine: Engine) -> Router<S> {
    let route = get(rules::changes).post(rules::changes);
    Router::new()
        .route("/admin/api/rule-changes", route)
        .with_state(engine)
}
