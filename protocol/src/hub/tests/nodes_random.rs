//! Randomized faults in a cluster: sessions move; appends fail, are in doubt or are stored twice; gateways
//! lag, are declared gone and restart.
//!
//! Clients keep retrying. In the end, all clients have each published message once, in the same order and
//! under its original sequence id (R1), and all gateways have the same state (R11). With rules, the
//! clients also invoke, and each invocation has one response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::cluster::Cluster;
use super::harness::*;
use crate::hub::{HubState, Verdict};
use crate::hub::{Input, OpenId, SocketEnd};
use crate::log::{Body, FailureCertainty, Offset, Record};
use crate::wire::Upstream;

const NODES: usize = 3;
const CLIENTS: usize = 3;

/// The mechanism that keeps a resent publish from being executed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protection {
    /// Clients keep their ack ids.
    AckIds,
    /// Clients resend under new ack ids, as the official ones do.
    RetryGuard,
    /// Clients resend under new ack ids, and each message has an id.
    MessageIds,
}

impl Protection {
    fn publish(self, ack_id: u64, text: &str) -> Upstream {
        if self == Self::MessageIds {
            publish_with_id(ack_id, text, text)
        } else {
            publish(ack_id, "g", text)
        }
    }
}

/// A client that reconnects until its session resumes, and resends each request until it is acknowledged.
struct Actor {
    id: String,
    socket: Option<(usize, Client)>,
    pending_resume: Option<(usize, OpenId)>,
    /// Unacknowledged publishes, by ack id.
    unacknowledged: BTreeMap<u64, String>,
    next_ack_id: u64,
    /// Received messages, by sequence id.
    received: BTreeMap<u64, String>,
    /// The first response to each invocation id. All ids are invoked again after each resume.
    responses: BTreeMap<String, Option<String>>,
}

struct Run {
    protection: Protection,
    answered_calls: usize,
    cluster: Cluster,
    actors: Vec<Actor>,
    /// Stored or failed appends, of which a delayed copy may still reach the log.
    past_appends: Vec<Vec<Arc<Record>>>,
    published: BTreeSet<String>,
}

impl Run {
    fn new(protection: Protection) -> Self {
        let mut cluster = match protection {
            Protection::AckIds => Cluster::new(NODES),
            Protection::RetryGuard => Cluster::new(NODES).with_rules(guard_rules(60)),
            Protection::MessageIds => Cluster::new(NODES).with_rules(id_rules(60, 1_000)),
        };
        let actors = (0..CLIENTS).map(|n| {
            let id = format!("c{n}");
            let client = cluster.open(n % NODES, &id);
            Actor {
                id,
                socket: Some((n % NODES, client)),
                pending_resume: None,
                unacknowledged: BTreeMap::new(),
                next_ack_id: 1,
                received: BTreeMap::new(),
                responses: BTreeMap::new(),
            }
        });
        let actors = actors.collect();
        Self {
            protection,
            answered_calls: 0,
            cluster,
            actors,
            past_appends: Vec::new(),
            published: BTreeSet::new(),
        }
    }

    fn step(&mut self, draw: u32) {
        let actions = if self.protection == Protection::AckIds {
            20
        } else {
            24
        };
        let action = draw % actions;
        let node = (draw >> 8) as usize % NODES;
        let pick = (draw >> 16) as usize;
        let actor = pick % CLIENTS;
        match action {
            0..=3 => self.publish(actor),
            4..=6 => self.request_resume(actor, node),
            7 => self.lose_socket(actor),
            8..=11 => self.store_next_append(node),
            12..=14 => self.read(node, 1 + pick % 4),
            15 => self.fail(node, FailureCertainty::Definite),
            16 => self.fail(node, FailureCertainty::Indefinite),
            17 => self.store_duplicate(pick),
            18 => self.cluster.declare_gone(node, pick % NODES),
            19 => self.restart(node),
            20 => self.cluster.wait_ms(1_000),
            21 => self.invoke(actor, &format!("i{}", pick % 7)),
            _ => self.answer_call(node),
        }
        self.poll_clients();
    }

    fn publish(&mut self, actor: usize) {
        let actor = &mut self.actors[actor];
        let text = format!("{}-{}", actor.id, actor.next_ack_id);
        actor.unacknowledged.insert(actor.next_ack_id, text.clone());
        if let Some((node, client)) = &actor.socket {
            self.cluster.nodes[*node]
                .send(client, [self.protection.publish(actor.next_ack_id, &text)]);
        }
        actor.next_ack_id += 1;
        self.published.insert(text);
    }

