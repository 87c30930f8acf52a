//! A hub: its sessions, group index, timers and fan-out.
//!
//! A hub folds its log. It is a synchronous state machine without I/O. The driver calls [`Hub::handle`] with
//! one input, drains [`Hub::poll_output`], and then calls [`Hub::wake_writers`]. While
//! [`Hub::has_pending_records`] returns true, the driver passes [`Input::Continue`] in each turn of its loop.
//!
//! The code has two sides, each with its own context (see `context`):
//!
//! ```text
//! input --> live side --record--> log --record--> apply side --changes--> live side --> outputs
//!           LiveContext                           ApplyContext            LiveContext
//! ```
//! The apply side computes the state that all gateways share, from records alone (R5). The live side
//! makes this gateway's decisions, and has the clock, the configuration and the timers.
//!
//! * `apply`: validates and applies records, a limited amount of work at a time.
//! * `dispatch`: routes changes, timers and the outcomes of appends to the live side.
//! * `requests`: validates a client's requests, appends their records, and answers them.
//! * `sessions`: the session table, and the live side of a session: sockets, limits, expiry and eviction.
//! * `ownership`: moves sessions between gateways that share a log.
//! * `commands`: validates the application's requests.
//! * `features`: the features, their hub-wide state and their hooks. Start here to add one.
//! * `checkpoint`: saves and restores the state.
//! * `repair`: recovers the state from damaged storage.
//! * `inspect`: queries, listings, statistics and tracing.

#![cfg_attr(
    not(test),
    deny(
        clippy::wildcard_enum_match_arm,
        clippy::match_wildcard_for_single_variants,
        reason = "a new record must not get a default by accident"
    )
)]

mod apply;
mod checkpoint;
mod commands;
mod config;
mod context;
mod dispatch;
mod features;
mod input;
mod inspect;
mod output;
mod ownership;
mod proposals;
mod repair;
mod requests;
mod sessions;
#[cfg(test)]
mod tests;
mod timer;

