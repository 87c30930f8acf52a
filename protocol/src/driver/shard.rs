//! Drives one shard. A *turn* is one iteration of its event loop.
//!
//! ```text
//! turn: handle (log records, then other inputs) --> serve
//!           --> poll_output until None, performing each output (appends come last)
//!           --> answer queries --> end_turn (wakes the writers) --> step (checkpointing)
//! next: on new input, at poll_timeout, or immediately if wants_turn
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::hub::{
    AppendId, Attachment, CallId, CommandError, CommandId, Connected, Done, Input, OpenError, OpenId, Output,
    SessionEnded, Shard, Step, Tally, UserEvent,
};
use crate::log::{Body, Certainty, CheckpointChange, Disconnected, Offset, Record, Time};

/// Owns a shard and orders its inputs, appends, checkpoint steps, startup and shutdown.
#[derive(Debug)]
pub struct ShardDriver {
    shard: Shard,
    starting: Starting,
    outlives_process: bool,
    /// True if records were waiting to be applied when the turn started.
    waits: bool,
    /// Appends collected in this turn and not yet handed to the caller.
    gathered: VecDeque<Gathered>,
    /// The number of appends in flight.
    appends: usize,
    /// True if the current checkpoint round has more work for this shard.
    has_more: bool,
    /// True while a checkpoint write of this shard is in flight.
    is_writing: bool,
    /// Set when the process is about to end.
    is_draining: bool,
}

/// Records that go to the log in one call, and fail together.
#[derive(Debug)]
struct Gathered {
    ids: Vec<AppendId>,
    records: Vec<Arc<Record>>,
    takes_more: bool,
    is_essential: bool,
}

/// Startup progress. The shard first replays the existing log, and becomes live when it applies this boot's
/// start record.
#[derive(Debug)]
struct Starting {
    from: Offset,
    end: Offset,
    is_folded: bool,
    is_live: bool,
}

impl Starting {
    /// Returns the next startup milestone that the shard has reached, each only once.
    fn poll(&mut self, shard: &Shard) -> Option<ShardOutput> {
        if !self.is_folded {
            let next = shard.applied().map_or(self.from, |applied| Offset(applied.0 + 1));
            self.is_folded = next >= self.end;
            let folded = Folded { time: shard.time(), untold: shard.untold() };
            return self.is_folded.then_some(ShardOutput::Folded(folded));
        }
        if !self.is_live && shard.is_live() {
            self.is_live = true;
            return Some(ShardOutput::Live);
        }
        None
    }
}

/// A handle for an append in flight.
#[derive(Debug)]
pub struct Appending(Vec<AppendId>);

impl Appending {
    /// Returns the ids of the shard's appends that were merged into this one.
    pub fn ids(&self) -> &[AppendId] {
        &self.0
    }
}

/// The result of replaying the existing log at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Folded {
    /// The latest timestamp in the log.
    pub time: Time,
    /// The number of ended sessions whose `disconnected` notification is pending.
    pub untold: usize,
}

/// An action or event for the code that runs a shard.
#[derive(Debug)]
pub enum ShardOutput {
    /// The existing log has been replayed. Once all of the hub's shards report this, the caller starts the
    /// hub's clock and appends this boot's start record.
    Folded(Folded),
    /// The shard now accepts sockets.
    Live,
    /// Append these records in order, after all earlier ones, and report the result with
    /// [`ShardDriver::append_done`].
    Append(Appending, Vec<Arc<Record>>),
    /// The result of attaching a socket. If the requester has gone meanwhile, the caller must report the
    /// socket to the shard as lost.
    Opened(OpenId, Result<Attachment, OpenError>),
    /// The result of a command.
    CommandDone(CommandId, Result<Done, CommandError>),
    /// Send a user event to its handler, and report the result with [`Input::Called`].
    Call(CallId, Box<UserEvent>),
    /// Notify the application that a session has started.
    Connected(Box<Connected>),
    /// Notify the application that a session has ended, and eventually confirm with [`Input::Told`].
    Disconnected(Box<Disconnected>),
    /// Report the end of a session to logs and metrics.
    Ended(Box<SessionEnded>),
    /// This boot's start record had no effect. Every shard of the hub reports this. The caller must append a
    /// new start record with an up-to-date `seen` offset.
    StartTooLate,
    /// The log has declared this boot gone. The process must exit immediately and send no more responses.
    Gone,
}

