//! The memory for the history of all hubs.
//!
//! History can't refuse a message. So while the pool is full, new messages make the largest hubs drop their oldest: the
//! pool finds the *level* to which they must shrink, and asks each hub above it for a cut. Suppose that three hubs hold
//! 20, 16 and 2 MiB, and that 6 MiB must go. Then the level is 15 MiB, and the third hub loses nothing.
//!
//! Hubs that start can overfill the pool, for example after a move to a smaller machine. That alone drops nothing. New
//! messages then wear the excess down, each by its own size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::account::{Account, HubId};
use super::pool::{Charge, Pool};
use crate::session::AckFloorQueue;

/// A cut frees the capacity divided by this number more than it must, and the next one waits for as many new bytes. That
/// bounds the number of records.
const STEP_DIVISOR: usize = 64;
/// An excess is worn down slowly only up to this multiple of the capacity. The rest goes with the next cut, because it
/// could get the process killed.
const CAPACITIES_MAX: usize = 3;
/// The value of `Inbox::level` while no cut is asked for.
const NO_CUT: usize = usize::MAX;

/// The memory for the history of all hubs, in bytes.
#[derive(Debug)]
pub struct HistoryPool {
    pool: Arc<Pool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The bytes that the pool may hold for now: its capacity, plus what is left of an excess.
    allowed_bytes: usize,
    /// The bytes of new messages since the last cut.
    added_bytes: usize,
    hubs: BTreeMap<HubId, Arc<Inbox>>,
}

#[derive(Debug)]
struct Inbox {
    level: AtomicUsize,
    wakeup: Arc<AckFloorQueue>,
}

impl HistoryPool {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            pool: Pool::new(capacity),
            state: Mutex::default(),
        })
    }

    pub(super) fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Returns a hub's part of the pool. `wakeup` wakes the hub when it is asked for a cut.
    pub(super) fn join(self: &Arc<Self>, hub: HubId, wakeup: Arc<AckFloorQueue>) -> HistoryShare {
        let level = AtomicUsize::new(NO_CUT);
        let inbox = Arc::new(Inbox { level, wakeup });
        self.state.lock().hubs.insert(hub, Arc::clone(&inbox));
        HistoryShare {
            owner: Arc::clone(self),
            charge: self.pool.charge(Account::application(hub), 0),
            inbox,
        }
    }

    fn on_added(&self, bytes: usize) {
        let mut state = self.state.lock();
        let used = self.pool.used();
        let capacity = self.pool.capacity();
        let step = capacity / STEP_DIVISOR;
        let allowed = state.allowed_bytes.min(used).saturating_sub(bytes);
        let allowed = allowed.clamp(capacity, capacity.saturating_mul(CAPACITIES_MAX));
        state.allowed_bytes = allowed;
        state.added_bytes = state.added_bytes.saturating_add(bytes);
        if used <= allowed || state.added_bytes < step {
            return;
        }
        state.added_bytes = 0;
        let (level, hubs) = self.pool.level_that_frees(used - allowed + step);
        for inbox in hubs.iter().filter_map(|hub| state.hubs.get(hub)) {
            inbox.level.store(level, Ordering::Relaxed);
            inbox.wakeup.notify();
        }
    }
}

/// One hub's part of the pool for history. Dropping it frees that part.
#[derive(Debug)]
pub struct HistoryShare {
    owner: Arc<HistoryPool>,
    charge: Charge,
    inbox: Arc<Inbox>,
}

impl HistoryShare {
    /// Returns the bytes that the hub holds.
    pub fn bytes(&self) -> usize {
        self.charge.amount()
    }

    /// Sets the bytes that a starting hub holds. Causes no cut.
    pub fn restore(&mut self, bytes: usize) {
        let mut state = self.owner.state.lock();
        self.charge.set(bytes);
        state.allowed_bytes = state.allowed_bytes.max(self.owner.pool.used());
    }

