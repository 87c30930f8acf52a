//! The cost of batches in flight, and of applying their records.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The sum of some batches' costs.
#[derive(Debug, Default)]
pub struct Load(Arc<AtomicUsize>);

impl Load {
    /// Returns the sum.
    #[inline]
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds `cost` until the result is dropped.
    #[inline]
    pub fn add(&self, cost: usize) -> LoadShare {
        self.0.fetch_add(cost, Ordering::Relaxed);
        LoadShare {
            sum: Arc::clone(&self.0),
            cost,
        }
    }
}

/// One batch's part of a [`Load`].
#[derive(Debug)]
pub struct LoadShare {
    sum: Arc<AtomicUsize>,
    cost: usize,
}

impl Drop for LoadShare {
    fn drop(&mut self) {
        self.sum.fetch_sub(self.cost, Ordering::Relaxed);
    }
}

/// The shares that a batch holds while it is being appended.
#[derive(Debug)]
pub struct BatchShares {
    /// The batch's part of the hub's load.
    pub _load: LoadShare,
    /// Set if its session has waited for a rate. Until this is dropped, the principal's next session goes on waiting.
    pub _rate: Option<LoadShare>,
}

/// What it costs to apply a session's records. A batch pays in advance, and its records are measured afterwards.
#[derive(Debug, Default)]
pub struct FoldCost {
    /// The highest cost of a record since the last batch began.
    highest: u32,
    /// The part of the last batch's advance that its records have not used yet.
    advance: u32,
}

impl FoldCost {
    /// Begins a batch, and returns the highest cost that was measured since the last one began. Each record of the new batch
    /// pays at least that. So a session with costly records gets small batches, whatever makes them costly.
    pub fn take_price(&mut self) -> usize {
        self.advance = 0;
        std::mem::take(&mut self.highest) as usize
    }

    /// Notes that a record of the batch has paid `cost`.
    pub fn add_advance(&mut self, cost: usize) {
        self.advance = self.advance.saturating_add(narrow(cost));
    }

    /// Notes the measured cost of a record. Returns the part that has not been paid.
    pub fn on_measured(&mut self, cost: usize) -> usize {
        let cost = narrow(cost);
        self.highest = self.highest.max(cost);
        let paid = cost.min(self.advance);
        self.advance -= paid;
        (cost - paid) as usize
    }
}

fn narrow(cost: usize) -> u32 {
    u32::try_from(cost).unwrap_or(u32::MAX)
}
