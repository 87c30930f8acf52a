//! The records that end the keeping of old messages.

use minicbor::{Decode, Encode};

use super::BodyInfo;
use super::ReserveClass::Essential;
use super::size::Size;
use crate::log::Offset;
use crate::wire::GroupName;

/// A record that makes old messages unreadable.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum HistoryRecord {
    /// The application deletes a group's history.
    #[n(0)]
    HistoryDeleted(#[n(0)] GroupName),
    /// The log start rises to this offset: earlier records can't be read any more, and may be trimmed. The
    /// log start never falls, and never rises past the oldest message that a subscription needs.
    #[n(1)]
    LogStart(#[n(0)] Offset),
    /// A gateway needs memory for newer history. The hub drops messages as if this were its `history_bytes_max`, and
    /// forgets empty buffers down to the same number of bytes. Later records are not limited by it. Since version 2.
    #[n(2)]
    HistoryCut(#[n(0)] u64),
}

impl HistoryRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::HistoryDeleted(_) => BodyInfo::new("deletions of history", Essential),
            Self::LogStart(_) => BodyInfo::new("log starts", Essential),
            Self::HistoryCut(_) => BodyInfo::new("cuts of history", Essential),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::HistoryDeleted(group) => Size::of(group.as_str()),
            Self::LogStart(_) | Self::HistoryCut(_) => Size::default(),
        }
    }
}
