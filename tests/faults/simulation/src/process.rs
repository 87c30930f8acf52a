//! The gateway's process: its hubs, their inboxes and their scheduling. Each hub is run by the same driver
//! as in the real gateway.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Waker};

use oncewire_core::driver::HubDriver;
use oncewire_core::hub::{
    AppendId, CallKind, Checkpointer, CommandId, HashKey, Hub, HubConfig, Input, OpenId, Output,
};
use oncewire_core::log::{BootId, FailureCertainty, Offset, Record, Time};
use oncewire_core::session::{MemoryBudget, SharedOutbox};
use oncewire_protocol::wire::ConnectionId;

use crate::Failure;
use crate::appends::summary;
use crate::checkpoints::CheckpointWrite;
use crate::coverage::Path;
use crate::erasure::Erasure;
use crate::fault_profile::ack_window_ids;
use crate::log::{Appender, EPOCH, Log};
use crate::node::HubLocation;
use crate::retention::Resumes;
use crate::world::{Event, HubEvent, World};

/// The time limit for a graceful shutdown.
const DRAIN_TIMEOUT_MS: u64 = 5_000;

/// A hub's driver and its pending inputs.
pub struct HubTask {
    pub(crate) driver: HubDriver,
    pub(crate) checkpointer: Checkpointer,
    inbox: VecDeque<InboxItem>,
    is_run_scheduled: bool,
    pub(crate) is_tail_scheduled: bool,
    /// The number of log records that have been read.
    pub(crate) cursor: usize,
    /// Records that have been read but not yet passed to the driver.
    pub(crate) batch: Vec<(Offset, Arc<Record>)>,
    /// Completed appends that have not been reported to the driver.
    finished_appends: VecDeque<(AppendId, Result<(), FailureCertainty>)>,
    /// Sockets that wait to resume, each with its session and the offset that was applied when it arrived.
    resuming: BTreeMap<u64, (ConnectionId, Option<Offset>)>,
    resumes: Resumes,
    /// The offset that the hub had applied when its outputs were last executed.
    pub(crate) applied_at_last_outputs: Option<Offset>,
    timer: Option<Time>,
    /// Checkpoints that are being written.
    pub(crate) write: Option<CheckpointWrite>,
    /// The offset before which this boot's checkpoints allow the log to be trimmed.
    pub(crate) trimmable: Offset,
    /// The term of those checkpoints.
    pub(crate) trimmable_term: Offset,
    /// The last erasure that this boot has started, until it is complete.
    pub(crate) erasure: Option<Erasure>,
    is_drained: bool,
}

/// An item in a hub's inbox.
enum InboxItem {
    /// An input, with the outbox of the socket that it comes from.
    Input(Input, Option<SharedOutbox>),
    /// A request to drain for shutdown.
    Drain,
}

impl HubTask {
    /// Creates the task of a hub that reads the log from index `cursor`, and yields after `fold_steps` steps.
    pub fn new(
        mut hub: Hub,
        checkpointer: Checkpointer,
        log: &Log,
        cursor: usize,
        fold_steps: usize,
    ) -> Self {
        hub.set_fold_steps_max(fold_steps);
        let from = hub
            .applied_offset()
            .map_or(Offset(0), |applied| Offset(applied.0 + 1));
        let last = log
            .landed_count()
            .checked_sub(1)
            .and_then(|index| log.offset_at(index));
        let end = last.map_or(Offset(0), |last| Offset(last.0 + 1));
        Self {
            driver: HubDriver::new(hub, from, end, true),
            checkpointer,
            inbox: VecDeque::new(),
            is_run_scheduled: false,
            is_tail_scheduled: false,
            cursor,
            batch: Vec::new(),
            finished_appends: VecDeque::new(),
            resuming: BTreeMap::new(),
            resumes: Resumes::default(),
            applied_at_last_outputs: None,
            timer: None,
            write: None,
            trimmable: Offset(0),
            trimmable_term: Offset(0),
            erasure: None,
            is_drained: false,
        }
    }

    /// The hub itself.
    pub fn hub(&self) -> &Hub {
        self.driver.hub()
    }

    /// Returns true if any input or record is waiting.
    pub fn has_backlog(&self) -> bool {
        !self.batch.is_empty()
            || !self.inbox.is_empty()
            || !self.finished_appends.is_empty()
            || self.hub().has_pending_records()
    }
}

