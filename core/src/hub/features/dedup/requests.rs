//! Remembers recent application requests, so that a duplicate is not executed again (R8).
//!
//! A repeatable request carries the time at which it was first sent, and a plain one does not. The kinds
//! are kept separately, so that neither evicts the other.
//!
//! The window is the set of remembered requests. It evicts the oldest ones to stay within its limits. So a
//! request that is not in the window is either new, or was executed and evicted. A plain request is then
//! taken to be new. For repeatable requests, the window keeps the latest first-sent time of those that it has
//! evicted:
//!
//! * A request that was first sent after that time can't have been evicted, so it is new.
//! * Any other request may have been evicted, so its outcome is unknown.
//!
//! This test uses only the application's timestamps, not the gateway's clock.

use super::index::QueueIndex;
use super::pages::RequestPages;
use super::window::Window;
use crate::hub::base::verdict::IgnoreReason;
use crate::hub::features::HubState;
use crate::hub::features::state::{LogEntry, State, StoredState};
use crate::log::{
    BootId, CommandRefusal, HubCheckpoint, IdempotencyKey, Offset, RememberedRequest,
    RequestDigest, RequestKind, RequestPage, Time,
};

/// The deduplication window for application requests.
///
/// Each record with a request carries the age and size limits for its kind, so a configuration change never
/// changes the meaning of a log.
#[derive(Debug, Default)]
pub struct RequestWindow {
    plain: RequestSet,
    repeatable: RequestSet,
    /// The latest `first_sent_at` of any evicted repeatable request, in Unix seconds.
    evicted_first_sent: Option<u64>,
}

/// The remembered requests of one kind, plain or repeatable.
#[derive(Debug, Default)]
struct RequestSet {
    window: Window,
    /// Finds an entry of `window` by its id and content. The index by id would be slow for that if the
    /// application used one id for many requests.
    by_digest: QueueIndex,
}

/// The result of looking up a request in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The request is new.
    New,
    /// A duplicate of a request that was executed (`None`) or refused for the given reason.
    Duplicate(Option<CommandRefusal>),
    /// A different request has the same id.
    IdConflict,
    /// The request is so old that it may have been executed and then evicted.
    OutcomeUnknown,
}

impl State for RequestWindow {
    fn new(boot: BootId) -> Self {
        Self {
            plain: RequestSet::new(RequestPages::default(), 0, boot),
            repeatable: RequestSet::new(RequestPages::default(), 0, boot),
            evicted_first_sent: None,
        }
    }

    fn save(&self, checkpoint: &mut HubCheckpoint) {
        let requests = &mut checkpoint.requests;
        requests.plain = self.plain.window.pages().numbers();
        requests.repeatable = self.repeatable.window.pages().numbers();
        requests.evicted_first_sent_at = self.evicted_first_sent;
        requests.downtime_ms = self.plain.window.downtime_ms();
    }

    fn restore(stored: &StoredState) -> Option<Self> {
        let requests = &stored.hub.requests;
        let restore_set = |kind, numbers| {
            let page = |number| {
                stored
                    .pages
                    .requests
                    .get(&RequestPage { kind, number })
                    .cloned()
            };
            let pages = RequestPages::restore(numbers, page)?;
            Some(RequestSet::new(pages, requests.downtime_ms, stored.boot))
        };
        Some(Self {
            plain: restore_set(RequestKind::Plain, requests.plain)?,
            repeatable: restore_set(RequestKind::Repeatable, requests.repeatable)?,
            evicted_first_sent: requests.evicted_first_sent_at,
        })
    }

