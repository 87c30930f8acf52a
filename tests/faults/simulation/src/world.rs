//! The state of a world and its event loop. The handlers of the events are in the sibling modules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Wake, Waker};

use oncewire_core::hub::{Attachment, BacklogRead, CallId, Input, OpenError, Sweep};
use oncewire_core::log::{NotificationKey, Record, Time};
use oncewire_protocol::wire::{ConnectionId, GroupName};

use crate::Failure;
use crate::actor::{Actor, GROUPS};
use crate::appends::SessionDoubt;
use crate::application::ApplicationRequest;
use crate::clocks::Clocks;
use crate::coverage::{Coverage, Path};
use crate::fault_profile::{Fault, FaultProfile};
use crate::handlers::Handlers;
use crate::heal::Stage;
use crate::invocations::CalledInvocations;
use crate::log::Log;
use crate::network::{Conn, UpgradeResponse};
use crate::node::{HubLocation, Node, SharedHub};
use crate::observer::Observer;
use crate::oracle::Oracle;
use crate::pages::{PageChange, PageStore};
use crate::presence_events::ReceivedEvents;
use crate::random::Random;
use crate::recorder::Recorder;
use crate::rules::RulesPlan;
use crate::tombstones::Tombstones;
use crate::trace::Trace;

/// A world that has not finished after this many events is considered stuck.
const EVENTS_MAX: u64 = 5_000_000;
/// The number of events between two audits of all gateways.
const AUDIT_INTERVAL_EVENTS: u64 = 500;

/// A scheduled event for a hub in a gateway's process.
#[derive(Debug)]
pub enum HubEvent {
    /// The oldest append is done.
    Append,
    /// A sync of a log on the gateway's own disk is done.
    Sync,
    /// The records of an append in doubt are stored late in a local log.
    LateLanding(Vec<Arc<Record>>),
    /// The record that begins the boot is appended again.
    Boot,
    /// A hub reads durable records.
    Tail,
    /// A hub's write of checkpoints is done.
    CheckpointWritten,
    /// A hub's read of its subscriptions' messages is done.
    Read(Box<BacklogRead>),
    /// The store lists its pages for a hub's sweep.
    ListPages(Box<Sweep>),
    /// The result of a request to the store reaches its hub.
    Report(Box<Input>),
    /// A hub's iteration.
    Run,
    /// A hub's timer.
    Timer { deadline: Time },
    /// A hub's response to an open or resume reaches the edge.
    Attached {
        conn: u64,
        outcome: Result<Attachment, OpenError>,
    },
    /// The gateway runs failure detection on its peers.
    CheckPeers,
    /// The gateway compares the hub's rules with its configuration.
    CheckRules,
    /// The event handler responds to an invocation.
    InvocationDone { call: CallId, is_honest: bool },
    /// The event handler responds to a `joined` or `left` event.
    PresenceEventDone { key: NotificationKey },
}

/// A scheduled event. Events for a process carry its generation, so that they are dropped if it has ended.
#[derive(Debug)]
pub enum Event {
    /// See [`HubEvent`].
    AtHub {
        at: HubLocation,
        process: u64,
        event: HubEvent,
    },
    /// Records are stored late in a shared log, even if their gateway has died.
    LateLanding {
        at: HubLocation,
        records: Vec<Arc<Record>>,
    },
    /// Pages are stored or deleted, even if their gateway has died.
    PageChange(Box<PageChange>),
    /// An upgrade request reaches the gateway.
    Upgrade { conn: u64 },
    /// An HTTP response reaches the client.
    UpgradeResponse {
        conn: u64,
        response: UpgradeResponse,
    },
    /// Bytes arrive, at the gateway or at the client.
    Arrive { conn: u64, is_upstream: bool },
    /// The gateway's reader of a socket runs.
    Read { conn: u64 },
    /// The gateway's writer of a socket runs.
    Write { conn: u64 },
    /// Messages that a socket's writer has withheld are due.
    WriteTimeout { conn: u64 },
    /// The close handshake of a socket times out.
    GoodbyeTimeout { conn: u64 },
    /// The gateway finds out that a socket is dead.
    GatewayDetectsLoss { conn: u64 },
    /// The client finds out that a socket is dead.
    ClientDetectsLoss { conn: u64 },
    /// A client's timer.
    ActorTimer { actor: usize },
    /// A client's application does something.
    Act { actor: usize },
    /// A fault.
    Fault(Fault),
    /// A gateway is killed, apart from the recurring faults.
    Crash { node: usize },
    /// The process continues its graceful shutdown, after closing its sockets.
    Stop { node: usize, process: u64 },
    /// The gateway starts.
    Start { node: usize },
    /// The application sends a request again.
    RetryRequest { number: u64 },
    /// An event handler responds to a call.
    HandlerResponse { number: u64 },
    /// The application confirms a `disconnected` event.
    DisconnectConfirmed { connection_id: ConnectionId },
    /// The world checks whether it has settled.
    CheckProgress,
}

