//! The window in which a hub remembers application requests or message ids: a queue that is searched by
//! id, and bounded in age and size.

use super::index::QueueIndex;
use super::pages::RequestPages;
use crate::log::{BootId, RememberedRequest, Time};

/// The remembered entries of one kind, oldest first. They don't age while the hub is down.
#[derive(Debug, Default)]
pub struct Window {
    /// An entry's `time` is stored without the downtime so far, so a downtime postpones the expiry of
    /// only the entries that precede it.
    pages: RequestPages,
    /// Finds an entry by the low 64 bits of its id's hash.
    by_id: QueueIndex,
    /// The sum of the hub's downtimes, in milliseconds.
    downtime_ms: u64,
}

impl Window {
    /// Indexes the entries in `pages`. `boot` seeds the index's hash function. A boot id is random, so
    /// clients can't choose ids that collide.
    pub fn new(pages: RequestPages, downtime_ms: u64, boot: BootId) -> Self {
        let mut by_id = QueueIndex::new(boot.0 as u64);
        for (_, entry) in pages.iter() {
            by_id.push(entry.digest.id as u64);
        }
        Self {
            pages,
            by_id,
            downtime_ms,
        }
    }

    pub fn pages(&self) -> &RequestPages {
        &self.pages
    }

    pub fn downtime_ms(&self) -> u64 {
        self.downtime_ms
    }

    /// Postpones the expiry of all entries by `downtime_ms`.
    pub fn add_downtime(&mut self, downtime_ms: u64) {
        self.downtime_ms = self.downtime_ms.saturating_add(downtime_ms);
    }

    /// Returns the number of entries, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        let numbers = self.pages.numbers();
        (numbers.next - numbers.first) as usize
    }

    /// Returns the entry at `position`, counted from the oldest.
    pub fn get(&self, position: usize) -> Option<&RememberedRequest> {
        self.pages.get(self.pages.numbers().first + position as u64)
    }

    /// Returns the newest entry with this id, even an expired one.
    ///
    /// The search ends at the first entry that matches the id's low 64 bits. Otherwise a client could
    /// make it long with ids that differ only in the other bits.
    pub fn newest_with_id(&self, id: u128) -> Option<&RememberedRequest> {
        for position in self.by_id.candidates(id as u64) {
            let entry = self.get(position)?;
            if entry.digest.id as u64 == id as u64 {
                return (entry.digest.id == id).then_some(entry);
            }
        }
        None
    }

    /// Returns the fold's time at which `entry` is `seconds` old.
    pub fn expiry(&self, entry: &RememberedRequest, seconds: u32) -> Time {
        let time = entry.time.plus_ms(self.downtime_ms);
        time.plus_seconds(seconds.into())
    }

    /// Returns true if the oldest entry is at least `seconds` old at `time`.
    pub fn has_expired_entry(&self, seconds: u32, time: Time) -> bool {
        self.get(0)
            .is_some_and(|oldest| self.expiry(oldest, seconds) <= time)
    }

    /// Adds an entry, whose `time` is the fold's.
    pub fn push(&mut self, mut entry: RememberedRequest) {
        entry.time = Time(entry.time.0.saturating_sub(self.downtime_ms));
        self.by_id.push(entry.digest.id as u64);
        self.pages.push(entry);
    }

    /// Removes the entries for which `keep` returns false. The others keep their order, and get new numbers.
    pub fn retain(&mut self, mut keep: impl FnMut(&RememberedRequest) -> bool) {
        for _ in 0..self.len() {
            if let Some(entry) = self.pop()
                && keep(&entry)
            {
                self.by_id.push(entry.digest.id as u64);
                self.pages.push(entry);
            }
        }
    }

    /// Removes and returns the oldest entry.
    pub fn pop(&mut self) -> Option<RememberedRequest> {
        let (_, oldest) = self.pages.pop_first()?;
        self.by_id.pop();
        Some(oldest)
    }
}
