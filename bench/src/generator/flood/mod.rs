//! Floods: sustained traffic from hostile or careless clients.
//!
//! [`kind`] defines the floods, and [`swarm`] drives their sockets. Unlike the other loads, a flood counts
//! the server's errors and disconnects instead of failing.

pub mod kind;
pub mod newcomers;
mod session;
pub mod subscribers;
pub mod swarm;
pub mod witness;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow};
use serde::Serialize;

use self::kind::Kind;
use self::swarm::Swarm;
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

/// A flood that goes on until it is stopped, on a thread of its own.
pub struct Flood {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<Result<FloodStats>>,
}

impl Flood {
    /// Starts the flood, on the cores of the calling thread.
    pub fn start(endpoint: &Endpoint, kind: Kind) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let endpoint = endpoint.clone();
        let flag = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || {
            // On Linux this affects only the calling thread.
            rustix::process::setpriority_process(None, NICENESS)?;
            let mut swarm = Swarm::new(endpoint.address, kind.script(&endpoint)?);
            while !flag.load(Ordering::Relaxed) {
                swarm.sweep()?;
            }
            Ok(swarm.stats())
        });
        Self { is_stopped, thread }
    }

    /// Stops the flood, and returns its counters.
    ///
    /// # Errors
    /// Fails if the flood could not be set up, or if its thread panicked.
    pub fn stop(self) -> Result<FloodStats> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .map_err(|_| anyhow!("the flood panicked"))?
    }
}
