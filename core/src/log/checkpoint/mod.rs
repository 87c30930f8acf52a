//! The contents of a checkpoint: a hub's state as plain data, in parts that are stored separately.
//!
//! ```text
//! key                        contents
//! hub                        the "hub part": hub-wide state, and the offset that each chunk covers
//! definitions                a copy of the rules, the subscriptions' settings, the starts and the revocations, for a repair
//! revocations/<page>         a page of revocations; the hub part has those that don't fill one yet
//! definitions/<page>         a copy of such a page, for the definitions
//! chunk/0000 .. chunk/1023   the sessions whose connection ids hash to this chunk, and the tombstones of ended ones
//! requests/<kind>/<page>     a page of remembered application requests or message ids
//! history/<id>               a page of the messages that groups keep as history
//! held/<id>                  a page of the messages that an ordered subscription holds, without their content
//! message/<offset>.<part>    a copy of a message that a session needs and that may be trimmed from the log;
//!                            both numbers are decimal, the offset with 20 digits
//! ```
//!
//! A part covers an offset if it reflects all records up to that offset. A session never changes its chunk.
//! A chunk refers to its sessions' unacknowledged messages by record offset and index within the record, and to
//! those of a burst by the first one and their number. The messages themselves stay in the log. A message that
//! a session still needs is copied to a `message/` key before its record is trimmed.
//!
//! Each part is one byte with the format version, followed by CBOR. Decoding fails on an unknown
//! version, an unknown enum value or inconsistent data, because a partly restored session would assign
//! its sequence ids to different messages than before (R1).

mod audit;
mod chunk;
mod definitions;
mod group_states;
mod history;
mod hub;
mod message;
mod older_acks;
mod receipts;
mod requests;
mod retained_log;
mod starts;
mod subscriptions;
#[cfg(test)]
mod tests;
mod tokens;
mod tombstones;

pub use audit::{DeliveryCounts, PublishCounts};
pub use chunk::{
    AccessListCheckpoint, ChunkCheckpoint, MembershipNotice, SequenceIdGenerator,
    SessionCheckpoint, StoredLatest, StoredRun,
};
pub use definitions::{DefinitionsCheckpoint, SubscriptionDefinition};
pub use group_states::GroupStatesCheckpoint;
pub use history::{
    ForgottenGroupsCheckpoint, HashList, HistoryCheckpoint, HistoryItem, HistoryMessage, Mark,
    PartialSendsCheckpoint, decode_history_page, encode_history_page,
};
pub use hub::{AppliedAppends, HubCheckpoint, NodeCheckpoint, Resignation, RulesCheckpoint};
pub use message::MessageCheckpoint;
pub use older_acks::{AckRange, OlderAcks};
pub use receipts::{Receipt, ReceiptsCheckpoint};
pub use requests::{
    REQUESTS_PER_PAGE, RememberedRequest, RequestKind, RequestPage, RequestRange,
    RequestsCheckpoint, decode_requests, encode_requests,
};
pub use retained_log::{LogSpan, OffsetRange, RetainedLogCheckpoint};
pub use starts::Start;
pub use subscriptions::{
    BacklogCheckpoint, DeathCause, EarlierRetention, HeldPage, Lease, OpenMessage, OrderCheckpoint,
    ReasonRef, SubscriptionCheckpoint, SubscriptionCounts, SubscriptionsCheckpoint, Worker,
};
pub use tokens::{
    REVOCATIONS_PER_PAGE, Removals, RevocationsCheckpoint, TokenCheckpoint, decode_revocations,
    encode_revocations,
};
pub use tombstones::{AwaitedHandoff, ExecutedIds, TombstoneCheckpoint};

use bytes::Bytes;
use minicbor::{Decode, Encode, decode};
use xxhash_rust::xxh3::xxh3_64;

use super::Offset;
use crate::cbor;
use crate::wire::ConnectionId;
use crate::wire::limits::STREAM_RECORD_PARTS_MAX;

/// The highest version of the checkpoint parts that this build reads and writes.
pub const CHECKPOINT_VERSION: u8 = 3;

/// The version of the checkpoint parts that every build reads.
const FIRST_CHECKPOINT_VERSION: u8 = 1;

/// The number of chunks that sessions are hashed into. Part of the checkpoint format.
pub const CHUNKS: u16 = 1024;

/// Returns the chunk that a session belongs to.
pub fn chunk_of(connection_id: &ConnectionId) -> u16 {
    (xxh3_64(connection_id.as_str().as_bytes()) % u64::from(CHUNKS)) as u16
}

