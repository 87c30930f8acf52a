//! What a store offers when several gateways share it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use oncewire_protocol::log::BootId;
use oncewire_protocol::wire::HubName;

use super::{Log, StoreError};

/// How the gateways of one store learn about each other.
pub trait Cluster: Send + Sync + 'static {
    /// The log of beats. Read it from [`Log::end_now`] on: it forgets old records by itself.
    fn log(&self) -> Arc<dyn Log>;

    /// Asks whether a boot is connected to the store. Takes a second at most. The store answers for its own boot until it
    /// is closed.
    fn probe(&self, boot: BootId) -> BoxFuture<'static, Probe>;

    /// By at least how many milliseconds this machine's clock is ahead of the store's; negative if it is behind. A slow
    /// answer never makes it larger.
    fn clock_skew_ms(&self) -> Option<i64>;

    /// Returns true if the store has no space left even for heartbeats. That affects all gateways alike.
    fn is_out_of_space(&self) -> bool;

    /// The state of the servers and streams, for people.
    fn report(&self) -> BoxFuture<'static, Result<ClusterReport, StoreError>>;
}

/// The outcome of [`Cluster::probe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// The boot answered.
    Alive,
    /// The server knows no connection of that boot.
    NobodyThere,
    /// No answer came, or this gateway is not connected.
    Unknown,
}

/// The state of a shared store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterReport {
    /// The server that this process is connected to.
    pub server: String,
    /// Its version.
    pub version: String,
    /// The streams that answered.
    pub streams: Vec<StreamReport>,
    /// Describes the storage limit that makes gateways refuse publishes, if one is reached.
    pub full: Option<String>,
    /// What is wrong. Each text says what to do.
    pub problems: Vec<String>,
}

/// The state of one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamReport {
    /// Its name in NATS.
    pub name: String,
    /// The hub whose log it is.
    pub hub: Option<HubName>,
    /// The server that leads it; none during an election.
    pub leader: Option<String>,
    /// The other servers that hold it.
    pub replicas: Vec<ReplicaReport>,
    /// How many messages it holds.
    pub messages: u64,
    /// How many bytes it holds.
    pub bytes: u64,
    /// At how many bytes it is full.
    pub bytes_max: Option<u64>,
}

/// A server that follows a stream's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The server's name.
    pub name: String,
    /// Whether it has all that the leader has.
    pub is_current: bool,
    /// Whether it is known to be down.
    pub is_offline: bool,
    /// How many operations it is behind.
    pub lag: u64,
}
