//! The task that owns one shard.
//!
//! ```text
//! inbox --inputs--> Hub --records--> Log --tail--> Hub --pushes--> outboxes --wakes--> writers
//!                    ^---- failed appends, timers ----'
//! ```
//! Both `Hub` boxes are the same shard: it proposes records, and applies them once it has read them back
//! from the log. The *writers* are the tasks that write to the sockets.
//!
//! A *turn* is one iteration of the task's loop. If an append completes without waiting, and the shard is
//! ready for more records, the appended records are folded in the same turn.

pub(super) mod handler_calls;
mod metrics;

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use futures_util::stream::{self, BoxStream, FuturesUnordered, SelectAll, StreamExt};
use oncewire_protocol::driver::{AppendHandle, HubDriver, HubOutput, ReplaySummary};
use oncewire_protocol::hub::{
    self, Attachment, CommandError, CommandId, CommandOutcome, Hub, Input, LogScan, OpenError,
    OpenId, PullRequest, PullResult, SocketEnd,
};
use oncewire_protocol::log::{
    Disconnected, FailureCertainty, NodeCheckpoint, Offset, Record, Time,
};
use oncewire_protocol::wire::{HubName, UserId};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};

use super::compactor::Compactor;
use super::fatal::FatalErrors;
use super::scanner::Scanner;
use super::stats::{HubReplay, LiveCounts, SessionEndReporter};
use super::{Engine, EngineState, FatalError, HubClock};
use crate::config::Config;
use crate::store::{Log, RecordPage, StoreError, Tail};
use crate::telemetry::LogThrottle;
use crate::traces::{self, MessageTracer, SpanIds};
use handler_calls::HandlerCalls;
use metrics::{HubMetrics, TimedAppend};

/// The capacity of a shard's inbox. Senders wait while it is full.
pub(super) const INBOX_INPUTS_MAX: usize = 1024;
/// The maximum number of inputs taken from the inbox in one turn, before the sockets' writer tasks are woken.
pub(super) const TURN_INPUTS_MAX: usize = 256;

/// The sending side of a shard's inbox. The shard ends when all senders are dropped.
pub(super) type Inbox = mpsc::Sender<HubMessage>;

/// Sends an input to a shard without waiting, as a destructor must. If the inbox is full, spawns a task that
/// waits for space and then sends the input.
pub(super) fn send_from_drop(shard: &Inbox, input: Input) {
    if let Err(TrySendError::Full(message)) = shard.try_send(HubMessage::Input(input))
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        let shard = shard.clone();
        runtime.spawn(async move { shard.send(message).await });
    }
}

/// A message in a shard's inbox.
pub(super) enum HubMessage {
    /// An input that is passed to the shard without a reply.
    Input(Input),
    /// An input that attaches a socket to a new or resumed session, with the channel for the outcome.
    Open(
        OpenId,
        Input,
        oneshot::Sender<Result<AttachReply, OpenError>>,
    ),
    /// An application command, with the trace span of its request if that is sampled.
    Command(
        Box<hub::Command>,
        Option<SpanIds>,
        oneshot::Sender<CommandReply>,
    ),
    /// A request for messages of a subscription.
    Pull(Box<PullRequest>, oneshot::Sender<PullResult>),
    Query(Query),
    /// Asks if the shard has no sessions and no work in flight, including checkpoints and trims. Also starts
    /// a trim if one is due. It is answered after all earlier inbox messages.
    IsIdle(oneshot::Sender<bool>),
    /// Stops the shard at the end of the turn, without waiting for work in flight. It is sent when the hub is
    /// idle and no longer in use. Nothing is sent on the channel: it closes once the shard has been dropped.
    Stop(oneshot::Sender<Infallible>),
    /// Lets the shard finish its work in flight, for shutdown. The reply is sent once all earlier requests
    /// are resolved.
    Drain(oneshot::Sender<()>),
}

/// A socket's attachment and the user id of its session.
pub(super) struct AttachReply {
    pub attachment: Attachment,
    pub user_id: Option<UserId>,
}

/// The result of a command, and the offset up to which the shard had applied the log by then.
pub(super) type CommandReply = (Result<CommandOutcome, CommandError>, Option<Offset>);

