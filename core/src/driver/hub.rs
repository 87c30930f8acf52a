//! Drives one hub, in the iterations of an event loop. A boot's start record is its first record
//! in the hub's log: `Booted` for a single gateway, `NodeStarted` in a shared log.
//!
//! ```text
//! each: handle (log records, then other inputs) --> run_due_work
//!           --> poll_output until None, performing each output (appends come last)
//!           --> answer queries --> end_iteration (wakes the writers) --> checkpoint_step
//! next: on new input, at poll_timeout, or immediately if needs_iteration
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::hub::{AppendId, CheckpointStep, Hub, Input, Output, Stats};
use crate::log::{
    Body, CheckpointChange, FailureCertainty, MessageRecord, Offset, Record, ReserveClass,
    SessionRecord, Time,
};
use crate::session::APPEND_BYTES_MAX;

/// Owns a hub and orders its inputs, appends, checkpoint steps, startup and shutdown.
#[derive(Debug)]
pub struct HubDriver {
    hub: Hub,
    startup: Startup,
    /// True if the log outlives the process, so that a later boot can restore the sessions.
    is_log_persistent: bool,
    /// True if the previous iteration ended with records still waiting to be applied.
    had_pending_records: bool,
    /// Appends collected in this iteration and not yet handed to the caller.
    merged_appends: VecDeque<MergedAppend>,
    /// For each append in flight, oldest first, the ids of the hub's appends that were merged into it. The
    /// first of them identifies it to the caller.
    appends_in_flight: VecDeque<Vec<AppendId>>,
    /// True if the checkpoint that is being written needs more work from this hub.
    has_checkpoint_work: bool,
    /// True while a checkpoint write of this hub is in flight.
    is_writing_checkpoint: bool,
    /// Set when the process is about to end.
    is_draining: bool,
}

/// Records that go to the log in one call, and fail together.
#[derive(Debug)]
struct MergedAppend {
    /// The ids of the hub's appends that were merged into this one.
    ids: Vec<AppendId>,
    records: Vec<Arc<Record>>,
    /// True if further records may be added. See `HubDriver::merge_append`.
    is_mergeable: bool,
    /// Determines how much of a full log's reserve the records may use.
    class: ReserveClass,
    /// The approximate encoded size of the records, in bytes. It is 0 if the log is not shared.
    bytes: usize,
}

/// The progress of a hub's start.
#[derive(Debug, Clone, Copy)]
enum Startup {
    /// The hub is replaying the existing records, which are in `start..end`.
    Replaying { start: Offset, end: Offset },
    /// The hub waits for this boot's start record.
    Replayed,
    /// The hub has applied the start record.
    Live,
}

impl HubDriver {
    /// Creates a driver for a hub that replays the log starting at `replay_start`. All records from before
    /// this boot have offsets below `replay_end`. `is_log_persistent` is true if the log persists after the
    /// process exits.
    pub fn new(
        hub: Hub,
        replay_start: Offset,
        replay_end: Offset,
        is_log_persistent: bool,
    ) -> Self {
        Self {
            hub,
            startup: Startup::Replaying {
                start: replay_start,
                end: replay_end,
            },
            is_log_persistent,
            had_pending_records: false,
            merged_appends: VecDeque::new(),
            appends_in_flight: VecDeque::new(),
            has_checkpoint_work: false,
            is_writing_checkpoint: false,
            is_draining: false,
        }
    }

    /// Returns the hub.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Returns the hub's statistics since the last call, and resets them.
    pub fn take_stats(&mut self) -> Stats {
        self.hub.take_stats()
    }

    /// Returns true if the hub accepts more records. It accepts none while earlier ones wait to be applied,
    /// which limits the number of records that wait in memory.
    #[inline]
    pub fn accepts_records(&self) -> bool {
        !self.hub.has_pending_records()
    }

    /// Handles one input. Pass log records first in each iteration, so that the other inputs are validated against
    /// the newest state.
    pub fn handle(&mut self, now: Time, input: Input) {
        self.hub.handle(now, input);
    }

