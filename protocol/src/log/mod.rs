//! Records, checkpoints and their stable encoding.
//!
//! A hub's log is a sequence of [`Record`]s, each at an [`Offset`]. A checkpoint is a snapshot of the state
//! that results from folding the log. `protocol/proto/log.proto` defines the stored form of both. Storage and
//! the fold itself are outside this module.

mod checkpoint;
mod counter_set;
#[rustfmt::skip]
mod generated;
mod hub_time;
mod ownership;
mod position;
mod proposer;
mod records;
mod rewind;

pub use checkpoint::{
    AppliedAppends, CHECKPOINT_VERSION, CHUNKS, CheckpointChange, CheckpointError, CheckpointKey,
    ChunkCheckpoint, DeadReason, HistoryCheckpoint, HistoryItem, HistoryMessage, HubCheckpoint,
    Mark, MessageCheckpoint, MessageRef, NodeCheckpoint, OpenMessage, OpenState,
    PermissionRulesCheckpoint, REQUESTS_PER_PAGE, Receipt, ReceiptsCheckpoint, RememberedRequest,
    RequestKind, RequestPage, RequestRange, RequestsCheckpoint, SequenceIdsCheckpoint,
    SessionCheckpoint, SubscriptionCheckpoint, Worker, chunk_of, decode_history_page,
    decode_requests, encode_history_page, encode_requests,
};
pub(crate) use counter_set::CounterSet;
pub use generated::{
    Confirmation, DeliveryCounts, HistoryRule, LogRetention, MessageIdRules, NodeStatus,
    PresenceEventRule, PresenceRule, Producer, ProducerEpoch, PublishCounts, Report, Rules,
    RulesCheckpoint,
};
pub use generated::{Downtime, LogSpan, OffsetRange, RetainedLogCheckpoint, SubscriptionCounts};
pub use hub_time::HubTime;
pub use ownership::Ownership;
pub use position::Position;
pub use proposer::Proposer;
pub use records::{
    AckFloor, AckKey, Advanced, AppendKey, Assigned, Audience, BacklogPolicy, Body, BodyInfo,
    DELAY_SECONDS_MAX, DeliveryId, Disconnected, EndReason, EndedStream, EventId, EventSubject,
    Fingerprint, HandlerReply, HandlerState, Heartbeat, IdempotencyKey, Invoked, Key, NodeGone,
    NodeName, NodeNameError, NodeStarted, NotificationKey, NotificationsSent, OpenStream,
    OpenStreamsById, Opened, Permission, PresenceKind, PresenceMessage, PresenceNotification,
    ProducerName, Published, QueuedMessage, RECORD_VERSION, Record, RecordError, Refusal, Release,
    RequestDigest, RequestParts, ReserveClass, RewindPlan, RewindStart, Selection, Sent,
    SessionIdentity, Settlement, SettlementError, Stream, StreamChange, Streamed,
    SubscriptionChange, SubscriptionError, SubscriptionSettings, SubscriptionStart, TokenExpiry,
    Transaction, TransactionItem, WorkerChange,
};
pub use rewind::{REWIND_MESSAGES_MAX, Rewind, RewindError};

use std::cell::LazyCell;
use std::fmt;

/// The number that locates a record in its log. Offsets strictly increase along the log, but may have gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Offset(pub u64);

/// Milliseconds since 1970-01-01 UTC, by a wall clock or by a hub's clock (see [`HubTime`]). Always supplied
/// by the caller: this crate reads no clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootId(pub u128);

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