/// A read-only query. It runs once the shard accepts sockets and, if `not_before` is set, has applied the log
/// up to that offset.
pub(super) struct Query {
    pub not_before: Option<Offset>,
    pub run: Box<dyn FnOnce(&Hub) + Send>,
}

/// The result of folding the existing log when a shard starts. The summary has the log's latest timestamp and
/// the number of pending `disconnected` events. The list has the gateways that have joined the log, including
/// those that are gone.
pub(super) type ReplayedShard = (ReplaySummary, Vec<NodeCheckpoint>);

/// A finished append: the handle by which the `HubDriver` knows it, its timing and its result.
type AppendDone = (AppendHandle, TimedAppend, Result<(), StoreError>);

/// A shard whose task has been spawned. An error during the start is sent to `folded_rx`, or to `live_rx` if
/// the log was already folded.
pub(super) struct StartingShard {
    pub inbox: Inbox,
    /// Completes once the existing log is folded.
    pub folded_rx: oneshot::Receiver<Result<ReplayedShard, StoreError>>,
    /// Completes with the session count once the shard accepts sockets.
    pub live_rx: oneshot::Receiver<Result<usize, StoreError>>,
}

/// The state that the shards of one hub share.
pub(super) struct HubContext {
    name: HubName,
    log: Arc<dyn Log>,
    clock: HubClock,
    /// Schedules and writes the hub's checkpoints, and trims its log.
    compactor: Arc<Compactor>,
    /// The hub's statistics.
    pub counts: Arc<LiveCounts>,
    /// True if the hub was started before its rules could be appended, and does not have
    /// them yet.
    pub awaits_rules: Arc<AtomicBool>,
    /// The end of the log as this boot has seen it. This boot joins a shared log with a `NodeStarted` record,
    /// which carries this offset. The fold ignores the record as *stale* if a gateway of the same name has
    /// joined or been declared gone since that offset. Shard 0 then advances `seen_offset`, which makes the
    /// starting hub append a new record.
    pub seen_offset: watch::Sender<Offset>,
    session_ends: SessionEndReporter,
    append_failure_throttle: LogThrottle,
    evicted_ids_throttle: LogThrottle,
    dropped_presence_throttle: LogThrottle,
    traces: Option<MessageTracer>,
}

impl HubContext {
    /// Creates the context of a hub whose log currently ends at `end`.
    pub(super) fn new(
        name: &HubName,
        compactor: Arc<Compactor>,
        end: Offset,
        engine: &EngineState,
    ) -> Self {
        Self {
            name: name.clone(),
            log: Arc::clone(&compactor.log),
            clock: compactor.clock.clone(),
            compactor,
            counts: Arc::new(LiveCounts::new(engine.hubs.lock().totals(name))),
            awaits_rules: Arc::default(),
            seen_offset: watch::Sender::new(end),
            session_ends: SessionEndReporter::new(name, engine),
            append_failure_throttle: LogThrottle::new(
                "appends to the log failed",
                format!("hub {name}"),
            ),
            evicted_ids_throttle: LogThrottle::new(
                "message ids were forgotten early",
                format!("hub {name}"),
            ),
            dropped_presence_throttle: LogThrottle::new(
                "presence events were dropped",
                format!("hub {name}"),
            ),
            traces: traces::tracer().map(|tracer| MessageTracer::new(tracer, name)),
        }
    }
}

