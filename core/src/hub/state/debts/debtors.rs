//! A table of principals that forgets those that owe nothing.

use std::collections::BTreeMap;

use crate::log::Time;
use crate::session::Principal;

/// What is remembered about one principal. The default owes nothing.
pub trait Debtor: Default {
    /// Returns true if the principal owes nothing, and none of its sessions waits.
    fn is_settled(&self, now: Time) -> bool;
}

/// The debtors by principal. Its length stays within about twice the number that were unsettled at its last sweep.
#[derive(Debug, Default)]
pub struct Debtors<D> {
    by_principal: BTreeMap<Principal, D>,
    /// The length at which the settled debtors are removed.
    sweep_len: usize,
}

impl<D: Debtor> Debtors<D> {
    #[inline]
    pub fn get(&self, principal: Principal) -> Option<&D> {
        self.by_principal.get(&principal)
    }

    pub fn get_or_insert(&mut self, now: Time, principal: Principal) -> &mut D {
        if self.by_principal.len() >= self.sweep_len {
            self.by_principal
                .retain(|_, debtor| !debtor.is_settled(now));
            self.sweep_len = 2 * self.by_principal.len() + 2;
        }
        self.by_principal.entry(principal).or_default()
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.by_principal.len()
    }
}
