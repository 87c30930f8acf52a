//! The result of validating a record: it takes effect, or it is ignored (R4).

use std::sync::Arc;

use super::ids::SessionKey;
use crate::log::{BootId, CommandRefusal, Offset, Proposer, Record};
use crate::session::Rejection;
use crate::wire::Subprotocol;

/// A record with its verdict and the sessions that it concerns.
#[derive(Debug)]
pub struct ValidatedRecord {
    pub offset: Offset,
    pub record: Arc<Record>,
    pub verdict: Verdict,
    /// The session that the record names, if it existed before the record. `None` also if the session was
    /// restored from a checkpoint that already includes the record.
    pub session: Option<SessionKey>,
    /// The sessions that the record addresses through its `Selection`, found before it changed any of them.
    pub recipients: Vec<SessionKey>,
    /// The boot that becomes gone if the record takes effect. Set only in a shared log.
    pub gone_boot: Option<BootId>,
}

impl ValidatedRecord {
    pub fn takes_effect(&self) -> bool {
        self.verdict == Verdict::TakesEffect
    }

    /// Returns true if this gateway appended the record and may act on the verdict, for example by answering
    /// the request. `proposer` is this gateway's generator of record keys. Returns false if the record was
    /// ignored because this boot is gone. The boot's pending requests are then left to the next owner of
    /// their session.
    pub fn resolves_append_of(&self, proposer: &Proposer) -> bool {
        proposer.is_own_key(&self.record.key.append)
            && self.verdict != Verdict::Ignored(IgnoreReason::GoneBoot)
    }
}

/// The decision whether a record takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The record takes effect.
    TakesEffect,
    /// The record is ignored and changes no session. It may still advance the fold's time.
    Ignored(IgnoreReason),
}

/// The reason for ignoring a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IgnoreReason {
    /// The record is a second copy of an earlier record, stored because its append was retried.
    DuplicateAppend,
    /// The record repeats an application request. Contains the original's refusal, or `None` if the original
    /// was executed.
    DuplicateRequest(Option<CommandRefusal>),
    /// The hub remembers a different request with the same id, and this request is repeatable.
    IdConflict,
    /// The request may have been executed, but the hub no longer remembers requests that old.
    OutcomeUnknown,
    /// The session has already executed a request with this ack id.
    DuplicateAckId,
    /// The boot that proposed the record is gone, or has not joined the log.
    GoneBoot,
    /// The record carries a condition that no longer holds, or is from a session that the hub's emptying has ended.
    ConditionFailed,
    /// The record's message id has been used, its producer epoch is not current, or it is not the next step
    /// of its stream.
    Rejected(Rejection),
    /// The record is a join that rewinds from a position which the log has not reached.
    UnknownPosition,
}

/// A condition on the session that a record names. The record is ignored unless it holds.
#[derive(Debug, Clone, Copy)]
pub enum Condition {
    /// The session can be resumed by a socket with this subprotocol.
    ResumableWith(Subprotocol),
    /// The session's latest attachment is at this offset.
    AttachedAt(Offset),
}
