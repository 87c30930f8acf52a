//! Floods: sustained traffic from hostile or careless clients.
//!
//! [`kind`] defines the floods, and [`swarm`] drives their sockets. Unlike the other loads, a flood counts
//! the server's errors and disconnects instead of failing.

mod handler;
pub mod kind;
pub mod newcomers;
mod session;
pub mod subscribers;
pub mod swarm;
pub mod witness;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use serde::Serialize;

use self::kind::Kind;
use self::swarm::Swarm;
use super::background::Background;
use crate::endpoint::Endpoint;

/// The niceness of the flood's thread, so that it does not delay a bystander on the same core.
const NICENESS: i32 = 15;

/// The counters of a flood.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FloodStats {
    /// Connections that were opened.
    pub opened: u64,
    /// Connections that the server closed.
    pub closed_by_server: u64,
    /// Attempts to connect that failed.
    pub connect_failures: u64,
    /// Messages, requests or pieces of them that the kernel accepted in full.
    pub parts: u64,
    /// Bytes that were sent.
    pub bytes: u64,
    /// HTTP responses by status; 101 is an upgrade.
    pub responses: BTreeMap<u16, u64>,
    /// WebSocket requests that were refused.
    pub refusals: u64,
}

/// Starts a flood, on the cores of the calling thread.
pub fn start(endpoint: &Endpoint, kind: Kind) -> Background<FloodStats> {
    let endpoint = endpoint.clone();
    Background::start(move |is_stopped| {
        // On Linux this affects only the calling thread.
        rustix::process::setpriority_process(None, NICENESS)?;
        let mut swarm = Swarm::new(endpoint.address, kind.script(&endpoint)?);
        while !is_stopped.load(Ordering::Relaxed) {
            swarm.sweep()?;
        }
        Ok(swarm.stats())
    })
}
