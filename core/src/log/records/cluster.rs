//! Records about gateways (nodes): they start, join and leave a shared log, send heartbeats, and hand
//! sessions over to each other.

use std::fmt;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, decode};

use super::ReserveClass::{Essential, Ordinary, Unconditional};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{BodyInfo, Opened, Renewal};
use crate::cbor;
use crate::log::{BootId, Offset};
use crate::wire::{ConnectionId, Subprotocol, allocation_bytes};

/// A record about the boots that write the log, and the sessions that they hold.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum ClusterRecord {
    /// A gateway started on a log that is not shared. Reliable sessions pass to the new boot without a
    /// socket, and all other sessions end.
    #[n(0)]
    Booted {
        /// If true, the application is notified of each session that ends.
        #[n(0)]
        notify_disconnected: bool,
        /// If true, reliable sessions end too. Set when the log was restored from a backup, because their
        /// clients may have received messages that the restored log lacks (R12).
        #[n(1)]
        ends_all_sessions: bool,
        /// The downtime: the time from the log's previous record to the start of the process, by the wall
        /// clock, in milliseconds.
        ///
        /// A long downtime may only mean that the wall clock has jumped. So the fold leaves it out of the
        /// ages of remembered requests, message ids, leases and subscriptions' messages, which then expire
        /// that much later.
        #[n(2)]
        downtime_ms: u64,
        /// Set if the log was restored from a backup, which gives it a new epoch: the upper 64 bits of the
        /// old epoch. The delivery ids of messages that were published before this record keep starting with
        /// this value, so that workers still recognise the messages that they have processed.
        #[n(3)]
        ended_epoch_prefix: Option<u64>,
    },
    /// A gateway's boot joins the shared log.
    #[n(1)]
    NodeStarted(#[n(0)] NodeStarted),
    /// A gateway's boot is gone.
    #[n(2)]
    NodeGone(#[n(0)] NodeGone),
    /// A gateway's heartbeat. It appears only in the separate log that a cluster keeps for heartbeats, never
    /// in a hub's log.
    #[n(3)]
    Heartbeat(#[n(0)] Box<Heartbeat>),
    /// The proposer becomes a session's holder. Ignored if the session does not exist or cannot be resumed
    /// with this subprotocol. In a log that is not shared, only a resume that renews needs this record.
    #[n(4)]
    Attached {
        /// The session.
        #[n(0)]
        connection_id: ConnectionId,
        /// The new socket's subprotocol, which must match the session's.
        #[n(1)]
        subprotocol: Subprotocol,
        /// Set if the socket brings a new access token.
        #[cbor(n(2), decode_with = "cbor::strict")]
        renewal: Option<Box<Renewal>>,
    },
    /// The proposer hands off sessions. A handoff has one of three meanings:
    ///
    /// * The session has moved to another gateway, and the proposer has no records in flight for it any more.
    ///   The new holder becomes the session's owner (R7).
    /// * The session has not moved. The proposer remains its holder and owner, and only tells the other
    ///   gateways that the session has lost its socket.
    /// * The session has ended, and no later record of it can take effect. Its tombstone becomes final. A log that
    ///   is not shared has only this kind.
    #[n(5)]
    HandedOff {
        /// The sessions that are handed off, at least one.
        #[cbor(n(0), decode_with = "decode_handoffs")]
        handoffs: Vec<Handoff>,
    },
    /// The leader resigns, and stays in the log as an ordinary gateway.
    #[n(6)]
    Resigned {
        /// The next leader. The record is ignored unless that boot is live.
        #[n(0)]
        successor: BootId,
    },
    /// A gateway takes over the log from a build with data directory 12 or NATS layout 8, and ends the sessions whose
    /// rewinds it may have replayed differently. Only the first such record takes effect. It has version 2, so the old
    /// build can't fold the log any further.
    #[n(7)]
    Upgraded {
        /// If true, the application is notified of each session that ends.
        #[n(0)]
        notify_disconnected: bool,
    },
}

impl ClusterRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::Booted { .. } => BodyInfo::new("boots", Essential),
            Self::NodeStarted(_) => BodyInfo::new("gateways started", Unconditional),
            Self::NodeGone(_) => BodyInfo::new("gateways gone", Unconditional),
            Self::Heartbeat(_) => BodyInfo::new("heartbeats", Ordinary),
            Self::Attached {
                connection_id,
                renewal: Some(renewal),
                ..
            } if !renewal.is_required => {
                BodyInfo::new("renewals", Opened::class_for(&renewal.roles)).of(connection_id)
            }
            Self::Attached { connection_id, .. } => {
                BodyInfo::new("sessions attached", Essential).of(connection_id)
            }
            Self::HandedOff { .. } => BodyInfo::new("sessions handed off", Essential),
            Self::Resigned { .. } => BodyInfo::new("leaders resigned", Unconditional),
            Self::Upgraded { .. } => BodyInfo::new("upgrades", Unconditional),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::Booted { .. }
            | Self::NodeGone(_)
            | Self::Resigned { .. }
            | Self::Upgraded { .. } => Size::default(),
            Self::NodeStarted(started) => Size::of(started.node.as_str()),
            Self::Heartbeat(heartbeat) => heartbeat.size(),
            Self::Attached {
                connection_id,
                renewal: Some(renewal),
                ..
            } => renewal.add_to(Size::of(connection_id.as_str())),
            Self::Attached { connection_id, .. } => Size::of(connection_id.as_str()),
            Self::HandedOff { handoffs } => handoffs_size(handoffs),
        }
    }
}

