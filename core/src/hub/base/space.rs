//! The account of a store's free space that the store and its hubs share.
//!
//! A message is in the log once, but each subscription that takes it needs a page of its own before the log can
//! be trimmed. Until then, the store *owes* that space. Publishes and deliveries must leave it free, so the pages
//! fit, the log can be trimmed, and workers get the reserve back. See [`SpaceUse`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

/// The most that a store needs for a page beyond its content, in bytes: one block of a file system.
pub const PAGE_OVERHEAD_BYTES: u64 = 4096;

/// Returns the bytes to set aside for `page_count` pages whose items count as `item_bytes` in a backlog. It adds a
/// quarter, because a small item takes more in a page than it counts.
pub fn page_bytes(item_bytes: u64, page_count: usize) -> u64 {
    item_bytes + item_bytes / 4 + page_count as u64 * PAGE_OVERHEAD_BYTES
}

/// What a hub wants space for, in the order in which it is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpaceUse {
    /// A new message.
    Publish,
    /// Messages that a worker must queue to go on: the output of a settlement.
    Output,
    /// A delivery to a worker. Its space returns when the log is trimmed.
    Delivery,
    /// Copying extents from the log into the pages that are owed.
    Copy,
}

/// The free space under one of a store's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// The free bytes, including the reserve and the space that is owed.
    pub bytes: u64,
    /// The bytes that publishes must leave. The store must accept the records of workers until half of them are
    /// used, and pages until three quarters are.
    pub reserve_bytes: u64,
}

impl FreeSpace {
    /// Stands for a limit that does not exist, or is unknown.
    pub const UNLIMITED: Self = Self {
        bytes: u64::MAX,
        reserve_bytes: 0,
    };

    /// Returns the bytes that `purpose` may take, if nothing is owed.
    pub fn room(self, purpose: SpaceUse) -> u64 {
        let eighths_left = match purpose {
            SpaceUse::Publish => 8,
            SpaceUse::Output => 7,
            SpaceUse::Delivery => 5,
            SpaceUse::Copy => 2,
        };
        self.bytes
            .saturating_sub(self.reserve_bytes / 8 * eighths_left)
    }
}

/// A store's estimate of its free space.
#[derive(Debug, Clone, Copy)]
pub struct SpaceReport {
    /// The space that logs and pages share.
    pub shared: FreeSpace,
    /// The space under a limit that applies only to pages.
    pub pages: FreeSpace,
    /// The number of gateways that may be promising the same space, unseen by each other. At least 1.
    pub gateways: u64,
}

impl SpaceReport {
    /// Returns the size of the pages that `purpose` may cause, if nothing is owed.
    fn room(self, purpose: SpaceUse) -> u64 {
        self.shared.room(purpose).min(self.pages.room(purpose))
    }
}

impl Default for SpaceReport {
    fn default() -> Self {
        Self {
            shared: FreeSpace::UNLIMITED,
            pages: FreeSpace::UNLIMITED,
            gateways: 1,
        }
    }
}

/// A store's free space, and the part of it that is owed to the open hubs. The default has no limit.
#[derive(Debug, Default)]
pub struct StoreSpace {
    report: Mutex<SpaceReport>,
    owed_bytes: AtomicU64,
    has_refused: AtomicBool,
}

impl StoreSpace {
    /// Replaces the estimate of the free space. The store calls this as it writes and measures.
    pub fn set_report(&self, report: SpaceReport) {
        *self.report.lock() = report;
    }

    /// Returns the latest estimate of the free space.
    pub fn report(&self) -> SpaceReport {
        *self.report.lock()
    }

    /// Returns the size of the pages that the messages in the logs, and those in flight, will need, in bytes.
    pub fn owed_bytes(&self) -> u64 {
        self.owed_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes that backlogs could fill in all: the free space that is not owed, plus the
    /// `backlog_bytes` that they have now. Other programs' data does not count.
    pub fn usable_bytes(&self, backlog_bytes: u64) -> u64 {
        let with_backlogs = self.report().shared.bytes.saturating_add(backlog_bytes);
        with_backlogs.saturating_sub(self.owed_bytes())
    }

    /// Returns the size of the further pages that may be promised for `purpose`, in bytes.
    pub(in crate::hub) fn page_room(&self, purpose: SpaceUse) -> u64 {
        let report = self.report();
        let room = report.room(purpose) / report.gateways.max(1);
        room.saturating_sub(self.owed_bytes())
    }

    /// Returns the size of the pages that one subscription may write for its import, in bytes. `own_bytes` of the
    /// space that is owed are for that subscription.
    pub(in crate::hub) fn import_room(&self, own_bytes: u64) -> u64 {
        let owed_to_others = self.owed_bytes().saturating_sub(own_bytes);
        let room = self.report().room(SpaceUse::Delivery);
        room.saturating_sub(owed_to_others)
    }

    /// Returns the bytes that deliveries may add to the logs.
    pub(in crate::hub) fn delivery_room(&self) -> u64 {
        let room = self.report().shared.room(SpaceUse::Delivery);
        room.saturating_sub(self.owed_bytes())
    }

    /// If deliveries have less than an eighth of the reserve left, returns the bytes to free for them.
    pub(in crate::hub) fn shortfall_bytes(&self) -> Option<u64> {
        let eighth = self.report().shared.reserve_bytes / 8;
        (self.delivery_room() < eighth).then_some(2 * eighth)
    }

    /// Returns true if all of a hub's `owed_bytes` can be written, and workers have room once that has freed
    /// its `log_bytes`. It is false only if something else has taken the space that was owed.
    pub(in crate::hub) fn can_finish_copy(&self, owed_bytes: u64, log_bytes: u64) -> bool {
        let free = self.report().shared;
        let after_trim = FreeSpace {
            bytes: free.bytes.saturating_add(log_bytes),
            ..free
        };
        owed_bytes <= free.room(SpaceUse::Copy) && owed_bytes <= after_trim.room(SpaceUse::Delivery)
    }

    /// Notes that a hub has refused or put off a write for lack of space.
    pub(in crate::hub) fn on_refused(&self) {
        self.has_refused.store(true, Ordering::Relaxed);
    }

    /// Returns true if a hub has lacked space since the last call. The store then counts as full.
    pub fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
    }
}

/// One hub's part of [`StoreSpace::owed_bytes`], until this is dropped.
#[derive(Debug)]
pub struct OwedPages {
    space: Arc<StoreSpace>,
    bytes: u64,
}

impl OwedPages {
    pub fn new(space: &Arc<StoreSpace>) -> Self {
        Self {
            space: Arc::clone(space),
            bytes: 0,
        }
    }

    #[inline]
    pub fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            let change = bytes.wrapping_sub(self.bytes);
            self.space.owed_bytes.fetch_add(change, Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    pub fn add(&mut self, bytes: u64) {
        self.set(self.bytes + bytes);
    }

    /// Adds `bytes`. Returns false, and changes nothing, if there is no room for them.
    pub fn try_add(&mut self, purpose: SpaceUse, bytes: u64) -> bool {
        if bytes > self.space.page_room(purpose) {
            self.space.on_refused();
            return false;
        }
        self.add(bytes);
        true
    }
}

impl Drop for OwedPages {
    fn drop(&mut self) {
        self.set(0);
    }
}
