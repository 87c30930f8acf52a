//! Remembers the groups whose empty buffers were dropped, in 4 bytes each instead of 300.
//!
//! A rewind in such a group may miss messages, while one in a new group misses none. So a hub with a group for each order
//! must tell the two apart. If two names have one hash, the new group gets a needless gap.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::log::{ForgottenGroupsCheckpoint, HashList, HistoryCheckpoint, Mark, Time};
use crate::wire::GroupName;

/// The number of groups in one list. They share a mark, and are dropped together.
const LIST_GROUPS: usize = if cfg!(test) { 16 } else { 1 << 16 };
/// The maximum number of lists, which is enough for 3 million groups in 12 MiB.
const LISTS_MAX: usize = 48;
/// The cost of searching one list, or of adding to it, in steps.
const LIST_STEPS: usize = 15;

/// This is hub-wide state.
#[derive(Debug, Default, Hash)]
pub struct ForgottenGroups(ForgottenGroupsCheckpoint);

impl ForgottenGroups {
    pub fn restore(stored: &HistoryCheckpoint) -> Self {
        let without_lists = ForgottenGroupsCheckpoint {
            lists: Vec::new(),
            unlisted: stored.default_pruned_mark,
        };
        Self(stored.forgotten.clone().unwrap_or(without_lists))
    }

    pub fn to_checkpoint(&self) -> Option<ForgottenGroupsCheckpoint> {
        (!self.0.lists.is_empty()).then(|| self.0.clone())
    }

    pub fn memory_bytes(&self) -> usize {
        let lengths = self.0.lists.iter().map(|list| list.hashes.len());
        lengths.sum::<usize>() * size_of::<u32>()
    }

    /// Returns the cost of `mark_of` or `insert`, in steps.
    pub fn steps(&self) -> usize {
        self.0.lists.len() * LIST_STEPS
    }

    /// Returns a mark after which no forgotten group has pruned a message.
    pub fn last_mark(&self) -> Mark {
        let marks = self.0.lists.iter().map(|list| list.mark);
        marks.fold(self.0.unlisted, Mark::max)
    }

    /// Returns a mark after which a group that has no buffer has pruned no message.
    pub fn mark_of(&self, group: &GroupName) -> Mark {
        let hash = hash_of(group);
        let has_group = |list: &&HashList| list.hashes.binary_search(&hash).is_ok();
        let marks = self.0.lists.iter().filter(has_group).map(|list| list.mark);
        marks.fold(self.0.unlisted, Mark::max)
    }

    /// Notes that `group` has pruned its messages up to `mark`. Drops the oldest list if there are too many, or if no rule
    /// would still keep its messages, which holds up to the time `expired_through`.
    pub fn insert(&mut self, group: &GroupName, mark: Mark, expired_through: Time) {
        let lists = &mut self.0.lists;
        let open = lists.pop_if(|list| list.hashes.len() < LIST_GROUPS);
        let mut list = open.unwrap_or_default();
        let hash = hash_of(group);
        if let Err(index) = list.hashes.binary_search(&hash) {
            Arc::make_mut(&mut list.hashes).insert(index, hash);
        }
        list.mark = list.mark.max(mark);
        lists.push(list);

        let has_expired = lists.len() > 1 && lists[0].mark.time <= expired_through;
        if has_expired || lists.len() > LISTS_MAX {
            self.drop_oldest_list();
        }
    }

    /// From then on, any group may have been in that list.
    pub fn drop_oldest_list(&mut self) {
        if !self.0.lists.is_empty() {
            let oldest = self.0.lists.remove(0);
            self.0.unlisted = self.0.unlisted.max(oldest.mark);
        }
    }
}

fn hash_of(group: &GroupName) -> u32 {
    xxh3_64(group.as_str().as_bytes()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Offset;

    fn group(number: usize) -> GroupName {
        GroupName::new(&format!("g{number}")).unwrap()
    }

    fn mark(number: usize) -> Mark {
        Mark {
            offset: Offset(number as u64),
            time: Time(number as u64),
            part: 0,
        }
    }

    /// Forgets the groups 1 to `count`, under a rule that keeps messages for `kept_ms`.
    fn forget(count: usize, kept_ms: usize) -> ForgottenGroups {
        let mut forgotten = ForgottenGroups::default();
        for number in 1..=count {
            let expired_through = mark(number.saturating_sub(kept_ms)).time;
            forgotten.insert(&group(number), mark(number), expired_through);
        }
        for number in 1..=count {
            assert!(forgotten.mark_of(&group(number)) >= mark(number));
        }
        forgotten
    }

    #[test]
    fn only_beyond_the_limit_does_a_forgotten_group_count_for_a_new_one() {
        let max = LISTS_MAX * LIST_GROUPS;
        assert_eq!(forget(max, usize::MAX).mark_of(&group(0)), Mark::default());
        let overfull = forget(3 * max, usize::MAX);
        assert_eq!(overfull.mark_of(&group(0)), mark(2 * max));
        assert_eq!(overfull.memory_bytes(), max * 4);
    }

    #[test]
    fn groups_whose_messages_would_have_expired_take_no_memory() {
        let forgotten = forget(20 * LIST_GROUPS, LIST_GROUPS);
        assert!(forgotten.memory_bytes() <= 2 * LIST_GROUPS * 4);
        assert!(forgotten.mark_of(&group(0)) <= mark(19 * LIST_GROUPS));
    }

    #[test]
    fn without_the_lists_a_checkpoint_still_covers_every_forgotten_group() {
        let of_older_build = HistoryCheckpoint {
            default_pruned_mark: forget(40, usize::MAX).last_mark(),
            ..HistoryCheckpoint::default()
        };
        let restored = ForgottenGroups::restore(&of_older_build);
        assert_eq!(restored.mark_of(&group(40)), mark(40));
    }
}
