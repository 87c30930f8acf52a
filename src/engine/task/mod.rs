//! The task that owns one hub.
//!
//! ```text
//! inbox --inputs--> Hub --records--> Log --tail--> Hub --pushes--> outboxes --wakes--> writers
//!                    ^---- failed appends, timers ----'
//! ```
//! Both `Hub` boxes are the same: it proposes records, and applies them once it has read them back from the
//! log. A woken writer joins the hub's `WriteQueue`.
//!
//! If an append completes without waiting, and the hub is
//! ready for more records, the appended records are folded in the same iteration of the task's loop.

mod backlog_io;
pub(super) mod handler_calls;
mod metrics;
mod timer;

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use futures_util::stream::{self, BoxStream, FuturesUnordered, SelectAll, StreamExt};
use oncewire_core::driver::HubDriver;
use oncewire_core::hub::{
    self, AppendId, Attachment, CommandError, CommandId, CommandOutcome, Hub, Input, OpenError,
    OpenId, Output, PullRequest, PullResult, RestoredHub, SocketEnd, Stats,
};
use oncewire_core::log::{
    AddressTag, Disconnected, FailureCertainty, NodeCheckpoint, Offset, Record, Time,
};
use oncewire_protocol::wire::{HubName, UserId};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};

use super::compactor::Compactor;
use super::fatal::FatalErrors;
use super::stats::{HubReplay, LiveCounts, RefusalReporter, SessionEndReporter};
use super::{Engine, FatalError, HubClock, HubUnavailable, WriteQueue};
use crate::config::Config;
use crate::store::{Log, RecordRun, StoreError, StoreErrorCause, Tail};
use crate::telemetry::{KeyedLogThrottle, LogThrottle};
use crate::traces::{self, MessageTracer, SpanIds};
use backlog_io::BacklogIo;
use handler_calls::HandlerCalls;
use metrics::{HubMetrics, TimedAppend};
use timer::IterationTimer;

/// The capacity of a hub's inbox. Senders wait while it is full.
pub(super) const INBOX_INPUTS_MAX: usize = 1024;
/// The maximum number of inputs taken from the inbox in one iteration, before the sockets' writers are woken.
pub(super) const ITERATION_INPUTS_MAX: usize = 256;
/// After an iteration of this length, the task lets others run. In milliseconds.
const LONG_ITERATION_MS: u64 = 2;
/// How often a busy hub looks for a jump of the wall clock, in milliseconds. An idle one looks when it wakes up.
const CLOCK_OFFSET_PERIOD_MS: u64 = 1_000;
/// The minimum time between two warnings that a hub's history is full. A `LogThrottle` does not fit, because
/// a history can stay full for months. It would warn only once in a busy hub, and for each message in a quiet one.
const HISTORY_WARNING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// The sending side of a hub's inbox. The hub ends when all senders are dropped.
pub(super) type Inbox = mpsc::Sender<HubMessage>;

/// Sends an input to a hub without waiting, as a destructor must. If the inbox is full, spawns a task that
/// waits for space and then sends the input.
pub(super) fn send_from_drop(inbox: &Inbox, input: Input) {
    if let Err(TrySendError::Full(message)) = inbox.try_send(HubMessage::Input(input))
        && let Ok(runtime) = tokio::runtime::Handle::try_current()
    {
        let inbox = inbox.clone();
        runtime.spawn(async move { inbox.send(message).await });
    }
}

/// A message in a hub's inbox.
pub(super) enum HubMessage {
    /// An input that is passed to the hub without a reply.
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
    /// A write or a sweep of pages has failed.
    PagesFailed(Box<StoreError>),
    /// Asks if the hub has no sessions and no work in flight, including checkpoints and trims. Also starts
    /// a trim if one is due. It is answered after all earlier inbox messages.
    IsIdle(oneshot::Sender<bool>),
    /// Asks for the time from which the hub's checkpoint may have something to erase. `None` means never.
    NextErasure(oneshot::Sender<Option<Time>>),
    /// Runs the rounds of an erasure. The reply has the term of their checkpoints.
    Erase(oneshot::Sender<Offset>),
    /// Stops the hub once its changes are saved, without waiting for other work in flight. It is sent when the hub is
    /// idle and no longer in use. Nothing is sent on the channel: it closes once the hub has been dropped.
    Stop(oneshot::Sender<Infallible>),
    /// Lets the hub finish its work in flight, for shutdown. The reply is sent once all earlier requests
    /// are resolved.
    Drain(oneshot::Sender<()>),
}

