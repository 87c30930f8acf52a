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
use oncewire_protocol::driver::{AppendHandle, ReplaySummary, ShardDriver, ShardOutput};
use oncewire_protocol::hub::{
    self, Attachment, CommandError, CommandId, CommandOutcome, Input, OpenError, OpenId, Shard, SocketEnd,
};
use oncewire_protocol::log::{Disconnected, FailureCertainty, NodeCheckpoint, Offset, Record};
use oncewire_protocol::wire::UserId;
use tokio::sync::{mpsc, oneshot, watch};

use super::compactor::Compactor;
use super::counts::LiveCounts;
use super::handler_calls::HandlerCalls;
use super::metrics::{ShardMetrics, TimedAppend};
use super::rate_limits::RateLimitWatcher;
use super::replay::ShardReplay;
use super::session_ends::SessionEndReporter;
use super::{FatalError, FatalErrors, HubClock};
use crate::store::{Log, RecordPage, StoreError, Tail};
use crate::telemetry::{AppendFailure, LogThrottle};
use crate::traces::SpanIds;

/// The maximum number of inputs taken from the inbox in one turn, before writers are woken.
pub(super) const TURN_INPUTS_MAX: usize = 256;

/// A message in a shard's inbox.
pub(super) enum ShardMessage {
    Input(Input),
    Open(OpenId, Input, oneshot::Sender<Result<AttachReply, OpenError>>),
    /// An application command, with the span of its request if that is sampled.
    Command(Box<hub::Command>, Option<SpanIds>, oneshot::Sender<CommandReply>),
    Query(Query),
    /// Asks if the shard has no sessions and nothing in flight, after all earlier commands are handled.
    IsIdle(oneshot::Sender<bool>),
    /// Stops the shard of an idle hub that has no other handle. The sender is dropped with the shard.
    Stop(oneshot::Sender<Infallible>),
    /// Drains the shard for shutdown. The reply is sent once all earlier requests are resolved.
    Drain(oneshot::Sender<()>),
}

/// A socket's attachment and the user id of its session.
pub(super) struct AttachReply {
    pub(super) attachment: Attachment,
    pub(super) user_id: Option<UserId>,
}

/// The result of a command, and the offset up to which the shard had applied the log by then.
pub(super) type CommandReply = (Result<CommandOutcome, CommandError>, Option<Offset>);

/// A read-only query that runs once the shard has applied the log up to `not_before`.
pub(super) struct Query {
    pub(super) not_before: Option<Offset>,
    pub(super) run: Box<dyn FnOnce(&Shard) + Send>,
}

/// A shard's summary of the existing log, and the gateways named in that log.
pub(super) type ReplayedShard = (ReplaySummary, Vec<NodeCheckpoint>);

/// The channels through which a shard reports the progress of its start.
pub(super) struct StartReporter {
    /// Notified once the existing log is folded, or of the error that prevents it.
    pub(super) folded_tx: Option<oneshot::Sender<Result<ReplayedShard, StoreError>>>,
    /// Notified of the session count once the shard accepts sockets, or of the error that prevents it.
    pub(super) live_tx: Option<oneshot::Sender<Result<usize, StoreError>>>,
    /// Receives the next offset to fold whenever a `NodeStarted` of this boot was ignored as stale and none
    /// has taken effect yet.
    pub(super) stale_start_tx: watch::Sender<Offset>,
    /// Tracks the replay progress.
    pub(super) replay: ShardReplay,
}

impl StartReporter {
    /// Reports `error` to the task that waits for the start. Returns false if the start had already finished.
    fn fail(&mut self, error: &StoreError) -> bool {
        let Some(live_tx) = self.live_tx.take() else { return false };
        let _ = match self.folded_tx.take() {
            Some(folded_tx) => folded_tx.send(Err(error.clone())).is_ok(),
            None => live_tx.send(Err(error.clone())).is_ok(),
        };
        true
    }
}

/// A finished append: the driver's handle for it, its measurement and its result.
type AppendDone = (AppendHandle, TimedAppend, Result<(), StoreError>);

/// The logging and metrics sinks of a shard.
pub(super) struct ShardTelemetry {
    pub(super) session_ends: Arc<SessionEndReporter>,
    pub(super) counts: Arc<LiveCounts>,
    pub(super) append_failure_throttle: LogThrottle,
    pub(super) metrics: ShardMetrics,
}

