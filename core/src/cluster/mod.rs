//! Failure detection between the gateways of a cluster.
//!
//! Every gateway appends a heartbeat ([`Heartbeat`](crate::log::Heartbeat)) to the cluster's log about once a
//! second, and reads all heartbeats. That log is separate from the hubs' logs. A gateway suspects a peer
//! (another gateway) of having failed if the peer stays silent for too long. It measures the silence not in
//! seconds, but by counting its own heartbeats that it has read back. A stall of the store delays all
//! heartbeats equally, so it causes no suspicion. A suspected peer is declared gone by a `NodeGone` record in
//! a hub's log. If the suspicion was false, the peer must restart, but no data is lost: the fold ignores
//! every record that the peer's boot appends after the `NodeGone`.
//!
//! * [`Liveness`] schedules heartbeats and probes, suspects peers, and detects this gateway's isolation.
//! * [`HubFailureDetector`] decides when to declare a peer gone in one hub.
//! * [`Evacuation`] decides when an isolated gateway disconnects its clients.
//! * [`LagDetector`] decides when a gateway lags, and when it leaves its work to another.
//!
//! A probe asks the store whether a peer is still connected to it. The caller transports heartbeats and
//! probes. All times come from a monotonic clock.

mod evacuation;
mod failure_detector;
mod lag;
mod liveness;
#[cfg(test)]
mod tests;

pub use evacuation::{Evacuation, EvacuationScope};
pub use failure_detector::HubFailureDetector;
pub use lag::{LAG_MS_MAX, LAG_SAMPLE_INTERVAL_MS, LagDetector, LagState};
pub use liveness::{
    HEARTBEAT_INTERVAL_MS, Liveness, PROBE_INTERVAL_MS, SILENT_HEARTBEATS, Suspicion,
};
