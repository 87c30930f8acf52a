//! Hubs, whose logs persist, and gateways, whose processes start and stop.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use oncewire_core::hub::Hub;
use oncewire_core::log::{BootId, Record, Time};
use oncewire_core::session::MemoryBudget;
use oncewire_protocol::wire::ConnectionId;

use crate::clocks::HubClock;
use crate::log::{Append, Log};
use crate::observer::Observer;
use crate::oracle::Oracle;
use crate::pages::PageStore;
use crate::process::HubTask;
use crate::tombstones::Tombstones;

/// Hubs in each world.
pub const HUBS: usize = 2;

/// The state of a hub that is independent of any gateway.
pub struct SharedHub {
    /// Its name.
    pub name: &'static str,
    /// Its log.
    pub log: Log,
    /// The pages of its subscriptions.
    pub pages: PageStore,
    /// The reference fold of the log's durable records.
    pub oracle: Oracle,
    /// Sessions that were opened, for the application's commands.
    pub opened_sessions: Vec<ConnectionId>,
    /// The extended sessions, and their tombstones.
    pub tombstones: Tombstones,
    /// The observer of the log. Only clusters have one.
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
    /// A generation counter, incremented whenever the process starts or ends.
    pub process: u64,
    pub is_up: bool,
    /// True if it accepts new sockets.
    pub is_accepting: bool,
    /// The time in milliseconds at which the process started to flush its ack floors for shutdown.
    pub draining_since_ms: Option<u64>,
    pub budget: Option<Arc<MemoryBudget>>,
    /// The wall clock and the world's time when the process started.
    pub started: (Time, u64),
    /// The number in its name.
    pub name: usize,
    /// The time until which it is frozen, in microseconds.
    pub frozen_until: u64,
    /// The time until which its reads from the logs are blocked.
    pub reads_blocked_until: u64,
    /// The time until which its appends are blocked.
    pub appends_blocked_until: u64,
    pub hubs: [HubNode; HUBS],
}

/// The state of a hub in one gateway process.
#[derive(Default)]
pub struct HubNode {
    /// `None` while the process is down.
    pub task: Option<HubTask>,
    pub clock: HubClock,
    boot: u128,
    /// The record that begins the boot.
    pub boot_record: Option<Arc<Record>>,
    /// The appends in flight, oldest first.
    pub appends: VecDeque<Append>,
    /// The time at which the newest append completes.
    pub last_append_us: u64,
    /// The counters of the records of which some attempt to append was in doubt.
    pub in_doubt: BTreeSet<u64>,
}

impl HubLocation {
    /// All hubs of a gateway.
    pub fn all_on_node(node: usize) -> impl Iterator<Item = Self> {
        (0..HUBS).map(move |hub| Self { node, hub })
    }

    /// Returns all hubs on the first `nodes` gateways.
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
    /// Resets everything except the clock for a new process.
    pub fn start_boot(&mut self, boot: BootId) {
        *self = Self {
            boot: boot.0,
            clock: std::mem::take(&mut self.clock),
            ..Self::default()
        };
    }

    /// The boot of the current or last process.
    pub fn boot(&self) -> BootId {
        BootId(self.boot)
    }

    /// Returns the hub, unless the process is down.
    pub fn hub(&self) -> Option<&Hub> {
        self.task.as_ref().map(HubTask::hub)
    }

    /// Returns the hub's task. The process must be up.
    pub fn task(&self) -> &HubTask {
        self.task.as_ref().expect("the process is up")
    }

    /// Like `task`, for changes.
    pub fn task_mut(&mut self) -> &mut HubTask {
        self.task.as_mut().expect("the process is up")
    }

    /// Returns `count` of the hub, or 0 if the process is down.
    pub fn count(&self, count: impl Fn(&Hub) -> usize) -> usize {
        self.hub().map_or(0, count)
    }

    /// Returns the earliest deadline of the hub's timers.
    pub fn first_timer(&self) -> Option<Time> {
        self.task.as_ref()?.driver.poll_timeout(None)
    }

    /// Describes the hub's unfinished work, if any.
    pub fn pending_work(&self, log: &Log) -> Option<&'static str> {
        if !self.appends.is_empty() || log.needs_sync() {
            return Some("appends in flight");
        }
        let task = self.task.as_ref()?;
        if !task.hub().is_live() {
            Some("the hub is not live")
        } else if task.cursor < log.durable_count() || task.has_backlog() {
            Some("the hub is behind")
        } else if !task.hub().are_ack_floors_flushed() {
            Some("the hub has ack floors to append")
        } else {
            None
        }
    }
}
