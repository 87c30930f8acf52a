//! The queue of those who wait for a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::task::{Context, Poll, Waker};

use super::account::{Account, HubId};

/// A waiter's place. Places sort by hub, and within a hub in the order in which they are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterPlace {
    hub: HubId,
    /// An account has at most one waiter in each round, so the accounts of a hub take turns.
    round: u64,
    /// Counts the waiters of all hubs in the order of their arrival.
    pub number: u64,
}

/// A request for an amount of a pool.
#[derive(Debug)]
pub(super) struct Waiter {
    pub account: Account,
    pub amount: usize,
    pub waker: Waker,
}

/// One line of waiters for each hub.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    by_place: BTreeMap<WaiterPlace, Waiter>,
    /// The rounds in which each account has a waiter.
    rounds: BTreeSet<(Account, u64)>,
    last_number: u64,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    /// Adds a waiter to the first round after its hub's current one, and after those of its account.
    pub fn push(&mut self, account: Account, amount: usize) -> WaiterPlace {
        let hub = account.hub;
        let mut hub_line = self
            .by_place
            .range(start_of(hub, 0)..start_of(hub, u64::MAX));
        let current_round = hub_line.next().map_or(0, |(first, _)| first.round);
        let mut own_rounds = self.rounds.range((account, 0)..=(account, u64::MAX));
        let own_round = own_rounds.next_back().map_or(0, |(_, round)| *round);
        self.last_number += 1;
        let place = WaiterPlace {
            hub,
            round: current_round.max(own_round) + 1,
            number: self.last_number,
        };
        let waiter = Waiter {
            account,
            amount,
            waker: Waker::noop().clone(),
        };
        self.rounds.insert((account, place.round));
        self.by_place.insert(place, waiter);
        place
    }

    /// Removes a waiter. Returns `None` if it has been removed before.
    pub fn remove(&mut self, place: WaiterPlace) -> Option<Waiter> {
        let waiter = self.by_place.remove(&place)?;
        self.rounds.remove(&(waiter.account, place.round));
        Some(waiter)
    }

    /// Returns `Ready` if the waiter has been removed. Otherwise stores the waker of `context` in it.
    pub fn poll_removed(&mut self, place: WaiterPlace, context: &Context<'_>) -> Poll<()> {
        let Some(waiter) = self.by_place.get_mut(&place) else {
            return Poll::Ready(());
        };
        waiter.waker.clone_from(context.waker());
        Poll::Pending
    }

    /// Iterates over the front of each hub's line: its first two rounds, which have every account that has not been served
    /// since the first waiter came.
    pub fn fronts(&self) -> impl Iterator<Item = impl Iterator<Item = (&WaiterPlace, &Waiter)>> {
        self.firsts().map(|(first, _)| {
            self.by_place
                .range(*first..start_of(first.hub, first.round + 2))
        })
    }

    /// Iterates over the first waiter of each hub.
    pub fn firsts(&self) -> impl Iterator<Item = (&WaiterPlace, &Waiter)> {
        std::iter::successors(self.by_place.first_key_value(), |(first, _)| {
            let after_hub = Bound::Excluded(start_of(first.hub, u64::MAX));
            self.by_place.range((after_hub, Bound::Unbounded)).next()
        })
    }
}

/// Returns the start of a hub's round, as the bound of a search.
fn start_of(hub: HubId, round: u64) -> WaiterPlace {
    WaiterPlace {
        hub,
        round,
        number: 0,
    }
}
