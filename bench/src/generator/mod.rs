//! The load generator: the client side of all benchmarks.
//!
//! A load counts its operations over a window, and reads the server's CPU time from `/proc` at both ends of
//! it. The caller chooses the server and compares the results. The loads are built from [`clients`], which
//! drives the sockets, [`publisher`] and [`background`].

pub mod accept;
pub mod background;
pub mod clients;
pub mod fanout;
pub mod flood;
pub mod groups;
pub mod inbound;
pub mod publisher;
pub mod queue;
pub mod steady;

use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

use crate::endpoint::Endpoint;
use crate::procfs::{CpuTime, resident_bytes};

/// The server under test.
pub struct Subject {
    pub endpoint: Endpoint,
    /// All of its processes, such as a server and its database.
    pub pids: Vec<u32>,
}

impl Subject {
    /// Returns the resident memory of all processes together, in bytes.
    ///
    /// # Errors
    /// A process is gone.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.pids.iter().map(|&pid| resident_bytes(pid)).sum()
    }
}

/// The durations of the warm-up and of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub warmup: Duration,
    pub measured: Duration,
}

/// The work and CPU time of a server in a measured window.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Measurement {
    /// Deliveries, publishes, handshakes or requests.
    pub operations: u64,
    /// CPU time of all threads of the server.
    pub cpu_ns: u64,
    /// Wall-clock time. On a busy machine it says little about the server.
    pub wall_ns: u64,
}

impl Measurement {
    /// CPU time per operation, in nanoseconds.
    pub fn cpu_ns_per_operation(&self) -> f64 {
        self.cpu_ns as f64 / self.operations as f64
    }

    /// Operations that the server does in one second of CPU time.
    pub fn operations_per_cpu_second(&self) -> f64 {
        self.operations as f64 * 1e9 / self.cpu_ns as f64
    }

    /// Operations per wall-clock second.
    pub fn operations_per_second(&self) -> f64 {
        self.operations as f64 * 1e9 / self.wall_ns as f64
    }
}

/// Takes a reading at the start and at the end of a [`Window`].
pub struct Meter<'a> {
    subject: &'a Subject,
    window: Window,
    started_at: Instant,
    start: Option<Reading>,
}

struct Reading {
    operations: u64,
    cpu: CpuTime,
    at: Instant,
}

impl<'a> Meter<'a> {
    /// Starts the warm-up.
    pub fn new(subject: &'a Subject, window: Window) -> Self {
        Self {
            subject,
            window,
            started_at: Instant::now(),
            start: None,
        }
    }

    /// Reports the operations completed so far, and returns the measurement once the window is over. Call it
    /// whenever that count is well defined.
    ///
    /// # Errors
    /// Fails if the server has exited.
    pub fn update(&mut self, operations: u64) -> Result<Option<Measurement>> {
        let now = Instant::now();
        let Some(start) = &self.start else {
            if now - self.started_at >= self.window.warmup {
                self.start = Some(self.read(operations)?);
            }
            return Ok(None);
        };
        if now - start.at < self.window.measured || operations == start.operations {
            return Ok(None);
        }
        let end = self.read(operations)?;
        Ok(Some(Measurement {
            operations: end.operations - start.operations,
            cpu_ns: u64::try_from(end.cpu.since(&start.cpu).as_nanos())?,
            wall_ns: u64::try_from((end.at - start.at).as_nanos())?,
        }))
    }

    fn read(&self, operations: u64) -> Result<Reading> {
        Ok(Reading {
            operations,
            cpu: CpuTime::of_processes(&self.subject.pids)?,
            at: Instant::now(),
        })
    }
}

// The loads read CPU time from `/proc`.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
