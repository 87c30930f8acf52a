//! The checkpoint parts that hold sessions. A checkpoint is stored in parts, and each chunk is one of them.

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{
    CheckpointError, DeliveryCounts, MessageRef, OlderAcks, ReceiptsCheckpoint, TokenCheckpoint,
    TombstoneCheckpoint, decode_part, encode_part, encode_part_as,
};
use crate::cbor;
use crate::log::{
    AckKey, ClientKey, Disconnected, EndReason, EndedStream, EventId, GroupStatesCheckpoint,
    HandlerState, LatestPublisher, Offset, Ownership, PresenceNotification, ProducerEpoch,
    SECOND_VERSION, SessionIdentity, THIRD_VERSION,
};
use crate::wire::{AckId, GroupName, Metadata, SequenceId};

/// The sessions of a chunk.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct ChunkCheckpoint {
    /// The sessions, sorted by connection id.
    #[n(0)]
    pub sessions: Vec<SessionCheckpoint>,
    /// The `disconnected` events not yet delivered to the application, sorted by connection id.
    #[n(1)]
    pub pending_notifications: Vec<Disconnected>,
    /// The delivery audit's counts, summed over the chunk's ended sessions. `None` if it has no such counts.
    #[n(2)]
    pub ended_counts: Option<DeliveryCounts>,
    /// The presence messages that have yet to be sent to companion groups, sorted by the connection id of the
    /// session that they are about, then oldest first.
    #[n(3)]
    pub presence_messages: Vec<PresenceNotification>,
    /// The unsent presence notifications for event handlers, in the same order as `presence_messages`.
    #[n(4)]
    pub presence_events: Vec<PresenceNotification>,
    /// The tombstones of the chunk's ended sessions, oldest first.
    #[cbor(n(5), skip_if = "Vec::is_empty")]
    pub tombstones: Vec<TombstoneCheckpoint>,
    /// The unsent notifications of group state, in the same order as `presence_messages`. Since version 3.
    #[cbor(n(6), skip_if = "Vec::is_empty")]
    pub state_notifications: Vec<PresenceNotification>,
}