    /// Sets the bytes that the hub holds, after it has added new messages of `added_bytes` and dropped any others. If the
    /// pool is then too full, the largest hubs are asked for a cut.
    pub fn update(&mut self, bytes: usize, added_bytes: usize) {
        self.charge.set(bytes);
        if added_bytes > 0 {
            self.owner.on_added(added_bytes);
        }
    }

    /// Returns the bytes to which the hub should shrink, if it was asked for a cut since the last call.
    #[inline]
    pub fn take_cut(&self) -> Option<usize> {
        let level = &self.inbox.level;
        let is_asked = level.load(Ordering::Relaxed) != NO_CUT;
        is_asked.then(|| level.swap(NO_CUT, Ordering::Relaxed))
    }
}

impl Drop for HistoryShare {
    fn drop(&mut self) {
        let hub = self.charge.account().hub;
        let hubs = &mut self.owner.state.lock().hubs;
        // The hub may have started again.
        let is_own = |inbox: &Arc<Inbox>| Arc::ptr_eq(inbox, &self.inbox);
        if hubs.get(&hub).is_some_and(is_own) {
            hubs.remove(&hub);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(pool: &Arc<HistoryPool>, sizes: &[usize]) -> Vec<HistoryShare> {
        let mut shares = Vec::new();
        for (hub, &bytes) in sizes.iter().enumerate() {
            let mut share = pool.join(HubId(hub as u64), Arc::default());
            share.restore(bytes);
            shares.push(share);
        }
        shares
    }

    fn add(share: &mut HistoryShare, bytes: usize) {
        share.update(share.bytes() + bytes, bytes);
    }

    fn cuts(shares: &[HistoryShare]) -> Vec<Option<usize>> {
        shares.iter().map(HistoryShare::take_cut).collect()
    }

    fn obey(shares: &mut [HistoryShare]) {
        for share in shares {
            if let Some(level) = share.take_cut() {
                share.update(level.min(share.bytes()), 0);
            }
        }
    }

    #[test]
    fn only_the_largest_hubs_make_room_and_only_in_a_full_pool() {
        let pool = HistoryPool::new(6_400);
        let mut shares = shares(&pool, &[3_100, 2_900, 0]);
        add(&mut shares[2], 400);
        assert_eq!(cuts(&shares), [None, None, None]);
        add(&mut shares[2], 300);
        assert_eq!(cuts(&shares), [Some(2_800), Some(2_800), None]);
        assert_eq!(cuts(&shares), [None, None, None]);
    }

    #[test]
    fn new_messages_wear_down_what_a_start_has_brought() {
        let pool = HistoryPool::new(6_400);
        let mut shares = shares(&pool, &[6_000, 6_000, 0]);
        assert_eq!(cuts(&shares), [None, None, None]);
        add(&mut shares[2], 100);
        obey(&mut shares);
        assert_eq!(pool.pool.used(), 11_800);
        for _ in 0..60 {
            add(&mut shares[2], 100);
            obey(&mut shares);
        }
        assert!((6_200..=6_400).contains(&pool.pool.used()));
    }

    #[test]
    fn a_dangerous_excess_goes_with_the_first_cut() {
        let pool = HistoryPool::new(6_400);
        let mut shares = shares(&pool, &[6_000; 10]);
        add(&mut shares[0], 100);
        obey(&mut shares);
        assert_eq!(pool.pool.used(), 3 * 6_400 - 100);
    }

    #[test]
    fn a_hub_that_started_again_is_asked_after_its_old_share_is_gone() {
        let pool = HistoryPool::new(6_400);
        let old = shares(&pool, &[0]);
        let mut new = shares(&pool, &[0]);
        drop(old);
        add(&mut new[0], 7_000);
        assert_eq!(cuts(&new), [Some(6_300)]);
        drop(new);
        assert!(pool.state.lock().hubs.is_empty());
    }
}
