//! Drives one hub. A *turn* is one iteration of its event loop. A boot's *start record* is its first record
//! in the hub's log: `Booted` for a single gateway, `NodeStarted` in a shared log.
//!
//! ```text
//! turn: handle (log records, then other inputs) --> run_due_work
//!           --> poll_output until None, performing each output (appends come last)
//!           --> answer queries --> end_turn (wakes the writers) --> checkpoint_step
//! next: on new input, at poll_timeout, or immediately if needs_turn
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::hub::{
    AppendId, Attachment, CallId, CheckpointStep, CommandError, CommandId, CommandOutcome,
    ConnectedEvent, Hub, Input, LogScan, OpenError, OpenId, Output, PullResult, SessionEnded,
    Stats, UserEvent,
};
use crate::log::{
    Body, CheckpointChange, Disconnected, FailureCertainty, Offset, PresenceNotification, Record,
    ReserveClass, Time,
};
use crate::session::APPEND_BYTES_MAX;

/// Owns a hub and orders its inputs, appends, checkpoint steps, startup and shutdown.
#[derive(Debug)]
pub struct HubDriver {
    hub: Hub,
    startup: Startup,
    /// True if the log outlives the process, so that a later boot can restore the sessions.
    is_log_persistent: bool,
    /// True if the previous turn ended with records still waiting to be applied.
    had_pending_records: bool,
    /// Appends collected in this turn and not yet handed to the caller.
    merged_appends: VecDeque<MergedAppend>,
    /// The number of appends in flight.
    appends_in_flight: usize,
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

/// Startup progress. The hub first replays the existing log, and becomes live when it applies this boot's
/// start record.
#[derive(Debug)]
struct Startup {
    /// The offset of the first record to replay.
    replay_start: Offset,
    /// The offset after the last record to replay.
    replay_end: Offset,
    /// True once `HubOutput::Replayed` has been returned.
    is_replayed: bool,
    /// True once `HubOutput::Live` has been returned.
    is_live: bool,
}

impl Startup {
    /// Returns the next startup milestone that the hub has reached, each only once.
    fn poll(&mut self, hub: &Hub) -> Option<HubOutput> {
        if !self.is_replayed {
            let next = hub
                .applied_offset()
                .map_or(self.replay_start, |applied| Offset(applied.0 + 1));
            self.is_replayed = next >= self.replay_end;
            let summary = ReplaySummary {
                time: hub.time(),
                pending_notifications: hub.pending_notifications(),
            };
            return self.is_replayed.then_some(HubOutput::Replayed(summary));
        }
        if !self.is_live && hub.is_live() {
            self.is_live = true;
            return Some(HubOutput::Live);
        }
        None
    }
}

/// A handle for an append in flight.
#[derive(Debug)]
pub struct AppendHandle(Vec<AppendId>);

impl AppendHandle {
    /// Returns the ids of the hub's appends that were merged into this one.
    pub fn ids(&self) -> &[AppendId] {
        &self.0
    }
}

/// The result of replaying the existing log at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplaySummary {
    /// The latest timestamp in the log.
    pub time: Time,
    /// The number of ended sessions whose `disconnected` notification is pending.
    pub pending_notifications: usize,
}

/// An action or event for the code that runs a hub.
#[derive(Debug)]
pub enum HubOutput {
    /// The existing log has been replayed. The caller now starts the hub's clock, no earlier than
    /// `ReplaySummary::time`, and appends this boot's start record.
    Replayed(ReplaySummary),
    /// The hub now accepts sockets.
    Live,
    /// Append these records in order, after all earlier ones, and report the result with
    /// [`HubDriver::append_done`].
    Append(AppendHandle, Vec<Arc<Record>>),
    /// The result of attaching a socket to a session. If it succeeded, but the task that serves the socket
    /// has ended meanwhile, the caller must report the socket to the hub as lost.
    Opened(OpenId, Result<Attachment, OpenError>),
    /// The result of a command.
    CommandDone(CommandId, Result<CommandOutcome, CommandError>),
    /// The result of a pull: an HTTP request for a subscription's next messages.
    Pulled(CommandId, PullResult),
    /// Read the log starting at [`LogScan::start`], and pass each record to [`LogScan::read`]. Then return
    /// the scan with [`Input::Scanned`], even if the log could not be read.
    Scan(Box<LogScan>),
    /// Send a user event to its handler, and report the result with [`Input::CallDone`].
    Call(CallId, Box<UserEvent>),
    /// Abort an invocation's call. Its result is no longer wanted.
    AbortCall(CallId),
    /// Notify the application that a session has started.
    Connected(Box<ConnectedEvent>),
    /// Notify the application that a session has ended, and eventually confirm with [`Input::Notified`].
    Disconnected(Box<Disconnected>),
    /// Notify the application that a session has joined or left a group, and eventually confirm with
    /// [`Input::PresenceEventsDone`].
    PresenceEvent(Box<PresenceNotification>),
    /// Report the end of a session to logs and metrics.
    Ended(Box<SessionEnded>),
    /// This boot's `NodeStarted` record had no effect, because it was out of date. The record contains
    /// `observed_end`, the end of the log as this boot saw it before the append. The fold ignores the record
    /// if, after that offset, a boot with the same gateway name joined the log or was declared gone.
    ///
    /// The caller must append a new start record with an up-to-date `observed_end`.
    StartRecordStale,
    /// The log has declared this boot gone. The process must exit immediately and send no more responses.
    DeclaredGone,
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
            startup: Startup {
                replay_start,
                replay_end,
                is_replayed: false,
                is_live: false,
            },
            is_log_persistent,
            had_pending_records: false,
            merged_appends: VecDeque::new(),
            appends_in_flight: 0,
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

