//! The heartbeat that each gateway writes to the cluster's log, and its encoding.

use super::node_encoding::{decode_node_name, decode_record_version};
use super::{Body, NodeName, RecordError};

/// A gateway's heartbeat. The record's key identifies the boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The gateway's name.
    pub node: NodeName,
    /// The highest record version that the gateway can read.
    pub record_version: u8,
    /// The heartbeat's number, starting at 1 in each boot.
    pub number: u64,
    /// The gateway's current status.
    pub status: NodeStatus,
}

/// A gateway's self-reported status, summed over its hubs. No fold depends on it, so adding a field needs no
/// new record version.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeStatus {
    /// The gateway's software version.
    #[prost(string, tag = "1")]
    pub version: String,
    /// The status reported by the gateway's health check.
    #[prost(string, tag = "2")]
    pub health: String,
    /// The number of hubs that the gateway serves.
    #[prost(uint64, tag = "3")]
    pub hubs: u64,
    /// The number of hubs that the gateway leads.
    #[prost(uint64, tag = "4")]
    pub hubs_led: u64,
    /// The number of client sockets.
    #[prost(uint64, tag = "5")]
    pub sockets: u64,
    /// The number of sessions that the gateway holds.
    #[prost(uint64, tag = "6")]
    pub held_sessions: u64,
    /// The number of held sessions that their previous owner has not released yet.
    #[prost(uint64, tag = "7")]
    pub awaiting_release: u64,
    /// The number of sessions without a holder, in the hubs that the gateway leads.
    #[prost(uint64, tag = "8")]
    pub orphans: u64,
    /// The number of records that the gateway has not read yet.
    #[prost(uint64, tag = "9")]
    pub lag_records: u64,
    /// The gateway's clock minus the store's clock, in milliseconds.
    #[prost(sint64, tag = "10")]
    pub clock_skew_ms: i64,
    /// The gateways whose heartbeats this gateway is missing, and that are not declared gone.
    #[prost(string, repeated, tag = "11")]
    pub silent_peers: Vec<String>,
    /// The number of messages published through the gateway since it started.
    #[prost(uint64, tag = "12")]
    pub messages_in: u64,
    /// The number of messages sent to clients since the gateway started.
    #[prost(uint64, tag = "13")]
    pub messages_out: u64,
    /// A fingerprint that is equal on gateways that accept each other's reconnection tokens.
    #[prost(fixed64, optional, tag = "14")]
    pub secret_fingerprint: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredHeartbeat {
    #[prost(string, tag = "1")]
    node: String,
    #[prost(uint32, tag = "2")]
    record_version: u32,
    #[prost(uint64, tag = "3")]
    number: u64,
    #[prost(message, required, tag = "4")]
    status: NodeStatus,
}

impl From<&Heartbeat> for StoredHeartbeat {
    fn from(Heartbeat { node, record_version, number, status }: &Heartbeat) -> Self {
        Self {
            node: node.to_string(),
            record_version: u32::from(*record_version),
            number: *number,
            status: status.clone(),
        }
    }
}

impl TryFrom<StoredHeartbeat> for Body {
    type Error = RecordError;

    fn try_from(stored: StoredHeartbeat) -> Result<Self, RecordError> {
        Ok(Self::Heartbeat(Box::new(Heartbeat {
            node: decode_node_name(&stored.node)?,
            record_version: decode_record_version(stored.record_version)?,
            number: stored.number,
            status: stored.status,
        })))
    }
}
