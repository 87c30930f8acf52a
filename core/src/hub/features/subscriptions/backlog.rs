//! The index of one subscription's stored items: its messages, and the reasons of their settlements. This is
//! hub-wide state.
//!
//! The items are divided into extents, in the order of their places. An extent is in the log at first, and in
//! a page once the leader has copied it. The index has no entry for a waiting message, only counts:
//!
//! ```text
//!                          cursor
//!  [page]   [page]   [page   |   ][  page  ][ log ][ log ]
//!  open messages only        |    waiting messages
//! ```
//!
//! An extent is removed as soon as none of its items is needed. That frees its page, or its part of the log.
//!
//! A subscription may start before its own creation. That part of the log is the import: one extent whose
//! messages are not counted. They join the subscription as the leader copies them into pages, and no later
//! message is delivered before them. Until then, the store owes pages for all records in that part.

use std::collections::{BTreeMap, BTreeSet};

use crate::hub::base::space::page_bytes;
use crate::log::{BacklogCheckpoint, Extent, ExtentId, MessageRef, Offset, PageId, Time};

/// The size at which an extent takes no further item, in bytes. A read of one message costs up to this much.
pub const EXTENT_BYTES: u64 = 256 << 10;

/// A subscription's extents and its cursor. [`BacklogCheckpoint`] describes the fields that it shares.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The offset of the record that created the subscription.
    created: Offset,
    cursor: MessageRef,
    first_published_at: Time,
    /// The extents, by their first places.
    extents: BTreeMap<MessageRef, Extent>,
    lost: BTreeSet<MessageRef>,
    /// The first places of the extents that are in the log.
    in_log: BTreeSet<MessageRef>,
    /// The sum of the extents' `waiting`.
    waiting: u64,
    /// The sum of the extents' `needed_bytes`.
    bytes: u64,
    /// The part of `bytes` that is in pages.
    paged_bytes: u64,
    /// The number of pages that have gone out of use since the last call of `take_freed_pages`.
    freed_pages: u64,
}

impl Backlog {
    /// Returns the backlog of a subscription that is created at `created`, and starts at `start`.
    pub fn initial(created: Offset, start: Offset) -> BacklogCheckpoint {
        let mut stored = BacklogCheckpoint {
            cursor: MessageRef::at(start),
            ..BacklogCheckpoint::default()
        };
        if start < created {
            stored.extents.push(import(stored.cursor, created));
        }
        stored
    }

    pub fn restore(stored: BacklogCheckpoint, created: Offset) -> Self {
        let mut backlog = Self {
            created,
            cursor: stored.cursor,
            first_published_at: stored.first_published_at,
            lost: stored.lost.into_iter().collect(),
            ..Self::default()
        };
        for extent in stored.extents {
            backlog.insert(extent);
        }
        backlog
    }

    pub fn to_checkpoint(&self) -> BacklogCheckpoint {
        BacklogCheckpoint {
            cursor: self.cursor,
            first_published_at: self.first_published_at,
            extents: self.extents.values().copied().collect(),
            lost: self.lost.iter().copied().collect(),
        }
    }

    pub fn cursor(&self) -> MessageRef {
        self.cursor
    }

    /// Returns the number of waiting messages, without those that have yet to be imported.
    pub fn waiting(&self) -> u64 {
        self.waiting
    }

    /// Returns the size of all items that are needed, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the space that the extents in the log will need as pages, in bytes.
    pub fn owed_bytes(&self) -> u64 {
        let import_bytes = self.import().map_or(0, |extent| extent.stored_bytes);
        let item_bytes = self.bytes - self.paged_bytes + import_bytes;
        page_bytes(item_bytes, self.in_log.len())
    }

    /// Sets the size of the records that the import has yet to read, in bytes.
    pub fn set_import_bytes(&mut self, bytes: u64) {
        if let Some(first) = self.import().map(|extent| extent.id.first)
            && let Some(extent) = self.extents.get_mut(&first)
        {
            extent.stored_bytes = bytes;
        }
    }

    /// Returns the time at which the first waiting message was published, or an earlier one.
    pub fn first_published_at(&self) -> Option<Time> {
        (self.waiting > 0).then_some(self.first_published_at)
    }

    pub fn extent_count(&self) -> usize {
        self.extents.len()
    }

    pub fn page_count(&self) -> usize {
        self.extents.len() - self.in_log.len()
    }

    /// Returns the extents in order, starting with the first one that ends at or after `place`.
    pub fn extents_from(&self, place: MessageRef) -> impl DoubleEndedIterator<Item = &Extent> {
        let start = self
            .extent_of(place)
            .map_or(place, |extent| extent.id.first);
        self.extents.range(start..).map(|(_, extent)| extent)
    }

    /// Returns true if a read can bring the first waiting message: there is one, and it is neither lost nor behind an import.
    pub fn is_first_waiting_readable(&self) -> bool {
        for extent in self.extents_from(self.cursor()) {
            if self.is_import(extent) {
                return false;
            }
            if extent.waiting > 0 {
                return !self.is_lost(extent);
            }
        }
        false
    }

