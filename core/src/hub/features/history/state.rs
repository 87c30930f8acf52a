//! The history buffers' part in the fold.

use super::buffers::{History, HistoryView};
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::rules::HubRules;
use crate::hub::features::state::{LogEntry, NewRecord, State, StoredState};
use crate::log::{
    Body, HistoryRecord, HubCheckpoint, Mark, MessageRecord, RewindStart, Rules, Time,
};
use crate::session::Rejection;
use crate::wire::GroupName;

impl State for History {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.history = self.to_checkpoint();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let rules = HubRules::restore(stored)?;
        Self::from_checkpoint(&stored.hub.history, &stored.pages.history, &rules)
    }

    /// A retained log must remember each deletion of a group's history, which takes memory.
    #[inline]
    fn admit(state: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        let body = request.body;
        if matches!(body, Body::History(HistoryRecord::HistoryDeleted(_)))
            && state.readable_log().is_some()
        {
            return request.require_memory();
        }
        Ok(())
    }

    /// A join can't rewind from a position that the log has not reached.
    #[inline]
    fn check(_: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        if let Some((plan, _)) = entry.record.body.rewind()
            && plan.seen.is_none()
            && let Some(after) = plan.start.and_then(RewindStart::position)
            && after.offset >= entry.offset
        {
            return Err(IgnoreReason::UnknownPosition);
        }
        Ok(())
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let LogEntry { offset, record, .. } = *entry;
        let time = state.time();
        let part = u32::MAX;
        let mark = Mark { offset, time, part };
        if record.body.empties_hub() {
            return state.history.clear(offset, state.rules.current());
        }
        let mut stream = None;
        if let Body::Message(MessageRecord::Streamed(streamed)) = &record.body {
            let open = state.streams.get(&streamed.stream);
            stream = open.map(|open| open.first_part.unwrap_or(offset));
        }
        state
            .history
            .insert(record, entry.publisher, mark, stream, &state.rules);
        let Body::History(record) = &record.body else {
            return;
        };
        match record {
            HistoryRecord::HistoryDeleted(group) => {
                state.history.delete(group);
                state.hide_retained_messages(group, offset);
            }
            HistoryRecord::HistoryCut(bytes_max) => state.history.cut_to(*bytes_max),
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
    pub fn prune(&mut self) -> usize {
        self.history.prune(&self.rules, self.time());
        self.take_steps()
    }
}
