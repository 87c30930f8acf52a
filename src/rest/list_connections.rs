//! Paginated listings of the connections in a group: Azure's, and one with their presence.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::Response;
use oncewire_core::hub::GroupMember;
use oncewire_protocol::wire::ConnectionId;
use serde::Serialize;
use url::Url;

use super::error::RestError;
use super::paging::{invalid_token, next_link, page_response};
use super::{Request, RestApi};
use crate::engine::{CommandTarget, HubHandle};

/// The maximum and default number of connections in a page.
const PAGE_ROWS_MAX: u32 = 200;
/// The maximum total size of the connection ids and user ids in a page, in bytes. A page with a single
/// connection may exceed it.
const PAGE_ID_BYTES_MAX: usize = 256 * 1024;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConnectionList<Row> {
    /// The page's connections. The field is named as in Azure's API.
    value: Vec<Row>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_link: Option<Url>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConnectionRow {
    connection_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_id: Option<String>,
}

impl ConnectionRow {
    fn new(member: &GroupMember) -> Self {
        Self {
            connection_id: member.connection_id.to_string(),
            user_id: member.user_id.as_ref().map(ToString::to_string),
        }
    }
}

#[derive(Serialize)]
struct PresenceRow {
    #[serde(flatten)]
    connection: ConnectionRow,
    away: bool,
    metadata: BTreeMap<String, String>,
}

impl PresenceRow {
    fn new(member: &GroupMember) -> Self {
        let mut metadata = BTreeMap::new();
        for (key, value) in member.state.metadata.iter() {
            metadata.insert(key.to_owned(), value.to_owned());
        }
        Self {
            connection: ConnectionRow::new(member),
            away: member.state.is_away,
            metadata,
        }
    }
}

/// Returns one page of the group's connections.
pub(super) async fn list(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let hub = api.engine.hub_with_sessions(&request.call.hub).await?;
    list_page(api, request, hub, ConnectionRow::new).await
}

/// Returns one page of the group's members, with the state that watchers see. Fails with 404 if the group has no
/// presence rule, because the hub then doesn't record who is away.
pub(super) async fn list_presence(api: &RestApi, request: &Request) -> Result<Response, RestError> {
    let call = &request.call;
    // The rules that count are those in the hub's log, so a hub that would have some is created.
    let would_have_presence = || {
        let rules = api.engine.current_config().get().rules(call.hub.as_str());
        !rules.presence.is_empty()
    };
    let CommandTarget::Hub(hub) = api.find_hub(request, would_have_presence).await? else {
        return Err(no_presence_rule());
    };
    let group = call.group()?;
    if !hub.has_presence_rule(group).await? {
        return Err(no_presence_rule());
    }
    list_page(api, request, Some(hub), PresenceRow::new).await
}

fn no_presence_rule() -> RestError {
    RestError::new(
        StatusCode::NOT_FOUND,
        "Error.Presence.NoRule",
        "Presence",
        "The group has no presence. Add a [[hubs.\"NAME\".presence]] section that matches it to the gateway's \
         configuration. If you have, `oncewire rules apply --dry-run` shows why the change waits.",
    )
}

/// Returns one page of the group's members, which is empty without a `hub`. The next page starts after this page's
/// last connection, even if members join or leave in between.
async fn list_page<Row: Serialize>(
    api: &RestApi,
    request: &Request,
    hub: Option<HubHandle>,
    to_row: fn(&GroupMember) -> Row,
) -> Result<Response, RestError> {
    let Request { call, query, .. } = request;
    let rows_max = query.number("maxpagesize", 1..=PAGE_ROWS_MAX)?;
    // The query parameter `top` limits the number of rows over all pages.
    let top = query.number("top", 1..=i32::MAX as u32)?;
    let group = call.group()?;
    let tokens = &api.continuation_tokens;
    let mut after = None;
    if let Some(token) = query.get("continuationToken")? {
        let last_id = tokens.verify(token, call.hub.as_str(), group.as_str());
        after = Some(ConnectionId::new(&last_id.ok_or_else(invalid_token)?));
    }
    let page_size = rows_max
        .unwrap_or(PAGE_ROWS_MAX)
        .min(top.unwrap_or(u32::MAX));
    let mut members = match hub {
        // Fetch one extra row to find out whether there is another page.
        Some(hub) => {
            hub.members(group.clone(), after, page_size as usize + 1)
                .await?
        }
        None => Vec::new(),
    };
    let count = rows_that_fit(&members).min(page_size as usize);
    let has_more = members.len() > count;
    members.truncate(count);
    let remaining_top = top.map(|top| top.saturating_sub(count as u32));
    let next_link = match members.last() {
        Some(last) if has_more && remaining_top != Some(0) => {
            let token = tokens.issue(
                call.hub.as_str(),
                group.as_str(),
                last.connection_id.as_str(),
            );
            Some(next_link(api, request, rows_max, remaining_top, &token)?)
        }
        _ => None,
    };
    let page = ConnectionList {
        value: members.iter().map(to_row).collect(),
        next_link,
    };
    page_response(api, request, &page)
}

/// Returns how many members, counted from the first, have ids that together fit in `PAGE_ID_BYTES_MAX`. The
/// result is at least 1, even if `members` is empty.
fn rows_that_fit(members: &[GroupMember]) -> usize {
    let mut bytes = 0;
    for (index, member) in members.iter().enumerate() {
        let user_bytes = member
            .user_id
            .as_ref()
            .map_or(0, |user_id| user_id.as_str().len());
        bytes += member.connection_id.as_str().len() + user_bytes;
        if bytes > PAGE_ID_BYTES_MAX {
            return index.max(1);
        }
    }
    members.len().max(1)
}
