//! The stable encoding of checkpoints.
//!
//! ```text
//! byte 0     format version
//! byte 1..   one protobuf message, chosen by the key: `StoredHub`, `StoredChunk`, `StoredRequests` or
//!            `StoredMessage`; field numbers are never reused
//! ```
//!
//! Lists of numbers are delta-encoded. Sequence ids, offsets and ack ids mostly grow in small steps, so an
//! unacknowledged message takes two to five bytes.
//!
//! Decoding fails on an unknown version, an unknown enum value or inconsistent data. A partly restored
//! session would assign its sequence ids to different messages than before (R1).

use bytes::{BufMut, Bytes, BytesMut};

use super::checkpoint::{
    AppliedAppends, CHUNKS, ChunkCheckpoint, HubCheckpoint, MessageCheckpoint, MessageRef,
    PermissionRulesCheckpoint, SequenceIdsCheckpoint, SessionCheckpoint,
};
use super::encoding::{
    StoredMetadataEntry, decode_groups, decode_identity, decode_metadata, encode_groups, encode_metadata,
};
use super::enum_encoding::{kind_number, kind_of, reason_number, reason_of, subprotocol_number};
use super::event_handler_encoding::StoredDisconnected;
use super::node_encoding::StoredNode;
use super::{
    AckKey, BootId, Disconnected, EventId, Fingerprint, HandlerState, Offset, Ownership, RecordError,
    RequestRange, RequestsCheckpoint, Time,
};
use crate::wire::{GroupName, Message, Payload, Sender, UserId};

/// The highest checkpoint version that this build can read. Each part is written with the lowest version that
/// can represent it. Version 2 adds nodes.
pub const CHECKPOINT_VERSION: u8 = 2;

/// An error from decoding or restoring a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The stored part has no bytes.
    #[error("an empty checkpoint")]
    Empty,
    /// The format version is unknown to this build.
    #[error("checkpoint version {0} is unknown; this build reads versions 1 to {CHECKPOINT_VERSION}")]
    UnknownVersion(u8),
    /// The bytes are not a valid protobuf message of the expected type.
    #[error("a damaged checkpoint: {0}")]
    Damaged(String),
    /// The named field is missing, has an unknown value, or is inconsistent with another field.
    #[error("a checkpoint without a valid {0}")]
    Invalid(&'static str),
    /// The checkpoint covers records that the log does not have. It belongs to another log, or the log has
    /// lost its tail.
    #[error("a checkpoint that covers more than the log holds")]
    AheadOfLog,
    /// An unacknowledged message is neither in the log nor copied into the checkpoint.
    #[error("a message that a checkpoint names is missing")]
    MissingMessage,
    /// A chunk is missing, or older than the version that the hub part refers to.
    #[error("a chunk of a checkpoint is missing or too old")]
    StaleChunk,
}

impl HubCheckpoint {
    /// Encodes the hub part. `applied` is the offset that it covers.
    pub fn encode(&self, applied: Offset) -> Bytes {
        let proposers = self.proposers.iter().map(|proposer| StoredProposer {
            boot_high: (proposer.boot.0 >> 64) as u64,
            boot_low: proposer.boot.0 as u64,
            shard: u32::from(proposer.shard),
            resolved_below: proposer.resolved_below,
            counters: delta_encode(proposer.counters.iter().copied()),
        });
        let RequestsCheckpoint { plain, repeatable, evicted_first_sent_at } = self.requests;
        let hub = StoredHub {
            time: self.time.0,
            proposers: proposers.collect(),
            plain_first: plain.first,
            plain_next: plain.next,
            repeatable_first: repeatable.first,
            repeatable_next: repeatable.next,
            evicted_first_sent_at,
            // Chunk offsets are unordered but slightly above `applied`, so store them relative to it.
            chunk_offsets: self.chunk_offsets.iter().map(|offset| offset.0.wrapping_sub(applied.0)).collect(),
            chunk_hashes: self.chunk_hashes.clone(),
            nodes: self.nodes.iter().map(Into::into).collect(),
        };
        encode_with_version(if self.nodes.is_empty() { 1 } else { 2 }, &hub)
    }