/// The stored state of a session.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct SessionCheckpoint {
    /// The session's identity.
    #[n(0)]
    pub identity: SessionIdentity,
    /// The groups that the session is permitted to join and leave.
    #[n(1)]
    pub join_leave: AccessListCheckpoint,
    /// The groups that the session is permitted to publish to.
    #[n(2)]
    pub send: AccessListCheckpoint,
    /// The roles that permit the session to be a worker of subscriptions.
    #[n(3)]
    pub subscription_roles: Vec<String>,
    /// The groups that the session is in, sorted.
    #[n(4)]
    pub groups: Vec<GroupName>,
    /// The maximum number of entries in `executed_acks` and `older_acks` together.
    #[n(5)]
    pub ack_window_size: u32,
    /// The ack ids of the recently executed requests, oldest first, each with a fingerprint of its content.
    /// They are remembered in order to recognise duplicates.
    #[cbor(n(6), with = "cbor::deltas")]
    pub executed_acks: Vec<AckKey>,
    /// The time that the session waits for its client while detached, in seconds.
    #[n(7)]
    pub retention_seconds: u32,
    /// The session's access token.
    #[n(8)]
    pub token: TokenCheckpoint,
    /// The state that determines the next sequence id.
    #[n(9)]
    pub sequence_ids: SequenceIdGenerator,
    /// The unacknowledged messages, oldest first.
    #[cbor(n(10), with = "cbor::deltas")]
    pub unacknowledged: Vec<StoredRun>,
    /// Set if the session's end was decided but is not in the log yet.
    #[cbor(n(11), decode_with = "cbor::strict")]
    pub end_reason: Option<EndReason>,
    /// The connection state: the opaque value that event handlers have set (`ce-connectionState`).
    #[n(12)]
    pub state: Option<HandlerState>,
    /// The number of times that the session has passed to another boot, by a restart or a move.
    #[n(13)]
    pub boot_count: u32,
    /// The offset of the session's `Opened` record. Ack floors refer to the session by it.
    #[n(14)]
    pub opened_offset: Offset,
    /// The session's holder and owner.
    #[n(15)]
    pub ownership: Ownership,
    /// The delivery audit's counts. Their `waiting` field, the number of messages in the outbox, is left at
    /// 0, since `unacknowledged` lists those messages.
    #[n(16)]
    pub counts: DeliveryCounts,
    /// The producer epoch that the session's publishes carry.
    #[n(17)]
    pub producer: Option<ProducerEpoch>,
    /// The executed requests whose acks may not have reached the client, oldest first, each with the offset
    /// of its record. The client may retry such a request under a new ack id, and the retry guard uses this
    /// list to recognise it.
    #[n(18)]
    pub unconfirmed: Vec<(Offset, AckKey)>,
    /// The executed invocations, oldest first. An invocation has an invocation id rather than an ack id, so
    /// the `ack_id` field of each `AckKey` holds the hash of that id.
    #[n(19)]
    pub invocations: Vec<AckKey>,
    /// The stored responses to invocations, oldest first: the hash of the invocation id, and the location of
    /// the body if there is one.
    #[n(20)]
    pub responses: Vec<(u64, Option<MessageRef>)>,
    /// For each run in `unacknowledged`, true if its messages are sent with a revision, the offset of their
    /// record. Empty if no message is. A restore can't derive these flags: they depend on the hub's history rules
    /// at the time of delivery, which may have changed since.
    #[n(21)]
    pub has_revision: Vec<bool>,
    /// The outcomes of the session's joins and publishes in groups with history.
    #[n(22)]
    pub receipts: ReceiptsCheckpoint,
    /// The session's most recently ended streams, oldest first. They are kept so that their ends can be
    /// reported again after a resume.
    #[n(23)]
    pub ended_streams: Vec<EndedStream>,
    /// The session's metadata in each of its groups in which it has any, sorted by group.
    #[n(24)]
    pub member_metadata: Vec<(GroupName, Metadata)>,
    /// True if the session is away.
    #[n(25)]
    pub is_away: bool,
    /// The ack ids that were executed before those in `executed_acks`.
    #[n(26)]
    pub older_acks: OlderAcks,
    /// True if the session is extended, and the hub had room for its tombstone when it opened.
    #[cbor(n(27), skip_if = "cbor::is_false")]
    pub gets_tombstone: bool,
    /// The session's client, if the session is extended.
    #[n(28)]
    pub client: Option<ClientKey>,
    /// The ack ids in the [`Record::overtaken`](crate::log::Record::overtaken) of the session's latest records, oldest first.
    #[cbor(n(29), skip_if = "cbor::is_empty")]
    pub overtaken: Vec<AckId>,
    /// The removals from groups that the client may not have been told, oldest first.
    #[cbor(n(30), skip_if = "cbor::is_empty")]
    pub removals: Vec<MembershipNotice>,
    /// The messages in `unacknowledged` that a newer one can replace, oldest first. Since version 2.
    #[cbor(n(31), skip_if = "cbor::is_empty")]
    pub latest: Vec<StoredLatest>,
    /// Like `removals`, for the additions to groups. They stand apart, or an older build would take them for removals.
    #[cbor(n(32), skip_if = "cbor::is_empty")]
    pub additions: Vec<MembershipNotice>,
    /// Set if the session's `unconfirmed` requests have receipts: the offset up to which pongs have confirmed earlier ones.
    /// Since version 3.
    #[n(33)]
    pub receipts_confirmed: Option<Offset>,
    /// The roles that permit the session to set or get group states.
    #[cbor(n(34), skip_if = "cbor::is_empty")]
    pub state_roles: Vec<String>,
    /// Set once the session has used group state. Since version 3.
    #[n(35)]
    pub group_states: Option<GroupStatesCheckpoint>,
}

/// Marks a waiting message that was published with `latest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct StoredLatest {
    /// The message's sequence id.
    #[n(0)]
    pub id: SequenceId,
    /// Who has published it.
    #[n(1)]
    pub publisher: LatestPublisher,
}

/// Says that the application has added an extended session to groups, or has removed it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MembershipNotice {
    /// The session's last sequence id before the change.
    #[n(0)]
    pub after: SequenceId,
    /// The offset of the `Added` or `Removed` record.
    #[n(1)]
    pub offset: Offset,
    /// The groups that the record names, or for a removal, those that the session has left.
    #[n(2)]
    pub groups: Vec<GroupName>,
}

impl SessionCheckpoint {
    /// Checks that the fields are consistent with each other.
    fn validate(&self) -> Result<(), CheckpointError> {
        let ack_entries = self.executed_acks.len() + self.older_acks.ranges.len();
        if ack_entries > self.ack_window_size as usize || !self.older_acks.is_valid() {
            return Err(CheckpointError::Invalid("ack window"));
        }
        if ![0, self.unacknowledged.len()].contains(&self.has_revision.len()) {
            return Err(CheckpointError::Invalid("list of messages"));
        }
        let runs = &self.unacknowledged;
        let is_ascending = runs.is_sorted_by(|run, next| run.last_id() < next.first_id);
        if !is_ascending || runs.last().map(StoredRun::last_id) > Some(self.sequence_ids.last) {
            return Err(CheckpointError::Invalid("sequence id"));
        }
        // A session has fewer than 2^53 messages (R2). Larger counts could overflow.
        let DeliveryCounts {
            delivered,
            acknowledged,
            expired,
            ended_unacknowledged,
            ..
        } = self.counts;
        if (delivered | acknowledged | expired | ended_unacknowledged) >> 53 > 0 {
            return Err(CheckpointError::Invalid("count of messages"));
        }
        Ok(())
    }
}

