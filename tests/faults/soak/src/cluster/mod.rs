//! Injects faults into a cluster of real processes, and validates the clients' history with the checker.
//!
//! ```text
//! official clients ---------------> balancer with health checks ----.   gw-1 -- link --.   NATS n0
//! steady clients -----------------> balancer without them ----------+-> gw-2 -- link --+-> NATS n1
//! roaming clients -> cutting proxy ---^                                 gw-3 -- link --'   NATS n2
//! ```
//!
//! The gateway is a black box here: only its flags, exit codes, `/api/health` and stream names are used. A
//! seed determines the faults and the clients' actions, but process scheduling keeps runs from being
//! reproducible.

mod balancer;
mod faults;
mod link;
mod node;
mod official;
mod processes;
mod progress;
mod round;
mod stats;

pub use faults::Fault;
pub use processes::{Cluster, Setup};
pub use round::Round;
pub use stats::Stats;
