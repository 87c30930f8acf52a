//! The oracle's history buffers: one list of all messages that were ever sent to a whole group.
//!
//! A stream counts as one message at the place of its first, and all its messages share that one's fate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use oncewire_core::log::{HistoryRule, MessageRef, Offset, RewindPlan, RewindStart, Rules, Time};
use oncewire_protocol::wire::{GroupName, MessageDetail};

use super::streams::Streams;
use super::{Delivery, Holder, matches};
use crate::coverage::Path;

/// The bytes that a message counts towards `history_bytes_max`, apart from its content.
const MESSAGE_BYTES: u64 = 300;
/// The limits of the cuts that a workload appends, in bytes. A world has so few groups that no cut of its gateways is deep
/// enough to forget an empty buffer.
pub const DEEP_CUTS: [u64; 3] = [0, MESSAGE_BYTES, 3 * MESSAGE_BYTES];

/// The messages of all groups.
#[derive(Default)]
pub struct History {
    /// The messages, in the order of the log.
    pub entries: Vec<Entry>,
    /// The indexes of the entries that are in a buffer, in ascending order.
    kept: VecDeque<usize>,
    /// The offset and the hub's time of the last record with messages.
    pub last_message: (Offset, Time),
    /// The offset of the last record with messages before the current rules.
    configured_after: Offset,
    /// The value of `last_message` when each rule came into force, by its pattern.
    kept_after: BTreeMap<String, (Offset, Time)>,
    /// The limit of a `HistoryCut` record, in bytes, until the next call of `prune`.
    pub cut_to: Option<u64>,
    /// The offset and the hub's time of the newest message whose empty buffer a cut may have forgotten. A gateway then
    /// can't tell which groups had messages up to there.
    pub forgotten: (Offset, Time),
    /// The coverage paths that have been taken, and have not been counted yet.
    pub paths: Vec<Path>,
}

/// A message to a whole group.
pub struct Entry {
    pub group: GroupName,
    pub holder: Holder,
    /// Its index in its record.
    pub part: u32,
    /// If it belongs to a stream, the offset of that stream's first message.
    pub stream: Option<Offset>,
    /// Its number, if it is a stream's part, and text.
    pub text_part: Option<u64>,
    pub delivery: Delivery,
    /// The timestamp of its record.
    pub published_at: Time,
    /// The hub's time at its record.
    pub time: Time,
    pub content_bytes: u64,
    pub state: EntryState,
}

impl Entry {
    pub fn place(&self) -> MessageRef {
        MessageRef {
            offset: self.delivery.offset,
            part: self.part,
        }
    }

    /// Returns the place of its stream's first message, or else its own.
    fn first_place(&self) -> MessageRef {
        self.stream.map_or(self.place(), MessageRef::at)
    }

    fn is_first(&self) -> bool {
        self.first_place() == self.place()
    }

    /// Returns true if it is the text part that follows the text part `previous`.
    fn continues(&self, previous: &Self) -> bool {
        let next = previous.text_part.map(|number| number + 1);
        self.stream == previous.stream && next.is_some() && self.text_part == next
    }

    fn is_current(&self, time: Time) -> bool {
        self.delivery.expires_at.is_none_or(|expiry| expiry > time)
    }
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
    pub count: usize,
    /// The number of the session's earlier deliveries, if the ack must tell where the rewind starts.
    pub after: Option<usize>,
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

    /// Returns the first message of an entry's stream, or else the entry itself.
    fn first_of<'a>(&'a self, entry: &'a Entry) -> &'a Entry {
        if entry.is_first() {
            return entry;
        }
        let place = entry.first_place();
        &self.entries[self.entries.partition_point(|it| it.place() < place)]
    }

    pub fn on_configured(&mut self, old: &Rules, new: &Rules) {
        self.configured_after = self.last_message.0;
        // A gateway can't tell if a rule now matches former companion groups.
        if new.presence.is_empty() && !old.presence.is_empty() {
            self.kept_after.clear();
        }
        self.kept_after
            .retain(|groups, _| new.history.iter().any(|rule| rule.groups == *groups));
        for rule in &new.history {
            self.kept_after
                .entry(rule.groups.clone())
                .or_insert(self.last_message);
        }
    }

    pub fn push(&mut self, mut entry: Entry) {
        if entry.state == EntryState::Kept {
            entry.state = match self.first_of(&entry).state {
                EntryState::NeverKept => EntryState::Pruned,
                state => state,
            };
            if entry.state != EntryState::Kept
                && self.kept_entries().any(|it| it.group == entry.group)
            {
                self.paths.push(Path::HistoryHole);
            }
        }
        self.kept
            .extend((entry.state == EntryState::Kept).then_some(self.entries.len()));
        self.entries.push(entry);
    }

