//! Charges memory to a share: a separate allowance, in addition to the memory budget, for hub-wide state,
//! history or pending notifications (R9).

use std::sync::Arc;

use super::MemoryBudget;

/// An amount of memory that is charged to a share. Released on drop.
#[derive(Debug)]
pub struct ShareCharge {
    budget: Arc<MemoryBudget>,
    /// Adds a number of bytes, which may be negative, to the share's usage.
    adjust: fn(&MemoryBudget, isize),
    bytes: usize,
}

impl ShareCharge {
    /// Returns an empty charge to the share for hub-wide state.
    pub fn hub_state(budget: &Arc<MemoryBudget>) -> Self {
        Self::new(budget, MemoryBudget::adjust_hub_state_bytes)
    }

    /// Returns an empty charge to the share for history.
    pub fn history(budget: &Arc<MemoryBudget>) -> Self {
        Self::new(budget, MemoryBudget::adjust_history_bytes)
    }

    /// Returns an empty charge to the share for pending notifications.
    pub fn notifications(budget: &Arc<MemoryBudget>) -> Self {
        Self::new(budget, MemoryBudget::adjust_notification_bytes)
    }

    fn new(budget: &Arc<MemoryBudget>, adjust: fn(&MemoryBudget, isize)) -> Self {
        Self {
            budget: Arc::clone(budget),
            adjust,
            bytes: 0,
        }
    }

    /// Returns the charged amount, in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Replaces the charged amount.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            (self.adjust)(&self.budget, bytes as isize - self.bytes as isize);
            self.bytes = bytes;
        }
    }
}

impl Drop for ShareCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