    #[inline]
    fn check(state: &HubState, entry: &LogEntry) -> Result<(), IgnoreReason> {
        let Some(request) = &entry.record.key.request else {
            return Ok(());
        };
        // A single gateway refuses a reused id, or a request that is too old, before the append (R4).
        // So only a shared log needs those two checks.
        let is_shared = state.is_shared();
        match state.dedup.look_up(request, state.time()) {
            Lookup::Duplicate(refusal) => Err(IgnoreReason::DuplicateRequest(refusal)),
            Lookup::IdConflict if is_shared && request.is_repeatable() => {
                Err(IgnoreReason::IdConflict)
            }
            Lookup::OutcomeUnknown if is_shared => Err(IgnoreReason::OutcomeUnknown),
            Lookup::New | Lookup::IdConflict | Lookup::OutcomeUnknown => Ok(()),
        }
    }

    #[inline]
    fn apply(state: &mut HubState, entry: &LogEntry) {
        if let Some(downtime_ms) = entry.downtime_ms() {
            state.dedup.add_downtime(downtime_ms);
        }
        if let Some(request) = &entry.record.key.request {
            let refusal = entry.record.body.refusal();
            state
                .dedup
                .insert(request, entry.offset, state.time(), refusal);
        }
    }
}

impl RequestWindow {
    /// Excludes a downtime from the age of all remembered requests, so that they expire that much later.
    fn add_downtime(&mut self, downtime_ms: u64) {
        self.plain.window.add_downtime(downtime_ms);
        self.repeatable.window.add_downtime(downtime_ms);
    }

    fn set_of(&self, key: &IdempotencyKey) -> &RequestSet {
        if key.is_repeatable() {
            &self.repeatable
        } else {
            &self.plain
        }
    }

    /// Returns the current pages of plain and of repeatable requests, which are cheap to clone.
    pub fn pages(&self) -> [&RequestPages; 2] {
        [self.plain.window.pages(), self.repeatable.window.pages()]
    }

    /// Returns the offset of the record that executed or refused this request, if the request is remembered.
    pub fn offset_of(&self, key: &IdempotencyKey) -> Option<Offset> {
        Some(self.set_of(key).find(key.digest)?.offset)
    }

    /// Looks up a request that arrives at `time`. A remembered plain request no longer matches once it is
    /// older than the age limit in `key`. A repeatable one matches until it is evicted.
    pub fn look_up(&self, key: &IdempotencyKey, time: Time) -> Lookup {
        let set = self.set_of(key);
        let is_current = |request: &RememberedRequest| {
            key.is_repeatable() || set.window.expiry(request, key.window_seconds) > time
        };
        if let Some(request) = set.find(key.digest)
            && is_current(request)
        {
            return Lookup::Duplicate(request.refusal);
        }
        if set
            .window
            .newest_with_id(key.digest.id)
            .is_some_and(is_current)
        {
            return Lookup::IdConflict;
        }
        if key
            .first_sent_at
            .is_some_and(|first_sent| Some(first_sent) <= self.evicted_first_sent)
        {
            return Lookup::OutcomeUnknown;
        }
        Lookup::New
    }

    /// Inserts a new request, and evicts those of its kind that are outside the age and size limits in `key`.
    /// The request's record is at `offset`, and is applied at the fold's `time`. `refusal` is `None` if the
    /// request was executed.
    fn insert(
        &mut self,
        key: &IdempotencyKey,
        offset: Offset,
        time: Time,
        refusal: Option<CommandRefusal>,
    ) {
        let request = RememberedRequest {
            digest: key.digest,
            time,
            first_sent_at: key.first_sent_at,
            refusal,
            offset,
            holder: 0,
        };
        if key.is_repeatable() {
            let latest_evicted = self.repeatable.insert(key, request);
            self.evicted_first_sent = self.evicted_first_sent.max(latest_evicted);
        } else {
            self.plain.insert(key, request);
        }
    }
}

impl RequestSet {
    fn new(pages: RequestPages, downtime_ms: u64, boot: BootId) -> Self {
        let mut by_digest = QueueIndex::new(boot.0 as u64);
        for (_, request) in pages.iter() {
            by_digest.push(index_key(request.digest));
        }
        Self {
            window: Window::new(pages, downtime_ms, boot),
            by_digest,
        }
    }