    pub fn delete(&mut self, group: &GroupName) {
        self.remove(EntryState::Pruned, |entry| entry.group == *group);
    }

    /// Removes all messages. A gateway then can't tell which groups had any before the record at `offset`.
    pub fn empty(&mut self, offset: Offset) {
        self.remove(EntryState::Pruned, |_| true);
        self.last_message.0 = offset;
        self.configured_after = offset;
        for kept_after in self.kept_after.values_mut() {
            *kept_after = self.last_message;
        }
    }

    /// Enforces all limits at the hub's `time`.
    pub fn prune(&mut self, rules: &Rules, time: Time) {
        let mut counts: Vec<(GroupName, u32)> = Vec::new();
        self.remove(EntryState::Pruned, |entry| {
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
        let cut_to = self.cut_to.take();
        let limit = rules.history_bytes_max.min(cut_to.unwrap_or(u64::MAX));
        while self.kept_entries().map(counted_bytes).sum::<u64>() > limit {
            self.evict(limit);
        }
        if let Some(bytes_max) = cut_to {
            self.forget_empty_buffers(rules, bytes_max);
        }
    }

    /// Keeps only the newest empty buffers that fit into `bytes_max`. Each counts as a message without content.
    fn forget_empty_buffers(&mut self, rules: &Rules, bytes_max: u64) {
        let mut last_messages = BTreeMap::new();
        for entry in &self.entries {
            if entry.state != EntryState::NeverKept && rule_for(rules, &entry.group).is_some() {
                last_messages.insert(&entry.group, (entry.delivery.offset, entry.time));
            }
        }
        for entry in self.kept_entries() {
            last_messages.remove(&entry.group);
        }
        let mut newest_first = Vec::from_iter(last_messages.into_values());
        newest_first.sort_by_key(|mark| Reverse(*mark));
        if let Some(&mark) = newest_first.get((bytes_max / MESSAGE_BYTES) as usize) {
            self.forgotten = self.forgotten.max(mark);
            self.paths.push(Path::EmptyBufferForgotten);
        }
    }

    fn kept_entries(&self) -> impl Iterator<Item = &Entry> {
        self.kept.iter().map(|index| &self.entries[*index])
    }

    /// Returns the group that loses its oldest message, because the history is above `limit` bytes.
    ///
    /// A group is busy if it has over an eighth of the limit, or six eighths if it has one message. The largest busy group
    /// loses if it is larger than every holder, and else the largest that the largest holder alone makes busy. Otherwise
    /// it is the group of the oldest message: the largest holder's if that has over an eighth, and else anybody's.
    fn group_to_evict(&self, limit: u64) -> Option<&str> {
        let holders = largest_eight(self.kept_entries(), |entry| entry.holder);
        let &(holder, holder_bytes) = holders.first()?;
        let held = || self.kept_entries().filter(|it| it.holder == holder);
        let is_busy = |&(group, bytes): &(&str, u64)| {
            let firsts = self.kept_entries().filter(|it| it.is_first());
            let count = firsts.filter(|it| it.group.as_str() == group).count();
            let eighths = if count == 1 { 6 } else { 1 };
            bytes > limit / 8 * eighths
        };
        let groups = largest_eight(self.kept_entries(), |entry| entry.group.as_str());
        if let Some((group, bytes)) = groups.into_iter().find(is_busy)
            && bytes > holder_bytes
        {
            return Some(group);
        }
        let held_groups = largest_eight(held(), |entry| entry.group.as_str());
        if let Some((group, _)) = held_groups.into_iter().find(is_busy) {
            return Some(group);
        }
        if holder_bytes > limit / 8 {
            return Some(held().next()?.group.as_str());
        }
        Some(self.kept_entries().next()?.group.as_str())
    }

    /// Removes one message or stream, because the history is above `limit` bytes.
    fn evict(&mut self, limit: u64) {
        let group = self.group_to_evict(limit);
        let position = self
            .kept_entries()
            .position(|entry| Some(entry.group.as_str()) == group);
        if position > Some(0) {
            self.paths.push(Path::HistorySpared);
        }
        let oldest = position.map(|position| self.entries[self.kept[position]].place());
        self.remove(EntryState::Evicted, |entry| Some(entry.place()) == oldest);
    }

    /// Passes the kept messages to `should_remove`, newest first. Of a stream it passes only the first, which
    /// takes the others with it.
    fn remove(&mut self, state: EntryState, mut should_remove: impl FnMut(&Entry) -> bool) {
        let mut removed = BTreeSet::new();
        for index in self.kept.iter().rev() {
            let entry = &self.entries[*index];
            if entry.is_first() && should_remove(entry) {
                removed.insert(entry.place());
            }
        }
        self.kept.retain(|index| {
            let entry = &mut self.entries[*index];
            if removed.contains(&entry.first_place()) {
                entry.state = state;
            }
            entry.state == EntryState::Kept
        });
    }

    /// Returns the messages and the outcome of a rewind of `groups` at the hub's `time`.
    pub fn rewind(
        &mut self,
        plan: &RewindPlan,
        groups: &[&GroupName],
        rules: &Rules,
        streams: &Streams,
        time: Time,
    ) -> (Vec<Delivery>, Rewound) {
        // Each run is delivered as one message.
        let mut runs: Vec<Vec<&Entry>> = Vec::new();
        let mut has_gap = false;
        let mut is_certain = groups.len() == plan.group_count as usize;
        for group in groups {
            let Some(rule) = rule_for(rules, group) else {
                is_certain = false;
                continue;
            };
            let Some(start) = plan.start else {
                continue;
            };
            let range = Range {
                history: self,
                entries: self.of(group).collect(),
                open: streams.first_places_in(group),
                rule,
                start,
                time,
            };
            let wanted = range.wanted();
            has_gap |= range.has_gap(&wanted);
            is_certain &= range.is_certain();
            runs.extend(wanted.chunk_by(|a, b| b.continues(a)).map(<[_]>::to_vec));
        }
        runs.sort_by_key(|run| run[run.len() - 1].place());
        let mut cut_streams = BTreeSet::new();
        while runs.len() > plan.messages_max as usize
            || runs.iter().map(|run| run_bytes(run)).sum::<u64>() > plan.bytes_max
        {
            cut_streams.insert(runs.remove(0)[0].first_place());
            has_gap = true;
        }
        runs.retain(|run| !cut_streams.contains(&run[0].first_place()));
        let messages: Vec<_> = runs.iter().map(|run| join(run)).collect();
        if runs.iter().any(|run| run.len() > 1) {
            self.paths.push(Path::PartsJoined);
        }
        if matches!(plan.start, Some(RewindStart::AfterMessage(_))) {
            self.paths.push(Path::RewindWithinRecord);
        }
        let rewound = Rewound {
            start: plan.start,
            count: messages.len(),
            after: None,
            is_complete: (has_gap || is_certain).then_some(!has_gap),
        };
        (messages, rewound)
    }
}

/// The messages of one group that a rewind asks for.
struct Range<'a> {
    history: &'a History,
    /// All messages that the group has ever had.
    entries: Vec<&'a Entry>,
    /// The places of the first parts of the group's open streams.
    open: Vec<MessageRef>,
    rule: &'a HistoryRule,
    start: RewindStart,
    time: Time,
}

impl<'a> Range<'a> {
    fn is_kept(&self, entry: &Entry) -> bool {
        entry.state == EntryState::Kept
            && !is_too_old(self.history.first_of(entry), self.rule, self.time)
    }

