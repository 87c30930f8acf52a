//! Reports on a proxy's connections: their byte counts, and how each ended.

use serde::{Deserialize, Serialize};

use crate::fault::Fault;

/// The maximum number of connections in a [`Report`]. The oldest ended ones are dropped, but stay in the
/// totals.
pub const CONNECTIONS_REPORTED_MAX: usize = 4_096;

/// The state of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The connection is forwarding, or stalled.
    Forwarding,
    /// One side was reset. The other side's socket is held open.
    HalfOpen,
    /// The proxy has closed both sockets.
    Ended,
}

/// The reason that a connection stopped forwarding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndReason {
    /// Both peers closed in an orderly way.
    Closed,
    /// The client's socket failed, and the server got a reset.
    ClientFailed,
    /// The server's socket failed, and the client got a reset.
    ServerFailed,
    /// The server could not be reached; the client got a reset.
    Unreachable,
    /// A fault was triggered.
    Fault,
}

/// The report on one connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionReport {
    /// Counted from 1 in the order of acceptance.
    pub number: u64,
    /// The current state.
    pub state: State,
    /// Bytes forwarded to the server.
    pub client_to_server_bytes: u64,
    /// Bytes forwarded to the client.
    pub server_to_client_bytes: u64,
    /// The last fault that was triggered, with `after_bytes` counted from the start of the connection.
    pub fault: Option<Fault>,
    /// The reason that it stopped forwarding, or `None` while it forwards.
    pub ending: Option<EndReason>,
    /// True if the connection was half-open and the surviving peer closed it.
    pub survivor_closed: bool,
}

/// The report on one proxy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Connections accepted and numbered.
    pub accepted: u64,
    /// Connections refused, which have no number.
    pub refused: u64,
    /// Faults that were triggered, including stalls.
    pub faults: u64,
    /// Connections that forward at this moment.
    pub forwarding: u64,
    /// Bytes forwarded to servers by all connections.
    pub client_to_server_bytes: u64,
    /// Bytes forwarded to clients by all connections.
    pub server_to_client_bytes: u64,
    /// Each connection, oldest first; at most [`CONNECTIONS_REPORTED_MAX`].
    pub connections: Vec<ConnectionReport>,
}
