//! The contents of a checkpoint: a hub's state as plain data, in parts that are stored separately.
//!
//! ```text
//! key                        contents
//! hub                        the "hub part": hub-wide state, and the offset that each chunk covers
//! chunk/0000 .. chunk/1023   the sessions whose connection ids hash to this chunk
//! requests/<kind>/<page>     a page of remembered application requests
//! message/<offset>.<part>    a copy of a message that a session needs and that may be trimmed from the log;
//!                            both numbers are decimal, the offset with 20 digits
//! ```
//!
//! A part *covers* an offset if it reflects all records up to that offset. A session never changes its chunk,
//! whatever the number of shards. A chunk contains only references to unacknowledged messages. The messages
//! themselves are in the log, or under their own key once the log may be trimmed.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    AckKey, BootId, Disconnected, EndReason, HandlerState, NodeName, Offset, Ownership, RequestKind,
    RequestPage, RequestsCheckpoint, SessionIdentity, Time,
};
use crate::wire::{ConnectionId, GroupName, Message, SequenceId};

/// The number of chunks that sessions are hashed into. Part of the checkpoint format.
pub const CHUNKS: u16 = 1024;

/// Returns the chunk that a session belongs to.
pub fn chunk_of(connection_id: &ConnectionId) -> u16 {
    (xxh3_64(connection_id.as_str().as_bytes()) % u64::from(CHUNKS)) as u16
}

/// Identifies a message by its record and its index within that record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MessageRef {
    /// The record's offset.
    pub offset: Offset,
    /// The index, starting at 0. A publish to several groups has one message per group.
    pub part: u32,
}

/// A change to one stored checkpoint part.
///
/// Each change is atomic, but the changes of one write may be stored in any order. For a store, `K` is an
/// opaque string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckpointChange<K = CheckpointKey> {
    /// Stores a part, replacing any earlier version.
    Save {
        /// The part's key.
        key: K,
        /// The last offset that the part covers.
        covered_offset: Offset,
        /// The encoded part.
        bytes: Bytes,
    },
    /// Deletes a part, if it exists.
    Delete {
        /// The part's key.
        key: K,
    },
}

impl CheckpointChange {
    /// Converts the key to its string form.
    pub fn with_string_key(self) -> CheckpointChange<String> {
        match self {
            Self::Save { key, covered_offset, bytes } => {
                CheckpointChange::Save { key: key.to_string(), covered_offset, bytes }
            }
            Self::Delete { key } => CheckpointChange::Delete { key: key.to_string() },
        }
    }
}

/// The key of a checkpoint part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckpointKey {
    /// The hub-wide state.
    Hub,
    /// A chunk of sessions.
    Chunk(u16),
    /// A page of requests.
    Requests(RequestPage),
    /// A copy of a message.
    Message(MessageRef),
}

impl CheckpointKey {
    /// Parses a key. Returns `None` if it is malformed.
    pub fn parse(key: &str) -> Option<Self> {
        let parse_number = |text: &str, digits: usize| {
            let is_decimal = text.len() >= digits && text.bytes().all(|b| b.is_ascii_digit());
            text.parse::<u64>().ok().filter(|_| is_decimal)
        };
        if key == "hub" {
            return Some(Self::Hub);
        }
        if let Some(chunk) = key.strip_prefix("chunk/") {
            let chunk = u16::try_from(parse_number(chunk, 4)?).ok()?;
            return (chunk < CHUNKS).then_some(Self::Chunk(chunk));
        }
        if let Some((kind, page)) = key.strip_prefix("requests/").and_then(|page| page.split_once('/')) {
            let kind = match kind {
                "plain" => RequestKind::Plain,
                "repeatable" => RequestKind::Repeatable,
                _ => return None,
            };
            return Some(Self::Requests(RequestPage { kind, number: parse_number(page, 20)? }));
        }
        let (offset, part) = key.strip_prefix("message/")?.split_once('.')?;
        let part = u32::try_from(parse_number(part, 1)?).ok()?;
        Some(Self::Message(MessageRef { offset: Offset(parse_number(offset, 20)?), part }))
    }
}

impl std::fmt::Display for CheckpointKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Hub => f.write_str("hub"),
            Self::Chunk(chunk) => write!(f, "chunk/{chunk:04}"),
            Self::Requests(RequestPage { kind: RequestKind::Plain, number }) => {
                write!(f, "requests/plain/{number:020}")
            }
            Self::Requests(RequestPage { kind: RequestKind::Repeatable, number }) => {
                write!(f, "requests/repeatable/{number:020}")
            }
            Self::Message(MessageRef { offset, part }) => write!(f, "message/{:020}.{part}", offset.0),
        }
    }
}

/// The hub part of a checkpoint: the state that belongs to no session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubCheckpoint {
    /// The latest record timestamp.
    pub time: Time,
    /// The applied appends of each boot and shard, for deduplication (R8).
    pub proposers: Vec<AppliedAppends>,
    /// The remembered application requests.
    pub requests: RequestsCheckpoint,
    /// The offset that each chunk covers, in chunk order. A chunk stored with a later offset covers that
    /// offset instead.
    pub chunk_offsets: Vec<Offset>,
    /// The low 64 bits of the XXH3-128 of each chunk's bytes, in chunk order. Empty unless the log is shared.
    pub chunk_hashes: Vec<u64>,
    /// The gateways that share the log, sorted by name. Empty unless the log is shared.
    pub nodes: Vec<NodeCheckpoint>,
}

