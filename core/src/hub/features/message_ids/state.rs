//! The message ids that a hub remembers. An id expires `MessageIdRules::window_seconds` after its message
//! was published, not counting the hub's downtime.

use std::collections::BTreeMap;

use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::dedup::pages::RequestPages;
use crate::hub::features::dedup::window::Window;
use crate::hub::features::state::{LogEntry, NewRecord, State, StoredState};
use crate::log::{
    AckRecord, Body, BootId, HubCheckpoint, IdentifiedMessage, MessageIdRules, MessageRecord,
    Offset, PartSet, ProducerEpoch, Record, RememberedRequest, RequestDigest, RequestKind,
    RequestPage, Rules, Time,
};
use crate::session::{Holdings, MemoryBudget, Principal, Rejection};

/// The approximate memory of a remembered id, in bytes.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that are removed when a new id is inserted.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that are removed each time a `Report` record is applied. That takes
/// a few milliseconds (R15).
const EXPIRED_PER_REPORT_MAX: usize = 16_384;
/// Evicting an id other than the oldest rewrites the window. So the number of ids divided by this is then
/// evicted at once.
const EVICTION_DIVISOR: usize = 8;

/// The remembered message ids. This is hub-wide state.
#[derive(Debug, Default)]
pub struct MessageIds {
    window: Window,
    /// The bytes of each publisher's ids.
    holdings: Holdings,
    /// The number of ids that were evicted before they expired, to stay within
    /// `MessageIdRules::messages_max`. Not stored in checkpoints.
    pub(super) evicted_early: u64,
}

impl State for MessageIds {
    fn new(boot: BootId) -> Self {
        Self {
            window: Window::new(RequestPages::default(), 0, boot),
            ..Self::default()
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
                .pages
                .requests
                .get(&RequestPage { kind, number })
                .cloned()
        };
        let pages = RequestPages::restore(requests.message_ids, page)?;
        let mut holdings = Holdings::default();
        for (_, entry) in pages.iter() {
            holdings.add(Principal(entry.holder), MESSAGE_ID_BYTES);
        }
        Some(Self {
            window: Window::new(pages, requests.downtime_ms, stored.boot),
            holdings,
            evicted_early: 0,
        })
    }

    fn charge_to(&mut self, budget: &MemoryBudget) {
        self.holdings.attach(budget.hub_state(), budget.hub());
    }

    /// Refuses a used id, and a new one for which there is no memory. The fold checks the id again, because
    /// another record with the same id may be in flight.
    #[inline]
    fn admit(state: &HubState, request: &NewRecord) -> Result<(), Rejection> {
        let Some(rules) = state.rules.message_ids() else {
            return Ok(());
        };
        let messages = state.identify(request.body, request.producer);
        let known = state.find_known(request.body, &messages, request.now)?;
        let ids = &state.message_ids;
        let replaces_others = ids.len() >= rules.messages_max as usize;
        if replaces_others || known.len() == messages.len() {
            return Ok(());
        }
        let holder = Principal::publisher_with(request.body, |_| request.principal);
        request.require_memory_for(holder)
    }

    #[inline]
    fn check(_: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        match entry.id_rejection {
            Some(rejection) => Err(IgnoreReason::Rejected(rejection)),
            None => Ok(()),
        }
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        let time = state.time();
        let ids = &mut state.message_ids;
        if let Some(downtime_ms) = entry.downtime_ms() {
            ids.window.add_downtime(downtime_ms);
        }
        let Some(rules) = state.rules.message_ids() else {
            return;
        };
        let body = &entry.record.body;
        if let Body::Ack(AckRecord::Report(_)) = body {
            ids.remove_expired(rules, time, EXPIRED_PER_REPORT_MAX);
        } else if body.empties_hub() {
            ids.clear();
        }
        for message in entry.identified {
            if !entry.left_out.contains(message.part) {
                ids.insert(message.digest(), entry.publisher, rules, entry.offset, time);
            }
        }
    }

