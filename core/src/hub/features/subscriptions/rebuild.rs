//! Rebuilds the backlogs of a damaged hub.
//!
//! A range of places is *suspect* if a subscription's counts for it can't be trusted. Such a range is an extent that
//! can't be read whole or that has a replayed message, or a hole in the log whose messages were never counted. The
//! items of a suspect range may still exist elsewhere: in the intact records and blocks of its extent, in pages that
//! the state does not know, and in the `Assigned` records that delivered them. An item that is found in a whole page
//! stays there: the backlog adopts that page. The others go into new pages.
//!
//! The pages are searched in *rounds*, in the order of their places, so that only a few are in memory at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

use super::backlog::EXTENT_BYTES;
use super::queue::Subscription;
use super::read::{BacklogRead, Waiting};
use crate::hub::features::HubState;
use crate::log::{
    Body, DecodedPage, Extent, ExtentId, Item, LogEpoch, MessageRef, Offset, Page, PageId,
    QueuedMessage, Record, SubscriptionRecord, Time,
};

/// An index of a hub's stored pages, whether its state knows them or not.
#[derive(Debug, Default)]
pub struct PageIndex {
    /// The pages of each subscription, with the places of their intact items.
    by_subscription: BTreeMap<Offset, Vec<(PageId, RangeInclusive<MessageRef>)>>,
    /// The pages without damage.
    whole: BTreeSet<PageId>,
}

impl PageIndex {
    /// Adds a stored page.
    pub fn add(&mut self, id: PageId, DecodedPage { page, holes }: &DecodedPage) {
        if let Some((first, last)) = page.items.first().zip(page.items.last()) {
            let pages = self.by_subscription.entry(page.subscription).or_default();
            pages.push((id, first.place()..=last.place()));
        }
        if holes.is_empty() {
            self.whole.insert(id);
        }
    }
}

/// What a fold with holes could not apply to a subscription's backlog.
#[derive(Debug, Default)]
pub struct Corrections {
    /// The offsets whose messages it has not counted.
    pub missed: Vec<Range<Offset>>,
    /// The places of the messages that have been replayed. The backlog still counts those that are waiting.
    replayed: BTreeSet<MessageRef>,
    /// The number of replayed messages that may themselves be copies, made by an earlier replay whose record is lost.
    unmatched_replays: u64,
}

impl Corrections {
    /// Notes the dead letters of a replay that has been folded.
    pub fn add_replay(&mut self, messages: &[QueuedMessage]) {
        for message in messages {
            self.replayed.insert(message.origin);
            let is_unmatched = message.lacks_position && self.is_missed(message.origin);
            self.unmatched_replays += u64::from(is_unmatched);
        }
    }

    fn is_missed(&self, place: MessageRef) -> bool {
        self.missed.iter().any(|hole| hole.contains(&place.offset))
    }

    /// Returns true if the message at `place` is known to have left `subscription`, which must have no lease.
    pub fn has_ended(&self, subscription: &Subscription, place: MessageRef) -> bool {
        let is_open = subscription.dead.by_place().contains_key(&place)
            || subscription.delayed.by_place().contains_key(&place)
            || subscription.order.held().contains_key(&place);
        let may_be_waiting = self.is_missed(place) || place >= subscription.backlog.cursor();
        self.replayed.contains(&place) || !(is_open || may_be_waiting)
    }
}

/// The suspect ranges of all subscriptions, and the items that have been found for them.
#[derive(Debug)]
pub struct Rebuild {
    /// The suspect ranges of each subscription, by its id.
    backlogs: BTreeMap<Offset, SuspectRanges>,
    /// Collects the items of damaged extents from the records that published them.
    read: BacklogRead,
    pages: PageIndex,
    next_page: PageId,
    /// The result for each subscription, by its id.
    findings: BTreeMap<Offset, Findings>,
}

