//! Fetches the data for `top` from the admin API.

use axum::http::Method;
use oncewire::admin::api::responses::{Connection, EndedSession, Group, List, Overview};
use oncewire_protocol::wire::HubName;

use crate::commands::admin_client::AdminClient;
use crate::failure::Failure;

/// The data for one screen.
pub struct Snapshot {
    /// The gateway's health and traffic, with a row for each hub and for each gateway of the cluster.
    pub overview: Overview,
    /// The sessions, with the one whose outbox is closest to its limit first.
    pub connections: List<Connection>,
    pub groups: List<Group>,
    /// The sessions that ended recently, each with the reason.
    pub ended_sessions: List<EndedSession>,
}

impl Snapshot {
    /// Fetches the overview, and up to 100 rows each of connections, groups and ended sessions. `hub` limits
    /// those three lists to one hub.
    pub async fn fetch(client: &AdminClient, hub: Option<&HubName>) -> Result<Self, Failure> {
        let hub = hub.map(|hub| ("hub", hub.as_str()));
        let list_query: Vec<_> = hub.into_iter().chain([("limit", "100")]).collect();
        Ok(Self {
            overview: client.call(Method::GET, "overview", &[]).await?,
            connections: client
                .call(
                    Method::GET,
                    "connections",
                    &[&list_query[..], &[("order", "outbox")]].concat(),
                )
                .await?,
            groups: client.call(Method::GET, "groups", &list_query).await?,
            ended_sessions: client
                .call(Method::GET, "ended-sessions", &list_query)
                .await?,
        })
    }
}
