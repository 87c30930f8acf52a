//! The admin API's handler for `oncewire rules apply`, which replaces the rules stored in hubs' logs with
//! those in this gateway's configuration.

use std::net::SocketAddr;

use axum::Json;
use axum::extract::{ConnectInfo, State};
use axum::http::{Method, Uri};

use super::connection::parse_hub_name;
use super::error::AdminError;
use crate::admin::rules::{RulesOutcome, RulesRequest};
use crate::engine::Engine;
use crate::query::{Parameter, parameters};

/// Handles `/admin/api/rule-changes`. `POST` replaces each hub's stored rules if they differ from the
/// configuration, and `GET` only lists the differences. The query parameter `hub` restricts either to one
/// hub.
pub(super) async fn changes(
    State(engine): State<Engine>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    method: Method,
    uri: Uri,
) -> Result<Json<Vec<RulesOutcome>>, AdminError> {
    let mut hub = None;
    for Parameter { name, value, .. } in parameters(uri.query().unwrap_or_default()) {
        if name != "hub" || hub.replace(parse_hub_name(&value)?).is_some() {
            return Err(AdminError::BadRequest(
                "The only parameter is hub, at most once.".to_owned(),
            ));
        }
    }
    if engine.is_isolated() {
        return Err(AdminError::Unavailable);
    }
    let caller = "key:admin".to_owned();
    let is_dry_run = method != Method::POST;
    Ok(Json(
        RulesRequest {
            caller,
            address: Some(peer.ip()),
            hub,
            is_dry_run,
        }
        .run(&engine)
        .await,
    ))
}
