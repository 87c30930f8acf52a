//! The history buffers' part in the fold.

use super::buffers::{History, HistoryView};
use crate::hub::apply::messages::MessageSource;
use crate::hub::features::rules::HubRules;
use crate::hub::features::state::{Entry, State, StoredState, require_memory};
use crate::hub::{HubState, IgnoreReason};
use crate::log::{Body, HistoryRecord, HubCheckpoint, Mark, RewindStart, Rules, Time};
use crate::session::{MemoryBudget, Rejection};
use crate::wire::GroupName;

impl State for History {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.history = self.to_checkpoint();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let rules = HubRules::restore(stored)?;
        Self::from_checkpoint(&stored.hub.history, stored.history_pages, &rules)
    }

    /// A retained log must remember each deletion of a group's history, which takes memory.
    #[inline]
    fn admit(
        state: &HubState,
        body: &Body,
        _: Time,
        budget: &MemoryBudget,
    ) -> Result<(), Rejection> {
        if matches!(body, Body::History(HistoryRecord::HistoryDeleted(_)))
            && state.readable_log().is_some()
        {
            return require_memory(budget);
        }
        Ok(())
    }

    /// A join can't rewind from a position that the log has not reached.
    #[inline]
    fn check(_: &HubState, entry: &Entry) -> Result<(), IgnoreReason> {
        if let Some((plan, _)) = entry.record.body.rewind()
            && let Some(RewindStart::After(after)) = plan.start
            && after >= entry.offset
        {
            return Err(IgnoreReason::UnknownPosition);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &Entry) {
        let Entry { offset, record, .. } = *entry;
        if let Some(source) = MessageSource::published_by(&record.body) {
            let time = state.time();
            state
                .history
                .insert(source, Mark { offset, time }, record.time, &state.rules);
        }
        let Body::History(record) = &record.body else {
            return;
        };
        match record {
            HistoryRecord::HistoryDeleted(group) => {
                state.history.delete(group);
                state.hide_retained_messages(group, offset);
            }
            // This is for `retention`.
            HistoryRecord::LogStart(_) => {}
        }
    }

    fn on_rules_changed(state: &mut HubState, old: &Rules) {
        state.history.adapt_to_rules(old, state.rules.current());
    }

    fn take_steps(&mut self) -> usize {
        std::mem::take(&mut self.steps_used)
    }
}

impl HubState {
    /// Returns a group's history without the messages that have expired by `time`, or `None` if the group has
    /// no history rule.
    pub fn history_view(&self, group: &GroupName, time: Time) -> Option<HistoryView<'_>> {
        self.history.view(group, &self.rules, time)
    }

    /// Returns true if the history must be pruned before the next record is validated.
    #[inline]
    pub fn needs_pruning(&self) -> bool {
        self.history.needs_pruning(&self.rules, self.time())
    }

    /// Does one piece of the pruning that `needs_pruning` asks for, and returns its cost in steps.
    pub fn prune_history(&mut self) -> usize {
        self.history.prune(&self.rules, self.time());
        self.take_steps()
    }
}