    fn on_rules_changed(state: &mut HubState, _: &Rules) {
        if state.rules.message_ids().is_none() {
            state.message_ids.clear();
        }
    }
}

fn is_transaction(body: &Body) -> bool {
    matches!(body, Body::Message(MessageRecord::Transaction(_)))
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

    /// See [`HubState::find_known`].
    fn find_known(
        &self,
        body: &Body,
        messages: &[IdentifiedMessage],
        rules: &MessageIdRules,
        time: Time,
    ) -> Result<PartSet, Rejection> {
        let mut known = PartSet::default();
        for (index, message) in messages.iter().enumerate() {
            let earlier = messages[..index]
                .iter()
                .find(|other| other.id == message.id);
            let original = match earlier {
                Some(earlier) => Some(earlier.digest()),
                None => self.find(message.id, rules, time),
            };
            match original {
                None => {}
                Some(digest) if digest != message.digest() => {
                    return Err(Rejection::MessageIdConflict);
                }
                Some(_) if is_transaction(body) => known.insert(message.part),
                Some(_) => return Err(Rejection::DuplicateMessage),
            }
        }
        Ok(known)
    }

    /// Returns the digest of the message that was published with this id, unless that has expired by `time`.
    pub fn find(&self, id: u128, rules: &MessageIdRules, time: Time) -> Option<RequestDigest> {
        let entry = self.window.newest_with_id(id)?;
        (self.window.expiry(entry, rules.window_seconds) > time).then_some(entry.digest)
    }

    /// Returns the offset of the last record that has published this id, even if it has expired.
    pub fn offset_of(&self, id: u128) -> Option<Offset> {
        Some(self.window.newest_with_id(id)?.offset)
    }

    /// Remembers the id of the message that `holder` publishes with the record at `offset`, at the fold's
    /// `time`. Also removes a few expired ids, and evicts ids above `rules.messages_max`.
    pub fn insert(
        &mut self,
        digest: RequestDigest,
        holder: Principal,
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
            holder: holder.0,
        });
        let mut expired_max = EXPIRED_PER_INSERT_MAX;
        if self.displace_own_oldest(holder, rules, time) {
            expired_max -= 1;
        } else {
            self.holdings.add(holder, MESSAGE_ID_BYTES);
        }
        self.remove_expired(rules, time, expired_max);
        while self.len() > rules.messages_max as usize {
            if self.window.has_expired_entry(rules.window_seconds, time) {
                self.remove_oldest();
            } else {
                self.evict();
            }
        }
    }

    /// A shortcut for a busy hub: if the id that must go for the newest is of the same `holder`, removes it and returns
    /// true. The holdings, which cost more to update than the window, then stay as they are.
    fn displace_own_oldest(
        &mut self,
        holder: Principal,
        rules: &MessageIdRules,
        time: Time,
    ) -> bool {
        let Some(oldest) = self
            .window
            .get(0)
            .filter(|oldest| oldest.holder == holder.0)
        else {
            return false;
        };
        let is_expired = self.window.expiry(oldest, rules.window_seconds) <= time;
        let is_evicted = !is_expired
            && self.len() > rules.messages_max as usize
            && self.holdings.largest().map(|(largest, _)| largest) == Some(holder);
        if !is_expired && !is_evicted {
            return false;
        }
        self.evicted_early += u64::from(is_evicted);
        self.window.pop();
        true
    }

    /// Evicts at least one id. Each is the oldest of the publisher that then has the most.
    fn evict(&mut self) {
        let oldest = self.window.get(0);
        let held = oldest.map_or(0, |oldest| self.holdings.get(Principal(oldest.holder)));
        if self.holdings.largest().is_none_or(|(_, most)| held >= most) {
            self.evicted_early += 1;
            self.remove_oldest();
            return;
        }
        let mut counts = BTreeMap::<u64, usize>::new();
        for _ in 0..self.len().div_ceil(EVICTION_DIVISOR) {
            let Some((holder, _)) = self.holdings.largest() else {
                break;
            };
            self.holdings.remove(holder, MESSAGE_ID_BYTES);
            *counts.entry(holder.0).or_default() += 1;
            self.evicted_early += 1;
        }
        self.window
            .retain(|entry| match counts.get_mut(&entry.holder) {
                None | Some(0) => true,
                Some(count) => {
                    *count -= 1;
                    false
                }
            });
    }

    fn clear(&mut self) {
        // Don't start a new window. Checkpoints assume that the entry with a given number never changes.
        while self.remove_oldest() {}
    }

    /// Removes the oldest id. Returns false if there is none.
    fn remove_oldest(&mut self) -> bool {
        let Some(oldest) = self.window.pop() else {
            return false;
        };
        self.holdings
            .remove(Principal(oldest.holder), MESSAGE_ID_BYTES);
        true
    }

    fn remove_expired(&mut self, rules: &MessageIdRules, time: Time, count_max: usize) {
        for _ in 0..count_max {
            if !self.window.has_expired_entry(rules.window_seconds, time) {
                return;
            }
            self.remove_oldest();
        }
    }

    /// Returns the time at which the oldest id expires, if there is one.
    pub(super) fn first_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        let oldest = self.window.get(0)?;
        Some(self.window.expiry(oldest, rules.window_seconds))
    }
}

