//! Scans a hub's sessions or groups for an operator. The hub returns one page at a time, and the scan pauses
//! between pages so that it does not slow down clients. Here a scan is such a listing, not a read of the log.

use std::time::Duration;

use oncewire_core::hub::{
    CommandError, Hub, LIST_PAGE_MAX, ListPage, SessionDetails, SessionSummary, SessionTotals,
};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use super::HubHandle;

/// The length of a pause in a scan.
const PAGE_PAUSE: Duration = Duration::from_millis(1);
/// Each page counts as at least this many rows, so that a scan of many small hubs also pauses.
const QUERY_ROWS_MIN: usize = 32;

/// Throttles one scan, which may cover many hubs.
#[derive(Debug, Default)]
pub struct ScanThrottle {
    rows_since_pause: usize,
}

impl ScanThrottle {
    /// Pauses if the hub has more rows after `page`, or if a full page's worth of rows has been read since
    /// the last pause.
    async fn pause_after<Row, Name>(&mut self, page: &ListPage<Row, Name>) {
        self.rows_since_pause += page.rows.len().max(QUERY_ROWS_MIN);
        if page.next_cursor.is_some() || self.rows_since_pause >= LIST_PAGE_MAX {
            self.rows_since_pause = 0;
            tokio::time::sleep(PAGE_PAUSE).await;
        }
    }
}

impl HubHandle {
    /// Calls `visit` for each session, or for each member of `group` if one is given. In a cluster it does
    /// not first catch up with the end of the shared log. So it may miss the latest changes made through
    /// other gateways, but it also works on an isolated gateway.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn list_sessions(
        &self,
        throttle: &mut ScanThrottle,
        group: Option<&GroupName>,
        mut visit: impl FnMut(SessionSummary),
    ) -> Result<(), CommandError> {
        let mut cursor = None;
        loop {
            let group = group.cloned();
            let query = move |hub: &Hub| hub.list_sessions(cursor.as_ref(), group.as_ref());
            let page = self.query(query).await?;
            throttle.pause_after(&page).await;
            for session in page.rows {
                visit(session);
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Visits each group once, with its member count.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn list_groups(
        &self,
        throttle: &mut ScanThrottle,
        mut visit: impl FnMut(GroupName, usize),
    ) -> Result<(), CommandError> {
        let mut cursor: Option<GroupName> = None;
        loop {
            let page = self
                .query(move |hub| hub.list_groups(cursor.as_ref()))
                .await?;
            throttle.pause_after(&page).await;
            for (group, members) in page.rows {
                visit(group, members);
            }
            cursor = page.next_cursor;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the totals over the hub's sessions. This needs no scan.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn session_totals(&self) -> Result<SessionTotals, CommandError> {
        self.query(Hub::session_totals).await
    }

    /// Describes a session. Returns `None` if there is no such session.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn session_details(
        &self,
        connection_id: ConnectionId,
    ) -> Result<Option<SessionDetails>, CommandError> {
        self.query(move |hub| hub.describe_session(&connection_id))
            .await
    }
}
