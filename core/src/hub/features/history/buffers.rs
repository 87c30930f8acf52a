//! The history buffers of a hub: the last messages of each group that has a history rule.
//!
//! A stream counts as one message, at the place of its first part. It is pruned whole, also with the parts that
//! come later. Where other messages lie between its parts, that leaves a hole in the buffer.
//!
//! To prune is to remove a buffer's oldest message or stream. A buffer that already has its rule's `messages_max`
//! messages is pruned as soon as another is added. Other pruning, by age, by size or after a change of rules,
//! may take long. So the hub does it in batches between two records (R15). The next record and the next
//! checkpoint wait until that pruning is done, and so see the same buffers on every gateway.
//!
//! While the hub's history is above its limit on bytes, or that of a `HistoryCut` record, `usage` chooses the group to prune.
//!
//! A buffer whose messages have all been pruned stays as an empty buffer, which holds only the mark of its
//! last message. A rewind needs that mark to tell whether it has missed messages. The oldest empty buffers move on
//! to `forgotten`.

use std::collections::{BTreeMap, BTreeSet, vec_deque};
use std::hash::{Hash, Hasher};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::buffer::{Buffer, BufferEntry, is_of_stream_before};
use super::forgotten::ForgottenGroups;
use super::pages::{BufferPage, Pages};
use super::partial_sends::PartialSends;
use super::usage::Usage;
use crate::hub::base::messages::MessageSource;
use crate::hub::features::pages::StoredHistoryPages;
use crate::hub::features::rules::HubRules;
use crate::log::{
    HistoryCheckpoint, HistoryItem, HistoryMessage, HistoryRule, Mark, MessageRef, Offset, Record,
    Rules, Time,
};
use crate::session::Principal;
use crate::wire::{GroupName, Sender, unshare};

/// The bytes that a message counts towards `history_bytes_max` on top of its payload and metadata. Like the
/// next two constants, it decides what all gateways keep, so changing it needs a new record version.
pub const HISTORY_MESSAGE_BYTES: usize = 300;
/// The part of [`HISTORY_MESSAGE_BYTES`] that covers a message's names, such as its group and user. Clients
/// choose these names, so if the names are longer in total, the excess is counted too.
const NAME_BYTES: usize = 128;
/// The maximum total size of the empty buffers, in bytes. That is enough for 100,000 buffers whose group
/// names are of ordinary length.
const EMPTY_BYTES_MAX: usize = if cfg!(test) { 8 } else { 100_000 } * HISTORY_MESSAGE_BYTES;
/// The cost of adding or pruning a message, in steps.
const MESSAGE_STEPS: usize = 20;

/// The history buffers. This is hub-wide state.
#[derive(Debug, Default)]
pub struct History {
    /// The buffers that have messages.
    buffers: BTreeMap<GroupName, Buffer>,
    /// The groups in `buffers`, ordered by the time at which to check them for expired messages.
    expiry_queue: BTreeSet<(Time, GroupName)>,
    /// The empty buffers. Each has its number in `pages`, and the mark of its last pruned message.
    empty: BTreeMap<GroupName, (u64, Mark)>,
    /// The groups in `empty`, ordered by the offset of their mark. While `empty_bytes` exceeds
    /// `EMPTY_BYTES_MAX`, the first group's empty buffer is forgotten.
    empty_queue: BTreeSet<(Offset, GroupName)>,
    /// The size of the empty buffers, as counted against `EMPTY_BYTES_MAX`.
    empty_bytes: usize,
    pages: Pages,
    usage: Usage,
    forgotten: ForgottenGroups,
    /// See [`HistoryCheckpoint::kept_after`].
    kept_after: BTreeMap<String, Mark>,
    /// See [`HistoryCheckpoint::holes`].
    holes: BTreeMap<GroupName, Mark>,
    pub(super) partial_sends: PartialSends,
    /// The mark of the hub's last message, whether or not history has kept it.
    last_message: Mark,
    /// See [`HistoryCheckpoint::evicted_through`].
    evicted_through: Offset,
    /// See [`HistoryCheckpoint::evicted_time`].
    evicted_time: Option<Time>,
    /// `Some` from a change of rules until all buffers follow the new rules. `prune` adapts the buffers in
    /// the order of their groups' names, and continues from this bound.
    adapt_from: Option<Bound<GroupName>>,
    /// The limit of a `HistoryCut` record, in bytes, until `prune` has met it.
    cut_to: Option<u64>,
    /// The offset of the last record from which a message was kept. Checkpoints store neither this field nor
    /// those below.
    last_kept: Option<Offset>,
    /// A time by which all kept messages will have expired. A change of rules resets it, and it is computed
    /// again as the buffers are adapted.
    last_expiry: Time,
    /// The number of messages that were pruned to stay within `history_bytes_max`.
    pub(super) evicted_count: u64,
    /// The size of all messages that were ever added to a buffer, in bytes.
    pub(super) added_bytes: u64,
    /// The work done since the last call of `take_steps`, in steps.
    pub(super) steps_used: usize,
}

