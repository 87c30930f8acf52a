//! The record of a transaction. It publishes several messages, and may also acknowledge the input: the
//! messages that the publisher received and is responding to. It may also settle deliveries from
//! subscriptions. Either all of that takes effect, or none.

use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{Audience, ClientKey, Selection, Sent, Settlement};
use crate::cbor;
use crate::wire::limits::TRANSACTION_MESSAGES_MAX;
use crate::wire::{ConnectionId, Metadata, Payload, SequenceId, UserId};

/// Messages, settlements and a sequence ack that take effect together or not at all. Each receiver gets its
/// messages in order, with no other message between them.
#[derive(Debug, Clone, Default, PartialEq, Encode, Decode)]
pub struct Transaction {
    /// The publishing session, or `None` if the transaction is from the application.
    #[n(0)]
    pub publisher: Option<ConnectionId>,
    /// The publisher's user.
    #[n(1)]
    pub user_id: Option<UserId>,
    /// The messages, in order.
    #[n(2)]
    pub items: Vec<TransactionItem>,
    /// Acknowledges the messages that the publisher has received, up to this sequence id, but only if the
    /// transaction takes effect. In contrast, [`Record::sequence_ack`](super::Record::sequence_ack) logs a
    /// sequence ack that the client has already sent on its own.
    #[n(3)]
    pub sequence_id: Option<SequenceId>,
    /// The outcomes of deliveries. The transaction is ignored unless all of their leases are current.
    #[n(4)]
    pub settlements: Vec<Settlement>,
    /// The publisher's client, if its session is extended and an item has `no_echo`.
    #[n(5)]
    pub client: Option<ClientKey>,
    /// True if the messages only share this record to save time. A listing of history may then end between them, and
    /// they must all fit into the backlogs. The fold does not depend on it, so older builds may ignore it.
    #[cbor(n(6), skip_if = "cbor::is_false")]
    pub is_separate: bool,
}

/// One message of a transaction.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct TransactionItem {
    /// The message and its audience. The selection has no filter and no exclusions.
    #[n(0)]
    pub message: Sent,
    /// If true, the publishing session does not receive the message.
    #[n(1)]
    pub no_echo: bool,
}

/// A set of a transaction's messages, by their indexes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct PartSet([u64; TRANSACTION_MESSAGES_MAX.div_ceil(64)]);

impl PartSet {
    /// Adds an index. One that no transaction can have is ignored.
    pub fn insert(&mut self, part: u32) {
        if let Some(bits) = self.0.get_mut(part as usize / 64) {
            *bits |= 1 << (part % 64);
        }
    }

    /// Returns true if the set has this index.
    pub fn contains(&self, part: u32) -> bool {
        let bits = self.0.get(part as usize / 64);
        bits.is_some_and(|bits| bits & (1 << (part % 64)) != 0)
    }

    /// Returns the number of indexes.
    pub fn len(&self) -> usize {
        self.0.iter().map(|bits| bits.count_ones() as usize).sum()
    }

    /// Returns true if the set has no index.
    #[inline]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Transaction {
    /// Replaces some messages with empty ones for nobody. The others keep their indexes, by which sessions and
    /// subscriptions find them in the log.
    pub(super) fn leave_out(&mut self, parts: PartSet) {
        for (item, part) in self.items.iter_mut().zip(0..) {
            if parts.contains(part) {
                item.message = Sent {
                    selection: Selection::unfiltered(Audience::Connection(ConnectionId::new(""))),
                    ttl_seconds: 0,
                    payload: Payload::empty_text(),
                    metadata: Metadata::default(),
                    is_job_despite_exclusions: false,
                    is_latest: false,
                };
            }
        }
    }

    pub(super) fn size(&self) -> Size {
        let size = Size::of(self.publisher.as_ref().map_or("", ConnectionId::as_str))
            .add_text(self.user_id.as_ref().map_or("", UserId::as_str))
            .add_memory(size_of_val(self.items.as_slice()));
        let size = self
            .settlements
            .iter()
            .fold(size, |size, settlement| settlement.add_size(size));
        self.items
            .iter()
            .map(|item| item.message.size())
            .fold(size, |sum, item| Size {
                encoded: sum.encoded + item.encoded + 2 * ENCODED_NUMBERS_BYTES,
                memory: sum.memory + item.memory,
            })
    }
}
