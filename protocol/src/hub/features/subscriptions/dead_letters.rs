//! Builds the message that is published for a dead letter.

use crate::log::{
    Audience, DeadReason, LogEpoch, Position, QueuedMessage, Selection, Sent, TransactionItem,
};
use crate::wire::{GroupName, Metadata, SubscriptionName};

/// A message that no worker will get any more.
#[derive(Debug, Clone, Copy)]
pub struct DeadLetter<'a> {
    pub message: &'a QueuedMessage,
    /// The number of times that the message was delivered to a worker.
    pub attempts: u32,
    pub reason: DeadReason,
}

impl DeadLetter<'_> {
    /// Returns the message to publish to `group`, the dead letter group. Its metadata gets further entries
    /// that say where the original came from and why it is a dead letter. Those replace any entries with the
    /// same keys, so that the publisher can't forge them.
    pub fn to_item(
        self,
        subscription: &SubscriptionName,
        group: &GroupName,
        epoch: LogEpoch,
    ) -> TransactionItem {
        let Self {
            message,
            attempts,
            reason,
        } = self;
        let additions = [
            ("reason", reason.as_str().to_owned()),
            ("subscription", subscription.to_string()),
            ("source-group", escape(message.group.as_str())),
            (
                "position",
                Position::new(epoch, message.origin.offset).to_text(),
            ),
            ("attempts", attempts.to_string()),
        ];
        let others = message
            .metadata
            .iter()
            .filter(|(key, _)| additions.iter().all(|(added, _)| added != key));
        let entries = others.chain(additions.iter().map(|(key, value)| (*key, value.as_str())));
        // This can't exceed the size limits: those of `Metadata::delivered` are higher than a publisher's, by
        // enough for the longest possible `additions`.
        let metadata = Metadata::delivered(entries).unwrap_or_else(|_| message.metadata.clone());
        let selection = Selection::unfiltered(Audience::Group(group.clone()));
        let message = Sent {
            selection,
            ttl_seconds: 0,
            payload: message.payload.clone(),
            metadata,
        };
        TransactionItem {
            message,
            no_echo: false,
        }
    }
}

/// Percent-encodes `%` and all bytes but printable ASCII, because a metadata value must be ASCII.
fn escape(name: &str) -> String {
    let escape_byte = |byte: u8| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(escape_byte).collect()
}