    fn invoke(&mut self, actor: usize, id: &str) {
        let actor = &mut self.actors[actor];
        actor.responses.entry(id.to_owned()).or_default();
        if let Some((node, client)) = &actor.socket {
            self.cluster.nodes[*node].send(client, [invoke(id, "a")]);
        }
    }

    /// Answers the node's oldest handler call, if any, with a text that no other call gets.
    fn answer_call(&mut self, node: usize) {
        if !self.cluster[node].calls.is_empty() {
            self.answered_calls += 1;
            self.cluster[node].reply_to_call(&format!("r{}", self.answered_calls));
        }
    }

    /// Drops the client's socket without notifying its gateway, and requests a resume on `node`.
    fn request_resume(&mut self, actor: usize, node: usize) {
        let actor = &mut self.actors[actor];
        actor.socket = None;
        let open = self.cluster.nodes[node].request_resume(
            &actor.id,
            crate::wire::Subprotocol::JsonReliable,
            true,
        );
        actor.pending_resume = Some((node, open));
    }

    fn lose_socket(&mut self, actor: usize) {
        if let Some((node, client)) = self.actors[actor].socket.take() {
            self.cluster.nodes[node].close(&client, SocketEnd::Lost);
        }
    }

    fn store_next_append(&mut self, node: usize) {
        if let Some((_, records)) = self.cluster.nodes[node].appends.pop_front() {
            self.cluster.log.extend(records.iter().cloned());
            self.past_appends.push(records);
        }
    }

    fn read(&mut self, node: usize, count_max: usize) {
        let world = &mut self.cluster.nodes[node];
        world.log.clone_from(&self.cluster.log);
        world.apply_at_most(count_max);
    }

    /// Fails the node's oldest append. If it is in doubt, all or part of it may be stored later, even after
    /// its gateway has stopped.
    fn fail(&mut self, node: usize, certainty: FailureCertainty) {
        let world = &mut self.cluster.nodes[node];
        let Some((append, records)) = world.appends.pop_front() else {
            return;
        };
        world.handle(Input::AppendFailed { append, certainty });
        if certainty == FailureCertainty::Indefinite {
            self.past_appends.push(records);
            world.wait_ms(100);
        }
    }

    fn store_duplicate(&mut self, pick: usize) {
        if self.past_appends.is_empty() {
            return;
        }
        let records = &self.past_appends[pick % self.past_appends.len()];
        let count = 1 + pick % records.len();
        self.cluster.log.extend(records[..count].iter().cloned());
    }

    /// Replaces a node's process, which was killed or fenced, with a new one.
    fn restart(&mut self, node: usize) {
        // In-flight appends may still reach the log.
        let lost = std::mem::take(&mut self.cluster.nodes[node].appends);
        self.past_appends
            .extend(lost.into_iter().map(|(_, records)| records));
        for actor in &mut self.actors {
            actor.socket.take_if(|(at, _)| *at == node);
            actor.pending_resume.take_if(|(at, _)| *at == node);
        }
        self.cluster.start(node);
    }

    /// Lets each client process its resume result and its unread frames.
    fn poll_clients(&mut self) {
        for actor in &mut self.actors {
            if let Some((node, open)) = actor.pending_resume
                && let Some(outcome) = self.cluster.nodes[node].open_results.remove(&open)
            {
                actor.pending_resume = None;
                if let Ok(attachment) = outcome {
                    let client = Client {
                        id: crate::wire::ConnectionId::new(&actor.id),
                        attachment,
                    };
                    if self.protection != Protection::AckIds {
                        let texts = std::mem::take(&mut actor.unacknowledged).into_values();
                        actor.unacknowledged = (actor.next_ack_id..).zip(texts).collect();
                        actor.next_ack_id += actor.unacknowledged.len() as u64;
                    }
                    let resends = actor
                        .unacknowledged
                        .iter()
                        .map(|(id, text)| self.protection.publish(*id, text));
                    let invocations = actor.responses.keys().map(|id| invoke(id, "a"));
                    self.cluster.nodes[node].send(&client, resends.chain(invocations));
                    actor.socket = Some((node, client));
                }
            }
            let Some((node, client)) = &actor.socket else {
                continue;
            };
            let mut has_ended = false;
            for read in self.cluster.nodes[*node].read_frames(client) {
                let parts: Vec<&str> = read.split(' ').collect();
                match parts[..] {
                    ["ack", id] | ["ack", id, "Duplicate"] => {
                        actor.unacknowledged.remove(&id.parse().unwrap());
                    }
                    ["ack" | "response", _, "InternalServerError"] => {}
                    ["response" | "replay", id, text] => {
                        let first = actor
                            .responses
                            .get_mut(id)
                            .unwrap()
                            .get_or_insert(text.to_owned());
                        assert!(
                            first == text && text.starts_with('r'),
                            "{} reads {read} after {first}",
                            actor.id
                        );
                    }
                    ["ping", ..] => self.cluster.nodes[*node].pong(client, &read),
                    ["cut"] => has_ended = true,
                    [id, text] if id != "close" => {
                        let before = actor.received.insert(id.parse().unwrap(), text.to_owned());
                        assert!(
                            before.is_none_or(|before| before == text),
                            "R1: {id} of {}",
                            actor.id
                        );
                    }
                    _ => panic!("{} reads {read}", actor.id),
                }
            }
            if has_ended {
                actor.socket = None;
            }
        }
    }

