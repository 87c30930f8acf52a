//! The message ids that a hub remembers. An id *expires* `MessageIdRules::window_seconds` after its message
//! was published, not counting the hub's downtime.

use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::dedup::window::Window;
use crate::log::{BootId, MessageIdRules, Offset, RememberedRequest, RequestDigest, Time};
use crate::session::Rejection;

/// The approximate memory of a remembered id, in bytes.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that are removed when a new id is inserted.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that `sweep` removes each time a `Report` record is applied. That takes
/// a few milliseconds (R15).
const EXPIRED_PER_REPORT_MAX: usize = 16_384;

/// The remembered message ids. This is hub-wide state.
#[derive(Debug, Default)]
pub struct MessageIds {
    window: Window,
    /// The number of ids that were evicted before they expired, to stay within
    /// `MessageIdRules::messages_max`. Not stored in checkpoints.
    pub(super) evicted_early: u64,
}

impl MessageIds {
    /// Indexes the ids in `pages`. `downtime_ms` is the sum of the hub's downtimes so far. `boot` only
    /// seeds a hash function.
    pub fn restore(pages: RequestPages, downtime_ms: u64, boot: BootId) -> Self {
        Self {
            window: Window::new(pages, downtime_ms, boot),
            evicted_early: 0,
        }
    }

    /// Postpones the expiry of all remembered ids by `downtime_ms`.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.window.add_downtime(downtime_ms);
    }

    pub fn pages(&self) -> &RequestPages {
        self.window.pages()
    }

    /// Returns the number of ids, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.window.len()
    }

    /// Returns the time at which the newest id expires, if there is one.
    pub fn last_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        let newest = self.window.get(self.len().checked_sub(1)?)?;
        Some(self.window.expiry(newest, rules.window_seconds))
    }

    /// Returns the newest entry with this hash of a message id, even an expired one.
    pub fn find(&self, id: u128) -> Option<&RememberedRequest> {
        self.window.newest_with_id(id)
    }

    /// Fails if a message's id is remembered and has not expired by `time`. `digest` holds the hashes of the
    /// message's id and content. The error says whether the earlier message had the same content.
    pub fn check(
        &self,
        digest: RequestDigest,
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<(), Rejection> {
        let Some(entry) = self.find(digest.id) else {
            return Ok(());
        };
        if self.window.expiry(entry, rules.window_seconds) <= time {
            Ok(())
        } else if entry.digest == digest {
            Err(Rejection::DuplicateMessage)
        } else {
            Err(Rejection::MessageIdConflict)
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
        self.window.push(RememberedRequest {
            digest,
            time,
            first_sent_at: None,
            refusal: None,
            offset,
        });

        self.remove_expired(rules, time, EXPIRED_PER_INSERT_MAX);
        while self.len() > rules.messages_max as usize {
            self.evicted_early += u64::from(self.first_expiry(rules) > Some(time));
            self.window.pop();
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
        while self.window.pop().is_some() {}
    }

    fn remove_expired(&mut self, rules: &MessageIdRules, time: Time, count_max: usize) {
        for _ in 0..count_max {
            if !self.window.has_expired_entry(rules.window_seconds, time) {
                return;
            }
            self.window.pop();
        }
    }

    /// Returns the time at which the oldest id expires, if there is one.
    pub(super) fn first_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        let oldest = self.window.get(0)?;
        Some(self.window.expiry(oldest, rules.window_seconds))
    }
}