/// What the search in the suspect ranges of one subscription has shown.
#[derive(Debug, Clone, Copy, Default)]
pub struct Findings {
    /// The number of its counted messages that were not found.
    pub given_up: u64,
    /// The number of messages that were found in its extents beyond their counts.
    pub surplus: u64,
    /// The place and the time of the first message that was found, and had not been counted.
    pub first_added: Option<(MessageRef, Time)>,
    /// The number of such messages that may be copies of dead letters.
    pub unmatched_replays: u64,
}

/// The suspect ranges of one subscription.
#[derive(Debug, Default)]
struct SuspectRanges {
    /// Each suspect range, by the first place in it.
    ranges: BTreeMap<MessageRef, SuspectRange>,
    /// The places of the subscription's open messages and of their reasons.
    open: BTreeSet<MessageRef>,
    /// See [`Corrections::replayed`].
    replayed: BTreeSet<MessageRef>,
    /// The number of messages in `replayed` that the backlog still counts as waiting.
    counted_replays: u64,
    /// The rounds that have yet to end.
    rounds: VecDeque<Round>,
    /// The items that are in no extent yet, each with a whole page that has it, if there is one.
    found: BTreeMap<MessageRef, (Item, Option<PageId>)>,
    /// The extents whose messages the backlog has counted.
    replacements: Vec<Extent>,
    /// The other extents.
    additions: Vec<Extent>,
    findings: Findings,
}

/// Pages whose ranges overlap. There are several if a copy has replaced pages that were not deleted yet.
#[derive(Debug)]
struct Round {
    pages: Vec<PageId>,
    /// The last place that the round fills.
    last: MessageRef,
}

#[derive(Debug)]
struct SuspectRange {
    range: ExtentId,
    /// True if the range is that of an extent, and false if it is a hole in the log.
    is_extent: bool,
    /// The number of items that it needs. Unknown for a hole and for an import.
    item_count: Option<u64>,
    /// The place from which its messages are waiting, if any are.
    waiting_from: Option<MessageRef>,
}

impl Rebuild {
    /// Finds the suspect ranges. `unreadable` has all offsets that the log lacks, and `corrections` are by
    /// subscription. `first_page` is the id for the first new page.
    pub fn new(
        state: &HubState,
        epoch: LogEpoch,
        pages: PageIndex,
        unreadable: &[Range<Offset>],
        mut corrections: BTreeMap<Offset, Corrections>,
        first_page: PageId,
    ) -> Self {
        let mut read = BacklogRead::new(state, epoch, usize::MAX);
        let mut backlogs = BTreeMap::new();
        for subscription in state.subscriptions.iter() {
            let own = corrections.remove(&subscription.created());
            let own = own.unwrap_or_default();
            let mut suspects = SuspectRanges {
                replayed: own.replayed,
                ..SuspectRanges::default()
            };
            suspects.findings.unmatched_replays = own.unmatched_replays;
            for (place, _) in subscription.open_items() {
                suspects.open.insert(place);
            }
            for extent in subscription.backlog.extents() {
                // An extent that is marked as lost may lie before the log start, where the hub would not read it.
                let is_lost = subscription.backlog.is_lost(extent);
                let is_damaged = is_lost || !is_readable(extent.id, &pages, unreadable);
                if is_damaged || suspects.waiting_replays(subscription, extent) > 0 {
                    suspects.add_extent(state, subscription, extent, &mut read);
                }
            }
            for hole in &own.missed {
                suspects.add_hole(hole);
            }
            if !suspects.ranges.is_empty() {
                let own_pages = pages.by_subscription.get(&subscription.created());
                suspects.plan_rounds(own_pages.cloned().unwrap_or_default());
                backlogs.insert(subscription.created(), suspects);
            }
        }
        Self {
            backlogs,
            read,
            pages,
            next_page: first_page,
            findings: BTreeMap::new(),
        }
    }

    /// Returns true if no subscription has a suspect range, or all have been filled.
    pub fn is_done(&self) -> bool {
        self.backlogs.is_empty()
    }