impl World {
    pub(crate) fn start_process(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        state.process += 1;
        state.draining_since_ms = None;
        state.is_up = true;
        state.is_accepting = true;
        let budget = Arc::new(MemoryBudget::new(self.profile.budget_bytes));
        state.budget = Some(Arc::clone(&budget));
        self.trace
            .line(self.now_us, || format!("gateway n{node} starts"));
        self.start_clock(node);
        if self.profile.is_cluster {
            self.assign_node_name(node);
        }
        for at in HubLocation::all_on_node(node) {
            let boot =
                BootId(u128::from(self.random.number()) << 64 | u128::from(self.random.number()));
            // Existing sessions keep the window that they were opened with.
            let ack_window_ids = ack_window_ids(&mut self.random);
            let settings = HubConfig {
                ack_window_ids,
                // As in a real cluster, no two boots share a key.
                hash_key: HashKey(boot.0.to_le_bytes()),
                ..self.profile.settings[at.hub].clone()
            };
            if let Err(error) = self.hubs[at.hub].log.reopen() {
                self.failure = Some(Failure::Unreadable(error.to_string()));
                return;
            }
            self.nodes[at].start_boot(boot);
            self.open_hub_clock(at);
            let Some(task) = self.restore(at.hub, &settings, boot, &budget) else {
                return;
            };
            self.nodes[at].task = Some(task);
            let takes = self.profile.wants_disconnected[at.hub];
            self.send(at, Input::SetNotifyDisconnected(takes), None);

            self.send(at, Input::SetEpoch(EPOCH), None);
            self.schedule_tail(at);
            if self.profile.is_cluster {
                self.check_peers(at);
            }
        }
    }

    /// Stops a process, keeping all stored records.
    pub(crate) fn end_process(&mut self, node: usize) {
        self.stop_process(node, |world, hub| world.hubs[hub].log.landed_count());
    }

    /// Stops a process. `kept_records` returns the number of records that survive in each log.
    pub(crate) fn stop_process(
        &mut self,
        node: usize,
        kept_records: impl Fn(&mut Self, usize) -> usize,
    ) {
        self.trace
            .line(self.now_us, || format!("gateway n{node} ends"));
        let state = &mut self.nodes[node];
        state.process += 1;
        state.is_up = false;
        state.is_accepting = false;
        self.lose_responses(node);
        self.lose_calls(node);
        for at in HubLocation::all_on_node(node) {
            let kept_records = kept_records(self, at.hub);
            let log = &self.hubs[at.hub].log;
            let landed = log.landed_count();
            let durable = log.durable_count();
            if kept_records < landed {
                self.cover(Path::CrashLostRecords);
            }
            if kept_records > durable {
                self.cover(Path::CrashKeptUnsynced);
            }
            self.note_gateway_gone(at);
            self.lose_appends(at);
            self.stop_hub_clock(at);
            self.lose_checkpoint_writes(at);
            self.hubs[at.hub].log.crash(kept_records);
            self.update_oracle(at.hub);
            self.nodes[at].task = None;
        }
        self.drop_all_sockets(node);
        let stays_away = self.nodes.len() > 1 && !self.profile.is_fast && self.random.permille(400);
        self.schedule_in(
            (1, if stays_away { 10_000 } else { 1500 }),
            Event::Start { node },
        );
    }

    /// Stops a process once its ack floors are in the log, or after a timeout. In a cluster, its last record
    /// announces that it is gone.
    pub(crate) fn stop_gracefully(&mut self, node: usize) {
        let retry = Event::Stop {
            node,
            process: self.nodes[node].process,
        };
        let Some(since_ms) = self.nodes[node].draining_since_ms else {
            self.nodes[node].draining_since_ms = Some(self.now_ms());
            for at in HubLocation::all_on_node(node) {
                self.enqueue(at, InboxItem::Drain);
            }
            return self.schedule_in((1, 20), retry);
        };
        let has_ended = |task: &HubTask| task.is_drained && task.hub().is_live();
        let is_done = self.nodes[node]
            .hubs
            .iter()
            .all(|hub| hub.task.as_ref().is_none_or(has_ended));
        if is_done {
            self.check_restored_memory(node);
        }
        if (is_done && !self.profile.is_cluster) || self.now_ms() - since_ms > DRAIN_TIMEOUT_MS {
            return self.end_process(node);
        }
        for at in HubLocation::all_on_node(node).filter(|_| is_done) {
            self.send(at, Input::DeclareGone(self.nodes[at].boot()), None);
        }
        self.schedule_in((1, 20), retry);
    }