/// A socket's attachment, and the user id and address of its session.
pub(super) struct AttachReply {
    pub attachment: Attachment,
    pub user_id: Option<UserId>,
    pub address: Option<AddressTag>,
}

/// The result of a command.
type CommandReply = Result<CommandOutcome, CommandError>;

/// A read-only query. It runs once the hub accepts sockets and, if `not_before` is set, has applied the log
/// up to that offset.
pub(super) struct Query {
    pub not_before: Option<Offset>,
    pub run: Box<dyn FnOnce(&Hub) + Send>,
}

/// A step in the start of a hub, which its task reports to the task that launches it.
pub(super) enum StartEvent {
    /// More of the existing log has been read.
    Replaying,
    /// The existing log is folded.
    Replayed(ReplaySummary),
    /// The fold has ignored this boot's `NodeStarted` record. Another one must be appended with this offset.
    StartRecordStale { observed_end: Offset },
    /// The hub accepts sockets. No further event follows.
    Live,
}

/// The state of a hub at the end of its existing log.
pub(super) struct ReplaySummary {
    /// The latest timestamp in the log.
    pub time: Time,
    /// The gateways that have joined the log, including those that are gone.
    pub nodes: Vec<NodeCheckpoint>,
    /// See [`Hub::is_upgraded`].
    pub is_upgraded: bool,
}

/// A finished append: its id, its timing and its result.
type AppendDone = (AppendId, TimedAppend, Result<(), StoreError>);

/// The ways to reach a hub's task.
pub(super) struct SpawnedTask {
    pub inbox: Inbox,
    pub counts: Arc<LiveCounts>,
    pub write_queue: Arc<WriteQueue>,
    /// Set while the hub runs without its rules.
    pub awaits_rules: Arc<AtomicBool>,
    start_events: mpsc::UnboundedReceiver<Result<StartEvent, StoreError>>,
}

impl SpawnedTask {
    /// Waits for the next step of the hub's start. Fails if the task can't read the log, or has ended.
    pub(super) async fn next_start_event(&mut self) -> Result<StartEvent, HubUnavailable> {
        match self.start_events.recv().await {
            Some(event) => Ok(event?),
            None => Err(HubUnavailable::Starting),
        }
    }
}

/// The task of one hub. The core's `HubDriver` makes the decisions, and the task provides I/O
/// and timers.
pub(super) struct HubTask {
    driver: HubDriver,
    name: HubName,
    log: Arc<dyn Log>,
    clock: HubClock,
    /// The time from which the next iteration tells the hub its offset from the wall clock.
    clock_offset_due_at: Time,
    compactor: Compactor,
    counts: Arc<LiveCounts>,
    /// True if the hub was started before its rules could be appended, and does not have them yet.
    awaits_rules: Arc<AtomicBool>,
    /// `None` once the hub is live.
    start_events: Option<mpsc::UnboundedSender<Result<StartEvent, StoreError>>>,
    session_ends: SessionEndReporter,
    refusals: RefusalReporter,
    /// Reports the progress of folding the existing log at the start.
    replay: HubReplay,
    /// The hub's calls to the application's event handlers.
    calls: HandlerCalls,
    /// The reloadable configuration, from which the rate limits are taken.
    config: watch::Receiver<Arc<Config>>,
    /// Above 0 while the hub's `WriteQueue` is behind.
    loops_behind: watch::Receiver<usize>,
    tail: Tail,
    inbox: mpsc::Receiver<HubMessage>,
    backlog_io: BacklogIo,
    /// The checkpoint write in flight, if any.
    checkpoint_write: Option<BoxFuture<'static, Result<(), StoreError>>>,
    /// Starts an iteration when the storage pressure, the known damage, the event handlers or `loops_behind` change.
    /// All are rare, so they are merged in a `SelectAll`, which does not poll them in every iteration.
    wakeups: SelectAll<BoxStream<'static, ()>>,
    fatal_errors: FatalErrors,
    metrics: HubMetrics,
    append_failure_throttle: LogThrottle,
    page_failure_throttle: LogThrottle,
    evicted_ids_throttle: LogThrottle,
    /// The time of the last warning that the hub's history is full.
    history_warned_at: Option<Instant>,
    dropped_presence_throttle: LogThrottle,
    /// The log throttle for joins of groups whose names look like patterns.
    joined_pattern_throttle: LogThrottle,
    /// The log throttles for dead letters, by hub and subscription.
    dead_letter_throttle: KeyedLogThrottle<String>,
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
    /// True from a `HubMessage::Drain` until the driver is told.
    is_drain_requested: bool,
    /// True once the log has declared this boot gone.
    is_gone: bool,
    /// The channel of `HubMessage::Stop`, once that has arrived. Dropping it signals that the hub has
    /// stopped. It must be the last field, so that this task has dropped its references to the log by then.
    stopped_tx: Option<oneshot::Sender<Infallible>>,
}

