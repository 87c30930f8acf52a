//! Reads the items of subscriptions from pages and from the log. The driver does the I/O outside the hub
//! (R15).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

use super::backlog::Backlog;
use super::index::{Patterns, PrefixIndex};
use super::queue::Subscription;
use crate::hub::base::messages::MessageSource;
use crate::hub::features::HubState;
use crate::hub::features::starts::Starts;
use crate::log::{
    Body, DecodedPage, Extent, ExtentId, Item, LogEpoch, Loss, MessageKey, MessageRecord,
    MessageRef, Offset, OffsetRange, OpenMessage, Page, PageId, QueuedMessage, Record,
    SubscriptionRecord, Time,
};
use crate::wire::Sender;

/// The maximum number of extents that one read for workers or for a listing of waiting messages covers.
pub const READ_EXTENTS_MAX: usize = 16;

/// The next thing that a [`BacklogRead`] needs from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A page, for [`BacklogRead::on_page`].
    Page(PageId),
    /// Records of the log, for [`BacklogRead::on_record`]. If some can't be read, call
    /// [`BacklogRead::on_hole`], [`BacklogRead::on_trimmed`] or [`BacklogRead::on_damage`].
    Log {
        /// The offset to start at.
        from: Offset,
        /// The scan may end with the first record at or after this offset.
        last: Offset,
    },
}

/// A request to read items of subscriptions, which also collects them. Serve [`BacklogRead::next_source`]
/// until it returns `None`. After an error that may pass, stop early.
///
/// A read covers only records that the hub has validated, and has its own copy of all that it must know
/// about them. So it stays correct however the hub changes meanwhile.
#[derive(Debug)]
pub struct BacklogRead {
    /// The destination of the result, in a read of the `leader`. `None` in a read for pages or operators.
    pub(super) owner: Option<Destination>,
    /// What to collect for each subscription, by the offset of the record that created it.
    collectors: BTreeMap<Offset, Collector>,
    index: PrefixIndex,
    parts: Vec<Part>,
    /// The indexes of the parts that have yet to be read.
    queue: VecDeque<usize>,
    /// The records that the fold has ignored, as a whole or in part, by the start of their range.
    skipped: BTreeMap<u64, OffsetRange>,
    /// The first place of each damaged stretch of the log or of a page that the read has passed.
    holes: BTreeSet<MessageRef>,
    starts: Starts,
    epoch: LogEpoch,
    /// The memory that further messages may use, in bytes. The last message may exceed it.
    bytes_left: usize,
    /// The size of the log's records that the read has scanned, in bytes.
    pub(super) scanned_bytes: u64,
    /// The size of the items that it has collected, in bytes.
    pub(super) collected_bytes: u64,
}

/// The part of the leader's state that a read is for, with the id of its subscription.
#[derive(Debug, Clone, Copy)]
pub(super) enum Destination {
    Buffer(Offset),
    Held(Offset),
}

#[derive(Debug)]
struct Collector {
    patterns: Patterns,
    /// The ranges in which every message is collected, by their first places. Each has only one source, because
    /// the log may still have messages that a page leaves out.
    waiting: BTreeMap<MessageRef, ExtentId>,
    /// The places of the other items to collect.
    wanted: BTreeSet<MessageRef>,
    items: BTreeMap<MessageRef, Item>,
}

/// The part of one extent that is read.
#[derive(Debug)]
struct Part {
    subscription: Offset,
    extent: ExtentId,
    from: MessageRef,
    to: MessageRef,
    /// The number of items that must be found, if it is known.
    expected: Option<u64>,
    /// The end of the last hole in the log that the part has met.
    hole_end: Option<Offset>,
    /// True if the part's page has a hole.
    has_damaged_page: bool,
    /// True if the part only checks that the log has its records.
    is_scrub: bool,
    state: PartState,
}

