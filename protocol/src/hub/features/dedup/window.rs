//! Remembers recent application requests, so that a duplicate is not executed again (R8).
//!
//! A *repeatable* request carries the time at which it was first sent, and a *plain* one does not. The kinds
//! are kept separately, so that neither evicts the other.
//!
//! The *window* is the set of remembered requests. It evicts the oldest ones to stay within its limits. So a
//! request that is not in the window is either new, or was executed and evicted. A plain request is then
//! taken to be new. For repeatable requests, the window keeps the latest first-sent time of those that it has
//! evicted:
//!
//! * A request that was first sent after that time can't have been evicted, so it is new.
//! * Any other request may have been evicted, so its outcome is unknown.
//!
//! This test uses only the application's timestamps, not the gateway's clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::pages::RequestPages;
use crate::log::{
    IdempotencyKey, Offset, Refusal, RememberedRequest, RequestDigest, RequestKind, RequestPage,
    RequestRange, RequestsCheckpoint, Time,
};

/// The deduplication window for application requests, identical in all shards of a hub.
///
/// Each record with a request carries the age and size limits for its kind, so a configuration change never
/// changes the meaning of a log.
#[derive(Debug, Default)]
pub struct RequestWindow {
    plain: RequestSet,
    repeatable: RequestSet,
    /// The latest `first_sent_at` of any evicted repeatable request, in Unix seconds.
    evicted_first_sent: Option<u64>,
    /// The sum of the hub's downtimes, in milliseconds. Requests don't age during a downtime.
    downtime_ms: u64,
}

/// The remembered requests of one kind, plain or repeatable.
#[derive(Debug, Default)]
struct RequestSet {
    /// Each request's number in `pages`, by its *digest*: the hashes of its id and of its content. A request
    /// that is inserted again gets a new number.
    by_digest: BTreeMap<RequestDigest, u64>,
    /// The requests, numbered in order of insertion. A *page* is a run of them that a checkpoint stores
    /// together.
    pages: RequestPages,
}

/// The result of looking up a request in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The request is new.
    New,
    /// A duplicate of a request that was executed (`None`) or refused for the given reason.
    Duplicate(Option<Refusal>),
    /// A different request has the same id.
    IdConflict,
    /// The request is so old that it may have been executed and then evicted.
    OutcomeUnknown,
}

impl RequestWindow {
    /// Returns the state in checkpoint form, without the pages of requests, which are stored separately. The
    /// `message_ids` range is left empty, because the window holds no message ids.
    pub fn to_checkpoint(&self) -> RequestsCheckpoint {
        RequestsCheckpoint {
            plain: self.plain.pages.numbers(),
            repeatable: self.repeatable.pages.numbers(),
            message_ids: RequestRange::default(),
            evicted_first_sent_at: self.evicted_first_sent,
            downtime_ms: self.downtime_ms,
        }
    }

