//! What a world has: hubs with their logs, which stay, and gateways, whose processes come and go.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use oncewire_protocol::hub::{AppendId, Checkpointer, Shard, ShardId};
use oncewire_protocol::log::{BootId, Record, Time};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::ConnectionId;

use crate::clocks::HubClock;
use crate::log::{Append, Log};
use crate::observer::Observer;
use crate::process::ShardNode;

/// Hubs in each world.
pub const HUBS: usize = 2;

/// What a hub is apart from any gateway.
pub struct Hub {
    /// Its name.
    pub name: &'static str,
    /// Its log.
    pub log: Log,
    /// Sessions that were opened, for the application's commands.
    pub opened_sessions: Vec<ConnectionId>,
    /// In a cluster.
    pub observer: Option<Observer>,
}

/// One hub at one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HubLocation {
    /// The gateway.
    pub node: usize,
    /// The hub.
    pub hub: usize,
}

/// A gateway.
#[derive(Default)]
pub struct Node {
    /// Changes at each start and each end of its process.
    pub process: u64,
    pub is_up: bool,
    /// Whether it takes new sockets.
    pub is_accepting: bool,
    /// Since when the process writes its last marks, in milliseconds.
    pub draining_since_ms: Option<u64>,
    pub budget: Option<Arc<MemoryBudget>>,
    /// The wall clock at the process's start, and when that was.
    pub started: (Time, u64),
    /// The number in its name.
    pub name: usize,
    /// Until when nothing happens in it, in microseconds.
    pub frozen_until: u64,
    /// Until when it reads nothing from the logs.
    pub reads_blocked_until: u64,
    /// Until when its appends don't reach the logs.
    pub appends_blocked_until: u64,
    pub hubs: [HubNode; HUBS],
}

/// What a gateway's process has of a hub.
#[derive(Default)]
pub struct HubNode {
    pub shards: Vec<ShardNode>,
    /// Leads its shards through rounds of checkpoints.
    pub checkpointer: Option<Checkpointer>,
    pub clock: HubClock,
    boot: u128,
    /// The record that begins the boot.
    pub boot_record: Option<Arc<Record>>,
    /// Appends that are under way, oldest first.
    pub appends: VecDeque<Append>,
    /// When the newest append is done.
    pub last_append_us: u64,
    /// Appends of which some attempt was in doubt.
    pub in_doubt: BTreeSet<(usize, AppendId)>,
}

impl HubLocation {
    /// All hubs of a gateway.
    pub fn all_on_node(node: usize) -> impl Iterator<Item = Self> {
        (0..HUBS).map(move |hub| Self { node, hub })
    }

    /// All hubs of so many gateways.
    pub fn all(nodes: usize) -> impl Iterator<Item = Self> {
        (0..nodes).flat_map(Self::all_on_node)
    }
}

impl fmt::Display for HubLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}/{}", self.node, self.hub)
    }
}

impl Index<HubLocation> for Vec<Node> {
    type Output = HubNode;

    fn index(&self, at: HubLocation) -> &HubNode {
        &self[at.node].hubs[at.hub]
    }
}

impl IndexMut<HubLocation> for Vec<Node> {
    fn index_mut(&mut self, at: HubLocation) -> &mut HubNode {
        &mut self[at.node].hubs[at.hub]
    }
}

impl HubNode {
    /// A new process begins with nothing but the clock of the last one.
    pub fn start_boot(&mut self, boot: BootId) {
        *self = Self { boot: boot.0, clock: std::mem::take(&mut self.clock), ..Self::default() };
    }

    /// The boot of the current or last process.
    pub fn boot(&self) -> BootId {
        BootId(self.boot)
    }

    /// The shard of a session.
    pub fn shard_of(&self, connection_id: &ConnectionId) -> usize {
        usize::from(ShardId::index_for(connection_id, self.shards.len() as u16))
    }

    /// The sum of something over its shards.
    pub fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
        self.shards.iter().map(|shard| count(shard.shard())).sum()
    }

    /// Whether it waits for some time to come.
    pub fn has_timers(&self) -> bool {
        self.shards.iter().any(|shard| shard.driver.poll_timeout(None).is_some())
    }

    /// What it still has to do, if anything.
    pub fn pending_work(&self, log: &Log) -> Option<&'static str> {
        if !self.appends.is_empty() || log.needs_sync() {
            return Some("appends under way");
        }
        self.shards.iter().find_map(|shard| {
            if !shard.shard().is_live() {
                Some("a shard is not live")
            } else if shard.cursor < log.durable_count() || shard.has_backlog() {
                Some("a shard is behind")
            } else if !shard.shard().are_ack_floors_flushed() {
                Some("a shard has marks to write")
            } else {
                None
            }
        })
    }
}
