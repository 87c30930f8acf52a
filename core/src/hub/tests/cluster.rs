//! A test harness for several gateways that share one log.

use std::ops::{Index, IndexMut};
use std::rc::Rc;
use std::sync::Arc;

use super::harness::*;
use crate::hub::output::CommandResult;
use crate::hub::{Action, Attachment, Hub, HubConfig, Input, NewSession, OpenId};
use crate::log::{Body, Configured, LogEpoch, NodeName, Offset, Record, Rules};
use crate::wire::Subprotocol;

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

/// Nodes that share one log. The test decides when each append is stored and when each node reads the log.
pub(super) struct Cluster {
    pub nodes: Vec<World>,
    pub log: Vec<Arc<Record>>,
    pub boots: u128,
}

impl Index<usize> for Cluster {
    type Output = World;

    fn index(&self, node: usize) -> &World {
        &self.nodes[node]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, node: usize) -> &mut World {
        &mut self.nodes[node]
    }
}

impl Cluster {
    pub fn new(nodes: usize) -> Self {
        Self::with_config(nodes, settings())
    }

    pub fn with_config(nodes: usize, settings: HubConfig) -> Self {
        Self::with_budget(nodes, settings, usize::MAX)
    }

    pub fn with_budget(nodes: usize, settings: HubConfig, budget_bytes: usize) -> Self {
        let store = Rc::default();
        let node = |_| {
            let mut node = World::before_first_start(settings.clone(), budget_bytes);
            node.store = Rc::clone(&store);
            node
        };
        let mut cluster = Self {
            nodes: (0..nodes).map(node).collect(),
            log: Vec::new(),
            boots: 0,
        };
        (0..nodes).for_each(|node| cluster.start(node));
        cluster.commit_all();
        cluster
    }

    /// Gives the hub these rules.
    pub fn with_rules(mut self, rules: Rules) -> Self {
        self.execute(
            A,
            Action::Append(Body::Configured(Configured {
                rules,
                previous: None,
            })),
        )
        .unwrap();
        self
    }

    /// Submits a command to a node, commits all appends and returns the command's result.
    pub fn execute(&mut self, node: usize, action: Action) -> CommandResult {
        let command = self[node].command(action);
        self.commit_all();
        self[node].command_results[&command]
    }

    /// Advances the clocks of all nodes.
    pub fn wait_ms(&mut self, ms: u64) {
        self.nodes.iter_mut().for_each(|node| node.wait_ms(ms));
    }

    /// Starts a new process on a node, which reads the log and joins the cluster.
    pub fn start(&mut self, node: usize) {
        self.boots += 1;
        let boot = self.boots;
        self[node].start_as(boot);
        self[node].is_declared_gone = false;
        let notify_disconnected = self[node].notify_disconnected;
        self[node].handle(Input::SetNotifyDisconnected(notify_disconnected));
        self[node].handle(Input::SetEpoch(LogEpoch(0)));
        self.catch_up(node);
        self.append_start_record(node, self.log.len() as u64);
    }

    pub fn append_start_record(&mut self, node: usize, log_end: u64) {
        let boot = self[node].boot_id();
        let now = self[node].now;
        let notify = self[node].notify_disconnected;
        let started = Hub::node_started_record(boot, node_name(node), Offset(log_end), now, notify);
        self.log.push(Arc::new(started));
        self.catch_up(node);
    }

    /// Stores the node's oldest pending append and returns the summaries of its records.
    pub fn store_next_append(&mut self, node: usize) -> Vec<String> {
        let (_, records) = self[node]
            .appends
            .pop_front()
            .expect("nothing is to be appended");
        self.log.extend(records.iter().cloned());
        records
            .iter()
            .map(|record| record_summary(record))
            .collect()
    }

    /// Applies the records that the node has not read yet.
    pub fn catch_up(&mut self, node: usize) {
        self.nodes[node].log.clone_from(&self.log);
        self.nodes[node].apply();
    }

    pub fn catch_up_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.catch_up(node));
    }

    /// Stores and applies appends, and serves I/O, until none is pending. Then checks that all nodes have the
    /// same state.
    pub fn commit_all(&mut self) {
        loop {
            self.catch_up_all();
            if let Some(node) = self.nodes.iter().position(|node| !node.appends.is_empty()) {
                self.store_next_append(node);
            } else if let Some(node) = self.nodes.iter_mut().find(|node| !node.io.is_empty()) {
                node.serve_io();
            } else {
                return self.expect_equal_folds();
            }
        }
    }

    /// Asserts that all unfenced nodes have the same state, ignoring sequence acks that are not in the log.
    pub fn expect_equal_folds(&self) {
        let folds: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| !node.is_declared_gone)
            .map(|node| node.hub.comparable_state().unwrap())
            .collect();
        assert!(
            folds.windows(2).all(|pair| pair[0] == pair[1]),
            "folds differ: {folds:#?}"
        );
    }

    /// Makes node `by` declare node `gone` gone.
    pub fn declare_gone(&mut self, by: usize, gone: usize) {
        let boot = self[gone].boot_id();
        self[by].handle(Input::DeclareGone(boot));
    }

    /// Makes `leader` resign, and stores that record before the node's other pending appends. No node reads it.
    pub fn resign(&mut self, leader: usize, successor: usize) {
        let boot = self[successor].boot_id();
        self[leader].handle(Input::Resign(boot));
        self[leader].appends.rotate_right(1);
        assert_eq!(self.store_next_append(leader), ["resigned"]);
    }

    /// Opens a reliable session in group `g` on a node.
    pub fn open(&mut self, node: usize, id: &str) -> Client {
        self.open_with(
            node,
            NewSession {
                groups: vec![group("g")],
                ..new_session(id)
            },
        )
    }

    pub fn open_with(&mut self, node: usize, session: NewSession) -> Client {
        let id = session.identity.connection_id.clone();
        let open = self[node].request_open(session);
        self.commit_all();
        let attachment = self[node].open_results.remove(&open).unwrap().unwrap();
        let client = Client { id, attachment };
        let is_raw = self[node].read_frames(&client).is_empty();
        assert!(!is_raw || client.id.as_str().starts_with("raw"));
        client
    }

    /// Requests a resume on a node without storing any append.
    pub fn request_resume(&mut self, node: usize, client: &Client) -> OpenId {
        self[node].request_resume(client.id.as_str(), Subprotocol::JsonReliable, false)
    }

    /// Returns the client that results from a successful `request_resume`.
    pub fn take_resumed_client(&mut self, node: usize, client: &Client, open: OpenId) -> Client {
        let attachment: Attachment = self[node]
            .open_results
            .remove(&open)
            .expect("an answer")
            .expect("an attachment");
        Client {
            id: client.id.clone(),
            attachment,
        }
    }

    /// Resumes a session on a node, which becomes its holder and owner.
    pub fn move_to(&mut self, node: usize, client: &Client) -> Client {
        let open = self.request_resume(node, client);
        self.commit_all();
        self.take_resumed_client(node, client, open)
    }

    pub fn record_summaries_since(&self, at: usize) -> Vec<String> {
        self.log[at..]
            .iter()
            .map(|record| record_summary(record))
            .collect()
    }
}

pub fn node_name(node: usize) -> NodeName {
    NodeName::new(&format!("gw-{node}")).unwrap()
}
