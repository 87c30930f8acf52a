//! The task that owns one shard.
//!
//! ```text
//! inbox --inputs--> Shard --records--> Log --tail--> Shard --pushes--> outboxes --wakes--> writers
//!                    ^---- failed appends, timers ----'
//! ```
//! A log that appends within the call is served without a task switch: its records are folded in the same turn.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use oncewire_protocol::driver::{Appending, Folded, ShardDriver, ShardOutput};
use oncewire_protocol::hub::{
    self, Attachment, CommandError, CommandId, Done, Input, OpenError, OpenId, Shard, SocketEnd,
};
use oncewire_protocol::log::{Certainty, Disconnected, NodeCheckpoint, Offset, Record};
use oncewire_protocol::wire::UserId;
use tokio::sync::{mpsc, oneshot, watch};

use super::calls::Calls;
use super::counts::LiveCounts;
use super::ends::Ends;
use super::measuring::{ShardMeter, TimedAppend};
use super::rates::RateChanges;
use super::replay::Replay;
use super::upkeep::Upkeep;
use super::{Failures, Fatal, HubClock};
use crate::store::{Log, Portion, StoreError, Tail};
use crate::telemetry::{AppendFailure, Episode};
use crate::traces::Parent;

/// The maximum number of inputs taken from the inbox in one turn, before writers are woken.
pub(super) const TURN_INPUTS_MAX: usize = 256;

/// A message in a shard's inbox.
pub(super) enum Command {
    Input(Input),
    Open(OpenId, Input, oneshot::Sender<Result<Attached, OpenError>>),
    /// An application command, with the span of its request if that is sampled.
    Ask(Box<hub::Command>, Option<Parent>, oneshot::Sender<Asked>),
    Look(Look),
    /// Asks if the shard has no sessions and nothing in flight, after all earlier commands are handled.
    IsIdle(oneshot::Sender<bool>),
    /// Stops the shard of an idle hub that has no other handle. The sender is dropped with the shard.
    Quit(oneshot::Sender<Infallible>),
    /// Drains the shard for shutdown. The reply is sent once all earlier requests are resolved.
    Drain(oneshot::Sender<()>),
}

/// A socket's attachment and the user id of its session.
pub(super) struct Attached {
    pub(super) attachment: Attachment,
    pub(super) user_id: Option<UserId>,
}

/// The result of a command, and the offset up to which the shard had applied the log by then.
pub(super) type Asked = (Result<Done, CommandError>, Option<Offset>);

/// A read-only query that runs once the shard has applied the log up to `not_before`.
pub(super) struct Look {
    pub(super) not_before: Option<Offset>,
    pub(super) look: Box<dyn FnOnce(&Shard) + Send>,
}

/// A shard's summary of the existing log, and the gateways named in that log.
pub(super) type Restarted = (Folded, Vec<NodeCheckpoint>);

/// The channels through which a shard reports the progress of its start.
pub(super) struct Start {
    /// Notified once the existing log is folded, or of the error that prevents it.
    pub(super) folded: Option<oneshot::Sender<Result<Restarted, StoreError>>>,
    /// Notified of the session count once the shard accepts sockets, or of the error that prevents it.
    pub(super) live: Option<oneshot::Sender<Result<usize, StoreError>>>,
    /// Receives the next offset to fold whenever a `NodeStarted` of this boot was ignored as stale and none
    /// has taken effect yet.
    pub(super) too_late: watch::Sender<Offset>,
    /// Tracks the replay progress.
    pub(super) replay: Replay,
}

impl Start {
    /// Reports `error` to the task that waits for the start. Returns false if the start had already finished.
    fn fail(&mut self, error: &StoreError) -> bool {
        let Some(live) = self.live.take() else { return false };
        let _ = match self.folded.take() {
            Some(folded) => folded.send(Err(error.clone())).is_ok(),
            None => live.send(Err(error.clone())).is_ok(),
        };
        true
    }
}

/// A finished append: the driver's handle for it, its measurement and its result.
type AppendDone = (Appending, TimedAppend, Result<(), StoreError>);

/// The logging and metrics sinks of a shard.
pub(super) struct Telling {
    pub(super) ends: Arc<Ends>,
    pub(super) counts: Arc<LiveCounts>,
    pub(super) append_failures: Episode,
    pub(super) meter: ShardMeter,
}