    /// Completes when the hub needs an [`Input::Wakeup`]: clients have sent sequence acks that it must
    /// process, or it must measure its sessions' memory use or evict sessions.
    pub fn poll_wakeup(&self, context: &mut Context<'_>) -> Poll<()> {
        self.hub.poll_wakeup(context)
    }

    /// Reports the result of an [`Output::Append`]. Success needs no action, because the records are read
    /// back from the log.
    pub fn append_done(
        &mut self,
        now: Time,
        append: AppendId,
        outcome: Result<(), FailureCertainty>,
    ) {
        let position = self
            .appends_in_flight
            .iter()
            .position(|ids| ids[0] == append);
        let Some(ids) = position.and_then(|position| self.appends_in_flight.remove(position))
        else {
            return;
        };
        let Err(certainty) = outcome else { return };
        for append in ids {
            self.hub
                .handle(now, Input::AppendFailed { append, certainty });
        }
    }

    /// Starts a graceful shutdown. If the log is persistent, the hub appends the ack floors and the
    /// `Report` record that it has not written yet, for the next boot to restore. If the log is not
    /// persistent, the hub ends all its sessions.
    ///
    /// Checkpointing stops in both cases. The store is about to be closed, after which checkpoint writes
    /// would fail immediately and be retried in a busy loop.
    pub fn drain(&mut self, now: Time) {
        self.is_draining = true;
        let input = if self.is_log_persistent {
            Input::FlushAckFloors
        } else {
            Input::EndAllSessions
        };
        self.hub.handle(now, input);
    }

    /// Returns true once [`HubDriver::drain`] has been called.
    pub fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Closes all sockets with code 1008, which tells clients not to resume, because the log has lost history
    /// (R12).
    pub fn abandon(mut self) {
        self.hub.abandon();
    }

    /// Fires due timers and continues applying waiting records. Call it after each iteration's inputs, so that a
    /// steady stream of inputs cannot starve this work.
    pub fn run_due_work(&mut self, now: Time) {
        if self.hub.poll_timeout().is_some_and(|at| at <= now) {
            self.hub.handle(now, Input::Timeout);
        }
        if self.had_pending_records {
            self.hub.handle(now, Input::Continue);
        }
    }

    /// Returns the next output. Appends come after the hub's other outputs, and only `Replayed` and `Live`
    /// come later still. Keep calling this until it returns `None`, also after the appends: if one completes
    /// immediately, handling its result may produce further outputs.
    pub fn poll_output(&mut self) -> Option<Output> {
        while let Some(output) = self.hub.poll_output() {
            match output {
                Output::Append { append, records } => self.merge_append(append, records),
                other => return Some(other),
            }
        }
        if let Some(MergedAppend { ids, records, .. }) = self.merged_appends.pop_front() {
            let append = ids[0];
            self.appends_in_flight.push_back(ids);
            return Some(Output::Append { append, records });
        }
        self.poll_startup()
    }

    /// Advances `startup` if the hub has reached the next stage, and returns the output that reports it.
    fn poll_startup(&mut self) -> Option<Output> {
        match self.startup {
            Startup::Replaying { start, end } => {
                let next = match self.hub.applied_offset() {
                    Some(applied) => Offset(applied.0 + 1),
                    None => start,
                };
                if next < end {
                    return None;
                }
                self.startup = Startup::Replayed;
                Some(Output::Replayed)
            }
            Startup::Replayed if self.hub.is_live() => {
                self.startup = Startup::Live;
                Some(Output::Live)
            }
            Startup::Replayed | Startup::Live => None,
        }
    }