    /// Returns the newest request with this id and content, even an expired one.
    fn find(&self, digest: RequestDigest) -> Option<&RememberedRequest> {
        self.by_digest
            .candidates(index_key(digest))
            .filter_map(|position| self.window.get(position))
            .find(|request| request.digest == digest)
    }

    /// Inserts a request, and evicts the oldest ones that are outside the age and size limits in `key`.
    /// Returns the latest `first_sent_at` of the evicted requests, or `None` if no repeatable one was
    /// evicted.
    fn insert(&mut self, key: &IdempotencyKey, request: RememberedRequest) -> Option<u64> {
        self.window.push(request);
        self.by_digest.push(index_key(request.digest));
        let mut latest_evicted = None;
        while self.window.len() > key.window_size as usize
            || self
                .window
                .has_expired_entry(key.window_seconds, request.time)
        {
            let Some(oldest) = self.window.pop() else {
                break;
            };
            self.by_digest.pop();
            latest_evicted = latest_evicted.max(oldest.first_sent_at);
        }
        latest_evicted
    }
}

fn index_key(digest: RequestDigest) -> u64 {
    (digest.id ^ digest.fingerprint) as u64
}

#[cfg(test)]
mod tests {

    use super::*;

    const DUPLICATE: Lookup = Lookup::Duplicate(None);

    fn key(id: u128, fingerprint: u128) -> IdempotencyKey {
        IdempotencyKey {
            digest: RequestDigest { id, fingerprint },
            window_seconds: 60,
            window_size: 3,
            first_sent_at: None,
        }
    }

    fn repeatable(id: u128, first_sent: u64) -> IdempotencyKey {
        IdempotencyKey {
            first_sent_at: Some(first_sent),
            ..key(id, 1)
        }
    }

    #[test]
    fn a_duplicate_is_detected_until_the_original_expires() {
        let mut window = RequestWindow::default();
        window.insert(&key(1, 1), Offset(0), Time(1_000), None);
        assert_eq!(window.look_up(&key(1, 1), Time(60_999)), DUPLICATE);
        assert_eq!(window.look_up(&key(1, 2), Time(60_999)), Lookup::IdConflict);
        assert_eq!(window.look_up(&key(2, 1), Time(60_999)), Lookup::New);
        assert_eq!(window.look_up(&key(1, 1), Time(61_000)), Lookup::New);
        assert_eq!(window.look_up(&key(1, 2), Time(61_000)), Lookup::New);
    }

    #[test]
    fn an_expired_request_can_be_inserted_again() {
        let mut window = RequestWindow::default();
        window.insert(&key(1, 1), Offset(0), Time(0), None);
        window.insert(&key(2, 1), Offset(0), Time(30_000), None);
        window.insert(&key(1, 1), Offset(0), Time(60_000), None);
        let requests = window.plain.window.pages().iter();
        let ids: Vec<_> = requests.map(|(_, request)| request.digest.id).collect();
        assert_eq!(ids, [2, 1]);
        assert_eq!(window.look_up(&key(1, 1), Time(90_000)), DUPLICATE);
    }

    #[test]
    fn the_oldest_request_is_evicted_at_the_limit_and_on_expiry() {
        let mut window = RequestWindow::default();
        for id in 1..=4 {
            window.insert(&key(id, 1), Offset(0), Time(id as u64), None);
        }
        assert_eq!(window.look_up(&key(1, 1), Time(4)), Lookup::New);
        assert_eq!(window.look_up(&key(2, 1), Time(4)), DUPLICATE);
        window.insert(&key(5, 1), Offset(0), Time(100_000), None);
        assert_eq!(
            (
                window.plain.window.len(),
                window.plain.window.pages().iter().count()
            ),
            (1, 1)
        );
    }