    /// Collects the items that a record has for any suspect range. Pass all intact records before calling `fill_next`.
    pub fn search_record(&mut self, state: &HubState, offset: Offset, record: &Record) {
        self.read.on_record(offset, record);
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body
            && let Some(subscription) = state.subscriptions.get(&assigned.subscription)
            && subscription.created() <= assigned.previous
            && let Some(suspects) = self.backlogs.get_mut(&subscription.created())
        {
            for message in &assigned.messages {
                let message = QueuedMessage {
                    attempt: 1,
                    ..message.clone()
                };
                suspects.offer(Item::Message(message), None);
            }
        }
    }

    /// Returns the pages of the round that `fill_next` ends, oldest first.
    pub fn pages_to_search(&self) -> Vec<PageId> {
        let suspects = self.backlogs.values().next();
        let round = suspects.and_then(|suspects| suspects.rounds.front());
        let mut ids = round.map_or(Vec::new(), |round| round.pages.clone());
        // A copy only leaves items out. So the older page has all items in its range, and is adopted in one piece.
        ids.sort_unstable();
        ids
    }

    /// Collects the items of one of `pages_to_search`.
    pub fn search_page(&mut self, id: PageId, bytes: &[u8]) {
        let Some(DecodedPage { page, .. }) = Page::decode(id, bytes) else {
            return;
        };
        let whole_page = self.pages.whole.get(&id).copied();
        if let Some(suspects) = self.backlogs.get_mut(&page.subscription) {
            for item in page.items {
                suspects.offer(item, whole_page);
            }
        }
    }

    /// Ends a round, and returns its new pages. After a subscription's last round, replaces its suspect ranges in
    /// `state`.
    pub fn fill_next(&mut self, state: &mut HubState) -> Vec<Page> {
        let Some(mut entry) = self.backlogs.first_entry() else {
            return Vec::new();
        };
        let subscription = *entry.key();
        let suspects = entry.get_mut();
        let last = match suspects.rounds.pop_front() {
            Some(round) if !suspects.rounds.is_empty() => round.last,
            Some(_) | None => MessageRef::at(Offset(u64::MAX)),
        };
        let mut in_log = self
            .read
            .take_between(subscription, MessageRef::default(), last);
        in_log.retain(|item| !is_deleted(state, subscription, item));
        suspects.add_from_log(in_log);
        let pages = suspects.fill_through(last, subscription, &mut self.next_page);
        if suspects.rounds.is_empty() {
            let suspects = entry.remove();
            let subscriptions = &mut state.subscriptions;
            let findings =
                subscriptions.update_by_id(subscription, |found| suspects.replace_in(found));
            self.findings
                .insert(subscription, findings.unwrap_or_default());
        }
        pages
    }

    /// Returns the findings for a subscription whose suspect ranges have been filled, or that had none.
    pub fn findings(&self, subscription: Offset) -> Findings {
        self.findings
            .get(&subscription)
            .copied()
            .unwrap_or_default()
    }
}

impl SuspectRanges {
    /// Returns the number of replayed messages that are waiting in an extent.
    fn waiting_replays(&self, subscription: &Subscription, extent: &Extent) -> u64 {
        let cursor = subscription.backlog.cursor();
        let replayed = self.replayed.range(extent.id.first..=extent.id.last);
        replayed.filter(|place| **place >= cursor).count() as u64
    }

    /// Adds the suspect range for an extent, and makes `read` collect its items.
    fn add_extent(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        extent: &Extent,
        read: &mut BacklogRead,
    ) {
        let backlog = &subscription.backlog;
        let range = extent.id;
        let is_import = backlog.is_import(extent);
        let waiting_from = (extent.waiting > 0 || is_import).then_some(backlog.cursor());
        let waiting = waiting_from.map(|from| Waiting {
            from,
            to: range.last,
            count: None,
        });
        let open = Vec::from_iter(self.open.range(range.first..=range.last).copied());
        let in_log = ExtentId {
            page: None,
            ..range
        };
        read.add(state, subscription, in_log, waiting, &open);
        let replays = self
            .waiting_replays(subscription, extent)
            .min(extent.waiting);
        self.counted_replays += replays;
        let suspect = SuspectRange {
            range,
            is_extent: true,
            item_count: (!is_import).then_some(extent.waiting - replays + open.len() as u64),
            waiting_from,
        };
        self.ranges.insert(range.first, suspect);
    }