/// The task of one shard. The driver makes the decisions, and the task provides I/O and timers.
pub(super) struct ShardTask {
    driver: ShardDriver,
    start: StartReporter,
    calls: HandlerCalls,
    rate_limits: RateLimitWatcher,
    log: Arc<dyn Log>,
    tail: Tail,
    inbox: mpsc::Receiver<ShardMessage>,
    compactor: Arc<Compactor>,
    clock: HubClock,
    /// The checkpoint write in flight, if any.
    checkpoint_write: Option<BoxFuture<'static, ()>>,
    compactor_wakeups: watch::Receiver<u64>,
    fatal_errors: FatalErrors,
    telemetry: ShardTelemetry,
    /// This shard's current contribution to the hub's session count.
    reported_sessions: usize,
    notifications_full_throttle: LogThrottle,
    appends: FuturesUnordered<BoxFuture<'static, AppendDone>>,
    pending_opens: HashMap<OpenId, oneshot::Sender<Result<AttachReply, OpenError>>>,
    pending_commands: HashMap<CommandId, oneshot::Sender<CommandReply>>,
    /// Queries that wait for more of the log to be applied.
    queries: Vec<Query>,
    drain_waiters: Vec<oneshot::Sender<()>>,
    /// True once the log has declared this boot gone.
    is_gone: bool,
    /// Set when the hub is closing. It must be the last field, so that it is dropped after the log is
    /// released.
    stopped_tx: Option<oneshot::Sender<Infallible>>,
}

impl ShardTask {
    /// Creates the task of a shard that folds the log starting at `from`. All existing records are before
    /// `end`.
    #[expect(clippy::too_many_arguments, reason = "each is a part of the shard")]
    pub(super) fn new(
        shard: Shard,
        (from, end): (Offset, Offset),
        start: StartReporter,
        calls: HandlerCalls,
        rate_limits: RateLimitWatcher,
        log: Arc<dyn Log>,
        inbox: mpsc::Receiver<ShardMessage>,
        compactor: Arc<Compactor>,
        fatal_errors: FatalErrors,
        telemetry: ShardTelemetry,
    ) -> Self {
        Self {
            driver: ShardDriver::new(shard, from, end, log.is_persistent()),
            start,
            calls,
            rate_limits,
            tail: log.tail(from),
            log,
            inbox,
            compactor_wakeups: compactor.wakeups(),
            clock: compactor.clock().clone(),
            compactor,
            checkpoint_write: None,
            fatal_errors,
            telemetry,
            reported_sessions: 0,
            notifications_full_throttle: LogThrottle::new("ends that the application was not told of", ""),
            appends: FuturesUnordered::new(),
            pending_opens: HashMap::new(),
            pending_commands: HashMap::new(),
            queries: Vec::new(),
            drain_waiters: Vec::new(),
            is_gone: false,
            stopped_tx: None,
        }
    }

    /// Runs until the hub is closed, all inbox senders are dropped, or the log fails permanently. An error
    /// during the start is sent to the task that waits for it, which reports it.
    ///
    /// Returns the error if the log of a running hub has lost history. That ends this hub only.
    pub(super) async fn run(mut self) -> Option<StoreError> {
        let _guard = self.fatal_errors.panic_guard();
        let error = self.drive().await.err().filter(|error| !self.start.fail(error))?;
        if error.is_history_lost() {
            self.driver.abandon();
            return Some(error);
        }
        tracing::error!(%error, "a hub's log cannot be read any more");
        // The shard's sessions are lost with it, and only a restart restores them.
        self.fatal_errors.raise(error);
        None
    }

