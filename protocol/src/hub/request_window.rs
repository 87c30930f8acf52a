//! Remembers recent application requests, so that a duplicate is not executed again (R8).
//!
//! Repeatable requests are kept separately from plain ones, so that neither kind evicts the other. A
//! repeatable request carries the time at which it was first sent, and the window keeps the latest such time
//! of all that it has evicted. That value alone shows whether an unknown request may already have been
//! executed, regardless of clock changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::request_pages::RequestPages;
use crate::log::{
    ExecutedRequest, IdempotencyKey, Refusal, RequestKind, RequestName, RequestPage, RequestsCheckpoint, Time,
};

/// The deduplication window for application requests, identical in all shards of a hub.
///
/// Its age and size limits come from the latest record with a request of that kind, so a configuration change
/// never changes the meaning of a log.
#[derive(Debug, Default)]
pub struct RequestWindow {
    plain: Remembered,
    repeatable: Remembered,
    /// The latest `first_sent` of any evicted repeatable request.
    forgotten_first_sent: Option<u64>,
}

/// Requests of one kind.
#[derive(Debug, Default)]
struct Remembered {
    /// The number of each request. A request that is inserted again gets a new number.
    known: BTreeMap<RequestName, u64>,
    pages: RequestPages,
}

/// The result of looking up a request in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    /// The request is new.
    New,
    /// A duplicate of a request that was executed (`None`) or refused for the given reason.
    Repetition(Option<Refusal>),
    /// A different request has the same id.
    OtherRequest,
    /// The request is so old that it may have been executed and then evicted.
    PerhapsForgotten,
}

impl RequestWindow {
    /// Returns the state in checkpoint form, without the pages.
    pub fn to_checkpoint(&self) -> RequestsCheckpoint {
        RequestsCheckpoint {
            plain: self.plain.pages.numbers(),
            repeatable: self.repeatable.pages.numbers(),
            forgotten_first_sent: self.forgotten_first_sent,
        }
    }

    /// Returns the current pages of one kind, which are cheap to clone.
    pub fn pages(&self, kind: RequestKind) -> &RequestPages {
        match kind {
            RequestKind::Plain => &self.plain.pages,
            RequestKind::Repeatable => &self.repeatable.pages,
        }
    }

    /// Restores the window from a checkpoint. Returns `None` if a page is missing or too short.
    pub fn restore(
        stored: &RequestsCheckpoint,
        page: impl Fn(RequestPage) -> Option<Arc<Vec<ExecutedRequest>>>,
    ) -> Option<Self> {
        let restored = |kind, numbers| {
            let pages = RequestPages::restore(numbers, |number| page(RequestPage { kind, number }))?;
            let known = pages.iter().map(|(number, request)| (request.name, number)).collect();
            Some(Remembered { known, pages })
        };
        Some(Self {
            plain: restored(RequestKind::Plain, stored.plain)?,
            repeatable: restored(RequestKind::Repeatable, stored.repeatable)?,
            forgotten_first_sent: stored.forgotten_first_sent,
        })
    }

    /// Looks up a request that arrives at `time`.
    pub fn look_up(&self, key: &IdempotencyKey, time: Time) -> Known {
        let kind = if key.is_repeatable() { &self.repeatable } else { &self.plain };
        let remembered = |number: &u64| {
            let request = kind.pages.get(*number)?;
            (key.is_repeatable() || !has_passed(request.time, key, time)).then_some(request)
        };
        if let Some(request) = kind.known.get(&key.name).and_then(remembered) {
            return Known::Repetition(request.refusal);
        }
        if of_id(&kind.known, key.name.id).any(|(_, number)| remembered(number).is_some()) {
            return Known::OtherRequest;
        }
        if key.first_sent.is_some_and(|first_sent| Some(first_sent) <= self.forgotten_first_sent) {
            return Known::PerhapsForgotten;
        }
        Known::New
    }

    /// Inserts a new request, and evicts those outside the age and size limits in `key`.
    pub fn insert(&mut self, key: &IdempotencyKey, time: Time, refusal: Option<Refusal>) {
        let request = ExecutedRequest { name: key.name, time, first_sent: key.first_sent, refusal };
        if key.is_repeatable() {
            let forgotten = self.repeatable.insert(key, request);
            self.forgotten_first_sent = self.forgotten_first_sent.max(forgotten);
        } else {
            self.plain.insert(key, request);
        }
    }
}

impl Remembered {
    /// Inserts a request and evicts old ones. Returns the latest `first_sent` of the evicted requests.
    fn insert(&mut self, key: &IdempotencyKey, request: ExecutedRequest) -> Option<u64> {
        let number = self.pages.push(request);
        self.known.insert(key.name, number);
        let mut forgotten = None;
        while let Some(oldest) = self.pages.get(self.pages.numbers().first).copied() {
            let is_known = self.known.get(&oldest.name) == Some(&self.pages.numbers().first);
            let is_kept = !has_passed(oldest.time, key, request.time)
                && self.known.len() <= key.window_requests as usize;
            if is_known && is_kept {
                break;
            }
            self.pages.pop_first();
            if is_known {
                self.known.remove(&oldest.name);
                forgotten = forgotten.max(oldest.first_sent);
            }
        }
        forgotten
    }
}

/// Iterates over the entries with this request id, whatever their fingerprint.
pub fn of_id<V>(known: &BTreeMap<RequestName, V>, id: u128) -> impl Iterator<Item = (&RequestName, &V)> {
    known.range(RequestName { id, fingerprint: 0 }..=RequestName { id, fingerprint: u128::MAX })
}

