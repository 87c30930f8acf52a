//! Records that only a cluster writes: gateways (nodes) join and leave a shared log, send heartbeats, and
//! hand sessions over to each other.

use std::fmt;
use std::sync::Arc;

use super::fields::{StoredEnum, delta_decode, delta_encode, join_u128, split_u128};
use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{Body, RecordError};
use crate::log::{BootId, NodeStatus, Offset, generated as stored};
use crate::wire::{ConnectionId, Subprotocol, allocation_bytes};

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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStarted {
    /// The gateway's name. If the record takes effect, any earlier boot with this name is gone.
    pub node: NodeName,
    /// The end of the log when the record was proposed. The record is ignored if a boot with this name has
    /// joined the log or been declared gone since that offset. Without this check, a late duplicate of the
    /// record could revive a boot that is gone.
    pub observed_end: Offset,
    /// The highest record version that the gateway can read.
    pub record_version: u8,
    /// The gateway's earlier boot may have held sessions that are not reliable. This record ends them. If
    /// true, the application is notified of each.
    pub notify_disconnected: bool,
}

/// The record that declares a boot gone. All later records of that boot are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeGone {
    /// The boot that is gone.
    pub boot: BootId,
    /// True if the boot announced its own stop.
    pub is_graceful: bool,
    /// The boot may have held sessions that are not reliable. This record ends them. If true, the application
    /// is notified of each.
    pub notify_disconnected: bool,
}

/// A gateway's heartbeat. The sending boot is not a field here, because it is part of every record's key.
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

/// One session's entry in a `Released` record. It has one of two meanings:
///
/// * The session has moved to another gateway, and its owner passes the ownership to the new holder (R7).
/// * The session has not moved, and its holder reports that the session has lost its socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// The session.
    pub connection_id: ConnectionId,
    /// If the session has moved, the offset of the `Attached` record with which another gateway became its
    /// holder. If it has not moved, the offset at which the lost socket was attached. See
    /// [`Ownership::release`](crate::log::Ownership::release).
    pub attach_offset: Offset,
}

impl From<&NodeStarted> for stored::NodeStarted {
    fn from(started: &NodeStarted) -> Self {
        Self {
            node: started.node.to_string(),
            observed_end: started.observed_end.0,
            record_version: started.record_version.into(),
            notify_disconnected: started.notify_disconnected,
        }
    }
}

impl TryFrom<stored::NodeStarted> for NodeStarted {
    type Error = RecordError;

    fn try_from(started: stored::NodeStarted) -> Result<Self, RecordError> {
        Ok(Self {
            node: decode_node_name(&started.node)?,
            observed_end: Offset(started.observed_end),
            record_version: decode_record_version(started.record_version)?,
            notify_disconnected: started.notify_disconnected,
        })
    }
}

impl From<&NodeGone> for stored::NodeGone {
    fn from(
        &NodeGone {
            boot,
            is_graceful,
            notify_disconnected,
        }: &NodeGone,
    ) -> Self {
        let (boot_high, boot_low) = split_u128(boot.0);
        Self {
            boot_high,
            boot_low,
            is_graceful,
            notify_disconnected,
        }
    }
}

impl From<stored::NodeGone> for NodeGone {
    fn from(gone: stored::NodeGone) -> Self {
        let stored::NodeGone {
            boot_high,
            boot_low,
            is_graceful,
            notify_disconnected,
        } = gone;
        Self {
            boot: BootId(join_u128(boot_high, boot_low)),
            is_graceful,
            notify_disconnected,
        }
    }
}

impl Heartbeat {
    pub(super) fn size(&self) -> Size {
        Size::of(self.node.as_str()).add_field(prost::Message::encoded_len(&self.status))
    }
}

impl From<&Heartbeat> for stored::Heartbeat {
    fn from(heartbeat: &Heartbeat) -> Self {
        Self {
            node: heartbeat.node.to_string(),
            record_version: heartbeat.record_version.into(),
            number: heartbeat.number,
            status: Some(heartbeat.status.clone()),
        }
    }
}

impl TryFrom<stored::Heartbeat> for Heartbeat {
    type Error = RecordError;

    fn try_from(heartbeat: stored::Heartbeat) -> Result<Self, RecordError> {
        Ok(Self {
            node: decode_node_name(&heartbeat.node)?,
            record_version: decode_record_version(heartbeat.record_version)?,
            number: heartbeat.number,
            status: heartbeat.status.unwrap_or_default(),
        })
    }
}

impl stored::Attached {
    pub(super) fn new(connection_id: &ConnectionId, subprotocol: Subprotocol) -> Self {
        Self {
            connection_id: connection_id.to_string(),
            subprotocol: subprotocol.to_stored(),
        }
    }

    pub(super) fn into_body(self) -> Result<Body, RecordError> {
        let connection_id = ConnectionId::new(&self.connection_id);
        Ok(Body::Attached {
            connection_id,
            subprotocol: Subprotocol::from_stored(self.subprotocol)?,
        })
    }
}

pub(super) fn releases_size(releases: &[Release]) -> Size {
    let list = Size::default().add_memory(allocation_bytes(size_of_val(releases)));
    let id_lengths = releases
        .iter()
        .map(|release| release.connection_id.as_str().len());
    id_lengths.fold(list, |size, bytes| {
        size.add_field(bytes + ENCODED_NUMBERS_BYTES)
    })
}

impl stored::Released {
    pub(super) fn new(releases: &[Release]) -> Self {
        Self {
            connection_ids: releases
                .iter()
                .map(|release| release.connection_id.to_string())
                .collect(),
            attach_offsets: delta_encode(releases.iter().map(|release| release.attach_offset.0)),
        }
    }

    pub(super) fn into_body(self) -> Result<Body, RecordError> {
        if self.connection_ids.is_empty() || self.connection_ids.len() != self.attach_offsets.len()
        {
            return Err(RecordError::Invalid("list of releases"));
        }
        let connection_ids = self.connection_ids.iter().map(|id| ConnectionId::new(id));
        let pairs = connection_ids.zip(delta_decode(&self.attach_offsets).map(Offset));
        let releases = pairs.map(|(connection_id, attach_offset)| Release {
            connection_id,
            attach_offset,
        });
        Ok(Body::Released {
            releases: releases.collect(),
        })
    }
}

pub(in crate::log) fn decode_node_name(name: &str) -> Result<NodeName, RecordError> {
    NodeName::new(name).map_err(|_| RecordError::Invalid("node"))
}

pub(in crate::log) fn decode_record_version(version: u32) -> Result<u8, RecordError> {
    u8::try_from(version)
        .ok()
        .filter(|version| *version > 0)
        .ok_or(RecordError::Invalid("record version"))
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
