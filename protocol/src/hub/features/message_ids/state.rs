//! The message ids that a hub remembers. An id expires `MessageIdRules::window_seconds` after its message
//! was published, not counting the hub's downtime.

use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::dedup::window::Window;
use crate::hub::features::state::{Entry, State, StoredState};
use crate::hub::{HubState, IgnoreReason};
use crate::log::{
    AckRecord, Body, BootId, HubCheckpoint, MessageIdRules, Offset, RememberedRequest,
    RequestDigest, RequestKind, RequestPage, Rules, Time,
};
use crate::session::{MemoryBudget, Rejection};

/// The approximate memory of a remembered id, in bytes.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that are removed when a new id is inserted.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that are removed each time a `Report` record is applied. That takes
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

impl State for MessageIds {
    fn new(boot: BootId) -> Self {
        Self {
            window: Window::new(RequestPages::default(), 0, boot),
            evicted_early: 0,
        }
    }

    fn save(&self, checkpoint: &mut HubCheckpoint) {
        checkpoint.requests.message_ids = self.pages().numbers();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let requests = &stored.hub.requests;
        let kind = RequestKind::MessageId;
        let page = |number| {
            stored
                .request_pages
                .get(&RequestPage { kind, number })
                .cloned()
        };
        let pages = RequestPages::restore(requests.message_ids, page)?;
        Some(Self {
            window: Window::new(pages, requests.downtime_ms, stored.boot),
            evicted_early: 0,
        })
    }

    /// Refuses a used id, and a new one for which there is no memory. The fold checks the id again, because
    /// another record with the same id may be in flight.
    #[inline]
    fn admit(
        state: &HubState,
        body: &Body,
        now: Time,
        budget: &MemoryBudget,
    ) -> Result<(), Rejection> {
        let Some(rules) = state.rules.message_ids() else {
            return Ok(());
        };
        let Some(id) = RequestDigest::message_id(body, &rules.metadata_key) else {
            return Ok(());
        };
        let ids = &state.message_ids;
        ids.check_message(id, body, rules, now.max(state.time()))?;
        let replaces_oldest = ids.len() >= rules.messages_max as usize;
        if !replaces_oldest && budget.hub_state_bytes() >= budget.message_id_bytes_max() {
            return Err(Rejection::NoMemory);
        }
        Ok(())
    }

    #[inline]
    fn check(state: &HubState, entry: &Entry) -> Result<(), IgnoreReason> {
        let body = &entry.record.body;
        let Some(rules) = state.rules.message_ids() else {
            return Ok(());
        };
        let Some(id) = RequestDigest::message_id(body, &rules.metadata_key) else {
            return Ok(());
        };
        state
            .message_ids
            .check_message(id, body, rules, state.time())
            .map_err(IgnoreReason::Rejected)
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &Entry) {
        let time = state.time();
        let ids = &mut state.message_ids;
        if let Some(downtime_ms) = entry.downtime_ms() {
            ids.window.add_downtime(downtime_ms);
        }
        let Some(rules) = state.rules.message_ids() else {
            return;
        };
        let body = &entry.record.body;
        if let Some(digest) = RequestDigest::of_message(body, &rules.metadata_key) {
            ids.insert(digest, rules, entry.offset, time);
        } else if let Body::Ack(AckRecord::Report(_)) = body {
            ids.remove_expired(rules, time, EXPIRED_PER_REPORT_MAX);
        }
    }

    fn on_rules_changed(state: &mut HubState, old: &Rules) {
        if old.message_id_key() != state.rules.current().message_id_key() {
            // Don't start a new window. Checkpoints assume that the entry with a given number never changes.
            while state.message_ids.window.pop().is_some() {}
        }
    }

    fn share_bytes(&self) -> usize {
        self.len() * MESSAGE_ID_BYTES
    }
}

impl MessageIds {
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

    /// Like `check_digest`, for the message in `body`, whose id has the hash `id`.
    fn check_message(
        &self,
        id: u128,
        body: &Body,
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<(), Rejection> {
        // Most ids are new, and then the message need not be hashed.
        if self.window.newest_with_id(id).is_some()
            && let Some(digest) = RequestDigest::of_message(body, &rules.metadata_key)
        {
            return self.check_digest(digest, rules, time);
        }
        Ok(())
    }

    /// Fails if a message's id is remembered and has not expired by `time`. `digest` holds the hashes of the
    /// message's id and content. The error says whether the earlier message had the same content.
    pub fn check_digest(
        &self,
        digest: RequestDigest,
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<(), Rejection> {
        let Some(entry) = self.window.newest_with_id(digest.id) else {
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

impl HubState {
    /// Returns the offset of the record that first published the message in `body`, if the message has an id
    /// that is remembered.
    pub fn offset_of_message_id(&self, body: &Body) -> Option<Offset> {
        let digest = RequestDigest::of_message(body, &self.rules.message_ids()?.metadata_key)?;
        let entry = self.message_ids.window.newest_with_id(digest.id)?;
        (entry.digest == digest).then_some(entry.offset)
    }
}