    #[test]
    fn a_repeatable_request_that_may_have_been_evicted_is_not_treated_as_new() {
        let mut window = RequestWindow::default();
        for id in 1..=4 {
            window.insert(
                &repeatable(id, 100 + id as u64),
                Offset(0),
                Time(id as u64),
                None,
            );
        }
        let look_up = |window: &RequestWindow, id, first_sent| {
            window.look_up(&repeatable(id, first_sent), Time(9))
        };
        assert_eq!(look_up(&window, 1, 101), Lookup::OutcomeUnknown);
        assert_eq!(
            look_up(&window, 9, 101),
            Lookup::OutcomeUnknown,
            "it could be one of the forgotten"
        );
        assert_eq!(
            (look_up(&window, 2, 102), look_up(&window, 9, 102)),
            (DUPLICATE, Lookup::New)
        );
        // Expired repeatable requests stay known until an insert evicts them.
        assert_eq!(
            window.look_up(&repeatable(2, 102), Time(1_000_000)),
            DUPLICATE
        );
        window.insert(&repeatable(5, 50), Offset(0), Time(1_000_000), None);
        assert_eq!(look_up(&window, 4, 104), Lookup::OutcomeUnknown);
        assert_eq!(
            (look_up(&window, 5, 50), look_up(&window, 6, 105)),
            (DUPLICATE, Lookup::New)
        );
    }

    #[test]
    fn plain_and_repeatable_requests_do_not_evict_each_other() {
        let mut window = RequestWindow::default();
        window.insert(
            &repeatable(1, 7),
            Offset(0),
            Time(0),
            Some(CommandRefusal::UnknownUser),
        );
        (2..=5).for_each(|id| window.insert(&key(id, 1), Offset(0), Time(0), None));
        (6..=7).for_each(|id| window.insert(&repeatable(id, 8), Offset(0), Time(0), None));
        assert_eq!(
            window.look_up(&repeatable(1, 7), Time(0)),
            Lookup::Duplicate(Some(CommandRefusal::UnknownUser))
        );
        assert_eq!(window.look_up(&key(3, 1), Time(0)), DUPLICATE);
        assert_eq!(
            window.look_up(&key(1, 1), Time(0)),
            Lookup::New,
            "an id of the other kind"
        );
    }

    #[test]
    fn the_window_is_restored_from_a_checkpoint() {
        let mut window = RequestWindow::default();
        (1..=3).for_each(|id| window.insert(&key(id, id), Offset(0), Time(id as u64), None));
        for id in 1..=4 {
            window.insert(
                &repeatable(id, id as u64),
                Offset(0),
                Time(id as u64),
                Some(CommandRefusal::TooManyPermissionEntries),
            );
        }
        let mut stored_pages = crate::hub::features::pages::StoredPages::default();
        for (kind, pages) in RequestKind::ALL.into_iter().zip(window.pages()) {
            for number in pages.numbers().pages() {
                stored_pages.requests.insert(
                    RequestPage { kind, number },
                    pages.page(number).unwrap().clone(),
                );
            }
        }
        let saved = |window: &RequestWindow| {
            let mut checkpoint = HubCheckpoint::default();
            window.save(&mut checkpoint);
            checkpoint
        };
        let stored = StoredState {
            hub: &saved(&window),
            pages: &stored_pages,
            boot: BootId(1),
        };
        let restored = RequestWindow::restore(&stored).unwrap();
        assert_eq!(saved(&restored), saved(&window));
        assert_eq!(restored.look_up(&key(2, 2), Time(9)), DUPLICATE);
        assert_eq!(
            restored.look_up(&repeatable(2, 2), Time(9)),
            Lookup::Duplicate(Some(CommandRefusal::TooManyPermissionEntries))
        );
        assert_eq!(
            restored.look_up(&repeatable(1, 1), Time(9)),
            Lookup::OutcomeUnknown
        );
    }
}
