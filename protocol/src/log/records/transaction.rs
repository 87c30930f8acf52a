//! The record of a transaction. It publishes several messages, and may also acknowledge the input: the
//! messages that the publisher received and is responding to. It may also settle deliveries from
//! subscriptions. Either all of that takes effect, or none.

use minicbor::{Decode, Encode};

use super::size::{ENCODED_NUMBERS_BYTES, Size};
use super::{Sent, Settlement};
use crate::wire::{ConnectionId, SequenceId, UserId};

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

impl Transaction {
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