    /// Merges the records of one of the hub's appends into the last `MergedAppend` of this iteration, or starts
    /// a new `MergedAppend` if they can't be merged.
    ///
    /// Merged records fail together, so a record must not be merged with one that the log might refuse for a
    /// reason of its own. There are two such reasons:
    ///
    /// * A full log refuses some `ReserveClass`es and still accepts others. So classes are never mixed.
    /// * A shared log refuses a record that is too large, as an event handler's reply or a transaction may
    ///   be. So in a shared log, only `Published`, `Joined` and `Left` records are merged, and only up
    ///   to `APPEND_BYTES_MAX`.
    fn merge_append(&mut self, append: AppendId, records: Vec<Arc<Record>>) {
        let is_request = |record: &Arc<Record>| {
            matches!(
                record.body,
                Body::Message(MessageRecord::Published(_))
                    | Body::Session(SessionRecord::Joined { .. } | SessionRecord::Left { .. })
            )
        };
        let mut is_mergeable = true;
        let mut bytes = 0;
        if self.hub.is_shared() {
            is_mergeable = records.iter().all(is_request);
            bytes = records.iter().map(|record| record.encoded_bytes()).sum();
        }
        let class = ReserveClass::of_all(&records);
        if let Some(last) = self.merged_appends.back_mut()
            && last.is_mergeable
            && is_mergeable
            && last.class == class
            && last.bytes + bytes <= APPEND_BYTES_MAX
        {
            last.ids.push(append);
            last.records.extend(records);
            last.bytes += bytes;
            return;
        }
        self.merged_appends.push_back(MergedAppend {
            ids: vec![append],
            records,
            is_mergeable,
            class,
            bytes,
        });
    }

    /// Returns true if the hub is live and has applied the log at least up to `min_offset`. If `min_offset`
    /// is `None`, the hub only has to be live.
    pub fn has_applied(&self, min_offset: Option<Offset>) -> bool {
        self.hub.is_live() && self.hub.applied_offset() >= min_offset
    }

    /// Ends the iteration by waking, once each, the socket writers that have new data. Call it after handling the
    /// outputs and answering any queries that read the hub's state.
    pub fn end_iteration(&mut self) {
        self.had_pending_records = self.hub.has_pending_records();
        self.hub.wake_writers();
    }

    /// Runs `step`, one step of checkpointing, between two iterations. Does nothing while draining. If this
    /// returns changes, the caller must write them to the checkpoint store, and call
    /// [`HubDriver::on_checkpoint_written`] when the write has succeeded or failed.
    pub fn checkpoint_step(
        &mut self,
        step: impl FnOnce(&Hub) -> CheckpointStep,
    ) -> Option<Vec<CheckpointChange>> {
        self.has_checkpoint_work = false;
        if self.is_draining {
            return None;
        }
        match step(&self.hub) {
            CheckpointStep::Idle => None,
            CheckpointStep::Continue => {
                self.has_checkpoint_work = true;
                None
            }
            CheckpointStep::Write(changes) => {
                self.is_writing_checkpoint = true;
                Some(changes)
            }
        }
    }

    /// Reports that a checkpoint write has succeeded or failed.
    pub fn on_checkpoint_written(&mut self) {
        self.is_writing_checkpoint = false;
    }

    /// Returns true if the next iteration should start without waiting for input, after yielding to other tasks.
    pub fn needs_iteration(&self) -> bool {
        self.has_checkpoint_work || self.hub.has_pending_records()
    }

    /// Returns the time of the next iteration if no input arrives. `checkpoint_deadline` is the time of the next
    /// checkpoint step, and is ignored while draining.
    pub fn poll_timeout(&self, checkpoint_deadline: Option<Time>) -> Option<Time> {
        let hub_deadline = self.hub.poll_timeout();
        if self.is_draining {
            return hub_deadline;
        }
        [hub_deadline, checkpoint_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns true once the work outstanding at [`HubDriver::drain`] is complete and the process may exit.
    pub fn is_drained(&self) -> bool {
        // If the log does not persist, no later boot can send the pending events to their handlers, so this
        // boot must wait until they are sent.
        let pending_events = self.hub.pending_notifications() + self.hub.pending_presence_events();
        let are_notifications_done = self.is_log_persistent || pending_events == 0;
        self.is_draining
            && self.appends_in_flight.is_empty()
            && !self.hub.has_pending_records()
            && self.hub.are_ack_floors_flushed()
            && are_notifications_done
    }

    /// Returns true if the hub is live, and has no sessions, no pending work, and no append or checkpoint
    /// work in flight. The hub may then be closed.
    pub fn is_idle(&self) -> bool {
        self.hub.is_idle()
            && self.appends_in_flight.is_empty()
            && !self.is_writing_checkpoint
            && !self.has_checkpoint_work
    }
}

#[cfg(test)]
mod tests;
