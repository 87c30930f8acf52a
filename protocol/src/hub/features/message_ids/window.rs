//! The message ids that a hub remembers. An id *expires* `MessageIdRules::window_seconds` after its message
//! was published.

use std::collections::BTreeMap;

use crate::hub::features::dedup::pages::RequestPages;
use crate::log::{MessageIdRules, Offset, RememberedRequest, RequestDigest, Time};
use crate::session::Rejection;

/// The approximate memory of a remembered id, in bytes, in each shard.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that are removed when a new id is inserted.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that a `Report` record removes. That takes a few milliseconds (R15).
const EXPIRED_PER_REPORT_MAX: usize = 16_384;

/// The remembered message ids. This is hub-wide state.
#[derive(Debug, Default)]
pub struct MessageIds {
    /// The ids, numbered in order of publication. They use the same storage as remembered application
    /// requests, which a checkpoint saves in runs called *pages*.
    pages: RequestPages,
    /// Maps the low 64 bits of an id's hash to the low 32 bits of its entry's number in `pages`. Full values
    /// would double the size of the index.
    index: BTreeMap<u64, u32>,
    /// The number of ids that were evicted before they expired, to stay within
    /// `MessageIdRules::messages_max`. Not stored in checkpoints.
    pub(super) evicted_early: u64,
}

impl MessageIds {
    pub fn restore(pages: RequestPages) -> Self {
        let index = pages.iter().map(|(number, entry)| (entry.digest.id as u64, number as u32)).collect();
        Self { pages, index, evicted_early: 0 }
    }

    pub fn pages(&self) -> &RequestPages {
        &self.pages
    }

    /// Returns the number of ids, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        (self.pages.numbers().next - self.pages.numbers().first) as usize
    }

    /// Returns the time at which the newest id expires, if there is one.
    pub fn last_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        let last = self.len().checked_sub(1)? as u64;
        Some(expiry(self.pages.get(self.pages.numbers().first + last)?, rules))
    }

    /// Fails if a message's id is remembered and has not expired by `time`. `digest` holds the hashes of the
    /// message's id and content. The error says whether the earlier message had the same content.
    pub fn check(&self, digest: RequestDigest, rules: &MessageIdRules, time: Time) -> Result<(), Rejection> {
        let first = self.pages.numbers().first;
        let number =
            self.index.get(&(digest.id as u64)).map(|low| first + u64::from(low.wrapping_sub(first as u32)));
        match number.and_then(|number| self.pages.get(number)) {
            Some(entry) if entry.digest.id != digest.id || expiry(entry, rules) <= time => Ok(()),
            Some(entry) if entry.digest == digest => Err(Rejection::DuplicateMessage),
            Some(_) => Err(Rejection::MessageIdConflict),
            None => Ok(()),
        }
    }

    /// Remembers the id of the message that the record at `offset` publishes.
    pub fn insert(&mut self, digest: RequestDigest, rules: &MessageIdRules, offset: Offset, time: Time) {
        let number =
            self.pages.push(RememberedRequest { digest, time, first_sent_at: None, refusal: None, offset });
        self.index.insert(digest.id as u64, number as u32);
        self.remove_expired(rules, time, EXPIRED_PER_INSERT_MAX);
        while self.len() > rules.messages_max as usize {
            self.evicted_early += u64::from(self.first_expiry(rules) > Some(time));
            self.pop_oldest();
        }
    }

    /// Removes a batch of expired ids. Called for each `Report` record.
    pub fn sweep(&mut self, rules: &MessageIdRules, time: Time) {
        self.remove_expired(rules, time, EXPIRED_PER_REPORT_MAX);
    }

    /// Forgets all ids. Later entries do not reuse their numbers, because an entry in a stored checkpoint
    /// page must never change.
    pub fn clear(&mut self) {
        self.index.clear();
        while self.pages.pop_first().is_some() {}
    }

    fn remove_expired(&mut self, rules: &MessageIdRules, time: Time, count_max: usize) {
        for _ in 0..count_max {
            if self.first_expiry(rules).is_none_or(|expiry| expiry > time) {
                return;
            }
            self.pop_oldest();
        }
    }

    /// Returns the time at which the oldest id expires, if there is one.
    pub(super) fn first_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        Some(expiry(self.pages.get(self.pages.numbers().first)?, rules))
    }

    fn pop_oldest(&mut self) {
        // The index may point to a newer entry, if the id was published again after it had expired.
        if let Some((number, entry)) = self.pages.pop_first()
            && self.index.get(&(entry.digest.id as u64)) == Some(&(number as u32))
        {
            self.index.remove(&(entry.digest.id as u64));
        }
    }
}

fn expiry(entry: &RememberedRequest, rules: &MessageIdRules) -> Time {
    entry.time.plus_seconds(rules.window_seconds.into())
}