    fn add_hole(&mut self, hole: &Range<Offset>) {
        let first = MessageRef::at(hole.start);
        let suspect = SuspectRange {
            range: ExtentId {
                first,
                last: MessageRef::before(hole.end),
                page: None,
            },
            is_extent: false,
            item_count: None,
            waiting_from: Some(first),
        };
        self.ranges.insert(first, suspect);
    }

    /// Returns the last suspect range that begins at or before `place`.
    fn last_through(&self, place: MessageRef) -> Option<&SuspectRange> {
        let (_, suspect) = self.ranges.range(..=place).next_back()?;
        Some(suspect)
    }

    /// Divides those of the subscription's `pages` that reach into a suspect range among rounds.
    fn plan_rounds(&mut self, mut pages: Vec<(PageId, RangeInclusive<MessageRef>)>) {
        pages.sort_unstable_by_key(|(_, places)| *places.start());
        for (id, places) in pages {
            let (first, mut last) = places.into_inner();
            let Some(suspect) = self
                .last_through(last)
                .filter(|suspect| suspect.range.last >= first)
            else {
                continue;
            };
            // `add_from_log` needs all that was found for a page.
            if suspect.range.page.is_some() {
                last = last.max(suspect.range.last);
            }
            match self.rounds.back_mut() {
                Some(round) if first <= round.last => {
                    round.pages.push(id);
                    round.last = round.last.max(last);
                }
                Some(_) | None => {
                    let pages = vec![id];
                    self.rounds.push_back(Round { pages, last });
                }
            }
        }
    }

    /// Keeps an item if it lies in a suspect range, and has not been finished as far as the state knows.
    fn offer(&mut self, item: Item, whole_page: Option<PageId>) {
        let place = item.place();
        let Some(suspect) = self.last_through(place) else {
            return;
        };
        let is_message = matches!(item, Item::Message(_));
        let is_waiting = is_message && suspect.waiting_from.is_some_and(|from| from <= place);
        let is_needed = suspect.range.contains(place) && (is_waiting || self.open.contains(&place));
        let is_stored = matches!(self.found.get(&place), Some((_, Some(_))));
        if is_needed && !is_stored && !self.replayed.contains(&place) {
            self.found.insert(place, (item, whole_page));
        }
    }

    /// Adds the items that only the log has. A copy from a page or an `Assigned` record is better, because it has the key
    /// that workers may have seen.
    fn add_from_log(&mut self, items: Vec<Item>) {
        let mut items = items.into_iter().peekable();
        while let Some(first) = items.peek().map(Item::place)
            && let Some(suspect) = self.last_through(first)
        {
            let range = suspect.range;
            // The hub may have forgotten which of a page's records took effect, so those are the last resort.
            let found = self.found.range(range.first..=range.last).count() as u64;
            let is_complete = range.page.is_some() && Some(found) == suspect.item_count;
            while let Some(item) = items.next_if(|item| item.place() <= range.last.max(first)) {
                if !is_complete && !self.replayed.contains(&item.place()) {
                    self.found.entry(item.place()).or_insert((item, None));
                }
            }
        }
    }

