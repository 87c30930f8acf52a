//! The two rules on streams that all readers of old messages share: rewinds, Server-Sent Events and listings.
//!
//! * A stream counts as one message, so a search for the newest messages goes back to its first part: [`Counter`].
//! * The rest of a stream whose earlier parts have expired is left out, because it could pass for all of the
//!   stream: [`Filter`]. That does not apply to a reader that continues from a position.
//!
//! Both follow a stream from part to part, by the parts' keys.

use std::collections::BTreeMap;
use std::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::log::{HistoryMessage, MessageRef, Time};
use crate::wire::{Message, Sender, StreamPart, UserId};

/// The number of overlapping streams that a listing follows. Their keys must fit into a continuation token.
pub const FOLLOWED_STREAMS_MAX: usize = 128;

/// Identifies a part of a stream.
pub type PartKey = u128;

/// What the rules need to know of a message.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    pub place: MessageRef,
    /// True if the message is past its time-to-live.
    pub is_expired: bool,
    /// The message's key, if it is a part of a stream and not its end.
    pub key: Option<PartKey>,
    /// The key of the part before this message, if it continues a stream.
    pub previous: Option<PartKey>,
    /// True if a listing may begin between this message and the next of its record.
    pub is_separate: bool,
}

impl Found {
    /// Describes a message for a rewind. No two parts have the same key.
    pub fn for_rewind(kept: &HistoryMessage, now: Time) -> Self {
        let mut found = Self::outside_stream(kept.message_ref, kept.expires_at(), now);
        if let Some(part) = kept.message.stream()
            && let Some(first) = kept.stream_start()
        {
            found.set_keys(part, |number| {
                u128::from(first.0) << 64 | u128::from(number)
            });
        }
        found
    }

    /// Describes a message for a listing. A key is a short hash of the stream's id, its user and the part's number.
    /// So it is the same in the history buffer and in the log, and is small enough for a continuation token.
    ///
    /// `seed` differs between listings, so that nobody can choose an id that has the keys of another user's stream.
    pub fn for_listing(
        place: MessageRef,
        message: &Message,
        expires_at: Option<Time>,
        now: Time,
        seed: u64,
    ) -> Self {
        let mut found = Self::outside_stream(place, expires_at, now);
        if let Some(part) = message.stream()
            && let Sender::Group { user_id, .. } = &message.sender
        {
            let user_id = user_id.as_ref().map_or("", UserId::as_str);
            let user = xxh3_64_with_seed(user_id.as_bytes(), seed);
            let stream = xxh3_64_with_seed(part.stream_id.as_str().as_bytes(), user);
            found.set_keys(
                part,
                |number| u128::from(stream.wrapping_add(number) as u32),
            );
        }
        found
    }

    /// Returns true if the message belongs to a stream, and is not its first.
    pub fn is_continuation(&self) -> bool {
        self.previous.is_some()
    }

    fn outside_stream(place: MessageRef, expires_at: Option<Time>, now: Time) -> Self {
        Self {
            place,
            is_expired: expires_at.is_some_and(|time| time <= now),
            key: None,
            previous: None,
            is_separate: false,
        }
    }

    fn set_keys(&mut self, part: &StreamPart, key_of: impl Fn(u64) -> PartKey) {
        if !part.is_end {
            self.key = Some(key_of(part.number));
        }
        if part.number > 1 {
            self.previous = Some(key_of(part.number - 1));
        }
    }
}

/// Counts messages, newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counter {
    count: u32,
    /// The next older part of each stream that has been entered.
    awaited: PartKeys,
}

impl Counter {
    /// Creates a counter that follows up to `streams_max` overlapping streams. A further one counts once for each part.
    pub fn new(streams_max: usize) -> Self {
        Self {
            count: 0,
            awaited: PartKeys::new(streams_max),
        }
    }

    /// Returns the number of messages so far, without those that have expired.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns true if the first part of a stream is still to come.
    pub fn is_within_stream(&self) -> bool {
        self.awaited.len > 0
    }

    /// Takes the next older message.
    pub fn add(&mut self, message: &Found) {
        let is_counted = self.awaited.remove(message.key);
        if message.is_expired {
            // The whole stream of an expired part is left out, so it no longer counts.
            self.count = self.count.saturating_sub(is_counted.into());
            return;
        }
        if !is_counted {
            self.count = self.count.saturating_add(1);
        }
        self.awaited.insert(message.previous);
    }

    /// Stops waiting for the first parts of the streams that have been entered.
    pub fn leave_streams(&mut self) {
        self.awaited = PartKeys::new(self.awaited.len_max);
    }

    /// Parses the text that `Display` writes, for a listing.
    pub fn parse(text: &str) -> Option<Self> {
        let (count, awaited) = text.split_once('/')?;
        Some(Self {
            count: count.parse().ok()?,
            awaited: PartKeys::parse(awaited)?,
        })
    }
}

impl fmt::Display for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.awaited)
    }
}

/// Leaves out the expired messages and the rest of their streams. It sees the messages oldest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// True if the filter sees the first part of every stream that still has it.
    sees_all_starts: bool,
    /// The newest part of each stream that is passing.
    passed: PartKeys,
    /// The newest part of each stream that is being left out.
    left_out: PartKeys,
}

