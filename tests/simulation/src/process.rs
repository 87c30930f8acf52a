//! The gateway's process: its shards, their inboxes, and how they get their turns. What they do in a turn is up to the
//! driver that the gateway uses too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Waker};

use oncewire_protocol::driver::{Appending, ShardDriver, ShardOutput};
use oncewire_protocol::hub::{CommandId, HubSettings, Input, OpenId, Shard};
use oncewire_protocol::log::{BootId, Certainty, Offset, Record, Time};
use oncewire_protocol::session::{MemoryBudget, SharedOutbox};

use crate::Failure;
use crate::appends::summary;
use crate::checkpoints::Write;
use crate::coverage::Path;
use crate::log::{Appender, Log};
use crate::node::{At, HubNode};
use crate::weather::ack_window_ids;
use crate::world::{Event, HubEvent, World};

/// How long a process that is told to stop may take.
const LEAVE_MS: u64 = 5_000;

/// One shard with all that its driver waits for.
pub struct ShardNode {
    pub(crate) driver: ShardDriver,
    inbox: VecDeque<Item>,
    is_run_scheduled: bool,
    pub(crate) is_tail_scheduled: bool,
    /// How many records of the log have been read.
    pub(crate) cursor: usize,
    /// Records that have been read and not been taken.
    pub(crate) portion: Vec<(Offset, Arc<Record>)>,
    /// Appends that have ended.
    ended: VecDeque<(Appending, Result<(), Certainty>)>,
    /// Sockets that wait to be attached, and whether they resume.
    opening: BTreeMap<u64, bool>,
    timer: Option<Time>,
    /// Checkpoints that are being written.
    pub(crate) write: Option<Write>,
    is_drained: bool,
}

/// What waits in a shard's inbox.
enum Item {
    /// An input, with the outbox of the socket that it comes from.
    Input(Input, Option<SharedOutbox>),
    /// The process is to end.
    Drain,
}

impl ShardNode {
    /// A shard that folds the log from the record at this index on, so many steps before others are served.
    pub fn new(mut shard: Shard, log: &Log, cursor: usize, fold_steps: usize) -> Self {
        shard.fold_in_portions_of(fold_steps);
        let from = shard.applied().map_or(Offset(0), |applied| Offset(applied.0 + 1));
        let last = log.landed().checked_sub(1).and_then(|index| log.offset_at(index));
        let end = last.map_or(Offset(0), |last| Offset(last.0 + 1));
        Self {
            driver: ShardDriver::new(shard, from, end, true),
            inbox: VecDeque::new(),
            is_run_scheduled: false,
            is_tail_scheduled: false,
            cursor,
            portion: Vec::new(),
            ended: VecDeque::new(),
            opening: BTreeMap::new(),
            timer: None,
            write: None,
            is_drained: false,
        }
    }

    /// The shard itself.
    pub fn shard(&self) -> &Shard {
        self.driver.shard()
    }

    /// Whether something waits to be handled.
    pub fn is_behind(&self) -> bool {
        !self.portion.is_empty()
            || !self.inbox.is_empty()
            || !self.ended.is_empty()
            || self.shard().has_waiting()
    }
}

impl World {
    pub(crate) fn start_process(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        state.process += 1;
        state.leaving_since_ms = None;
        state.is_up = true;
        state.is_accepting = true;
        let budget = Arc::new(MemoryBudget::new(self.weather.budget_bytes));
        state.budget = Some(Arc::clone(&budget));
        self.trace.line(self.now_us, || format!("gateway n{node} starts"));
        self.start_clock(node);
        if self.weather.is_cluster {
            self.name_node(node);
        }
        for at in At::all_of(node) {
            let boot = BootId(u128::from(self.random.number()) << 64 | u128::from(self.random.number()));
            // Another number of shards folds the same log.
            let count = if self.random.permille(150) {
                3 - self.weather.shards[at.hub]
            } else {
                self.weather.shards[at.hub]
            };
            // Sessions that are there keep the window that they were opened with.
            let ack_window_ids = ack_window_ids(&mut self.random);
            let settings = HubSettings { ack_window_ids, ..self.weather.settings[at.hub].clone() };
            if let Err(error) = self.hubs[at.hub].log.reopen() {
                self.failure = Some(Failure::Unreadable(error.to_string()));
                return;
            }
            self.nodes[at].begin(boot);
            self.open_hub_clock(at, count);
            let Some((shards, checkpointer)) = self.restore(at.hub, &settings, count, boot, &budget) else {
                return;
            };
            self.nodes[at].shards = shards;
            self.nodes[at].checkpointer = Some(checkpointer);
            for shard in 0..usize::from(count) {
                let takes = self.weather.takes_disconnected[at.hub];
                self.send(at, shard, Input::TakesDisconnected(takes), None);
            }
            self.schedule_tails(at);
            if self.weather.is_cluster {
                self.watch(at);
            }
        }
    }

    /// The process is gone, and all that has landed stays.
    pub(crate) fn end_process(&mut self, node: usize) {
        self.stop_process(node, |world, hub| world.hubs[hub].log.landed());
    }