    pub(crate) fn append_booted(&mut self, at: HubLocation) {
        if let Some(booted) = self.nodes[at].boot_record.clone() {
            self.append(at, Appender::Boot, vec![booted]);
        }
    }

    /// Puts an input into a hub's inbox.
    pub(crate) fn send(&mut self, at: HubLocation, input: Input, outbox: Option<SharedOutbox>) {
        self.enqueue(at, InboxItem::Input(input, outbox));
    }

    fn enqueue(&mut self, at: HubLocation, item: InboxItem) {
        if let Some(node) = &mut self.nodes[at].task {
            node.inbox.push_back(item);
            self.schedule_run(at);
        }
    }

    /// Queues the result of an append for its hub.
    pub(crate) fn on_append_finished(
        &mut self,
        at: HubLocation,
        append: AppendId,
        outcome: Result<(), FailureCertainty>,
    ) {
        self.nodes[at]
            .task_mut()
            .finished_appends
            .push_back((append, outcome));
        self.schedule_run(at);
    }

    /// Schedules an iteration for a hub, unless one is already scheduled.
    pub(crate) fn schedule_run(&mut self, at: HubLocation) {
        self.schedule_run_in(at, self.profile.iteration_ms);
    }

    fn schedule_run_in(&mut self, at: HubLocation, range_ms: (u64, u64)) {
        let node = self.nodes[at].task_mut();
        if !std::mem::replace(&mut node.is_run_scheduled, true) {
            self.schedule_for(at, range_ms, HubEvent::Run);
        }
    }

    /// Runs one iteration of a hub.
    pub(crate) fn run_iteration(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let node = self.nodes[at].task_mut();
        node.is_run_scheduled = false;
        let has_records = !node.batch.is_empty() || node.hub().has_pending_records();
        if !node.driver.accepts_records() {
            // Inputs that arrive meanwhile are validated before the waiting records are applied.
            self.cover(Path::RecordsWaited);
        } else if !node.batch.is_empty() {
            let batch = std::mem::take(&mut node.batch);
            self.trace.line(self.now_us, || {
                format!("  {at} <- {}", summarize_batch(&batch))
            });
            node.driver.handle(now, Input::Records(batch));
        }
        let node = self.nodes[at].task_mut();
        if let Some((append, outcome)) = node.finished_appends.pop_front() {
            node.driver.append_done(now, append, outcome);
        }
        for _ in 0..self.random.within((1, self.profile.iteration_inputs)) {
            let Some(item) = self.nodes[at].task_mut().inbox.pop_front() else {
                break;
            };
            self.handle_item(at, now, item);
        }
        self.nodes[at].task_mut().driver.run_due_work(now);
        self.run_driver_outputs(at);
        if !self.nodes[at.node].is_up {
            return;
        }
        if has_records {
            self.compare_subscriptions(at);
            self.trim_log(at);
        }
        if self.profile.is_cluster && self.random.permille(20) {
            self.compare_fold(at);
        }
        let node = self.nodes[at].task_mut();
        node.driver.end_iteration();
        node.is_drained |= node.driver.is_drained();
        self.step_checkpoint(at);
        self.set_timer(at);
        let node = self.nodes[at].task();
        if node.driver.needs_iteration() {
            self.schedule_run_in(at, (0, 1));
        } else if node.has_backlog() {
            self.schedule_run(at);
        }
    }

    fn handle_item(&mut self, at: HubLocation, now: Time, item: InboxItem) {
        let node = self.nodes[at].task_mut();
        let InboxItem::Input(input, outbox) = item else {
            return node.driver.drain(now);
        };
        if let Input::Resume(resuming) = &input {
            let arrived_at = node.hub().applied_offset();
            node.resuming.insert(
                resuming.open_id.0,
                (resuming.connection_id.clone(), arrived_at),
            );
        }
        if let Input::Evict(id) = &input {
            node.resumes.note_displaced(id.clone());
        }
        self.count_input(at, &input, outbox.as_ref());
        self.trace
            .line(self.now_us, || format!("  {at} <- {}", describe(&input)));
        self.nodes[at].task_mut().driver.handle(now, input);
    }

