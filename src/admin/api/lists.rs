//! The admin API's lists of connections, groups, subscriptions, delivery audits, ended sessions and refusals.
//!
//! The last two come from lists in memory. The other lists need a scan, which here means querying the
//! hubs one after another, not reading the log. Only one such scan runs at a time, however many requests
//! there are. A scan keeps only the rows that sort first, and has a timeout.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use oncewire_core::hub::{SessionSummary, SubscriptionStatus};
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName};
use tokio::sync::Mutex;

use super::connection::{self, display_user, parse_hub_name};
use super::responses::{Connection, EndedSession, Group, HubAudit, List, RefusalRow, Subscription};
use crate::admin::backlog_fill_ratio;
use crate::engine::{Engine, HubHandle, ScanThrottle};
use crate::query::{Parameter, parameters};
use crate::rest::{RestError, SubscriptionReport};
use crate::telemetry::{LabelValue as _, SessionEnd};

/// The maximum number of rows in a response.
pub(super) const ROWS_MAX: usize = 500;
/// The number of rows if the request has no `limit`.
const ROWS_DEFAULT: usize = 50;
/// The timeout for one scan. After it, the list is returned as incomplete.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// The end of the error message for an unknown query parameter. It follows "The parameter NAME".
const UNKNOWN_PARAMETER: &str = "is unknown. All lists accept hub, search and limit; connections also accepts \
                                 group and order; ended-sessions also accepts reason";

/// The state shared by the list handlers.
pub(super) struct Lists {
    engine: Engine,
    /// Slows a scan down, so that it does not hold up the hubs. Locked for the whole scan, so that scans
    /// run one at a time.
    throttle: Mutex<ScanThrottle>,
}

/// Handles `GET /admin/api/connections`. Rows are sorted by user, or, with `order=outbox`, with the fullest
/// outbox first.
pub(super) async fn connections(
    State(lists): State<Arc<Lists>>,
    query: ListQuery,
) -> Json<List<Connection>> {
    let mut throttle = lists.throttle.lock().await;
    let mut top_rows = TopRows::new(query.limit);
    let is_complete = scan_with_timeout(async {
        for (name, hub) in lists.hubs(&query) {
            let clock_offset = hub.clock_offset();
            let visit = |session: SessionSummary| {
                let user = display_user(&session);
                if query.matches_session(&session.connection_id, user.as_deref()) {
                    let fill_level = if query.is_sorted_by_outbox {
                        session.outbox_millionths
                    } else {
                        0
                    };
                    let sort_key = (
                        Reverse(fill_level),
                        user.is_none(),
                        user,
                        session.connection_id.clone(),
                    );
                    top_rows.offer(sort_key, &name, (session, clock_offset));
                }
            };
            hub.list_sessions(&mut throttle, query.group.as_ref(), visit)
                .await
                .ok()?;
        }
        Some(())
    })
    .await;
    Json(
        top_rows.into_list(is_complete, |hub, (session, clock_offset)| {
            connection::connection_row(hub, &session, clock_offset)
        }),
    )
}

/// Handles `GET /admin/api/groups`. The largest group comes first.
pub(super) async fn groups(State(lists): State<Arc<Lists>>, query: ListQuery) -> Json<List<Group>> {
    let mut throttle = lists.throttle.lock().await;
    let mut top_rows = TopRows::new(query.limit);
    let is_complete = scan_with_timeout(async {
        for (name, hub) in lists.hubs(&query) {
            let visit = |group: GroupName, members| {
                if query.matches_search(group.as_str()) {
                    top_rows.offer((Reverse(members), group.clone()), &name, (group, members));
                }
            };
            hub.list_groups(&mut throttle, visit).await.ok()?;
        }
        Some(())
    })
    .await;
    Json(
        top_rows.into_list(is_complete, |hub, (name, members)| Group {
            hub: hub.to_string(),
            name: name.to_string(),
            members,
        }),
    )
}

/// Handles `GET /admin/api/subscriptions`. The fullest comes first, and equally full ones are sorted by name.
pub(super) async fn subscriptions(
    State(lists): State<Arc<Lists>>,
    query: ListQuery,
) -> Json<List<Subscription>> {
    let _throttle = lists.throttle.lock().await;
    let mut top_rows = TopRows::new(query.limit);
    let is_complete = scan_with_timeout(async {
        for (hub, _, subscriptions) in lists.engine.subscriptions().await {
            for status in subscriptions {
                if query.matches_hub(&hub) && query.matches_search(status.name.as_str()) {
                    let sort_key = (Reverse(fill_percent(&status)), status.name.clone());
                    top_rows.offer(sort_key, &hub, status);
                }
            }
        }
        Some(())
    })
    .await;
    Json(top_rows.into_list(is_complete, |hub, status| Subscription {
        hub: hub.to_string(),
        fill_percent: fill_percent(&status),
        report: SubscriptionReport::new(status),
    }))
}