pub use apply::scheduler::FOLD_STEPS_MAX;
pub use checkpoint::checkpointer::{CheckpointStep, Checkpointer};
pub use checkpoint::config::{CheckpointConfig, StoragePressure};
pub use checkpoint::restore::{CheckpointLoader, MessageResolver, RestoredHub};
pub use config::HubConfig;
pub use features::ack_floor::{ACK_FLOOR_DELAY_MS, ACK_FLOORS_PER_RECORD_MAX};
pub use features::history::buffers::{HISTORY_MESSAGE_BYTES, HistorySize, HistoryView};
pub use features::history::listing::{
    Cursor, HistoryPage, PAGE_BYTES_MAX, PAGE_SCAN_BYTES_MAX, PageError, PageReader, PageStart,
};
pub use features::invocations::RUNNING_INVOCATIONS_MAX;
pub use features::invocations::session::{INVOCATION_IDS_MAX, RESPONSES_BYTES_MAX, RESPONSES_MAX};
pub use features::message_ids::state::MESSAGE_ID_BYTES;
pub use features::presence::away::{AWAY_AFTER_MS, AWAY_MEMBERSHIPS_IN_FLIGHT_MAX};
pub use features::presence::events::PRESENCE_EVENTS_IN_FLIGHT_MAX;
pub use features::producers::PRODUCERS_MAX;
pub use features::reports::REPORT_DELAY_MS;
pub use features::retry_guard::GUARD_PING_INTERVAL_MS;
pub use features::retry_guard::session::UNCONFIRMED_MAX;
pub use features::rules::{RulesStatus, WantedRules};
pub use features::streams::STREAM_PING_INTERVAL_MS;
pub use features::streams::append::{AppendError, AppendStep, StreamAppend};
pub use features::streams::ends::REMEMBERED_STREAMS_BYTES_MAX;
pub use features::streams::session::ENDED_STREAMS_MAX;
pub use features::subscriptions::EXTENT_BYTES;
pub use features::subscriptions::backpressure::{BacklogFull, BacklogLimit};
pub use features::subscriptions::leader::{EXPIRY_GRACE_SECONDS_MAX, READS_MAX};
pub use features::subscriptions::listing::{
    Backlogs, LIST_BYTES_MAX, ListError, ListedMessage, Listing, MessageList,
};
pub use features::subscriptions::pulls::PULL_MESSAGES_MAX;
pub use features::subscriptions::queue::OPEN_MESSAGES_MAX;
pub use features::subscriptions::read::{BacklogRead, Source};
pub use features::subscriptions::settings::{
    DELIVERIES_MAX, OUTSTANDING_MAX, SUBSCRIPTION_PATTERNS_MAX, SettingsError,
};
pub use features::subscriptions::space::{
    FreeSpace, PAGE_OVERHEAD_BYTES, SpaceReport, SpaceUse, StoreSpace,
};
pub use features::subscriptions::state::SUBSCRIPTIONS_MAX;
pub use features::subscriptions::status::{SubscriptionDetails, SubscriptionStatus};
pub use features::subscriptions::sweep::Sweep;
pub use features::subscriptions::workers::WORKERS_MAX;
pub use input::{
    Action, AppendId, CallId, CallKind, Command, CommandId, EventError, HandlerResponse, Input,
    MEMBERSHIPS_PER_REQUEST_MAX, NewSession, OpenId, OpenRequest, PullRequest, ResumeOptions,
    ResumeRequest, SessionHandle, SocketEnd,
};
pub use inspect::list::{ClientState, LIST_PAGE_MAX, Page, SessionSummary};
pub use inspect::reader::ReaderStart;
pub use inspect::stats::{Stats, StreamStats, Traffic};
pub use inspect::trace::{FoldObserver, OBSERVED_RECEIVERS_MAX, Observer};
pub use output::{
    Attachment, CommandError, CommandOutcome, ConnectedEvent, OpenError, Output, PullResult,
    SessionEnded, UserEvent,
};
pub use ownership::counts::HolderCounts;
pub use repair::{Repair, RepairError, RepairReport, RepairedSubscription, Search, StoredParts};
pub use requests::retry_order::{RETRIES_MAX, RETRY_WAIT_MS, STRICT_RETRY_WAIT_MS};
pub use sessions::SessionKey;
pub use sessions::pacing::{
    BATCHES_WEIGHT_MAX, DELIVERY_WEIGHT, LASTING_CHARGE_MS, LEAVES_PER_END_MAX, MEMBERSHIP_BURST,
    MEMBERSHIPS_PER_SECOND, MESSAGE_WEIGHT, VISIT_WEIGHT,
};

pub use crate::log::{HistoryMessage, Worker};

use std::sync::Arc;
use std::task::{Context, Poll};

use crate::log::{
    Body, BootId, ClusterRecord, LogEpoch, NodeName, NodeStarted, Offset, Proposer, RECORD_VERSION,
    Record, Time,
};
use crate::session::{Charge, CloseRequest, MemoryBudget, RateLimits, UserRates};
use crate::wire::Close;
use apply::burst::{OpenBurst, is_same_burst};
use apply::class::{RecordClass, classify};
use apply::progress::{BulkApply, Progress};
use apply::scheduler::{RECORD_STEPS, Scheduler};
use apply::verdict::{IgnoreReason, ValidatedRecord, Verdict};
use context::{ApplyContext, Change, Effects, EndCause, EndedSession, LiveContext};
use dispatch::Dispatcher;
use features::reports::pending::Reports;
use features::subscriptions::backpressure::Backpressure;
use features::{Features, HubState, invocations, webhooks};
use output::CommandResult;
use ownership::pending::PendingHandoffs;
use ownership::role::Role;
use ownership::{handoff, resume};
use proposals::{Proposals, Purpose};
use sessions::eviction::Eviction;
use sessions::expiry::Expiry;
use sessions::pacing::Pacing;
use sessions::state::{Phase, Session};
use sessions::table::SessionTable;
use sessions::user_limit::UserLimit;
use sessions::{end, sockets};
use timer::{Timer, Timers};

