//! Stores the application requests that are remembered for deduplication, in insertion order. Repeatable
//! requests, other (plain) requests and message ids each have their own `RequestPages`. This file calls all
//! three "requests".
//!
//! Requests are numbered consecutively, and each run of `REQUESTS_PER_PAGE` numbers forms a page. A full
//! page never changes. A checkpoint can therefore share the pages without copying, and store only the new
//! ones. The last page still grows, and is copied on write.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::log::{REQUESTS_PER_PAGE, RememberedRequest, RequestRange};

/// A queue of numbered requests, stored in shared pages. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct RequestPages {
    /// The first page contains the oldest remembered request, possibly after some forgotten ones.
    pages: VecDeque<Arc<Vec<RememberedRequest>>>,
    /// The numbers of the requests that are still remembered.
    numbers: RequestRange,
}

impl RequestPages {
    /// Restores the requests in the range `numbers` from a checkpoint. `page` returns the stored page with a
    /// given index. Returns `None` if the range is invalid, or if a page is missing or too short.
    pub fn restore(
        numbers: RequestRange,
        mut page: impl FnMut(u64) -> Option<Arc<Vec<RememberedRequest>>>,
    ) -> Option<Self> {
        let RequestRange { first, next } = numbers;
        let restore_page = |number: u64| {
            let end = next - number * REQUESTS_PER_PAGE;
            let mut requests = page(number)?;
            let len = usize::try_from(end.min(REQUESTS_PER_PAGE)).ok()?;
            if requests.len() > len {
                // A later, unfinished checkpoint stored a longer version of this page.
                Arc::make_mut(&mut requests).truncate(len);
            }
            (requests.len() == len).then_some(requests)
        };
        if first > next {
            return None;
        }
        let pages = numbers.pages().map(restore_page).collect::<Option<_>>()?;
        Some(Self { pages, numbers })
    }

    /// Returns the range of remembered request numbers.
    pub fn numbers(&self) -> RequestRange {
        self.numbers
    }

    /// Returns the requests of the page with index `number`, which may include forgotten ones.
    pub fn page(&self, number: u64) -> Option<&Arc<Vec<RememberedRequest>>> {
        let index = number.checked_sub(self.numbers.first / REQUESTS_PER_PAGE)?;
        self.pages.get(usize::try_from(index).ok()?)
    }

    /// Returns the request with this number, or `None` if no page contains it. A forgotten request is still
    /// returned as long as its page is kept.
    pub fn get(&self, number: u64) -> Option<&RememberedRequest> {
        let index = usize::try_from(number % REQUESTS_PER_PAGE).ok()?;
        self.page(number / REQUESTS_PER_PAGE)?.get(index)
    }

    /// Iterates over the remembered requests and their numbers, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &RememberedRequest)> {
        (self.numbers.first..self.numbers.next)
            .filter_map(|number| Some((number, self.get(number)?)))
    }

    /// Appends a request and returns its number.
    pub fn push(&mut self, request: RememberedRequest) -> u64 {
        let number = self.numbers.next;
        match self.pages.back_mut() {
            Some(last) if !number.is_multiple_of(REQUESTS_PER_PAGE) => {
                Arc::make_mut(last).push(request)
            }
            _ => self.pages.push_back(Arc::new(vec![request])),
        }
        self.numbers.next += 1;
        number
    }

    /// Removes and returns the oldest request, with its number.
    pub fn pop_first(&mut self) -> Option<(u64, RememberedRequest)> {
        let number = self.numbers.first;
        if number == self.numbers.next {
            return None;
        }
        let request = *self.get(number)?;
        self.numbers.first += 1;
        if self.numbers.first.is_multiple_of(REQUESTS_PER_PAGE) {
            self.pages.pop_front();
        }
        Some((number, request))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::log::{RequestDigest, Time};

    fn request(id: u128) -> RememberedRequest {
        RememberedRequest {
            digest: RequestDigest { id, fingerprint: 0 },
            time: Time(0),
            first_sent_at: None,
            refusal: None,
            offset: Default::default(),
            holder: 0,
        }
    }

    proptest! {
        #[test]
        fn pages_behave_like_a_list_under_any_pushes_and_pops(steps in proptest::collection::vec((0u64..2_500, 0u64..2_500), 0..6)) {
            let mut pages = RequestPages::default();
            let mut first = 0;
            let mut next = 0;
            for (pushes, pops) in steps {
                for _ in 0..pushes {
                    prop_assert_eq!(pages.push(request(u128::from(next))), next);
                    next += 1;
                }
                let snapshot = pages.clone();
                for _ in 0..pops {
                    let popped = pages.pop_first().map(|(number, request)| (number, request.digest.id));
                    prop_assert_eq!(popped, (first < next).then_some((first, u128::from(first))));
                    first += u64::from(first < next);
                }
                pages.push(request(u128::from(next)));
                next += 1;
                prop_assert_eq!(snapshot.numbers().next + 1, next);
                prop_assert!(snapshot.iter().all(|(number, request)| request.digest.id == u128::from(number)));
                let numbers: Vec<u64> = pages.iter().map(|(number, _)| number).collect();
                prop_assert_eq!(numbers, (first..next).collect::<Vec<_>>());
                // Restoring from a later, longer version of a page gives the same requests.
                let restored = RequestPages::restore(snapshot.numbers(), |number| {
                    pages.page(number).or_else(|| snapshot.page(number)).cloned()
                });
                let restored = restored.unwrap();
                prop_assert_eq!(restored.iter().collect::<Vec<_>>(), snapshot.iter().collect::<Vec<_>>());
                prop_assert!(RequestPages::restore(snapshot.numbers(), |_| None).is_none() || snapshot.pages.is_empty());
            }
        }
    }
}