    /// Excludes a downtime from the age of all remembered requests, so that they expire that much later.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.downtime_ms = self.downtime_ms.saturating_add(downtime_ms);
    }

    fn without_downtime(&self, time: Time) -> Time {
        Time(time.0.saturating_sub(self.downtime_ms))
    }

    /// Returns the current pages of plain and of repeatable requests, which are cheap to clone.
    pub fn pages(&self) -> [&RequestPages; 2] {
        [&self.plain.pages, &self.repeatable.pages]
    }

    /// Returns the offset of the record that executed or refused this request, if the request is remembered.
    /// The offset is 0 if the hub's feature level was below 3 at that time, because those levels store no
    /// offsets.
    pub fn offset_of(&self, key: &IdempotencyKey) -> Option<Offset> {
        let set = if key.is_repeatable() {
            &self.repeatable
        } else {
            &self.plain
        };
        Some(set.pages.get(*set.by_digest.get(&key.digest)?)?.offset)
    }

    /// Restores the window from a checkpoint. `page` looks up a stored page of requests. Returns `None` if a
    /// page is missing or too short.
    pub fn restore(
        stored: &RequestsCheckpoint,
        page: impl Fn(RequestPage) -> Option<Arc<Vec<RememberedRequest>>>,
    ) -> Option<Self> {
        let restore_set = |kind, numbers| {
            let pages =
                RequestPages::restore(numbers, |number| page(RequestPage { kind, number }))?;
            let by_digest = pages
                .iter()
                .map(|(number, request)| (request.digest, number))
                .collect();
            Some(RequestSet { by_digest, pages })
        };
        Some(Self {
            plain: restore_set(RequestKind::Plain, stored.plain)?,
            repeatable: restore_set(RequestKind::Repeatable, stored.repeatable)?,
            evicted_first_sent: stored.evicted_first_sent_at,
            downtime_ms: stored.downtime_ms,
        })
    }

    /// Looks up a request that arrives at `time`. A remembered plain request no longer matches once it is
    /// older than the age limit in `key`. A repeatable one matches until it is evicted.
    pub fn look_up(&self, key: &IdempotencyKey, time: Time) -> Lookup {
        let set = if key.is_repeatable() {
            &self.repeatable
        } else {
            &self.plain
        };
        let unexpired = |number: &u64| {
            let request = set.pages.get(*number)?;
            (key.is_repeatable() || !has_expired(request.time, key, self.without_downtime(time)))
                .then_some(request)
        };
        if let Some(request) = set.by_digest.get(&key.digest).and_then(unexpired) {
            return Lookup::Duplicate(request.refusal);
        }
        if entries_with_id(&set.by_digest, key.digest.id)
            .any(|(_, number)| unexpired(number).is_some())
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
    pub fn insert(
        &mut self,
        key: &IdempotencyKey,
        offset: Offset,
        time: Time,
        refusal: Option<Refusal>,
    ) {
        let time = self.without_downtime(time);
        let request = RememberedRequest {
            digest: key.digest,
            time,
            first_sent_at: key.first_sent_at,
            refusal,
            offset,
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
    /// Inserts a request, and evicts the oldest ones that are outside the age and size limits in `key`.
    /// Returns the latest `first_sent_at` of the evicted requests, or `None` if no repeatable one was
    /// evicted.
    fn insert(&mut self, key: &IdempotencyKey, request: RememberedRequest) -> Option<u64> {
        let number = self.pages.push(request);
        self.by_digest.insert(key.digest, number);
        let mut latest_evicted = None;
        while let Some(oldest) = self.pages.get(self.pages.numbers().first).copied() {
            let is_indexed =
                self.by_digest.get(&oldest.digest) == Some(&self.pages.numbers().first);
            let is_within_limits = !has_expired(oldest.time, key, request.time)
                && self.by_digest.len() <= key.window_size as usize;
            if is_indexed && is_within_limits {
                break;
            }
            self.pages.pop_first();
            if is_indexed {
                self.by_digest.remove(&oldest.digest);
                latest_evicted = latest_evicted.max(oldest.first_sent_at);
            }
        }
        latest_evicted
    }
}

/// Iterates over the entries with this request id, whatever their fingerprint (the hash of the request's
/// content).
pub fn entries_with_id<V>(
    by_digest: &BTreeMap<RequestDigest, V>,
    id: u128,
) -> impl Iterator<Item = (&RequestDigest, &V)> {
    by_digest.range(
        RequestDigest { id, fingerprint: 0 }..=RequestDigest {
            id,
            fingerprint: u128::MAX,
        },
    )
}

fn has_expired(executed_at: Time, key: &IdempotencyKey, time: Time) -> bool {
    executed_at.plus_seconds(u64::from(key.window_seconds)) <= time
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
            is_strict: false,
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
        let requests = window.plain.pages.iter();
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
                window.plain.by_digest.len(),
                window.plain.pages.iter().count()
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
            Some(Refusal::UnknownUser),
        );
        (2..=5).for_each(|id| window.insert(&key(id, 1), Offset(0), Time(0), None));
        (6..=7).for_each(|id| window.insert(&repeatable(id, 8), Offset(0), Time(0), None));
        assert_eq!(
            window.look_up(&repeatable(1, 7), Time(0)),
            Lookup::Duplicate(Some(Refusal::UnknownUser))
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
                Some(Refusal::TooManyPermissionEntries),
            );
        }
        let page = |page: RequestPage| {
            window.pages()[page.kind as usize]
                .page(page.number)
                .cloned()
        };
        let restored = RequestWindow::restore(&window.to_checkpoint(), page).unwrap();
        assert_eq!(restored.to_checkpoint(), window.to_checkpoint());
        assert_eq!(restored.look_up(&key(2, 2), Time(9)), DUPLICATE);
        assert_eq!(
            restored.look_up(&repeatable(2, 2), Time(9)),
            Lookup::Duplicate(Some(Refusal::TooManyPermissionEntries))
        );
        assert_eq!(
            restored.look_up(&repeatable(1, 1), Time(9)),
            Lookup::OutcomeUnknown
        );
    }
}