    /// Handles one input. Pass log records first in each turn, so that the other inputs are validated against
    /// the newest state.
    pub fn handle(&mut self, now: Time, input: Input) {
        self.hub.handle(now, input);
    }

    /// Completes when the hub needs an [`Input::Wakeup`]: clients have sent sequence acks that it must
    /// process, or it must measure its sessions' memory use or evict sessions.
    pub fn poll_wakeup(&self, context: &mut Context<'_>) -> Poll<()> {
        self.hub.poll_wakeup(context)
    }

    /// Reports the result of an append. Success needs no action, because the records are read back from the
    /// log.
    pub fn append_done(
        &mut self,
        now: Time,
        handle: AppendHandle,
        outcome: Result<(), FailureCertainty>,
    ) {
        self.appends_in_flight -= 1;
        let Err(certainty) = outcome else { return };
        for append in handle.0 {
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

    /// Closes all sockets with code 1008, which tells clients not to resume, because the log has lost history
    /// (R12).
    pub fn abandon(mut self) {
        self.hub.abandon();
    }

    /// Fires due timers and continues applying waiting records. Call it after each turn's inputs, so that a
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
    pub fn poll_output(&mut self) -> Option<HubOutput> {
        while let Some(output) = self.hub.poll_output() {
            return Some(match output {
                Output::Append { append, records } => {
                    self.merge_append(append, records);
                    continue;
                }
                Output::Opened { open_id, outcome } => HubOutput::Opened(open_id, outcome),
                Output::CommandDone { command, outcome } => {
                    HubOutput::CommandDone(command, outcome)
                }
                Output::Pulled { pull, outcome } => HubOutput::Pulled(pull, outcome),
                Output::Scan(scan) => HubOutput::Scan(scan),
                Output::Call { call, event } => HubOutput::Call(call, event),
                Output::AbortCall(call) => HubOutput::AbortCall(call),
                Output::Connected(connected) => HubOutput::Connected(connected),
                Output::Disconnected(disconnected) => HubOutput::Disconnected(disconnected),
                Output::PresenceEvent(event) => HubOutput::PresenceEvent(event),
                Output::Ended(ended) => HubOutput::Ended(ended),
                Output::StartRecordStale => HubOutput::StartRecordStale,
                Output::DeclaredGone => HubOutput::DeclaredGone,
            });
        }
        if let Some(MergedAppend { ids, records, .. }) = self.merged_appends.pop_front() {
            self.appends_in_flight += 1;
            return Some(HubOutput::Append(AppendHandle(ids), records));
        }
        self.startup.poll(&self.hub)
    }

    /// Merges the records of one of the hub's appends into the last `MergedAppend` of this turn, or starts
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
                Body::Published(_) | Body::Joined { .. } | Body::Left { .. }
            )
        };
        let is_mergeable = !self.hub.is_shared() || records.iter().all(is_request);
        let class = ReserveClass::of_all(&records);
        let bytes = if self.hub.is_shared() {
            records.iter().map(|record| record.encoded_bytes()).sum()
        } else {
            0
        };
        let can_merge = |last: &&mut MergedAppend| {
            last.is_mergeable
                && is_mergeable
                && last.class == class
                && last.bytes + bytes <= APPEND_BYTES_MAX
        };
        match self.merged_appends.back_mut().filter(can_merge) {
            Some(last) => {
                last.ids.push(append);
                last.records.extend(records);
                last.bytes += bytes;
            }
            None => {
                let ids = vec![append];
                self.merged_appends.push_back(MergedAppend {
                    ids,
                    records,
                    is_mergeable,
                    class,
                    bytes,
                });
            }
        }
    }

    /// Returns true if the hub is live and has applied the log at least up to `min_offset`. If `min_offset`
    /// is `None`, the hub only has to be live.
    pub fn has_applied(&self, min_offset: Option<Offset>) -> bool {
        let applied = self.hub.applied_offset().filter(|_| self.hub.is_live());
        applied.is_some() && applied >= min_offset
    }

    /// Ends the turn by waking, once each, the socket writers that have new data. Call it after handling the
    /// outputs and answering any queries that read the hub's state.
    pub fn end_turn(&mut self) {
        self.had_pending_records = self.hub.has_pending_records();
        self.hub.wake_writers();
    }

    /// Runs `step`, one step of checkpointing, between two turns. Does nothing while draining. If this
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

    /// Returns true if the next turn should start without waiting for input, after yielding to other tasks.
    pub fn needs_turn(&self) -> bool {
        self.has_checkpoint_work || self.hub.has_pending_records()
    }

    /// Returns the time of the next turn if no input arrives. `checkpoint_deadline` is the time of the next
    /// checkpoint step, and is ignored while draining.
    pub fn poll_timeout(&self, checkpoint_deadline: Option<Time>) -> Option<Time> {
        let checkpoint_deadline = checkpoint_deadline.filter(|_| !self.is_draining);
        [self.hub.poll_timeout(), checkpoint_deadline]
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
            && self.appends_in_flight == 0
            && !self.hub.has_pending_records()
            && self.hub.are_ack_floors_flushed()
            && are_notifications_done
    }

    /// Returns true if the hub is live, and has no sessions, no pending work, and no append or checkpoint
    /// work in flight. The hub may then be closed.
    pub fn is_idle(&self) -> bool {
        self.hub.is_idle()
            && self.appends_in_flight == 0
            && !self.is_writing_checkpoint
            && !self.has_checkpoint_work
    }
}

#[cfg(test)]
mod tests;