/// The task of one shard. The driver makes the decisions, and the task provides I/O and timers.
pub(super) struct ShardTask {
    driver: ShardDriver,
    start: Start,
    calls: Calls,
    rates: RateChanges,
    log: Arc<dyn Log>,
    tail: Tail,
    inbox: mpsc::Receiver<Command>,
    upkeep: Arc<Upkeep>,
    clock: HubClock,
    /// The checkpoint write in flight, if any.
    write: Option<BoxFuture<'static, ()>>,
    rounds: watch::Receiver<u64>,
    failures: Failures,
    telling: Telling,
    /// This shard's current contribution to the hub's session count.
    sessions_counted: usize,
    untold_full: Episode,
    appends: FuturesUnordered<BoxFuture<'static, AppendDone>>,
    opening: HashMap<OpenId, oneshot::Sender<Result<Attached, OpenError>>>,
    commands: HashMap<CommandId, oneshot::Sender<Asked>>,
    /// Queries that wait for more of the log to be applied.
    looks: Vec<Look>,
    draining: Vec<oneshot::Sender<()>>,
    /// True once the log has declared this boot gone.
    is_gone: bool,
    /// Set when the hub is closing. It must be the last field, so that it is dropped after the log is
    /// released.
    quitting: Option<oneshot::Sender<Infallible>>,
}

impl ShardTask {
    /// Creates the task of a shard that folds the log starting at `from`. All existing records are before
    /// `end`.
    #[expect(clippy::too_many_arguments, reason = "each is a part of the shard")]
    pub(super) fn new(
        shard: Shard,
        (from, end): (Offset, Offset),
        start: Start,
        calls: Calls,
        rates: RateChanges,
        log: Arc<dyn Log>,
        inbox: mpsc::Receiver<Command>,
        upkeep: Arc<Upkeep>,
        failures: Failures,
        telling: Telling,
    ) -> Self {
        Self {
            driver: ShardDriver::new(shard, from, end, log.outlives_process()),
            start,
            calls,
            rates,
            tail: log.tail(from),
            log,
            inbox,
            rounds: upkeep.rounds(),
            clock: upkeep.clock().clone(),
            upkeep,
            write: None,
            failures,
            telling,
            sessions_counted: 0,
            untold_full: Episode::new("ends that the application was not told of", ""),
            appends: FuturesUnordered::new(),
            opening: HashMap::new(),
            commands: HashMap::new(),
            looks: Vec::new(),
            draining: Vec::new(),
            is_gone: false,
            quitting: None,
        }
    }

    /// Runs until the hub is closed, all inbox senders are dropped, or the log fails permanently. An error
    /// during the start is sent to the task that waits for it, which reports it.
    ///
    /// Returns the error if the log of a running hub has lost history. That ends this hub only.
    pub(super) async fn run(mut self) -> Option<StoreError> {
        let _guard = self.failures.panic_guard();
        let error = self.drive().await.err().filter(|error| !self.start.fail(error))?;
        if error.is_lost() {
            self.driver.abandon();
            return Some(error);
        }
        tracing::error!(%error, "a hub's log cannot be read any more");
        // The shard's sessions are lost with it, and only a restart restores them.
        self.failures.end(error);
        None
    }

