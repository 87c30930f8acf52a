//! The sockets of other gateways for which a request has failed. A key outlives its socket and its user's access, so
//! without this list, a banned user could keep NATS busy.

use std::collections::HashSet;

/// The list has at least the latest this many sockets, and at most twice as many.
const GENERATION_SOCKETS: usize = 16 * 1024;

#[derive(Default)]
pub(super) struct EndedSockets {
    newer: HashSet<u128>,
    older: HashSet<u128>,
}

impl EndedSockets {
    pub(super) fn insert(&mut self, id: u128) {
        if self.newer.len() == GENERATION_SOCKETS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(id);
    }

    pub(super) fn contains(&self, id: u128) -> bool {
        self.newer.contains(&id) || self.older.contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_forgets_the_oldest() {
        let mut ended = EndedSockets::default();
        let generation = GENERATION_SOCKETS as u128;
        (0..=2 * generation).for_each(|id| ended.insert(id));
        assert!((0..generation).all(|id| !ended.contains(id)));
        assert!((generation..=2 * generation).all(|id| ended.contains(id)));
    }
}
