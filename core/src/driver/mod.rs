//! I/O-free drivers that order the work of a hub and of its sockets.
//!
//! The caller supplies I/O and time. The gateway does that with tasks and channels and the simulation with a
//! single loop, so both run the same driver code.

mod hub;
pub mod socket;

pub use hub::HubDriver;
