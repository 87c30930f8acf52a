//! Applies records in order, with a limit on the work per batch (R15).
//!
//! An expensive record delays the records after it, but sockets, timers and queries are still served between
//! batches. Work is measured in *steps*. See [`Shard::has_pending_records`].

use std::collections::VecDeque;
use std::sync::Arc;

use super::Shard;
use super::bulk::BulkApply;
use super::recipients::RecipientSearch;
use crate::log::{Body, Offset, Record, Selection, Time};

/// The work limit of one batch, in steps of about 20 ns: about 8 ms. A burst of 64 messages to 1,000 sessions
/// fits in one batch, so each writer is woken once for the whole burst.
pub const FOLD_STEPS_MAX: usize = 400_000;
/// The cost of applying a record with no recipients, in steps.
const RECORD_STEPS: usize = 20;
/// The cost of adding or removing a group membership, in steps. About a microsecond.
pub(super) const INDEXING_STEPS: usize = 50;
/// The cost of looking up one of a session's groups, in steps.
pub(super) const LOOKUP_STEPS: usize = 5;
/// The cost of delivering a message to one session, in steps.
pub(super) const DELIVERY_STEPS: usize = 5;

/// Records received but not yet applied. The driver supplies no more until they are, so this holds at most
/// one batch from the log.
#[derive(Debug)]
pub struct Scheduler {
    pending: VecDeque<(Offset, Arc<Record>)>,
    /// The unfinished search for the sessions that the first waiting record selects.
    search: Option<RecipientSearch>,
    /// The partially applied bulk record that precedes the waiting ones.
    pub(super) bulk: Option<Box<BulkApply>>,
    steps_max: usize,
    /// Steps used by the current record and not yet deducted from the batch's limit.
    pub(super) steps_used: usize,
}

impl Default for Scheduler {
    fn default() -> Self {
        Self { pending: VecDeque::new(), search: None, bulk: None, steps_max: FOLD_STEPS_MAX, steps_used: 0 }
    }
}

impl Shard {
    /// Returns true if records are still waiting to be applied. The driver must then serve other work and
    /// call [`Shard::handle`] with [`Input::Continue`](super::Input::Continue), and must supply no new records
    /// meanwhile.
    pub fn has_pending_records(&self) -> bool {
        !self.scheduler.pending.is_empty() || self.scheduler.bulk.is_some()
    }

    /// Sets the work limit per batch, replacing [`FOLD_STEPS_MAX`]. The resulting state is the same. Tests
    /// use this to interleave other work between any two steps.
    pub fn set_fold_steps_max(&mut self, steps_max: usize) {
        self.scheduler.steps_max = steps_max.max(1);
    }

    pub(super) fn handle_records(&mut self, now: Time, records: Vec<(Offset, Arc<Record>)>) {
        self.scheduler.pending.extend(records);
        self.fold(now);
    }

    /// Applies one batch of the waiting records.
    pub(super) fn fold(&mut self, now: Time) {
        let was_live = self.is_live;
        let mut has_applied = false;
        let mut steps = self.scheduler.steps_max;
        while steps > 0 {
            if let Some(mut bulk) = self.scheduler.bulk.take() {
                if !self.advance_bulk(&mut bulk, &mut steps) {
                    self.scheduler.bulk = Some(bulk);
                    break;
                }
                self.finish_bulk(now, &bulk.record);
                has_applied = true;
                continue;
            }
            let Some((offset, record)) = self.scheduler.pending.front() else { break };
            let (offset, record) = (*offset, Arc::clone(record));
            let recipients = match selection_of(&record.body).filter(|_| !self.state.is_validated(offset)) {
                Some(selection) => {
                    let unfinished_search = self.scheduler.search.take();
                    let mut search = unfinished_search
                        .unwrap_or_else(|| RecipientSearch::new(self, selection, &mut steps));
                    if !search.advance(self, &mut steps) {
                        self.scheduler.search = Some(search);
                        break;
                    }
                    search.into_recipients()
                }
                None => Vec::new(),
            };
            self.scheduler.pending.pop_front();
            self.apply(now, offset, &record, recipients);
            has_applied |= self.scheduler.bulk.is_none();
            steps = steps.saturating_sub(RECORD_STEPS + std::mem::take(&mut self.scheduler.steps_used));
        }
        if !has_applied {
            // No record was fully applied, so there is nothing new to act on.
            return;
        }
        if self.is_live && !was_live {
            self.raise_budget_for_restore(now);
            self.propose_restored_ends(now);
        }
        self.end_overflowed(now);
        self.end_expired(now);
    }
}

/// Returns the record's selection, if it has one.
fn selection_of(body: &Body) -> Option<&Selection> {
    match body {
        Body::Sent(sent) => Some(&sent.selection),
        Body::Added { selection, .. } | Body::Removed { selection, .. } | Body::Closed { selection, .. } => {
            Some(selection)
        }
        _ => None,
    }
}