/// The state machine of a hub. Applies records to its sessions and proposes new records.
#[derive(Debug)]
pub struct Hub {
    config: HubConfig,
    rate_limits: RateLimits,
    user_rates: UserRates,
    user_limit: UserLimit,
    pacing: Pacing,
    /// The epoch of the hub's log. It is part of every `Position` that is given to clients and to the
    /// application.
    epoch: LogEpoch,
    budget: Arc<MemoryBudget>,
    /// The state that belongs to no session.
    state: HubState,
    /// Charges the application for the part of `state` that no client causes.
    state_charge: Charge,
    sessions: SessionTable,
    /// The private state of each feature, such as ack floors.
    features: Features,
    /// The records that have been read but not yet applied.
    scheduler: Scheduler,
    /// This boot's standing in the hub: joined or not, and leader or not. It determines which decisions the
    /// hub may make.
    role: Role,
    /// Assigns keys and timestamps to the records that this gateway proposes, that is, submits for
    /// appending.
    proposer: Proposer,
    /// The unresolved records that this gateway has proposed, other than batches of client requests.
    proposals: Proposals,
    timers: Timers,
    /// The unfinished work of moving sessions to or from this gateway.
    handoffs: PendingHandoffs,
    /// The facts that only this gateway has seen, such as the acks that have reached their clients, while
    /// they wait to be logged in a `Report` record.
    reports: Reports,
    /// Checks publishes against the backlog limits of subscriptions.
    backpressure: Backpressure,
    /// The sessions whose retention has run out, and that wait to be ended.
    expiry: Expiry,
    /// This hub's part in choosing sessions to end when memory is short.
    eviction: Eviction,
    /// The side effects of inputs, such as outputs and writers to wake.
    effects: Effects,
    /// Selects the records to trace, if tracing is on.
    observer: Option<Box<dyn Observer>>,
}

impl Hub {
    /// Creates an empty hub. It accepts no sockets until this boot's start record, `Booted` or
    /// `NodeStarted`, has been applied.
    pub fn new(config: HubConfig, boot: BootId, process_budget: Arc<MemoryBudget>) -> Self {
        let budget = process_budget.new_part();
        let mut state = HubState::new(boot);
        state.charge_to(&budget);
        Self {
            sessions: SessionTable::new(boot, &config, &budget),
            backpressure: Backpressure::new(&config, budget.application()),
            config,
            rate_limits: RateLimits::default(),
            user_rates: UserRates::default(),
            user_limit: UserLimit::default(),
            pacing: Pacing::default(),
            epoch: LogEpoch(0),
            state,
            state_charge: budget.hub_state().charge(budget.application(), 0),
            budget,
            features: Features::new(&process_budget),
            scheduler: Scheduler::default(),
            role: Role::new(boot),
            proposer: Proposer::new(boot),
            proposals: Proposals::default(),
            timers: Timers::default(),
            handoffs: PendingHandoffs::default(),
            reports: Reports::default(),
            expiry: Expiry::default(),
            eviction: Eviction::default(),
            effects: Effects::default(),
            observer: None,
        }
    }

    /// Returns the start record of a single gateway's boot.
    ///
    /// The driver appends it once per hub, after the hub has folded the existing log and before any other
    /// input. `now` is the hub's time (see [`HubTime`](crate::log::HubTime)). If `notify_disconnected` is
    /// true, the application is notified of the sessions that the record ends.
    pub fn booted_record(boot: BootId, now: Time, notify_disconnected: bool) -> Record {
        Self::booted_record_after(boot, now, notify_disconnected, 0, None)
    }

    /// Like [`Hub::booted_record`], after a downtime or a restore. `downtime_ms` is the time from the log's
    /// last record to the start of the process. If the log was restored from a backup, `backup_epoch` is the
    /// backup's epoch, and the record ends all sessions.
    pub fn booted_record_after(
        boot: BootId,
        now: Time,
        notify_disconnected: bool,
        downtime_ms: u64,
        backup_epoch: Option<LogEpoch>,
    ) -> Record {
        let ends_all_sessions = backup_epoch.is_some();
        let ended_epoch_prefix = backup_epoch.map(LogEpoch::prefix);
        start_record(
            boot,
            now,
            Body::Cluster(ClusterRecord::Booted {
                notify_disconnected,
                ends_all_sessions,
                downtime_ms,
                ended_epoch_prefix,
            }),
        )
    }

