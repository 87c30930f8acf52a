//! A bounded model check of one session and one request on gateways that share a log. It explores moves,
//! handoffs, crashes, gateways declared gone and late appends. The fold is the real one, and the gateways are
//! simplified.
//!
//! The request must be executed at most once. This has to hold without ack ids, because a publish is also
//! applied, during a replay, without a check against its session. Disabling any of the three safeguards
//! yields a counterexample.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use crate::hub::Hub;
use crate::hub::base::verdict::Verdict;
use crate::hub::features::HubState;
use crate::log::{
    AppendKey, Body, BootId, ClusterRecord, Key, NodeGone, NodeName, Offset, Ownership, Record,
    Time, WebhookRecord,
};

/// The safeguard that the model runs without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DisabledSafeguard {
    Nothing,
    /// A new holder appends requests without waiting for the handoff.
    WaitForHandoff,
    /// Records of gateways that are gone take effect.
    Fence,
    /// A handoff takes effect even if it responds to another attachment.
    HandoffMatching,
}

/// The maximum number of faults of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FaultBudget {
    moves: u8,
    crashes: u8,
    gone_declarations: u8,
    late_appends: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecordKind {
    Attached,
    /// A handoff in response to the attachment at this offset.
    HandedOff(u64),
    Request,
    Gone(u8),
}

/// A record's kind, author node and key.
type Entry = (RecordKind, u8, u8);
type Log = Vec<Entry>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    is_alive: bool,
    applied: usize,
    append_queue: Vec<Entry>,
    next_key: u8,
    /// The request is queued and not yet being appended.
    is_request_queued: bool,
    /// The request is being appended.
    is_request_in_flight: bool,
    has_socket: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    log: Log,
    nodes: Vec<Node>,
    /// The node that the client is connected to.
    client_node: u8,
    /// Copies of appends that may reach the log later.
    delayed_appends: Vec<Entry>,
    faults_left: FaultBudget,
}

/// The result of folding a log.
#[derive(Debug, Clone)]
struct Fold {
    live: Vec<bool>,
    ownership: Ownership,
    executed: usize,
}

struct Model {
    disabled: DisabledSafeguard,
    nodes: u8,
    folds: BTreeMap<Log, Rc<Fold>>,
}

/// The maximum length of an explored log.
const RECORDS_MAX: usize = 9;

fn boot(node: u8) -> BootId {
    BootId(u128::from(node) + 1)
}

impl Model {
    fn new(disabled: DisabledSafeguard, nodes: u8) -> Self {
        Self {
            disabled,
            nodes,
            folds: BTreeMap::new(),
        }
    }

    /// Converts an index in the model's log to an offset. The preceding records start the nodes and open the
    /// session on the first node.
    fn offset(&self, index_in_log: usize) -> Offset {
        Offset(u64::from(self.nodes) + 1 + index_in_log as u64)
    }

    fn fold(&mut self, log: &[Entry]) -> Rc<Fold> {
        if let Some(cached) = self.folds.get(log) {
            return Rc::clone(cached);
        }
        let mut state = HubState::default();
        for node in 0..self.nodes {
            let name = NodeName::new(&format!("n{node}")).unwrap();
            let seen = Offset(node.into());
            let started = Hub::node_started_record(boot(node), name, seen, Time(0), false);
            assert_eq!(
                state.fold(Offset(node.into()), &mut Arc::new(started)),
                Verdict::TakesEffect
            );
        }
        let mut ownership = Ownership::new(boot(0), Offset(self.nodes.into()));
        let mut executed = 0;
        let mut seen = BTreeSet::new();
        for (index_in_log, &(kind, node, key)) in log.iter().enumerate() {
            let offset = self.offset(index_in_log);
            let mut record = Arc::new(record(kind, node, key));
            let ended = state.boot_ended_by(&record);
            let takes_effect = match state.fold(offset, &mut record) {
                Verdict::TakesEffect => true,
                Verdict::Ignored(_) => {
                    self.disabled == DisabledSafeguard::Fence
                        && !matches!(kind, RecordKind::Gone(_))
                        && !seen.contains(&(node, key))
                }
            };
            seen.insert((node, key));
            if !takes_effect {
                continue;
            }
            match kind {
                RecordKind::Attached => {
                    ownership.attach(boot(node), offset);
                }
                RecordKind::HandedOff(_) if self.disabled == DisabledSafeguard::HandoffMatching => {
                    if ownership.is_owned_by(boot(node)) {
                        ownership.owner = ownership.holder;
                        ownership.owner_since = offset;
                    }
                }
                RecordKind::HandedOff(attached) => {
                    ownership.hand_off(boot(node), Offset(attached), offset);
                }
                RecordKind::Request => executed += 1,
                RecordKind::Gone(_) => {
                    ownership.remove_boot(ended.expect("it was live"), offset);
                }
            }
        }
        let live = (0..self.nodes)
            .map(|node| state.nodes().is_live(boot(node)))
            .collect();
        let fold = Rc::new(Fold {
            live,
            ownership,
            executed,
        });
        self.folds.insert(log.to_vec(), Rc::clone(&fold));
        fold
    }