    /// The process is gone. `kept` says how much of each log is left.
    pub(crate) fn stop_process(&mut self, node: usize, kept: impl Fn(&mut Self, usize) -> usize) {
        self.trace.line(self.now_us, || format!("gateway n{node} ends"));
        let state = &mut self.nodes[node];
        state.process += 1;
        state.is_up = false;
        state.is_accepting = false;
        self.lose_answers(node);
        self.lose_calls(node);
        for at in At::all_of(node) {
            let kept = kept(self, at.hub);
            let log = &self.hubs[at.hub].log;
            let (landed, durable) = (log.landed(), log.durable());
            if kept < landed {
                self.note(Path::CrashLostRecords);
            }
            if kept > durable {
                self.note(Path::CrashKeptUnsynced);
            }
            self.lose_appends(at);
            self.stop_hub_clock(at);
            self.lose_checkpoint_writes(at);
            self.hubs[at.hub].log.crash(kept);
            self.nodes[at].shards.clear();
            self.nodes[at].checkpointer = None;
        }
        self.drop_all_sockets(node);
        let stays_away = self.nodes.len() > 1 && !self.weather.is_fast && self.random.permille(400);
        self.schedule_in((1, if stays_away { 10_000 } else { 1500 }), Event::Start { node });
    }

    /// The process ends once the log says of all that clients have acknowledged, or when that takes too long. In a cluster its
    /// last record says that it is gone.
    pub(crate) fn stop_in_order(&mut self, node: usize) {
        let again = Event::Stop { node, process: self.nodes[node].process };
        let Some(since_ms) = self.nodes[node].leaving_since_ms else {
            self.nodes[node].leaving_since_ms = Some(self.now_ms());
            for at in At::all_of(node) {
                for shard in 0..self.nodes[at].shards.len() {
                    self.put(at, shard, Item::Drain);
                }
            }
            return self.schedule_in((1, 20), again);
        };
        let has_ended = |shard: &ShardNode| shard.is_drained && shard.shard().is_live();
        let is_done = self.nodes[node].hubs.iter().all(|hub| hub.shards.iter().all(has_ended));
        if (is_done && !self.weather.is_cluster) || self.now_ms() - since_ms > LEAVE_MS {
            return self.end_process(node);
        }
        for at in At::all_of(node).filter(|_| is_done) {
            self.send(at, 0, Input::Gone(self.nodes[at].boot()), None);
        }
        self.schedule_in((1, 20), again);
    }

    pub(crate) fn append_booted(&mut self, at: At) {
        if let Some(booted) = self.nodes[at].booted.clone() {
            self.append(at, Appender::Boot, vec![booted]);
        }
    }

    /// Puts an input into a shard's inbox.
    pub(crate) fn send(&mut self, at: At, shard: usize, input: Input, outbox: Option<SharedOutbox>) {
        self.put(at, shard, Item::Input(input, outbox));
    }

    fn put(&mut self, at: At, shard: usize, item: Item) {
        if let Some(node) = self.nodes[at].shards.get_mut(shard) {
            node.inbox.push_back(item);
            self.schedule_run(at, shard);
        }
    }

    /// An append of a shard has ended.
    pub(crate) fn append_ended(
        &mut self,
        at: At,
        shard: usize,
        appending: Appending,
        outcome: Result<(), Certainty>,
    ) {
        self.nodes[at].shards[shard].ended.push_back((appending, outcome));
        self.schedule_run(at, shard);
    }

    /// Something has come for a shard: it gets a turn.
    pub(crate) fn schedule_run(&mut self, at: At, shard: usize) {
        self.schedule_run_in(at, shard, self.weather.shard_ms);
    }

    fn schedule_run_in(&mut self, at: At, shard: usize, range_ms: (u64, u64)) {
        let node = &mut self.nodes[at].shards[shard];
        if !std::mem::replace(&mut node.is_run_scheduled, true) {
            self.schedule_for(at, range_ms, HubEvent::Run { shard });
        }
    }

    /// A turn of a shard.
    pub(crate) fn run_shard(&mut self, at: At, shard: usize) {
        let now = self.hub_time(at);
        let node = &mut self.nodes[at].shards[shard];
        node.is_run_scheduled = false;
        if !node.driver.takes_records() {
            // What comes meanwhile is judged before the records that wait.
            self.note(Path::RecordsWaited);
        } else if !node.portion.is_empty() {
            let portion = std::mem::take(&mut node.portion);
            self.trace.line(self.now_us, || format!("  {at}/{shard} <- {}", summary_of(&portion)));
            node.driver.handle(now, Input::Records(portion));
        }
        let node = &mut self.nodes[at].shards[shard];
        if let Some((appending, outcome)) = node.ended.pop_front() {
            node.driver.append_done(now, appending, outcome);
        }
        for _ in 0..self.random.within((1, self.weather.turn_inputs)) {
            let Some(item) = self.nodes[at].shards[shard].inbox.pop_front() else { break };
            self.take(at, shard, now, item);
        }
        self.nodes[at].shards[shard].driver.serve(now);
        self.carry_out(at, shard);
        if !self.nodes[at.node].is_up {
            return;
        }
        if self.weather.is_cluster && self.random.permille(20) {
            self.compare_fold(at, shard);
        }
        let node = &mut self.nodes[at].shards[shard];
        node.driver.end_turn();
        node.is_drained |= node.driver.is_drained();
        self.step_checkpoint(at, shard);
        self.set_timer(at, shard);
        let node = &self.nodes[at].shards[shard];
        if node.driver.wants_turn() {
            self.schedule_run_in(at, shard, (0, 1));
        } else if node.is_behind() {
            self.schedule_run(at, shard);
        }
    }