/// A task of a socket that can be woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// The socket's reader.
    Reader,
    /// The socket's writer.
    Writer,
}

type WakeQueue = Arc<Mutex<Vec<(u64, Task)>>>;

struct TaskWaker {
    conn: u64,
    task: Task,
    wake_queue: WakeQueue,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_queue
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((self.conn, self.task));
    }
}

/// The whole state of one simulated run.
pub struct World {
    pub(crate) now_us: u64,
    queue: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    pub(crate) random: Random,
    pub(crate) profile: FaultProfile,
    pub(crate) rules_plan: RulesPlan,
    pub(crate) coverage: Coverage,
    pub(crate) trace: Trace,
    pub(crate) recorder: Recorder,
    pub(crate) clocks: Clocks,
    pub(crate) nodes: Vec<Node>,
    /// The number of appends to a shared log, and of changes to pages, that will still be stored.
    pub(crate) late_landings: usize,
    /// The time when the process last ended, and the age above which a sequence ack must have been in the log
    /// by then, both in milliseconds. `None` if there is no such guarantee.
    pub(crate) ended_at: Option<(u64, u64)>,
    pub(crate) hubs: Vec<SharedHub>,
    pub(crate) outage_until: u64,
    pub(crate) session_doubts: BTreeMap<ConnectionId, SessionDoubt>,
    /// The pending commands, each with its gateway and its application request, if any.
    pub(crate) commands: BTreeMap<u64, (usize, Option<u64>)>,
    /// The application's requests.
    pub(crate) application_requests: BTreeMap<u64, ApplicationRequest>,
    pub(crate) next_request: u64,
    /// Sessions that the application has asked to close.
    pub(crate) closed_by_application: BTreeSet<String>,
    pub(crate) next_command: u64,
    /// The pending commands of workloads, each with its actor.
    pub(crate) workload_commands: BTreeMap<u64, usize>,
    pub(crate) handlers: Handlers,
    pub(crate) called_invocations: CalledInvocations,
    pub(crate) presence_events: ReceivedEvents,
    pub(crate) conns: BTreeMap<u64, Conn>,
    pub(crate) next_conn: u64,
    /// The groups of each hub.
    pub(crate) groups: Vec<GroupName>,
    /// The actors. A slot is empty while its actor runs.
    pub(crate) actors: Vec<Option<Actor>>,
    pub(crate) next_marker: u64,
    pub(crate) stage: Stage,
    pub(crate) failure: Option<Failure>,
    wake_queue: WakeQueue,
}