    /// Explores all states. Returns their number, or a log in which the request is executed twice.
    fn explore(&mut self, faults_left: FaultBudget) -> Result<usize, Log> {
        let node = |index| Node {
            is_alive: true,
            applied: 0,
            append_queue: Vec::new(),
            next_key: 1,
            is_request_queued: false,
            is_request_in_flight: false,
            has_socket: index == 0,
        };
        let nodes = (0..self.nodes).map(node).collect();
        let first = State {
            log: Vec::new(),
            nodes,
            client_node: 0,
            delayed_appends: Vec::new(),
            faults_left,
        };
        let mut visited = BTreeSet::from([first.clone()]);
        let mut frontier = VecDeque::from([first]);
        let mut count = 0;
        while let Some(state) = frontier.pop_front() {
            count += 1;
            if state.log.len() > RECORDS_MAX {
                continue;
            }
            for next in self.successors(&state) {
                if visited.contains(&next) {
                    continue;
                }
                if self.fold(&next.log).executed > 1 {
                    return Err(next.log);
                }
                visited.insert(next.clone());
                frontier.push_back(next);
            }
        }
        Ok(count)
    }

    fn successors(&mut self, state: &State) -> Vec<State> {
        let mut successors = Vec::new();
        for index in 0..self.nodes {
            if state.nodes[usize::from(index)].is_alive {
                self.successors_of(state, index, &mut successors);
            }
        }
        for index_in_log in 0..state.delayed_appends.len() {
            let mut next = state.clone();
            let entry = next.delayed_appends.remove(index_in_log);
            next.log.push(entry);
            successors.push(next);
        }
        successors
    }

    /// Adds the states that result from one action or fault of a node.
    fn successors_of(&mut self, state: &State, index: u8, successors: &mut Vec<State>) {
        let node = &state.nodes[usize::from(index)];
        let own_boot = boot(index);
        let fold = self.fold(&state.log[..node.applied]);
        let with_change = |change: &dyn Fn(&mut Node)| {
            let mut next = state.clone();
            change(&mut next.nodes[usize::from(index)]);
            next
        };
        if node.applied < state.log.len() {
            successors.push(self.apply_next_record(state, index));
        }
        if !fold.live[usize::from(index)] {
            return;
        }
        let knows_executed = fold.executed > 0;
        if node.has_socket
            && state.client_node == index
            && !node.is_request_queued
            && !node.is_request_in_flight
            && !knows_executed
        {
            successors.push(with_change(&|node| node.is_request_queued = true));
        }
        let may_append = fold.ownership.is_owned_by(own_boot)
            || self.disabled == DisabledSafeguard::WaitForHandoff;
        if node.is_request_queued
            && !node.is_request_in_flight
            && fold.ownership.is_held_by(own_boot)
            && may_append
            && !knows_executed
        {
            successors.push(with_change(&|node| {
                node.propose(index, RecordKind::Request);
                (node.is_request_queued, node.is_request_in_flight) = (false, true);
            }));
        }
        let handoff = RecordKind::HandedOff(fold.ownership.attach_offset.0);
        let is_handed_off = |entry: &Entry| (entry.0, entry.1) == (handoff, index);
        if fold.ownership.is_owned_by(own_boot)
            && fold
                .ownership
                .holder
                .is_some_and(|holder| holder != own_boot)
            && !node.is_request_in_flight
            && !node
                .append_queue
                .iter()
                .chain(&state.log)
                .any(is_handed_off)
        {
            successors.push(with_change(&|node| node.propose(index, handoff)));
        }
        if let Some(&first) = node.append_queue.first() {
            let mut landed = with_change(&|node| {
                node.append_queue.remove(0);
            });
            landed.log.push(first);
            successors.push(landed);
            if state.faults_left.late_appends > 0 {
                let mut late = state.clone();
                late.faults_left.late_appends -= 1;
                late.delayed_appends.push(first);
                successors.push(late);
            }
        }
        for other in (0..self.nodes)
            .filter(|other| *other != index && state.faults_left.gone_declarations > 0)
        {
            if fold.live[usize::from(other)] {
                let mut declared =
                    with_change(&|node| node.propose(index, RecordKind::Gone(other)));
                declared.faults_left.gone_declarations -= 1;
                successors.push(declared);
            }
        }
        if state.faults_left.crashes > 0 && state.nodes.iter().all(|node| node.is_alive) {
            let mut crashed = with_change(&Node::crash);
            crashed.faults_left.crashes -= 1;
            successors.push(crashed);
        }
        if state.faults_left.moves > 0 && (state.client_node != index || !node.has_socket) {
            let mut moved = with_change(&|node| {
                if fold.ownership.is_held_by(own_boot) {
                    node.has_socket = true;
                } else if !node
                    .append_queue
                    .iter()
                    .any(|entry| entry.0 == RecordKind::Attached)
                {
                    node.propose(index, RecordKind::Attached);
                    node.has_socket = false;
                }
            });
            moved.client_node = index;
            moved.faults_left.moves -= 1;
            successors.push(moved);
        }
    }