/// The name of a gateway in a cluster. It stays the same across boots.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(Arc<str>);

/// The maximum length of a node name, in bytes.
const NODE_NAME_BYTES_MAX: usize = 128;

/// The error for an invalid node name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a node name must be 1 to {NODE_NAME_BYTES_MAX} ASCII letters, digits, '-', '_' or '.'")]
pub struct NodeNameError;

impl NodeName {
    /// Validates a node name.
    ///
    /// # Errors
    /// Fails unless the name has 1 to 128 characters, each an ASCII letter, a digit, `-`, `_` or `.`.
    pub fn new(name: &str) -> Result<Self, NodeNameError> {
        let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_valid =
            (1..=NODE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed_byte);
        is_valid.then(|| Self(name.into())).ok_or(NodeNameError)
    }

    /// Returns the name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

cbor::stored_as_text!(NodeName, NodeName::new, "node");

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeName({})", self.0)
    }
}

/// The record with which a gateway's boot joins a shared log.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeStarted {
    /// The gateway's name. If the record takes effect, any earlier boot with this name is gone.
    #[n(0)]
    pub node: NodeName,
    /// The end of the log when the record was proposed. The record is ignored if a boot with this name has
    /// joined the log or been declared gone since that offset. Without this check, a late duplicate of the
    /// record could revive a boot that is gone.
    #[n(1)]
    pub observed_end: Offset,
    /// The highest record version that the gateway can read.
    #[cbor(n(2), decode_with = "decode_record_version")]
    pub record_version: u8,
    /// The gateway's earlier boot may have held sessions that are not reliable. This record ends them. If
    /// true, the application is notified of each.
    #[n(3)]
    pub notify_disconnected: bool,
}

/// The record that declares a boot gone. All later records of that boot are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct NodeGone {
    /// The boot that is gone.
    #[n(0)]
    pub boot: BootId,
    /// True if the boot announced its own stop.
    #[n(1)]
    pub is_graceful: bool,
    /// The boot may have held sessions that are not reliable. This record ends them. If true, the application
    /// is notified of each.
    #[n(2)]
    pub notify_disconnected: bool,
}

/// A gateway's heartbeat. The sending boot is not a field here, because it is part of every record's key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Heartbeat {
    /// The gateway's name.
    #[n(0)]
    pub node: NodeName,
    /// The heartbeat's number, starting at 1 in each boot.
    #[n(1)]
    pub number: u64,
    /// The gateway's current status.
    #[n(2)]
    pub status: NodeStatus,
}

/// The result of a gateway's health check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum HealthStatus {
    /// The gateway is joining its cluster, or restoring its hubs.
    #[default]
    #[n(0)]
    Starting,
    /// The gateway serves clients.
    #[n(1)]
    Ready,
    /// The gateway is shutting down.
    #[n(2)]
    Stopping,
    /// The gateway is cut off from its cluster.
    #[n(3)]
    Isolated,
    /// The gateway's clock differs too much from the store's.
    #[n(4)]
    ClockSkew,
    /// A hub can't start, because its stored data is damaged.
    #[n(5)]
    Damaged,
    /// Storage is full, so publishes are refused.
    #[n(6)]
    Full,
    /// The gateway serves clients, but a subscription has lost messages or is stalled.
    #[n(7)]
    Degraded,
    /// The gateway has been behind in writing or in reading for a while.
    #[n(8)]
    Lagging,
}

