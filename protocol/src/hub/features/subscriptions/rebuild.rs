//! Rebuilds the backlogs of a damaged hub.
//!
//! A *gap* is a range of places in which a subscription may lack items. It is an extent that can't be read whole, or
//! a hole in the log whose messages were never counted. The items of a gap may still exist elsewhere: in the intact
//! records and blocks of its extent, in pages that the state does not know, and in the `Assigned` records that
//! delivered them. An item that is found in a whole page stays there: the backlog adopts that page. The others go into
//! new pages.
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
    /// Adds a stored page. Returns false if it is damaged.
    pub fn add(&mut self, id: PageId, bytes: &[u8]) -> bool {
        let Some(DecodedPage { page, holes }) = Page::decode(id, bytes) else {
            return false;
        };
        if let Some((first, last)) = page.items.first().zip(page.items.last()) {
            let pages = self.by_subscription.entry(page.subscription).or_default();
            pages.push((id, first.place()..=last.place()));
        }
        if holes.is_empty() {
            self.whole.insert(id);
        }
        holes.is_empty()
    }
}

/// The gaps of all subscriptions, and the items that have been found for them.
#[derive(Debug)]
pub struct Rebuild {
    /// By subscription.
    backlogs: BTreeMap<Offset, Gaps>,
    /// Collects the items of damaged extents from the records that published them.
    read: BacklogRead,
    pages: PageIndex,
    next_page: PageId,
    /// By subscription.
    findings: BTreeMap<Offset, Findings>,
}

/// What the search in the gaps of one subscription has shown.
#[derive(Debug, Clone, Copy, Default)]
pub struct Findings {
    /// The number of its counted messages that were not found.
    pub given_up: u64,
    /// The place and the time of the first message that was found in a hole of the log.
    pub first_added: Option<(MessageRef, Time)>,
    /// The number of messages in holes of the log that may be copies of dead letters.
    pub unmatched_replays: u64,
}

/// The gaps of one subscription.
#[derive(Debug, Default)]
struct Gaps {
    /// By their first places.
    gaps: BTreeMap<MessageRef, Gap>,
    /// The places of the subscription's open messages and of their reasons.
    open: BTreeSet<MessageRef>,
    /// The rounds that have yet to end.
    rounds: VecDeque<Round>,
    /// The items that are in no extent yet, each with a whole page that has it, if there is one.
    found: BTreeMap<MessageRef, (Item, Option<PageId>)>,
    /// The extents that replace damaged ones.
    replacements: Vec<Extent>,
    /// The extents in the holes of the log.
    additions: Vec<Extent>,
    findings: Findings,
}

/// Pages whose ranges overlap. There are several if a copy has replaced pages that were not deleted yet.
#[derive(Debug)]
struct Round {
    pages: Vec<PageId>,
    /// The last place in any of them.
    last: MessageRef,
}

#[derive(Debug)]
struct Gap {
    range: ExtentId,
    /// True if the range is that of an extent, and false if it is a hole in the log.
    is_extent: bool,
    /// The place from which its messages are waiting, if any are.
    waiting_from: Option<MessageRef>,
}