    /// Stops injecting faults and lets clients retry until all their requests are acknowledged.
    fn heal(&mut self) {
        for round in 0..10 {
            for node in 0..NODES {
                if self.cluster.nodes[node].is_declared_gone || round == 0 {
                    self.restart(node);
                }
            }
            self.commit_all();
            for actor in 0..CLIENTS {
                self.request_resume(actor, (actor + round) % NODES);
            }
            self.commit_all();
            if round > 2
                && self
                    .actors
                    .iter()
                    .all(|actor| actor.unacknowledged.is_empty())
            {
                return;
            }
        }
        panic!("clients wait for answers");
    }

    fn commit_all(&mut self) {
        self.cluster.commit_all();
        self.poll_clients();
        self.cluster.commit_all();
        while let Some(node) = (0..NODES).find(|node| !self.cluster[*node].calls.is_empty()) {
            self.answer_call(node);
            self.cluster.commit_all();
        }
        self.poll_clients();
    }

    /// Counts the executions of each publish on a hub that has none of the sessions, and so none of their
    /// ack ids.
    fn execution_counts(&self) -> BTreeMap<String, usize> {
        let mut state = HubState::default();
        let mut executed = BTreeMap::new();
        for (offset, record) in self.cluster.log.iter().enumerate() {
            let verdict = state.validate(Offset(offset as u64), record);
            if let Body::Published(published) = &record.body
                && verdict == Verdict::TakesEffect
            {
                let text = String::from_utf8_lossy(&published.payload.bytes).into_owned();
                *executed.entry(text).or_default() += 1;
            }
        }
        executed
    }

    fn check(&self) {
        self.cluster.expect_equal_folds();
        assert!(
            self.actors
                .iter()
                .flat_map(|actor| actor.responses.values())
                .all(Option::is_some)
        );
        for node in &self.cluster.nodes {
            assert_eq!(audit_of(&node.hub).imbalance, 0);
            assert!(
                node.hub
                    .sessions
                    .values()
                    .all(|session| session.outbox.lock().pending_requests() == 0)
            );
        }
        for (text, times) in self.execution_counts() {
            assert_eq!(times, 1, "{text} must be executed once");
        }
        let lists: Vec<Vec<&String>> = self
            .actors
            .iter()
            .map(|actor| actor.received.values().collect())
            .collect();
        assert!(
            lists.windows(2).all(|pair| pair[0] == pair[1]),
            "not the same for all: {lists:?}"
        );
        let unique: BTreeSet<&String> = lists[0].iter().copied().collect();
        assert_eq!(
            unique.len(),
            lists[0].len(),
            "something is there twice: {lists:?}"
        );
        assert_eq!(
            unique,
            self.published.iter().collect(),
            "something is missing"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn r8_each_message_is_delivered_once_under_any_gateway_faults(draws in vec(any::<u32>(), 0..300)) {
        let mut run = Run::new(Protection::AckIds);
        for draw in draws {
            run.step(draw);
        }
        run.heal();
        run.check();
    }

    #[test]
    fn retries_under_new_ack_ids_and_invocations_take_effect_once_under_any_gateway_faults(
        protection in prop::sample::select(vec![Protection::RetryGuard, Protection::MessageIds]),
        draws in vec(any::<u32>(), 0..300),
    ) {
        let mut run = Run::new(protection);
        for draw in draws {
            run.step(draw);
        }
        run.heal();
        run.check();
    }
}
