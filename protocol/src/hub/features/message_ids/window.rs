//! The message ids that a hub remembers. An id *expires* `MessageIdRules::window_seconds` after its message
//! was published, not counting the hub's downtime.

use super::index::QueueIndex;
use crate::hub::features::dedup::pages::RequestPages;
use crate::log::{BootId, MessageIdRules, Offset, RememberedRequest, RequestDigest, Time};
use crate::session::Rejection;

/// The approximate memory of a remembered id, in bytes, in each shard.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that are removed when a new id is inserted.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that `sweep` removes each time a `Report` record is applied. That takes
/// a few milliseconds (R15).
const EXPIRED_PER_REPORT_MAX: usize = 16_384;

/// The remembered message ids. This is hub-wide state.
#[derive(Debug, Default)]
pub struct MessageIds {
    /// The ids, numbered in order of publication. They use the same storage as remembered application
    /// requests, which a checkpoint saves in runs called *pages*.
    pages: RequestPages,
    /// Finds an entry of `pages` by the low 64 bits of its id's hash.
    index: QueueIndex,
    /// The number of ids that were evicted before they expired, to stay within
    /// `MessageIdRules::messages_max`. Not stored in checkpoints.
    pub(super) evicted_early: u64,
    /// The sum of the hub's downtimes, in milliseconds. An entry stores its time of publication minus the sum
    /// at that time, and the current sum is added to compute its expiry. So each downtime postpones the
    /// expiry of only the ids that were published before it.
    downtime_ms: u64,
}

impl MessageIds {
    /// Indexes the ids in `pages`. `downtime_ms` is the sum of the hub's downtimes so far. `boot` seeds the
    /// index's hash function. A boot id is random, so clients can't choose message ids that collide.
    pub fn restore(pages: RequestPages, downtime_ms: u64, boot: BootId) -> Self {
        let mut index = QueueIndex::new(boot.0 as u64);
        pages
            .iter()
            .for_each(|(_, entry)| index.push(entry.digest.id as u64));
        Self {
            pages,
            index,
            evicted_early: 0,
            downtime_ms,
        }
    }

    /// Postpones the expiry of all remembered ids by `downtime_ms`.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.downtime_ms = self.downtime_ms.saturating_add(downtime_ms);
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
        Some(self.expiry(self.pages.get(self.pages.numbers().first + last)?, rules))
    }

    /// Returns the newest entry, even an expired one, that matches the low 64 bits of `id`, which is the hash
    /// of a message id. The caller must compare the remaining bits.
    pub fn find(&self, id: u128) -> Option<&RememberedRequest> {
        let entry_at = |position| self.pages.get(self.pages.numbers().first + position as u64);
        let mut entries = self.index.candidates(id as u64).filter_map(entry_at);
        entries.find(|entry| entry.digest.id as u64 == id as u64)
    }

    /// Fails if a message's id is remembered and has not expired by `time`. `digest` holds the hashes of the
    /// message's id and content. The error says whether the earlier message had the same content.
    pub fn check(
        &self,
        digest: RequestDigest,
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<(), Rejection> {
        match self.find(digest.id) {
            Some(entry) if entry.digest.id != digest.id || self.expiry(entry, rules) <= time => {
                Ok(())
            }
            Some(entry) if entry.digest == digest => Err(Rejection::DuplicateMessage),
            Some(_) => Err(Rejection::MessageIdConflict),
            None => Ok(()),
        }
    }

    /// Remembers the id of the message that the record at `offset` publishes at the fold's `time`. Also
    /// removes a few expired ids, and evicts the oldest ids above `rules.messages_max`.
    pub fn insert(
        &mut self,
        digest: RequestDigest,
        rules: &MessageIdRules,
        offset: Offset,
        time: Time,
    ) {
        let published_at = Time(time.0.saturating_sub(self.downtime_ms));
        self.pages.push(RememberedRequest {
            digest,
            time: published_at,
            first_sent_at: None,
            refusal: None,
            offset,
        });
        self.index.push(digest.id as u64);
        self.remove_expired(rules, time, EXPIRED_PER_INSERT_MAX);
        while self.len() > rules.messages_max as usize {
            self.evicted_early += u64::from(self.first_expiry(rules) > Some(time));
            self.pop_oldest();
        }
    }

    /// Removes up to `EXPIRED_PER_REPORT_MAX` ids that have expired by `time`. Called for each `Report`
    /// record.
    pub fn sweep(&mut self, rules: &MessageIdRules, time: Time) {
        self.remove_expired(rules, time, EXPIRED_PER_REPORT_MAX);
    }

    /// Forgets all ids. The numbering of entries continues instead of restarting at 0: checkpoints store
    /// entries by number and assume that a stored entry never changes, so a number must not be reused.
    pub fn clear(&mut self) {
        (0..self.len()).for_each(|_| self.pop_oldest());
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
        Some(self.expiry(self.pages.get(self.pages.numbers().first)?, rules))
    }

    fn pop_oldest(&mut self) {
        if self.pages.pop_first().is_some() {
            self.index.pop();
        }
    }

    fn expiry(&self, entry: &RememberedRequest, rules: &MessageIdRules) -> Time {
        entry
            .time
            .plus_ms(self.downtime_ms)
            .plus_seconds(rules.window_seconds.into())
    }
}