impl Part {
    /// Returns true if a scan that has passed the record at `offset` can go on with this part.
    fn is_reached_after(&self, offset: Offset) -> bool {
        self.extent.page.is_none() && self.from.offset.0 <= offset.0.saturating_add(1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartState {
    Unread,
    Read,
    Damaged,
}

/// The waiting messages to read from an extent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waiting {
    /// The place to start at.
    pub from: MessageRef,
    /// The last place to read.
    pub to: MessageRef,
    /// The number of waiting messages in that range, if it is known.
    pub count: Option<u64>,
}

impl BacklogRead {
    /// Creates a read without parts. It stops once its messages use `bytes_max` of memory.
    pub(super) fn new(state: &HubState, epoch: LogEpoch, bytes_max: usize) -> Self {
        Self {
            owner: None,
            collectors: BTreeMap::new(),
            index: PrefixIndex::default(),
            parts: Vec::new(),
            queue: VecDeque::new(),
            skipped: BTreeMap::new(),
            holes: BTreeSet::new(),
            starts: state.starts.clone(),
            epoch,
            bytes_left: bytes_max.max(1),
            scanned_bytes: 0,
            collected_bytes: 0,
        }
    }

    /// Adds a part that reads `waiting` and the items at the places `wanted`, which must be sorted, from an
    /// extent. A subscription's extents must be added in order.
    pub(super) fn add(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        extent: ExtentId,
        waiting: Option<Waiting>,
        wanted: &[MessageRef],
    ) {
        let mut part = Part {
            subscription: subscription.created(),
            extent,
            from: wanted.first().copied().unwrap_or(extent.last),
            to: wanted.last().copied().unwrap_or(extent.last),
            expected: Some(wanted.len() as u64),
            hole_end: None,
            has_damaged_page: false,
            is_scrub: false,
            state: PartState::Unread,
        };
        let collector = self.collectors.entry(part.subscription).or_insert_with(|| {
            self.index
                .insert(part.subscription, &subscription.settings().groups);
            Collector {
                patterns: subscription.patterns().clone(),
                waiting: BTreeMap::new(),
                wanted: BTreeSet::new(),
                items: BTreeMap::new(),
            }
        });
        collector.wanted.extend(wanted);
        if let Some(waiting) = waiting {
            let start = waiting.from.max(extent.first);
            let range = ExtentId {
                first: start,
                last: waiting.to,
                page: extent.page,
            };
            collector.waiting.insert(start, range);
            part.to = waiting.to;
            part.from = part.from.min(start).min(part.to);
            part.expected = waiting.count.map(|count| count + wanted.len() as u64);
        }
        self.push(state, part);
    }

    /// Adds a part that collects nothing, and only checks that the log has an extent's records.
    pub(super) fn add_scrub(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        extent: ExtentId,
    ) {
        let part = Part {
            subscription: subscription.created(),
            extent,
            from: extent.first,
            to: extent.last,
            expected: None,
            hole_end: None,
            has_damaged_page: false,
            is_scrub: true,
            state: PartState::Unread,
        };
        self.push(state, part);
    }

    fn push(&mut self, state: &HubState, mut part: Part) {
        if part.extent.page.is_none()
            && let Some(log) = state.readable_log()
        {
            // The log start has passed a lost extent. Even if the store still has the records, the hub no
            // longer knows which of them took effect.
            if part.extent.first.offset < log.start() {
                part.state = PartState::Damaged;
                return self.parts.push(part);
            }
            for range in log.skipped_between(part.from.offset, part.to.offset) {
                self.skipped.insert(range.start, range);
            }
        }
        self.queue.push_back(self.parts.len());
        self.parts.push(part);
    }

    /// Adds parts that read the items at the places `wanted`, which must be sorted.
    pub(super) fn add_open(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        mut wanted: &[MessageRef],
    ) {
        while let Some(&first) = wanted.first() {
            let mut count = 1;
            if let Some(extent) = subscription.backlog.extent_of(first) {
                count = wanted.partition_point(|place| *place <= extent.id.last);
                self.add(state, subscription, extent.id, None, &wanted[..count]);
            }
            wanted = &wanted[count..];
        }
    }

    /// Adds parts that read all items that `extents`, which must be in order, still need. Of an import, they
    /// only check that the log has it.
    pub(super) fn add_whole(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        extents: &[Extent],
    ) {
        let Some((first, last)) = extents.first().zip(extents.last()) else {
            return;
        };
        let open = subscription.open_places_in(first.id.first..=last.id.last);
        for extent in extents {
            if subscription.backlog.is_import(extent) {
                self.add_scrub(state, subscription, extent.id);
                continue;
            }
            let start = open.partition_point(|place| *place < extent.id.first);
            let end = open.partition_point(|place| *place <= extent.id.last);
            let waiting = (extent.waiting > 0).then_some(Waiting {
                from: subscription.backlog.cursor(),
                to: extent.id.last,
                count: Some(extent.waiting),
            });
            self.add(state, subscription, extent.id, waiting, &open[start..end]);
        }
    }

    /// Reorders the parts, so that one pass over the log serves all subscriptions.
    pub(super) fn sort_by_source(&mut self) {
        let parts = &self.parts;
        self.queue
            .make_contiguous()
            .sort_by_key(|&index| (parts[index].extent.page, parts[index].from));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns what to read next, or `None` if the read is complete.
    pub fn next_source(&self) -> Option<Source> {
        if self.is_full() {
            return None;
        }
        let part = self.front()?;
        if let Some(page) = part.extent.page {
            return Some(Source::Page(page));
        }
        let from = part.hole_end.unwrap_or(part.from.offset);
        let mut last = from;
        for &index in &self.queue {
            let part = &self.parts[index];
            if !part.is_reached_after(last) {
                break;
            }
            last = last.max(part.to.offset);
        }
        Some(Source::Log { from, last })
    }

    /// Takes the page that `next_source` has asked for, or `None` if the store does not have it. Returns false if
    /// the page exists but is damaged, even where the read needs nothing.
    pub fn on_page(&mut self, bytes: Option<&[u8]>) -> bool {
        let Some(part) = self.front() else {
            return true;
        };
        let subscription = part.subscription;
        let stored = part.extent.page.zip(bytes);
        let Some(DecodedPage { page, holes }) =
            stored.and_then(|(id, bytes)| Page::decode(id, bytes))
        else {
            self.on_damage();
            return bytes.is_none();
        };
        self.parts[self.queue[0]].has_damaged_page = !holes.is_empty();
        for &count in &holes {
            if let Some(previous) = page.items[..count].last() {
                self.holes.insert(previous.place().next());
            }
        }
        for item in page.items {
            let is_message = matches!(item, Item::Message(_));
            let is_wanted = self.wants(subscription, item.place(), Some(page.id), is_message);
            if is_wanted && !self.keep(subscription, item) {
                return holes.is_empty();
            }
        }
        self.finish_front(PartState::Read);
        holes.is_empty()
    }

    /// Takes the log's next record. Pass the records in order and without gaps, until this returns false.
    pub fn on_record(&mut self, offset: Offset, record: &Record) -> bool {
        self.scanned_bytes += record.encoded_bytes() as u64;
        let range = self.skipped.range(..=offset.0).next_back();
        let range = range.map(|(_, range)| range);
        if let Some(record) = OffsetRange::effect_of(range, offset, record)
            && !self.collect(offset, &record)
        {
            return false;
        }
        while let Some(part) = self.front()
            && part.is_reached_after(offset)
        {
            if offset < part.to.offset {
                return !self.is_full();
            }
            self.finish_front(PartState::Read);
        }
        false
    }

    /// Notes that the log's next records, `hole`, can't be read. The read goes on after them.
    pub fn on_hole(&mut self, hole: Range<Offset>) {
        self.holes.insert(MessageRef::at(hole.start));
        for part in &mut self.parts {
            let is_hit = part.from.offset < hole.end && hole.start <= part.to.offset;
            if is_hit && part.extent.page.is_none() {
                part.hole_end = part.hole_end.max(Some(hole.end));
            }
        }
        while let Some(part) = self.front()
            && part.hole_end > Some(part.to.offset)
        {
            self.finish_front(PartState::Read);
        }
    }

    /// Notes that the log begins only at `first`.
    pub fn on_trimmed(&mut self, first: Offset) {
        let Some(part) = self.front() else {
            return;
        };
        let next = part.hole_end.unwrap_or(part.from.offset);
        // Only a count can tell whether the trimmed records had any of the part's items.
        if part.expected.is_none() || first <= next {
            return self.on_damage();
        }
        let is_past_part = first > part.to.offset;
        self.holes.insert(MessageRef::at(next));
        if is_past_part {
            return self.on_damage();
        }
        let index = self.queue[0];
        self.parts[index].hole_end = Some(first);
    }

    /// Notes that the rest of the source that is being read is missing or damaged.
    pub fn on_damage(&mut self) {
        self.finish_front(PartState::Damaged);
    }

    /// Returns the extents that lack items which they must have, each with the id of its subscription. The
    /// hub may have moved or dropped such an extent meanwhile, and then nothing is lost.
    pub fn lost_extents(&self) -> Vec<(Offset, ExtentId)> {
        let lost = self.parts.iter().filter(|part| self.is_lost(part));
        lost.map(|part| (part.subscription, part.extent)).collect()
    }

    /// Returns true if the read was not served to its end, or lacks items.
    pub(super) fn has_failed(&self) -> bool {
        self.next_source().is_some() || !self.lost_extents().is_empty()
    }

    /// Returns the extents in which a scrub has met a hole, each with the id of its subscription. Only reading
    /// their items tells whether they lack any.
    pub(super) fn suspect_extents(&self) -> Vec<(Offset, ExtentId)> {
        let mut suspects = Vec::new();
        for part in &self.parts {
            let is_import = part.extent.first.offset < part.subscription;
            if part.is_scrub && part.hole_end.is_some() && !is_import {
                suspects.push((part.subscription, part.extent));
            }
        }
        suspects
    }

    /// Returns each extent that lacks items, with its intact parts. The read must come from
    /// [`Backlogs::check_backlog`](super::listing::Backlogs::check_backlog).
    pub fn losses(&self) -> Vec<Loss> {
        let mut losses = Vec::new();
        for part in &self.parts {
            if self.is_lost(part) {
                losses.push(self.loss_of(part));
            }
        }
        losses
    }

    fn loss_of(&self, part: &Part) -> Loss {
        let mut loss = Loss {
            extent: part.extent,
            waiting: 0,
            intact: Vec::new(),
        };
        let (Some(expected), Some(collector)) =
            (part.expected, self.collectors.get(&part.subscription))
        else {
            return loss;
        };
        let range = part.from..=part.to;
        loss.waiting = expected - collector.wanted.range(range.clone()).count() as u64;
        for (&place, item) in collector.items.range(range) {
            let is_continued = loss.intact.last().is_some_and(|previous| {
                let after = previous.id.last.next();
                self.holes.range(after..=place).next().is_none()
                    && collector.wanted.range(after..place).next().is_none()
            });
            if !is_continued {
                loss.intact.push(Extent::empty_at(place, part.extent.page));
            }
            if let Some(extent) = loss.intact.last_mut() {
                extent.push(item, !collector.wanted.contains(&place));
            }
        }
        loss
    }

    /// Returns true if the read has stopped at its limit on memory.
    pub(super) fn is_full(&self) -> bool {
        // Only the count of a whole part tells whether a hole had any of its items. If the read stopped earlier, the
        // items behind the hole would overtake those.
        let must_finish = self.front().is_some_and(|part| {
            part.expected.is_some() && (part.has_damaged_page || part.hole_end.is_some())
        });
        self.bytes_left == 0 && !must_finish
    }

    /// Removes and returns the items in the order of the parts, up to the first part that is lost. The read
    /// must have only one subscription.
    pub(super) fn take_items(&mut self) -> Vec<Item> {
        let mut items = Vec::new();
        for index in 0..self.parts.len() {
            let part = &self.parts[index];
            if self.is_lost(part) {
                break;
            }
            let is_last = part.state == PartState::Unread;
            items.append(&mut self.take_between(part.subscription, part.from, part.to));
            if is_last {
                break;
            }
        }
        items
    }

    /// Removes and returns a subscription's item at `place`.
    pub(super) fn take(&mut self, subscription: Offset, place: MessageRef) -> Option<Item> {
        self.collectors.get_mut(&subscription)?.items.remove(&place)
    }

    /// Removes and returns a subscription's items from the place `first` through `last`.
    pub(super) fn take_between(
        &mut self,
        subscription: Offset,
        first: MessageRef,
        last: MessageRef,
    ) -> Vec<Item> {
        let Some(collector) = self.collectors.get_mut(&subscription) else {
            return Vec::new();
        };
        let taken = collector.items.extract_if(first..=last, |_, _| true);
        taken.map(|(_, item)| item).collect()
    }

    fn front(&self) -> Option<&Part> {
        self.parts.get(*self.queue.front()?)
    }

    fn finish_front(&mut self, state: PartState) {
        if let Some(index) = self.queue.pop_front() {
            self.parts[index].state = state;
        }
    }

    fn is_lost(&self, part: &Part) -> bool {
        if part.state == PartState::Unread {
            return false;
        }
        let Some(expected) = part.expected else {
            return part.state == PartState::Damaged;
        };
        let collector = self.collectors.get(&part.subscription);
        let found = collector.map(|found| found.items.range(part.from..=part.to).count());
        (found.unwrap_or(0) as u64) < expected
    }

    /// Collects the wanted items of a record that has taken effect. Returns false if one did not fit.
    fn collect(&mut self, offset: Offset, record: &Record) -> bool {
        if let Body::Subscription(SubscriptionRecord::Replayed(replayed)) = &record.body {
            for part in 0..replayed.messages.len() as u32 {
                if !self.collect_message(replayed.subscription, MessageRef { offset, part }, record)
                {
                    return false;
                }
            }
        }
        let Some(source) = MessageSource::published_by(&record.body) else {
            return true;
        };
        for (part, group) in source.queued_parts() {
            for id in self.index.candidates(group.as_str()) {
                let collector = self.collectors.get(&id);
                if collector.is_some_and(|found| found.patterns.matches(group))
                    && !self.collect_message(id, MessageRef { offset, part }, record)
                {
                    return false;
                }
            }
        }
        if let Body::Message(MessageRecord::Transaction(transaction)) = &record.body {
            let parts = transaction.items.len() as u32..;
            for (settlement, part) in transaction.settlements.iter().zip(parts) {
                if let Some(text) = &settlement.reason {
                    self.collect_reason(MessageRef { offset, part }, text);
                }
            }
        }
        true
    }

    fn collect_message(
        &mut self,
        subscription: Offset,
        place: MessageRef,
        record: &Record,
    ) -> bool {
        if !self.wants(subscription, place, None, true) {
            return true;
        }
        let key = self.starts.key_of(place, self.epoch);
        queued_message(record, place, key)
            .is_none_or(|message| self.keep(subscription, Item::Message(message)))
    }

    fn collect_reason(&mut self, place: MessageRef, text: &str) {
        for collector in self.collectors.values_mut() {
            if collector.wanted.contains(&place) {
                let reason = Item::Reason(place, text.to_owned());
                collector.items.insert(place, reason);
            }
        }
    }

    fn wants(
        &self,
        subscription: Offset,
        place: MessageRef,
        page: Option<PageId>,
        is_message: bool,
    ) -> bool {
        let Some(collector) = self.collectors.get(&subscription) else {
            return false;
        };
        let waiting = collector.waiting.range(..=place).next_back();
        let is_waiting = is_message
            && waiting.is_some_and(|(_, range)| range.page == page && range.contains(place));
        (is_waiting || collector.wanted.contains(&place)) && !collector.items.contains_key(&place)
    }

    /// Adds an item to a subscription's collection. Returns false, and does not add it, if the read is full.
    fn keep(&mut self, subscription: Offset, item: Item) -> bool {
        if self.is_full() {
            return false;
        }
        self.collected_bytes += u64::from(item.backlog_bytes());
        if let Item::Message(message) = &item {
            self.bytes_left = self.bytes_left.saturating_sub(message.memory_bytes());
        }
        if let Some(collector) = self.collectors.get_mut(&subscription) {
            collector.items.insert(item.place(), item);
        }
        true
    }
}

/// Returns the approximate memory of a copy of an open message, in bytes.
pub fn copy_bytes(message: &OpenMessage) -> usize {
    message.bytes as usize + size_of::<QueuedMessage>()
}

/// Chooses the open messages for one read: as many as lie in `READ_EXTENTS_MAX` extents, and fit into its memory.
pub struct OneRead<'a> {
    backlog: &'a Backlog,
    places: BTreeSet<MessageRef>,
    extent_count: usize,
    /// The memory that further messages may use, in bytes. The first message may exceed it.
    bytes_left: usize,
}

impl<'a> OneRead<'a> {
    pub fn new(subscription: &'a Subscription, bytes_max: usize) -> Self {
        Self {
            backlog: &subscription.backlog,
            places: BTreeSet::new(),
            extent_count: 0,
            bytes_left: bytes_max,
        }
    }

    /// Adds the message at `place`. Returns false if it is lost, or does not fit.
    pub fn add(&mut self, place: MessageRef, message: &OpenMessage) -> bool {
        if self.places.contains(&place) {
            return true;
        }
        let bytes = copy_bytes(message);
        let fits = bytes <= self.bytes_left || self.places.is_empty();
        if !fits || !self.backlog.is_readable(place) {
            return false;
        }
        if self.covered_around(place).is_none() {
            if self.extent_count == READ_EXTENTS_MAX {
                return false;
            }
            self.extent_count += 1;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.places.insert(place);
        true
    }

    /// Like `add`, but only if the store has to read the message anyway, to get those that were added before.
    pub fn add_if_passed(&mut self, place: MessageRef, message: &OpenMessage) -> bool {
        let covered = self.covered_around(place);
        covered.is_some_and(|offsets| offsets.contains(&place.offset)) && self.add(place, message)
    }

    /// Returns the offsets that the read covers so far in the extent of `place`, or `None` if no chosen message is in that
    /// extent. In the log, they range from the first chosen message to the last. A page is read whole.
    fn covered_around(&self, place: MessageRef) -> Option<RangeInclusive<Offset>> {
        let extent = self.backlog.extent_of(place)?.id;
        let mut chosen = self.places.range(extent.first..=extent.last);
        let first = chosen.next()?;
        if extent.page.is_some() {
            return Some(extent.first.offset..=extent.last.offset);
        }
        Some(first.offset..=chosen.next_back().unwrap_or(first).offset)
    }

    /// Returns the places of the messages, sorted.
    pub fn into_places(self) -> Vec<MessageRef> {
        Vec::from_iter(self.places)
    }
}

/// Returns the message that `record` adds to subscriptions at `origin`, as it is first delivered. Returns
/// `None` if the record has no message for a group at that index.
pub fn queued_message(
    record: &Record,
    origin: MessageRef,
    key: MessageKey,
) -> Option<QueuedMessage> {
    if let Body::Subscription(SubscriptionRecord::Replayed(replayed)) = &record.body {
        return Some(QueuedMessage {
            origin,
            key,
            published_at: record.time,
            attempt: 1,
            lacks_position: true,
            ..replayed.messages.get(origin.part as usize)?.clone()
        });
    }
    let message = published_message(MessageSource::published_by(&record.body)?, origin.part)?;
    Some(QueuedMessage {
        origin,
        key,
        published_at: record.time,
        ..message
    })
}

/// Returns the [`QueuedMessage::backlog_bytes`] of a record's message at the index `part`.
pub fn queued_bytes(source: MessageSource, part: u32) -> u32 {
    published_message(source, part).map_or(0, |message| message.backlog_bytes())
}

/// Returns a record's message for a group, without its place, key and time.
fn published_message(source: MessageSource, part: u32) -> Option<QueuedMessage> {
    let (message, _) = source.message(part, Time(0))?;
    let Sender::Group { group, user_id } = message.sender else {
        return None;
    };
    Some(QueuedMessage {
        origin: MessageRef::default(),
        key: MessageKey::default(),
        published_at: Time(0),
        attempt: 1,
        group,
        user_id,
        payload: message.payload,
        metadata: message.metadata,
        lacks_position: false,
    })
}

/// Returns the messages among `items`.
pub fn messages_of(items: Vec<Item>) -> impl Iterator<Item = QueuedMessage> {
    items.into_iter().filter_map(|item| match item {
        Item::Message(message) => Some(message),
        Item::Reason(..) => None,
    })
}
