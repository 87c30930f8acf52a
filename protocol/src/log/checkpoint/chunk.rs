//! The checkpoint parts that hold sessions. A checkpoint is stored in *parts*, and each chunk is one of them.
//!
//! Lists of numbers are delta-encoded: each is stored as the difference from the one before. Sequence ids,
//! offsets and ack ids mostly grow in small steps, so the reference to an unacknowledged message typically
//! takes two to five bytes.

use bytes::Bytes;

use super::{CheckpointError, MessageRef, ReceiptsCheckpoint, decode_part, encode_part};
use crate::log::records::fields::{
    StoredEnum, decode_groups, delta_decode, delta_encode, encode_names,
};
use crate::log::{
    AckKey, BootId, DeliveryCounts, Disconnected, EndReason, EndedStream, EventId, EventSubject,
    Fingerprint, HandlerState, Offset, Ownership, PresenceNotification, ProducerEpoch,
    SessionIdentity, Time, TokenExpiry, generated as stored,
};
use crate::wire::{GroupName, SequenceId};

/// The sessions of a chunk.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ChunkCheckpoint {
    /// The sessions, sorted by connection id.
    pub sessions: Vec<SessionCheckpoint>,
    /// The `disconnected` events not yet delivered to the application, sorted by connection id.
    pub pending_notifications: Vec<Disconnected>,
    /// The delivery audit's counts, summed over the chunk's ended sessions. `None` if it has no such counts,
    /// as is always the case below feature level 3.
    pub ended_counts: Option<DeliveryCounts>,
    /// The presence messages that have yet to be sent to companion groups, sorted by the connection id of the
    /// session that they are about, then oldest first.
    pub presence_messages: Vec<PresenceNotification>,
    /// The unsent presence notifications for event handlers, in the same order as `presence_messages`.
    pub presence_events: Vec<PresenceNotification>,
}

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionCheckpoint {
    /// The session's identity.
    pub identity: SessionIdentity,
    /// The groups that the session is permitted to join and leave.
    pub join_leave: PermissionRulesCheckpoint,
    /// The groups that the session is permitted to publish to.
    pub send: PermissionRulesCheckpoint,
    /// The roles that permit the session to be a worker of subscriptions.
    pub subscription_roles: Vec<String>,
    /// The groups that the session is in, sorted.
    pub groups: Vec<GroupName>,
    /// The maximum number of executed ack ids that the session remembers.
    pub ack_window_size: u32,
    /// The ack ids of the executed requests, oldest first, each with a fingerprint of its request's content.
    /// They are remembered in order to recognise duplicates.
    pub executed_acks: Vec<AckKey>,
    /// The time that the session waits for its client while detached, in seconds.
    pub retention_seconds: u32,
    /// Set if the session must end when its access token expires.
    pub token_expiry: Option<TokenExpiry>,
    /// The state that determines the next sequence id.
    pub sequence_ids: SequenceIdsCheckpoint,
    /// The sequence id and the location in the log of each unacknowledged message, oldest first.
    pub unacknowledged: Vec<(SequenceId, MessageRef)>,
    /// Set if the session's end was decided but is not in the log yet.
    pub end_reason: Option<EndReason>,
    /// The connection state: the opaque value that event handlers have set (`ce-connectionState`).
    pub state: Option<HandlerState>,
    /// The number of times that the session has passed to another boot, by a restart or a move.
    pub boot_count: u32,
    /// The offset of the session's `Opened` record. Ack floors refer to the session by it.
    pub opened_offset: Offset,
    /// The session's holder and owner.
    pub ownership: Ownership,
    /// The delivery audit's counts. Their `waiting` field, the number of messages in the outbox, is left at
    /// 0, since `unacknowledged` lists those messages. Below feature level 3 this is `None`, and all later
    /// fields of this struct are empty too.
    pub counts: Option<DeliveryCounts>,
    /// The producer epoch that the session's publishes carry.
    pub producer: Option<ProducerEpoch>,
    /// The executed requests whose acks may not have reached the client, oldest first, each with the offset
    /// of its record. The client may retry such a request under a new ack id, and the retry guard uses this
    /// list to recognise it.
    pub unconfirmed: Vec<(Offset, AckKey)>,
    /// The executed invocations, oldest first. An invocation has an invocation id rather than an ack id, so
    /// the `ack_id` field of each `AckKey` holds the hash of that id.
    pub invocations: Vec<AckKey>,
    /// The stored responses to invocations, oldest first: the hash of the invocation id, and the location of
    /// the body if there is one.
    pub responses: Vec<(u64, Option<MessageRef>)>,
    /// For each unacknowledged message, true if it is sent with a *revision*, the offset of its record. Empty
    /// if no message is. A restore can't derive these flags: they depend on the hub's history rules at the
    /// time of delivery, which may have changed since.
    pub has_revision: Vec<bool>,
    /// The outcomes of the session's joins and publishes in groups with history.
    pub receipts: ReceiptsCheckpoint,
    /// The session's most recently ended streams, oldest first. They are kept so that their ends can be
    /// reported again after a resume.
    pub ended_streams: Vec<EndedStream>,
}

