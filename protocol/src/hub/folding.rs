//! Applies records in order, with a limit on the work per batch (R15).
//!
//! An expensive record delays the records after it, but sockets, timers and queries are still served between
//! batches. Work is measured in *steps*. See [`Shard::has_waiting`].

use std::collections::VecDeque;
use std::sync::Arc;

use super::Shard;
use super::choosing::Choosing;
use super::effect::Effect;
use crate::log::{Body, Offset, Record, Selection, Time};

/// The work limit of one batch, in steps of about 20 ns: about 8 ms. A burst of 64 messages to 1,000 sessions
/// fits in one batch, so each writer is woken once for the whole burst.
pub const FOLD_STEPS_MAX: usize = 400_000;
/// The cost of applying a record with no recipients, in steps.
const RECORD_STEPS: usize = 20;
/// The cost of adding or removing a group membership, in steps. About a microsecond.
pub(super) const INDEXING_STEPS: usize = 50;
/// The cost of looking up one of a session's groups, in steps.
pub(super) const LOOK_UP_STEPS: usize = 5;
/// The cost of delivering a message to one session, in steps.
pub(super) const DELIVERY_STEPS: usize = 5;

/// Records received but not yet applied. The driver supplies no more until they are, so this holds at most
/// one batch from the log.
#[derive(Debug)]
pub struct Folding {
    waiting: VecDeque<(Offset, Arc<Record>)>,
    /// The unfinished search for the sessions that the first waiting record selects.
    choosing: Option<Choosing>,
    /// The partially applied bulk record that precedes the waiting ones.
    pub(super) effect: Option<Box<Effect>>,
    steps_max: usize,
    /// Steps used by the current record and not yet deducted from the batch's limit.
    pub(super) spent: usize,
}

impl Default for Folding {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), choosing: None, effect: None, steps_max: FOLD_STEPS_MAX, spent: 0 }
    }
}

impl Shard {
    /// Returns true if records are still waiting to be applied. The driver must then serve other work and
    /// call [`Shard::handle`] with [`Input::GoOn`](super::Input::GoOn), and must supply no new records
    /// meanwhile.
    pub fn has_waiting(&self) -> bool {
        !self.folding.waiting.is_empty() || self.folding.effect.is_some()
    }

    /// Sets the work limit per batch, replacing [`FOLD_STEPS_MAX`]. The resulting state is the same. Tests
    /// use this to interleave other work between any two steps.
    pub fn fold_in_portions_of(&mut self, steps_max: usize) {
        self.folding.steps_max = steps_max.max(1);
    }

    pub(super) fn take_records(&mut self, now: Time, records: Vec<(Offset, Arc<Record>)>) {
        self.folding.waiting.extend(records);
        self.fold(now);
    }

    /// Applies one batch of the waiting records.
    pub(super) fn fold(&mut self, now: Time) {
        let was_live = self.is_live;
        let mut has_applied = false;
        let mut steps = self.folding.steps_max;
        while steps > 0 {
            if let Some(mut effect) = self.folding.effect.take() {
                if !self.go_on_with(&mut effect, &mut steps) {
                    self.folding.effect = Some(effect);
                    break;
                }
                self.finish(now, &effect.record);
                has_applied = true;
                continue;
            }
            let Some((offset, record)) = self.folding.waiting.front() else { break };
            let (offset, record) = (*offset, Arc::clone(record));
            let chosen = match selection_of(&record.body).filter(|_| !self.state.has_judged(offset)) {
                Some(selection) => {
                    let begun = self.folding.choosing.take();
                    let mut choosing = begun.unwrap_or_else(|| Choosing::new(self, selection, &mut steps));
                    if !choosing.go_on(self, &mut steps) {
                        self.folding.choosing = Some(choosing);
                        break;
                    }
                    choosing.chosen()
                }
                None => Vec::new(),
            };
            self.folding.waiting.pop_front();
            self.apply(now, offset, &record, chosen);
            has_applied |= self.folding.effect.is_none();
            steps = steps.saturating_sub(RECORD_STEPS + std::mem::take(&mut self.folding.spent));
        }
        if !has_applied {
            // No record was fully applied, so there is nothing new to act on.
            return;
        }
        if self.is_live && !was_live {
            self.lend_budget(now);
            self.end_restored(now);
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