    /// Decodes a hub part that covers the log up to `applied`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(stored: Bytes, applied: Offset) -> Result<Self, CheckpointError> {
        let stored: StoredHub = decode(stored)?;
        let proposers = stored.proposers.iter().map(|proposer| {
            Ok(AppliedAppends {
                boot: BootId(u128::from(proposer.boot_high) << 64 | u128::from(proposer.boot_low)),
                shard: u16::try_from(proposer.shard).map_err(|_| CheckpointError::Invalid("shard"))?,
                resolved_below: proposer.resolved_below,
                counters: delta_decode(&proposer.counters).collect(),
            })
        });
        if stored.chunk_offsets.len() != usize::from(CHUNKS)
            || ![0, stored.chunk_offsets.len()].contains(&stored.chunk_hashes.len())
        {
            return Err(CheckpointError::Invalid("list of chunks"));
        }
        Ok(Self {
            time: Time(stored.time),
            proposers: proposers.collect::<Result<_, CheckpointError>>()?,
            requests: stored.requests(),
            chunk_offsets: stored
                .chunk_offsets
                .iter()
                .map(|offset| Offset(offset.wrapping_add(applied.0)))
                .collect(),
            chunk_hashes: stored.chunk_hashes,
            nodes: stored.nodes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl ChunkCheckpoint {
    /// Encodes the chunk.
    pub fn encode(&self) -> Bytes {
        let mut boots = BootTable::default();
        let chunk = StoredChunk {
            sessions: self.sessions.iter().map(|session| StoredSession::new(session, &mut boots)).collect(),
            pending_notifications: self.pending_notifications.iter().map(StoredDisconnected::new).collect(),
            boots: boots.0.iter().map(|boot| Bytes::copy_from_slice(&boot.0.to_be_bytes())).collect(),
        };
        encode(&chunk)
    }

    /// Decodes a chunk.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(stored: Bytes) -> Result<Self, CheckpointError> {
        let stored: StoredChunk = decode(stored)?;
        let boots = BootTable::from_stored(&stored.boots)?;
        let sessions = stored.sessions.into_iter().map(|session| session.into_checkpoint(&boots));
        let pending_notifications = stored.pending_notifications.into_iter().map(Disconnected::try_from);
        Ok(Self {
            sessions: sessions.collect::<Result<_, _>>()?,
            pending_notifications: pending_notifications.collect::<Result<_, _>>()?,
        })
    }
}

impl MessageCheckpoint {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        let Message { sender, payload, metadata } = &self.message;
        let (group, user_id) = match sender {
            Sender::Group { group, user_id } => (Some(group.to_string()), user_id.as_ref()),
            Sender::Server => (None, None),
        };
        let message = StoredMessage {
            group,
            user_id: user_id.map(ToString::to_string),
            payload_kind: kind_number(payload.kind),
            payload: payload.bytes.clone(),
            metadata: encode_metadata(metadata),
            expires_at: self.expires_at.map(|time| time.0),
        };
        encode(&message)
    }

    /// Decodes a message. The payload shares its bytes with `stored`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
    pub fn decode(stored: Bytes) -> Result<Self, CheckpointError> {
        let stored: StoredMessage = decode(stored)?;
        let sender = match &stored.group {
            Some(group) => {
                let group = GroupName::new(group).map_err(|_| CheckpointError::Invalid("group"))?;
                Sender::Group { group, user_id: stored.user_id.as_deref().map(UserId::new) }
            }
            None => Sender::Server,
        };
        let kind = kind_of(stored.payload_kind).ok_or(CheckpointError::Invalid("payload kind"))?;
        let payload = Payload { kind, bytes: stored.payload };
        let message = Message { sender, payload, metadata: decode_metadata(&stored.metadata)? };
        Ok(Self { message, expires_at: stored.expires_at.map(Time) })
    }
}

pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    encode_with_version(1, message)
}

fn encode_with_version(version: u8, message: &impl prost::Message) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + message.encoded_len());
    out.put_u8(version);
    message.encode_raw(&mut out);
    out.freeze()
}

pub(super) fn decode<M: prost::Message + Default>(stored: Bytes) -> Result<M, CheckpointError> {
    match stored.first() {
        None => Err(CheckpointError::Empty),
        Some(1..=CHECKPOINT_VERSION) => {
            M::decode(stored.slice(1..)).map_err(|error| CheckpointError::Damaged(error.to_string()))
        }
        Some(&version) => Err(CheckpointError::UnknownVersion(version)),
    }
}

impl From<RecordError> for CheckpointError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Invalid(field) => Self::Invalid(field),
            other => Self::Damaged(other.to_string()),
        }
    }
}