impl Rebuild {
    /// Finds the gaps. `unreadable` has all offsets that the log lacks, and `missed` for each subscription those
    /// whose messages it has not counted. `first_page` is the id for the first new page.
    pub fn new(
        state: &HubState,
        epoch: LogEpoch,
        pages: PageIndex,
        unreadable: &[Range<Offset>],
        missed: &BTreeMap<Offset, Vec<Range<Offset>>>,
        first_page: PageId,
    ) -> Self {
        let mut read = BacklogRead::new(state, epoch, usize::MAX);
        let mut backlogs = BTreeMap::new();
        for subscription in state.subscriptions.iter() {
            let mut gaps = Gaps::default();
            for (place, _) in subscription.open_items() {
                gaps.open.insert(place);
            }
            for extent in subscription.backlog.extents() {
                // An extent that is marked as lost may lie before the log start, where the hub would not read it.
                let is_lost = subscription.backlog.is_lost(extent);
                if is_lost || !is_readable(extent.id, &pages, unreadable) {
                    gaps.add_extent(state, subscription, extent, &mut read);
                }
            }
            for hole in missed.get(&subscription.created()).into_iter().flatten() {
                gaps.add_hole(hole);
            }
            if !gaps.gaps.is_empty() {
                let own_pages = pages.by_subscription.get(&subscription.created());
                gaps.plan_rounds(own_pages.cloned().unwrap_or_default());
                backlogs.insert(subscription.created(), gaps);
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

    /// Returns true if no subscription has a gap, or all have been filled.
    pub fn is_done(&self) -> bool {
        self.backlogs.is_empty()
    }

    /// Collects the items that a record has for any gap. Pass all intact records before calling `fill_next`.
    pub fn search_record(&mut self, state: &HubState, offset: Offset, record: &Record) {
        self.read.on_record(offset, record);
        if let Body::Subscription(SubscriptionRecord::Assigned(assigned)) = &record.body
            && let Some(subscription) = state.subscriptions.get(&assigned.subscription)
            && subscription.created() < offset
            && let Some(gaps) = self.backlogs.get_mut(&subscription.created())
        {
            for message in &assigned.messages {
                let message = QueuedMessage {
                    attempt: 1,
                    ..message.clone()
                };
                gaps.offer(Item::Message(message), None);
            }
        }
    }

    /// Returns the pages of the round that `fill_next` ends, oldest first.
    pub fn pages_to_search(&self) -> Vec<PageId> {
        let gaps = self.backlogs.values().next();
        let round = gaps.and_then(|gaps| gaps.rounds.front());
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
        if let Some(gaps) = self.backlogs.get_mut(&page.subscription) {
            for item in page.items {
                gaps.offer(item, whole_page);
            }
        }
    }

    /// Ends a round, and returns its new pages. After a subscription's last round, replaces its gaps in `state`.
    pub fn fill_next(&mut self, state: &mut HubState) -> Vec<Page> {
        let Some(mut entry) = self.backlogs.first_entry() else {
            return Vec::new();
        };
        let subscription = *entry.key();
        let gaps = entry.get_mut();
        let last = match gaps.rounds.pop_front() {
            Some(round) if !gaps.rounds.is_empty() => round.last,
            Some(_) | None => MessageRef::at(Offset(u64::MAX)),
        };
        // Prefer an item from a page or an `Assigned` record: it has the key that workers may have seen.
        let first = MessageRef::default();
        for item in self.read.take_between(subscription, first, last) {
            gaps.found.entry(item.place()).or_insert((item, None));
        }
        let pages = gaps.fill_through(last, subscription, &mut self.next_page);
        if gaps.rounds.is_empty() {
            let gaps = entry.remove();
            let subscriptions = &mut state.subscriptions;
            let findings = subscriptions.update_by_id(subscription, |found| gaps.replace_in(found));
            self.findings
                .insert(subscription, findings.unwrap_or_default());
        }
        pages
    }

    /// Returns the findings for a subscription whose gaps have been filled, or that had none.
    pub fn findings(&self, subscription: Offset) -> Findings {
        self.findings
            .get(&subscription)
            .copied()
            .unwrap_or_default()
    }
}

impl Gaps {
    /// Adds the gap for a damaged extent, and makes `read` collect its items.
    fn add_extent(
        &mut self,
        state: &HubState,
        subscription: &Subscription,
        extent: &Extent,
        read: &mut BacklogRead,
    ) {
        let backlog = &subscription.backlog;
        let range = extent.id;
        let has_waiting = extent.waiting > 0 || backlog.is_import(extent);
        let waiting_from = has_waiting.then_some(backlog.cursor());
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
        let gap = Gap {
            range,
            is_extent: true,
            waiting_from,
        };
        self.gaps.insert(range.first, gap);
    }

    fn add_hole(&mut self, hole: &Range<Offset>) {
        let first = MessageRef::at(hole.start);
        let gap = Gap {
            range: ExtentId {
                first,
                last: MessageRef::before(hole.end),
                page: None,
            },
            is_extent: false,
            waiting_from: Some(first),
        };
        self.gaps.insert(first, gap);
    }

    /// Returns the last gap that begins at or before `place`.
    fn last_through(&self, place: MessageRef) -> Option<&Gap> {
        let (_, gap) = self.gaps.range(..=place).next_back()?;
        Some(gap)
    }

    /// Divides those of the subscription's `pages` that reach into a gap among rounds.
    fn plan_rounds(&mut self, mut pages: Vec<(PageId, RangeInclusive<MessageRef>)>) {
        pages.sort_unstable_by_key(|(_, places)| *places.start());
        for (id, places) in pages {
            let (first, last) = places.into_inner();
            let last_gap = self.last_through(last);
            if last_gap.is_none_or(|gap| gap.range.last < first) {
                continue;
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

    /// Keeps an item if it lies in a gap, and has not been finished as far as the state knows.
    fn offer(&mut self, item: Item, whole_page: Option<PageId>) {
        let place = item.place();
        let Some(gap) = self.last_through(place) else {
            return;
        };
        let is_message = matches!(item, Item::Message(_));
        let is_waiting = is_message && gap.waiting_from.is_some_and(|from| from <= place);
        let is_needed = gap.range.contains(place) && (is_waiting || self.open.contains(&place));
        let is_stored = matches!(self.found.get(&place), Some((_, Some(_))));
        if is_needed && !is_stored {
            self.found.insert(place, (item, whole_page));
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
                && self.is_in_hole(place)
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
            if self.is_in_hole(extent.id.first) {
                self.additions.push(extent);
            } else {
                self.replacements.push(extent);
            }
        }
        pages
    }

    /// Returns true if the item at `place` may follow the one at `previous` in an extent. That must stay within its
    /// gap, and must not span an open message that it lacks.
    fn may_span(&self, previous: MessageRef, place: MessageRef) -> bool {
        let gap = self.last_through(place);
        gap.is_some_and(|gap| gap.range.contains(previous))
            && self.open.range(previous.next()..place).next().is_none()
    }

    /// Returns true if the gap with the item at `place` is a hole in the log.
    fn is_in_hole(&self, place: MessageRef) -> bool {
        self.last_through(place).is_some_and(|gap| !gap.is_extent)
    }

    /// Puts the new extents into the backlog.
    fn replace_in(mut self, subscription: &mut Subscription) -> Findings {
        let damaged = self.gaps.values().filter(|gap| gap.is_extent);
        let removed = Vec::from_iter(damaged.map(|gap| gap.range));
        self.findings.given_up = subscription.replace_extents(&removed, &self.replacements);
        if let Some((place, published_at)) = self.findings.first_added {
            subscription.backlog.move_cursor_back(place, published_at);
        }
        subscription.replace_extents(&[], &self.additions);
        self.findings
    }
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
