//! The names and records of gateways (nodes) that share a log.

use std::fmt;
use std::sync::Arc;

use super::{BootId, Offset};
use crate::wire::ConnectionId;

/// The name of a gateway in a cluster. It stays the same across boots.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(Arc<str>);

/// The maximum length of a node name, in bytes.
const NODE_NAME_BYTES_MAX: usize = 128;

/// The error for an invalid node name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a node's name has 1 to {NODE_NAME_BYTES_MAX} of the letters a to z, A to Z, 0 to 9, '-', '_' and '.'"
)]
pub struct NodeNameError;

impl NodeName {
    /// Validates a node name.
    ///
    /// # Errors
    /// Fails unless the name has 1 to 128 characters, each an ASCII letter, a digit, `-`, `_` or `.`.
    pub fn new(name: &str) -> Result<Self, NodeNameError> {
        let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_valid = (1..=NODE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed_byte);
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
    /// The gateway's name. Any earlier boot with this name is gone from this record on.
    pub node: NodeName,
    /// The end of the log when the record was proposed. The record is ignored if this name's entry has
    /// changed since. Otherwise a late duplicate could revive a boot that is gone.
    pub observed_end: Offset,
    /// The highest record version that the gateway can read.
    pub record_version: u8,
    /// If true, the application is notified of the sessions that end with the earlier boot.
    pub notify_disconnected: bool,
}

/// The record that declares a boot gone. All later records of that boot are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeGone {
    /// The boot that is gone.
    pub boot: BootId,
    /// True if the boot announced its own stop.
    pub is_graceful: bool,
    /// If true, the application is notified of the sessions that end with the boot.
    pub notify_disconnected: bool,
}

/// An owner's release of one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// The session.
    pub connection_id: ConnectionId,
    /// The offset of the attachment that this release responds to. See
    /// [`Ownership::release`](super::Ownership::release).
    pub attach_offset: Offset,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_names_are_limited_in_length_and_alphabet() {
        for good in ["a", "gw-1", "Pod_7.svc", &"n".repeat(NODE_NAME_BYTES_MAX)] {
            assert_eq!(NodeName::new(good).map(|name| name.to_string()), Ok(good.to_owned()));
        }
        for bad in ["", "a b", "a/b", "ü", "a\n", &"n".repeat(NODE_NAME_BYTES_MAX + 1)] {
            assert_eq!(NodeName::new(bad), Err(NodeNameError), "{bad:?}");
        }
    }
}