    async fn drive(&mut self) -> Result<(), StoreError> {
        self.apply_handler_config();
        self.execute_outputs()?;
        let mut messages = Vec::with_capacity(TURN_INPUTS_MAX);
        let mut call_results = Vec::new();
        loop {
            let deadline = self.driver.poll_timeout(self.compactor.poll_timeout(self.driver.shard()));
            let timeout = deadline.map(|at| Duration::from_millis(at.0.saturating_sub(self.clock.now().0)));
            let wants_turn = self.driver.needs_turn();
            let checkpoint_write = async {
                match &mut self.checkpoint_write {
                    Some(write) => write.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(batch) = self.tail.next(), if self.driver.accepts_records() => {
                    self.apply_batch(batch?);
                }
                Some(result) = self.appends.next() => self.on_append_done(result),
                () = checkpoint_write => self.on_checkpoint_written(),
                received = self.inbox.recv_many(&mut messages, TURN_INPUTS_MAX) => {
                    if received == 0 {
                        return Ok(());
                    }
                }
                () = self.calls.wait(&mut call_results, TURN_INPUTS_MAX) => {}
                () = poll_fn(|context| self.driver.poll_acknowledged(context)) => {
                    self.driver.handle(self.clock.now(), Input::Acknowledged);
                }
                Ok(()) = self.compactor_wakeups.changed() => {}
                () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() && !wants_turn => {}
                // Last branch, so it runs only when nothing else is ready.
                () = tokio::task::yield_now(), if wants_turn => {}
            }
            if self.log.is_shared() {
                self.clock.advance_to(self.driver.shard().time());
            }
            // Poll on every turn, or a log that always has new records would starve the inbox.
            while messages.len() < TURN_INPUTS_MAX
                && let Ok(message) = self.inbox.try_recv()
            {
                messages.push(message);
            }
            if let Some(rate_limits) = self.rate_limits.poll_change() {
                self.driver.handle(self.clock.now(), rate_limits);
            }
            messages.drain(..).for_each(|message| self.handle_message(message));
            self.apply_handler_config();
            for input in self.calls.take_inputs(&mut call_results, TURN_INPUTS_MAX) {
                self.driver.handle(self.clock.now(), input);
            }
            self.driver.run_due_work(self.clock.now());
            self.execute_outputs()?;
            self.run_ready_queries();
            self.driver.end_turn();
            let stats = self.driver.take_stats();
            if stats.ended_for_rollback > 0 {
                self.telemetry.session_ends.warn_of_rollback();
            }
            self.telemetry.metrics.on_turn_end(stats);
            self.step_checkpoint();
            if self.driver.is_drained() {
                for drained_tx in self.drain_waiters.drain(..) {
                    let _ = drained_tx.send(());
                }
            }
            if self.stopped_tx.is_some() || self.is_gone {
                return Ok(());
            }
        }
    }

    fn apply_batch(&mut self, batch: RecordPage) {
        if let Some((last, _)) = batch.last() {
            self.start.replay.advance_to(*last);
        }
        let now = self.clock.now();
        // Records replayed during a start are old, and must not count as lag.
        if self.driver.shard().is_live() {
            self.telemetry.metrics.on_records(now, &batch);
        }
        self.driver.handle(now, Input::Records(batch));
    }

    /// Passes a changed event handler configuration to the shard. The initial one must arrive before any
    /// other input.
    fn apply_handler_config(&mut self) {
        if let Some(input) = self.calls.poll_config_change() {
            self.driver.handle(self.clock.now(), input);
        }
    }

    /// Advances the checkpoint round, if one is in progress or due.
    fn step_checkpoint(&mut self) {
        // Poll here too, or a log that always has new records would starve the write.
        if self.checkpoint_write.as_mut().is_some_and(|write| write.now_or_never().is_some()) {
            self.on_checkpoint_written();
        }
        if let Some(changes) = self.driver.checkpoint_step(|shard| self.compactor.step(shard)) {
            let (shard, term) = (self.driver.shard().id().index, self.driver.shard().term());
            self.checkpoint_write =
                Some(Arc::clone(&self.compactor).write_checkpoint(shard, term, changes).boxed());
        }
    }

    fn on_checkpoint_written(&mut self) {
        self.checkpoint_write = None;
        self.driver.on_checkpoint_written();
    }

    /// Runs the queries whose required offset has been applied.
    fn run_ready_queries(&mut self) {
        let driver = &self.driver;
        let is_ready = |query: &mut Query| driver.has_applied(query.not_before);
        for Query { run, .. } in self.queries.extract_if(.., is_ready) {
            run(driver.shard());
        }
    }

    fn handle_message(&mut self, message: ShardMessage) {
        let input = match message {
            ShardMessage::Input(input) => input,
            ShardMessage::Open(open_id, input, reply) => {
                self.pending_opens.insert(open_id, reply);
                input
            }
            ShardMessage::Command(command, span, reply) => {
                let id = command.id;
                self.pending_commands.insert(id, reply);
                self.driver.handle(self.clock.now(), Input::Command(command));
                return self.telemetry.metrics.on_command(self.driver.shard(), id, span);
            }
            ShardMessage::Query(query) => return self.queries.push(query),
            ShardMessage::IsIdle(reply) => {
                // Finish compaction first, because a closed hub does not trim its log.
                let is_idle = self.driver.is_idle() && self.compactor.is_idle(self.driver.shard());
                let _ = reply.send(is_idle);
                return;
            }
            ShardMessage::Stop(stopped_tx) => {
                self.stopped_tx = Some(stopped_tx);
                return;
            }
            ShardMessage::Drain(drained_tx) => {
                self.drain_waiters.push(drained_tx);
                return self.driver.drain(self.clock.now());
            }
        };
        self.driver.handle(self.clock.now(), input);
    }

    /// Executes the driver's outputs until none are left.
    fn execute_outputs(&mut self) -> Result<(), StoreError> {
        loop {
            // Update the count before replying to a caller that might then read it.
            self.update_session_count();
            let Some(output) = self.driver.poll_output() else { return Ok(()) };
            match output {
                ShardOutput::Replayed(folded) => {
                    if let Some(sender) = self.start.folded_tx.take() {
                        let _ = sender.send(Ok((folded, self.driver.shard().nodes())));
                    }
                }
                ShardOutput::Live => {
                    if let Some(sender) = self.start.live_tx.take() {
                        let _ = sender.send(Ok(self.driver.shard().session_count()));
                    }
                }
                ShardOutput::Append(append_handle, records) => self.append(append_handle, records)?,
                ShardOutput::Opened(open_id, outcome) => self.on_opened(open_id, outcome),
                ShardOutput::Call(call, event) => self.calls.call(call, *event),
                ShardOutput::Connected(connected) => self.calls.connected(*connected),
                ShardOutput::Disconnected(disconnected) => self.disconnected(*disconnected),
                ShardOutput::Ended(ended) => self.telemetry.session_ends.report(&ended),
                ShardOutput::CommandDone(command, outcome) => {
                    if let Some(reply) = self.pending_commands.remove(&command) {
                        let _ = reply.send((outcome, self.driver.shard().applied_offset()));
                    }
                }
                ShardOutput::StartRecordStale => self.on_stale_start(),
                ShardOutput::Fenced => self.on_declared_gone(),
            }
        }
    }

    fn on_stale_start(&self) {
        let shard = self.driver.shard();
        let is_waiting = self.start.folded_tx.is_none() && !shard.is_live();
        if let Some(applied) = shard.applied_offset().filter(|_| is_waiting) {
            self.start.stale_start_tx.send_replace(Offset(applied.0 + 1));
        }
    }

    /// Reports that the log has declared this boot gone. A gateway that is shutting down expects this, and no
    /// longer listens for fatal errors.
    fn on_declared_gone(&mut self) {
        self.is_gone = true;
        self.fatal_errors.raise(FatalError::DeclaredGone(self.telemetry.session_ends.hub().clone()));
    }

    fn append(&mut self, append_handle: AppendHandle, records: Vec<Arc<Record>>) -> Result<(), StoreError> {
        let timing = self.telemetry.metrics.on_append_start(&records);
        let mut append = self.log.append(records);
        match append.as_mut().now_or_never() {
            Some(outcome) => self.on_append_done((append_handle, timing, outcome)),
            None => self.appends.push(append.map(move |outcome| (append_handle, timing, outcome)).boxed()),
        }
        while self.driver.accepts_records()
            && let Some(Some(batch)) = self.tail.next().now_or_never()
        {
            self.apply_batch(batch?);
        }
        Ok(())
    }

    fn update_session_count(&mut self) {
        let sessions = self.driver.shard().session_count();
        if sessions != self.reported_sessions {
            self.telemetry.counts.update_sessions(self.reported_sessions, sessions);
            self.reported_sessions = sessions;
        }
    }

    fn disconnected(&mut self, disconnected: Disconnected) {
        let shard = self.driver.shard();
        if !shard.has_notification_capacity() && self.notifications_full_throttle.should_log(Instant::now()) {
            tracing::warn!(
                untold = shard.pending_notifications(),
                "the application does not take `disconnected` events: it is not told of sessions that end from now on"
            );
        }
        self.calls.disconnected(disconnected);
    }

    fn on_opened(&mut self, open_id: OpenId, outcome: Result<Attachment, OpenError>) {
        let Some(reply) = self.pending_opens.remove(&open_id) else { return };
        let outcome = outcome.map(|attachment| {
            let user_id = self.driver.shard().user_of(attachment.session);
            AttachReply { attachment, user_id }
        });
        if let Err(Ok(AttachReply { attachment, .. })) = reply.send(outcome) {
            // The caller was cancelled in the meantime.
            let lost = Input::SocketClosed { session: attachment.session, end: SocketEnd::Lost };
            self.driver.handle(self.clock.now(), lost);
        }
    }

    fn on_append_done(&mut self, (append_handle, timing, outcome): AppendDone) {
        if let Err(error) = &outcome {
            self.report_append_failure(error);
        }
        let outcome = outcome.map_err(|error| error.certainty);
        self.telemetry.metrics.on_append_end(timing, outcome);
        self.driver.append_done(self.clock.now(), append_handle, outcome);
    }

    fn report_append_failure(&self, error: &StoreError) {
        self.fatal_errors.report_if_fatal(error);
        self.compactor.on_write_error(error);
        let certainty = error.certainty;
        self.telemetry.session_ends.counters().appends_failed.inc(match certainty {
            FailureCertainty::Definite => AppendFailure::Definite,
            FailureCertainty::Indefinite => AppendFailure::Indefinite,
        });
        if self.telemetry.append_failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, ?certainty, "appends fail; those that may have succeeded are tried again");
        } else {
            tracing::debug!(%error, ?certainty, "an append failed");
        }
    }
}