/// Identifies a message by its record and its index within that record, the `<offset>` and `<part>` of a
/// `message/` key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
pub struct MessageRef {
    /// The record's offset.
    #[n(0)]
    pub offset: Offset,
    /// The index within the record, starting at 0: the `PART` of a job's position. A publish to several groups
    /// has one message per group, and a transaction one per item.
    #[n(1)]
    pub part: u32,
}

/// Marks the `part` of a reference to joined parts of a stream. Its lowest `INDEX_BITS` are the last part's index
/// in its record, and the bits in between are the number of parts before that one.
const JOINED_FLAG: u32 = 1 << 31;
const INDEX_BITS: u32 = STREAM_RECORD_PARTS_MAX.ilog2();

impl MessageRef {
    /// The maximum number of parts that can be joined to a later one.
    pub const JOINED_MAX: u32 = (JOINED_FLAG >> INDEX_BITS) - 1;

    /// Returns the reference to the message that joins this part of a stream and the `earlier` ones before it. No
    /// record contains that message, so a checkpoint always copies it.
    pub fn joined_with(self, earlier: u32) -> Self {
        if earlier == 0 {
            return self;
        }
        Self {
            part: JOINED_FLAG | earlier << INDEX_BITS | self.part,
            ..self
        }
    }

    /// Returns true if this reference to a delivered message is from [`joined_with`](Self::joined_with). Don't ask
    /// this of a mere place, whose `part` may be `u32::MAX`.
    pub fn is_joined(self) -> bool {
        self.part >= JOINED_FLAG
    }

    /// Returns the place in the log of a delivered message, or of its last part if it is joined.
    pub fn last_part(self) -> Self {
        if !self.is_joined() {
            return self;
        }
        Self {
            part: self.part % (1 << INDEX_BITS),
            ..self
        }
    }

    /// Returns a reference to the first message of the record at `offset`.
    pub fn at(offset: Offset) -> Self {
        Self { offset, part: 0 }
    }

    /// Returns the lowest reference that follows all messages of the record at `offset`.
    pub fn after(offset: Offset) -> Self {
        Self::at(Offset(offset.0.saturating_add(1)))
    }

    /// Returns the highest reference that precedes the record at `offset`, which must not be 0.
    pub fn before(offset: Offset) -> Self {
        Self::last_of(Offset(offset.0.saturating_sub(1)))
    }

    /// Returns the highest reference within the record at `offset`.
    pub fn last_of(offset: Offset) -> Self {
        Self {
            offset,
            part: u32::MAX,
        }
    }

    /// Returns the highest reference that precedes this one.
    pub fn previous(self) -> Self {
        match self.part.checked_sub(1) {
            Some(part) => Self { part, ..self },
            None => Self::before(self.offset),
        }
    }

    /// Returns the reference to the next index in the same record, whether or not such a message exists.
    pub fn next(self) -> Self {
        Self {
            part: self.part.saturating_add(1),
            ..self
        }
    }
}

/// A change to one stored checkpoint part.
///
/// Each change is atomic, but changes that are written together may be stored in any order. `K` is the key
/// type: [`CheckpointKey`] in this crate, and an opaque `String` in the storage layer.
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
            Self::Save {
                key,
                covered_offset,
                bytes,
            } => CheckpointChange::Save {
                key: key.to_string(),
                covered_offset,
                bytes,
            },
            Self::Delete { key } => CheckpointChange::Delete {
                key: key.to_string(),
            },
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
    /// A page of the application requests or message ids that the hub remembers in order to detect retries.
    Requests(RequestPage),
    /// A copy of a message.
    Message(MessageRef),
    /// The page of the hub's history with this id.
    History(u64),
    /// The [`DefinitionsCheckpoint`].
    Definitions,
    /// The page of revocations with this number, for the hub part.
    Revocations(u64),
    /// The same page, for the definitions.
    RevocationsCopy(u64),
    /// The [`HeldPage`] with this id.
    Held(u64),
}

impl CheckpointKey {
    /// Parses the key of the stored part `bytes`.
    ///
    /// # Errors
    /// Fails if the key is unknown. If the part's version is unknown too, a newer build has written it, and the error
    /// says so.
    pub fn of_part(key: &str, bytes: &[u8]) -> Result<Self, CheckpointError> {
        match (Self::parse(key), bytes.first()) {
            (Some(key), _) => Ok(key),
            (None, Some(&version)) if version > CHECKPOINT_VERSION => {
                Err(CheckpointError::UnknownVersion(version))
            }
            (None, _) => Err(CheckpointError::Invalid("key")),
        }
    }

