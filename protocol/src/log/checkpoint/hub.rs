//! The hub part of a checkpoint: the state that belongs to no session.

use bytes::Bytes;

use super::{
    CHUNKS, CheckpointError, HistoryCheckpoint, RequestRange, RequestsCheckpoint,
    SubscriptionCheckpoint, decode_part, encode_part,
};
use crate::log::records::fields::{
    decode_groups, delta_decode, delta_encode, encode_names, join_u128, split_u128,
};
use crate::log::records::{decode_node_name, decode_record_version};
use crate::log::{
    BootId, CHECKPOINT_VERSION, NodeName, Offset, OpenStream, ProducerEpoch, PublishCounts,
    RetainedLogCheckpoint, RulesCheckpoint, Time, generated as stored,
};
use crate::wire::GroupName;

/// The hub part of a checkpoint: the state that belongs to no session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubCheckpoint {
    /// The fold's time: the latest timestamp of the records applied so far.
    pub time: Time,
    /// Lists which records of each boot have been applied. The fold uses this to ignore the duplicates that
    /// retried appends leave in the log (R8).
    pub proposers: Vec<AppliedAppends>,
    /// Says which application requests and message ids the hub still remembers in order to recognise retries.
    /// The hub numbers the entries of each kind consecutively, and this field holds the range of the
    /// remembered numbers. The requests and ids themselves are in other parts of the checkpoint.
    pub requests: RequestsCheckpoint,
    /// For each chunk, in chunk order, the offset up to which its stored state includes the log. This is a
    /// lower bound: a chunk may have been saved again, at a later offset, since the hub part was written.
    pub chunk_offsets: Vec<Offset>,
    /// The low 64 bits of the XXH3-128 hash of each chunk's bytes, in chunk order. A restore uses them to
    /// detect a missing or outdated chunk, which a lagging replica may return. Empty unless the log is
    /// shared.
    pub chunk_hashes: Vec<u64>,
    /// The gateways that share the log or once did, sorted by name. Empty unless the log is shared.
    pub nodes: Vec<NodeCheckpoint>,
    /// The groups whose presence messages are suspended, sorted.
    pub suspended_groups: Vec<GroupName>,
    /// The rules.
    pub rules: Option<RulesCheckpoint>,
    /// The log start, and the data needed to read the retained log, such as its index and the offsets of the
    /// records that the fold ignored. `None` if the hub has neither log retention nor subscriptions.
    pub retained_log: Option<RetainedLogCheckpoint>,
    /// The current epoch of each producer, sorted by the hash of its name.
    pub producers: Vec<ProducerEpoch>,
    /// The hub-wide counts of the delivery audit.
    pub counts: PublishCounts,
    /// The groups' history. Its messages are in other parts of the checkpoint.
    pub history: HistoryCheckpoint,
    /// The open streams, sorted by session and id.
    pub open_streams: Vec<OpenStream>,
    /// The subscriptions, in the order of their creation.
    pub subscriptions: Vec<SubscriptionCheckpoint>,
}

impl HubCheckpoint {
    /// Encodes the hub part. `applied` is the offset of the last record that it includes.
    pub fn encode(&self, applied: Offset) -> Bytes {
        let RequestsCheckpoint {
            plain,
            repeatable,
            message_ids,
            evicted_first_sent_at,
            downtime_ms,
        } = self.requests;
        let hub = stored::HubPart {
            time: self.time.0,
            proposers: self.proposers.iter().map(Into::into).collect(),
            plain_first: plain.first,
            plain_next: plain.next,
            repeatable_first: repeatable.first,
            repeatable_next: repeatable.next,
            evicted_first_sent_at,
            downtime_ms,
            // Store each chunk offset as its difference from `applied`. The differences are small, so they
            // take less space.
            chunk_offsets: self
                .chunk_offsets
                .iter()
                .map(|offset| offset.0.wrapping_sub(applied.0))
                .collect(),
            chunk_hashes: self.chunk_hashes.clone(),
            nodes: self.nodes.iter().map(Into::into).collect(),
            suspended_groups: encode_names(&self.suspended_groups),
            rules: self.rules.clone(),
            retained_log: self.retained_log.clone(),
            message_id_first: message_ids.first,
            message_id_next: message_ids.next,
            producers: self.producers.clone(),
            counts: Some(self.counts).filter(|counts| *counts != PublishCounts::default()),
            history: self.history.to_stored(),
            open_streams: self.open_streams.iter().map(Into::into).collect(),
            subscriptions: self.subscriptions.iter().map(Into::into).collect(),
        };
        encode_part(CHECKPOINT_VERSION, &hub)
    }

