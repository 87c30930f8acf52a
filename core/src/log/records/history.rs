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
}

impl HistoryRecord {
    #[inline]
    pub(super) fn info(&self) -> BodyInfo<'_> {
        match self {
            Self::HistoryDeleted(_) => BodyInfo::new("deletions of history", Essential),
            Self::LogStart(_) => BodyInfo::new("log starts", Essential),
        }
    }

    pub(super) fn size(&self) -> Size {
        match self {
            Self::HistoryDeleted(group) => Size::of(group.as_str()),
            Self::LogStart(_) => Size::default(),
        }
    }
}
