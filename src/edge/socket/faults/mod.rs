//! Fault injection on the sockets of some hubs, to demonstrate how clients recover.
//!
//! Unless the gateway is given a [`FaultInjector`], no socket is registered and no fault can be injected.

mod lost_ack;
mod stream;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::session::AttachId;
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;

pub(super) use stream::FaultSocket;
use stream::FaultTarget;

/// A fault to inject into a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Drops the socket without a close frame.
    Cut,
    /// Suspends all reads and writes, including pings, for this duration. A second stall replaces the first.
    Stall(Duration),
    /// Executes the next publish that has an ack id, then drops the socket instead of sending the ack.
    /// Refused publishes don't trigger the fault, and their acks are sent as usual.
    LoseNextAck,
}

/// The fault injector for the sockets of some hubs.
pub struct FaultInjector {
    /// The names of the hubs whose sockets accept faults.
    hubs: &'static [&'static str],
    /// The newest socket of each session.
    sockets: Mutex<HashMap<ConnectionId, RegisteredSocket>>,
}

struct RegisteredSocket {
    /// The id of the socket's attachment, which is higher for a session's later sockets.
    attach_id: AttachId,
    /// The socket's fault state, which its reads and writes check.
    target: Arc<FaultTarget>,
}

impl FaultInjector {
    /// Creates a fault injector for `hubs`, whose names must be in lower case.
    pub fn new(hubs: &'static [&'static str]) -> Arc<Self> {
        Arc::new(Self { hubs, sockets: Mutex::default() })
    }

    /// Injects a fault into a session's socket. Returns false if the session has no socket on this gateway.
    pub fn inject(&self, connection_id: &str, fault: Fault) -> bool {
        let target = self.sockets.lock().get(connection_id).map(|registered| Arc::clone(&registered.target));
        target.is_some_and(|target| target.inject(fault))
    }

    /// Returns true if the session has a socket on this gateway.
    pub fn has_socket(&self, connection_id: &str) -> bool {
        self.sockets.lock().contains_key(connection_id)
    }

    /// Returns true if this injector is for `hub`.
    pub(in crate::edge) fn applies_to(&self, hub: &HubName) -> bool {
        self.hubs.contains(&hub.as_str())
    }

    /// Registers a socket until the returned guard is dropped, or a newer socket of the session (one with a
    /// higher `attach_id`) replaces it.
    fn register(
        self: &Arc<Self>,
        connection_id: &ConnectionId,
        attach_id: AttachId,
        target: Arc<FaultTarget>,
    ) -> Registration {
        let mut sockets = self.sockets.lock();
        // Sockets may register in a different order than they were attached in.
        if sockets.get(connection_id).is_none_or(|registered| registered.attach_id < attach_id) {
            sockets.insert(connection_id.clone(), RegisteredSocket { attach_id, target });
        }
        drop(sockets);
        Registration { injector: Arc::clone(self), connection_id: connection_id.clone(), attach_id }
    }
}

/// A guard that unregisters its socket when dropped.
struct Registration {
    injector: Arc<FaultInjector>,
    connection_id: ConnectionId,
    /// The id of the socket's attachment.
    attach_id: AttachId,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut sockets = self.injector.sockets.lock();
        // A newer socket of the session may have replaced this entry.
        if sockets.get(&self.connection_id).is_some_and(|registered| registered.attach_id == self.attach_id) {
            sockets.remove(&self.connection_id);
        }
    }
}
