//! The sign of life that each gateway writes to its cluster's log, and how it is stored.

use super::node_encoding::{node_name, record_version};
use super::{Body, NodeName, RecordError};

/// A sign of life. The record's key names the boot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Beat {
    /// The gateway.
    pub node: NodeName,
    /// The latest version of records that it reads.
    pub record_version: u8,
    /// 1, 2, 3 ... in each boot.
    pub number: u64,
    /// How it is doing.
    pub status: NodeStatus,
}

/// What a gateway says about itself, summed over its hubs. No fold depends on it, so a new field needs no new version.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeStatus {
    /// The version of the program.
    #[prost(string, tag = "1")]
    pub version: String,
    /// The status that its health operation gives.
    #[prost(string, tag = "2")]
    pub health: String,
    /// Hubs that it serves.
    #[prost(uint64, tag = "3")]
    pub hubs: u64,
    /// Hubs that it leads.
    #[prost(uint64, tag = "4")]
    pub hubs_led: u64,
    /// Its clients' sockets.
    #[prost(uint64, tag = "5")]
    pub sockets: u64,
    /// Sessions that it holds.
    #[prost(uint64, tag = "6")]
    pub held: u64,
    /// Those of them that another gateway has not released yet.
    #[prost(uint64, tag = "7")]
    pub awaiting_release: u64,
    /// Sessions that nobody holds, in the hubs that it leads.
    #[prost(uint64, tag = "8")]
    pub orphans: u64,
    /// Records that it has not read yet.
    #[prost(uint64, tag = "9")]
    pub lag_records: u64,
    /// How far its clock is ahead of the store's, in milliseconds.
    #[prost(sint64, tag = "10")]
    pub clock_skew_ms: i64,
    /// Gateways that are not gone, and whose beats it misses.
    #[prost(string, repeated, tag = "11")]
    pub misses: Vec<String>,
    /// Messages that were published through it since its start.
    #[prost(uint64, tag = "12")]
    pub messages_in: u64,
    /// Messages that it has sent to clients since its start.
    #[prost(uint64, tag = "13")]
    pub messages_out: u64,
    /// The same on gateways that take each other's reconnection tokens.
    #[prost(fixed64, optional, tag = "14")]
    pub secret_fingerprint: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredBeat {
    #[prost(string, tag = "1")]
    node: String,
    #[prost(uint32, tag = "2")]
    record_version: u32,
    #[prost(uint64, tag = "3")]
    number: u64,
    #[prost(message, required, tag = "4")]
    status: NodeStatus,
}

impl From<&Beat> for StoredBeat {
    fn from(Beat { node, record_version, number, status }: &Beat) -> Self {
        Self {
            node: node.to_string(),
            record_version: u32::from(*record_version),
            number: *number,
            status: status.clone(),
        }
    }
}

impl TryFrom<StoredBeat> for Body {
    type Error = RecordError;

    fn try_from(stored: StoredBeat) -> Result<Self, RecordError> {
        Ok(Self::Beat(Box::new(Beat {
            node: node_name(&stored.node)?,
            record_version: record_version(stored.record_version)?,
            number: stored.number,
            status: stored.status,
        })))
    }
}
