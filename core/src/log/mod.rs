//! Records, checkpoints and their stable encoding.
//!
//! A hub's log is a sequence of [`Record`]s, each at an [`Offset`]. A checkpoint is a snapshot of the state
//! that results from folding the log. Storage and the fold itself are outside this module.
//!
//! # Stored encoding
//!
//! A record or a checkpoint part is one byte with the format version, followed by CBOR (RFC 8949).
//! `minicbor` derives the encoding from the numbers on a type's fields and variants:
//!
//! | Type | CBOR |
//! |---|---|
//! | struct | an array with field `n` at index `n`. `None` is null, and is left out at the end |
//! | enum without data | the variant's number |
//! | enum with data | an array with the variant's number, and then its fields |
//!
//! `CONTRIBUTING.md` says how a stored type may change. In addition:
//!
//! * Readers ignore unknown fields, and must fail on an unknown variant. So an `Option` field that contains
//!   an enum, at any depth, needs `decode_with = "cbor::strict"`.
//! * A tuple, or a row in a list of differences, can't get another field. Add a list beside it.

#![cfg_attr(
    not(test),
    deny(
        clippy::wildcard_enum_match_arm,
        clippy::match_wildcard_for_single_variants,
        reason = "a new record must not get a default by accident"
    )
)]

mod checkpoint;
mod counter_set;
mod hub_time;
mod ownership;
mod page;
mod position;
mod proposer;
mod records;
mod rewind;
#[cfg(test)]
mod tests;

pub use checkpoint::{
    AccessListCheckpoint, AckRange, AppliedAppends, AwaitedHandoff, BacklogCheckpoint,
    CHECKPOINT_VERSION, CHUNKS, CheckpointChange, CheckpointError, CheckpointKey, ChunkCheckpoint,
    DeathCause, DefinitionsCheckpoint, DeliveryCounts, EarlierRetention, ExecutedIds,
    ForgottenGroupsCheckpoint, GroupStatesCheckpoint, HashList, HeldPage, HistoryCheckpoint,
    HistoryItem, HistoryMessage, HubCheckpoint, Lease, LogSpan, Mark, MembershipNotice,
    MessageCheckpoint, MessageRef, NodeCheckpoint, OffsetRange, OlderAcks, OpenMessage,
    OrderCheckpoint, PartialSendsCheckpoint, PublishCounts, REQUESTS_PER_PAGE,
    REVOCATIONS_PER_PAGE, ReasonRef, Receipt, ReceiptsCheckpoint, RememberedRequest, Removals,
    RequestKind, RequestPage, RequestRange, RequestsCheckpoint, Resignation, RetainedLogCheckpoint,
    RevocationsCheckpoint, RulesCheckpoint, SequenceIdGenerator, SessionCheckpoint, Start,
    StoredLatest, StoredRun, SubscriptionCheckpoint, SubscriptionCounts, SubscriptionDefinition,
    SubscriptionsCheckpoint, TokenCheckpoint, TombstoneCheckpoint, Worker, chunk_of,
    decode_history_page, decode_requests, decode_revocations, encode_history_page, encode_requests,
    encode_revocations,
};
pub(crate) use counter_set::CounterSet;
pub use hub_time::{ClockOffset, HubTime};
pub use ownership::Ownership;
pub use page::{DecodedPage, Extent, ExtentId, Item, Page, PageId};
pub use position::Position;
pub use proposer::Proposer;
pub(crate) use records::strong_hash;
pub use records::{
    AckFloor, AckKey, AckRecord, AddressTag, Advanced, AgedMessage, AppendKey, Assigned, Audience,
    Body, BodyInfo, Checked, ClientKey, ClusterRecord, CommandRecord, CommandRefusal, Configured,
    Confirmation, DELAY_SECONDS_MAX, DeliveryId, DeliveryRate, Disconnected, ENCODED_EXTENT_BYTES,
    EndReason, EndedStream, EventId, EventSubject, FIRST_RECORD_VERSION, Fingerprint,
    FingerprintExpiry, GroupStateChange, GroupStatesMessage, GroupStatesSent, HandlerReply,
    HandlerState, Handoff, HealthStatus, Heartbeat, HeldMessage, HistoryRecord, HistoryRule,
    IdempotencyKey, IdentifiedMessage, Import, Invoked, IssueTime, Key, LatestPublisher,
    LogRetention, Loss, MESSAGE_ID_KEY, MemberState, MessageIdRules, MessageKey, MessageRecord,
    MessageState, NewPage, NodeGone, NodeName, NodeNameError, NodeStarted, NodeStatus,
    NotificationKey, NotificationsSent, OPEN_MESSAGES_MAX, OpenStream, OpenStreamsById, Opened,
    PRESENCE_SUFFIX, Paged, PartSet, Permission, PresenceEventRule, PresenceKind, PresenceMessage,
    PresenceNotification, PresenceRule, Producer, ProducerEpoch, ProducerName, Published,
    Publisher, PurgeTarget, Purged, QueuedMessage, RECORD_VERSION, Record, RecordError,
    RememberedStream, Renewal, Replayed, Report, RequestDigest, RequestParts, ReserveClass,
    Revocation, RewindPlan, RewindStart, Rules, SECOND_VERSION, Seen, Selection, Sent,
    SessionIdentity, SessionRecord, SessionToken, Settlement, SettlementError, Stream,
    StreamChange, StreamMark, StreamOwner, Streamed, SubscriptionChange, SubscriptionError,
    SubscriptionRecord, SubscriptionSettings, SubscriptionStart, THIRD_VERSION, TokenStamp,
    Transaction, TransactionItem, UserHash, WebhookRecord, WorkerChange,
};
pub use rewind::{Continuation, REWIND_MESSAGES_MAX, Rewind, RewindError, WAITING_RULES_ADVICE};

