//! Keeps the items of all history buffers in one sequence, in order of arrival, so that a checkpoint can
//! store them cheaply. An item is a message, or the mark (offset and time) of the last pruned message of a
//! buffer that has become empty.
//!
//! The sequence is divided into pages. A checkpoint shares the pages instead of copying them, and a page
//! that changes meanwhile is copied on write.
//!
//! Each page has an id, and a checkpoint writes only the pages whose ids are not stored yet. Removing an item
//! does not change the id. It only sets a bit in the page's bitmap, which is stored apart from the page, in
//! the checkpoint's hub part. Once half of a page's bytes are removed, the page is compacted: rebuilt
//! without the removed items. That bounds both the stored size and how often a message is written again.
//!
//! A page gets a new id, and so is stored again, when it grows, when it is compacted, and when the
//! application deletes one of its messages. A page is *stale* if its stored form may still have a removed
//! item. An erasure gives a new id to every stale page.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::log::{HistoryItem, encode_history_page};

/// The size at which a page takes no further item, in bytes. This crate's tests use small pages, so that
/// pages fill up, merge and are deleted.
const PAGE_BYTES: usize = if cfg!(test) { 2_400 } else { 256 << 10 };

/// A run of consecutive items.
#[derive(Debug, Clone, Default)]
pub struct BufferPage {
    pub id: u64,
    /// One slot for each item. A removed item leaves an empty slot until the page is compacted.
    slots: Vec<Slot>,
    /// A bitmap of the slots whose item has been removed. Slot `i` is bit `i % 8` of byte `i / 8`, and
    /// missing bytes count as 0.
    removed: Vec<u8>,
    /// The size of the remaining items, in bytes.
    pub bytes: usize,
    /// The size of the items that were removed since the page was last compacted, in bytes.
    removed_bytes: usize,
    /// True if an item has been removed since the page got its id.
    is_stale: bool,
}

#[derive(Debug, Clone)]
struct Slot {
    /// Identifies the item in memory. Numbers increase along the sequence.
    number: u64,
    bytes: usize,
    item: Option<HistoryItem>,
}

impl BufferPage {
    /// Encodes the page as a part of a checkpoint.
    pub fn encode(&self) -> Bytes {
        encode_history_page(self.slots.iter().map(|slot| slot.item.as_ref()))
    }

    /// Returns true if the page may be stored with an item that has been removed since.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }

    fn set_id(&mut self, id: u64) {
        self.id = id;
        self.is_stale = false;
    }

    /// Removes the item at `index`, and returns its size in bytes.
    fn remove(&mut self, index: usize) -> usize {
        let Some(slot) = self.slots.get_mut(index) else {
            return 0;
        };
        self.removed
            .resize(self.removed.len().max(index / 8 + 1), 0);
        self.removed[index / 8] |= 1 << (index % 8);
        let bytes = std::mem::take(&mut slot.bytes);
        self.is_stale |= slot.item.take().is_some();
        self.bytes -= bytes;
        self.removed_bytes += bytes;
        bytes
    }
}

/// The sequence of items.
#[derive(Debug, Default)]
pub struct Pages {
    /// The pages, oldest first. A page's key is greater than every item number in earlier pages, and at most
    /// the number of its own first item.
    pages: BTreeMap<u64, Arc<BufferPage>>,
    /// The number that the next item gets.
    next_number: u64,
    /// The page id that was assigned last.
    last_id: u64,
}