    /// Executes the driver's outputs.
    fn run_driver_outputs(&mut self, at: HubLocation) {
        while let Some(output) = self.nodes[at].task_mut().driver.poll_output() {
            match output {
                Output::Replayed => self.start_hub_time(at, self.nodes[at].task().hub().time()),
                Output::Live => {
                    self.check_restored_tombstones(at);
                    self.schedule_for(at, (0, 0), HubEvent::CheckRules);
                }
                Output::Append { append, records } => {
                    self.check_expiries(at, &records);
                    self.append(at, Appender::Hub(append), records);
                }
                Output::Opened {
                    open_id: OpenId(conn),
                    outcome,
                } => {
                    let node = self.nodes[at].task_mut();
                    let is_live = node.hub().is_live();
                    let resume = node.resuming.remove(&conn);
                    self.count_opened(is_live, resume.is_some(), &outcome);
                    if let Some((connection_id, arrived_at)) = resume.filter(|_| outcome.is_ok()) {
                        self.check_resume(at, &connection_id, arrived_at);
                        let now = self.hub_time(at);
                        let resumes = &mut self.nodes[at].task_mut().resumes;
                        resumes.note_resumed(connection_id, now);
                    }
                    self.schedule_for(at, (0, 1), HubEvent::Attached { conn, outcome });
                }
                Output::CommandDone {
                    command: CommandId(command),
                    outcome,
                } => {
                    self.on_command_done(at, command, outcome);
                }
                Output::Call { call, event } if call.kind == CallKind::Invocation => {
                    self.invoke_handler(at, call, &event);
                }
                Output::Call { call, event } => self.call_handler(at, call, *event),
                Output::Connected(connected) => self.connected(*connected),
                Output::Disconnected(disconnected) => self.disconnected(at, &disconnected),
                Output::Ended(_) => {}
                Output::Pulled {
                    pull: CommandId(pull),
                    outcome,
                } => self.on_pulled(pull, outcome),
                Output::Read(read) => self.schedule_page_step(at, HubEvent::Read(read)),
                Output::WritePages(pages) => self.write_pages(at, &pages),
                Output::Sweep(sweep) => self.start_sweep(at, sweep),
                Output::PresenceEvent(event) => self.on_presence_event(at, &event),
                Output::StartRecordStale => {
                    self.cover(Path::StartTooLate);
                    self.append_node_started(at);
                }
                Output::DeclaredGone => {
                    self.cover(Path::OwnEndRead);
                    return self.end_process(at.node);
                }
            }
        }
        let task = self.nodes[at].task_mut();
        task.applied_at_last_outputs = task.hub().applied_offset();
    }

    fn check_expiries(&mut self, at: HubLocation, records: &[Arc<Record>]) {
        let resumes = &self.nodes[at].task().resumes;
        let settings = &self.profile.settings[at.hub];
        for record in records {
            if let Some(what) = resumes.find_early_expiry(record, settings) {
                return self.fail(Failure::Clock(what));
            }
        }
    }

    /// Notifies the hubs that have new sequence acks.
    pub(crate) fn notify_sequence_acks(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        for at in HubLocation::all(self.nodes.len()) {
            if let Some(task) = &self.nodes[at].task
                && task.driver.poll_wakeup(&mut context).is_ready()
            {
                self.send(at, Input::Wakeup, None);
            }
        }
    }

    fn set_timer(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let node = self.nodes[at].task_mut();
        let step = node.checkpointer.poll_timeout(node.driver.hub());
        let timeout = node.driver.poll_timeout(step);
        if node.timer != timeout {
            node.timer = timeout;
            if let Some(deadline) = timeout {
                let at_us = self.now_us + deadline.0.saturating_sub(now.0) * 1000;
                self.schedule_at(at_us, self.event_for(at, HubEvent::Timer { deadline }));
            }
        }
    }

    pub(crate) fn fire_timer(&mut self, at: HubLocation, deadline: Time) {
        if self.nodes[at]
            .task_mut()
            .timer
            .take_if(|timer| *timer == deadline)
            .is_some()
        {
            self.schedule_run(at);
        }
    }
}

fn describe(input: &Input) -> String {
    match input {
        Input::Open(opening) => format!("open {}", opening.session.identity.connection_id),
        Input::Resume(resuming) => format!("resume {}", resuming.connection_id),
        Input::Requests { session, requests } => {
            let ids: Vec<_> = requests
                .iter()
                .map(|request| request.message.ack_id())
                .collect();
            format!("requests {:?} {ids:?}", session)
        }
        Input::Read(read) => format!("read, up to {:?}", read.next_source()),
        other => format!("{other:?}"),
    }
}

fn summarize_batch(batch: &[(Offset, Arc<Record>)]) -> String {
    summary(
        &batch
            .iter()
            .map(|(_, record)| Arc::clone(record))
            .collect::<Vec<_>>(),
    )
}