/// The size of a hub's history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistorySize {
    /// The number of groups that have messages.
    pub groups: usize,
    /// The number of messages, where each part of a stream counts as one.
    pub messages: usize,
    /// The size of the messages as counted against `history_bytes_max`, in bytes.
    pub bytes: usize,
}

/// A group's history at one time.
#[derive(Debug, Clone)]
pub struct HistoryView<'a> {
    entries: vec_deque::Iter<'a, BufferEntry>,
    /// Streams that begin before this offset are pruned or have expired, although some of their parts are in `entries`.
    streams_from: Offset,
    /// The mark of the newest message that may be missing.
    pub(super) pruned: Mark,
    /// True if the hub's byte limit may have pruned a message that the group's rule would have kept.
    pub(super) has_evicted: bool,
    /// The offsets of the first parts of the group's open streams. Only a rewind fills this in.
    pub(super) open_streams: Vec<Offset>,
}

impl<'a> HistoryView<'a> {
    /// Iterates over the messages, oldest first. Those past their time-to-live are included.
    pub fn messages(&self) -> impl DoubleEndedIterator<Item = &'a Arc<HistoryMessage>> + use<'a> {
        let from = self.streams_from;
        let messages = self.entries.clone().map(|(_, message)| message);
        messages.filter(move |message| !is_of_stream_before(message, from))
    }

    /// Returns the offset of the last pruned message. No message of a later record is missing. A record may
    /// have several messages, so the view may still have some at this offset. It has older ones too if the
    /// pruned message belongs to a stream that began before them.
    pub fn pruned(&self) -> Offset {
        self.pruned.offset
    }

    /// Returns an offset such that a rewind of the messages after it misses none. This is the offset right
    /// before the oldest message's record, or the result of `pruned` if that is later or the view has no
    /// message.
    pub fn first(&self) -> Offset {
        let oldest = self
            .messages()
            .next()
            .map_or(0, |oldest| oldest.message_ref.offset.0);
        self.pruned().max(Offset(oldest.saturating_sub(1)))
    }
}

impl History {
    /// Restores the history from a checkpoint. Returns `None` if a page is missing or inconsistent.
    pub fn from_checkpoint(
        stored: &HistoryCheckpoint,
        pages: &StoredHistoryPages,
        rules: &HubRules,
    ) -> Option<Self> {
        let HistoryCheckpoint {
            last_message,
            evicted_through,
            ..
        } = *stored;
        // Older builds store no time, so any message may have been evicted.
        let assumed_time = (evicted_through > Offset(0)).then_some(last_message.time);
        let mut history = Self {
            forgotten: ForgottenGroups::restore(stored),
            last_message,
            evicted_through,
            evicted_time: stored.evicted_time.or(assumed_time),
            kept_after: stored.kept_after.clone(),
            holes: stored.holes.clone(),
            partial_sends: PartialSends::restore(&stored.partial_sends),
            ..Self::default()
        };
        for (id, removed) in &stored.pages {
            let items = pages
                .get(id)?
                .iter()
                .map(|item| (item.clone(), item.as_ref().map_or(0, item_bytes)));
            for (number, item, bytes) in history.pages.restore(*id, removed, items)? {
                let group = item.group()?.clone();
                let rule = rules.history_rule(group.as_str())?;
                let is_empty_buffer = matches!(item, HistoryItem::EmptyBuffer(_));
                if history.empty.contains_key(&group)
                    || (is_empty_buffer && history.buffers.contains_key(&group))
                {
                    return None;
                }
                match item {
                    HistoryItem::Message(message) => {
                        history.index_message(&group, (number, message), bytes, rule)
                    }
                    HistoryItem::EmptyBuffer(empty) => {
                        history.index_empty(group, (number, empty.1), bytes)
                    }
                }
            }
        }
        Some(history)
    }