impl Pages {
    /// Iterates over the pages, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<BufferPage>> {
        self.pages.values()
    }

    /// Iterates over the remaining items whose number is at least `from`, oldest first, with their numbers.
    pub fn items_from(&self, from: u64) -> impl Iterator<Item = (u64, &HistoryItem)> {
        let first_page = self.pages.range(..=from).next_back();
        let first_key = first_page.map_or(0, |(key, _)| *key);
        let slots = self.pages.range(first_key..).flat_map(move |(_, page)| {
            let start = page.slots.partition_point(|slot| slot.number < from);
            &page.slots[start..]
        });
        slots.filter_map(|slot| Some((slot.number, slot.item.as_ref()?)))
    }

    /// Returns the id of each page, and the bitmap of its removed items.
    pub fn to_checkpoint(&self) -> Vec<(u64, Vec<u8>)> {
        self.iter()
            .map(|page| (page.id, page.removed.clone()))
            .collect()
    }

    /// Appends a page from a checkpoint. `items` yields the item of each slot and its size in bytes. The item
    /// is `None` if it had been removed before the page was stored. `removed` is the bitmap of all removed
    /// items, whether they were removed before or after that.
    ///
    /// Returns the remaining items, each with its number and size. Returns `None` if the checkpoint is
    /// inconsistent: an item is `None`, but `removed` does not list it.
    pub fn restore(
        &mut self,
        id: u64,
        removed: &[u8],
        items: impl Iterator<Item = (Option<HistoryItem>, usize)>,
    ) -> Option<Vec<(u64, HistoryItem, usize)>> {
        let key = self.next_number;
        let mut page = BufferPage {
            id,
            ..BufferPage::default()
        };
        let mut remaining = Vec::new();
        for (index, (item, bytes)) in items.enumerate() {
            let number = key + index as u64;
            page.slots.push(Slot {
                number,
                bytes,
                item: item.clone(),
            });
            page.bytes += bytes;
            if removed
                .get(index / 8)
                .is_some_and(|bits| bits & (1 << (index % 8)) != 0)
            {
                page.remove(index);
            } else {
                remaining.push((number, item?, bytes));
            }
        }
        self.next_number += page.slots.len() as u64;
        self.last_id = self.last_id.max(id);
        self.pages.insert(key, Arc::new(page));
        Some(remaining)
    }

    /// Appends an item of `bytes` bytes, and returns its number.
    pub fn push(&mut self, item: HistoryItem, bytes: usize) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.last_id = self.last_id.wrapping_add(1);
        let page = match self
            .pages
            .last_entry()
            .filter(|last| last.get().bytes < PAGE_BYTES)
        {
            Some(last) => last.into_mut(),
            None => self.pages.entry(number).or_default(),
        };
        let page = Arc::make_mut(page);
        page.set_id(self.last_id);
        page.bytes += bytes;
        page.slots.push(Slot {
            number,
            bytes,
            item: Some(item),
        });
        if page.bytes >= PAGE_BYTES {
            page.slots.shrink_to_fit();
        }
        number
    }

    /// Removes the item with this number, and returns its size in bytes. Normally the item stays in the
    /// stored page until the page is compacted. With `must_erase`, the next checkpoint rewrites the page
    /// without the item.
    pub fn remove(&mut self, number: u64, must_erase: bool) -> usize {
        let Some((&key, page)) = self.pages.range_mut(..=number).next_back() else {
            return 0;
        };
        let page = Arc::make_mut(page);
        let Ok(index) = page.slots.binary_search_by_key(&number, |slot| slot.number) else {
            return 0;
        };
        let bytes = page.remove(index);
        if page.removed_bytes >= page.bytes {
            self.compact(key);
        } else if must_erase {
            self.last_id = self.last_id.wrapping_add(1);
            page.set_id(self.last_id);
        }
        bytes
    }

    /// Makes the next checkpoint store the stale pages again, without their removed items.
    pub fn renew_stale(&mut self) {
        for page in self.pages.values_mut() {
            if page.is_stale {
                self.last_id = self.last_id.wrapping_add(1);
                Arc::make_mut(page).set_id(self.last_id);
            }
        }
    }

    /// Removes all pages. Their ids are not used again, because the store may still have them.
    pub fn clear(&mut self) {
        self.pages.clear();
    }

    /// Rebuilds the page under `key` without the slots of removed items, or drops it if no item is left. Also
    /// merges the previous page and then the next page into the rebuilt one, each only if the merged size is
    /// at most half of `PAGE_BYTES`. This keeps the number of pages proportional to the size of the history.
    fn compact(&mut self, key: u64) {
        let mut bytes = self.pages.get(&key).map_or(0, |page| page.bytes);
        let is_empty = bytes == 0;
        let mut absorb = |(key, page): (&u64, &Arc<BufferPage>)| {
            let fits = !is_empty && bytes + page.bytes <= PAGE_BYTES / 2;
            bytes += if fits { page.bytes } else { 0 };
            fits.then_some(*key)
        };
        let previous = self.pages.range(..key).next_back().and_then(&mut absorb);
        let next = self.pages.range(key + 1..).next().and_then(&mut absorb);
        let mut slots = Vec::new();
        for key in [previous, Some(key), next].into_iter().flatten() {
            let page = Arc::unwrap_or_clone(self.pages.remove(&key).unwrap_or_default());
            slots.extend(page.slots.into_iter().filter(|slot| slot.item.is_some()));
        }
        slots.shrink_to_fit();
        if let Some(first_number) = slots.first().map(|slot| slot.number) {
            self.last_id = self.last_id.wrapping_add(1);
            let page = BufferPage {
                id: self.last_id,
                slots,
                bytes,
                ..BufferPage::default()
            };
            self.pages.insert(first_number, Arc::new(page));
        }
    }
}
