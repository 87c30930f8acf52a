//! Tells the demo page how full a session's outbox is. A client that reads nothing can't know that.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::response::Response;
use oncewire_protocol::wire::{ConnectionId, HubName};
use serde::{Deserialize, Serialize};

use super::{Demo, json_response};
use crate::config::DEMO_HUBS;

/// The query string of `GET /demo/outbox`.
#[derive(Deserialize)]
pub(super) struct OutboxQuery {
    /// The session's connection id.
    #[serde(default)]
    session: String,
}

/// The response body of `GET /demo/outbox`.
#[derive(Serialize)]
struct Outbox {
    /// The number of messages that the client has not acknowledged, or `None` if no hub of the demo has the session.
    messages: Option<usize>,
}

/// `GET /demo/outbox`: returns the number of messages in a session's outbox.
pub(super) async fn show(
    State(demo): State<Arc<Demo>>,
    Query(query): Query<OutboxQuery>,
) -> Response {
    let id = ConnectionId::new(&query.session);
    for name in DEMO_HUBS.into_iter().flat_map(HubName::new) {
        if let Ok(Some(hub)) = demo.engine.peek_hub(&name)
            && let Ok(Some(session)) = hub.session_details(id.clone()).await
        {
            let messages = Some(session.summary.outbox_messages);
            return json_response(Outbox { messages });
        }
    }
    json_response(Outbox { messages: None })
}