impl Filter {
    /// Creates a filter that may begin within streams, and passes the rest of those. It follows up to `streams_max`
    /// overlapping streams, and passes further ones.
    pub fn new(streams_max: usize) -> Self {
        Self {
            sees_all_starts: false,
            passed: PartKeys::new(streams_max),
            left_out: PartKeys::new(streams_max),
        }
    }

    /// Like `new`, for a reader that begins at the oldest message. A stream whose start it does not see has lost that.
    pub fn from_oldest(streams_max: usize) -> Self {
        Self {
            sees_all_starts: true,
            ..Self::new(streams_max)
        }
    }

    /// Returns true if the next message is to be given to the reader.
    pub fn passes(&self, message: &Found) -> bool {
        if message.is_expired {
            return false;
        }
        let Some(previous) = message.previous else {
            return true;
        };
        if self.passed.contains(previous) {
            return true;
        }
        !self.sees_all_starts && !self.left_out.contains(previous)
    }

    /// Moves past the next message.
    pub fn advance(&mut self, message: &Found) {
        let passes = self.passes(message);
        if !passes {
            // Two streams may have the same keys, and the one that passes must keep its entry.
            if !self.left_out.remove(message.previous) {
                self.passed.remove(message.previous);
            }
            self.left_out.insert(message.key);
            return;
        }
        self.passed.remove(message.previous);
        if !self.passed.insert(message.key) {
            self.on_messages_missed();
        }
    }

    /// Notes that the filter may have missed a part that has not expired.
    pub fn on_messages_missed(&mut self) {
        self.sees_all_starts = false;
    }

    /// Parses the text that `Display` writes, for a listing.
    pub fn parse(text: &str) -> Option<Self> {
        let [sees_all_starts, passed, left_out] = text.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            sees_all_starts: sees_all_starts.parse().ok()?,
            passed: PartKeys::parse(passed)?,
            left_out: PartKeys::parse(left_out)?,
        })
    }
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}/{}",
            self.sees_all_starts, self.passed, self.left_out
        )
    }
}

/// A bounded multiset. In a listing, two sessions of one user may have streams with the same keys.
#[derive(Debug, Clone)]
struct PartKeys {
    /// The key that was added last. It is usually the next to be removed, so a long stream never touches `counts`.
    newest: Option<PartKey>,
    counts: BTreeMap<PartKey, usize>,
    len: usize,
    len_max: usize,
}

impl PartKeys {
    fn new(len_max: usize) -> Self {
        Self {
            newest: None,
            counts: BTreeMap::new(),
            len: 0,
            len_max,
        }
    }

    fn contains(&self, key: PartKey) -> bool {
        self.newest == Some(key) || self.counts.contains_key(&key)
    }

    /// Adds a key, if one is given. Returns false if there is no room for it.
    fn insert(&mut self, key: Option<PartKey>) -> bool {
        let Some(key) = key else {
            return true;
        };
        if self.len >= self.len_max {
            return false;
        }
        if let Some(older) = self.newest.replace(key) {
            *self.counts.entry(older).or_default() += 1;
        }
        self.len += 1;
        true
    }

    /// Removes one copy of a key. Returns false if none is given, or it is not in the set.
    fn remove(&mut self, key: Option<PartKey>) -> bool {
        let Some(key) = key else {
            return false;
        };
        if self.newest == Some(key) {
            self.newest = None;
            self.len -= 1;
            return true;
        }
        let Some(count) = self.counts.remove(&key) else {
            return false;
        };
        if count > 1 {
            self.counts.insert(key, count - 1);
        }
        self.len -= 1;
        true
    }

    fn sorted(&self) -> Vec<PartKey> {
        let mut keys = Vec::from_iter(self.newest);
        for (key, count) in &self.counts {
            keys.extend(std::iter::repeat_n(key, *count));
        }
        keys.sort_unstable();
        keys
    }

    fn parse(text: &str) -> Option<Self> {
        let mut keys = Self::new(FOLLOWED_STREAMS_MAX);
        for key in text.split_terminator('.') {
            let key = PartKey::from_str_radix(key, 16).ok()?;
            if !keys.insert(Some(key)) {
                return None;
            }
        }
        Some(keys)
    }
}

impl PartialEq for PartKeys {
    fn eq(&self, other: &Self) -> bool {
        self.len_max == other.len_max && self.sorted() == other.sorted()
    }
}

impl Eq for PartKeys {}

impl fmt::Display for PartKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for key in self.sorted() {
            write!(f, "{key:x}.")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Offset;

    /// In a listing, that happens to two clients without a user that choose one stream id.
    #[test]
    fn an_expired_stream_does_not_hide_another_with_the_same_keys() {
        let mut filter = Filter::from_oldest(FOLLOWED_STREAMS_MAX);
        for number in 1..=3 {
            for is_expired in [true, false] {
                let part = Found {
                    place: MessageRef::at(Offset(0)),
                    is_expired,
                    key: Some(number),
                    previous: (number > 1).then(|| number - 1),
                    is_separate: false,
                };
                assert_eq!(filter.passes(&part), !is_expired, "part {number}");
                filter.advance(&part);
            }
        }
    }
}
