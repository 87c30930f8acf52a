//! The retained log's part in the fold.

use super::retained_log::RetainedLog;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::state::{LogEntry, State, StoredState};
use crate::log::{Body, HistoryRecord, HubCheckpoint, LogRetention, Offset};
use crate::wire::GroupName;

/// The retained log. It exists while the rules have log retention, or the hub has a subscription.
#[derive(Debug, Default)]
pub struct Retention(Option<Box<RetainedLog>>);

impl State for Retention {
    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.retained_log = self.0.as_deref().map(RetainedLog::to_checkpoint);
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let log = stored.hub.retained_log.clone();
        Some(Self(log.map(|log| Box::new(RetainedLog::restore(log)))))
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        if entry.record.body.empties_hub() {
            state.retention.0 = None;
            state.on_emptied(entry.offset);
        }
        if state.rules.current().log_retention.is_none() && state.subscriptions().is_none() {
            state.retention.0 = None;
            return;
        }
        let Some(log) = &mut state.retention.0 else {
            state.retention.0 = Some(Box::new(RetainedLog::starting_after(entry.offset)));
            return;
        };
        if let Body::History(HistoryRecord::LogStart(start)) = entry.record.body {
            let first_needed = state.subscriptions.first_needed().unwrap_or(entry.offset);
            log.raise_start(start.min(first_needed));
        }
        add_record(state, entry, true);
    }

    fn on_ignored(state: &mut HubState, entry: &LogEntry, _: IgnoreReason) {
        add_record(state, entry, false);
    }

    fn application_bytes(&self) -> usize {
        self.0.as_deref().map_or(0, RetainedLog::memory_bytes)
    }
}

impl Retention {
    /// Gives up the records before `start`, whatever needs them.
    pub fn raise_start(&mut self, start: Offset) {
        if let Some(log) = &mut self.0 {
            log.raise_start(start);
        }
    }
}

/// Adds a record to the retained log, if there is one.
fn add_record(state: &mut HubState, entry: &LogEntry, takes_effect: bool) {
    let time = state.time();
    let has_subscriptions = state.subscriptions().is_some();
    let Some(log) = &mut state.retention.0 else {
        return;
    };
    // `period_ms` estimates how long records stay in the log. A subscription keeps them until it has
    // copied them into pages, even without log retention, so the age of the oldest record counts too.
    let rule = state.rules.current().log_retention.unwrap_or_default();
    let mut period_ms = u64::from(rule.seconds) * 1_000;
    if has_subscriptions && let Some(oldest) = log.oldest_time() {
        period_ms = period_ms.max(time.0.saturating_sub(oldest.0));
    }
    log.add(entry, takes_effect, time, period_ms);
}

impl HubState {
    /// Returns the retained log and its limits, if the hub has log retention. Unlike `readable_log`, returns
    /// `None` if the log is kept only for subscriptions.
    #[inline]
    pub fn retained_log(&self) -> Option<(&RetainedLog, LogRetention)> {
        Some((
            self.retention.0.as_deref()?,
            self.rules.current().log_retention?,
        ))
    }

    /// Returns the part of the log that stays readable, for log retention or for subscriptions.
    #[inline]
    pub fn readable_log(&self) -> Option<&RetainedLog> {
        self.retention.0.as_deref()
    }

    /// Hides a group's messages before `offset` in the retained log, because its history is deleted there.
    pub(in crate::hub::features) fn hide_retained_messages(
        &mut self,
        group: &GroupName,
        offset: Offset,
    ) {
        // A subscription may start at an offset before its creation, and then leaves out the messages
        // that were deleted before it was created. It may not have read those messages yet.
        let keeps_previous = self.subscriptions().is_some();
        if let Some(log) = &mut self.retention.0 {
            log.add_deletion(group, offset, keeps_previous);
        }
    }
}
