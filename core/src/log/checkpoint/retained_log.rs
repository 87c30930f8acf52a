//! The index of the part of the log that stays readable, as the hub part of a checkpoint stores it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::log::{Offset, PartSet, Record};

/// Describes the part of the log that stays readable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct RetainedLogCheckpoint {
    /// The first offset that may be read.
    #[n(0)]
    pub start: u64,
    /// The records from `start` on, divided into consecutive spans, oldest first.
    #[n(1)]
    pub spans: Vec<LogSpan>,
    /// The ignored records that have a message for a group, in log order.
    #[n(2)]
    pub skipped: Vec<OffsetRange>,
    /// For each group whose history was deleted, the offset of the latest deletion.
    #[n(3)]
    pub deletions: BTreeMap<String, u64>,
    /// The offset of the last message for a group, or 0 if there was none.
    #[n(4)]
    pub last_message: u64,
    /// The groups of earlier deletions of history that a subscription may still need, by offset.
    #[n(5)]
    pub earlier_deletions: BTreeMap<u64, String>,
}

/// Consecutive records of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct LogSpan {
    /// The offset of the last record, plus one.
    #[n(0)]
    pub end: u64,
    /// The hub's time at the last record, in milliseconds since 1970.
    #[n(1)]
    pub time: u64,
    /// The approximate encoded size of the records, in bytes.
    #[n(2)]
    pub bytes: u64,
}

/// The records `start..end`, which the fold has ignored as a whole or in part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct OffsetRange {
    /// The first offset.
    #[n(0)]
    pub start: u64,
    /// The last offset, plus one.
    #[n(1)]
    pub end: u64,
    /// If set, the records are transactions that took effect without these messages.
    #[n(2)]
    pub parts: Option<PartSet>,
}

impl OffsetRange {
    /// Returns the record at `offset` as it took effect, or `None` if it was ignored. `range` is the range that
    /// contains the offset, if one does.
    pub fn effect_of<'a>(
        range: Option<&Self>,
        offset: Offset,
        record: &'a Record,
    ) -> Option<Cow<'a, Record>> {
        match range {
            Some(range) if (range.start..range.end).contains(&offset.0) => {
                Some(Cow::Owned(record.without(range.parts?)))
            }
            Some(_) | None => Some(Cow::Borrowed(record)),
        }
    }
}
