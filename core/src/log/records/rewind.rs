//! The form that a rewind, the delivery of a group's earlier messages to a session as it joins, takes in
//! the record of the join.

use minicbor::{Decode, Encode};

use crate::cbor;
use crate::log::{MessageRef, Offset};

/// A rewind that has passed the checks before the append, with limits on how much it may deliver.
///
/// A join of a group with history may have a plan even if it wants no earlier messages. The limits are then
/// 0. Such a plan only makes the response to the join include the position of the join's record.
///
/// The limits depend on how full the session's outbox is, which differs between gateways. So the gateway that
/// proposes the join computes the limits, and the fold takes them from the record (R5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RewindPlan {
    /// The start that the join asked for, if it asked for a rewind.
    #[cbor(n(0), decode_with = "cbor::strict")]
    pub start: Option<RewindStart>,
    /// The number of the join's groups that had a history rule when the record was proposed. If fewer have
    /// one when the record is applied, the rules have changed in between, and the rewind is reported as
    /// incomplete.
    #[n(1)]
    pub group_count: u32,
    /// The maximum number of messages for one session, from all groups together. Joined parts count as one.
    #[n(2)]
    pub messages_max: u32,
    /// The maximum total size of the payloads and metadata of the messages for one session, in bytes.
    #[n(3)]
    pub bytes_max: u64,
    /// Set if the rewind is a [`Continuation`](crate::log::Continuation).
    #[cbor(n(4), decode_with = "cbor::strict")]
    pub seen: Option<Seen>,
}

/// The position after the `~` of a continuation: its reader has missed nothing up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum Seen {
    /// Up to this offset of the log's epoch.
    #[n(0)]
    Through(#[n(0)] Offset),
    /// Up to a position of another epoch.
    #[n(1)]
    OtherEpoch,
}

impl RewindPlan {
    /// Returns true if the join asked for a rewind.
    pub fn is_wanted(&self) -> bool {
        self.start.is_some()
    }

    /// Returns true for the continuation of a group that has no history. Such a plan delivers and reports nothing. It
    /// only marks the join as a continuation, which needs no role in a group of the token.
    pub fn continues_without_history(&self) -> bool {
        self.seen.is_some() && self.group_count == 0
    }
}

/// A [`Rewind`](crate::log::Rewind) whose position, if it has one, is known to have the log's epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum RewindStart {
    /// This many of the newest messages. At most `REWIND_MESSAGES_MAX` of them are delivered.
    #[n(0)]
    Last(#[n(0)] u32),
    /// The messages that are less than this many seconds old at the join, by the fold's time.
    #[n(1)]
    Since(#[n(0)] u32),
    /// The messages after this offset. The join's record is ignored if it is itself at or before this offset,
    /// because the client then asked for a position that the log had not reached. A continuation gets nothing instead.
    #[n(2)]
    After(#[n(0)] Offset),
    /// Like `After`, but from within a record: the messages after this one.
    #[n(3)]
    AfterMessage(#[n(0)] MessageRef),
}

impl RewindStart {
    /// Returns the place after which the rewind starts, unless it is a count or a time.
    pub fn position(self) -> Option<MessageRef> {
        match self {
            Self::Last(_) | Self::Since(_) => None,
            Self::After(offset) => Some(MessageRef {
                offset,
                part: u32::MAX,
            }),
            Self::AfterMessage(place) => Some(place),
        }
    }
}
