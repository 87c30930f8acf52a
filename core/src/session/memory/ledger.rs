//! Memory usage by hub and by principal, and the selection of the account that has to give memory back.
//!
//! A [`Pool`](super::Pool) only decides about the account that asks. Taking memory back needs a victim, and two more
//! rankings to find it: of a principal's hubs, and of a hub's principals. A pool's every charge would pay for those.

use std::ops::AddAssign;

use super::account::{Account, HubId, Principal};
use super::ranking::Ranking;

/// A principal is dominant if its bytes in all hubs, times this factor, exceed the bytes of the hub that
/// uses the most memory. A dominant principal must give memory back first; see `Ledger::largest`.
const DOMINANCE_FACTOR: usize = 2;

/// An amount of memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Usage {
    /// The size by which eviction ranks sessions, and the principals within a hub. It is like `bytes`, but an
    /// outbox's fraction of a shared message is reduced further, because evicting one session does not free a
    /// message that other outboxes hold too.
    pub weight: usize,
    /// The size in bytes, with each shared message divided evenly among the outboxes that contain it.
    pub bytes: usize,
}

impl Usage {
    /// Returns the usage of memory that is not shared.
    pub fn exclusive(bytes: usize) -> Self {
        Self {
            weight: bytes,
            bytes,
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.weight += other.weight;
        self.bytes += other.bytes;
    }
}

/// Ranks accounts by their memory usage. Each operation takes logarithmic time.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Bytes per hub.
    hubs: Ranking<(), HubId>,
    /// Bytes per principal, over all hubs.
    principals: Ranking<(), Principal>,
    /// For each hub, the weight of each of its principals.
    principals_in_hub: Ranking<HubId, Principal>,
    /// For each principal, its bytes in each hub.
    hubs_of_principal: Ranking<Principal, HubId>,
}

impl Ledger {
    /// Records that a part of an account's usage has changed from `from` to `to`.
    pub fn update(&mut self, account: Account, from: Usage, to: Usage) {
        let Account { hub, principal } = account;
        self.hubs.update((), hub, from.bytes, to.bytes);
        self.principals.update((), principal, from.bytes, to.bytes);
        self.principals_in_hub
            .update(hub, principal, from.weight, to.weight);
        self.hubs_of_principal
            .update(principal, hub, from.bytes, to.bytes);
    }

    /// Adds bytes that count towards a hub, but towards none of its principals. Eviction uses this for the
    /// many small principals that it does not rank one by one.
    pub fn add_unlisted(&mut self, hub: HubId, bytes: usize) {
        self.hubs.update((), hub, 0, bytes);
    }

    /// Returns the account that must give memory back next, or `None` if there is no such account, as in an
    /// empty ledger.
    ///
    /// If the largest principal of the process is dominant (see `DOMINANCE_FACTOR`), the result is that
    /// principal's largest account, even if its memory is spread over many hubs. If it is not dominant, the
    /// result is the account with the highest `Usage::weight` in the largest hub, so that many small
    /// principals in one hub cannot get the sessions of another hub evicted.
    pub fn largest(&self) -> Option<Account> {
        let (mut hub, hub_bytes) = self.hubs.largest(())?;
        let (mut principal, principal_bytes) = self.principals.largest(())?;
        if principal_bytes.saturating_mul(DOMINANCE_FACTOR) > hub_bytes {
            (hub, _) = self.hubs_of_principal.largest(principal)?;
        } else {
            (principal, _) = self.principals_in_hub.largest(hub)?;
        }
        Some(Account { hub, principal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the selected hub and principal, given each account's hub, principal and bytes.
    fn largest(accounts: impl IntoIterator<Item = (u64, u64, usize)>) -> (u64, u64) {
        let mut ledger = Ledger::default();
        for (hub, principal, bytes) in accounts {
            let account = Account {
                hub: HubId(hub),
                principal: Principal(principal),
            };
            ledger.update(account, Usage::default(), Usage::exclusive(bytes));
        }
        let Account { hub, principal } = ledger.largest().unwrap();
        (hub.0, principal.0)
    }

    #[test]
    fn a_hub_with_many_small_principals_is_selected_before_a_larger_principal_elsewhere() {
        assert_eq!(
            largest(
                (0..90)
                    .map(|principal| (1, principal, 10))
                    .chain([(2, 500, 100)])
            )
            .0,
            1
        );
    }

    #[test]
    fn a_principal_spread_over_many_hubs_is_selected_before_the_largest_hub() {
        assert_eq!(
            largest((0..90).map(|hub| (hub, 1, 10)).chain([(500, 2, 100)])).1,
            1
        );
    }

    #[test]
    fn a_dominant_principal_is_selected_before_a_larger_hub_of_small_principals() {
        assert_eq!(
            largest(
                (0..60)
                    .map(|principal| (1, principal, 10))
                    .chain([(2, 500, 400)])
            ),
            (2, 500)
        );
    }

    #[test]
    fn an_empty_account_is_removed() {
        let mut ledger = Ledger::default();
        let account = Account::application(HubId(1));
        ledger.update(account, Usage::default(), Usage::exclusive(5));
        ledger.update(account, Usage::exclusive(5), Usage::default());
        assert_eq!(format!("{ledger:?}"), format!("{:?}", Ledger::default()));
    }
}