/// Delta-encodes numbers, starting from 0. The subtraction wraps, so `delta_decode` can decode any sequence.
pub(super) fn delta_encode(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut previous = 0;
    numbers.map(|number| number.wrapping_sub(std::mem::replace(&mut previous, number))).collect()
}

pub(super) fn delta_decode(deltas: &[u64]) -> impl Iterator<Item = u64> {
    deltas.iter().scan(0u64, |sum, delta| {
        *sum = sum.wrapping_add(*delta);
        Some(*sum)
    })
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredHub {
    #[prost(uint64, tag = "1")]
    time: u64,
    #[prost(message, repeated, tag = "2")]
    proposers: Vec<StoredProposer>,
    #[prost(uint64, repeated, tag = "3")]
    chunk_offsets: Vec<u64>,
    /// The range of plain request numbers, with `plain_next`.
    #[prost(uint64, tag = "4")]
    plain_first: u64,
    #[prost(uint64, tag = "5")]
    plain_next: u64,
    /// The range of repeatable request numbers, with `repeatable_next`.
    #[prost(uint64, tag = "6")]
    repeatable_first: u64,
    #[prost(uint64, tag = "7")]
    repeatable_next: u64,
    #[prost(uint64, optional, tag = "8")]
    evicted_first_sent_at: Option<u64>,
    #[prost(message, repeated, tag = "9")]
    nodes: Vec<StoredNode>,
    #[prost(fixed64, repeated, tag = "10")]
    chunk_hashes: Vec<u64>,
}

impl StoredHub {
    fn requests(&self) -> RequestsCheckpoint {
        RequestsCheckpoint {
            plain: RequestRange { first: self.plain_first, next: self.plain_next },
            repeatable: RequestRange { first: self.repeatable_first, next: self.repeatable_next },
            evicted_first_sent_at: self.evicted_first_sent_at,
        }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredProposer {
    #[prost(fixed64, tag = "1")]
    boot_high: u64,
    #[prost(fixed64, tag = "2")]
    boot_low: u64,
    #[prost(uint32, tag = "3")]
    shard: u32,
    #[prost(uint64, tag = "4")]
    resolved_below: u64,
    #[prost(uint64, repeated, tag = "5")]
    counters: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredChunk {
    #[prost(message, repeated, tag = "1")]
    sessions: Vec<StoredSession>,
    #[prost(message, repeated, tag = "2")]
    pending_notifications: Vec<StoredDisconnected>,
    /// Boot ids of 16 bytes each. Sessions refer to them by index.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    boots: Vec<Bytes>,
}

/// The boot id that encodes "no holder" or "no owner".
const NO_BOOT: BootId = BootId(0);

/// The boots that a chunk's sessions refer to, in order of first use.
#[derive(Default)]
struct BootTable(Vec<BootId>);

impl BootTable {
    /// Returns the index of a boot, adding it if necessary. `None` is stored as `NO_BOOT`.
    fn intern(&mut self, boot: Option<BootId>) -> u32 {
        let boot = boot.unwrap_or(NO_BOOT);
        let existing = self.0.iter().position(|existing| *existing == boot);
        let index = existing.unwrap_or_else(|| {
            self.0.push(boot);
            self.0.len() - 1
        });
        index as u32
    }

    fn from_stored(stored: &[Bytes]) -> Result<Self, CheckpointError> {
        let boot = |bytes: &Bytes| bytes[..].try_into().map(u128::from_be_bytes).map(BootId);
        let boots = stored.iter().map(boot).collect::<Result<_, _>>();
        boots.map(Self).map_err(|_| CheckpointError::Invalid("boot"))
    }

    fn get(&self, index: u32) -> Result<Option<BootId>, CheckpointError> {
        let boot = self.0.get(index as usize).ok_or(CheckpointError::Invalid("boot"))?;
        Ok(Some(*boot).filter(|boot| *boot != NO_BOOT))
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredSession {
    #[prost(string, tag = "1")]
    connection_id: String,
    #[prost(string, optional, tag = "2")]
    user_id: Option<String>,
    #[prost(uint32, tag = "3")]
    subprotocol: u32,
    #[prost(message, optional, tag = "4")]
    join_leave: Option<StoredRules>,
    #[prost(message, optional, tag = "5")]
    send: Option<StoredRules>,
    #[prost(string, repeated, tag = "6")]
    groups: Vec<String>,
    #[prost(uint32, tag = "7")]
    ack_window_size: u32,
    #[prost(sint64, repeated, tag = "8")]
    executed_ack_ids: Vec<i64>,
    #[prost(fixed64, repeated, tag = "9")]
    executed_fingerprints: Vec<u64>,
    #[prost(uint32, tag = "10")]
    retention_seconds: u32,
    #[prost(uint64, tag = "11")]
    last_sequence_id: u64,
    #[prost(uint32, tag = "12")]
    deliveries_since_jump: u32,
    #[prost(uint64, tag = "13")]
    payload_bytes_since_jump: u64,
    #[prost(uint64, repeated, tag = "14")]
    unacknowledged_ids: Vec<u64>,
    #[prost(uint64, repeated, tag = "15")]
    unacknowledged_offsets: Vec<u64>,
    /// Empty if all parts are 0.
    #[prost(uint32, repeated, tag = "16")]
    unacknowledged_parts: Vec<u32>,
    /// The end reason, or 0 if the session is not ending.
    #[prost(uint32, tag = "17")]
    end_reason: u32,
    #[prost(bytes = "bytes", optional, tag = "18")]
    state: Option<Bytes>,
    #[prost(string, optional, tag = "19")]
    custom_subprotocol: Option<String>,
    #[prost(uint32, tag = "20")]
    boot_count: u32,
    #[prost(uint64, tag = "21")]
    number: u64,
    #[prost(uint32, tag = "22")]
    holder: u32,
    #[prost(uint64, tag = "23")]
    attach_offset: u64,
    #[prost(uint32, tag = "24")]
    owner: u32,
    /// The difference from `attach_offset`.
    #[prost(sint64, tag = "25")]
    owner_since: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredRules {
    #[prost(bool, tag = "1")]
    allows_all: bool,
    #[prost(string, repeated, tag = "2")]
    patterns: Vec<String>,
    #[prost(string, repeated, tag = "3")]
    allowed: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    denied: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredMessage {
    /// `None` for a message from the server.
    #[prost(string, optional, tag = "1")]
    group: Option<String>,
    #[prost(string, optional, tag = "2")]
    user_id: Option<String>,
    #[prost(uint32, tag = "3")]
    payload_kind: u32,
    #[prost(bytes = "bytes", tag = "4")]
    payload: Bytes,
    #[prost(message, repeated, tag = "5")]
    metadata: Vec<StoredMetadataEntry>,
    #[prost(uint64, optional, tag = "6")]
    expires_at: Option<u64>,
}

impl StoredSession {
    fn new(session: &SessionCheckpoint, boots: &mut BootTable) -> Self {
        let executed_ids = delta_encode(session.executed_acks.iter().map(|ack| ack.ack_id));
        let messages = || session.unacknowledged.iter().map(|(_, message)| message);
        let has_parts = messages().any(|message| message.part > 0);
        Self {
            connection_id: session.identity.connection_id.to_string(),
            user_id: session.identity.user_id.as_ref().map(ToString::to_string),
            subprotocol: subprotocol_number(session.identity.subprotocol),
            custom_subprotocol: session.identity.custom_subprotocol.clone(),
            join_leave: StoredRules::from_non_empty(&session.join_leave),
            send: StoredRules::from_non_empty(&session.send),
            groups: encode_groups(&session.groups),
            ack_window_size: session.ack_window_size,
            executed_ack_ids: executed_ids.into_iter().map(|delta| delta as i64).collect(),
            executed_fingerprints: session
                .executed_acks
                .iter()
                .map(|ack| ack.fingerprint.to_stored())
                .collect(),
            retention_seconds: session.retention_seconds,
            last_sequence_id: session.sequence_ids.last,
            deliveries_since_jump: session.sequence_ids.deliveries,
            payload_bytes_since_jump: session.sequence_ids.payload_bytes,
            unacknowledged_ids: delta_encode(session.unacknowledged.iter().map(|(id, _)| *id)),
            unacknowledged_offsets: delta_encode(messages().map(|message| message.offset.0)),
            unacknowledged_parts: messages().map(|message| message.part).filter(|_| has_parts).collect(),
            end_reason: session.end_reason.map_or(0, reason_number),
            state: session.state.as_ref().map(|state| state.0.clone()),
            boot_count: session.boot_count,
            number: session.number.0,
            holder: boots.intern(session.ownership.holder),
            attach_offset: session.ownership.attach_offset.0,
            owner: boots.intern(session.ownership.owner),
            owner_since: session.ownership.owner_since.0.wrapping_sub(session.ownership.attach_offset.0)
                as i64,
        }
    }
}

impl StoredRules {
    fn from_non_empty(rules: &PermissionRulesCheckpoint) -> Option<Self> {
        (*rules != PermissionRulesCheckpoint::default()).then(|| Self {
            allows_all: rules.allows_all,
            patterns: rules.patterns.clone(),
            allowed: encode_groups(&rules.allowed),
            denied: encode_groups(&rules.denied),
        })
    }

    fn into_checkpoint(stored: Option<Self>) -> Result<PermissionRulesCheckpoint, CheckpointError> {
        let Self { allows_all, patterns, allowed, denied } = stored.unwrap_or_default();
        Ok(PermissionRulesCheckpoint {
            allows_all,
            patterns,
            allowed: decode_groups(&allowed)?,
            denied: decode_groups(&denied)?,
        })
    }
}

impl StoredSession {
    fn into_checkpoint(self, boots: &BootTable) -> Result<SessionCheckpoint, CheckpointError> {
        let executed_acks = self.executed_acks()?;
        let unacknowledged = self.unacknowledged()?;
        Ok(SessionCheckpoint {
            identity: decode_identity(
                &self.connection_id,
                self.user_id.as_deref(),
                self.subprotocol,
                self.custom_subprotocol,
            )
            .ok_or(CheckpointError::Invalid("subprotocol"))?,
            groups: decode_groups(&self.groups)?,
            ack_window_size: self.ack_window_size,
            executed_acks,
            retention_seconds: self.retention_seconds,
            sequence_ids: SequenceIdsCheckpoint {
                last: self.last_sequence_id,
                deliveries: self.deliveries_since_jump,
                payload_bytes: self.payload_bytes_since_jump,
            },
            unacknowledged,
            end_reason: match self.end_reason {
                0 => None,
                number => Some(reason_of(number).ok_or(CheckpointError::Invalid("reason"))?),
            },
            join_leave: StoredRules::into_checkpoint(self.join_leave)?,
            send: StoredRules::into_checkpoint(self.send)?,
            state: self.state.map(HandlerState),
            boot_count: self.boot_count.min(EventId::BOOTS_MAX),
            number: Offset(self.number),
            ownership: Ownership {
                holder: boots.get(self.holder)?,
                attach_offset: Offset(self.attach_offset),
                owner: boots.get(self.owner)?,
                owner_since: Offset(self.attach_offset.wrapping_add(self.owner_since as u64)),
            },
        })
    }
    fn executed_acks(&self) -> Result<Vec<AckKey>, CheckpointError> {
        let ids: Vec<u64> = self.executed_ack_ids.iter().map(|delta| *delta as u64).collect();
        if ids.len() != self.executed_fingerprints.len() || ids.len() > self.ack_window_size as usize {
            return Err(CheckpointError::Invalid("ack window"));
        }
        let pairs = delta_decode(&ids).zip(&self.executed_fingerprints);
        let keys =
            pairs.map(|(ack_id, stored)| AckKey { ack_id, fingerprint: Fingerprint::from_stored(*stored) });
        Ok(keys.collect())
    }

    fn unacknowledged(&self) -> Result<Vec<(u64, MessageRef)>, CheckpointError> {
        let count = self.unacknowledged_ids.len();
        let parts = self.unacknowledged_parts.len();
        if self.unacknowledged_offsets.len() != count || (parts != 0 && parts != count) {
            return Err(CheckpointError::Invalid("list of messages"));
        }
        let offsets = delta_decode(&self.unacknowledged_offsets);
        let parts = self.unacknowledged_parts.iter().copied().chain(std::iter::repeat(0));
        let messages = offsets.zip(parts).map(|(offset, part)| MessageRef { offset: Offset(offset), part });
        let entries: Vec<_> = delta_decode(&self.unacknowledged_ids).zip(messages).collect();
        let is_ascending = entries.is_sorted_by(|(id, _), (next, _)| id < next);
        if !is_ascending || entries.last().is_some_and(|(id, _)| *id > self.last_sequence_id) {
            return Err(CheckpointError::Invalid("sequence id"));
        }
        Ok(entries)
    }
}

#[cfg(test)]
#[path = "checkpoint_encoding_tests.rs"]
mod tests;