/// One unacknowledged message, or several of one burst. Their sequence ids are consecutive, and so are the offsets of
/// their records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredRun {
    /// The sequence id of the first message.
    pub first_id: SequenceId,
    /// The location in the log of the first message.
    pub first: MessageRef,
    /// The number of messages after the first.
    pub followers: u8,
}

impl StoredRun {
    /// Returns the run of one message.
    pub fn single(id: SequenceId, message_ref: MessageRef) -> Self {
        Self {
            first_id: id,
            first: message_ref,
            followers: 0,
        }
    }

    /// Returns the number of messages.
    pub fn message_count(&self) -> usize {
        usize::from(self.followers) + 1
    }

    /// Returns the sequence id and the location of the message at `index`.
    pub fn message(&self, index: usize) -> (SequenceId, MessageRef) {
        let message_ref = MessageRef {
            offset: Offset(self.first.offset.0 + index as u64),
            ..self.first
        };
        (self.first_id + index as u64, message_ref)
    }

    fn last_id(&self) -> SequenceId {
        self.first_id + u64::from(self.followers)
    }
}

/// The groups for which a session has one permission, such as that to publish.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AccessListCheckpoint {
    /// True if one of the session's roles allows all groups.
    #[n(0)]
    pub allows_all: bool,
    /// The wildcard patterns for group names that the session's roles allow.
    #[n(1)]
    pub patterns: Vec<String>,
    /// The groups that roles allow by exact name.
    #[n(2)]
    pub allowed: Vec<GroupName>,
    /// The groups for which the application has revoked the permission.
    #[n(3)]
    pub denied: Vec<GroupName>,
    /// The groups for which the application has granted it.
    #[n(4)]
    pub granted: Vec<GroupName>,
}

/// A session's sequence id generator (R2): the last assigned id, and the amount delivered since the last jump.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct SequenceIdGenerator {
    /// The last sequence id assigned, or 0 if there is none.
    #[n(0)]
    pub last: SequenceId,
    /// The number of deliveries since the last jump. A jump is a deliberate gap in the sequence ids that
    /// prompts the client to acknowledge.
    #[n(1)]
    pub deliveries: u32,
    /// The payload delivered since the last jump, in bytes.
    #[n(2)]
    pub payload_bytes: u64,
}

impl ChunkCheckpoint {
    /// Encodes the chunk.
    pub fn encode(&self) -> Bytes {
        let needs_third = |session: &SessionCheckpoint| {
            session.receipts_confirmed.is_some() || session.group_states.is_some()
        };
        if self.sessions.iter().any(needs_third) || !self.state_notifications.is_empty() {
            return encode_part_as(THIRD_VERSION, self);
        }
        let needs_second =
            |session: &SessionCheckpoint| session.identity.is_hidden || !session.latest.is_empty();
        if self.sessions.iter().any(needs_second) {
            return encode_part_as(SECOND_VERSION, self);
        }
        encode_part(self)
    }

    /// Decodes a chunk.
    ///
    /// # Errors
    /// Fails if the bytes are empty, of an unknown version, damaged or inconsistent.
    pub fn decode(bytes: Bytes) -> Result<Self, CheckpointError> {
        let mut chunk: Self = decode_part(&bytes)?;
        for session in &mut chunk.sessions {
            session.validate()?;
            session.boot_count = session.boot_count.min(EventId::BOOTS_MAX);
        }
        for tombstone in &chunk.tombstones {
            if !tombstone.executed.is_valid() {
                return Err(CheckpointError::Invalid("tombstone"));
            }
        }
        Ok(chunk)
    }
}

/// The third number has `first.part` in its low 32 bits, and `followers` above them. So a run of one message needs no
/// extra byte.
impl cbor::deltas::Row<3> for StoredRun {
    fn to_row(&self) -> [u64; 3] {
        let rest = u64::from(self.followers) << u32::BITS | u64::from(self.first.part);
        [self.first_id, self.first.offset.0, rest]
    }

    fn from_row([first_id, offset, rest]: [u64; 3]) -> Option<Self> {
        let followers = u8::try_from(rest >> u32::BITS).ok()?;
        // The last message's id and offset must exist too.
        first_id.max(offset).checked_add(followers.into())?;
        let first = MessageRef {
            offset: Offset(offset),
            part: rest as u32,
        };
        Some(Self {
            first_id,
            first,
            followers,
        })
    }
}