    /// Returns the start record with which a boot joins a shared log.
    ///
    /// The driver appends it at the same point in a hub's startup as [`Hub::booted_record`]. `observed_end`
    /// is the log's end offset just before the append. The record has no effect if a boot of the gateway
    /// `node` has started or ended since then. The hub reports that as [`Output::StartRecordStale`], and
    /// the driver appends another record with a later `observed_end`.
    pub fn node_started_record(
        boot: BootId,
        node: NodeName,
        observed_end: Offset,
        now: Time,
        notify_disconnected: bool,
    ) -> Record {
        let started = NodeStarted {
            node,
            observed_end,
            record_version: RECORD_VERSION,
            notify_disconnected,
        };
        start_record(
            boot,
            now,
            Body::Cluster(ClusterRecord::NodeStarted(started)),
        )
    }

    /// Sets the observer that selects the records to trace from now on.
    pub fn set_observer(&mut self, observer: Box<dyn Observer>) {
        self.observer = Some(observer);
    }

    /// Sets how much work the hub does on records before it pauses for other inputs, in steps, the unit
    /// in which it counts work. The default is [`FOLD_STEPS_MAX`]. The limit does not affect the resulting
    /// state. Tests lower it to interleave other inputs with that work.
    pub fn set_fold_steps_max(&mut self, steps_max: usize) {
        self.scheduler.steps_max = steps_max.max(1);
    }

    /// Handles one input.
    ///
    /// From this boot's start record on, `now` must be the hub's time, which never decreases and is never
    /// earlier than the log's timestamps. Before that record, `now` has no effect.
    pub fn handle(&mut self, now: Time, input: Input) {
        let mut dispatcher = self.dispatcher(now);
        let Dispatcher {
            ctx,
            features,
            expiry,
            eviction,
            ..
        } = &mut dispatcher;
        match input {
            Input::Open(request) => sockets::open(ctx, *request),
            Input::Resume(request) => resume::resume(ctx, request),
            Input::Requests { session, requests } => {
                requests::receive(ctx, eviction, session, requests)
            }
            Input::Pong(session, ping) => features.on_pong(ctx, session, ping),
            Input::SocketClosed { session, end } => sockets::on_closed(ctx, session, end),
            Input::Command(command) => commands::execute(ctx, &mut features.dedup, *command),
            Input::Pull(request) => features.subscriptions.pulls.start(ctx, *request),
            Input::CancelPull(id) => features.subscriptions.pulls.end_wait(ctx, id),
            Input::Read(read) => features.subscriptions.on_read(ctx, *read),
            Input::PagesWritten(is_stored) => {
                features.subscriptions.on_pages_written(ctx, is_stored)
            }
            Input::Swept(missing) => features.subscriptions.on_swept(ctx, missing),
            Input::SetTrimmable(before) => features.subscriptions.set_trimmable(before),
            Input::Records(records) => {
                self.scheduler.push(records);
                self.fold(now);
            }
            Input::Continue => self.fold(now),
            Input::CallDone { call, response } => match call.kind {
                CallKind::Event => requests::events::on_call_done(ctx, call, response),
                CallKind::Invocation => {
                    invocations::on_call_done(ctx, call, response);
                    requests::append_next_batch(ctx, call.session);
                }
            },
            Input::Evict(connection_id) => sessions::expiry::expire_early(ctx, &connection_id),
            Input::Notified(connection_ids) => webhooks::propose_notified(ctx, connection_ids),
            Input::PresenceEventsDone(keys) => features.presence.on_events_done(ctx, keys),
            Input::SetNotifyDisconnected(is_enabled) => features.webhooks.set_enabled(is_enabled),
            Input::SetRateLimits(rate_limits) => self.rate_limits = *rate_limits,
            Input::SetEpoch(epoch) => {
                features.subscriptions.on_epoch(ctx);
                self.epoch = epoch;
            }
            Input::Wakeup => features.ack_floor.schedule(ctx),
            Input::EndAllSessions => end::end_all_sessions(ctx),
            Input::FlushAckFloors => features.flush(ctx),
            Input::AppendFailed { append, certainty } => {
                dispatcher.on_append_failed(append, certainty);
                self.backpressure.update_charge(&self.state, &self.proposer);
            }
            Input::DeclareGone(boot) => handoff::declare_gone(ctx, boot),
            Input::Resign(successor) => handoff::resign(ctx, successor),
            Input::SetIsolated(is_isolated) => {
                expiry.set_isolated(ctx, is_isolated);
                features.set_isolated(ctx, is_isolated);
            }
            Input::Timeout => dispatcher.fire_timers(),
        }
        self.dispatcher(now).after_input();
    }