/// The task of one shard. The protocol crate's `HubDriver` makes the decisions, and the task provides I/O
/// and timers.
pub(super) struct HubTask {
    driver: HubDriver,
    hub: Arc<HubContext>,
    /// The senders for [`StartingShard`]. Each is taken when it is used.
    folded_tx: Option<oneshot::Sender<Result<ReplayedShard, StoreError>>>,
    live_tx: Option<oneshot::Sender<Result<usize, StoreError>>>,
    /// Reports the progress of folding the existing log at the start.
    replay: HubReplay,
    /// The shard's calls to the application's event handlers.
    calls: HandlerCalls,
    /// The reloadable configuration, from which the rate limits are taken.
    config: watch::Receiver<Arc<Config>>,
    tail: Tail,
    inbox: mpsc::Receiver<HubMessage>,
    /// This shard's inbox, to which finished scans are sent. It is weak, so that it does not keep this task
    /// running.
    own_inbox: mpsc::WeakSender<HubMessage>,
    scanner: Arc<Scanner>,
    /// The checkpoint write in flight, if any.
    checkpoint_write: Option<BoxFuture<'static, ()>>,
    /// Starts a turn when the hub's `compactor` has work or the event handler configuration changes. Both are
    /// rare, so they are merged in a `SelectAll`, which does not poll them in every turn.
    wakeups: SelectAll<BoxStream<'static, ()>>,
    fatal_errors: FatalErrors,
    metrics: HubMetrics,
    /// This shard's current contribution to the hub's session count.
    reported_sessions: usize,
    /// The log throttle for `disconnected` events that are dropped because too many are pending.
    notifications_full_throttle: LogThrottle,
    /// The appends in flight.
    appends: FuturesUnordered<BoxFuture<'static, AppendDone>>,
    /// The reply channels of the opens and resumes that have no outcome yet.
    pending_opens: HashMap<OpenId, oneshot::Sender<Result<AttachReply, OpenError>>>,
    pending_commands: HashMap<CommandId, oneshot::Sender<CommandReply>>,
    pending_pulls: HashMap<CommandId, oneshot::Sender<PullResult>>,
    /// Queries that wait for more of the log to be applied.
    queries: Vec<Query>,
    /// The reply channels of `HubMessage::Drain`.
    drain_waiters: Vec<oneshot::Sender<()>>,
    /// True once the log has declared this boot gone.
    is_gone: bool,
    /// The channel of `HubMessage::Stop`, once that has arrived. Dropping it signals that the shard has
    /// stopped. It must be the last field, so that this task has dropped its references to the log by then.
    stopped_tx: Option<oneshot::Sender<Infallible>>,
}

impl HubTask {
    /// Spawns the task of a restored shard. `replay` is the part of the existing log that it has yet to fold.
    pub(super) fn spawn(
        engine: &Engine,
        hub: &Arc<HubContext>,
        mut shard: Hub,
        replay: Range<Offset>,
    ) -> StartingShard {
        if let Some(traces) = &hub.traces {
            shard.set_observer(Box::new(traces.clone()));
        }
        let (inbox, inbox_rx) = mpsc::channel(INBOX_INPUTS_MAX);
        let (folded_tx, folded_rx) = oneshot::channel();
        let (live_tx, live_rx) = oneshot::channel();
        let mut config = engine.current_config().subscribe();
        // Make the shard receive the initial rate limits as a change.
        config.mark_changed();
        let task = Self {
            driver: HubDriver::new(shard, replay.start, replay.end, hub.log.is_persistent()),
            hub: Arc::clone(hub),
            folded_tx: Some(folded_tx),
            live_tx: Some(live_tx),
            replay: engine.0.replay_progress.register(replay.start, replay.end),
            calls: HandlerCalls::new(hub.name.clone(), Arc::clone(engine.event_handlers())),
            config,
            tail: hub.log.tail(replay.start),
            inbox: inbox_rx,
            own_inbox: inbox.downgrade(),
            scanner: Arc::clone(&engine.0.scanner),
            checkpoint_write: None,
            wakeups: stream::select_all([
                changes(hub.compactor.wakeups()),
                changes(engine.event_handlers().config_changes()),
            ]),
            fatal_errors: engine.0.fatal_errors.clone(),
            metrics: HubMetrics::new(Arc::clone(engine.counters()), Arc::clone(hub)),
            reported_sessions: 0,
            notifications_full_throttle: LogThrottle::new("`disconnected` events were dropped", ""),
            appends: FuturesUnordered::new(),
            pending_opens: HashMap::new(),
            pending_commands: HashMap::new(),
            pending_pulls: HashMap::new(),
            queries: Vec::new(),
            drain_waiters: Vec::new(),
            is_gone: false,
            stopped_tx: None,
        };
        let engine = Arc::downgrade(&engine.0);
        let name = hub.name.clone();
        let counts = Arc::clone(&hub.counts);
        tokio::spawn(async move {
            if let Some((loss, engine)) = task.run().await.zip(engine.upgrade()) {
                Engine(engine).mark_hub_lost(&name, &counts, loss).await;
            }
        });
        StartingShard {
            inbox,
            folded_rx,
            live_rx,
        }
    }