    /// Returns the state in checkpoint form, without the items of the pages.
    pub fn to_checkpoint(&self) -> HistoryCheckpoint {
        let Self {
            last_message,
            evicted_through,
            ..
        } = *self;
        HistoryCheckpoint {
            default_pruned_mark: self.forgotten.last_mark(),
            forgotten: self.forgotten.to_checkpoint(),
            last_message,
            evicted_through,
            evicted_time: self.evicted_time,
            pages: self.pages.to_checkpoint(),
            holes: self.holes.clone(),
            kept_after: self.kept_after.clone(),
            partial_sends: self.partial_sends.to_checkpoint(),
        }
    }

    /// Returns the pages, for a checkpoint to share.
    pub fn pages(&self) -> Vec<Arc<BufferPage>> {
        self.pages.iter().cloned().collect()
    }

    /// Makes the next checkpoint store each page again that may be stored with a pruned message.
    pub fn renew_stale_pages(&mut self) {
        self.pages.renew_stale();
    }

    /// Returns a hash of the buffers' contents. It is equal on all gateways at the same offset, because it
    /// does not depend on the division into pages, which may differ.
    pub fn digest(&self) -> u64 {
        let mut hasher = Xxh3::new();
        self.holes.hash(&mut hasher);
        self.partial_sends.hash(&mut hasher);
        for (group, (_, mark)) in &self.empty {
            (group, mark).hash(&mut hasher);
        }
        for (group, buffer) in &self.buffers {
            for kept in buffer.messages() {
                (
                    group,
                    kept.message_ref,
                    kept.time,
                    kept.previous,
                    kept.expires_at(),
                )
                    .hash(&mut hasher);
                (&kept.message.payload.bytes, kept.message.revision).hash(&mut hasher);
            }
        }
        hasher.finish()
    }

    pub fn size(&self) -> HistorySize {
        HistorySize {
            groups: self.buffers.len(),
            messages: self.usage.count,
            bytes: self.usage.bytes,
        }
    }