impl SessionCheckpoint {
    /// Iterates over the locations of the messages that a restore must find: unacknowledged ones, and the
    /// bodies of the responses to invocations.
    pub fn message_refs(&self) -> impl Iterator<Item = MessageRef> {
        let unacknowledged = self.unacknowledged.iter().map(|(_, message)| *message);
        unacknowledged.chain(self.responses.iter().filter_map(|(_, body)| *body))
    }

    /// Iterates over the unacknowledged messages that have a revision.
    pub fn refs_with_revision(&self) -> impl Iterator<Item = MessageRef> {
        let messages = self.unacknowledged.iter().zip(&self.has_revision);
        messages
            .filter(|(_, has_revision)| **has_revision)
            .map(|((_, message), _)| *message)
    }
}

/// The groups for which a session has one permission, such as that to publish. Unrelated to the hub's rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PermissionRulesCheckpoint {
    /// True if one of the session's *roles*, the permissions that it was opened with, allows all groups.
    pub allows_all: bool,
    /// The wildcard patterns for group names that the session's roles allow.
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
    /// The number of deliveries since the last *jump*. A jump is a deliberate gap in the sequence ids that
    /// prompts the client to acknowledge.
    pub deliveries: u32,
    /// The payload delivered since the last jump, in bytes.
    pub payload_bytes: u64,
}

impl ChunkCheckpoint {
    /// Encodes the chunk in the oldest format version that can hold its contents:
    ///
    /// * 4 if it has ended streams, presence notifications, receipts, or messages with a revision;
    /// * otherwise 3 if it has counts of the delivery audit;
    /// * otherwise 1.
    pub fn encode(&self) -> Bytes {
        let mut boots = BootTable::default();
        let chunk = stored::ChunkPart {
            sessions: self
                .sessions
                .iter()
                .map(|session| stored::Session::new(session, &mut boots))
                .collect(),
            pending_notifications: self
                .pending_notifications
                .iter()
                .map(stored::Disconnected::new)
                .collect(),
            boots: boots
                .0
                .iter()
                .map(|boot| Bytes::copy_from_slice(&boot.0.to_be_bytes()))
                .collect(),
            ended_counts: self.ended_counts,
            presence_messages: self.presence_messages.iter().map(Into::into).collect(),
            presence_events: self.presence_events.iter().map(Into::into).collect(),
        };
        let has_streams = self
            .sessions
            .iter()
            .any(|session| !session.ended_streams.is_empty());
        if has_streams || !self.presence_messages.is_empty() || !self.presence_events.is_empty() {
            return encode_part(4, &chunk);
        }
        let has_counts =
            self.ended_counts.is_some() || self.sessions.iter().any(|s| s.counts.is_some());
        let has_history = chunk
            .sessions
            .iter()
            .any(|s| s.receipts.is_some() || !s.has_revision.is_empty());
        let version = if has_counts { 3 } else { 1 };
        encode_part(if has_history { 4 } else { version }, &chunk)
    }