    /// Returns all extents in order.
    pub fn extents(&self) -> impl DoubleEndedIterator<Item = &Extent> {
        self.extents.values()
    }

    pub fn pages(&self) -> impl Iterator<Item = PageId> {
        self.extents().filter_map(|extent| extent.id.page)
    }

    pub fn extent_of(&self, place: MessageRef) -> Option<&Extent> {
        let (_, extent) = self.extents.range(..=place).next_back()?;
        extent.id.contains(place).then_some(extent)
    }

    /// Returns the extent, if it still has this range and location.
    pub fn get(&self, id: ExtentId) -> Option<&Extent> {
        self.extents.get(&id.first).filter(|extent| extent.id == id)
    }

    /// Returns the part of the log from before the subscription's creation that has yet to be imported.
    pub fn import(&self) -> Option<&Extent> {
        let extent = self.extents.get(self.in_log.first()?)?;
        self.is_import(extent).then_some(extent)
    }

    pub fn is_import(&self, extent: &Extent) -> bool {
        extent.id.page.is_none() && extent.id.first.offset < self.created
    }

    /// Returns the extents that are in the log, in order.
    pub fn in_log(&self) -> impl Iterator<Item = &Extent> {
        self.in_log
            .iter()
            .filter_map(|first| self.extents.get(first))
    }

    /// Returns the first offset of the log that is needed, if any. Lost extents don't count.
    pub fn first_needed(&self) -> Option<Offset> {
        let first = self.in_log().find(|extent| !self.is_lost(extent))?;
        Some(first.id.first.offset)
    }

    /// Returns the offset of the first extent in the log that begins after `offset`, if there is one.
    pub fn first_in_log_after(&self, offset: Offset) -> Option<Offset> {
        let mut later = self.in_log.range(MessageRef::after(offset)..);
        later.next().map(|place| place.offset)
    }

    pub fn is_lost(&self, extent: &Extent) -> bool {
        self.lost.contains(&extent.id.first)
    }

    /// Returns true if the item at `place` lies in an extent that is not lost.
    pub fn is_readable(&self, place: MessageRef) -> bool {
        self.extent_of(place)
            .is_some_and(|extent| !self.is_lost(extent))
    }

    /// Returns the extents that could not be read, in order.
    pub fn lost(&self) -> impl Iterator<Item = &Extent> {
        self.lost.iter().filter_map(|first| self.extents.get(first))
    }

    pub fn take_freed_pages(&mut self) -> u64 {
        std::mem::take(&mut self.freed_pages)
    }

    /// Adds a waiting message of `bytes` bytes. Extents that begin at or before `sealed_at` are sealed.
    pub fn add_message(&mut self, place: MessageRef, bytes: u32, time: Time, sealed_at: Offset) {
        if self.waiting == 0 && self.import().is_none() {
            self.cursor = place;
        }
        if self.waiting == 0 {
            self.first_published_at = time;
        }
        self.waiting += 1;
        let extent = self.extend(place, bytes.into(), sealed_at);
        extent.waiting += 1;
        extent.waiting_bytes += u64::from(bytes);
    }

    /// Adds the reason of a settlement. Extents that begin at or before `sealed_at` are sealed.
    pub fn add_reason(&mut self, place: MessageRef, bytes: u32, sealed_at: Offset) {
        self.extend(place, bytes.into(), sealed_at).open_bytes += u64::from(bytes);
    }

    /// Adds an item to the newest extent, and returns that. Starts a new extent if the newest one is full, is
    /// lost, or begins at or before `sealed_at`.
    fn extend(&mut self, place: MessageRef, bytes: u64, sealed_at: Offset) -> &mut Extent {
        let first = match self.extents.last_key_value() {
            Some((first, newest))
                if first.offset > sealed_at
                    && newest.stored_bytes < EXTENT_BYTES
                    && !self.is_lost(newest) =>
            {
                *first
            }
            Some(_) | None => {
                self.in_log.insert(place);
                place
            }
        };
        self.bytes += bytes;
        let extent = self.extents.entry(first).or_default();
        extent.id.first = first;
        extent.id.last = place;
        extent.stored_bytes += bytes;
        extent
    }

    /// Opens the first waiting message, which is at `place`, and moves the cursor past it. Returns false if no
    /// message can be waiting there.
    pub fn open(&mut self, place: MessageRef, bytes: u32, published_at: Time) -> bool {
        let Some((_, extent)) = self.extents.range_mut(..=place).next_back() else {
            return false;
        };
        if place < self.cursor || !extent.id.contains(place) || extent.waiting == 0 {
            return false;
        }
        let bytes = extent.waiting_bytes.min(bytes.into());
        extent.waiting -= 1;
        extent.waiting_bytes -= bytes;
        extent.open_bytes += bytes;
        self.waiting -= 1;
        self.cursor = place.next();
        self.first_published_at = published_at;
        true
    }

