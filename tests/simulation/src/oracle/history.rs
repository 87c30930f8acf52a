//! The oracle's history buffers: one list of all messages that were ever sent to a whole group.

use std::collections::{BTreeMap, VecDeque};

use oncewire_protocol::log::{HistoryRule, Offset, RewindPlan, RewindStart, Rules, Time};
use oncewire_protocol::wire::GroupName;

use super::{Delivery, Holder, matches};
use crate::coverage::Path;

/// The bytes that a message counts towards `history_bytes_max`, apart from its content.
const MESSAGE_BYTES: u64 = 300;

/// The messages of all groups.
#[derive(Default)]
pub struct History {
    /// The messages, in the order of the log.
    pub entries: Vec<Entry>,
    /// The indexes of the entries that are in a buffer, in ascending order.
    kept: VecDeque<usize>,
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

/// A message to a whole group.
pub struct Entry {
    pub group: GroupName,
    pub holder: Holder,
    pub delivery: Delivery,
    /// The timestamp of its record.
    pub published_at: Time,
    /// The hub's time at its record.
    pub time: Time,
    pub content_bytes: u64,
    pub state: EntryState,
}

/// The fate of a message in its group's history buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryState {
    /// Its group had no rule.
    NeverKept,
    Kept,
    /// It was removed by its group's rule, or by a deletion.
    Pruned,
    /// It was removed by the hub's byte limit.
    Evicted,
}

/// The required result of a rewind.
#[derive(Debug)]
pub struct Rewound {
    /// The start in the join's record.
    pub start: Option<RewindStart>,
    /// True if the join asked for a rewind, or a rule gave it one.
    pub is_wanted: bool,
    pub count: usize,
    /// The value that `complete` must have. `None` if nothing is missing, but a gateway can't be sure of
    /// that.
    pub is_complete: Option<bool>,
}

/// Returns the rule by which a group keeps history.
pub fn rule_for<'a>(rules: &'a Rules, group: &GroupName) -> Option<&'a HistoryRule> {
    rules
        .history
        .iter()
        .find(|rule| matches(&rule.groups, group))
}

