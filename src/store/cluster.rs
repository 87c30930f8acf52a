//! The additional interface of a store that several gateways share.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use oncewire_core::log::{BootId, Heartbeat};
use oncewire_protocol::wire::HubName;

use super::{Log, StoreError};

/// Heartbeats, liveness probes and status reports for the gateways that share a store.
pub trait Cluster: Send + Sync + 'static {
    /// Returns the log of the gateways' heartbeats, which belongs to no hub. Start reading at the offset that
    /// [`Log::fetch_end`] returns, because old records expire automatically.
    fn log(&self) -> Arc<dyn Log>;

    /// Checks whether the gateway process `boot` is connected to the store, by sending it a probe. Takes at
    /// most one second. In each gateway, the store object answers the probes for that gateway by itself,
    /// until it is closed.
    fn probe(&self, boot: BootId) -> BoxFuture<'static, ProbeResult>;

    /// Returns the last few hundred heartbeats that [`Cluster::log`] had at the last call of [`Log::fetch_end`], oldest
    /// first, each with its sender. They may be an hour old.
    ///
    /// # Errors
    /// Fails if the store does not respond, or a heartbeat expires during the call. The log stays usable.
    fn recent_heartbeats(&self)
    -> BoxFuture<'static, Result<Vec<(BootId, Heartbeat)>, StoreError>>;

    /// Returns how far the local clock is ahead of the store's, in milliseconds, or `None` if unknown.
    /// Negative if the local clock is behind. Any difference that network delay could explain is left out, so
    /// the true difference may be larger in magnitude, but not smaller.
    fn clock_skew_ms(&self) -> Option<i64>;

    /// Returns true if the store has no space left even for heartbeats. All gateways' heartbeats then stop,
    /// so their absence does not show that a gateway has failed.
    fn is_out_of_space(&self) -> bool;

    /// Returns the state of the servers and streams, for display to operators.
    fn report(&self) -> BoxFuture<'static, Result<ClusterReport, StoreError>>;

    /// Returns the way to call the other gateways.
    fn relay(&self) -> Arc<dyn Relay>;
}

/// Answers a call of [`Relay::call`].
pub type RelayHandler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// Calls from one gateway to another. Nothing is stored, and a call arrives at most once.
pub trait Relay: Send + Sync + 'static {
    /// Returns the address of this gateway process, which no other process ever has.
    fn address(&self) -> &str;

    /// Sends `body`, which must not be empty, to the gateway at `address`, and returns its answer. Each may have 65 KiB.
    /// Returns `None` within seconds if that gateway can't be reached, or dies. The caller needs a timeout all the same,
    /// because a single message can be lost.
    fn call(self: Arc<Self>, address: &str, body: Bytes) -> BoxFuture<'static, Option<Bytes>>;

    /// Answers the calls to this gateway concurrently, until the future is dropped.
    fn serve(self: Arc<Self>, handler: RelayHandler) -> BoxFuture<'static, ()>;
}

/// The outcome of [`Cluster::probe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The gateway responded.
    Alive,
    /// The store's server reports that the gateway is not connected.
    NoResponders,
    /// No response arrived in time, or this gateway is not connected.
    Unknown,
}

/// The state of a shared store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterReport {
    /// The name of the NATS server that this process is connected to.
    pub server: String,
    /// The server's version.
    pub version: String,
    /// The NATS streams whose state could be fetched.
    pub streams: Vec<StreamReport>,
    /// Describes the storage limit that makes gateways refuse publishes, if one is reached.
    pub full_reason: Option<String>,
    /// Descriptions of the problems found, each with a remedy.
    pub problems: Vec<String>,
}

/// The state of one NATS stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamReport {
    /// The stream's name in NATS.
    pub name: String,
    /// The hub whose log the stream stores, if any.
    pub hub: Option<HubName>,
    /// The NATS server that leads the stream, or `None` during an election.
    pub leader: Option<String>,
    /// The other servers that replicate the stream.
    pub replicas: Vec<ReplicaReport>,
    /// The number of stored messages.
    pub messages: u64,
    /// The stream's size, in bytes.
    pub bytes: u64,
    /// The stream's size limit, in bytes, if it has one.
    pub bytes_max: Option<u64>,
}

/// A server that follows a stream's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The server's name.
    pub name: String,
    /// True if the replica has caught up with the leader.
    pub is_current: bool,
    /// True if the server is known to be down.
    pub is_offline: bool,
    /// The number of operations by which the replica lags the leader.
    pub lag: u64,
}