impl World {
    /// Creates a world, which makes all further choices with `random`.
    pub fn new(profile: FaultProfile, mut random: Random, trace: Trace) -> Self {
        let rules_plan = RulesPlan::draw(&mut random);
        let hub = |(index, name): (usize, _)| {
            let observer = profile
                .is_cluster
                .then(|| Observer::new(profile.settings[index].clone()));
            SharedHub {
                name,
                log: Log::default(),
                pages: PageStore::default(),
                oracle: Oracle::default(),
                opened_sessions: Vec::new(),
                tombstones: Tombstones::default(),
                observer,
            }
        };
        let hubs = ["alpha", "beta"].into_iter().enumerate().map(hub).collect();
        let nodes = (0..profile.nodes).map(|_| Node::default()).collect();
        let mut world = Self {
            now_us: 0,
            queue: BTreeMap::new(),
            scheduled: 0,
            random,
            profile,
            rules_plan,
            coverage: Coverage::default(),
            trace,
            recorder: Recorder::new(),
            clocks: Clocks::default(),
            nodes,
            late_landings: 0,
            ended_at: None,
            hubs,
            outage_until: 0,
            session_doubts: BTreeMap::new(),
            commands: BTreeMap::new(),
            application_requests: BTreeMap::new(),
            next_request: 0,
            closed_by_application: BTreeSet::new(),
            next_command: 0,
            workload_commands: BTreeMap::new(),
            handlers: Handlers::default(),
            called_invocations: CalledInvocations::new(),
            presence_events: ReceivedEvents::new(),
            conns: BTreeMap::new(),
            next_conn: 0,
            groups: (0..GROUPS)
                .filter_map(|n| GroupName::new(&format!("g{n}")).ok())
                .collect(),
            actors: Vec::new(),
            next_marker: 0,
            stage: Stage::Faulty,
            failure: None,
            wake_queue: WakeQueue::default(),
        };
        let profile = format!("{:?} {:?}", world.profile, world.rules_plan);
        world.trace.line(0, || profile);
        (0..world.nodes.len()).for_each(|node| world.schedule_at(0, Event::Start { node }));
        world.add_actors();
        for (fault, mean) in world.profile.faults.clone() {
            world.schedule_fault(fault, mean);
        }
        world.schedule_in(
            (world.profile.fault_phase_ms, world.profile.fault_phase_ms),
            Event::CheckProgress,
        );
        world
    }

    /// Processes events until the world finishes or fails.
    pub fn run(&mut self) {
        let mut events = 0;
        while self.failure.is_none() && self.stage != Stage::Finished {
            let Some(((at_us, number), event)) = self.queue.pop_first() else {
                break;
            };
            self.now_us = at_us;
            self.trace
                .hash_numbers([at_us, number, events, self.recorder.event_count() as u64]);
            self.handle_event(event);
            self.wake();
            self.notify_sequence_acks();
            events += 1;
            if events % AUDIT_INTERVAL_EVENTS == 0 {
                self.audit_all();
            }
            if events == EVENTS_MAX {
                self.fail(Failure::Unsettled(format!(
                    "still busy after {events} events"
                )));
            }
        }
    }

    fn handle_event(&mut self, event: Event) {
        let until = self.blocked_until(&event);
        if until > self.now_us {
            return self.schedule_at(until, event);
        }
        match event {
            Event::AtHub { at, process, event } => {
                if process == self.nodes[at.node].process {
                    self.handle_hub_event(at, event);
                }
            }
            Event::LateLanding { at, records } => {
                self.late_landings -= 1;
                self.land_late(at, &records);
            }
            Event::PageChange(change) => self.finish_page_change(*change),
            Event::Upgrade { conn } => self.upgrade(conn),
            Event::UpgradeResponse { conn, response } => self.on_upgrade_response(conn, response),
            Event::Arrive { conn, is_upstream } => self.arrive(conn, is_upstream),
            Event::Read { conn } => self.run_reader(conn),
            Event::Write { conn } => self.run_writer(conn),
            Event::WriteTimeout { conn } => self.write_timeout(conn),
            Event::GoodbyeTimeout { conn } => self.on_goodbye_timeout(conn),
            Event::GatewayDetectsLoss { conn } => self.gateway_detects_loss(conn),
            Event::ClientDetectsLoss { conn } => self.client_detects_close(conn, None),
            Event::ActorTimer { actor } => {
                self.with_actor(actor, |actor, world| actor.on_timer(world))
            }
            Event::Act { actor } => self.with_actor(actor, |actor, world| actor.act(world)),
            Event::Fault(fault) => self.inject_fault(fault),
            Event::Crash { node } => self.crash(node),
            Event::Stop { node, process } => {
                if process == self.nodes[node].process {
                    self.stop_gracefully(node);
                }
            }
            Event::Start { node } => self.start_process(node),
            Event::RetryRequest { number } => self.send_request(number),
            Event::HandlerResponse { number } => self.on_handler_response(number),
            Event::DisconnectConfirmed { connection_id } => {
                self.on_disconnect_confirmed(connection_id)
            }
            Event::CheckProgress => self.check_progress(),
        }
    }

