//! Decides how far back a listing of a group's last messages reaches. It sees the messages newest first.
//!
//! A stream counts as one message, and the search goes on until it has met the first part of every stream that
//! it has entered. It follows a stream from part to part by keys, which are the same in the history buffer and
//! in the log, and are small enough for a cursor.

use std::fmt;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::log::MessageRef;
use crate::wire::{Message, Sender, UserId};

/// The bytes of log in which a search that has enough messages looks for the beginnings of their streams.
pub const EXTENSION_BYTES_MAX: u64 = 256 << 20;
/// The number of overlapping streams that a search follows. Their keys must fit into a continuation token.
pub const FOLLOWED_STREAMS_MAX: usize = 128;

/// A backward search that is in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Search {
    wanted: u32,
    count: u32,
    /// The bytes of log that were read since `count` reached `wanted`.
    extension_bytes: u64,
    /// The key of the next older part of the stream at the caller's position, until another message is met.
    callers_part: Option<u32>,
    /// The key of the next older part of each stream that the search has entered.
    awaited: Vec<u32>,
}

/// What a search needs to know of a message.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    pub place: MessageRef,
    pub is_expired: bool,
    /// For a part of a stream, a hash of the stream's id, its user and the part's number.
    key: Option<u32>,
    /// The key of the part before this message, if it continues a stream.
    previous: Option<u32>,
}

impl Found {
    pub fn new(place: MessageRef, message: &Message, is_expired: bool) -> Self {
        let mut found = Self {
            place,
            is_expired,
            key: None,
            previous: None,
        };
        if let Some(part) = message.stream()
            && let Sender::Group { user_id, .. } = &message.sender
        {
            let user = xxh3_64(user_id.as_ref().map_or("", UserId::as_str).as_bytes());
            let stream = xxh3_64_with_seed(part.stream_id.as_str().as_bytes(), user);
            let key = stream.wrapping_add(part.number) as u32;
            found.key = (!part.is_end).then_some(key);
            found.previous = (part.number > 1).then_some(key.wrapping_sub(1));
        }
        found
    }

    /// Returns true if the message belongs to a stream, and is not its first.
    pub fn is_continuation(&self) -> bool {
        self.previous.is_some()
    }
}

impl Search {
    pub fn new(wanted: u32) -> Self {
        Self {
            wanted,
            ..Self::default()
        }
    }

    /// Returns true if the search has enough messages, and is within no stream.
    pub fn is_satisfied(&self) -> bool {
        self.count >= self.wanted && self.awaited.is_empty()
    }

    /// Notes a message of the record at the caller's position, which is not listed.
    pub fn pass(&mut self, message: &Found) {
        self.callers_part = message.previous;
    }

    /// Takes the next older message. Returns true if it is the first part of the stream at the caller's position,
    /// and no other message lies in between. The caller has those parts, so the search begins anew.
    pub fn take(&mut self, message: &Found) -> bool {
        let callers_part = self.callers_part.take();
        if callers_part.is_some() && callers_part == message.key {
            if !message.is_continuation() {
                *self = Self::new(self.wanted);
                return true;
            }
            self.callers_part = message.previous;
        }
        let is_this_part = |key: &u32| Some(*key) == message.key;
        if let Some(index) = self.awaited.iter().position(is_this_part) {
            self.awaited.swap_remove(index);
        } else if message.is_expired {
            return false;
        } else {
            self.count = self.count.saturating_add(1);
        }
        if self.awaited.len() < FOLLOWED_STREAMS_MAX {
            self.awaited.extend(message.previous);
        }
        false
    }

    /// Notes that a record of `bytes` was read from the log.
    pub fn add_scanned(&mut self, bytes: u64) {
        if self.count >= self.wanted {
            self.extension_bytes = self.extension_bytes.saturating_add(bytes);
        }
    }

    /// Stops following streams if that has taken `EXTENSION_BYTES_MAX`.
    pub fn give_up_if_exhausted(&mut self) {
        if self.extension_bytes >= EXTENSION_BYTES_MAX {
            self.awaited.clear();
        }
    }

    /// Parses the text that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(',');
        Some(Self {
            wanted: fields.next()?.parse().ok()?,
            count: fields.next()?.parse().ok()?,
            extension_bytes: fields.next()?.parse().ok()?,
            callers_part: u32::from_str_radix(fields.next()?, 16).ok(),
            awaited: fields
                .map(|key| u32::from_str_radix(key, 16).ok())
                .collect::<Option<_>>()?,
        })
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{},{},{},",
            self.wanted, self.count, self.extension_bytes
        )?;
        if let Some(key) = self.callers_part {
            write!(f, "{key:x}")?;
        }
        for key in &self.awaited {
            write!(f, ",{key:x}")?;
        }
        Ok(())
    }
}
