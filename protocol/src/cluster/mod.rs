//! Failure detection between the gateways of a cluster.
//!
//! Every gateway appends a heartbeat ([`Heartbeat`](crate::log::Heartbeat)) to the cluster's log about once a
//! second, and reads all heartbeats. That log is separate from the hubs' logs. A gateway *suspects* a *peer*
//! (another gateway) of having failed if the peer stays silent for too long. It measures the silence not in
//! seconds, but by counting its own heartbeats that it has read back. A stall of the store delays all
//! heartbeats equally, so it causes no suspicion. A false suspicion forces the suspected gateway to restart
//! but loses no data, because a hub's fold ignores every record that a boot appends after its `NodeGone`
//! record.
//!
//! * [`Liveness`] schedules heartbeats and probes, suspects peers, and detects this gateway's isolation.
//! * [`HubFailureDetector`] decides when to declare a peer gone in one hub.
//! * [`Evacuation`] decides when an isolated gateway disconnects its clients.
//!
//! A *probe* asks the store whether a peer is still connected to it. The caller transports heartbeats and
//! probes. All times come from a monotonic clock.

mod evacuation;
mod failure_detector;
mod liveness;
#[cfg(test)]
mod tests;

pub use evacuation::{Evacuation, EvacuationScope};
pub use failure_detector::HubFailureDetector;
pub use liveness::{HEARTBEAT_INTERVAL_MS, Liveness, PROBE_INTERVAL_MS, SILENT_HEARTBEATS, Suspicion};
