//! The executed ack ids that have no fingerprint any more, as ranges of consecutive ids.

use std::collections::VecDeque;

use crate::log::AckRange;
use crate::wire::AckId;
use crate::wire::limits::TOMBSTONE_ACK_ID_END;

/// The number of ranges that one search for the oldest finds, so that few removals need a search.
const OLDEST_RANGES_MAX: usize = 256;

/// A set of ack ids. A range contains only ids that were inserted.
#[derive(Debug, Default)]
pub struct AckRanges {
    /// Sorted by id. No two ranges overlap or touch.
    ranges: VecDeque<AckRange>,
    /// The `newest` and `first` of the oldest ranges at the time of the last search, oldest last.
    oldest: Vec<(u64, AckId)>,
    /// The highest id below `TOMBSTONE_ACK_ID_END` that has been removed.
    forgotten_max: Option<AckId>,
}

impl AckRanges {
    /// Creates a set of `ranges`, which must be sorted, and must not overlap or touch.
    pub fn restore(ranges: Vec<AckRange>, forgotten_max: Option<AckId>) -> Self {
        let mut ranges = VecDeque::from(ranges);
        ranges.shrink_to_fit();
        Self {
            ranges,
            oldest: Vec::new(),
            forgotten_max,
        }
    }

    pub fn to_checkpoint(&self) -> Vec<AckRange> {
        self.ranges.iter().copied().collect()
    }

    pub fn forgotten_max(&self) -> Option<AckId> {
        self.forgotten_max
    }

    /// Returns the number of ranges.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.ranges.capacity() * size_of::<AckRange>()
            + self.oldest.capacity() * size_of::<(u64, AckId)>()
    }

    #[inline]
    pub fn contains(&self, ack_id: AckId) -> bool {
        let range = self.ranges.get(self.position(ack_id));
        range.is_some_and(|range| range.first <= ack_id)
    }

    /// Returns the index of the first range that does not end before `ack_id`.
    #[inline]
    fn position(&self, ack_id: AckId) -> usize {
        if self.ranges.back().is_none_or(|range| range.last < ack_id) {
            return self.ranges.len();
        }
        self.ranges.partition_point(|range| range.last < ack_id)
    }

    /// Adds a range whose ids are not in the set, and are newer than all that are.
    #[inline]
    pub fn insert(&mut self, mut new: AckRange) {
        let position = self.position(new.first);
        if let Some(next) = self.ranges.get(position)
            && new.absorb(next)
        {
            self.ranges.remove(position);
        }
        if position > 0 && self.ranges[position - 1].absorb(&new) {
            return;
        }
        if self.ranges.len() == self.ranges.capacity() {
            self.ranges.reserve_exact(1 + self.ranges.len() / 8);
        }
        self.ranges.insert(position, new);
    }

    /// Like `insert` for each range. Sorts once, because each insertion may move half of the ranges.
    pub fn extend(&mut self, new: impl Iterator<Item = AckRange>) {
        let mut ranges = Vec::from(std::mem::take(&mut self.ranges));
        ranges.extend(new);
        ranges.sort_by_key(|range| range.first);
        ranges.dedup_by(|next, range| range.absorb(next));
        *self = Self::restore(ranges, self.forgotten_max);
    }

    /// Removes the range that has not grown for the longest time, if there is one.
    pub fn remove_oldest(&mut self) {
        while !self.ranges.is_empty() {
            let Some((newest, first)) = self.oldest.pop() else {
                self.find_oldest();
                continue;
            };
            let position = self.position(first);
            if let Some(range) = self.ranges.get(position)
                && range.newest == newest
            {
                if range.first < TOMBSTONE_ACK_ID_END {
                    let last = range.last.min(TOMBSTONE_ACK_ID_END - 1);
                    self.forgotten_max = self.forgotten_max.max(Some(last));
                }
                self.ranges.remove(position);
                return;
            }
        }
    }

    fn find_oldest(&mut self) {
        let ranges = self.ranges.iter();
        let mut oldest: Vec<_> = ranges.map(|range| (range.newest, range.first)).collect();
        if oldest.len() > OLDEST_RANGES_MAX {
            oldest.select_nth_unstable(OLDEST_RANGES_MAX);
            oldest.truncate(OLDEST_RANGES_MAX);
            oldest.shrink_to_fit();
        }
        oldest.sort_unstable_by(|one, other| other.cmp(one));
        self.oldest = oldest;
    }
}
