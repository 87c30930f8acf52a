//! The state machine of a hub: its parts, the handling of an input, and the loop that folds the log.

use std::sync::Arc;
use std::task::{Context, Poll};

use super::apply::progress::{BulkApply, Progress};
use super::apply::scheduler::{RECORD_STEPS, Scheduler};
use super::apply::trace::Observer;
use super::base::class::classify;
use super::base::config::HubConfig;
use super::base::ids::SessionKey;
use super::base::proposals::{Proposals, Purpose};
use super::base::stats::Stats;
use super::base::timer::Timers;
use super::base::verdict::ValidatedRecord;
use super::dispatch::Dispatcher;
use super::features::{Features, HubState, Shared, routes};
use super::input::{CallKind, Input};
use super::output::Output;
use super::ownership::{handoff, resume};
use super::sessions::end;
use super::sessions::eviction::Eviction;
use super::sessions::expiry::Expiry;
use super::state::burst::{OpenBurst, is_same_burst};
use super::state::context::{ApplyContext, Change, Effects, LiveContext};
use super::state::debts::{Debts, MESSAGE_COST, STEP_COST};
use super::state::handoffs::PendingHandoffs;
use super::state::role::Role;
use super::state::table::SessionTable;
use super::state::user_limit::UserLimit;
use super::{apply, commands, requests, sessions, sockets};
use crate::log::{
    Body, BootId, ClusterRecord, LogEpoch, NodeName, NodeStarted, Offset, Proposer, RECORD_VERSION,
    Record, Time,
};
use crate::session::{Charge, CloseRequest, MemoryBudget, Principal, RateLimits, UserRates};
use crate::wire::Close;

/// The state machine of a hub. Applies records to its sessions and proposes new records.
#[derive(Debug)]
pub struct Hub {
    pub(super) config: HubConfig,
    pub(super) rate_limits: RateLimits,
    pub(super) user_rates: UserRates,
    pub(super) user_limit: UserLimit,
    pub(super) debts: Debts,
    /// The epoch of the hub's log. It is part of every `Position` that is given to clients and to the
    /// application.
    pub(super) epoch: LogEpoch,
    pub(super) budget: Arc<MemoryBudget>,
    /// The state that belongs to no session.
    pub(super) state: HubState,
    /// Charges the application for the part of `state` that no client causes.
    pub(super) state_charge: Charge,
    pub(super) sessions: SessionTable,
    /// The private state of each feature, such as ack floors.
    pub(super) features: Features,
    /// The records that have been read but not yet applied.
    pub(super) scheduler: Scheduler,
    /// This boot's standing in the hub: joined or not, and leader or not. It determines which decisions the
    /// hub may make.
    pub(super) role: Role,
    /// Assigns keys and timestamps to the records that this gateway proposes, that is, submits for
    /// appending.
    pub(super) proposer: Proposer,
    /// The unresolved records that this gateway has proposed, other than batches of client requests.
    pub(super) proposals: Proposals,
    pub(super) timers: Timers,
    /// The unfinished work of moving sessions to or from this gateway.
    pub(super) handoffs: PendingHandoffs,
    pub(super) shared: Shared,
    /// The sessions whose retention has run out, and that wait to be ended.
    pub(super) expiry: Expiry,
    /// This hub's part in choosing sessions to end when memory is short.
    pub(super) eviction: Eviction,
    /// The side effects of inputs, such as outputs and writers to wake.
    pub(super) effects: Effects,
    /// Selects the records to trace, if tracing is on.
    pub(super) observer: Option<Box<dyn Observer>>,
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
            shared: Shared::new(&config, &budget),
            config,
            rate_limits: RateLimits::default(),
            user_rates: UserRates::default(),
            user_limit: UserLimit::default(),
            debts: Debts::default(),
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