    /// Returns true if a message at `place` and `time` is after the start. For a count, every message is.
    fn contains(&self, place: MessageRef, time: Time) -> bool {
        match self.start {
            RewindStart::Last(_) => true,
            RewindStart::Since(seconds) => time.plus_seconds(seconds.into()) > self.time,
            RewindStart::After(after) => place.offset > after,
            RewindStart::AfterMessage(after) => place > after,
        }
    }

    /// Returns true if the rewind must have each of its streams, and each open one, from the first part on.
    fn needs_whole_streams(&self) -> bool {
        matches!(self.start, RewindStart::Last(1..) | RewindStart::Since(_))
    }

    /// Returns the messages to deliver, oldest first.
    fn wanted(&self) -> Vec<&'a Entry> {
        let mut kept = self.entries.clone();
        kept.retain(|entry| self.is_kept(entry));
        let mut from = kept.partition_point(|entry| !self.contains(entry.place(), entry.time));
        let mut count = 0;
        if let RewindStart::Last(last) = self.start {
            from = kept.len();
            count = last;
        }
        if !self.needs_whole_streams() {
            kept.drain(..from);
            kept.retain(|entry| entry.is_current(self.time));
            return kept;
        }
        let oldest_open = kept.iter().position(|it| self.open.contains(&it.place()));
        from = from.min(oldest_open.unwrap_or(from));
        loop {
            let wanted = self.current_and_whole(&kept[from..]);
            let is_split = |entry: &&Entry| entry.first_place() < kept[from].place();
            if from == 0 || (count_streams_once(&wanted) >= count && !wanted.iter().any(is_split)) {
                return wanted;
            }
            from -= 1;
        }
    }

