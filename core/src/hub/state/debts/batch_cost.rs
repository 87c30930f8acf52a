//! Adds up the cost of a batch while it is filled.

use std::cell::Cell;

use super::{MESSAGE_COST, WRITTEN_BYTES_PER_COST, delivery_cost};
use crate::session::FoldCost;

/// What a record will send to the members of groups.
#[derive(Debug, Default)]
pub struct FanOut {
    pub messages: usize,
    /// The sum of the members of each message's group.
    pub deliveries: usize,
    /// An estimate of what the sockets will write, in bytes.
    pub written_bytes: usize,
}

/// The cost of a batch so far, apart from the bytes of its requests.
#[derive(Debug)]
pub struct BatchCost {
    /// The cost of appending and applying its records.
    records: usize,
    /// The cost of checking its requests. A check that takes long adds to it.
    pub checks: Cell<usize>,
    /// The minimum that each record is charged in advance for being applied. It is the measured cost of the most
    /// expensive record in the session's previous batch: see [`FoldCost::take_price`].
    advance_min: usize,
}

impl BatchCost {
    /// Begins a batch of the session that has `fold_cost`.
    #[inline]
    pub fn begin(fold_cost: &mut FoldCost) -> Self {
        Self {
            records: 0,
            checks: Cell::new(0),
            advance_min: fold_cost.take_price(),
        }
    }

    /// Adds a record: its messages, the bytes that the members get, and an advance for applying it.
    #[inline]
    pub fn add_record(&mut self, fan_out: &FanOut, fold_cost: &mut FoldCost) {
        let advance = self.advance_min.max(delivery_cost(fan_out.deliveries));
        fold_cost.add_advance(advance);
        self.records += fan_out.messages.max(1) * MESSAGE_COST;
        self.records += fan_out.written_bytes / WRITTEN_BYTES_PER_COST;
        self.records += advance;
    }

    /// Returns the whole cost, given the bytes of the requests that have records. It includes the checks, because what
    /// took long to check takes long to apply.
    #[inline]
    pub fn total(&self, record_bytes: usize) -> usize {
        record_bytes + self.records + self.checks.get()
    }
}
