//! Breaks a cluster of real processes, and has the checker judge what its clients saw.
//!
//! ```text
//! official clients ---------------> balancer that asks for health --.   gw-1 -- link --.   NATS n0
//! steady clients -----------------> balancer that does not ---------+-> gw-2 -- link --+-> NATS n1
//! roaming clients -> cutting proxy ---^                                 gw-3 -- link --'   NATS n2
//! ```
//! It knows the gateway only from outside: flags, exit codes, `/api/health` and the names of streams. A seed decides the
//! faults and what clients do. It does not repeat a run, because processes run as they like.
//!
//! | file | holds |
//! |---|---|
//! | `round.rs` | clients, faults one after the other, and the judgement |
//! | `faults.rs` | the kinds of faults |
//! | `official.rs` | the JavaScript and Python clients |
//! | `tally.rs` | what is counted and timed |
//! | `processes.rs` | the cluster as a whole |
//! | `node.rs` | one gateway, started again when it ends |
//! | `link.rs` | a gateway's way to NATS |
//! | `balancer.rs` | the clients' way to a gateway |
//! | `progress.rs` | telling what happens, and waiting for it |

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