impl HubState {
    /// Returns the messages in `body` that have an id, if the hub remembers ids.
    #[inline]
    pub fn identify<'a>(
        &self,
        body: &'a Body,
        producer: Option<ProducerEpoch>,
    ) -> Vec<IdentifiedMessage<'a>> {
        match self.rules.message_ids() {
            Some(_) => IdentifiedMessage::all_in(body, producer),
            None => Vec::new(),
        }
    }

    /// Looks up the ids of `messages`, which are those of `body`, at `now`. For a transaction, returns the parts that
    /// repeat a remembered or an earlier message.
    ///
    /// # Errors
    /// Fails if an id was used for other content, or if `body` is a single message that repeats a remembered one.
    #[inline]
    pub fn find_known(
        &self,
        body: &Body,
        messages: &[IdentifiedMessage],
        now: Time,
    ) -> Result<PartSet, Rejection> {
        if !messages.is_empty()
            && let Some(rules) = self.rules.message_ids()
        {
            let time = now.max(self.time());
            return self.message_ids.find_known(body, messages, rules, time);
        }
        Ok(PartSet::default())
    }

    /// Returns the messages to leave out of `body`, if it is a transaction, because their ids are known at `now`.
    #[inline]
    pub fn known_messages(
        &self,
        body: &Body,
        producer: Option<ProducerEpoch>,
        now: Time,
    ) -> PartSet {
        if !is_transaction(body) {
            return PartSet::default();
        }
        let messages = self.identify(body, producer);
        self.find_known(body, &messages, now).unwrap_or_default()
    }

    /// Returns true if `record` is a transaction that settles nothing, and whose messages are all known at `now`.
    pub fn is_stored_transaction(&self, record: &Record, now: Time) -> bool {
        let Body::Message(MessageRecord::Transaction(transaction)) = &record.body else {
            return false;
        };
        let known = self.known_messages(&record.body, record.producer, now);
        transaction.settlements.is_empty() && known.len() == transaction.items.len()
    }

    /// Returns the offset of the record that first published the single message in `body`, if the message has
    /// an id that is remembered.
    pub fn offset_of_message_id(
        &self,
        body: &Body,
        producer: Option<ProducerEpoch>,
    ) -> Option<Offset> {
        if is_transaction(body) {
            return None;
        }
        let digest = self.identify(body, producer).first()?.digest();
        let entry = self.message_ids.window.newest_with_id(digest.id)?;
        (entry.digest == digest).then_some(entry.offset)
    }
}
