//! The stored form of a hub's *history*: the last messages of its groups, which are kept for clients that
//! join later.
//!
//! The messages of all groups are stored in order of publication, in parts called *history pages*. A stored
//! page never changes. The hub part lists the pages in use, and the items that have been removed from each.

use std::sync::Arc;

use bytes::Bytes;

use super::{CheckpointError, MessageCheckpoint, MessageRef, decode_part, encode_part};
use crate::log::records::fields::decode_group;
use crate::log::{Offset, Time, generated as stored};
use crate::wire::{GroupName, Message};

/// The offset of a message's record, and the fold's time at that record. A group's history buffer keeps the
/// mark of the last message that it has pruned, to tell whether a rewind is complete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Mark {
    /// The offset of the message's record. It is 0 in the default mark, which stands for no message.
    pub offset: Offset,
    /// The fold's time at that record.
    pub time: Time,
}

/// A message in a group's history buffer.
#[derive(Debug, Clone, PartialEq)]
pub struct HistoryMessage {
    /// The message's location in the log.
    pub message_ref: MessageRef,
    /// The message, with its group and its revision.
    pub message: Message,
    /// The timestamp of the message's record.
    pub published_at: Time,
    /// The time at which the message's time-to-live ends, if it has one.
    pub expires_at: Option<Time>,
    /// The fold's time at the message's record. Unlike `published_at`, it never decreases along the log.
    pub time: Time,
    /// The mark of the group's previous message. For the oldest message of a buffer, this is the mark of the
    /// last pruned message, so a checkpoint need not store that mark separately.
    pub previous: Mark,
}

impl HistoryMessage {
    /// Returns the message's own mark.
    pub fn mark(&self) -> Mark {
        Mark {
            offset: self.message_ref.offset,
            time: self.time,
        }
    }
}

/// An item of a history page.
#[derive(Debug, Clone, PartialEq)]
pub enum HistoryItem {
    /// A message.
    Message(Arc<HistoryMessage>),
    /// A group whose messages have all been pruned, and the mark of the last one.
    EmptyBuffer(Arc<(GroupName, Mark)>),
}

/// The state of a hub's history, apart from the items of its pages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryCheckpoint {
    /// The mark that is assumed as that of the last pruned message for every group without a history buffer.
    /// Messages of such a group up to this mark may have been pruned, or never kept. The group has had no
    /// message after it.
    pub default_pruned_mark: Mark,
    /// The mark of the last message published in the hub, whether or not a history buffer has kept it.
    pub last_message: Mark,
    /// The offset of the last message that was pruned to keep the hub's whole history within its byte limit,
    /// or 0 if none was.
    pub evicted_through: Offset,
    /// The pages, oldest first. Each has its id, and a bitmap of the items that have been removed from it.
    /// Item `i` is bit `i % 8` of byte `i / 8`, and missing bytes are 0.
    pub pages: Vec<(u64, Vec<u8>)>,
}

impl HistoryCheckpoint {
    /// Returns the stored form, or `None` if there is nothing to store.
    pub(super) fn to_stored(&self) -> Option<stored::History> {
        (*self != Self::default()).then(|| stored::History {
            default_pruned_mark: Some(self.default_pruned_mark.into()),
            last_message: Some(self.last_message.into()),
            evicted_through: self.evicted_through.0,
            page_ids: self.pages.iter().map(|(id, _)| *id).collect(),
            removed_items: self
                .pages
                .iter()
                .map(|(_, removed)| Bytes::copy_from_slice(removed))
                .collect(),
        })
    }

    pub(super) fn from_stored(history: Option<stored::History>) -> Result<Self, CheckpointError> {
        let history = history.unwrap_or_default();
        if history.page_ids.len() != history.removed_items.len() {
            return Err(CheckpointError::Invalid("list of history pages"));
        }
        Ok(Self {
            default_pruned_mark: history.default_pruned_mark.unwrap_or_default().into(),
            last_message: history.last_message.unwrap_or_default().into(),
            evicted_through: Offset(history.evicted_through),
            pages: history
                .page_ids
                .into_iter()
                .zip(history.removed_items.into_iter().map(Vec::from))
                .collect(),
        })
    }
}

impl From<Mark> for stored::Mark {
    fn from(Mark { offset, time }: Mark) -> Self {
        Self {
            offset: offset.0,
            time: time.0,
        }
    }
}

impl From<stored::Mark> for Mark {
    fn from(stored::Mark { offset, time }: stored::Mark) -> Self {
        Self {
            offset: Offset(offset),
            time: Time(time),
        }
    }
}

/// Encodes a history page. `None` holds the place of an item that has been removed.
pub fn encode_history_page<'a>(items: impl Iterator<Item = Option<&'a HistoryItem>>) -> Bytes {
    let items = items.map(|item| match item {
        Some(HistoryItem::Message(kept)) => stored::HistoryItem {
            message: Some(stored::MessagePart::new(&kept.message, kept.expires_at)),
            offset: kept.message_ref.offset.0,
            part: kept.message_ref.part,
            time: kept.time.0,
            lag_ms: kept.time.0.wrapping_sub(kept.published_at.0),
            previous: Some(kept.previous.into()),
            empty_group: None,
        },
        Some(HistoryItem::EmptyBuffer(empty)) => stored::HistoryItem {
            empty_group: Some(empty.0.to_string()),
            previous: Some(empty.1.into()),
            ..stored::HistoryItem::default()
        },
        None => stored::HistoryItem::default(),
    });
    encode_part(
        4,
        &stored::HistoryPart {
            items: items.collect(),
        },
    )
}

/// Decodes a history page. Payloads are copied, so that one message does not keep the whole page in memory.
///
/// # Errors
/// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
pub fn decode_history_page(bytes: Bytes) -> Result<Vec<Option<HistoryItem>>, CheckpointError> {
    let stored::HistoryPart { items } = decode_part(bytes)?;
    let items = items.into_iter().map(|item| {
        let previous = item.previous.unwrap_or_default().into();
        if let Some(group) = item.empty_group {
            return Ok(Some(HistoryItem::EmptyBuffer(Arc::new((
                decode_group(&group)?,
                previous,
            )))));
        }
        let Some(mut part) = item.message else {
            return Ok(None);
        };
        part.payload = Bytes::copy_from_slice(&part.payload);
        let MessageCheckpoint {
            message,
            expires_at,
        } = part.try_into()?;
        Ok(Some(HistoryItem::Message(Arc::new(HistoryMessage {
            message_ref: MessageRef {
                offset: Offset(item.offset),
                part: item.part,
            },
            message,
            published_at: Time(item.time.wrapping_sub(item.lag_ms)),
            expires_at,
            time: Time(item.time),
            previous,
        }))))
    });
    items.collect()
}