fn has_passed(executed: Time, key: &IdempotencyKey, time: Time) -> bool {
    executed.plus_seconds(u64::from(key.window_seconds)) <= time
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPEATED: Known = Known::Repetition(None);

    fn key(id: u128, fingerprint: u128) -> IdempotencyKey {
        IdempotencyKey {
            name: RequestName { id, fingerprint },
            window_seconds: 60,
            window_requests: 3,
            is_strict: false,
            first_sent: None,
        }
    }

    fn repeatable(id: u128, first_sent: u64) -> IdempotencyKey {
        IdempotencyKey { first_sent: Some(first_sent), ..key(id, 1) }
    }

    #[test]
    fn a_repetition_is_known_until_its_time_is_over() {
        let mut window = RequestWindow::default();
        window.insert(&key(1, 1), Time(1_000), None);
        assert_eq!(window.look_up(&key(1, 1), Time(60_999)), REPEATED);
        assert_eq!(window.look_up(&key(1, 2), Time(60_999)), Known::OtherRequest);
        assert_eq!(window.look_up(&key(2, 1), Time(60_999)), Known::New);
        assert_eq!(window.look_up(&key(1, 1), Time(61_000)), Known::New);
        assert_eq!(window.look_up(&key(1, 2), Time(61_000)), Known::New);
    }

    #[test]
    fn a_request_whose_time_was_over_is_remembered_anew() {
        let mut window = RequestWindow::default();
        window.insert(&key(1, 1), Time(0), None);
        window.insert(&key(2, 1), Time(30_000), None);
        window.insert(&key(1, 1), Time(60_000), None);
        let remembered = window.plain.pages.iter();
        let names: Vec<_> = remembered.map(|(_, request)| request.name.id).collect();
        assert_eq!(names, [2, 1]);
        assert_eq!(window.look_up(&key(1, 1), Time(90_000)), REPEATED);
    }

    #[test]
    fn the_oldest_is_forgotten_at_the_bound_and_when_its_time_is_over() {
        let mut window = RequestWindow::default();
        for id in 1..=4 {
            window.insert(&key(id, 1), Time(id as u64), None);
        }
        assert_eq!(window.look_up(&key(1, 1), Time(4)), Known::New);
        assert_eq!(window.look_up(&key(2, 1), Time(4)), REPEATED);
        window.insert(&key(5, 1), Time(100_000), None);
        assert_eq!((window.plain.known.len(), window.plain.pages.iter().count()), (1, 1));
    }

    #[test]
    fn a_repeatable_request_that_may_be_forgotten_is_not_taken_for_a_new_one() {
        let mut window = RequestWindow::default();
        for id in 1..=4 {
            window.insert(&repeatable(id, 100 + id as u64), Time(id as u64), None);
        }
        let look_up =
            |window: &RequestWindow, id, first_sent| window.look_up(&repeatable(id, first_sent), Time(9));
        assert_eq!(look_up(&window, 1, 101), Known::PerhapsForgotten);
        assert_eq!(look_up(&window, 9, 101), Known::PerhapsForgotten, "it could be one of the forgotten");
        assert_eq!((look_up(&window, 2, 102), look_up(&window, 9, 102)), (REPEATED, Known::New));
        // Expired repeatable requests stay known until an insert evicts them.
        assert_eq!(window.look_up(&repeatable(2, 102), Time(1_000_000)), REPEATED);
        window.insert(&repeatable(5, 50), Time(1_000_000), None);
        assert_eq!(look_up(&window, 4, 104), Known::PerhapsForgotten);
        assert_eq!((look_up(&window, 5, 50), look_up(&window, 6, 105)), (REPEATED, Known::New));
    }

    #[test]
    fn neither_kind_makes_the_other_forgotten() {
        let mut window = RequestWindow::default();
        window.insert(&repeatable(1, 7), Time(0), Some(Refusal::UnknownUser));
        (2..=5).for_each(|id| window.insert(&key(id, 1), Time(0), None));
        (6..=7).for_each(|id| window.insert(&repeatable(id, 8), Time(0), None));
        assert_eq!(window.look_up(&repeatable(1, 7), Time(0)), Known::Repetition(Some(Refusal::UnknownUser)));
        assert_eq!(window.look_up(&key(3, 1), Time(0)), REPEATED);
        assert_eq!(window.look_up(&key(1, 1), Time(0)), Known::New, "an id of the other kind");
    }

    #[test]
    fn a_checkpoint_brings_it_back() {
        let mut window = RequestWindow::default();
        (1..=3).for_each(|id| window.insert(&key(id, id), Time(id as u64), None));
        for id in 1..=4 {
            window.insert(&repeatable(id, id as u64), Time(id as u64), Some(Refusal::TooManyRules));
        }
        let page = |page: RequestPage| window.pages(page.kind).page(page.number).cloned();
        let restored = RequestWindow::restore(&window.to_checkpoint(), page).unwrap();
        assert_eq!(restored.to_checkpoint(), window.to_checkpoint());
        assert_eq!(restored.look_up(&key(2, 2), Time(9)), REPEATED);
        assert_eq!(
            restored.look_up(&repeatable(2, 2), Time(9)),
            Known::Repetition(Some(Refusal::TooManyRules))
        );
        assert_eq!(restored.look_up(&repeatable(1, 1), Time(9)), Known::PerhapsForgotten);
    }
}
