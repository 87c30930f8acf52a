//! Remembers where in the log a session's joins and publishes took effect, for groups with history. A
//! duplicate of such a request gets the same position and rewind outcome as the original, on any gateway.

use std::collections::VecDeque;

use crate::log::{Offset, Receipt, ReceiptsCheckpoint};
use crate::session::AckWindow;
use crate::wire::AckId;

/// The maximum number of receipts that a session keeps for joins without an ack id. The oldest is dropped
/// first.
const JOINS_WITHOUT_ACK_MAX: usize = 64;

/// The receipts of one session, oldest first.
#[derive(Debug, Default)]
pub struct Receipts {
    /// The receipts of requests with an ack id, each with that id's insertion number: the number of ids
    /// that entered the session's [`AckWindow`] before it. A receipt is valid while its id is in the window.
    acks: VecDeque<(u64, Receipt)>,
    /// The receipts of joins without an ack id: the session's initial groups, and the application's requests
    /// that added it to a group.
    joins_without_ack: VecDeque<Receipt>,
}

impl Receipts {
    /// Stores the receipt of the request whose ack id was last inserted into `window`.
    pub fn insert_for_ack(&mut self, window: &AckWindow, receipt: Receipt) {
        let numbers = window.insertion_numbers();
        while self
            .acks
            .front()
            .is_some_and(|(number, _)| *number < numbers.start)
        {
            self.acks.pop_front();
        }
        self.acks
            .extend(numbers.last().map(|number| (number, receipt)));
    }

    /// Returns the receipt of the request with this ack id, or `None` if it has none or the id has left
    /// `window`.
    pub fn for_ack(&self, window: &AckWindow, ack_id: AckId) -> Option<Receipt> {
        let number = window.insertion_number(ack_id)?;
        let search = || {
            self.acks.get(
                self.acks
                    .binary_search_by_key(&number, |(number, _)| *number)
                    .ok()?,
            )
        };
        // Try the newest receipt first. That avoids the search, unless the request is a duplicate of an older
        // one.
        Some(
            self.acks
                .back()
                .filter(|(last, _)| *last == number)
                .or_else(search)?
                .1,
        )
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
            + self.acks.capacity() * size_of::<(u64, Receipt)>()
            + self.joins_without_ack.capacity() * size_of::<Receipt>()
    }

    /// Returns the receipts in checkpoint form, except those whose ack id has left `window`. Insertion
    /// numbers are shifted so that the window's oldest id has number 0.
    pub fn to_checkpoint(&self, window: &AckWindow) -> ReceiptsCheckpoint {
        let first = window.insertion_numbers().start;
        let acks = self
            .acks
            .iter()
            .filter_map(|&(number, receipt)| Some((number.checked_sub(first)?, receipt)));
        ReceiptsCheckpoint {
            acks: acks.collect(),
            joins_without_ack: self.joins_without_ack.iter().copied().collect(),
        }
    }

    /// Restores the receipts from a checkpoint, or returns `None` if it has none. A restored `AckWindow`
    /// numbers its ids from 0, and the stored insertion numbers already match that.
    pub fn restore(stored: ReceiptsCheckpoint) -> Option<Box<Self>> {
        (stored != ReceiptsCheckpoint::default()).then(|| {
            Box::new(Self {
                acks: stored.acks.into(),
                joins_without_ack: stored.joins_without_ack.into(),
            })
        })
    }
}