    /// Decodes a chunk.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        let chunk: stored::ChunkPart = decode_part(bytes)?;
        let boots = BootTable::from_stored(&chunk.boots)?;
        let sessions = chunk
            .sessions
            .into_iter()
            .map(|session| session.into_checkpoint(&boots));
        let pending_notifications = chunk
            .pending_notifications
            .into_iter()
            .map(Disconnected::try_from);
        let decode_presence = |list: Vec<stored::PresenceNotification>| {
            list.into_iter()
                .map(PresenceNotification::try_from)
                .collect::<Result<_, _>>()
        };
        Ok(Self {
            sessions: sessions.collect::<Result<_, _>>()?,
            pending_notifications: pending_notifications.collect::<Result<_, _>>()?,
            ended_counts: chunk.ended_counts,
            presence_messages: decode_presence(chunk.presence_messages)?,
            presence_events: decode_presence(chunk.presence_events)?,
        })
    }
}

impl stored::Session {
    fn new(session: &SessionCheckpoint, boots: &mut BootTable) -> Self {
        let executed_ids = delta_encode(session.executed_acks.iter().map(|ack| ack.ack_id));
        let fingerprints = session
            .executed_acks
            .iter()
            .map(|ack| ack.fingerprint.to_stored());
        let Ownership {
            holder,
            attach_offset,
            owner,
            owner_since,
        } = session.ownership;
        let messages = || session.unacknowledged.iter().map(|(_, message)| message);
        let has_parts = messages().any(|message| message.part > 0);
        let responses = session
            .responses
            .iter()
            .map(|&(id, body)| stored::InvocationResponse {
                id,
                offset: body.map(|body| body.offset.0),
            });
        Self {
            connection_id: session.identity.connection_id.to_string(),
            user_id: session.identity.user_id.as_ref().map(ToString::to_string),
            subprotocol: session.identity.subprotocol.to_stored(),
            custom_subprotocol: session.identity.custom_subprotocol.clone(),
            join_leave: stored::PermissionRules::from_non_empty(&session.join_leave),
            send: stored::PermissionRules::from_non_empty(&session.send),
            subscription_roles: session.subscription_roles.clone(),
            groups: encode_names(&session.groups),
            ack_window_size: session.ack_window_size,
            executed_ack_ids: executed_ids.into_iter().map(|delta| delta as i64).collect(),
            executed_fingerprints: fingerprints.collect(),
            retention_seconds: session.retention_seconds,
            token_expiry: session.token_expiry.map_or(0, |expiry| expiry.time().0),
            last_sequence_id: session.sequence_ids.last,
            deliveries_since_jump: session.sequence_ids.deliveries,
            payload_bytes_since_jump: session.sequence_ids.payload_bytes,
            unacknowledged_ids: delta_encode(session.unacknowledged.iter().map(|(id, _)| *id)),
            unacknowledged_offsets: delta_encode(messages().map(|message| message.offset.0)),
            unacknowledged_parts: messages()
                .map(|message| message.part)
                .filter(|_| has_parts)
                .collect(),
            end_reason: session.end_reason.map_or(0, EndReason::to_stored),
            state: session.state.as_ref().map(|state| state.0.clone()),
            boot_count: session.boot_count,
            number: session.opened_offset.0,
            holder: boots.intern(holder),
            attach_offset: attach_offset.0,
            owner: boots.intern(owner),
            owner_since: owner_since.0.wrapping_sub(attach_offset.0) as i64,
            counts: session.counts,
            producer: session.producer,
            unconfirmed: session
                .unconfirmed
                .iter()
                .map(|(_, ack)| (*ack).into())
                .collect(),
            unconfirmed_offsets: delta_encode(
                session.unconfirmed.iter().map(|(offset, _)| offset.0),
            ),
            invocations: session
                .invocations
                .iter()
                .copied()
                .map(Into::into)
                .collect(),
            responses: responses.collect(),
            has_revision: session.has_revision.clone(),
            receipts: session.receipts.to_stored(),
            ended_streams: session.ended_streams.iter().map(Into::into).collect(),
        }
    }