    /// Returns the approximate memory of all buffers, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let buffer_bytes = self.empty_bytes + self.buffers.len() * HISTORY_MESSAGE_BYTES;
        let hash_bytes = self.partial_sends.memory_bytes() + self.forgotten.memory_bytes();
        self.usage.bytes + buffer_bytes + hash_bytes
    }

    /// Iterates over the groups that have messages, in the order of their names from `from` on, with their counts.
    pub fn counts_from(
        &self,
        from: Bound<&GroupName>,
    ) -> impl Iterator<Item = (&GroupName, usize)> {
        let buffers = self.buffers.range::<GroupName, _>((from, Bound::Unbounded));
        buffers.map(|(group, buffer)| (group, buffer.count()))
    }

    /// Returns true if a message of the record at `offset` was added to a history buffer. `offset` must be
    /// that of the last validated record.
    #[inline]
    pub fn has_kept_from(&self, offset: Offset) -> bool {
        self.last_kept == Some(offset)
    }

    /// Returns a time before which no message expires, or `None` if there is no message.
    #[inline]
    pub fn first_expiry(&self) -> Option<Time> {
        self.expiry_queue.first().map(|(time, _)| *time)
    }

    /// Returns true if the history may have a message that has not expired by `now`.
    pub fn outlasts(&self, now: Time) -> bool {
        self.usage.count > 0 && self.last_expiry > now
    }

    /// Returns a group's history without the messages that have expired by `time`, or `None` if the group has
    /// no history rule.
    pub fn view<'a>(
        &'a self,
        group: &GroupName,
        rules: &'a HubRules,
        time: Time,
    ) -> Option<HistoryView<'a>> {
        let rule = rules.history_rule(group.as_str())?;
        let mut view = HistoryView {
            entries: vec_deque::Iter::default(),
            streams_from: Offset(0),
            pruned: Mark::default(),
            has_evicted: false,
            open_streams: Vec::new(),
        };
        let mut count = 0;
        if let Some(buffer) = self.buffers.get(group) {
            let entries = buffer.entries();
            view.streams_from = buffer.start();
            let expired = entries.partition_point(|(_, kept)| expiry(kept.time, rule) <= time);
            view.entries = entries.range(expired..);
            view.pruned = entries.front()?.1.previous;
            view.pruned = view.pruned.max(self.hole_of(group));
            count = buffer.count();
            if let Some((_, last_expired)) = entries.range(..expired).next_back() {
                // A stream expires with its first part, so the newest missing message may be a later part.
                let from = MessageRef::after(last_expired.message_ref.offset).offset;
                view.streams_from = from;
                let mut later = view.entries.clone().map(|(_, kept)| kept);
                let hidden = later.rfind(|kept| is_of_stream_before(kept, from));
                let last_missing = hidden.unwrap_or(last_expired);
                view.pruned = view.pruned.max(last_missing.mark());
                // Report no eviction: any evicted message was older than these, so it would have expired too.
                return Some(view);
            }
        } else {
            let empty = self.empty.get(group);
            view.pruned = empty.map_or_else(|| self.unknown_mark(group, rule), |(_, mark)| *mark);
        }
        // A mark doesn't say why its message is missing, and may stand for many groups. So for the rule's time after
        // any eviction in the hub, each missing message that the rule would still keep counts as evicted.
        let is_recent = |at: Time| expiry(at, rule) > time;
        view.has_evicted = self.evicted_time.is_some_and(is_recent)
            && view.pruned.offset > Offset(0)
            && is_recent(view.pruned.time)
            && count < rule.messages_max as usize;
        Some(view)
    }

    fn hole_of(&self, group: &GroupName) -> Mark {
        self.holes.get(group).copied().unwrap_or_default()
    }

    fn kept_after(&self, rule: &HistoryRule) -> Mark {
        self.kept_after
            .get(&rule.groups)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the mark up to which a group that has no buffer, not even an empty one, may have had messages.
    fn unknown_mark(&self, group: &GroupName, rule: &HistoryRule) -> Mark {
        self.forgotten.mark_of(group).max(self.kept_after(rule))
    }

    /// Keeps the messages of a record that takes effect, for the groups that have a history rule. `mark` has
    /// the record's offset and the fold's time. `stream` is as [`HistoryMessage::stream_start`].
    pub fn insert(
        &mut self,
        record: &Record,
        publisher: Principal,
        mark: Mark,
        stream: Option<Offset>,
        rules: &HubRules,
    ) {
        let Some(source) = MessageSource::published_by(&record.body) else {
            return;
        };
        self.last_message = mark;
        if rules.current().history.is_empty() {
            return;
        }
        if let Some(group) = source.partly_addressed_group()
            && rules.history_rule(group.as_str()).is_some()
        {
            self.steps_used += MESSAGE_STEPS + rules.history_rule_steps(group.as_str());
            self.partial_sends.insert(group, mark.offset);
        }
        let published_at = record.time;
        let Principal(holder) = publisher;
        for (part, group) in source.group_parts() {
            self.steps_used += MESSAGE_STEPS + rules.history_rule_steps(group.as_str());
            let Some(rule) = rules.history_rule(group.as_str()) else {
                continue;
            };
            let Some((mut message, expires_at)) = source.message(part, published_at) else {
                continue;
            };
            message.set_place(mark.offset.0, part);
            message.is_separate = source.is_separable();
            // The payload may share a buffer of unknown size, which `history_bytes_max` does not count.
            message.payload.bytes = unshare(message.payload.bytes);
            let message_ref = MessageRef {
                offset: mark.offset,
                part,
            };
            let time = mark.time;
            self.added_bytes += (HISTORY_MESSAGE_BYTES + message.content_bytes()) as u64;
            self.push(
                group,
                HistoryMessage {
                    message_ref,
                    message,
                    published_at,
                    expires_at_ms: expires_at.and_then(|time| NonZeroU64::new(time.0)),
                    time,
                    previous: Mark::default(),
                    holder,
                    stream_offset: stream.and_then(|offset| NonZeroU64::new(offset.0)),
                    unechoed_by: source.unechoed_by(part),
                },
                rule,
            );
            self.last_kept = Some(mark.offset);
        }
    }

    /// Appends a message to its group's buffer, sets its `previous`, and prunes the buffer to
    /// `rule.messages_max`. The common case, a full buffer without streams, takes only one lookup.
    fn push(&mut self, group: &GroupName, mut message: HistoryMessage, rule: &HistoryRule) {
        let buffer = self.buffers.get_mut(group);
        if !message.is_counted() {
            let oldest = buffer.as_deref().and_then(Buffer::oldest);
            let start = message.stream_start();
            if oldest.is_none_or(|oldest| Some(oldest.message_ref.offset) > start) {
                // The stream has been pruned, or began before the group had a rule.
                return self.set_pruned(group, message.mark());
            }
        }
        let Some(buffer) = buffer else {
            let empty = self.remove_empty(group);
            message.previous = empty.unwrap_or_else(|| self.unknown_mark(group, rule));
            self.steps_used += self.forgotten.steps();
            let (entry, bytes) = push_to_pages(&mut self.pages, message);
            self.index_message(group, entry, bytes, rule);
            if rule.messages_max == 0 {
                self.prune_oldest(group, false);
            }
            return;
        };
        if let Some(last) = buffer.newest() {
            message.previous = last.mark();
            if let (Sender::Group { group, .. }, Sender::Group { group: shared, .. }) =
                (&mut message.message.sender, &last.message.sender)
            {
                // All messages of a buffer share one copy of the group's name.
                group.clone_from(shared);
            }
        }
        self.last_expiry = self.last_expiry.max(expiry(message.time, rule));
        let holder = message.holder;
        let messages_max = rule.messages_max as usize;
        let mut replaced_bytes = 0;
        if buffer.count() + usize::from(message.is_counted()) > messages_max
            && self.holes.is_empty()
            && let Some(number) = buffer.pop_plain(holder)
        {
            replaced_bytes = self.pages.remove(number, false);
        }
        let (entry, bytes) = push_to_pages(&mut self.pages, message);
        buffer.push(entry);
        self.usage.update(holder, group, replaced_bytes, bytes);
        if buffer.count() > messages_max {
            self.prune_oldest(group, false);
        }
    }

    /// Notes that a group does not keep the message at `mark`, although it may keep older ones.
    fn set_pruned(&mut self, group: &GroupName, mark: Mark) {
        let mark = mark.max(self.holes.remove(group).unwrap_or_default());
        if let Some(oldest) = self.buffers.get(group).and_then(Buffer::oldest) {
            if mark > oldest.previous {
                self.holes.insert(group.clone(), mark);
            }
            return;
        }
        self.remove_empty(group);
        let item = HistoryItem::EmptyBuffer(Arc::new((group.clone(), mark)));
        let bytes = item_bytes(&item);
        let number = self.pages.push(item, bytes);
        self.index_empty(group.clone(), (number, mark), bytes);
    }

    /// Prunes all messages of a group whose history is deleted. The next checkpoint also erases them
    /// from its stored pages.
    pub fn delete(&mut self, group: &GroupName) {
        while self.buffers.contains_key(group) {
            self.prune_oldest(group, true);
        }
    }

    /// Drops all buffers, with the names of their groups, because the record at `offset` empties the hub. From then on it
    /// is as if the rules were new: every group may have had messages up to that record.
    pub fn clear(&mut self, offset: Offset, rules: &Rules) {
        let mut old = std::mem::take(self);
        old.pages.clear();
        self.pages = old.pages;
        self.evicted_count = old.evicted_count;
        self.added_bytes = old.added_bytes;
        self.steps_used = old.steps_used + old.usage.count;
        self.partial_sends.forget_through(offset);
        self.last_message = Mark {
            offset,
            time: old.last_message.time,
            part: u32::MAX,
        };
        self.adapt_to_rules(rules, rules);
    }

    /// Applies a change of the hub's rules. The buffers are adapted by [`History::prune`].
    pub fn adapt_to_rules(&mut self, old: &Rules, new: &Rules) {
        // Companion groups keep no history. Without any presence rule they become ordinary groups, which any history
        // rule may match.
        if !old.presence.is_empty() && new.presence.is_empty() {
            self.kept_after.clear();
        }
        let mut kept_after = BTreeMap::new();
        for rule in &new.history {
            let mark = self.kept_after.get(&rule.groups);
            kept_after.insert(rule.groups.clone(), *mark.unwrap_or(&self.last_message));
        }
        self.kept_after = kept_after;
        if !self.buffers.is_empty() || !self.empty.is_empty() {
            self.adapt_from = Some(Bound::Unbounded);
            self.last_expiry = Time(0);
        }
    }

    /// Applies a `HistoryCut` record. The messages are dropped by [`History::prune`].
    pub fn cut_to(&mut self, bytes_max: u64) {
        self.cut_to = Some(bytes_max);
    }

    /// Returns the limit for a `HistoryCut` record that brings `memory_bytes` down to about `target_bytes`, or `None` if
    /// no cut is needed.
    pub fn limit_for(&self, target_bytes: usize) -> Option<u64> {
        let memory_bytes = self.memory_bytes();
        let larger_part = self.usage.bytes.max(self.empty_bytes);
        let larger_part = larger_part.max(self.forgotten.memory_bytes());
        let is_needed = memory_bytes > target_bytes && larger_part > 0;
        is_needed
            .then(|| (larger_part as u128 * target_bytes as u128 / memory_bytes as u128) as u64)
    }

    /// Returns true if [`History::prune`] has work at the fold's `time`.
    #[inline]
    pub fn needs_pruning(&self, rules: &HubRules, time: Time) -> bool {
        self.adapt_from.is_some()
            || self.cut_to.is_some()
            || self.first_expiry().is_some_and(|due_at| due_at <= time)
            || self.usage.bytes as u64 > rules.current().history_bytes_max
            || self.empty_bytes > EMPTY_BYTES_MAX
    }

    /// Does one piece of the pruning that is due. Call it only while `needs_pruning` returns true.
    ///
    /// It does the first of these that is needed: adapts one buffer to new rules, prunes one buffer's expired
    /// messages, prunes one message or stream to meet `history_bytes_max` or a cut, forgets one empty buffer, drops one
    /// list of forgotten groups, or ends the cut.
    /// This order is fixed, so the result does not depend on where a batch ends.
    pub fn prune(&mut self, rules: &HubRules, time: Time) {
        self.steps_used += MESSAGE_STEPS;
        let cut_to = self.cut_to.unwrap_or(u64::MAX);
        let bytes_max = rules.current().history_bytes_max.min(cut_to);
        if let Some(from) = self.adapt_from.take() {
            let range = (from.as_ref(), Bound::Unbounded);
            let with_messages = self
                .buffers
                .range::<GroupName, _>(range)
                .next()
                .map(|(group, _)| group);
            let empty = self
                .empty
                .range::<GroupName, _>(range)
                .next()
                .map(|(group, _)| group);
            let Some(group) = with_messages.into_iter().chain(empty).min().cloned() else {
                return;
            };
            self.enforce_rule(&group, rules, time);
            self.adapt_from = Some(Bound::Excluded(group));
        } else if let Some((_, group)) = self
            .expiry_queue
            .first()
            .filter(|(due_at, _)| *due_at <= time)
        {
            self.enforce_rule(&group.clone(), rules, time);
        } else if self.usage.bytes as u64 > bytes_max {
            let buffers = &self.buffers;
            let is_single =
                |group: &_| buffers.get(group).is_some_and(|buffer| buffer.count() == 1);
            let Some(group) = self.usage.group_to_prune(bytes_max, &self.pages, is_single) else {
                return;
            };
            self.evicted_count += 1;
            self.prune_oldest(&group, false);
            self.evicted_through = self.last_message.offset;
            self.evicted_time = Some(self.last_message.time);
        } else if self.empty_bytes as u64 > cut_to.min(EMPTY_BYTES_MAX as u64)
            && let Some((_, group)) = self.empty_queue.first().cloned()
            && let Some(mark) = self.remove_empty(&group)
        {
            let seconds = rules.current().history.iter().map(|rule| rule.seconds);
            let kept_ms = 1000 * u64::from(seconds.max().unwrap_or(0));
            let expired_through = Time(time.0.saturating_sub(kept_ms));
            self.forgotten.insert(&group, mark, expired_through);
            self.steps_used += self.forgotten.steps();
        } else if self.forgotten.memory_bytes() as u64 > cut_to {
            self.forgotten.drop_oldest_list();
        } else {
            self.cut_to = None;
        }
    }

    /// Prunes the messages that exceed the `messages_max` of the group's rule or have expired, and schedules
    /// the buffer's next expiry. Removes the buffer if the group has no rule.
    fn enforce_rule(&mut self, group: &GroupName, rules: &HubRules, time: Time) {
        let Some(rule) = rules.history_rule(group.as_str()) else {
            self.delete(group);
            self.remove_empty(group);
            return;
        };
        while let Some(buffer) = self.buffers.get_mut(group)
            && let Some((oldest, newest)) = buffer.oldest().zip(buffer.newest())
        {
            let due_at = expiry(oldest.time, rule);
            if buffer.count() <= rule.messages_max as usize && due_at > time {
                self.last_expiry = self.last_expiry.max(expiry(newest.time, rule));
                self.expiry_queue.remove(&(buffer.due_at, group.clone()));
                self.expiry_queue.insert((due_at, group.clone()));
                buffer.due_at = due_at;
                return;
            }
            self.prune_oldest(group, false);
        }
    }

    /// Prunes a group's oldest message, or its whole stream. With `must_erase`, the next checkpoint also
    /// removes the bytes from the store.
    fn prune_oldest(&mut self, group: &GroupName, must_erase: bool) {
        let Some(buffer) = self.buffers.get_mut(group) else {
            return;
        };
        let mut mark = Mark::default();
        let swept = buffer.remove_oldest(|(number, kept)| {
            mark = kept.mark();
            self.steps_used += MESSAGE_STEPS;
            let bytes = self.pages.remove(*number, must_erase);
            self.usage.update(kept.holder, group, bytes, 0);
            bytes
        });
        self.steps_used += swept;
        if buffer.oldest().is_none() {
            self.expiry_queue.remove(&(buffer.due_at, group.clone()));
            self.buffers.remove(group);
        }
        self.set_pruned(group, mark);
    }

    /// Adds a message that is in `pages` to its group's buffer.
    fn index_message(
        &mut self,
        group: &GroupName,
        entry: BufferEntry,
        bytes: usize,
        rule: &HistoryRule,
    ) {
        let expires_at = expiry(entry.1.time, rule);
        self.last_expiry = self.last_expiry.max(expires_at);
        self.usage.update(entry.1.holder, group, 0, bytes);
        if let Some(buffer) = self.buffers.get_mut(group) {
            return buffer.push(entry);
        }
        self.expiry_queue.insert((expires_at, group.clone()));
        self.buffers
            .insert(group.clone(), Buffer::new(entry, expires_at));
    }

    /// Adds an empty buffer that is in `pages` to the indexes.
    fn index_empty(&mut self, group: GroupName, (number, mark): (u64, Mark), bytes: usize) {
        self.empty_bytes += bytes;
        self.empty_queue.insert((mark.offset, group.clone()));
        self.empty.insert(group, (number, mark));
    }

    /// Forgets an empty buffer, and returns its mark.
    fn remove_empty(&mut self, group: &GroupName) -> Option<Mark> {
        let (group, (number, mark)) = self.empty.remove_entry(group)?;
        self.empty_queue.remove(&(mark.offset, group));
        self.empty_bytes -= self.pages.remove(number, false);
        Some(mark)
    }
}

/// Appends a message to the pages. Returns its entry for a buffer, and its size in bytes.
fn push_to_pages(pages: &mut Pages, message: HistoryMessage) -> (BufferEntry, usize) {
    let message = Arc::new(message);
    let item = HistoryItem::Message(Arc::clone(&message));
    let bytes = item_bytes(&item);
    ((pages.push(item, bytes), message), bytes)
}

/// Returns the time at which a message that was kept at `time` expires.
fn expiry(time: Time, rule: &HistoryRule) -> Time {
    time.plus_seconds(rule.seconds.into())
}

/// Returns the bytes that a message counts towards `history_bytes_max`, or an empty buffer towards
/// `EMPTY_BYTES_MAX`.
fn item_bytes(item: &HistoryItem) -> usize {
    let (content_bytes, name_bytes) = match item {
        HistoryItem::Message(kept) => (kept.message.content_bytes(), kept.message.name_bytes()),
        HistoryItem::EmptyBuffer(empty) => (0, empty.0.as_str().len()),
    };
    HISTORY_MESSAGE_BYTES + content_bytes + name_bytes.saturating_sub(NAME_BYTES)
}
