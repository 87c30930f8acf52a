//! Queues the records to apply, and limits the work per batch (R15).
//!
//! A batch is the work that the fold does without interruption. An expensive record takes several batches.
//! It delays the records after it, but sockets, timers and queries are served in between. Work is measured in
//! steps of about 20 ns.

use std::collections::VecDeque;
use std::sync::Arc;

use super::progress::BulkApply;
use super::recipients::RecipientSearch;
use crate::hub::base::class::classify;
use crate::hub::base::ids::SessionKey;
use crate::hub::features::HubState;
use crate::hub::state::table::SessionTable;
use crate::log::{Offset, Record};

/// The work limit of one batch, in steps of about 20 ns: about 8 ms. A burst of 64 messages to 1,000 sessions
/// fits in one batch, so each socket's writer is woken once for the whole burst.
pub const FOLD_STEPS_MAX: usize = 400_000;
/// The cost of applying a record with no recipients, in steps.
pub const RECORD_STEPS: usize = 20;

/// Records received but not yet applied. The driver supplies no more until all are applied, so the queue
/// holds the result of at most one read from the log.
#[derive(Debug)]
pub struct Scheduler {
    pending: VecDeque<(Offset, Arc<Record>)>,
    /// The unfinished search for the sessions that the first waiting record selects.
    search: Option<RecipientSearch>,
    /// The bulk record (one that changes many sessions or delivers many messages) that is partly applied. It
    /// precedes the waiting records.
    pub bulk: Option<Box<BulkApply>>,
    /// The work limit of one batch, in steps.
    pub steps_max: usize,
    /// The offset after the log's last record when the hub was restored.
    pub replay_end: Offset,
}

impl Default for Scheduler {
    fn default() -> Self {
        Self {
            pending: VecDeque::new(),
            search: None,
            bulk: None,
            steps_max: FOLD_STEPS_MAX,
            replay_end: Offset(0),
        }
    }
}

impl Scheduler {
    /// Queues records after those that are already waiting.
    pub fn push(&mut self, records: Vec<(Offset, Arc<Record>)>) {
        self.pending.extend(records);
    }

    /// Returns true if no record is waiting or partially applied.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.bulk.is_none()
    }

    /// Returns the first waiting record, with its offset.
    pub fn peek(&self) -> Option<&(Offset, Arc<Record>)> {
        self.pending.front()
    }

    /// Dequeues the next record, with the sessions that it selects. The list is empty if the record does not
    /// address sessions by a `Selection`, or if the fold has already passed its offset. Returns `None` if no
    /// record is waiting, or if the search for those sessions has used up `steps`. The next call then
    /// continues that search.
    pub fn next_record(
        &mut self,
        state: &HubState,
        sessions: &SessionTable,
        steps: &mut usize,
    ) -> Option<(Offset, Arc<Record>, Vec<SessionKey>)> {
        let (offset, record) = self.pending.front()?;
        let mut recipients = Vec::new();
        if let Some(selection) = classify(&record.body).selection()
            && !state.is_validated(*offset)
        {
            let search = self
                .search
                .get_or_insert_with(|| RecipientSearch::new(sessions, selection, steps));
            recipients = search.advance(sessions, steps)?;
            self.search = None;
        }
        self.pending
            .pop_front()
            .map(|(offset, record)| (offset, record, recipients))
    }
}