    pub(super) fn into_checkpoint(
        self,
        boots: &BootTable,
    ) -> Result<SessionCheckpoint, CheckpointError> {
        let executed_acks = self.executed_acks()?;
        let unacknowledged = self.unacknowledged()?;
        if self.unconfirmed.len() != self.unconfirmed_offsets.len() {
            return Err(CheckpointError::Invalid("list of unconfirmed requests"));
        }
        // A session has fewer than 2^53 messages (R2). Larger counts could overflow.
        let DeliveryCounts {
            delivered,
            acknowledged,
            expired,
            ended_unacknowledged,
            ..
        } = self.counts.unwrap_or_default();
        if (delivered | acknowledged | expired | ended_unacknowledged) >> 53 > 0 {
            return Err(CheckpointError::Invalid("count of messages"));
        }
        let unconfirmed_offsets = delta_decode(&self.unconfirmed_offsets).map(Offset);
        let body_at = |offset| MessageRef {
            offset: Offset(offset),
            part: 0,
        };
        Ok(SessionCheckpoint {
            has_revision: self.has_revision,
            receipts: ReceiptsCheckpoint::from_stored(self.receipts)?,
            counts: self.counts,
            producer: self.producer,
            unconfirmed: unconfirmed_offsets
                .zip(self.unconfirmed.into_iter().map(Into::into))
                .collect(),
            invocations: self.invocations.into_iter().map(Into::into).collect(),
            responses: self
                .responses
                .iter()
                .map(|stored| (stored.id, stored.offset.map(body_at)))
                .collect(),
            ended_streams: self.ended_streams.into_iter().map(Into::into).collect(),
            identity: SessionIdentity::from_stored(
                &self.connection_id,
                self.user_id.as_deref(),
                self.subprotocol,
                self.custom_subprotocol,
            )?,
            groups: decode_groups(&self.groups)?,
            ack_window_size: self.ack_window_size,
            executed_acks,
            retention_seconds: self.retention_seconds,
            token_expiry: TokenExpiry::new(Time(self.token_expiry)),
            sequence_ids: SequenceIdsCheckpoint {
                last: self.last_sequence_id,
                deliveries: self.deliveries_since_jump,
                payload_bytes: self.payload_bytes_since_jump,
            },
            unacknowledged,
            end_reason: EndReason::from_stored_optional(self.end_reason)?,
            join_leave: stored::PermissionRules::into_checkpoint(self.join_leave)?,
            send: stored::PermissionRules::into_checkpoint(self.send)?,
            subscription_roles: self.subscription_roles,
            state: self.state.map(HandlerState),
            boot_count: self.boot_count.min(EventId::BOOTS_MAX),
            opened_offset: Offset(self.number),
            ownership: Ownership {
                holder: boots.get(self.holder)?,
                attach_offset: Offset(self.attach_offset),
                owner: boots.get(self.owner)?,
                owner_since: Offset(self.attach_offset.wrapping_add(self.owner_since as u64)),
            },
        })
    }

    /// Decodes the remembered ack ids, oldest first.
    fn executed_acks(&self) -> Result<Vec<AckKey>, CheckpointError> {
        let ids: Vec<u64> = self
            .executed_ack_ids
            .iter()
            .map(|delta| *delta as u64)
            .collect();
        if ids.len() != self.executed_fingerprints.len()
            || ids.len() > self.ack_window_size as usize
        {
            return Err(CheckpointError::Invalid("ack window"));
        }
        let pairs = delta_decode(&ids).zip(&self.executed_fingerprints);
        let keys = pairs.map(|(ack_id, hash)| AckKey {
            ack_id,
            fingerprint: Fingerprint::from_stored(*hash),
        });
        Ok(keys.collect())
    }

