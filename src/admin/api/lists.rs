//! The admin API's lists of connections, groups and ended sessions.
//!
//! Only one scan of the hubs runs at a time, however many operators ask. A scan keeps only the first rows and
//! has a timeout.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use oncewire_protocol::hub::SessionSummary;
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName};
use tokio::sync::Mutex;

use super::answers::{Connection, End, Group, List};
use super::connection::{self, hub_name, shown_user};
use super::error::AdminError;
use crate::engine::{Engine, HubHandle, Pace, wall_clock};
use crate::query::{Parameter, parameters};
use crate::telemetry::{Reason as _, SessionEnd};

/// The maximum number of rows in a response.
pub(super) const ROWS_MAX: usize = 500;
/// The number of rows if the request has no `limit`.
const ROWS: usize = 50;
/// The timeout for one scan. After it, the list is returned as incomplete.
const WALK_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct Lists {
    engine: Engine,
    /// Locked for a whole scan, so that scans run one at a time.
    pace: Mutex<Pace>,
}

pub(super) async fn connections(State(lists): State<Arc<Lists>>, wanted: Wanted) -> Json<List<Connection>> {
    let (mut pace, mut first) = (lists.pace.lock().await, First::new(wanted.limit));
    let is_complete = in_time(async {
        for (name, hub) in lists.hubs(&wanted) {
            let visit = |session: SessionSummary| {
                let user = shown_user(&session);
                if wanted.finds_session(&session.connection_id, user.as_deref()) {
                    let fullness = Reverse(wanted.is_by_outbox.then_some(session.outbox_millionths));
                    first.offer(
                        (fullness, user.is_none(), user, session.connection_id.clone()),
                        &name,
                        session,
                    );
                }
            };
            hub.survey_sessions(&mut pace, wanted.group.as_ref(), visit).await.ok()?;
        }
        Some(())
    })
    .await;
    Json(first.into_list(is_complete, |hub, session| connection::row(hub, &session)))
}

pub(super) async fn groups(State(lists): State<Arc<Lists>>, wanted: Wanted) -> Json<List<Group>> {
    let (mut pace, mut first) = (lists.pace.lock().await, First::new(wanted.limit));
    let is_complete = in_time(async {
        for (name, hub) in lists.hubs(&wanted) {
            let visit = |group: GroupName, members| {
                if wanted.finds(group.as_str()) {
                    first.offer((Reverse(members), group.clone()), &name, (group, members));
                }
            };
            hub.survey_groups(&mut pace, visit).await.ok()?;
        }
        Some(())
    })
    .await;
    Json(first.into_list(is_complete, |hub, (name, members)| Group {
        hub: hub.to_string(),
        name: name.to_string(),
        members,
    }))
}

pub(super) async fn ends(State(lists): State<Arc<Lists>>, wanted: Wanted) -> Json<List<End>> {
    let (now, mut first) = (wall_clock(), First::new(wanted.limit));
    for (place, end) in lists.engine.recent_ends().into_iter().enumerate() {
        if wanted.has_hub(&end.hub)
            && wanted.reason.is_none_or(|reason| reason == end.reason)
            && wanted.finds_session(&end.connection_id, end.user.as_deref())
        {
            first.offer((Reverse(end.at), place), &end.hub.clone(), end);
        }
    }
    Json(first.into_list(true, |hub, end| End {
        hub: hub.to_string(),
        id: end.connection_id.to_string(),
        user: end.user,
        reason: end.reason.text().to_owned(),
        seconds_ago: now.0.saturating_sub(end.at.0) / 1000,
    }))
}

/// Runs a scan. Returns true if it succeeded within `WALK_TIME_MAX`.
async fn in_time(walk: impl Future<Output = Option<()>>) -> bool {
    tokio::time::timeout(WALK_TIME_MAX, walk).await == Ok(Some(()))
}

impl Lists {
    pub(super) fn new(engine: Engine) -> Self {
        Self { engine, pace: Mutex::default() }
    }

    /// Returns the requested hubs that have sessions. Listing must not start a hub or keep an idle one open.
    fn hubs(&self, wanted: &Wanted) -> Vec<(HubName, HubHandle)> {
        let used = self
            .engine
            .counts()
            .into_iter()
            .filter(|counts| counts.sessions > 0 && wanted.has_hub(&counts.hub));
        used.filter_map(|counts| self.engine.hub_at_once(&counts.hub).ok()?.map(|hub| (counts.hub, hub)))
            .collect()
    }
}