    /// Runs until the hub is closed, all inbox senders are dropped, this boot is declared gone, or the log
    /// can't be read. An error during the start is sent to the task that is starting the hub, which reports
    /// it.
    ///
    /// Returns the error if the log of a running hub has lost history. That ends this hub only. Any other
    /// failure to read the log of a running hub is fatal to the process.
    async fn run(mut self) -> Option<StoreError> {
        let _guard = self.fatal_errors.panic_guard();
        let error = self.drive().await.err()?;
        if let Some(live_tx) = self.live_tx.take() {
            match self.folded_tx.take() {
                Some(folded_tx) => drop(folded_tx.send(Err(error))),
                None => drop(live_tx.send(Err(error))),
            }
            return None;
        }
        if error.is_history_lost() {
            self.driver.abandon();
            return Some(error);
        }
        tracing::error!(%error, "a hub's log cannot be read any more");
        // The shard's sessions are lost with it, and only a restart restores them.
        self.fatal_errors.raise(error);
        None
    }

    /// Runs turns until the shard stops or its log can't be read.
    async fn drive(&mut self) -> Result<(), StoreError> {
        self.apply_handler_config(self.hub.clock.now());
        self.execute_outputs()?;
        let mut messages = Vec::with_capacity(TURN_INPUTS_MAX);
        let mut call_results = Vec::new();
        loop {
            let HubContext {
                compactor, clock, ..
            } = &*self.hub;
            let deadline = self
                .driver
                .poll_timeout(compactor.poll_timeout(self.driver.hub()));
            let timeout =
                deadline.map(|at| Duration::from_millis(at.0.saturating_sub(clock.now().0)));
            let needs_turn = self.driver.needs_turn();
            tokio::select! {
                biased;
                Some(page) = self.tail.next(), if self.driver.accepts_records() => self.apply_page(self.hub.clock.now(), page?),
                Some(result) = self.appends.next() => self.on_append_done(self.hub.clock.now(), result),
                Some(()) = OptionFuture::from(self.checkpoint_write.as_mut()) => self.on_checkpoint_written(),
                received = self.inbox.recv_many(&mut messages, TURN_INPUTS_MAX) => {
                    if received == 0 {
                        return Ok(());
                    }
                }
                () = self.calls.wait(&mut call_results, TURN_INPUTS_MAX) => {}
                () = poll_fn(|context| self.driver.poll_wakeup(context)) => self.handle(Input::Wakeup),
                Some(()) = self.wakeups.next() => {}
                Some(()) = OptionFuture::from(timeout.map(tokio::time::sleep)), if !needs_turn => {}
                // Last branch, so it runs only when nothing else is ready.
                () = tokio::task::yield_now(), if needs_turn => {}
            }
            if self.hub.log.is_shared() {
                self.hub.clock.advance_to(self.driver.hub().time());
            }
            // Poll the inbox on every turn, or a log that always has new records would starve the inbox.
            while messages.len() < TURN_INPUTS_MAX
                && let Ok(message) = self.inbox.try_recv()
            {
                messages.push(message);
            }
            self.apply_rate_limits();
            let now = self.hub.clock.now();
            messages
                .drain(..)
                .for_each(|message| self.handle_message(now, message));
            self.apply_handler_config(now);
            for input in self.calls.take_inputs(&mut call_results, TURN_INPUTS_MAX) {
                self.driver.handle(now, input);
            }
            self.driver.run_due_work(now);
            self.execute_outputs()?;
            self.run_ready_queries();
            self.driver.end_turn();
            let stats = self.driver.take_stats();
            if stats.ended_for_rollback > 0 {
                self.hub.session_ends.warn_of_rollback();
            }
            if stats.presence_events_dropped > 0
                && self
                    .hub
                    .dropped_presence_throttle
                    .should_log(Instant::now())
            {
                tracing::warn!(
                    hub = %self.hub.name,
                    "too many `joined` and `left` events are waiting for the event handler: the oldest are dropped"
                );
            }
            if stats.message_ids_evicted_early > 0
                && self.hub.evicted_ids_throttle.should_log(Instant::now())
            {
                tracing::warn!(
                    hub = %self.hub.name,
                    "message ids are evicted before they expire, so a late retry is published again: raise \
                     message_id_messages_max"
                );
            }
            self.metrics.on_turn_end(stats);
            self.metrics
                .set_pending_presence_events(self.driver.hub().pending_presence_events());
            if self.driver.hub().id().index == 0 {
                self.metrics
                    .set_open_streams(self.driver.hub().open_stream_count());
                self.hub
                    .counts
                    .retained_bytes
                    .store(self.driver.hub().retained_bytes(), Ordering::Relaxed);
                let has_subscriptions = self.driver.hub().subscription_count() > 0;
                self.hub
                    .counts
                    .has_subscriptions
                    .store(has_subscriptions, Ordering::Relaxed);
            }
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

    fn handle(&mut self, input: Input) {
        self.driver.handle(self.hub.clock.now(), input);
    }

    /// Passes a page of records from the log to the driver.
    fn apply_page(&mut self, now: Time, page: RecordPage) {
        if let Some((last, _)) = page.last() {
            self.replay.advance_to(*last);
        }
        // Records replayed during a start are old, and must not count as lag.
        if self.driver.hub().is_live() {
            self.metrics.on_records(now, &page);
        }
        self.driver.handle(now, Input::Records(page));
    }

    /// If the event handler configuration has changed, tells the shard whether the hub has a `disconnected`
    /// handler. The first call always counts as a change, and must come before any other input.
    fn apply_handler_config(&mut self, now: Time) {
        if let Some(input) = self.calls.poll_config_change() {
            self.driver.handle(now, input);
        }
    }

    /// Passes the rate limits to the shard on the first call, and whenever the configuration has been
    /// reloaded. A reload does not wake the task, because the limits matter only when a request arrives or a
    /// throttled request becomes due, and both start a turn.
    fn apply_rate_limits(&mut self) {
        if self.config.has_changed().unwrap_or(false) {
            let limits = self
                .config
                .borrow_and_update()
                .rate_limits(self.hub.name.as_str());
            self.handle(Input::SetRateLimits(Box::new(limits)));
        }
    }

    /// Takes the next step of checkpointing the shard, if a checkpoint is in progress or due.
    fn step_checkpoint(&mut self) {
        // Poll the checkpoint write here as well as in `drive`, or a log that always has new records would
        // starve it.
        if self
            .checkpoint_write
            .as_mut()
            .is_some_and(|write| write.now_or_never().is_some())
        {
            self.on_checkpoint_written();
        }
        if let Some(changes) = self
            .driver
            .checkpoint_step(|shard| self.hub.compactor.step(shard))
        {
            let shard = self.driver.hub().id().index;
            let term = self.driver.hub().term();
            let write = Arc::clone(&self.hub.compactor).write_checkpoint(shard, term, changes);
            self.checkpoint_write = Some(write.boxed());
        }
    }

    fn on_checkpoint_written(&mut self) {
        self.checkpoint_write = None;
        self.driver.on_checkpoint_written();
    }

    /// Runs the queries whose required offset has been applied.
    fn run_ready_queries(&mut self) {
        if self.queries.is_empty() {
            return;
        }
        let driver = &self.driver;
        let is_ready = |query: &mut Query| driver.has_applied(query.not_before);
        for Query { run, .. } in self.queries.extract_if(.., is_ready) {
            run(driver.hub());
        }
    }

    fn handle_message(&mut self, now: Time, message: HubMessage) {
        match message {
            HubMessage::Input(input) => self.driver.handle(now, input),
            HubMessage::Open(open_id, input, reply) => {
                self.pending_opens.insert(open_id, reply);
                self.driver.handle(now, input);
            }
            HubMessage::Command(command, span, reply) => {
                let id = command.id;
                self.pending_commands.insert(id, reply);
                self.driver.handle(now, Input::Command(command));
                self.metrics.on_command(self.driver.hub(), id, span);
            }
            HubMessage::Pull(request, reply) => {
                self.pending_pulls.insert(request.id, reply);
                self.driver.handle(now, Input::Pull(request));
            }
            HubMessage::Query(query) => self.queries.push(query),
            HubMessage::IsIdle(reply) => {
                // Checkpoints and trims must be finished too, because a closed hub does not trim its log.
                let is_idle =
                    self.driver.is_idle() && self.hub.compactor.is_idle(self.driver.hub());
                let _ = reply.send(is_idle);
            }
            HubMessage::Stop(stopped_tx) => self.stopped_tx = Some(stopped_tx),
            HubMessage::Drain(drained_tx) => {
                self.drain_waiters.push(drained_tx);
                self.driver.drain(now);
            }
        }
    }

    /// Executes the driver's outputs until none are left.
    fn execute_outputs(&mut self) -> Result<(), StoreError> {
        loop {
            // Update the session count first: an output may reply to a caller, which may then read the count.
            self.update_session_count();
            let Some(output) = self.driver.poll_output() else {
                return Ok(());
            };
            match output {
                HubOutput::Replayed(summary) => {
                    if let Some(sender) = self.folded_tx.take() {
                        let _ = sender.send(Ok((summary, self.driver.hub().nodes())));
                    }
                }
                HubOutput::Live => {
                    if let Some(sender) = self.live_tx.take() {
                        let _ = sender.send(Ok(self.driver.hub().session_count()));
                    }
                }
                HubOutput::Append(append_handle, records) => self.append(append_handle, records)?,
                HubOutput::Opened(open_id, outcome) => self.on_opened(open_id, outcome),
                HubOutput::Call(call, event) => self.calls.send_user_event(call, *event),
                HubOutput::AbortCall(call) => self.calls.abort(call),
                HubOutput::Connected(connected) => self.calls.notify_connected(*connected),
                HubOutput::Disconnected(disconnected) => self.on_disconnected(*disconnected),
                HubOutput::PresenceEvent(event) => self.calls.queue_presence_event(*event),
                HubOutput::Ended(ended) => self.hub.session_ends.report(&ended),
                HubOutput::CommandDone(command, outcome) => {
                    if let Some(reply) = self.pending_commands.remove(&command) {
                        let _ = reply.send((outcome, self.driver.hub().applied_offset()));
                    }
                }
                HubOutput::Pulled(pull, outcome) => {
                    if let Some(reply) = self.pending_pulls.remove(&pull) {
                        let _ = reply.send(outcome);
                    }
                }
                HubOutput::Scan(scan) => self.spawn_scan(scan),
                HubOutput::StartRecordStale => self.on_stale_start(),
                HubOutput::DeclaredGone => self.on_declared_gone(),
            }
        }
    }

    /// Reads old records for a subscription in a new task. `scan` says where to start and collects what is
    /// read. The task then sends `scan` back to the shard's inbox, even after an error: the shard uses what
    /// was read, and asks for the rest later.
    fn spawn_scan(&self, mut scan: Box<LogScan>) {
        let scanner = Arc::clone(&self.scanner);
        let log = Arc::clone(&self.hub.log);
        let inbox = self.own_inbox.clone();
        let fatal_errors = self.fatal_errors.clone();
        tokio::spawn(async move {
            // A panic is fatal, because the subscription would wait for this scan forever.
            let _guard = fatal_errors.panic_guard();
            let permit = scanner.acquire().await;
            let outcome = permit
                .scan(&*log, scan.start(), |offset, record| {
                    scan.read(offset, record)
                })
                .await;
            drop((permit, log));
            if let Some(inbox) = inbox.upgrade() {
                outcome.unwrap_or_else(|error| scanner.report(&error));
                let _ = inbox.send(HubMessage::Input(Input::Scanned(scan))).await;
            }
        });
    }

    /// Handles a `NodeStarted` record of this boot that the fold has ignored as stale. Advances
    /// `HubContext::seen_offset`, which makes the task that is starting the hub append a new record.
    fn on_stale_start(&self) {
        let shard = self.driver.hub();
        // All shards validate a `NodeStarted` record identically, so only shard 0 reports.
        let should_report = shard.id().index == 0 && self.folded_tx.is_none() && !shard.is_live();
        if let Some(applied) = shard.applied_offset().filter(|_| should_report) {
            self.hub.seen_offset.send_replace(Offset(applied.0 + 1));
        }
    }

    /// Raises a fatal error because the log has declared this boot gone, and makes the task end. A gateway
    /// that is shutting down declares itself gone. The error then has no effect, because that gateway no
    /// longer listens for fatal errors.
    fn on_declared_gone(&mut self) {
        self.is_gone = true;
        self.fatal_errors
            .raise(FatalError::DeclaredGone(self.hub.name.clone()));
    }

    /// Starts an append, then folds any records that the log has ready. The outcome of the append goes to the
    /// driver. An error from this function means that the log can't be read.
    ///
    /// While the hub runs without its rules (`awaits_rules`), the append fails at once, unless all its
    /// records are *essential*: they free space or keep the hub running, like those that a full log still
    /// accepts.
    fn append(
        &mut self,
        append_handle: AppendHandle,
        records: Vec<Arc<Record>>,
    ) -> Result<(), StoreError> {
        if self.hub.awaits_rules.load(Ordering::Acquire)
            && !records.iter().all(|r| r.body.is_essential())
        {
            // The hub was started without its rules, usually because storage was too full to append them.
            // Fail the append even if there is space again: without the rules, a publish would not be checked
            // for a duplicate message id.
            self.driver.append_done(
                self.hub.clock.now(),
                append_handle,
                Err(FailureCertainty::Definite),
            );
            return Ok(());
        }
        let timing = self.metrics.on_append_start(&records);
        let mut append = self.hub.log.append(records);
        let outcome = append.as_mut().now_or_never();
        let now = self.hub.clock.now();
        match outcome {
            Some(outcome) => self.on_append_done(now, (append_handle, timing, outcome)),
            None => self.appends.push(
                append
                    .map(move |outcome| (append_handle, timing, outcome))
                    .boxed(),
            ),
        }
        while self.driver.accepts_records()
            && let Some(Some(page)) = self.tail.next().now_or_never()
        {
            self.apply_page(now, page?);
        }
        Ok(())
    }

    /// Brings this shard's share of the hub's session count up to date.
    fn update_session_count(&mut self) {
        let sessions = self.driver.hub().session_count();
        if sessions != self.reported_sessions {
            self.hub
                .counts
                .update_sessions(self.reported_sessions, sessions);
            self.reported_sessions = sessions;
        }
    }

    /// Queues a `disconnected` event for the event handler, and warns if the hub's limit on pending events is
    /// reached.
    fn on_disconnected(&mut self, disconnected: Disconnected) {
        let shard = self.driver.hub();
        if !shard.has_notification_capacity()
            && self.notifications_full_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                pending_notifications = shard.pending_notifications(),
                "too many `disconnected` events are pending: none is sent for sessions that end from now on"
            );
        }
        self.calls.queue_disconnected(disconnected);
    }

