//! Several gateways over one log, for dialogues.

use std::ops::{Index, IndexMut};
use std::sync::Arc;

use super::harness::*;
use crate::hub::{Attachment, HubSettings, Input, NewSession, OpenId, Shard, ShardId};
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
        Self::with(nodes, settings())
    }

    pub fn with(nodes: usize, settings: HubSettings) -> Self {
        Self::within(nodes, settings, usize::MAX)
    }

    pub fn within(nodes: usize, settings: HubSettings, budget_bytes: usize) -> Self {
        let node = |_| World::before_first_start(settings.clone(), budget_bytes);
        let mut cluster = Self { nodes: (0..nodes).map(node).collect(), log: Vec::new(), boots: 0 };
        (0..nodes).for_each(|node| cluster.start(node));
        cluster.settle();
        cluster
    }

    /// A new process of a node reads the log and begins.
    pub fn start(&mut self, node: usize) {
        self.boots += 1;
        let boot = self.boots;
        self[node].start_as(boot);
        self[node].is_gone = false;
        let takes_disconnected = self[node].takes_disconnected;
        self[node].handle(Input::TakesDisconnected(takes_disconnected));
        self.read(node);
        self.begin(node, self.log.len() as u64);
    }

    pub fn begin(&mut self, node: usize, seen: u64) {
        let (boot, now, takes) = (self[node].shard_boot(), self[node].now, self[node].takes_disconnected);
        let started = Shard::node_started(boot, name(node), Offset(seen), now, takes);
        self.log.push(Arc::new(started));
        self.read(node);
    }

    /// The node's oldest append lands.
    pub fn land(&mut self, node: usize) -> Vec<String> {
        let (_, records) = self[node].appends.pop_front().expect("nothing is to be appended");
        self.log.extend(records.iter().cloned());
        records.iter().map(|record| body_name(record)).collect()
    }

    /// A node reads what it has not read of the log.
    pub fn read(&mut self, node: usize) {
        self.nodes[node].log.clone_from(&self.log);
        self.nodes[node].apply();
    }

    pub fn read_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.read(node));
    }

    /// Everything lands and is read by all, until nothing is left; then all know the same.
    pub fn settle(&mut self) {
        self.read_all();
        while let Some(node) = (0..self.nodes.len()).find(|node| !self[*node].appends.is_empty()) {
            self.land(node);
            self.read_all();
        }
        self.expect_equal_folds();
    }

    /// All nodes have folded the log to the same, but for what clients have acknowledged and the log does not say.
    pub fn expect_equal_folds(&self) {
        let folds: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| !node.is_gone)
            .map(|node| node.shard.to_compare(ShardId::WHOLE).unwrap())
            .collect();
        assert!(folds.windows(2).all(|pair| pair[0] == pair[1]), "folds differ: {folds:#?}");
    }

    /// Another node is declared gone.
    pub fn declare_gone(&mut self, by: usize, gone: usize) {
        let boot = self[gone].shard_boot();
        self[by].handle(Input::Gone(boot));
    }

    /// A reliable session in `g` at a node.
    pub fn open(&mut self, node: usize, id: &str) -> Client {
        self.open_with(node, NewSession { groups: vec![group("g")], ..opening(id) })
    }

    pub fn open_with(&mut self, node: usize, session: NewSession) -> Client {
        let id = session.identity.connection_id.clone();
        let open = self[node].ask(session);
        self.settle();
        let attachment = self[node].opened.remove(&open).unwrap().unwrap();
        let client = Client { id, attachment };
        let is_raw = self[node].reads(&client).is_empty();
        assert!(!is_raw || client.id.as_str().starts_with("raw"));
        client
    }

    /// A client comes to a node; nothing has landed yet.
    pub fn come(&mut self, node: usize, client: &Client) -> OpenId {
        self[node].ask_to_resume(client.id.as_str(), Subprotocol::JsonReliable, false)
    }

    /// What became of that.
    pub fn attached(&mut self, node: usize, client: &Client, open: OpenId) -> Client {
        let attachment: Attachment =
            self[node].opened.remove(&open).expect("an answer").expect("an attachment");
        Client { id: client.id.clone(), attachment }
    }

    /// A client moves to a node, which holds the session and speaks for it then.
    pub fn move_to(&mut self, node: usize, client: &Client) -> Client {
        let open = self.come(node, client);
        self.settle();
        self.attached(node, client, open)
    }

    pub fn bodies_since(&self, at: usize) -> Vec<String> {
        self.log[at..].iter().map(|record| body_name(record)).collect()
    }
}

pub fn name(node: usize) -> NodeName {
    NodeName::new(&format!("gw-{node}")).unwrap()
}
