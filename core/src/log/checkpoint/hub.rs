//! The hub part of a checkpoint: the state that belongs to no session.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{
    CHUNKS, CheckpointError, HistoryCheckpoint, PublishCounts, RequestsCheckpoint,
    RetainedLogCheckpoint, RevocationsCheckpoint, Start, SubscriptionsCheckpoint, decode_part,
    encode_part, encode_part_as,
};
use crate::cbor;
use crate::log::records::decode_record_version;
use crate::log::{
    BootId, NodeName, Offset, OpenStream, ProducerEpoch, RememberedStream, Rules, StreamMark, Time,
};
use crate::wire::GroupName;

/// The hub part of a checkpoint: the state that belongs to no session.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct HubCheckpoint {
    /// The fold's time: the latest timestamp of the records applied so far.
    #[n(0)]
    pub time: Time,
    /// Lists which records of each boot have been applied. The fold uses this to ignore the duplicates that
    /// retried appends leave in the log (R8).
    #[n(1)]
    pub proposers: Vec<AppliedAppends>,
    /// Says which application requests and message ids the hub still remembers in order to recognise retries.
    /// The hub numbers the entries of each kind consecutively, and this field holds the range of the
    /// remembered numbers. The requests and ids themselves are in other parts of the checkpoint.
    #[n(2)]
    pub requests: RequestsCheckpoint,
    /// For each chunk, in chunk order, the offset up to which its stored state includes the log. This is a
    /// lower bound: a chunk may have been saved again, at a later offset, since the hub part was written.
    #[cbor(n(3), with = "cbor::deltas")]
    pub chunk_offsets: Vec<Offset>,
    /// The low 64 bits of the XXH3-128 hash of each chunk's bytes, in chunk order. A restore uses them to
    /// detect a missing or outdated chunk, which a lagging replica may return. Empty unless the log is
    /// shared.
    #[n(4)]
    pub chunk_hashes: Vec<u64>,
    /// The gateways that share the log or once did, sorted by name. Empty unless the log is shared.
    #[n(5)]
    pub nodes: Vec<NodeCheckpoint>,
    /// The groups whose presence messages are suspended, sorted.
    #[n(6)]
    pub suspended_groups: Vec<GroupName>,
    /// The rules.
    #[n(7)]
    pub rules: RulesCheckpoint,
    /// The log start, and the data needed to read the retained log, such as its index and the offsets of the
    /// records that the fold ignored. `None` if the hub has neither log retention nor subscriptions.
    #[n(8)]
    pub retained_log: Option<RetainedLogCheckpoint>,
    /// The current epoch of each producer, sorted by the hash of its name.
    #[n(9)]
    pub producers: Vec<ProducerEpoch>,
    /// The hub-wide counts of the delivery audit.
    #[n(10)]
    pub counts: PublishCounts,
    /// The groups' history. Its messages are in other parts of the checkpoint.
    #[n(11)]
    pub history: HistoryCheckpoint,
    /// The open streams, sorted by owner and id.
    #[n(12)]
    pub open_streams: Vec<OpenStream>,
    /// The subscriptions. `None` if the hub has never had one.
    #[cbor(n(13), decode_with = "cbor::strict")]
    pub subscriptions: Option<SubscriptionsCheckpoint>,
    /// The latest starts of gateways, oldest first.
    #[n(14)]
    pub starts: Vec<Start>,
    /// The application's streams that have ended and are remembered, oldest first.
    #[n(15)]
    pub stream_ends: Vec<RememberedStream>,
    /// The last resignation of a leader, if there has been one.
    #[n(16)]
    pub resignation: Option<Resignation>,
    /// The cancels that wait for their streams to open, sorted by name.
    #[n(17)]
    pub pending_cancels: Vec<StreamMark>,
    /// The streams that were recently completed or cancelled, sorted by name.
    #[n(18)]
    pub finished_streams: Vec<StreamMark>,
    /// The revocations of users' tokens.
    #[n(19)]
    pub revocations: RevocationsCheckpoint,
    /// The fold's time when the hub was last emptied, if it has ever been. It tells which notifications have outlived
    /// that, because a `disconnected` notification has a time but no offset.
    #[n(20)]
    pub emptied_time: Option<Time>,
    /// The offset of the last record that has emptied the hub. It tells which records of sessions are ignored (R17).
    #[n(21)]
    pub emptied_at: Option<Offset>,
    /// True if the log has had an `Upgraded` record. Since version 2.
    #[cbor(n(22), skip_if = "cbor::is_false")]
    pub is_upgraded: bool,
}

impl HubCheckpoint {
    /// Encodes the hub part.
    pub fn encode(&self) -> Bytes {
        if self.is_upgraded {
            encode_part_as(crate::log::SECOND_VERSION, self)
        } else {
            encode_part(self)
        }
    }

    /// Decodes a hub part.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        let hub: Self = decode_part(&bytes)?;
        let chunks = usize::from(CHUNKS);
        if hub.chunk_offsets.len() != chunks || ![0, chunks].contains(&hub.chunk_hashes.len()) {
            return Err(CheckpointError::Invalid("list of chunks"));
        }
        Ok(hub)
    }
}

/// Tracks which records of one boot have been applied, so that the fold can detect duplicates. A boot numbers
/// its records with a counter, which is part of their keys (R8).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AppliedAppends {
    /// The boot.
    #[n(0)]
    pub boot: BootId,
    /// The boot has resolved every record with a counter below this one: each was read back, or was
    /// definitely not stored. If a record with such a counter appears later in the log, it is a duplicate.
    #[n(1)]
    pub resolved_below: u64,
    /// The applied counters from `resolved_below` upwards, in ascending order.
    #[n(2)]
    pub counters: Vec<u64>,
}

/// A current or former member of a shared log.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeCheckpoint {
    /// The gateway's name.
    #[n(0)]
    pub name: NodeName,
    /// The gateway's latest boot.
    #[n(1)]
    pub boot: BootId,
    /// The offset at which `boot` joined the log.
    #[n(2)]
    pub joined_offset: Offset,
    /// The offset at which `boot` joined or, if it is gone, at which it was declared gone.
    #[n(3)]
    pub changed_offset: Offset,
    /// False once the boot is gone.
    #[n(4)]
    pub is_live: bool,
    /// The highest record version that the gateway can read.
    #[cbor(n(5), decode_with = "decode_record_version")]
    pub record_version: u8,
}

/// A `Resigned` record that has taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Resignation {
    /// The record's offset, at which all earlier terms are over.
    #[n(0)]
    pub offset: Offset,
    /// The boot that leads from then on, for as long as it is live.
    #[n(1)]
    pub successor: BootId,
}

/// A hub's rules, and what it remembers of earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RulesCheckpoint {
    /// The rules in force.
    #[n(0)]
    pub rules: Rules,
    /// The offset of the last `Configured` record, if any.
    #[n(1)]
    pub configured_offset: Option<u64>,
    /// The last `retry_guard_seconds` other than 0.
    #[n(2)]
    pub last_retry_guard_seconds: u32,
}
