//! Injects faults, which are simulated network failures, into the sockets of selected hubs. The demo page
//! and tests use them to show how clients recover.
//!
//! Each socket of those hubs registers with the gateway's [`FaultInjector`], so that the injector can find
//! it. A gateway without an injector can't inject faults.

mod boundary;
mod lost_ack;
mod stream;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

pub(super) use stream::FaultSocket;
use stream::FaultTarget;

/// A fault to inject into a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Drops the socket without a close frame.
    Cut,
    /// Suspends all reads and writes, including pings, for this duration. A second stall replaces the first.
    Stall(Duration),
    /// Executes the next request that has an ack id, then drops the socket instead of sending the ack.
    /// Refused requests don't trigger the fault, and their acks are sent as usual.
    LoseNextAck,
}

/// A filter that selects sockets. A socket must match every field that is `Some`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SocketFilter {
    /// The session's user id.
    pub user: Option<String>,
    /// The session's connection id.
    pub connection_id: Option<String>,
}

/// Keeps track of the sockets of selected hubs, and injects faults into them.
pub struct FaultInjector {
    /// The names of the hubs whose sockets accept faults. `None` stands for all hubs.
    hubs: Option<&'static [&'static str]>,
    /// Counts the accepted WebSocket upgrades whose sockets are not registered yet.
    upgrades: TaskTracker,
    /// The newest socket of each session.
    sockets: Mutex<HashMap<ConnectionId, Arc<FaultTarget>>>,
}

impl FaultInjector {
    /// Creates a fault injector for `hubs`, whose names must be in lower case.
    pub fn new(hubs: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self {
            hubs: Some(hubs),
            upgrades: TaskTracker::new(),
            sockets: Mutex::default(),
        })
    }

    /// Creates a fault injector for every hub.
    pub fn for_all_hubs() -> Arc<Self> {
        Arc::new(Self {
            hubs: None,
            upgrades: TaskTracker::new(),
            sockets: Mutex::default(),
        })
    }

    /// Injects a fault into every socket that matches `filter` and has not been dropped by an earlier fault.
    /// [`Fault::LoseNextAck`] skips raw clients, which get no acks. Returns false if no socket got the fault.
    pub fn inject_matching(&self, filter: &SocketFilter, fault: Fault) -> bool {
        let mut is_injected = false;
        for target in self.targets() {
            if target.matches(filter, fault) && target.inject(fault) {
                is_injected = true;
            }
        }
        is_injected
    }

    /// Returns true if some socket is not ready for faults yet, although its client may already see it as
    /// open. There are two such cases:
    ///
    /// - The socket is not registered yet, so a fault would miss it.
    /// - The socket has not sent its `connected` message, which has the reconnection token. After a fault,
    ///   its client could not resume.
    pub fn has_opening_sockets(&self) -> bool {
        !self.upgrades.is_empty() || self.targets().iter().any(|target| target.is_opening())
    }

    /// Returns the fault state of every registered socket.
    fn targets(&self) -> Vec<Arc<FaultTarget>> {
        self.sockets.lock().values().cloned().collect()
    }

    /// Returns a guard that makes `has_opening_sockets` return true. Take it before the response to a
    /// WebSocket upgrade is sent, and drop it once the socket is registered.
    pub(in crate::edge) fn track_upgrade(&self) -> TaskTrackerToken {
        self.upgrades.token()
    }

    /// Injects a fault into a session's socket. Returns false if the session has no socket on this gateway,
    /// or its hub does not accept faults.
    pub fn inject(&self, connection_id: &str, fault: Fault) -> bool {
        let target = self.sockets.lock().get(connection_id).cloned();
        target.is_some_and(|target| target.inject(fault))
    }

    /// Returns true if the session has a socket on this gateway, and its hub accepts faults.
    pub fn has_socket(&self, connection_id: &str) -> bool {
        self.sockets.lock().contains_key(connection_id)
    }

    /// Returns true if the sockets of `hub` accept faults.
    pub(in crate::edge) fn applies_to(&self, hub: &HubName) -> bool {
        self.hubs.is_none_or(|hubs| hubs.contains(&hub.as_str()))
    }

    /// Registers a socket until `unregister` is called, or a newer socket of the session replaces it.
    fn register(&self, target: &Arc<FaultTarget>) {
        let socket = &target.socket;
        let mut sockets = self.sockets.lock();
        // A session's older socket may register after its newer one, and must not replace it.
        let registered = sockets.get(&socket.connection_id);
        if registered.is_none_or(|other| other.socket.attach_id < socket.attach_id) {
            sockets.insert(socket.connection_id.clone(), Arc::clone(target));
        }
    }

    /// Removes a socket, unless a newer socket of the session has replaced it.
    fn unregister(&self, socket: &FaultSocket) {
        let mut sockets = self.sockets.lock();
        let registered = sockets.get(&socket.connection_id);
        if registered.is_some_and(|other| other.socket.attach_id == socket.attach_id) {
            sockets.remove(&socket.connection_id);
        }
    }
}