impl HubTask {
    /// Spawns the task of a restored hub. `replay` is the part of the existing log that it has yet to fold.
    pub(super) fn spawn(
        engine: &Engine,
        name: &HubName,
        log: &Arc<dyn Log>,
        clock: &HubClock,
        restored: RestoredHub,
        replay: Range<Offset>,
    ) -> SpawnedTask {
        let RestoredHub {
            mut hub,
            checkpointer,
            ..
        } = restored;
        let traces = traces::tracer().map(|tracer| MessageTracer::new(tracer, name));
        if let Some(traces) = &traces {
            hub.set_observer(Box::new(traces.clone()));
        }
        let (inbox, inbox_rx) = mpsc::channel(INBOX_INPUTS_MAX);
        let (start_events_tx, start_events) = mpsc::unbounded_channel();
        let counts = Arc::new(LiveCounts::new(engine.0.hubs.lock().totals(name)));
        let compactor = Compactor::new(Arc::clone(log), checkpointer, name, &engine.0);
        let pressure_changes = changes(compactor.pressure_changes());
        let throttle = |what| LogThrottle::new(what, format!("hub {name}"));
        let mut config = engine.current_config().subscribe();
        // Make the hub receive the initial rate limits as a change.
        config.mark_changed();
        let runtime = tokio::runtime::Handle::current();
        let write_queue = WriteQueue::new(runtime, Arc::clone(engine.counters()));
        let task = Self {
            driver: HubDriver::new(hub, replay.start, replay.end, log.is_persistent()),
            name: name.clone(),
            log: Arc::clone(log),
            clock: clock.clone(),
            clock_offset_due_at: Time::default(),
            compactor,
            counts: Arc::clone(&counts),
            awaits_rules: Arc::default(),
            start_events: Some(start_events_tx),
            session_ends: SessionEndReporter::new(name, &engine.0),
            refusals: RefusalReporter::new(name, &engine.0.recent_refusals, &engine.0.clock),
            replay: engine.0.replay_progress.register(replay.start, replay.end),
            calls: HandlerCalls::new(
                name.clone(),
                clock.clone(),
                Arc::clone(engine.event_handlers()),
            ),
            config,
            loops_behind: write_queue.loops_behind(),
            tail: log.tail(replay.start),
            inbox: inbox_rx,
            backlog_io: BacklogIo {
                log: Arc::clone(log),
                inbox: inbox.downgrade(),
                scanner: engine.0.hub_scanner.for_hub(name),
                page_writes: engine.0.counters.metrics.page_writes.clone(),
                fatal_errors: engine.0.fatal_errors.clone(),
            },
            checkpoint_write: None,
            wakeups: stream::select_all([
                pressure_changes,
                changes(log.damage()),
                changes(write_queue.loops_behind()),
                changes(engine.event_handlers().config_changes()),
            ]),
            fatal_errors: engine.0.fatal_errors.clone(),
            metrics: HubMetrics::new(Arc::clone(engine.counters()), Arc::clone(&counts), traces),
            append_failure_throttle: throttle("appends to the log failed"),
            page_failure_throttle: throttle("pages could not be written or deleted"),
            evicted_ids_throttle: throttle("message ids were forgotten early"),
            history_warned_at: None,
            dropped_presence_throttle: throttle("presence events were dropped"),
            joined_pattern_throttle: throttle("groups with names like patterns were joined"),
            dead_letter_throttle: KeyedLogThrottle::new("jobs became dead letters"),
            notifications_full_throttle: LogThrottle::new("`disconnected` events were dropped", ""),
            appends: FuturesUnordered::new(),
            pending_opens: HashMap::new(),
            pending_commands: HashMap::new(),
            pending_pulls: HashMap::new(),
            queries: Vec::new(),
            drain_waiters: Vec::new(),
            is_drain_requested: false,
            is_gone: false,
            stopped_tx: None,
        };
        let spawned = SpawnedTask {
            inbox,
            counts: Arc::clone(&counts),
            write_queue,
            awaits_rules: Arc::clone(&task.awaits_rules),
            start_events,
        };
        let engine = Arc::downgrade(&engine.0);
        let name = name.clone();
        tokio::spawn(async move {
            if let Some(loss) = task.run().await
                && let Some(engine) = engine.upgrade()
            {
                Engine(engine).mark_hub_lost(&name, &counts, loss).await;
            }
        });
        spawned
    }

