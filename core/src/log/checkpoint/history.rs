//! The stored form of a hub's history: the last messages of its groups, which are kept for clients that
//! join later.
//!
//! The messages of all groups are stored in order of publication, in parts called history pages. A stored
//! page never changes. The hub part lists the pages in use, and the items that have been removed from each.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use minicbor::{Decode, Encode};

use super::{CheckpointError, MessageRef, decode_part, encode_part};
use crate::cbor;
use crate::log::{ClientKey, Offset, Time};
use crate::wire::{GroupName, Message, Sender};

/// The place of a message in the log, and the fold's time at its record. A group's history buffer keeps the
/// mark of the last message that it has pruned, to tell whether a rewind is complete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Mark {
    /// The offset of the message's record. It is 0 in the default mark, which stands for no message.
    #[n(0)]
    pub offset: Offset,
    /// The fold's time at that record.
    #[n(1)]
    pub time: Time,
    /// The message's index in the record, or `u32::MAX` for all of the record's messages.
    #[n(2)]
    pub part: u32,
}

impl Mark {
    /// Returns the message's place.
    pub fn place(self) -> MessageRef {
        MessageRef {
            offset: self.offset,
            part: self.part,
        }
    }
}

/// A message in a group's history buffer.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct HistoryMessage {
    /// The message's location in the log.
    #[n(0)]
    pub message_ref: MessageRef,
    /// The message, with its group and its revision.
    #[n(1)]
    pub message: Message,
    /// The timestamp of the message's record.
    #[n(2)]
    pub published_at: Time,
    /// [`HistoryMessage::expires_at`], in a form that takes half of the memory.
    #[n(3)]
    pub expires_at_ms: Option<NonZeroU64>,
    /// The fold's time at the message's record. Unlike `published_at`, it never decreases along the log.
    #[n(4)]
    pub time: Time,
    /// The mark of the group's previous message. For the oldest message of a buffer without a hole, this is
    /// the mark of the last pruned message, so a checkpoint need not store that mark separately.
    #[n(5)]
    pub previous: Mark,
    /// The hash of the principal that published the message.
    #[n(6)]
    pub holder: u64,
    /// [`HistoryMessage::stream_start`], in a form that takes half of the memory.
    #[n(7)]
    pub stream_offset: Option<NonZeroU64>,
    /// The client that has published the message with `noEcho`, if its session was extended.
    #[n(8)]
    pub unechoed_by: Option<ClientKey>,
}

impl HistoryMessage {
    /// Returns the time at which the message's time-to-live ends, if it has one.
    pub fn expires_at(&self) -> Option<Time> {
        self.expires_at_ms.map(|ms| Time(ms.get()))
    }

    /// For a message of a stream, returns the offset of the stream's first message. That is never 0, because a log
    /// begins with a gateway's start.
    pub fn stream_start(&self) -> Option<Offset> {
        self.stream_offset.map(|offset| Offset(offset.get()))
    }

    /// Returns true if the message counts towards a number of messages. Of a stream, only the first does.
    pub fn is_counted(&self) -> bool {
        self.message.stream().is_none_or(|part| part.number == 1)
    }

    /// Returns the message's own mark.
    pub fn mark(&self) -> Mark {
        Mark {
            offset: self.message_ref.offset,
            time: self.time,
            part: self.message_ref.part,
        }
    }
}

/// An item of a history page.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(flat)]
pub enum HistoryItem {
    /// A message.
    #[n(0)]
    Message(#[cbor(n(0), with = "cbor::shared")] Arc<HistoryMessage>),
    /// A group whose messages have all been pruned, and the mark of the last one.
    #[n(1)]
    EmptyBuffer(#[cbor(n(0), with = "cbor::shared")] Arc<(GroupName, Mark)>),
}

impl HistoryItem {
    /// Returns the item's group. Only a damaged checkpoint has a message without one.
    pub fn group(&self) -> Option<&GroupName> {
        match self {
            Self::Message(kept) => match &kept.message.sender {
                Sender::Group { group, .. } => Some(group),
                Sender::Server => None,
            },
            Self::EmptyBuffer(empty) => Some(&empty.0),
        }
    }
}

/// The state of a hub's history, apart from the items of its pages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct HistoryCheckpoint {
    /// No group without a history buffer has pruned a message after this mark. `forgotten` is more exact.
    #[n(0)]
    pub default_pruned_mark: Mark,
    /// The mark of the last message published in the hub, whether or not a history buffer has kept it.
    #[n(1)]
    pub last_message: Mark,
    /// No message after this offset was pruned to keep the hub's whole history within its byte limit. It is 0 if
    /// none ever was.
    #[n(2)]
    pub evicted_through: Offset,
    /// The pages, oldest first. Each has its id, and a bitmap of the items that have been removed from it.
    /// Item `i` is bit `i % 8` of byte `i / 8`, and missing bytes are 0.
    #[n(3)]
    pub pages: Vec<(u64, Vec<u8>)>,
    /// For each group that has pruned a part of a stream which is newer than its oldest message, the last such
    /// part.
    #[n(4)]
    pub holes: BTreeMap<GroupName, Mark>,
    /// For the pattern of each history rule, the hub's last message before the rule's groups were kept.
    #[n(5)]
    pub kept_after: BTreeMap<String, Mark>,
    /// The sends that history has not kept because they were for only some members.
    #[cbor(n(6), skip_if = "PartialSendsCheckpoint::is_empty")]
    pub partial_sends: PartialSendsCheckpoint,
    /// The hub's time of the message at `evicted_through`. `None` if that is 0, or if an older build wrote this.
    #[n(7)]
    pub evicted_time: Option<Time>,
    /// Which groups `default_pruned_mark` is about. `None` if it may be about any, as after an older build has written this.
    #[n(8)]
    pub forgotten: Option<ForgottenGroupsCheckpoint>,
}

/// The groups whose empty buffers were dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct ForgottenGroupsCheckpoint {
    /// The lists of their hashes, oldest first.
    #[n(0)]
    pub lists: Vec<HashList>,
    /// A group that is in no list may have pruned messages up to this mark.
    #[n(1)]
    pub unlisted: Mark,
}

/// Groups that were forgotten one after another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct HashList {
    /// The low 32 bits of the XXH3 hashes of their names, sorted.
    #[cbor(n(0), with = "cbor::shared")]
    pub hashes: Arc<Vec<u32>>,
    /// The last message that any of them has pruned.
    #[n(1)]
    pub mark: Mark,
}

/// The last send with a filter or exclusions to each group that has history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct PartialSendsCheckpoint {
    /// The offset of that send, by the XXH3 hash of the group's name.
    #[n(0)]
    pub by_group: BTreeMap<u64, Offset>,
    /// Any other group may have had such a send up to this offset.
    #[n(1)]
    pub forgotten_through: Offset,
}

impl PartialSendsCheckpoint {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Encodes a history page. `None` holds the place of an item that has been removed.
pub fn encode_history_page<'a>(items: impl Iterator<Item = Option<&'a HistoryItem>>) -> Bytes {
    encode_part(&Vec::from_iter(items))
}

/// Decodes a history page. Payloads are copied, so that one message does not keep the whole page in memory.
///
/// # Errors
/// Fails if the bytes are empty, of an unknown version, damaged or contain an invalid value.
pub fn decode_history_page(bytes: Bytes) -> Result<Vec<Option<HistoryItem>>, CheckpointError> {
    decode_part(&bytes)
}