    /// Decodes a hub part that covers the log up to `applied`.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(bytes: Bytes, applied: Offset) -> Result<Self, CheckpointError> {
        let hub: stored::HubPart = decode_part(bytes)?;
        let chunks = usize::from(CHUNKS);
        if hub.chunk_offsets.len() != chunks || ![0, chunks].contains(&hub.chunk_hashes.len()) {
            return Err(CheckpointError::Invalid("list of chunks"));
        }
        let chunk_offsets = hub
            .chunk_offsets
            .iter()
            .map(|offset| Offset(offset.wrapping_add(applied.0)));
        Ok(Self {
            time: Time(hub.time),
            proposers: hub
                .proposers
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            requests: RequestsCheckpoint {
                plain: RequestRange {
                    first: hub.plain_first,
                    next: hub.plain_next,
                },
                repeatable: RequestRange {
                    first: hub.repeatable_first,
                    next: hub.repeatable_next,
                },
                message_ids: RequestRange {
                    first: hub.message_id_first,
                    next: hub.message_id_next,
                },
                evicted_first_sent_at: hub.evicted_first_sent_at,
                downtime_ms: hub.downtime_ms,
            },
            chunk_offsets: chunk_offsets.collect(),
            chunk_hashes: hub.chunk_hashes,
            suspended_groups: decode_groups(&hub.suspended_groups)?,
            rules: hub.rules,
            retained_log: hub.retained_log,
            producers: hub.producers,
            counts: hub.counts.unwrap_or_default(),
            history: HistoryCheckpoint::from_stored(hub.history)?,
            open_streams: hub
                .open_streams
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            subscriptions: hub
                .subscriptions
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
            nodes: hub
                .nodes
                .into_iter()
                .map(TryInto::try_into)
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Tracks which records of one boot have been applied, so that the fold can detect duplicates. A boot numbers
/// its records with a *counter*, which is part of their keys (R8).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedAppends {
    /// The boot.
    pub boot: BootId,
    /// The boot has resolved every record with a counter below this one: each was read back, or was
    /// definitely not stored. If a record with such a counter appears later in the log, it is a duplicate.
    pub resolved_below: u64,
    /// The applied counters from `resolved_below` upwards, in ascending order.
    pub counters: Vec<u64>,
}

impl From<&AppliedAppends> for stored::AppliedAppends {
    fn from(
        &AppliedAppends {
            boot,
            resolved_below,
            ref counters,
        }: &AppliedAppends,
    ) -> Self {
        let (boot_high, boot_low) = split_u128(boot.0);
        let counters = delta_encode(counters.iter().copied());
        Self {
            boot_high,
            boot_low,
            resolved_below,
            counters,
        }
    }
}

impl TryFrom<stored::AppliedAppends> for AppliedAppends {
    type Error = CheckpointError;

    fn try_from(appends: stored::AppliedAppends) -> Result<Self, CheckpointError> {
        Ok(Self {
            boot: BootId(join_u128(appends.boot_high, appends.boot_low)),
            resolved_below: appends.resolved_below,
            counters: delta_decode(&appends.counters).collect(),
        })
    }
}

/// A current or former member of a shared log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCheckpoint {
    /// The gateway's name.
    pub name: NodeName,
    /// The gateway's latest boot.
    pub boot: BootId,
    /// The offset at which `boot` joined the log.
    pub joined_offset: Offset,
    /// The offset at which `boot` joined or, if it is gone, at which it was declared gone.
    pub changed_offset: Offset,
    /// False once the boot is gone.
    pub is_live: bool,
    /// The highest record version that the gateway can read.
    pub record_version: u8,
}

impl From<&NodeCheckpoint> for stored::Node {
    fn from(node: &NodeCheckpoint) -> Self {
        let (boot_high, boot_low) = split_u128(node.boot.0);
        Self {
            name: node.name.to_string(),
            boot_high,
            boot_low,
            joined_offset: node.joined_offset.0,
            changed_offset: node.changed_offset.0,
            is_live: node.is_live,
            record_version: node.record_version.into(),
        }
    }
}

impl TryFrom<stored::Node> for NodeCheckpoint {
    type Error = CheckpointError;

    fn try_from(node: stored::Node) -> Result<Self, CheckpointError> {
        Ok(Self {
            name: decode_node_name(&node.name)?,
            boot: BootId(join_u128(node.boot_high, node.boot_low)),
            joined_offset: Offset(node.joined_offset),
            changed_offset: Offset(node.changed_offset),
            is_live: node.is_live,
            record_version: decode_record_version(node.record_version)?,
        })
    }
}
