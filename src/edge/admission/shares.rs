//! Counts the sockets of each hub and principal, and decides whose socket makes room for a new one.
//!
//! Each socket belongs to an account: a principal in a hub. It counts towards that hub, and towards that principal
//! in all hubs together. So neither invented user names nor invented hubs earn a larger share.
//!
//! These are the two leads of a [`Pool`](oncewire_core::session::Pool), but a lead costs its holder a socket and
//! earns no reserve: the system grants no descriptor beyond the limit, and a socket may never end by itself.

use oncewire_core::session::{Account, HubId, Principal, Ranking};
use slotmap::DefaultKey;

use super::slots::RankedSlots;

/// The slots of all accounts.
#[derive(Default)]
pub(super) struct Shares {
    /// The number of slots of each hub.
    hubs: Ranking<(), HubId>,
    /// The slots of each hub's principals.
    accounts: RankedSlots<HubId, Principal>,
    /// The number of slots of each principal that has had slots in two hubs at once. Any other has no more than its
    /// hub, and to rank it would cost memory for nearly every socket.
    principals: Ranking<(), Principal>,
    /// The slots of `principals`, by hub.
    hubs_of_principals: Ranking<Principal, HubId>,
}

/// A slot to evict.
pub(super) struct Victim {
    pub slot: DefaultKey,
    /// The number of slots of its principal that made it the victim.
    pub held: usize,
}

impl Shares {
    /// Adds a slot. `sequence` is unique, and lower for an older slot.
    pub(super) fn insert(&mut self, owner: Account, sequence: u64, slot: DefaultKey) {
        let Account { hub, principal } = owner;
        if !self.is_ranked(principal)
            && let Some(first_hub) = self.accounts.first_scope(principal)
            && first_hub != hub
        {
            let count = self.accounts.count(first_hub, principal);
            self.update_principal(principal, first_hub, 0, count);
        }
        if self.is_ranked(principal) {
            self.update_principal(principal, hub, 0, 1);
        }
        self.hubs.update((), hub, 0, 1);
        self.accounts.insert(hub, principal, sequence, slot);
    }

    /// Removes a slot that was inserted with these arguments.
    pub(super) fn remove(&mut self, owner: Account, sequence: u64) {
        let Account { hub, principal } = owner;
        if self.is_ranked(principal) {
            self.update_principal(principal, hub, 1, 0);
        }
        self.hubs.update((), hub, 1, 0);
        self.accounts.remove(hub, principal, sequence);
    }

    /// If the largest hub or principal has more than `count` slots, returns the oldest slot of its largest account.
    pub(super) fn largest_above(&self, count: usize) -> Option<Victim> {
        let (hub, hub_slots) = self.hubs.largest(())?;
        if let Some((principal, held)) = self.principals.largest(())
            && held >= hub_slots
            && held > count
        {
            let slot = self.largest_of(principal)?.slot;
            return Some(Victim { slot, held });
        }
        if hub_slots <= count {
            return None;
        }
        self.largest_in(hub)
    }

    /// Selects the slot to evict for `owner`, as if that had `extra` more slots. It is from the first of these that exists:
    ///
    /// 1. a hub or principal that is larger than both the hub and the principal of `owner`;
    /// 2. an account in the same hub that is larger than the principal;
    /// 3. a larger account of the same principal. In another hub, a user name may stand for another person.
    pub(super) fn victim_for(&self, owner: Account, extra: usize) -> Option<Victim> {
        let Account { hub, principal } = owner;
        let account_slots = self.accounts.count(hub, principal) + extra;
        let principal_slots = account_slots.max(self.principals.get((), principal) + extra);
        let hub_slots = self.hubs.get((), hub) + extra;
        if let Some(victim) = self.largest_above(hub_slots.max(principal_slots)) {
            return Some(victim);
        }
        if let Some(victim) = self.largest_in(hub)
            && victim.held > principal_slots
        {
            return Some(victim);
        }
        let victim = self.largest_of(principal)?;
        (victim.held > account_slots).then_some(victim)
    }

    /// Returns true if no slot is counted anywhere.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let ranked = self.hubs.iter().count()
            + self.principals.iter().count()
            + self.hubs_of_principals.iter().count();
        ranked + self.accounts.len() == 0
    }

    /// Returns the oldest slot of a hub's largest account.
    fn largest_in(&self, hub: HubId) -> Option<Victim> {
        let (held, slot) = self.accounts.largest(hub)?;
        Some(Victim { slot, held })
    }

    /// Returns the oldest slot of a ranked principal's largest account.
    fn largest_of(&self, principal: Principal) -> Option<Victim> {
        let (hub, held) = self.hubs_of_principals.largest(principal)?;
        let slot = self.accounts.oldest(hub, principal)?;
        Some(Victim { slot, held })
    }

    fn is_ranked(&self, principal: Principal) -> bool {
        self.principals.get((), principal) > 0
    }

    fn update_principal(&mut self, principal: Principal, hub: HubId, from: usize, to: usize) {
        self.principals.update((), principal, from, to);
        self.hubs_of_principals.update(principal, hub, from, to);
    }
}
