//! Which gateways of a cluster are alive, as one of them sees it.
//!
//! Every gateway writes a [`Beat`](crate::log::Beat) to the cluster's log about once a second, and reads them all. Silence is
//! counted in *own beats that came back*, not in seconds. An election in the store holds up all beats alike, so it makes nobody
//! suspect. A wrong suspicion costs a restart and loses nothing: `NodeGone` fences the boot in each hub's log.
//!
//! | part | decides |
//! |---|---|
//! | [`Liveness`] | when to beat, whom to probe, who is suspect, whether this gateway is isolated |
//! | [`HubWatch`] | whom this gateway declares gone in one hub, and when |
//! | [`Evacuation`] | when an isolated gateway sends its clients away |
//!
//! This module does not know sessions, sockets, or how a beat or a probe travels. Times are those of a monotonic clock.

mod evacuation;
mod hub_watch;
mod liveness;
#[cfg(test)]
mod tests;

pub use evacuation::{Evacuation, SendAway};
pub use hub_watch::HubWatch;
pub use liveness::{BEAT_MS, Liveness, PROBE_MS, Suspicion};
