//! Remembers where in the log a session's joins and publishes took effect, for groups with history. A
//! duplicate of such a request gets the same position and rewind outcome as the original, on any gateway.

use std::collections::VecDeque;

use crate::log::{Offset, Receipt, ReceiptsCheckpoint};
use crate::session::{AckWindow, spare_entries};
use crate::wire::{AckId, RewindOutcome};

/// The maximum number of receipts that a session keeps for joins without an ack id. The oldest is dropped
/// first.
const JOINS_WITHOUT_ACK_MAX: usize = 64;

/// Stands for a request without a receipt. No request has this offset, because its session's `Opened` record precedes it.
const NO_RECEIPT: Offset = Offset(0);

/// The receipts of one session, oldest first.
///
/// A request with an ack id is named by that id's insertion number in the session's [`AckWindow`]. Its receipt is valid
/// while the id has a fingerprint there.
#[derive(Debug, Default)]
pub struct Receipts {
    /// The insertion number of the first of `offsets`.
    first_number: u64,
    /// The offsets of consecutive requests with an ack id, or `NO_RECEIPT`.
    offsets: VecDeque<Offset>,
    /// The outcomes of the joins among those requests, by insertion number.
    rewinds: VecDeque<(u64, RewindOutcome)>,
    /// The receipts of joins without an ack id: the session's initial groups, and the application's requests
    /// that added it to a group.
    joins_without_ack: VecDeque<Receipt>,
}

impl Receipts {
    /// Stores the receipt of the request whose ack id was last inserted into `window`.
    pub fn insert_for_ack(&mut self, window: &AckWindow, receipt: Receipt) {
        let numbers = window.insertion_numbers();
        self.remove_before(numbers.start);
        if let Some(number) = numbers.last() {
            self.push(number, receipt);
        }
    }

    /// Adds a receipt, unless it is not the newest.
    fn push(&mut self, number: u64, receipt: Receipt) {
        if self.offsets.is_empty() {
            self.first_number = number;
        }
        if number < self.first_number + self.offsets.len() as u64 {
            return;
        }
        let index = (number - self.first_number) as usize;
        if index >= self.offsets.capacity() {
            let missing = index + 1 - self.offsets.len();
            self.offsets.reserve_exact(missing + spare_entries(index));
        }
        self.offsets.resize(index, NO_RECEIPT);
        self.offsets.push_back(receipt.offset);
        if let Some(rewind) = receipt.rewind {
            self.rewinds.push_back((number, rewind));
        }
    }

    fn remove_before(&mut self, number: u64) {
        while self.first_number < number && self.offsets.pop_front().is_some() {
            self.first_number += 1;
        }
        while self
            .rewinds
            .front()
            .is_some_and(|(oldest, _)| *oldest < number)
        {
            self.rewinds.pop_front();
        }
    }

    /// Frees the receipts of the ids that have no fingerprint in `window`.
    pub fn shrink_to(&mut self, window: &AckWindow) {
        self.remove_before(window.insertion_numbers().start);
        let len = self.offsets.len();
        self.offsets.shrink_to(len + spare_entries(len));
        self.rewinds.shrink_to_fit();
    }

    /// Returns the receipt of the request with this ack id, or `None` if it has none or the id has no fingerprint in
    /// `window`.
    pub fn for_ack(&self, window: &AckWindow, ack_id: AckId) -> Option<Receipt> {
        self.get(window.insertion_number(ack_id)?)
    }

    fn get(&self, number: u64) -> Option<Receipt> {
        let index = number.checked_sub(self.first_number)?;
        let offset = *self.offsets.get(index as usize)?;
        if offset == NO_RECEIPT {
            return None;
        }
        let position = self
            .rewinds
            .binary_search_by_key(&number, |(number, _)| *number);
        let rewind = position.ok().map(|position| self.rewinds[position].1);
        Some(Receipt { offset, rewind })
    }

    /// Stores the receipt of a join that has no ack id.
    pub fn insert_join_without_ack(&mut self, receipt: Receipt) {
        if self.joins_without_ack.len() >= JOINS_WITHOUT_ACK_MAX {
            self.joins_without_ack.pop_front();
        }
        self.joins_without_ack.push_back(receipt);
    }

    /// Returns the receipt of the join without an ack id whose record is at `offset`.
    pub fn join_without_ack_at(&self, offset: Offset) -> Option<Receipt> {
        self.joins_without_ack
            .iter()
            .rfind(|receipt| receipt.offset == offset)
            .copied()
    }

    /// Returns the approximate size in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.offsets.capacity() * size_of::<Offset>()
            + self.rewinds.capacity() * size_of::<(u64, RewindOutcome)>()
            + self.joins_without_ack.capacity() * size_of::<Receipt>()
    }

    /// Returns the valid receipts in checkpoint form, where the oldest id with a fingerprint has the number 0.
    pub fn to_checkpoint(&self, window: &AckWindow) -> ReceiptsCheckpoint {
        let numbers = (0..).zip(window.insertion_numbers());
        let acks = numbers.filter_map(|(index, number)| Some((index, self.get(number)?)));
        ReceiptsCheckpoint {
            acks: acks.collect(),
            joins_without_ack: self.joins_without_ack.iter().copied().collect(),
        }
    }

    /// Restores the receipts of the ids in `window` from a checkpoint, or returns `None` if it has none.
    pub fn restore(stored: ReceiptsCheckpoint, window: &AckWindow) -> Option<Box<Self>> {
        if stored == ReceiptsCheckpoint::default() {
            return None;
        }
        let mut receipts = Self {
            joins_without_ack: stored.joins_without_ack.into(),
            ..Self::default()
        };
        let numbers = window.insertion_numbers();
        for (index, receipt) in stored.acks {
            let number = numbers.start.saturating_add(index);
            if number < numbers.end {
                receipts.push(number, receipt);
            }
        }
        // A restore must use no more memory than the original lists, which may have had no spare capacity (R9).
        receipts.offsets.shrink_to_fit();
        receipts.rewinds.shrink_to_fit();
        receipts.joins_without_ack.shrink_to_fit();
        Some(Box::new(receipts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Fingerprint;

    #[test]
    fn restored_receipts_are_no_larger_than_those_that_have_shrunk() {
        let mut window = AckWindow::new(100);
        let mut receipts = Receipts::default();
        let rewind = Some(RewindOutcome {
            rewound: 1,
            is_complete: true,
            after: None,
        });
        for number in 1..200 {
            window.insert(number, Fingerprint::from_stored(number));
            let offset = Offset(number);
            receipts.insert_for_ack(&window, Receipt { offset, rewind });
            receipts.shrink_to(&window);
            let restored = Receipts::restore(receipts.to_checkpoint(&window), &window);
            assert!(restored.unwrap().memory_bytes() <= receipts.memory_bytes());
        }
    }
}