    /// Returns the current messages of `entries`, without the streams that have a part past its time-to-live.
    fn current_and_whole(&self, entries: &[&'a Entry]) -> Vec<&'a Entry> {
        let expired = entries.iter().filter(|it| !it.is_current(self.time));
        let expired: BTreeSet<_> = expired.map(|it| it.first_place()).collect();
        let mut whole = entries.to_vec();
        whole.retain(|it| !expired.contains(&it.first_place()));
        whole
    }

    /// Iterates over the messages after the start that are not kept.
    fn lost(&self) -> impl Iterator<Item = &'a Entry> {
        let entries = self.entries.iter().copied();
        entries.filter(|entry| !self.is_kept(entry) && self.contains(entry.place(), entry.time))
    }

    /// Returns true if a message that the rewind asks for is missing from `wanted`.
    fn has_gap(&self, wanted: &[&Entry]) -> bool {
        let is_missing = |first: &MessageRef| wanted.iter().all(|it| it.place() != *first);
        if self.needs_whole_streams() && self.open.iter().any(is_missing) {
            return true;
        }
        let mut lost = self.lost().filter(|entry| entry.is_current(self.time));
        match self.start {
            RewindStart::Last(count) => {
                count_streams_once(wanted) < count && lost.any(|entry| self.is_displaced(entry))
            }
            RewindStart::Since(_) => lost.any(|entry| entry.state != EntryState::NeverKept),
            RewindStart::After(_) | RewindStart::AfterMessage(_) => lost.next().is_some(),
        }
    }

    /// Returns true if the byte limit has removed a message that the group's rule would still keep.
    fn is_displaced(&self, entry: &Entry) -> bool {
        if entry.state != EntryState::Evicted || !entry.is_first() {
            return false;
        }
        let all = self.entries.iter();
        let mut newer = all.filter(|it| it.is_first() && it.place() > entry.place());
        entry.delivery.offset > self.history.configured_after
            && !is_too_old(entry, self.rule, self.time)
            && newer.clone().count() < self.rule.messages_max as usize
            && !newer.any(|it| it.state == EntryState::Pruned)
    }

    /// Returns true if a gateway must know that nothing is missing.
    fn is_certain(&self) -> bool {
        if let RewindStart::Last(_) = self.start {
            let mut all = self.history.entries.iter();
            return all.all(|entry| entry.state != EntryState::Evicted);
        }
        let kept_after = self.history.kept_after[&self.rule.groups];
        let (offset, time) = kept_after.max(self.history.forgotten);
        let part = u32::MAX;
        let may_be_unknown = offset > Offset(0) && self.contains(MessageRef { offset, part }, time);
        !may_be_unknown && self.lost().next().is_none()
    }
}

fn count_streams_once(entries: &[&Entry]) -> u32 {
    let firsts: BTreeSet<_> = entries.iter().map(|entry| entry.first_place()).collect();
    firsts.len() as u32
}

/// Returns the message that stands for a run of a stream's text parts, or for a single message.
fn join(run: &[&Entry]) -> Delivery {
    let mut joined = run[0].delivery.clone();
    let content = &mut joined.content;
    let texts: Vec<_> = run.iter().map(|it| &*it.delivery.content.payload).collect();
    content.payload = texts.concat().into();
    let last = &run[run.len() - 1].delivery.content;
    content.revision = last.revision;
    content.part = last.part;
    if let Some(MessageDetail::Stream(part)) = content.detail.as_deref_mut() {
        part.parts = run.len() as u32;
    }
    joined
}

/// Returns the content bytes of a run, whose messages share their metadata.
fn run_bytes(run: &[&Entry]) -> u64 {
    let payloads = run[1..].iter().map(|it| it.delivery.content.payload.len());
    run[0].content_bytes + payloads.sum::<usize>() as u64
}

fn counted_bytes(entry: &Entry) -> u64 {
    MESSAGE_BYTES + entry.content_bytes
}

/// Returns the eight keys whose entries have the most bytes, with those bytes, largest first. Only the leading eight bits
/// of a sum count, and the greatest key wins a tie.
fn largest_eight<'a, K: Copy + Ord>(
    entries: impl Iterator<Item = &'a Entry>,
    key_of: impl Fn(&'a Entry) -> K,
) -> Vec<(K, u64)> {
    let mut sums = BTreeMap::<K, u64>::new();
    for entry in entries {
        *sums.entry(key_of(entry)).or_default() += counted_bytes(entry);
    }
    let rounded = |sum: u64| sum - sum % (1 << sum.ilog2().saturating_sub(7));
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|&(key, sum)| Reverse((rounded(sum), key)));
    sums.truncate(8);
    sums
}

fn is_too_old(entry: &Entry, rule: &HistoryRule, time: Time) -> bool {
    entry.time.plus_seconds(rule.seconds.into()) <= time
}