    async fn drive(&mut self) -> Result<(), StoreError> {
        self.take_changed();
        self.carry_out()?;
        let mut commands = Vec::with_capacity(TURN_INPUTS_MAX);
        let mut answers = Vec::new();
        loop {
            let due = self.driver.poll_timeout(self.upkeep.poll_timeout(self.driver.shard()));
            let timeout = due.map(|at| Duration::from_millis(at.0.saturating_sub(self.clock.now().0)));
            let wants_turn = self.driver.wants_turn();
            let writing = async {
                match &mut self.write {
                    Some(write) => write.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(portion) = self.tail.next(), if self.driver.takes_records() => {
                    self.fold(portion?);
                }
                Some(done) = self.appends.next() => self.append_done(done),
                () = writing => self.written(),
                received = self.inbox.recv_many(&mut commands, TURN_INPUTS_MAX) => {
                    if received == 0 {
                        return Ok(());
                    }
                }
                () = self.calls.next(&mut answers, TURN_INPUTS_MAX) => {}
                () = poll_fn(|context| self.driver.poll_acknowledged(context)) => {
                    self.driver.handle(self.clock.now(), Input::Acknowledged);
                }
                Ok(()) = self.rounds.changed() => {}
                () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() && !wants_turn => {}
                // Last branch, so it runs only when nothing else is ready.
                () = tokio::task::yield_now(), if wants_turn => {}
            }
            if self.log.is_shared() {
                self.clock.follow(self.driver.shard().time());
            }
            // Poll on every turn, or a log that always has new records would starve the inbox.
            while commands.len() < TURN_INPUTS_MAX
                && let Ok(command) = self.inbox.try_recv()
            {
                commands.push(command);
            }
            if let Some(rates) = self.rates.take() {
                self.driver.handle(self.clock.now(), rates);
            }
            commands.drain(..).for_each(|command| self.take(command));
            self.take_changed();
            for input in self.calls.take(&mut answers, TURN_INPUTS_MAX) {
                self.driver.handle(self.clock.now(), input);
            }
            self.driver.serve(self.clock.now());
            self.carry_out()?;
            self.answer_looks();
            self.driver.end_turn();
            let tally = self.driver.take_tally();
            if tally.rolled_back > 0 {
                self.telling.ends.warn_of_rollback();
            }
            self.telling.meter.turn_ended(tally);
            self.step_checkpoint();
            if self.driver.is_drained() {
                for drained in self.draining.drain(..) {
                    let _ = drained.send(());
                }
            }
            if self.quitting.is_some() || self.is_gone {
                return Ok(());
            }
        }
    }

    fn fold(&mut self, portion: Portion) {
        if let Some((last, _)) = portion.last() {
            self.start.replay.reach(*last);
        }
        let now = self.clock.now();
        // Records replayed during a start are old, and must not count as lag.
        if self.driver.shard().is_live() {
            self.telling.meter.folds(now, &portion);
        }
        self.driver.handle(now, Input::Records(portion));
    }

    /// Passes a changed event handler configuration to the shard. The initial one must arrive before any
    /// other input.
    fn take_changed(&mut self) {
        if let Some(changed) = self.calls.changed() {
            self.driver.handle(self.clock.now(), changed);
        }
    }

    /// Advances the checkpoint round, if one is in progress or due.
    fn step_checkpoint(&mut self) {
        // Poll here too, or a log that always has new records would starve the write.
        if self.write.as_mut().is_some_and(|write| write.now_or_never().is_some()) {
            self.written();
        }
        if let Some(changes) = self.driver.step(|shard| self.upkeep.step(shard)) {
            let (shard, term) = (self.driver.shard().id().index, self.driver.shard().term());
            self.write = Some(Arc::clone(&self.upkeep).write(shard, term, changes).boxed());
        }
    }

    fn written(&mut self) {
        self.write = None;
        self.driver.written();
    }

    /// Runs the queries whose required offset has been applied.
    fn answer_looks(&mut self) {
        let driver = &self.driver;
        let is_due = |look: &mut Look| driver.has_applied(look.not_before);
        for Look { look, .. } in self.looks.extract_if(.., is_due) {
            look(driver.shard());
        }
    }

    fn take(&mut self, command: Command) {
        let input = match command {
            Command::Input(input) => input,
            Command::Open(open, input, reply) => {
                self.opening.insert(open, reply);
                input
            }
            Command::Ask(command, span, reply) => {
                let id = command.command;
                self.commands.insert(id, reply);
                self.driver.handle(self.clock.now(), Input::Command(command));
                return self.telling.meter.commanded(self.driver.shard(), id, span);
            }
            Command::Look(look) => return self.looks.push(look),
            Command::IsIdle(reply) => {
                // Finish compaction first, because a closed hub does not trim its log.
                let is_idle = self.driver.is_idle() && self.upkeep.is_at_rest(self.driver.shard());
                let _ = reply.send(is_idle);
                return;
            }
            Command::Quit(quitting) => {
                self.quitting = Some(quitting);
                return;
            }
            Command::Drain(drained) => {
                self.draining.push(drained);
                return self.driver.drain(self.clock.now());
            }
        };
        self.driver.handle(self.clock.now(), input);
    }

    /// Executes the driver's outputs until none are left.
    fn carry_out(&mut self) -> Result<(), StoreError> {
        loop {
            // Update the count before replying to a caller that might then read it.
            self.count_sessions();
            let Some(output) = self.driver.poll_output() else { return Ok(()) };
            match output {
                ShardOutput::Folded(folded) => {
                    if let Some(told) = self.start.folded.take() {
                        let _ = told.send(Ok((folded, self.driver.shard().nodes())));
                    }
                }
                ShardOutput::Live => {
                    if let Some(told) = self.start.live.take() {
                        let _ = told.send(Ok(self.driver.shard().sessions()));
                    }
                }
                ShardOutput::Append(appending, records) => self.append(appending, records)?,
                ShardOutput::Opened(open, outcome) => self.opened(open, outcome),
                ShardOutput::Call(call, event) => self.calls.call(call, *event),
                ShardOutput::Connected(connected) => self.calls.connected(*connected),
                ShardOutput::Disconnected(disconnected) => self.disconnected(*disconnected),
                ShardOutput::Ended(ended) => self.telling.ends.tell(&ended),
                ShardOutput::CommandDone(command, outcome) => {
                    if let Some(reply) = self.commands.remove(&command) {
                        let _ = reply.send((outcome, self.driver.shard().applied()));
                    }
                }
                ShardOutput::StartTooLate => self.start_came_too_late(),
                ShardOutput::Gone => self.gone(),
            }
        }
    }

    fn start_came_too_late(&self) {
        let shard = self.driver.shard();
        let is_waiting = self.start.folded.is_none() && !shard.is_live();
        if let Some(applied) = shard.applied().filter(|_| is_waiting) {
            self.start.too_late.send_replace(Offset(applied.0 + 1));
        }
    }

    /// Reports that the log has declared this boot gone. A gateway that is shutting down expects this, and no
    /// longer listens for fatal errors.
    fn gone(&mut self) {
        self.is_gone = true;
        self.failures.end(Fatal::Gone(self.telling.ends.hub().clone()));
    }

    fn append(&mut self, appending: Appending, records: Vec<Arc<Record>>) -> Result<(), StoreError> {
        let timed = self.telling.meter.append_begins(&records);
        let mut append = self.log.append(records);
        match append.as_mut().now_or_never() {
            Some(outcome) => self.append_done((appending, timed, outcome)),
            None => self.appends.push(append.map(move |outcome| (appending, timed, outcome)).boxed()),
        }
        while self.driver.takes_records()
            && let Some(Some(portion)) = self.tail.next().now_or_never()
        {
            self.fold(portion?);
        }
        Ok(())
    }

    fn count_sessions(&mut self) {
        let sessions = self.driver.shard().sessions();
        if sessions != self.sessions_counted {
            self.telling.counts.sessions_changed(self.sessions_counted, sessions);
            self.sessions_counted = sessions;
        }
    }

    fn disconnected(&mut self, disconnected: Disconnected) {
        let shard = self.driver.shard();
        if !shard.has_room_for_untold() && self.untold_full.is_news(Instant::now()) {
            tracing::warn!(
                untold = shard.untold(),
                "the application does not take `disconnected` events: it is not told of sessions that end from now on"
            );
        }
        self.calls.disconnected(disconnected);
    }

    fn opened(&mut self, open: OpenId, outcome: Result<Attachment, OpenError>) {
        let Some(reply) = self.opening.remove(&open) else { return };
        let outcome = outcome.map(|attachment| {
            let user_id = self.driver.shard().user_of(attachment.session);
            Attached { attachment, user_id }
        });
        if let Err(Ok(Attached { attachment, .. })) = reply.send(outcome) {
            // The caller was cancelled in the meantime.
            let lost = Input::SocketClosed { session: attachment.session, end: SocketEnd::Lost };
            self.driver.handle(self.clock.now(), lost);
        }
    }

    fn append_done(&mut self, (appending, timed, outcome): AppendDone) {
        if let Err(error) = &outcome {
            self.tell_append_failed(error);
        }
        let outcome = outcome.map_err(|error| error.certainty);
        self.telling.meter.append_ended(timed, outcome);
        self.driver.append_done(self.clock.now(), appending, outcome);
    }

    fn tell_append_failed(&self, error: &StoreError) {
        self.failures.report(error);
        self.upkeep.write_failed(error);
        let certainty = error.certainty;
        self.telling.ends.counters().appends_failed.count(match certainty {
            Certainty::Definite => AppendFailure::Definite,
            Certainty::Indefinite => AppendFailure::Indefinite,
        });
        if self.telling.append_failures.is_news(Instant::now()) {
            tracing::warn!(%error, ?certainty, "appends fail; those that may have succeeded are tried again");
        } else {
            tracing::debug!(%error, ?certainty, "an append failed");
        }
    }
}