impl ShardDriver {
    /// Creates a driver for a shard that replays the log starting at `from`. All records from before this
    /// boot have offsets below `end`. `outlives_process` is true if the log persists after the process exits.
    pub fn new(shard: Shard, from: Offset, end: Offset, outlives_process: bool) -> Self {
        Self {
            shard,
            starting: Starting { from, end, is_folded: false, is_live: false },
            outlives_process,
            waits: false,
            gathered: VecDeque::new(),
            appends: 0,
            has_more: false,
            is_writing: false,
            is_draining: false,
        }
    }

    /// Returns the shard.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Returns the shard's stats since the last call.
    pub fn take_tally(&mut self) -> Tally {
        self.shard.take_tally()
    }

    /// Returns true if the shard accepts more records. It accepts none while earlier ones wait to be applied,
    /// which limits the backlog.
    pub fn takes_records(&self) -> bool {
        !self.shard.has_waiting()
    }

    /// Handles one input. Pass log records first in each turn, so that the other inputs are validated against
    /// the newest state.
    pub fn handle(&mut self, now: Time, input: Input) {
        self.shard.handle(now, input);
    }

    /// Completes when the shard needs an [`Input::Acknowledged`]: clients have sent sequence acks that it
    /// must process, or an eviction round has work for it.
    pub fn poll_acknowledged(&self, context: &mut Context<'_>) -> Poll<()> {
        self.shard.poll_acknowledged(context)
    }

    /// Reports the result of an append. Success needs no action, because the records are read back from the
    /// log.
    pub fn append_done(&mut self, now: Time, appending: Appending, outcome: Result<(), Certainty>) {
        self.appends -= 1;
        let Err(certainty) = outcome else { return };
        for append in appending.0 {
            self.shard.handle(now, Input::AppendFailed { append, certainty });
        }
    }

    /// Starts a graceful shutdown, in which outstanding work is completed. Checkpointing stops, because a
    /// closed store fails immediately and would be retried in a busy loop.
    pub fn drain(&mut self, now: Time) {
        self.is_draining = true;
        self.shard.handle(now, if self.outlives_process { Input::Leave } else { Input::Stop });
    }

    /// Closes all sockets with 1008, because the log has lost history (R12).
    pub fn abandon(mut self) {
        self.shard.abandon();
    }

    /// Fires due timers and continues applying waiting records. Call it after each turn's inputs, so that a
    /// steady stream of inputs cannot starve this work.
    pub fn serve(&mut self, now: Time) {
        if self.shard.poll_timeout().is_some_and(|at| at <= now) {
            self.shard.handle(now, Input::Timeout);
        }
        if self.waits {
            self.shard.handle(now, Input::GoOn);
        }
    }

    /// Returns the next output. A turn's appends come after its other outputs. If an append completes
    /// immediately, handling its result may produce further outputs.
    pub fn poll_output(&mut self) -> Option<ShardOutput> {
        while let Some(output) = self.shard.poll_output() {
            return Some(match output {
                Output::Append { append, records } => {
                    self.gather(append, records);
                    continue;
                }
                Output::Opened { open, outcome } => ShardOutput::Opened(open, outcome),
                Output::CommandDone { command, outcome } => ShardOutput::CommandDone(command, outcome),
                Output::Call { call, event } => ShardOutput::Call(call, event),
                Output::Connected(connected) => ShardOutput::Connected(connected),
                Output::Disconnected(disconnected) => ShardOutput::Disconnected(disconnected),
                Output::Ended(ended) => ShardOutput::Ended(ended),
                Output::StartTooLate => ShardOutput::StartTooLate,
                Output::Gone => ShardOutput::Gone,
            });
        }
        if let Some(Gathered { ids, records, .. }) = self.gathered.pop_front() {
            self.appends += 1;
            return Some(ShardOutput::Append(Appending(ids), records));
        }
        self.starting.poll(&self.shard)
    }