impl History {
    /// Iterates over a group's messages, oldest first.
    pub fn of<'a>(
        &'a self,
        group: &'a GroupName,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> + Clone {
        self.entries
            .iter()
            .filter(move |entry| entry.group == *group)
    }

    pub fn push(&mut self, entry: Entry) {
        self.kept
            .extend((entry.state == EntryState::Kept).then_some(self.entries.len()));
        self.entries.push(entry);
    }

    pub fn delete(&mut self, group: &GroupName) {
        self.remove(|entry| entry.group == *group);
    }

    /// Enforces all limits at the hub's `time`.
    pub fn prune(&mut self, rules: &Rules, time: Time) {
        let mut counts: Vec<(GroupName, u32)> = Vec::new();
        self.remove(|entry| {
            let Some(rule) = rule_for(rules, &entry.group) else {
                return true;
            };
            let index = counts
                .iter()
                .position(|(group, _)| *group == entry.group)
                .unwrap_or_else(|| {
                    counts.push((entry.group.clone(), 0));
                    counts.len() - 1
                });
            counts[index].1 += 1;
            counts[index].1 > rule.messages_max || is_too_old(entry, rule, time)
        });
        while self.kept_entries().map(counted_bytes).sum::<u64>() > rules.history_bytes_max {
            self.evict();
        }
    }

    fn kept_entries(&self) -> impl Iterator<Item = &Entry> {
        self.kept.iter().map(|index| &self.entries[*index])
    }

    /// Removes the oldest message of the group in which the largest holder has the most.
    fn evict(&mut self) {
        let holder = largest(self.kept_entries(), |entry| entry.holder);
        let held = self.kept_entries().filter(|it| Some(it.holder) == holder);
        let group = largest(held, |entry| entry.group.as_str());
        let position = self
            .kept_entries()
            .position(|entry| Some(entry.group.as_str()) == group);
        if position > Some(0) {
            self.paths.push(Path::HistorySpared);
        }
        if let Some(index) = position.and_then(|position| self.kept.remove(position)) {
            self.entries[index].state = EntryState::Evicted;
        }
    }

    /// Passes the kept entries to `should_remove`, newest first.
    fn remove(&mut self, mut should_remove: impl FnMut(&Entry) -> bool) {
        for index in self.kept.iter().rev() {
            if should_remove(&self.entries[*index]) {
                self.entries[*index].state = EntryState::Pruned;
            }
        }
        self.kept
            .retain(|index| self.entries[*index].state == EntryState::Kept);
    }

    /// Returns the messages and the outcome of a rewind of `groups`, in all of which the session is new.
    /// `rules` have been in force since the record at `configured_at`, at the hub's `configured_time`.
    pub fn rewind(
        &self,
        plan: &RewindPlan,
        groups: &[&GroupName],
        (rules, configured_at, configured_time): (&Rules, Option<Offset>, Time),
        time: Time,
    ) -> (Vec<Delivery>, Rewound) {
        let mut wanted = Vec::new();
        let mut has_gap = false;
        let mut is_certain = true;
        for group in groups {
            let Some(rule) = rule_for(rules, group) else {
                is_certain = false;
                continue;
            };
            let Some(start) = plan.start.or_else(|| default_start(rule)) else {
                continue;
            };
            let is_in_range = |entry: &Entry| match start {
                RewindStart::Last(_) => true,
                RewindStart::Since(seconds) => entry.time.plus_seconds(seconds.into()) > time,
                RewindStart::After(after) => entry.delivery.offset > after,
            };
            let mut missing = if let RewindStart::Last(count) = start {
                count
            } else {
                u32::MAX
            };
            let newest_first = self.entries.iter().enumerate().rev();
            let in_range =
                newest_first.filter(|(_, entry)| entry.group == **group && is_in_range(entry));
            for (newer_count, (index, entry)) in (0..).zip(in_range) {
                let is_current = entry.delivery.expires_at.is_none_or(|expiry| expiry > time);
                if missing == 0 {
                    break;
                } else if entry.state == EntryState::Kept && !is_too_old(entry, rule, time) {
                    wanted.extend(is_current.then_some(index));
                    missing -= u32::from(is_current);
                    continue;
                }
                is_certain = false;
                has_gap |= is_current
                    && match start {
                        // The rule's own limits define the range of the last messages.
                        RewindStart::Last(_) => {
                            entry.state == EntryState::Evicted
                                && Some(entry.delivery.offset) > configured_at
                                && newer_count < rule.messages_max
                                && !is_too_old(entry, rule, time)
                                && !self.of(group).any(|newer| is_pruned_after(newer, entry))
                        }
                        RewindStart::Since(_) => entry.state != EntryState::NeverKept,
                        RewindStart::After(_) => true,
                    };
            }
            is_certain &= match start {
                RewindStart::After(after) => Some(after) >= configured_at,
                RewindStart::Since(seconds) => configured_time.plus_seconds(seconds.into()) <= time,
                RewindStart::Last(_) => self
                    .entries
                    .iter()
                    .all(|entry| entry.state != EntryState::Evicted),
            };
        }
        wanted.sort_unstable();
        let mut bytes = 0;
        let fitting = wanted
            .iter()
            .rev()
            .take(plan.messages_max as usize)
            .take_while(|index| {
                bytes += self.entries[**index].content_bytes;
                bytes <= plan.bytes_max
            });
        let count = fitting.count();
        has_gap |= count < wanted.len();
        is_certain &= groups.len() == plan.group_count as usize;
        let messages = wanted[wanted.len() - count..]
            .iter()
            .map(|index| self.entries[*index].delivery.clone());
        let is_complete = if has_gap {
            Some(false)
        } else {
            is_certain.then_some(true)
        };
        (
            messages.collect(),
            Rewound {
                start: plan.start,
                is_wanted: plan.start.is_some() || plan.messages_max > 0,
                count,
                is_complete,
            },
        )
    }
}

fn counted_bytes(entry: &Entry) -> u64 {
    MESSAGE_BYTES + entry.content_bytes
}

/// Returns the key whose entries have the most bytes. Only the leading eight bits of a sum count, and the greatest
/// key wins a tie.
fn largest<'a, K: Copy + Ord>(
    entries: impl Iterator<Item = &'a Entry>,
    key_of: impl Fn(&'a Entry) -> K,
) -> Option<K> {
    let mut sums = BTreeMap::<K, u64>::new();
    for entry in entries {
        *sums.entry(key_of(entry)).or_default() += counted_bytes(entry);
    }
    let rounded = |sum: u64| sum - sum % (1 << sum.ilog2().saturating_sub(7));
    sums.keys()
        .copied()
        .max_by_key(|key| (rounded(sums[key]), *key))
}

fn is_too_old(entry: &Entry, rule: &HistoryRule, time: Time) -> bool {
    entry.time.plus_seconds(rule.seconds.into()) <= time
}

fn is_pruned_after(entry: &Entry, earlier: &Entry) -> bool {
    entry.state == EntryState::Pruned && entry.delivery.offset >= earlier.delivery.offset
}

/// Parses a rule's `rewind_on_join`, which the simulation gives as a count or in seconds.
fn default_start(rule: &HistoryRule) -> Option<RewindStart> {
    match rule.rewind_on_join.strip_suffix('s') {
        Some(seconds) => seconds.parse().ok().map(RewindStart::Since),
        None => rule.rewind_on_join.parse().ok().map(RewindStart::Last),
    }
}