    /// Returns the record that takes over a log from a build with data directory 12 or NATS layout 8.
    ///
    /// The driver appends it right before its start record, unless [`Hub::is_upgraded`] holds. `writer` must be an id that no
    /// gateway has, because the start record takes the first key of the driver's own boot. `time` is that of the log's last
    /// record.
    pub fn upgraded_record(writer: BootId, time: Time, notify_disconnected: bool) -> Record {
        let upgraded = ClusterRecord::Upgraded {
            notify_disconnected,
        };
        start_record(writer, time, Body::Cluster(upgraded))
    }

    /// Sets the observer that selects the records to trace from now on.
    pub fn set_observer(&mut self, observer: Box<dyn Observer>) {
        self.observer = Some(observer);
    }

    /// Sets how much work the hub does on records before it pauses for other inputs, in steps, the unit
    /// in which it counts work. The default is [`FOLD_STEPS_MAX`](super::FOLD_STEPS_MAX). The limit does not
    /// affect the resulting state. Tests lower it to interleave other inputs with that work.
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
            Input::SocketClosed { session, end } => sockets::on_closed(ctx, session, end),
            Input::CloseReason { session, reason } => {
                sockets::on_close_reason(ctx, session, reason)
            }
            Input::Command(command) => commands::execute(ctx, features, *command),
            Input::Records(records) => {
                self.scheduler.push(records);
                self.fold(now);
            }
            Input::Continue => self.fold(now),
            Input::CallDone { call, response } => match call.kind {
                CallKind::Event => requests::events::on_call_done(ctx, call, response),
                CallKind::Invocation => {
                    routes::on_call_done(ctx, call, response);
                    requests::append_next_batch(ctx, call.session);
                }
            },
            Input::Evict(connection_id) => sessions::expiry::expire_early(ctx, &connection_id),
            Input::SetRateLimits(rate_limits) => self.rate_limits = *rate_limits,
            Input::SetRuleChangeWaiting(is_waiting) => {
                self.config.is_rule_change_waiting = is_waiting
            }
            Input::SetEpoch(epoch) => {
                features.on_epoch(ctx);
                self.epoch = epoch;
            }
            Input::SetClockOffset(offset) => sessions::suspension::set_clock_offset(ctx, offset),
            Input::Erase => {
                routes::propose_report(ctx);
                routes::renew_stale_pages(&mut self.state);
            }
            Input::EndAllSessions => end::end_all_sessions(ctx),
            Input::AppendFailed { append, certainty } => {
                dispatcher.on_append_failed(append, certainty)
            }
            Input::DeclareGone(boot) => handoff::declare_gone(ctx, boot),
            Input::Resign(successor) => handoff::resign(ctx, successor),
            Input::SetIsolated(is_isolated) => {
                expiry.set_isolated(ctx, is_isolated);
                features.set_isolated(ctx, is_isolated);
            }
            Input::SetClusterRecordVersion(version) => ctx.role.set_cluster_record_version(version),
            Input::SetWritersBehind(are_behind) => ctx.debts.turns.are_writers_behind = are_behind,
            Input::Timeout => dispatcher.fire_timers(),
            Input::Pong(..)
            | Input::SdkRecognised(..)
            | Input::SilenceChanged(_)
            | Input::Pull(_)
            | Input::CancelPull(_)
            | Input::Read(_)
            | Input::PagesWritten(_)
            | Input::Swept(_)
            | Input::SetTrimmable(_)
            | Input::Notified(_)
            | Input::PresenceEventsDone(_)
            | Input::SetNotifyDisconnected(_)
            | Input::Wakeup
            | Input::FlushAckFloors => features.handle(ctx, input),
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
        self.features.wakeups().poll_notified(context)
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