    /// Parses a key. Returns `None` if it is malformed.
    pub fn parse(key: &str) -> Option<Self> {
        let parse_number = |text: &str, digits: usize| {
            let is_decimal = text.len() >= digits && text.bytes().all(|b| b.is_ascii_digit());
            if !is_decimal {
                return None;
            }
            text.parse::<u64>().ok()
        };
        if key == "hub" {
            return Some(Self::Hub);
        }
        if key == "definitions" {
            return Some(Self::Definitions);
        }
        if let Some(chunk) = key.strip_prefix("chunk/") {
            let chunk = u16::try_from(parse_number(chunk, 4)?).ok()?;
            return (chunk < CHUNKS).then_some(Self::Chunk(chunk));
        }
        if let Some((kind, page)) = key
            .strip_prefix("requests/")
            .and_then(|page| page.split_once('/'))
        {
            let kind = RequestKind::ALL
                .into_iter()
                .find(|candidate| candidate.name() == kind)?;
            return Some(Self::Requests(RequestPage {
                kind,
                number: parse_number(page, 20)?,
            }));
        }
        if let Some(id) = key.strip_prefix("history/") {
            return parse_number(id, 20).map(Self::History);
        }
        if let Some(id) = key.strip_prefix("held/") {
            return parse_number(id, 20).map(Self::Held);
        }
        if let Some(page) = key.strip_prefix("revocations/") {
            return parse_number(page, 20).map(Self::Revocations);
        }
        if let Some(page) = key.strip_prefix("definitions/") {
            return parse_number(page, 20).map(Self::RevocationsCopy);
        }
        let (offset, part) = key.strip_prefix("message/")?.split_once('.')?;
        let part = u32::try_from(parse_number(part, 1)?).ok()?;
        Some(Self::Message(MessageRef {
            offset: Offset(parse_number(offset, 20)?),
            part,
        }))
    }
}

impl std::fmt::Display for CheckpointKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Hub => f.write_str("hub"),
            Self::Definitions => f.write_str("definitions"),
            Self::Chunk(chunk) => write!(f, "chunk/{chunk:04}"),
            Self::Requests(RequestPage { kind, number }) => {
                write!(f, "requests/{}/{number:020}", kind.name())
            }
            Self::History(id) => write!(f, "history/{id:020}"),
            Self::Held(id) => write!(f, "held/{id:020}"),
            Self::Revocations(page) => write!(f, "revocations/{page:020}"),
            Self::RevocationsCopy(page) => write!(f, "definitions/{page:020}"),
            Self::Message(MessageRef { offset, part }) => {
                write!(f, "message/{:020}.{part}", offset.0)
            }
        }
    }
}

/// An error from decoding or restoring a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// The stored part has no bytes.
    #[error("the checkpoint is empty")]
    Empty,
    /// The format version is unknown to this build.
    #[error("checkpoint version {0} is unknown; this build reads version {CHECKPOINT_VERSION}")]
    UnknownVersion(u8),
    /// The bytes are malformed, lack a field, or contain a value that is invalid or unknown.
    #[error("the checkpoint is damaged: {0}")]
    Damaged(String),
    /// The named field is out of range, or inconsistent with another field.
    #[error("the checkpoint has no valid {0}")]
    Invalid(&'static str),
    /// The checkpoint covers records that the log does not have. It belongs to another log, or the log has
    /// lost its newest records.
    #[error("the checkpoint covers records that are not in the log")]
    AheadOfLog,
    /// A message that a session needs is neither in the log nor copied into the checkpoint.
    #[error("a message that the checkpoint refers to is missing")]
    MissingMessage,
    /// A chunk is missing, or is an older version than the one that the hub part refers to.
    #[error("a chunk of the checkpoint is missing or too old")]
    StaleChunk,
}

impl From<decode::Error> for CheckpointError {
    fn from(error: decode::Error) -> Self {
        Self::Damaged(error.to_string())
    }
}

fn encode_part(part: &impl Encode<()>) -> Bytes {
    encode_part_as(FIRST_CHECKPOINT_VERSION, part)
}

fn encode_part_as(version: u8, part: &impl Encode<()>) -> Bytes {
    let mut out = vec![version];
    cbor::append(part, &mut out);
    // A store may keep the part in memory.
    out.shrink_to_fit();
    out.into()
}

fn decode_part<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, CheckpointError> {
    let (&version, encoded) = bytes.split_first().ok_or(CheckpointError::Empty)?;
    if !(FIRST_CHECKPOINT_VERSION..=CHECKPOINT_VERSION).contains(&version) {
        return Err(CheckpointError::UnknownVersion(version));
    }
    Ok(cbor::decode_all(encoded)?)
}