    /// Makes extents of the items that were found through the place `last`. Returns the new pages that they need.
    fn fill_through(
        &mut self,
        last: MessageRef,
        subscription: Offset,
        next_page: &mut PageId,
    ) -> Vec<Page> {
        let mut extents: Vec<Extent> = Vec::new();
        let mut pages: Vec<Page> = Vec::new();
        let mut previous_source = None;
        let found = Vec::from_iter(self.found.extract_if(..=last, |_, _| true));
        for (place, (item, source)) in found {
            let is_continued = extents.last().is_some_and(|previous| {
                let has_room = source.is_some() || previous.stored_bytes < EXTENT_BYTES;
                source == previous_source && has_room && self.may_span(previous.id.last, place)
            });
            previous_source = source;
            if !is_continued {
                extents.push(Extent::empty_at(place, source.or(Some(*next_page))));
            }
            if !is_continued && source.is_none() {
                pages.push(Page {
                    id: *next_page,
                    subscription,
                    items: Vec::new(),
                });
                next_page.number += 1;
            }
            if let Some(extent) = extents.last_mut() {
                extent.push(&item, !self.open.contains(&place));
            }
            if let Item::Message(message) = &item
                && !self.is_counted(place)
            {
                let first = (place, message.published_at);
                self.findings.first_added.get_or_insert(first);
                self.findings.unmatched_replays += u64::from(message.lacks_position);
            }
            if source.is_none()
                && let Some(page) = pages.last_mut()
            {
                page.items.push(item);
            }
        }
        for extent in extents {
            if self.is_counted(extent.id.first) {
                self.replacements.push(extent);
            } else {
                self.additions.push(extent);
            }
        }
        pages
    }

    /// Returns true if the item at `place` may follow the one at `previous` in an extent. That must stay within its
    /// suspect range, and must span neither an open message that it lacks, nor a replayed one that its page may have.
    fn may_span(&self, previous: MessageRef, place: MessageRef) -> bool {
        let skipped = previous.next()..place;
        let suspect = self.last_through(place);
        suspect.is_some_and(|suspect| suspect.range.contains(previous))
            && self.open.range(skipped.clone()).next().is_none()
            && self.replayed.range(skipped).next().is_none()
    }

    /// Returns true if the backlog has counted the messages of the suspect range with the item at `place`.
    fn is_counted(&self, place: MessageRef) -> bool {
        self.last_through(place)
            .is_some_and(|suspect| suspect.item_count.is_some())
    }

    /// Returns the number of waiting messages that were found beyond the counts of their suspect ranges. Each suspect
    /// range counts by itself, so that a surplus in one does not hide a loss in another.
    fn surplus(&self) -> u64 {
        let mut surplus = 0;
        let mut replacements = self.replacements.iter().peekable();
        for suspect in self.ranges.values() {
            let Some(item_count) = suspect.item_count else {
                continue;
            };
            let range = suspect.range;
            let mut found = self.open.range(range.first..=range.last).count() as u64;
            while let Some(extent) = replacements.next_if(|extent| extent.id.first <= range.last) {
                found += extent.waiting;
            }
            surplus += found.saturating_sub(item_count);
        }
        surplus
    }

    /// Puts the new extents into the backlog.
    fn replace_in(mut self, subscription: &mut Subscription) -> Findings {
        let damaged = self.ranges.values().filter(|suspect| suspect.is_extent);
        let removed = Vec::from_iter(damaged.map(|suspect| suspect.range));
        let surplus = self.surplus();
        let dropped = subscription.replace_extents(&removed, &self.replacements, surplus);
        let replayed = self.counted_replays.min(dropped);
        subscription.count_as_replayed(replayed);
        self.findings.given_up = dropped - replayed;
        self.findings.surplus = surplus;
        if let Some((place, published_at)) = self.findings.first_added {
            subscription.backlog.move_cursor_back(place, published_at);
        }
        let added = self.additions.iter().map(|extent| extent.waiting).sum();
        subscription.replace_extents(&[], &self.additions, added);
        self.findings
    }
}

/// Returns true if an import leaves an item out, because its group's history was deleted before the subscription began.
fn is_deleted(state: &HubState, subscription: Offset, item: &Item) -> bool {
    let (Item::Message(message), Some(log)) = (item, state.readable_log()) else {
        return false;
    };
    log.is_deleted_between(&message.group, message.origin.offset, subscription)
}

/// Returns true if an extent's page is whole, or the log has all records in its range.
fn is_readable(extent: ExtentId, pages: &PageIndex, unreadable: &[Range<Offset>]) -> bool {
    if let Some(page) = extent.page {
        return pages.whole.contains(&page);
    }
    let overlaps =
        |hole: &Range<Offset>| hole.start <= extent.last.offset && extent.first.offset < hole.end;
    !unreadable.iter().any(overlaps)
}