    /// Applies waiting records until none is left or the limit on uninterrupted work (`FOLD_STEPS_MAX` by
    /// default) is reached. An unfinished bulk record is continued first. If history buffers need pruning,
    /// that is done before the next record is started.
    ///
    /// Afterwards, if a record was finished or history was pruned, calls `Dispatcher::after_batch`, which
    /// ends overflowed and expired sessions and lets the features react.
    fn fold(&mut self, now: Time) {
        let was_live = self.role.is_live();
        let mut has_applied = false;
        self.sessions.begin_steps(self.scheduler.steps_max);
        loop {
            let steps_left = self.sessions.steps_left();
            if steps_left == 0 {
                break;
            }
            if let Some(bulk) = self.scheduler.bulk.take() {
                if !self.continue_bulk(now, bulk) {
                    break;
                }
            } else if self.state.needs_pruning() {
                self.sessions.add_steps(self.state.prune());
            } else if !self.fold_next_record(now, steps_left) {
                break;
            }
            has_applied |= self.scheduler.bulk.is_none();
        }
        if !self.is_replaying() {
            self.effects.deliver_burst(&self.sessions);
        }
        if has_applied {
            self.state_charge.set(self.state.application_bytes());
            self.shared.update_charges(&self.state, &self.proposer);
            let applied = self.applied_offset();
            self.dispatcher(now).after_batch(was_live, applied);
        }
    }

    /// Applies more of a bulk record. Returns false if the batch's steps have run out before its end.
    fn continue_bulk(&mut self, now: Time, mut bulk: Box<BulkApply>) -> bool {
        let steps_before = self.sessions.steps();
        let (mut ctx, features) = self.apply_context(&bulk.validated);
        let is_done = bulk.progress.advance(&mut ctx, features);
        features.apply_session_changes(&mut ctx);
        if is_done {
            apply::finish_record(&mut ctx, features);
        }
        bulk.steps += self.sessions.steps() - steps_before;
        if is_done {
            self.charge_fold(now, &bulk.validated, bulk.steps);
            self.dispatcher(now).after_apply(&bulk.validated);
            // Not earlier, because the sessions that an `Emptied` record has yet to end still make records (R17).
            self.proposer.set_emptied_at(self.state.emptied_at());
        } else {
            self.dispatcher(now).react_to_changes();
            self.scheduler.bulk = Some(bulk);
        }
        is_done
    }

    /// Applies or starts the next record. Returns false if there is none, or if the search for its recipients needs more
    /// than `steps_left`.
    fn fold_next_record(&mut self, now: Time, steps_left: usize) -> bool {
        let mut steps_after_search = steps_left;
        let next = self
            .scheduler
            .next_record(&self.state, &self.sessions, &mut steps_after_search);
        let Some((offset, record, recipients)) = next else {
            return false;
        };
        self.sessions
            .add_steps(steps_left - steps_after_search + RECORD_STEPS);
        if let Some(burst) = &self.effects.burst
            && !burst.is_continued_by(offset, &record)
        {
            self.effects.deliver_burst(&self.sessions);
        }
        if self.effects.burst.is_none() && self.may_start_burst(offset, &record) {
            self.effects.burst = OpenBurst::new(&record, &self.sessions);
        }
        if !self.state.is_validated(offset) {
            self.fold_record(now, offset, record, recipients);
        }
        if let Some(burst) = &self.effects.burst
            && (burst.messages.is_full() || self.sessions.is_covered_end(offset))
        {
            self.effects.deliver_burst(&self.sessions);
        }
        true
    }

    /// Returns true if the next record may be in one burst with the one at `offset`. Returns false while deliveries are
    /// traced, because members must then be treated one by one.
    fn may_start_burst(&self, offset: Offset, record: &Record) -> bool {
        if self.observer.is_some() && self.role.is_live() {
            return false;
        }
        match self.scheduler.peek() {
            Some((next_offset, next)) => {
                next_offset.0 == offset.0 + 1 && is_same_burst(record, next)
            }
            None => self.is_replaying(),
        }
    }

