//! Remembers where each group last got a *partial send*: one with a filter or exclusions.
//!
//! History can't keep such a message, because it was not for all members. So a reader that continues from before it may
//! have missed it, and must be told.

use xxhash_rust::xxh3::xxh3_64;

use crate::log::{Offset, PartialSendsCheckpoint};
use crate::wire::GroupName;

/// The maximum number of groups. Beyond it, the older half is forgotten, and all groups are assumed to have had a partial
/// send up to there. All gateways must forget the same ones, so changing this number needs a new record version.
pub const PARTIAL_SEND_GROUPS_MAX: usize = 10_000;
/// The approximate memory for one group, in bytes.
const GROUP_BYTES: usize = 32;

/// This is hub-wide state.
#[derive(Debug, Default, Hash)]
pub struct PartialSends(PartialSendsCheckpoint);

impl PartialSends {
    pub fn restore(stored: &PartialSendsCheckpoint) -> Self {
        Self(stored.clone())
    }

    pub fn to_checkpoint(&self) -> PartialSendsCheckpoint {
        self.0.clone()
    }

    pub fn memory_bytes(&self) -> usize {
        self.0.by_group.len() * GROUP_BYTES
    }

    /// Notes that the record at `offset` is a partial send to `group`.
    pub fn insert(&mut self, group: &GroupName, offset: Offset) {
        let by_group = &mut self.0.by_group;
        by_group.insert(key_of(group), offset);
        if by_group.len() <= PARTIAL_SEND_GROUPS_MAX {
            return;
        }
        let mut offsets = Vec::from_iter(by_group.values().copied());
        let (_, &mut median, _) = offsets.select_nth_unstable(PARTIAL_SEND_GROUPS_MAX / 2);
        self.forget_through(median);
    }

    /// Assumes that all groups have had a partial send at `offset`, and forgets the sends up to there.
    pub fn forget_through(&mut self, offset: Offset) {
        self.0.by_group.retain(|_, last| *last > offset);
        self.0.forgotten_through = offset;
    }

    /// Returns an offset after which `group` has had no partial send.
    pub fn last_to(&self, group: &GroupName) -> Offset {
        let last = self.0.by_group.get(&key_of(group));
        last.copied().unwrap_or(self.0.forgotten_through)
    }
}

fn key_of(group: &GroupName) -> u64 {
    xxh3_64(group.as_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(number: u64) -> GroupName {
        GroupName::new(&format!("g{number}")).unwrap()
    }

    #[test]
    fn beyond_the_limit_a_forgotten_send_counts_for_every_group() {
        let max = PARTIAL_SEND_GROUPS_MAX as u64;
        let mut sends = PartialSends::default();
        for number in 1..=max {
            sends.insert(&group(number), Offset(number));
        }
        assert_eq!(sends.last_to(&group(0)), Offset(0));
        assert_eq!(sends.last_to(&group(1)), Offset(1));

        for number in max + 1..=3 * max {
            sends.insert(&group(number), Offset(number));
        }
        assert!(sends.to_checkpoint().by_group.len() <= PARTIAL_SEND_GROUPS_MAX);
        for number in 1..=3 * max {
            assert!(sends.last_to(&group(number)) >= Offset(number));
        }
        assert!(sends.last_to(&group(0)) <= Offset(3 * max - max / 2));
    }
}