    fn handle_hub_event(&mut self, at: HubLocation, event: HubEvent) {
        match event {
            HubEvent::Append => self.on_append_done(at),
            HubEvent::Sync => self.on_sync_done(at.hub),
            HubEvent::LateLanding(records) => self.land_late(at, &records),
            HubEvent::Boot => self.append_booted(at),
            HubEvent::Tail => self.tail(at),
            HubEvent::CheckpointWritten => self.on_checkpoint_written(at),
            HubEvent::Read(read) => self.finish_read(at, read),
            HubEvent::ListPages(sweep) => self.list_pages(at, &sweep),
            HubEvent::Report(input) => self.send(at, *input, None),
            HubEvent::Run => self.run_iteration(at),
            HubEvent::Timer { deadline } => self.fire_timer(at, deadline),
            HubEvent::Attached { conn, outcome } => self.on_attached(at, conn, outcome),
            HubEvent::CheckPeers => self.check_peers(at),
            HubEvent::CheckRules => self.check_rules(at),
            HubEvent::PresenceEventDone { key } => {
                self.send(at, Input::PresenceEventsDone(vec![key]), None)
            }
            HubEvent::InvocationDone { call, is_honest } => {
                self.on_invocation_done(at, call, is_honest)
            }
        }
    }

    /// Wraps a hub event for the gateway's current process.
    pub(crate) fn event_for(&self, at: HubLocation, event: HubEvent) -> Event {
        Event::AtHub {
            at,
            process: self.nodes[at.node].process,
            event,
        }
    }

    pub(crate) fn schedule_for(&mut self, at: HubLocation, range_ms: (u64, u64), event: HubEvent) {
        self.schedule_in(range_ms, self.event_for(at, event));
    }

    /// Calls `act` with an actor and the world. The actor is taken out of its slot during the call.
    pub(crate) fn with_actor(&mut self, index: usize, act: impl FnOnce(&mut Actor, &mut Self)) {
        let Some(mut actor) = self.actors.get_mut(index).and_then(Option::take) else {
            return;
        };
        act(&mut actor, self);
        self.actors[index] = Some(actor);
    }

    pub(crate) fn schedule_at(&mut self, at_us: u64, event: Event) {
        self.scheduled += 1;
        self.queue
            .insert((at_us.max(self.now_us), self.scheduled), event);
    }

    /// Schedules an event after a random delay from a range in milliseconds.
    pub(crate) fn schedule_in(&mut self, range_ms: (u64, u64), event: Event) {
        let delay_us = self
            .random
            .within((range_ms.0 * 1000, range_ms.1 * 1000 + 100));
        self.schedule_at(self.now_us + delay_us, event);
    }

    /// Milliseconds since the world began.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_us / 1000
    }

    pub(crate) fn cover(&mut self, path: Path) {
        self.coverage.increment(path);
        self.trace
            .line(self.now_us, || format!("  * {}", path.text()));
    }

    pub(crate) fn record(&mut self, event: oncewire_checker::Event) {
        self.recorder.push(&mut self.trace, self.now_us, event);
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
    }

    /// Returns a new unique payload marker.
    pub(crate) fn fresh_marker(&mut self) -> String {
        self.next_marker += 1;
        format!("m{}", self.next_marker)
    }

    pub(crate) fn waker(&self, conn: u64, task: Task) -> Waker {
        Arc::new(TaskWaker {
            conn,
            task,
            wake_queue: Arc::clone(&self.wake_queue),
        })
        .into()
    }

    fn wake(&mut self) {
        let wake_queue = std::mem::take(
            &mut *self
                .wake_queue
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        );
        for (conn, task) in wake_queue {
            match task {
                Task::Reader => self.schedule_read(conn),
                Task::Writer => self.schedule_write(conn),
            }
        }
    }
}