impl HealthStatus {
    /// Returns the name that the health check and the admin API show.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Stopping => "stopping",
            Self::Isolated => "isolated",
            Self::ClockSkew => "clock-skew",
            Self::Damaged => "damaged",
            Self::Full => "full",
            Self::Degraded => "degraded",
            Self::Lagging => "lagging",
        }
    }
}

/// A gateway's self-reported status, summed over its hubs. No fold depends on it, so adding a field needs no
/// new record version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct NodeStatus {
    /// The gateway's software version.
    #[n(0)]
    pub version: String,
    /// The status reported by the gateway's health check.
    #[n(1)]
    pub health: HealthStatus,
    /// The number of hubs that the gateway serves.
    #[n(2)]
    pub hubs: u64,
    /// The number of hubs that the gateway leads.
    #[n(3)]
    pub hubs_led: u64,
    /// The number of client sockets.
    #[n(4)]
    pub sockets: u64,
    /// The number of sessions that the gateway holds.
    #[n(5)]
    pub held_sessions: u64,
    /// The number of held sessions that their previous owner has not handed off yet.
    #[n(6)]
    pub awaiting_handoff: u64,
    /// The number of sessions without a holder, in the hubs that the gateway leads.
    #[n(7)]
    pub orphans: u64,
    /// The gateway's clock minus the store's clock, in milliseconds.
    #[n(8)]
    pub clock_skew_ms: i64,
    /// The gateways whose heartbeats this gateway is missing, and that are not declared gone.
    #[n(9)]
    pub silent_peers: Vec<String>,
    /// The number of messages published through the gateway since it started.
    #[n(10)]
    pub messages_in: u64,
    /// The number of messages sent to clients since the gateway started.
    #[n(11)]
    pub messages_out: u64,
    /// A fingerprint that is equal on gateways that accept each other's reconnection tokens.
    #[n(12)]
    pub secret_fingerprint: u64,
    /// A hash of the hub rules in the gateway's configuration.
    #[n(13)]
    pub rules_hash: u64,
    /// Descriptions of some of the hubs whose rules differ from the gateway's configuration.
    #[n(14)]
    pub rules_differences: Vec<String>,
    /// The time by which the gateway is behind in writing or in reading, in milliseconds.
    #[n(15)]
    pub lag_ms: u64,
    /// The highest record version that the gateway can read.
    #[n(16)]
    pub record_version: u8,
}

/// One session's entry in a [`ClusterRecord::HandedOff`] record.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Handoff {
    /// The session.
    #[n(0)]
    pub connection_id: ConnectionId,
    /// If the session has moved, the offset of the `Attached` record with which another gateway became its
    /// holder. If it has not moved, the offset at which the lost socket was attached. See
    /// [`Ownership::hand_off`](crate::log::Ownership::hand_off). If it has ended, the offset of the record that ended
    /// it.
    #[n(1)]
    pub attach_offset: Offset,
}

impl Heartbeat {
    pub(super) fn size(&self) -> Size {
        Size::of(self.node.as_str()).add_field(cbor::to_vec(&self.status).len())
    }
}

fn handoffs_size(handoffs: &[Handoff]) -> Size {
    let list = Size::default().add_memory(allocation_bytes(size_of_val(handoffs)));
    let id_lengths = handoffs
        .iter()
        .map(|handoff| handoff.connection_id.as_str().len());
    id_lengths.fold(list, |size, bytes| {
        size.add_field(bytes + ENCODED_NUMBERS_BYTES)
    })
}

fn decode_handoffs<C>(d: &mut Decoder<'_>, _: &mut C) -> Result<Vec<Handoff>, decode::Error> {
    let handoffs: Vec<Handoff> = d.decode()?;
    if handoffs.is_empty() {
        return Err(cbor::invalid("list of handoffs"));
    }
    Ok(handoffs)
}

pub(in crate::log) fn decode_record_version<C>(
    d: &mut Decoder<'_>,
    _: &mut C,
) -> Result<u8, decode::Error> {
    match d.u8()? {
        0 => Err(cbor::invalid("record version")),
        version => Ok(version),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_are_limited_in_length_and_alphabet() {
        for good in ["a", "gw-1", "Pod_7.svc", &"n".repeat(NODE_NAME_BYTES_MAX)] {
            assert_eq!(
                NodeName::new(good).map(|name| name.to_string()),
                Ok(good.to_owned())
            );
        }
        for bad in [
            "",
            "a b",
            "a/b",
            "ü",
            "a\n",
            &"n".repeat(NODE_NAME_BYTES_MAX + 1),
        ] {
            assert_eq!(NodeName::new(bad), Err(NodeNameError), "{bad:?}");
        }
    }
}
