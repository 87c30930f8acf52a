//! The types that describe a fault. The `connection` module applies them.

use serde::{Deserialize, Serialize};

/// One of the two ways that bytes flow through a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// Requests: from the client that dialled the proxy to the server behind it.
    ClientToServer,
    /// Answers: from the server to the client.
    ServerToClient,
}

impl Direction {
    /// Both directions, client to server first.
    pub const BOTH: [Self; 2] = [Self::ClientToServer, Self::ServerToClient];

    pub(crate) fn index(self) -> usize {
        match self {
            Self::ClientToServer => 0,
            Self::ServerToClient => 1,
        }
    }
}

/// The effect of a fault on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Both peers get a reset (RST). Bytes that the proxy had forwarded before stay readable.
    CutRst,
    /// Both peers get an orderly end of stream (FIN). Anything they still send is discarded.
    CutFin,
    /// The client gets a reset, and the server's socket stays open and silent. Data from the server is
    /// discarded, or left unread if that direction is stalled.
    ClientDies,
    /// The reverse: the server's side breaks with a reset, and the client is left with a silent open socket.
    ServerDies,
    /// The fault's direction stops; both sockets stay open. [`crate::Proxy::resume`] lets it flow again.
    Stall,
}

impl Action {
    pub(crate) fn is_cut(self) -> bool {
        matches!(self, Self::CutRst | Self::CutFin)
    }
}

/// An action, and the byte offset that triggers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// The direction whose bytes are counted.
    pub direction: Direction,
    /// The fault triggers after exactly this many bytes were forwarded in `direction`. A plan counts from the
    /// start of the connection, and [`crate::Proxy::fault_after`] from now. 0 triggers immediately.
    pub after_bytes: u64,
    /// The action to trigger.
    pub action: Action,
}

/// The connection that a command applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The newest connection that is still forwarding.
    Current,
    /// The connection with this number.
    Number(u64),
}