/// See [`Subscription::fill_percent`].
fn fill_percent(status: &SubscriptionStatus) -> u64 {
    let jobs = status.waiting + status.leased + status.delayed;
    let jobs_max = status.settings.backlog_max.unwrap_or(u64::MAX);
    let of_bytes = (backlog_fill_ratio(status) * 100.0) as u64;
    of_bytes.max(jobs * 100 / jobs_max.max(1))
}

/// Handles `GET /admin/api/audits`. Runs the delivery audit of each running hub, and returns a row per hub.
///
/// Rows are sorted by imbalance, the number of messages that the audit can't account for, and then by the
/// number of messages delivered. The largest comes first.
pub(super) async fn audits(
    State(lists): State<Arc<Lists>>,
    query: ListQuery,
) -> Json<List<HubAudit>> {
    let _throttle = lists.throttle.lock().await;
    let mut top_rows = TopRows::new(query.limit);
    let is_complete = scan_with_timeout(async {
        for counts in lists.engine.hub_counts() {
            let name = counts.hub;
            if !query.matches_hub(&name) || !query.matches_search(name.as_str()) {
                continue;
            }
            let Ok(Some(hub)) = lists.engine.peek_hub(&name) else {
                continue;
            };
            let audit = hub.audit_local_fold().await.ok()?;
            top_rows.offer(
                Reverse((audit.imbalance(), audit.sessions.delivered)),
                &name,
                audit,
            );
        }
        Some(())
    })
    .await;
    Json(top_rows.into_list(is_complete, |hub, audit| HubAudit {
        hub: hub.to_string(),
        audit,
    }))
}

/// Handles `GET /admin/api/ended-sessions`. The most recent comes first.
pub(super) async fn ended_sessions(
    State(lists): State<Arc<Lists>>,
    query: ListQuery,
) -> Json<List<EndedSession>> {
    let now = lists.engine.now();
    let mut top_rows = TopRows::new(query.limit);
    for (index, end) in lists.engine.recent_ends().into_iter().enumerate() {
        if query.matches_hub(&end.hub)
            && query.reason.is_none_or(|reason| reason == end.reason)
            && query.matches_session(&end.connection_id, end.user.as_deref())
        {
            top_rows.offer((Reverse(end.ended_at), index), &end.hub.clone(), end);
        }
    }
    Json(top_rows.into_list(true, |hub, end| EndedSession {
        hub: hub.to_string(),
        id: end.connection_id.to_string(),
        user: end.user,
        reason: end.reason.as_str().to_owned(),
        undelivered: end.undelivered,
        seconds_ago: now.0.saturating_sub(end.ended_at.0) / 1000,
    }))
}

/// Handles `GET /admin/api/refusals`. The most recent comes first.
pub(super) async fn refusals(
    State(lists): State<Arc<Lists>>,
    query: ListQuery,
) -> Json<List<RefusalRow>> {
    let hubs = lists.engine.recent_refusals();
    let now = lists.engine.now();
    let mut top_rows = TopRows::new(query.limit);
    // A hub may have several lists, and no two of its rows may have the same key.
    let mut index = 0;
    for (hub, refusals) in hubs.iter().filter(|(hub, _)| query.matches_hub(hub)) {
        for refused in refusals.entries() {
            index += 1;
            let names = [&refused.request.group, &refused.request.subscription];
            let mut names = names.into_iter().flatten();
            if query.matches_session(&refused.connection_id, refused.user.as_deref())
                || names.any(|name| query.matches_search(name))
            {
                top_rows.offer(Reverse((refused.time, index)), hub, refused);
            }
        }
    }
    Json(top_rows.into_list(true, |hub, refused| RefusalRow {
        hub: hub.to_string(),
        connection_id: Some(refused.connection_id.to_string()).filter(|id| !id.is_empty()),
        user: refused.user.clone(),
        request: refused.request.name,
        group: refused.request.group.clone(),
        subscription: refused.request.subscription.clone(),
        error: refused.error.name.as_str(),
        reason: refused.error.message.clone(),
        count: refused.count,
        seconds_ago: now.0.saturating_sub(refused.time.0) / 1000,
    }))
}

/// Runs `scan`, which yields `None` if it could not query a hub. Returns true if the scan succeeded within
/// `SCAN_TIMEOUT`.
async fn scan_with_timeout(scan: impl Future<Output = Option<()>>) -> bool {
    tokio::time::timeout(SCAN_TIMEOUT, scan).await == Ok(Some(()))
}

impl Lists {
    pub(super) fn new(engine: Engine) -> Self {
        Self {
            engine,
            throttle: Mutex::default(),
        }
    }

    /// Returns the hubs that match the query's `hub` filter, are running and have sessions. Other hubs are
    /// skipped, because listing must not start a hub or keep an idle one running.
    fn hubs(&self, query: &ListQuery) -> Vec<(HubName, HubHandle)> {
        let mut hubs = Vec::new();
        for counts in self.engine.hub_counts() {
            if counts.sessions > 0
                && query.matches_hub(&counts.hub)
                && let Ok(Some(hub)) = self.engine.peek_hub(&counts.hub)
            {
                hubs.push((counts.hub, hub));
            }
        }
        hubs
    }
}