    /// Returns true until the hub has applied the records that the log had at the restore. Until then, its outboxes may
    /// lack the newest messages.
    pub fn is_replaying(&self) -> bool {
        let next = self.state.applied().map_or(0, |applied| applied.0 + 1);
        next < self.scheduler.replay_end.0 && !self.role.is_live()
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
        let steps_before = self.sessions.steps();
        let previous_offset = self.state.applied();
        let validated = apply::begin_record(
            &mut self.state,
            &mut self.sessions,
            offset,
            record,
            recipients,
        );
        self.sessions.add_steps(self.state.take_steps());
        self.proposer.advance_time(self.state.time());
        let takes_effect = validated.takes_effect();
        self.dispatcher(now).before_apply(&validated);
        if takes_effect && let Some(progress) = Progress::start(classify(&validated.record.body)) {
            apply::apply_ack_floor(&mut self.apply_context(&validated).0);
            self.scheduler.bulk = Some(Box::new(BulkApply {
                validated,
                previous_offset,
                progress,
                steps: self.sessions.steps() - steps_before,
            }));
            return;
        }
        if takes_effect {
            let _trace = match &self.observer {
                Some(observer) if self.role.is_live() => apply::trace::observe(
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

        let steps = self.sessions.steps() - steps_before;
        self.charge_fold(now, &validated, steps);
        self.dispatcher(now).after_apply(&validated);
    }

    /// Charges the `steps` that it took to apply a record to the principal of its session. In a cluster, only the gateway
    /// that has appended the record does, because only that one can make the principal wait.
    #[inline]
    fn charge_fold(&mut self, now: Time, validated: &ValidatedRecord, steps: usize) {
        let cost = steps * STEP_COST;
        if cost < MESSAGE_COST || !validated.resolves_append_of(&self.proposer) {
            return;
        }
        if let Some(proposal) = self.proposals.get(&validated.record.key.append.counter) {
            // The application has no debts. Its costly commands take turns before they reach the hub.
            if !matches!(proposal.purpose, Purpose::Command { .. })
                && let Some(principal) = self.principal_named_by(validated)
            {
                self.debts.turns.charge_work(now, principal, cost);
                self.debts.rates.charge_opening(now, principal, cost);
            }
        } else if let Some(session) = validated.session.and_then(|key| self.sessions.get_mut(key)) {
            // The record's batch was charged an estimate in advance, so charge only the rest.
            let unpaid = session.local.fold_cost.on_measured(cost);
            if unpaid > 0 {
                let principal = session.principal();
                self.debts.turns.charge_work(now, principal, unpaid);
            }
        }
    }

    /// Returns the principal of the session that a record names, also if the record has just opened or ended it.
    fn principal_named_by(&self, validated: &ValidatedRecord) -> Option<Principal> {
        let id = validated.record.body.connection_id()?;
        if let Some(key) = self.sessions.key_of(id) {
            return Some(self.sessions[key].principal());
        }
        for change in &self.effects.changes {
            if let Change::Ended(ended) = change
                && Some(ended.key) == validated.session
            {
                return Some(ended.session.principal());
            }
        }
        None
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
    pub(super) fn dispatcher(&mut self, now: Time) -> Dispatcher<'_> {
        let ctx = LiveContext {
            now,
            boot: self.proposer.boot(),
            has_disconnected_handler: self.features.has_disconnected_handler(),
            config: &self.config,
            rate_limits: &self.rate_limits,
            epoch: &self.epoch,
            budget: &self.budget,
            state: &self.state,
            sessions: &mut self.sessions,
            user_rates: &mut self.user_rates,
            user_limit: &mut self.user_limit,
            debts: &mut self.debts,
            role: &mut self.role,
            proposer: &mut self.proposer,
            proposals: &mut self.proposals,
            timers: &mut self.timers,
            handoffs: &mut self.handoffs,
            shared: &mut self.shared,
            outputs: &mut self.effects.outputs,
            wakers: &mut self.effects.wakers,
            overflowed: &mut self.effects.overflowed,
            stats: &mut self.effects.stats,
            delivered_bytes: self.effects.delivered_bytes,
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
        token: None,
        overtaken: Box::default(),
    }
}