/// The filters, order and row limit from a request's query.
#[derive(Default)]
pub(super) struct Wanted {
    hub: Option<HubName>,
    group: Option<GroupName>,
    reason: Option<SessionEnd>,
    /// The search text, in lower case.
    search: String,
    is_by_outbox: bool,
    limit: usize,
}

impl<S: Sync> FromRequestParts<S> for Wanted {
    type Rejection = AdminError;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, AdminError> {
        let mut wanted = Self { limit: ROWS, ..Self::default() };
        let list = head.uri.path().rsplit('/').next().unwrap_or_default();
        for Parameter { name, value, .. } in parameters(head.uri.query().unwrap_or_default()) {
            let bad = |rule: &str| AdminError::BadRequest(format!("The parameter {name} {rule}."));
            match (&*name, list) {
                ("hub", _) => wanted.hub = Some(hub_name(&value)?),
                ("search", _) => wanted.search = value.to_lowercase(),
                ("limit", _) => {
                    let limit = value.parse().ok().filter(|limit| *limit <= ROWS_MAX);
                    wanted.limit =
                        limit.ok_or_else(|| bad(&format!("must be a number from 0 to {ROWS_MAX}")))?;
                }
                ("group", "connections") => {
                    wanted.group = Some(GroupName::new(&value).map_err(|_| bad("must be a group's name"))?);
                }
                ("order", "connections") if value == "user" || value == "outbox" => {
                    wanted.is_by_outbox = value == "outbox"
                }
                ("order", "connections") => return Err(bad("must be user or outbox")),
                ("reason", "ends") => {
                    let reason = SessionEnd::ALL.iter().find(|reason| reason.text() == value);
                    wanted.reason = Some(*reason.ok_or_else(|| bad("must be a reason such as outbox_full"))?);
                }
                _ => {
                    return Err(bad(
                        "is unknown. Lists take hub, search and limit; connections also group and order; ends also reason",
                    ));
                }
            }
        }
        Ok(wanted)
    }
}

impl Wanted {
    fn has_hub(&self, hub: &HubName) -> bool {
        self.hub.as_ref().is_none_or(|wanted| wanted == hub)
    }

    fn finds(&self, name: &str) -> bool {
        self.search.is_empty() || name.to_lowercase().contains(&self.search)
    }

    /// Returns true if the search matches the user or the start of the connection id. Short strings such as
    /// "ada" or "42" occur somewhere inside many ids.
    fn finds_session(&self, id: &ConnectionId, user: Option<&str>) -> bool {
        id.as_str().starts_with(&self.search) || user.is_some_and(|user| self.finds(user))
    }
}

/// Counts rows, and keeps those with the smallest keys. Keys are unique within a hub.
struct First<Key, Found> {
    kept: BTreeMap<(Key, HubName), Found>,
    limit: usize,
    total: usize,
}

impl<Key: Ord, Found> First<Key, Found> {
    fn new(limit: usize) -> Self {
        Self { kept: BTreeMap::new(), limit, total: 0 }
    }

    fn offer(&mut self, key: Key, hub: &HubName, found: Found) {
        self.total += 1;
        if self.kept.len() == self.limit {
            let Some(last) = self.kept.last_entry().filter(|last| key < last.key().0) else { return };
            last.remove();
        }
        self.kept.insert((key, hub.clone()), found);
    }

    fn into_list<Row>(self, is_complete: bool, row: impl Fn(&HubName, Found) -> Row) -> List<Row> {
        let rows = self.kept.into_iter().map(|((_, hub), found)| row(&hub, found)).collect();
        List { total: self.total, is_complete, rows }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_walk_that_takes_too_long_or_fails_is_incomplete() {
        let walk =
            async |time| tokio::time::timeout(time, std::future::pending::<()>()).await.err().map(drop);
        assert!(in_time(walk(WALK_TIME_MAX - Duration::from_millis(10))).await);
        assert!(!in_time(walk(WALK_TIME_MAX + Duration::from_millis(10))).await);
        assert!(!in_time(async { None }).await);
    }
}
