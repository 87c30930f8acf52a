//! A TCP proxy that injects faults between real clients and the gateway. It can cut, stall, half-open and
//! refuse connections.
//!
//! Faults are triggered by *byte offset*, never by time, so a sweep over every offset of an exchange is
//! repeatable: "connection 2, server to client, after 231 bytes: cut". Connections are numbered from 1 in the
//! order of acceptance; refused ones have no number.
//!
//! The proxy does not parse the traffic.
//!
//! * [`Proxy`] is one listening socket with its own numbering and faults; tests in Rust use it directly.
//! * [`SlowLink`] is a separate proxy that adds delay, or limits the bandwidth.
//! * [`control`] is the line protocol of the `oncewire-proxy` binary, through which tests in other languages open any
//!   number of proxies in one process.

pub mod control;

mod connection;
mod fault;
mod proxy;
mod random;
mod report;
mod slow_link;

pub use fault::{Action, Direction, Fault, Target};
pub use proxy::{CONNECTIONS_MAX, PLANS_MAX, Proxy, ProxyError, Totals};
pub use random::RandomFaults;
pub use report::{CONNECTIONS_REPORTED_MAX, ConnectionReport, EndReason, Report, State};
pub use slow_link::{LinkSpeed, SlowLink};
