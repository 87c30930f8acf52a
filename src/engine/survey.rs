//! Scans a hub's sessions or groups for an operator. Shards return one page at a time, and the scan pauses
//! between pages so that it does not slow down clients.

use std::collections::BTreeMap;
use std::time::Duration;

use oncewire_protocol::hub::{CommandError, Portion, SURVEY_PORTION_MAX, SessionSummary, Shard};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use super::HubHandle;

/// The pause after each full page.
const REST: Duration = Duration::from_millis(1);
/// For pacing, each shard query counts as at least this many rows.
const LOOK_ROWS_MIN: usize = 32;

/// Throttles one scan, which may cover many hubs.
#[derive(Debug, Default)]
pub struct Pace {
    rows_since_rest: usize,
}

impl Pace {
    async fn after<Row, Name>(&mut self, portion: &Portion<Row, Name>) {
        self.rows_since_rest += portion.rows.len().max(LOOK_ROWS_MIN);
        if portion.more_behind.is_some() || self.rows_since_rest >= SURVEY_PORTION_MAX {
            self.rows_since_rest = 0;
            tokio::time::sleep(REST).await;
        }
    }
}

impl HubHandle {
    /// Visits each session, or each member of `group`. In a cluster it does not wait for the log, so it also
    /// works on an isolated gateway.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn survey_sessions(
        &self,
        pace: &mut Pace,
        group: Option<&GroupName>,
        mut visit: impl FnMut(SessionSummary),
    ) -> Result<(), CommandError> {
        for shard in &self.0.shards {
            let mut behind = None;
            loop {
                let group = group.cloned();
                let look = move |shard: &Shard| shard.survey_sessions(behind.as_ref(), group.as_ref());
                let portion = self.look(shard, look).await?;
                pace.after(&portion).await;
                portion.rows.into_iter().for_each(&mut visit);
                behind = portion.more_behind;
                if behind.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Visits each group once, with its member count across all shards.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn survey_groups(
        &self,
        pace: &mut Pace,
        mut visit: impl FnMut(GroupName, usize),
    ) -> Result<(), CommandError> {
        let mut behind: Option<GroupName> = None;
        loop {
            let (mut members, mut ends) = (BTreeMap::<GroupName, usize>::new(), Vec::new());
            for shard in &self.0.shards {
                let behind = behind.clone();
                let portion = self.look(shard, move |shard| shard.survey_groups(behind.as_ref())).await?;
                pace.after(&portion).await;
                ends.extend(portion.more_behind);
                for (group, count) in portion.rows {
                    *members.entry(group).or_default() += count;
                }
            }
            // Sums are complete only up to the name that every shard has reached. Later groups are read
            // again.
            behind = ends.into_iter().min();
            let whole =
                members.into_iter().take_while(|(group, _)| behind.as_ref().is_none_or(|end| group <= end));
            whole.for_each(|(group, count)| visit(group, count));
            if behind.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns a session's summary and its first groups, or `None` if there is no such session.
    ///
    /// # Errors
    /// Fails if the hub is unavailable.
    pub async fn survey_session(
        &self,
        connection_id: ConnectionId,
    ) -> Result<Option<(SessionSummary, Vec<GroupName>)>, CommandError> {
        self.look(self.shard_of(&connection_id), move |shard| shard.survey_session(&connection_id)).await
    }
}
