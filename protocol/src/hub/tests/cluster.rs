//! Several gateways over one log, for dialogues.

use std::ops::{Index, IndexMut};
use std::sync::Arc;

use super::harness::*;
use crate::hub::{Attachment, Input, NewSession, OpenId, Shard, ShardConfig, ShardId};
use crate::log::{NodeName, Offset, Record};
use crate::wire::Subprotocol;

pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

/// Nodes over one log. Nothing happens by itself: the test says whose append lands when, and who reads on.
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

    pub fn with_config(nodes: usize, settings: ShardConfig) -> Self {
        Self::with_budget(nodes, settings, usize::MAX)
    }

    pub fn with_budget(nodes: usize, settings: ShardConfig, budget_bytes: usize) -> Self {
        let node = |_| World::before_first_start(settings.clone(), budget_bytes);
        let mut cluster = Self { nodes: (0..nodes).map(node).collect(), log: Vec::new(), boots: 0 };
        (0..nodes).for_each(|node| cluster.start(node));
        cluster.commit_all();
        cluster
    }

    /// A new process of a node reads the log and begins.
    pub fn start(&mut self, node: usize) {
        self.boots += 1;
        let boot = self.boots;
        self[node].start_as(boot);
        self[node].is_fenced = false;
        let notify_disconnected = self[node].notify_disconnected;
        self[node].handle(Input::SetNotifyDisconnected(notify_disconnected));
        self.catch_up(node);
        self.append_start_record(node, self.log.len() as u64);
    }

    pub fn append_start_record(&mut self, node: usize, log_end: u64) {
        let (boot, now, notify) = (self[node].shard_boot(), self[node].now, self[node].notify_disconnected);
        let started = Shard::node_started_record(boot, node_name(node), Offset(log_end), now, notify);
        self.log.push(Arc::new(started));
        self.catch_up(node);
    }

    /// The node's oldest append lands.
    pub fn store_next_append(&mut self, node: usize) -> Vec<String> {
        let (_, records) = self[node].appends.pop_front().expect("nothing is to be appended");
        self.log.extend(records.iter().cloned());
        records.iter().map(|record| record_summary(record)).collect()
    }

    /// A node reads what it has not read of the log.
    pub fn catch_up(&mut self, node: usize) {
        self.nodes[node].log.clone_from(&self.log);
        self.nodes[node].apply();
    }

    pub fn catch_up_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.catch_up(node));
    }

    /// Everything lands and is read by all, until nothing is left; then all know the same.
    pub fn commit_all(&mut self) {
        self.catch_up_all();
        while let Some(node) = (0..self.nodes.len()).find(|node| !self[*node].appends.is_empty()) {
            self.store_next_append(node);
            self.catch_up_all();
        }
        self.expect_equal_folds();
    }

    /// All nodes have folded the log to the same, but for what clients have acknowledged and the log does not say.
    pub fn expect_equal_folds(&self) {
        let folds: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| !node.is_fenced)
            .map(|node| node.shard.comparable_state(ShardId::UNSHARDED).unwrap())
            .collect();
        assert!(folds.windows(2).all(|pair| pair[0] == pair[1]), "folds differ: {folds:#?}");
    }

    /// Another node is declared gone.
    pub fn declare_gone(&mut self, by: usize, gone: usize) {
        let boot = self[gone].shard_boot();
        self[by].handle(Input::DeclareGone(boot));
    }

    /// A reliable session in `g` at a node.
    pub fn open(&mut self, node: usize, id: &str) -> Client {
        self.open_with(node, NewSession { groups: vec![group("g")], ..new_session(id) })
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

    /// A client comes to a node; nothing has landed yet.
    pub fn request_resume(&mut self, node: usize, client: &Client) -> OpenId {
        self[node].request_resume(client.id.as_str(), Subprotocol::JsonReliable, false)
    }

    /// What became of that.
    pub fn take_resumed_client(&mut self, node: usize, client: &Client, open: OpenId) -> Client {
        let attachment: Attachment =
            self[node].open_results.remove(&open).expect("an answer").expect("an attachment");
        Client { id: client.id.clone(), attachment }
    }

    /// A client moves to a node, which holds the session and speaks for it then.
    pub fn move_to(&mut self, node: usize, client: &Client) -> Client {
        let open = self.request_resume(node, client);
        self.commit_all();
        self.take_resumed_client(node, client, open)
    }

    pub fn record_summaries_since(&self, at: usize) -> Vec<String> {
        self.log[at..].iter().map(|record| record_summary(record)).collect()
    }
}

pub fn node_name(node: usize) -> NodeName {
    NodeName::new(&format!("gw-{node}")).unwrap()
}