    /// Runs until the hub is closed, all inbox senders are dropped, this boot is declared gone, or the log
    /// can't be read. An error during the start is sent to the task that is starting the hub, which reports
    /// it.
    ///
    /// Returns the error if the log of a running hub has lost history or records. That ends this hub only. Any other
    /// failure to read the log of a running hub is fatal to the process.
    async fn run(mut self) -> Option<StoreError> {
        let _guard = self.fatal_errors.panic_guard();
        let error = self.drive().await.err()?;
        if let Some(start_events) = &self.start_events {
            let _ = start_events.send(Err(error));
            return None;
        }
        if error.is_history_lost() || error.hole().is_some() {
            self.driver.abandon();
            return Some(error);
        }
        tracing::error!(%error, "a hub's log cannot be read any more");
        // The hub's sessions are lost with it, and only a restart restores them.
        let fatal = FatalError::unreadable_log(&self.name, error);
        self.fatal_errors.raise(fatal);
        None
    }

    /// Runs iterations until the hub stops or its log can't be read.
    ///
    /// An iteration first gives the hub its inputs, and then performs the I/O that the hub asks for. So one append and
    /// one wakeup of each socket's writer can serve many requests. The steps have this order:
    ///
    /// 1. **Wait for work.** The `select!` prefers the log's records, so that later inputs are validated against the
    ///    newest state. It takes only one branch. So a log that always has new records would starve the appends, the
    ///    inbox, the event handlers' results and the checkpoint write. That is why each iteration polls those again.
    /// 2. **Update the hub's clock and limits.** In a cluster, the clock follows the timestamps that step 1 has
    ///    applied, before `now` is read. The hub also gets the outcomes of finished appends, the rate limits, whether
    ///    its writers are behind, and its offset from the wall clock. So step 3 checks requests against the current
    ///    values.
    /// 3. **Pass on the inputs:** the inbox's messages, and then the event handlers' results. A change of the handlers'
    ///    configuration ends the backoff of waiting notifications. The change is applied before `take_inputs`, which
    ///    can then send those notifications at once.
    /// 4. **Prepare a drain or a stop,** which a message of step 3 may have requested. A drain is the hub's part of a
    ///    graceful shutdown, and a stop ends this task. Both wait until a checkpoint has saved the hub's changes,
    ///    normally with a time limit. So a finished checkpoint write is collected first. A drain may propose records,
    ///    which step 6 appends.
    /// 5. **Run due work:** timers, and records that still wait to be applied. This follows the inputs of every
    ///    iteration, so that a steady stream of inputs can't starve it.
    /// 6. **Execute the outputs.** Steps 1 to 5 can all propose records, so the driver can now merge those records into
    ///    few appends. The event handlers' replies must stay charged to their memory pool until they are stored. So
    ///    each unfinished append clones `reply_charges`, and the list is cleared only afterwards.
    /// 7. **Answer queries, and wake the writers** (`end_iteration`). Both follow step 6, because an append that
    ///    completes at once is applied there. A query then sees those records, and a writer is woken once for all of
    ///    its new messages.
    /// 8. **Report statistics, and take a checkpoint step.** The hub has finished the iteration's work, so the
    ///    statistics include all of it. The checkpoint step follows step 4, which tells the compactor to save the
    ///    changes of a stopping hub.
    /// 9. **Finish.** A drain is confirmed only now, when the appends of step 6 count as in flight. A stopped hub
    ///    returns only here, so that its last outputs have been executed. After a long iteration, the task yields to
    ///    other hubs.
    async fn drive(&mut self) -> Result<(), StoreError> {
        self.apply_handler_config(self.clock.now());
        self.execute_outputs()?;
        let mut messages = Vec::with_capacity(ITERATION_INPUTS_MAX);
        let mut call_results = Vec::new();
        let mut timer = IterationTimer::new();
        loop {
            let timeout = self.time_to_next_iteration();
            let needs_iteration = self.driver.needs_iteration();
            let mut started_at = None;
            tokio::select! {
                biased;
                Some(run) = self.tail.next(), if self.driver.accepts_records() => {
                    self.apply_records(*started_at.insert(self.clock.now()), run?);
                }
                Some(result) = self.appends.next() => self.on_append_done(self.clock.now(), result),
                Some(outcome) = OptionFuture::from(self.checkpoint_write.as_mut()) => self.on_checkpoint_written(outcome),
                received = self.inbox.recv_many(&mut messages, ITERATION_INPUTS_MAX) => {
                    if received == 0 {
                        return Ok(());
                    }
                }
                () = self.calls.wait(&mut call_results, ITERATION_INPUTS_MAX) => {}
                () = poll_fn(|context| self.driver.poll_wakeup(context)) => self.handle(Input::Wakeup),
                Some(()) = self.wakeups.next() => {}
                () = timer.wait_at_most(timeout), if !needs_iteration => {}
                // Last branch, so it runs only when nothing else is ready.
                () = tokio::task::yield_now(), if needs_iteration => {}
            }
            if self.log.is_shared() {
                self.clock.advance_to(self.driver.hub().time());
            }
            // An append completes at the same time as its records arrive, so handle both in one iteration.
            while let Some(Some(done)) = self.appends.next().now_or_never() {
                self.on_append_done(self.clock.now(), done);
            }
            // Poll the inbox on every iteration, or a log that always has new records would starve the inbox.
            while messages.len() < ITERATION_INPUTS_MAX
                && let Ok(message) = self.inbox.try_recv()
            {
                messages.push(message);
            }
            self.apply_rate_limits();
            self.report_writers();
            let now = self.clock.now();
            if now >= self.clock_offset_due_at {
                self.apply_clock_offset(now);
            }
            for message in messages.drain(..) {
                self.handle_message(now, message);
            }
            self.apply_handler_config(now);
            for input in self
                .calls
                .take_inputs(&mut call_results, ITERATION_INPUTS_MAX)
            {
                self.driver.handle(now, input);
            }
            self.poll_checkpoint_write();
            self.drain_if_requested(now);
            let is_stopped = self.stopped_tx.is_some()
                && self.compactor.poll_stop(&self.clock, self.driver.hub());
            self.driver.run_due_work(now);
            self.execute_outputs()?;
            self.calls.reply_charges.clear();
            self.run_ready_queries();
            self.driver.end_iteration();
            let stats = self.driver.take_stats();
            self.log_warnings(&stats);
            let should_log = || self.config.borrow().logs_refusals;
            self.refusals.report(&stats.refusals, should_log);
            self.metrics.on_iteration_end(stats);
            self.metrics.observe(self.driver.hub());
            self.step_checkpoint();
            if self.driver.is_drained() && !self.is_drain_requested {
                for drained_tx in self.drain_waiters.drain(..) {
                    let _ = drained_tx.send(());
                }
            }
            if is_stopped || self.is_gone {
                return Ok(());
            }
            // A hub that always has input would otherwise keep its thread for many iterations.
            if self.clock.now() >= started_at.unwrap_or(now).plus_ms(LONG_ITERATION_MS) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns the time until the hub's next timer or checkpoint round is due.
    fn time_to_next_iteration(&self) -> Option<Duration> {
        let checkpoint_deadline = self.compactor.poll_timeout(self.driver.hub());
        let deadline = self.driver.poll_timeout(checkpoint_deadline)?;
        let ms = deadline.0.saturating_sub(self.clock.now().0);
        Some(Duration::from_millis(ms))
    }

    /// Warns of the events in an iteration's statistics that need an operator's attention.
    fn log_warnings(&mut self, stats: &Stats) {
        if stats.ended_for_rollback > 0 {
            self.session_ends.warn_of_rollback();
        }
        if stats.presence_events_dropped > 0
            && self.dropped_presence_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                hub = %self.name,
                "too many `joined` and `left` events are waiting for the event handler: the oldest are dropped"
            );
        }
        if stats.message_ids_evicted_early > 0
            && self.evicted_ids_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                hub = %self.name,
                "message ids are evicted before they expire, so a late retry is published again: raise \
                 message_id_messages_max"
            );
        }
        let is_due = |warned_at: Instant| warned_at.elapsed() >= HISTORY_WARNING_INTERVAL;
        if stats.history_evicted > 0 && self.history_warned_at.is_none_or(is_due) {
            self.history_warned_at = Some(Instant::now());
            tracing::warn!(
                hub = %self.name,
                "the hub's history is full, so its oldest messages are dropped before they expire: to keep them \
                 longer, raise history_bytes_max, or message_memory_bytes_max if the history of all hubs has filled half of that"
            );
        }
        // Such a name is valid, so only `oncewire dev` warns of it.
        if let Some(group) = &stats.joined_pattern
            && self.config.borrow().logs_refusals
            && self.joined_pattern_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                hub = %self.name,
                group = group.as_str(),
                "groups have no wildcards: a member of this group gets only the messages sent to exactly this name"
            );
        }
        for (subscription, cause) in &stats.deaths {
            let subject = format!("subscription {subscription} of hub {}", self.name);
            if self
                .dead_letter_throttle
                .should_log(&subject, Instant::now())
            {
                tracing::warn!(
                    hub = %self.name,
                    %subscription,
                    cause = cause.as_str(),
                    "a job became a dead letter: list them with `oncewire subscription messages --state dead`"
                );
            }
        }
    }

    fn handle(&mut self, input: Input) {
        self.driver.handle(self.clock.now(), input);
    }

    /// Passes a run of records from the log to the driver.
    fn apply_records(&mut self, now: Time, run: RecordRun) {
        if let Some((last, _)) = run.last()
            && !self.replay.is_done()
        {
            self.replay.advance_to(*last);
            self.report_start(StartEvent::Replaying);
        }
        // Records replayed during a start are old, and must not count as lag.
        if self.driver.hub().is_live() {
            self.metrics.on_records(now, &run);
        }
        self.driver.handle(now, Input::Records(run));
    }

    /// If the event handler configuration has changed, tells the hub whether it has a `disconnected` handler.
    /// The first call always counts as a change, and must come before any other input.
    fn apply_handler_config(&mut self, now: Time) {
        if let Some(input) = self.calls.poll_config_change() {
            self.driver.handle(now, input);
        }
    }

    /// Passes the rate limits to the hub on the first call, and whenever the configuration has been
    /// reloaded. A reload does not wake the task, because the limits matter only when a request arrives or a
    /// throttled request becomes due, and both start an iteration.
    fn apply_rate_limits(&mut self) {
        if self.config.has_changed().unwrap_or(false) {
            let limits = self
                .config
                .borrow_and_update()
                .rate_limits(self.name.as_str());
            self.handle(Input::SetRateLimits(Box::new(limits)));
        }
    }

    /// Tells the hub when its write queue falls behind or catches up.
    fn report_writers(&mut self) {
        if self.loops_behind.has_changed().unwrap_or(false) {
            let are_behind = *self.loops_behind.borrow_and_update() > 0;
            self.handle(Input::SetWritersBehind(are_behind));
        }
    }

    /// Polls the checkpoint write in every iteration, or a log that always has new records would starve it.
    fn poll_checkpoint_write(&mut self) {
        if let Some(write) = &mut self.checkpoint_write
            && let Some(outcome) = write.now_or_never()
        {
            self.on_checkpoint_written(outcome);
        }
    }

    /// Starts a drain that was requested, once the hub's changes are saved. A draining driver writes no checkpoint.
    fn drain_if_requested(&mut self, now: Time) {
        if !self.is_drain_requested {
            return;
        }
        let hub = self.driver.hub();
        if self.driver.is_draining() || self.compactor.poll_stop(&self.clock, hub) {
            self.is_drain_requested = false;
            self.driver.drain(now);
        }
    }

    /// Takes the next step of checkpointing the hub, if a checkpoint is in progress or due.
    fn step_checkpoint(&mut self) {
        let step = |hub: &Hub| self.compactor.step(&self.clock, hub);
        if let Some(changes) = self.driver.checkpoint_step(step) {
            self.checkpoint_write = Some(self.compactor.write_checkpoint(changes));
        }
    }

    fn on_checkpoint_written(&mut self, outcome: Result<(), StoreError>) {
        self.checkpoint_write = None;
        let trimmable = self
            .compactor
            .on_checkpoint_written(self.clock.now(), outcome);
        self.driver.on_checkpoint_written();
        if let Some(before) = trimmable {
            self.handle(Input::SetTrimmable(before));
        }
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

    /// Tells the hub its offset from the wall clock, by which tokens expire.
    fn apply_clock_offset(&mut self, now: Time) {
        self.clock_offset_due_at = now.plus_ms(CLOCK_OFFSET_PERIOD_MS);
        let offset = self.clock.offset();
        self.driver.handle(now, Input::SetClockOffset(offset));
    }

    fn handle_message(&mut self, now: Time, message: HubMessage) {
        match message {
            HubMessage::Input(input) => self.driver.handle(now, input),
            HubMessage::Open(open_id, input, reply) => {
                self.pending_opens.insert(open_id, reply);
                self.apply_clock_offset(now);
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
            HubMessage::PagesFailed(error) => self.report_page_failure(&error),
            HubMessage::IsIdle(reply) => {
                // Checkpoints and trims must be finished too, because a closed hub does not trim its log.
                let is_idle = self.driver.is_idle() && self.compactor.is_idle(self.driver.hub());
                let _ = reply.send(is_idle);
            }
            HubMessage::NextErasure(reply) => {
                let _ = reply.send(self.compactor.next_erasure_time(self.driver.hub()));
            }
            HubMessage::Erase(reply) => {
                self.compactor.erase(self.driver.hub(), reply);
                self.driver.handle(now, Input::Erase);
            }
            HubMessage::Stop(stopped_tx) => self.stopped_tx = Some(stopped_tx),
            HubMessage::Drain(drained_tx) => {
                self.drain_waiters.push(drained_tx);
                self.is_drain_requested = true;
            }
        }
    }

    /// Executes the driver's outputs until none are left.
    fn execute_outputs(&mut self) -> Result<(), StoreError> {
        loop {
            // Update the session count first: an output may reply to a caller, which may then read the count.
            self.counts.set_sessions(self.driver.hub().session_count());
            let Some(output) = self.driver.poll_output() else {
                return Ok(());
            };
            match output {
                Output::Replayed => {
                    let hub = self.driver.hub();
                    self.report_start(StartEvent::Replayed(ReplaySummary {
                        time: hub.time(),
                        nodes: hub.nodes(),
                        is_upgraded: hub.is_upgraded(),
                    }));
                }
                Output::Live => {
                    self.report_start(StartEvent::Live);
                    self.start_events = None;
                }
                Output::Append {
                    append: append_id,
                    records,
                } => self.append(append_id, records)?,
                Output::Opened { open_id, outcome } => self.on_opened(open_id, outcome),
                Output::Call { call, event } => self.calls.send_user_event(call, *event),
                Output::Connected(connected) => self.calls.notify_connected(*connected),
                Output::Disconnected(disconnected) => self.on_disconnected(*disconnected),
                Output::PresenceEvent(event) => self.calls.queue_presence_event(*event),
                Output::Ended(ended) => self.session_ends.report(&ended),
                Output::CommandDone { command, outcome } => {
                    if let Some(reply) = self.pending_commands.remove(&command) {
                        let _ = reply.send(outcome);
                    }
                }
                Output::Pulled { pull, outcome } => {
                    if let Some(reply) = self.pending_pulls.remove(&pull) {
                        let _ = reply.send(outcome);
                    }
                }
                Output::Read(read) => self.backlog_io.read(read),
                Output::WritePages(pages) => self.backlog_io.write(pages),
                Output::Sweep(sweep) => self.backlog_io.sweep(sweep),
                Output::StartRecordStale => self.on_stale_start(),
                Output::DeclaredGone => self.on_declared_gone(),
            }
        }
    }

    /// Logs a failure to write or delete pages, and reports it like a failed append.
    fn report_page_failure(&self, error: &StoreError) {
        self.fatal_errors.report_if_fatal(error);
        self.compactor.on_write_error(error);
        if error.cause != StoreErrorCause::Closed
            && self.page_failure_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                hub = %self.name,
                %error,
                "the pages of a hub's subscriptions can't be written or deleted, so its storage may grow"
            );
        }
    }

    /// Asks the task that launches the hub to replace a `NodeStarted` record that the fold has ignored.
    fn on_stale_start(&self) {
        let hub = self.driver.hub();
        if let Some(applied) = hub.applied_offset()
            && !hub.is_live()
        {
            let observed_end = Offset(applied.0 + 1);
            self.report_start(StartEvent::StartRecordStale { observed_end });
        }
    }

    fn report_start(&self, event: StartEvent) {
        if let Some(start_events) = &self.start_events {
            // The receiver is gone if the launch was abandoned.
            let _ = start_events.send(Ok(event));
        }
    }

    /// Raises a fatal error because the log has declared this boot gone, and makes the task end. A gateway
    /// that is shutting down declares itself gone. The error then has no effect, because that gateway no
    /// longer listens for fatal errors.
    fn on_declared_gone(&mut self) {
        self.is_gone = true;
        self.fatal_errors
            .raise(FatalError::DeclaredGone(self.name.clone()));
    }

    /// Starts an append, then folds any records that the log has ready. The outcome of the append goes to the
    /// driver. An error from this function means that the log can't be read.
    ///
    /// While the hub runs without its rules (`awaits_rules`), the append fails at once, unless all its
    /// records are essential: they free space or keep the hub running, like those that a full log still
    /// accepts.
    fn append(&mut self, append_id: AppendId, records: Vec<Arc<Record>>) -> Result<(), StoreError> {
        if self.awaits_rules.load(Ordering::Acquire)
            && !records.iter().all(|r| r.body.is_essential())
        {
            // The hub was started without its rules, usually because storage was too full to append them.
            // Fail the append even if there is space again: without the rules, a publish would not be checked
            // for a duplicate message id.
            self.driver
                .append_done(self.clock.now(), append_id, Err(FailureCertainty::Definite));
            return Ok(());
        }
        let timing = self.metrics.on_append_start(&records);
        let mut append = self.log.append(records);
        let outcome = append.as_mut().now_or_never();
        let now = self.clock.now();
        if let Some(outcome) = outcome {
            self.on_append_done(now, (append_id, timing, outcome));
        } else {
            let charges = self.calls.reply_charges.clone();
            let done = append.map(move |outcome| {
                drop(charges);
                (append_id, timing, outcome)
            });
            self.appends.push(done.boxed());
        }
        while self.driver.accepts_records()
            && let Some(Some(run)) = self.tail.next().now_or_never()
        {
            self.apply_records(now, run?);
        }
        Ok(())
    }

    /// Queues a `disconnected` event for the event handler, and warns if the hub's limit on pending events is
    /// reached.
    fn on_disconnected(&mut self, disconnected: Disconnected) {
        let hub = self.driver.hub();
        if !hub.has_notification_capacity()
            && self.notifications_full_throttle.should_log(Instant::now())
        {
            tracing::warn!(
                pending_notifications = hub.pending_notifications(),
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
            let hub = self.driver.hub();
            AttachReply {
                user_id: hub.user_of(attachment.session),
                address: hub.address_of(attachment.session),
                attachment,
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

    fn on_append_done(&mut self, now: Time, (append_id, timing, outcome): AppendDone) {
        if let Err(error) = &outcome {
            self.report_append_failure(error);
        }
        let outcome = outcome.map_err(|error| error.certainty);
        self.metrics.on_append_end(timing, outcome);
        self.driver.append_done(now, append_id, outcome);
    }

    /// Logs a failed append, and reports it to the compactor. If the error is fatal, raises it, so that the
    /// process exits.
    fn report_append_failure(&self, error: &StoreError) {
        self.fatal_errors.report_if_fatal(error);
        self.compactor.on_write_error(error);
        let certainty = error.certainty;
        if self.append_failure_throttle.should_log(Instant::now()) {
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