/// The filters, order and row limit from a request's query.
#[derive(Default)]
pub(super) struct ListQuery {
    hub: Option<HubName>,
    /// Lists only the connections in this group.
    group: Option<GroupName>,
    /// Lists only the sessions that ended for this reason.
    reason: Option<SessionEnd>,
    /// The search text, in lower case.
    search: String,
    /// True for `order=outbox`, which lists the connections with the fullest outbox first.
    is_sorted_by_outbox: bool,
    limit: usize,
}

impl<S: Sync> FromRequestParts<S> for ListQuery {
    type Rejection = RestError;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, RestError> {
        let mut query = Self {
            limit: ROWS_DEFAULT,
            ..Self::default()
        };
        let list = head.uri.path().rsplit('/').next().unwrap_or_default();
        for Parameter { name, value, .. } in parameters(head.uri.query().unwrap_or_default()) {
            let bad_parameter = |rule: &str| {
                RestError::bad_request("Request", format!("The parameter {name} {rule}."))
            };
            match (&*name, list) {
                ("hub", _) => query.hub = Some(parse_hub_name(&value)?),
                ("search", _) => query.search = value.to_lowercase(),
                ("limit", _) => match value.parse() {
                    Ok(limit) if limit <= ROWS_MAX => query.limit = limit,
                    _ => {
                        let rule = format!("must be a number from 0 to {ROWS_MAX}");
                        return Err(bad_parameter(&rule));
                    }
                },
                ("group", "connections") => match GroupName::new(&value) {
                    Ok(group) => query.group = Some(group),
                    Err(_) => return Err(bad_parameter("must be a valid group name")),
                },
                ("order", "connections") => match &*value {
                    "user" => query.is_sorted_by_outbox = false,
                    "outbox" => query.is_sorted_by_outbox = true,
                    _ => return Err(bad_parameter("must be user or outbox")),
                },
                ("reason", "ended-sessions") => match SessionEnd::ALL
                    .iter()
                    .find(|reason| reason.as_str() == value)
                {
                    Some(reason) => query.reason = Some(*reason),
                    None => return Err(bad_parameter("must be a reason such as outbox_full")),
                },
                _ => return Err(bad_parameter(UNKNOWN_PARAMETER)),
            }
        }
        Ok(query)
    }
}

impl ListQuery {
    fn matches_hub(&self, hub: &HubName) -> bool {
        self.hub.as_ref().is_none_or(|name| name == hub)
    }

    fn matches_search(&self, name: &str) -> bool {
        self.search.is_empty() || name.to_lowercase().contains(&self.search)
    }

    /// Returns true if the user id contains the search text, or the connection id starts with it. Matching
    /// anywhere in the connection id would give false hits, since short strings such as "ada" or "42" occur
    /// in many of them.
    fn matches_session(&self, id: &ConnectionId, user: Option<&str>) -> bool {
        id.as_str().starts_with(&self.search) || user.is_some_and(|user| self.matches_search(user))
    }
}

/// Counts rows, and keeps the `limit` rows with the smallest sort keys. No two rows of a hub may have the
/// same key.
struct TopRows<Key, Item> {
    items: BTreeMap<(Key, HubName), Item>,
    limit: usize,
    /// The number of rows offered, including those that were not kept.
    total: usize,
}

impl<Key: Ord, Item> TopRows<Key, Item> {
    fn new(limit: usize) -> Self {
        Self {
            items: BTreeMap::new(),
            limit,
            total: 0,
        }
    }

    /// Counts a row, and keeps it if its key is among the `limit` smallest so far.
    fn offer(&mut self, key: Key, hub: &HubName, item: Item) {
        self.total += 1;
        if self.items.len() == self.limit {
            match self.items.last_entry() {
                Some(last) if key < last.key().0 => last.remove(),
                _ => return,
            };
        }
        self.items.insert((key, hub.clone()), item);
    }

    fn into_list<Row>(
        self,
        is_complete: bool,
        to_row: impl Fn(&HubName, Item) -> Row,
    ) -> List<Row> {
        let rows = self
            .items
            .into_iter()
            .map(|((_, hub), item)| to_row(&hub, item))
            .collect();
        List {
            total: self.total,
            is_complete,
            rows,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_scan_that_times_out_or_fails_is_incomplete() {
        let scan = async |time| {
            tokio::time::timeout(time, std::future::pending::<()>())
                .await
                .err()
                .map(drop)
        };
        assert!(scan_with_timeout(scan(SCAN_TIMEOUT - Duration::from_millis(10))).await);
        assert!(!scan_with_timeout(scan(SCAN_TIMEOUT + Duration::from_millis(10))).await);
        assert!(!scan_with_timeout(async { None }).await);
    }
}