use std::cell::LazyCell;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::cbor;

/// The number that locates a record in its log. Offsets strictly increase along the log, but may have gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Offset(pub u64);

impl cbor::deltas::Row<1> for Offset {
    fn to_row(&self) -> [u64; 1] {
        [self.0]
    }

    fn from_row([offset]: [u64; 1]) -> Option<Self> {
        Some(Self(offset))
    }
}

/// Milliseconds since 1970-01-01 UTC, by a wall clock or by a hub's clock (see [`HubTime`]). Always supplied
/// by the caller: this crate reads no clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Time(pub u64);

/// The current time, either known or read on first use. Reading a clock is a noticeable part of the cost of a
/// delivery, and most deliveries don't need it.
pub trait CurrentTime: Copy {
    /// Returns the time. Repeated calls return the same value.
    fn get(self) -> Time;
}

impl CurrentTime for Time {
    fn get(self) -> Time {
        self
    }
}

impl<F: FnOnce() -> Time> CurrentTime for &LazyCell<Time, F> {
    fn get(self) -> Time {
        **self
    }
}

impl Time {
    /// Returns the whole seconds since 1970-01-01 UTC, the unit of times in access tokens.
    pub fn unix_seconds(self) -> u64 {
        self.0 / 1000
    }

    /// Adds milliseconds, saturating on overflow.
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Adds seconds, saturating on overflow.
    pub fn plus_seconds(self, seconds: u64) -> Self {
        self.plus_ms(seconds.saturating_mul(1000))
    }
}

/// The random identity of a log. It is replaced when the log may have lost records, because offsets and
/// sequence ids could then be assigned a second time. Reconnection tokens are bound to it (R12).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LogEpoch(pub u128);

impl LogEpoch {
    /// Returns the upper 64 bits, which stand for the epoch in positions and delivery ids.
    pub fn prefix(self) -> u64 {
        (self.0 >> 64) as u64
    }
}

impl fmt::Debug for LogEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogEpoch({:032x})", self.0)
    }
}

/// The random id of a boot: one run of a gateway process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct BootId(#[cbor(with = "cbor::wide")] pub u128);

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BootId({:032x})", self.0)
    }
}

/// Distinguishes a failed append that stored nothing from one that may have stored records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCertainty {
    /// None of the append's records is in the log, now or later.
    Definite,
    /// The outcome is unknown. Any prefix of the records may be in the log, or may appear later.
    Indefinite,
}