/// A current or former member of a shared log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCheckpoint {
    /// The gateway's name.
    pub name: NodeName,
    /// The gateway's latest boot.
    pub boot: BootId,
    /// The offset at which that boot joined.
    pub joined_offset: Offset,
    /// The offset of the last record that changed this entry.
    pub changed_offset: Offset,
    /// False once the boot is gone.
    pub is_live: bool,
    /// The highest record version that the gateway can read.
    pub record_version: u8,
}

/// The applied appends of one shard in one boot, as far as needed to detect late duplicates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedAppends {
    /// The boot.
    pub boot: BootId,
    /// The shard's index.
    pub shard: u16,
    /// All appends with a lower counter are resolved.
    pub resolved_below: u64,
    /// The applied counters from `resolved_below` upwards, in ascending order.
    pub counters: Vec<u64>,
}

/// The sessions of a chunk.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ChunkCheckpoint {
    /// The sessions, sorted by connection id.
    pub sessions: Vec<SessionCheckpoint>,
    /// The `disconnected` events not yet delivered to the application, sorted by connection id.
    pub pending_notifications: Vec<Disconnected>,
}

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionCheckpoint {
    /// The session's identity.
    pub identity: SessionIdentity,
    /// The rules for joining and leaving groups.
    pub join_leave: PermissionRulesCheckpoint,
    /// The rules for publishing to groups.
    pub send: PermissionRulesCheckpoint,
    /// The groups that the session is in, sorted.
    pub groups: Vec<GroupName>,
    /// The maximum number of executed ack ids that the session remembers.
    pub ack_window_size: u32,
    /// The remembered ack ids, oldest first.
    pub executed_acks: Vec<AckKey>,
    /// The time that the session waits for its client while detached, in seconds.
    pub retention_seconds: u32,
    /// The state that determines the next sequence id.
    pub sequence_ids: SequenceIdsCheckpoint,
    /// The unacknowledged messages, oldest first.
    pub unacknowledged: Vec<(SequenceId, MessageRef)>,
    /// Set if the session's end was decided but is not in the log yet.
    pub end_reason: Option<EndReason>,
    /// The connection state set by event handlers.
    pub state: Option<HandlerState>,
    /// The number of boots that the session has lived through after its first.
    pub boot_count: u32,
    /// The session's number: the offset of its `Opened` record. Ack floors refer to the session by it.
    pub number: Offset,
    /// The session's holder and owner.
    pub ownership: Ownership,
}

/// A session's rules for one permission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PermissionRulesCheckpoint {
    /// True if a role allows all groups.
    pub allows_all: bool,
    /// Wildcard patterns of roles.
    pub patterns: Vec<String>,
    /// Groups that are allowed by exact name.
    pub allowed: Vec<GroupName>,
    /// Groups that are denied by exact name.
    pub denied: Vec<GroupName>,
}

/// The state of a session's sequence id generator (R2).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SequenceIdsCheckpoint {
    /// The last sequence id assigned, or 0 if there is none.
    pub last: SequenceId,
    /// Deliveries since the last jump.
    pub deliveries: u32,
    /// Payload since the last jump, in bytes.
    pub payload_bytes: u64,
}

/// A stored copy of an unacknowledged message.
#[derive(Debug, Clone, PartialEq)]
pub struct MessageCheckpoint {
    /// The message.
    pub message: Message,
    /// The time at which the message's time-to-live ends, if it has one.
    pub expires_at: Option<Time>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_their_strings_sort_numerically() {
        let message = |offset, part| CheckpointKey::Message(MessageRef { offset: Offset(offset), part });
        let keys = [
            (CheckpointKey::Chunk(7), "chunk/0007"),
            (CheckpointKey::Chunk(1023), "chunk/1023"),
            (CheckpointKey::Hub, "hub"),
            (message(12, 0), "message/00000000000000000012.0"),
            (message(u64::MAX, 11), "message/18446744073709551615.11"),
        ];
        assert!(keys.is_sorted_by_key(|(_, text)| *text));
        for (key, text) in keys {
            assert_eq!((key.to_string().as_str(), CheckpointKey::parse(text)), (text, Some(key)));
        }
    }

    #[test]
    fn malformed_keys_are_rejected() {
        let keys = [
            "",
            "hubs",
            "chunk/",
            "chunk/1024",
            "chunk/7",
            "chunk/+007",
            "message/12.0",
            "message/00000000000000000012",
        ];
        for key in keys {
            assert_eq!(CheckpointKey::parse(key), None, "{key}");
        }
    }

    #[test]
    fn chunk_assignment_is_stable() {
        let chunks = ["", "alice", "bob"].map(|id| chunk_of(&ConnectionId::new(id)));
        // XXH3-64 of the id modulo 1024, by the hash's reference implementation.
        assert_eq!(chunks, [194, 688, 229]);
    }
}