    /// Moves the cursor to the first waiting message.
    pub fn set_first_waiting(&mut self, place: MessageRef, published_at: Time) {
        self.cursor = self.cursor.max(place);
        self.first_published_at = published_at;
    }

    /// Notes that the open message or the reason at `place` is no longer needed.
    pub fn free(&mut self, place: MessageRef, bytes: u32) {
        let Some((&first, extent)) = self.extents.range_mut(..=place).next_back() else {
            return;
        };
        // The item's extent may have been given up.
        if !extent.id.contains(place) {
            return;
        }
        let bytes = extent.open_bytes.min(bytes.into());
        extent.open_bytes -= bytes;
        self.bytes -= bytes;
        if extent.id.page.is_some() {
            self.paged_bytes -= bytes;
        }
        if extent.waiting == 0 && extent.open_bytes == 0 {
            self.remove(first);
        }
    }

    /// Drops all waiting messages and the import, by the record at `offset`. Returns their number.
    pub fn purge_waiting(&mut self, offset: Offset) -> u64 {
        let count = self.waiting;
        let mut unneeded = Vec::new();
        for (&first, extent) in &mut self.extents {
            self.bytes -= extent.waiting_bytes;
            if extent.id.page.is_some() {
                self.paged_bytes -= extent.waiting_bytes;
            }
            extent.waiting = 0;
            extent.waiting_bytes = 0;
            if extent.open_bytes == 0 {
                unneeded.push(first);
            }
        }
        self.waiting = 0;
        self.cursor = MessageRef::after(offset);
        for first in unneeded {
            self.remove(first);
        }
        count
    }

    /// Replaces the extents within the range of `page` by that page.
    pub fn merge(&mut self, page: &Extent) {
        let mut merged = Extent {
            id: page.id,
            stored_bytes: page.stored_bytes,
            ..Extent::default()
        };
        while let Some((&first, _)) = self.extents.range(page.id.first..).next()
            && first <= page.id.last
            && let Some(extent) = self.remove(first)
        {
            merged.waiting += extent.waiting;
            merged.waiting_bytes += extent.waiting_bytes;
            merged.open_bytes += extent.open_bytes;
        }
        if merged.needed_bytes() == 0 {
            self.freed_pages += 1;
            return;
        }
        self.insert(merged);
    }

    /// Moves the start of the import to `next`, and adds `pages`, which have the messages before that place.
    /// The first of those was published at `published_at`.
    pub fn advance_import(&mut self, pages: &[Extent], published_at: Time, next: MessageRef) {
        let Some(old) = self.import().map(|extent| extent.id) else {
            // A purge has ended the import meanwhile.
            self.freed_pages += pages.len() as u64;
            return;
        };
        let is_first = self
            .extents_from(self.cursor)
            .next()
            .map(|extent| extent.id)
            == Some(old);
        if is_first && !pages.is_empty() {
            self.first_published_at = published_at;
        }
        self.remove(old.first);
        for page in pages {
            self.insert(*page);
        }
        if next.offset < self.created {
            self.insert(import(next, self.created));
        }
    }

    pub fn set_lost(&mut self, id: ExtentId, is_lost: bool) {
        if self.get(id).is_none() {
            return;
        }
        if is_lost {
            self.lost.insert(id.first);
        } else {
            self.lost.remove(&id.first);
        }
    }

    /// Moves the cursor back to a waiting message that a repair has found, and is about to add.
    pub fn move_cursor_back(&mut self, place: MessageRef, published_at: Time) {
        let oldest = self.first_published_at().unwrap_or(published_at);
        self.first_published_at = oldest.min(published_at);
        self.cursor = self.cursor.min(place);
    }

    /// Adds an extent, which must overlap no other.
    pub fn insert(&mut self, extent: Extent) {
        let first = extent.id.first;
        self.remove(first);
        self.waiting += extent.waiting;
        self.bytes += extent.needed_bytes();
        if extent.id.page.is_none() {
            self.in_log.insert(first);
        } else {
            self.paged_bytes += extent.needed_bytes();
        }
        self.extents.insert(first, extent);
    }

    /// Removes the extent that begins at `first`, with its waiting messages.
    pub fn remove(&mut self, first: MessageRef) -> Option<Extent> {
        let extent = self.extents.remove(&first)?;
        self.in_log.remove(&first);
        self.lost.remove(&first);
        self.waiting -= extent.waiting;
        self.bytes -= extent.needed_bytes();
        if extent.id.page.is_some() {
            self.paged_bytes -= extent.needed_bytes();
            self.freed_pages += 1;
        }
        Some(extent)
    }
}

/// Returns the extent for the log from `first` up to the record at `created`.
fn import(first: MessageRef, created: Offset) -> Extent {
    Extent {
        id: ExtentId {
            first,
            last: MessageRef::at(created),
            page: None,
        },
        ..Extent::default()
    }
}
