//! Rebuilds the backlogs of a damaged hub.
//!
//! A *gap* is a range of places in which a subscription may lack items. It is an extent that can't be read whole, or
//! a hole in the log whose messages were never counted. The items of a gap may still exist elsewhere: in the intact
//! records and blocks of its extent, in pages that the state does not know, and in the `Assigned` records that
//! delivered them. Whatever is found goes into new pages, which replace the gap.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use super::backlog::EXTENT_BYTES;
use super::queue::Subscription;
use super::read::{BacklogRead, Waiting};
use crate::hub::features::HubState;
use crate::log::{
    Body, DecodedPage, Extent, ExtentId, Item, LogEpoch, MessageRef, Offset, Page, PageId,
    QueuedMessage, Record, SubscriptionRecord,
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
}

/// The gaps of one subscription.
#[derive(Debug, Default)]
struct Gaps {
    /// By their first places.
    gaps: BTreeMap<MessageRef, Gap>,
    /// The places of the subscription's open messages and of their reasons.
    open: BTreeSet<MessageRef>,
    found: BTreeMap<MessageRef, Item>,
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
                backlogs.insert(subscription.created(), gaps);
            }
        }
        Self {
            backlogs,
            read,
            pages,
            next_page: first_page,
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
                gaps.offer(Item::Message(QueuedMessage {
                    attempt: 1,
                    ..message.clone()
                }));
            }
        }
    }

    /// Returns the pages that may have items for the subscription that `fill_next` fills.
    pub fn pages_to_search(&self) -> Vec<PageId> {
        let mut ids = Vec::new();
        let Some((subscription, gaps)) = self.backlogs.first_key_value() else {
            return ids;
        };
        for (id, places) in self
            .pages
            .by_subscription
            .get(subscription)
            .into_iter()
            .flatten()
        {
            let last_gap = gaps.gaps.range(..=places.end()).next_back();
            if last_gap.is_some_and(|(_, gap)| gap.range.last >= *places.start()) {
                ids.push(*id);
            }
        }
        ids
    }

    /// Collects the items of one of `pages_to_search`.
    pub fn search_page(&mut self, id: PageId, bytes: &[u8]) {
        let Some(DecodedPage { page, .. }) = Page::decode(id, bytes) else {
            return;
        };
        if let Some(gaps) = self.backlogs.get_mut(&page.subscription) {
            for item in page.items {
                gaps.offer(item);
            }
        }
    }

    /// Replaces the gaps of one subscription by new pages, and returns those. Also returns the subscription's id, and
    /// the number of its counted messages that were not found.
    pub fn fill_next(&mut self, state: &mut HubState) -> Option<(Offset, u64, Vec<Page>)> {
        let (subscription, mut gaps) = self.backlogs.pop_first()?;
        let mut pages = Vec::new();
        let mut removed = Vec::new();
        let mut replacements = Vec::new();
        let mut additions = Vec::new();
        for gap in std::mem::take(&mut gaps.gaps).into_values() {
            let ExtentId { first, last, .. } = gap.range;
            // Prefer an item from a page or an `Assigned` record: it has the key that workers may have seen.
            for item in self.read.take_between(subscription, first, last) {
                gaps.found.entry(item.place()).or_insert(item);
            }
            let extents = self.write_pages(subscription, &mut gaps, gap.range, &mut pages);
            if gap.is_extent {
                removed.push(gap.range);
                replacements.extend(extents);
            } else {
                additions.extend(extents);
            }
        }
        let dropped = state.subscriptions.update_by_id(subscription, |found| {
            let dropped = found.replace_extents(&removed, &replacements);
            found.replace_extents(&[], &additions);
            if let Some(first) = additions.first() {
                found.backlog.move_cursor_back(first.id.first);
            }
            dropped
        })?;
        Some((subscription, dropped, pages))
    }

    /// Moves the items that were found in `range` into new `pages`, and returns their extents.
    fn write_pages(
        &mut self,
        subscription: Offset,
        gaps: &mut Gaps,
        range: ExtentId,
        pages: &mut Vec<Page>,
    ) -> Vec<Extent> {
        let mut extents: Vec<Extent> = Vec::new();
        for (place, item) in gaps.found.extract_if(range.first..=range.last, |_, _| true) {
            // An extent must not span an open message that it lacks.
            let is_continued = extents.last().is_some_and(|previous| {
                let mut skipped = gaps.open.range(previous.id.last.next()..place);
                previous.stored_bytes < EXTENT_BYTES && skipped.next().is_none()
            });
            if !is_continued {
                let id = self.next_page;
                self.next_page.number += 1;
                extents.push(Extent::empty_at(place, Some(id)));
                pages.push(Page {
                    id,
                    subscription,
                    items: Vec::new(),
                });
            }
            if let Some((extent, page)) = extents.last_mut().zip(pages.last_mut()) {
                extent.push(&item, !gaps.open.contains(&place));
                page.items.push(item);
            }
        }
        extents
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

    /// Keeps an item if it lies in a gap, and has not been finished as far as the state knows.
    fn offer(&mut self, item: Item) {
        let place = item.place();
        let Some((_, gap)) = self.gaps.range(..=place).next_back() else {
            return;
        };
        let is_message = matches!(item, Item::Message(_));
        let is_waiting = is_message && gap.waiting_from.is_some_and(|from| from <= place);
        if gap.range.contains(place) && (is_waiting || self.open.contains(&place)) {
            self.found.insert(place, item);
        }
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