    /// Decodes the sequence ids and locations of the unacknowledged messages, oldest first.
    fn unacknowledged(&self) -> Result<Vec<(u64, MessageRef)>, CheckpointError> {
        let count = self.unacknowledged_ids.len();
        let optional = [self.unacknowledged_parts.len(), self.has_revision.len()];
        if self.unacknowledged_offsets.len() != count
            || optional.iter().any(|len| ![0, count].contains(len))
        {
            return Err(CheckpointError::Invalid("list of messages"));
        }
        let offsets = delta_decode(&self.unacknowledged_offsets);
        let parts = self
            .unacknowledged_parts
            .iter()
            .copied()
            .chain(std::iter::repeat(0));
        let messages = offsets.zip(parts).map(|(offset, part)| MessageRef {
            offset: Offset(offset),
            part,
        });
        let entries: Vec<_> = delta_decode(&self.unacknowledged_ids)
            .zip(messages)
            .collect();
        let is_ascending = entries.is_sorted_by(|(id, _), (next, _)| id < next);
        if !is_ascending
            || entries
                .last()
                .is_some_and(|(id, _)| *id > self.last_sequence_id)
        {
            return Err(CheckpointError::Invalid("sequence id"));
        }
        Ok(entries)
    }
}

impl stored::PermissionRules {
    /// Returns the stored form of one of a session's permissions, or `None` if it allows and denies nothing.
    fn from_non_empty(rules: &PermissionRulesCheckpoint) -> Option<Self> {
        (*rules != PermissionRulesCheckpoint::default()).then(|| Self {
            allows_all: rules.allows_all,
            patterns: rules.patterns.clone(),
            allowed: encode_names(&rules.allowed),
            denied: encode_names(&rules.denied),
        })
    }

    fn into_checkpoint(rules: Option<Self>) -> Result<PermissionRulesCheckpoint, CheckpointError> {
        let Self {
            allows_all,
            patterns,
            allowed,
            denied,
        } = rules.unwrap_or_default();
        Ok(PermissionRulesCheckpoint {
            allows_all,
            patterns,
            allowed: decode_groups(&allowed)?,
            denied: decode_groups(&denied)?,
        })
    }
}

impl stored::Disconnected {
    fn new(disconnected: &Disconnected) -> Self {
        let Disconnected {
            subject,
            number,
            time,
            reason,
        } = disconnected;
        Self {
            connection_id: subject.identity.connection_id.to_string(),
            user_id: subject.identity.user_id.as_ref().map(ToString::to_string),
            subprotocol: subject.identity.subprotocol.to_stored(),
            custom_subprotocol: subject.identity.custom_subprotocol.clone(),
            state: subject.state.as_ref().map(|state| state.0.clone()),
            number: *number,
            time: time.0,
            reason: reason.clone(),
        }
    }
}

impl TryFrom<stored::Disconnected> for Disconnected {
    type Error = CheckpointError;

    fn try_from(event: stored::Disconnected) -> Result<Self, CheckpointError> {
        Ok(Self {
            subject: EventSubject {
                identity: SessionIdentity::from_stored(
                    &event.connection_id,
                    event.user_id.as_deref(),
                    event.subprotocol,
                    event.custom_subprotocol,
                )?,
                state: event.state.map(HandlerState),
            },
            number: event.number,
            time: Time(event.time),
            reason: event.reason,
        })
    }
}

/// The boot id that encodes "no holder" or "no owner".
const NO_BOOT: BootId = BootId(0);

/// The boots that a chunk's sessions refer to, in order of first use. A session stores an index into this
/// table instead of a 16-byte boot id.
#[derive(Default)]
pub(super) struct BootTable(pub(super) Vec<BootId>);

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

    fn from_stored(ids: &[Bytes]) -> Result<Self, CheckpointError> {
        let boot = |bytes: &Bytes| bytes[..].try_into().map(u128::from_be_bytes).map(BootId);
        let boots = ids.iter().map(boot).collect::<Result<_, _>>();
        boots
            .map(Self)
            .map_err(|_| CheckpointError::Invalid("boot"))
    }

    fn get(&self, index: u32) -> Result<Option<BootId>, CheckpointError> {
        let boot = self
            .0
            .get(index as usize)
            .ok_or(CheckpointError::Invalid("boot"))?;
        Ok(Some(*boot).filter(|boot| *boot != NO_BOOT))
    }
}