    /// Replies to a `HubMessage::Open`. If the caller is gone, treats the new socket as lost.
    fn on_opened(&mut self, open_id: OpenId, outcome: Result<Attachment, OpenError>) {
        let Some(reply) = self.pending_opens.remove(&open_id) else {
            return;
        };
        let outcome = outcome.map(|attachment| {
            let user_id = self.driver.hub().user_of(attachment.session);
            AttachReply {
                attachment,
                user_id,
            }
        });
        if let Err(Ok(AttachReply { attachment, .. })) = reply.send(outcome) {
            // The caller was cancelled in the meantime.
            self.handle(Input::SocketClosed {
                session: attachment.session,
                end: SocketEnd::Lost,
            });
        }
    }

    fn on_append_done(&mut self, now: Time, (append_handle, timing, outcome): AppendDone) {
        if let Err(error) = &outcome {
            self.report_append_failure(error);
        }
        let outcome = outcome.map_err(|error| error.certainty);
        self.metrics.on_append_end(timing, outcome);
        self.driver.append_done(now, append_handle, outcome);
    }

    /// Logs a failed append, and reports it to the compactor. If the error is fatal, raises it, so that the
    /// process exits.
    fn report_append_failure(&self, error: &StoreError) {
        self.fatal_errors.report_if_fatal(error);
        self.hub.compactor.on_write_error(error);
        let certainty = error.certainty;
        if self.hub.append_failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%error, ?certainty, "appends fail; those that may have succeeded are retried");
        } else {
            tracing::debug!(%error, ?certainty, "an append failed");
        }
    }
}

/// Returns a stream that yields whenever the watched value has changed, and ends when the sender is dropped.
fn changes<T: Send + Sync + 'static>(receiver: watch::Receiver<T>) -> BoxStream<'static, ()> {
    stream::unfold(receiver, |mut receiver| async move {
        receiver.changed().await.ok().map(|()| ((), receiver))
    })
    .boxed()
}
