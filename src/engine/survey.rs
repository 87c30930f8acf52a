//! Walks over all sessions or groups of a hub for an operator. A shard hands out one portion at a time, and the walk rests
//! between portions: looking is slow, so that clients are not.

use std::collections::BTreeMap;
use std::time::Duration;

use oncewire_protocol::hub::{CommandError, Portion, SURVEY_PORTION_MAX, SessionSummary, Shard};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use super::HubHandle;

/// The rest after each full portion.
const REST: Duration = Duration::from_millis(1);
/// Asking a shard counts as at least so many rows.
const LOOK_ROWS_MIN: usize = 32;

/// The pace of one walk, which may go over many hubs.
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
    /// Visits each session, or each member of a group. In a cluster it does not wait for the log, so it also works on an
    /// isolated gateway.
    ///
    /// # Errors
    /// When the hub is not available.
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

    /// Visits each group once, with the number of its members in all shards.
    ///
    /// # Errors
    /// When the hub is not available.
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
            // A sum is whole only up to the name that every shard has reached. The others come again.
            behind = ends.into_iter().min();
            let whole =
                members.into_iter().take_while(|(group, _)| behind.as_ref().is_none_or(|end| group <= end));
            whole.for_each(|(group, count)| visit(group, count));
            if behind.is_none() {
                return Ok(());
            }
        }
    }

    /// One session and its first groups; none if there is no such session.
    ///
    /// # Errors
    /// When the hub is not available.
    pub async fn survey_session(
        &self,
        connection_id: ConnectionId,
    ) -> Result<Option<(SessionSummary, Vec<GroupName>)>, CommandError> {
        self.look(self.shard_of(&connection_id), move |shard| shard.survey_session(&connection_id)).await
    }
}