    fn take(&mut self, at: At, shard: usize, now: Time, item: Item) {
        let node = &mut self.nodes[at].shards[shard];
        let Item::Input(input, outbox) = item else { return node.driver.drain(now) };
        match &input {
            Input::Open(opening) => {
                node.opening.insert(opening.open.0, false);
            }
            Input::Resume(resuming) => {
                node.opening.insert(resuming.open.0, true);
            }
            _ => {}
        }
        self.look_at(at, &input, outbox.as_ref());
        self.trace.line(self.now_us, || format!("  {at}/{shard} <- {}", describe(&input)));
        self.nodes[at].shards[shard].driver.handle(now, input);
    }

    /// Does what the driver asks for.
    fn carry_out(&mut self, at: At, shard: usize) {
        while let Some(output) = self.nodes[at].shards[shard].driver.poll_output() {
            match output {
                ShardOutput::Folded(folded) => self.shard_folded(at, folded),
                ShardOutput::Live => {}
                ShardOutput::Append(appending, records) => {
                    self.append(at, Appender::Shard(shard, appending), records);
                }
                ShardOutput::Opened(OpenId(conn), outcome) => {
                    let node = &mut self.nodes[at].shards[shard];
                    let is_live = node.shard().is_live();
                    let is_resume = node.opening.remove(&conn).unwrap_or_default();
                    self.count_opened(is_live, is_resume, &outcome);
                    if is_resume && outcome.is_ok() {
                        self.look_at_resumed(at, shard, conn);
                    }
                    self.schedule_for(at, (0, 1), HubEvent::Attached { shard, conn, outcome });
                }
                ShardOutput::CommandDone(CommandId(command), outcome) => {
                    self.command_done(at, shard, command, outcome);
                }
                ShardOutput::Call(call, event) => self.call_handler(at, shard, call, *event),
                ShardOutput::Connected(connected) => self.connected(*connected),
                ShardOutput::Disconnected(disconnected) => self.disconnected(at, shard, &disconnected),
                ShardOutput::Ended(_) => {}
                ShardOutput::StartTooLate if shard == 0 => {
                    self.note(Path::StartTooLate);
                    self.append_node_started(at);
                }
                ShardOutput::StartTooLate => {}
                ShardOutput::Gone => {
                    self.note(Path::OwnEndRead);
                    return self.end_process(at.node);
                }
            }
        }
    }

    /// Tells shards that clients have acknowledged something.
    pub(crate) fn hear_acknowledged(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        for at in At::all(self.nodes.len()) {
            for shard in 0..self.nodes[at].shards.len() {
                if self.nodes[at].shards[shard].driver.poll_acknowledged(&mut context).is_ready() {
                    self.send(at, shard, Input::Acknowledged, None);
                }
            }
        }
    }

    fn set_timer(&mut self, at: At, shard: usize) {
        let now = self.hub_time(at);
        let HubNode { shards, checkpointer, .. } = &mut self.nodes[at];
        let node = &mut shards[shard];
        let step = checkpointer.as_ref().and_then(|rounds| rounds.poll_timeout(node.driver.shard()));
        let timeout = node.driver.poll_timeout(step);
        if node.timer != timeout {
            node.timer = timeout;
            if let Some(due) = timeout {
                let at_us = self.now_us + due.0.saturating_sub(now.0) * 1000;
                self.schedule_at(at_us, self.event_for(at, HubEvent::Timer { shard, due }));
            }
        }
    }

    pub(crate) fn fire_timer(&mut self, at: At, shard: usize, due: Time) {
        if self.nodes[at].shards[shard].timer.take_if(|timer| *timer == due).is_some() {
            self.schedule_run(at, shard);
        }
    }
}

fn describe(input: &Input) -> String {
    match input {
        Input::Open(opening) => format!("open {}", opening.session.identity.connection_id),
        Input::Resume(resuming) => format!("resume {}", resuming.connection_id),
        Input::Requests { session, requests } => {
            let ids: Vec<_> = requests.iter().map(|request| request.message.ack_id()).collect();
            format!("requests {:?} {ids:?}", session)
        }
        other => format!("{other:?}"),
    }
}

fn summary_of(portion: &[(Offset, Arc<Record>)]) -> String {
    summary(&portion.iter().map(|(_, record)| Arc::clone(record)).collect::<Vec<_>>())
}