    /// Returns the state after a node has applied one more record.
    fn apply_next_record(&mut self, state: &State, index: u8) -> State {
        let mut next = state.clone();
        let node = &mut next.nodes[usize::from(index)];
        let (kind, author, _) = state.log[node.applied];
        let before = self.fold(&state.log[..node.applied]);
        node.applied += 1;
        let after = self.fold(&state.log[..node.applied]);
        let takes_effect =
            before.live[usize::from(author)] || self.disabled == DisabledSafeguard::Fence;
        match kind {
            RecordKind::Attached if author != index && takes_effect => {
                (node.has_socket, node.is_request_queued) = (false, false)
            }
            RecordKind::Attached
                if author == index
                    && after.ownership.is_held_by(boot(index))
                    && state.client_node == index =>
            {
                node.has_socket = true;
            }
            RecordKind::Request if author == index => node.is_request_in_flight = false,
            _ => {}
        }
        if !after.live[usize::from(index)] {
            node.crash();
        }
        next
    }
}

impl Node {
    fn propose(&mut self, index: u8, kind: RecordKind) {
        self.append_queue.push((kind, index, self.next_key));
        self.next_key += 1;
    }

    fn crash(&mut self) {
        self.is_alive = false;
        self.append_queue.clear();
        (
            self.is_request_queued,
            self.is_request_in_flight,
            self.has_socket,
        ) = (false, false, false);
    }
}

fn record(kind: RecordKind, node: u8, key: u8) -> Record {
    let body = match kind {
        RecordKind::Gone(gone) => Body::Cluster(ClusterRecord::NodeGone(NodeGone {
            boot: boot(gone),
            is_graceful: false,
            notify_disconnected: false,
        })),
        // The body is irrelevant to validation.
        _ => Body::Webhook(WebhookRecord::Notified {
            connection_ids: Vec::new(),
        }),
    };
    let boot = AppendKey {
        boot: boot(node),
        counter: key.into(),
        resolved_below: 0,
    };
    Record {
        key: Key {
            append: boot,
            ack: None,
            request: None,
            term: None,
            emptied_at: None,
        },
        time: Time(0),
        sequence_ack: None,
        body,
        producer: None,
        token: None,
        overtaken: Box::default(),
    }
}

fn fault_budget(moves: u8, crashes: u8, declared: u8, late: u8) -> FaultBudget {
    FaultBudget {
        moves,
        crashes,
        gone_declarations: declared,
        late_appends: late,
    }
}

#[test]
#[ignore = "slow"]
fn r8_a_request_is_executed_once_however_its_session_moves() {
    for budget in [
        fault_budget(2, 1, 0, 0),
        fault_budget(2, 0, 1, 0),
        fault_budget(2, 0, 0, 1),
        fault_budget(3, 0, 0, 0),
        fault_budget(1, 1, 1, 1),
    ] {
        let outcome = Model::new(DisabledSafeguard::Nothing, 2).explore(budget);
        assert!(outcome.is_ok(), "{budget:?}: {outcome:?}");
    }
}

#[test]
#[ignore = "slow"]
fn each_ownership_safeguard_is_needed() {
    for (disabled, budget, records) in [
        (
            DisabledSafeguard::WaitForHandoff,
            fault_budget(2, 0, 0, 0),
            3,
        ),
        (DisabledSafeguard::Fence, fault_budget(2, 0, 1, 0), 4),
        (
            DisabledSafeguard::HandoffMatching,
            fault_budget(4, 0, 0, 0),
            6,
        ),
    ] {
        let log = Model::new(disabled, 2)
            .explore(budget)
            .expect_err("a counterexample");
        assert_eq!(log.len(), records, "{disabled:?}: {log:?}");
    }
}

/// Takes minutes: run it with `--ignored`, optimized.
#[test]
#[ignore = "takes minutes"]
fn manual_r8_a_request_is_executed_once_in_larger_explorations() {
    for (nodes, budget) in [
        (2, fault_budget(2, 1, 1, 1)),
        (2, fault_budget(3, 1, 0, 0)),
        (2, fault_budget(3, 0, 1, 0)),
        (2, fault_budget(3, 0, 0, 1)),
        (2, fault_budget(4, 0, 0, 0)),
        (3, fault_budget(3, 0, 0, 0)),
        (3, fault_budget(2, 0, 1, 0)),
        (3, fault_budget(2, 1, 0, 0)),
    ] {
        let outcome = Model::new(DisabledSafeguard::Nothing, nodes).explore(budget);
        println!("{nodes} nodes, {budget:?}: {outcome:?} states");
        assert!(outcome.is_ok());
        assert!(outcome.is_ok(), "{outcome:?}");
    }
}