    /// A single gateway batches a turn's records into one append, but keeps essential records apart, because
    /// a full disk accepts only those. A shared log refuses some records and takes others: when it is full it
    /// still takes releases, and a handler's reply may be too large for it. In a shared log, therefore,
    /// only client requests are batched.
    fn gather(&mut self, append: AppendId, records: Vec<Arc<Record>>) {
        let is_request = |record: &Arc<Record>| {
            matches!(record.body, Body::Published(_) | Body::Joined { .. } | Body::Left { .. })
        };
        let takes_more = !self.shard.is_shared() || records.iter().all(is_request);
        let is_essential = records.iter().all(|record| record.body.is_essential());
        let fits = |last: &&mut Gathered| last.takes_more && takes_more && last.is_essential == is_essential;
        match self.gathered.back_mut().filter(fits) {
            Some(last) => {
                last.ids.push(append);
                last.records.extend(records);
            }
            None => {
                self.gathered.push_back(Gathered { ids: vec![append], records, takes_more, is_essential })
            }
        }
    }

    /// Returns true if the shard is live and has applied the log at least up to `not_before`.
    pub fn has_applied(&self, not_before: Option<Offset>) -> bool {
        let applied = self.shard.applied().filter(|_| self.shard.is_live());
        applied.is_some() && applied >= not_before
    }

    /// Ends the turn by waking, once each, the writers that have new data. Call it after the outputs have
    /// been handled and queries answered.
    pub fn end_turn(&mut self) {
        self.waits = self.shard.has_waiting();
        self.shard.wake_writers();
    }

    /// Runs `step`, one step of checkpointing, between two turns. Does nothing while draining. Returns the
    /// changes to store, if any. Call [`ShardDriver::written`] when that write succeeds or fails.
    pub fn step(&mut self, step: impl FnOnce(&Shard) -> Step) -> Option<Vec<CheckpointChange>> {
        self.has_more = false;
        if self.is_draining {
            return None;
        }
        match step(&self.shard) {
            Step::Idle => None,
            Step::More => {
                self.has_more = true;
                None
            }
            Step::Write(changes) => {
                self.is_writing = true;
                Some(changes)
            }
        }
    }

    /// Reports that a checkpoint write has succeeded or failed.
    pub fn written(&mut self) {
        self.is_writing = false;
    }

    /// Returns true if the next turn should start without waiting for input, after yielding to other tasks.
    pub fn wants_turn(&self) -> bool {
        self.has_more || self.shard.has_waiting()
    }

    /// Returns the time of the next turn if no input arrives. `step` is the time of the next checkpoint step.
    pub fn poll_timeout(&self, step: Option<Time>) -> Option<Time> {
        let step = step.filter(|_| !self.is_draining);
        [self.shard.poll_timeout(), step].into_iter().flatten().min()
    }

    /// Returns true once the work outstanding at [`ShardDriver::drain`] is complete and the process may exit.
    pub fn is_drained(&self) -> bool {
        // If the log does not persist, no later boot can send the pending `disconnected` notifications.
        let is_told = self.outlives_process || self.shard.untold() == 0;
        self.is_draining
            && self.appends == 0
            && !self.shard.has_waiting()
            && self.shard.is_marked()
            && is_told
    }

    /// Returns true if the shard is idle, with no append or checkpoint work in flight. The hub may be closed
    /// when this holds for all its shards.
    pub fn is_idle(&self) -> bool {
        self.shard.is_idle() && self.appends == 0 && !self.is_writing && !self.has_more
    }
}

#[cfg(test)]
#[path = "shard_tests.rs"]
mod tests;