    /// Returns the next action for the driver, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.effects.outputs.pop_front()
    }

    /// Returns the time at which [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        self.timers.next_deadline()
    }

    /// Returns `Ready` when the driver must pass [`Input::Wakeup`]: clients have acknowledged messages, or
    /// the hub must measure or evict its sessions to free memory.
    pub fn poll_wakeup(&self, context: &mut Context<'_>) -> Poll<()> {
        self.features.ack_floor.queue().poll_notified(context)
    }

    /// Wakes the writers of all sockets that have new data. Call it after draining the outputs, so that many
    /// messages cause only one wakeup.
    pub fn wake_writers(&mut self) {
        for waker in self.effects.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Returns the statistics since the last call, and resets them.
    pub fn take_stats(&mut self) -> Stats {
        std::mem::take(&mut self.effects.stats)
    }

    /// Closes all sockets and frees their outboxes without writing to the log. Call it when the log has lost
    /// records (R12). The hub must not be used afterwards.
    pub fn abandon(&mut self) {
        for session in self.sessions.values() {
            let mut outbox = session.outbox.lock();
            outbox.free();
            self.effects
                .wakers
                .extend(outbox.close(CloseRequest::Now(Close::RECOVERY_REFUSED)));
        }
        self.wake_writers();
    }

    /// Applies waiting records until none is left or the limit on uninterrupted work ([`FOLD_STEPS_MAX`] by
    /// default) is reached. An unfinished bulk record is continued first. If history buffers need pruning,
    /// that is done before the next record is started.
    ///
    /// Afterwards, if a record was finished or history was pruned, calls `Dispatcher::after_batch`, which
    /// ends overflowed and expired sessions and lets the features react.
    fn fold(&mut self, now: Time) {
        let was_live = self.role.is_live();
        let mut has_applied = false;
        let mut steps = self.scheduler.steps_max;
        while steps > 0 {
            if let Some(mut bulk) = self.scheduler.bulk.take() {
                let (mut ctx, features) = self.apply_context(&bulk.validated);
                let is_done = bulk.progress.advance(&mut ctx, &mut steps);
                features.apply_session_changes(&mut ctx);
                if !is_done {
                    self.dispatcher(now).react_to_changes();
                    self.scheduler.bulk = Some(bulk);
                    break;
                }
                apply::finish_record(&mut ctx, features);
                self.dispatcher(now).after_apply(&bulk.validated);
            } else if self.state.needs_pruning() {
                steps = steps.saturating_sub(self.state.prune_history());
            } else {
                let next = self
                    .scheduler
                    .next_record(&self.state, &self.sessions, &mut steps);
                let Some((offset, record, recipients)) = next else {
                    break;
                };
                let next = self.scheduler.peek();
                let is_burst_continued = next.is_some_and(|next| is_same_burst(&record, next));
                if is_burst_continued {
                    self.open_burst(&record);
                }
                if !self.state.is_validated(offset) {
                    self.fold_record(now, offset, record, recipients);
                }
                if let Some(burst) = &self.effects.burst
                    && (!is_burst_continued || burst.messages.is_full())
                {
                    self.effects.deliver_burst(&self.sessions);
                }
                steps = steps.saturating_sub(
                    RECORD_STEPS + self.sessions.take_steps() + self.state.take_steps(),
                );
            }
            has_applied |= self.scheduler.bulk.is_none();
        }
        self.effects.deliver_burst(&self.sessions);
        if has_applied {
            self.state_charge.set(self.state.application_bytes());
            self.backpressure.update_charge(&self.state, &self.proposer);
            let applied = self.applied_offset();
            self.dispatcher(now).after_batch(was_live, applied);
        }
    }

    /// Starts a burst with `record`, unless one is open. Does nothing while members must be treated one by one:
    /// when the checkpoint covers only some of them, or when deliveries are traced.
    fn open_burst(&mut self, record: &Record) {
        if self.effects.burst.is_none()
            && !self.sessions.is_catching_up()
            && self.observer.is_none()
        {
            self.effects.burst = OpenBurst::new(record, &self.sessions);
        }
    }

    /// Validates and applies one record, and lets the live side react. A bulk record, which changes many
    /// sessions or delivers many messages, is only validated and started here, and `fold` applies it in
    /// batches. If the record selects sessions, as the application's sends do, `recipients` are the selected
    /// sessions.
    fn fold_record(
        &mut self,
        now: Time,
        offset: Offset,
        record: Arc<Record>,
        recipients: Vec<SessionKey>,
    ) {
        let previous_offset = self.state.applied();
        let validated = apply::begin_record(
            &mut self.state,
            &mut self.sessions,
            offset,
            record,
            recipients,
        );
        self.proposer.advance_time(self.state.time());
        let takes_effect = validated.takes_effect();
        self.dispatcher(now).before_apply(&validated);
        if takes_effect && let Some(progress) = Progress::start(classify(&validated.record.body)) {
            apply::apply_ack_floor(&mut self.apply_context(&validated).0);
            self.scheduler.bulk = Some(Box::new(BulkApply {
                validated,
                previous_offset,
                progress,
            }));
            return;
        }
        if takes_effect {
            let _trace = match &self.observer {
                Some(observer) if self.role.is_live() => inspect::trace::observe(
                    observer.as_ref(),
                    &validated,
                    &self.sessions,
                    &self.proposer,
                ),
                Some(_) | None => None,
            };
            let (mut ctx, features) = self.apply_context(&validated);
            apply::apply_record(&mut ctx, features);
        }

        self.dispatcher(now).after_apply(&validated);
    }

    /// Borrows the parts of the hub that the apply side may use.
    fn apply_context<'a>(
        &'a mut self,
        record: &'a ValidatedRecord,
    ) -> (ApplyContext<'a>, &'a mut Features) {
        let ctx = ApplyContext::new(
            record,
            &self.state,
            &mut self.sessions,
            &self.budget,
            &mut self.effects,
        );
        (ctx, &mut self.features)
    }

    /// Borrows the parts of the hub that the live side may use.
    #[inline]
    fn dispatcher(&mut self, now: Time) -> Dispatcher<'_> {
        let ctx = LiveContext {
            now,
            boot: self.proposer.boot(),
            has_disconnected_handler: self.features.webhooks.is_enabled(),
            config: &self.config,
            rate_limits: &self.rate_limits,
            epoch: &self.epoch,
            budget: &self.budget,
            state: &self.state,
            sessions: &mut self.sessions,
            user_rates: &mut self.user_rates,
            user_limit: &mut self.user_limit,
            pacing: &mut self.pacing,
            role: &mut self.role,
            proposer: &mut self.proposer,
            proposals: &mut self.proposals,
            timers: &mut self.timers,
            handoffs: &mut self.handoffs,
            reports: &mut self.reports,
            backpressure: &mut self.backpressure,
            outputs: &mut self.effects.outputs,
            wakers: &mut self.effects.wakers,
            overflowed: &mut self.effects.overflowed,
            stats: &mut self.effects.stats,
        };
        Dispatcher {
            ctx,
            features: &mut self.features,
            expiry: &mut self.expiry,
            eviction: &mut self.eviction,
            changes: &mut self.effects.changes,
        }
    }
}

fn start_record(boot: BootId, time: Time, body: Body) -> Record {
    Record {
        key: Proposer::first_key(boot),
        time,
        sequence_ack: None,
        producer: None,
        body,
    }
}
